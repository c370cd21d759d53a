"""Runs meshq's Redis functions on a `Keyspace`, in Lua 5.1, the version that Redis embeds."""

import threading
from collections.abc import Callable, Sequence
from functools import cache
from importlib.resources import files
from typing import Any

import msgpack
from lupa.lua51 import LuaRuntime, lua_type
from redis.exceptions import ResponseError

from meshq.redis.embedded.keyspace import COMMANDS, Keyspace
from meshq.redis.library import build_library

_SCALAR_TYPES = frozenset((bytes, int, float, bool, type(None)))
_DECODING_OPTIONS: dict[str, Any] = {"raw": True, "strict_map_key": False, "max_ext_len": 0}
_DECODING_ERRORS = (ValueError, TypeError, msgpack.OutOfData)
_END_OF_INPUT = -1


class FunctionLibrary:
    """A compiled function library. `source` has the format of `FUNCTION LOAD`."""

    def __init__(self, source: str) -> None:
        self._lock = threading.Lock()
        self._keyspace: Keyspace | None = None
        """The keyspace of the current call."""
        self._exceptions: list[BaseException] = []
        """Exceptions of the current call that are not error replies. Lua's `pcall` would hide them."""
        self._lua = LuaRuntime(encoding=None, unpack_returned_tuples=True, overflow_handler=float)
        environment = (files(__package__) / "environment.lua").read_bytes()
        code = source.replace("#!", "--", 1).encode()
        conversions: list[Callable[..., Any]] = [_pack, self._unpack, self._unpack_limit]
        callbacks = map(self._record_interrupts, conversions)
        self._functions = self._lua.execute(environment, code, self._run_command, *callbacks)

    def _record_interrupts(self, callback: Callable[..., Any]) -> Callable[..., Any]:
        """Without this, a Ctrl-C during the callback would be reported as invalid data."""

        def call(*args: Any) -> Any:
            try:
                return callback(*args)
            except (KeyboardInterrupt, SystemExit) as error:
                self._exceptions.append(error)
                raise

        return call

    def call(self, keyspace: Keyspace, name: bytes, keys: Sequence[bytes], args: Sequence[bytes]) -> Any:
        """Run a function, and return its reply as a RESP2 value or a `ResponseError`."""
        with self._lock:
            self._keyspace = keyspace
            self._exceptions.clear()
            result = self._functions[name](self._lua.table_from(keys), self._lua.table_from(args))
            self._keyspace = None
            if self._exceptions:
                raise self._exceptions[0]
            return _to_reply(result)

    def _run_command(self, name: bytes, *args: Any) -> Any:
        try:
            reply = COMMANDS[name](
                self._keyspace, *[arg if type(arg) is bytes else _format_number(arg) for arg in args]
            )
        except ResponseError as error:
            return self._lua.table_from({b"err": str(error).encode()})
        except BaseException as error:
            self._exceptions.append(error)
            raise
        if type(reply) is list:
            return self._to_lua([False if item is None else item for item in reply])
        return False if reply is None else reply

    def _unpack(self, data: bytes) -> tuple[Any, ...]:
        """Return whether `data` is valid, and its value."""
        try:
            return True, self._to_lua(msgpack.unpackb(data, **_DECODING_OPTIONS)) if data else None
        except _DECODING_ERRORS:
            return (False,)

    def _unpack_limit(self, data: bytes, count: int, offset: int) -> tuple[Any, ...]:
        """Return whether `data` is valid, the offset of its remainder, and the first `count` values from `offset` on."""
        try:
            unpacker = msgpack.Unpacker(max_buffer_size=len(data), **_DECODING_OPTIONS)
            unpacker.feed(data[offset:])
            values = [self._to_lua(unpacker.unpack()) for _ in range(count)]
        except _DECODING_ERRORS:
            return (False,)
        end = offset + unpacker.tell()
        return True, _END_OF_INPUT if end == len(data) else end, *values

    def _to_lua(self, value: Any) -> Any:
        return value if type(value) in _SCALAR_TYPES else self._lua.table_from(value, recursive=True)


@cache
def load_library() -> FunctionLibrary:
    """Compile meshq's functions. They keep no data between calls, so all servers in a process share them."""
    return FunctionLibrary(build_library())


def _format_number(value: Any) -> bytes:
    if type(value) not in (int, float):
        raise ResponseError("ERR Lua redis lib command arguments must be strings or integers")
    return b"%.17g" % value


def _pack(value: Any) -> Any:
    return msgpack.packb(value, use_bin_type=False, default=_convert_table)


def _convert_table(table: Any) -> list[Any] | dict[Any, Any]:
    """Return a list if the table's keys are 1 to n, as cmsgpack does."""
    items = dict(table.items())
    try:
        return [items[index] for index in range(1, len(items) + 1)]
    except KeyError:
        return items


def _to_reply(value: Any) -> Any:
    """Convert a function's result as Redis does: numbers are truncated, false is nil, and an array ends at a nil."""
    if value is None or value is False:
        return None
    if lua_type(value) != "table":
        return value if isinstance(value, bytes) else int(value)
    if (message := value[b"err"]) is not None:
        return ResponseError(message.decode(errors="replace"))
    items: list[Any] = []
    while (item := value[len(items) + 1]) is not None:
        items.append(_to_reply(item))
    return items
