"""The stored form of a route policy: JSON, derived from the fields of `Policy` and the constraints in their types.

`meshq.policies.route_policy` validates what users write. This decoder needs no pydantic, and checks just enough that a
corrupt or newer record cannot break routing. It decodes each field by itself, so one invalid value stops only the work
that depends on it (`Policy.check_readable`). Whatever it does not understand survives when the policy is written again.
"""

import json
from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace
from types import MappingProxyType
from typing import Any

import msgspec

from meshq.core.formats import StoredFormat
from meshq.core.jobs.schedules import check_stored_schedules
from meshq.core.names import OPERATOR_NAME, parse_version
from meshq.core.parsing.nested_json import parse_json
from meshq.core.registry.route_policy import COOKIE_PREFIX, STORED_FIELDS, Policy, WhenAbsent, default_when_absent

_FIELD_TYPES: dict[str, Any] = {field.name: field.type for field in STORED_FIELDS}
_DEFAULTS = Policy(service="")
_OPERATORS_ONLY = frozenset({OPERATOR_NAME})
_COOKIE_KEYS = {"sticky": "sticky_cookie", "affinity": "affinity_cookie"}
"""The key that stores a field if it names a cookie, which a release without cookies then ignores and preserves.

Such a release can add the field's own key, so that one takes precedence.
"""


def write_policy(policy: Policy) -> bytes:
    """Return the stored form. Each key of `policy.original` stays as it is, unless the policy has changed that field.

    Raises:
        ValueError: The policy changes an original of which no field is readable.
    """
    values = encode_policy(policy)
    if policy.original:
        old_values = encode_policy(read_policy(policy.service, policy.original))
        changed_names = _get_stored_keys(
            name
            for name in _FIELD_TYPES
            if any(values.get(key) != old_values.get(key) for key in _get_stored_keys([name]))
        )
        if not changed_names:
            return policy.original
        kept = {name: value for name, value in _parse_map(policy.original).items() if name not in changed_names}
        values = kept | {name: value for name, value in values.items() if name in changed_names}
    return _dump_map(values)


def read_policy(service: str, stored: bytes) -> Policy:
    """Decode the result of `write_policy`, from any release.

    An unreadable field gets its default, except that `allow` admits only operators: the real list might exclude any
    other caller.
    """
    try:
        stored_values = _parse_map(stored)
    except ValueError:
        return Policy(
            service,
            allow=_OPERATORS_ONLY,
            original=stored,
            unreadable_fields=frozenset(_FIELD_TYPES),
            unreadable_reason=StoredFormat.ROUTE_POLICY.explain(stored),
        )
    policy = decode_policy(service, stored_values)
    is_understood = not policy.unreadable_fields and json.loads(write_policy(policy)) == stored_values
    return policy if is_understood else replace(policy, original=stored)


def discard_unreadable(policy: Policy, field_names: Collection[str]) -> bytes:
    """Return `policy.original` without those of the named fields that are unreadable.

    An edit cannot otherwise remove such a field or set it to its default, because it already seems to have that value.
    """
    discarded_names = _get_stored_keys(policy.unreadable_fields.intersection(field_names))
    if not discarded_names:
        return policy.original
    return _dump_map(
        {name: value for name, value in _parse_map(policy.original).items() if name not in discarded_names}
    )


def copy_allow_list(source: Policy | None, target: Policy | None) -> Policy | None:
    """Return `target` with the `allow` list of `source`, or without one if that has none. None stands for no policy.

    An unreadable list stays unreadable.
    """
    if source is None or source.allow is None:
        if target is None or target.allow is None:
            return target
        values = _parse_map(write_policy(target))
        del values["allow"]
        return read_policy(target.service, _dump_map(values))
    values = {} if target is None else _parse_map(write_policy(target))
    try:
        values["allow"] = _parse_map(write_policy(source))["allow"]
    except ValueError:  # no field is readable
        values["allow"] = None
    return read_policy(source.service, _dump_map(values))


def _get_stored_keys(field_names: Iterable[str]) -> set[str]:
    return {key for name in field_names for key in (name, _COOKIE_KEYS.get(name, name))}


def _dump_map(values: dict[str, Any]) -> bytes:
    return json.dumps(values, ensure_ascii=False).encode(errors="backslashreplace")


def _parse_map(stored: bytes) -> dict[str, Any]:
    values = parse_json(stored)
    if not isinstance(values, dict):
        raise ValueError("it is not a map")  # noqa: TRY004 - the data is invalid, not the argument
    return values


def encode_policy(policy: Policy) -> dict[str, Any]:
    """Return the fields that differ from their defaults, as JSON values."""
    values = {name: getattr(policy, name) for name in _FIELD_TYPES}
    changed = {name: value for name, value in values.items() if value != getattr(_DEFAULTS, name)}
    # The hook converts read-only mappings.
    stored_policy: dict[str, Any] = msgspec.to_builtins(changed, str_keys=True, enc_hook=dict, order="deterministic")
    if policy.schedules:  # without an empty `exact_body`, they have the same stored form in every release
        stored_policy["schedules"] = [fields if fields[-1] else fields[:-1] for fields in stored_policy["schedules"]]
    for name, key in _COOKIE_KEYS.items():
        if values[name].startswith(COOKIE_PREFIX):
            stored_policy[key] = stored_policy.pop(name).removeprefix(COOKIE_PREFIX)
    return stored_policy


def decode_policy(service: str, stored_values: Mapping[str, Any]) -> Policy:
    """Invert `encode_policy`. Keys that a later release has added are ignored."""
    for name, key in _COOKIE_KEYS.items():
        if key in stored_values:
            cookie = stored_values[key]
            stored_values = {name: COOKIE_PREFIX + cookie if isinstance(cookie, str) else None, **stored_values}
    values: dict[str, Any] = {}
    unreadable_names = set[str]()
    for name in _FIELD_TYPES.keys() & stored_values.keys():
        try:
            values[name] = _decode_field(name, stored_values[name])
        except ValueError, TypeError, RecursionError:
            unreadable_names.add(name)
    if "allow" in unreadable_names:
        values["allow"] = _OPERATORS_ONLY
    if values.get("when_absent") in (None, WhenAbsent.FALLBACK):
        values["when_absent"] = default_when_absent(values.get("fallback", ()))
    reason = ""
    if unreadable_names:
        reason = StoredFormat.ROUTE_POLICY.explain(b"", f"in {', '.join(sorted(unreadable_names))}")
    return Policy(service, **values, unreadable_fields=frozenset(unreadable_names), unreadable_reason=reason)


def _decode_field(name: str, stored_value: Any) -> Any:
    value = msgspec.convert(stored_value, _FIELD_TYPES[name], str_keys=True)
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
