"""`meshq bench`: send load through the mesh, and measure rate and latency."""

import os
from typing import Annotated, Any
from urllib.parse import quote

import typer

from meshq.cli.client import ControlApi, MeshAway, Reach
from meshq.cli.commands.call import Address, AppPath, Method, request_of
from meshq.cli.connect import choose, reached
from meshq.cli.exit_codes import BAD_SETTINGS, FAILED, leave
from meshq.cli.options import Data, Fields, duration_option, reject_ignored, some_time
from meshq.cli.output import AsFormat, ControlUrl, Format, progress, write
from meshq.cli.tables import Columns, Table, table
from meshq.core.units import parse_duration_ms


def bench(
    address: Address,
    path: AppPath = "/",
    method: Method = None,
    data: Data = None,
    headers: Fields = None,
    connections: Annotated[
        int, typer.Option("-c", "--connections", metavar="N", min=1, max=500, help="Calls at the same time.")
    ] = 8,
    duration: Annotated[str, duration_option("--for", help="How long: 30s, 5m.", check=some_time)] = "10s",
    rate: Annotated[
        float | None,
        typer.Option(metavar="N", min=0.01, help="Calls a second. Default: each follows the answer to another one."),
    ] = None,
    sidecar: Annotated[
        str | None,
        typer.Option(
            metavar="URL",
            help="Send through this sidecar, as an app does: http://localhost:3600. Default: MESHQ_URL, else the control API.",
        ),
    ] = None,
    output: AsFormat = Format.TABLE,
    control: ControlUrl = None,
) -> None:
    """Call a service again and again, and show how fast it is.

    You see the rate, the latency and the failures. The service's app gets every call. With --rate the latency counts from the
    moment at which a call was due. Exits with 1 if no call succeeded.
    """
    if sidecar:
        reject_ignored("with --sidecar", {"--control": control})
    asked = request_of(path, method, data, headers)
    target = f"/v1/call/{quote(address, safe='@,=~^')}".encode() + asked.target
    seconds = parse_duration_ms(duration) / 1000
    with reached(sidecar or control or os.environ.get("MESHQ_URL"), _way) as way:
        assert isinstance(way, ControlApi)
        import asyncio

        from meshq.cli.load_generator import NO_ANSWER, LoadGenerator

        with progress(f"calling {address}", seconds) as show:
            load = LoadGenerator(way, asked._replace(target=target), connections, seconds, rate)
            found = asyncio.run(load.run(show))
        if all(code.startswith(NO_ANSWER) for code in found["codes"]):
            raise MeshAway(f"{way.url.geturl()} answers no call: {', '.join(found['codes'])}")
    write(found, _as_table, output)
    if found["failed"] == found["calls"]:
        leave(FAILED, "no call succeeded")


def _way(url: str | None) -> Reach:
    """Exits with 64 unless the mesh is reached over plain HTTP, the only way that takes concurrent calls."""
    way = choose(url)
    if not isinstance(way, ControlApi) or way.url.scheme != "http":
        way.close()
        leave(BAD_SETTINGS, "bench needs the URL of a sidecar or a control API, over http: give --sidecar or --control")
    return way


def _as_table(body: dict[str, Any]) -> Table:
    columns: Columns = {
        ">CALLS": lambda row: f"{row['calls']:,}",
        ">FAILED": lambda row: f"{row['failed']:,}",
        ">RATE/S": lambda row: f"{row['rate']:,.1f}",
        **{f">{name.upper()} MS": name for name in body["latencyMs"]},
        "ANSWERS": lambda row: ", ".join(f"{code} {many:,}" for code, many in row["codes"].items()),
    }
    return table([{**body, **body["latencyMs"]}], "", columns)
