"""Subscriptions that no instance of this service has any more, because they were renamed or removed from the settings.
Their queues still collect events, and nobody handles them.

Every instance regularly reports its subscriptions to the registry. A subscription that was not reported for a while is
removed from the broker if its queue is empty; otherwise an error is logged until it is removed or used again. Only
ready instances judge the subscriptions of others, so a new version that never becomes ready removes nothing.

An app on the SDK identifies its subscriptions by their events. So events that an earlier release of the app left in a
subscription with another name or mode go to the present release."""

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from meshq.core import names
from meshq.core.known_subscriptions import EVERY_SECONDS, UNWANTED_MS, Known
from meshq.core.subscriptions import Mode, declarations, queues
from meshq.core.topology import Topology
from meshq.ports import Broker, BrokerAway, Clock, Registry, RegistryAway
from meshq.tasks import happens
from meshq_sidecar.subscriptions.subscriptions import Subscriptions

logger = logging.getLogger(__name__)

APP_AGAIN_MS = 600_000
"""An app that subscribes by the API gets this long to subscribe again after a restart, so that it misses no event."""
SAY_EVERY = 600.0
"""Seconds between repeated log lines about a subscription without a reader."""


@dataclass(eq=False)
class Leftovers:
    """The leftovers of this instance's service and major version. `subscriptions` are this instance's; `judges` returns
    whether this instance is ready."""

    broker: Broker
    registry: Registry
    clock: Clock
    subscriptions: Subscriptions
    judges: Callable[[], bool]

    def __post_init__(self) -> None:
        self._topic = self.subscriptions.topic
        self._service, self._major = names.parse_topic(self._topic)
        self._said: dict[str, float] = {}
        self._changed = asyncio.Event()
        self._since = self.clock.monotonic()
        """When the app last made or changed a subscription, by the monotonic clock."""
        self._finishing: dict[str, Known] = {}
        """Leftover subscriptions whose events this instance's app gets."""

    def changed(self) -> None:
        self._since = self.clock.monotonic()
        self._changed.set()

    async def ended(self, known: Known) -> None:
        """The app deleted the subscription. Its waiting events are left over, unless another instance has it."""
        own, _ = self._queues(known)
        with suppress(RegistryAway):
            if not await self.broker.stats(own):
                await self.registry.unsubscribed(self._service, known)

    async def watch(self) -> None:
        while True:
            self._changed.clear()
            try:
                await self.look()
            except RegistryAway as away:
                logger.debug("the subscriptions of the mesh are unknown now: %s", away)
            await happens(self._changed, EVERY_SECONDS)

    async def look(self) -> None:
        """Raises RegistryAway."""
        unwanted = await self._unwanted()
        await self._look_after_finishing({known.field for known in unwanted})
        for known in unwanted if self.judges() else ():
            waiting = await self._waiting(known)
            replaced = known.by_event and self._app_has_all
            if waiting and replaced:
                logger.info("the app gets the %d events that wait in %s of an earlier release", waiting, known.field)
                self._finishing[known.field] = known
                await self.subscriptions.finish(known.subscription)
            elif waiting:
                self._say(known, waiting)
            elif waiting == 0 and (replaced or known.idle_ms >= (APP_AGAIN_MS if known.by_app else 0)):
                await self._take_off(known)

    @property
    def _app_has_all(self) -> bool:
        """Whether the app is on the SDK and has made all its subscriptions, which it makes one after the other."""
        settled = 1000 * (self.clock.monotonic() - self._since) >= UNWANTED_MS
        return settled and any(each.by_event for each in self.subscriptions.known())

    async def _look_after_finishing(self, unwanted: set[str]) -> None:
        """Let go of subscriptions that are empty or that an instance has again. The empty ones are removed like any
        other."""
        for field, known in list(self._finishing.items()):
            own, _ = self._queues(known)
            if field not in unwanted or all(each.ready == 0 for each in await self.broker.stats(own)):
                del self._finishing[field]
                self.subscriptions.let_go(known.subscription)

    async def remove(self, name: str) -> int | None:
        """Remove the leftover subscription of this name if it is empty. Returns the number of events that keep it in
        place, or None if there is no such subscription. Raises RegistryAway."""
        found = [
            (known, await self._waiting(known)) for known in await self._unwanted() if known.subscription.name == name
        ]
        for known, waiting in found:
            if waiting == 0:
                await self._take_off(known)
        return sum(waiting or 0 for _, waiting in found) if found else None

    async def _unwanted(self) -> list[Known]:
        known = await self.registry.subscriptions(self._service, self.subscriptions.known())
        return [each for each in known if each.unwanted and each.major == self._major]

    def _queues(self, known: Known) -> tuple[list[str], set[str]]:
        """The subscription's own queues and those that it shares with a subscription of this instance: a subscription
        that changes its event keeps its queue. The queues of a broadcast ended with their connections."""
        broadcast = known.subscription.mode is Mode.BROADCAST
        its = set() if broadcast else set(queues(known.subscription, self._topic, ""))
        held = {queue for each in self.subscriptions.known() for queue in queues(each.subscription, self._topic, "")}
        return sorted(its - held), its & held

    async def _waiting(self, known: Known) -> int | None:
        """The number of events in the queue. None if the broker does not say, or if somebody consumes it, like a
        sidecar that does not report its subscriptions yet."""
        own, _ = self._queues(known)
        figures = await self.broker.stats(own)
        if not self.broker.state.consuming or any(each.consumers or each.ready is None for each in figures):
            return None
        return sum(each.ready or 0 for each in figures)

    async def _take_off(self, known: Known) -> None:
        """The broker removes a queue with its bindings in one step. So an instance that starts with this subscription
        now finds no queue at all and makes a new one."""
        if not await self.registry.unsubscribed(self._service, known):
            return  # another instance does it
        own, shared = self._queues(known)
        declared = declarations(known.subscription, self._topic, "").bindings
        try:
            for queue in own:
                await self.broker.delete(queue)
            await self.broker.withdraw(
                Topology(bindings=tuple(each for each in declared if each.destination in shared))
            )
        except BrokerAway:
            await self.registry.subscriptions(self._service, [known])
            return
        logger.warning(
            "subscription %s (%s) was removed from the broker: no instance of %s has it any more, and its queue was empty",
            known.subscription.name, known.subscription.events, self._topic,
        )  # fmt: skip

    def _say(self, known: Known, waiting: int) -> None:
        now = self.clock.monotonic()
        if now < self._said.get(known.field, now):
            return
        self._said[known.field] = now + SAY_EVERY
        name = known.subscription.name
        logger.error(
            "subscription %s (%s) has no reader: no instance of %s has it any more, and its queue keeps every event (%d so far). "
            "Subscribe by this name again, or drop them with `meshq subscriptions remove %s %s`",
            name, known.subscription.events, self._topic, waiting, self._service, name,
        )  # fmt: skip
