"""The components that the sidecar provides for the inbound side."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from meshq.core.diagnostics.journal import Journal
from meshq.core.registry.instances import ConsumerStatus
from meshq.interfaces import Broker, Clock, Metrics, Store, Tracer
from meshq.messaging.jobs.signing_keys import SigningKeys
from meshq.messaging.publisher import Publisher
from meshq.runtime.tasks import BackgroundTasks
from meshq_sidecar.inbound.admission.controller import Admission
from meshq_sidecar.inbound.app_io.app_client import AppClient
from meshq_sidecar.inbound.delivery.identity import InstanceIdentity
from meshq_sidecar.inbound.delivery.settlement import Settlement
from meshq_sidecar.inbound.idempotency.guard import IdempotencyGuard
from meshq_sidecar.inbound.intake.decoder import Decoder
from meshq_sidecar.inbound.intake.senders import SenderCheck
from meshq_sidecar.inbound.load_counters import InboundCounters
from meshq_sidecar.inbound.ordering.retry_writer import RetryRecordWriter
from meshq_sidecar.inbound.redis_outages.outage_tracker import OutageTracker
from meshq_sidecar.inbound.routing.other_instances import Siblings
from meshq_sidecar.inbound.routing.policy import InboundPolicy
from meshq_sidecar.inbound.routing.releases import ReleaseRouter
from meshq_sidecar.inbound.telemetry.attempts import Telemetry
from meshq_sidecar.inbound.unreadable_data import UnreadableDataLog


@dataclass(frozen=True, slots=True, kw_only=True)
class SharedComponents:
    """Only the modules that assemble the inbound side get all of these. They give each layer those that it uses."""

    broker: Broker
    publisher: Publisher
    store: Store
    signing_keys: SigningKeys
    clock: Clock
    metrics: Metrics
    identity: InstanceIdentity
    verifies_callers: bool
    """Whether each service has a broker user with its own name, so that the broker authenticates senders."""
    policy: InboundPolicy
    senders: SenderCheck
    decoder: Decoder
    siblings: Siblings
    set_consumer_status: Callable[[ConsumerStatus], None]
    releases: ReleaseRouter
    admission: Admission
    app_client: AppClient
    is_port_exposed: Callable[[str], bool]
    has_app_died: Callable[[], Awaitable[bool]]
    """Checks the app after it has dropped a connection."""
    idempotency_guard: IdempotencyGuard
    retry_records: RetryRecordWriter
    outages: OutageTracker
    unreadable_data: UnreadableDataLog
    settlement: Settlement
    telemetry: Telemetry
    counters: InboundCounters
    result_ttl_ms: int
    """This service's MESHQ_RESULT_TTL, or 0 if it is unset."""
    journal: Journal
    tracer: Tracer | None
    inbox: int
    """The random number that identifies this sidecar process to callers (`Instance.inbox`)."""
    rng: Callable[[], float]
    """Returns a random number between 0 and 1, for retry jitter."""
    tasks: BackgroundTasks
