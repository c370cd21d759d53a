"""Publishers and subscribers for the event suite: the sidecar's own parts over a broker of the suite, and an app that answers as
the test says."""

import asyncio
import json
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple, Self

from meshq.adapters.clock import SystemClock
from meshq.adapters.embedded.store import EmbeddedStore
from meshq.core import names, topology
from meshq.core.http import Failed, Headers, HttpRequest, HttpResponse, carry
from meshq.core.instances import EMPTY
from meshq.core.journal import Journal
from meshq.core.names import parse_event, parse_version
from meshq.core.pace import Pace
from meshq.core.policy import RetryPolicy
from meshq.core.subscription_parsing import parse
from meshq.core.subscriptions import Subscription
from meshq.messaging.events import Publishing
from meshq.messaging.handover import Handover
from meshq.messaging.sender import Sender
from meshq.ports import Broker, Store
from meshq_sidecar.inbound.durable import DurableMessages
from meshq_sidecar.inbound.handling import Common
from meshq_sidecar.inbound.idempotency import OncePerKey
from meshq_sidecar.inbound.local_app import LocalApp
from meshq_sidecar.inbound.received import Identity, Intake, OwnPolicy
from meshq_sidecar.inbound.settling import Settler
from meshq_sidecar.inbound.waited import IncomingCalls
from meshq_sidecar.subscriptions.leftovers import Leftovers
from meshq_sidecar.subscriptions.subscriptions import Subscriptions
from tests.contract.broker.backends import SECONDS, BrokerBackend, Recorder
from tests.support.fakes.doubles import Counted, Pictured
from tests.support.registries import EmbeddedRegistryHub

OK = HttpResponse(200, [], b"")


class Posted(NamedTuple):
    """One event as the app got it."""

    path: str
    headers: dict[str, str]
    """Names in lower case."""
    body: bytes | None
    instance: str


class AnsweringApp:
    """`ports.HttpClient`: an app that answers each event as the test says, the next turn of the loop."""

    def __init__(self, instance: str, posted: Recorder[Posted]) -> None:
        self._instance = instance
        self._posted = posted
        self.answer: Callable[[Posted], HttpResponse | Failed | None] = lambda _: OK
        """None: not yet; the test calls what is in `open`."""
        self.open: list[tuple[Posted, Callable[[HttpResponse | Failed], None]]] = []

    def request(
        self, request: HttpRequest, timeout: float, done: Callable[[HttpResponse | Failed], None]
    ) -> Callable[[], None]:
        assert request.method == b"POST"
        headers = {name.decode().lower(): value.decode() for name, value in request.headers}
        posted = Posted(request.target.decode(), headers, request.body, self._instance)
        answer = self.answer(posted)
        if answer is None:
            self.open.append((posted, done))
        else:
            asyncio.get_running_loop().call_soon(done, answer)
        self._posted(posted)
        return lambda: None

    async def close(self) -> None: ...


class Member:
    """One instance: what its sidecar has for events. `posted` records what its app got, for several of them in one."""

    def __init__(
        self,
        broker: Broker,
        store: Store,
        service: str,
        instance: str,
        posted: Recorder[Posted],
        version: str = "1.0.0",
    ) -> None:
        self.broker = broker
        self.store = store
        clock, self.metrics = SystemClock(), Counted()
        self.clock = clock
        identity = Identity(service, parse_version(version), instance)
        self.topic = names.topic(service, identity.version.major)
        self.app = AnsweringApp(instance, posted)
        local = LocalApp(self.app, clock, self.metrics, 16, 10.0)
        once = OncePerKey(store, clock, self.metrics, str(identity), 60.0)
        common = Common(
            broker,
            clock,
            self.metrics,
            identity,
            OwnPolicy(service, Pictured(EMPTY), RetryPolicy(3, (1.0,)), proves=broker.user == service),
            Intake(2**26, 2**22),
            local,
            once,
            Settler(broker, clock, self.metrics, str(identity)),
            Journal(),
            None,
        )
        calls = IncomingCalls(common, (), 1)
        self.work = DurableMessages(common, calls, store, lambda *_: None, Pace(16, 10.0), 20, lambda: 0.0)
        self.copied: list[Mapping[str, int] | None] = []
        """What was told of its replays."""
        self.subscriptions = Subscriptions(
            broker, store, clock, self.work.queues, self.topic, instance, self._tell_copied
        )
        registry = EmbeddedRegistryHub(clock).connect()
        self.leftovers = Leftovers(broker, registry, clock, self.subscriptions, lambda: True)
        self._once = once
        sender = Sender(service, instance, broker, Pictured(EMPTY), clock, self.metrics)
        self.publishing = Publishing(sender, Handover(broker, clock, sender.denials))

    async def _tell_copied(self, queue: str, copied: Mapping[str, int] | None) -> None:
        self.copied.append(copied)

    async def open(self, *subscriptions: Subscription, log: tuple[str, ...] = ()) -> "Member":
        await self.broker.declare(topology.shared() + topology.dead(self.topic))
        await self.subscriptions.open(subscriptions, [parse_event(event) for event in log])
        self.work.queues.resume()
        return self

    async def close(self) -> None:
        """As a sidecar that is stopped: what it copied another may go on with at once."""
        await self.subscriptions.close()
        await self.die()

    async def die(self) -> None:
        """As one that is killed, as far as others can see."""
        self.work.stop()
        await self.work.close()
        await self._once.close()
        await self.broker.close()

    async def publish(self, event: str, body: bytes | None = b"{}", **headers: str) -> HttpResponse:
        """`ce_type="x"` is the field `ce-type: x`."""
        fields = [(name.replace("_", "-").encode(), value.encode()) for name, value in headers.items()]
        return await self.post(event, body, fields)

    async def publish_batch(self, event: str, events: list[Any], **headers: str) -> HttpResponse:
        body = json.dumps(events).encode()
        return await self.publish(event, body, content_type="application/cloudevents-batch+json", **headers)

    async def post(self, event: str, body: bytes | None, headers: Headers, method: bytes = b"POST") -> HttpResponse:
        request = HttpRequest(method, f"/v1/publish/{event}".encode(), headers, body)
        answer: asyncio.Future[HttpResponse] = asyncio.get_running_loop().create_future()
        self.publishing.publish(request, carry(headers), request.target, answer.set_result)
        async with asyncio.timeout(SECONDS):
            return await answer


class Mesh:
    """Members over one broker and one store; all that their apps got is in `posted`."""

    def __init__(self, backend: BrokerBackend) -> None:
        self.backend = backend
        self.posted = Recorder[Posted]()
        self._store = EmbeddedStore(SystemClock())
        self._members: list[Member] = []

    async def member(
        self,
        service: str,
        instance: str,
        *subscriptions: Subscription,
        log: tuple[str, ...] = (),
        version: str = "1.0.0",
    ) -> Member:
        store = self._store
        await store.open()
        member = Member(await self.backend.connect(), store, service, instance, self.posted, version)
        self._members.append(member)
        return await member.open(*subscriptions, log=log)

    async def close(self) -> None:
        for member in self._members:
            await member.close()
        await self._store.end()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


def subscription(
    name: str = "settled", event: str = "payments.settled", path: str = "/on/settled", mode: str = "shared", **more: Any
) -> Subscription:
    """`start` stands for `from`, which is a word of Python."""
    if "start" in more:
        more["from"] = more.pop("start")
    key = "events" if "*" in event or "#" in event else "event"
    return parse({key: event, "path": path, "mode": mode, **more}, name)


def numbers(posted: list[Posted]) -> list[int]:
    """What was published as its number."""
    return [int(each.body or b"-1") for each in posted]
