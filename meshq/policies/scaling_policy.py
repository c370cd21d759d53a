"""The scaling policy: the `scale` block of a route policy, and of an app in mesh.yaml."""

from collections.abc import Mapping
from dataclasses import replace
from types import MappingProxyType
from typing import Annotated, Any

from pydantic import Field, ValidationError, ValidationInfo, field_validator

from meshq.core.scaling.model import DEFAULT_MAX_REPLICAS, DURATION_FIELDS, MAX_REPLICAS, ScalingPolicies, ScalingPolicy
from meshq.policies.model import StrictModel
from meshq.policies.types import MapByMajorVersion, duration, integer

_DEFAULT_POLICY = ScalingPolicy()
_DurationUpToOneDay = Annotated[int, duration("24h")]


class ScalingTargets(StrictModel):
    """The autoscaling targets of one version of a service."""

    wait: Annotated[int, duration("24h", allow_zero=False)] | None = None
    """The target for the maximum time that a message waits in the queue before an instance takes it. Default: 10s."""
    quantile: Annotated[float, Field(strict=True, gt=0, lt=1)] | None = None
    """The fraction of messages whose queueing time must be within `wait`: above 0 and below 1. Default: 0.95."""
    max: Annotated[int, integer(1, MAX_REPLICAS)] | None = None
    """The maximum number of replicas. Default: 20."""
    min: Annotated[int, integer(0, MAX_REPLICAS)] | None = None
    """The minimum number of replicas, at most `max`. Default: 0, or 1 if a Kubernetes Service selects the pods."""
    lead: _DurationUpToOneDay | None = None
    """The startup time of a replica, from the scale-up to its first message. Default: measured."""
    idle: _DurationUpToOneDay | None = None
    """How long a version must be idle before it is scaled to zero.

    Default: 3m, or ten times the mean service time if that is longer.
    """
    stabilization: _DurationUpToOneDay | None = None
    """The scale-down stabilization window: how long the desired replica count must stay lower before it applies.

    Default: 5m, or twice the startup time (`lead`) if that is longer.
    """

    @field_validator("min")
    @classmethod
    def _check_min(cls, minimum: int | None, info: ValidationInfo) -> int | None:
        # pydantic omits an invalid `max` from `info.data`; `MAX_REPLICAS` then avoids a second error. An unset `max` is
        # None, and gets the default.
        maximum = info.data.get("max", MAX_REPLICAS) or DEFAULT_MAX_REPLICAS
        if minimum is not None and minimum > maximum:
            raise ValueError(f"{minimum} is above max, which is {maximum}")
        return minimum

    def to_policy(self, defaults: ScalingPolicy = _DEFAULT_POLICY) -> ScalingPolicy:
        """Return `defaults`, overridden by the keys that are set in this model."""
        values = self.model_dump(include=set(ScalingTargets.model_fields), exclude_none=True)
        values["is_min_set"] = defaults.is_min_set or "min" in values
        # This model holds milliseconds, and `ScalingPolicy` seconds.
        values |= {key: values[key] / 1000 for key in DURATION_FIELDS if key in values}
        return replace(defaults, **values)


class ServiceScaling(ScalingTargets):
    """The autoscaling targets of a service."""

    versions: MapByMajorVersion[ScalingTargets] | None = None
    """Overrides of these targets for individual major versions: `{"1": {max: 2}}`."""

    @field_validator("versions", mode="before")
    @classmethod
    def _inherit_bounds(cls, versions: Any, info: ValidationInfo) -> Any:
        """Fill in the service's `min` and `max` for each version that does not override them.

        A version that overrides only one bound is then validated against the inherited value of the other.
        """
        if not isinstance(versions, dict):
            return versions
        bounds = {"min": info.data.get("min"), "max": info.data.get("max", MAX_REPLICAS)}

        def inherit(overrides: Any) -> Any:
            if not isinstance(overrides, dict):
                return overrides
            return overrides | {key: bound for key, bound in bounds.items() if overrides.get(key) is None}

        return {major: inherit(overrides) for major, overrides in versions.items()}

    def to_scaling_policies(self) -> ScalingPolicies:
        defaults = self.to_policy()
        versions = {major: overrides.to_policy(defaults) for major, overrides in sorted((self.versions or {}).items())}
        return ScalingPolicies(defaults, MappingProxyType(versions))


def parse_text_settings(settings: Mapping[str, str], defaults: ScalingPolicy = _DEFAULT_POLICY) -> ScalingPolicy:
    """Apply scaling settings whose values are strings, as in CLI options and trace files, on top of `defaults`.

    Raises:
        ValueError: Lists every invalid setting.
    """
    try:
        targets = ScalingTargets.model_validate({"min": defaults.min, "max": defaults.max, **settings}, strict=False)
    except ValidationError as validation_error:
        raise ValueError(
            "; ".join(f"{error['loc'][0]}: {error['msg']}" for error in validation_error.errors())
        ) from None
    return targets.to_policy(defaults)
