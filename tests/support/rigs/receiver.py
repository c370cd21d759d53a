"""The receiving half of a sidecar, put together as its app.py does it, for tests that want nothing else of it."""

from collections.abc import Callable

from meshq.core.errors import Code, Problem
from meshq.core.instances import Snapshot
from meshq.core.journal import Journal
from meshq.core.message import Fault, Request, Response
from meshq.core.names import parse_version
from meshq.core.pace import Pace
from meshq.core.policy import Policy, RetryPolicy
from meshq.ports import Broker, Clock, HttpClient, Store
from meshq_sidecar.inbound.capacity import Capacity
from meshq_sidecar.inbound.durable import DurableMessages
from meshq_sidecar.inbound.handling import Common
from meshq_sidecar.inbound.idempotency import OncePerKey
from meshq_sidecar.inbound.local_app import LocalApp
from meshq_sidecar.inbound.received import Identity, Intake, OwnPolicy
from meshq_sidecar.inbound.settling import Settler
from meshq_sidecar.inbound.waited import IncomingCalls
from tests.support.fakes.doubles import Counted

TOPIC = "orders.v2"
WHO = Identity("orders", parse_version("2.1.0"), "i-1")
APP_TIMEOUT = 7.0
MAX_BODY = 4 * 2**20
RETRY = RetryPolicy(3, (1.0, 5.0))

Stored = Callable[[Request | None], None]


class Receiver:
    """One instance, of `orders` if nothing else is said. The results of its own calls go to `results`, to be stored by the test."""

    def __init__(
        self,
        broker: Broker,
        store: Store,
        clock: Clock,
        client: HttpClient,
        *,
        identity: Identity = WHO,
        topics: tuple[str, ...] = (TOPIC,),
        concurrency: int = 2,
        prefetch: int | None = None,
        retry: RetryPolicy = RETRY,
        token: str = "",
        lease: float = 60.0,
        first: int | None = None,
        max_memory: int = 64 * 2**20,
        take_result: Callable[[Response | Fault, str, Stored], None] | None = None,
    ) -> None:
        self.policy: Policy | None = None
        """The route policy of its service."""
        self._service = identity.service
        self.denied: dict[str, str] = {}
        """Routing keys that may not be published, and what the broker says to that."""
        self.metrics = Counted()
        self.refused = 0
        """How often the app did not take a connection."""
        self.results: list[tuple[Response | Fault, str, Stored]] = []
        prefetch = prefetch or 4 * concurrency
        self.local = LocalApp(client, clock, self.metrics, concurrency, APP_TIMEOUT, token)
        self.local.on_refused = self._on_refused
        self.once = OncePerKey(store, clock, self.metrics, str(identity), lease)
        self.settler = Settler(broker, clock, self.metrics, str(identity), self._denial)
        self.intake = Intake(max_memory, MAX_BODY)
        self.journal = Journal()
        common = Common(
            broker,
            clock,
            self.metrics,
            identity,
            OwnPolicy(identity.service, self, retry, proves=broker.user == identity.service),
            self.intake,
            self.local,
            self.once,
            self.settler,
            self.journal,
            None,
        )
        self.calls = IncomingCalls(common, topics, max(prefetch, 4 * concurrency))
        self.work = DurableMessages(
            common,
            self.calls,
            store,
            take_result or self._take_result,
            Pace(concurrency, APP_TIMEOUT, concurrency if first is None else first),
            prefetch,
            lambda: 0.0,
        )
        self.capacity = Capacity(self.local, self.calls, self.work.queues, concurrency, clock, self.intake)

    @property
    def picture(self) -> Snapshot:
        """Of the mesh it knows its own policy."""
        return Snapshot(1, {}, policies={} if self.policy is None else {self._service: self.policy})

    def _denial(self, exchange: str, key: str) -> Problem | None:
        return Problem(Code.DENIED, self.denied[key]) if key in self.denied else None

    def _on_refused(self) -> None:
        self.refused += 1

    def _take_result(self, message: Response | Fault, user: str, stored: Stored) -> None:
        self.results.append((message, user, stored))

    async def close(self) -> None:
        await self.work.close()
        await self.once.close()
