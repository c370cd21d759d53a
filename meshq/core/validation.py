"""Reads a hand-written map from YAML or JSON, and collects every fault in it."""

from collections.abc import Callable, Iterable, Mapping
from typing import Any, TypeVar

_T = TypeVar("_T")


class BadMap(ValueError):
    """All faults of a map, as (key, message)."""

    def __init__(self, faults: list[tuple[str, str]]) -> None:
        super().__init__("; ".join(f"{key}: {message}" if key else message for key, message in faults))
        self.faults = faults


class MapReader:
    """Reads a map key by key and gathers the faults."""

    def __init__(self, given: object, keys: tuple[str, ...], example: str) -> None:
        if not isinstance(given, Mapping):
            raise BadMap([("", f"give a map such as {example}")])
        self._given = given
        self.faults = [(shown(key), _no_such_key(key, keys)) for key in given if key not in keys]

    def take(self, key: str, read: Callable[[Any], _T], default: _T) -> _T:
        value = self._given.get(key)
        if value is None:
            return default
        try:
            return read(value)
        except ValueError as error:
            self.faults += _faults_at(key, error)
        return default

    def require(self, *keys: str) -> None:
        self.faults += [(key, "is required") for key in keys if self._given.get(key) is None]

    def well(self, key: str) -> bool:
        return all(fault.partition(".")[0] != key for fault, _ in self.faults)

    def end(self) -> None:
        if self.faults:
            raise BadMap(self.faults)


def read_each(
    items: Iterable[Any],
    read: Callable[[Any], _T],
    together: Callable[[list[_T]], list[str]] = lambda found: [],
    place: Callable[[int, Any], str] = lambda number, item: "",
) -> tuple[_T, ...]:
    """Read a list. `together` finds conflicts among the valid items; `place` begins the fault of an item. Raises
    ValueError with every fault."""
    found, faults = [], []
    for number, item in enumerate(items, 1):
        try:
            found.append(read(item))
        except ValueError as error:
            faults.append(f"{place(number, item)}{error}")
    faults += together(found)
    if faults:
        raise ValueError("; ".join(faults))
    return tuple(found)


def _faults_at(key: str, error: ValueError) -> list[tuple[str, str]]:
    """The faults of the value at `key`, which may be a map itself."""
    faults = error.faults if isinstance(error, BadMap) else [("", str(error))]
    return [(f"{key}.{inner}" if inner else key, message) for inner, message in faults]


def shown(value: object) -> str:
    return str(value)[:80]


def _no_such_key(key: object, keys: tuple[str, ...]) -> str:
    from difflib import get_close_matches  # imported only after a typo

    close = get_close_matches(str(key)[:40], keys, n=1, cutoff=0.6)
    return f"no such key; did you mean {close[0]}?" if close else f"no such key; choose from {', '.join(keys)}"


def parse_flag(value: object) -> bool:
    if not isinstance(value, bool):
        raise ValueError("give true or false")  # noqa: TRY004 - as for wrong values
    return value
