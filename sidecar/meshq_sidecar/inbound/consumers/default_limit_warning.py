"""Detects that jobs or events wait only because the app has not declared its concurrency.

The log and the load report share this verdict, so `meshq dev`, the dashboard and `meshq check` agree.
"""

import asyncio
import logging
import math

from meshq.core.diagnostics.findings import CONCURRENCY_ANNOTATION, CONCURRENCY_VARIABLE, suggest_concurrency
from meshq.core.jobs.allowances import find_allowances
from meshq.core.traffic.admission import AdmissionReason
from meshq.interfaces import Broker, Clock
from meshq.runtime.tasks import BackgroundTasks
from meshq_sidecar.inbound.admission.controller import Admission
from meshq_sidecar.inbound.consumers.manager import DurableConsumers
from meshq_sidecar.inbound.delivery.message import Slot
from meshq_sidecar.inbound.jobs.limits.election import DispatcherElection
from meshq_sidecar.inbound.routing.policy import InboundPolicy

logger = logging.getLogger(__name__)

CHECK_INTERVAL_SECONDS = 2.5
"""Two checks in a row must find waiting work. A shorter burst is no surprise, and the limit may still be rising."""
REPEAT_SECONDS = 3600.0


class DefaultLimitWarning:
    """Watches the backlog while the app is at the default limit, and logs a warning at most once an hour."""

    def __init__(
        self,
        consumers: DurableConsumers,
        dispatcher: DispatcherElection,
        *,
        is_in_kubernetes: bool,
        broker: Broker,
        clock: Clock,
        policy: InboundPolicy,
        admission: Admission,
        tasks: BackgroundTasks,
    ) -> None:
        self._broker = broker
        self._clock = clock
        self._policy = policy
        self._tasks = tasks
        self._admission = admission
        self._consumers = consumers
        self._dispatcher = dispatcher
        self._setting = CONCURRENCY_ANNOTATION if is_in_kubernetes else CONCURRENCY_VARIABLE
        self._is_watching = False
        self._next_log_at = -math.inf
        self.is_active = False
        """Whether the default limit is delaying work now."""
        admission.on_change(self._on_admission_change)

    def _on_admission_change(self) -> None:
        if not self._is_watching and self._admission.is_at_default_limit:
            self._is_watching = True
            self._tasks.start(self._watch(), "check the default limit")

    async def _watch(self) -> None:
        try:
            if not await self._check_after_interval():
                return
            while await self._check_after_interval():
                self.is_active = True
                self._log()
        finally:
            self.is_active = False
            self._is_watching = False

    async def _check_after_interval(self) -> bool:
        """Return whether work waits for the default limit: in this sidecar, in the held queue or in a shared queue."""
        await asyncio.sleep(CHECK_INTERVAL_SECONDS)
        if self._admission.status.reason is not AdmissionReason.DEFAULT_LIMIT:
            return False
        if self._dispatcher.measure_backlogs():
            return True
        if any(self._has_used_up_route_limit(slot) for slot in self._admission.job_line.list_running()):
            return False
        if self._admission.job_line.has_waiting_messages:
            return True
        return any(stats.ready for stats in await self._broker.stats(self._consumers.list_shared_queues()))

    def _has_used_up_route_limit(self, slot: Slot) -> bool:
        """Return whether a rate or concurrency limit would hold back another job like this running one.

        A queued job meets those limits only once it has a slot, so the running jobs must stand for it.
        """
        policy = self._policy
        request = slot.message.request
        allowances = (
            find_allowances(policy.limits, request.target, request.durable_options.labels) if request.is_job else []
        )
        running_ms = 1000 * (self._clock.monotonic() - slot.started_at)
        service_slots = self._admission.get_limits().jobs * len(policy.list_ready_instances())
        return any(
            each.interval_ms > running_ms if each.is_rate else each.concurrency <= service_slots for each in allowances
        )

    def _log(self) -> None:
        now = self._clock.monotonic()
        if now < self._next_log_at:
            return
        self._next_log_at = now + REPEAT_SECONDS
        logger.warning(
            "jobs or events are waiting, because the app has not declared its concurrency and gets only %d at a time. %s",
            self._admission.get_limits().jobs,
            suggest_concurrency(self._setting),
        )
