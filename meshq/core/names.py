"""Names of services, versions, topics, instances, addresses, hosts and events (`payments.settled@1`, with the topic
`payments.settled.v1`).

Each parser takes text from outside and returns a value, or raises InvalidNameError, whose message says which rule was broken."""

import re
from typing import NamedTuple

RESERVED_NAMES = frozenset(["reply", "log", "delay", "dead", "return", "lost", "calls", "events", "replies"])
"""Words that would be ambiguous in names of queues and exchanges."""

OPERATOR_NAME = "meshq-control"
"""The name under which the control API and the command line appear at the broker and to the apps that they call."""

MAX_EVENT_NAME_LENGTH = 120
MAX_INSTANCE_ID_LENGTH = 63
MAX_MAJOR = 2**31 - 1

SERVICE_PATTERN = r"[a-z]([a-z0-9-]{0,38}[a-z0-9])?"
EVENT_PATTERN = r"[a-z0-9]([a-z0-9-]*[a-z0-9])?(\.[a-z0-9]([a-z0-9-]*[a-z0-9])?)*"

_SERVICE = re.compile(SERVICE_PATTERN, re.ASCII)
_EVENT = re.compile(EVENT_PATTERN, re.ASCII)
_MAJOR = re.compile(r"0|[1-9][0-9]{0,9}", re.ASCII)
_HOST = re.compile(r"(?:\[([0-9a-f:.]+)\]|([^:@/?#\[\]\\\s]*))(?::[0-9]{0,5})?", re.ASCII)
_POD = re.compile(r"(.+)-[bcdfghjklmnpqrstvwxz2456789]{6,10}-[bcdfghjklmnpqrstvwxz2456789]{5}", re.ASCII)
"""Kubernetes makes random names from these characters."""
_VERSION_LIKE = re.compile(r"v[0-9]+", re.ASCII)
# SemVer 2.0.0, the expression that semver.org suggests (section "Is there a suggested regular expression").
SEMVER_PATTERN = (
    r"(0|[1-9]\d*)\.(0|[1-9]\d*)\.(0|[1-9]\d*)"
    r"(?:-((?:0|[1-9]\d*|\d*[a-zA-Z-][0-9a-zA-Z-]*)(?:\.(?:0|[1-9]\d*|\d*[a-zA-Z-][0-9a-zA-Z-]*))*))?"
    r"(?:\+([0-9a-zA-Z-]+(?:\.[0-9a-zA-Z-]+)*))?"
)
_SEMVER = re.compile(SEMVER_PATTERN, re.ASCII)


class InvalidNameError(ValueError):
    """The message says which rule the name breaks."""


class Version(NamedTuple):
    """A SemVer version. Sort by `sort_key()`, not as a tuple."""

    major: int
    minor: int
    patch: int
    prerelease: tuple[str, ...] = ()
    build: str = ""

    def sort_key(self) -> tuple[int, int, int, bool, tuple[tuple[bool, int, str], ...]]:
        """The precedence by SemVer 2.0, section 11."""
        identifiers = tuple((False, int(part), "") if part.isdecimal() else (True, 0, part) for part in self.prerelease)
        return (self.major, self.minor, self.patch, not self.prerelease, identifiers)

    def __str__(self) -> str:
        prerelease = "-" + ".".join(self.prerelease) if self.prerelease else ""
        return f"{self.major}.{self.minor}.{self.patch}{prerelease}{'+' + self.build if self.build else ''}"


def parse_version(text: str) -> Version:
    match = _SEMVER.fullmatch(text) if len(text) <= 128 else None
    if match is None:
        raise InvalidNameError(f"{text[:128]!r} is not a SemVer version such as 2.3.1")
    major, minor, patch, prerelease, build = match.groups()
    if max(len(major), len(minor), len(patch)) > 10 or int(major) > MAX_MAJOR:
        raise InvalidNameError(f"{text!r}: a part of the version is too large")
    return Version(int(major), int(minor), int(patch), tuple(prerelease.split(".")) if prerelease else (), build or "")


def parse_major(text: str) -> int:
    if _MAJOR.fullmatch(text) is None or int(text) > MAX_MAJOR:
        raise InvalidNameError(f"{text[:40]!r} is not a major version such as 2")
    return int(text)


def validate_service_name(text: str) -> str:
    if _SERVICE.fullmatch(text) is None:
        raise InvalidNameError(
            f"{text[:80]!r} is not a service name: up to 40 lower-case letters, digits and hyphens, first a letter, last no hyphen"
        )
    if text in RESERVED_NAMES:
        raise InvalidNameError(f"{text!r} is a reserved word and cannot name a service")
    return text


def validate_event_name(text: str) -> str:
    if len(text) > MAX_EVENT_NAME_LENGTH or _EVENT.fullmatch(text) is None:
        raise InvalidNameError(
            f"{text[:130]!r} is not an event name: dotted lower-case labels, at most {MAX_EVENT_NAME_LENGTH} characters"
        )
    return text


def validate_instance_id(text: str) -> str:
    """Check an instance id from outside. `sanitize_instance_id` makes one."""
    if not text or text != sanitize_instance_id(text):
        raise InvalidNameError(
            f"{text[:80]!r} is not an instance id: up to {MAX_INSTANCE_ID_LENGTH} of a-z, 0-9 and hyphens, and not like v1"
        )
    return text


def sanitize_instance_id(text: str) -> str:
    """Turn any text into an instance id."""
    cleaned = re.sub(r"[^a-z0-9-]", "-", text.lower(), flags=re.ASCII)[:MAX_INSTANCE_ID_LENGTH]
    return f"i-{cleaned}"[:MAX_INSTANCE_ID_LENGTH] if not cleaned or _VERSION_LIKE.fullmatch(cleaned) else cleaned


def make_instance_id(host: str, random_base32: str) -> str:
    """`<pod or host name>-<6 random base32 characters>`, with the host part cut if necessary."""
    suffix = "-" + random_base32[:6].lower()
    return sanitize_instance_id(host)[: MAX_INSTANCE_ID_LENGTH - len(suffix)] + suffix


def infer_workload(pod: str) -> str:
    """The Deployment of a pod, by the pod's name: `orders` for `orders-7d9f8c6b5d-kxm2q`; "" for other names."""
    match = _POD.fullmatch(pod)
    return "" if match is None else match[1]


def topic_name(service: str, major: int) -> str:
    """The topic of a major version of a service or an event."""
    return f"{service}.v{major}"


def parse_topic(text: str) -> tuple[str, int]:
    """`orders.v2` -> ("orders", 2); an event's topic likewise."""
    name, dot, major = text.rpartition(".v")
    if not dot:
        raise InvalidNameError(f"{text[:130]!r} is not a topic such as orders.v2")
    return validate_event_name(name), parse_major(major)  # every service name is also a valid event name


class HostName(NamedTuple):
    service: str
    major: int | None = None
    instance: str | None = None


def bare_host(host: str) -> str | None:
    """The lower-case name or address in a Host field, without port, brackets and one trailing dot. None: malformed,
    like `localhost:x@evil.com`."""
    match = _HOST.fullmatch(host.lower()) if host.isascii() else None
    if match is None:
        return None
    return match[1] if match[2] is None else match[2].removesuffix(".")


def parse_host(host: str, domain: str) -> HostName | None:
    """`v2.orders.mesh`, `v2.orders.localhost:3600` -> HostName; None for hosts outside the mesh. Raises InvalidNameError for
    a name in the mesh's domain that no service can have; under `localhost` such a name is just not ours."""
    name = bare_host(host)
    if name is None:
        return None
    for suffix, is_mesh_domain in ((f".{domain}", True), (".localhost", False)):
        if name.endswith(suffix):
            try:
                return _parse_labels(name.removesuffix(suffix), host)
            except InvalidNameError:
                if is_mesh_domain:
                    raise
                return None
    return None


def _parse_labels(name: str, host: str) -> HostName:
    first, dot, rest = name.partition(".")
    if not dot:
        return HostName(validate_service_name(name))
    if "." in rest:
        raise InvalidNameError(f"{host[:100]!r} has too many labels for a mesh host name")
    service = validate_service_name(rest)
    if _VERSION_LIKE.fullmatch(first):
        return HostName(service, major=parse_major(first[1:]))
    return HostName(service, instance=validate_instance_id(first))


class EventAddress(NamedTuple):
    """`payments.settled@1`"""

    name: str
    major: int = 1

    @property
    def topic(self) -> str:
        """`payments.settled.v1`"""
        return topic_name(self.name, self.major)

    def __str__(self) -> str:
        return f"{self.name}@{self.major}"


def parse_event(text: str) -> EventAddress:
    """`<event>[@<major>]`, by default @1. Raises InvalidNameError."""
    name, at, major = text.partition("@")
    return EventAddress(validate_event_name(name), parse_major(major) if at else 1)


def parse_host_port(text: str, default_port: int) -> tuple[str, int]:
    """`rabbit-0`, `rabbit-0:5672`, `[::1]:5672` -> host and port. Raises ValueError, which omits the text: it may be
    part of a password that contains a /."""
    if text.startswith("["):
        name, _, port = text[1:].partition("]")
        port = port.removeprefix(":")
    else:
        name, _, port = text.partition(":")
    if not name or (port and not (port.isascii() and port.isdigit() and 0 < int(port) < 65536)):
        raise ValueError("a host or its port is invalid")
    return name, int(port) if port else default_port


def format_host_port(host: str, port: int) -> str:
    """`10.1.2.3:80`, `[fd00::1]:80`"""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
