"""The record of the namespaces that need a clean-up after their deletion.

Only the markers of its users show that a namespace belonged to this cluster, and those users are removed as soon as it
is deleted or disabled. So it is first recorded in a ConfigMap, which outlasts the controller and a loss of Redis's data.
"""

import asyncio
from collections.abc import Callable, Mapping

from meshq.kube.controller.cluster import Cluster

CONFIG_MAP_NAME = "meshq-deleted-namespaces"
CLUSTER_ID_KEY = "cluster.id"
"""Identifies the writer, so that a cluster that is restored from a backup ignores the record. No namespace has a dot."""
NOT_DELETED = 0
"""Stored in place of the deletion time while the namespace exists."""


class DeletionLog:
    """The ConfigMap in meshq's `namespace`, for one term of a leader. Methods may raise `KubernetesApiError`."""

    def __init__(self, cluster: Cluster, namespace: str, on_added: Callable[[], None]) -> None:
        self._cluster = cluster
        self._on_added = on_added
        self._collection_path = f"/api/v1/namespaces/{namespace}/configmaps"
        self._path = f"{self._collection_path}/{CONFIG_MAP_NAME}"
        self._lock = asyncio.Lock()
        self._deletions: dict[str, int] | None = None

    async def read(self) -> Mapping[str, int]:
        """Return the mesh time of each namespace's deletion, or `NOT_DELETED`."""
        async with self._lock:
            return await self._load()

    async def add(self, entries: Mapping[str, int]) -> None:
        async with self._lock:
            deletions = await self._load()
            if not entries.items() <= deletions.items():
                await self._store({**deletions, **entries})
                self._on_added()

    async def remove(self, namespace: str, deleted_ms: int) -> None:
        """Remove an entry, unless the namespace has been recreated and deleted again since `deleted_ms`."""
        async with self._lock:
            deletions = await self._load()
            await self._store(dict(deletions.items() - {(namespace, deleted_ms)}))

    async def _load(self) -> dict[str, int]:
        if self._deletions is None:
            config_map = await self._cluster.api.send("GET", self._path, ignored_statuses={404}) or {}
            entries = dict(config_map.get("data") or {})
            is_own = entries.pop(CLUSTER_ID_KEY, "") == self._cluster.id
            self._deletions = {name: int(text) for name, text in entries.items() if is_own and text.isdecimal()}
        return self._deletions

    async def _store(self, deletions: dict[str, int]) -> None:
        entries = {namespace: str(deleted_ms) for namespace, deleted_ms in deletions.items()}
        config_map = {"metadata": {"name": CONFIG_MAP_NAME}, "data": {CLUSTER_ID_KEY: self._cluster.id, **entries}}
        if await self._cluster.api.send("PUT", self._path, config_map, ignored_statuses={404}) is None:
            await self._cluster.api.send("POST", self._collection_path, config_map)
        self._deletions = deletions
