"""The order and pace in which a process that is short of CPU starts requests."""

import asyncio
from collections import Counter
from collections.abc import Callable
from functools import partial

import pytest

from meshq.runtime.clock import ManualClock
from meshq.runtime.load_shedder import should_shed
from meshq.runtime.request_queue import MAX_WAITING_BYTES, RequestQueue
from meshq.runtime.tasks import noop

pytestmark = pytest.mark.virtual_time

PEAK_RATE = 200
CALL_SECONDS = 1 / PEAK_RATE
REJECTION_SECONDS = 0.05 * CALL_SECONDS


class Process:
    """A model of a sidecar's CPU, whose client sends its calls over one connection and gives up after `timeout`."""

    def __init__(self, clock: ManualClock, timeout: float = 30) -> None:
        self.queue = RequestQueue()
        self.outcomes = Counter[str]()
        self._clock = clock
        self._timeout = timeout
        self._priorities: list[bytes | None] = [None]
        self._sent_count = 0

    def send(self, arrived_at: float, on_end: Callable[[], None] = noop) -> None:
        self._sent_count += 1
        start = partial(self._start, arrived_at, self._priorities[self._sent_count % len(self._priorities)], on_end)
        if self.queue.try_take_turn():
            start(0.0)
        else:
            self.queue.wait_for_turn(start, size=0)

    def _start(self, arrived_at: float, priority: bytes | None, on_end: Callable[[], None], lateness: float) -> bool:
        asyncio.get_running_loop().call_soon(on_end)
        if self._clock.monotonic() - arrived_at > self._timeout:
            self.outcomes["timeout"] += 1
            return False
        is_shed = should_shed(lateness, priority)
        self._clock.advance(REJECTION_SECONDS if is_shed else CALL_SECONDS)
        self.outcomes[("shed" if is_shed else "served") + (f" {priority.decode()}" if priority else "")] += 1
        return True

    async def run_open_loop(self, load: float, seconds: float, *priorities: bytes | None) -> Counter[str]:
        """Offer `load` times the peak rate."""
        self.outcomes.clear()
        self._priorities = [*priorities] or [None]
        started_at = self._clock.monotonic()
        for number in range(round(load * PEAK_RATE * seconds)):
            arrived_at = started_at + number * CALL_SECONDS / load
            if arrived_at > self._clock.monotonic():
                await asyncio.sleep(arrived_at - self._clock.monotonic())
            self.send(arrived_at)
        return self.outcomes.copy()

    def start_closed_loop(self, concurrency: int, seconds: float) -> None:
        ends_at = self._clock.monotonic() + seconds

        def send_next() -> None:
            if self._clock.monotonic() < ends_at:
                self.send(self._clock.monotonic(), send_next)

        for _ in range(concurrency):
            send_next()

    async def observe(self, seconds: float) -> Counter[str]:
        self.outcomes.clear()
        await asyncio.sleep(seconds)
        return self.outcomes.copy()


async def test_timers_run_on_time_during_a_burst_and_all_of_it_is_served(clock: ManualClock) -> None:
    process = Process(clock)
    longest_delay = 0.0

    for _ in range(4000):
        process.send(clock.monotonic())
    while process.queue:
        due_at = clock.monotonic() + 0.1
        await asyncio.sleep(0.1)
        longest_delay = max(longest_delay, clock.monotonic() - due_at)

    assert process.outcomes == {"served": 4000}
    assert longest_delay < 0.5


@pytest.mark.parametrize("timeout", [0.5, 1, 30])
@pytest.mark.parametrize("load", [1.5, 3])
async def test_overload_keeps_its_goodput_and_ends_with_the_load(
    clock: ManualClock, load: float, timeout: float
) -> None:
    process = Process(clock, timeout)
    await process.run_open_loop(load, seconds=5)

    outcomes = await process.run_open_loop(load, seconds=15)
    assert outcomes["served"] > 0.8 * 15 * PEAK_RATE
    assert len(process.queue) < 2 * PEAK_RATE

    await process.run_open_loop(load=0.5, seconds=3)
    assert (await process.run_open_loop(load=0.5, seconds=2)).keys() == {"served"}
    assert not process.queue.is_shedding


async def test_closed_loop_client_is_not_shed_however_long_it_waits(clock: ManualClock) -> None:
    process = Process(clock)
    process.start_closed_loop(concurrency=1000, seconds=20)

    assert (await process.observe(20)).keys() == {"served"}


async def test_closed_loop_client_is_no_longer_shed_some_time_after_an_overload(clock: ManualClock) -> None:
    process = Process(clock)
    await process.run_open_loop(load=3, seconds=5)
    process.start_closed_loop(concurrency=300, seconds=20)

    assert "shed" in await process.observe(15)
    assert (await process.observe(5)).keys() == {"served"}


async def test_catching_up_after_a_stall_is_not_shed(clock: ManualClock) -> None:
    process = Process(clock)
    asyncio.get_running_loop().call_later(1, clock.advance, 2)

    assert (await process.run_open_loop(load=0.8, seconds=10)).keys() == {"served"}


async def test_lower_priorities_are_shed_first(clock: ManualClock) -> None:
    process = Process(clock)
    await process.run_open_loop(load=3, seconds=5)

    outcomes = await process.run_open_loop(2, 10, b"low", None, b"high")

    assert outcomes["shed low"] > outcomes["shed"] > outcomes["shed high"]


async def test_oldest_requests_start_immediately_when_waiting_takes_too_much_memory() -> None:
    queue = RequestQueue()
    started = []
    while queue.try_take_turn():
        pass

    for number in range(6):
        queue.wait_for_turn(lambda _, number=number: not started.append(number), size=MAX_WAITING_BYTES // 4)

    assert started == [0, 1]


async def test_memory_limit_does_not_start_the_requests_that_wait_in_their_connections() -> None:
    queue = RequestQueue()
    started = []
    while queue.try_take_turn():
        pass

    for number in range(1006):
        size = None if number < 1000 else MAX_WAITING_BYTES // 4
        queue.wait_for_turn(lambda _, number=number: not started.append(number), size)

    assert started == [1000, 1001]
    await asyncio.sleep(1)
    assert started[2:] == [*range(1000), *range(1002, 1006)]
