"""The normalised form of a route policy: the JSON that the registry stores and the control API returns.

`meshq.policies.route_policy` validates what users write. The decoder here reads only the normalised form, so that the
sidecar needs no pydantic. It checks just enough that a corrupt or newer record cannot break routing.
It decodes each key by itself, because a codec derived from `Policy` would reject the whole policy for one invalid value.
"""

import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from types import MappingProxyType
from typing import Any, TypeVar

import msgspec

from meshq.core.job_limits import MAX_CONCURRENCY, RATE_PATTERN, JobLimit
from meshq.core.names import (
    OPERATOR_NAME,
    format_service,
    get_namespace,
    parse_major,
    parse_service,
    parse_version,
    qualify,
)
from meshq.core.protocol.call import MAX_CALL_DELAY_SECONDS, MAX_TIMEOUT_MS
from meshq.core.registry.route_policy import (
    MAX_BACKLOG_LIMIT,
    MAX_RETRY_DELAYS,
    MAX_TRAFFIC_WEIGHT,
    Deprecation,
    Mirror,
    Owner,
    Policy,
    PreviewCondition,
    RetryPolicy,
    Subset,
    WhenAbsent,
    default_when_absent,
    format_owners,
)
from meshq.core.scaling.model import DURATION_FIELDS, MAX_REPLICAS, ScalingPolicies, ScalingPolicy
from meshq.core.scaling.policy import scaling_as_json
from meshq.core.schedules import check_total_size, decode_schedule, schedule_as_json
from meshq.core.units import format_duration_ms, format_timestamp, parse_duration_ms, parse_timestamp

LINK_PATTERN = r"[Hh][Tt][Tt][Pp][Ss]?://[!#-;=?-~]+"
"""The pattern of a deprecation link: an HTTP(S) URL without the characters " < >, which break a Link header."""

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MILLISECOND = timedelta(milliseconds=1)
_DAY_MS = 86_400_000
_T = TypeVar("_T")


def encode_policy(policy: Policy) -> dict[str, Any]:
    """Return the JSON that `decode_policy` reads: the normalised form, with the owners as records instead of text."""
    stored_policy = policy_as_json(replace(policy, owners=()))
    if policy.owners:
        stored_policy["owners"] = msgspec.to_builtins(policy.owners)
    return stored_policy


def policy_as_json(policy: Policy) -> dict[str, Any]:
    """Return the route policy in its normalised JSON form, which omits defaults and is valid control API input."""
    result: dict[str, Any] = {"service": format_service(policy.service)}
    if policy.current is not None:
        result["current"] = policy.current
    if policy.weights:
        result["weights"] = {str(major): weight for major, weight in sorted(policy.weights.items())}
    if policy.split:
        result["split"] = [_subset_as_json(subset) for subset in policy.split]
    if policy.sticky:
        result["sticky"] = f"header:{policy.sticky}"
    if policy.affinity:
        result["affinity"] = policy.affinity
    if not policy.outlier_detection:
        result["outlierDetection"] = False
    if policy.mirror is not None:
        percent = policy.mirror.percent
        result["mirror"] = {
            "to": str(policy.mirror.to),
            "percent": int(percent) if percent == int(percent) else percent,
        }
    if policy.fallback:
        result["fallback"] = [str(major) for major in policy.fallback]
    if policy.when_absent is not None and policy.when_absent is not default_when_absent(policy.fallback):
        result["whenAbsent"] = policy.when_absent.value
    if policy.deprecated:
        result["deprecated"] = {
            str(major): _deprecation_as_json(deprecation) for major, deprecation in sorted(policy.deprecated.items())
        }
    if policy.timeout_ms is not None:
        result["timeout"] = format_duration_ms(policy.timeout_ms)
    if policy.retry is not None:
        delays = [format_duration_ms(round(seconds * 1000)) for seconds in policy.retry.delays]
        result["retry"] = {"attempts": policy.retry.attempts, "delays": delays}
    if policy.backlog_limit is not None:
        result["backlogLimit"] = policy.backlog_limit
    if policy.limits:
        result["limits"] = [{key: value for key, value in limit._asdict().items() if value} for limit in policy.limits]
    if policy.schedules:
        result["schedules"] = [schedule_as_json(schedule) for schedule in policy.schedules]
    if not policy.fast_path:
        result["fastPath"] = False
    if policy.peer_to_peer:
        result["peerToPeer"] = True
    if policy.allow is not None:
        result["allow"] = sorted(format_service(caller, get_namespace(policy.service)) for caller in policy.allow)
    if policy.scale is not None:
        result["scale"] = scaling_as_json(policy.scale)
    if policy.owners:
        result["managedBy"] = format_owners(policy.owners)
    return result


def _subset_as_json(subset: Subset) -> dict[str, Any]:
    match: dict[str, Any] = {}
    if subset.version is not None:
        match["version"] = str(subset.version)
    if subset.labels:
        match["labels"] = dict(subset.labels)
    result: dict[str, Any] = {"match": match, "weight": subset.weight}
    if conditions := msgspec.to_builtins(list(subset.when)):
        result["when"] = conditions[0] if len(conditions) == 1 else conditions
    return result


def _deprecation_as_json(deprecation: Deprecation) -> dict[str, str]:
    result = {"since": format_date_or_time(deprecation.since_ms)}
    if deprecation.sunset_ms is not None:
        result["sunset"] = format_date_or_time(deprecation.sunset_ms)
    if deprecation.link:
        result["link"] = deprecation.link
    return result


def format_date_or_time(milliseconds: int) -> str:
    text = format_timestamp(_EPOCH + milliseconds * _MILLISECOND)
    return text.removesuffix("T00:00:00Z")


def parse_date_or_time_ms(text: str) -> int:
    """Convert a date (midnight UTC) or an RFC 3339 time to Unix milliseconds. Raise ValueError if it is invalid."""
    try:
        moment = parse_timestamp(text if "T" in text.upper() else f"{text}T00:00:00Z")
    except ValueError:
        raise ValueError(f"{text[:80]!r} is not a date such as 2027-01-31 or 2027-01-31T12:00:00Z (RFC 3339)") from None
    if moment < _EPOCH:
        raise ValueError(f"{text!r} is before 1970")
    return (moment - _EPOCH) // _MILLISECOND


def parse_retry_policy(value: object) -> RetryPolicy:
    """Parse `5:1s,5s,30s,2m` or `{attempts: 5, delays: [1s, 5s, 30s, 2m]}`. Raise ValueError if it is invalid."""
    if isinstance(value, Mapping):
        attempts = str(value.get("attempts", 5))
        raw_delays = value.get("delays", ("1s", "5s", "30s", "2m"))
        if not value.keys() <= {"attempts", "delays"} or not isinstance(raw_delays, list | tuple):
            raise ValueError("expected a map such as {attempts: 5, delays: [1s, 5s, 30s, 2m]}")
        delays = [str(delay) for delay in raw_delays]
    else:
        attempts, _, rest = str(value).partition(":")
        delays = [delay for delay in rest.split(",") if delay]
    if not re.fullmatch(r"[1-9][0-9]?", attempts, re.ASCII):
        raise ValueError(f"{attempts[:40]!r} is not a number of attempts from 1 to 99, as in 5:1s,5s,30s,2m")
    if len(delays) > MAX_RETRY_DELAYS:
        raise ValueError(f"{len(delays)} retry delays are more than the limit of {MAX_RETRY_DELAYS}")
    return RetryPolicy(int(attempts), tuple(_parse_delay(delay) for delay in delays) or RetryPolicy().delays)


def _parse_delay(text: str) -> float:
    milliseconds = parse_duration_ms(text)
    if milliseconds > MAX_CALL_DELAY_SECONDS * 1000:
        raise ValueError(f"retry delay {text[:40]!r} is longer than 12 days")
    return milliseconds / 1000


def _require(value: _T, is_valid: object) -> _T:
    """Return `value`, or raise ValueError if `is_valid` is false."""
    if not is_valid:
        raise ValueError(f"unexpected value {value!r:.80} in the stored route policy")
    return value


def _decode_integer(value: Any, minimum: int, maximum: int) -> int:
    return int(_require(value, type(value) is int and minimum <= value <= maximum))


def _decode_list(value: Any, decode: Callable[[Any], _T]) -> tuple[_T, ...]:
    return tuple(map(decode, _require(value, isinstance(value, list))))


def _decode_by_major(value: Any, decode: Callable[[Any], _T]) -> Mapping[int, _T]:
    return MappingProxyType(dict(sorted((parse_major(major), decode(item)) for major, item in value.items())))


def _decode_weights(value: Any) -> Mapping[int, int]:
    weights = _decode_by_major(value, lambda weight: _decode_integer(weight, minimum=0, maximum=MAX_TRAFFIC_WEIGHT))
    return _require(weights, any(weights.values()))


def _decode_subset(value: Any) -> Subset:
    version = value.get("match").get("version")
    labels = value.get("match").get("labels", {})
    _require(labels, all(isinstance(text, str) for text in labels.values()))
    weight = _decode_integer(value.get("weight"), minimum=0, maximum=MAX_TRAFFIC_WEIGHT)
    when = _decode_preview_conditions(value.get("when", []))
    return Subset(None if version is None else parse_version(version), tuple(sorted(labels.items())), weight, when)


def _decode_preview_conditions(value: Any) -> tuple[PreviewCondition, ...]:
    """Decode a subset's `when`. An unreadable one is empty, so that the weights still protect the canary."""
    try:
        return msgspec.convert(value if isinstance(value, list) else [value], tuple[PreviewCondition, ...])
    except (msgspec.ValidationError, UnicodeError):
        return ()


def _decode_split(value: Any) -> tuple[Subset, ...]:
    subsets = _decode_list(value, _decode_subset)
    return _require(subsets, len(subsets) == 2 and any(subset.weight for subset in subsets))


def _decode_sticky_header(text: str) -> str:
    return _require(text, re.fullmatch("header:[!-~]+", text)).removeprefix("header:")


def _decode_mirror(to: str, percent: float) -> Mirror:
    return Mirror(parse_major(to), float(_require(percent, 0 <= percent <= 100)))


def _decode_deprecation(since: str, sunset: str | None = None, link: str = "") -> Deprecation:
    _require(link, link == "" or re.fullmatch(LINK_PATTERN, link))
    return Deprecation(parse_date_or_time_ms(since), None if sunset is None else parse_date_or_time_ms(sunset), link)


def _decode_limit(path: str = "", label: str = "", rate: str = "", concurrency: int = 0) -> JobLimit:
    _require(path, path.isascii())
    _require(label, label.isascii())
    _require(rate, rate == "" or re.fullmatch(RATE_PATTERN, rate))
    return JobLimit(path, label, rate, _decode_integer(concurrency, minimum=0, maximum=MAX_CONCURRENCY))


def _decode_scaling_policy(defaults: ScalingPolicy, /, **values: Any) -> ScalingPolicy:
    values |= {
        key: _decode_integer(parse_duration_ms(values[key]), minimum=0, maximum=_DAY_MS) / 1000
        for key in DURATION_FIELDS
        if key in values
    }
    policy = replace(defaults, **values, is_min_set=defaults.is_min_set or "min" in values)
    _decode_integer(policy.max, minimum=1, maximum=MAX_REPLICAS)
    _decode_integer(policy.min, minimum=0, maximum=policy.max)
    return _require(policy, policy.wait > 0 and 0 < policy.quantile < 1)


def _decode_scaling(versions: Any = MappingProxyType({}), **values: Any) -> ScalingPolicies:
    defaults = _decode_scaling_policy(ScalingPolicy(), **values)
    return ScalingPolicies(
        defaults, _decode_by_major(versions, lambda overrides: _decode_scaling_policy(defaults, **overrides))
    )


_DECODERS: dict[str, tuple[str, Callable[[Any], Any]]] = {
    "current": ("current", lambda value: parse_major(str(value))),
    "weights": ("weights", _decode_weights),
    "split": ("split", _decode_split),
    "sticky": ("sticky", _decode_sticky_header),
    "affinity": ("affinity", lambda value: _require(value, re.fullmatch("client|header:[!-~]+", value))),
    "outlierDetection": ("outlier_detection", lambda value: value is not False),
    "mirror": ("mirror", lambda value: _decode_mirror(**value)),
    "fallback": ("fallback", lambda value: _decode_list(value, parse_major)),
    "whenAbsent": ("when_absent", WhenAbsent),
    "deprecated": ("deprecated", lambda value: _decode_by_major(value, lambda notice: _decode_deprecation(**notice))),
    "timeout": (
        "timeout_ms",
        lambda value: _decode_integer(parse_duration_ms(value), minimum=1, maximum=MAX_TIMEOUT_MS),
    ),
    "retry": ("retry", parse_retry_policy),
    "backlogLimit": ("backlog_limit", lambda value: _decode_integer(value, minimum=0, maximum=MAX_BACKLOG_LIMIT)),
    "limits": ("limits", lambda value: _decode_list(value, lambda limit: _decode_limit(**limit))),
    "schedules": ("schedules", lambda value: check_total_size(_decode_list(value, decode_schedule))),
    "fastPath": ("fast_path", lambda value: value is not False),
    "peerToPeer": ("peer_to_peer", lambda value: value is True),
    "allow": ("allow", lambda value: frozenset(_decode_list(value, parse_service))),
    "scale": ("scale", lambda value: _decode_scaling(**value)),
}
"""Maps each JSON key to the `Policy` field that it sets, and to its decoder."""
POLICY_KEYS = ("service", *_DECODERS)


def decode_policy(service: str, stored_policy: object) -> tuple[Policy, str]:
    """Decode a stored route policy, skipping the keys that this release cannot read.

    Returns:
        The policy and an error text, which is normally "". If the whole record or its `allow` list is unreadable, the
        text gives the reason. The policy then allows calls only from operators, because the real list might exclude any
        other caller.
    """
    operator_allow_list = frozenset({OPERATOR_NAME})
    if not isinstance(stored_policy, dict):
        return Policy(service, allow=operator_allow_list), "the policy is not a map"
    fields: dict[str, Any] = {}
    allow_error = ""
    for key, (field, decode) in _DECODERS.items():
        if key not in stored_policy:
            continue
        try:
            fields[field] = decode(stored_policy[key])
            if key == "allow":
                fields[field] = frozenset(qualify(caller, get_namespace(service)) for caller in fields[field])
        except (ValueError, TypeError, AttributeError, RecursionError) as error:
            if key == "allow":
                fields[field] = operator_allow_list
                allow_error = f"allow: {error}"
    with suppress(msgspec.ValidationError, UnicodeError):
        fields["owners"] = msgspec.convert(stored_policy.get("owners", ()), tuple[Owner, ...])
    if fields.get("when_absent") in (None, WhenAbsent.FALLBACK):
        fields["when_absent"] = default_when_absent(fields.get("fallback", ()))
    return Policy(service, **fields), allow_error
