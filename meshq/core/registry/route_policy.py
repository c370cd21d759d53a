"""A service's route policy: traffic splitting, behaviour without a ready instance, and allowed callers.

`route_policy_codec` derives the stored form and its validation from these types. `meshq.core.traffic.routing` applies
policies.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field, fields
from enum import Enum
from types import MappingProxyType
from typing import Annotated, Literal

from msgspec import Meta, Struct

from meshq.core.errors import Code, Problem
from meshq.core.jobs.allowances import JobLimit
from meshq.core.jobs.schedules import Schedule
from meshq.core.names import MAX_MAJOR_VERSION, SERVICE_ID_PATTERN, Version, format_service
from meshq.core.parsing.retry_syntax import (
    DEFAULT_ATTEMPTS,
    DEFAULT_RETRY_DELAYS,
    MAX_RETRY_DELAY_SECONDS,
    MAX_RETRY_DELAYS,
    parse_retry,
)
from meshq.core.protocol.call import MAX_TIMEOUT_MS
from meshq.core.protocol.fields import matching
from meshq.core.scaling.model import ScalingPolicies

MAX_TRAFFIC_WEIGHT = 1_000_000
MAX_BACKLOG_LIMIT = 2**31 - 1
CLIENT_AFFINITY = "client"
COOKIE_PREFIX = "cookie:"
"""Marks the name in `sticky` or `affinity` as that of a cookie. Unlike a header's, it is case-sensitive."""
LINK_PATTERN = r"[Hh][Tt][Tt][Pp][Ss]?://[!#-;=?-~]+"
"""The pattern of a deprecation link: an HTTP(S) URL without the characters " < >, which break a Link header."""

_Major = Annotated[int, Meta(ge=0, le=MAX_MAJOR_VERSION)]
_Weight = Annotated[int, Meta(ge=0, le=MAX_TRAFFIC_WEIGHT)]
_TimestampMs = Annotated[int, Meta(ge=0, lt=253_402_300_800_000)]  # before the year 10000
_RetryDelay = Annotated[float, Meta(ge=0, le=MAX_RETRY_DELAY_SECONDS)]
_RetryDelays = Annotated[tuple[_RetryDelay, ...], Meta(min_length=1, max_length=MAX_RETRY_DELAYS)]


class WhenAbsent(Enum):
    """What happens to a call whose version has no ready instance."""

    WAIT = "wait"  # the call waits in its queue
    FALLBACK = "fallback"  # route to the first version in `fallback` that has a ready instance, else wait
    FAIL = "fail"  # reject with `no-instance`


def default_when_absent(fallback: Collection[int]) -> WhenAbsent | None:
    return WhenAbsent.FALLBACK if fallback else None


class Mirror(Struct, frozen=True, array_like=True):
    """Traffic mirroring: `percent` of the calls are copied to major version `to`, whose responses are discarded."""

    to: _Major
    percent: Annotated[float, Meta(ge=0, le=100)]


class PreviewCondition(Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """A value of a request's `header` or `cookie` that selects a subset. The header's name is in lower case."""

    header: str = ""
    cookie: str = ""
    value: str
    type: Literal["exact", "prefix", "contains"] = "exact"


class Subset(Struct, frozen=True, array_like=True):
    """One side of a `split`: the instances that have `version`, if it is set, and all of `labels`."""

    version: Version | None
    labels: tuple[tuple[str, str], ...]
    """Sorted pairs that must be in `Instance.metadata`."""
    weight: _Weight
    when: tuple[PreviewCondition, ...] = ()
    """A call that meets any of these goes to this subset, whatever the weights."""

    def matches(self, version: Version, metadata: Mapping[str, str]) -> bool:
        return self.version in (None, version) and all(metadata.get(name) == value for name, value in self.labels)

    def __str__(self) -> str:
        conditions = [f"{name}={value}" for name, value in self.labels]
        return ",".join(conditions if self.version is None else [str(self.version), *conditions])


class Deprecation(Struct, frozen=True, array_like=True):
    """A deprecation notice, added to every response of the version (RFC 9745, RFC 8594)."""

    since_ms: _TimestampMs
    """When the version was deprecated, in Unix milliseconds."""
    sunset_ms: _TimestampMs | None = None
    """When the version will be removed, in Unix milliseconds."""
    link: Annotated[str, matching(f"|{LINK_PATTERN}")] = ""
    """The URL of a page with migration advice."""


class RetryPolicy(Struct, frozen=True, array_like=True):
    """The total number of attempts, and the delay in seconds before each retry.

    If there are more retries than delays, the last delay is used for the remaining retries.
    """

    attempts: Annotated[int, Meta(ge=1, le=MAX_RETRY_DELAYS + 1)] = DEFAULT_ATTEMPTS
    delays: _RetryDelays = DEFAULT_RETRY_DELAYS


def parse_retry_policy(value: object) -> RetryPolicy:
    """Parse `5:1s,5s,30s,2m` or `{attempts: 5, delays: [1s, 5s, 30s, 2m]}`. Raise ValueError if it is invalid."""
    return RetryPolicy(*parse_retry(value))


class Owner(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A Kubernetes resource that defines a route policy. An HTTPRoute or a Rollout defines only its `split`."""

    kind: Literal["MeshService", "HTTPRoute"]
    namespace: str
    name: str
    cluster: str
    is_rollout: bool = False
    """Whether it is an Argo Rollout. Its `kind` is `HTTPRoute`, because another value would need a new format version."""

    @property
    def resource_kind(self) -> str:
        return "Rollout" if self.is_rollout else self.kind


def format_owners(owners: Sequence[Owner]) -> str:
    """Describe a policy's owners, as in `MeshService shop/orders and HTTPRoute shop/canary in cluster 3f2a9c1b7d40`."""
    resources = " and ".join(f"{owner.resource_kind} {owner.namespace}/{owner.name}" for owner in owners)
    return f"{resources} in cluster {owners[0].cluster}"


@dataclass(frozen=True, slots=True)
class Policy:
    """The route policy of one service. A field that is None or empty has no effect."""

    service: str
    _: KW_ONLY
    current: _Major | None = None
    """The major version for unversioned calls if there are no weights; None selects it automatically."""
    weights: Mapping[_Major, _Weight] = field(default_factory=lambda: MappingProxyType({}))
    """Each major version's share of the unversioned calls. Versions that are not listed receive none."""
    split: tuple[Subset, ...] = ()
    """Empty, or the two subsets of a major version's instances that share its messages by weight."""
    sticky: Annotated[str, matching("[!-~]*")] = ""
    """A lower-case header name, `cookie:` and a name, or "". Equal values of it are routed to the same version."""
    affinity: Annotated[str, matching(f"|{CLIENT_AFFINITY}|(?:header|cookie):[!-~]+")] = ""
    """What identifies a session: `CLIENT_AFFINITY`, `header:` and a lower-case name, `cookie:` and a name, or ""."""
    outlier_detection: bool = True
    mirror: Mirror | None = None
    fallback: tuple[_Major, ...] = ()
    """Fallback major versions in order of preference, for unversioned calls under `WhenAbsent.FALLBACK`."""
    when_absent: WhenAbsent | None = None
    """None is like `WAIT`, except for calls that the sidecar has captured on their way to a Kubernetes Service.

    By default, those wait only if a pod is expected (`meshq.core.traffic.capture.should_wait_for_pod`).
    """
    deprecated: Mapping[_Major, Deprecation] = field(default_factory=lambda: MappingProxyType({}))
    timeout_ms: Annotated[int, Meta(ge=1, le=MAX_TIMEOUT_MS)] | None = None
    """The timeout for calls that do not set one."""
    retry: RetryPolicy | None = None
    backlog_limit: Annotated[int, Meta(ge=0, le=MAX_BACKLOG_LIMIT)] | None = None
    limits: tuple[JobLimit, ...] = ()
    schedules: tuple[Schedule, ...] = ()
    fast_path: bool = True
    """Whether request-reply calls go directly to an instance's own queue while that instance has capacity."""
    peer_to_peer: bool = False
    """Whether those calls may bypass the broker, on a connection between the two sidecars."""
    allow: frozenset[Annotated[str, matching(SERVICE_ID_PATTERN)]] | None = None
    """The services that may call this one; None allows all."""
    scale: ScalingPolicies | None = None
    """The scaling policy; None selects the defaults of `ScalingPolicy`."""
    owners: tuple[Owner, ...] = ()
    """The resources that define this policy, all in one cluster. If there are any, the control API rejects changes."""
    original: bytes = b""
    """The stored form, if it has more than this release understands. Writing the policy back preserves those parts."""
    unreadable_fields: frozenset[str] = frozenset()
    """The fields that the stored form sets to a value that this release cannot read."""
    unreadable_reason: str = ""

    def check_readable(self, *field_names: str) -> Problem | None:
        """Return the error for work that must wait, because it depends on a field whose real value is unknown."""
        if self.unreadable_fields.isdisjoint(field_names):
            return None
        return Problem(Code.UNAVAILABLE, self.describe_unreadable())

    def describe_unreadable(self) -> str:
        """Return what this release cannot read, and the remedies; "" if it can read everything."""
        service = format_service(self.service)
        remedy = (
            f"upgrade meshq, or set the policy of {service} again (`meshq route clear {service} --force` removes it)"
        )
        return f"{self.unreadable_reason}: {remedy}" if self.unreadable_fields else ""

    def is_allowed(self, caller: str) -> bool:
        return self.allow is None or caller in self.allow


STORED_FIELDS = tuple(
    each
    for each in fields(Policy)
    if each.name not in ("service", "original", "unreadable_fields", "unreadable_reason")
)
