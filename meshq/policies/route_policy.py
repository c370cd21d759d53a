"""The user-facing route policy: the body of `PUT /v1/routes/<service>`, and the file of `meshq route set`.

`RoutePolicy.to_policy` returns the `Policy` that the mesh applies. `route_policy_json.policy_as_json` returns its
normalised form, which the API returns.
"""

import re
from collections.abc import Collection
from datetime import UTC, date, datetime
from types import MappingProxyType
from typing import Annotated, Any, Literal, Self

from pydantic import (
    AfterValidator,
    BeforeValidator,
    ConfigDict,
    Field,
    ValidationInfo,
    WithJsonSchema,
    field_validator,
    model_validator,
)

from meshq.core.http.messages import HOP_BY_HOP_HEADERS
from meshq.core.jobs import schedules as core_schedules
from meshq.core.jobs.allowances import MAX_CONCURRENCY, MAX_LIMITS, RATE_PATTERN, JobLimit
from meshq.core.jobs.labels import LABEL_NAME_PATTERN
from meshq.core.names import SEMVER_PATTERN, format_service, get_namespace, parse_version, qualify_name
from meshq.core.parsing.retry_syntax import MAX_RETRY_DELAYS
from meshq.core.parsing.scalars import to_json_values
from meshq.core.registry import route_policy as core
from meshq.core.registry.capture import is_table_name
from meshq.core.registry.instances import Instance, InstanceState
from meshq.core.registry.route_policy import (
    CLIENT_AFFINITY,
    COOKIE_PREFIX,
    LINK_PATTERN,
    MAX_BACKLOG_LIMIT,
    MAX_TRAFFIC_WEIGHT,
    Policy,
    WhenAbsent,
    default_when_absent,
)
from meshq.core.registry.route_policy_codec import discard_unreadable
from meshq.policies.model import StrictModel
from meshq.policies.route_policy_json import FIELD_BY_KEY, parse_date_or_time_ms
from meshq.policies.scaling_policy import ServiceScaling
from meshq.policies.types import (
    MAX_VERSIONS,
    Major,
    MapByMajorVersion,
    ServiceReference,
    Wildcard,
    check_unique_majors,
    duration,
    duration_pattern,
    integer,
    matching_pattern,
    with_schema,
)
from meshq.policies.wildcard import WILDCARD, is_wildcard
from meshq.runtime.cron import iter_due_times, load_time_zone

MAX_ALLOWED_CALLERS = 1000
MAX_LINK_LENGTH = 2000
MAX_MATCH_LABELS = 16
MAX_PREVIEW_CONDITIONS = 16
_CRON_CHECK_START_MS = round(datetime(2027, 1, 1, tzinfo=UTC).timestamp() * 1000)
"""Recent, so that current daylight saving rules apply, and fixed, so that validation does not depend on the clock."""

_UNFORWARDED_HEADERS_PATTERN = re.sub(
    "[a-z]",
    lambda match: f"[{match[0].upper()}{match[0]}]",  # JSON Schema has no flag to ignore case
    f"meshq-.*|{'|'.join(sorted(name.decode() for name in HOP_BY_HOP_HEADERS))}",
)


def _parse_sticky(text: str) -> str:
    if text.startswith(COOKIE_PREFIX):
        return text.replace(" ", "")
    name = text.removeprefix("header:").strip().lower()
    if name == "meshq-key":
        raise ValueError("calls with the same Meshq-Key go to the same version anyway: use an application header")
    return _parse_header_name(name)


def _parse_header_name(text: str) -> str:
    name = text.lower()
    if re.fullmatch(_UNFORWARDED_HEADERS_PATTERN, name):
        raise ValueError(f"{name} is not forwarded by the mesh: use an application header, such as X-User")
    return name


def _parse_affinity(text: str) -> str:
    if text == CLIENT_AFFINITY:
        return text
    source = _parse_sticky(text)
    return source if source.startswith(COOKIE_PREFIX) else f"header:{source}"


def _check_weights(weights: dict[int, int]) -> dict[int, int]:
    if weights and not any(weights.values()):
        raise ValueError("the weights add up to 0, so unversioned calls have no destination: set a positive weight")
    return weights


def _check_fallback(majors: list[int]) -> list[int]:
    check_unique_majors(majors)
    return majors


def _parse_timestamp_ms(value: Any) -> int:
    if isinstance(value, datetime) and value.tzinfo is None:
        value = value.replace(tzinfo=UTC)  # as YAML 1.1 specifies
    return parse_date_or_time_ms(value.isoformat() if isinstance(value, date) else str(value))


def _expand_retry_shorthand(value: Any) -> Any:
    """Expand the short forms `5` and `5:1s,5s` to a map."""
    if isinstance(value, str):
        match = re.fullmatch(r"([1-9][0-9]{0,8})(?::(.*))?", value)
        if match is None:
            raise ValueError(f"{value[:40]!r} is neither 5:1s,5s,30s nor {{attempts: 5, delays: [1s, 5s, 30s]}}")
        return {"attempts": int(match[1]), "delays": [] if match[2] is None else re.split(", ?", match[2])}
    return {"attempts": value} if isinstance(value, int | float) else value


_DATE_PATTERN = "^(?:19[7-9][0-9]|[2-9][0-9]{3})-[0-9]{2}-[0-9]{2}"
_TIME_PATTERN = r"[Tt ][0-9]{2}:[0-9]{2}:[0-5][0-9](?:\.[0-9]{1,9})?"
TimestampMs = Annotated[
    int,
    BeforeValidator(_parse_timestamp_ms),
    WithJsonSchema(
        {
            "anyOf": [
                {"type": "string", "format": "date", "pattern": f"{_DATE_PATTERN}$"},
                {"type": "string", "format": "date-time", "pattern": f"{_DATE_PATTERN}{_TIME_PATTERN}[Zz+-]"},
            ]
        }
    ),
]
Weights = Annotated[
    MapByMajorVersion[Annotated[int, integer(0, MAX_TRAFFIC_WEIGHT)]],
    AfterValidator(_check_weights),
    # The JSON Schema form of `_check_weights`: not a non-empty map whose values are all 0.
    with_schema(**{"not": {"type": "object", "minProperties": 1, "additionalProperties": {"const": 0}}}),
]
_TOKEN_PATTERN = r"[!#$%&'*+.^_`|~0-9A-Za-z-]{1,100}"
_HEADER_OR_COOKIE_PATTERN = f"(?:header|cookie): ?{_TOKEN_PATTERN}"
_FORWARDED_HEADER_SCHEMA = with_schema(
    **{"not": {"type": "string", "pattern": f"^header: ?(?:{_UNFORWARDED_HEADERS_PATTERN})$"}}
)
Sticky = Annotated[
    str,
    matching_pattern(_HEADER_OR_COOKIE_PATTERN, "of the form header:X-User or cookie:session"),
    AfterValidator(_parse_sticky),
    _FORWARDED_HEADER_SCHEMA,
]
Affinity = Annotated[
    str,
    matching_pattern(
        f"(?:{CLIENT_AFFINITY}|{_HEADER_OR_COOKIE_PATTERN})",
        "client, or of the form header:X-Session or cookie:session",
    ),
    AfterValidator(_parse_affinity),
    _FORWARDED_HEADER_SCHEMA,
]
_HeaderName = Annotated[
    str,
    matching_pattern(_TOKEN_PATTERN, "a header name such as X-Preview"),
    AfterValidator(_parse_header_name),
    with_schema(**{"not": {"type": "string", "pattern": f"^(?:{_UNFORWARDED_HEADERS_PATTERN})$"}}),
]
VersionText = Annotated[
    str,
    Field(max_length=128),
    matching_pattern(SEMVER_PATTERN, "a SemVer version such as 1.4.3"),
    AfterValidator(lambda text: str(parse_version(text))),
]
FallbackVersions = Annotated[
    list[Major], Field(max_length=MAX_VERSIONS), AfterValidator(_check_fallback), with_schema(uniqueItems=True)
]
AttemptCount = Annotated[int, integer(1, MAX_RETRY_DELAYS + 1)]
_DELAY_PATTERN = duration_pattern("12d")
RetryShorthand = Annotated[str, Field(pattern=f"^[1-9][0-9]?(?::{_DELAY_PATTERN}(?:, ?{_DELAY_PATTERN})*)?$")]
# The limits are those of Kubernetes labels, whose key is a DNS name, a slash and 63 characters.
_LabelKey = Annotated[str, Field(min_length=1, max_length=317)]
_LabelValue = Annotated[str, Field(max_length=63)]
_Link = Annotated[
    str, Field(max_length=MAX_LINK_LENGTH), matching_pattern(LINK_PATTERN, "a link such as https://example.com/migrate")
]
# The character class is printable ASCII without the space, `#` and `?`.
_JobPath = Annotated[str, Field(max_length=200), matching_pattern('/[!"$->@-~]*', "a path such as /translate")]
_JobLabel = Annotated[str, Field(max_length=63), matching_pattern(LABEL_NAME_PATTERN, "a label name such as tenant")]


class Match(StrictModel):
    """The instances of a subset. They must meet all conditions, and there must be at least one."""

    version: VersionText | None = None
    """The full version, including any build metadata: `1.4.3` or `1.0.0+3f2a9c1`."""
    labels: Annotated[dict[_LabelKey, _LabelValue], Field(max_length=MAX_MATCH_LABELS)] | None = None
    """Entries of the instance's metadata, which in Kubernetes holds its pod's labels: `{track: stable}`."""


class PreviewCondition(StrictModel):
    """A condition on one `header` or one `cookie` of a call. Any client can send these, so this is not access control."""

    model_config = ConfigDict(
        json_schema_extra={
            "oneOf": [{"properties": {key: {"type": "string"}}, "required": [key]} for key in ("header", "cookie")]
        }
    )

    header: _HeaderName | None = None
    """The header's name, in any case."""
    cookie: Annotated[str, matching_pattern(_TOKEN_PATTERN, "a cookie name such as preview")] | None = None
    """The cookie's name."""
    value: Annotated[str, Field(max_length=256), matching_pattern("[ -~]+", "printable ASCII text", is_secret=True)]
    """The text to compare with, which is case-sensitive."""
    type: Literal["exact", "prefix", "contains"] = "exact"
    """Whether the header or cookie must equal `value`, start with it or contain it."""

    @model_validator(mode="after")
    def _check_source(self) -> Self:
        if (self.header is None) == (self.cookie is None):
            raise ValueError('a condition needs either a header or a cookie, as in {header: X-Preview, value: "1"}')
        return self


_ConditionList = Annotated[list[PreviewCondition], Field(max_length=MAX_PREVIEW_CONDITIONS)]
_PreviewConditions = Annotated[
    _ConditionList,
    BeforeValidator(
        lambda value: value if isinstance(value, list) else [value],
        json_schema_input_type=PreviewCondition | _ConditionList,
    ),
]


class Subset(StrictModel):
    """One side of a traffic split between releases."""

    match: Match
    """The instances in this subset."""
    weight: Annotated[int, integer(0, MAX_TRAFFIC_WEIGHT)]
    """The subset's share of the messages, relative to the other subset's weight."""
    when: _PreviewConditions | None = None
    """Preview routing: `{header: X-Preview, value: "1"}`, or a list of alternatives.

    A request-reply call that matches goes to this subset while it has a ready instance, whatever the weights.
    """

    def to_subset(self) -> core.Subset:
        version = self.match.version
        labels = tuple(sorted((self.match.labels or {}).items()))
        when = tuple(core.PreviewCondition(**condition.model_dump(exclude_none=True)) for condition in self.when or ())
        return core.Subset(None if version is None else parse_version(version), labels, self.weight, when)


def _check_split(subsets: list[Subset]) -> list[Subset]:
    first, second = (subset.to_subset() for subset in subsets)
    if any(subset.version is None and not subset.labels for subset in (first, second)):
        raise ValueError("each match needs a version or labels")
    if not (first.weight or second.weight):
        raise ValueError("the weights add up to 0, so messages have no destination: set a positive weight")
    if first.version and second.version and first.version.major != second.version.major:
        raise ValueError('both releases must have the same major version: use weights such as {"1": 90, "2": 10}')
    return subsets


class Mirror(StrictModel):
    """Traffic mirroring. Responses to mirrored requests are discarded."""

    to: Major
    """The major version that receives the mirrored requests."""
    percent: Annotated[float, Field(strict=True, ge=0, le=100)]
    """The percentage of calls that are mirrored."""


class Deprecation(StrictModel):
    """A deprecation notice, sent to callers in the Deprecation, Sunset and Link headers (RFC 9745, RFC 8594)."""

    since: TimestampMs | None = None
    """When the version was deprecated. Default: the time at which a route policy first marked it as deprecated."""
    sunset: TimestampMs | None = None
    """When the version will be removed: `2027-01-31` or `2027-01-31T12:00:00Z`. It must not be before `since`."""
    link: _Link | None = None
    """The URL of a migration guide."""

    @field_validator("sunset")
    @classmethod
    def _check_sunset(cls, sunset: int | None, info: ValidationInfo) -> int | None:
        if sunset is not None and sunset < (info.data.get("since") or 0):
            raise ValueError("must not be earlier than since (RFC 9745)")
        return sunset

    def to_deprecation(self, default_since_ms: int) -> core.Deprecation:
        if self.sunset is not None:
            default_since_ms = min(default_since_ms, self.sunset)
        return core.Deprecation(default_since_ms if self.since is None else self.since, self.sunset, self.link or "")


class Retry(StrictModel):
    """The retry policy for jobs and events."""

    attempts: AttemptCount = core.RetryPolicy().attempts
    """The total number of attempts."""
    delays: list[Annotated[int, duration("12d")]] = Field(default_factory=list, max_length=MAX_RETRY_DELAYS)
    """The delay before each retry, each at most 12d.

    The last delay is used for all further retries. Default: `[1s, 5s, 30s, 2m]`.
    """

    def to_retry_policy(self) -> core.RetryPolicy:
        return core.RetryPolicy(self.attempts, tuple(ms / 1000 for ms in self.delays) or core.RetryPolicy().delays)


class Limit(StrictModel):
    """A limit on how jobs start, across all instances. It needs a `label`, a `rate` or a `concurrency`."""

    model_config = ConfigDict(
        json_schema_extra={
            "anyOf": [
                {"properties": {"label": {"type": "string"}}, "required": ["label"]},
                {"properties": {"rate": {"type": "string"}}, "required": ["rate"]},
                {"properties": {"concurrency": {"type": "integer"}}, "required": ["concurrency"]},
            ]
        }
    )

    path: _JobPath | None = None
    """Only jobs whose path starts with these segments. Default: all jobs."""
    label: _JobLabel | None = None
    """The values of this label take turns at the slots, each with its own allowance. Jobs without it share one."""
    rate: Annotated[str, matching_pattern(RATE_PATTERN, "a rate such as 10/s, 100/m or 500/h")] | None = None
    """How many jobs may start per second, minute or hour: `100/m`. The starts are spread evenly."""
    concurrency: Annotated[int, integer(1, MAX_CONCURRENCY)] | None = None
    """How many jobs may run at the same time. A job that waits for another lends its permit to deeper jobs."""

    @model_validator(mode="after")
    def _check_not_empty(self) -> Self:
        if self.label is None and self.rate is None and self.concurrency is None:
            raise ValueError("a limit needs a label, a rate or a concurrency, as in {label: tenant, rate: 2/s}")
        return self

    def to_limit(self) -> JobLimit:
        return JobLimit(self.path or "", self.label or "", self.rate or "", self.concurrency or 0)


class Schedule(StrictModel):
    """A `POST` job that is sent to the service at each time that matches a cron expression."""

    name: Annotated[str, matching_pattern(core_schedules.NAME_PATTERN, "a lower-case name such as daily-report")]
    """A name that is unique within the service."""
    cron: Annotated[
        str,
        matching_pattern(
            core_schedules.CRON_PATTERN,
            "a cron expression with five fields, such as 0 3 * * *, or a macro such as @daily",
        ),
    ]
    """The minute, hour, day of the month, month and day of the week: `0 3 * * MON-FRI`. Or a macro: `@daily`."""
    time_zone: (
        Annotated[str, matching_pattern(core_schedules.TIME_ZONE_PATTERN, "a time zone such as Europe/Paris")] | None
    ) = None
    """The IANA time zone of `cron`: `Europe/Paris`. Default: UTC."""
    path: Annotated[str, matching_pattern(core_schedules.PATH_PATTERN, "a path such as /compact")]
    """The job's path, with an optional query."""
    body: Annotated[Any, BeforeValidator(to_json_values)] = None
    """The job's body, which is sent as JSON. Every service can read it."""
    labels: dict[str, str] | None = None
    """The job's labels: `{kind: report}`."""

    @field_validator("time_zone")
    @classmethod
    def _check_time_zone(cls, time_zone: str | None) -> str | None:
        return None if time_zone is None else load_time_zone(time_zone).key

    @model_validator(mode="after")
    def _check_body_and_labels(self) -> Self:
        self.to_schedule()
        return self

    def to_schedule(self) -> core_schedules.Schedule:
        body, exact_body = core_schedules.encode_body(self.body)
        return core_schedules.Schedule(
            name=self.name,
            cron=self.cron,
            time_zone=self.time_zone or core_schedules.DEFAULT_TIME_ZONE,
            path=self.path,
            body=body,
            exact_body=exact_body,
            labels=core_schedules.encode_labels(self.labels or {}),
        )


def _check_schedules(schedules: list[Schedule]) -> list[Schedule]:
    # The size comes first, because it bounds the time that evaluating the cron expressions takes.
    converted = core_schedules.check_total_size([schedule.to_schedule() for schedule in schedules])
    names = set()
    for schedule in converted:
        next(iter_due_times(schedule.cron, schedule.time_zone, _CRON_CHECK_START_MS))
        if schedule.name in names:
            raise ValueError(f"the name {schedule.name!r} is listed twice")
        names.add(schedule.name)
    return schedules


def _parse_allow(value: Any) -> Any:
    """Convert `"*"` to None. Reject null, which removing a YAML list's last item leaves.

    The schema stays nullable, because Kubernetes would otherwise remove the key silently.
    """
    if is_wildcard(value):
        return None
    if value is None:
        raise ValueError('has no value: write [] to allow no caller, or "*" to allow all')
    if not isinstance(value, list) or WILDCARD in value:
        raise ValueError('must be a list of services such as [checkout], or only "*" for all')
    return value


_Callers = Annotated[list[ServiceReference], Field(max_length=MAX_ALLOWED_CALLERS)]


class RoutePolicy(StrictModel):
    """The route policy of a service: which version gets which calls, and who may call. A null value counts as unset."""

    model_config = ConfigDict(
        json_schema_extra={
            "if": {"properties": {"whenAbsent": {"const": "fallback"}}, "required": ["whenAbsent"]},
            "then": {"properties": {"fallback": {"type": "array", "minItems": 1}}, "required": ["fallback"]},
        }
    )

    service: ServiceReference | None = None
    """The name of the service. If given, it must be the service that the policy is set for."""
    current: Major | None = None
    """The major version that gets unversioned calls if there are no `weights`. Default: chosen by the registry."""
    weights: Weights | None = None
    """The traffic split for unversioned calls and events, by major version: `{"1": 90, "2": 10}`."""
    split: Annotated[list[Subset], Field(min_length=2, max_length=2), AfterValidator(_check_split)] | None = None
    """The traffic split for calls, jobs and events between two subsets of one major version's instances.

    Instances that match both subsets or neither count toward the one with the larger weight.
    """
    sticky: Sticky | None = None
    """Sticky routing: all requests with the same value of `header:X-User` or `cookie:session` go to the same version."""
    affinity: Affinity | None = None
    """Session affinity for request-reply calls, which keeps each session on one instance.

    With `client`, a session is a calling instance or, at the gateway, a client address. With `header:X-Session` or
    `cookie:session`, it is a value of that header or cookie.
    """
    outlier_detection: Annotated[bool, Field(strict=True)] | None = None
    """Whether callers temporarily eject an instance that fails much more often than the others. Default: true."""
    mirror: Mirror | None = None
    """Sends a copy of some calls to another major version: `{to: "3", percent: 5}`.

    That version must not already receive all calls through `weights`.
    """
    fallback: FallbackVersions | None = None
    """The major versions to try, in order, if an unversioned or `@latest` call finds no ready instance."""
    when_absent: WhenAbsent | None = None
    """What to do when no instance is ready: queue the call (`wait`), use `fallback`, or `fail`.

    Default: `fallback` if that list is set, otherwise `wait`.
    """
    deprecated: MapByMajorVersion[Deprecation | None] | None = None
    """The deprecated major versions: `{"1": {sunset: 2027-01-31}}`."""
    timeout: Annotated[int, duration("24h", allow_zero=False)] | None = None
    """The default timeout for calls that do not specify one. At most 24h."""
    retry: (
        Annotated[
            Retry,
            BeforeValidator(_expand_retry_shorthand, json_schema_input_type=Retry | RetryShorthand | AttemptCount),
        ]
        | None
    ) = None
    """Retries of jobs and events: `{attempts: 5, delays: [1s, 5s]}`, or `5:1s,5s`."""
    backlog_limit: Annotated[int, integer(0, MAX_BACKLOG_LIMIT)] | None = None
    """The maximum length of each queue. Further calls are rejected with `overloaded`."""
    limits: Annotated[list[Limit], Field(max_length=MAX_LIMITS)] | None = None
    """Rate and concurrency limits for jobs: `[{label: tenant, rate: 2/s}]`. Every entry that matches a job applies."""
    schedules: Annotated[list[Schedule], AfterValidator(_check_schedules)] | None = None
    """Periodic jobs for this service, up to 64 KiB in total: `[{name: compact, cron: "0 3 * * *", path: /compact}]`."""
    fast_path: Annotated[bool, Field(strict=True)] | None = None
    """Send request-reply calls to a ready instance's own queue, and to the shared queue only if they must wait."""
    peer_to_peer: Annotated[bool, Field(strict=True)] | None = None
    """Let calls that need not wait bypass the broker, on encrypted connections to the sidecars' port 3604."""
    allow: Annotated[
        _Callers | None, BeforeValidator(_parse_allow, json_schema_input_type=_Callers | Wildcard | None)
    ] = None
    """The services that may call this one: `checkout` in its own namespace, or `gateway.meshq`.

    `"*"` allows all, in every namespace, and an empty list allows none. Without this key, the service keeps the list
    that it has. A new service allows all.
    """
    scale: ServiceScaling | None = None
    """The autoscaling targets: `{min: 0, max: 20, wait: 10s}`."""
    managed_by: str | None = Field(default=None, json_schema_extra={"readOnly": True})
    """Read-only: the MeshService, HTTPRoute or Rollout that defines this policy. Only that resource can change it."""

    # Unlike model validators, field validators also run when another key is invalid. Invalid keys are missing from
    # `info.data`.

    @field_validator("mirror")
    @classmethod
    def _check_mirror(cls, mirror: Mirror | None, info: ValidationInfo) -> Mirror | None:
        weighted_majors = [major for major, weight in (info.data.get("weights") or {}).items() if weight]
        if mirror is not None and weighted_majors == [mirror.to]:
            raise ValueError(
                f"the weights send every call to version {mirror.to} already, so there is nothing to mirror"
            )
        return mirror

    @field_validator("when_absent")
    @classmethod
    def _check_when_absent(cls, when_absent: WhenAbsent | None, info: ValidationInfo) -> WhenAbsent | None:
        if when_absent is WhenAbsent.FALLBACK and "fallback" in info.data and not info.data["fallback"]:
            raise ValueError('fallback needs a list of versions, as in fallback: ["1"]')
        return when_absent

    @field_validator("peer_to_peer")
    @classmethod
    def _check_peer_to_peer(cls, peer_to_peer: bool | None, info: ValidationInfo) -> bool | None:
        if peer_to_peer and info.data.get("fast_path") is False:
            raise ValueError("needs the fast path: remove this key, or fastPath: false")
        return peer_to_peer

    @property
    def sets_allow(self) -> bool:
        """Whether the policy has the key `allow`. Only then does None stand for all callers."""
        return "allow" in self.model_fields_set

    def to_policy(
        self,
        service: str,
        *,
        now_ms: int = 0,
        previous_policy: Policy | None = None,
        discarded_keys: Collection[str] = (),
    ) -> Policy:
        """Build the policy that the mesh applies.

        Args:
            service: The service that the policy is set for.
            now_ms: The current time in Unix milliseconds: the start of a new deprecation without `since`.
            previous_policy: The policy that this one replaces. Its deprecations keep their start. Its `allow` list and
                the parts that this release does not understand stay, unless this policy has their key, if only with a
                null value.
            discarded_keys: Further keys whose unreadable values do not stay. `allow` stays unless this policy sets it.

        Raises:
            ValueError: The `service` key names another service, the read-only key `managedBy` is set, the name is
                reserved, or a service without a namespace allows one with a namespace.
        """
        if is_table_name(service):
            raise ValueError(f"the name {format_service(service)} is reserved for meshq itself: choose another")
        if self.managed_by is not None:
            raise ValueError("managedBy: remove this key, which only `meshq controller` sets")
        namespace = get_namespace(service)
        if self.service is not None and qualify_name(self.service, namespace) != service:
            raise ValueError(
                f"service: {self.service!r} does not match {format_service(service)!r}, the service that the policy is for"
            )
        previous_notices = {} if previous_policy is None else previous_policy.deprecated
        deprecated_since_ms = {major: notice.since_ms for major, notice in previous_notices.items()}
        deprecations = {
            major: (notice or Deprecation()).to_deprecation(deprecated_since_ms.get(major, now_ms))
            for major, notice in sorted((self.deprecated or {}).items())
        }
        allow = None if self.allow is None else frozenset(qualify_name(name, namespace) for name in self.allow)
        if previous_policy is not None and not self.sets_allow:
            allow = previous_policy.allow
        return Policy(
            service,
            current=self.current,
            weights=MappingProxyType(dict(sorted((self.weights or {}).items()))),
            split=tuple(subset.to_subset() for subset in self.split or ()),
            sticky=self.sticky or "",
            affinity=self.affinity or "",
            outlier_detection=self.outlier_detection is not False,
            mirror=None if self.mirror is None else core.Mirror(self.mirror.to, self.mirror.percent),
            fallback=tuple(self.fallback or ()),
            when_absent=self.when_absent or default_when_absent(self.fallback or ()),
            deprecated=MappingProxyType(deprecations),
            timeout_ms=self.timeout,
            retry=None if self.retry is None else self.retry.to_retry_policy(),
            backlog_limit=self.backlog_limit,
            limits=tuple(limit.to_limit() for limit in self.limits or ()),
            schedules=tuple(schedule.to_schedule() for schedule in self.schedules or ()),
            fast_path=self.fast_path is not False,
            peer_to_peer=self.peer_to_peer is True,
            allow=allow,
            scale=None if self.scale is None else self.scale.to_scaling_policies(),
            original=b"" if previous_policy is None else self._get_kept_original(previous_policy, discarded_keys),
        )

    def _get_kept_original(self, previous_policy: Policy, discarded_keys: Collection[str]) -> bytes:
        own_keys = {type(self).model_fields[name].alias or name for name in self.model_fields_set}
        keys = FIELD_BY_KEY.keys() & {*own_keys, *discarded_keys}
        # An edit repeats the stand-in for an unreadable `allow`, which must not replace the real list.
        if not self.sets_allow or (self.allow is not None and "allow" not in discarded_keys):
            keys.discard("allow")
        return discard_unreadable(previous_policy, [FIELD_BY_KEY[key] for key in keys])


def find_policy_warnings(policy: Policy, majors: Collection[int], instances: Collection[Instance] = ()) -> list[str]:
    """Return warnings about likely mistakes in a valid policy: unknown versions, and keys that have no effect.

    Args:
        policy: The policy to check.
        majors: The major versions that the registry has for the service.
        instances: The service's registered instances.
    """
    references = [
        ("current", [] if policy.current is None else [policy.current]),
        ("weights", [major for major, weight in policy.weights.items() if weight]),
        ("mirror.to", [policy.mirror.to] if policy.mirror is not None else []),
        ("fallback", policy.fallback),
        ("deprecated", policy.deprecated),
    ]
    known_versions = ", ".join(f"v{major}" for major in sorted(majors)) or "no version yet"
    warnings = [
        f"{key}: no instance of {format_service(policy.service)} ever served v{major} (it has {known_versions})"
        for key, referenced_majors in references
        for major in referenced_majors
        if major not in majors
    ]
    running = [instance for instance in instances if instance.state is not InstanceState.DOWN]
    releases = ", ".join(sorted({str(instance.version) for instance in running})) or "none"
    warnings += [
        f"split: {str(subset)!a} matches no running instance (running releases: {releases})"
        for subset in policy.split
        if subset.weight and not any(subset.matches(instance.version, instance.metadata) for instance in running)
    ]
    if policy.fallback and policy.when_absent and policy.when_absent is not WhenAbsent.FALLBACK:
        warnings.append(f"whenAbsent: {policy.when_absent.value} turns fallback off")
    if policy.sticky and not (policy.weights or policy.split):
        warnings.append("sticky has no effect without weights or a split")
    if policy.current is not None and policy.weights:
        warnings.append("weights override current (--unset weights removes them)")
    return warnings
