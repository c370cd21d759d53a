"""An open-loop client: calls arrive at random times, whether or not earlier ones have finished."""

import asyncio
import random
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence

from benchmarks.measure import print_latencies

Call = Callable[[], Awaitable[None]]

WARM_UP_CALLS = 20


async def run_arrivals(connect: Sequence[Callable[[], Awaitable[Call]]], rate: float, seconds: float) -> None:
    """Send each call through a random caller, and print the result. The arrivals are the same for every case."""
    rng, count, latencies = random.Random(0), round(rate * seconds), list[float]()
    arrivals = sorted((rng.uniform(0, seconds), rng.randrange(len(connect))) for _ in range(count))
    idle_connections: list[list[Call]] = [[] for _ in connect]
    errors = Counter[str]()

    async def send(caller: int) -> None:
        call = idle_connections[caller].pop() if idle_connections[caller] else await connect[caller]()
        sent_at = time.perf_counter()
        try:
            await call()
        except (ConnectionError, RuntimeError) as error:  # the connection broke, or the response is an error
            errors[repr(error)] += 1
            return
        latencies.append(time.perf_counter() - sent_at)
        idle_connections[caller].append(call)

    await asyncio.gather(*(send(number % len(connect)) for number in range(min(WARM_UP_CALLS, count // 20))))
    latencies.clear()
    errors.clear()
    print("measuring", flush=True)
    cpu, started_at = time.process_time(), time.perf_counter()
    async with asyncio.TaskGroup() as tasks:
        for due_at, caller in arrivals:
            if (wait := started_at + due_at - time.perf_counter()) > 0:
                await asyncio.sleep(wait)
            tasks.create_task(send(caller))
    elapsed = time.perf_counter() - started_at
    print_latencies(latencies, 0, elapsed, time.process_time() - cpu, failures=count - len(latencies))
    for message, times in errors.most_common():
        print(f"{times} failed: {message}", file=sys.stderr)
