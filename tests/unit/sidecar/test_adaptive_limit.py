"""With default settings, slow work waits in the queue and not inside the app, and a concurrent app is not held back."""

import asyncio
from collections.abc import Callable

import pytest

from tests.support.harness import AppRequest, Harness, Pod

pytestmark = pytest.mark.slow


class Model:
    """An app with a pool of workers. `/poll` needs no worker, and `/via/<service><path>` makes a call."""

    def __init__(self, pod: Pod, workers: int, seconds: float, *, is_cancellable: bool = True) -> None:
        self.pod = pod
        self.get_seconds: Callable[[], float] = lambda: seconds
        self._workers = asyncio.Semaphore(workers)
        self._is_cancellable = is_cancellable
        pod.app.handler = self._receive

    def _receive(self, request: AppRequest) -> None:
        task = self.pod.harness.spawn(self._handle(request))
        if self._is_cancellable:
            request.on_disconnect(task.cancel)
        else:
            request.ignore_disconnect()

    async def _handle(self, request: AppRequest) -> None:
        status = 200
        if request.target == "/poll":
            await asyncio.sleep(70)
        elif request.target.startswith("/via/"):
            status = (await self.pod.request(f"POST /v1/call/{request.target.removeprefix('/via/')}")).status
        else:
            async with self._workers:
                await asyncio.sleep(self.get_seconds())
        request.respond(status)


async def start_autoscaled(harness: Harness) -> tuple[Pod, Pod]:
    ocr = await harness.start("ocr")
    await harness.set_route("ocr", scale={"max": 1})
    return ocr, await harness.start("web")


async def count_successes(web: Pod, *, rate: float, seconds: int, skip: int = 0) -> int:
    """Make calls whose clients disconnect after 5 s, and count the successes after the first `skip` seconds."""
    calls = []
    for _ in range(round(rate * seconds)):
        calls.append(web.call("ocr", "POST /"))
        asyncio.get_running_loop().call_later(5, calls[-1].cancel)
        await asyncio.sleep(1 / rate)
    await asyncio.wait(calls)
    return sum(not call.cancelled() and call.result().status == 200 for call in calls[round(rate * skip) :])


@pytest.mark.parametrize(("workers", "seconds", "is_cancellable"), [(1, 1, True), (1, 1, False), (2, 2, False)])
async def test_overloaded_app_works_near_its_capacity(
    harness: Harness, workers: int, seconds: int, is_cancellable: bool
) -> None:
    ocr, web = await start_autoscaled(harness)
    model = Model(ocr, workers, seconds, is_cancellable=is_cancellable)
    unrepresentative = iter([0.4 * seconds])
    model.get_seconds = lambda: next(unrepresentative, seconds)

    assert await count_successes(web, rate=3, seconds=70, skip=30) >= 0.85 * 40


async def test_long_polls_leave_the_other_slots_usable(harness: Harness) -> None:
    ocr, web = await start_autoscaled(harness)
    Model(ocr, workers=100, seconds=3)
    for _ in range(3):  # the app has not responded to anything yet
        await asyncio.wait([web.call("ocr", "GET /poll", headers={"Meshq-Timeout": "20s"}) for _ in range(9)])

    for timeout in ("20s", "2m"):  # the first polls are abandoned, and the second ones take over a minute
        polls = [web.call("ocr", "GET /poll", headers={"Meshq-Timeout": timeout}) for _ in range(9)]
        assert await count_successes(web, rate=2, seconds=10) == 20
        await asyncio.wait(polls)
    assert await count_successes(web, rate=5, seconds=4) == 20


async def test_slow_dependency_does_not_lower_the_throughput_of_a_concurrent_app(harness: Harness) -> None:
    ocr, web = await start_autoscaled(harness)
    model = Model(ocr, workers=100, seconds=0.5)
    assert await count_successes(web, rate=3, seconds=5) == 15
    await web.call("ocr", "POST /", headers={"Meshq-Timeout": "100ms"})  # one impatient client changes nothing
    model.get_seconds = lambda: 4
    assert await count_successes(web, rate=3, seconds=15) == 45

    model.get_seconds = lambda: 60
    assert await count_successes(web, rate=3, seconds=30) == 0
    model.get_seconds = lambda: 3
    assert await count_successes(web, rate=3, seconds=30, skip=20) == 30


async def test_backlog_of_nearly_expired_calls_does_not_lower_the_limit_of_a_new_instance(harness: Harness) -> None:
    ocr, web = await start_autoscaled(harness)
    await ocr.stop()
    successes = harness.spawn(count_successes(web, rate=5, seconds=12, skip=6))
    await asyncio.sleep(5)
    Model(await harness.start("ocr"), workers=100, seconds=2.4)

    assert await successes == 30


async def test_lowered_limit_admits_nested_calls_and_long_polls(harness: Harness) -> None:
    ocr, web = await start_autoscaled(harness)
    Model(ocr, workers=1, seconds=2)
    Model(web, workers=1, seconds=0)
    await count_successes(web, rate=2, seconds=40)
    assert (await ocr.status())["admission"]["limit"] <= 2

    for path in ("/via/ocr/via/ocr/", "/via/web/via/ocr/via/web/via/ocr/"):
        assert (await web.call("ocr", f"POST {path}", headers={"Meshq-Timeout": "3s"})).status == 200
    for _ in range(4):
        web.call("ocr", "GET /poll")
    await asyncio.sleep(25)
    assert await count_successes(web, rate=0.4, seconds=10) == 4


async def test_serial_app_does_not_hoard_slow_jobs(harness: Harness) -> None:
    ocr = await harness.start("ocr")
    Model(ocr, workers=1, seconds=30)
    for _ in range(8):
        await ocr.send("ocr")

    open_counts = []
    for _ in range(25):
        await asyncio.sleep(10)
        open_counts.append(len(ocr.app.in_flight))

    assert (max(open_counts), max(open_counts[10:]), len(ocr.app.requests)) == (3, 2, 8)
