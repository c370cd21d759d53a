"""Finds the mesh that a command talks to. An error ends the command with its exit code.

The mesh is the first of these that is given or found: --control or MESHQ_CONTROL_URL; MESHQ_BROKER_URL and
MESHQ_REGISTRY_URL; the dev mesh that runs in this folder or in one above it; a control API on its usual port on this
machine.

The operators' token (MESHQ_API_TOKEN) goes only to a control API whose URL was given. A port that was guessed, or a
file found in a folder above, may belong to somebody else.
"""

import json
import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, closing, contextmanager, suppress
from pathlib import Path
from typing import Annotated, Any
from urllib.parse import quote, urlencode, urlsplit

import typer

from meshq.cli import client as reach
from meshq.cli.exit_codes import BAD_SETTINGS, FAILED, UNREACHABLE, leave, leaving_on_bad_settings
from meshq.cli.options import reject_ignored
from meshq.control import USUAL
from meshq.core.hosts import is_loopback
from meshq.core.http import HttpRequest, HttpResponse


def choose(control: str | None) -> reach.Reach:
    """Raises reach.MeshAway if there is no mesh. Exits with 64 if a setting is invalid."""
    environment = os.environ
    control = control or environment.get("MESHQ_CONTROL_URL") or None
    if control is not None:
        if urlsplit(control).scheme in ("http", "https"):
            token = environment.get("MESHQ_API_TOKEN", "")
            return reach.ControlApi(control, f"the control API at {control}", token)
        return _dev_mesh(Path(control))
    if environment.get("MESHQ_BROKER_URL") or environment.get("MESHQ_REGISTRY_URL"):
        return _direct(environment)
    return _dev_mesh(None)


def _dev_mesh(folder: Path | None) -> reach.Reach:
    from meshq.dev.state import FILE, find

    found = find((folder or Path.cwd()).resolve())
    if found.running is not None and found.folder is not None:
        _check_ours(found.running.control, found.folder / FILE)
        return reach.ControlApi(found.running.control, f"the dev mesh of {found.running.file}")
    if folder is None and _is_control_api(USUAL):
        return reach.ControlApi(USUAL, f"the control API at {USUAL}")
    where = f"in {folder} or above" if folder is not None else "in this folder or above"
    raise reach.MeshAway(
        f"no dev mesh runs {where} (start one with `meshq dev`), and neither --control, MESHQ_CONTROL_URL nor MESHQ_BROKER_URL "
        f"with MESHQ_REGISTRY_URL names another mesh{'; ' + found.hint if found.hint else ''}"
    )


def _check_ours(url: str, file: Path) -> None:
    """Raises reach.MeshAway unless `file` is this user's and `url` is on loopback. A parent folder may be another
    user's, and its file may name any address."""
    with suppress(OSError, ValueError):
        parts = urlsplit(url)
        if parts.scheme == "http" and is_loopback(parts.netloc) and file.stat().st_uid == os.geteuid():
            return
    raise reach.MeshAway(
        f"{file} belongs to another user, or names a control API on another machine: if you trust it, give "
        "the URL with --control or MESHQ_CONTROL_URL"
    )


def _is_control_api(url: str) -> bool:
    with suppress(reach.MeshAway, reach.RequestFailed):
        return "meshq" in ask(reach.ControlApi(url, url), request("GET", "/v1/status"))
    return False


def _direct(environment: Mapping[str, str]) -> reach.Reach:
    broker, registry = environment.get("MESHQ_BROKER_URL", ""), environment.get("MESHQ_REGISTRY_URL", "")
    if "embedded" in (broker.rstrip(":"), registry.rstrip(":")):
        leave(
            BAD_SETTINGS,
            "MESHQ_BROKER_URL or MESHQ_REGISTRY_URL is embedded:, which exists only inside one process: unset it, and meshq finds "
            "the running dev mesh",
        )
    from meshq.cli.direct_client import Direct

    with leaving_on_bad_settings():
        return Direct(broker, registry, environment)


@contextmanager
def reached(control: str | None, choose: Callable[[str | None], reach.Reach] = choose) -> Iterator[reach.Reach]:
    try:
        with closing(choose(control)) as way:
            yield way
    except reach.MeshAway as away:
        leave(UNREACHABLE, str(away))
    except reach.RequestFailed as failed:
        leave(FAILED, str(failed))


def request(method: str, path: str, body: Any = None, **query: Any) -> HttpRequest:
    """`body` is sent as JSON. Parts of `query` that are None or False are left out, and a list repeats its name."""
    said = {name: value for name, value in query.items() if value is not None and value is not False}
    given = {name: "true" if value is True else value for name, value in said.items()}
    target = f"{path}?{urlencode(given, doseq=True)}" if given else path
    if body is None:
        return HttpRequest(method.encode(), target.encode(), [], None)
    return HttpRequest(
        method.encode(), target.encode(), [(b"Content-Type", b"application/json")], json.dumps(body).encode()
    )


def ask(way: reach.Reach, asked: HttpRequest, seconds: float = reach.SECONDS) -> Any:
    """Returns the JSON of the answer, None for an empty one. Raises reach.MeshAway, reach.RequestFailed."""
    return json_of(way.ask(asked, seconds))


def json_of(response: HttpResponse) -> Any:
    return json.loads(response.body) if response.body else None


def segment(text: str) -> str:
    return quote(text, safe="@^~")


SCALE_SECONDS = 20.0
"""Timeout of a request about scaling. After the first request, the control API counts twice, five seconds apart."""

ServiceAndMajor = Annotated[str, typer.Argument(metavar="SERVICE[@MAJOR]", help="orders, orders@2")]
SignalsUrl = Annotated[
    str | None,
    typer.Option(
        "--signals",
        metavar="URL",
        help="The URL of `meshq signals`, whose decisions are shown. Default: MESHQ_SIGNALS_URL.",
    ),
]


def decisions(way: reach.Reach, service: str, major: str) -> list[dict[str, Any]]:
    """The scaling decisions for a service, or for one `major` version of it if that is not ""."""
    found: list[dict[str, Any]] = ask(way, request("GET", f"/v1/scale/{segment(service)}"), SCALE_SECONDS)
    picked = [row for row in found if major in ("", row["topic"].rpartition(".v")[2])]
    if not picked:
        topics = ", ".join(row["topic"] for row in found)
        raise reach.RequestFailed(f"{service} has no major {major[:40]!r}: it has {topics}", 404, {})
    return picked


def signals_reached(signals: str | None, control: str | None) -> AbstractContextManager[reach.Reach]:
    """Connects to `meshq signals` if its URL is given, otherwise to the mesh."""
    if signals:
        reject_ignored("with --signals", {"--control": control})
    url = signals or (None if control else os.environ.get("MESHQ_SIGNALS_URL"))
    return reached(url, _server) if url else reached(control)


def _server(url: str | None) -> reach.Reach:
    """Exits with 64 if `url` is not a URL."""
    if url is None or urlsplit(url).scheme not in ("http", "https"):
        leave(BAD_SETTINGS, "--signals or MESHQ_SIGNALS_URL: give a URL such as http://localhost:3592")
    return reach.ControlApi(url, f"meshq signals at {url}")
