"""Maps host names to services, consistently for mesh DNS and for the `Host` header."""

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
    """Resolves Kubernetes service host names to mesh services, if MESHQ_DNS_CAPTURE is enabled.

    Such a name is called captured: the sidecar serves it instead of the Kubernetes Service.

    Args:
        zone: The names that the mesh is responsible for.
        get_snapshot: Returns the latest registry snapshot, as the same object until it changes.
        own_service: Name of this sidecar's service.
    """

    def __init__(self, zone: Zone, get_snapshot: Callable[[], Snapshot], own_service: str = "") -> None:
        self.zone = zone
        self._own_service = own_service
        self._get_snapshot = get_snapshot

    def get_captured_service(self, host: str) -> str | None:
        """Return the mesh service that the lower-case Kubernetes host name `host` refers to, or None.

        Raises:
            ProblemError: `host` could be a service, but no registry snapshot has been received yet.
        """
        snapshot, cluster_zone = self._get_snapshot(), self.zone.cluster
        if cluster_zone is None:
            return None
        if snapshot is EMPTY_SNAPSHOT:
            service = parse_cluster_name(host, cluster_zone)
            if service is not None and service not in self.zone.excluded_services:
                raise problem_error(
                    Code.UNAVAILABLE,
                    f"cannot resolve {host[:100]!r}: no registry snapshot has been received yet",
                )
        return self.zone.match_captured_service(host, snapshot)

    def get_fallback_host(self, service: str) -> str | None:
        """Return the Kubernetes DNS name at which to try a service that has no instances in the mesh.

        Such a service may be scaled to zero, or may still be running in the cluster without a sidecar.

        Returns:
            The fully qualified name, or None if the service has instances or this service may not call it.
        """
        snapshot, cluster_zone = self._get_snapshot(), self.zone.cluster
        service_record = self.zone.find_service(service, snapshot)
        if (
            cluster_zone is None
            or service_record is None
            or service_record.instances
            or not snapshot.get_policy(service_record.name).is_allowed(self._own_service)
        ):
            return None
        return cluster_fqdn(service, cluster_zone)

    def as_json(self, port: int, resolvers: Sequence[str]) -> dict[str, Any]:
        """Return the DNS section of `/v1/self`, given the sidecar's DNS `port` and the upstream `resolvers`."""
        cluster_zone = self.zone.cluster
        return {
            "port": port,
            "resolvers": list(resolvers),
            "capture": None
            if cluster_zone is None
            else {"namespace": cluster_zone.namespace, "domain": cluster_zone.domain},
        }

    def log_config_warnings(self, settings: Settings, resolvers: Sequence[str]) -> None:
        """Warn about DNS settings that are valid but may not work as intended."""
        if not resolvers:
            logger.warning(
                "/etc/resolv.conf names no resolver besides this sidecar, so mesh DNS cannot resolve names outside "
                "the mesh: add the cluster's resolver as the second nameserver"
            )
        if self.zone.cluster is None:
            return
        if self.zone.cluster.namespace is None:
            logger.warning(
                "MESHQ_DNS_CAPTURE: /etc/resolv.conf has no Kubernetes search list, so the namespace is unknown: "
                "<service> and <service>.<any namespace>.svc.%s resolve to mesh services",
                self.zone.cluster.domain,
            )
        if not settings.host_ports:
            logger.warning(
                "MESHQ_DNS_CAPTURE without MESHQ_HOST_PORTS: Kubernetes service names resolve to the loopback address, "
                "where the sidecar serves them only on port %d",
                settings.port,
            )


def build_zone(settings: Settings, search_domains: Sequence[str], *, ipv6: bool) -> Zone:
    """Build the mesh DNS zone.

    Args:
        settings: The sidecar's configuration.
        search_domains: The search list from the pod's resolv.conf.
        ipv6: Whether the sidecar listens on ::1.
    """
    cluster_zone = detect_cluster_zone(search_domains) if settings.dns_capture else None
    if cluster_zone is not None and settings.namespace:
        cluster_zone = cluster_zone._replace(namespace=settings.namespace)
    excluded_services = frozenset[str]()
    if cluster_zone is not None:
        # The broker, the registry and passthrough hosts have cluster names too, but must not be captured.
        hosts = map(
            _normalize_host,
            (*parse_url_hosts(settings.broker_url), *parse_url_hosts(settings.registry_url), *settings.passthrough),
        )
        excluded_services = frozenset(
            service for host in hosts if (service := parse_cluster_name(host, cluster_zone)) is not None
        )
    port = HTTP_PORT if HTTP_PORT in settings.host_ports else (*settings.host_ports, settings.port)[0]
    return Zone(settings.domain, port, ipv6, cluster_zone, excluded_services, settings.namespace)


def _normalize_host(text: str) -> str:
    return text.partition(":")[0].rstrip(".").lower()
