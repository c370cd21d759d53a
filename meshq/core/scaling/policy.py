"""The normalised form of scaling policies. `meshq.formats.scaling_policy` validates what users write."""

from dataclasses import fields
from typing import Any

from meshq.core.scaling.model import DURATIONS, Scaling, ScalingPolicy
from meshq.core.units import show_duration_ms

KEYS = tuple(each.name for each in fields(ScalingPolicy))
"""The keys for one version."""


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
        key: show_duration_ms(round(value * 1000)) if key in DURATIONS else value
        for key in KEYS
        if (value := getattr(policy, key)) is not None and (usual is None or value != getattr(usual, key))
    }
