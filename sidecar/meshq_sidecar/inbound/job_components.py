"""Creates the components in `jobs`."""

from collections.abc import Callable
from functools import partial

from meshq.messaging.durable.body_store import BodyStore
from meshq_sidecar.inbound.components import SharedComponents
from meshq_sidecar.inbound.delivery.message import Serve
from meshq_sidecar.inbound.delivery.queue_source import QueueSource
from meshq_sidecar.inbound.jobs.checkpoints import JobCheckpoints
from meshq_sidecar.inbound.jobs.children import JobChildren
from meshq_sidecar.inbound.jobs.duplicates import JobDuplicates
from meshq_sidecar.inbound.jobs.leases import JobLeases
from meshq_sidecar.inbound.jobs.limits.dispatcher import JobDispatcher
from meshq_sidecar.inbound.jobs.limits.election import DispatcherElection
from meshq_sidecar.inbound.jobs.limits.held_queue import HeldQueue
from meshq_sidecar.inbound.jobs.limits.limiter import JobLimiter
from meshq_sidecar.inbound.jobs.limits.sorter import BacklogSorter
from meshq_sidecar.inbound.jobs.progress import JobProgress
from meshq_sidecar.inbound.jobs.record_client import RecordClient
from meshq_sidecar.inbound.jobs.result_layers import JobResults
from meshq_sidecar.inbound.jobs.result_placer import ResultPlacer
from meshq_sidecar.inbound.jobs.shortages import Shortages
from meshq_sidecar.inbound.jobs.suspension import Suspension
from meshq_sidecar.inbound.jobs.tracker import JobTracker
from meshq_sidecar.inbound.jobs.values import JobValues
from meshq_sidecar.inbound.jobs.waiting_handlers import WaitingHandler, WaitingHandlers


class JobComponents:
    """All that runs the jobs of this service. `build_sorting_stack` is called when this instance becomes the dispatcher."""

    def __init__(
        self, shared: SharedComponents, body_store: BodyStore, build_sorting_stack: Callable[[], Serve]
    ) -> None:
        service = shared.identity.service
        self.records = RecordClient(
            job_store=shared.store.jobs, service=service, outages=shared.outages, unreadable_data=shared.unreadable_data
        )
        self.leases = JobLeases(
            clock=shared.clock,
            identity=shared.identity,
            admission=shared.admission,
            outages=shared.outages,
            result_ttl_ms=shared.result_ttl_ms,
            records=self.records,
        )
        self.progress = JobProgress(job_leases=self.leases)
        self.children = JobChildren(
            clock=shared.clock,
            job_store=shared.store.jobs,
            service=service,
            job_leases=self.leases,
            records=self.records,
        )
        placer = ResultPlacer(
            body_store,
            result_quota=shared.store.result_quota,
            service=service,
            outages=shared.outages,
            result_ttl_ms=shared.result_ttl_ms,
        )
        self.tracker = JobTracker(
            placer,
            clock=shared.clock,
            metrics=shared.metrics,
            identity=shared.identity,
            policy=shared.policy,
            admission=shared.admission,
            app_client=shared.app_client,
            outages=shared.outages,
            telemetry=shared.telemetry,
            job_leases=self.leases,
            records=self.records,
            children=self.children,
        )
        self.shortages = Shortages(
            has_object_store=body_store.is_enabled,
            clock=shared.clock,
            result_quota=shared.store.result_quota,
            service=service,
            admission=shared.admission,
        )
        self.results = JobResults(
            self.tracker,
            placer,
            has_object_store=body_store.is_enabled,
            settlement=shared.settlement,
            shortages=self.shortages,
        )
        self.checkpoints = JobCheckpoints(clock=shared.clock, job_data=shared.store.job_data, service=service)
        self.values = JobValues(
            clock=shared.clock,
            publisher=shared.publisher,
            job_store=shared.store.jobs,
            job_data=shared.store.job_data,
            service=service,
            outages=shared.outages,
            tasks=shared.tasks,
            job_leases=self.leases,
            progress=self.progress,
        )
        self.duplicates = JobDuplicates(
            self.tracker,
            metrics=shared.metrics,
            job_store=shared.store.jobs,
            service=service,
            admission=shared.admission,
            idempotency_guard=shared.idempotency_guard,
            result_ttl_ms=shared.result_ttl_ms,
        )
        self.suspension = Suspension(
            self.tracker,
            broker=shared.broker,
            clock=shared.clock,
            metrics=shared.metrics,
            job_store=shared.store.jobs,
            job_data=shared.store.job_data,
            service=service,
        )
        self.dispatcher = DispatcherElection(
            lambda source: _create_dispatcher(shared, source, build_sorting_stack()),
            broker=shared.broker,
            clock=shared.clock,
            leases=shared.store.leases,
            identity=shared.identity,
            policy=shared.policy,
            siblings=shared.siblings,
            inbox=shared.inbox,
        )
        self.limiter = JobLimiter(
            self.tracker,
            self.dispatcher,
            broker=shared.broker,
            clock=shared.clock,
            publisher=shared.publisher,
            limit_store=shared.store.limits,
            service=service,
            policy=shared.policy,
            admission=shared.admission,
            unreadable_data=shared.unreadable_data,
            rng=shared.rng,
            tasks=shared.tasks,
        )
        create_handler = partial(
            WaitingHandler,
            limiter=self.limiter,
            clock=shared.clock,
            job_store=shared.store.jobs,
            result_quota=shared.store.result_quota,
            service=service,
            admission=shared.admission,
            app_client=shared.app_client,
            result_ttl_ms=shared.result_ttl_ms,
            rng=shared.rng,
            tasks=shared.tasks,
            job_leases=self.leases,
        )
        self.waiting_handlers = WaitingHandlers(
            create_handler,
            clock=shared.clock,
            job_store=shared.store.jobs,
            identity=shared.identity,
            admission=shared.admission,
        )

    async def close(self) -> None:
        await self.tracker.close()
        await self.children.close()
        await self.records.close()


def _create_dispatcher(shared: SharedComponents, source: QueueSource, hold: Serve) -> JobDispatcher:
    service = shared.identity.service
    create_queue = partial(
        HeldQueue,
        broker=shared.broker,
        clock=shared.clock,
        job_store=shared.store.jobs,
        service=service,
        settlement=shared.settlement,
        decoder=shared.decoder,
    )
    create_sorter = partial(
        BacklogSorter,
        hold=hold,
        broker=shared.broker,
        clock=shared.clock,
        policy=shared.policy,
        siblings=shared.siblings,
        admission=shared.admission,
        settlement=shared.settlement,
        decoder=shared.decoder,
    )
    return JobDispatcher(
        source,
        create_queue,
        create_sorter,
        clock=shared.clock,
        job_store=shared.store.jobs,
        limit_store=shared.store.limits,
        service=service,
        policy=shared.policy,
        admission=shared.admission,
        unreadable_data=shared.unreadable_data,
    )
