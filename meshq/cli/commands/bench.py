"""`meshq bench`: sends load through the mesh, and measures throughput and latency."""

import os
from typing import Annotated, Any
from urllib.parse import quote

import typer

from meshq.cli.client import ControlApiClient, MeshClient, MeshUnreachableError
from meshq.cli.commands.call import AddressArgument, MethodOption, PathArgument, build_call_request
from meshq.cli.connect import create_client, open_client
from meshq.cli.exit_codes import EXIT_FAILURE, EXIT_INVALID_SETTINGS, exit_with_error
from meshq.cli.options import (
    DataOption,
    HeaderOptions,
    check_positive_duration,
    duration_option,
    reject_ineffective_options,
)
from meshq.cli.output import ControlOption, FormatOption, OutputFormat, progress_bar, write_output
from meshq.cli.tables import Columns, Table, build_table, format_latency, format_success_rate
from meshq.cli.targets import Target, check_registered
from meshq.core.selectors import parse_address
from meshq.core.units import parse_duration_ms


def bench(
    address: AddressArgument,
    path: PathArgument = "/",
    method: MethodOption = None,
    data: DataOption = None,
    headers: HeaderOptions = None,
    connections: Annotated[
        int, typer.Option("-c", "--connections", metavar="N", min=1, max=500, help="Number of concurrent calls.")
    ] = 8,
    duration: Annotated[
        str, duration_option("--for", help="Duration of the test, such as 30s or 5m.", check=check_positive_duration)
    ] = "10s",
    rate: Annotated[
        float | None,
        typer.Option(metavar="N", min=0.01, help="Calls per second. Default: as fast as responses arrive."),
    ] = None,
    sidecar: Annotated[
        str | None,
        typer.Option(
            metavar="URL",
            help="Send calls through this sidecar, as an app does, such as http://localhost:3600. "
            "Default: MESHQ_URL, or else the control API.",
        ),
    ] = None,
    output: FormatOption = OutputFormat.TABLE,
    control: ControlOption = None,
) -> None:
    """Load-test a service.

    Calls the service repeatedly, and reports throughput, latency percentiles and failures. Every call reaches the
    service's app. With --rate, latency is measured from the time at which a call was scheduled.

    Exits with 1 if no call succeeded.
    """
    if sidecar:
        reject_ineffective_options("with --sidecar", {"--control": control})
    request = build_call_request(path, method, data, headers)
    target = f"/v1/call/{quote(address, safe='@,=~^')}".encode() + request.target
    duration_seconds = parse_duration_ms(duration) / 1000
    with open_client(sidecar or control or os.environ.get("MESHQ_URL"), _create_http_client) as client:
        assert isinstance(client, ControlApiClient)
        service, selector = parse_address(address)
        if message := check_registered(client, Target(service, selector and selector.major)):
            typer.echo(f"meshq: {message}", err=True)
        import asyncio

        from meshq.cli.load_generator import NO_RESPONSE_LABEL, LoadGenerator

        with progress_bar(f"calling {address}", duration_seconds) as on_progress:
            generator = LoadGenerator(client, request._replace(target=target), connections, duration_seconds, rate)
            results = asyncio.run(generator.run(on_progress))
        if all(code.startswith(NO_RESPONSE_LABEL) for code in results["codes"]):
            raise MeshUnreachableError(f"all calls to {client.url.geturl()} failed: {', '.join(results['codes'])}")
    write_output(results, _results_table, output)
    if results["failed"] == results["calls"]:
        exit_with_error(EXIT_FAILURE, "no call succeeded")


def _create_http_client(url: str | None) -> MeshClient:
    """Return a control API client for an `http://` URL, or exit with code 64 for any other kind of connection.

    The load generator supports only unencrypted HTTP.
    """
    client = create_client(url)
    if not isinstance(client, ControlApiClient) or client.url.scheme != "http":
        client.close()
        exit_with_error(
            EXIT_INVALID_SETTINGS,
            "bench needs the http:// URL of a sidecar or a control API: pass --sidecar or --control",
        )
    return client


def _results_table(body: dict[str, Any]) -> Table:
    latencies = {name: None if ms is None else format_latency(ms / 1000) for name, ms in body["latencyMs"].items()}
    columns: Columns = {
        ">REQUESTS": lambda row: f"{row['calls']:,}",
        ">SUCCESS": lambda row: format_success_rate(1 - row["failed"] / row["calls"] if row["calls"] else None),
        ">RPS": lambda row: f"{row['rate']:,.1f}",
        **{f">{name.upper()}": name for name in latencies},
        "STATUS CODES": lambda row: ", ".join(f"{code}: {count:,}" for code, count in row["codes"].items()),
    }
    return build_table([{**body, **latencies}], "", columns)
