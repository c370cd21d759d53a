"""The subscriptions of this app: desired state, and their queues and consumers on the broker.

A subscription belongs to the service: all instances of all major versions that declare it share its queues, and
core/subscriptions/routing.py decides which of those queues this instance consumes. If an instance deletes a subscription that no
other major version declares, it gets no more events. A subscription that the app made through the API lasts as long as
this sidecar; its queue stays, so the app gets the missed events when it subscribes again."""

import asyncio
import logging
import re
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from math import inf
from typing import Any

from meshq.core import names
from meshq.core.errors import Code, refuse
from meshq.core.interop.amqp_mapping import PathTemplate
from meshq.core.names import EventAddress
from meshq.core.protocol import topology
from meshq.core.protocol.topology import Topology
from meshq.core.registry.instances import ServiceRecord, Snapshot
from meshq.core.subscriptions.model import Declaration, Existing, Mode, Subscription, admission, declarations, reader
from meshq.core.subscriptions.records import Known
from meshq.core.subscriptions.routing import EventRoutes, EventSplit, StoppedVersions, present_versions
from meshq.interfaces import Broker, BrokerState, Clock, Registry, RegistryAway, Store
from meshq.messaging.sender import Pictures
from meshq.tasks import Tasks, happens, in_time
from meshq_sidecar.inbound.consumers import DurableQueues
from meshq_sidecar.inbound.job import Identity, Source
from meshq_sidecar.subscriptions.replay import Copier, replay_of

logger = logging.getLogger(__name__)

MAX_SUBSCRIPTIONS = 200
WITHIN = 10.0
"""Seconds for the broker to declare or to remove a subscription. Slower work goes on in the background."""
POLL_INTERVAL = 5.0
"""Seconds between checks of the queues that are assigned to a major version without instances."""
SNAPSHOT_TIMEOUT = 2.0
"""The most seconds that a change waits for the snapshot to show the latest declarations of other major versions."""


class Conflict(Exception):
    """The subscription is impossible; the message says why and what to do."""


@dataclass
class _Held:
    subscription: Subscription
    declaration: Declaration
    declared: Topology
    queues: list[str]
    """The mesh's queues in which new events arrive."""
    by_app: bool
    split: EventSplit | None
    version_queues: list[str] = field(default_factory=list)
    consumed: set[str] = field(default_factory=set)
    copier: Copier | None = None
    tasks: Tasks = field(default_factory=Tasks)


@dataclass(eq=False)
class Subscriptions:
    """Use `open` with the subscriptions of the settings, then `run` until `close`. `see` must get every new snapshot.

    `chance` returns random numbers from 0 to 1.
    """

    broker: Broker
    registry: Registry
    store: Store
    clock: Clock
    work: DurableQueues
    pictures: Pictures
    identity: Identity
    chance: Callable[[], float]

    def __post_init__(self) -> None:
        self.service, self.major = self.identity.service, self.identity.version.major
        self.topic = names.topic(self.service, self.major)
        self._held: dict[str, _Held] = {}
        self._blocked: dict[str, tuple[Subscription, str]] = {}
        """Subscriptions of the settings that conflict with another major version's, and the error of each."""
        self._stopped = StoppedVersions()
        self._outdated = asyncio.Event()
        self._snapshot_changed = asyncio.Event()
        self._changing = asyncio.Lock()
        """One change at a time, because each takes several requests to the broker."""
        self.broker.on_state(self._on_broker_state)

    def __len__(self) -> int:
        return len(self._held)

    async def open(self, subscribe: Iterable[Subscription], log_events: Iterable[EventAddress]) -> None:
        """Make the subscriptions of the settings. An error shows in the broker's state, or in `error`."""
        async with self._changing:
            await self._start(subscribe, [topology.log(event.topic) for event in log_events])

    async def close(self) -> None:
        """Hand this instance's replays over to other instances. Consuming is stopped elsewhere, by the drain."""
        await asyncio.gather(*map(_stop_copier, self._held.values()))

    def see(self, _: Snapshot) -> None:
        self._outdated.set()
        self._snapshot_changed.set()

    async def run(self) -> None:
        """Follow the route policy and the service's major versions, until cancelled."""
        is_polling = True
        while True:
            await happens(self._outdated, POLL_INTERVAL if is_polling else None)
            self._outdated.clear()
            async with self._changing:
                if self._blocked:
                    await self._start([subscription for subscription, _ in self._blocked.values()])
                await self._route()
            is_polling = await self._detect_stopped_versions()

    @property
    def error(self) -> str:
        """Describes the subscriptions whose mode conflicts with another major version's; "" if there are none."""
        # Versions that start at the same moment do not see each other's declarations. Then the higher one reports it.
        late = (self._mode_conflict(held.declaration, below=self.major) for held in self._held.values())
        return "; ".join(filter(None, [*(error for _, error in self._blocked.values()), *late]))

    def known(self) -> list[Known]:
        return [self._known(held) for held in self._held.values()]

    @property
    def existing(self) -> list[str]:
        """The queues of clients without meshq from which the app gets messages."""
        held = self._held.values()
        return [each.subscription.existing_queue for each in held if each.subscription.existing_queue in each.consumed]

    def all(self) -> list[dict[str, Any]]:
        return [self._shown(self._held[name]) for name in sorted(self._held)]

    def get(self, name: str) -> dict[str, Any] | None:
        held = self._held.get(name)
        return None if held is None else self._shown(held)

    async def put(self, subscription: Subscription) -> tuple[Known | None, dict[str, Any]]:
        """Make the subscription, or replace the one of its name.

        Returns once the broker has everything. If the broker is unavailable, the subscription follows later.

        Returns:
            The previous subscription of this name, if any, and the JSON of the new one.

        Raises:
            Conflict: The subscription conflicts with an existing one or with the broker's state.
            Refused: There are too many subscriptions, or a broker permission is missing.
        """
        async with self._changing:
            before = self._held.get(subscription.name)
            if before is not None and before.subscription == subscription:
                return self._known(before), self._shown(before)
            await self._sync_with_registry()
            self._check(subscription, before)
            held = self._made_of(subscription, by_app=before is None or before.by_app)
            is_declared = await self._declare(held, before)
            if before is not None:
                await self._end(before, held)
            self._blocked.pop(subscription.name, None)
            self._begin(held)
            await self._route()
            await self._sync_with_registry(self._known(held))
            self._outdated.set()
            return None if before is None else self._known(before), self._shown(held, answered=is_declared)

    async def delete(self, name: str) -> Known | None:
        """End the subscription in this instance, and on the broker unless another major version declares it.

        Its queues are removed only if they are empty and no other instance consumes them.

        Returns:
            The removed subscription, or None if there is none.

        Raises:
            Refused: The broker is unavailable.
        """
        async with self._changing:
            held = self._held.get(name)
            if held is None:
                return None
            await self._sync_with_registry()
            if why := self._away():
                raise refuse(Code.UNAVAILABLE, f"the subscription cannot be removed from the broker now: {why}")
            await self._end(held, None)
            return self._known(held)

    def is_declared_by_other_version(self, declaration: Declaration) -> bool:
        """Whether another major version uses the queues of this declaration."""
        queues = declaration.queues(self.service)
        return any(other.queues(self.service) == queues for other in self._of_other_versions(declaration))

    def queues_of(self, declaration: Declaration) -> list[str]:
        """All durable queues that may hold events of this subscription."""
        return declaration.queues(self.service) + declaration.version_queues(self.service, self._record().majors)

    async def finish(self, subscription: Subscription) -> None:
        """Give the app the waiting events of a subscription that no instance has any more, but no new ones."""
        bindings = declarations(subscription, self.service, self.major).bindings
        if await in_time(self.broker.withdraw(Topology(bindings=bindings)), WITHIN):
            for stats in await self.broker.stats(self.queues_of(subscription.declared_by(self.major))):
                self.work.add(self._source(subscription, stats.queue))

    def let_go(self, subscription: Subscription) -> None:
        """Stop the consuming that `finish` began, except for queues that a current subscription uses."""
        for queue in self.queues_of(subscription.declared_by(self.major)):
            if not any(queue in held.consumed for held in self._held.values()):
                self.work.remove(queue)

    # --- making and ending subscriptions ------------------------------------------------------------------------------

    async def _start(self, subscribe: Iterable[Subscription], logs: Iterable[Topology] = ()) -> None:
        held = []
        for subscription in subscribe:
            if not (error := self._blocking_conflict(subscription)):
                self._blocked.pop(subscription.name, None)
                held.append(self._made_of(subscription, by_app=False))
                continue
            if subscription.name not in self._blocked:
                logger.error("%s", error)
            self._blocked[subscription.name] = subscription, error
        wanted = [*logs, *([topology.dead(self.topic)] if held else []), *(each.declared for each in held)]
        # Each is declared by itself, so that each can be withdrawn, and all at once, so that the broker is asked once.
        await in_time(asyncio.gather(*map(self.broker.declare, wanted)), WITHIN)
        for each in held:
            self._begin(each)
        await self._route()

    async def _sync_with_registry(self, *report: Known) -> None:
        """Report these subscriptions, and wait until the snapshot agrees with the registry on other versions' ones.

        Snapshots lag behind the registry. Without this, a DELETE could unbind the queue of another version's new
        subscription, and a PUT could miss a conflict with it.
        """
        if self.pictures.picture.stale:
            return
        with suppress(RegistryAway, TimeoutError):
            async with asyncio.timeout(SNAPSHOT_TIMEOUT):
                records = await self.registry.subscriptions(self.service, report)
                while not self._snapshot_matches({each.declaration for each in records}):
                    self._snapshot_changed.clear()
                    await self._snapshot_changed.wait()

    def _snapshot_matches(self, declared: set[Declaration]) -> bool:
        service = self._record()
        # After a loss of registry data, only snapshots still have the declarations of versions without instances.
        removed = {each for each in set(service.subscriptions) - declared if each.major in present_versions(service)}
        return all(each.major == self.major for each in removed | declared.difference(service.subscriptions))

    def _check(self, subscription: Subscription, before: _Held | None) -> None:
        if before is None and len(self._held) >= MAX_SUBSCRIPTIONS:
            raise refuse(Code.OVERLOADED, f"there are {MAX_SUBSCRIPTIONS} subscriptions already: delete some")
        if before is not None and before.subscription.mode is not subscription.mode:
            raise Conflict(
                f"{subscription.name} is {before.subscription.mode.value}, and its queues cannot be changed to "
                f"{subscription.mode.value}: delete the subscription first, or choose another name"
            )
        if error := self._blocking_conflict(subscription):
            raise Conflict(error)

    def _blocking_conflict(self, subscription: Subscription) -> str:
        own = subscription.declared_by(self.major)
        return "" if own in self._record().subscriptions else self._mode_conflict(own)

    def _mode_conflict(self, own: Declaration, below: float = inf) -> str:
        """Each mode has its own queues, so two modes of one subscription would both get every event."""
        others = (each for each in self._of_other_versions(own) if each.mode is not own.mode and each.major < below)
        if (other := next(others, None)) is None:
            return ""
        return (
            f"subscription {own.name} is {other.mode.value} in {names.topic(self.service, other.major)}, so it cannot be "
            f"{own.mode.value} in {self.topic}: use the same mode or another name, or first run "
            f"`meshq retire {self.service}@{other.major}`"
        )

    def _of_other_versions(self, own: Declaration) -> list[Declaration]:
        service = self._record()
        others = (each for each in service.subscriptions if each.major != own.major and each.major in service.majors)
        return [each for each in others if each.is_same_subscription(own)]

    def _made_of(self, subscription: Subscription, *, by_app: bool) -> _Held:
        instance, declaration = self.identity.instance, subscription.declared_by(self.major)
        declared = declarations(subscription, self.service, self.major, instance)
        queues = [queue.name for queue in declared.queues]
        split = EventSplit(queues[0], self.major, self.chance) if declaration.is_split else None
        return _Held(subscription, declaration, declared, queues, by_app, split)

    async def _declare(self, held: _Held, before: _Held | None) -> bool:
        """Whether the broker answered in time. Raises Conflict, or Refused if a right is missing on the broker; then
        nothing is left of the subscription."""
        if before is not None and before.declared == held.declared:
            return True
        declared = await in_time(self.broker.declare(held.declared), WITHIN)
        if refusal := self._refusal(held) or await self._missing(held):
            await self._withdraw(held)
            raise refuse(Code.DENIED, refusal) if "ACCESS_REFUSED" in refusal else Conflict(refusal)
        return declared

    def _begin(self, held: _Held) -> None:
        subscription = held.subscription
        self._held[subscription.name] = held
        if subscription.mode is Mode.REPLAY:
            replay = replay_of(subscription, held.queues[0], self.major)
            on_progress = partial(self.registry.keep_copied, self.service)
            held.copier = Copier(self.broker, self.store, self.clock, replay, self.identity.instance, on_progress)
            held.tasks.start(held.copier.run(), f"copy the log for {subscription.name}")

    async def _end(self, held: _Held, successor: _Held | None) -> None:
        """The queues and their events stay if `successor` uses them."""
        await _stop_copier(held)
        for queue in held.consumed:
            self.work.remove(queue)
        if successor is not None and successor.declared == held.declared:
            successor.version_queues = held.version_queues
            return
        del self._held[held.subscription.name]
        if held.copier is not None and not self.is_declared_by_other_version(held.declaration):
            await held.copier.forget()
        await self._withdraw(held)

    async def _withdraw(self, held: _Held) -> None:
        parts = [held.declared, *map(topology.subscription, held.version_queues)]
        if self.is_declared_by_other_version(held.declaration):
            for part in parts:
                self.broker.forget(part)
        else:
            await in_time(asyncio.gather(*map(self.broker.withdraw, parts)), WITHIN)

    # --- choosing the queues to consume -------------------------------------------------------------------------------

    def _record(self) -> ServiceRecord:
        """The service in the latest snapshot, which may not list this instance's version yet."""
        service = self.pictures.picture.services.get(self.service) or ServiceRecord(self.service, {})
        return replace(service, majors={self.major: self.identity.version, **service.majors})

    def _routes(self) -> EventRoutes:
        service, own = self._record(), (held.declaration for held in self._held.values())
        service = replace(service, subscriptions=(*service.subscriptions, *own))
        return EventRoutes(service, self.pictures.picture.policy_of(self.service), self._stopped.majors)

    async def _route(self) -> None:
        """Declare the version queues of new major versions, consume the assigned queues, and remove retired ones."""
        if not self._held:
            return
        service = self._record()
        majors = sorted(service.majors) if len(service.majors) > 1 else []
        missing = [
            (held, queue)
            for held in self._held.values()
            for queue in held.declaration.version_queues(self.service, majors)
            if queue not in held.version_queues
        ]
        if missing:
            declared = asyncio.gather(*(self.broker.declare(topology.subscription(queue)) for _, queue in missing))
            if not await in_time(declared, WITHIN):  # no event may be forwarded to a queue that does not exist yet
                self._outdated.set()
                return
            for held, queue in missing:
                held.version_queues.append(queue)
            await self._route()  # the snapshot may have changed meanwhile
            return
        self._stopped.discard_present(service)
        routes, retired = self._routes(), []
        for held in self._held.values():
            kept = held.declaration.version_queues(self.service, service.majors)
            retired += [topology.subscription(queue) for queue in held.version_queues if queue not in kept]
            held.version_queues = [queue for queue in held.version_queues if queue in kept]
            self._consume(held, routes)
        await in_time(asyncio.gather(*map(self.broker.withdraw, retired)), WITHIN)

    def _consume(self, held: _Held, routes: EventRoutes) -> None:
        subscription, first = held.subscription, held.queues[0]
        if held.split is not None:
            held.split.set_weights(routes.consumers(first), self.pictures.picture.policy_of(self.service).sticky)
        wanted = [
            queue
            for queue in held.queues + held.version_queues
            if subscription.mode is Mode.BROADCAST or self.major in routes.consumers(queue)
        ]
        if subscription.existing_queue and first in wanted:
            wanted.append(subscription.existing_queue)
        for queue in held.consumed.difference(wanted):
            self.work.remove(queue)
        for queue in wanted:
            if queue not in held.consumed:
                self.work.add(self._source(subscription, queue, held.split))
        held.consumed = set(wanted)

    def _source(self, subscription: Subscription, queue: str, split: EventSplit | None = None) -> Source:
        path, ordered = subscription.path.encode(), subscription.mode is Mode.ORDERED
        subscriber = reader(subscription, self.identity.instance)
        source = Source(queue, self.topic, path, admission(subscription), ordered, subscriber, split=split)
        source = source._replace(exclusive=subscription.mode is Mode.EXCLUSIVE)
        if isinstance(subscription.events, Existing):
            source = source._replace(
                path=None,
                template=PathTemplate(subscription.path),
                method=subscription.method,
                answers=subscription.answers,
                celery=subscription.celery,
                dead_letters=subscription.dead_letters,
            )
        own_queue = topology.subscription_queue(self.service, subscription.name, subscription.source)
        if queue == subscription.existing_queue:
            return source._replace(own_queue=own_queue)
        if (parsed := topology.parse_subscription_queue(queue)) is not None and parsed.major is not None:
            return source._replace(split=None, forwarded_from=own_queue)
        return source

    async def _detect_stopped_versions(self) -> bool:
        """Return whether a queue is assigned to another version without instances, so that this must be repeated."""
        if not self._held:
            return False
        routes = self._routes()
        absent = {
            queue: majors
            for held in self._held.values()
            for queue in held.queues + held.version_queues
            if (majors := routes.absent_consumers(queue) - self._stopped.majors - {self.major})
        }
        backlog = [stats.queue for stats in await self.broker.stats(list(absent)) if stats.ready] if absent else []
        before = self._stopped.majors
        self._stopped.update(self._record(), {major for q in backlog for major in absent[q]}, self.clock.monotonic())
        for major in self._stopped.majors - before:
            logger.warning(
                "no instance of %s has started for its queued events; other versions take them where the route policy allows",
                names.topic(self.service, major),
            )
            self._outdated.set()
        return bool(absent)

    # --- status -------------------------------------------------------------------------------------------------------

    def _known(self, held: _Held) -> Known:
        return Known(self.major, held.subscription, held.by_app)

    async def _missing(self, held: _Held) -> str:
        """Why the subscription's existing queue cannot be consumed, or ""."""
        queue = held.subscription.existing_queue
        if not queue:
            return ""
        others = (other for name, other in self._held.items() if name != held.subscription.name)
        if any(other.subscription.existing_queue == queue for other in others):
            return f"another subscription of this app takes the messages of the queue {queue!r}"
        if not self.broker.state.consuming or await self.broker.stats([queue]):
            return ""
        return f"there is no queue {queue!r} in the virtual host of MESHQ_BROKER_URL: whoever owns it has to declare it"

    def _refusal(self, held: _Held) -> str:
        """The broker's fault if it names one of the subscription's queues, else ""."""
        state, queues = self.broker.state, filter(None, [*held.queues, held.subscription.existing_queue])
        named = any(re.search(rf"(?<![\w.-]){re.escape(queue)}(?!\.?[\w-])", state.fault) for queue in queues)
        return state.fault if state.consuming and named else ""

    def _shown(self, held: _Held, *, answered: bool = True) -> dict[str, Any]:
        """The JSON of the API. `detail` says why a pending subscription delivers nothing yet."""
        pending = self._away() or self._refusal(held) or ("" if answered else "the broker has not answered yet")
        shown = held.subscription.as_json()
        shown |= {"state": "pending", "detail": pending} if pending else {"state": "active"}
        if held.copier is not None:
            shown["replay"] = held.copier.said
        return shown

    def _away(self) -> str:
        """Why the broker cannot be asked, or ""."""
        state = self.broker.state
        return "" if state.consuming else state.fault or "the connection to the broker is not ready"

    def _on_broker_state(self, _: BrokerState) -> None:
        for held in self._held.values():
            if held.copier is not None:
                held.copier.on_broker_state()


async def _stop_copier(held: _Held) -> None:
    await held.tasks.close()
    if held.copier is not None:
        await held.copier.let_go()
