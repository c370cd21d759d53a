"""Reads and shows scaling policies, in YAML, JSON or as text:

scale: {min: 1, max: 20, wait: 10s, quantile: 0.95, lead: 12s, idle: 2m, versions: {"1": {max: 2}}}"""

from collections.abc import Mapping
from dataclasses import fields
from types import MappingProxyType
from typing import Any

from meshq.core.maps import MapReader, read_by_major
from meshq.core.scaling.values import Scaling, ScalingPolicy
from meshq.core.units import parse_duration_ms, show_duration_ms

MOST_REPLICAS = 10_000
LONGEST = 86_400.0
"""The longest duration in a scaling policy, in seconds."""
EXAMPLE = "{min: 0, max: 20, wait: 10s}"
KEYS = tuple(each.name for each in fields(ScalingPolicy))
"""The keys for one version."""
ANY_MAX = ScalingPolicy(max=MOST_REPLICAS)
"""Defaults for checking a part of a policy, whose `max` is not known yet: no `min` is too high."""


def read_scaling(value: object) -> Scaling:
    """Raises BadMap with every fault."""
    reading = MapReader(value, (*KEYS, "versions"), EXAMPLE)
    given = {key: each for key, each in value.items() if key in KEYS} if isinstance(value, Mapping) else {}
    usual = reading.take_all(lambda: read_policy(given), ScalingPolicy())

    def read_versions(value: object) -> dict[int, ScalingPolicy]:
        return read_by_major(value, lambda major, own: read_policy(own, usual), 'give versions, as in {"1": {max: 2}}')

    versions = reading.take("versions", read_versions, dict[int, ScalingPolicy]())
    reading.end()
    return Scaling(usual, MappingProxyType(versions))


def read_policy(value: object, usual: ScalingPolicy = ScalingPolicy()) -> ScalingPolicy:  # noqa: B008 - frozen
    """The policy of one version, with defaults from `usual`. Numbers may be text. Raises BadMap with every fault."""
    reading = MapReader(value, KEYS, EXAMPLE)
    policy = ScalingPolicy(
        wait=reading.take("wait", _seconds, usual.wait),
        quantile=reading.take("quantile", _quantile, usual.quantile),
        min=reading.take("min", _replicas, usual.min),
        max=reading.take("max", _replicas, usual.max),
        lead=reading.take("lead", _seconds, usual.lead),
        idle=reading.take("idle", _seconds, usual.idle),
        stabilization=reading.take("stabilization", _seconds, usual.stabilization),
    )
    if policy.wait <= 0:
        reading.faults.append(("wait", "no number of replicas can meet 0s: give a time such as 1s"))
    if policy.max < 1:
        reading.faults.append(("max", "with 0 no replica could ever run: give at least 1"))
    elif policy.min > policy.max:
        reading.faults.append(("min", f"{policy.min} is above max, which is {policy.max}"))
    reading.end()
    return policy


def _seconds(value: object) -> float:
    if not isinstance(value, str):
        raise ValueError(f"{str(value)[:40]!r} has no unit: write 10s or 500ms")  # noqa: TRY004
    seconds = parse_duration_ms(value) / 1000
    if seconds > LONGEST:
        raise ValueError(f"{value[:40]!r} is longer than a day")
    return seconds


def _replicas(value: object) -> int:
    text = str(value)
    if isinstance(value, bool) or not text.isascii() or not text.isdigit() or int(text) > MOST_REPLICAS:
        raise ValueError(f"{text[:40]!r} is not a number of replicas from 0 to {MOST_REPLICAS}")
    return int(text)


def _quantile(value: object) -> float:
    try:
        number = float(str(value))
    except ValueError:
        number = 0.0
    if isinstance(value, bool) or not 0 < number < 1:
        raise ValueError(f"{str(value)[:40]!r} is not a share of the messages above 0 and below 1, such as 0.95")
    return number


def scaling_as_json(scaling: Scaling) -> dict[str, Any]:
    said = policy_as_json(scaling.usual, ScalingPolicy())
    if scaling.versions:
        said["versions"] = {
            str(major): policy_as_json(own, scaling.usual) for major, own in sorted(scaling.versions.items())
        }
    return said


def policy_as_json(policy: ScalingPolicy, usual: ScalingPolicy | None = None) -> dict[str, Any]:
    """The policy of one version, without unset keys and without those that are the same in `usual`."""
    return {
        key: show_duration_ms(round(value * 1000)) if key in _DURATIONS else value
        for key in KEYS
        if (value := getattr(policy, key)) is not None and (usual is None or value != getattr(usual, key))
    }


_DURATIONS = ("wait", "lead", "idle", "stabilization")
