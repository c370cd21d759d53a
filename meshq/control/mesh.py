"""Access to a mesh from outside, shared by the control API and the command line.

The registry's last state is cached. While the registry is away, that state is used, marked as stale.
"""

import asyncio
import logging
import secrets
import socket
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from math import inf
from typing import Any

from meshq.control import SERVICE, queues, trace
from meshq.control.dead_letters.manager import DeadLetters
from meshq.control.errors import InTheWay, Unreachable, not_ready
from meshq.control.registry_cache import CurrentPicture, SharedQuestion, asking
from meshq.control.retire import Retiring
from meshq.control.sidecar_client import AskHost
from meshq.control.subscriptions import SubscriptionList, subscription_queues
from meshq.control.tap import Taps
from meshq.core import names
from meshq.core.diagnostics.journal import Journal
from meshq.core.http import HttpRequest, HttpResponse, carry, header
from meshq.core.names import EventAddress
from meshq.core.protocol import topology
from meshq.core.protocol.call import read_call
from meshq.core.protocol.message import Request, decode
from meshq.core.registry.instances import EMPTY
from meshq.core.registry.load_reports import Reported
from meshq.core.selectors import Address
from meshq.interfaces import Broker, Clock, Metrics, Publication, QueueStats, Registry, Spans
from meshq.messaging.activator import Waking
from meshq.messaging.caller import Caller
from meshq.messaging.durable_publisher import Handover, Told
from meshq.messaging.events import Publishing
from meshq.messaging.sender import Sender
from meshq.scaling.on_demand import OnDemand
from meshq.tasks import Tasks, nothing, settle

logger = logging.getLogger(__name__)

REPORTS_KEPT = 10.0
"""Seconds that reports are cached. Instances report every 5 s."""
NO_BROKER = "no broker is configured: set MESHQ_BROKER_URL"

ListQueues = Callable[[], Awaitable[list[QueueStats]]]
"""Every queue of the broker with its figures. Raises OSError if no server answers."""


class ControlledMesh:
    """Opens and closes `broker` and `registry`. Methods that need a missing server raise Unreachable. `scale` makes the
    scaling decisions; it is None without a registry or queue statistics. `ask` reaches the sidecars' admin ports."""

    def __init__(
        self,
        broker: Broker | None,
        registry: Registry | None,
        clock: Clock,
        metrics: Metrics,
        list_queues: ListQueues | None,
        scale: OnDemand | None,
        ask: AskHost,
    ) -> None:
        self.scale = scale
        self.clock = clock
        self._broker = broker
        self._list_queues = list_queues
        self.pictures = CurrentPicture(registry)
        self.retiring = Retiring(self.pictures, self._open_broker, self._listed_if_told, clock)
        self.subscriptions = SubscriptionList(self.pictures, self._open_broker, self._listed_if_told)
        self._listing_fault = ""
        self._reports: Sequence[Reported] = ()
        self._reported_at = -inf
        self._reporting = SharedQuestion(self._read_reports)
        self._tasks = Tasks()
        self._sender: Sender | None = None
        self._caller: Caller | None = None
        self._publishing: Publishing | None = None
        self._shared_declared = False
        self._dead: DeadLetters | None = None
        journal = Journal()
        self.traces = trace.Traces(
            ask, self.pictures.now, lambda: self.dead, lambda: self.queues(everything=False), journal, clock
        )
        self.taps = Taps(ask, self.pictures, clock)
        if broker is not None:
            instance = names.instance_id(socket.gethostname(), secrets.token_hex(3))
            wake = nothing if registry is None else Waking(registry, clock, self._tasks).wake
            sender = Sender(SERVICE, instance, broker, self.pictures, clock, metrics, journal=journal)
            handover = Handover(broker, clock, sender.denials)
            # The control API has no store, so its callers learn whether a call was accepted, but not its answer.
            self._sender = sender
            self._caller = Caller(sender, handover, self._tasks, wake=wake)
            self._publishing = Publishing(sender, handover, wake)

            def replay(publication: Publication, told: Told) -> None:
                if publication.plain is None:  # a returned native message leaves the mesh, and is no record
                    journal.fact(publication.message_id, clock.monotonic(), "replayed", "", "")
                    if sender.spans is not None:
                        for record in decode(publication.body):
                            if isinstance(record, Request):
                                sender.spans.happened(record.headers, "replay", "", record.id)
                handover.publish(publication, told)

            self._dead = DeadLetters(broker, clock, replay, self.pictures.now, self._listed)

    def trace_to(self, spans: Spans | None) -> None:
        """Records spans for messages sent from here. `close` closes `spans`."""
        if self._sender is not None:
            self._sender.spans = spans

    async def open(self) -> None:
        if self._broker is not None:
            await self._broker.open()

    async def close(self) -> None:
        await self._tasks.close()
        if self.scale is not None:
            await self.scale.close()
        if self._broker is not None:
            await self._broker.close()
        if self._sender is not None and self._sender.spans is not None:
            await self._sender.spans.close()
        await self.pictures.close()

    async def reports(self, age: float = 0.0) -> Sequence[Reported]:
        """The reports of all instances, read at most `age` seconds ago. Raises Unreachable."""
        with asking():
            await self._reporting.ask(lambda: self.clock.monotonic() - self._reported_at >= age)
        return self._reports

    async def _read_reports(self) -> None:
        self._reports = await self.pictures.registry.reports()
        self._reported_at = self.clock.monotonic()

    async def queues(self, everything: bool) -> list[dict[str, Any]]:
        """The rows of meshq.control.queues.rows. Raises Unreachable."""
        broker = self._open_broker()
        picture = EMPTY
        wanted: list[str] = []
        retrying: Mapping[str, queues.Retrying] = {}
        listed = await self._listed()
        try:
            picture = await self.pictures.now()
            wanted = queues.expected(picture)
            if self._listing_fault:
                wanted += subscription_queues(picture)
            retrying = queues.retrying(await self.reports(REPORTS_KEPT))
        except Unreachable as fault:
            logger.warning("%s; only the queues that the broker lists are shown", fault)
        there = {figures.queue for figures in listed}
        asked = await broker.stats([queue for queue in wanted if queue not in there])
        return queues.rows([*listed, *asked], everything, retrying, picture)

    @property
    def unlisted(self) -> str:
        """Why the broker's queues could not be listed the last time, and what to do; "" if they could."""
        return self._listing_fault and (
            f"{self._listing_fault}, or enable the plugin there (rabbitmq-plugins enable rabbitmq_management). Without it only queues that "
            "the registry names are shown, with their waiting messages"
        )

    @property
    def dead(self) -> DeadLetters:
        if self._dead is None:
            raise Unreachable(NO_BROKER)
        return self._dead

    async def call(self, request: HttpRequest, address: Address, target: bytes, prefix: bytes = b"") -> HttpResponse:
        """One call, as through a sidecar. The answer to a durable call (`Prefer: respond-async`) is not kept here."""
        await self.pictures.now()
        self._open_broker()
        assert self._caller is not None
        call = read_call(request, address, target, prefix)
        if call.durable is not None and call.durable.delay:
            await self.declare_shared()
        answer: asyncio.Future[HttpResponse] = asyncio.get_running_loop().create_future()
        give_up = self._caller.call(call, partial(settle, answer))
        try:
            return _without_location(await answer) if call.durable is not None else await answer
        except asyncio.CancelledError:
            give_up()
            raise

    async def publish(self, request: HttpRequest) -> HttpResponse:
        """One event or a batch, as through a sidecar; `request.target` is /v1/publish/<event>. Raises Unreachable."""
        self._open_broker()
        await self.declare_shared()
        assert self._publishing is not None
        answer: asyncio.Future[HttpResponse] = asyncio.get_running_loop().create_future()
        self._publishing.publish(request, carry(request.headers), request.target, partial(settle, answer))
        return await answer

    async def log(self, event: EventAddress) -> tuple[str, bool]:
        """Have the broker keep every such event from now on. Returns the queue, and whether it is new."""
        broker = self._open_broker()
        await self.declare_shared()
        queue = topology.log_queue(event.topic)
        there = await broker.stats([queue])
        await broker.declare(topology.log(event.topic))
        if queue in broker.state.fault:
            raise InTheWay(broker.state.fault)
        return queue, not there

    async def declare_shared(self) -> None:
        """Declares the topology that all services share. Sidecars do that too, but perhaps none has run yet, or their
        users lack the permission."""
        if self._broker is not None and not self._shared_declared:
            await self._broker.declare(topology.shared())
            self._shared_declared = True

    def status(self) -> dict[str, Any]:
        """The state of the broker and the registry as of the last request to each."""
        state = None if self._broker is None else self._broker.state
        return {
            "broker": {
                "publishing": state is not None and state.publishing,
                "consuming": state is not None and state.consuming,
                "fault": "not known" if state is None else state.fault,
            },
            "registry": {
                "services": len(self.pictures.picture.services),
                "instances": self.pictures.picture.instance_count,
                "stale": self.pictures.picture.stale,
            },
            "queueFigures": self._listing_fault or "ok",
        }

    def _open_broker(self) -> Broker:
        if self._broker is None:
            raise Unreachable(NO_BROKER)
        if not self._broker.state.publishing:
            raise not_ready(self._broker.state)
        return self._broker

    async def _listed(self) -> list[QueueStats]:
        """Every queue; empty if the broker does not list them."""
        return await self._listed_if_told() or []

    async def _listed_if_told(self) -> list[QueueStats] | None:
        """Every queue; None if the broker does not list them. The reason is logged once."""
        if self._list_queues is None:
            return None
        try:
            found = await self._list_queues()
        except OSError as error:
            fault = str(error)
            if fault != self._listing_fault:
                logger.warning("%s; only figures of the broker itself are shown", fault)
            self._listing_fault = fault
            return None
        self._listing_fault = ""
        return found


def _without_location(response: HttpResponse) -> HttpResponse:
    """The control API keeps no answers, so there is no URL for them."""
    if response.status != 202 or header(response.headers, b"meshq-served-by") is not None:
        return response
    return response._replace(headers=[field for field in response.headers if field[0] != b"Location"])
