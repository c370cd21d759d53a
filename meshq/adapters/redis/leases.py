"""Changes caused by the passing of time: leases expire, pauses end, instances are given up.

Redis's key expiry is not used. The mesh's state records when the next lease expires or the next pause ends. The first
process to read it after that time sweeps: it collects every service's changes and decides for the whole mesh which
instances are given up (core/registry/instances.py). Readers need no sweep to see an instance as suspect, because that follows
from the time alone; only `down` is written. Users who may write only to one service's records (core/acl/permissions.py) never
sweep."""

import random
from contextlib import suppress
from typing import NamedTuple

from meshq.adapters.redis.change_log import Base, MeshMoment, MeshSlot, earliest, named
from meshq.adapters.redis.scripts import FunctionCall, Keys, ScriptRunner, said
from meshq.core.registry.instances import (
    FORGET_AFTER_MS,
    GUARD_AFTER_RETURN_MS,
    PAUSE_KEPT_MS,
    SECOND_MS,
    TTL_MS,
    allowance,
    given_up_at,
    holds,
)
from meshq.interfaces import RegistryAway

MOST_SWEEPS = 3
"""Most consecutive sweeps within one `Sweep.look`."""


class Late(NamedTuple):
    """An instance that could be given up."""

    service: str
    instance: str
    deadline_ms: int
    ttl_ms: int

    def given_up_at(self, held: bool, quiet_ms: int) -> int:
        return given_up_at(self.deadline_ms - self.ttl_ms, self.deadline_ms, self.ttl_ms, held=held, quiet_ms=quiet_ms)


class Sweep:
    def __init__(self, calls: ScriptRunner, keys: Keys, slot: MeshSlot, ttl_ms: int) -> None:
        self._calls = calls
        self._keys = keys
        self.slot = slot
        self.guard_ms = GUARD_AFTER_RETURN_MS * ttl_ms // TTL_MS
        """No instance is given up for this long after Redis restarted or was replaced, or after an instance renewed an
        expired lease."""

    async def look(self, service: str = "", since: Base | None = None) -> MeshMoment:
        """`MeshSlot.look`, preceded by the sweeps that are due, if it is this process's turn."""
        seen = await self.slot.look(service, since)
        for _ in range(MOST_SWEEPS):
            if seen.due_ms != 0:
                break
            await self.sweep(seen.now_ms)
            seen = await self.slot.look(since=since)
        return seen

    async def sweep(self, now_ms: int) -> None:
        services = (await self.slot.look(since=Base())).what
        args = (self.guard_ms, FORGET_AFTER_MS, PAUSE_KEPT_MS)
        told = await self._calls.run_each(
            [FunctionCall("service/sweep", self._keys.with_policy(name), args) for name in services]
        )
        found = {name: answer for name, answer in zip(services, told, strict=True) if answer is not None}
        answers = found.values()
        changed = {name: set(map(_text, answer[0])) for name, answer in found.items()}
        leases, expired = (sum(answer[n] for answer in answers) for n in (1, 2))
        held = holds(leases, expired)
        returned = max((answer[6] for answer in answers if answer[6] <= answer[7]), default=0)
        quiet_ms = returned + self.guard_ms if returned else 0
        late = [
            Late(name, _text(ident), deadline, ttl)
            for name, answer in found.items()
            for ident, deadline, ttl in zip(*(iter(answer[5]),) * 3, strict=True)
        ]
        due = [one for one in late if now_ms >= one.given_up_at(held, quiet_ms)]
        gone, given_up_ms = await self._give_up(due, leases)
        for one in gone:
            changed[one.service].add(one.instance)
        guarded = any(answer[4] for answer in answers) or (bool(late) and now_ms < quiet_ms)
        holding = guarded or holds(leases - len(gone), expired - len(gone))
        what = [word for name, idents in changed.items() for word in named(name, sorted(idents))]
        nobody = [name for name, answer in found.items() if not answer[8]]
        moments = [answer[3] for answer in answers]
        if len(gone) < len(late) or nobody:  # the next sweep decides about the rest, and may find more such names
            moments.append(now_ms + SECOND_MS)
        await self.slot.swept(what, earliest(moments), holding, nobody)
        told_ms = {name: answer[7] for name, answer in found.items()} | given_up_ms
        with suppress(RegistryAway):  # if this fails, the next sweep repeats it
            await self._calls.run_each(
                [said(self._keys, name, told_ms[name], sorted(idents)) for name, idents in changed.items() if idents]
            )

    async def _give_up(self, due: list[Late], leases: int) -> tuple[list[Late], dict[str, int]]:
        """Give up as many instances as the limit allows, chosen at random so that no service loses all of its instances
        at once. Returns those given up, and for each service the time at which that happened."""
        if not due:
            return [], {}
        allowed = await self.slot.allow(len(due), allowance(leases))
        chosen = random.sample(due, allowed)
        ids: dict[str, list[str]] = {}
        for one in chosen:
            ids.setdefault(one.service, []).append(one.instance)
        answers = await self._calls.run_each(
            [
                FunctionCall("service/give_up", self._keys.service(name), (self.guard_ms, *given_up))
                for name, given_up in ids.items()
            ]
        )
        at = {name: when for name, when in zip(ids, answers, strict=True) if when is not None}
        return [one for one in chosen if one.service in at], at


def _text(ident: bytes) -> str:
    """An id that is not UTF-8 matches no instance."""
    return ident.decode(errors="replace")
