"""The route policy of a service: how calls are spread over its versions, what happens while a version has no ready
instance, and who may call. `policy_codec` stores policies; `routing` applies them."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from enum import Enum
from types import MappingProxyType
from typing import NamedTuple

from meshq.core.scaling.model import ScalingPolicies

MAX_WEIGHT = 1_000_000
MAX_BACKLOG = 2**31 - 1
MAX_DELAYS = 98
"""One before each attempt but the first."""


class WhenAbsent(Enum):
    """What happens to a call whose version has no ready instance."""

    WAIT = "wait"  # in its queue
    FALLBACK = "fallback"  # to the first version of `fallback` that has one; else it waits
    FAIL = "fail"  # `no-instance`


def default_when_absent(fallback: Collection[int]) -> WhenAbsent:
    return WhenAbsent.FALLBACK if fallback else WhenAbsent.WAIT


class Mirror(NamedTuple):
    """Copies of calls, whose answers are dropped."""

    to: int
    percent: float


class Deprecation(NamedTuple):
    """Announced to callers in every answer of the version (RFC 9745, RFC 8594)."""

    since_ms: int
    """Unix milliseconds."""
    sunset_ms: int | None = None
    """When the version will end."""
    link: str = ""
    """A page with advice."""


class RetryPolicy(NamedTuple):
    """The total number of attempts, and the delays in seconds before the second, the third and so on. The last delay
    repeats."""

    attempts: int = 5
    delays: tuple[float, ...] = (1.0, 5.0, 30.0, 120.0)


@dataclass(frozen=True, slots=True)
class Policy:
    """A field that is None or empty changes nothing."""

    service: str
    weights: Mapping[int, int] = field(default_factory=lambda: MappingProxyType({}))
    """Major -> share of the calls without a version. Other majors get none."""
    sticky: str = ""
    """Lower-case name of a header field. Calls with the same value go to the same version."""
    mirror: Mirror | None = None
    fallback: tuple[int, ...] = ()
    """Majors, the first choice first. Only for WhenAbsent.FALLBACK and calls that leave the version open."""
    when_absent: WhenAbsent = WhenAbsent.WAIT
    deprecated: Mapping[int, Deprecation] = field(default_factory=lambda: MappingProxyType({}))
    timeout_ms: int | None = None
    """For callers without a timeout of their own."""
    retry: RetryPolicy | None = None
    backlog_limit: int | None = None
    allow: frozenset[str] | None = None
    """Services that may call it; None: all."""
    scale: ScalingPolicies | None = None
    """The scaling policy. None: the defaults of ScalingPolicy."""
    current: int | None = None
    """The major for calls without a version, if there are no weights. None: core/registry/current_version.py decides."""

    def is_allowed(self, caller: str) -> bool:
        return self.allow is None or caller in self.allow
