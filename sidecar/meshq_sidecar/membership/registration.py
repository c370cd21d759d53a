"""The registration of this instance: made, renewed, and updated at once after each change.

The sidecar is the authority on its instance. If the registry does not know the instance, the sidecar registers it again
with its state, its own pause, and the operators' commands. Nothing else waits for this, and one request to the registry
runs at a time.

The address of the instance is this machine's own address on the way to the registry, because a pod may have several
networks. The kernel tells the address when a UDP socket is connected to the registry, which sends nothing."""

import asyncio
import ipaddress
import logging
import random
import socket
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from meshq.core.hosts import hosts_of
from meshq.core.names import parse_topic
from meshq.core.registry.current_version import record_due, record_of_call
from meshq.core.registry.instances import EMPTY, RENEW_EVERY, Commands, Current, Instance, Load, Pause, Snapshot, State
from meshq.core.registry.load_reports import Report
from meshq.interfaces import Clock, Fenced, Registry
from meshq.messaging.sender import Usage
from meshq.tasks import happens
from meshq_sidecar.membership.pause import HeldPause
from meshq_sidecar.membership.throttle import Bucket, fault_of

logger = logging.getLogger(__name__)

AWAY_FIRST, AWAY_MOST = 0.5, 4.0
"""Seconds until an absent registry is told again: doubled each time, and spread by 50 % either way. The longest is
below the time between renewals, so that every instance is back within two renewals."""
REGISTER_A_SECOND, REGISTER_AT_ONCE = 1.0, 2
"""Limits how often this instance registers if the registry keeps forgetting it."""


class OwnCurrent:
    """The registry's record of this service's current major version, which its instances update (core/registry/current_version.py).

    Callers do not wait for the record. One instance writes a change at once; the others write it with their next
    renewal if it is still wrong. `soon` is called when this instance should `tell` at once."""

    def __init__(self, registry: Registry, service: str, instance: str, soon: Callable[[], None]) -> None:
        self._registry = registry
        self._service = service
        self._instance = instance
        self._soon = soon
        self._picture = EMPTY
        self._called: int | None = None
        """The major version that got the first call without a version; None if there was none, or if it is recorded."""
        self._settled = False

    def see(self, picture: Snapshot) -> None:
        self._picture = picture
        service = picture.services.get(self._service)
        if service is None:
            return
        policy = picture.policy_of(self._service)
        self._settled = bool(policy.weights) or record_of_call(service, policy.current, 0) is None
        if self._settled:
            self._called = None
        if service.first_ready() == self._instance and self._due() is not None:
            self._soon()

    def called(self, topic: str) -> None:
        """A call without a version came to this major version."""
        if not self._settled and self._called is None:
            self._called = parse_topic(topic)[1]
            self._soon()

    async def tell(self) -> None:
        """Raises RegistryAway."""
        due = self._due()
        if due is not None:
            await self._registry.keep_current(self._service, due)

    def _due(self) -> Current | None:
        service = self._picture.services.get(self._service)
        if service is None or self._picture.stale:
            return None
        chosen = self._picture.policy_of(self._service).current
        due = record_due(service, chosen)
        if due is None and self._called is not None:
            due = record_of_call(service, chosen, self._called)
        return due


@dataclass(eq=False)
class Registration:
    """`load` and `report` are called for every renewal; `usage` records the topics that this service sends to;
    `current.tell` runs after each renewal; `fenced_off` is called when another process has taken this id."""

    registry: Registry
    clock: Clock
    instance: Instance
    """The desired record in the registry, without the pause, which is sent as its remaining time."""
    load: Callable[[], Load]
    report: Callable[[], Report]
    usage: Usage
    current: OwnCurrent
    fenced_off: Callable[[], None]

    def __post_init__(self) -> None:
        self.fault = "no connection to the registry yet"
        """Why this instance is not registered; "" when it is."""
        self.fenced = False
        self.generation: int | None = None
        """None while it is not registered."""
        self.was_registered = False
        self.state_since = self.clock.monotonic()
        """When `instance.state` changed, in seconds of the monotonic clock."""
        self._pause: HeldPause | None = None
        first = self.instance
        self._told: tuple[State, HeldPause | None, Mapping[str, str]] = (first.state, None, first.metadata)
        self._serving = first.majors
        self._changed = asyncio.Event()
        self._one_at_a_time = asyncio.Lock()
        self._leaving = False
        self._keeping: asyncio.Task[None] | None = None
        self._registrations = Bucket(REGISTER_A_SECOND, REGISTER_AT_ONCE)

    def found_at(self, address: str, endpoints: Mapping[str, str]) -> None:
        """Set the address, before the first registration."""
        self.instance = replace(self.instance, address=address, endpoints=endpoints)

    def serve(self, majors: tuple[int, ...]) -> None:
        self._want(replace(self.instance, majors=majors))

    def set_state(self, state: State) -> None:
        if state is not self.instance.state:
            self.state_since = self.clock.monotonic()
            self._want(replace(self.instance, state=state))

    def describe(self, metadata: Mapping[str, str]) -> None:
        self._want(replace(self.instance, metadata=metadata))

    def set_pause(self, held: HeldPause | None) -> None:
        if held != self._pause:
            self._pause = held
            self._changed.set()

    def ordered(self, commands: Commands) -> None:
        """Remember an operator's latest commands, to restore them if the registry loses them."""
        self.instance = replace(self.instance, commands=commands)

    def _want(self, wanted: Instance) -> None:
        if wanted != self.instance:
            self.instance = wanted
            self._changed.set()

    async def keep(self) -> None:
        """Register, renew and tell changes, until cancelled, fenced or gone."""
        self._keeping = asyncio.current_task()
        wait = AWAY_FIRST
        while not self._leaving:
            self._changed.clear()
            try:
                async with self._one_at_a_time:
                    await self._tell()
                self._say("")
                wait = AWAY_FIRST
            except Fenced:
                self.fault = (
                    f"another process registered as {self.instance.id} later, so this one takes no more messages: "
                    "give each process its own MESHQ_INSTANCE, or none"
                )
                logger.error("%s", self.fault)
                self.fenced = True
                self.fenced_off()
                return
            except Exception as error:  # noqa: BLE001 - no error may stop the renewals
                self._say(fault_of(error, self.fault))
                await asyncio.sleep(wait * random.uniform(0.5, 1.5))
                wait = min(2 * wait, AWAY_MOST)
                continue
            await happens(self._changed, RENEW_EVERY * random.uniform(0.9, 1.1))

    def tell_soon(self) -> None:
        self._changed.set()

    async def leave(self) -> None:
        """Wait for a request that is under way, then deregister if the registry answers. The instance does not register
        again, even if this call is cancelled."""
        self._leaving = True
        try:
            async with self._one_at_a_time:
                await self._deregister()
        finally:
            if self._keeping is not None:
                self._keeping.cancel()

    async def _deregister(self) -> None:
        if self.generation is None or self.fenced:
            return
        try:
            await self.registry.deregister(self.instance.service, self.instance.id, self.generation)
        except Exception as error:  # noqa: BLE001 - the process ends anyway, and its lease runs out
            logger.info("not deregistered: %s", error)

    async def _tell(self) -> None:
        generation = self.generation
        if generation is None or self._serving != self.instance.majors:
            await asyncio.sleep(self._registrations.take(self.clock.monotonic()))
            if self._leaving:  # `leave` may have been called during the sleep
                return
            generation = await self._register()
        await self._tell_changes(generation)
        wanted = self.instance
        renewal = await self.registry.renew(wanted.service, wanted.id, generation, self.load(), self.report())
        if renewal is None:  # the registry lost its data or gave this instance up, so register at once
            self.generation = None
            self._changed.set()
            return
        self.clock.learn(renewal.now_ms)
        now = self.clock.monotonic()
        topics = self.usage.due(now)
        if topics:
            await self.registry.called(self.instance.service, topics)
            self.usage.tell(topics, now)
        await self.current.tell()

    async def _register(self) -> int:
        wanted, pause = self.instance, self._pause
        # The registry's clock decides when the pause ends, so `_tell_changes` tells the time it has left.
        known = replace(wanted, load=self.load(), pause=None if pause is None else Pause(pause.reason))
        generation = self.generation = await self.registry.register(known)
        self._serving = wanted.majors
        self.was_registered = True
        endless = None if pause is None else HeldPause(pause.reason, None)
        self._told = (wanted.state, endless, wanted.metadata)
        return generation

    async def _tell_changes(self, generation: int) -> None:
        registry, wanted = self.registry, self.instance
        pause, (state, told_pause, metadata) = self._pause, self._told
        if state is not wanted.state:
            await registry.set_state(wanted.service, wanted.id, generation, wanted.state)
        if told_pause != pause:
            if pause is None:
                await registry.resume(wanted.service, wanted.id, generation)
            else:
                left_ms = None if pause.ends is None else max(1, round((pause.ends - self.clock.monotonic()) * 1000))
                await registry.pause(wanted.service, wanted.id, pause.reason, left_ms, generation)
        if metadata != wanted.metadata:
            await registry.describe(wanted.service, wanted.id, generation, wanted.metadata)
        self._told = (wanted.state, pause, wanted.metadata)

    def _say(self, fault: str) -> None:
        if fault and fault != self.fault:
            logger.warning("not registered: %s" if self.generation is None else "not renewed: %s", fault)
        self.fault = fault


RESOLVE_SECONDS = 1.0
ANYWHERE = ("192.0.2.1", "2001:db8::1")
"""Addresses for documentation (RFC 5737, RFC 3849). Nobody has them, but the default route leads there."""
_DISCARD = 9


async def own_address(registry_url: str) -> str:
    """An IP address. It is a loopback address only if the machine has no other."""
    loopback = "127.0.0.1"
    registry, here = await asyncio.gather(_resolved(hosts_of(registry_url)), _resolved([socket.gethostname()]))
    for candidate in (*registry, *ANYWHERE, *here):
        source = _source_towards(candidate)
        if source and not ipaddress.ip_address(source).is_loopback:
            return source
        loopback = source or loopback
    return loopback


async def _resolved(hosts: Sequence[str]) -> list[str]:
    """The addresses that are known within RESOLVE_SECONDS."""
    loop = asyncio.get_running_loop()
    found: list[str] = []
    with suppress(TimeoutError):
        async with asyncio.timeout(RESOLVE_SECONDS):
            for host in hosts:
                with suppress(OSError, UnicodeError):
                    found += [str(info[4][0]) for info in await loop.getaddrinfo(host, None, type=socket.SOCK_DGRAM)]
    return found


def _source_towards(address: str) -> str:
    """ "" if no route leads there."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as trial:
            trial.connect((address, _DISCARD))
            return str(trial.getsockname()[0]).partition("%")[0]
    except OSError:
        return ""
