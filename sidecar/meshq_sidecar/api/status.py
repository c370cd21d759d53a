"""The sidecar's status: readiness checks, gauges and `/v1/self`.

The app also uses `/v1/self` to change its metadata and capacity, and to pause itself.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from meshq import __version__
from meshq.core.delivery.circuit_breaker import CircuitState
from meshq.core.errors import Code, as_problem_error, problem_error
from meshq.core.http import SplitHeaders, json_response
from meshq.core.registry.instance_updates import merge_metadata, parse_patch, parse_pause
from meshq.core.registry.instances import InstanceLoad, InstanceState
from meshq.core.traffic.admission import AdmissionReason, AdmissionStatus
from meshq.interfaces import BlobStore, Broker, HttpExchange, Metrics, Spool
from meshq.messaging.durable.send import DurableSender
from meshq.messaging.request_reply import RequestReplyClient
from meshq.settings import Settings
from meshq_sidecar.api.services import ServicesApi
from meshq_sidecar.drain import DrainController
from meshq_sidecar.inbound.intake_budget import IntakeBudget
from meshq_sidecar.membership.health import AppHealthMonitor
from meshq_sidecar.membership.membership import Membership
from meshq_sidecar.membership.pause import PauseState
from meshq_sidecar.membership.registration import Registration
from meshq_sidecar.outbound.spool_forwarder import SpoolForwarder
from meshq_sidecar.subscriptions.manager import SubscriptionManager


@dataclass(frozen=True, slots=True, kw_only=True)
class SidecarStatus:
    """A read-only view of the sidecar's components. It holds no state of its own."""

    settings: Settings
    topics: tuple[str, ...]
    is_serving: Callable[[], bool]
    """Function that returns whether the app is receiving messages for `topics`."""
    get_link_count: Callable[[], int]
    broker: Broker
    request_reply_client: RequestReplyClient
    durable_publisher: DurableSender
    drain_controller: DrainController
    health_monitor: AppHealthMonitor
    intake_budget: IntakeBudget
    membership: Membership
    services_api: ServicesApi
    get_load: Callable[[], InstanceLoad]
    get_learned_capacity: Callable[[], int | None]
    subscription_manager: SubscriptionManager
    blob_store: BlobStore | None
    spool: Spool | None
    spool_forwarder: SpoolForwarder | None
    get_dns_status: Callable[[], dict[str, Any]]
    get_dns_query_counts: Callable[[], Mapping[str, int]]

    def run_readiness_checks(self) -> dict[str, str]:
        """Return each `/readyz` check's name and error, where "" means that the check passed."""
        broker_state = self.broker.state
        checks = {
            "broker": broker_state.error
            or ("" if broker_state.can_publish and broker_state.can_consume else "connecting")
        }
        checks |= self.membership.run_readiness_checks()
        if self.is_serving():
            checks["app"] = "" if self.health_monitor.is_healthy else self.health_monitor.unhealthy_reason
        if error := self.subscription_manager.error:
            checks["subscriptions"] = error
        if error := self.drain_controller.durable_pipeline.consumers.timeout_error:
            checks["consumerTimeout"] = error
        if self.drain_controller.is_draining:
            checks["drain"] = "draining"
        return checks

    def get_admission(self) -> AdmissionStatus:
        readiness, consumers = self.membership.state_machine.status, self.drain_controller.durable_pipeline.consumers
        capacity, circuit = self.get_load().capacity, consumers.circuit_breaker.state
        configured = min(self.settings.app_concurrency, self.settings.app_max_open)
        for applies, reason, limit in (
            (self.drain_controller.is_draining, AdmissionReason.DRAINING, 0),
            (readiness.state is InstanceState.PAUSED, AdmissionReason.PAUSED, 0),
            (not readiness.should_consume, AdmissionReason.NOT_READY, 0),
            (not capacity, AdmissionReason.APP_CAPACITY, 0),
            (circuit is CircuitState.OPEN, AdmissionReason.CIRCUIT_OPEN, 0),
            (circuit is CircuitState.HALF_OPEN, AdmissionReason.CIRCUIT_HALF_OPEN, 1),
            (bool(consumers.timeout_error), AdmissionReason.CONSUMER_TIMEOUT, capacity),
            (capacity < configured, AdmissionReason.APP_CAPACITY, capacity),
        ):
            if applies:
                return AdmissionStatus(reason, limit)
        return AdmissionStatus(AdmissionReason.NONE, configured)

    def as_json(self) -> dict[str, Any]:
        priority_support, spool, forwarder = self.broker.priority_support, self.spool, self.spool_forwarder
        return {
            **self.membership.as_json(),
            "topics": list(self.topics) if self.is_serving() else [],
            "inFlight": self.drain_controller.in_flight,
            "openStreams": len(self.drain_controller.request_reply_pipeline.stream_endpoint),
            "maxOpen": self.settings.app_max_open if self.is_serving() else 0,
            "capacity": self.get_load().capacity,
            "maxCapacity": self.settings.app_concurrency if self.is_serving() else 0,
            "capacityLearned": self.get_learned_capacity(),
            "admission": self.get_admission()._asdict() if self.is_serving() else None,
            "pending": len(self.request_reply_client) + len(self.durable_publisher),
            "checks": {name: error or "ok" for name, error in self.run_readiness_checks().items()},
            "identity": "authenticated"
            if self.broker.user == self.settings.service
            else "claimed: the broker user name differs from the service name, so the broker cannot verify it",
            "dns": self.get_dns_status(),
            "priorities": None if priority_support is None else priority_support.value,
            "largestMessage": self.broker.max_message_bytes,
            "links": self.get_link_count(),
            "circuit": self.drain_controller.durable_pipeline.consumers.circuit_breaker.state.value,
            "subscriptions": len(self.subscription_manager),
            "spool": None
            if spool is None or forwarder is None
            else {
                "waiting": spool.message_count,
                "bytes": spool.size_bytes,
                "error": spool.error or forwarder.error or "ok",
            },
            "blobStore": self.blob_store and {"url": self.settings.blob_url, "error": self.blob_store.error or "ok"},
            "meshq": __version__,
        }

    def register_gauges(self, gauges: Metrics) -> None:
        broker, membership, register_gauge = self.broker, self.membership, gauges.register_gauge
        watcher, state_machine, durable_consumers = (
            membership.watcher,
            membership.state_machine,
            self.drain_controller.durable_pipeline.consumers,
        )
        register_gauge(
            "outbound_in_flight", "Outbound calls that are waiting for a reply", lambda: len(self.request_reply_client)
        )
        register_gauge(
            "outbound_unconfirmed",
            "Jobs and events that the broker has not confirmed",
            lambda: len(self.durable_publisher),
        )
        register_gauge(
            "inbound_in_flight",
            "Messages that the app is processing, including open streams",
            lambda: self.drain_controller.in_flight,
        )
        register_gauge(
            "app_ready",
            "Whether the local app passes its health checks",
            lambda: self.health_monitor.is_healthy or not self.is_serving(),
        )
        register_gauge(
            "buffered_bytes",
            "Bytes of fetched messages buffered in memory",
            lambda: self.intake_budget.buffered_bytes,
        )
        register_gauge("links", "Open links (multiplexed SDK connections) from the app", self.get_link_count)
        register_gauge(
            "circuit_open",
            "Whether the circuit breaker for jobs and events is open or half-open",
            lambda: durable_consumers.circuit_breaker.state is not CircuitState.CLOSED,
        )
        register_gauge(
            "broker_publishing", "Whether messages can be published to the broker", lambda: broker.state.can_publish
        )
        register_gauge(
            "broker_consuming", "Whether messages can be consumed from the broker", lambda: broker.state.can_consume
        )
        register_gauge(
            "consumers",
            "Queues that this sidecar is consuming",
            lambda: self.drain_controller.request_reply_pipeline.consumer_count + durable_consumers.consumer_count,
        )
        register_gauge(
            "registry_instances", "Instances in the registry snapshot", lambda: watcher.snapshot.instance_count
        )
        register_gauge(
            "registry_stale",
            "Whether the registry snapshot may be out of date",
            lambda: bool(watcher.error) or watcher.snapshot.stale,
        )
        register_gauge(
            "service_panic", "Whether every instance of this service is unhealthy", lambda: membership.in_panic_mode
        )
        register_gauge(
            "paused",
            "Whether this instance is paused, by itself or by an operator",
            lambda: state_machine.readiness_inputs.paused or state_machine.readiness_inputs.paused_by_operator,
        )
        register_gauge(
            "blocking_queries",
            "Requests to /v1/services that are waiting for a change",
            lambda: self.services_api.blocking_query_count,
        )
        if (spool := self.spool) is not None:
            register_gauge(
                "spool_messages", "Spooled messages not yet confirmed by the broker", lambda: spool.message_count
            )
            register_gauge("spool_bytes", "Size of the spool on disk, in bytes", lambda: spool.size_bytes)
            register_gauge("spool_lost", "Spooled messages lost to disk corruption", lambda: spool.lost_count)
        gauges.register_counters("dns_queries", "Queries to mesh DNS by outcome", "result", self.get_dns_query_counts)
        gauges.register_build_info(
            version=__version__, service=self.settings.service, service_version=str(self.settings.service_version)
        )


@dataclass(eq=False)
class SelfApi:
    """Handles `/v1/self` and its pause and resume endpoints. `ApiRouter` authorizes changes beforehand.

    Attributes:
        get_status: Returns the body of `/v1/self`.
        set_capacity: Sets the capacity, where None restores the configured value. May raise ValueError.
    """

    get_status: Callable[[], dict[str, Any]]
    app_pause: PauseState
    operator_pause: PauseState
    registration: Registration
    set_capacity: Callable[[int | None], None]

    def handle(self, exchange: HttpExchange, parsed_headers: SplitHeaders, target: bytes) -> None:
        """Handle `GET /v1/self`, and `PATCH /v1/self`, which changes the instance's metadata or capacity.

        Raises:
            ProblemError: The patch is invalid.
        """
        if exchange.request.method == b"PATCH":
            with as_problem_error(Code.BAD_REQUEST):
                self._apply_patch(exchange.request.body)
        exchange.respond(json_response(self.get_status()))

    def handle_pause(self, exchange: HttpExchange, parsed_headers: SplitHeaders, target: bytes) -> None:
        with as_problem_error(Code.BAD_REQUEST):
            pause_request = parse_pause(exchange.request.body)
        self.app_pause.begin(pause_request.reason, pause_request.duration_ms)
        exchange.respond(json_response(self.get_status()))

    def handle_resume(self, exchange: HttpExchange, parsed_headers: SplitHeaders, target: bytes) -> None:
        """Handle `POST /v1/self/resume`, which ends a pause that the app itself requested.

        Raises:
            ProblemError: An operator's pause is still in effect.
        """
        self.app_pause.resume()
        if (operator_pause := self.operator_pause.as_json()) is not None:
            reason_suffix = f" ({operator_pause['reason']})" if operator_pause["reason"] else ""
            until_text = (
                f"until {operator_pause['until']}" if operator_pause["until"] else "until an operator resumes it"
            )
            raise problem_error(
                Code.DENIED,
                f"an operator paused this instance{reason_suffix}, {until_text}; the app cannot end that pause: "
                f"run `meshq resume {self.registration.instance.id}`",
            )
        exchange.respond(json_response(self.get_status()))

    def _apply_patch(self, body: bytes | None) -> None:
        """Apply the metadata and capacity changes in a PATCH body atomically. Raise ValueError if one is invalid."""
        patch = parse_patch(body)
        metadata = merge_metadata(self.registration.instance.metadata, patch.metadata)
        if patch.sets_capacity:
            self.set_capacity(patch.capacity)
        self.registration.set_metadata(metadata)
