"""What an app received and passes on, through a whole sidecar: its caller's idempotency key, credentials and deadline."""

import asyncio

import pytest

from meshq.core.http import Headers, HttpRequest, HttpResponse, header
from meshq.link.connection import LinkExchange
from meshq.sdk.transport.link import LinkWay
from tests.support.fakes.doubles import until
from tests.support.http_tools import PATIENCE
from tests.support.rigs.link_rig import ok
from tests.unit.sidecar.inbound.test_sdk_links import World, running, scene

KEY = (b"Idempotency-Key", b"k")


class App:
    """For /menu it asks twice for /items, with every field that it received; /items answers who asked for what. For /later it sends
    a durable call and two events likewise."""

    def __init__(self) -> None:
        self.made: list[bytes] = []
        self.got: list[bytes] = []
        """What it was answered for /menu."""
        self.deadlines: dict[bytes, bytes | None] = {}
        """Of each target."""
        self.way: LinkWay
        self._tasks: list[asyncio.Task[None]] = []

    async def open(self, world: World) -> None:
        self.way = await world.serving(self)

    def __call__(self, exchange: LinkExchange) -> None:
        request = exchange.request
        self.deadlines[request.target] = header(request.headers, b"meshq-deadline")
        for target, answer in ((b"/menu", self._ask_twice), (b"/later", self._send)):
            if request.target == target:
                self._tasks.append(asyncio.ensure_future(answer(exchange)))
                return
        self.made.append(b"%b for %b" % (request.body, header(request.headers, b"authorization") or b"nobody"))
        exchange.respond(ok(self.made[-1]))

    async def _ask_twice(self, exchange: LinkExchange) -> None:
        answers = [await self.ask(b"/items", exchange.request.headers, body) for body in (b"tea", b"milk")]
        self.got = [answer.body for answer in answers]
        exchange.respond(ok(b", ".join(self.got)))

    async def _send(self, exchange: LinkExchange) -> None:
        fields = exchange.request.headers
        await self.ask(b"/sent", [*fields, (b"Prefer", b"respond-async")])
        for body in (b"1", b"2"):
            await self.way.ask(HttpRequest(b"POST", b"/v1/publish/a.b", fields, body), PATIENCE)
        exchange.respond(ok())

    async def ask(self, path: bytes, headers: Headers, body: bytes = b"") -> HttpResponse:
        return await self.way.ask(HttpRequest(b"POST", b"/v1/call/orders" + path, headers, body), PATIENCE)


@pytest.mark.parametrize("given", [[], [KEY]])
def test_an_app_may_pass_on_what_it_received_with_each_of_its_calls(given: Headers) -> None:
    async def story() -> None:
        async with running() as world:
            app = App()
            await app.open(world)
            assert (await app.ask(b"/menu", given)).body == b"tea for nobody, milk for nobody"
            if given:  # and what it asked for once is not made again
                assert (await app.ask(b"/items", given, b"milk")).body == b"milk for nobody"
            assert app.made == [b"tea for nobody", b"milk for nobody"]

    scene(story)


@pytest.mark.parametrize("given", [(b"Prefer", b"respond-async"), (b"Meshq-Key", b"k")], ids=["async", "ordered"])
def test_how_it_was_asked_itself_is_not_how_it_asks(given: tuple[bytes, bytes]) -> None:
    """It waits for answers where its own caller does not; and in order of a key it would wait for itself."""

    async def story() -> None:
        async with running(ordered="1") as world:
            app = App()
            await app.open(world)
            await app.ask(b"/menu", [given])
            await until(lambda: app.got)
            assert app.got == [b"tea for nobody", b"milk for nobody"]

    scene(story)


def test_an_answer_is_for_whom_it_was_made() -> None:
    async def story() -> None:
        async with running() as world:
            app = App()
            await app.open(world)
            logins = [(b"Authorization", name) for name in (b"ann", b"bob", b"ann")]
            answers = [await app.ask(b"/items", [KEY, login], b"tea") for login in logins]
            assert [answer.body for answer in answers] == [b"tea for ann", b"tea for bob", b"tea for ann"]
            assert app.made == [b"tea for ann", b"tea for bob"]

    scene(story)


def test_what_is_sent_with_passed_on_fields_arrives_whole_and_has_no_deadline() -> None:
    async def story() -> None:
        async with running(subscribe="a:a.b@1=/on") as world:
            app = App()
            await app.open(world)
            assert (await app.ask(b"/later", [KEY])).status == 200
            await until(lambda: len(app.made) == 3)
            assert {b" for nobody", b"1 for nobody", b"2 for nobody"} == {*app.made}
            assert app.deadlines.pop(b"/later") is not None
            assert app.deadlines == {b"/sent": None, b"/on": None}

    scene(story)
