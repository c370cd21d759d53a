"""Runs each operation on a Redis adapter and on its embedded twin, on one virtual clock, and compares the results.

Redis runs the shipped scripts. Only the commands that depend on its clock are redirected, by virtual_time.lua.
"""

from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import fields, is_dataclass
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import msgspec
import redis

from meshq.interfaces import FencedError, StoreFullError
from meshq.registry.redis.scripts import build_library
from meshq.runtime.clock import ManualClock

START_MS = 6_000_000_000_000
"""In the year 2160, so that Redis never expires a key by its own clock."""


@contextmanager
def load_library_with_virtual_time(url: str) -> Iterator[None]:
    library = build_library()
    header, source = library.split("\n", maxsplit=1)
    assert source.count("redis.pcall(...)") == 1, "all commands must go through `checked_call` in errors.lua"
    source = source.replace("redis.pcall(...)", "call_in_virtual_time(...)")
    prelude = Path(__file__).with_name("virtual_time.lua").read_text()
    with redis.Redis.from_url(url) as client:
        client.function_load(f"{header}\n{prelude}{source}", replace=True)
        try:
            yield
        finally:
            client.function_load(library, replace=True)


class Timeline:
    """The clock of both adapters. It jumps to the boundaries at which a rule changes its result."""

    def __init__(self, client: redis.Redis, rng: Random) -> None:
        self.clock = ManualClock(mesh_ms=START_MS)
        self.operations: list[tuple[int, str, tuple[Any, ...]]] = []
        self._client = client
        self._rng = rng
        self._stops_ms: set[int] = set()
        self.advance(milliseconds=0)

    @property
    def now_ms(self) -> int:
        return self.clock.mesh_ms()

    def advance(self, milliseconds: int) -> None:
        self.clock.advance(milliseconds / 1000)
        self._client.fcall("set_virtual_time", 0, self.now_ms)

    def mark(self, *delays_ms: float) -> None:
        """Note boundaries that are this far in the future."""
        self._stops_ms |= {self.now_ms + round(delay_ms) + offset for delay_ms in delays_ms for offset in (-1, 0, 1)}

    def jump(self, far_probability: float = 0.05) -> None:
        """Advance to a boundary, or to 1 ms before or after it: usually one of the next, and sometimes any."""
        stops_ms = sorted(filter(self.now_ms.__lt__, self._stops_ms)) or [self.now_ms + 1]
        self._stops_ms = set(stops_ms)
        if self._rng.random() >= far_probability:
            stops_ms = stops_ms[:4]
        self.advance(self._rng.choice(stops_ms) - self.now_ms)

    def format_operations(self) -> str:
        return "\n".join(f"{time_ms} {_format_call(name, args)}" for time_ms, name, args in self.operations)


def _format_call(name: str, args: tuple[Any, ...]) -> str:
    return f"{name}({', '.join(map(_format_value, args))})"


def _get_fields(value: Any) -> dict[str, Any]:
    if isinstance(value, msgspec.Struct):
        return msgspec.structs.asdict(value)
    if is_dataclass(value):
        return {field.name: getattr(value, field.name) for field in fields(value)}
    return value._asdict() if hasattr(value, "_asdict") else {}


def _format_value(value: Any) -> str:
    """Like `repr`, but without unset fields and the content of large values."""
    if isinstance(value, bytes) and len(value) > 10:
        return f"bytes({len(value)})"
    if isinstance(value, dict):
        return "{" + ", ".join(f"{key!r}: {_format_value(item)}" for key, item in value.items()) + "}"
    if items := _get_fields(value).items():
        text = ", ".join(f"{name}={_format_value(item)}" for name, item in items if item not in (None, {}, ()))
        return f"{type(value).__name__}({text})"
    return repr(value)


def _get_parts(value: Any) -> Mapping[Any, Any]:
    if isinstance(value, list):
        return dict(enumerate(value))
    return value if isinstance(value, Mapping) else _get_fields(value)


def _describe_difference(path: str, from_redis: Any, from_embedded: Any) -> str:
    """Name the first and innermost part in which two results differ."""
    left = _get_parts(from_redis)
    right = _get_parts(from_embedded)
    for key in [*left, *right] if left and right else []:
        if left.get(key) != right.get(key):
            return _describe_difference(f"{path}[{key!r}]", left.get(key), right.get(key))
    return f"{path} is {_format_value(from_redis)} on Redis, but {_format_value(from_embedded)} when embedded"


class Pair:
    """Has the methods of its two adapters. Each calls both, and returns their common result or type of error."""

    def __init__(self, timeline: Timeline, on_redis: Any, embedded: Any) -> None:
        self._timeline = timeline
        self.on_redis = on_redis
        self.embedded = embedded

    def __getattr__(self, name: str) -> Callable[..., Awaitable[Any]]:
        return partial(self._compare, name)

    async def _compare(self, name: str, *args: Any, normalize: Callable[[Any], Any] = lambda result: result) -> Any:
        self._timeline.operations.append((self._timeline.now_ms, name, args))
        from_redis = normalize(await _get_outcome(getattr(self.on_redis, name)(*args)))
        from_embedded = normalize(await _get_outcome(getattr(self.embedded, name)(*args)))
        if from_redis != from_embedded:
            raise AssertionError(_describe_difference(_format_call(name, args), from_redis, from_embedded))
        return from_embedded


async def _get_outcome(operation: Awaitable[Any]) -> Any:
    try:
        return await operation
    except (FencedError, StoreFullError) as error:
        return type(error)
