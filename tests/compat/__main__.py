"""`make compat`: call real HTTP servers with real clients, both directly and through the mesh.

Each pair must see the same status, headers and body either way, and the mesh may add at most `MAX_OVERHEAD_MS` to a
small call, so run this on an idle machine. Prints a Markdown page; `--write` saves it as docs/compatibility.md.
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
REPORT_FILE = ROOT / "docs" / "compatibility.md"
INTRO_TEXT = f"""\
For developers who wonder whether their server or client works through the mesh.

# Servers and clients that were tried

Apps on these servers were called by these clients directly, on an [intercepted port](calling.md#five-ways) and by
[name](names.md). Each pair went through {len(REQUEST_CASES)} exchanges: every method, JSON and raw bytes up to 1 MiB, redirects that the client
follows, 204, 304, 404, HEAD, compressed and chunked answers, repeated and long header fields, cookies, UTF-8 in paths, and a 413 that
comes before the upload has ended.

Compared were status, header fields and bytes. The mesh adds its `Meshq-*` fields, has a `Connection` and framing of its own at each end, and writes
HTTP's own words behind a status.
"""
EMBEDDED_TEXT = """
Milliseconds that the mesh added to a small call, in the median of {rounds}, on the embedded broker and {cores} cores. Where a figure is below
zero the server writes head and body apart, and whoever calls it directly waits 40 ms for the kernel's acknowledgement of the head.
"""
RABBITMQ_TEXT = """
The same over three nodes of RabbitMQ on these cores, above a round trip of plain pika, which took {baseline:.1f} ms between those calls.
"""
FOOTER_TEXT = """
`make compat ARGS=--write` makes this page anew; with `--rabbitmq` it measures over a cluster too, beside plain pika.
"""


def main() -> int:
    arguments = _parse_arguments()
    build()
    if missing_tools := list_missing_tools():
        print(f"not on this machine, so what needs them is left out: {', '.join(missing_tools)}", file=sys.stderr)
    clients, servers = _select_programs(CLIENTS, arguments.clients), _select_programs(SERVERS, arguments.servers)
    brokers = list(BROKERS) if arguments.rabbitmq else ["embedded"]
    cells = {broker: measure(clients, servers, arguments.rounds, broker) for broker in brokers}
    page = _render_page(cells, arguments.rounds)
    print(page)
    if arguments.write:
        REPORT_FILE.parent.mkdir(exist_ok=True)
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
            f"{cell.client} with {cell.server}: {overhead_ms:.1f} ms, more than {MAX_OVERHEAD_MS:g}. Is the machine quiet?",
            file=sys.stderr,
        )
    return 1 if slow or any(cell.differences for broker_cells in cells.values() for cell in broker_cells) else 0


def _parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m tests.compat", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--clients", default="", help="parts of their names, with commas; default: all")
    parser.add_argument("--servers", default="", help="the same of servers")
    parser.add_argument("--rounds", type=int, default=100, help="how often small calls are timed")
    parser.add_argument("--rabbitmq", action="store_true", help="on a cluster too, beside plain pika")
    parser.add_argument("--write", action="store_true", help=f"the page docs/{REPORT_FILE.name}")
    arguments = parser.parse_args()
    if arguments.rounds < 1:
        parser.error("--rounds: at least 1")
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
    verdict = ["Differences:", "", *differences] if differences else ["None of them saw a difference."]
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
    rows = [["", *(f"{name} {get_version(CLIENTS[name])}" for name in clients)], ["---", *["---:"] * len(clients)]]
    rows += [
        [f"{name} {get_version(SERVERS[name])}", *(f"{cell.added_ms - cell.baseline_ms:+.1f}" for cell in server_cells)]
        for name, server_cells in servers.items()
    ]
    return [f"| {' | '.join(row)} |" for row in rows]


if __name__ == "__main__":
    sys.exit(main())
