"""Subscriptions that no instance of this service has any more, because they were renamed or removed from the settings.
Their queues still collect events, and nobody handles them.

Every instance regularly reports its subscriptions to the registry. A subscription that was not reported for a while is
removed from the broker if its queue is empty; otherwise an error is logged until it is removed or used again. Only
ready instances judge the subscriptions of others, so a new version that never becomes ready removes nothing. Each
major version removes only its own declarations, and the queues stay while another major version declares them.

An app on the SDK identifies its subscriptions by their events. So events that an earlier release of the app left in a
subscription with another name or mode go to the present release."""

import asyncio
import logging
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass

from meshq.core.protocol.topology import Topology
from meshq.core.subscriptions.model import declarations
from meshq.core.subscriptions.records import EVERY_SECONDS, UNWANTED_MS, Known
from meshq.interfaces import Broker, BrokerAway, Clock, Registry, RegistryAway
from meshq.tasks import happens
from meshq_sidecar.subscriptions.manager import Subscriptions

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
        self._service, self._major = self.subscriptions.service, self.subscriptions.major
        self._said: dict[str, float] = {}
        self._changed = asyncio.Event()
        self._since = self.clock.monotonic()
        """When the app last made or changed a subscription, by the monotonic clock."""
        self._finishing: dict[str, tuple[Known, float]] = {}
        """Leftover subscriptions whose events this instance's app gets, and since when (monotonic seconds)."""

    def changed(self) -> None:
        self._since = self.clock.monotonic()
        self._changed.set()

    async def ended(self, known: Known, *, replaced: bool = False) -> None:
        """The app deleted the subscription, or `replaced` it with one of the same name for other events.

        Its waiting events are left over, unless another instance has it. After a replacement the app still gets them.
        """
        own, _ = self._queues(known)
        if not await self.broker.stats(own):
            with suppress(RegistryAway):
                await self.registry.unsubscribed(self._service, known)
        elif replaced:
            await self._finish(known)

    async def _finish(self, known: Known) -> None:
        if known.field not in self._finishing:
            self._finishing[known.field] = known, self.clock.monotonic()
            await self.subscriptions.finish(known.subscription)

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
        records = await self._report()
        await self._look_after_finishing({known.field: known for known in records})
        for known in (each for each in records if each.unwanted) if self.judges() else ():
            waiting = await self._waiting(known)
            replaced = known.by_event and self._app_has_all
            if waiting and replaced:
                logger.info("the app gets the %d events that wait in %s of an earlier release", waiting, known.field)
                await self._finish(known)
            elif waiting:
                self._say(known, waiting)
            elif waiting == 0 and (replaced or not self._may_return(known)):
                await self._take_off(known)

    def _may_return(self, known: Known) -> bool:
        """Whether the app may still subscribe again, and would miss events if the subscription were removed now."""
        is_kept = self.subscriptions.is_declared_by_other_version(known.declaration)
        return known.by_app and known.idle_ms < APP_AGAIN_MS and not is_kept

    @property
    def _app_has_all(self) -> bool:
        """Whether the app is on the SDK and has made all its subscriptions, which it makes one after the other."""
        settled = 1000 * (self.clock.monotonic() - self._since) >= UNWANTED_MS
        return settled and any(each.by_event for each in self.subscriptions.known())

    async def _look_after_finishing(self, records: Mapping[str, Known]) -> None:
        """Let go of subscriptions that are empty or that an instance has again. The empty ones are removed like any
        other."""
        for field, (known, since) in list(self._finishing.items()):
            own, _ = self._queues(known)
            record = records.get(field)
            if (
                record is None
                or record.idle_ms < 1000 * (self.clock.monotonic() - since - EVERY_SECONDS / 2)
                or (record.unwanted and all(each.ready == 0 for each in await self.broker.stats(own)))
            ):
                del self._finishing[field]
                self.subscriptions.let_go(known.subscription)

    async def remove(self, name: str) -> int | None:
        """Remove the leftover subscription of this name if it is empty. Returns the number of events that keep it in
        place, or None if there is no such subscription. Raises RegistryAway."""
        orphans = [known for known in await self._report() if known.unwanted and known.subscription.name == name]
        found = [(known, await self._waiting(known)) for known in orphans]
        for known, waiting in found:
            if waiting == 0:
                await self._take_off(known)
        return sum(waiting or 0 for _, waiting in found) if found else None

    async def _report(self) -> list[Known]:
        """Report this instance's subscriptions, and return all records of its major version."""
        known = await self.registry.subscriptions(self._service, self.subscriptions.known())
        return [each for each in known if each.major == self._major]

    def _queues(self, known: Known) -> tuple[list[str], set[str]]:
        """The queues that only this record uses, and those that it shares with a subscription of this instance, which
        happens when the mode changes between `shared` and `replay`."""
        subscriptions = self.subscriptions
        if subscriptions.is_declared_by_other_version(known.declaration):
            return [], set()
        its = set(subscriptions.queues_of(known.declaration))
        held = {queue for each in subscriptions.known() for queue in subscriptions.queues_of(each.declaration)}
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
        if self.subscriptions.is_declared_by_other_version(known.declaration):
            return
        declared = declarations(known.subscription, self._service, self._major).bindings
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
