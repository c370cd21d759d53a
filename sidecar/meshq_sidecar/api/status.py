"""The state of a sidecar: the checks of /readyz, the gauges, and `/v1/self`, where the app also changes its metadata,
its capacity and its own pause."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Protocol

from meshq import __version__
from meshq.core.delivery.decisions import Circuit
from meshq.core.errors import Code, refuse, refusing
from meshq.core.http import Carried, as_json
from meshq.core.registry.instance_updates import parse_patch, parse_pause, patched
from meshq.core.registry.instances import Load
from meshq.interfaces import Broker, Exchange, Spool
from meshq.messaging.durable_publisher import Handover
from meshq.messaging.request_reply import WaitedCalls
from meshq.settings import Settings
from meshq_sidecar.api.services import ServicesApi
from meshq_sidecar.drain import Drain
from meshq_sidecar.inbound.job import Intake
from meshq_sidecar.membership.health import AppHealth
from meshq_sidecar.membership.membership import Membership
from meshq_sidecar.membership.pause import Pausing
from meshq_sidecar.membership.registration import Registration
from meshq_sidecar.outbound.spool_forwarder import SpoolForwarder
from meshq_sidecar.subscriptions.manager import Subscriptions


class Gauges(Protocol):
    """meshq.adapters.metrics.PrometheusMetrics: figures that are computed when somebody reads them."""

    def gauge(self, name: str, help: str, value: Callable[[], float]) -> None: ...
    def counts(self, name: str, help: str, label: str, value: Callable[[], Mapping[str, int]]) -> None: ...
    def info(self, **labels: str) -> None: ...


@dataclass(frozen=True, slots=True, kw_only=True)
class SidecarStatus:
    """Reads the parts of the sidecar at each request, and stores nothing."""

    settings: Settings
    topics: tuple[str, ...]
    serves: Callable[[], bool]
    """Whether there is an app that takes messages from these topics."""
    links: Callable[[], int]
    broker: Broker
    waited: WaitedCalls
    handover: Handover
    drain: Drain
    health: AppHealth
    intake: Intake
    membership: Membership
    services: ServicesApi
    load: Callable[[], Load]
    learned: Callable[[], int | None]
    subscriptions: Subscriptions
    spool: Spool | None
    forwarder: SpoolForwarder | None
    dns: Callable[[], dict[str, Any]]
    dns_queries: Callable[[], Mapping[str, int]]

    def checks(self) -> dict[str, str]:
        """Name of a check of /readyz -> what is wrong, or ""."""
        broker = self.broker.state
        checks = {"broker": broker.fault or ("" if broker.publishing and broker.consuming else "connecting")}
        checks |= self.membership.checks()
        if self.serves():
            checks["app"] = "" if self.health.well else self.health.reason
        if error := self.subscriptions.error:
            checks["subscriptions"] = error
        if self.drain.begun:
            checks["drain"] = "draining"
        return checks

    def as_json(self) -> dict[str, Any]:
        priorities, spool, forwarder = self.broker.priorities, self.spool, self.forwarder
        return {
            **self.membership.as_json(),
            "topics": list(self.topics) if self.serves() else [],
            "inFlight": self.drain.in_flight,
            "capacity": self.load().capacity,
            "capacityMost": self.settings.app_concurrency if self.serves() else 0,
            "capacityLearned": self.learned(),
            "pending": len(self.waited) + len(self.handover),
            "checks": {name: fault or "ok" for name, fault in self.checks().items()},
            "identity": "proved"
            if self.broker.user == self.settings.service
            else "claimed: the broker's user is not named as the service, so nothing is proved",
            "dns": self.dns(),
            "priorities": None if priorities is None else priorities.value,
            "largestMessage": self.broker.largest,
            "links": self.links(),
            "circuit": self.drain.work.queues.breaker.circuit.value,
            "subscriptions": len(self.subscriptions),
            "spool": None
            if spool is None or forwarder is None
            else {"waiting": spool.waiting, "bytes": spool.bytes, "fault": spool.fault or forwarder.fault or "ok"},
            "meshq": __version__,
        }

    def measure(self, to: Gauges) -> None:
        broker, membership, gauge = self.broker, self.membership, to.gauge
        pictures, duty, queues = membership.pictures, membership.duty, self.drain.work.queues
        gauge("outbound_in_flight", "Calls of this app that wait for an answer", lambda: len(self.waited))
        gauge("outbound_unconfirmed", "Durable messages that the broker has not confirmed", lambda: len(self.handover))
        gauge("inbound_in_flight", "Messages at the app", lambda: self.drain.in_flight)
        gauge("app_ready", "Whether the app is ready", lambda: self.health.well or not self.serves())
        gauge("held_bytes", "Bytes of messages that were fetched and are in memory", lambda: self.intake.held)
        gauge("links", "Open links of the app", self.links)
        gauge(
            "circuit_open",
            "Whether durable messages are held back from the app",
            lambda: queues.breaker.circuit is not Circuit.CLOSED,
        )
        gauge("broker_publishing", "Whether messages can be published", lambda: broker.state.publishing)
        gauge("broker_consuming", "Whether messages can be consumed", lambda: broker.state.consuming)
        gauge(
            "consumers", "Queues that this sidecar consumes now", lambda: self.drain.calls.consuming + queues.consuming
        )
        gauge("registry_instances", "Instances that this sidecar knows", lambda: pictures.picture.instance_count)
        gauge(
            "registry_stale",
            "Whether this sidecar's knowledge of the mesh may be old",
            lambda: bool(pictures.fault) or pictures.picture.stale,
        )
        gauge("service_panic", "Whether every instance of this service is unhealthy", lambda: membership.panic)
        gauge(
            "paused",
            "Whether this instance is paused, by itself or by an operator",
            lambda: duty.here.paused or duty.here.ordered_pause,
        )
        gauge("waiting_reads", "Requests to /v1/services that wait for a change", lambda: self.services.waiting)
        if (spool := self.spool) is not None:
            gauge("spool_messages", "Messages in the spool that the broker does not have yet", lambda: spool.waiting)
            gauge("spool_bytes", "Bytes that the spool takes on the disk", lambda: spool.bytes)
            gauge("spool_lost", "Messages lost to a damaged disk", lambda: spool.lost)
        to.counts("dns_queries", "Queries to mesh DNS by outcome", "result", self.dns_queries)
        to.info(version=__version__, service=self.settings.service, service_version=str(self.settings.service_version))


@dataclass(eq=False)
class SelfApi:
    """OwnApi has checked the right to change the sidecar. `shown` returns the body of `/v1/self`. `limit` sets the
    capacity (None: as in the settings), and may raise ValueError."""

    shown: Callable[[], dict[str, Any]]
    own_pause: Pausing
    ordered_pause: Pausing
    registration: Registration
    limit: Callable[[int | None], None]

    def handle(self, exchange: Exchange, carried: Carried, target: bytes) -> None:
        """GET and PATCH. Raises Refused."""
        if exchange.request.method == b"PATCH":
            with refusing(Code.BAD_REQUEST):
                self._patch(exchange.request.body)
        exchange.respond(as_json(self.shown()))

    def handle_pause(self, exchange: Exchange, carried: Carried, target: bytes) -> None:
        with refusing(Code.BAD_REQUEST):
            wanted = parse_pause(exchange.request.body)
        self.own_pause.begin(wanted.reason, wanted.for_ms)
        exchange.respond(as_json(self.shown()))

    def handle_resume(self, exchange: Exchange, carried: Carried, target: bytes) -> None:
        """Raises Refused while an operator's pause lasts."""
        self.own_pause.lift()
        if (order := self.ordered_pause.as_json()) is not None:
            because = f" ({order['reason']})" if order["reason"] else ""
            until = f"until {order['until']}" if order["until"] else "until an operator resumes it"
            raise refuse(
                Code.DENIED,
                f"an operator paused this instance{because}, {until}; the app cannot end that pause, "
                f"`meshq resume {self.registration.instance.id}` does",
            )
        exchange.respond(as_json(self.shown()))

    def _patch(self, body: bytes | None) -> None:
        """Changes everything or nothing. Raises ValueError."""
        wanted = parse_patch(body)
        metadata = patched(self.registration.instance.metadata, wanted.metadata)
        if wanted.sets_capacity:
            self.limit(wanted.capacity)
        self.registration.describe(metadata)
