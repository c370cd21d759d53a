"""Declares a service's held queue, and runs its `JobDispatcher` in whichever sidecar has the lease."""

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress

from meshq.core.names import topic_name
from meshq.core.protocol import topology
from meshq.core.protocol.declarations import subscription_topology
from meshq.core.registry.load_reports import HeldBacklog
from meshq.interfaces import Broker, Clock, LeaseStore, StoreUnavailableError
from meshq.runtime.tasks import run_with_timeout
from meshq_sidecar.inbound.delivery.identity import InstanceIdentity
from meshq_sidecar.inbound.delivery.queue_source import QueueSource
from meshq_sidecar.inbound.jobs.limits.dispatcher import JobDispatcher
from meshq_sidecar.inbound.routing.other_instances import Siblings
from meshq_sidecar.inbound.routing.policy import InboundPolicy

logger = logging.getLogger(__name__)

DISPATCHER_LEASE_SECONDS = 6.0
"""How long the jobs of a dead dispatcher wait for the next."""
LEASE_POLL_SECONDS = 1.5
RESIGN_TIMEOUT_SECONDS = 0.5


class DispatcherElection:
    """Idle until the service has limits, or a held queue that earlier limits have left."""

    def __init__(
        self,
        create_dispatcher: Callable[[QueueSource], JobDispatcher],
        *,
        broker: Broker,
        clock: Clock,
        leases: LeaseStore,
        identity: InstanceIdentity,
        policy: InboundPolicy,
        siblings: Siblings,
        inbox: int,
    ) -> None:
        self._broker = broker
        self._clock = clock
        self._leases = leases
        self._identity = identity
        self._policy = policy
        self._siblings = siblings
        self._inbox = inbox
        self.queue = topology.held_queue(identity.service)
        self._source = QueueSource(self.queue, topic_name(identity.service, identity.version.major))
        self._is_queue_declared = False
        self._declare_lock = asyncio.Lock()
        self._policy_event = asyncio.Event()
        self._create_dispatcher = create_dispatcher
        self._dispatcher: JobDispatcher | None = None

    def measure_backlogs(self) -> dict[str, HeldBacklog]:
        """Return the number and age of the jobs that this sidecar holds and that lack only a slot, by topic."""
        return {} if self._dispatcher is None else self._dispatcher.measure_backlogs()

    def measure_permitted_rates(self) -> dict[str, float]:
        return {} if self._dispatcher is None else self._dispatcher.measure_permitted_rates()

    def on_policy_change(self) -> None:
        self._policy_event.set()

    async def try_declare_queue(self) -> bool:
        """Return whether the held queue exists. A job that is sent to a missing queue would be dead-lettered."""
        async with self._declare_lock:
            if not self._is_queue_declared:
                await self._broker.declare(subscription_topology(self.queue))
                self._is_queue_declared = bool(await self._broker.stats([self.queue]))
        return self._is_queue_declared

    async def run(self, serving: asyncio.Event) -> None:
        """Stand for election until cancelled."""
        await serving.wait()
        while not await self._is_needed():
            await self._policy_event.wait()
            self._policy_event.clear()
        while True:
            with suppress(StoreUnavailableError):
                has_queue = self._has_broker and await self.try_declare_queue()
                if has_queue and self._siblings.is_candidate() and await self._acquire_lease(DISPATCHER_LEASE_SECONDS):
                    await self._serve_term()
            await asyncio.sleep(LEASE_POLL_SECONDS)

    async def _is_needed(self) -> bool:
        while not self._policy.limits:
            had_broker = self._has_broker
            exists = bool(await self._broker.stats([self.queue]))
            if had_broker and self._has_broker:
                return exists
            await asyncio.sleep(LEASE_POLL_SECONDS)
        return True

    @property
    def _has_broker(self) -> bool:
        return self._broker.state.can_consume

    async def _acquire_lease(self, seconds: float) -> bool:
        owner = f"{self._identity.instance}/{self._inbox}"
        return await self._leases.acquire_lease(f"dispatch:{self.queue}", owner, seconds)

    async def _serve_term(self) -> None:
        logger.info("dispatching the jobs that wait for their limits")
        dispatcher = self._create_dispatcher(self._source)
        self._dispatcher = dispatcher
        try:
            async with asyncio.TaskGroup() as group:
                tasks = [
                    group.create_task(dispatcher.wake_jobs(), name="wake held jobs"),
                    group.create_task(dispatcher.sweep_jobs(), name="sweep held jobs"),
                    group.create_task(dispatcher.sorter.run(), name="sort the work queues"),
                ]
                await self._keep_lease()
                for task in tasks:
                    task.cancel()
        except Exception:
            logger.exception("the dispatcher has failed; returning its jobs to the held queue")
        finally:
            self._dispatcher = None
            await dispatcher.close()
            with suppress(StoreUnavailableError):
                await run_with_timeout(self._acquire_lease(seconds=0.001), RESIGN_TIMEOUT_SECONDS)

    async def _keep_lease(self) -> None:
        """Return once the lease or the broker is lost. A sidecar that cannot reach Redis must not keep the jobs."""
        clock = self._clock
        renewed_at = clock.monotonic()
        while self._has_broker and clock.monotonic() < renewed_at + DISPATCHER_LEASE_SECONDS:
            await asyncio.sleep(LEASE_POLL_SECONDS)
            with suppress(StoreUnavailableError):
                if not await self._acquire_lease(DISPATCHER_LEASE_SECONDS):
                    return
                renewed_at = clock.monotonic()
