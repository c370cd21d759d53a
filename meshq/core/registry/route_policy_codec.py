"""The stored form of a route policy, derived from the fields of `Policy` and the constraints in their types.

`meshq.policies.route_policy` validates what users write. This decoder needs no pydantic, and checks just enough that a
corrupt or newer record cannot break routing. It decodes each field by itself, so one invalid value costs only that field.
"""

from collections.abc import Mapping
from dataclasses import fields
from types import MappingProxyType
from typing import Any

import msgspec

from meshq.core.jobs.schedules import check_stored_schedules
from meshq.core.names import OPERATOR_NAME, parse_version
from meshq.core.registry.route_policy import Policy, Subset, WhenAbsent, default_when_absent

_FIELD_TYPES: dict[str, Any] = {field.name: field.type for field in fields(Policy) if field.name != "service"}
_DEFAULTS = Policy(service="")
_OPERATORS_ONLY = frozenset({OPERATOR_NAME})


def encode_policy(policy: Policy) -> dict[str, Any]:
    """Return the fields that differ from their defaults, as JSON values."""
    values = {name: getattr(policy, name) for name in _FIELD_TYPES}
    changed = {name: value for name, value in values.items() if value != getattr(_DEFAULTS, name)}
    # The hook converts read-only mappings.
    stored_policy: dict[str, Any] = msgspec.to_builtins(changed, str_keys=True, enc_hook=dict, order="deterministic")
    return stored_policy


def decode_policy(service: str, stored_policy: object) -> tuple[Policy, str]:
    """Decode a stored route policy, skipping the fields that this release cannot read.

    Returns:
        The policy and an error text, which is normally "". If the whole record or its `allow` list is unreadable, the
        text gives the reason. The policy then allows calls only from operators, because the real list might exclude any
        other caller.
    """
    if not isinstance(stored_policy, dict):
        return Policy(service, allow=_OPERATORS_ONLY), "the policy is not a map"
    values: dict[str, Any] = {}
    allow_error = ""
    for name in _FIELD_TYPES.keys() & stored_policy.keys():
        try:
            values[name] = _decode_field(name, stored_policy[name])
        except (ValueError, TypeError, RecursionError) as error:
            if name == "allow":
                values[name] = _OPERATORS_ONLY
                allow_error = f"allow: {error}"
    if values.get("when_absent") in (None, WhenAbsent.FALLBACK):
        values["when_absent"] = default_when_absent(values.get("fallback", ()))
    return Policy(service, **values), allow_error


def _decode_field(name: str, stored_value: Any) -> Any:
    try:
        value = msgspec.convert(stored_value, _FIELD_TYPES[name], str_keys=True)
    except msgspec.ValidationError, UnicodeError:
        if name != "split":
            raise
        # Without a subset's unreadable `when`, the weights still protect the canary.
        without_conditions = [list(subset)[: Subset._fields.index("when")] for subset in stored_value]
        value = msgspec.convert(without_conditions, _FIELD_TYPES[name])
    if value is None or not _is_consistent(name, value):
        raise ValueError(f"unexpected value {stored_value!r:.80} in the stored route policy")
    return MappingProxyType(dict(sorted(value.items()))) if isinstance(value, Mapping) else value


def _is_consistent(name: str, value: Any) -> bool:
    """Check the rules that the types cannot express. A broken one may also raise ValueError."""
    match name:
        case "weights":
            return any(value.values())
        case "split":
            versions = [subset.version for subset in value if subset.version is not None]
            has_valid_versions = all(parse_version(str(version)) == version for version in versions)
            return len(value) == 2 and any(subset.weight for subset in value) and has_valid_versions
        case "scale":
            return all(policy.min <= policy.max for policy in (value.default, *value.versions.values()))
        case "schedules":
            check_stored_schedules(value)
    return True
