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

from meshq.cli import client
from meshq.cli.exit_codes import (
    EXIT_FAILURE,
    EXIT_INVALID_SETTINGS,
    EXIT_UNREACHABLE,
    exit_on_invalid_settings,
    exit_with_error,
)
from meshq.cli.options import reject_ignored
from meshq.control import DEFAULT_URL
from meshq.core.hosts import is_loopback
from meshq.core.http import HttpRequest, HttpResponse


def create_client(control: str | None) -> client.MeshClient:
    """Raises reach.MeshUnreachableError if there is no mesh. Exits with 64 if a setting is invalid."""
    environment = os.environ
    control = control or environment.get("MESHQ_CONTROL_URL") or None
    if control is not None:
        if urlsplit(control).scheme in ("http", "https"):
            token = environment.get("MESHQ_API_TOKEN", "")
            return client.ControlApiClient(control, f"the control API at {control}", token)
        return _connect_to_dev_mesh(Path(control))
    if environment.get("MESHQ_BROKER_URL") or environment.get("MESHQ_REGISTRY_URL"):
        return _connect_directly(environment)
    return _connect_to_dev_mesh(None)


def _connect_to_dev_mesh(folder: Path | None) -> client.MeshClient:
    from meshq.dev.state import RUN_INFO_FILE, find_dev_mesh

    dev_mesh = find_dev_mesh((folder or Path.cwd()).resolve())
    if dev_mesh.run_info is not None and dev_mesh.folder is not None:
        _check_state_file_trusted(dev_mesh.run_info.control, dev_mesh.folder / RUN_INFO_FILE)
        return client.ControlApiClient(dev_mesh.run_info.control, f"the dev mesh of {dev_mesh.run_info.file}")
    if folder is None and _is_control_api(DEFAULT_URL):
        return client.ControlApiClient(DEFAULT_URL, f"the control API at {DEFAULT_URL}")
    location = f"in {folder} or above" if folder is not None else "in this folder or above"
    raise client.MeshUnreachableError(
        f"no dev mesh runs {location} (start one with `meshq dev`), and neither --control, MESHQ_CONTROL_URL nor MESHQ_BROKER_URL "
        f"with MESHQ_REGISTRY_URL names another mesh{'; ' + dev_mesh.hint if dev_mesh.hint else ''}"
    )


def _check_state_file_trusted(url: str, file: Path) -> None:
    """Raises reach.MeshUnreachableError unless `file` is this user's and `url` is on loopback. A parent folder may be another
    user's, and its file may name any address."""
    with suppress(OSError, ValueError):
        parts = urlsplit(url)
        if parts.scheme == "http" and is_loopback(parts.netloc) and file.stat().st_uid == os.geteuid():
            return
    raise client.MeshUnreachableError(
        f"{file} belongs to another user, or names a control API on another machine: if you trust it, give "
        "the URL with --control or MESHQ_CONTROL_URL"
    )


def _is_control_api(url: str) -> bool:
    with suppress(client.MeshUnreachableError, client.ApiError):
        return "meshq" in request_json(client.ControlApiClient(url, url), build_request("GET", "/v1/status"))
    return False


def _connect_directly(environment: Mapping[str, str]) -> client.MeshClient:
    broker, registry = environment.get("MESHQ_BROKER_URL", ""), environment.get("MESHQ_REGISTRY_URL", "")
    if "embedded" in (broker.rstrip(":"), registry.rstrip(":")):
        exit_with_error(
            EXIT_INVALID_SETTINGS,
            "MESHQ_BROKER_URL or MESHQ_REGISTRY_URL is embedded:, which exists only inside one process: unset it, and meshq finds "
            "the running dev mesh",
        )
    from meshq.cli.direct_client import DirectClient

    with exit_on_invalid_settings():
        return DirectClient(broker, registry, environment)


@contextmanager
def open_client(
    control: str | None, client_factory: Callable[[str | None], client.MeshClient] = create_client
) -> Iterator[client.MeshClient]:
    try:
        with closing(client_factory(control)) as mesh_client:
            yield mesh_client
    except client.MeshUnreachableError as unreachable:
        exit_with_error(EXIT_UNREACHABLE, str(unreachable))
    except client.ApiError as error:
        exit_with_error(EXIT_FAILURE, str(error))


def build_request(method: str, path: str, body: Any = None, **query: Any) -> HttpRequest:
    """`body` is sent as JSON. Parts of `query` that are None or False are left out, and a list repeats its name."""
    present_params = {name: value for name, value in query.items() if value is not None and value is not False}
    params = {name: "true" if value is True else value for name, value in present_params.items()}
    target = f"{path}?{urlencode(params, doseq=True)}" if params else path
    if body is None:
        return HttpRequest(method.encode(), target.encode(), [], None)
    return HttpRequest(
        method.encode(), target.encode(), [(b"Content-Type", b"application/json")], json.dumps(body).encode()
    )


def request_json(
    mesh_client: client.MeshClient, api_request: HttpRequest, timeout: float = client.REQUEST_TIMEOUT_SECONDS
) -> Any:
    """Returns the JSON of the answer, None for an empty one. Raises reach.MeshUnreachableError, reach.ApiError."""
    return parse_json_body(mesh_client.request(api_request, timeout))


def parse_json_body(response: HttpResponse) -> Any:
    return json.loads(response.body) if response.body else None


def quote_segment(text: str) -> str:
    return quote(text, safe="@^~")


SCALE_TIMEOUT_SECONDS = 20.0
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


def fetch_scaling_decisions(mesh_client: client.MeshClient, service: str, major: str) -> list[dict[str, Any]]:
    """The scaling decisions for a service, or for one `major` version of it if that is not ""."""
    rows: list[dict[str, Any]] = request_json(
        mesh_client, build_request("GET", f"/v1/scale/{quote_segment(service)}"), SCALE_TIMEOUT_SECONDS
    )
    matching = [row for row in rows if major in ("", row["topic"].rpartition(".v")[2])]
    if not matching:
        topics = ", ".join(row["topic"] for row in rows)
        raise client.ApiError(f"{service} has no major {major[:40]!r}: it has {topics}", 404, {})
    return matching


def open_signals_client(signals: str | None, control: str | None) -> AbstractContextManager[client.MeshClient]:
    """Connects to `meshq signals` if its URL is given, otherwise to the mesh."""
    if signals:
        reject_ignored("with --signals", {"--control": control})
    url = signals or (None if control else os.environ.get("MESHQ_SIGNALS_URL"))
    return open_client(url, _create_signals_client) if url else open_client(control)


def _create_signals_client(url: str | None) -> client.MeshClient:
    """Exits with 64 if `url` is not a URL."""
    if url is None or urlsplit(url).scheme not in ("http", "https"):
        exit_with_error(
            EXIT_INVALID_SETTINGS, "--signals or MESHQ_SIGNALS_URL: give a URL such as http://localhost:3592"
        )
    return client.ControlApiClient(url, f"meshq signals at {url}")
