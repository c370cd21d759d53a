"""Parses and validates the names of services, versions, topics, instances, hosts and events.

A topic is one major version of a service or event: the event `payments.settled@1` has the topic `payments.settled.v1`.
Each parser takes untrusted text and returns a value, or raises InvalidNameError with the rule that was violated.
"""

import re
from typing import NamedTuple

RESERVED_NAMES = frozenset(["reply", "log", "delay", "dead", "return", "lost", "calls", "events", "replies"])
"""Words that cannot be service names, because they would make queue and exchange names ambiguous."""

OPERATOR_NAME = "meshq-control"
"""The name under which the control API and the CLI connect to the broker and call services."""
GATEWAY_NAME = "gateway"
"""The gateway's service name, unless MESHQ_SERVICE overrides it."""

MAX_EVENT_NAME_LENGTH = 120
MAX_INSTANCE_ID_LENGTH = 63
MAX_MAJOR_VERSION = 2**31 - 1

SERVICE_PATTERN = r"[a-z]([a-z0-9-]{0,38}[a-z0-9])?"
EVENT_PATTERN = r"[a-z0-9]([a-z0-9-]*[a-z0-9])?(\.[a-z0-9]([a-z0-9-]*[a-z0-9])?)*"

_SERVICE_REGEX = re.compile(SERVICE_PATTERN, re.ASCII)
_EVENT_REGEX = re.compile(EVENT_PATTERN, re.ASCII)
_MAJOR_VERSION_REGEX = re.compile(r"0|[1-9][0-9]{0,9}", re.ASCII)
_HOST_REGEX = re.compile(r"(?:\[([0-9a-f:.]+)\]|([^:@/?#\[\]\\\s]*))(?::[0-9]{0,5})?", re.ASCII)
_POD_NAME_REGEX = re.compile(r"(.+)-[bcdfghjklmnpqrstvwxz2456789]{6,10}-[bcdfghjklmnpqrstvwxz2456789]{5}", re.ASCII)
"""Matches the name of a Deployment's pod. Kubernetes builds its random suffixes from these characters."""
_VERSION_LABEL_REGEX = re.compile(r"v[0-9]+", re.ASCII)
# SemVer 2.0.0, the expression that semver.org suggests (section "Is there a suggested regular expression").
SEMVER_PATTERN = (
    r"(0|[1-9]\d*)\.(0|[1-9]\d*)\.(0|[1-9]\d*)"
    r"(?:-((?:0|[1-9]\d*|\d*[a-zA-Z-][0-9a-zA-Z-]*)(?:\.(?:0|[1-9]\d*|\d*[a-zA-Z-][0-9a-zA-Z-]*))*))?"
    r"(?:\+([0-9a-zA-Z-]+(?:\.[0-9a-zA-Z-]+)*))?"
)
_SEMVER = re.compile(SEMVER_PATTERN, re.ASCII)


class InvalidNameError(ValueError):
    """A name is invalid. The message states the rule that it violates."""


class Version(NamedTuple):
    """A SemVer version. Sort by `sort_key()`, not as a tuple."""

    major: int
    minor: int
    patch: int
    prerelease: tuple[str, ...] = ()
    build: str = ""

    def sort_key(self) -> tuple[int, int, int, bool, tuple[tuple[bool, int, str], ...]]:
        """Return a key that orders versions by precedence (SemVer 2.0, section 11)."""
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
    if max(len(major), len(minor), len(patch)) > 10 or int(major) > MAX_MAJOR_VERSION:
        raise InvalidNameError(f"version {text!r} has a major, minor or patch number that is too large")
    return Version(int(major), int(minor), int(patch), tuple(prerelease.split(".")) if prerelease else (), build or "")


def parse_major(text: str) -> int:
    if _MAJOR_VERSION_REGEX.fullmatch(text) is None or int(text) > MAX_MAJOR_VERSION:
        raise InvalidNameError(f"{text[:40]!r} is not a major version such as 2")
    return int(text)


def validate_service_name(text: str) -> str:
    if _SERVICE_REGEX.fullmatch(text) is None:
        raise InvalidNameError(
            f"{text[:80]!r} is not a service name: use up to 40 lower-case letters, digits and hyphens, "
            "starting with a letter and not ending with a hyphen"
        )
    if text in RESERVED_NAMES:
        raise InvalidNameError(f"{text!r} is a reserved word and cannot name a service")
    return text


def validate_event_name(text: str) -> str:
    if len(text) > MAX_EVENT_NAME_LENGTH or _EVENT_REGEX.fullmatch(text) is None:
        raise InvalidNameError(
            f"{text[:130]!r} is not an event name: use dotted lower-case labels, "
            f"at most {MAX_EVENT_NAME_LENGTH} characters"
        )
    return text


def validate_instance_id(text: str) -> str:
    """Return `text` if it is a valid instance id; otherwise raise InvalidNameError."""
    if not text or text != sanitize_instance_id(text):
        raise InvalidNameError(
            f"{text[:80]!r} is not an instance id: use up to {MAX_INSTANCE_ID_LENGTH} lower-case letters, digits and "
            "hyphens, and not a version such as v1"
        )
    return text


def sanitize_instance_id(text: str) -> str:
    """Turn any text into an instance id."""
    sanitized_text = re.sub(r"[^a-z0-9-]", "-", text.lower(), flags=re.ASCII)[:MAX_INSTANCE_ID_LENGTH]
    return (
        f"i-{sanitized_text}"[:MAX_INSTANCE_ID_LENGTH]
        if not sanitized_text or _VERSION_LABEL_REGEX.fullmatch(sanitized_text)
        else sanitized_text
    )


def make_instance_id(host: str, random_base32: str) -> str:
    """Return `<pod or host name>-<6 random base32 characters>`, truncating the host part if necessary."""
    suffix = "-" + random_base32[:6].lower()
    return sanitize_instance_id(host)[: MAX_INSTANCE_ID_LENGTH - len(suffix)] + suffix


def infer_workload(pod: str) -> str:
    """Return the Deployment name in a pod name (`orders` for `orders-7d9f8c6b5d-kxm2q`), or "" if there is none."""
    match = _POD_NAME_REGEX.fullmatch(pod)
    return "" if match is None else match[1]


def topic_name(service: str, major: int) -> str:
    """Return the topic of one major version of a service or event, such as `orders.v2`."""
    return f"{service}.v{major}"


def format_topic(topic: str) -> str:
    """Return a topic as users read and type it: `orders.v2` gives `orders@2`. Other text is returned unchanged."""
    is_queue_or_address = topic.startswith("meshq.") or "@" in topic
    return topic if is_queue_or_address else re.sub(r"\.v(?=[0-9]+$)", "@", topic)


def parse_topic(text: str) -> tuple[str, int]:
    """Split a service or event topic into name and major version: `orders.v2` gives ("orders", 2)."""
    name, dot, major = text.rpartition(".v")
    if not dot:
        raise InvalidNameError(f"{text[:130]!r} is not a topic such as orders.v2")
    return validate_event_name(name), parse_major(major)  # every service name is also a valid event name


class HostName(NamedTuple):
    """The parts of a mesh host name: `orders.mesh`, `v2.orders.mesh` or `<instance>.orders.mesh`."""

    service: str
    major: int | None = None
    instance: str | None = None


def bare_host(host: str) -> str | None:
    """Return the lower-case name or address in a Host header, without port, brackets or a trailing dot.

    Returns:
        None if the header is malformed, such as `localhost:x@evil.com`.
    """
    match = _HOST_REGEX.fullmatch(host.lower()) if host.isascii() else None
    if match is None:
        return None
    return match[1] if match[2] is None else match[2].removesuffix(".")


def parse_host(host: str, domain: str) -> HostName | None:
    """Parse a mesh host name such as `v2.orders.mesh` or `v2.orders.localhost:3600`.

    Returns:
        None for a host outside the mesh, which includes an invalid name under `localhost`.

    Raises:
        InvalidNameError: The name is in the mesh's `domain` but invalid.
    """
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
    first_label, dot, rest = name.partition(".")
    if not dot:
        return HostName(validate_service_name(name))
    if "." in rest:
        raise InvalidNameError(f"{host[:100]!r} has too many labels for a mesh host name")
    service = validate_service_name(rest)
    if _VERSION_LABEL_REGEX.fullmatch(first_label):
        return HostName(service, major=parse_major(first_label[1:]))
    return HostName(service, instance=validate_instance_id(first_label))


class EventAddress(NamedTuple):
    """An event name with its major version, written `payments.settled@1`."""

    name: str
    major: int = 1

    @property
    def topic(self) -> str:
        """The event's topic, such as `payments.settled.v1`."""
        return topic_name(self.name, self.major)

    def __str__(self) -> str:
        return f"{self.name}@{self.major}"


def parse_event(text: str) -> EventAddress:
    """Parse `<event>[@<major>]`. The default major version is 1."""
    name, at_sign, major = text.partition("@")
    return EventAddress(validate_event_name(name), parse_major(major) if at_sign else 1)


def parse_host_port(text: str, default_port: int) -> tuple[str, int]:
    """Split `rabbit-0`, `rabbit-0:5672` or `[::1]:5672` into host and port.

    Raises:
        ValueError: The text is invalid. The message omits it, because it may be part of a password that contains a
            slash.
    """
    if text.startswith("["):
        name, _, port = text[1:].partition("]")
        port = port.removeprefix(":")
    else:
        name, _, port = text.partition(":")
    if not name or (port and not (port.isascii() and port.isdigit() and 0 < int(port) < 65536)):
        raise ValueError("a host or its port is invalid: expected host or host:port, with a port from 1 to 65535")
    return name, int(port) if port else default_port


def format_host_port(host: str, port: int) -> str:
    """Join a host and port, as in `10.1.2.3:80` or `[fd00::1]:80`."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
