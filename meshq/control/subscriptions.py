"""Subscriptions in the control API.

The registry remembers the subscriptions of all services, and the broker has their queues. A subscription that no instance
uses any more still collects events.
"""

from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from meshq.control.errors import InTheWay, NotThere
from meshq.control.pictures import CurrentPicture, asking
from meshq.core import names
from meshq.core.http import READS, HttpRequest, HttpResponse, as_json, method_not_allowed, no_such_path
from meshq.core.instances import Snapshot, State
from meshq.core.known_subscriptions import Known
from meshq.core.subscriptions import Mode, queues
from meshq.core.topology import is_broadcast, subscription_of
from meshq.ports import Broker, QueueStats

ACTIVE, WAITING, ABANDONED = "active", "waiting", "abandoned"
"""Active: the subscription has a consumer. Waiting: the instances that have it consume nothing now. Abandoned: the
service runs, but no instance has the subscription."""


class SubscriptionState(NamedTuple):
    """One subscription of one topic. `known` is None if the registry does not know it, because an older version of
    meshq made it."""

    topic: str
    name: str
    known: Known | None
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
        return self.state == ACTIVE or (self.state == WAITING and self.known is not None and not self.known.unwanted)


@dataclass(frozen=True, slots=True)
class SubscriptionList:
    """`listed` returns every queue of the broker, or None if the broker does not list them."""

    pictures: CurrentPicture
    broker: Callable[[], Broker]
    listed: Callable[[], Awaitable[Sequence[QueueStats] | None]]

    async def rows(self, service: str | None) -> list[dict[str, Any]]:
        """The JSON of `meshq subscriptions`, sorted by event. A `service` of None means all services."""
        found = [_row(each) for each in await self._find(service)]
        return sorted(found, key=lambda row: (row["event"] is None, row["event"] or "", row["topic"], row["name"]))

    async def look(self, service: str, name: str) -> dict[str, Any]:
        """A dry run of `remove`. `dropped` is None if the broker does not report it. Raises NotThere, InTheWay."""
        figures = {queue.queue: queue.ready for each in await self._unused(service, name) for queue in each.queues}
        known = [ready for ready in figures.values() if ready is not None]
        dropped = sum(known) if len(known) == len(figures) else None
        return {"service": service, "name": name, "queues": sorted(figures), "dropped": dropped}

    async def remove(self, service: str, name: str) -> dict[str, Any]:
        """Removes the subscription from every major version that does not use it. Raises NotThere, InTheWay."""
        free = await self._unused(service, name)
        gone = sorted({queue.queue for each in free for queue in each.queues})
        broker = self.broker()
        dropped = sum([await broker.delete(queue) or 0 for queue in gone])
        if consumed := await broker.stats(gone):
            raise InTheWay(f"{consumed[0].queue} has a consumer again: try again when it has none")
        for each in free:
            if each.known is not None:
                await self.pictures.registry.unsubscribed(service, each.known)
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
                f"instances of {found[0].topic} have {name}: remove it from their settings (MESHQ_SUBSCRIBE), or have the app delete it "
                f"(DELETE /v1/subscriptions/{name} at its sidecar)"
            )
        return free

    async def queues(self, services: Iterable[str]) -> list[str]:
        """The queues of the registry's subscriptions, without broadcasts, for a broker that does not list its
        queues."""
        return [queue for topic, known in await self._known(services) for queue in _queues(topic, known)]

    async def _known(self, services: Iterable[str]) -> list[tuple[str, Known]]:
        of = list(services)
        with asking():
            found = await self.pictures.registry.subscriptions_of(of)
        return [
            (names.topic(service, each.major), each) for service, known in zip(of, found, strict=True) for each in known
        ]

    async def _find(self, service: str | None) -> list[SubscriptionState]:
        picture = await self.pictures.now()
        listed = {each.queue: each for each in await self.listed() or () if subscription_of(each.queue) is not None}
        services = {*picture.services, *map(_service, listed)} if service is None else {service}
        known = await self._known(sorted(services))
        there = {queue for queue in listed if _service(queue) in services}
        there.update(queue for topic, each in known for queue in _queues(topic, each))
        # The listing is a few seconds old, so a queue without consumers is checked again.
        sure = {queue for queue in there & listed.keys() if listed[queue].consumers or is_broadcast(queue)}
        exact = await self.broker().stats(sorted(there - sure))
        by_name: defaultdict[tuple[str, str], list[QueueStats]] = defaultdict(list)
        for figures in [*(listed[queue] for queue in sure), *exact]:
            if of := subscription_of(figures.queue):
                by_name[of].append(figures)
        remembered = {(topic, each.subscription.name) for topic, each in known}
        every: list[tuple[str, str, Known | None]] = [(topic, each.subscription.name, each) for topic, each in known]
        every += [(topic, name, None) for topic, name in by_name if (topic, name) not in remembered]
        found = []
        for topic, name, each in every:
            own = by_name[topic, name]
            found.append(SubscriptionState(topic, name, each, own, _state(topic, each, _consumers(own), picture)))
        return found


def _queues(topic: str, known: Known) -> list[str]:
    return [] if known.subscription.mode is Mode.BROADCAST else queues(known.subscription, topic, "")


def _service(queue: str) -> str:
    of = subscription_of(queue)
    return "" if of is None else names.parse_topic(of[0])[0]


def _state(topic: str, known: Known | None, consumers: int | None, picture: Snapshot) -> str:
    if consumers:
        return ACTIVE
    if consumers is None:  # unknown is not the same as none
        return WAITING
    owner, major = names.parse_topic(topic)
    service = picture.services.get(owner)
    states = {each.state for each in service.of_major(major)} - {State.DOWN} if service is not None else set()
    # An instance that is not ready consumes nothing, but may have the subscription.
    if states == {State.READY} or (State.READY in states and (known is None or known.unwanted)):
        return ABANDONED
    return WAITING


def _consumers(figures: Sequence[QueueStats]) -> int | None:
    """An instance consumes every queue of an ordered subscription, but only its own queue of a broadcast."""
    counts = [each.consumers for each in figures if each.consumers is not None]
    if not counts or len(counts) < len(figures):
        return None
    return sum(counts) if all(is_broadcast(each.queue) for each in figures) else max(counts)


def _row(found: SubscriptionState) -> dict[str, Any]:
    about = None if found.known is None else found.known.subscription
    return {
        "service": names.parse_topic(found.topic)[0],
        "topic": found.topic,
        "name": found.name,
        "event": None if about is None else str(about.events),
        "mode": None if about is None else about.mode.value,
        "path": None if about is None else about.path,
        "ready": found.ready,
        "consumers": found.consumers,
        "state": found.state,
    }


async def answer(subscriptions: SubscriptionList, request: HttpRequest, below: str) -> HttpResponse:
    """`below` is the path after `/v1/subscriptions/`."""
    service, slash, name = below.partition("/")
    if not (service and slash and name) or "/" in name:
        return no_such_path("here are /v1/subscriptions and /v1/subscriptions/<service>/<name>")
    if request.method in READS:
        return as_json(await subscriptions.look(service, name))
    if request.method != b"DELETE":
        return method_not_allowed(
            b"GET, HEAD, DELETE", "send GET to see what removing it would drop, DELETE to remove it"
        )
    return as_json(await subscriptions.remove(service, name))
