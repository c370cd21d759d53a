"""Results of our own durable calls, as they come in: nothing of them is believed but the answer."""

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from meshq.adapters.clock import ManualClock
from meshq.adapters.embedded.store import EmbeddedStore
from meshq.core.errors import Code
from meshq.core.message import Fault, Request, Response
from meshq.core.results import asked_for, make_id
from meshq_sidecar.inbound.results import Results
from tests.support.fakes.doubles import Counted

SECRET, CALLBACK = b"shop's own", b"/done?x=1"
IDENT = make_id(SECRET, bytes(range(16)), "orders", CALLBACK)
PLAIN = make_id(SECRET, bytes(range(16)), "orders", b"")
ANSWER = Response(IDENT, 201, [], b"made", "orders/1.0.0/i", callback=CALLBACK)


class World:
    def __init__(self, proves: bool) -> None:
        self.clock, self.metrics = ManualClock(), Counted()
        self.store = EmbeddedStore(self.clock)
        self.results = Results(self.store, self.clock, self.metrics, "shop", SECRET, proves=proves)

    async def take(self, message: Response | Fault, user: str = "orders") -> Request | None:
        stored: asyncio.Future[Request | None] = asyncio.get_running_loop().create_future()
        self.results.take(message, user, stored.set_result)
        return await stored

    async def kept(self, ident: str) -> bool:
        return await self.store.request("shop", ident) is not None


def run(test: Callable[[World], Awaitable[None]], proves: bool = True) -> None:
    async def inside() -> None:
        world = World(proves)
        await test(world)
        await world.results.close()

    asyncio.run(inside())


@pytest.mark.parametrize(("user", "proves"), [("orders", True), ("guest", False)])
def test_what_was_asked_for_is_kept_and_posted_to_where_we_said(user: str, proves: bool) -> None:
    async def test(world: World) -> None:
        callback = await world.take(ANSWER, user)
        assert callback is not None
        assert (callback.target, callback.caller, callback.body) == (CALLBACK, "orders", b"made")
        assert await world.kept(IDENT)
        assert await world.take(Response(PLAIN, 200, [], b"", "orders/1.0.0/i"), user) is None
        assert await world.kept(PLAIN)
        assert not world.metrics.events

    run(test, proves)


@pytest.mark.parametrize(
    ("message", "user"),
    [
        (ANSWER._replace(id="never-asked"), "orders"),
        (ANSWER._replace(id=IDENT[:-1] + "x"), "orders"),
        (ANSWER._replace(callback=b"/admin"), "orders"),
        (ANSWER._replace(id=PLAIN, callback=b"/admin"), "orders"),
        (ANSWER._replace(callback=b""), "orders"),
        (ANSWER, "evil"),
        (ANSWER._replace(served_by="evil/1.0.0/i"), "evil"),
        (Fault("never-asked", Code.BAD_GATEWAY, "", False, "orders/1.0.0/i", callback=b"/admin"), "orders"),
    ],
)
def test_what_nobody_asked_for_is_dropped_and_counted(message: Response | Fault, user: str) -> None:
    async def test(world: World) -> None:
        assert await world.take(message, user) is None
        assert not await world.kept(message.id)
        assert world.metrics.events == {"forged_reply": 1}

    run(test)


def test_one_from_before_our_password_was_changed_is_kept_where_the_store_knows_of_it_and_posted_nowhere() -> None:
    ident = make_id(b"the old one", bytes(16), "orders", CALLBACK)

    async def test(world: World) -> None:
        await world.store.accepted("shop", "orders", [ident], 60)
        assert await world.take(ANSWER._replace(id=ident, callback=b"/admin")) is None
        record = await world.store.request("shop", ident)
        assert record is not None
        assert record.result is not None
        assert await world.take(ANSWER._replace(id=ident), "evil") is None
        assert world.metrics.events == {"forged_reply": 1}

    run(test)


def test_an_id_belongs_to_one_secret() -> None:
    assert asked_for(SECRET, IDENT, "orders", CALLBACK)
    assert not asked_for(b"another's", IDENT, "orders", CALLBACK)
    assert not asked_for(SECRET, "", "orders", CALLBACK)
