"""Reads the picture of the mesh from Redis, and waits for it to change.

One function reads the records of each service. A reader that follows the changes reads only the services that the log
names since its last picture. If the log no longer reaches back that far, because it was trimmed or data were lost, the
reader reads everything. Loads and renewals are not changes, so they may be as old as the last whole picture (at most
MOST_AGE). A reader that did not wait for changes since its last picture gets a whole one.

In a mesh of up to a few thousand instances, each watcher waits in a blocking read of the log, over a connection of its
own. In a larger mesh it polls the revision about once a second: by default Redis accepts 10,000 connections, and it
could not wake all watchers within a second."""

import asyncio
import hashlib
import logging
import random
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from types import MappingProxyType
from typing import NamedTuple

import msgpack

from meshq.adapters.redis import records
from meshq.adapters.redis.change_log import Base, MeshMoment
from meshq.adapters.redis.leases import Sweep
from meshq.adapters.redis.scripts import FunctionCall, Keys, Logged, ScriptRunner, UnreadableAnswer
from meshq.core.names import Version, parse_major, parse_version
from meshq.core.registry.instances import Current, ServiceRecord, Snapshot, holds
from meshq.core.registry.route_policy import Policy
from meshq.core.subscriptions.model import Declaration

log = logging.getLogger(__name__)

MOST_SAID = 100
"""Most characters of an instance's id in a log line."""


class ServicePart(NamedTuple):
    """One service. The fields after `policy_ms` date from the last time that the whole service was read."""

    service: ServiceRecord
    policy: Policy | None
    policy_ms: int
    """When the policy was set or removed."""
    leases: int
    """The number of instances that are not given up."""
    expired: int
    unsaid: bool
    """A lease has expired or a pause has ended, and the log does not say so yet."""
    late: bool
    """An instance can be given up."""
    born: bytes
    """When the first instance registered. If this changes, the service's data were lost."""
    returned_ms: int
    """When an expired lease was last renewed; 0: never."""
    memory: records.RecordCache

    @property
    def known(self) -> bool:
        """Whether the service has any data besides its name, which any user could have listed."""
        return bool(self.service.majors or self.service.instances or self.policy_ms)


class ServiceReader:
    def __init__(self) -> None:
        self._logged = Logged()

    def read(self, name: str, packed: bytes, before: ServicePart | None, only: Sequence[str] | None) -> ServicePart:
        """The service as it is now. With `only`, the answer has just these instances, and the others are taken from
        `before`."""
        now, fields, leases, gone, about, put = msgpack.unpackb(packed, raw=True)
        known, deadlines = records.pairs(fields), records.pairs(leases)
        memory = records.RecordCache(None if before is None else before.memory, only)
        entries: list[records.InstanceEntry] = []
        for ident in (*deadlines, *gone[::2]):
            try:
                entries.append(records.read(name, ident, known, deadlines, now, memory))
            except Exception as error:  # noqa: BLE001 - a bad record must not hide the others
                self._note_broken(name, ident.decode(errors="replace"), known.get(ident, b""), error)
        what = records.pairs(about)
        policy_ms, policy = self._policy(name, put or b"", memory)
        majors, current = self._majors(name, what)
        instances = [entry.instance for entry in entries]
        if before is not None and only is not None:
            read = set(only)
            instances += [instance for instance in before.service.instances if instance.id not in read]
        instances.sort(key=lambda instance: instance.id)
        declared = tuple(self._declarations(name, what))
        service = ServiceRecord(name, MappingProxyType(majors), tuple(instances), current, declared)
        if before is not None and only is not None:
            born = what.get(b"born", b"")
            return before._replace(service=service, policy=policy, policy_ms=policy_ms, born=born, memory=memory)
        return ServicePart(
            service,
            policy,
            policy_ms,
            len(deadlines),
            sum(entry.expired for entry in entries),
            any(entry.unsaid for entry in entries),
            any(entry.late for entry in entries),
            what.get(b"born", b""),
            _returned(what.get(b"returned", b""), now),
            memory,
        )

    def _policy(self, name: str, put: bytes, memory: records.RecordCache) -> tuple[int, Policy | None]:
        """When the policy was set or removed, and the policy itself. The time is 0 if it cannot be read."""
        at, _, text = put.partition(b" ")
        policy: Policy | None = None
        fault = ""
        try:
            at_ms = int(at or b"0")
            if text:
                policy, fault = memory.read(b":policy", text, partial(records.read_policy, name))
        except Exception as error:  # noqa: BLE001 - as above
            at_ms, policy, fault = 0, records.closed(name), repr(error)
        if fault and self._logged.is_new(name, "route policy", hashlib.sha256(put).digest()):
            log.warning(
                "only operators may call %s, because this release of meshq cannot read who else may (%s). Upgrade meshq here, or name the "
                "callers in a way that this release reads: meshq route set %s --allow SERVICE",
                *(name, fault, name),
            )
        return at_ms, policy

    def _majors(self, name: str, fields: dict[bytes, bytes]) -> tuple[dict[int, Version], Current | None]:
        majors: dict[int, Version] = {}
        current: Current | None = None
        for field, text in fields.items():
            try:
                if field == b"current":
                    current = records.read_current(text)
                elif field.isdigit():
                    majors[parse_major(field.decode())] = parse_version(text.decode())
            except Exception as error:  # noqa: BLE001 - as above
                what = "current major" if field == b"current" else f"major {field.decode()}"
                self._note_broken(name, what, text, error)
        return dict(sorted(majors.items())), current

    def _declarations(self, name: str, fields: dict[bytes, bytes]) -> Iterator[Declaration]:
        for field in sorted(field for field in fields if field.startswith(b"on ")):
            try:
                yield Declaration.parse(field[3:].decode())
            except ValueError as error:
                self._note_broken(name, "subscription", field, error)

    def _note_broken(self, service: str, what: str, content: bytes, error: Exception) -> None:
        """Log each unreadable record once, and leave it alone. A later version of meshq or another program may have
        written it."""
        what = what[:MOST_SAID]
        if self._logged.is_new(service, what, hashlib.sha256(content).digest()):
            log.warning("the registry's record of %s %s cannot be read and is left out: %r", service, what, error)


def _returned(text: bytes, now_ms: int) -> int:
    """A time in the future would protect every instance from being given up, so it counts as 0."""
    known = text.isdigit() and len(text) < MOST_SAID
    return returned if known and (returned := int(text)) <= now_ms else 0


READINGS = 40_000
"""Instances per second that all followers together may read in whole pictures; each costs Redis some 7 us. So in a mesh
of 100 instances each follower reads a whole picture every 0.25 s, in one of 1,000 every 25 s, in one of 1,500 every
minute."""
MOST_AGE = 600.0
"""Most seconds between a follower's whole pictures, and so the greatest age of loads and renewals. In a mesh of 5,000
that takes 30 % of Redis's time, in a larger one more. After a change the limit doubles, because all followers hear of
the change together and would all read at once."""
MANY = 3000
"""Above this number of instances, watchers poll the revision."""
ASK_EVERY = (0.5, 1.1)
"""The range of seconds between two polls; each pause is drawn at random."""
FEW = 500
"""Up to this number of instances, each watcher wakes when a sweep is due. In a larger mesh, renewing instances start
the sweep soon enough."""
GAP = 0.1
"""Least seconds between two changes that are reported to a watcher."""
REST = 10
"""After a picture, a watcher also rests for this multiple of the time that the picture took. So watchers take only a
small share of a busy Redis."""
MOST_REST = 0.5
"""The longest such rest, in seconds."""


class PictureReader:
    def __init__(self, calls: ScriptRunner, waiting: ScriptRunner, keys: Keys, sweep: Sweep) -> None:
        """`waiting` is for blocking reads."""
        self._calls = calls
        self._waiting = waiting
        self._keys = keys
        self._sweep = sweep
        self._reader = ServiceReader()
        self._parts: Mapping[str, ServicePart] = {}
        self._seen: MeshMoment | None = None
        """The state of the mesh in the last picture."""
        self._whole_at = 0.0
        self._follows = False
        """The reader has waited for changes since the last picture."""
        self._told = False
        """The reader has heard of a change since the last picture."""
        self._not_before = 0.0
        self.instances = 0
        """The number of instances in the last picture."""
        self._took = 0.0
        """Seconds that the last picture took."""

    async def changed(self, revision: int, timeout: float) -> int:
        clock = asyncio.get_running_loop().time
        end = clock() + timeout
        self._follows = True
        seen = await self._sweep.look()
        while seen.revision == revision and (self._seen is None or self._seen.epoch == seen.epoch):
            left = end - clock()
            if left <= 0:
                return revision
            seen = await self._next(seen, left)
        await asyncio.sleep(max(0.0, min(self._not_before, end) - clock()))
        self._told = True
        self._not_before = clock() + max(GAP, min(REST * self._took, MOST_REST))
        return seen.revision

    async def _next(self, seen: MeshMoment, left: float) -> MeshMoment:
        """The state of the mesh after the next change, or after at most `left` seconds."""
        if self.instances > MANY:
            await self._waiting.link.rest()
            await asyncio.sleep(min(left, random.uniform(*ASK_EVERY)))
            return await self._sweep.slot.glance(seen)
        if seen.due_ms is not None and self.instances <= FEW:
            left = min(left, seen.due_ms / 1000)
        with suppress(UnreadableAnswer):  # an unreadable answer is a change too
            await self._waiting.follow(self._keys.log, seen.change, 1, left)
        return await self._sweep.look()

    async def take(self) -> Snapshot:
        clock = asyncio.get_running_loop().time
        began = clock()
        most = 2 * MOST_AGE if self._told else min(self.instances * self.instances / READINGS, MOST_AGE)
        fresh = self._follows and began - self._whole_at < most
        seen, parts = await self._read(again=not fresh)
        if seen.looks and _is_ahead(seen, parts, self._sweep.guard_ms):
            await self._sweep.sweep(seen.now_ms)
            seen, parts = await self._read(again=True)
        if (
            self._seen is not None
            and self._seen.epoch == seen.epoch
            and _is_another(self._parts, parts, whole=seen.whole)
        ):
            await self._sweep.slot.lose(seen.epoch)
            seen, parts = await self._read(again=True)
        if seen.whole:
            self._whole_at = began
        self._follows = self._told = False
        self._seen, self._parts = seen, {name: part for name, part in parts.items() if part.known}
        self.instances = sum(len(part.service.instances) for part in parts.values())
        self._took = clock() - began
        return _joined(seen, parts)

    async def _read(self, *, again: bool) -> tuple[MeshMoment, Mapping[str, ServicePart]]:
        # Read the revision first. A change during the read is then seen twice, but never missed.
        before, last = self._parts, self._seen
        since = Base() if last is None else Base(last.change, last.epoch, again)
        seen = await self._sweep.look(since=since)
        wanted = _by_service(seen.what, {} if seen.whole else before)
        if seen.more:  # the others may still exist
            wanted |= dict.fromkeys(before)
        answers = await self._calls.run_each([self._run(name, idents) for name, idents in wanted.items()])
        read: dict[str, ServicePart] = {}
        for (name, idents), answer in zip(wanted.items(), answers, strict=True):
            if answer is not None:
                read[name] = self._reader.read(name, answer, before.get(name), idents)
            elif name in before:
                read[name] = before[name]
        return seen, read if seen.whole else {**before, **read}

    def _run(self, name: str, idents: list[str] | None) -> FunctionCall:
        function = "service/snapshot" if idents is None else "service/some"
        return FunctionCall(function, self._keys.with_policy(name), idents or ())


def _by_service(what: tuple[str, ...], known: Mapping[str, ServicePart]) -> dict[str, list[str] | None]:
    """Service -> its changed instances (possibly an empty list), or None to read the whole service."""
    found: dict[str, list[str] | None] = {}
    for word in what:
        name, part, ident = word.partition("/")
        if not part or name not in known:
            found[name] = None
        elif (idents := found.setdefault(name, [])) is not None and ident:
            idents.append(ident)
    return found


def _is_ahead(seen: MeshMoment, parts: Mapping[str, ServicePart], guard_ms: int) -> bool:
    """Whether the picture shows changes that are not in the log yet, or are due now. That happens while a process is
    sweeping, if it died before it finished, or if many instances came back at once."""
    if not seen.whole:
        return False
    held = holds(sum(part.leases for part in parts.values()), sum(part.expired for part in parts.values()))
    late = any(part.late for part in parts.values())
    quiet = any(part.returned_ms + guard_ms > seen.now_ms for part in parts.values() if part.returned_ms)
    held = held or (quiet and late)
    return held is not seen.holding or any(part.unsaid for part in parts.values()) or (late and not held)


def _is_another(before: Mapping[str, ServicePart], after: Mapping[str, ServicePart], *, whole: bool) -> bool:
    """Whether a service's data were lost. A service that has no data any more counts as retired, unless the picture is
    `whole`."""
    both = ((old.born, after[name].born) for name, old in before.items() if old.born and name in after)
    return any(new != old and (new or whole) for old, new in both)


def _joined(seen: MeshMoment, parts: Mapping[str, ServicePart]) -> Snapshot:
    known: dict[str, ServiceRecord] = {
        name: part.service for name, part in sorted(parts.items()) if part.service.majors or part.service.instances
    }
    policies = {name: part.policy for name, part in sorted(parts.items()) if part.policy is not None}
    return Snapshot(
        seen.revision,
        MappingProxyType(known),
        policies=MappingProxyType(policies),
        policy_ms=MappingProxyType({name: part.policy_ms for name, part in sorted(parts.items()) if part.policy_ms}),
        epoch=seen.epoch,
        holding=seen.holding,
    )
