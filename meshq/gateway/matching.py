"""Finds the rule that takes a request, by the precedence of the Gateway API (HTTPRoute v1):

1. the listener with the longest hostname that fits; those of its routes with the longest hostname come first
2. an exact path, then a path pattern (only rules that reject have patterns), then the longest prefix
3. a rule that names a method, then the most headers, then the most query parameters
4. the first in the file

Hosts and paths are found in dictionaries, so a thousand routes take no longer than ten.

Paths are compared as some apps read them: decoded, with runs of slashes and backslashes collapsed, and without `;x`. If
the gateway compared only what was sent, `//admin`, `/%61dmin` and `/admin;x` would bypass the rules for `/admin`."""

import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import lru_cache, partial
from itertools import islice
from typing import Generic, Literal, NamedTuple, TypeVar
from urllib.parse import unquote_to_bytes

from pydantic_core import SchemaError, SchemaValidator, core_schema

from meshq.core.http import Headers

T = TypeVar("T")

Pairs = tuple[tuple[bytes, bytes], ...]

_ODD = re.compile(rb"[%;\\]|//|/\.")
_DOTS = re.compile(rb"[/\\]\.{1,2}(?:[/\\]|\Z)")
_PARAMETERS = re.compile(rb";[^/\\]*")
_PARAMETERS_OR_FRAGMENT = re.compile(rb";[^/#]*|#.*")
_SLASHES = re.compile(rb"[/\\]+")
_SENT_SLASHES = re.compile(rb"(?:/|\\|%2[Ff]|%5[Cc])+")
MAX_HOST = 253
"""The longest DNS name, in characters."""


def normal_path(path: bytes) -> bytes | None:
    """Normalises a path (without query) for matching. None if it has a `.` or `..` segment, which apps may resolve in
    different ways.
    """
    if _ODD.search(path) is None:
        return path
    decoded = _PARAMETERS.sub(b"", unquote_to_bytes(path))
    return None if _DOTS.search(decoded) else _SLASHES.sub(b"/", decoded)


def lenient_path(path: bytes) -> bytes | None:
    """Like `normal_path`, but as the most lenient apps read a path: case, a trailing slash and a fragment do not count,
    and `;x` is removed before decoding.
    """
    normal = normal_path(_PARAMETERS_OR_FRAGMENT.sub(b"", path))
    return None if normal is None else fold_path(normal)


def fold_path(normal: bytes) -> bytes:
    """A normalised path in lower case and without a trailing slash."""
    return normal.lower().rstrip(b"/")


def behind(path: bytes, prefix: bytes) -> bytes:
    """The rest of the path, as sent, after a prefix that matches it."""
    if path.startswith(prefix) and _ODD.search(path) is None:
        return path[len(prefix) :]
    slashes = islice(_SENT_SLASHES.finditer(path), prefix.count(b"/"), None)
    found = next(slashes, None)
    return b"" if found is None else path[found.start() :]


class Pattern(NamedTuple):
    """A regular expression of a rule that rejects its requests. Dialects differ, so it matches too much rather than too
    little: anywhere in the value, in any case, and always if it cannot be compiled.
    """

    part: Literal["path", "header", "query"]
    name: bytes
    """The name of the query parameter, or of the header in lower case."""
    expression: str


@lru_cache(maxsize=4096)
def _compile(expression: str) -> Callable[[str], bool]:
    """Uses pydantic's engine, which takes linear time. With `re`, one request could block the gateway for minutes."""
    try:
        schema = core_schema.str_schema(pattern=f"(?is){expression}", regex_engine="rust-regex")
        return SchemaValidator(schema).isinstance_python
    except SchemaError:
        return lambda _: True


class Conditions(NamedTuple):
    """One of the matches of a rule."""

    path: bytes
    """Normalised. A prefix has no trailing slash."""
    exact: bool = False
    method: bytes = b""
    headers: Pairs = ()
    """Lower-case names and their values."""
    queries: Pairs = ()
    patterns: tuple[Pattern, ...] = ()


class Asked:
    """The parts of a request that rules look at."""

    __slots__ = ("_fields", "_headers", "_query", "_values", "method", "path")

    def __init__(self, method: bytes, path: bytes, query: bytes, headers: Headers) -> None:
        """`path` must be normalised."""
        self.method = method
        self.path = path
        self._query = query
        self._headers = headers
        self._fields: dict[bytes, bytes] | None = None
        self._values: dict[bytes, bytes] | None = None

    def fits(self, conditions: Conditions) -> bool:
        """Whether the method, headers, query and patterns match. The caller checks `conditions.path`."""
        _, _, method, headers, queries, patterns = conditions
        if method and method != self.method:
            return False
        if headers and any(self.fields.get(name) != value for name, value in headers):
            return False
        if patterns and not all(map(self._matches, patterns)):
            return False
        return not queries or all(self.values.get(name) == value for name, value in queries)

    def _matches(self, pattern: Pattern) -> bool:
        part, name, expression = pattern
        value = self.path if part == "path" else (self.fields if part == "header" else self.values).get(name)
        return value is not None and _compile(expression)(value.decode(errors="replace"))

    @property
    def fields(self) -> dict[bytes, bytes]:
        """The headers by lower-case name. Repeated headers are joined with commas (RFC 9110 section 5.3)."""
        if self._fields is None:
            self._fields = {}
            for name, value in self._headers:
                lower = name.lower()
                before = self._fields.get(lower)
                self._fields[lower] = value if before is None else before + b"," + value
        return self._fields

    @property
    def values(self) -> dict[bytes, bytes]:
        """The first value of each parameter of the query."""
        if self._values is None:
            self._values = {}
            for pair in self._query.split(b"&"):
                name, _, value = pair.replace(b"+", b" ").partition(b"=")
                self._values.setdefault(unquote_to_bytes(name), unquote_to_bytes(value))
        return self._values


class Matched(NamedTuple, Generic[T]):
    rule: T
    prefix: bytes
    """The prefix that matched; the whole path for an exact match."""


class Paths(Generic[T]):
    """Rules of one host, in the order of the file."""

    def __init__(self, rules: Iterable[tuple[Conditions, T]]) -> None:
        self._exact: dict[bytes, list[tuple[Conditions, Matched[T]]]] = {}
        self._prefixes: dict[bytes, list[tuple[Conditions, Matched[T]]]] = {}
        self._patterns: list[tuple[Conditions, Matched[T]]] = []
        for conditions, rule in sorted(rules, key=_rank):
            entry = conditions, Matched(rule, conditions.path)
            if any(pattern.part == "path" for pattern in conditions.patterns):
                self._patterns.append(entry)
            else:
                (self._exact if conditions.exact else self._prefixes).setdefault(conditions.path, []).append(entry)
        self._lengths = sorted({len(prefix) for prefix in self._prefixes}, reverse=True)

    def find(self, asked: Asked) -> Matched[T] | None:
        path = asked.path
        for conditions, matched in self._exact.get(path, ()):
            if asked.fits(conditions):
                return matched
        for conditions, matched in self._patterns:
            if asked.fits(conditions):
                return matched
        for length in self._lengths:
            if path[length : length + 1] not in (b"/", b"") or length > len(path):
                continue  # a prefix ends where a segment does
            for conditions, matched in self._prefixes.get(path[:length], ()):
                if asked.fits(conditions):
                    return matched
        return None


def _rank(entry: tuple[Conditions, object]) -> tuple[bool, bool, int, int]:
    _, _, method, headers, queries, patterns = entry[0]
    return not patterns, not method, -len(headers), -len(queries)


class ByHost(Generic[T]):
    """Values by hostname. `*.example.com` stands for all names below example.com, "" for any host."""

    def __init__(self, values: Mapping[str, T]) -> None:
        self._values = {name.removeprefix("*"): value for name, value in values.items()}

    def find(self, host: str) -> Iterator[T]:
        """Yields all matching values, the most specific first. `host` is in lower case and has no port."""
        values = self._values
        if len(host) <= MAX_HOST:
            if host in values and host:
                yield values[host]
            dot = host.find(".", 1)
            while dot > 0:
                if host[dot:] in values:
                    yield values[host[dot:]]
                dot = host.find(".", dot + 1)
        if "" in values:
            yield values[""]


class RouteTable(Generic[T]):
    """`ports`: port -> hostname of the listener -> hostname of the route -> rules."""

    def __init__(self, ports: Mapping[int, Mapping[str, Mapping[str, Iterable[tuple[Conditions, T]]]]]) -> None:
        self._ports = {
            port: ByHost(
                {
                    name: ByHost({host: Paths(rules) for host, rules in hosts.items()})
                    for name, hosts in listeners.items()
                }
            )
            for port, listeners in ports.items()
        }
        self._paths_of = lru_cache(maxsize=1024)(partial(_paths_of, self._ports))

    def is_misdirected(self, port: int, named: str, host: str) -> bool:
        """Whether `host` belongs to another listener than `named`, the host of the TLS handshake."""
        listeners = self._ports.get(port)
        if listeners is None or named == host:
            return False
        theirs = next(listeners.find(host), None)
        return theirs is not None and theirs is not next(listeners.find(named), None)

    def find(self, port: int, host: str, asked: Asked) -> Matched[T] | None:
        for paths in self._paths_of(port, host if len(host) <= MAX_HOST else ""):
            found = paths.find(asked)
            if found is not None:
                return found
        return None


def _paths_of(ports: Mapping[int, ByHost[ByHost[Paths[T]]]], port: int, host: str) -> tuple[Paths[T], ...]:
    listeners = ports.get(port)  # None: the port is being closed
    listener = None if listeners is None else next(listeners.find(host), None)
    return () if listener is None else tuple(listener.find(host))
