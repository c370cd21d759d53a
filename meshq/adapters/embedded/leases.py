"""The leases of the embedded registry. They decide how readers see each instance, when that changes by itself, and
which instances are given up."""

from collections import deque
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from random import Random

from meshq.core.registry.instances import (
    FORGET_AFTER_MS,
    GUARD_AFTER_RETURN_MS,
    PAUSE_KEPT_MS,
    QUIET_AGAIN,
    SECOND_MS,
    TTL_MS,
    Instance,
    Load,
    Pause,
    State,
    allowance,
    given_up_at,
    holds,
    visible_state,
)
from meshq.core.registry.load_reports import Report, Reported

NEVER = 2**63
"""A time that never comes, in Unix milliseconds."""


@dataclass(slots=True)
class Lease:
    """One registered instance."""

    record: Instance
    """`record.state` is the state that the instance itself reports."""
    ttl_ms: int
    deadline_ms: int
    seen: State
    """The last state that readers saw."""
    gone_ms: int | None = None
    """When the instance was given up."""
    report: Report | None = None
    """The last report."""
    reported_ms: int = 0

    @property
    def pauses(self) -> tuple[Pause | None, Pause | None]:
        return self.record.pause, self.record.commands.pause

    def look(self, now_ms: int) -> bool:
        """Update `seen`. Returns whether it changed."""
        record = self.record
        state = visible_state(
            record.state,
            record.pause,
            record.commands,
            now_ms,
            expired=now_ms >= self.deadline_ms,
            evicted=self.gone_ms is not None,
        )
        changed, self.seen = state is not self.seen, state
        return changed

    def end_pauses(self, now_ms: int) -> bool:
        """Remove the pauses that have ended. Returns whether there were any."""
        own, ordered = (pause if pause is None or pause.holds(now_ms) else None for pause in self.pauses)
        if (own, ordered) == self.pauses:
            return False
        self.record = replace(self.record, pause=own, commands=self.record.commands._replace(pause=ordered))
        return True

    @property
    def lost_ms(self) -> int:
        """The earliest time at which the instance can be given up."""
        return self.deadline_ms + self.ttl_ms

    def given_up_at(self, held: bool, quiet_ms: int) -> int:
        return given_up_at(self.record.last_seen_ms, self.deadline_ms, self.ttl_ms, held=held, quiet_ms=quiet_ms)

    def moments(self, now_ms: int, held: bool, quiet_ms: int) -> Iterator[int]:
        """The times at which this lease may change next. A time in the past means that the instance waits to be given
        up."""
        yield from (pause.until_ms for pause in self.pauses if pause is not None and pause.until_ms is not None)
        if self.gone_ms is not None:
            yield self.gone_ms + FORGET_AFTER_MS
        elif now_ms < self.lost_ms:
            yield self.deadline_ms if now_ms < self.deadline_ms else self.lost_ms
        else:
            yield self.given_up_at(held, quiet_ms)


class Leases:
    """All instances. Call `settle` with the current time before any read."""

    def __init__(self, ttl_ms: int, chance: Random) -> None:
        """`ttl_ms` is the default for instances that set none. If too many instances are due to be given up, `chance`
        picks which go first."""
        self._ttl_ms = ttl_ms
        self._chance = chance
        self._services: dict[str, dict[str, Lease]] = {}
        self._paused: dict[tuple[str, str], tuple[Pause, int]] = {}
        """(service, id) of an instance that is gone -> the operator's pause, and when it is forgotten."""
        self._recent: deque[tuple[int, int]] = deque()
        """(time, count) for each group of instances given up in the last second."""
        self._any_expired = False
        self._held = False
        """Too many leases have expired, so no instance is given up."""
        self._quiet_ms = 0
        """An instance came back, so none is given up before this time."""
        self.due_ms = NEVER
        """Before this time nothing changes by itself."""
        self.holding = False

    def of(self, service: str) -> Mapping[str, Lease]:
        return self._services.get(service, {})

    def get(self, service: str, instance: str) -> Lease | None:
        return self.of(service).get(instance)

    def put(self, record: Instance, now_ms: int) -> None:
        ttl_ms = record.ttl_ms or self._ttl_ms
        lease = Lease(record, ttl_ms, now_ms + ttl_ms, record.state)
        self._services.setdefault(record.service, {})[record.id] = lease
        self.touch(lease, now_ms)

    def renew(self, lease: Lease, load: Load, now_ms: int) -> bool:
        """Returns whether readers see a change: the instance was suspect or down."""
        guard_ms = GUARD_AFTER_RETURN_MS * self._ttl_ms // TTL_MS
        if now_ms >= lease.deadline_ms and now_ms >= self._quiet_ms + (QUIET_AGAIN - 1) * guard_ms:
            self._quiet_ms = now_ms + guard_ms
        lease.record = replace(lease.record, load=load, last_seen_ms=now_ms)
        lease.deadline_ms, lease.gone_ms = now_ms + lease.ttl_ms, None
        changed = lease.look(now_ms)
        self.touch(lease, now_ms)
        return changed

    def reports(self) -> list[Reported]:
        """The last report of each instance that was not given up since."""
        return [
            Reported(lease.record.service, lease.record.id, lease.reported_ms, lease.report)
            for lease in self
            if lease.report is not None
        ]

    def remove(self, record: Instance, now_ms: int) -> None:
        del self._services[record.service][record.id]
        if record.commands.pause is not None:
            self._paused = {key: kept for key, kept in self._paused.items() if now_ms < kept[1]}
            self._paused[record.service, record.id] = record.commands.pause, now_ms + PAUSE_KEPT_MS
        self._resettle()

    def remembered_pause(self, service: str, instance: str, now_ms: int) -> Pause | None:
        """Return and forget the operator's pause of an instance that is gone."""
        pause, until = self._paused.pop((service, instance), (None, 0))
        return pause if now_ms < until else None

    def forget_service(self, service: str) -> None:
        self._services.pop(service, None)
        self._resettle()

    def touch(self, lease: Lease, now_ms: int) -> None:
        """Call this after every change of the lease."""
        lease.look(now_ms)
        self.due_ms = min(self.due_ms, *lease.moments(now_ms, self._held, self._quiet_ms))
        self._resettle()

    def settle(self, now_ms: int) -> set[str]:
        """Apply the changes that are due by `now_ms`. Returns the services that changed for readers."""
        if now_ms < self.due_ms:
            return set()
        changed = self._forget(now_ms)
        self._give_up(now_ms)
        for lease in self:
            ended = lease.end_pauses(now_ms)
            if lease.look(now_ms) or ended:
                changed.add(lease.record.service)
        turn = self._recent[0][0] + SECOND_MS if self._recent else NEVER
        moments = (at for lease in self for at in lease.moments(now_ms, self._held, self._quiet_ms))
        self.due_ms = min((at if at > now_ms else turn for at in moments), default=NEVER)
        return changed

    def __iter__(self) -> Iterator[Lease]:
        return (lease for leases in self._services.values() for lease in leases.values())

    def _resettle(self) -> None:
        """While any lease is expired, each registration or removal may change whether its instance is given up."""
        if self._any_expired:
            self.due_ms = 0

    def _forget(self, now_ms: int) -> set[str]:
        over = [
            lease.record for lease in self if lease.gone_ms is not None and now_ms >= lease.gone_ms + FORGET_AFTER_MS
        ]
        for record in over:
            self.remove(record, now_ms)
        return {record.service for record in over}

    def _give_up(self, now_ms: int) -> None:
        """Give up the instances whose time has come, as far as core/registry/instances.py allows."""
        standing = [lease for lease in self if lease.gone_ms is None]
        expired = [lease for lease in standing if now_ms >= lease.deadline_ms]
        held = holds(len(standing), len(expired))
        due = [lease for lease in expired if now_ms >= lease.given_up_at(held, self._quiet_ms)]
        chosen = self._chance.sample(due, min(self._room(len(standing), now_ms), len(due)))
        for lease in chosen:
            lease.gone_ms, lease.report = now_ms, None
        if chosen:
            self._recent.append((now_ms, len(chosen)))
        left = [lease for lease in expired if lease.gone_ms is None]
        self._any_expired = bool(left)
        self._held = holds(len(standing) - len(chosen), len(left))
        quiet = now_ms < self._quiet_ms and any(now_ms >= lease.lost_ms for lease in left)
        self.holding = self._held or quiet

    def _room(self, leases: int, now_ms: int) -> int:
        """The number of instances that may be given up now."""
        while self._recent and self._recent[0][0] <= now_ms - SECOND_MS:
            self._recent.popleft()
        return max(0, allowance(leases) - sum(count for _, count in self._recent))
