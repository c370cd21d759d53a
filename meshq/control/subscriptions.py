"""Subscriptions in the control API.

The registry remembers the subscriptions of all services, and the broker has their queues. A subscription that no instance
uses any more still collects events.
"""

from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from meshq.control.errors import InTheWay, NotThere
from meshq.control.registry_cache import CurrentPicture, asking
from meshq.core import names
from meshq.core.protocol.topology import (
    PARTITIONS,
    is_broadcast,
    parse_subscription_queue,
    partition_queue,
    subscription_of,
)
from meshq.core.registry.instances import Snapshot, State
from meshq.core.subscriptions.records import Known
from meshq.core.subscriptions.routing import consumers_of
from meshq.interfaces import Broker, QueueStats

ACTIVE, WAITING, ABANDONED = "active", "waiting", "abandoned"
"""Active: the subscription has a consumer. Waiting: the instances that have it consume nothing now. Abandoned: the
service runs, but no instance has the subscription."""


class SubscriptionState(NamedTuple):
    """One subscription of a service.

    `records` has one entry for each major version that declares it. It is empty if the registry has lost them.
    `shares` has the fraction of the events that each major version gets.
    """

    service: str
    name: str
    records: Sequence[Known]
    shares: Mapping[int, float]
    queues: Sequence[QueueStats]
    state: str

    @property
    def ready(self) -> int | None:
        counts = [each.ready for each in self.queues if each.ready is not None]
        return sum(counts) if len(counts) == len(self.queues) > 0 else None

    @property
    def consumers(self) -> int | None:
        return _consumers(self.queues)

    @property
    def is_used(self) -> bool:
        """Whether an instance consumes the subscription, or still reports it."""
        return self.state == ACTIVE or (self.state == WAITING and not all(each.unwanted for each in self.records))


@dataclass(frozen=True, slots=True)
class SubscriptionList:
    """`listed` returns every queue of the broker, or None if the broker does not list them."""

    pictures: CurrentPicture
    broker: Callable[[], Broker]
    listed: Callable[[], Awaitable[Sequence[QueueStats] | None]]

    async def rows(self, service: str | None) -> list[dict[str, Any]]:
        """The JSON of `meshq subscriptions`, sorted by event. A `service` of None means all services."""
        found = [_row(each) for each in await self._find(service)]
        return sorted(found, key=lambda row: (row["event"] is None, row["event"] or "", row["service"], row["name"]))

    async def look(self, service: str, name: str) -> dict[str, Any]:
        """A dry run of `remove`. `dropped` is None if the broker does not report it. Raises NotThere, InTheWay."""
        figures = {queue.queue: queue.ready for each in await self._unused(service, name) for queue in each.queues}
        known = [ready for ready in figures.values() if ready is not None]
        dropped = sum(known) if len(known) == len(figures) else None
        return {"service": service, "name": name, "queues": sorted(figures), "dropped": dropped}

    async def remove(self, service: str, name: str) -> dict[str, Any]:
        """Removes the subscriptions of this name that no instance uses. Raises NotThere, InTheWay."""
        free = await self._unused(service, name)
        gone = sorted({queue.queue for each in free for queue in each.queues})
        broker = self.broker()
        dropped = sum([await broker.delete(queue) or 0 for queue in gone])
        if consumed := await broker.stats(gone):
            raise InTheWay(f"{consumed[0].queue} has a consumer again: try again when it has none")
        for known in (known for each in free for known in each.records):
            await self.pictures.registry.unsubscribed(service, known)
        return {"service": service, "name": name, "queues": gone, "dropped": dropped}

    async def _unused(self, service: str, name: str) -> list[SubscriptionState]:
        there = await self._find(service)
        found = [each for each in there if each.name == name]
        if not found:
            others = ", ".join(sorted({each.name for each in there})) or "none"
            raise NotThere(f"{service} has no subscription {name!r}; it has: {others}")
        free = [each for each in found if not each.is_used]
        if not free:
            raise InTheWay(
                f"instances of {service} have {name}: remove it from their settings (MESHQ_SUBSCRIBE), or have the app delete it "
                f"(DELETE /v1/subscriptions/{name} at its sidecar)"
            )
        return free

    async def _find(self, service: str | None) -> list[SubscriptionState]:
        picture = await self.pictures.now()
        listed = {each.queue: each for each in await self.listed() or () if subscription_of(each.queue) is not None}
        services = (
            sorted({*picture.services, *(_key(queue).service for queue in listed)}) if service is None else [service]
        )
        with asking():
            records = dict(zip(services, await self.pictures.registry.subscriptions_of(services), strict=True))
        declared: defaultdict[_Key, list[Known]] = defaultdict(list)
        there = {queue for queue in [*listed, *subscription_queues(picture)] if _key(queue).service in records}
        for owner, of_service in records.items():
            for known in sorted(of_service, key=lambda each: each.major):
                queues = known.declaration.queues(owner)
                declared[_key(queues[0]) if queues else _Key(owner, known.subscription.name)].append(known)
                there.update(queues)
        # The listing is a few seconds old, so a queue without consumers is checked again.
        sure = {queue for queue in there & listed.keys() if listed[queue].consumers or is_broadcast(queue)}
        exact = await self.broker().stats(sorted(there - sure))
        stats: defaultdict[_Key, list[QueueStats]] = defaultdict(list)
        for each in [*(listed[queue] for queue in sure), *exact]:
            stats[_key(each.queue)].append(each)
        return [_describe(key, declared[key], stats[key], picture) for key in sorted({*declared, *stats})]


def subscription_queues(picture: Snapshot) -> list[str]:
    """The durable queues of the snapshot's subscriptions, for a broker that does not list its queues."""
    queues: list[str] = []
    for name, service in picture.services.items():
        for each in service.subscriptions:
            queues += each.queues(name) + each.version_queues(name, service.majors if len(service.majors) > 1 else ())
    return list(dict.fromkeys(queues))


class _Key(NamedTuple):
    """Groups the queues of one subscription. `base` is "" for a broadcast."""

    service: str
    name: str
    base: str = ""
    is_partitioned: bool = False


def _key(queue: str) -> _Key:
    if (parsed := parse_subscription_queue(queue)) is not None:
        return _Key(parsed.service, parsed.name, parsed.base, parsed.partition is not None)
    return _Key(*subscription_of(queue) or ("", ""))


def _describe(key: _Key, records: Sequence[Known], stats: Sequence[QueueStats], picture: Snapshot) -> SubscriptionState:
    shares = _shares(key, picture) if key.base else dict.fromkeys((each.major for each in records), 1.0)
    state = _state(key.service, shares, records, _consumers(stats), picture)
    return SubscriptionState(key.service, key.name, records, shares, stats, state)


def _shares(key: _Key, picture: Snapshot) -> dict[int, float]:
    queues = [partition_queue(key.base, p) for p in range(PARTITIONS)] if key.is_partitioned else [key.base]
    weights = Counter[int]()
    for queue in queues:
        weights.update(consumers_of(queue, picture))
    return {major: weight / weights.total() for major, weight in sorted(weights.items())}


def _state(
    owner: str, majors: Collection[int], records: Sequence[Known], consumers: int | None, picture: Snapshot
) -> str:
    if consumers:
        return ACTIVE
    service = picture.services.get(owner)
    if consumers is None or service is None:  # unknown is not the same as none
        return WAITING
    states = {each.state for each in service.instances if each.version.major in majors} - {State.DOWN}
    # An instance that is not ready consumes nothing, but may have the subscription.
    if states == {State.READY} or (State.READY in states and all(each.unwanted for each in records)):
        return ABANDONED
    return WAITING


def _consumers(figures: Sequence[QueueStats]) -> int | None:
    """An instance consumes every queue of an ordered subscription, but only its own queue of a broadcast."""
    counts = [each.consumers for each in figures if each.consumers is not None]
    if not counts or len(counts) < len(figures):
        return None
    return sum(counts) if all(is_broadcast(each.queue) for each in figures) else max(counts)


def _row(found: SubscriptionState) -> dict[str, Any]:
    majors = sorted({*found.shares, *(each.major for each in found.records)})
    main = max(majors, key=lambda major: (found.shares.get(major, 0.0), major), default=None)
    about = next((each.subscription for each in found.records if each.major == main), None)
    return {
        "service": found.service,
        "topic": None if main is None else names.topic(found.service, main),
        "versions": [{"major": major, "share": round(found.shares.get(major, 0.0), 4)} for major in majors],
        "name": found.name,
        "event": None if about is None else str(about.events),
        "mode": None if about is None else about.mode.value,
        "path": None if about is None else about.path,
        "ready": found.ready,
        "consumers": found.consumers,
        "state": found.state,
    }
