"""Creates the right kind of consumer for a durable queue."""

from meshq_sidecar.inbound.components import SharedComponents
from meshq_sidecar.inbound.consumers.ordered_consumer import OrderedConsumer
from meshq_sidecar.inbound.consumers.queue_consumer import ConsumerDependencies, QueueConsumer
from meshq_sidecar.inbound.consumers.result_consumer import ResultConsumer
from meshq_sidecar.inbound.consumers.shared_consumer import SharedConsumer
from meshq_sidecar.inbound.delivery.handle import SettledMessages
from meshq_sidecar.inbound.delivery.queue_source import QueueSource
from meshq_sidecar.inbound.jobs.callbacks import CallbackBuilder
from meshq_sidecar.inbound.jobs.dead_letter_outcomes import DeadLetterOutcomes


class ConsumerFactory:
    """Creates consumers that share one memory of the settled messages."""

    def __init__(self, shared: SharedComponents) -> None:
        self._dependencies = ConsumerDependencies(
            broker=shared.broker,
            clock=shared.clock,
            metrics=shared.metrics,
            releases=shared.releases,
            admission=shared.admission,
            settlement=shared.settlement,
            decoder=shared.decoder,
            settled=SettledMessages(),
        )
        self._shared = shared

    def create(self, source: QueueSource) -> QueueConsumer:
        if source.holds_results:
            return self._create_for_results(source)
        if source.ordered:
            return OrderedConsumer(self._dependencies, source, self._shared.siblings)
        return SharedConsumer(self._dependencies, source)

    def _create_for_results(self, source: QueueSource) -> ResultConsumer:
        shared = self._shared
        service = shared.identity.service
        callbacks = CallbackBuilder(
            clock=shared.clock,
            metrics=shared.metrics,
            signing_keys=shared.signing_keys,
            job_store=shared.store.jobs,
            service=service,
            verifies_callers=shared.verifies_callers,
            siblings=shared.siblings,
        )
        dead_letters = DeadLetterOutcomes(
            broker=shared.broker,
            clock=shared.clock,
            job_store=shared.store.jobs,
            identity=shared.identity,
            verifies_callers=shared.verifies_callers,
            unreadable_data=shared.unreadable_data,
            settlement=shared.settlement,
            telemetry=shared.telemetry,
            result_ttl_ms=shared.result_ttl_ms,
            senders=shared.senders,
        )
        return ResultConsumer(
            self._dependencies, source, service=service, callbacks=callbacks, dead_letters=dead_letters
        )
