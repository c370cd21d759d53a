"""The state of the mesh as a whole: its revision, its epoch, the log of changes, and the time of the next sweep.

In a cluster, a service's records and the mesh's own are on different servers. So a change takes three steps. The
service's function changes the record and marks the change as unreported; `note` adds it to the mesh's log; `said`
removes the mark. If a step fails, this process repeats it before its next request. And any other process that finds the
mark notes the change again. So neither a lost answer nor a process that dies leaves others with a stale picture. A
registration has no mark: it is repeated until it is answered."""

import random
import re
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

from meshq.adapters.redis.connection import RedisCommand
from meshq.adapters.redis.scripts import Keys, ScriptRunner

TURN_MS = 1000
"""How long a process has for its sweep before the turn passes to the next one that asks."""
MOST_NAMED = 20
"""If more instances of a service change at once, the log names only the service, and readers reread all of it."""
_CHANGE = re.compile(rb"[0-9]{1,16}-[0-9]{1,20}")


class MeshMoment(NamedTuple):
    """The state of the mesh at one moment."""

    change: str
    """The id of the last change, `<revision>-<random>`."""
    epoch: str
    holding: bool
    now_ms: int
    due_ms: int | None
    """Milliseconds until the next sweep. 0: this process must sweep now. None: no sweep is due for this process."""
    whole: bool
    """Whether `what` lists all services rather than only the changed ones."""
    what: tuple[str, ...]
    """`<service>`. For changes also `<service>/<id>`, or `<service>/` if no instance changed."""
    looks: bool
    """Whether this user may write all leases, and so takes turns at sweeping."""
    more: bool
    """There are more services than one picture can show."""

    @property
    def revision(self) -> int:
        return revision_of(self.change)


def named(service: str, instances: Sequence[str]) -> list[str]:
    """The log's names for these instances of a service; "" stands for the whole service."""
    return (
        [service] if len(instances) > MOST_NAMED or "" in instances else [word(service, ident) for ident in instances]
    )


def word(service: str, instance: str) -> str:
    return service if any(character.isspace() for character in instance) else f"{service}/{instance}"


def revision_of(change: str) -> int:
    return int(change.partition("-")[0])


def earliest(times_ms: Iterable[int]) -> int:
    """The first of these times. -1 stands for never, here as in the functions of lua/."""
    return min((at for at in times_ms if at >= 0), default=-1)


class Base(NamedTuple):
    """Identifies the reader's last picture, so that only later changes need to be read."""

    change: str = ""
    """The id of the picture's last change; "" if there was no picture."""
    epoch: str = ""
    again: bool = True
    """Read everything, whatever changed."""


class MeshSlot:
    def __init__(self, calls: ScriptRunner, keys: Keys) -> None:
        self._calls = calls
        self._keys = keys
        self._owed: dict[str, int] = {}
        """A change that is not in the log yet -> when its service or instance next changes by itself; -1 for never."""

    async def look(self, service: str = "", since: Base | None = None) -> MeshMoment:
        """`service` is the one that has just renewed a lease, or "". `since` asks for the changes after that
        picture."""
        if self._owed:
            await self.note("again")
        base = ("-", "", 1) if since is None else (since.change, since.epoch, int(since.again))
        args = (TURN_MS, service, base[0], self._keys.leases, *base[1:])
        now, change, epoch, holding, left, whole, what, looks = await self._run("look", *args)
        return MeshMoment(
            change.decode(),
            epoch.decode(errors="replace"),
            bool(holding),
            now,
            None if left < 0 else left,
            bool(whole),
            tuple(self._calls.readable(what, self._keys.services)),
            bool(looks),
            whole == 2,
        )

    async def glance(self, seen: MeshMoment) -> MeshMoment:
        """`seen`, updated with the latest change and the epoch. This is the cheapest query."""
        if self._owed:
            await self.note("again")
        state = self._keys.mesh[0]
        change, epoch = await self._calls.ask(RedisCommand(state, ("HMGET", state, "rev", "epoch")))
        known = change is not None and _CHANGE.fullmatch(change) is not None
        return seen._replace(change=change.decode() if known else "0-0", epoch=(epoch or b"").decode(errors="replace"))

    async def note(self, op: str, what: str = "", due_ms: int = -1, *, forgotten: str = "") -> int:
        """Log the change of `what` (see `named`). `due_ms` is when `what` next changes by itself, -1 for never.
        `forgotten` is a service that no longer exists. Returns the revision."""
        if what:
            self._owed[what] = earliest((due_ms, self._owed.get(what, -1)))
        owed = dict(self._owed)
        change = await self._run("note", op, " ".join(owed), earliest(owed.values()), forgotten)
        self._paid(owed)
        return revision_of(change.decode())

    async def swept(self, changed: Sequence[str], due_ms: int, holding: bool, nobody: Sequence[str]) -> None:
        """`nobody` holds the listed services that have no records."""
        for what in changed:
            self._owed.setdefault(what, -1)
        owed = dict(self._owed)
        await self._run("swept", " ".join(owed), due_ms, int(holding), *nobody)
        self._paid(owed)

    async def lose(self, epoch: str) -> None:
        """Report that data were lost since that epoch."""
        await self._run("lose", epoch)

    async def allow(self, wanted: int, most: int) -> int:
        """How many of `wanted` instances may be given up now, at a limit of `most` per second."""
        allowed: int = await self._calls.run("mesh/allow", self._keys.mesh, (wanted, most))
        return allowed

    def _paid(self, owed: dict[str, int]) -> None:
        for what, due in owed.items():
            if self._owed.get(what) == due:
                del self._owed[what]

    async def _run(self, name: str, *args: object) -> Any:
        epoch = f"{random.getrandbits(64):016x}"  # used if the data have no epoch yet
        return await self._calls.run(f"mesh/{name}", self._keys.mesh, (epoch, random.getrandbits(31), *args))
