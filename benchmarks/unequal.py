"""The client of the workload with unequal workers.

Each worker serves one call at a time, like a GPU. Calls arrive at random, so the tail latency shows whether a call waits
at a busy worker while another is idle.
"""

import asyncio
import random
import time
from collections.abc import Awaitable, Callable, Sequence

from benchmarks.measure import print_latencies

SERVICE_SECONDS = (0.1, 0.1, 0.1, 0.5)
UTILIZATION = 0.7
CALL_COUNT = 400


async def run_poisson_arrivals(connect: Sequence[Callable[[], Awaitable[Callable[[], Awaitable[None]]]]]) -> None:
    """Send each call through a random caller, on a new connection. The arrivals are the same for every case."""
    rate, rng = UTILIZATION * sum(1 / seconds for seconds in SERVICE_SECONDS), random.Random(0)

    async def time_call(caller: int, delay: float) -> float:
        await asyncio.sleep(delay)
        call, sent_at = await connect[caller](), time.perf_counter()
        await call()
        return time.perf_counter() - sent_at

    print("measuring", flush=True)
    cpu, started_at = time.process_time(), time.perf_counter()
    arrivals = [(rng.randrange(len(connect)), rng.uniform(0, CALL_COUNT / rate)) for _ in range(CALL_COUNT)]
    latencies = await asyncio.gather(*(time_call(*arrival) for arrival in arrivals))
    print_latencies(latencies, 0, time.perf_counter() - started_at, time.process_time() - cpu)
