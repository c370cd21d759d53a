"""Aggregates the sidecars' reports (core/registry/load_reports.py) for operators: who calls which topic how often, how each version
handles its messages, and why its instances are not ready.

Rates cover about the last half minute. An unknown rate is None, never 0.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from meshq.core import names
from meshq.core.registry.instances import ServiceRecord, Snapshot
from meshq.core.registry.load_reports import Calls, Reported, Work
from meshq.core.registry.views import UNREADY

HALF_MS = 15_000
MOST_FAULTS = 3
"""The most faults, and the most failures, shown for one version. Its instances usually share the same one."""


class _Kept(NamedTuple):
    """Three reports of one instance. `middle` replaces `first` once it is HALF_MS old."""

    first: Reported
    middle: Reported
    last: Reported

    @property
    def seconds(self) -> float:
        return (self.last.at_ms - self.first.at_ms) / 1000

    def per_second(self, before: object, now: object, *counters: str) -> list[float | None]:
        """The rate of each counter; None if there is only one report, or the process restarted in between."""
        grown = [getattr(now, counter) - getattr(before, counter) for counter in counters]
        known = self.seconds > 0 and min(grown) >= 0
        return [each / self.seconds if known else None for each in grown]


class Flow(NamedTuple):
    """Waited calls of one service to one topic."""

    rate: float | None = None
    """Calls a second."""
    late_rate: float | None = None
    """Calls a second that got no answer in time."""
    open: int = 0
    """Calls that wait for their answer now."""


class Throughput(NamedTuple):
    """How the apps of one version handled the messages of one topic."""

    rate: float | None = None
    """Messages a second."""
    failed_rate: float | None = None
    """Messages a second that were retried, died, could not be answered, or got a status of 500 or above."""
    busy: float | None = None
    """Seconds of work per second, summed over all instances."""
    failures: frozenset[str] = frozenset()
    """The last failure of each instance that had failures recently (reports.Work)."""

    @property
    def seconds(self) -> float | None:
        """The mean time per message."""
        return self.busy / self.rate if self.busy is not None and self.rate else None


class Rates:
    def __init__(self) -> None:
        self._kept: dict[tuple[str, str], _Kept] = {}

    def see(self, reports: Iterable[Reported]) -> None:
        before, self._kept = self._kept, {}
        for each in reports:
            known = before.get((each.service, each.instance))
            self._kept[each.service, each.instance] = _Kept(each, each, each) if known is None else _with(known, each)

    def flows(self) -> Mapping[tuple[str, str], Flow]:
        """By caller and topic."""
        found: dict[tuple[str, str], Flow] = {}
        for kept in self._kept.values():
            for topic, now in kept.last.report.calls.items():
                before = kept.first.report.calls.get(topic, Calls())
                sent, late = kept.per_second(before, now, "sent", "expired")
                so_far = found.get((kept.last.service, topic), Flow())
                found[kept.last.service, topic] = Flow(
                    _sum(so_far.rate, sent), _sum(so_far.late_rate, late), so_far.open + now.open
                )
        return found

    def throughputs(self, picture: Snapshot) -> Mapping[tuple[str, str], Throughput]:
        """By topic and version of the instances."""
        found: dict[tuple[str, str], Throughput] = {}
        for instance in (each for service in picture.services.values() for each in service.instances):
            kept = self._kept.get((instance.service, instance.id))
            if kept is None:
                continue
            # An instance reports a topic only after its first message of that topic.
            served = {names.topic(instance.service, major): Work() for major in instance.majors}
            version = str(instance.version)
            for name, now in {**served, **kept.last.report.work}.items():
                before = kept.first.report.work.get(name, Work())
                done, failed, errors, busy = kept.per_second(before, now, "handled", "failed", "errors", "busy")
                failed = _sum(failed, errors)
                so_far = found.get((name, version), Throughput())
                failures = {now.last_failure} if failed and now.last_failure else set()
                found[name, version] = Throughput(
                    _sum(so_far.rate, done),
                    _sum(so_far.failed_rate, failed),
                    _sum(so_far.busy, busy),
                    so_far.failures | failures,
                )
        return found

    def faults(self, service: ServiceRecord) -> Mapping[str, list[str]]:
        """Version -> why its instances are not ready."""
        found: defaultdict[str, set[str]] = defaultdict(set)
        for instance in service.instances:
            kept = self._kept.get((instance.service, instance.id)) if instance.state in UNREADY else None
            if kept is not None and kept.last.report.unready is not None:
                found[str(instance.version)].add(kept.last.report.unready.line)
        return {version: sorted(faults)[:MOST_FAULTS] for version, faults in found.items()}


def _with(known: _Kept, latest: Reported) -> _Kept:
    if latest.at_ms == known.last.at_ms:
        return known
    if latest.at_ms - known.middle.at_ms >= HALF_MS:
        return _Kept(known.middle, latest, latest)
    return known._replace(last=latest)


def _sum(one: float | None, other: float | None) -> float | None:
    return other if one is None else one if other is None else one + other
