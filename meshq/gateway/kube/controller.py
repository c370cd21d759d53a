"""Watches Kubernetes objects, applies them to the gateway, and writes their statuses.

Every replica reads all objects, but only the ready one with the lowest id writes. Otherwise two replicas with different
pictures of the mesh would overwrite each other forever.
"""

import asyncio
import logging
import os
from base64 import b64decode
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from functools import partial
from hashlib import sha256
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple, Protocol

from meshq.core.scaling.deployment import ClusterFault
from meshq.gateway.config import Certificate, GatewayFile, Sources
from meshq.gateway.kube.objects import Kind, Name, Object, Objects, Warned, name_of
from meshq.gateway.kube.services import DIGEST
from meshq.gateway.kube.translate import Translated, translate
from meshq.interfaces import Clock
from meshq.settings import BadSettings
from meshq.tasks import Tasks, happens

logger = logging.getLogger(__name__)

LOOK = 1.0
"""Seconds between two looks at the mesh."""
PAUSE = 0.1
"""Seconds to wait for further changes before applying one."""
AGAIN = 1.0
"""Seconds before a retry after a Kubernetes API error."""
MOST_AGAIN = 60.0
"""The longest backoff for a refused write, in seconds."""
ABSENT = 10.0
"""Seconds between checks for a kind that is not installed."""
EVENT_REFRESH = 600.0
"""Seconds between attempts to recreate the Events, which Kubernetes deletes after an hour."""
MEMORY = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None
"""An in-memory folder for private keys; None means the default temporary folder."""


class KubernetesApi(Protocol):
    """The Kubernetes API. Every method may raise ClusterFault."""

    async def objects(self, path: str) -> tuple[Sequence[Object], str]:
        """All objects at `path`, and the resource version to pass to `changes` ("" if the kind is not installed)."""

    def changes(self, path: str, version: str) -> AsyncIterator[tuple[str, Object]]:
        """Yields `ADDED`, `MODIFIED` or `DELETED` with the object. Ends after a few minutes."""

    async def apply(self, path: str, wanted: Object) -> None:
        """Creates or updates the object."""

    async def delete(self, path: str) -> None:
        """Does nothing if the object does not exist."""

    async def set_status(self, path: str, version: str, status: Object) -> None:
        """Does nothing if the object's resource version is no longer `version`."""

    async def warn(self, ingress: Object, message: str) -> None:
        """Creates an Event, unless an identical one exists."""


class ReplicaState(NamedTuple):
    """The state of the mesh and of this replica that statuses depend on."""

    services: frozenset[str]
    closed: Mapping[int, str]
    """The ports that this replica cannot open, and why."""
    writes: bool
    """Whether this replica writes the statuses."""


class FailedWrite(NamedTuple):
    fault: str = ""
    pause: float = AGAIN / 2
    until: float = 0.0
    """When to retry, by the event loop's clock."""


Use = Callable[[Sources], Awaitable[None]]
"""Applies a configuration to the gateway. Raises BadSettings."""
Fits = Callable[[Path, Path], bool]
"""Whether the two files are a certificate and its key."""


class Follower:
    """`file` holds the settings that do not come from Kubernetes, and names the Service in front of the gateway."""

    def __init__(self, cluster: KubernetesApi, clock: Clock, file: Sources, use: Use, fits: Fits) -> None:
        self._cluster = cluster
        self._clock = clock
        self._file = file
        self._use = use
        self._fits = fits
        self._found: dict[Kind, dict[Name, Object]] = {}
        self._changed = asyncio.Event()
        """Set when the file or an object in use changes."""
        self._used: tuple[GatewayFile, frozenset[tuple[int, str]]] | None = None
        """The configuration in use, and its reserved hosts."""
        self._in_use: Objects | None = None
        """The objects behind `_used`. None during an update, when every change counts."""
        self._made: Translated | None = None
        """The translation to write back to Kubernetes. None while another replica writes."""
        self._to_write = asyncio.Event()
        self._warned: set[tuple[str, str]] = set()
        """The Events already created, as (Ingress uid, message)."""
        self._tasks = Tasks()

    async def read(self) -> None:
        """Lists and applies all objects once. Raises ClusterFault."""
        # The definition affects only one status, so startup does not depend on the right to read it.
        await asyncio.gather(*(self._list(kind) for kind in Kind if kind is not Kind.DEFINITION))
        try:
            await self._apply(ReplicaState(frozenset(), {}, writes=False))
        except BadSettings as fault:
            raise ClusterFault(str(fault)) from fault

    def start(self, mesh: Callable[[], ReplicaState]) -> None:
        """Starts watching for changes."""
        for kind in Kind:
            self._tasks.start(self._watch(kind), f"follow objects of Kubernetes: {kind.name}")
        self._tasks.start(self._run(mesh), "use the objects of Kubernetes")
        self._tasks.start(self._write(), "write statuses to Kubernetes")
        self._tasks.start(self._refresh_events(), "recreate expired Kubernetes Events")

    async def close(self) -> None:
        await self._tasks.close()

    def use_file(self, file: Sources) -> None:
        self._file = file
        self._changed.set()

    # --- reading -----------------------------------------------------------------------------------------------------------

    def _note(self, kind: Kind, names: Iterable[Name]) -> None:
        """Notes a change if the configuration depends on one of these objects."""
        used = self._in_use
        if any(used is None or used.depend_on(kind, name) for name in names):
            self._changed.set()

    async def _list(self, kind: Kind) -> str:
        found, version = await self._cluster.objects(kind.value)
        before, objects = self._found.get(kind, {}), {name_of(each): each for each in found}
        if version:
            self._found[kind] = objects
        else:
            self._found.pop(kind, None)
        self._note(kind, [name for name in before.keys() | objects.keys() if before.get(name) != objects.get(name)])
        return version

    async def _watch(self, kind: Kind) -> None:
        """Lists all objects again whenever the watch ends, so that no change stays missed."""
        said = ""
        while True:
            try:
                version = await self._list(kind)
                if not version:
                    await asyncio.sleep(ABSENT)
                    continue
                async for change, each in self._cluster.changes(kind.value, version):
                    if change == "DELETED":
                        self._found[kind].pop(name_of(each), None)
                    else:
                        self._found[kind][name_of(each)] = each
                    self._note(kind, [name_of(each)])
                said = ""
            except ClusterFault as fault:
                if str(fault) != said:
                    logger.warning("routes stay as they are: %s; trying again", fault)
                said = str(fault)
                await asyncio.sleep(AGAIN)

    # --- using -------------------------------------------------------------------------------------------------------------

    async def _run(self, mesh: Callable[[], ReplicaState]) -> None:
        done, said = None, ""
        while True:
            await happens(self._changed, LOOK)
            await asyncio.sleep(PAUSE)
            state = mesh()
            if state == done and not self._changed.is_set():
                continue
            self._changed.clear()
            done = None  # so that a failure is tried again
            try:
                made = await self._apply(state)
            except BadSettings as fault:
                if str(fault) != said:
                    logger.error("the changed objects of Kubernetes are not used: %s; trying again", fault)
                said = str(fault)
                continue
            except Exception:
                logger.exception("the objects of Kubernetes could not be used; trying again")
                continue
            done, said = state, ""
            if mesh().closed != state.closed:
                self._changed.set()  # the statuses must report that a new port cannot be opened
            else:
                self._made = made if state.writes else None
                self._to_write.set()

    async def _apply(self, mesh: ReplicaState) -> Translated:
        """Raises BadSettings if the objects cannot be used."""
        file, settings = self._file, self._file.config.kubernetes
        assert settings is not None
        self._in_use = None
        objects = Objects({kind: dict(found) for kind, found in self._found.items()})
        now = datetime.fromtimestamp(self._clock.mesh_ms() // 1000, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
        with TemporaryDirectory(prefix="meshq-", dir=MEMORY) as folder:
            keep = partial(_keep, Path(folder), self._fits)
            work = asyncio.get_running_loop().run_in_executor(
                None, translate, objects, settings, mesh.services, mesh.closed, keep, now
            )
            try:
                made = await asyncio.shield(work)
            finally:
                await asyncio.wait({work})  # a thread cannot be cancelled, and this one writes into the folder
            found = {"listeners": tuple(made.listeners), "routes": tuple(made.routes)}
            config = file.config.model_copy(update=found)
            if (config, made.reserved_hosts) != self._used:
                await self._use(Sources(Path(folder, "gateway.yaml"), config, made.reserved_hosts))
                self._used = (config, made.reserved_hosts)
        self._in_use = objects
        return made

    # --- writing -----------------------------------------------------------------------------------------------------------

    async def _write(self) -> None:
        """Runs as its own task, because a thousand new routes take seconds. The API may refuse a write permanently, so
        each failed write has its own exponential backoff and blocks no other.
        """
        clock = asyncio.get_running_loop().time
        failed: dict[tuple[str, str], FailedWrite] = {}
        while True:
            due = min((each.until for each in failed.values()), default=None)
            await happens(self._to_write, None if due is None else max(0.0, due - clock()))
            self._to_write.clear()
            before, failed = failed, {}
            for what, write in () if self._made is None else self._wanted(self._made):
                last = before.get(what, FailedWrite())
                if clock() < last.until:
                    failed[what] = last
                    continue
                try:
                    await write()
                except ClusterFault as fault:
                    pause = min(2 * last.pause, MOST_AGAIN)
                    failed[what] = FailedWrite(str(fault), pause, clock() + pause)
            for new in sorted({each.fault for each in failed.values()} - {each.fault for each in before.values()}):
                logger.warning("objects in Kubernetes are not up to date: %s; trying again", new)

    async def _refresh_events(self) -> None:
        while True:
            await asyncio.sleep(EVENT_REFRESH)
            self._warned.clear()
            self._to_write.set()

    def _wanted(self, made: Translated) -> Iterator[tuple[tuple[str, str], Callable[[], Awaitable[None]]]]:
        """The pending writes, keyed by path and version, so that a new version starts without backoff."""
        cluster = self._cluster
        for each in made.services:
            path = Kind.SERVICE.path(name_of(each))
            yield (path, each["metadata"]["annotations"][DIGEST]), partial(cluster.apply, path, each)
        for path in map(Kind.SERVICE.path, made.needless):
            yield (path, ""), partial(cluster.delete, path)
        for new in made.statuses:
            path, version = new.kind.path(name_of(new.of)), new.of["metadata"]["resourceVersion"]
            yield (path, version), partial(cluster.set_status, path, version, new.status)
        now = {(each.of["metadata"]["uid"], each.message): each for each in made.warned}
        self._warned.intersection_update(now)
        for what in now.keys() - self._warned:
            yield what, partial(self._warn, what, now[what])

    async def _warn(self, what: tuple[str, str], warned: Warned) -> None:
        await self._cluster.warn(*warned)
        self._warned.add(what)


def _keep(folder: Path, fits: Fits, secret: Object) -> Certificate | None:
    """Writes the Secret to files, as `ssl` requires. Their names are digests, so a renewal changes them."""
    data = secret.get("data") or {}
    pair = [b64decode(data.get(key) or "") for key in ("tls.crt", "tls.key")]
    name = sha256(b"\0".join(pair)).hexdigest()
    files = {"cert": f"{name}.crt", "key": f"{name}.key"}
    for file, content in zip(files.values(), pair, strict=True):
        (folder / file).write_bytes(content)
    return Certificate.model_validate(files) if fits(*(folder / file for file in files.values())) else None
