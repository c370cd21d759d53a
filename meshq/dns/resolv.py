"""Reads the resolvers and the cluster's DNS zone from a pod's /etc/resolv.conf, and decides which of the cluster's
service names belong to the mesh.
"""

from collections.abc import Iterable
from typing import NamedTuple

from meshq.core.hosts import is_ip_address
from meshq.core.ip import parse_ip_address
from meshq.core.registry.instances import Snapshot

MAX_NAMESERVERS = 3
"""glibc reads only this many nameservers (resolv.conf(5), MAXNS), so the app would never ask a later one."""
DEFAULT_CLUSTER_DOMAIN = "cluster.local"
"""The default of kubeadm and of the managed clusters."""
DNS_PORT = 53
LOOPBACK = ("127.0.0.1", "::1")


class ResolvConf(NamedTuple):
    servers: tuple[str, ...] = ()
    """IP addresses; an IPv6 address may end in `%interface`."""
    search: tuple[str, ...] = ()


class ClusterZone(NamedTuple):
    namespace: str | None
    """None if the search list does not tell. Then full names of any namespace belong to the cluster."""
    domain: str = DEFAULT_CLUSTER_DOMAIN


class Zone(NamedTuple):
    """The names that this sidecar answers."""

    domain: str
    port: int
    """The port at which an app on this machine reaches the mesh by Host."""
    has_ipv6: bool
    cluster: ClusterZone | None = None
    """The cluster whose service names are answered too (MESHQ_DNS_CAPTURE), if any."""
    excluded_services: frozenset[str] = frozenset()
    """Names of services that are never captured: those of the broker and the registry."""

    def match_captured_service(self, name: str, snapshot: Snapshot) -> str | None:
        """The mesh service that this cluster host name (lower case) refers to; None if there is none or capture is off.
        Also None before the first picture, because the broker and the registry are looked up by such names.
        """
        service = None if self.cluster is None else parse_cluster_name(name, self.cluster)
        if service is None or service in self.excluded_services:
            return None
        record = snapshot.services.get(service)
        return service if record is not None and record.majors else None  # without majors it cannot be called


def parse_resolv_conf(text: str) -> ResolvConf:
    """As in resolv.conf(5): the last `search` or `domain` counts. Unreadable lines are skipped."""
    servers: list[str] = []
    search: tuple[str, ...] = ()
    for line in text.splitlines():
        tokens = line.split()
        if len(tokens) < 2 or tokens[0][0] in "#;":
            continue
        if tokens[0] == "nameserver" and is_ip_address(tokens[1]):
            servers.append(tokens[1])
        elif tokens[0] in ("search", "domain"):
            search = tuple(token.rstrip(".").lower() for token in tokens[1:] if token.strip("."))
    return ResolvConf(tuple(servers[:MAX_NAMESERVERS]), search)


def filter_upstream_servers(servers: Iterable[str], own_port: int) -> tuple[str, ...]:
    """`servers` without this sidecar itself, which listens on loopback at `own_port`; resolv.conf always means port 53.
    0.0.0.0 and :: are this machine too. 127.0.0.53 is another server, because the sidecar listens on 127.0.0.1
    alone."""
    return tuple(server for server in servers if own_port != DNS_PORT or not _is_local_address(server))


def detect_cluster_zone(search: Iterable[str]) -> ClusterZone:
    """From a search list as the kubelet writes it: `shop.svc.cluster.local svc.cluster.local cluster.local`."""
    for domain in search:
        namespace, _, rest = domain.partition(".")
        kind, _, cluster = rest.partition(".")
        if namespace and kind == "svc" and cluster:
            return ClusterZone(namespace, cluster)
    return ClusterZone(None)


def parse_cluster_name(name: str, cluster: ClusterZone) -> str | None:
    """The service that `name` (lower case, no trailing dot) refers to in the cluster: `orders`, `orders.shop`,
    `orders.shop.svc` or `orders.shop.svc.cluster.local`. None for other names.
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
    """None if the namespace is unknown."""
    return None if cluster.namespace is None else f"{service}.{cluster.namespace}.svc.{cluster.domain}"


def _is_local_address(server: str) -> bool:
    address = parse_ip_address(server)
    return str(address) in LOOPBACK or address.is_unspecified
