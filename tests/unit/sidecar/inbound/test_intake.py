"""What is here at once is bounded in bytes, and what does not fit is not lost, nor started twice, nor out of order."""

import gc
from collections.abc import Iterator
from typing import Any

import pytest

from meshq.core import dead, topology
from meshq.core.errors import Code
from meshq.core.message import Fault, Request, Response, encode
from meshq.core.sizes import SMALL, Held, Memory
from meshq.ports import Publication
from meshq_sidecar.inbound.received import COPIES, Source
from tests.support.fakes.doubles import settle
from tests.support.rigs.durable import SENDER, WORK, World, story
from tests.support.rigs.receiver import MAX_BODY, TOPIC
from tests.support.virtual_time import pass_time, until

MIB = 2**20
MOST = 17 * MIB
FIT = 16 // COPIES
"""Messages of 1 MiB."""
CALLS = topology.call_queue(TOPIC)
LARGE = Request("m", "POST", b"/a", [], bytes(MIB), SENDER, accepted_ms=1)


@pytest.fixture(autouse=True)
def without_collector() -> Iterator[None]:
    """Bodies go when their message does, not when the collector of cycles comes."""
    gc.disable()
    yield
    gc.enable()


def tell(test: Any, **options: Any) -> None:
    async def inside(world: World) -> None:
        await test(world)
        await until(lambda: world.one.receiver.intake.held == 0)

    story(inside, **{"concurrency": 4, "prefetch": 16, "max_memory": MOST, **options})


async def handle(world: World, count: int) -> list[str]:
    """Answer what comes, in turn, until so many were handled. Never is more here than may be."""
    intake, handled = world.one.receiver.intake, list[str]()
    while len(handled) < count:
        asked = await world.one.next()
        assert intake.held <= MOST
        assert asked.headers["Meshq-Attempt"] == "1"
        handled.append(asked.headers["Meshq-Message-Id"])
        asked.ok()
        del asked
        await settle()
    return handled


def call(world: World, request: Request) -> None:
    """One whose answer comes to the sender's results."""
    to = topology.key_key(TOPIC, topology.partition_of(request.key)) if request.key else topology.call_key(TOPIC)
    world.send(request._replace(accepted_ms=None), key=to, reply_to=topology.results_key(SENDER))


def test_what_is_held_counts_until_nobody_refers_to_it() -> None:
    memory, told = Memory(100), list[int]()
    assert memory.has_room(1000), "alone"
    first, second = Held(memory, 60), Held(memory, 40)
    assert not memory.has_room(1)
    memory.wait(50, lambda: told.append(memory.held))
    del second
    assert (memory.held, told) == (60, [])
    del first
    assert (memory.held, told) == (0, [0])


def test_a_few_clients_do_not_take_all_room() -> None:
    memory, held, told = Memory(100), list[Held](), list[str]()

    def fill(client: str) -> int:
        """How much it gets."""
        before = memory.held
        while memory.has_room(1, client):
            held.append(Held(memory, 1, client))
        return memory.held - before

    assert memory.has_room(1000, "ann"), "alone"
    assert [fill(client) for client in ("ann", "bob", "eve")] == [50, 25, 12]
    assert memory.has_room(13, "joe")
    assert not memory.has_room(14, "joe")
    memory.wait(1, lambda: told.append("ann"), "ann")
    memory.wait(14, lambda: told.append("joe"), "joe")
    del held[0]
    assert told == ["joe"]
    del held[:30]
    assert told == ["joe", "ann"]
    held.clear()
    assert not memory._of


def test_a_backlog_of_large_messages_is_handled_within_the_bound() -> None:
    async def test(world: World) -> None:
        for number in range(40):
            world.send(LARGE._replace(id=f"m{number}"))
        assert sorted(await handle(world, 40)) == sorted(f"m{number}" for number in range(40))
        await world.nothing_left()

    tell(test)


def test_what_is_fetched_follows_from_how_large_messages_are() -> None:
    async def test(world: World) -> None:
        intake = world.one.receiver.intake
        assert intake.fits >= 500
        for number in range(40):
            world.send(LARGE._replace(id=f"m{number}"))
        await world.one.asked(4)
        assert intake.full
        assert (await world.ready())[1] == FIT
        await handle(world, 20)
        assert intake.fits <= FIT
        went_back = world.one.metrics.events["redelivered"]
        await handle(world, 20)
        assert world.one.metrics.events["redelivered"] - went_back <= FIT, "it knows by now"
        for number in range(60):
            world.send(LARGE._replace(id=f"s{number}", body=b"x"))
            await handle(world, 1)
            intake.look()
        assert intake.fits >= MOST // SMALL

    tell(test)


def test_answers_that_cannot_leave_keep_others_from_being_made() -> None:
    async def test(world: World) -> None:
        one, handled = world.one, 0
        one.broker.held[topology.REPLIES] = []
        for number in range(60):
            world.send(LARGE._replace(id=f"m{number}", body=b"x"))
        await one.asked(4)
        while one.app.asked:
            one.app.asked.pop(0).ok(bytes(MIB))
            handled += 1
            await settle()
            assert handled < 60
        assert handled > FIT
        one.broker.tell(topology.REPLIES)
        await handle(world, 60 - handled)
        await until(lambda: len(world.results) == 60)

    tell(test)


@pytest.mark.parametrize("key", ["", "k"])
def test_calls_that_must_not_be_repeated_go_back_and_are_handled_once(key: str) -> None:
    async def test(world: World) -> None:
        world.one.calls.resume()
        if key:
            world.one.work.queues.add(
                Source(topology.key_queue(TOPIC, topology.partition_of(key)), TOPIC, ordered=True)
            )
        for number in range(40):
            call(world, LARGE._replace(id=f"w{number}", key=key))
        assert sorted(await handle(world, 40)) == sorted(f"w{number}" for number in range(40))
        await until(lambda: len(world.results) == 40)
        assert all(isinstance(result, Response) for result in world.results)
        await world.nothing_left(CALLS)

    tell(test)


def test_a_call_that_does_not_fit_and_cannot_go_back_is_answered() -> None:
    """A requeue would leave a mark that says that it may have been started."""

    async def test(world: World) -> None:
        broker = world.one.broker

        def send(publication: Publication) -> bool:
            return publication.exchange != topology.CALLS and bool(world.one.client.send(publication))

        broker.send = send
        world.one.calls.resume()
        for number in range(FIT + 1):
            call(world, LARGE._replace(id=f"w{number}"))
        result = await world.result()
        assert isinstance(result, Fault)
        assert (result.id, result.code, result.retryable) == (f"w{FIT}", Code.UNAVAILABLE, True)
        assert len(await handle(world, FIT)) == FIT

    tell(test)


def test_large_results_that_cannot_be_stored_keep_nothing_else_from_being_done() -> None:
    async def test(world: World) -> None:
        one, results = world.one, topology.results_queue("orders")
        one.work.queues.add(Source(results, TOPIC, results=True))
        for number in range(10):
            record = encode(Response(f"r{number}", 200, [], bytes(MIB), "shop/1.0.0/i"))
            world.publish(Publication(topology.REPLIES, "orders.results", record, f"r{number}", "result"))
        await until(lambda: one.receiver.results)
        for number in range(20):
            world.send(LARGE._replace(id=f"m{number}"))
        assert len(await handle(world, 20)) == 20
        stored = set()
        while len(stored) < 10:
            await until(lambda: one.receiver.results)
            message, _, done = one.receiver.results.pop(0)
            stored.add(message.id)
            done(None)
            del message, done
        await world.nothing_left(results)

    tell(test)


def test_order_per_key_holds_when_not_all_of_it_fits() -> None:
    async def test(world: World) -> None:
        queue = topology.key_queue(TOPIC, topology.partition_of("k"))
        world.one.work.queues.add(Source(queue, TOPIC, ordered=True))
        for number in range(40):
            world.send(LARGE._replace(id=f"k{number}", key="k"))
        assert await handle(world, 40) == [f"k{number}" for number in range(40)]
        await world.nothing_left(queue)

    tell(test)


def test_what_was_fetched_goes_back_when_the_app_is_not_ready_though_nothing_more_is_fetched() -> None:
    async def test(world: World) -> None:
        for number in range(20):
            world.send(LARGE._replace(id=f"m{number}"))
        await world.one.asked(4)
        assert world.one.receiver.intake.full
        world.one.work.queues.pause()
        assert (await world.ready())[1] == 4
        for asked in world.one.app.asked:
            asked.ok()
        world.one.app.asked.clear()
        await pass_time(1)
        assert await world.ready() == (16, 0)
        world.one.work.queues.resume()
        await handle(world, 16)

    tell(test)


@pytest.mark.parametrize("key", ["", "k"])
def test_a_durable_message_over_the_limit_is_dead_and_its_sender_knows(key: str) -> None:
    async def test(world: World) -> None:
        queue = topology.key_queue(TOPIC, topology.partition_of("k")) if key else WORK
        world.one.work.queues.add(Source(queue, TOPIC, ordered=bool(key)))
        world.send(LARGE._replace(id="large", body=bytes(MAX_BODY + 1), key=key))
        world.send(LARGE._replace(id="next", body=bytes(MAX_BODY), key=key))
        letter = await world.dead()
        assert (letter.id, letter.reason, len(letter.body) > MAX_BODY) == ("large", dead.TOO_LARGE, True)
        result = await world.result()
        assert isinstance(result, Fault)
        assert (result.id, result.code) == ("large", Code.TOO_LARGE)
        assert await handle(world, 1) == ["next"]

    tell(test)


def test_a_call_over_the_limit_is_answered_so() -> None:
    async def test(world: World) -> None:
        world.one.calls.resume()
        call(world, LARGE._replace(body=bytes(MAX_BODY + 1)))
        result = await world.result()
        assert isinstance(result, Fault)
        assert (result.code, result.retryable) == (Code.TOO_LARGE, False)
        assert world.one.app.asked == []

    tell(test)
