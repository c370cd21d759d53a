"""Detects an app's service name, version, port and health check path from its pod template."""

import re
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from meshq.core.names import InvalidNameError, parse_version, validate_service_name

SERVICE_LABELS = ("app.kubernetes.io/name", "app", "k8s-app")
VERSION_LABELS = ("app.kubernetes.io/version", "version")
DEFAULT_VERSION = "1.0.0"

_VERSION = re.compile(r"v?(\d+)(?:\.(\d+))?(?:\.(\d+))?([+-].*)?", re.ASCII)
_IMAGE_TAG = re.compile(r"[^@]*:v?(\d+\.\d+\.\d+(?:[+-][^/@]*)?)(?:@.*)?", re.ASCII)


class DetectedValue(NamedTuple):
    """A detected setting and its source."""

    value: str
    """The detected value, or an empty string if nothing was found."""
    source: str
    """Where the value was found, for display; empty if it was set by an annotation."""

    def __str__(self) -> str:
        return f"{self.value} ({self.source})" if self.source else self.value


class ContainerPort(NamedTuple):
    """A TCP port that a container declares."""

    number: int
    name: str
    container: dict[str, Any]


def detect_service(labels: Mapping[str, Any], workload_name: str) -> DetectedValue:
    """Detect the service name from the pod's labels, falling back to the workload's name.

    The value is empty if none of them is a valid service name.
    """
    for label in SERVICE_LABELS:
        if _is_service_name(str(labels.get(label, ""))):
            return DetectedValue(str(labels[label]), f"label {label}")
    return DetectedValue(workload_name, "workload name") if _is_service_name(workload_name) else DetectedValue("", "")


def _is_service_name(text: str) -> bool:
    try:
        validate_service_name(text)
    except InvalidNameError:
        return False
    return True


def detect_version(labels: Mapping[str, Any], containers: list[dict[str, Any]]) -> DetectedValue:
    """Detect the version from the pod's labels or the first container's image tag, defaulting to 1.0.0.

    A short version in a label, such as `v2`, is expanded to a full SemVer version.
    """
    for label in VERSION_LABELS:
        if text := _to_semver(str(labels.get(label, ""))):
            return DetectedValue(text, f"label {label}")
    tag_match = _IMAGE_TAG.fullmatch(str(containers[0].get("image", ""))) if containers else None
    if tag_match and (text := _to_semver(tag_match[1])):
        return DetectedValue(text, "image tag")
    return DetectedValue(DEFAULT_VERSION, "default")


def _to_semver(text: str) -> str:
    match = _VERSION.fullmatch(text)
    if match is None:
        return ""
    numbers = ".".join(str(int(number or 0)) for number in match.groups()[:3])
    try:
        return str(parse_version(numbers + (match[4] or "")))
    except InvalidNameError:
        return ""


def detect_port(containers: list[dict[str, Any]]) -> ContainerPort | None:
    """Return the first TCP port named `http*` (but not `https*`) or `web*`, or else the first TCP port."""
    ports = list(_iter_tcp_ports(containers))
    http_ports = [port for port in ports if re.match(r"http(?!s)|web", port.name)]
    return next(iter([*http_ports, *ports]), None)


def _iter_tcp_ports(containers: list[dict[str, Any]]) -> Iterator[ContainerPort]:
    for container in containers:
        for entry in container.get("ports") or ():
            number = entry.get("containerPort")
            if isinstance(number, int) and entry.get("protocol", "TCP") == "TCP":
                yield ContainerPort(number, str(entry.get("name") or ""), container)


def detect_health_path(app_port: ContainerPort) -> str:
    """Return the readiness probe's path if it probes the app's port over plain HTTP, or an empty string."""
    probe = (app_port.container.get("readinessProbe") or {}).get("httpGet") or {}
    if probe.get("port") in (app_port.number, app_port.name or None) and probe.get("scheme", "HTTP") == "HTTP":
        return str(probe.get("path") or "/")
    return ""
