"""Keeps an in-memory copy of Kubernetes objects up to date, by listing and then watching them."""

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from typing import Any, Protocol

from meshq.core.scaling.deployment import KubernetesApiError

logger = logging.getLogger(__name__)

KubeObject = Mapping[str, Any]
NamespacedName = tuple[str, str]
"""(namespace, name). The namespace is empty for a cluster-scoped object."""

RETRY_DELAY_SECONDS = 1.0
"""Delay before a retry after a Kubernetes API error."""
MISSING_KIND_POLL_INTERVAL_SECONDS = 10.0
"""Interval between checks whether a missing CRD has been installed."""


class ObjectSource(Protocol):
    """Lists and watches Kubernetes objects. Every method may raise KubernetesApiError."""

    async def list_objects(self, path: str, select: Callable[[KubeObject], Any] = ...) -> tuple[Sequence[Any], str]:
        """Return the objects at `path` and the list's resource version, which is empty if the CRD is not installed.

        `select` converts each object as it arrives, so that a long list is never in memory in full.
        """

    def watch(self, path: str, version: str) -> AsyncIterator[tuple[str, KubeObject]]:
        """Yield (event type, object) pairs: `ADDED`, `MODIFIED` or `DELETED`. The watch ends after a few minutes."""


def get_namespaced_name(obj: KubeObject) -> NamespacedName:
    metadata = obj["metadata"]
    return metadata.get("namespace", ""), metadata["name"]


class ObjectCache:
    """The objects of one kind. While the Kubernetes API is unreachable, it keeps the last known ones.

    Args:
        source: The Kubernetes API client.
        path: The API path that lists the objects, optionally with a selector.
        on_change: Called with the names of the objects that were added, changed or deleted.
        select: Reduces an object to the parts that are kept. A change to other parts does not call `on_change`.
    """

    def __init__(
        self,
        source: ObjectSource,
        path: str,
        on_change: Callable[[Sequence[NamespacedName]], None] = lambda _: None,
        select: Callable[[KubeObject], KubeObject] = lambda obj: obj,
    ) -> None:
        self._source = source
        self._path = path
        self._on_change = on_change
        self._select = select
        self.objects: dict[NamespacedName, KubeObject] = {}
        self.is_listed = False
        """Whether `objects` is complete. It is False before the first listing, and while the CRD is not installed."""
        self.is_failing = False
        """Whether `objects` may be wrong: the watch fails, or the CRD vanished without its objects being deleted."""
        self._is_crd_removed = False

    async def refresh(self) -> str:
        """List the objects once, and return the list's resource version. Raises KubernetesApiError."""
        items, version = await self._source.list_objects(
            self._path, lambda obj: (get_namespaced_name(obj), self._select(obj))
        )
        old, self.objects = self.objects, dict(items)
        self.is_listed = bool(version)
        self.is_failing = self._is_crd_removed = not version and (bool(old) or self._is_crd_removed)
        if changed := [name for name in old.keys() | self.objects.keys() if old.get(name) != self.objects.get(name)]:
            self._on_change(changed)
        return version

    async def run(self) -> None:
        """Follow changes until cancelled. List again whenever the watch ends, to catch missed changes."""
        last_error = ""
        while True:
            try:
                version = await self.refresh()
                if not version:
                    await asyncio.sleep(MISSING_KIND_POLL_INTERVAL_SECONDS)
                    continue
                async for event_type, obj in self._source.watch(self._path, version):
                    name = get_namespaced_name(obj)
                    if event_type == "DELETED":
                        self.objects.pop(name, None)
                    elif (selected := self._select(obj)) != self.objects.get(name):
                        self.objects[name] = selected
                    else:
                        continue
                    self._on_change([name])
                last_error = ""
            except KubernetesApiError as error:
                if str(error) != last_error:
                    logger.warning("Kubernetes watch failed: %s; keeping the last known objects and retrying", error)
                last_error, self.is_failing = str(error), True
                await asyncio.sleep(RETRY_DELAY_SECONDS)
