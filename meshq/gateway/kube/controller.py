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

from meshq.core.scaling.deployment import KubernetesApiError
from meshq.gateway.config import Certificate, GatewayFile, LoadedConfig
from meshq.gateway.kube.objects import (
    IngressWarning,
    Kind,
    KubeObject,
    NamespacedName,
    ObjectSnapshot,
    get_namespaced_name,
)
from meshq.gateway.kube.services import DIGEST_ANNOTATION
from meshq.gateway.kube.translate import Translation, translate_objects
from meshq.interfaces import Clock
from meshq.settings import InvalidSettingsError
from meshq.tasks import BackgroundTasks, wait_for_event

logger = logging.getLogger(__name__)

MESH_POLL_INTERVAL_SECONDS = 1.0
"""Seconds between two looks at the mesh."""
DEBOUNCE_SECONDS = 0.1
"""Seconds to wait for further changes before applying one."""
RETRY_DELAY_SECONDS = 1.0
"""Seconds before a retry after a Kubernetes API error."""
MAX_BACKOFF_SECONDS = 60.0
"""The longest backoff for a refused write, in seconds."""
MISSING_KIND_POLL_INTERVAL_SECONDS = 10.0
"""Seconds between checks for a kind that is not installed."""
EVENT_REFRESH_INTERVAL_SECONDS = 600.0
"""Seconds between attempts to recreate the Events, which Kubernetes deletes after an hour."""
TMPFS_DIR = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None
"""An in-memory folder for private keys; None means the default temporary folder."""


class KubernetesApi(Protocol):
    """The Kubernetes API. Every method may raise KubernetesApiError."""

    async def list_objects(self, path: str) -> tuple[Sequence[KubeObject], str]:
        """All objects at `path`, and the resource version to pass to `watch` ("" if the kind is not installed)."""

    def watch(self, path: str, version: str) -> AsyncIterator[tuple[str, KubeObject]]:
        """Yields `ADDED`, `MODIFIED` or `DELETED` with the object. Ends after a few minutes."""

    async def apply(self, path: str, manifest: KubeObject) -> None:
        """Creates or updates the object."""

    async def delete(self, path: str) -> None:
        """Does nothing if the object does not exist."""

    async def set_status(self, path: str, version: str, status: KubeObject) -> None:
        """Does nothing if the object's resource version is no longer `version`."""

    async def create_warning_event(self, ingress: KubeObject, message: str) -> None:
        """Creates an Event, unless an identical one exists."""


class ReplicaState(NamedTuple):
    """The state of the mesh and of this replica that statuses depend on."""

    services: frozenset[str]
    port_errors: Mapping[int, str]
    """The ports that this replica cannot open, and why."""
    is_leader: bool
    """Whether this replica writes the statuses."""


class FailedWrite(NamedTuple):
    error: str = ""
    backoff_seconds: float = RETRY_DELAY_SECONDS / 2
    retry_at: float = 0.0
    """When to retry, by the event loop's clock."""


ConfigApplier = Callable[[LoadedConfig], Awaitable[None]]
"""Applies a configuration to the gateway. Raises InvalidSettingsError."""
KeyPairValidator = Callable[[Path, Path], bool]
"""Whether the two files are a certificate and its key."""


class KubernetesController:
    """`file` holds the settings that do not come from Kubernetes, and names the Service in front of the gateway."""

    def __init__(
        self,
        cluster: KubernetesApi,
        clock: Clock,
        base_config: LoadedConfig,
        apply_config: ConfigApplier,
        is_valid_key_pair: KeyPairValidator,
    ) -> None:
        self._cluster = cluster
        self._clock = clock
        self._base_config = base_config
        self._apply_config = apply_config
        self._is_valid_key_pair = is_valid_key_pair
        self._object_cache: dict[Kind, dict[NamespacedName, KubeObject]] = {}
        self._changed = asyncio.Event()
        """Set when the file or an object in use changes."""
        self._applied_config: tuple[GatewayFile, frozenset[tuple[int, str]]] | None = None
        """The configuration in use, and its reserved hosts."""
        self._applied_objects: ObjectSnapshot | None = None
        """The objects behind `_applied_config`. None during an update, when every change counts."""
        self._translation: Translation | None = None
        """The translation to write back to Kubernetes. None while another replica writes."""
        self._write_needed = asyncio.Event()
        self._created_events: set[tuple[str, str]] = set()
        """The Events already created, as (Ingress uid, message)."""
        self._tasks = BackgroundTasks()

    async def initial_sync(self) -> None:
        """Lists and applies all objects once. Raises KubernetesApiError."""
        # The definition affects only one status, so startup does not depend on the right to read it.
        await asyncio.gather(*(self._list(kind) for kind in Kind if kind is not Kind.DEFINITION))
        try:
            await self._reconcile(ReplicaState(frozenset(), {}, is_leader=False))
        except InvalidSettingsError as error:
            raise KubernetesApiError(str(error)) from error

    def start(self, get_replica_state: Callable[[], ReplicaState]) -> None:
        """Starts watching for changes."""
        for kind in Kind:
            self._tasks.start(self._watch(kind), f"follow objects of Kubernetes: {kind.name}")
        self._tasks.start(self._reconcile_loop(get_replica_state), "use the objects of Kubernetes")
        self._tasks.start(self._write_loop(), "write statuses to Kubernetes")
        self._tasks.start(self._refresh_events(), "recreate expired Kubernetes Events")

    async def close(self) -> None:
        await self._tasks.close()

    def set_base_config(self, base_config: LoadedConfig) -> None:
        self._base_config = base_config
        self._changed.set()

    # --- reading -----------------------------------------------------------------------------------------------------------

    def _mark_changed(self, kind: Kind, names: Iterable[NamespacedName]) -> None:
        """Notes a change if the configuration depends on one of these objects."""
        applied = self._applied_objects
        if any(applied is None or applied.is_dependency(kind, name) for name in names):
            self._changed.set()

    async def _list(self, kind: Kind) -> str:
        items, version = await self._cluster.list_objects(kind.value)
        previous, objects = self._object_cache.get(kind, {}), {get_namespaced_name(obj): obj for obj in items}
        if version:
            self._object_cache[kind] = objects
        else:
            self._object_cache.pop(kind, None)
        self._mark_changed(
            kind, [name for name in previous.keys() | objects.keys() if previous.get(name) != objects.get(name)]
        )
        return version

    async def _watch(self, kind: Kind) -> None:
        """Lists all objects again whenever the watch ends, so that no change stays missed."""
        last_error = ""
        while True:
            try:
                version = await self._list(kind)
                if not version:
                    await asyncio.sleep(MISSING_KIND_POLL_INTERVAL_SECONDS)
                    continue
                async for event_type, obj in self._cluster.watch(kind.value, version):
                    if event_type == "DELETED":
                        self._object_cache[kind].pop(get_namespaced_name(obj), None)
                    else:
                        self._object_cache[kind][get_namespaced_name(obj)] = obj
                    self._mark_changed(kind, [get_namespaced_name(obj)])
                last_error = ""
            except KubernetesApiError as error:
                if str(error) != last_error:
                    logger.warning("routes stay as they are: %s; trying again", error)
                last_error = str(error)
                await asyncio.sleep(RETRY_DELAY_SECONDS)

    # --- using -------------------------------------------------------------------------------------------------------------

    async def _reconcile_loop(self, get_replica_state: Callable[[], ReplicaState]) -> None:
        reconciled_state, last_error = None, ""
        while True:
            await wait_for_event(self._changed, MESH_POLL_INTERVAL_SECONDS)
            await asyncio.sleep(DEBOUNCE_SECONDS)
            state = get_replica_state()
            if state == reconciled_state and not self._changed.is_set():
                continue
            self._changed.clear()
            reconciled_state = None  # so that a failure is tried again
            try:
                translation = await self._reconcile(state)
            except InvalidSettingsError as error:
                if str(error) != last_error:
                    logger.error("the changed objects of Kubernetes are not used: %s; trying again", error)
                last_error = str(error)
                continue
            except Exception:
                logger.exception("the objects of Kubernetes could not be used; trying again")
                continue
            reconciled_state, last_error = state, ""
            if get_replica_state().port_errors != state.port_errors:
                self._changed.set()  # the statuses must report that a new port cannot be opened
            else:
                self._translation = translation if state.is_leader else None
                self._write_needed.set()

    async def _reconcile(self, state: ReplicaState) -> Translation:
        """Raises InvalidSettingsError if the objects cannot be used."""
        base_config, settings = self._base_config, self._base_config.config.kubernetes
        assert settings is not None
        self._applied_objects = None
        objects = ObjectSnapshot({kind: dict(entries) for kind, entries in self._object_cache.items()})
        now = datetime.fromtimestamp(self._clock.mesh_ms() // 1000, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
        with TemporaryDirectory(prefix="meshq-", dir=TMPFS_DIR) as temp_dir:
            store_certificate = partial(_store_certificate, Path(temp_dir), self._is_valid_key_pair)
            future = asyncio.get_running_loop().run_in_executor(
                None, translate_objects, objects, settings, state.services, state.port_errors, store_certificate, now
            )
            try:
                translation = await asyncio.shield(future)
            finally:
                await asyncio.wait({future})  # a thread cannot be cancelled, and this one writes into the folder
            entries = {"listeners": tuple(translation.listeners), "routes": tuple(translation.routes)}
            config = base_config.config.model_copy(update=entries)
            if (config, translation.reserved_hosts) != self._applied_config:
                await self._apply_config(
                    LoadedConfig(Path(temp_dir, "gateway.yaml"), config, translation.reserved_hosts)
                )
                self._applied_config = (config, translation.reserved_hosts)
        self._applied_objects = objects
        return translation

    # --- writing -----------------------------------------------------------------------------------------------------------

    async def _write_loop(self) -> None:
        """Runs as its own task, because a thousand new routes take seconds. The API may refuse a write permanently, so
        each failed write has its own exponential backoff and blocks no other.
        """
        clock = asyncio.get_running_loop().time
        failed: dict[tuple[str, str], FailedWrite] = {}
        while True:
            next_retry_at = min((failure.retry_at for failure in failed.values()), default=None)
            await wait_for_event(
                self._write_needed, None if next_retry_at is None else max(0.0, next_retry_at - clock())
            )
            self._write_needed.clear()
            previously_failed, failed = failed, {}
            for key, write in () if self._translation is None else self._iter_pending_writes(self._translation):
                last_failure = previously_failed.get(key, FailedWrite())
                if clock() < last_failure.retry_at:
                    failed[key] = last_failure
                    continue
                try:
                    await write()
                except KubernetesApiError as error:
                    backoff = min(2 * last_failure.backoff_seconds, MAX_BACKOFF_SECONDS)
                    failed[key] = FailedWrite(str(error), backoff, clock() + backoff)
            for message in sorted(
                {failure.error for failure in failed.values()}
                - {failure.error for failure in previously_failed.values()}
            ):
                logger.warning("objects in Kubernetes are not up to date: %s; trying again", message)

    async def _refresh_events(self) -> None:
        while True:
            await asyncio.sleep(EVENT_REFRESH_INTERVAL_SECONDS)
            self._created_events.clear()
            self._write_needed.set()

    def _iter_pending_writes(
        self, translation: Translation
    ) -> Iterator[tuple[tuple[str, str], Callable[[], Awaitable[None]]]]:
        """The pending writes, keyed by path and version, so that a new version starts without backoff."""
        cluster = self._cluster
        for item in translation.services_to_apply:
            path = Kind.SERVICE.object_path(get_namespaced_name(item))
            yield (path, item["metadata"]["annotations"][DIGEST_ANNOTATION]), partial(cluster.apply, path, item)
        for path in map(Kind.SERVICE.object_path, translation.services_to_delete):
            yield (path, ""), partial(cluster.delete, path)
        for update in translation.statuses:
            path, version = (
                update.kind.object_path(get_namespaced_name(update.obj)),
                update.obj["metadata"]["resourceVersion"],
            )
            yield (path, version), partial(cluster.set_status, path, version, update.status)
        warnings = {(item.ingress["metadata"]["uid"], item.message): item for item in translation.warnings}
        self._created_events.intersection_update(warnings)
        for key in warnings.keys() - self._created_events:
            yield key, partial(self._create_event, key, warnings[key])

    async def _create_event(self, key: tuple[str, str], warning: IngressWarning) -> None:
        await self._cluster.create_warning_event(*warning)
        self._created_events.add(key)


def _store_certificate(temp_dir: Path, is_valid_key_pair: KeyPairValidator, secret: KubeObject) -> Certificate | None:
    """Writes the Secret to files, as `ssl` requires. Their names are digests, so a renewal changes them."""
    data = secret.get("data") or {}
    pair = [b64decode(data.get(key) or "") for key in ("tls.crt", "tls.key")]
    name = sha256(b"\0".join(pair)).hexdigest()
    files = {"cert": f"{name}.crt", "key": f"{name}.key"}
    for file_name, content in zip(files.values(), pair, strict=True):
        (temp_dir / file_name).write_bytes(content)
    return (
        Certificate.model_validate(files)
        if is_valid_key_pair(*(temp_dir / file_name for file_name in files.values()))
        else None
    )
