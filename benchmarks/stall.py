"""The client of the stall workload: calls arrive at a fixed rate, and the app is suspended for a moment.

If a queued call costs more than a direct one, the backlog can outlast its cause (metastable overload).
"""

import asyncio
import math
import os
import signal
import time
from collections.abc import Awaitable, Callable, Sequence
from statistics import fmean

from benchmarks.measure import WARM_UP_SECONDS, Recovery, print_result, repeat_for

SLOTS, SERVICE_SECONDS = 16, 0.08
"""The app serves at most 200 calls a second, which a small machine can also carry through the queue."""
UTILIZATION = 0.8
STALL_SECONDS = 1.5
BEFORE_SECONDS, AFTER_SECONDS = 2.0, 21.0
"""How long calls arrive before and after the stall. At a constant capacity, the backlog lasts 6 s."""
WINDOW_SECONDS = 0.25
CAPACITY_CONCURRENCY = 32
MAX_IN_FLIGHT = 2000
"""Further calls wait in the client, and that wait counts toward their latency."""

Call = Callable[[], Awaitable[None]]


async def _measure_capacity(calls: Sequence[Call], seconds: float) -> float:
    for start in range(0, len(calls), CAPACITY_CONCURRENCY):  # a sidecar soon closes a connection that was never used
        await asyncio.gather(*(call() for call in calls[start : start + CAPACITY_CONCURRENCY]))
    await repeat_for(calls[:CAPACITY_CONCURRENCY], WARM_UP_SECONDS)
    started_at = time.perf_counter()
    return len(await repeat_for(calls[:CAPACITY_CONCURRENCY], seconds)) / (time.perf_counter() - started_at)


async def run_open_loop(calls: Sequence[Call], capacity_seconds: float, app_pid: int) -> None:
    """Measure the capacity, send calls at `UTILIZATION` of it across a stall of the app, and print the result."""
    rate = UTILIZATION * await _measure_capacity(calls, capacity_seconds)
    idle_calls, sent_count = list(calls), 0
    completions: list[tuple[float, float]] = []  # of each successful call: when it ended, and its latency
    resume_at = BEFORE_SECONDS + STALL_SECONDS
    end_at = resume_at + AFTER_SECONDS

    async def send(call: Call, due_at: float) -> None:
        try:
            await call()
        except ConnectionError:
            return
        except RuntimeError:  # an error response
            pass
        else:
            now = time.perf_counter() - started_at
            completions.append((now, now - due_at))
        idle_calls.append(call)

    def get_mean_ms(start: float, seconds: float) -> float:
        """Direct calls can overtake a backlog, which would hide it from a median."""
        return 1000 * fmean([latency for at, latency in completions if start <= at < start + seconds] or [math.inf])

    print("measuring", flush=True)
    cpu, started_at, loop = time.process_time(), time.perf_counter(), asyncio.get_running_loop()
    loop.call_later(BEFORE_SECONDS, os.kill, app_pid, signal.SIGSTOP)
    loop.call_later(resume_at, os.kill, app_pid, signal.SIGCONT)
    async with asyncio.TaskGroup() as tasks:
        while (elapsed := time.perf_counter() - started_at) < end_at:
            while idle_calls and sent_count / rate <= elapsed:
                tasks.create_task(send(idle_calls.pop(), sent_count / rate))
                sent_count += 1
            await asyncio.sleep(0.001)
    elapsed, cpu = time.perf_counter() - started_at, time.process_time() - cpu

    before_ms, after_ms = get_mean_ms(0, BEFORE_SECONDS), get_mean_ms(end_at - BEFORE_SECONDS, BEFORE_SECONDS)
    offsets = (number * WINDOW_SECONDS for number in range(int(AFTER_SECONDS / WINDOW_SECONDS)))
    recovered = (at for at in offsets if get_mean_ms(resume_at + at, WINDOW_SECONDS) <= 2 * before_ms)
    recovery = Recovery(rate, next(recovered, math.inf), before_ms, after_ms, sent_count - len(completions))
    print_result(len(completions), 0, elapsed, cpu, None, None, recovery)
