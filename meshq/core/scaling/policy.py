"""Serializes scaling policies to normalized JSON. `meshq.policies.scaling_policy` validates user input."""

from dataclasses import fields
from typing import Any

from meshq.core.scaling.model import DURATION_FIELDS, ScalingPolicies, ScalingPolicy
from meshq.core.units import format_duration_ms

POLICY_KEYS = tuple(field.name for field in fields(ScalingPolicy) if field.compare)
"""The JSON keys of one version's scaling policy."""


def scaling_as_json(scaling: ScalingPolicies) -> dict[str, Any]:
    document = policy_as_json(scaling.default, ScalingPolicy())
    if scaling.versions:
        document["versions"] = {
            str(major): policy_as_json(policy, scaling.default) for major, policy in sorted(scaling.versions.items())
        }
    return document


def policy_as_json(policy: ScalingPolicy, defaults: ScalingPolicy | None = None) -> dict[str, Any]:
    """Serialize one version's policy, omitting keys that are unset or equal to those in `defaults`."""
    is_min_new = defaults is not None and policy.is_min_set and not defaults.is_min_set
    return {
        key: format_duration_ms(round(value * 1000)) if key in DURATION_FIELDS else value
        for key in POLICY_KEYS
        if (value := getattr(policy, key)) is not None
        and (defaults is None or value != getattr(defaults, key) or (key == "min" and is_min_new))
    }
