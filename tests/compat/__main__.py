"""`make compat`: real servers called by real clients, directly and through the mesh. Each pair has to see the same status, header fields and
bytes, and the mesh may add LIMIT to a small call: so run this on a quiet machine.

Prints a page of Markdown; `--write` puts it into docs/compatibility.md.
"""

import argparse
import os
import sys
from collections.abc import Mapping, Sequence

from tests.compat.exchanges import EXCHANGES
from tests.compat.pod import BROKERS, Cell, measured
from tests.compat.programs import CLIENTS, SERVERS, Program, build, missing, present, version
from tests.support import ROOT

LIMIT = 3.0
"""Milliseconds in the median, above what the broker alone takes."""
FILE = ROOT / "docs" / "compatibility.md"
TEXT = f"""\
For developers who wonder whether their server or client works through the mesh.

# Servers and clients that were tried

Apps on these servers were called by these clients directly, on an [intercepted port](calling.md#five-ways) and by
[name](names.md). Each pair went through {len(EXCHANGES)} exchanges: every method, JSON and raw bytes up to 1 MiB, redirects that the client
follows, 204, 304, 404, HEAD, compressed and chunked answers, repeated and long header fields, cookies, UTF-8 in paths, and a 413 that
comes before the upload has ended.

Compared were status, header fields and bytes. The mesh adds its `Meshq-*` fields, has a `Connection` and framing of its own at each end, and writes
HTTP's own words behind a status.
"""
EMBEDDED = """
Milliseconds that the mesh added to a small call, in the median of {rounds}, on the embedded broker and {cores} cores. Where a figure is below
zero the server writes head and body apart, and whoever calls it directly waits 40 ms for the kernel's acknowledgement of the head.
"""
RABBITMQ = """
The same over three nodes of RabbitMQ on these cores, above a round trip of plain pika, which took {floor:.1f} ms between those calls.
"""
END = """
`make compat ARGS=--write` makes this page anew; with `--rabbitmq` it measures over a cluster too, beside plain pika.
"""


def main() -> int:
    arguments = _arguments()
    build()
    if absent := missing():
        print(f"not on this machine, so what needs them is left out: {', '.join(absent)}", file=sys.stderr)
    clients, servers = _chosen(CLIENTS, arguments.clients), _chosen(SERVERS, arguments.servers)
    brokers = list(BROKERS) if arguments.rabbitmq else ["embedded"]
    cells = {broker: measured(clients, servers, arguments.rounds, broker) for broker in brokers}
    page = _page(cells, arguments.rounds)
    print(page)
    if arguments.write:
        FILE.parent.mkdir(exist_ok=True)
        FILE.write_text(page)
    slow = [cell for found in cells.values() for cell in found if cell.added > cell.floor + LIMIT]
    for cell in slow:
        over = cell.added - cell.floor
        print(
            f"{cell.client} with {cell.server}: {over:.1f} ms, more than {LIMIT:g}. Is the machine quiet?",
            file=sys.stderr,
        )
    return 1 if slow or any(cell.differences for found in cells.values() for cell in found) else 0


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m tests.compat", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--clients", default="", help="parts of their names, with commas; default: all")
    parser.add_argument("--servers", default="", help="the same of servers")
    parser.add_argument("--rounds", type=int, default=100, help="how often small calls are timed")
    parser.add_argument("--rabbitmq", action="store_true", help="on a cluster too, beside plain pika")
    parser.add_argument("--write", action="store_true", help=f"the page docs/{FILE.name}")
    arguments = parser.parse_args()
    if arguments.rounds < 1:
        parser.error("--rounds: at least 1")
    return arguments


def _chosen(programs: Mapping[str, Program], parts: str) -> list[str]:
    return [name for name in present(programs) if any(part in name for part in parts.split(","))]


def _page(cells: Mapping[str, Sequence[Cell]], rounds: int) -> str:
    differences = [
        f"- {cell.client} with {cell.server}: {each}"
        for found in cells.values()
        for cell in found
        for each in cell.differences
    ]
    verdict = ["Differences:", "", *differences] if differences else ["None of them saw a difference."]
    page = [TEXT, *verdict, EMBEDDED.format(rounds=rounds, cores=os.cpu_count()), *_table(cells["embedded"])]
    if over := cells.get("rabbitmq"):
        page += [RABBITMQ.format(floor=sum(cell.floor for cell in over) / len(over)), *_table(over)]
    return "\n".join([*page, END])


def _table(cells: Sequence[Cell]) -> list[str]:
    clients = list(dict.fromkeys(cell.client for cell in cells))
    servers = {cell.server: [each for each in cells if each.server == cell.server] for cell in cells}
    rows = [["", *(f"{name} {version(CLIENTS[name])}" for name in clients)], ["---", *["---:"] * len(clients)]]
    rows += [
        [f"{name} {version(SERVERS[name])}", *(f"{cell.added - cell.floor:+.1f}" for cell in found)]
        for name, found in servers.items()
    ]
    return [f"| {' | '.join(row)} |" for row in rows]


if __name__ == "__main__":
    sys.exit(main())
