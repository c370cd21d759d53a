"""Runs the functions in lua/, and names the registry's keys.

Redis keeps the functions beside its data, in one library for each version of their code. So users without the right to
load code can run them. If the library is missing, the first user with that right loads it.

Every call has a time limit. Every failure is a RegistryAway that says what to do.

In a cluster, keys with the same {...} are on one server, and one function can use only those:

    mq:{<mesh>:<service>}:...   the records of one service: lua/service/common.lua
    mq:{<mesh>:<service>}/...   the same, for records that only operators write (core/acl/permissions.py)
    mq:{<mesh>}:...             the mesh as a whole: lua/mesh/common.lua"""

import asyncio
import hashlib
import logging
from collections.abc import Awaitable, Hashable, Iterable, Iterator, Sequence
from functools import cache
from importlib.resources import files
from typing import Any, NamedTuple

import msgpack
from redis.exceptions import NoPermissionError, RedisError

from meshq.adapters.redis.connection import RedisCommand, RedisConnection, TooLarge
from meshq.adapters.redis.url import FAILURES, FunctionMissingError, RedisUrl, explain, is_generic_error, is_of_its_keys
from meshq.core.names import check_service
from meshq.interfaces import Announced, NotAllowed, RegistryAway

log = logging.getLogger(__name__)
COMMON = {"mesh": "common", "service": "common", "store": "each"}
"""Folder -> the file that is prepended to each of its functions."""
READING = frozenset(
    ("service/snapshot", "service/some", "service/reports", "store/request", "store/get"),
)
"""These functions cannot write. Users who may only read can run them."""
SPARING = frozenset(
    (
        "mesh/look",
        "mesh/note",
        "mesh/swept",
        "mesh/lose",
        "service/renew",
        "service/said",
        "service/deregister",
        "store/free",
    ),
)
"""These functions need almost no memory, or free some. So they also run when Redis is full."""


class FunctionCall(NamedTuple):
    """All keys share one hash slot."""

    name: str
    """lua/<name>.lua"""
    keys: Sequence[str]
    args: Sequence[Any]


def library() -> str:
    """The library, as FUNCTION LOAD expects it."""
    return f"#!lua name={library_name()}\n{_error_codes()}" + "".join(
        f"redis.register_function{{function_name='{function(name)}', flags={{{_flags(name)}}},"
        f" callback=with_error_codes(function(KEYS, ARGV)\n{source}end)}}\n"
        for name, source in _sources()
    )


@cache
def function(name: str) -> str:
    """The name by which Redis knows lua/<name>.lua."""
    return f"{library_name()}_{name.replace('/', '_')}"


def _flags(name: str) -> str:
    return "'no-writes'" if name in READING else "'allow-oom'" if name in SPARING else ""


@cache
def library_name() -> str:
    """The name of the library, which changes with its code. It is also the prefix of each function name."""
    text = _error_codes() + "".join(f"{name} {_flags(name)}\n{source}" for name, source in _sources())
    return f"meshq_{hashlib.sha256(text.encode()).hexdigest()[:12]}"


def _error_codes() -> str:
    return (files(__package__) / "lua" / "errors.lua").read_text("utf-8")


def _sources() -> Iterator[tuple[str, str]]:
    for part, common in COMMON.items():
        folder = files(__package__) / "lua" / part
        known = {file.name.removesuffix(".lua"): file.read_text("utf-8") for file in folder.iterdir()}
        shared = known.pop(common)
        for name, source in sorted(known.items()):
            yield f"{part}/{name}", (shared + source).replace("redis.call(", "checked_call(")


async def evaluate(link: RedisConnection, calls: Sequence[FunctionCall]) -> list[Any]:
    """Call all functions in one round trip, or in a few if Redis does not know them yet. Answers and errors are those
    of `RedisConnection.ask`."""
    commands = [_command(call) for call in calls]
    answers = await link.ask(commands)
    not_run = [n for n, answer in enumerate(answers) if is_generic_error(answer)]  # see lua/errors.lua
    if not not_run:
        return answers
    is_missing, may_load = await _probe_library(link, {commands[n].key for n in not_run})
    if is_missing and may_load:
        await link.tell_all(("FUNCTION", "LOAD", library()))
    # Also if this process did not load the library: another one may just have.
    for n, answer in zip(not_run, await link.ask([commands[n] for n in not_run]), strict=True):
        answers[n] = FunctionMissingError(str(answer)) if is_missing and is_generic_error(answer) else answer
    return answers


async def _probe_library(link: RedisConnection, keys: set[str]) -> tuple[bool, bool]:
    """Whether a server of these keys lacks the library, and whether the user may load it.

    The permission is probed with an empty library: the real one is large, and thousands of sidecars may find it missing.
    """
    no_op = ("FCALL_RO", function("store/get"), 0, msgpack.packb([]))
    load = RedisCommand(next(iter(keys)), ("FUNCTION", "LOAD", ""))
    *calls, loaded = await link.ask([*(RedisCommand(key, no_op) for key in keys), load])
    return any(isinstance(reply, RedisError) for reply in calls), not isinstance(loaded, NoPermissionError)


def _command(call: FunctionCall) -> RedisCommand:
    how = "FCALL_RO" if call.name in READING else "FCALL"
    return RedisCommand(call.keys[0], (how, function(call.name), len(call.keys), *call.keys, *call.args))


CALL_SECONDS = 2.0
"""The longest that one call waits for Redis."""
BLOCK_SECONDS = 2.0
"""The longest blocking read, so that a dead connection is noticed soon."""
LOT = 1000
"""Most functions in one round trip."""
MAX_REMEMBERED = 1000
"""Most faults that one `Logged` remembers."""
MOST_SAID = 100
"""Most bytes of foreign data in a log line."""


class UnreadableAnswer(RegistryAway):
    """The answer is larger than anything that meshq writes. It is ignored; otherwise the program that wrote the data
    could block all readers."""


_AWAY: dict[type[Exception], type[RegistryAway]] = {TooLarge: UnreadableAnswer, NoPermissionError: NotAllowed}


class Logged:
    """Remembers unreadable data in Redis, so that each fault is logged once."""

    def __init__(self) -> None:
        self._known: set[Hashable] = set()

    def is_new(self, *fault: Hashable) -> bool:
        """True only the first time for each fault. Always False once MAX_REMEMBERED faults are known."""
        if fault in self._known or len(self._known) >= MAX_REMEMBERED:
            return False
        self._known.add(fault)
        return True


class ScriptRunner:
    def __init__(self, url: RedisUrl, link: RedisConnection) -> None:
        self._url = url
        self._logged = Logged()
        self.link = link

    async def run(self, name: str, keys: Sequence[str], args: Sequence[Any]) -> Any:
        return (await self.run_all([FunctionCall(name, keys, args)]))[0]

    async def run_all(self, calls: Sequence[FunctionCall]) -> list[Any]:
        """Run all functions in one round trip."""
        return await self._within(CALL_SECONDS, evaluate(self.link, calls)) if calls else []

    async def run_each(self, calls: Sequence[FunctionCall]) -> list[Any]:
        """Like `run_all`, but the answer is None if a function failed because of the data in its keys. Calls go in
        batches of LOT, each with its own timeout."""
        answers: list[Any] = []
        for first in range(0, len(calls), LOT):
            answers += await self._within(CALL_SECONDS, self._apart(calls[first : first + LOT]))
        return answers

    async def _apart(self, calls: Sequence[FunctionCall]) -> list[Any]:
        answers = await evaluate(self.link, calls)
        for n, (call, answer) in enumerate(zip(calls, answers, strict=True)):
            if is_of_its_keys(answer):
                self._leave_alone(call.keys[0])
                answers[n] = None
        return answers

    def readable(self, words: Iterable[bytes], key: str) -> Iterator[str]:
        """Yield the words that start with a service name, as all words under `key` should. Log and skip the others."""
        for word in words:
            try:
                text = word.decode()
                check_service(text.partition("/")[0])
            except ValueError:
                self._leave_alone(f"{key}: {word[:MOST_SAID]!r}")
            else:
                yield text

    def _leave_alone(self, what: str) -> None:
        if self._logged.is_new(what):
            log.warning("Redis holds something at %s that meshq did not write; it is left alone", what)

    async def ask(self, command: RedisCommand) -> Any:
        return (await self._within(CALL_SECONDS, self.link.ask([command])))[0]

    async def follow(self, stream: str, after: str, most: int, seconds: float) -> Any:
        """At most `most` entries after the id `after`. Redis waits for the first one, at most `seconds` and at most
        BLOCK_SECONDS."""
        block = max(1, round(min(seconds, BLOCK_SECONDS) * 1000))
        command = RedisCommand(stream, ("XREAD", "COUNT", most, "BLOCK", block, "STREAMS", stream, after))
        (answer,) = await self._within(block / 1000 + CALL_SECONDS, self.link.ask([command]))
        return answer[0][1] if answer else []

    async def _within(self, seconds: float, work: Awaitable[list[Any]]) -> list[Any]:
        try:
            async with asyncio.timeout(seconds):
                answers = await work
            for answer in answers:
                if isinstance(answer, RedisError):
                    raise answer
        except FAILURES as error:
            raise _AWAY.get(type(error), RegistryAway)(explain(error, self._url, seconds)) from error
        return answers


class Keys:
    def __init__(self, mesh: str) -> None:
        self._mesh = mesh
        self.mesh = [f"mq:{{{mesh}}}:{name}" for name in ("state", "log", "services")]
        self.log = self.mesh[1]
        self.services = self.mesh[2]
        self.leases = f"mq:{{{mesh}:}}:lease"
        """A lease key of no service. lua/mesh/look.lua tests the user's rights on it."""
        self.announced = {
            Announced.WAKES: f"mq:{{{mesh}}}:wakes",
            Announced.ANSWERS: f"mq:{{{mesh}:}}:answers",
            Announced.PERMITS: f"mq:{{{mesh}:}}:permits",
        }
        """Streams that registry.py uses directly, without a function. Services may write only to the first."""

    def service(self, service: str) -> list[str]:
        names = ("inst", "lease", "gone", "ready", "ends", "about", "unsaid", "reports", "paused")
        return [f"mq:{{{self._mesh}:{service}}}:{name}" for name in names]

    def with_policy(self, service: str) -> list[str]:
        return [*self.service(service), f"mq:{{{self._mesh}:{service}}}/policy"]

    def callers(self, service: str) -> list[str]:
        return [f"mq:{{{self._mesh}:{service}}}:callers"]

    def subscriptions(self, service: str) -> list[str]:
        return [*self.service(service), f"mq:{{{self._mesh}:{service}}}:subscriptions"]


def said(keys: Keys, service: str, until_ms: int, instances: Sequence[str]) -> FunctionCall:
    """The call that marks these instances' changes up to `until_ms` as logged; "" stands for the whole service."""
    return FunctionCall("service/said", keys.service(service), (until_ms, *instances))
