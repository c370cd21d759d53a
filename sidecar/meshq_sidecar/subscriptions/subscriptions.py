"""The subscriptions of this app: desired state, and their queues and consumers on the broker.

Subscriptions belong to the service. Its instances share one by its name, and if any instance deletes it, it gets no
more events. Its queues belong to the instance's own major version, also if the instance serves others. A subscription
that the app made by the API lasts as long as this sidecar; its queue stays, so the app gets the missed events when it
subscribes again."""

import asyncio
import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from meshq.core import celery, envelopes, topology
from meshq.core.errors import Code, refuse
from meshq.core.known_subscriptions import Known
from meshq.core.message import Request
from meshq.core.names import EventAddress, parse_topic
from meshq.core.plain import PathTemplate
from meshq.core.subscriptions import Existing, Mode, Subscription, admission, declarations, queues, reader
from meshq.core.topology import Topology
from meshq.ports import Broker, BrokerState, Clock, Store
from meshq.tasks import Tasks, in_time
from meshq_sidecar.inbound.consuming import DurableQueues
from meshq_sidecar.inbound.received import Source
from meshq_sidecar.subscriptions.replay import Copier, TellCopied, replay_of

MAX_SUBSCRIPTIONS = 200
WITHIN = 10.0
"""Seconds for the broker to declare or to remove a subscription. Slower work goes on in the background."""


class Conflict(Exception):
    """The subscription is impossible; the message says why and what to do."""


@dataclass
class _Held:
    subscription: Subscription
    declared: Topology
    queues: list[str]
    by_app: bool
    copier: Copier | None = None
    tasks: Tasks = field(default_factory=Tasks)


@dataclass(eq=False)
class Subscriptions:
    """`topic` is that of the service's own major version; `tell_copied` gets the progress of replays. Use `open` with
    the subscriptions of the settings, then `close`."""

    broker: Broker
    store: Store
    clock: Clock
    work: DurableQueues
    topic: str
    instance: str
    tell_copied: TellCopied

    def __post_init__(self) -> None:
        self._major = parse_topic(self.topic)[1]
        self._held: dict[str, _Held] = {}
        self._changing = asyncio.Lock()
        """One change at a time, because each takes several requests to the broker."""
        self.broker.on_state(self._on_broker_state)

    def __len__(self) -> int:
        return len(self._held)

    async def open(self, subscribe: Iterable[Subscription], log_events: Iterable[EventAddress]) -> None:
        """Make the subscriptions of the settings. A fault shows in the broker's state."""
        held = [self._made_of(subscription, by_app=False) for subscription in subscribe]
        wanted = [topology.log(event.topic) for event in log_events]
        if held:
            wanted += [topology.dead(self.topic), *(each.declared for each in held)]
        # Each is declared by itself, so that each can be withdrawn, and all at once, so that the broker is asked once.
        async with self._changing:
            await in_time(asyncio.gather(*map(self.broker.declare, wanted)), WITHIN)
            for each in held:
                self._begin(each)

    async def close(self) -> None:
        """Hand this instance's replays over to other instances. Consuming is stopped elsewhere, by the drain."""
        await asyncio.gather(*(held.tasks.close() for held in self._held.values()))
        await asyncio.gather(*(held.copier.let_go() for held in self._held.values() if held.copier is not None))

    def known(self) -> list[Known]:
        return [Known(self._major, held.subscription, held.by_app) for held in self._held.values()]

    @property
    def existing(self) -> list[str]:
        """The queues of clients without meshq from which the app gets messages."""
        return [held.subscription.existing_queue for held in self._held.values() if held.subscription.existing_queue]

    def all(self) -> list[dict[str, Any]]:
        return [self._shown(self._held[name]) for name in sorted(self._held)]

    def get(self, name: str) -> dict[str, Any] | None:
        held = self._held.get(name)
        return None if held is None else self._shown(held)

    async def put(self, subscription: Subscription) -> tuple[bool, dict[str, Any]]:
        """Make the subscription, or change the one of its name. Returns whether it is new, and its JSON, once the broker
        has everything. If the broker cannot be asked, the subscription follows later. Raises Conflict, Refused."""
        async with self._changing:
            before = self._held.get(subscription.name)
            if before is None:
                return True, await self._create(subscription)
            if before.subscription.mode is not subscription.mode:
                raise Conflict(
                    f"{subscription.name} is {before.subscription.mode.value}, and its queues cannot be changed to "
                    f"{subscription.mode.value}: delete the subscription first, or choose another name"
                )
            if before.subscription != subscription:
                await self._change(before, subscription)
            return False, self._shown(self._held[subscription.name])

    async def delete(self, name: str) -> Known | None:
        """Remove the subscription from the broker. Its queue is removed only if it is empty and no other instance
        consumes it. Returns the removed subscription, or None if there is none. Raises Refused."""
        async with self._changing:
            held = self._held.get(name)
            if held is None:
                return None
            if why := self._away():
                raise refuse(Code.UNAVAILABLE, f"the subscription cannot be removed from the broker now: {why}")
            await self._end(held)
            del self._held[name]
            await in_time(self.broker.withdraw(held.declared), WITHIN)
            return Known(self._major, held.subscription, held.by_app)

    async def finish(self, subscription: Subscription) -> None:
        """Give the app the waiting events of a subscription that no instance has any more, but no new ones."""
        bindings = declarations(subscription, self.topic, self.instance).bindings
        if await in_time(self.broker.withdraw(Topology(bindings=bindings)), WITHIN):
            self._consume(subscription)

    def let_go(self, subscription: Subscription) -> None:
        """Stop the consuming that `finish` began, except for queues that a current subscription uses."""
        for queue in queues(subscription, self.topic, self.instance):
            if not any(queue in held.queues for held in self._held.values()):
                self.work.remove(queue)

    async def _create(self, subscription: Subscription) -> dict[str, Any]:
        if len(self._held) >= MAX_SUBSCRIPTIONS:
            raise refuse(Code.OVERLOADED, f"there are {MAX_SUBSCRIPTIONS} subscriptions already: delete some")
        held = self._made_of(subscription, by_app=True)
        declared = await self._declare(held)
        self._begin(held)
        return self._shown(held, answered=declared)

    async def _change(self, before: _Held, subscription: Subscription) -> None:
        """The queues and their messages stay; the change affects only new events."""
        held = self._made_of(subscription, by_app=before.by_app)
        moved = before.declared != held.declared
        if moved:
            await self._declare(held)
        elif before.queues != held.queues and (refusal := await self._missing(held)):
            raise Conflict(refusal)
        await self._end(before)
        if moved:
            await in_time(self.broker.withdraw(before.declared), WITHIN)  # parts that the new one declares too stay
        self._begin(held)

    def _made_of(self, subscription: Subscription, *, by_app: bool) -> _Held:
        declared = declarations(subscription, self.topic, self.instance)
        consumed = [*queues(subscription, self.topic, self.instance), subscription.existing_queue]
        return _Held(subscription, declared, list(filter(None, consumed)), by_app)

    async def _declare(self, held: _Held) -> bool:
        """Whether the broker answered in time. Raises Conflict, or Refused if a right is missing on the broker; then
        nothing is left of the subscription."""
        declared = await in_time(self.broker.declare(held.declared), WITHIN)
        if refusal := self._refusal(held) or await self._missing(held):
            await in_time(self.broker.withdraw(held.declared), WITHIN)
            raise refuse(Code.DENIED, refusal) if "ACCESS_REFUSED" in refusal else Conflict(refusal)
        return declared

    def _begin(self, held: _Held) -> None:
        subscription = held.subscription
        self._held[subscription.name] = held
        own = self._consume(subscription)
        if subscription.existing_queue:
            self.work.add(own._replace(queue=subscription.existing_queue, own_queue=own.queue))
        if subscription.mode is Mode.REPLAY:
            replay = replay_of(subscription, self.topic)
            held.copier = Copier(self.broker, self.store, self.clock, replay, self.instance, self.tell_copied)
            held.tasks.start(held.copier.run(), f"copy the log for {subscription.name}")

    def _consume(self, subscription: Subscription) -> Source:
        """Consume the queues that are the mesh's own. Returns the first one."""
        accepts = admission(subscription)
        path, ordered = subscription.path.encode(), subscription.mode is Mode.ORDERED
        source = Source("", self.topic, path, accepts, ordered, reader(subscription, self.instance))
        if isinstance(subscription.events, Existing):
            source = source._replace(
                path=None,
                template=PathTemplate(subscription.path),
                method=subscription.method,
                opened=_opener(subscription),
                answers=subscription.answers,
                celery=subscription.celery,
                dead_letters=subscription.dead_letters,
            )
        own = [source._replace(queue=queue) for queue in queues(subscription, self.topic, self.instance)]
        for each in own:
            self.work.add(each)
        return own[0]

    async def _end(self, held: _Held) -> None:
        await held.tasks.close()
        for queue in held.queues:
            self.work.remove(queue)
        if held.copier is not None:
            await held.copier.forget()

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
        state = self.broker.state
        named = any(re.search(rf"(?<![\w.-]){re.escape(queue)}(?!\.?[\w-])", state.fault) for queue in held.queues)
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


def _opener(subscription: Subscription) -> Callable[[Request], Request] | None:
    """The function for `Source.opened`, which unwraps a message."""
    if subscription.celery:
        return celery.opened
    return partial(envelopes.opened, subscription.unwrap) if subscription.unwrap else None
