"""The capture table, which lists the Service ports of a namespace that sidecars capture (docs/internals/capture.md).

The controller stores it as the route policy of a reserved name, so it is distributed, cached and recovered like one.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

CAPTURE_PORT = 3603
"""The port to which sidecar/capture.nft redirects connections."""
TABLE_PREFIX = "meshq-capture-"
"""The start of a table's name, which continues with `<cluster ID>_<namespace>`. No service may have such a name."""

Endpoint = tuple[str, int]
"""A cluster IP and a port."""
Labels = tuple[tuple[str, str], ...]

REASONS = {
    "opted-out": "it, its namespace or one of its pods has meshq.io/capture: disabled",
    "headless": "it has no cluster IP",
    "no-selector": "it has no selector",
    "not-tcp": "it does not use TCP",
    "special-routing": "meshq cannot honour its internalTrafficPolicy or publishNotReadyAddresses",
    "no-pods": "it selects no pod",
    "unmeshed-pods": "it selects pods without a sidecar: if they should have one, restart them",
    "several-services": "its pods belong to several mesh services: give them the same meshq.io/service annotation",
    "other-port": "it does not target a port to which the sidecar delivers calls (meshq.io/app-port or app-grpc-port)",
    "not-http": "it is not known to carry HTTP/1.1 or gRPC without TLS: if it does, name the port http or grpc",
    "ingress-policy": "a NetworkPolicy selects its pods: to capture it, list its callers in the MeshService's route.allow",
    "unregistered": "none of its pods has registered with the mesh yet",
    "too-large": "its namespace or its pods' labels exceed meshq's size limits",
    "egress-policy": "an egress NetworkPolicy selects it: to capture anyway, annotate it meshq.io/capture: enabled",
    "no-rules": "a pod has no capture rules: see its meshq.io/warnings annotation and the log of meshq-init",
    "bypassed": "a socket-level load balancer bypasses the capture rules: with Cilium, set socketLB.hostNamespaceOnly=true",
    "several-clusters": "several clusters share this mesh, and their cluster IPs may overlap",
}
"""Why a Service's port is not captured, or why a service does not capture its own calls."""


class ServicePort(NamedTuple):
    """One port of a Kubernetes Service."""

    name: str
    port: int
    reason: str = ""
    """A key of `REASONS`, or "" if the port is captured."""
    service: str = ""
    """The mesh service whose app port it targets, or ""."""
    addresses: tuple[str, ...] = ()
    selector: Labels = ()
    has_affinity: bool = False
    unready: tuple[str, ...] = ()
    """The instances that fail a readiness probe which their sidecar does not repeat."""
    is_public: bool = False
    """Whether clients outside the cluster can reach it."""
    target_port: str = ""
    pod_labels: Labels = ()
    """The labels of one of its pods. With `target_port`, they stand in for the pods while there are none."""
    is_grpc: bool | None = None
    """If the app has separate ports for HTTP and gRPC, which of them it targets."""

    def selects(self, labels: Mapping[str, str]) -> bool:
        return all(labels.get(name) == value for name, value in self.selector)


class CaptureTable(NamedTuple):
    """What is captured in one namespace."""

    ports: tuple[ServicePort, ...]
    callers: Labels
    """Each mesh service that has pods, with the reason why it may not capture its calls, or ""."""


def decode_table(value: Any) -> CaptureTable:
    """Decode a table from JSON, in which its tuples are arrays. Raise ValueError or TypeError if it is malformed."""
    ports, callers = _to_tuples(value)
    return CaptureTable(tuple(ServicePort(*row[: len(ServicePort._fields)]) for row in ports), callers)


def _to_tuples(value: Any) -> Any:
    return tuple(map(_to_tuples, value)) if isinstance(value, list | tuple) else value
