"""Chooses the AMQP priority of each job that a sidecar, the scheduler or a replay publishes."""

from meshq.core.jobs.levels import RecentJobs, Tenant, get_lowest_level
from meshq.interfaces import Broker, Clock, PrioritySupport


class TenantLevels:
    """Counts a publisher's jobs by tenant (see `meshq.core.jobs.levels`)."""

    def __init__(self, broker: Broker, clock: Clock) -> None:
        self._broker = broker
        self._clock = clock
        self._recent_jobs = RecentJobs()

    def count_recent_jobs(self, tenant: Tenant) -> list[int]:
        return self._recent_jobs.count(tenant, self._clock.monotonic())

    def assign(self, tenant: Tenant | None, priority: int | None = None) -> int | None:
        """Count a job, and return its level. Before 4.3, RabbitMQ would treat most levels as high."""
        if tenant is not None:
            level = self._recent_jobs.add(tenant, self._clock.monotonic())
            if self._broker.priority_support is PrioritySupport.STRICT:
                return level
        return get_lowest_level(priority)
