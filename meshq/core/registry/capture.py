"""The capture table, which lists the Service ports of a namespace that sidecars capture (docs/internals/capture.md).

A *captured* call is one that an unmodified app sends to a Kubernetes Service, and that nftables redirects to its
sidecar. The sidecar looks up the cluster IP and port in these tables. It then sends the call through the mesh, or lets
it *pass through* to its original destination.

The registry stores a table as if it were the route policy of a service with a reserved name. So only operators can
write it, and it is distributed, cached and recovered like a policy. Every sidecar reads all tables of its cluster,
so their records are encoded as arrays, and a new field goes at the end of its class.
"""

from collections.abc import Callable, Mapping, Sequence

from msgspec import Struct
from msgspec.structs import replace

CAPTURE_PORT = 3603
"""The port to which sidecar/capture.nft redirects connections."""
TABLE_PREFIX = "meshq-capture-"
"""The start of a table's name, which continues with `<cluster name>_<namespace>`. No service may have such a name."""

Endpoint = tuple[str, int]
"""A cluster IP and a port."""
Labels = tuple[tuple[str, str], ...]
PodPort = tuple[str, int]
"""The name of a pod's TCP port, or "", and its number."""
OpenPort = str | tuple[int, int]
"""The name of a pod's port that a NetworkPolicy admits, or the first and the last number of a range."""
OpenPorts = tuple[OpenPort, ...]

ZONE_LABEL = "topology.kubernetes.io/zone"
"""Kubernetes 1.35 and later copy this label from a node to its pods."""

SOFT_REASONS = ("unmeshed-pods", "unknown-zone")
"""The keys of `NOT_CAPTURED_REASONS` that apply only to calls that may pass through. Other calls still use the mesh."""
NOT_CAPTURED_REASONS = {
    "opted-out": "it, its namespace or one of its pods has meshq.io/capture: disabled, or its pods get no sidecar",
    "headless": "it has no cluster IP",
    "no-selector": "it has no selector",
    "not-tcp": "it does not use TCP",
    "special-routing": "meshq cannot honour its internalTrafficPolicy or publishNotReadyAddresses",
    "unknown-zone": f"it prefers the caller's zone, but a pod lacks the label {ZONE_LABEL}, which Kubernetes 1.35 adds",
    "no-pods": "it selects no pod that has its target port",
    "unmeshed-pods": "it selects pods without a sidecar: if they should have one, restart them",
    "several-services": "its pods belong to several mesh services: give them the same meshq.io/service annotation",
    "other-port": "it targets a port for metrics, debugging or peers, or one that the app does not have",
    "no-app-port": "its pods had no HTTP port when they got their sidecars: restart them, or set meshq.io/app-port",
    "opaque": "its name starts with tcp: if it carries HTTP or gRPC, set its appProtocol to http or grpc",
    "not-http": "its protocol is unknown: if it carries HTTP or gRPC, set its appProtocol to http or grpc",
    "unsupported-protocol": "it carries TLS, a database protocol or another protocol that is not HTTP or gRPC",
    "ingress-policy": "a NetworkPolicy restricts it: to capture it, list its callers in the MeshService's route.allow",
    "other-mesh": "its pods belong to Istio or Linkerd: to capture anyway, annotate them meshq.io/capture: enabled",
    "unregistered": "none of its pods has registered with the mesh yet",
    "passthrough": "calls to it have bypassed the mesh in the last minute",
    "too-large": "its namespace or its pods' labels exceed meshq's size limits",
    "egress-policy": "an egress NetworkPolicy restricts it: to capture anyway, annotate it meshq.io/capture: enabled",
    "no-rules": "a pod has no capture rules: see its meshq.io/warnings annotation and the log of meshq-init",
    "bypassed": "a socket-level load balancer bypasses the capture rules: install meshq with capture.ebpf=true, or set "
    "Cilium's socketLB.hostNamespaceOnly=true or Calico's bpfConnectTimeLoadBalancing=Disabled. With "
    "capture.ebpf, see the log of meshq-ebpf",
    "ebpf-full": "the eBPF programs have no room for a pod's Service ports: check that meshq-ebpf runs on its node, and "
    "opt Services out if there are more than 8,192 ports",
    "early-connections": "a pod has connections that it opened before they could be captured: restart it",
    "unknown-cluster": "a pod's Secret does not name its cluster, and the mesh has others: annotate it meshq.io/cluster",
}
"""Why a Service's port is not captured, or why a service does not capture its own calls.

The values are shown to users. In them, "it" is that port or service.
"""

PASSTHROUGH_REASONS = NOT_CAPTURED_REASONS | {
    "broker": "the broker is unavailable, or blocks publishing",
    "unreachable": "the mesh cannot reach a Ready pod: check that its sidecars can connect to the broker and to Redis",
    "no-ready-pod": "the mesh knows no pod that is Ready and passes its sidecar's probe",
    "target-full": "a pod has as many open requests as its sidecar holds by default: unless `meshq check` reports "
    "its app as hung, add pods, or set MESHQ_APP_MAX_OPEN",
    "caller-full": "the caller has more pending calls than its sidecar can hold: add pods to the caller or the target",
    "other-protocol": "the connection carries TLS, or another protocol that is not HTTP",
    "own-connection": "it is a CONNECT, proxy, upgrade, NTLM or Negotiate request, or is not valid HTTP/1.1",
    "released": "the port is no longer captured, but the caller still has a connection to it",
}
"""Why a captured request or connection goes to its original destination instead of through the mesh."""

FAILURE_REASONS = {
    "no-instance": "it has no Ready pod, and none is known to be starting",
    "unavailable": "the mesh cannot carry them, and they fail closed",
    "denied": "its pods are healthy, but the caller cannot connect to it: check the network's policies, and that the "
    "app listens on the target port",
    "deadline": "no pod took them in time",
    "overloaded": "the caller's pending calls exceed its MESHQ_MAX_MEMORY",
}
"""Why captured requests fail without using the mesh or passing through, by error code."""

MESH_ONLY_REASONS = {
    "strict": "the Service, the caller or one of their namespaces has meshq.io/capture: strict",
    "allow": "its route policy has an allow list",
    "split": "its route policy splits its traffic, and a pod could get more than its share",
    "app-settings": "it sets MESHQ_APP_TOKEN, or sets MESHQ_APP_CONCURRENCY and may have a pod that does not admit "
    "direct requests",
    "access": "the access policy may deny the call",
    "policy-unknown": "its route policy is unknown",
}
"""Why the calls to a Service's port fail closed: they wait for the mesh or fail, and never pass through."""


class ServicePort(Struct, frozen=True, kw_only=True, array_like=True):
    """One port of a Kubernetes Service."""

    name: str
    port: int
    reason: str = ""
    """A key of `NOT_CAPTURED_REASONS`, or "" if the mesh can carry its calls."""
    service: str = ""
    """The mesh service of its pods, or ""."""
    addresses: tuple[str, ...] = ()
    """Its cluster IPs; empty if it does not lead to an HTTP or gRPC port."""
    selector: Labels = ()
    target_port: str = ""
    """The number or the name of the pods' port."""
    has_affinity: bool = False
    is_strict: bool = False
    """Whether `meshq.io/capture: strict` applies to the Service, or closes its target port."""
    mesh_only: str = ""
    """A key of `MESH_ONLY_REASONS` that follows from its pods or its MeshService, or "".

    Callers disregard `app-settings` while all of its Ready pods admit direct requests.
    """
    ready: frozenset[str] = frozenset()
    """The instance IDs of its Ready pods that have a sidecar."""
    unready: frozenset[str] = frozenset()
    """The instance IDs of its pods that are not Ready, or lack the port. One in neither set is newer than the table."""
    terminating: frozenset[str] = frozenset()
    """Those of `unready` that are being deleted."""
    is_pod_coming: bool = False
    """Whether it has no Ready pod, but one is starting or an autoscaler can start one."""
    last_ready_ms: int = 0
    """The mesh time at which it lost its last Ready pod; 0 if it has one, or never had."""
    pod_labels: Labels = ()
    """The labels of one of its pods. With `workload`, they stand in for the pods while there are none."""
    workload: str = ""
    policy_mesh_only: str = ""
    """A key of `MESH_ONLY_REASONS` that follows from its route policy, for the sidecars that have not read that."""
    pod_ports: tuple[PodPort, ...] = ()
    """The distinct ports to which `target_port` leads on its pods, or on the last pods that it had."""
    prefers_same_zone: bool = False
    """Whether the Service has `trafficDistribution` or topology-aware routing."""
    admits_direct_requests: bool = False
    """Whether the sidecars of all registered Ready pods admit direct requests to this port, and so enforce their limits.

    While there is no such pod, it keeps its last value. A caller reads it only if it has neither Redis nor the broker.
    """

    @property
    def may_use_mesh(self) -> bool:
        """Whether the mesh can carry its calls, at least to the pods that have a sidecar."""
        return not self.reason or self.reason in SOFT_REASONS

    def format_name(self, namespace: str) -> str:
        return f"{self.name}.{namespace}:{self.port}"

    def selects(self, instance: str, labels: Mapping[str, str]) -> bool:
        """Return whether the instance with this ID and these pod labels is one of the Service's pods."""
        return instance in self.ready or all(labels.get(name) == value for name, value in self.selector)


class PortEndpoints(Struct, frozen=True, kw_only=True, array_like=True):
    """The fields of a `ServicePort` that change with its pods. Only the sidecars that use its service read them."""

    name: str
    port: int
    ready: tuple[str, ...] = ()
    unready: tuple[str, ...] = ()
    terminating: tuple[str, ...] = ()
    is_pod_coming: bool = False
    last_ready_ms: int = 0

    @classmethod
    def from_port(cls, port: ServicePort) -> PortEndpoints:
        return cls(
            name=port.name,
            port=port.port,
            ready=tuple(sorted(port.ready)),
            unready=tuple(sorted(port.unready)),
            terminating=tuple(sorted(port.terminating)),
            is_pod_coming=port.is_pod_coming,
            last_ready_ms=port.last_ready_ms,
        )

    def apply_to(self, port: ServicePort) -> ServicePort:
        return replace(
            port,
            ready=frozenset(self.ready),
            unready=frozenset(self.unready),
            terminating=frozenset(self.terminating),
            is_pod_coming=self.is_pod_coming,
            last_ready_ms=self.last_ready_ms,
        )


class CaptureCaller(Struct, frozen=True, kw_only=True, array_like=True):
    """How a mesh service captures its own calls, and how others may reach its pods."""

    service: str = ""
    """Its identifier. "" stands for each service of the namespace that the table does not list."""
    reason: str = ""
    """A key of `NOT_CAPTURED_REASONS` if its calls may not use the mesh."""
    is_strict: bool = False
    callees: tuple[str, ...] | None = None
    """The services that the access policy is known to let it call; None for all."""
    open_ports: OpenPorts = ()
    """The exceptions to the reason `egress-policy`: the ports that its NetworkPolicies let it reach on every pod."""
    direct_ports: tuple[int, ...] = ()
    """Its pods' HTTP and gRPC ports whose Services let the sidecar admit direct requests."""
    has_opted_in: bool = False
    """Whether its pods have `meshq.io/capture: enabled`, so that their calls need no test connection."""
    is_isolated: bool | None = False
    """Whether a user's NetworkPolicy restricts ingress to its app; None if one may, but it has no pod to examine."""
    has_allow: bool = False
    """Whether its MeshService has `allow`. A new instance then waits for its route policy."""

    def get_reason(self, port: ServicePort) -> str:
        """Return `reason` if that applies to its calls to this port, or else ""."""
        if self.reason != "egress-policy" or not port.pod_ports:
            return self.reason
        return "" if all(is_open(each, self.open_ports) for each in port.pod_ports) else self.reason


class PodSelection(Struct, frozen=True, kw_only=True, array_like=True, order=True):
    """Records that a Kubernetes Service selects pods of a mesh service, whether or not it has a captured port."""

    name: str
    """The Kubernetes Service; "" if the namespace is too large to examine, so that any Service may select them."""
    service: str


class CaptureTable(Struct, frozen=True, kw_only=True, array_like=True):
    """What is captured in one namespace."""

    ports: tuple[ServicePort, ...]
    callers: tuple[CaptureCaller, ...]
    policy_services: tuple[str, ...] = ()
    """The services whose permissions `meshq policy` manages, so that only the broker knows them."""
    selections: tuple[PodSelection, ...] = ()

    def get_endpoints(self) -> dict[str, list[PortEndpoints]]:
        """Return the endpoints of the ports, by mesh service."""
        endpoints: dict[str, list[PortEndpoints]] = {}
        for port in self.ports:
            if port.service:
                endpoints.setdefault(port.service, []).append(PortEndpoints.from_port(port))
        return endpoints

    def with_endpoints(self, endpoints: Mapping[str, Sequence[PortEndpoints]]) -> CaptureTable:
        """Return the table with these services' endpoints replaced."""
        by_port = {(service, each.name, each.port): each for service in endpoints for each in endpoints[service]}
        ports = list(self.ports)
        for index, port in enumerate(ports):
            if port.service in endpoints and (update := by_port.get((port.service, port.name, port.port))):
                ports[index] = update.apply_to(port)
        return replace(self, ports=tuple(ports))

    def without_endpoints(self, keep: Callable[[str], bool] = lambda service: False) -> CaptureTable:
        endpoints: dict[str, list[PortEndpoints]] = {}
        for port in self.ports:
            has_endpoints = port.ready or port.unready or port.is_pod_coming or port.last_ready_ms
            if has_endpoints and port.service and not keep(port.service):
                endpoints.setdefault(port.service, []).append(PortEndpoints(name=port.name, port=port.port))
        return self.with_endpoints(endpoints) if endpoints else self


def is_open(port: PodPort, open_ports: OpenPorts) -> bool:
    name, number = port
    return any(each == name if isinstance(each, str) else each[0] <= number <= each[1] for each in open_ports)


def get_table_prefix(cluster: str) -> str:
    """Return the start of the names of a cluster's tables, or of all tables if `cluster` is ""."""
    return f"{TABLE_PREFIX}{cluster}_" if cluster else TABLE_PREFIX


def get_cluster_prefix(table_name: str) -> str:
    """Return the part of a table's name that all tables of its cluster share."""
    return table_name.partition("_")[0]


def is_table_name(name: str) -> bool:
    """Return whether a name in the registry belongs to a capture table, and not to a service."""
    return name.startswith(TABLE_PREFIX)
