"""Parses a pod's /etc/resolv.conf, and maps Kubernetes Service names to mesh services."""

from collections.abc import Iterable
from typing import NamedTuple

from meshq.core.hosts import is_ip_address
from meshq.core.ip import parse_ip_address
from meshq.core.names import qualify
from meshq.core.registry.instances import ServiceRecord, Snapshot

MAX_NAMESERVERS = 3
"""Number of resolv.conf nameservers that are used. glibc ignores any further ones (resolv.conf(5), MAXNS)."""
DEFAULT_CLUSTER_DOMAIN = "cluster.local"
"""The default cluster DNS domain in kubeadm and in managed Kubernetes clusters."""
DNS_PORT = 53
LOOPBACK_ADDRESSES = ("127.0.0.1", "::1")


class ResolvConf(NamedTuple):
    """The nameservers and search domains from resolv.conf."""

    servers: tuple[str, ...] = ()
    """The nameservers' IP addresses. An IPv6 address may end in `%interface`."""
    search_domains: tuple[str, ...] = ()


class ClusterZone(NamedTuple):
    """The pod's namespace and the cluster's DNS domain."""

    namespace: str | None
    """The pod's namespace, or None if unknown, in which case `<service>.<namespace>.svc` matches any namespace."""
    domain: str = DEFAULT_CLUSTER_DOMAIN


class Zone(NamedTuple):
    """The configuration of the DNS names that this sidecar resolves itself instead of forwarding them."""

    domain: str
    port: int
    """The loopback port on which the sidecar accepts calls and routes them by their Host header."""
    has_ipv6: bool
    cluster: ClusterZone | None = None
    """The cluster whose Kubernetes Service names resolve to this sidecar, or None if MESHQ_DNS_CAPTURE is off."""
    excluded_services: frozenset[str] = frozenset()
    """Kubernetes Service names that never resolve to this sidecar: those of the broker and the registry."""
    namespace: str = ""
    """The namespace of the services that host names refer to (MESHQ_NAMESPACE)."""

    def find_service(self, name: str, snapshot: Snapshot) -> ServiceRecord | None:
        """Return the registered service that one label of a host name refers to."""
        return None if "_" in name else snapshot.services.get(qualify(name, self.namespace))

    def match_captured_service(self, name: str, snapshot: Snapshot) -> str | None:
        """Return the mesh service that a lowercase Kubernetes host name refers to, or None to resolve it upstream.

        No name matches before the first registry snapshot, because the broker and the registry are resolved by such
        names.
        """
        service = None if self.cluster is None else parse_cluster_name(name, self.cluster)
        if service is None or service in self.excluded_services:
            return None
        record = self.find_service(service, snapshot)
        # A service without any major version cannot be called.
        return service if record is not None and record.majors else None


def parse_resolv_conf(text: str) -> ResolvConf:
    """Parse resolv.conf(5), skipping invalid lines. The last `search` or `domain` line takes precedence."""
    servers: list[str] = []
    search_domains: tuple[str, ...] = ()
    for line in text.splitlines():
        tokens = line.split()
        if len(tokens) < 2 or tokens[0][0] in "#;":
            continue
        if tokens[0] == "nameserver" and is_ip_address(tokens[1]):
            servers.append(tokens[1])
        elif tokens[0] in ("search", "domain"):
            search_domains = tuple(token.rstrip(".").lower() for token in tokens[1:] if token.strip("."))
    return ResolvConf(tuple(servers[:MAX_NAMESERVERS]), search_domains)


def filter_upstream_servers(servers: Iterable[str], own_port: int) -> tuple[str, ...]:
    """Return `servers` without this sidecar itself, which listens on loopback at `own_port`.

    Servers in resolv.conf always use port 53. 0.0.0.0 and :: count as this sidecar, but 127.0.0.53 does not, because
    127.0.0.1 is the only IPv4 address that the sidecar binds.
    """
    return tuple(server for server in servers if own_port != DNS_PORT or not _is_local_address(server))


def detect_cluster_zone(search_domains: Iterable[str]) -> ClusterZone:
    """Derive the namespace and cluster domain from the kubelet's search list.

    The list looks like `shop.svc.cluster.local svc.cluster.local cluster.local`.
    """
    for domain in search_domains:
        namespace, _, rest = domain.partition(".")
        kind, _, cluster_domain = rest.partition(".")
        if namespace and kind == "svc" and cluster_domain:
            return ClusterZone(namespace, cluster_domain)
    return ClusterZone(None)


def parse_cluster_name(name: str, cluster: ClusterZone) -> str | None:
    """Return the Service name in a Kubernetes host name, or None if `name` is not one.

    `name` must be lowercase, without a trailing dot. The accepted forms are `orders`, `orders.shop`, `orders.shop.svc`
    and `orders.shop.svc.cluster.local`.
    """
    service, dot, rest = name.partition(".")
    if not rest:
        return None if dot else service or None
    namespace, _, suffix = rest.partition(".")
    if suffix not in ("", "svc", f"svc.{cluster.domain}"):
        return None
    if cluster.namespace is None:
        return service if suffix else None  # orders.shop may be an Internet host
    return service if namespace == cluster.namespace else None


def cluster_fqdn(service: str, cluster: ClusterZone) -> str | None:
    """Return the fully qualified Kubernetes name of a Service, or None if the namespace is unknown."""
    return None if cluster.namespace is None else f"{service}.{cluster.namespace}.svc.{cluster.domain}"


def _is_local_address(server: str) -> bool:
    address = parse_ip_address(server)
    return str(address) in LOOPBACK_ADDRESSES or address.is_unspecified
