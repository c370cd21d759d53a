"""Instance leases of the embedded registry: visible states, expiry and eviction.

Each heartbeat renews an instance's lease for one TTL. When the lease expires, a ready instance is shown as suspect. One
TTL later it can be *evicted*, which shows it as down, and after `DOWN_RETENTION_MS` more it is removed.

Missing heartbeats may be the fault of the network or the registry. So evictions are rate-limited, and are postponed
while too many leases have expired (*self-preservation*), and for a *grace period* after an expired lease is renewed.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from random import Random

from meshq.core.registry.instances import (
    DOWN_RETENTION_MS,
    EVICTION_GRACE_MS,
    GRACE_PERIOD_SPACING_FACTOR,
    LEASE_TTL_MS,
    PAUSE_RETENTION_MS,
    SECOND_MS,
    Instance,
    InstanceLoad,
    InstanceState,
    Pause,
    drop_if_expired,
    eviction_limit,
    eviction_time_ms,
    should_self_preserve,
    visible_state,
)
from meshq.core.registry.load_reports import InstanceReport, LoadReport

NEVER_MS = 2**63
"""A timestamp that is never reached, in Unix milliseconds."""


@dataclass(slots=True)
class InstanceLease:
    """One registered instance."""

    record: Instance
    """The instance's registration. `record.state` is the state that the instance itself reports."""
    ttl_ms: int
    expires_at_ms: int
    published_state: InstanceState
    """The state that snapshots currently show."""
    evicted_at_ms: int | None = None
    """The time of the instance's eviction; None if it has not been evicted."""
    report: LoadReport | None = None
    """The latest load report."""
    reported_ms: int = 0

    @property
    def published_record(self) -> Instance:
        if self.record.state is self.published_state:  # the usual case; copying would be half of a snapshot's cost
            return self.record
        return replace(self.record, state=self.published_state)

    @property
    def pauses(self) -> tuple[Pause | None, Pause | None]:
        return self.record.pause, self.record.commands.pause

    def refresh_state(self, now_ms: int) -> bool:
        """Recompute `published_state`. Return whether it changed."""
        record = self.record
        state = visible_state(
            record.state,
            record.pause,
            record.commands,
            now_ms,
            expired=now_ms >= self.expires_at_ms,
            evicted=self.evicted_at_ms is not None,
        )
        changed = state is not self.published_state
        self.published_state = state
        return changed

    def clear_expired_pauses(self, now_ms: int) -> bool:
        """Remove the pauses that have expired. Return whether there were any."""
        own_pause = drop_if_expired(self.record.pause, now_ms)
        operator_pause = drop_if_expired(self.record.commands.pause, now_ms)
        if (own_pause, operator_pause) == self.pauses:
            return False
        self.record = replace(
            self.record, pause=own_pause, commands=self.record.commands._replace(pause=operator_pause)
        )
        return True

    @property
    def earliest_eviction_ms(self) -> int:
        """The earliest time at which the instance can be evicted."""
        return self.expires_at_ms + self.ttl_ms

    def get_eviction_time(self, in_self_preservation: bool, grace_until_ms: int) -> int:
        return eviction_time_ms(
            self.record.last_seen_ms,
            self.expires_at_ms,
            self.ttl_ms,
            self_preservation=in_self_preservation,
            grace_until_ms=grace_until_ms,
        )

    def next_change_times(self, now_ms: int, in_self_preservation: bool, grace_until_ms: int) -> Iterator[int]:
        """Yield the times at which this lease may change next. A time in the past means that eviction is due."""
        yield from (pause.until_ms for pause in self.pauses if pause is not None and pause.until_ms is not None)
        if self.evicted_at_ms is not None:
            yield self.evicted_at_ms + DOWN_RETENTION_MS
        elif now_ms < self.earliest_eviction_ms:
            yield self.expires_at_ms if now_ms < self.expires_at_ms else self.earliest_eviction_ms
        else:
            yield self.get_eviction_time(in_self_preservation, grace_until_ms)


class LeaseTable:
    """The leases of all instances. Call `advance` with the current time before any read.

    Args:
        ttl_ms: The lease TTL for instances that do not set one.
        rng: Selects the instances to evict first when more are due than the rate limit allows.
    """

    def __init__(self, ttl_ms: int, rng: Random) -> None:
        self._ttl_ms = ttl_ms
        self._rng = rng
        self._leases_by_service: dict[str, dict[str, InstanceLease]] = {}
        self._retained_operator_pauses: dict[tuple[str, str], tuple[Pause, int]] = {}
        """Pauses that an operator set on instances that have since been removed.

        Maps (service, instance ID) to (pause, time until which it is retained), so that the pause applies again if the
        instance returns.
        """
        self._recent_evictions = 0
        self._eviction_window_end_ms = 0
        """When `_recent_evictions` is reset: a second after the latest eviction, as in reserve_evictions.lua."""
        self._any_expired = False
        self._in_self_preservation = False
        self._grace_ends_ms: dict[str, int] = {}
        """The end of each service's latest grace period, which starts when one of its expired leases is renewed."""
        self.next_change_ms = NEVER_MS
        """The earliest time at which a lease or pause changes state by itself, for example by expiring."""
        self.are_evictions_postponed = False
        """Whether self-preservation is active, or a grace period is delaying an eviction."""

    @property
    def _grace_until_ms(self) -> int:
        """The time until which the evictions of all services are suspended."""
        return max(self._grace_ends_ms.values(), default=0)

    def for_service(self, service: str) -> Mapping[str, InstanceLease]:
        return self._leases_by_service.get(service, {})

    def get(self, service: str, instance: str) -> InstanceLease | None:
        return self.for_service(service).get(instance)

    def put(self, record: Instance, now_ms: int) -> None:
        ttl_ms = record.ttl_ms or self._ttl_ms
        lease = InstanceLease(record, ttl_ms, now_ms + ttl_ms, record.state)
        self._leases_by_service.setdefault(record.service, {})[record.id] = lease
        self.touch(lease, now_ms)

    def renew(self, lease: InstanceLease, load: InstanceLoad, now_ms: int) -> bool:
        """Renew the lease. Return whether its visible state changed, as it does if the instance was suspect or down."""
        grace_period_ms = EVICTION_GRACE_MS * self._ttl_ms // LEASE_TTL_MS  # scales with the TTL
        service = lease.record.service
        # Grace periods are spaced out, so that a flapping instance cannot block all evictions.
        next_grace_ms = self._grace_ends_ms.get(service, 0) + (GRACE_PERIOD_SPACING_FACTOR - 1) * grace_period_ms
        was_expired = now_ms >= lease.expires_at_ms
        if was_expired and now_ms >= next_grace_ms:
            self._grace_ends_ms[service] = now_ms + grace_period_ms
        lease.record = replace(lease.record, load=load, last_seen_ms=now_ms)
        lease.expires_at_ms = now_ms + lease.ttl_ms
        lease.evicted_at_ms = None
        changed = lease.refresh_state(now_ms)
        self.touch(lease, now_ms)
        return changed

    def reports(self) -> list[InstanceReport]:
        """Return the latest load report of each instance. Eviction discards an instance's report."""
        return [
            InstanceReport(lease.record.service, lease.record.id, lease.reported_ms, lease.report)
            for lease in self
            if lease.report is not None
        ]

    def remove(self, record: Instance, now_ms: int) -> None:
        del self._leases_by_service[record.service][record.id]
        if record.commands.pause is not None:
            self._retained_operator_pauses = {
                key: (pause, expires_at_ms)
                for key, (pause, expires_at_ms) in self._retained_operator_pauses.items()
                if now_ms < expires_at_ms
            }
            self._retained_operator_pauses[record.service, record.id] = (
                record.commands.pause,
                now_ms + PAUSE_RETENTION_MS,
            )
        self._reevaluate_expired_leases_soon()

    def pop_retained_pause(self, service: str, instance: str, now_ms: int) -> Pause | None:
        """Pop the pause that an operator had set on a removed instance. Return None if none is retained."""
        retained = self._retained_operator_pauses.pop((service, instance), None)
        if retained is None:
            return None
        pause, expires_at_ms = retained
        return pause if now_ms < expires_at_ms else None

    def forget_service(self, service: str) -> None:
        self._leases_by_service.pop(service, None)
        self._grace_ends_ms.pop(service, None)
        self._retained_operator_pauses = {
            (name, instance): retained
            for (name, instance), retained in self._retained_operator_pauses.items()
            if name != service
        }
        self._reevaluate_expired_leases_soon()

    def touch(self, lease: InstanceLease, now_ms: int) -> None:
        """Recompute the lease's state and `next_change_ms`. Must be called after every change to a lease."""
        lease.refresh_state(now_ms)
        self.next_change_ms = min(
            self.next_change_ms, *lease.next_change_times(now_ms, self._in_self_preservation, self._grace_until_ms)
        )
        self._reevaluate_expired_leases_soon()

    def advance(self, now_ms: int) -> set[str]:
        """Apply the changes that are due by `now_ms`. Return the services whose visible state changed."""
        if now_ms < self.next_change_ms:
            return set()
        changed_services = self._forget_evicted(now_ms)
        self._evict_expired(now_ms)
        for lease in self:
            pause_expired = lease.clear_expired_pauses(now_ms)
            if lease.refresh_state(now_ms) or pause_expired:
                changed_services.add(lease.record.service)
        # A change time in the past is an eviction that is still due. It waits for the next rate limit window.
        next_eviction_slot_ms = self._eviction_window_end_ms if self._recent_evictions else NEVER_MS
        change_times = (
            at_ms
            for lease in self
            for at_ms in lease.next_change_times(now_ms, self._in_self_preservation, self._grace_until_ms)
        )
        self.next_change_ms = min(
            (at_ms if at_ms > now_ms else next_eviction_slot_ms for at_ms in change_times), default=NEVER_MS
        )
        return changed_services

    def __iter__(self) -> Iterator[InstanceLease]:
        return (lease for leases in self._leases_by_service.values() for lease in leases.values())

    def _reevaluate_expired_leases_soon(self) -> None:
        """Make `advance` re-evaluate expired leases, whose eviction depends on the number of instances."""
        if self._any_expired:
            self.next_change_ms = 0  # due immediately

    def _forget_evicted(self, now_ms: int) -> set[str]:
        forgotten_instances = [
            lease.record
            for lease in self
            if lease.evicted_at_ms is not None and now_ms >= lease.evicted_at_ms + DOWN_RETENTION_MS
        ]
        for record in forgotten_instances:
            self.remove(record, now_ms)
        return {record.service for record in forgotten_instances}

    def _evict_expired(self, now_ms: int) -> None:
        """Evict the instances that are due, within the limits defined in core/registry/instances.py."""
        active_leases = [lease for lease in self if lease.evicted_at_ms is None]
        expired_leases = [lease for lease in active_leases if now_ms >= lease.expires_at_ms]
        in_self_preservation = should_self_preserve(len(active_leases), len(expired_leases))
        due_leases = [
            lease
            for lease in expired_leases
            if now_ms >= lease.get_eviction_time(in_self_preservation, self._grace_until_ms)
        ]
        budget = self._remaining_eviction_budget(len(active_leases), now_ms)
        evicted_leases = self._rng.sample(due_leases, min(budget, len(due_leases)))
        for lease in evicted_leases:
            lease.evicted_at_ms = now_ms
            lease.report = None
        if evicted_leases:
            self._recent_evictions += len(evicted_leases)
            self._eviction_window_end_ms = now_ms + SECOND_MS
        remaining_expired_leases = [lease for lease in expired_leases if lease.evicted_at_ms is None]
        self._any_expired = bool(remaining_expired_leases)
        self._in_self_preservation = should_self_preserve(
            len(active_leases) - len(evicted_leases), len(remaining_expired_leases)
        )
        in_grace_period = now_ms < self._grace_until_ms and any(
            now_ms >= lease.earliest_eviction_ms for lease in remaining_expired_leases
        )
        self.are_evictions_postponed = self._in_self_preservation or in_grace_period

    def _remaining_eviction_budget(self, lease_count: int, now_ms: int) -> int:
        """Return the number of instances that the eviction rate limit allows now."""
        if now_ms >= self._eviction_window_end_ms:
            self._recent_evictions = 0
        return max(0, eviction_limit(lease_count) - self._recent_evictions)
