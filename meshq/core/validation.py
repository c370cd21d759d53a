"""Reads a hand-written map from YAML or JSON, and collects every fault in it."""

from collections.abc import Callable, Iterable, Mapping
from typing import Any, TypeVar

_T = TypeVar("_T")


class MappingValidationError(ValueError):
    """All faults of a map, as (key, message)."""

    def __init__(self, errors: list[tuple[str, str]]) -> None:
        super().__init__("; ".join(f"{key}: {message}" if key else message for key, message in errors))
        self.errors = errors


class MappingReader:
    """Reads a map key by key and gathers the faults."""

    def __init__(self, raw: object, keys: tuple[str, ...], example: str) -> None:
        if not isinstance(raw, Mapping):
            raise MappingValidationError([("", f"give a map such as {example}")])
        self._mapping = raw
        self.errors = [(abbreviate(key), _unknown_key_message(key, keys)) for key in raw if key not in keys]

    def get(self, key: str, parse: Callable[[Any], _T], default: _T) -> _T:
        value = self._mapping.get(key)
        if value is None:
            return default
        try:
            return parse(value)
        except ValueError as error:
            self.errors += _prefix_errors(key, error)
        return default

    def require(self, *keys: str) -> None:
        self.errors += [(key, "is required") for key in keys if self._mapping.get(key) is None]

    def is_valid(self, key: str) -> bool:
        return all(path.partition(".")[0] != key for path, _ in self.errors)

    def raise_if_invalid(self) -> None:
        if self.errors:
            raise MappingValidationError(self.errors)


def parse_each(
    items: Iterable[Any],
    parse: Callable[[Any], _T],
    find_conflicts: Callable[[list[_T]], list[str]] = lambda found: [],
    error_prefix: Callable[[int, Any], str] = lambda number, item: "",
) -> tuple[_T, ...]:
    """Read a list. `find_conflicts` finds conflicts among the valid items; `error_prefix` begins the fault of an item. Raises
    ValueError with every fault."""
    parsed, errors = [], []
    for number, item in enumerate(items, 1):
        try:
            parsed.append(parse(item))
        except ValueError as error:
            errors.append(f"{error_prefix(number, item)}{error}")
    errors += find_conflicts(parsed)
    if errors:
        raise ValueError("; ".join(errors))
    return tuple(parsed)


def _prefix_errors(key: str, error: ValueError) -> list[tuple[str, str]]:
    """The faults of the value at `key`, which may be a map itself."""
    errors = error.errors if isinstance(error, MappingValidationError) else [("", str(error))]
    return [(f"{key}.{inner}" if inner else key, message) for inner, message in errors]


def abbreviate(value: object) -> str:
    return str(value)[:80]


def _unknown_key_message(key: object, keys: tuple[str, ...]) -> str:
    from difflib import get_close_matches  # imported only after a typo

    suggestions = get_close_matches(str(key)[:40], keys, n=1, cutoff=0.6)
    return (
        f"no such key; did you mean {suggestions[0]}?" if suggestions else f"no such key; choose from {', '.join(keys)}"
    )


def parse_flag(value: object) -> bool:
    if not isinstance(value, bool):
        raise ValueError("give true or false")  # noqa: TRY004 - as for wrong values
    return value
