"""Keeps an in-memory copy of Kubernetes objects up to date, by listing and then watching them."""

import asyncio
import logging
from collections import Counter
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from typing import Any, NamedTuple, Protocol

from meshq.kube.api.errors import KubernetesApiError
from meshq.kube.quota import MAX_OBJECT_BYTES, STATUS_BYTES, NamespaceQuota, measure

logger = logging.getLogger(__name__)

KubeObject = Mapping[str, Any]
NamespacedName = tuple[str, str]
"""(namespace, name). The namespace is empty for a cluster-scoped object."""

RETRY_DELAY_SECONDS = 1.0
"""Delay before a retry after a Kubernetes API error."""
MAX_RETRY_DELAY_SECONDS = 60.0
"""Bounds the `Retry-After` of an overloaded API server."""
MIN_WATCH_SECONDS = 1.0
"""A shorter watch counts as failed, as in client-go. Resuming it could loop without ever receiving an event."""
MISSING_KIND_POLL_INTERVAL_SECONDS = 10.0
"""Interval between checks whether a missing CRD has been installed."""
MAX_REJECTIONS_PER_NAMESPACE = 500
"""The number of rejected objects of one kind that are remembered, so that their rejection can be reported."""


class ObjectSource(Protocol):
    """Lists and watches Kubernetes objects. Every method may raise KubernetesApiError."""

    async def list_objects(self, path: str, select: Callable[[KubeObject], Any] = ...) -> tuple[Sequence[Any], str]:
        """Return the objects at `path` and the list's resource version, which is empty if the CRD is not installed.

        `select` converts each object as it arrives, so that a long list is never in memory in full.
        """

    def watch(self, path: str, version: str) -> AsyncIterator[tuple[str, KubeObject]]:
        """Yield (event type, object) pairs, until the watch ends after a few minutes.

        The type is `ADDED`, `MODIFIED`, `DELETED` or `BOOKMARK`. A bookmark's object has only a resource version.
        """


def get_namespaced_name(obj: KubeObject) -> NamespacedName:
    metadata = obj["metadata"]
    return metadata.get("namespace", ""), metadata["name"]


class RejectedObject(NamedTuple):
    """An object that is not cached, because it exceeds its namespace's quota or `select` cannot read it."""

    stub: KubeObject
    """The object's identity and status."""
    reason: str


class ObjectCache:
    """The objects of one kind, within a quota for each namespace.

    While the Kubernetes API is unreachable, it keeps the last known objects.

    Args:
        source: The Kubernetes API client.
        path: The API path that lists the objects, optionally with a selector.
        on_change: Called with the names of the objects that were added, changed or deleted.
        select: Reduces an object to the parts that are kept. A change to other parts does not call `on_change`.
        max_object_bytes: The size limit for the kept parts of one object.
    """

    def __init__(
        self,
        source: ObjectSource,
        path: str,
        on_change: Callable[[Sequence[NamespacedName]], None] = lambda _: None,
        select: Callable[[KubeObject], KubeObject] = lambda obj: obj,
        max_object_bytes: int = MAX_OBJECT_BYTES,
    ) -> None:
        self._source = source
        self._path = path
        self._on_change = on_change
        self._select = select
        self.objects: dict[NamespacedName, KubeObject] = {}
        self.rejected: dict[NamespacedName, RejectedObject] = {}
        """The objects that are missing from `objects`, because they exceed the quota."""
        self._quota = NamespaceQuota(max_object_bytes)
        self._rejection_counts = Counter[str]()
        self.is_listed = False
        """Whether `objects` is complete. It is False before the first listing, and while the CRD is not installed."""
        self.has_synced = False
        """Whether a listing has succeeded, or has found that the CRD is not installed."""
        self.is_failing = False
        """Whether `objects` may be wrong: the watch fails, or the CRD vanished without its objects being deleted."""
        self._is_crd_removed = False
        """Whether the CRD vanished while objects were cached, and has not come back."""

    async def refresh(self) -> str:
        """List the objects once. Raises KubernetesApiError.

        Returns:
            The resource version from which to watch, or "" if the kind's CRD is not installed.
        """
        self._rejection_counts.clear()
        items, version = await self._source.list_objects(self._path, self._build_entry)
        old_entries = self.objects | self.rejected
        entries = dict(filter(None, items))
        self.objects = {name: entry for name, entry in entries.items() if not isinstance(entry, RejectedObject)}
        self.rejected = {name: entry for name, entry in entries.items() if isinstance(entry, RejectedObject)}
        self._quota.retain(self.objects)
        self.is_listed = bool(version)
        self.has_synced = True
        if version:
            self._is_crd_removed = False
        elif old_entries:
            self._is_crd_removed = True
        self.is_failing = self._is_crd_removed
        changed = [name for name in old_entries.keys() | entries.keys() if old_entries.get(name) != entries.get(name)]
        if changed:
            self._on_change(changed)
        return version

    async def run(self) -> None:
        """Follow changes until cancelled. List again after an error, such as 410 Gone for an expired version."""
        last_error = ""
        while True:
            try:
                version = await self.refresh()
                if not version:
                    await asyncio.sleep(MISSING_KIND_POLL_INTERVAL_SECONDS)
                    continue
                while version:
                    version = await self._watch(version)
                    last_error = ""
            except KubernetesApiError as error:
                if str(error) != last_error:
                    logger.warning("Kubernetes watch failed: %s; keeping the last known objects and retrying", error)
                last_error = str(error)
                self.is_failing = True
                await asyncio.sleep(min(MAX_RETRY_DELAY_SECONDS, max(RETRY_DELAY_SECONDS, error.retry_after_seconds)))

    async def _watch(self, version: str) -> str:
        """Apply the events of one watch. Return the version from which to resume, or "" if a listing is needed."""
        now = asyncio.get_running_loop().time
        started_at = now()
        async for event_type, obj in self._source.watch(self._path, version):
            if event_type != "BOOKMARK":
                self._apply_event(event_type, obj)
            version = obj["metadata"]["resourceVersion"]
        if now() - started_at < MIN_WATCH_SECONDS:
            raise KubernetesApiError(f"the watch of {self._path} ended immediately")
        # An object that was rejected since the last listing may fit now, and no event would deliver it again.
        return "" if self._rejection_counts else version

    def _apply_event(self, event_type: str, obj: KubeObject) -> None:
        name = get_namespaced_name(obj)
        namespace, _ = name
        if name in self.rejected:
            self._rejection_counts[namespace] -= 1
        old_entry = self.rejected.pop(name, None) or self.objects.pop(name, None)
        self._quota.release(name)

        entry = None
        named_entry = None if event_type == "DELETED" else self._build_entry(obj)
        if named_entry is not None:
            _, entry = named_entry
        if isinstance(entry, RejectedObject):
            self.rejected[name] = entry
        elif entry is not None:
            self.objects[name] = entry
        if entry != old_entry:
            self._on_change([name])

    def _build_entry(self, obj: KubeObject) -> tuple[NamespacedName, KubeObject | RejectedObject] | None:
        """Charge an object to its namespace's quota, and return its name and its cache entry.

        The entry is the result of `select`, or a `RejectedObject`. None means that the object is rejected and not even
        remembered, because its namespace has reached `MAX_REJECTIONS_PER_NAMESPACE`.
        """
        name = get_namespaced_name(obj)
        try:
            selected = self._select(obj)
        except Exception as error:  # noqa: BLE001 - one tenant's object must not end the watch of all others
            reason = f"meshq cannot read it: {error!r:.200}"
        else:
            reason = self._quota.reserve(name, selected)
            if not reason:
                return name, selected
        namespace, _ = name
        if self._rejection_counts[namespace] >= MAX_REJECTIONS_PER_NAMESPACE:
            return None
        self._rejection_counts[namespace] += 1
        return name, RejectedObject(_build_stub(obj), reason)


def _build_stub(obj: KubeObject) -> KubeObject:
    """Return the parts of an object that are needed to report its rejection."""
    keys = ("namespace", "name", "uid", "generation", "resourceVersion", "creationTimestamp")
    status = obj.get("status") or {}
    return {
        "metadata": {key: obj["metadata"].get(key) for key in keys},
        "status": status if measure(status) <= STATUS_BYTES else {},
    }
