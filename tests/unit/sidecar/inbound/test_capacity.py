"""How much an instance takes at once can change at any time; what was fetched goes back only where it must, and burns no attempt."""

import asyncio
from typing import Any

import pytest

from meshq.adapters.clock import ManualClock
from meshq.core import topology
from meshq.core.http import HttpResponse
from meshq.core.message import Request, Response, encode
from meshq.ports import Publication
from meshq.settings.rules import MAX_APP_TIMEOUT
from meshq_sidecar.inbound.capacity import (
    CALLS_AHEAD,
    LONG,
    MOST_PREFETCH,
    Capacity,
    longest_wait,
    prefetch_of,
    worth_it,
)
from meshq_sidecar.inbound.local_app import Gate, LocalApp
from meshq_sidecar.inbound.received import CONSUMER_TIMEOUT, Intake, Source
from tests.support.fakes.doubles import App, Counted, settle
from tests.support.rigs.durable import OTHER, SENDER, WORK, Instance, World, story
from tests.support.rigs.receiver import APP_TIMEOUT, TOPIC
from tests.support.virtual_time import pass_time, until

CALLS = topology.call_queue(TOPIC)
SENT = Request("m1", "GET", b"/a", [], None, SENDER, accepted_ms=1)
MOST = 8
DURABLE, WAITED = 64, 32
"""The prefetch for each."""


def send(world: World, count: int) -> None:
    """So many durable messages and as many waited calls."""
    for number in range(count):
        world.send(SENT._replace(id=f"d{number}"))
        made = SENT._replace(id=f"w{number}", accepted_ms=None)
        world.send(made, key=topology.call_key(TOPIC), reply_to="nobody.i.1")


async def with_calls(world: World, count: int) -> Instance:
    world.one.calls.resume()
    send(world, count)
    await world.one.asked(MOST)
    return world.one


async def handed_out(world: World) -> tuple[int | None, int | None]:
    """(durable, waited)"""
    return (await world.ready())[1], (await world.ready(CALLS))[1]


def tell(test: Any) -> None:
    """To an instance whose app is known to be quick."""

    async def inside(world: World) -> None:
        seen(world, 0.01)
        await test(world)

    story(inside, concurrency=MOST, prefetch=MOST)


def seen(world: World, seconds: float) -> None:
    """The app ended a message in this time."""
    world.one.receiver.local.counts.took(TOPIC, seconds)
    world.one.receiver.capacity.look()


# --- the figures ------------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("capacity", "seconds", "prefetch"),
    [
        (0, 0.01, 0),
        (1, 0.01, 8),
        (16, 0.01, 128),
        (62, 0.01, 496),
        (63, 0.01, MOST_PREFETCH),
        (900, 0.01, 500),
        (16, None, 16),
        (16, 0.0, 128),
        (16, 0.5, 48),
        (16, 1.0, 32),
        (16, 4.0, 20),
        (16, 17.0, 16),
        (1, 1.1, 1),
        (1, 600.0, 1),
    ],
)
def test_what_is_fetched_for_a_capacity_and_an_app_that_takes_so_long(
    capacity: int, seconds: float | None, prefetch: int
) -> None:
    assert prefetch_of(capacity, seconds) == prefetch


@pytest.mark.parametrize(
    ("now", "wanted", "seconds", "worth"),
    [
        (64, 64, 0.1, False),
        (64, 60, 0.1, False),
        (64, 33, 0.1, False),
        (64, 32, 0.1, True),
        (64, 0, 0.1, True),
        (0, 4, 0.1, True),
        (4, 7, 0.1, False),
        (4, 8, 0.1, True),
        (36, 64, 0.1, True),
        (36, 60, 0.1, False),
        (17, 16, LONG, True),
        (16, 17, LONG, False),
    ],
)
def test_when_another_prefetch_is_worth_a_subscription(now: int, wanted: int, seconds: float, worth: bool) -> None:
    assert worth_it(now, wanted, 64, seconds) is worth


@pytest.mark.parametrize("app_timeout", [1.0, 60.0, MAX_APP_TIMEOUT])
def test_what_starts_at_the_last_moment_is_settled_before_the_broker_takes_it_back(app_timeout: float) -> None:
    assert 60 <= longest_wait(app_timeout) <= CONSUMER_TIMEOUT - app_timeout - 60


class Told:
    """Whoever fetches."""

    def __init__(self) -> None:
        self.told: list[int] = []

    def set_prefetch(self, prefetch: int) -> None:
        self.told.append(prefetch)

    def follow_intake(self) -> None: ...
    def give_back(self, before: float) -> None: ...


def local(limit: int) -> LocalApp:
    return LocalApp(App(), ManualClock(), Counted(), limit, 60.0)


def test_a_capacity_that_swings_is_left_to_the_gate() -> None:
    app, inbound, work = local(16), Told(), Told()
    capacity = Capacity(app, inbound, work, 16, ManualClock(), Intake(64 * 2**20, 1))
    app.counts.took(TOPIC, 0.01)
    capacity.look()
    assert (inbound.told, work.told.pop()) == ([], 128)
    for wanted in (15, 12, 9, 12, 15):
        capacity.set(wanted)
        assert capacity.now == wanted
    assert inbound.told == work.told == []
    for wanted in (8, 4, 7, 8, 16, -3, 99):
        capacity.set(wanted)
    assert capacity.now == 16
    assert inbound.told == [32, 16, 32, 64, 0, 64]
    assert work.told == [2 * each for each in inbound.told]


def test_an_app_gets_what_it_serves_and_what_it_wants_whichever_is_less() -> None:
    app = local(16)
    gate, capacity = app.gate, Capacity(app, Told(), Told(), 16, ManualClock(), Intake(64 * 2**20, 1))

    def let_in() -> int:
        while gate.free:
            gate.enter()
        begun, gate.in_flight = gate.in_flight, 0
        return begun

    capacity.serve(2)
    assert let_in() == 2
    capacity.set(1)
    assert let_in() == 1
    capacity.set(8)
    capacity.serve(None)
    assert let_in() == 8


def test_the_gate_lets_in_as_many_as_its_limit_is_now() -> None:
    gate, began = Gate(1), list[int]()

    def pull() -> bool:
        gate.enter()
        began.append(len(began))
        return True

    gate.pull(pull, ["always one"])
    gate.fill()
    gate.set_limit(3)
    assert len(began) == 3, "at once"
    gate.set_limit(1)
    for left in (2, 1):
        gate.leave()
        gate.fill()
        assert (gate.in_flight, gate.free) == (left, False)
    gate.leave()
    gate.fill()
    assert (gate.in_flight, len(began)) == (1, 4)
    gate.set_limit(0)
    gate.leave()
    gate.fill()
    assert (gate.in_flight, gate.free) == (0, False)


# --- how long the app takes ---------------------------------------------------------------------------------------------------------


def test_only_what_may_begin_is_fetched_of_durable_messages_until_the_app_is_known_to_be_quick_and_again_when_it_takes_long() -> (
    None
):
    async def test(world: World) -> None:
        one = await with_calls(world, 100)
        assert await handed_out(world) == (MOST, WAITED), "calls are taken to be quick"
        seen(world, 0.01)
        assert await handed_out(world) == (MOST + DURABLE, WAITED), "what was fetched before is kept"
        await pass_time(LONG)  # in which it ends none
        one.receiver.capacity.look()
        assert await handed_out(world) == (2 * MOST, 2 * MOST)
        assert {asked.headers["Meshq-Attempt"] for asked in one.app.asked} == {"1"}

    story(test, concurrency=MOST, prefetch=MOST)


def test_an_app_that_takes_long_is_not_taken_for_quick_while_it_ends_nothing() -> None:
    """Calls would be fetched and given back again and again, and wait here while others are idle."""
    app, inbound, clock = local(2), Told(), ManualClock()
    capacity = Capacity(app, inbound, Told(), 2, clock, Intake(64 * 2**20, 1))
    app.gate.enter()
    for _ in range(3):
        app.counts.took(TOPIC, 2 * LONG)
        for _ in range(int(2 * LONG)):
            capacity.look()
            clock.advance(1)
    assert inbound.told == [2]


@pytest.mark.parametrize(("ended", "prefetch"), [(2 * MOST, DURABLE), (1, MOST)])
def test_an_app_that_ends_many_at_once_is_known_to_be_quick_before_a_second_is_over(ended: int, prefetch: int) -> None:
    async def test(world: World) -> None:
        app, work = local(MOST), Told()
        capacity = Capacity(app, Told(), work, MOST, ManualClock(), Intake(64 * 2**20, 1))
        app.gate.enter()
        watching = asyncio.get_running_loop().create_task(capacity.watch())
        for _ in range(ended):
            app.counts.took(TOPIC, 0.001)
        await pass_time(0.2)
        assert [MOST, *work.told][-1] == prefetch
        watching.cancel()

    story(test)


def test_time_without_messages_says_nothing_of_how_long_the_app_takes() -> None:
    async def test(world: World) -> None:
        one = world.one
        watching = asyncio.get_running_loop().create_task(one.receiver.capacity.watch())
        await pass_time(500)
        world.one.calls.resume()
        send(world, 60)
        await one.asked(MOST)
        await pass_time(1.5)
        fetched = 2 * prefetch_of(MOST, 1.0)  # what was kept, and what was fetched since
        assert await handed_out(world) == (fetched, fetched)
        watching.cancel()

    tell(test)


def test_what_waits_for_long_jobs_goes_to_others_before_the_broker_takes_it_back() -> None:
    """Two queues, and room at the app for one message."""

    async def test(world: World) -> None:
        one, other = world.one, topology.work_queue("orders.v1")
        one.work.queues.add(Source(other, TOPIC))
        await one.client.declare(topology.service("orders.v1"))
        world.send(SENT)
        await one.asked(1)
        world.send(SENT._replace(id="m2"), key=topology.work_key("orders.v1"))
        assert await world.ready(other) == (0, 1)
        await pass_time(longest_wait(APP_TIMEOUT) - 1)
        one.receiver.capacity.look()
        assert one.metrics.events["given_back:not-ready"] == 0
        await pass_time(2)
        one.receiver.capacity.look()
        assert one.metrics.events["given_back:not-ready"] == 1
        one.app.asked[0].ok()
        await one.asked(2)
        assert (one.idents(), one.app.asked[1].headers["Meshq-Attempt"]) == (["m1", "m2"], "1")

    story(test, concurrency=1, prefetch=1)


def test_a_key_whose_messages_take_long_goes_back_in_order() -> None:
    async def test(world: World) -> None:
        one, queue = world.one, topology.key_queue(TOPIC, topology.partition_of("k"))
        one.work.queues.add(Source(queue, TOPIC, ordered=True))
        for number in range(4):
            world.send(SENT._replace(id=f"k{number}", key="k"))
        first = await one.next()
        await pass_time(longest_wait(APP_TIMEOUT) + 1)
        one.receiver.capacity.look()
        first.ok()
        for number in range(1, 4):
            asked = await one.next()
            assert asked.headers["Meshq-Message-Id"] == f"k{number}"
            assert one.work.in_flight == 1
            asked.ok()
        assert one.metrics.events["given_back:not-ready"] == 3
        await world.nothing_left(queue)

    story(test, concurrency=2)


# --- lower ------------------------------------------------------------------------------------------------------------------------


def test_a_little_less_gives_nothing_back() -> None:
    async def test(world: World) -> None:
        one = await with_calls(world, 100)
        assert await handed_out(world) == (DURABLE, WAITED)
        one.receiver.capacity.set(5)
        assert await handed_out(world) == (DURABLE, WAITED)
        for asked in one.app.asked[:3]:
            asked.ok()
        await one.asked(MOST)
        one.app.asked[3].ok()
        await one.asked(MOST + 1)
        assert one.metrics.events["given_back:not-ready"] == 0

    tell(test)


def test_much_less_gives_back_what_came_last_and_fetches_less() -> None:
    async def test(world: World) -> None:
        one = await with_calls(world, 100)
        one.receiver.capacity.set(2)
        given_back = DURABLE - prefetch_of(2, 0.01) + WAITED - prefetch_of(2, 0.01, CALLS_AHEAD)
        assert one.metrics.events["given_back:not-ready"] == given_back, "and not all of it"
        durable, waited = await handed_out(world)
        assert durable is not None
        assert waited is not None
        assert durable <= 2 * prefetch_of(2, 0.01)
        assert waited <= 2 * prefetch_of(2, 0.01, CALLS_AHEAD)
        began = len(one.app.asked)
        for asked in list(one.app.asked):
            asked.ok()
        await settle()
        running = len(one.app.asked) - began
        assert (running, one.work.in_flight + one.calls.in_flight) == (2, 2)
        one.receiver.capacity.set(MOST)
        await one.asked(began + MOST)
        assert one.metrics.events["given_back:not-ready"] == given_back, "more takes nothing back"

    tell(test)


def test_what_goes_back_is_handled_by_another_with_its_first_attempt_and_nothing_is_handled_twice() -> None:
    async def test(world: World) -> None:
        one = await with_calls(world, 20)
        one.receiver.capacity.set(1)
        two = world.instance(OTHER, concurrency=100)
        await two.open()
        two.calls.resume()
        await settle()
        for _ in range(200):
            for asked in one.app.asked[:] + two.app.asked[:]:
                asked.ok()
            await settle()
            if len(one.app.asked) + len(two.app.asked) == 40:
                break
        idents = one.idents() + two.idents()
        assert sorted(idents) == sorted(f"{kind}{number}" for kind in "dw" for number in range(20))
        assert {asked.headers["Meshq-Attempt"] for asked in one.app.asked + two.app.asked} == {"1"}
        assert len(two.app.asked) > 0

    tell(test)


def test_an_ordered_queue_keeps_what_nobody_else_could_take() -> None:
    async def test(world: World) -> None:
        queue = topology.key_queue(TOPIC, topology.partition_of("k"))
        world.one.work.queues.add(Source(queue, TOPIC, ordered=True))
        for number in range(20):
            world.send(SENT._replace(id=f"k{number}", key="k"))
        await world.one.asked(1)
        world.one.receiver.capacity.set(1)
        assert await world.ready(queue) == (0, 20)
        assert world.one.metrics.events["given_back:not-ready"] == 0
        handled = []
        for _ in range(20):
            asked = await world.one.next()
            handled.append(asked.headers["Meshq-Message-Id"])
            asked.ok()
        assert handled == [f"k{number}" for number in range(20)]

    tell(test)


# --- none -------------------------------------------------------------------------------------------------------------------------


def test_with_none_nothing_is_consumed_and_what_runs_goes_on() -> None:
    async def test(world: World) -> None:
        one = await with_calls(world, 20)
        one.receiver.capacity.set(0)
        assert (one.work.queues.consuming, one.calls.consuming) == (0, False)
        assert await handed_out(world) == (one.work.in_flight, one.calls.in_flight)
        for asked in list(one.app.asked):
            asked.ok()
        await pass_time(60)
        await one.asked(MOST)
        assert await handed_out(world) == (0, 0)
        one.work.queues.resume()
        one.calls.resume()
        assert (one.work.queues.consuming, one.calls.consuming) == (0, False), "ready it is, but it has no room"
        one.receiver.capacity.set(3)
        await until(lambda: len(one.app.asked) == MOST + 3)
        assert {asked.headers["Meshq-Attempt"] for asked in one.app.asked} == {"1"}

    tell(test)


def test_a_capacity_opens_no_door_that_a_pause_has_closed() -> None:
    async def test(world: World) -> None:
        one = await with_calls(world, 10)
        one.work.queues.pause()
        one.calls.pause()
        for capacity in (0, 8, 1, 8):
            one.receiver.capacity.set(capacity)
            assert (one.work.queues.consuming, one.calls.consuming) == (0, False)
        one.receiver.capacity.set(0)
        one.work.queues.resume()
        one.calls.resume()
        one.receiver.capacity.set(8)
        assert (one.work.queues.consuming, one.calls.consuming) == (1, True)

    tell(test)


def test_a_result_is_stored_and_its_callback_comes_later() -> None:
    async def test(world: World) -> None:
        one, results = world.one, topology.results_queue("orders")
        one.work.queues.add(Source(results, TOPIC, results=True))
        one.receiver.capacity.set(0)
        result = encode(Response("r1", 200, [], b"", "shop/1.0.0/i"))
        world.publish(Publication(topology.REPLIES, "orders.results", result, "r1", "result"))
        await until(lambda: one.receiver.results)
        _, _, stored = one.receiver.results.pop()
        stored(SENT._replace(id="r1-callback", method="POST", target=b"/told", caller="shop"))
        await pass_time(30)
        assert one.app.asked == []
        one.receiver.capacity.set(1)
        await until(lambda: one.app.asked)
        (asked,) = await one.asked(1)
        assert (asked.request.target, asked.headers["Meshq-Attempt"]) == (b"/told", "1")
        asked.answer(HttpResponse(200, []))
        await world.nothing_left(results)

    tell(test)


def test_callbacks_that_wait_for_room_when_there_is_none_any_more_do_not_hold_their_results() -> None:
    async def test(world: World) -> None:
        one, results = world.one, topology.results_queue("orders")
        one.work.queues.add(Source(results, TOPIC, results=True))
        for number in range(MOST):
            world.send(SENT._replace(id=f"d{number}"))
        await one.asked(MOST)
        result = encode(Response("r1", 200, [], b"", "shop/1.0.0/i"))
        world.publish(Publication(topology.REPLIES, "orders.results", result, "r1", "result"))
        await until(lambda: one.receiver.results)
        callback = SENT._replace(id="r1-callback", method="POST", target=b"/told", caller="shop")
        one.receiver.results.pop()[2](callback)
        one.receiver.capacity.set(0)
        await until(lambda: one.receiver.results)
        one.receiver.results.pop()[2](callback)
        assert await world.ready(results) == (0, 0), "it waits in the broker, as a copy"

    tell(test)


@pytest.mark.parametrize("capacity", [0, 1, 4])
def test_it_is_told_before_anything_was_consumed(capacity: int) -> None:
    async def test(world: World) -> None:
        world.one.work.queues.pause()
        world.one.receiver.capacity.set(capacity)
        send(world, 40)
        world.one.work.queues.resume()
        world.one.calls.resume()
        await settle()
        assert len(world.one.app.asked) == capacity
        fetched = prefetch_of(capacity, 0.01)
        assert await handed_out(world) == (fetched, prefetch_of(capacity, 0.01, CALLS_AHEAD))
        assert (await world.ready(WORK))[0] == 40 - fetched

    tell(test)
