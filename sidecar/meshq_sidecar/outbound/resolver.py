"""Which service a name means, for mesh DNS and for the Host of a request alike."""

import logging
from collections.abc import Callable, Sequence
from typing import Any

from meshq.core.errors import Code, refuse
from meshq.core.hosts import hosts_of
from meshq.core.registry.instances import EMPTY, Snapshot
from meshq.dns.resolv import Zone, cluster_of, full_name, service_of
from meshq.settings import Settings

logger = logging.getLogger(__name__)

HTTP = 80


class Naming:
    """`picture` gives the latest picture: the same object until there is another. `own` is this sidecar's service."""

    def __init__(self, zone: Zone, picture: Callable[[], Snapshot], own: str = "") -> None:
        self.zone = zone
        self._own = own
        self._picture = picture

    def captured(self, host: str) -> str | None:
        """The service of the mesh that the cluster would mean by `host` (lower case); None for any other host. Raises
        Refused until the names of the cluster are known."""
        picture, cluster = self._picture(), self.zone.cluster
        if cluster is None:
            return None
        if picture is EMPTY:
            service = service_of(host, cluster)
            if service is not None and service not in self.zone.spared:
                raise refuse(
                    Code.UNAVAILABLE,
                    f"the registry has not answered yet, so it is unknown whether {host[:100]!r} is a service",
                )
        return self.zone.captured(host, picture)

    def deserted(self, service: str) -> str | None:
        """The cluster's own name of a captured service that no instance serves. The service may sleep, or have lost its
        sidecar and still answer in the cluster. None if it is served, or if this service may not call it."""
        picture, cluster = self._picture(), self.zone.cluster
        known = picture.services.get(service)
        if cluster is None or known is None or known.instances or not picture.policy_of(service).allows(self._own):
            return None
        return full_name(service, cluster)

    def as_json(self, port: int, resolvers: Sequence[str]) -> dict[str, Any]:
        """For `/v1/self`. `port` is mesh DNS's port; `resolvers` answer for names outside the mesh."""
        cluster = self.zone.cluster
        return {
            "port": port,
            "resolvers": list(resolvers),
            "capture": None if cluster is None else {"namespace": cluster.namespace, "domain": cluster.domain},
        }

    def say_what_is_missing(self, settings: Settings, resolvers: Sequence[str]) -> None:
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


def zone_of(settings: Settings, search: Sequence[str], *, v6: bool) -> Zone:
    """`search` is the search list of the pod's resolv.conf. `v6` says whether this sidecar listens on ::1."""
    cluster = cluster_of(search) if settings.dns_capture else None
    spared = frozenset[str]()
    if cluster is not None:
        # The broker and the registry are looked up by the same names, but are not services of the mesh.
        hosts = map(_host, (*hosts_of(settings.broker_url), *hosts_of(settings.registry_url), *settings.passthrough))
        spared = frozenset(service for host in hosts if (service := service_of(host, cluster)) is not None)
    port = HTTP if HTTP in settings.host_ports else (*settings.host_ports, settings.port)[0]
    return Zone(settings.domain, port, v6, cluster, spared)


def _host(text: str) -> str:
    return text.partition(":")[0].rstrip(".").lower()
