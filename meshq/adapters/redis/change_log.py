"""The state of the mesh as a whole: its revision, its epoch, the log of changes, and the time of the next sweep.

In a cluster, a service's records and the mesh's own are on different servers. So a change takes three steps. The
service's function changes the record and marks the change as unreported; `append_change` adds it to the mesh's log; `said`
removes the mark. If a step fails, this process repeats it before its next request. And any other process that finds the
mark notes the change again. So neither a lost answer nor a process that dies leaves others with a stale picture. A
registration has no mark: it is repeated until it is answered."""

import random
import re
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

from meshq.adapters.redis.connection import RedisCommand
from meshq.adapters.redis.scripts import RegistryKeys, ScriptRunner

SWEEP_LEASE_MS = 1000
"""How long a process has for its sweep before the turn passes to the next one that asks."""
MAX_INSTANCES_PER_ENTRY = 20
"""If more instances of a service change at once, the log names only the service, and readers reread all of it."""
_CHANGE_ID = re.compile(rb"[0-9]{1,16}-[0-9]{1,20}")


class MeshState(NamedTuple):
    """The state of the mesh at one moment."""

    change_id: str
    """The id of the last change, `<revision>-<random>`."""
    epoch: str
    self_preservation: bool
    now_ms: int
    sweep_due_ms: int | None
    """Milliseconds until the next sweep. 0: this process must sweep now. None: no sweep is due for this process."""
    is_full: bool
    """Whether `what` lists all services rather than only the changed ones."""
    subjects: tuple[str, ...]
    """`<service>`. For changes also `<service>/<id>`, or `<service>/` if no instance changed."""
    can_sweep: bool
    """Whether this user may write all leases, and so takes turns at sweeping."""
    is_truncated: bool
    """There are more services than one picture can show."""

    @property
    def revision(self) -> int:
        return parse_revision(self.change_id)


def format_subjects(service: str, instances: Sequence[str]) -> list[str]:
    """The log's names for these instances of a service; "" stands for the whole service."""
    return (
        [service]
        if len(instances) > MAX_INSTANCES_PER_ENTRY or "" in instances
        else [format_subject(service, instance_id) for instance_id in instances]
    )


def format_subject(service: str, instance: str) -> str:
    return service if any(character.isspace() for character in instance) else f"{service}/{instance}"


def parse_revision(change_id: str) -> int:
    return int(change_id.partition("-")[0])


def get_earliest_ms(times_ms: Iterable[int]) -> int:
    """The first of these times. -1 stands for never, here as in the functions of lua/."""
    return min((time_ms for time_ms in times_ms if time_ms >= 0), default=-1)


class LogCursor(NamedTuple):
    """Identifies the reader's last picture, so that only later changes need to be read."""

    change_id: str = ""
    """The id of the picture's last change; "" if there was no picture."""
    epoch: str = ""
    full_read: bool = True
    """Read everything, whatever changed."""


class ChangeLog:
    def __init__(self, scripts: ScriptRunner, keys: RegistryKeys) -> None:
        self._scripts = scripts
        self._keys = keys
        self._unlogged: dict[str, int] = {}
        """A change that is not in the log yet -> when its service or instance next changes by itself; -1 for never."""

    async def read_changes(self, service: str = "", since: LogCursor | None = None) -> MeshState:
        """`service` is the one that has just renewed a lease, or "". `since` asks for the changes after that
        picture."""
        if self._unlogged:
            await self.append_change("again")
        cursor_args = ("-", "", 1) if since is None else (since.change_id, since.epoch, int(since.full_read))
        args = (SWEEP_LEASE_MS, service, cursor_args[0], self._keys.leases, *cursor_args[1:])
        now, change_id, epoch, self_preservation, sweep_due_ms, listing_mode, subjects, can_sweep = await self._run(
            "read_changes", *args
        )
        return MeshState(
            change_id.decode(),
            epoch.decode(errors="replace"),
            bool(self_preservation),
            now,
            None if sweep_due_ms < 0 else sweep_due_ms,
            bool(listing_mode),
            tuple(self._scripts.filter_valid_subjects(subjects, self._keys.services)),
            bool(can_sweep),
            listing_mode == 2,
        )

    async def poll_revision(self, previous: MeshState) -> MeshState:
        """`previous`, updated with the latest change and the epoch. This is the cheapest query."""
        if self._unlogged:
            await self.append_change("again")
        state_key = self._keys.mesh[0]
        change_id, epoch = await self._scripts.execute(RedisCommand(state_key, ("HMGET", state_key, "rev", "epoch")))
        is_valid = change_id is not None and _CHANGE_ID.fullmatch(change_id) is not None
        return previous._replace(
            change_id=change_id.decode() if is_valid else "0-0", epoch=(epoch or b"").decode(errors="replace")
        )

    async def append_change(self, op: str, subject: str = "", due_ms: int = -1, *, removed_service: str = "") -> int:
        """Log the change of `what` (see `format_subjects`). `due_ms` is when `what` next changes by itself, -1 for never.
        `removed_service` is a service that no longer exists. Returns the revision."""
        if subject:
            self._unlogged[subject] = get_earliest_ms((due_ms, self._unlogged.get(subject, -1)))
        unlogged = dict(self._unlogged)
        change_id = await self._run(
            "append_change", op, " ".join(unlogged), get_earliest_ms(unlogged.values()), removed_service
        )
        self._mark_logged(unlogged)
        return parse_revision(change_id.decode())

    async def finish_sweep(
        self, changed_subjects: Sequence[str], due_ms: int, self_preservation: bool, empty_services: Sequence[str]
    ) -> None:
        """`empty_services` holds the listed services that have no records."""
        for subject in changed_subjects:
            self._unlogged.setdefault(subject, -1)
        unlogged = dict(self._unlogged)
        await self._run("finish_sweep", " ".join(unlogged), due_ms, int(self_preservation), *empty_services)
        self._mark_logged(unlogged)

    async def new_epoch(self, epoch: str) -> None:
        """Report that data were lost since that epoch."""
        await self._run("new_epoch", epoch)

    async def reserve_evictions(self, count: int, max_per_second: int) -> int:
        """How many of `count` instances may be given up now, at a limit of `max_per_second` per second."""
        allowed: int = await self._scripts.run("mesh/reserve_evictions", self._keys.mesh, (count, max_per_second))
        return allowed

    def _mark_logged(self, unlogged: dict[str, int]) -> None:
        for subject, due_ms in unlogged.items():
            if self._unlogged.get(subject) == due_ms:
                del self._unlogged[subject]

    async def _run(self, name: str, *args: object) -> Any:
        epoch = f"{random.getrandbits(64):016x}"  # used if the data have no epoch yet
        return await self._scripts.run(f"mesh/{name}", self._keys.mesh, (epoch, random.getrandbits(31), *args))
