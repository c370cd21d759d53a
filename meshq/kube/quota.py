"""Limits the memory that one namespace's Kubernetes objects take in a component that all namespaces share."""

from collections import Counter
from collections.abc import Callable, Container, Mapping
from typing import Any

from meshq.kube.api.errors import KubernetesApiError

KIB = 2**10
MIB = 2**20
BYTES_PER_VALUE = 64
"""The approximate memory for a parsed key or value, without its text."""
MAX_OBJECT_BYTES = MIB
"""The default limit for one object."""
MAX_MESH_SERVICE_BYTES = 32 * KIB
"""The limit for a MeshService, whose route policy every sidecar holds."""
MAX_NAMESPACE_BYTES = 8 * MIB
"""The limit for all objects of one kind in one namespace."""
STATUS_BYTES = 16 * KIB
"""The status bytes that are exempt from the limits, so that writing a status does not get its object rejected."""


def estimate_memory(text: bytes) -> int:
    """Return the approximate size in bytes of JSON text once it is parsed, which can be 40 times its length."""
    value_count = sum(text.count(delimiter) for delimiter in b"[{,:")  # one of these precedes each key and value
    return len(text) + BYTES_PER_VALUE * value_count


def measure(value: object) -> int:
    """Return the approximate size in bytes of parsed JSON."""
    return estimate_memory(repr(value).encode())


def select_mesh_service(obj: Mapping[str, Any]) -> Mapping[str, Any]:
    """Drop a MeshService's annotations, where `kubectl apply` stores a second copy of the spec."""
    return {**obj, "metadata": {key: value for key, value in obj["metadata"].items() if key != "annotations"}}


class NamespaceQuota:
    """Decides which objects of one kind may be kept in memory. An object that is kept is never displaced by another."""

    def __init__(self, max_object_bytes: int) -> None:
        self._max_object_bytes = max_object_bytes
        self._bytes_by_object: dict[tuple[str, str], int] = {}
        self._bytes_by_namespace = Counter[str]()

    def reserve(self, name: tuple[str, str], obj: Mapping[str, Any]) -> str:
        """Account for a new or changed object, given by (namespace, name). Return why it is rejected, or ""."""
        namespace, _ = name
        if not namespace:  # only operators create cluster-scoped objects
            return ""
        self.release(name)
        size = measure(obj) - min(measure(obj.get("status")), STATUS_BYTES)
        if size > self._max_object_bytes:
            return (
                f"it exceeds the size limit of {self._max_object_bytes // KIB} KiB, in which each key and value counts "
                f"as {BYTES_PER_VALUE} bytes more than its text: make it smaller"
            )
        if self._bytes_by_namespace[namespace] + size > MAX_NAMESPACE_BYTES:
            return (
                f"the objects of its kind in {namespace} exceed the size limit of {MAX_NAMESPACE_BYTES // MIB} MiB: "
                "delete some, and then change this one or wait 5 minutes"
            )
        self._bytes_by_object[name] = size
        self._bytes_by_namespace[namespace] += size
        return ""

    def release(self, name: tuple[str, str]) -> None:
        namespace, _ = name
        self._bytes_by_namespace[namespace] -= self._bytes_by_object.pop(name, 0)
        if not self._bytes_by_namespace[namespace]:
            del self._bytes_by_namespace[namespace]

    def retain(self, names: Container[tuple[str, str]]) -> None:
        """Release all objects except these."""
        for name in [name for name in self._bytes_by_object if name not in names]:
            self.release(name)


def limit_total(max_bytes: int, select: Callable[[Any], Any] = dict) -> Callable[[Any], Any]:
    """Wrap the `select` argument of `list_objects`, so that it raises KubernetesApiError above `max_bytes` in total."""
    total_bytes = 0

    def select_within_limit(obj: Any) -> Any:
        nonlocal total_bytes
        selected = select(obj)
        total_bytes += measure(selected)
        if total_bytes > max_bytes:
            raise KubernetesApiError(f"the objects exceed the size limit of {max_bytes // MIB} MiB: delete some")
        return selected

    return select_within_limit
