"""The normalised JSON form of a route policy, which the control API returns and `RoutePolicy` accepts."""

import re
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Any

import msgspec

from meshq.core.jobs.schedules import schedule_as_json
from meshq.core.names import format_service, get_namespace
from meshq.core.parsing.retry_syntax import normalize_retry
from meshq.core.parsing.units import format_duration_ms, format_timestamp, normalize_duration, parse_timestamp
from meshq.core.registry.route_policy import (
    COOKIE_PREFIX,
    STORED_FIELDS,
    Deprecation,
    Policy,
    Subset,
    default_when_absent,
    format_owners,
)
from meshq.core.scaling.model import DURATION_FIELDS
from meshq.core.scaling.policy import scaling_as_json

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MILLISECOND = timedelta(milliseconds=1)


def _to_key(field_name: str) -> str:
    return re.sub("_([a-z])", lambda match: match[1].upper(), field_name.removesuffix("_ms"))


FIELD_BY_KEY = {_to_key(field.name): field.name for field in STORED_FIELDS if field.name != "owners"}
"""The name in `Policy` of each key that users can set, other than `service`."""
POLICY_KEYS = ("service", *FIELD_BY_KEY)
"""The keys that users can set."""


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
        result["sticky"] = policy.sticky if policy.sticky.startswith(COOKIE_PREFIX) else f"header:{policy.sticky}"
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
        result["limits"] = [
            {key: value for key, value in msgspec.structs.asdict(limit).items() if value} for limit in policy.limits
        ]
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


def normalize_durations(policy: dict[str, Any]) -> dict[str, Any]:
    """Return a user's policy with its durations in normal form. Invalid values stay, for validation to report."""
    normalized = dict(policy)
    for key, normalize in (("timeout", normalize_duration), ("retry", normalize_retry), ("scale", _normalize_scale)):
        if key in policy:
            with suppress(ValueError):
                normalized[key] = normalize(policy[key])
    return normalized


def _normalize_scale(targets: object) -> object:
    if not isinstance(targets, dict):
        return targets
    normalized = targets | {
        key: normalize_duration(targets[key]) for key in DURATION_FIELDS if targets.get(key) is not None
    }
    if isinstance(versions := targets.get("versions"), dict):
        normalized["versions"] = {major: _normalize_scale(overrides) for major, overrides in versions.items()}
    return normalized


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
