"""Compares a typed body with the value that its receiver would decode.

Serializers, aliases, validators and unions can all change a value, and no inspection of a type finds every such case. So
`meshq.sdk.bodies` decodes each typed body before it is sent. Importing this module loads pydantic.
"""

from collections import deque
from collections.abc import Iterable, Mapping
from copy import copy
from dataclasses import fields, is_dataclass
from datetime import datetime
from functools import lru_cache
from itertools import chain
from math import isnan
from operator import is_
from types import NoneType
from typing import Any, Literal, NamedTuple, get_args, get_origin

from pydantic import BaseModel

_SCALAR_TYPES = frozenset({str, int, float, bool, bytes, NoneType})
_SEQUENCE_TYPES = (list, tuple, deque)
_SET_TYPES = (set, frozenset)
_MISSING = object()


class Difference(NamedTuple):
    """The first part of a value that would change. It does not include the part, which may be confidential."""

    description: str
    path: tuple[object, ...] = ()
    """The field names, keys and indexes that lead to the part."""


def mark_fields_to_send(value: Any, *, all_defaults: bool = False) -> Any:
    """Return the value, or a copy in which the unset fields that the receiver cannot restore count as set.

    Those are generated defaults such as IDs, defaults that were changed in place, and the tags of unions.
    `all_defaults` is for a receiver that does not have the model, and so can restore none.
    """
    if type(value) in _SCALAR_TYPES:
        return value
    if isinstance(value, BaseModel):
        changes = _mark_members(_get_fields(value), all_defaults)
        defaults = _get_constant_defaults(type(value))
        for name in defaults.keys() - value.model_fields_set:
            member = vars(value).get(name, _MISSING)
            is_needed = all_defaults and not value.__pydantic_fields__[name].exclude
            if member is not _MISSING and (is_needed or find_difference(member, defaults[name])):
                changes.setdefault(name, member)
        return value.model_copy(update=changes) if changes else value
    if isinstance(value, _SEQUENCE_TYPES + _SET_TYPES):
        if _are_scalars(value):
            return value
        items = [mark_fields_to_send(item, all_defaults=all_defaults) for item in value]
        build = getattr(value, "_make", type(value))  # a named tuple's constructor takes no iterable
        return value if all(map(is_, items, value, strict=True)) else build(items)
    if isinstance(value, Mapping):
        changes = _mark_members(value, all_defaults)
        return {**value, **changes} if changes else value
    if is_dataclass(type(value)) and (changes := _mark_members(_get_fields(value), all_defaults)):
        value = copy(value)
        for name, member in changes.items():
            object.__setattr__(value, name, member)  # the dataclass may be frozen
    return value


def _are_scalars(*collections: Iterable[Any]) -> bool:
    return _SCALAR_TYPES.issuperset(map(type, chain(*collections)))


def _mark_members(members: Mapping[Any, Any], all_defaults: bool) -> dict[Any, Any]:
    """Return only the members that `mark_fields_to_send` has replaced."""
    return {
        key: marked
        for key, member in members.items()
        if type(member) not in _SCALAR_TYPES
        and (marked := mark_fields_to_send(member, all_defaults=all_defaults)) is not member
    }


@lru_cache(maxsize=1024)
def _get_constant_defaults(model: type[BaseModel]) -> dict[str, Any]:
    """Map each optional field to the value that any receiver would give it, or else to `_MISSING`."""
    defaults = {}
    for name, field in model.model_fields.items():
        if field.is_required():
            continue
        factory: Any = field.default_factory
        is_tag = get_origin(field.annotation) is Literal and len(get_args(field.annotation)) == 1
        if is_tag or model.__pydantic_root_model__:
            defaults[name] = _MISSING
        elif factory is None:
            defaults[name] = field.default
        elif factory in (dict, *_SEQUENCE_TYPES, *_SET_TYPES):
            defaults[name] = factory()
        else:  # its result may depend on the time or the process
            defaults[name] = _MISSING
    return defaults


def _get_fields(value: Any) -> dict[str, Any]:
    """Return the fields of a model or a dataclass. `vars` would also return cached properties."""
    if not isinstance(value, BaseModel):
        return {field.name: getattr(value, field.name, _MISSING) for field in fields(value)}
    attributes = vars(value)
    if attributes.keys() == value.__pydantic_fields__.keys() and not value.__pydantic_extra__:
        return attributes
    declared = {name: attributes.get(name, _MISSING) for name in value.__pydantic_fields__}
    return declared | (value.__pydantic_extra__ or {})


def find_difference(sent: Any, received: Any) -> Difference | None:
    """Return the first difference, or None if the values are equal.

    Models and dataclasses are compared field by field, because their `==` can ignore fields, and which ones were set.
    """
    if sent is received or (type(sent) in _SCALAR_TYPES and type(received) in _SCALAR_TYPES and sent == received):
        return None
    if isinstance(sent, BaseModel) and isinstance(received, BaseModel) and _get_class(sent) is _get_class(received):
        return _compare_models(sent, received)
    if any(isinstance(sent, kind) and isinstance(received, kind) for kind in _SEQUENCE_TYPES):
        if _are_scalars(sent, received) and sent == received:  # such as an embedding
            return None
        return _compare_members(dict(enumerate(sent)), dict(enumerate(received)))
    if isinstance(sent, Mapping) and isinstance(received, Mapping):
        return _compare_members(sent, received)
    if type(sent) is type(received):
        return _compare_instances(sent, received)
    is_array = getattr(sent, "ndim", 0) or getattr(received, "ndim", 0)  # its `==` returns another array
    if not is_array and sent == received:
        return None
    return Difference(f"would arrive as {type(received).__name__} instead of {type(sent).__name__}")


def _get_class(model: BaseModel) -> type:
    """Return a model's class without type arguments, which pydantic's `==` ignores too."""
    return model.__pydantic_generic_metadata__["origin"] or type(model)


def _compare_models(sent: BaseModel, received: BaseModel) -> Difference | None:
    if difference := _compare_members(_get_fields(sent), _get_fields(received)):
        return difference
    if names := sent.model_fields_set ^ received.model_fields_set:
        name = min(names)
        return Difference("would arrive unset" if name in sent.model_fields_set else "would arrive as set", (name,))
    return find_difference(sent.__pydantic_private__, received.__pydantic_private__)


def _compare_members(sent: Mapping[Any, Any], received: Mapping[Any, Any]) -> Difference | None:
    if _are_scalars(sent.values(), received.values()) and sent == received:
        return None
    for key, member in sent.items():
        if key not in received:
            return Difference("would be missing, or have another type of key", (key,))
        if difference := find_difference(member, received[key]):
            return difference._replace(path=(key, *difference.path))
    return None if len(sent) == len(received) else Difference("would arrive with additional items")


def _compare_instances(sent: Any, received: Any) -> Difference | None:
    """Compare two values of the same class."""
    if is_dataclass(sent):
        return _compare_members(_get_fields(sent), _get_fields(received))
    if hasattr(sent, "tolist"):  # an array
        return find_difference(sent.tolist(), received.tolist())
    if sent == received or (isinstance(sent, float) and isnan(sent) and isnan(received)):  # msgpack can carry NaN
        return None
    # In the hour that repeats when clocks go back, a time is unequal to every time of another zone (PEP 495).
    if isinstance(sent, datetime) and sent.isoformat() == received.isoformat():
        return None
    if hasattr(sent, "get_secret_value"):
        return Difference("is a secret, and would arrive as asterisks unless a field_serializer reveals it")
    value_class: Any = type(sent)
    if value_class.__eq__ is object.__eq__ and getattr(sent, "__dict__", None):
        return _compare_members(vars(sent), vars(received))
    return Difference("would arrive with another value")
