"""Samples the broker, the registry and the sidecars' reports every few seconds, and decides for each topic.

If a server does not answer, its figures are unknown, never 0. A wake (a message to a topic without replicas) does not
wait for the next sample.

Each replica of the server samples on its own, and agreeing.py aligns their answers. Only the lease holder acts."""

import asyncio
import logging
import secrets
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import TypeVar

from meshq.core import names
from meshq.core.registry.instances import Current, ServiceRecord, Snapshot, State
from meshq.core.registry.load_reports import Reported
from meshq.core.registry.recovery import Continued
from meshq.core.scaling.model import EVERY, ScalingPolicy
from meshq.interfaces import Announced, Clock, QueueStats, Registry, RegistryAway, Store, StoreAway
from meshq.registry_restore import Restoring
from meshq.scaling.decision_table import SignalTable
from meshq.scaling.replication import Agreeing
from meshq.scaling.sample_builder import Observation, Sampling
from meshq.scaling.signals import Signal
from meshq.scaling.workloads import Topic, Wholes, topics, wholes
from meshq.tasks import in_time

logger = logging.getLogger(__name__)
LEASE = 15.0
RENEW_EVERY = 5.0
NAME = "signals"


class Leading:
    """`run` holds the lease whenever possible. `owner` is this replica's name."""

    def __init__(self, store: Store, owner: str) -> None:
        self.now = False
        self.owner = owner
        self._store = store

    async def run(self) -> None:
        """This replica stops leading while the store is unreachable, because another may have taken the lease."""
        while True:
            was = self.now
            try:
                self.now = await self._store.lead(NAME, self.owner, LEASE)
            except StoreAway as error:
                self.now = False
                if was:
                    logger.warning("%s; there is no leader until it answers", error)
            if self.now != was:
                logger.info("%s %s", self.owner, "leads" if self.now else "is no longer the leader")
            await asyncio.sleep(RENEW_EVERY)


ANSWERS_WITHIN = 4.0
"""Seconds that a look waits for each server."""
WAKES_WAIT = 20.0
AGAIN = 1.0
"""Seconds between retries while the registry is unreachable."""

T = TypeVar("T")
ListQueues = Callable[[], Awaitable[Sequence[QueueStats]]]
"""Every queue of the broker with its figures. Raises OSError if no server answers."""


@dataclass(eq=False)
class Sampler:
    """`run` looks and decides until it is cancelled."""

    list_queues: ListQueues
    registry: Registry
    clock: Clock
    every: float = EVERY
    """Seconds between two looks."""
    own_policy: Callable[[Topic], ScalingPolicy | None] = lambda topic: None
    """The fallback for topics without a scaling policy."""
    role: Leading | None = None
    """The leader election; None if there is only one replica."""
    missing: Callable[[], str] = lambda: ""
    """Returns why the broker's answer lacks figures; "" if it seems complete."""
    speaks: bool = True
    """Whether other replicas may follow this one."""
    initially_zero: Collection[str] = ()
    """Topics whose decisions start from zero replicas, however many instances are running."""

    def __post_init__(self) -> None:
        self.pass_seconds: float | None = None
        """The duration of the last look; None before the first."""
        self._registry_available_since: float | None = None
        self._sampling = Sampling()
        self._wholes = Wholes()
        self._sleeping = Sleeping()
        self._table = SignalTable(self._policy, self.initially_zero)
        self._continued = Continued()
        self._restoring = Restoring(self.registry)
        self._agreeing = Agreeing(self.registry, self.clock, secrets.token_hex(4), speaks=self.speaks)
        self._faults: dict[str, str] = {}
        """Question -> why there was no answer."""
        self._callbacks: list[Callable[[str], None]] = []
        self._look_took: Callable[[float], None] = lambda seconds: None

    def of_topic(self, topic: str) -> Signal | None:
        return self._table.signal(topic)

    def of_service(self, service: str) -> list[Signal]:
        return self._table.signals(service)

    def all(self) -> list[Signal]:
        return self._table.signals()

    @property
    def fault(self) -> str:
        if self.pass_seconds is None:
            return "nothing was counted yet: try again in a moment"
        return "; ".join(dict.fromkeys(filter(None, (*self._faults.values(), self.missing()))))

    @property
    def registry_available_for(self) -> float | None:
        since = self._registry_available_since
        return None if since is None else self.clock.monotonic() - since

    @property
    def leading(self) -> bool | None:
        return None if self.role is None else self.role.now

    @property
    def leader(self) -> str:
        return self.role.owner if self.role is not None and self.role.now else ""

    @property
    def picture(self) -> Snapshot:
        return self._continued.picture

    def on_change(self, callback: Callable[[str], None]) -> Callable[[], None]:
        self._callbacks.append(callback)
        return lambda: self._callbacks.remove(callback)

    def on_look(self, callback: Callable[[float], None]) -> None:
        """`callback` receives the duration of each look in seconds. It replaces any earlier callback."""
        self._look_took = callback

    def activate(self, topic: str) -> None:
        """Give the topic at least one replica for its idle time, as a message to it does."""
        self._table.wake(topic, self.clock.monotonic(), self.clock.mesh_ms())

    def _tell(self, topic: str) -> None:
        for callback in tuple(self._callbacks):
            callback(topic)

    async def run(self) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(self._look_for_ever())
            group.create_task(self._follow_wakes())
            group.create_task(self._follow_answers())

    async def _look_for_ever(self) -> None:
        due = self.clock.monotonic()
        while True:
            await self.look()
            due = max(due + self.every, self.clock.monotonic())
            await asyncio.sleep(due - self.clock.monotonic())

    async def look(self) -> None:
        begun = self.clock.monotonic()
        self._agreeing.looks()
        queues, picture, reports, _ = await asyncio.gather(
            self._ask("queues", self.list_queues),
            self._ask("registry", self.registry.snapshot),
            self._ask("reports", self.registry.reports),
            self._hear(),
        )
        if picture is not None:
            self._continued.see(picture, self.clock.monotonic())
        if picture is None or self._registry_available_since is None:
            self._registry_available_since = None if picture is None else self.clock.monotonic()
        self._decide(queues, picture, reports)
        if (word := self._agreeing.followed) is not None:
            self._table.adopt(word.answers)  # at once, so that no client sees this replica's own decision
        else:
            await in_time(self._agreeing.tell(self._table.answers()), ANSWERS_WITHIN)
        self._table.remember()
        self.pass_seconds = self.clock.monotonic() - begun
        self._look_took(self.pass_seconds)
        for signal in self._table.signals():
            self._tell(signal.topic)
        if picture is not None:
            await self._restoring.put_back(self._continued.lost)
            await self._say_who_sleeps()

    def _decide(
        self, queues: Sequence[QueueStats] | None, picture: Snapshot | None, reports: Sequence[Reported] | None
    ) -> None:
        wanted = topics(self.picture)
        seen = Observation(self.clock.monotonic(), queues, picture and self.picture, reports)
        samples = self._sampling.samples(wanted, seen, {each.name: self._table.lead(each.name) for each in wanted})
        whole = wholes(self.picture, wanted)
        samples |= self._wholes.samples(whole, samples)
        self._table.take([*wanted, *(topic for topic, _ in whole)], samples, self.clock.mesh_ms())

    async def _say_who_sleeps(self) -> None:
        now = self.clock.monotonic()
        for name, service in self.picture.services.items():
            wanted = None if service.current is None else self._table.wanted(names.topic(name, service.current.major))
            due = self._sleeping.record_due(service, wanted, now)
            if due is not None:
                with suppress(RegistryAway):  # the next look tries again
                    await self.registry.keep_current(name, due)

    async def _ask(self, what: str, request: Callable[[], Awaitable[T]]) -> T | None:
        try:
            async with asyncio.timeout(ANSWERS_WITHIN):
                found = await request()
        except (OSError, RegistryAway) as error:
            said = str(error) or f"the {what} did not answer within {ANSWERS_WITHIN:g} s"
            if self._faults.get(what) != said:
                logger.warning("%s; unknown figures do not count as 0", said)
            self._faults[what] = said
            return None
        self._faults.pop(what, None)
        return found

    async def _hear(self) -> None:
        with suppress(RegistryAway):
            await in_time(self._agreeing.hear(0), ANSWERS_WITHIN)

    async def _follow_answers(self) -> None:
        while True:
            try:
                heard = await self._agreeing.hear(WAKES_WAIT)
            except RegistryAway:
                await asyncio.sleep(AGAIN)
                continue
            word = self._agreeing.followed
            if heard and word is not None:
                for topic in self._table.adopt(word.answers):
                    self._tell(topic)

    async def _follow_wakes(self) -> None:
        after = ""
        while True:
            try:
                after, woken = await self.registry.announced(Announced.WAKES, after, WAKES_WAIT)
            except RegistryAway:
                await asyncio.sleep(AGAIN)
                continue
            subscribers = partial(self._sampling.subscriptions.topics_to_activate, snapshot=self.picture)
            for topic in (each for name in woken for each in subscribers(name) or [name]):
                woke = self._table.wake(topic, self.clock.monotonic(), self.clock.mesh_ms())
                if woke is not None:
                    logger.info("%s has no replica and a message", topic)
                    self._tell(woke)
                    await self._agreeing.tell(self._table.answers())

    def _policy(self, topic: Topic) -> ScalingPolicy:
        policy = self.picture.policy_of(topic.service)
        if policy.scale is not None:
            return policy.scale.of(topic.major)
        return self.own_policy(topic) or ScalingPolicy()


COMES_WITHIN = 60.0
"""Seconds that a woken major version has to start a replica before another ready version takes its place."""


class Sleeping:
    """Tracks whether a service's current major version was scaled to zero by its signals. Such a version is asleep, not
    retired, and calls wake it (core/registry/current_version.py).
    """

    def __init__(self) -> None:
        self._woken: dict[str, float] = {}
        """Service -> the time since which its current major version has been waiting for a replica."""

    def record_due(self, service: ServiceRecord, wanted: int | None, at: float) -> Current | None:
        """The record to write to the registry; None if the present one is right. `wanted` is the desired replica count
        of the current major version, None if unknown.
        """
        kept = service.current
        if kept is None or wanted is None:
            return None
        there = bool(service.of_major(kept.major))
        if there or not wanted:
            self._woken.pop(service.name, None)
        if not wanted:  # mark it before the last replica goes, if another major version could take its place
            asleep = kept.asleep or not there or len(service.majors) > 1
        elif there:
            asleep = False
        else:
            waits = at - self._woken.setdefault(service.name, at)
            others = any(instance.state is State.READY for instance in service.instances)
            asleep = kept.asleep and not (others and waits >= COMES_WITHIN)
        return None if asleep == kept.asleep else kept._replace(revision=kept.revision + 1, asleep=asleep)
