"""The registry inside this process, for `meshq dev` and for tests. It behaves like the registry on Redis.

A file keeps major versions (even those without an instance), route policies and subscriptions across restarts:
`{"majors": {service: {major: version}}, "policies": {service: policy}, "policyMs": {service: time of the policy},
"subscriptions": {service: [subscription]}}`. Instances are not kept, because they register again."""

import asyncio
import json
import logging
from collections import deque
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from random import Random
from types import MappingProxyType
from typing import Any, NamedTuple

from meshq.adapters.embedded.leases import NEVER, Lease, Leases
from meshq.core.names import Version, check_service, parse_major, parse_topic, parse_version
from meshq.core.registry.instances import (
    TTL_MS,
    Commands,
    Current,
    Instance,
    Load,
    Pause,
    Renewal,
    ServiceRecord,
    Snapshot,
    State,
    lowest_ready,
)
from meshq.core.registry.load_reports import Report, Reported
from meshq.core.registry.recovery import Lost
from meshq.core.registry.route_policy import Policy
from meshq.core.registry.route_policy_codec import decode_policy, policy_as_json
from meshq.core.subscriptions.records import Known, as_json, read
from meshq.interfaces import ANNOUNCEMENTS_KEPT, Announced, Clock, Fenced
from meshq.tasks import happens

log = logging.getLogger(__name__)
KEPT_MS = 24 * 3_600_000
"""Callers are forgotten after a day, so a version without calls for a day can be retired."""


class _Announcement(NamedTuple):
    position: int
    words: tuple[str, ...]


class EmbeddedRegistry:
    """`ports.Registry` for all clients in this process. `path` is its file. `chance` picks the instances that are given
    up first, and generates the id of the epoch."""

    def __init__(
        self, clock: Clock, path: Path | None = None, *, ttl_ms: int = TTL_MS, chance: Random | None = None
    ) -> None:
        self._clock = clock
        chance = chance or Random()
        self._epoch = f"{chance.getrandbits(64):016x}"
        self._leases = Leases(ttl_ms, chance)
        self._callers: dict[str, dict[tuple[int, str], int]] = {}
        self._current: dict[str, Current] = {}
        self._copied: dict[tuple[str, str], Reported] = {}
        self._majors: dict[str, dict[int, Version]] = {}
        """Each service that has a major version, or had an instance."""
        self._policies: dict[str, Policy] = {}
        self._policy_ms: dict[str, int] = {}
        self._subscriptions: dict[str, dict[str, tuple[Known, int]]] = {}
        """Service -> field -> the subscription, and when an instance last reported it."""
        self._path = path
        self._written: dict[str, Any] = {}
        self._load()
        self._revision = clock.mesh_ms() if self._majors or self._policies else 0
        self._generation = 0
        self._changed = asyncio.Event()
        """Set and replaced at each change and each announcement."""
        self._announced = {kind: deque[_Announcement](maxlen=kept) for kind, kept in ANNOUNCEMENTS_KEPT.items()}
        self._announcements = 0

    async def close(self) -> None:
        """There is nothing to close."""

    async def register(self, instance: Instance) -> int:
        now = self._now()
        self._generation += 1
        commands = Commands(pause=self._ordered_pause(instance, now))
        record = replace(instance, generation=self._generation, last_seen_ms=now, commands=commands)
        self._leases.put(record, now)
        self._serve(record)
        self._note_change(instance.service)
        return self._generation

    async def renew(
        self, service: str, instance: str, generation: int, load: Load, report: Report | None = None
    ) -> Renewal | None:
        now = self._now()
        lease = self._lease(service, instance, generation)
        if lease is None:
            return None
        if self._leases.renew(lease, load, now):
            self._serve(lease.record)
            self._note_change(service)
        if report is not None:
            lease.report, lease.reported_ms = report, now
        return Renewal(now, self._revision)

    async def set_state(self, service: str, instance: str, generation: int, state: State) -> None:
        if (lease := self._lease(service, instance, generation)) is not None:
            self._change(lease, replace(lease.record, state=state))

    async def describe(self, service: str, instance: str, generation: int, metadata: Mapping[str, str]) -> None:
        if (lease := self._lease(service, instance, generation)) is not None:
            self._change(lease, replace(lease.record, metadata=MappingProxyType(dict(metadata))))

    async def deregister(self, service: str, instance: str, generation: int) -> None:
        if (lease := self._lease(service, instance, generation)) is not None:
            self._leases.remove(lease.record, self._now())
            self._note_change(service)

    async def pause(self, service: str, instance: str, reason: str, for_ms: int | None, generation: int | None) -> bool:
        until = None if for_ms is None else self._now() + for_ms
        return self._set_pause(service, instance, Pause(reason, until), generation)

    async def resume(self, service: str, instance: str, generation: int | None) -> bool:
        return self._set_pause(service, instance, None, generation)

    async def order_drain(self, service: str, instance: str) -> bool:
        lease = self._lease(service, instance, None)
        if lease is not None:
            self._change(lease, replace(lease.record, commands=lease.record.commands._replace(drain=True)))
        return lease is not None

    async def snapshot(self) -> Snapshot:
        self._now()
        services = {name: self._service(name, majors) for name, majors in sorted(self._majors.items())}
        return Snapshot(
            self._revision,
            MappingProxyType({name: s for name, s in services.items() if s.majors or s.instances}),
            policies=MappingProxyType(dict(sorted(self._policies.items()))),
            policy_ms=MappingProxyType(dict(self._policy_ms)),
            epoch=self._epoch,
            holding=self._leases.holding,
        )

    async def changed(self, revision: int, timeout: float) -> int:
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                while self._now() and self._revision == revision:
                    due = self._leases.due_ms
                    await happens(self._changed, None if due == NEVER else max(1, due - self._clock.mesh_ms()) / 1000)
        return self._revision

    def tick(self) -> None:
        """Wake the callers of `changed` and `announced`. Tests call this after they advance the clock."""
        self._changed.set()
        self._changed = asyncio.Event()

    async def put_policy(self, service: str, policy: Policy | None) -> None:
        self._put(service, policy, max(self._now(), self._policy_ms.get(service, 0) + 1))
        self._note_change()

    async def put_back(self, service: str, lost: Lost) -> None:
        self._now()
        if lost.policy_ms > self._policy_ms.get(service, 0):
            self._put(service, lost.policy, lost.policy_ms)
        if lost.majors:
            self._majors[service] = {**lost.majors, **self._majors.get(service, {})}
        self._note_change()

    def _put(self, service: str, policy: Policy | None, at_ms: int) -> None:
        self._policy_ms[service] = at_ms
        if policy is None:
            self._policies.pop(service, None)
        else:
            self._policies[service] = policy

    async def keep_current(self, service: str, current: Current) -> None:
        self._now()
        if service not in self._current or self._current[service].revision < current.revision:
            self._current[service] = current
            self._note_change()

    async def called(self, caller: str, topics: Sequence[str]) -> None:
        for service, major in map(parse_topic, topics):
            self._callers[service] = {**await self.callers(service), (major, caller): self._now()}

    async def callers(self, service: str) -> Mapping[tuple[int, str], int]:
        now = self._now()
        return {who: at for who, at in self._callers.get(service, {}).items() if now < at + KEPT_MS}

    async def subscriptions(self, service: str, held: Sequence[Known] = ()) -> Sequence[Known]:
        now = self._now()
        if held:
            records = self._subscriptions.setdefault(service, {})
            is_new = any(each.field not in records for each in held)
            records.update({each.field: (each, now) for each in held})
            if is_new:
                self._note_change()
            self._keep()
        known = self._subscriptions.get(service, {}).values()
        return [each._replace(idle_ms=max(0, now - at_ms)) for each, at_ms in known]

    async def subscriptions_of(self, services: Sequence[str]) -> Sequence[Sequence[Known]]:
        return [await self.subscriptions(service) for service in services]

    async def unsubscribed(self, service: str, known: Known) -> bool:
        removed = self._subscriptions.get(service, {}).pop(known.field, None)
        if removed is not None:
            self._note_change()
        return removed is not None

    async def retire(self, service: str, major: int) -> bool:
        self._now()
        there = [lease for lease in self._leases.of(service).values() if lease.seen is not State.DOWN]
        if any(major in lease.record.majors for lease in there):
            return False
        if self._majors.get(service, {}).pop(major, None) is not None:
            if service in self._current and self._current[service].major == major:
                del self._current[service]
            if not (self._majors[service] or there):
                self._leases.forget_service(service)
                del self._majors[service]
            self._note_change(service)
        return True

    async def reports(self) -> Sequence[Reported]:
        self._now()
        return [*self._leases.reports(), *self._copied.values()]

    async def keep_copied(self, service: str, queue: str, copied: Mapping[str, int] | None) -> None:
        self._copied.pop((service, queue), None)
        if copied is not None:
            self._copied[service, queue] = Reported(service, f":{queue}", self._now(), Report(copied=copied))

    async def announce(self, kind: Announced, words: Sequence[str]) -> None:
        self._announcements += 1
        self._announced[kind].append(_Announcement(self._announcements, tuple(words)))
        self.tick()

    async def announced(self, kind: Announced, after: str, timeout: float) -> tuple[str, Sequence[str]]:
        kept, seen = self._announced[kind], int(after) if after else self._announcements
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                while not kept or kept[-1].position <= seen:
                    await self._changed.wait()
        words = dict.fromkeys(word for each in kept if each.position > seen for word in each.words)
        return str(self._announcements), tuple(words)

    def _now(self) -> int:
        """Apply the changes that are due, and return mesh time."""
        now = self._clock.mesh_ms()
        held = self._leases.holding
        changed = self._leases.settle(now)
        if changed or held is not self._leases.holding:
            self._note_change(*changed)
        return now

    def _lease(self, service: str, instance: str, generation: int | None) -> Lease | None:
        """None for an unknown instance. Operators have no generation. Raises Fenced."""
        self._now()
        lease = self._leases.get(service, instance)
        if lease is not None and generation not in (None, lease.record.generation):
            raise Fenced(f"instance {instance!r} of {service!r} was registered again by another process")
        return lease

    def _change(self, lease: Lease, record: Instance) -> None:
        if record != lease.record:
            lease.record = record
            self._leases.touch(lease, self._now())
            self._note_change(record.service)

    def _set_pause(self, service: str, instance: str, pause: Pause | None, generation: int | None) -> bool:
        lease = self._lease(service, instance, generation)
        if lease is None:
            return False
        record = lease.record
        if generation is None:
            self._change(lease, replace(record, commands=record.commands._replace(pause=pause)))
        else:
            self._change(lease, replace(record, pause=pause))
        return True

    def _ordered_pause(self, instance: Instance, now_ms: int) -> Pause | None:
        """The operator's pause that applies to a registering instance."""
        known = self._leases.get(instance.service, instance.id)
        if known is not None:
            return known.record.commands.pause
        return self._leases.remembered_pause(instance.service, instance.id, now_ms) or instance.commands.pause

    def _serve(self, record: Instance) -> None:
        majors = self._majors.setdefault(record.service, {})
        for major in record.majors:
            majors.setdefault(major, record.version)

    def _service(self, name: str, majors: Mapping[int, Version]) -> ServiceRecord:
        leases = sorted(self._leases.of(name).items())
        seen = (replace(lease.record, state=lease.seen) for _, lease in leases)
        declared = tuple(known.declaration for _, (known, _) in sorted(self._subscriptions.get(name, {}).items()))
        return ServiceRecord(name, MappingProxyType(dict(majors)), tuple(seen), self._current.get(name), declared)

    def _note_change(self, *services: str) -> None:
        for name in services:
            majors = self._majors.get(name, {})
            ready = [lease.record for lease in self._leases.of(name).values() if lease.seen is State.READY]
            for major in majors:
                majors[major] = lowest_ready(ready, major) or majors[major]
        # As in Redis, the revision is a time, so revisions do not repeat after a restart.
        self._revision = max(self._revision + 1, self._clock.mesh_ms())
        self.tick()
        self._keep()

    def _load(self) -> None:
        """Load the file. An invalid one is ignored."""
        if self._path is None or not self._path.exists():
            return
        now = self._clock.mesh_ms()
        try:
            content = json.loads(self._path.read_text("utf-8"))
            majors = {
                check_service(name): {parse_major(major): parse_version(version) for major, version in each.items()}
                for name, each in content["majors"].items()
            }
            policies = {
                check_service(name): decode_policy(name, policy)[0] for name, policy in content["policies"].items()
            }
            policy_ms = {check_service(name): int(at) for name, at in content["policyMs"].items()}
            subscriptions = {
                name: {known.field: (known, now) for known in map(read, each)}
                for name, each in content.get("subscriptions", {}).items()
            }
        except (OSError, ValueError, AttributeError, KeyError, TypeError) as error:
            log.warning("%s is not used: %s", self._path, error)
            return
        self._written, self._majors, self._policies = content, majors, policies
        self._policy_ms, self._subscriptions = policy_ms, subscriptions

    def _keep(self) -> None:
        """Write the file. A failure is only logged: it costs the next start these data."""
        if self._path is None:
            return
        subscriptions = {name: [as_json(each) for each, _ in of.values()] for name, of in self._subscriptions.items()}
        content = {
            "majors": {name: {str(m): str(v) for m, v in majors.items()} for name, majors in self._majors.items()},
            "policies": {name: policy_as_json(policy) for name, policy in self._policies.items()},
            "policyMs": self._policy_ms.copy(),
            "subscriptions": {name: known for name, known in subscriptions.items() if known},
        }
        if content == self._written:
            return
        new = self._path.with_name(self._path.name + ".new")
        try:
            self._path.parent.mkdir(parents=True, exist_ok=True)
            new.write_text(json.dumps(content, indent=1), "utf-8")
            new.replace(self._path)
        except OSError as error:
            log.warning("versions and routes could not be saved for the next start: %s", error)
            return
        self._written = content
