"""Which service a name means, for mesh DNS and for the Host of a request alike."""

import logging
from collections.abc import Callable, Sequence
from typing import Any

from meshq.core.errors import Code, problem_error
from meshq.core.hosts import parse_url_hosts
from meshq.core.registry.instances import EMPTY_SNAPSHOT, Snapshot
from meshq.dns.resolv import Zone, cluster_fqdn, detect_cluster_zone, parse_cluster_name
from meshq.settings import Settings

logger = logging.getLogger(__name__)

HTTP_PORT = 80


class HostResolver:
    """`picture` gives the latest picture: the same object until there is another. `own_service` is this sidecar's service."""

    def __init__(self, zone: Zone, get_snapshot: Callable[[], Snapshot], own_service: str = "") -> None:
        self.zone = zone
        self._own_service = own_service
        self._get_snapshot = get_snapshot

    def get_captured_service(self, host: str) -> str | None:
        """The service of the mesh that the cluster would mean by `host` (lower case); None for any other host. Raises
        Refused until the names of the cluster are known."""
        snapshot, cluster = self._get_snapshot(), self.zone.cluster
        if cluster is None:
            return None
        if snapshot is EMPTY_SNAPSHOT:
            service = parse_cluster_name(host, cluster)
            if service is not None and service not in self.zone.excluded_services:
                raise problem_error(
                    Code.UNAVAILABLE,
                    f"the registry has not answered yet, so it is unknown whether {host[:100]!r} is a service",
                )
        return self.zone.match_captured_service(host, snapshot)

    def get_fallback_host(self, service: str) -> str | None:
        """The cluster's own name of a captured service that no instance serves. The service may sleep, or have lost its
        sidecar and still answer in the cluster. None if it is served, or if this service may not call it."""
        snapshot, cluster = self._get_snapshot(), self.zone.cluster
        record = snapshot.services.get(service)
        if (
            cluster is None
            or record is None
            or record.instances
            or not snapshot.get_policy(service).is_allowed(self._own_service)
        ):
            return None
        return cluster_fqdn(service, cluster)

    def as_json(self, port: int, resolvers: Sequence[str]) -> dict[str, Any]:
        """For `/v1/self`. `port` is mesh DNS's port; `resolvers` answer for names outside the mesh."""
        cluster = self.zone.cluster
        return {
            "port": port,
            "resolvers": list(resolvers),
            "capture": None if cluster is None else {"namespace": cluster.namespace, "domain": cluster.domain},
        }

    def log_config_warnings(self, settings: Settings, resolvers: Sequence[str]) -> None:
        """Log settings that work, but perhaps not as intended."""
        if not resolvers:
            logger.warning(
                "/etc/resolv.conf names no resolver besides this sidecar, so mesh DNS refuses names outside the mesh: "
                "name the cluster's own as the second"
            )
        if self.zone.cluster is None:
            return
        if self.zone.cluster.namespace is None:
            logger.warning(
                "MESHQ_DNS_CAPTURE: /etc/resolv.conf has no search list of a pod, so the namespace is unknown: "
                "<service> and <service>.<any namespace>.svc.%s are captured",
                self.zone.cluster.domain,
            )
        if not settings.host_ports:
            logger.warning(
                "MESHQ_DNS_CAPTURE without MESHQ_HOST_PORTS: captured names lead to the loopback address, where only port %d "
                "takes them",
                settings.port,
            )


def build_zone(settings: Settings, search: Sequence[str], *, ipv6: bool) -> Zone:
    """`search` is the search list of the pod's resolv.conf. `ipv6` says whether this sidecar listens on ::1."""
    cluster = detect_cluster_zone(search) if settings.dns_capture else None
    excluded = frozenset[str]()
    if cluster is not None:
        # The broker and the registry are looked up by the same names, but are not services of the mesh.
        hosts = map(
            _normalize_host,
            (*parse_url_hosts(settings.broker_url), *parse_url_hosts(settings.registry_url), *settings.passthrough),
        )
        excluded = frozenset(service for host in hosts if (service := parse_cluster_name(host, cluster)) is not None)
    port = HTTP_PORT if HTTP_PORT in settings.host_ports else (*settings.host_ports, settings.port)[0]
    return Zone(settings.domain, port, ipv6, cluster, excluded)


def _normalize_host(text: str) -> str:
    return text.partition(":")[0].rstrip(".").lower()
