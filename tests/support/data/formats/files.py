"""The text forms of a data set's SQLite files, Redis keys and expected values.

Bytes in JSON are percent-encoded, which keeps key names readable.
"""

import dataclasses
import json
import sqlite3
import string
from collections.abc import Iterator, Mapping
from contextlib import closing
from datetime import datetime
from enum import Enum
from pathlib import Path
from typing import Any
from urllib.parse import quote, unquote_to_bytes

from msgspec import Struct

from meshq.redis.embedded.keyspace import Hash, Set, SortedSet, Stream
from meshq.redis.embedded.server import EmbeddedRedis

_UNESCAPED = " " + string.punctuation.replace("%", "")
_PRAGMAS = ("page_size", "auto_vacuum", "journal_mode", "application_id", "user_version")


def escape(data: bytes) -> str:
    return quote(data, safe=_UNESCAPED)


def describe(value: Any) -> Any:
    """Return `value` as JSON values, with each record as an object by field name. No codec of meshq is involved."""
    match value:
        case bytes():
            return escape(value)
        case Enum():
            return value.value
        case datetime():
            return value.isoformat()
        case Struct():
            return {name: describe(getattr(value, name)) for name in value.__struct_fields__}
        case tuple() if hasattr(value, "_asdict"):
            return describe(value._asdict())
        case Mapping():
            return {str(describe(key)): describe(item) for key, item in value.items()}
        case set() | frozenset():
            return sorted(map(describe, value))
        case list() | tuple():
            return list(map(describe, value))
        case _ if dataclasses.is_dataclass(value):
            return {field.name: describe(getattr(value, field.name)) for field in dataclasses.fields(value)}
    return value


def find_differences(expected: Any, actual: Any, path: str = "") -> Iterator[str]:
    """Compare JSON values. An object in `actual` may have further keys, because a release may add fields."""
    if isinstance(expected, dict) and isinstance(actual, dict):
        for key, item in expected.items():
            if key in actual:
                yield from find_differences(item, actual[key], f"{path}/{key}")
            else:
                yield f"{path}/{key} is missing"
    elif isinstance(expected, list) and isinstance(actual, list) and len(expected) == len(actual):
        for index, (item, actual_item) in enumerate(zip(expected, actual, strict=True)):
            yield from find_differences(item, actual_item, f"{path}/{index}")
    elif expected != actual or isinstance(expected, bool) != isinstance(actual, bool):
        yield f"{path} was {expected!r:.300}, and is now {actual!r:.300}"


def write_json(path: Path, value: Any, levels: int) -> None:
    """Write JSON in which only the outer `levels` are split into lines."""

    def format_value(item: Any, depth: int) -> str:
        if depth == levels or not item or not isinstance(item, dict | list):
            return json.dumps(item, separators=(",", ":"))
        if isinstance(item, dict):
            lines = [f"{json.dumps(key)}: {format_value(each, depth + 1)}" for key, each in item.items()]
        else:
            lines = [format_value(each, depth + 1) for each in item]
        opening, closing = "{}" if isinstance(item, dict) else "[]"
        indent = " " * depth
        return opening + ",".join(f"\n {indent}{line}" for line in lines) + f"\n{indent}{closing}"

    path.write_text(format_value(value, depth=0) + "\n")


def dump_files(source: Path, target: Path) -> None:
    """Copy a directory without its locks. Each SQLite file, which must be closed, becomes an SQL script."""
    for path in sorted(source.rglob("*")):
        if path.is_dir() or path.name.endswith(("lock", ".gitignore", "-wal", "-shm")):
            continue
        copy = target / path.relative_to(source)
        copy.parent.mkdir(parents=True, exist_ok=True)
        if path.suffix != ".db":
            path.copy(copy)
            continue
        with closing(sqlite3.connect(path)) as db:
            pragmas = [f"PRAGMA {name} = {db.execute(f'PRAGMA {name}').fetchone()[0]};" for name in _PRAGMAS]
            copy.with_suffix(".db.sql").write_text("\n".join([*pragmas, *db.iterdump(), ""]))


def restore_files(source: Path, target: Path) -> None:
    """Reverse `dump_files`."""
    target.parent.mkdir(parents=True, exist_ok=True)
    source.copy(target)
    for script in list(target.rglob("*.db.sql")):
        with closing(sqlite3.connect(script.with_suffix(""))) as db:
            db.executescript("PRAGMA synchronous = OFF;" + script.read_text())
        script.unlink()


def dump_redis(redis: EmbeddedRedis) -> dict[str, Any]:
    """Return each key's type, value and expiry time, including the keys that `registry.db` omits."""
    keys = {}
    for key, value in sorted(redis.keyspace.values.items()):
        match value:
            case Hash():
                entry = {"type": "hash", "value": describe(value)}
            case Set():
                entry = {"type": "set", "value": describe(list(value))}
            case SortedSet():
                entry = {"type": "zset", "value": describe(value)}
            case Stream():
                entry = {"type": "stream", "value": {f"{ms}-{number}": describe(rest) for (ms, number), rest in value}}
            case _:
                entry = {"type": "string", "value": describe(value)}
        if key in redis.keyspace.expiries_ms:
            entry["expires_ms"] = int(redis.keyspace.expiries_ms[key])
        keys[escape(key)] = entry
    return keys


def restore_redis(keys: Mapping[str, Any], redis: EmbeddedRedis, now_ms: int) -> None:
    """Reverse `dump_redis`."""
    for key, entry in keys.items():
        value = entry["value"]
        match entry["type"]:
            case "hash":
                commands = [("HSET", key, *item) for item in value.items()]
            case "set":
                commands = [("SADD", key, *value)]
            case "zset":
                commands = [("ZADD", key, score, member) for member, score in value.items()]
            case "stream":
                commands = [("XADD", key, "MAXLEN", "=", len(value), at, *rest) for at, rest in value.items()]
            case _:
                commands = [("SET", key, value)]
        if "expires_ms" in entry:
            commands.append(("PEXPIRE", key, entry["expires_ms"] - now_ms))
        for command in commands:
            reply = redis.execute_nowait(*(unquote_to_bytes(str(argument)) for argument in command))
            assert not isinstance(reply, Exception), reply
