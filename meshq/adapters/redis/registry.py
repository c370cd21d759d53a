"""The registry on Redis: small functions, each on the keys of one service. Times come from Redis's clock."""

import asyncio
import logging
import random
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

import msgpack

from meshq.adapters.redis import records
from meshq.adapters.redis.change_log import MeshSlot, word
from meshq.adapters.redis.connection import RedisCommand, Tls, connect
from meshq.adapters.redis.leases import Sweep
from meshq.adapters.redis.scripts import CALL_SECONDS, FunctionCall, Keys, Logged, ScriptRunner, UnreadableAnswer, said
from meshq.adapters.redis.snapshot import PictureReader
from meshq.adapters.redis.url import Password, parse
from meshq.core.names import check_service, parse_major, parse_topic
from meshq.core.registry.instances import PAUSE_KEPT_MS, TTL_MS, Current, Instance, Load, Renewal, Snapshot, State
from meshq.core.registry.load_reports import Report, Reported, decode_report, encode_report
from meshq.core.registry.recovery import Lost
from meshq.core.registry.route_policy import Policy
from meshq.core.subscriptions.records import Known
from meshq.interfaces import ANNOUNCEMENTS_KEPT, BEGINNING, Announced, Fenced, RegistryAway

log = logging.getLogger(__name__)
CALLERS_KEPT_MS = 24 * 3_600_000
MAX_REMEMBERED = 10_000
"""Most instances whose writes one client counts. The most recently written ones are kept."""
MOST_SERVICES = 10_000
"""The same limit as for a picture (lua/mesh/look.lua)."""
READ_AT_ONCE = 1000
NEW = "$"
"""The stream id that makes XREAD return only new entries."""


class RedisRegistry:
    """`ports.Registry`. An invalid URL raises ValueError. `tls` returns the context for a TLS URL, by default with the
    system's CAs. `ttl_ms` is the default for instances that set none."""

    def __init__(
        self, url: str, mesh: str, *, tls: Tls | None = None, password: Password | None = None, ttl_ms: int = TTL_MS
    ) -> None:
        where = parse(url, password)
        self._ttl_ms = ttl_ms
        self._keys = Keys(mesh)
        self._calls = ScriptRunner(where, connect(where, CALL_SECONDS, tls, single=True))
        self._waiting = ScriptRunner(where, connect(where, CALL_SECONDS, tls))
        """For blocking reads."""
        self._slot = MeshSlot(self._calls, self._keys)
        self._sweep = Sweep(self._calls, self._keys, self._slot, ttl_ms)
        self._pictures = PictureReader(self._calls, self._waiting, self._keys, self._sweep)
        self._unreadable_reports = Logged()
        self._writes: dict[tuple[str, str, int], int] = {}
        """(service, id, generation) of an instance that this process renews -> the number of writes to it. If Redis
        knows of fewer, it has lost some, in a failover or a crash."""
        self._process = f"{random.getrandbits(64):016x}"
        """Identifies this process in its registrations."""

    async def close(self) -> None:
        await self._calls.link.close()
        await self._waiting.link.close()

    async def register(self, instance: Instance) -> int:
        args = (
            instance.id,
            records.record(instance, self._process),
            records.metadata(instance.metadata),
            instance.state.value,
            records.load(instance.load),
            instance.ttl_ms or self._ttl_ms,
            records.pause(instance.pause),
            records.pause(instance.commands.pause),
            self._sweep.guard_ms,
        )
        keys = self._keys.service(instance.service)
        generation: int
        generation, due = await self._calls.run("service/register", keys, args)
        self._forget_writes(instance.service, instance.id)
        await self._slot.note("register", word(instance.service, instance.id), due)
        return generation

    async def renew(
        self, service: str, instance: str, generation: int, load: Load, report: Report | None = None
    ) -> Renewal | None:
        mark = (service, instance, generation)
        args = (
            instance,
            self._owner(generation),
            records.load(load),
            self._writes.get(mark, 0),
            self._sweep.guard_ms,
            b"" if report is None else encode_report(report),
        )
        keys = self._keys.service(service)
        standing, now, changed, writes, _ = await self._calls.run("service/renew", keys, args)
        if standing != b"ok":
            self._writes.pop(mark, None)
            self._check_owned(standing, service, instance)
            return None
        self._note_writes(mark, writes)
        if changed:
            revision = await self._slot.note("renew", word(service, instance))
            await self._said(service, now, instance)
            return Renewal(now, revision)
        return Renewal(now, (await self._sweep.look(service)).revision)

    async def set_state(self, service: str, instance: str, generation: int, state: State) -> None:
        await self._order("set_state", service, instance, generation, state.value)

    async def describe(self, service: str, instance: str, generation: int, metadata: Mapping[str, str]) -> None:
        await self._order("describe", service, instance, generation, records.metadata(metadata))

    async def deregister(self, service: str, instance: str, generation: int) -> None:
        await self._order("deregister", service, instance, generation, PAUSE_KEPT_MS)
        self._forget_writes(service, instance)

    async def pause(self, service: str, instance: str, reason: str, for_ms: int | None, generation: int | None) -> bool:
        return await self._order("pause", service, instance, generation, reason, "" if for_ms is None else for_ms)

    async def resume(self, service: str, instance: str, generation: int | None) -> bool:
        return await self._order("resume", service, instance, generation)

    async def order_drain(self, service: str, instance: str) -> bool:
        return await self._order("order_drain", service, instance, None)

    async def _order(self, script: str, service: str, instance: str, generation: int | None, *args: object) -> bool:
        """Returns whether the instance is known. Raises Fenced."""
        given = (instance, self._owner(generation), *args)
        keys = self._keys.service(service)
        standing, now, changed, writes, due = await self._calls.run(f"service/{script}", keys, given)
        self._check_owned(standing, service, instance)
        if generation is not None and standing == b"ok":
            self._note_writes((service, instance, generation), writes)
        if changed:
            await self._slot.note(script, word(service, instance), due)
            await self._said(service, now, instance)
        return bool(standing == b"ok")

    def _owner(self, generation: int | None) -> str:
        return "" if generation is None else f"{generation} {self._process}"

    async def _said(self, service: str, now_ms: int, instance: str = "") -> None:
        with suppress(RegistryAway):  # if this fails, the next sweep repeats it
            await self._calls.run_all([said(self._keys, service, now_ms, [instance])])

    def _check_owned(self, standing: bytes, service: str, instance: str) -> None:
        if standing == b"fenced":
            raise Fenced(f"instance {instance!r} of {service!r} was registered again by another process")

    def _note_writes(self, mark: tuple[str, str, int], writes: int) -> None:
        self._writes[mark] = max(writes, self._writes.pop(mark, 0))
        if len(self._writes) > MAX_REMEMBERED:
            del self._writes[next(iter(self._writes))]

    def _forget_writes(self, service: str, instance: str) -> None:
        for mark in [mark for mark in self._writes if mark[:2] == (service, instance)]:
            del self._writes[mark]

    async def snapshot(self) -> Snapshot:
        return await self._pictures.take()

    async def changed(self, revision: int, timeout: float) -> int:
        return await self._pictures.changed(revision, timeout)

    async def put_policy(self, service: str, policy: Policy | None) -> None:
        await self._change("put_policy", service, self._keys.with_policy(service), records.policy(policy), "")

    async def put_back(self, service: str, lost: Lost) -> None:
        majors = (word for major, version in lost.majors.items() for word in (major, str(version)))
        keys = self._keys.with_policy(service)
        await self._change("put_policy", service, keys, records.policy(lost.policy), lost.policy_ms, *majors)

    async def keep_current(self, service: str, current: Current) -> None:
        await self._change("keep_current", service, self._keys.service(service), records.current(current))

    async def _change(self, script: str, service: str, keys: list[str], *args: object) -> None:
        """Change the service itself rather than one of its instances."""
        now, changed = await self._calls.run(f"service/{script}", keys, args)
        if changed:
            await self._slot.note(script, f"{service}/")
            await self._said(service, now)

    async def called(self, caller: str, topics: Sequence[str]) -> None:
        majors: dict[str, list[int]] = {}
        for service, major in map(parse_topic, topics):
            majors.setdefault(service, []).append(major)
        await self._calls.run_all(
            [
                FunctionCall("service/callers", self._keys.callers(name), (CALLERS_KEPT_MS, caller, *called))
                for name, called in majors.items()
            ]
        )

    async def callers(self, service: str) -> Mapping[tuple[int, str], int]:
        call = FunctionCall("service/callers", self._keys.callers(service), (CALLERS_KEPT_MS,))
        (flat,) = await self._calls.run_each([call])
        found: dict[tuple[int, str], int] = {}
        for field, at in records.pairs(flat or ()).items():
            with suppress(ValueError):  # every service may write here
                major, _, caller = field.decode().partition(" ")
                found[parse_major(major), check_service(caller)] = int(at)
        return found

    async def subscriptions(self, service: str, held: Sequence[Known] = ()) -> Sequence[Known]:
        said = [part for each in held for part in (each.field, records.subscription(each))]
        now, _, known = await self._subscriptions(service, "", *said)
        return list(records.subscriptions(known, now))

    async def subscriptions_of(self, services: Sequence[str]) -> Sequence[Sequence[Known]]:
        calls = [FunctionCall("service/subscriptions", self._keys.subscriptions(name), ("",)) for name in services]
        answers = [answer or (0, 0, (), 0) for answer in await self._calls.run_each(calls)]
        return [list(records.subscriptions(known, now)) for now, _, known, _ in answers]

    async def unsubscribed(self, service: str, known: Known) -> bool:
        _, forgotten, _ = await self._subscriptions(service, known.field)
        return bool(forgotten)

    async def _subscriptions(self, service: str, *args: str) -> Any:
        keys = self._keys.subscriptions(service)
        now, removed, known, changed = await self._calls.run("service/subscriptions", keys, args)
        if changed:
            await self._slot.note("subscriptions", f"{service}/")
            await self._said(service, now)
        return now, removed, known

    async def retire(self, service: str, major: int) -> bool:
        keys = self._keys.with_policy(service)
        free, changed, forgotten, now = await self._calls.run("service/retire", keys, (major,))
        if changed:
            await self._slot.note("retire", service, forgotten=service if forgotten else "")
            await self._said(service, now)
        return bool(free)

    async def reports(self) -> Sequence[Reported]:
        key = self._keys.services
        names = await self._calls.ask(RedisCommand(key, ("SRANDMEMBER", key, MOST_SERVICES)))
        services = sorted(self._calls.readable(names, key))
        calls = [FunctionCall("service/reports", self._keys.service(name), ()) for name in services]
        found = zip(services, await self._calls.run_each(calls), strict=True)
        return [each for name, answer in found if answer is not None for each in self._reports_of(name, answer)]

    def _reports_of(self, service: str, answer: bytes) -> Iterator[Reported]:
        for ident, text in records.pairs(msgpack.unpackb(answer, raw=True)).items():
            instance = ident.decode(errors="replace")
            at, _, content = text.partition(b" ")
            try:
                yield Reported(service, instance, records.number(at), decode_report(content))
            except ValueError as error:  # a later version of meshq may have written the report
                if self._unreadable_reports.is_new(service, instance):
                    log.warning(
                        "the report of %s %s in Redis cannot be read and is left out: %s", service, instance, error
                    )

    async def keep_copied(self, service: str, queue: str, copied: Mapping[str, int] | None) -> None:
        args = (queue, b"" if copied is None else encode_report(Report(copied=copied)))
        await self._calls.run("service/keep_copied", self._keys.service(service), args)

    async def announce(self, kind: Announced, words: Sequence[str]) -> None:
        """Redis assigns the entry's id, which is its position. A long stream may keep a few more entries than asked."""
        key, kept = self._keys.announced[kind], ANNOUNCEMENTS_KEPT[kind]
        most = ("MAXLEN", "=" if kept < 100 else "~", kept)
        await self._calls.ask(RedisCommand(key, ("XADD", key, *most, "*", "topics", " ".join(words))))

    async def announced(self, kind: Announced, after: str, timeout: float) -> tuple[str, Sequence[str]]:
        key, clock = self._keys.announced[kind], asyncio.get_running_loop().time
        end = clock() + timeout
        after = after or await self._last_id(key)
        while True:
            try:
                entries = await self._waiting.follow(key, after, READ_AT_ONCE, end - clock())
            except UnreadableAnswer:
                return NEW, ()
            if entries:
                return entries[-1][0].decode(), _words(entries)
            if clock() >= end:
                return after, ()

    async def _last_id(self, key: str) -> str:
        try:
            found = await self._calls.ask(RedisCommand(key, ("XREVRANGE", key, "+", "-", "COUNT", 1)))
        except UnreadableAnswer:
            return NEW
        return found[0][0].decode() if found else BEGINNING


def _words(entries: Sequence[tuple[bytes, Mapping[bytes, bytes]]]) -> tuple[str, ...]:
    named = b" ".join(fields.get(b"topics", b"") for _, fields in entries)
    return tuple(dict.fromkeys(named.decode(errors="replace").split()))
