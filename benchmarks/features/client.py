"""The client of the feature benchmark: `python -m benchmarks.features.client SECONDS NAME=URL...`.

For each line `group/case` on its standard input, it times that case, and prints the result as benchmarks/measure.py describes.
"""

import asyncio
import faulthandler
import os
import sys
import time
from contextlib import asynccontextmanager

from aiohttp import ClientSession, TCPConnector

from benchmarks.features.operations import Clients
from benchmarks.features.table import GROUPS
from benchmarks.measure import print_latencies, repeat_for
from meshq import Mesh

TIMEOUT_SECONDS = 300
WARM_UP_SECONDS = 0.1


def read_cpu_seconds() -> float:
    """Return the CPU time of this process, and of the commands that it has run."""
    times = os.times()
    return time.process_time() + times.children_user + times.children_system


async def measure(name: str, seconds: float, urls: dict[str, str]) -> None:
    group_name, _, case = name.partition("/")
    group = GROUPS[group_name]
    async with (
        Mesh() as mesh,
        ClientSession(connector=TCPConnector(limit=0), raise_for_status=True) as http,
        asynccontextmanager(group.features[case].operation)(Clients(mesh, http, urls)) as timed,
    ):
        await mesh.ready()
        calls = [timed] * group.concurrency
        warm_up = [] if group.runs_once else await repeat_for(calls, WARM_UP_SECONDS)
        print("measuring", flush=True)
        cpu, started_at = read_cpu_seconds(), time.perf_counter()
        if group.runs_once:
            await timed()
        latencies = [time.perf_counter() - started_at] if group.runs_once else await repeat_for(calls, seconds)
        print_latencies(latencies, len(warm_up), time.perf_counter() - started_at, read_cpu_seconds() - cpu)
        await asyncio.to_thread(sys.stdin.readline)  # The CPU time of the other processes is being read.


def main() -> None:
    seconds, urls = float(sys.argv[1]), dict(argument.split("=", 1) for argument in sys.argv[2:])
    while name := sys.stdin.readline().strip():
        faulthandler.dump_traceback_later(TIMEOUT_SECONDS, exit=True)
        asyncio.run(measure(name, seconds, urls))
        faulthandler.cancel_dump_traceback_later()
        print("done", flush=True)


if __name__ == "__main__":
    main()
