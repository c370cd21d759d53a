"""Services and instances, as `Mesh.services` and `Mesh.watch` return them."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from meshq.core.http import HttpResponse, get_header


@dataclass(frozen=True, slots=True)
class VersionView:
    """One version of a service."""

    version: str
    topic: str | None
    """None if this version takes no messages."""
    instances: int
    ready: int
    states: tuple[tuple[str, int], ...]
    """How many instances are in which state."""


@dataclass(frozen=True, slots=True)
class ServiceView:
    """One service.

    Example:
        >>> orders = ServiceView("orders", (VersionView("2.0.0", "orders.v2", 2, 1, (("ready", 1), ("starting", 1))),), 7, False)
        >>> orders.ready
        1
    """

    name: str
    versions: tuple[VersionView, ...]
    index: int
    """The revision of the sidecar's picture of the mesh."""
    stale: bool
    """The registry is away, and this is the last known state."""

    @property
    def ready(self) -> int:
        """Instances that take messages now, of all versions."""
        return sum(version.ready for version in self.versions if version.topic is not None)


def parse_service_view(body: Mapping[str, Any], response: HttpResponse) -> ServiceView:
    index = get_header(response.headers, b"meshq-index") or b"0"
    versions = tuple(
        VersionView(
            str(version["version"]),
            version["topic"],
            int(version["instances"]),
            int(version["ready"]),
            tuple(sorted(version["states"].items())),
        )
        for version in body["versions"]
    )
    return ServiceView(str(body["name"]), versions, int(index), get_header(response.headers, b"meshq-stale") == b"true")
