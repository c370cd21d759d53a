"""Finds the service, the version and the port of an app in its pod's manifest."""

import re
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from meshq.core.names import BadName, check_service, parse_version

SERVICE_LABELS = ("app.kubernetes.io/name", "app", "k8s-app")
VERSION_LABELS = ("app.kubernetes.io/version", "version")
FIRST_VERSION = "1.0.0"

_VERSION = re.compile(r"v?(\d+)(?:\.(\d+))?(?:\.(\d+))?([+-].*)?", re.ASCII)
_TAG = re.compile(r"[^@]*:v?(\d+\.\d+\.\d+(?:[+-][^/@]*)?)(?:@.*)?", re.ASCII)


class Found(NamedTuple):
    value: str
    """Empty if nothing was found."""
    where: str
    """Where the value came from, for display; "" for an annotation."""

    def __str__(self) -> str:
        return f"{self.value} ({self.where})" if self.where else self.value


class Port(NamedTuple):
    number: int
    name: str
    container: dict[str, Any]


def service(labels: Mapping[str, Any], workload: str) -> Found:
    """The value is "" if neither a label nor the workload's name is a valid service name."""
    for label in SERVICE_LABELS:
        if _names_service(str(labels.get(label, ""))):
            return Found(str(labels[label]), f"label {label}")
    return Found(workload, "its name") if _names_service(workload) else Found("", "")


def _names_service(text: str) -> bool:
    try:
        check_service(text)
    except BadName:
        return False
    return True


def version(labels: Mapping[str, Any], containers: list[dict[str, Any]]) -> Found:
    """A full SemVer version. Labels may be shorter, such as `v2`."""
    for label in VERSION_LABELS:
        if text := _semver(str(labels.get(label, ""))):
            return Found(text, f"label {label}")
    tag = _TAG.fullmatch(str(containers[0].get("image", ""))) if containers else None
    if tag and (text := _semver(tag[1])):
        return Found(text, "the image's tag")
    return Found(FIRST_VERSION, "no label says another")


def _semver(text: str) -> str:
    match = _VERSION.fullmatch(text)
    if match is None:
        return ""
    numbers = ".".join(str(int(number or 0)) for number in match.groups()[:3])
    try:
        return str(parse_version(numbers + (match[4] or "")))
    except BadName:
        return ""


def port(containers: list[dict[str, Any]]) -> Port | None:
    """The first TCP port whose name starts with `http` (but not `https`) or `web`, else the first TCP port."""
    ports = list(_ports(containers))
    named = [port for port in ports if re.match(r"http(?!s)|web", port.name)]
    return next(iter([*named, *ports]), None)


def _ports(containers: list[dict[str, Any]]) -> Iterator[Port]:
    for container in containers:
        for entry in container.get("ports") or ():
            number = entry.get("containerPort")
            if isinstance(number, int) and entry.get("protocol", "TCP") == "TCP":
                yield Port(number, str(entry.get("name") or ""), container)


def health(app: Port) -> str:
    """The path of the readiness probe, if it probes the app's port over plain HTTP; else ""."""
    asked = (app.container.get("readinessProbe") or {}).get("httpGet") or {}
    if asked.get("port") in (app.number, app.name or None) and asked.get("scheme", "HTTP") == "HTTP":
        return str(asked.get("path") or "/")
    return ""
