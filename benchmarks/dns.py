"""`python -m benchmarks.dns`: compare mesh DNS with a bare asyncio UDP echo server at the same packet sizes.

Each server is a separate process on uvloop. The client uses one socket and keeps 32 queries in flight. The echo server
returns as many bytes as mesh DNS would, without parsing the query. The cases `a`, `txt` and `absent` repeat the same
queries, as apps do. `cookie` adds a different EDNS cookie to each query, as dig does. `new` varies the capitalisation
of each name, so that no answer comes from the cache.

A rate is only meaningful relative to the echo server in the same round, so the case order is shuffled in each round and
the report shows medians of ratios.
"""

import argparse
import asyncio
import itertools
import json
import random
import select
import socket
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import median
from typing import Any, cast

import dns.message
import uvloop

from meshq.adapters.clock import SystemClock
from meshq.core.registry.instances import Snapshot
from meshq.dns.resolv import Zone
from meshq.dns.responder import HEADER_BYTES
from meshq.dns.server import DnsServer
from tests.support.dns_servers import LOOPBACK, make_instance, make_snapshot

RESULTS_DIR = Path(__file__).parent / "results"
GOAL_RATIO = 0.5
SERVICE_COUNT = 300
INSTANCES_PER_SERVICE = 3
CONCURRENCY = 32
WARM_UP_SECONDS = 0.3
QUERY_TYPES = {"a": 1, "txt": 16, "absent": 1, "cookie": 1, "new": 1}


@dataclass
class Sample:
    case: str
    rate: float
    """Answers per second."""
    cpu_us: float
    """Server CPU time per answer, in microseconds."""
    size: int
    """Mean answer size, in bytes."""
    round: int = 0


# --- the servers ------------------------------------------------------------------------------------------------------


class Echo(asyncio.DatagramProtocol):
    def __init__(self, size: int) -> None:
        self._padding = bytes(size)
        self._size = size

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.DatagramTransport, transport)

    def datagram_received(self, data: bytes, addr: Any) -> None:
        self._transport.sendto((data + self._padding)[: self._size], addr)


async def serve(size: int) -> None:
    """Run mesh DNS if `size` is 0, and otherwise an echo server whose responses have `size` bytes.

    Prints the port, and then the process's CPU time for each line read from standard input.
    """
    loop = asyncio.get_running_loop()
    if size:
        transport, _ = await loop.create_datagram_endpoint(lambda: Echo(size), local_addr=(LOOPBACK, 0))
        port = transport.get_extra_info("sockname")[1]
    else:
        snapshot = _build_snapshot()
        port = await DnsServer(Zone("mesh", 3600, has_ipv6=False), lambda: snapshot, [], SystemClock()).listen(
            LOOPBACK, 0
        )
    print(port, flush=True)
    while await loop.run_in_executor(None, sys.stdin.readline):
        print(time.process_time(), flush=True)


def _build_snapshot() -> Snapshot:
    return make_snapshot(
        *(
            make_instance(f"service-{s}", f"service-{s}-{n}", http=f"10.{s // 250}.{s % 250}.{n}:80")
            for s in range(SERVICE_COUNT)
            for n in range(INSTANCES_PER_SERVICE)
        )
    )


class ServerProcess:
    def __init__(self, process: "subprocess.Popen[str]") -> None:
        self._process = process
        assert process.stdout is not None
        self.port = int(process.stdout.readline())

    def cpu_seconds(self) -> float:
        """Return the CPU time that the server has used so far."""
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.write("\n")
        self._process.stdin.flush()
        return float(self._process.stdout.readline())


@contextmanager
def start_server(size: int) -> Iterator[ServerProcess]:
    command = [sys.executable, "-m", "benchmarks.dns", "--serve", str(size)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield ServerProcess(process)
        finally:
            process.kill()


# --- the client -------------------------------------------------------------------------------------------------------


def generate_queries(case: str) -> Iterator[bytes]:
    """Return an endless iterator over the query packets of a case."""
    queries = [_build_query(case, number) for number in range(SERVICE_COUNT)]
    if case not in ("cookie", "new"):
        return itertools.cycle(queries)
    alter = _with_cookie if case == "cookie" else _vary_case
    return (alter(packet, number) for number, packet in enumerate(itertools.cycle(queries)))


def _build_query(case: str, number: int) -> bytes:
    service = f"nobody-{number}" if case == "absent" else f"service-{number}"
    return dns.message.make_query(f"{service}.mesh", QUERY_TYPES[case], payload=1232, id=number).to_wire()


def _with_cookie(packet: bytes, number: int) -> bytes:
    """Append an EDNS cookie (RFC 7873: option code 10, eight bytes).

    The OPT record is the last record, so the packet ends with its length field.
    """
    return packet[:-2] + b"\0\x0c\0\x0a\0\x08" + number.to_bytes(8, "big")


def _vary_case(packet: bytes, number: int) -> bytes:
    """Capitalise the letters of "service" according to the bits of the pass number; repeats after 38,400 queries."""
    changed = bytearray(packet)
    for bit in range(len("service")):
        changed[HEADER_BYTES + 1 + bit] ^= 0x20 * (number // SERVICE_COUNT >> bit & 1)
    return bytes(changed)


def send_queries(port: int, queries: Iterator[bytes], seconds: float) -> tuple[int, float, int]:
    """Send queries in a closed loop. After a second without any answer, send one more to replace a lost datagram.

    Returns:
        The number of answers, the elapsed seconds and the total size of the answers in bytes.
    """
    responses = size = 0
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
        client.connect((LOOPBACK, port))
        for _ in range(CONCURRENCY):
            client.send(next(queries))
        started_at = time.perf_counter()
        end = started_at + seconds
        while (now := time.perf_counter()) < end:
            if not select.select([client], [], [], 1.0)[0]:
                client.send(next(queries))
            for _ in range(CONCURRENCY):
                try:
                    size += len(client.recv(65_535, socket.MSG_DONTWAIT))
                except BlockingIOError:
                    break
                responses += 1
                client.send(next(queries))
    return responses, now - started_at, size


def measure(case: str, query_case: str, size: int, seconds: float) -> Sample:
    with start_server(size) as server:
        packets = generate_queries(query_case)
        send_queries(server.port, packets, WARM_UP_SECONDS)
        before = server.cpu_seconds()
        responses, elapsed, total = send_queries(server.port, packets, seconds)
        cpu = server.cpu_seconds() - before
    return Sample(case, responses / elapsed, cpu * 1e6 / responses, round(total / responses))


# --- the run ----------------------------------------------------------------------------------------------------------


def run_rounds(round_count: int, seconds: float, seed: int) -> list[Sample]:
    """Run each case back to back with an echo server of the same packet size, in random order."""
    samples: list[Sample] = []
    sizes = {case: measure(case, case, 0, 0.1).size for case in QUERY_TYPES}
    for round_index in range(round_count):
        rng = random.Random(seed + round_index)
        for case in rng.sample(tuple(QUERY_TYPES), len(QUERY_TYPES)):
            for size in rng.sample((0, sizes[case]), 2):
                sample = measure(f"echo of {case}" if size else case, case, size, seconds)
                sample.round = round_index
                samples.append(sample)
                print(
                    f"round {round_index + 1}/{round_count}  {sample.case}: {sample.rate:,.0f}/s",
                    file=sys.stderr,
                    flush=True,
                )
    return samples


def format_table(samples: Sequence[Sample]) -> str:
    by_case_and_round = {(s.case, s.round): s for s in samples}
    rows = [
        "| query | answers/s | × echo (range) | echo/s | bytes | CPU µs per answer: meshq, echo |",
        "|---|---|---|---|---|---|",
    ]
    for case in QUERY_TYPES:
        dns_samples = [s for s in samples if s.case == case]
        echoes = [by_case_and_round[f"echo of {case}", s.round] for s in dns_samples]
        ratios = [s.rate / echo.rate for s, echo in zip(dns_samples, echoes, strict=True)]
        rows.append(
            f"| {case} | {median(s.rate for s in dns_samples):,.0f} | {median(ratios):.2f} ({min(ratios):.2f}-{max(ratios):.2f}) "
            f"| {median(s.rate for s in echoes):,.0f} | {dns_samples[0].size} "
            f"| {median(s.cpu_us for s in dns_samples):.1f}, {median(s.cpu_us for s in echoes):.1f} |"
        )
    return "\n".join(rows)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.dns", description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=2.0)
    parser.add_argument("--seed", type=int, default=7)
    parser.add_argument("--serve", type=int, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.serve is not None:
        uvloop.run(serve(arguments.serve))
        return
    samples = run_rounds(arguments.rounds, arguments.seconds, arguments.seed)
    RESULTS_DIR.mkdir(exist_ok=True)
    file = RESULTS_DIR / f"dns-{time.strftime('%Y%m%d-%H%M%S')}.json"
    file.write_text(json.dumps([asdict(sample) for sample in samples], indent=1))
    print(f"### Mesh DNS compared with a bare UDP echo (goal: {GOAL_RATIO} × echo)\n\n{format_table(samples)}")
    print(f"\nwritten to {file.relative_to(Path.cwd()) if file.is_relative_to(Path.cwd()) else file}")


if __name__ == "__main__":
    main()
