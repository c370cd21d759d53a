"""The message of the running handler. The handler's calls inherit its trace, its deadline and an idempotency key.

The message belongs to the running task. Tasks that the handler starts and threads of `asyncio.to_thread` share it until
the handler ends. Work that goes on after that, such as the refresh of a cache, has no message.

A message may be handled more than once: an attempt failed, or its instance was lost. The second attempt must not charge
a customer again. So each call that changes something gets an idempotency key, made of the message and the call, and a
repeated call gets the first answer. After `Context.retry` the last answer is of no use, because it caused the retry. So
that call is made anew; its key travels with the message, in `Meshq-Again`.
"""

import asyncio
import inspect
import sys
from collections import Counter
from collections.abc import Callable, Coroutine, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cached_property, wraps
from types import CoroutineType
from typing import Any, ParamSpec, Protocol, TypeVar

from meshq.core.http import SAFE_METHODS, Headers, HttpRequest

P = ParamSpec("P")
T = TypeVar("T")

_PASSED_ON = ("traceparent", "tracestate", "baggage")
MOST_OWED = 100
"""When the list of owed calls reaches this length, the awaited ones are dropped."""


class Nested:
    """`fields` are the request's, by name. `instance` names this instance if every instance handles the event."""

    def __init__(self, request: HttpRequest, fields: Mapping[str, str], instance: str = "") -> None:
        self._request = request
        self._fields = fields
        self._instance = instance
        self._count: Counter[str] = Counter()
        self._owed: list[CoroutineType[Any, Any, Any]] = []
        """Calls that the handler made, and may have forgotten to await."""
        self._asking = 0
        self._why = ""
        """The key of the call that was answered last; "" if several calls ran at once, or the call had no key."""

    def fields(self, *, waited: bool) -> Headers:
        """The fields that a call inherits: the trace, and for a waited call the deadline."""
        found = [(name.encode(), self._fields[name].encode()) for name in _PASSED_ON if name in self._fields]
        if waited and "meshq-deadline" in self._fields:
            found.append((b"Meshq-Deadline", self._fields["meshq-deadline"].encode()))
        return found

    @property
    def repeated(self) -> bool:
        """Whether the message may be handled more than once: it is durable, its caller gave a key, or its method allows
        it."""
        if "idempotency-key" in self._fields or "meshq-durable" in self._fields:
            return True
        return "meshq-message-id" in self._fields and self._request.method.decode("latin-1") in SAFE_METHODS

    def key(self, what: str, body: bytes | None) -> str:
        """The idempotency key of a call; "" if the message is handled only once. Every attempt at the message gets the
        same key for the same call. The key depends on the message, the handler (one event may reach two handlers of
        this service), the call with its body, and the number of equal calls before it."""
        if not self.repeated:
            return ""
        from hashlib import blake2s  # imported late: it loads OpenSSL, which few apps need

        digest = blake2s(self._scope, digest_size=16)
        for part in (what.encode(), body or b""):
            digest.update(len(part).to_bytes(8, "big") + part)
        root = digest.hexdigest()
        self._count[root] += 1
        key = f"{root}-{self._count[root]}"
        anew = self._anew[key]
        return f"{key}+{anew}" if anew else key

    @cached_property
    def _scope(self) -> bytes:
        """The identity of the message. A caller's key counts only for that caller and its principal."""
        field = self._fields.get
        parts = [field("meshq-message-id", "").encode()]
        if "idempotency-key" in self._fields:
            from meshq.core.delivery.idempotency import principal

            caller = field("meshq-caller") or field("meshq-caller-claimed", "")
            parts = [self._fields["idempotency-key"].encode(), caller.encode(), principal(self._request.headers)]
        parts += [self._request.method, self._request.target, self._instance.encode()]
        return b"".join(len(part).to_bytes(8, "big") + part for part in parts)

    @cached_property
    def _anew(self) -> Counter[str]:
        """Key of a call -> how often `Context.retry` has discarded its answer."""
        return Counter(self._fields.get("meshq-again", "").split(","))

    def asks(self, key: str) -> None:
        """The handler makes a call with this key ("": without one), and waits until `answered`."""
        self._asking += 1
        # If calls run at once, nobody knows which of them causes a retry, so all keep their answers.
        self._why = key.partition("+")[0] if self._asking == 1 else ""

    def answered(self) -> None:
        self._asking -= 1

    def anew(self) -> str:
        """The value of `Meshq-Again` for the next attempt, after `Context.retry`."""
        return ",".join(filter(None, (self._fields.get("meshq-again"), self._why)))

    def owes(self, call: "CoroutineType[Any, Any, Any]") -> None:
        """The handler must await this call before it ends."""
        if len(self._owed) >= MOST_OWED:
            self._owed = self._not_awaited()
        self._owed.append(call)

    async def settle(self) -> None:
        """The handler has returned. Raises TypeError if it forgot an `await`."""
        if self._not_awaited():
            await asyncio.sleep(0)  # lets tasks that the handler created start
        if forgotten := self._not_awaited():
            for each in forgotten:
                each.close()
            names = ", ".join(f"mesh.{each.cr_code.co_name}(...)" for each in forgotten[:3])
            raise TypeError(f"the handler did not await {names}, so nothing was sent")

    def _not_awaited(self) -> "list[CoroutineType[Any, Any, Any]]":
        return [each for each in self._owed if inspect.getcoroutinestate(each) == inspect.CORO_CREATED]


class Handled(Protocol):
    """The parts of `Context` that a handler's calls use."""

    over: bool

    @property
    def time_left(self) -> float | None: ...
    @property
    def nested(self) -> Nested: ...


_current: ContextVar[Handled | None] = ContextVar("meshq_context", default=None)


def current() -> Handled | None:
    """None outside a handler."""
    found = _current.get()
    return None if found is None or found.over else found


@contextmanager
def within(handled: Handled) -> Iterator[None]:
    token = _current.set(handled)
    try:
        yield
    finally:
        handled.over = True
        _current.reset(token)


def owed(method: Callable[P, Coroutine[Any, Any, T]]) -> Callable[P, Coroutine[Any, Any, T]]:
    """A handler fails if it calls the decorated method and forgets the `await`: nothing was sent."""

    @wraps(method)
    def call(*args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, T]:
        coroutine = method(*args, **kwargs)
        if (handled := current()) is not None and isinstance(coroutine, CoroutineType):
            handled.nested.owes(coroutine)
        return coroutine

    # Starlette's BackgroundTasks would otherwise call it in a thread, and never await the result.
    if sys.version_info >= (3, 12):
        return inspect.markcoroutinefunction(call)
    vars(call)["_is_coroutine"] = vars(asyncio.coroutines)["_is_coroutine"]
    return call
