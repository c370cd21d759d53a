"""Retires a major version if nothing uses it any more; otherwise the answer (a 409) names its users.

An instance or a message may come between the check and the change. The registry decides about instances and the broker
about messages, so a version that is used again stays.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from meshq.control.errors import Unreachable, not_ready
from meshq.control.registry_cache import CurrentPicture
from meshq.core import names
from meshq.core.errors import Code, refuse
from meshq.core.protocol import topology
from meshq.core.protocol.topology import Queue, Topology, parse_subscription_queue, read_name, subscription_of
from meshq.core.registry.instances import ServiceRecord, Snapshot, State
from meshq.core.registry.route_policy import Policy
from meshq.core.registry.views import timestamp
from meshq.core.units import counted
from meshq.interfaces import Broker, Clock, QueueStats

OWN = ("call", "work", "key", "event", "dead")
"""Kinds of queues that belong to one version of a service."""


class Obstacle(NamedTuple):
    kind: str
    """One of instances, callers, messages, deadLetters, subscriptions, policy."""
    name: str
    """The user of the version: an instance, a caller, a queue, a subscription, a key of the policy."""
    detail: str
    forcible: bool = False
    """Whether --force may ignore it: nothing would be lost, but a user may be surprised."""


def queues_of(topic: str, listed: Sequence[QueueStats]) -> list[QueueStats]:
    own = [each for each in listed if (name := read_name(each.queue)) and name.topic == topic and name.kind in OWN]
    return sorted(own, key=lambda each: each.queue)


def subscription_queues_of(major: int, service: ServiceRecord, listed: Sequence[QueueStats]) -> list[QueueStats]:
    """The queues of the subscriptions that no other major version of the service declares, or could still consume."""
    is_last = service.majors.keys() <= {major}
    own, others = set[str](), set[str]()
    for each in service.subscriptions:
        is_other = each.major != major and each.major in service.majors
        (others if is_other else own).update(each.queues(service.name))
    named = ((each, parse_subscription_queue(each.queue)) for each in sorted(listed, key=lambda each: each.queue))
    return [
        each
        for each, parsed in named
        if parsed is not None
        and parsed.service == service.name
        and (is_last or (each.queue if parsed.major is None else parsed.base) in own - others)
    ]


def forwarding_queues_of(major: int, service: ServiceRecord, listed: Sequence[QueueStats]) -> list[QueueStats]:
    """The version queues that nobody consumes once `major` is retired: its own, or all if one version remains."""
    named = ((each, parse_subscription_queue(each.queue)) for each in listed)
    majors = {major, *service.majors} if len(service.majors.keys() - {major}) <= 1 else {major}
    return [each for each, parsed in named if parsed and parsed.service == service.name and parsed.major in majors]


def of_forwarded(listed: Sequence[QueueStats], exact: Sequence[QueueStats]) -> Iterator[Obstacle]:
    """The consumers of a version queue are no obstacle: they remove the queue when its version is gone."""
    ready = {each.queue: each.ready for each in exact}
    for each in listed:
        if (waiting := ready.get(each.queue, 0)) is None:
            yield Obstacle("messages", each.queue, f"the number of messages in {each.queue} is unknown just now")
        elif waiting := waiting + (each.in_flight or 0):
            yield Obstacle("messages", each.queue, f"{counted(waiting, 'event')} in {each.queue}")


def of_instances(major: int, service: ServiceRecord | None) -> Iterator[Obstacle]:
    for instance in service.of_major(major) if service is not None else ():
        if instance.state is not State.DOWN:
            yield Obstacle(
                "instances", instance.id, f"instance {instance.id} ({instance.version}) is {instance.state.value}"
            )


def of_callers(major: int, callers: Mapping[tuple[int, str], int], since_ms: int) -> Iterator[Obstacle]:
    for (called, caller), last_ms in sorted(callers.items()):
        if called == major and last_ms > since_ms:
            yield Obstacle("callers", caller, f"{caller} called it at {timestamp(last_ms)}", forcible=True)


def of_policy(major: int, policy: Policy | None) -> Iterator[Obstacle]:
    """A weight of 0 and a deprecation are steps towards retirement, so they are not obstacles."""
    if policy is None:
        return
    if policy.current == major:
        yield Obstacle("policy", "current", "the route policy makes it the current version", forcible=True)
    if weight := policy.weights.get(major):
        yield Obstacle("policy", "weights", f"the route policy gives it weight {weight}", forcible=True)
    if policy.mirror is not None and policy.mirror.to == major:
        yield Obstacle("policy", "mirror", "the route policy mirrors calls to it", forcible=True)
    if major in policy.fallback:
        yield Obstacle("policy", "fallback", "the route policy falls back to it", forcible=True)


def of_queues(listed: Sequence[QueueStats], exact: Sequence[QueueStats]) -> Iterator[Obstacle]:
    """`listed` is a few seconds old; `exact` is current, but does not count messages in flight."""
    now = {each.queue: each for each in exact}
    subscriptions: dict[str, list[int]] = {}
    for each in listed:
        name = read_name(each.queue)
        if name is None:
            continue
        found = now.get(each.queue, QueueStats(each.queue))
        ready, consumers = found.ready, found.consumers
        if ready is None or consumers is None:  # unknown is not the same as none
            yield Obstacle("messages", each.queue, f"the number of messages in {each.queue} is unknown just now")
            continue
        # A reader that holds a message of a quorum queue counts as one of its consumers.
        waiting = ready + ((each.in_flight or 0) if consumers else 0)
        if (of := subscription_of(each.queue)) is not None:
            subscriptions.setdefault(of[1], []).append(waiting + consumers)
        if waiting and name.kind == "dead":
            yield Obstacle("deadLetters", each.queue, f"{counted(waiting, 'dead letter')} in {each.queue}")
        elif waiting:
            yield Obstacle("messages", each.queue, f"{counted(waiting, 'message')} in {each.queue}")
        elif consumers:
            yield Obstacle("instances", each.queue, f"{counted(consumers, 'consumer')} of {each.queue}")
    for subscription, used in subscriptions.items():
        detail = f"subscription {subscription} exists: unsubscribe, or its events are kept for no reader"
        yield Obstacle("subscriptions", subscription, detail, forcible=not any(used))


def waiting_in_delay(listed: Sequence[QueueStats]) -> str:
    """A warning if any messages are delayed, else "". The delay queues do not reveal where their messages return to."""
    kinds = ((each, read_name(each.queue)) for each in listed)
    waiting = sum(each.ready or 0 for each, name in kinds if name is not None and name.kind == "delay")
    if not waiting:
        return ""
    return (
        f"{counted(waiting, 'message')} {'waits' if waiting == 1 else 'wait'} for a retry or a delay somewhere in the mesh; "
        "should one be of this version, it ends in meshq.lost (`meshq dead list lost`)"
    )


QUIET_MS = 3_600_000
"""Milliseconds. A caller that called within this time may call again."""
LOOKS, AGAIN_SECONDS = 10, 0.5
"""How many times, and how many seconds apart, the broker is asked whether deleted queues are gone: the management API
may list them a little longer."""

LEFT = "was not deleted: it got a message, it has a consumer, or this user may not delete it. Try again"
UNKNOWN = "may still exist: the broker did not answer. Try again"


class ServiceMajor(NamedTuple):
    service: str
    major: int

    @property
    def topic(self) -> str:
        return names.topic(self.service, self.major)


@dataclass(frozen=True, slots=True)
class Retirement:
    version: ServiceMajor
    retired: bool
    reasons: list[Obstacle]
    """The obstacles; after a forced retirement, those that were ignored."""
    queues: list[str]
    """The queues that are deleted with the version."""
    warning: str = ""


@dataclass(frozen=True, slots=True)
class Retiring:
    """`listed` returns every queue of the broker, or None if the broker does not list them."""

    pictures: CurrentPicture
    broker: Callable[[], Broker]
    listed: Callable[[], Awaitable[Sequence[QueueStats] | None]]
    clock: Clock

    async def look(self, version: ServiceMajor, quiet_ms: int) -> Retirement:
        picture = await self.pictures.now()
        if picture.stale:
            raise Unreachable("the registry does not answer, so the users of the version are unknown: try again")
        listed = await self.every_queue()
        service = picture.services.get(version.service)
        figures = queues_of(version.topic, listed)
        if not figures and (service is None or version.major not in service.majors):
            raise _unknown(version, service)
        record = service or ServiceRecord(version.service, {})
        figures += subscription_queues_of(version.major, record, listed)
        forwarding = [each for each in forwarding_queues_of(version.major, record, listed) if each not in figures]
        exact = await self._connected().stats([each.queue for each in figures + forwarding])
        callers = await self.pictures.registry.callers(version.service)
        since = _now_ms(picture, self.clock) - quiet_ms
        reasons = [
            *of_instances(version.major, service),
            *of_callers(version.major, callers, since),
            *of_queues(figures, exact),
            *of_forwarded(forwarding, exact),
            *of_policy(version.major, picture.policies.get(version.service)),
        ]
        queues = [each.queue for each in figures] + _results_queue(version, service, listed)
        queues += [each.queue for each in forwarding if each.queue.endswith(f".v{version.major}")]
        return Retirement(version, False, reasons, queues, waiting_in_delay(listed))

    async def retire(self, version: ServiceMajor, quiet_ms: int = QUIET_MS, *, force: bool = False) -> Retirement:
        """`force` ignores reasons that are `forcible`."""
        found = await self.look(version, quiet_ms)
        if any(not (force and reason.forcible) for reason in found.reasons):
            return found
        free = await self.pictures.registry.retire(version.service, version.major)
        if not free:
            late = Obstacle("instances", version.topic, "an instance has registered meanwhile")
            return Retirement(version, False, [*found.reasons, late], found.queues)
        left = [Obstacle("messages", name, why) for name, why in (await self.delete(found.queues)).items()]
        for known in await self.pictures.registry.subscriptions(version.service):
            if known.major == version.major and not left:
                await self.pictures.registry.unsubscribed(version.service, known)
        return Retirement(version, not left, [*found.reasons, *left], found.queues, found.warning)

    async def every_queue(self) -> Sequence[QueueStats]:
        found = await self.listed()
        if found is None:
            raise Unreachable(
                "the queues are unknown, because the broker's management API does not answer: set MESHQ_MANAGEMENT_URL"
            )
        return found

    async def delete(self, queues: list[str]) -> dict[str, str]:
        """Deletes the queues that are empty and unused. Returns LEFT or UNKNOWN for each queue that stays."""
        await self._connected().withdraw(Topology(queues=tuple(Queue(name, ()) for name in queues)))
        own = [name for name in queues if not _may_stay(name)]
        for _ in range(LOOKS - 1):
            if UNKNOWN not in (left := await self._left(own)).values():
                return left
            await asyncio.sleep(AGAIN_SECONDS)
        return await self._left(own)

    async def _left(self, queues: list[str]) -> dict[str, str]:
        """The broker has no figures for a missing queue, nor for one that does not answer in time; the listing, if
        there is one, tells the two apart."""
        listed = await self.listed()
        there = {each.queue for each in await self._connected().stats(queues) if each.ready is not None}
        maybe = set(queues) if listed is None else there | {each.queue for each in listed}
        return {name: LEFT if name in there else UNKNOWN for name in queues if name in maybe}

    def _connected(self) -> Broker:
        broker = self.broker()
        if not broker.state.consuming:
            raise not_ready(broker.state)
        return broker


def _may_stay(queue: str) -> bool:
    """Whether instances of other versions may still consume the queue."""
    parsed = parse_subscription_queue(queue)
    return queue.endswith(".results") if parsed is None else parsed.major is not None


def _now_ms(picture: Snapshot, clock: Clock) -> int:
    """Now by the registry's clock, which also dates the callers: a ready instance was last seen only seconds ago. This
    machine's clock may be wrong."""
    seen = [i.last_seen_ms for s in picture.services.values() for i in s.instances if i.state is State.READY]
    return max(seen, default=clock.mesh_ms())


def _results_queue(version: ServiceMajor, service: ServiceRecord | None, listed: Sequence[QueueStats]) -> list[str]:
    """The queue for the service's results, if this is its last version."""
    if service is not None and (
        set(service.majors) - {version.major} or any(each.state is not State.DOWN for each in service.instances)
    ):
        return []
    name = topology.results_queue(version.service)
    return [name] if any(each.queue == name for each in listed) else []


def _unknown(version: ServiceMajor, service: ServiceRecord | None) -> Exception:
    if service is None:
        return refuse(Code.UNKNOWN_SERVICE, f"{version.service!r} was never registered and has no queue")
    there = ", ".join(f"v{major}" for major in sorted(service.majors)) or "no version"
    return refuse(Code.NO_SUCH_VERSION, f"{version.service} has no v{version.major}; it has {there}")
