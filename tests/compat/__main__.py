"""`make compat`: call real HTTP servers with real clients, both directly and through the mesh.

Each pair must see the same status, headers and body either way, and the mesh may add at most `MAX_OVERHEAD_MS` to a
small call, so run this on an idle machine. Prints a Markdown page; `--write` saves it as
docs/reference/compatibility.md.
"""

import argparse
import os
import sys
from collections.abc import Mapping, Sequence

from tests.compat.exchanges import REQUEST_CASES
from tests.compat.pod import BROKERS, PairResult, measure
from tests.compat.programs import CLIENTS, SERVERS, Program, build, get_version, list_available, list_missing_tools
from tests.support import ROOT

MAX_OVERHEAD_MS = 3.0
"""Limit on the median latency that the mesh adds beyond the broker's own round trip."""
REPORT_FILE = ROOT / "docs" / "reference" / "compatibility.md"
INTRO_TEXT = f"""\
# Compatibility

This page lists the HTTP clients and servers that have been tested with meshq, and the latency that the mesh added.

## Method

Each client called an app on each server in three ways: directly, through an intercepted port, and by mesh host name.
[Request-reply](../concepts/request-reply.md) explains these addressing modes. Each pair ran {len(REQUEST_CASES)} test requests, covering:

- every HTTP method, with JSON and binary bodies of up to 1 MiB;
- redirects that the client follows, and the statuses 204, 304 and 404;
- compressed and chunked responses;
- repeated and long headers, cookies, and UTF-8 in paths;
- a 413 response that is sent before the upload has finished.

The test compares the status, headers and body with those of the direct call. It ignores three expected differences:
the mesh adds `Meshq-*` headers, sets its own connection and framing headers, and uses the standard reason phrases.

## Results
"""
EMBEDDED_TEXT = """
## Added latency

The tables show the latency that the mesh added to a small call, in milliseconds (median of {rounds} calls, {cores} CPU cores).
Rows are servers and columns are clients.

A value near -40 means that the direct call was slower. Those servers write the headers and the body separately, so a
direct client waits 40 ms for a delayed TCP acknowledgement.

### On the embedded broker
"""
RABBITMQ_TEXT = """
### On RabbitMQ

A three-node cluster ran on the same machine. The values exclude the broker's own round trip, which took {baseline:.1f} ms with a
plain pika client.
"""
FOOTER_TEXT = """
To regenerate this page, run `make compat ARGS="--write --rabbitmq"` on an idle machine.
"""


def main() -> int:
    arguments = _parse_arguments()
    build()
    if missing_tools := list_missing_tools():
        print(
            f"skipping the clients and servers that need these missing tools: {', '.join(missing_tools)}",
            file=sys.stderr,
        )
    clients, servers = _select_programs(CLIENTS, arguments.clients), _select_programs(SERVERS, arguments.servers)
    brokers = list(BROKERS) if arguments.rabbitmq else ["embedded"]
    cells = {broker: measure(clients, servers, arguments.rounds, broker) for broker in brokers}
    page = _render_page(cells, arguments.rounds)
    print(page)
    if arguments.write:
        REPORT_FILE.write_text(page)
    slow = [
        cell
        for broker_cells in cells.values()
        for cell in broker_cells
        if cell.added_ms > cell.baseline_ms + MAX_OVERHEAD_MS
    ]
    for cell in slow:
        overhead_ms = cell.added_ms - cell.baseline_ms
        print(
            f"{cell.client} with {cell.server}: {overhead_ms:.1f} ms, more than {MAX_OVERHEAD_MS:g}. Is the machine idle?",
            file=sys.stderr,
        )
    return 1 if slow or any(cell.differences for broker_cells in cells.values() for cell in broker_cells) else 0


def _parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m tests.compat", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--clients", default="", help="comma-separated parts of client names (default: all)")
    parser.add_argument("--servers", default="", help="comma-separated parts of server names (default: all)")
    parser.add_argument("--rounds", type=int, default=100, help="number of timed calls per pair")
    parser.add_argument("--rabbitmq", action="store_true", help="also measure on a RabbitMQ cluster")
    parser.add_argument("--write", action="store_true", help=f"write {REPORT_FILE.relative_to(ROOT)}")
    arguments = parser.parse_args()
    if arguments.rounds < 1:
        parser.error("--rounds must be at least 1")
    return arguments


def _select_programs(programs: Mapping[str, Program], name_filter: str) -> list[str]:
    return [name for name in list_available(programs) if any(part in name for part in name_filter.split(","))]


def _render_page(cells: Mapping[str, Sequence[PairResult]], rounds: int) -> str:
    differences = [
        f"- {cell.client} with {cell.server}: {difference}"
        for broker_cells in cells.values()
        for cell in broker_cells
        for difference in cell.differences
    ]
    verdict = (
        ["Differences:", "", *differences]
        if differences
        else ["No pair showed a difference between direct calls and calls through the mesh."]
    )
    page = [
        INTRO_TEXT,
        *verdict,
        EMBEDDED_TEXT.format(rounds=rounds, cores=os.cpu_count()),
        *_render_table(cells["embedded"]),
    ]
    if rabbitmq_cells := cells.get("rabbitmq"):
        page += [
            RABBITMQ_TEXT.format(baseline=sum(cell.baseline_ms for cell in rabbitmq_cells) / len(rabbitmq_cells)),
            *_render_table(rabbitmq_cells),
        ]
    return "\n".join([*page, FOOTER_TEXT])


def _render_table(cells: Sequence[PairResult]) -> list[str]:
    clients = list(dict.fromkeys(cell.client for cell in cells))
    servers = {cell.server: [other for other in cells if other.server == cell.server] for cell in cells}
    rows = [
        ["Server", *(f"{name} {get_version(CLIENTS[name])}" for name in clients)],
        ["---", *["---:"] * len(clients)],
    ]
    rows += [
        [f"{name} {get_version(SERVERS[name])}", *(f"{cell.added_ms - cell.baseline_ms:+.1f}" for cell in server_cells)]
        for name, server_cells in servers.items()
    ]
    return [f"| {' | '.join(row)} |" for row in rows]


if __name__ == "__main__":
    sys.exit(main())
