"""The data of the embedded Redis, and the commands that meshq uses.

Each command follows https://redis.io/commands, but supports only the options that meshq passes. Arguments are bytes, and
replies are RESP2 values: bytes, integers, None and lists. tests/contract/registry/test_embedded_redis.py compares the
commands with a real server's.
"""

import math
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable
from itertools import islice
from operator import itemgetter
from typing import Any

from redis.exceptions import ResponseError
from sortedcontainers import SortedList

from meshq.runtime.tasks import noop

StreamId = tuple[int, int]


class Hash(dict[bytes, bytes]):
    """Values by field."""


class Set(dict[bytes, None]):
    """Members in order of insertion, so that `SPOP` and `SRANDMEMBER` are reproducible."""


class SortedSet(dict[bytes, float]):
    """Scores by member. Only item assignment and `del` keep `order` up to date."""

    def __init__(self) -> None:
        self.order = SortedList()
        """The pairs of score and member."""

    def __setitem__(self, member: bytes, score: float) -> None:
        if member in self:
            self.order.remove((self[member], member))
        self.order.add((score, member))
        super().__setitem__(member, score)

    def __delitem__(self, member: bytes) -> None:
        self.order.remove((self.pop(member), member))

    def __copy__(self) -> SortedSet:
        copy = SortedSet()
        copy.update(self)
        copy.order.update(self.order)
        return copy


class Stream(list[tuple[StreamId, list[bytes]]]):
    """Entries, oldest first. In each, fields and values alternate."""


Value = bytes | Hash | Set | SortedSet | Stream

COMMANDS: dict[bytes, Callable[..., Any]] = {}
"""The methods of `Keyspace`, by upper-case command name."""
_EMPTY_VALUES: dict[type, Any] = {kind: kind() for kind in (bytes, Hash, Set, SortedSet, Stream)}


def _command[MethodT: Callable[..., Any]](method: MethodT) -> MethodT:
    COMMANDS[method.__name__.rstrip("_").upper().encode()] = method
    return method


class Keyspace:
    """One Redis database. A command raises `ResponseError` where Redis would reply with an error."""

    def __init__(self) -> None:
        self.values: dict[bytes, Value] = {}
        self.expiries_ms = SortedSet()
        self.on_change: Callable[[bytes, Iterable[bytes]], None] = noop
        """Receives each key that changes, with the affected fields or members."""
        self.memory_info = "maxmemory:0"
        """The reply to INFO memory. The memory in use is not measured."""
        self._now_ms = 0

    def set_time(self, now_ms: int) -> None:
        """Set the time of the following commands, in Unix milliseconds, and delete the keys that have expired."""
        self._now_ms = now_ms
        while self.expiries_ms:
            expires_ms, key = self.expiries_ms.order[0]
            if expires_ms > now_ms:
                break
            self.del_(key)

    def _read[ValueT: Value](self, key: bytes, kind: type[ValueT]) -> ValueT:
        """Return a key's value, or an empty one that must not be changed."""
        value = self.values.get(key, _EMPTY_VALUES[kind])
        if not isinstance(value, kind):
            raise ResponseError("WRONGTYPE Operation against a key holding the wrong kind of value")
        return value

    def _put_items(self, key: bytes, kind: type[Hash | Set | SortedSet], items: dict[bytes, Any]) -> int:
        """Add or replace items of a collection, and return the number of new ones."""
        if not items:
            raise ResponseError("ERR wrong number of arguments")
        collection = self._read(key, kind) or kind()
        self.values[key] = collection
        old_count = len(collection)
        for name, value in items.items():
            if name not in collection or collection[name] != value:
                collection[name] = value
                self.on_change(key, (name,))
        return len(collection) - old_count

    def _remove_items(self, key: bytes, kind: type[Hash | Set | SortedSet], names: Iterable[bytes]) -> int:
        collection = self._read(key, kind)
        old_count = len(collection)
        for name in names:
            if name in collection:
                del collection[name]
                self.on_change(key, (name,))
        if not collection:
            self.del_(key)
        return old_count - len(collection)

    # --- the server and keys ------------------------------------------------------------------------------------------

    @_command
    def time(self) -> list[bytes]:
        seconds, milliseconds = divmod(self._now_ms, 1000)
        return [b"%d" % seconds, b"%d" % (1000 * milliseconds)]

    @_command
    def info(self, section: bytes = b"") -> bytes:
        sections = {b"memory": self.memory_info, b"stats": "evicted_keys:0"}
        return f"\r\n{sections.get(section, '')}\r\n".encode()

    @_command
    def exists(self, *keys: bytes) -> int:
        return sum(key in self.values for key in keys)

    @_command
    def del_(self, *keys: bytes) -> int:
        old_count = len(self.values)
        for key in keys:
            if key in self.expiries_ms:
                del self.expiries_ms[key]
            if key in self.values:
                value = self.values.pop(key)
                self.on_change(key, value if isinstance(value, dict) else ())
        return old_count - len(self.values)

    @_command
    def pexpire(self, key: bytes, ttl_ms: bytes, condition: bytes = b"") -> int:
        old_ms = self.expiries_ms.get(key, math.inf)
        new_ms = self._now_ms + _parse_int(ttl_ms)
        is_met = {b"": True, b"GT": new_ms > old_ms, b"LT": new_ms < old_ms}[condition]
        if key not in self.values or not is_met:
            return 0
        if new_ms <= self._now_ms:
            return self.del_(key)
        self.expiries_ms[key] = new_ms
        self.on_change(key, ())
        return 1

    # --- strings ------------------------------------------------------------------------------------------------------

    @_command
    def get(self, key: bytes) -> bytes | None:
        return self._read(key, bytes) if key in self.values else None

    @_command
    def mget(self, *keys: bytes) -> list[bytes | None]:
        return [value if isinstance(value, bytes) else None for value in map(self.values.get, keys)]

    @_command
    def getrange(self, key: bytes, start: bytes, end: bytes) -> bytes:
        return self._read(key, bytes)[_parse_ranks(start, end)]

    @_command
    def set(self, key: bytes, value: bytes, unit: bytes = b"PX", ttl_ms: bytes | None = None) -> bytes:
        _check_option(unit, b"PX")
        if ttl_ms is not None and _parse_int(ttl_ms) <= 0:
            raise ResponseError("ERR invalid expire time in 'set' command")
        self.del_(key)
        self.values[key] = value
        self.on_change(key, ())
        if ttl_ms is not None:
            self.pexpire(key, ttl_ms)
        return b"OK"

    # --- hashes -------------------------------------------------------------------------------------------------------

    @_command
    def hget(self, key: bytes, field: bytes) -> bytes | None:
        return self._read(key, Hash).get(field)

    @_command
    def hmget(self, key: bytes, field: bytes, *fields: bytes) -> list[bytes | None]:
        return list(map(self._read(key, Hash).get, (field, *fields)))

    @_command
    def hgetall(self, key: bytes) -> list[bytes]:
        return [part for item in self._read(key, Hash).items() for part in item]

    @_command
    def hkeys(self, key: bytes) -> list[bytes]:
        return list(self._read(key, Hash))

    @_command
    def hlen(self, key: bytes) -> int:
        return len(self._read(key, Hash))

    @_command
    def hexists(self, key: bytes, field: bytes) -> int:
        return int(field in self._read(key, Hash))

    @_command
    def hset(self, key: bytes, *pairs: bytes) -> int:
        return self._put_items(key, Hash, dict(zip(pairs[::2], pairs[1::2], strict=True)))

    @_command
    def hsetnx(self, key: bytes, field: bytes, value: bytes) -> int:
        return 0 if self.hexists(key, field) else self.hset(key, field, value)

    @_command
    def hdel(self, key: bytes, field: bytes, *fields: bytes) -> int:
        return self._remove_items(key, Hash, (field, *fields))

    # --- sets ---------------------------------------------------------------------------------------------------------

    @_command
    def sadd(self, key: bytes, *members: bytes) -> int:
        return self._put_items(key, Set, dict.fromkeys(members))

    @_command
    def srem(self, key: bytes, member: bytes, *members: bytes) -> int:
        return self._remove_items(key, Set, (member, *members))

    @_command
    def sismember(self, key: bytes, member: bytes) -> int:
        return int(member in self._read(key, Set))

    @_command
    def srandmember(self, key: bytes, count: bytes) -> list[bytes]:
        return list(islice(self._read(key, Set), _parse_int(count)))

    @_command
    def spop(self, key: bytes, count: bytes) -> list[bytes]:
        members = self.srandmember(key, count)
        self._remove_items(key, Set, members)
        return members

    # --- sorted sets --------------------------------------------------------------------------------------------------

    @_command
    def zadd(self, key: bytes, *args: bytes) -> int:
        if args[0] == b"GT":
            _, score, member = args
            scores = {member: max(_parse_score(score), self._read(key, SortedSet).get(member, -math.inf))}
        else:
            scores = dict(zip(args[1::2], map(_parse_score, args[::2]), strict=True))
        return self._put_items(key, SortedSet, scores)

    @_command
    def zrem(self, key: bytes, member: bytes, *members: bytes) -> int:
        return self._remove_items(key, SortedSet, (member, *members))

    @_command
    def zcard(self, key: bytes) -> int:
        return len(self._read(key, SortedSet))

    @_command
    def zscore(self, key: bytes, member: bytes) -> bytes | None:
        score = self._read(key, SortedSet).get(member)
        return None if score is None else b"%.17g" % score

    @_command
    def zrange(self, key: bytes, start: bytes, end: bytes, *options: bytes) -> list[bytes]:
        page = slice(None)
        if options[-3:-2] == (b"LIMIT",):
            offset, count = map(_parse_int, options[-2:])
            page = slice(offset, None if count < 0 else offset + count)
            options = options[:-3]
        order = self._read(key, SortedSet).order
        match [option for option in options if option != b"WITHSCORES"]:
            case []:
                ranks = range(len(order))[_parse_ranks(start, end)]
            case [b"BYSCORE"]:
                ranks = _find_by_score(order, start, end)
            case [b"BYLEX"]:
                ranks = _find_by_member(order, start, end)
            case [b"BYLEX", b"REV"]:
                ranks = _find_by_member(order, end, start)[::-1]
            case _:
                raise NotImplementedError(f"the embedded Redis does not support the options {options}")
        pairs = [order[rank] for rank in ranks[page]]
        if b"WITHSCORES" in options:
            return [part for score, member in pairs for part in (member, b"%.17g" % score)]
        return [member for _, member in pairs]

    @_command
    def zrangebyscore(self, key: bytes, lowest: bytes, highest: bytes, *options: bytes) -> list[bytes]:
        return self.zrange(key, lowest, highest, b"BYSCORE", *options)

    @_command
    def zrangebylex(self, key: bytes, lowest: bytes, highest: bytes, *options: bytes) -> list[bytes]:
        return self.zrange(key, lowest, highest, b"BYLEX", *options)

    @_command
    def zlexcount(self, key: bytes, lowest: bytes, highest: bytes) -> int:
        return len(_find_by_member(self._read(key, SortedSet).order, lowest, highest))

    @_command
    def zremrangebylex(self, key: bytes, lowest: bytes, highest: bytes) -> int:
        return self._remove_items(key, SortedSet, self.zrangebylex(key, lowest, highest))

    # --- streams ------------------------------------------------------------------------------------------------------

    @_command
    def xadd(
        self, key: bytes, strategy: bytes, _precision: bytes, limit: bytes, entry_id: bytes, *fields: bytes
    ) -> bytes:
        _check_option(strategy, b"MAXLEN")
        last_ms, last_sequence = self.get_last_stream_id(key)
        next_id = (last_ms, last_sequence + 1)
        new_id = max(next_id, (self._now_ms, 0)) if entry_id == b"*" else _parse_stream_id(entry_id)
        if new_id < next_id:
            raise ResponseError("ERR The ID specified in XADD is equal or smaller than the target stream top item")
        stream = self._read(key, Stream) or Stream()
        self.values[key] = stream
        stream.append((new_id, list(fields)))
        del stream[: -_parse_int(limit)]
        self.on_change(key, ())
        return b"%d-%d" % new_id

    @_command
    def xrange(self, key: bytes, start: bytes, end: bytes, _count_keyword: bytes, count: bytes) -> list[Any]:
        _check_option(end, b"+")
        stream = self._read(key, Stream)
        start_id = (0, 0) if start == b"-" else _parse_stream_id(start.removeprefix(b"("))
        bisect = bisect_right if start.startswith(b"(") else bisect_left
        index = bisect(stream, start_id, key=itemgetter(0))
        return _format_entries(stream[index : index + _parse_int(count)])

    @_command
    def xrevrange(self, key: bytes, end: bytes, start: bytes, _count_keyword: bytes, count: bytes) -> list[Any]:
        _check_option(end, b"+")
        _check_option(start, b"-")
        return _format_entries(islice(reversed(self._read(key, Stream)), _parse_int(count)))

    def get_last_stream_id(self, key: bytes) -> StreamId:
        stream = self._read(key, Stream)
        return stream[-1][0] if stream else (0, 0)


def _check_option(option: bytes, supported: bytes) -> None:
    if option != supported:
        raise NotImplementedError(f"the embedded Redis supports only {supported!r} here, not {option!r}")


def _parse_int(text: bytes) -> int:
    """Accept only the canonical form, as Redis does. Lua's `-0` and `1e+17` are errors."""
    if not text.removeprefix(b"-").isdigit() or b"%d" % int(text) != text:
        raise ResponseError("ERR value is not an integer or out of range")
    return int(text)


def _parse_score(text: bytes) -> float:
    try:
        return float(text)
    except ValueError:
        raise ResponseError("ERR value is not a valid float") from None


def _parse_ranks(start: bytes, end: bytes) -> slice:
    """Convert an inclusive range, in which -1 is the last position."""
    return slice(_parse_int(start), _parse_int(end) + 1 or None)


def _parse_stream_id(text: bytes) -> StreamId:
    milliseconds, _, sequence = text.partition(b"-")
    return _parse_int(milliseconds), _parse_int(sequence or b"0")


def _format_entries(entries: Iterable[tuple[StreamId, list[bytes]]]) -> list[Any]:
    return [[b"%d-%d" % entry_id, fields] for entry_id, fields in entries]


def _find_by_score(order: SortedList, lowest: bytes, highest: bytes) -> range:
    """Return the ranks between two scores. The prefix `(` excludes a bound."""
    bisect_start = bisect_right if lowest.startswith(b"(") else bisect_left
    bisect_stop = bisect_left if highest.startswith(b"(") else bisect_right
    start = bisect_start(order, _parse_score(lowest.removeprefix(b"(")), key=itemgetter(0))
    stop = bisect_stop(order, _parse_score(highest.removeprefix(b"(")), key=itemgetter(0))
    return range(start, stop)


def _find_by_member(order: SortedList, lowest: bytes, highest: bytes) -> range:
    """Return the ranks between two members of equal score. `(` excludes a bound, `[` includes it, and `-+` are infinite."""

    def find_rank(bound: bytes, *, is_after_member: bool) -> int:
        if bound in (b"-", b"+"):
            return len(order) if bound == b"+" else 0
        bisect = bisect_right if is_after_member else bisect_left
        return bisect(order, bound[1:], key=itemgetter(1))

    start = find_rank(lowest, is_after_member=lowest.startswith(b"("))
    stop = find_rank(highest, is_after_member=highest.startswith(b"["))
    return range(start, stop)
