"""The message of the running handler. The handler's calls inherit its trace, its deadline and an idempotency key.

The message belongs to the running task. Tasks that the handler starts and threads of `asyncio.to_thread` share it until
the handler ends. Work that goes on after that, such as the refresh of a cache, has no message.

A message may be handled more than once: an attempt failed, or its instance was lost. The second attempt must not charge
a customer again. So each call that changes something gets an idempotency key, made of the message and the call, and a
repeated call gets the first answer. After `Context.retry` the last answer is of no use, because it caused the retry. So
that call is made anew; its key travels with the message, in `Meshq-Retry-State`.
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

from meshq.core.http import IDEMPOTENT_METHODS, Headers, HttpRequest

P = ParamSpec("P")
T = TypeVar("T")

_TRACE_HEADERS = ("traceparent", "tracestate", "baggage")
MAX_TRACKED_CALLS = 100
"""When the list of owed calls reaches this length, the awaited ones are dropped."""


class NestedCalls:
    """`fields` are the request's, by name. `instance` names this instance if every instance handles the event."""

    def __init__(self, request: HttpRequest, headers: Mapping[str, str], instance: str = "") -> None:
        self._request = request
        self._headers = headers
        self._instance = instance
        self._call_counts: Counter[str] = Counter()
        self._tracked_calls: list[CoroutineType[Any, Any, Any]] = []
        """Calls that the handler made, and may have forgotten to await."""
        self._in_flight = 0
        self._last_call_key = ""
        """The key of the call that was answered last; "" if several calls ran at once, or the call had no key."""

    def get_inherited_headers(self, *, request_reply: bool) -> Headers:
        """The fields that a call inherits: the trace, and for a waited call the deadline."""
        headers = [(name.encode(), self._headers[name].encode()) for name in _TRACE_HEADERS if name in self._headers]
        if request_reply and "meshq-deadline" in self._headers:
            headers.append((b"Meshq-Deadline", self._headers["meshq-deadline"].encode()))
        return headers

    @property
    def is_repeatable(self) -> bool:
        """Whether the message may be handled more than once: it is durable, its caller gave a key, or its method allows
        it."""
        if "idempotency-key" in self._headers or "meshq-durable" in self._headers:
            return True
        return "meshq-message-id" in self._headers and self._request.method.decode("latin-1") in IDEMPOTENT_METHODS

    def derive_key(self, call_description: str, body: bytes | None) -> str:
        """The idempotency key of a call; "" if the message is handled only once. Every attempt at the message gets the
        same key for the same call. The key depends on the message, the handler (one event may reach two handlers of
        this service), the call with its body, and the number of equal calls before it."""
        if not self.is_repeatable:
            return ""
        from hashlib import blake2s  # imported late: it loads OpenSSL, which few apps need

        digest = blake2s(self._message_identity, digest_size=16)
        for part in (call_description.encode(), body or b""):
            digest.update(len(part).to_bytes(8, "big") + part)
        base_key = digest.hexdigest()
        self._call_counts[base_key] += 1
        key = f"{base_key}-{self._call_counts[base_key]}"
        retry_count = self._retry_counts[key]
        return f"{key}+{retry_count}" if retry_count else key

    @cached_property
    def _message_identity(self) -> bytes:
        """The identity of the message. A caller's key counts only for that caller and its principal."""
        get_header = self._headers.get
        parts = [get_header("meshq-message-id", "").encode()]
        if "idempotency-key" in self._headers:
            from meshq.core.delivery.idempotency import get_principal

            caller = get_header("meshq-caller") or get_header("meshq-caller-claimed", "")
            parts = [self._headers["idempotency-key"].encode(), caller.encode(), get_principal(self._request.headers)]
        parts += [self._request.method, self._request.target, self._instance.encode()]
        return b"".join(len(part).to_bytes(8, "big") + part for part in parts)

    @cached_property
    def _retry_counts(self) -> Counter[str]:
        """Key of a call -> how often `Context.retry` has discarded its answer."""
        return Counter(self._headers.get("meshq-retry-state", "").split(","))

    def on_call_started(self, key: str) -> None:
        """The handler makes a call with this key ("": without one), and waits until `on_call_finished`."""
        self._in_flight += 1
        # If calls run at once, nobody knows which of them causes a retry, so all keep their answers.
        self._last_call_key = key.partition("+")[0] if self._in_flight == 1 else ""

    def on_call_finished(self) -> None:
        self._in_flight -= 1

    def build_retry_state(self) -> str:
        """The value of `Meshq-Retry-State` for the next attempt, after `Context.retry`."""
        return ",".join(filter(None, (self._headers.get("meshq-retry-state"), self._last_call_key)))

    def track_call(self, call: "CoroutineType[Any, Any, Any]") -> None:
        """The handler must await this call before it ends."""
        if len(self._tracked_calls) >= MAX_TRACKED_CALLS:
            self._tracked_calls = self._find_unawaited()
        self._tracked_calls.append(call)

    async def check_all_awaited(self) -> None:
        """The handler has returned. Raises TypeError if it forgot an `await`."""
        if self._find_unawaited():
            await asyncio.sleep(0)  # lets tasks that the handler created start
        if forgotten := self._find_unawaited():
            for call in forgotten:
                call.close()
            names = ", ".join(f"mesh.{call.cr_code.co_name}(...)" for call in forgotten[:3])
            raise TypeError(f"the handler did not await {names}, so nothing was sent")

    def _find_unawaited(self) -> "list[CoroutineType[Any, Any, Any]]":
        return [call for call in self._tracked_calls if inspect.getcoroutinestate(call) == inspect.CORO_CREATED]


class HandlerContext(Protocol):
    """The parts of `Context` that a handler's calls use."""

    finished: bool

    @property
    def time_left(self) -> float | None: ...
    @property
    def nested(self) -> NestedCalls: ...


_current_context: ContextVar[HandlerContext | None] = ContextVar("meshq_context", default=None)


def get_current_context() -> HandlerContext | None:
    """None outside a handler."""
    context = _current_context.get()
    return None if context is None or context.finished else context


@contextmanager
def use_context(context: HandlerContext) -> Iterator[None]:
    token = _current_context.set(context)
    try:
        yield
    finally:
        context.finished = True
        _current_context.reset(token)


def must_be_awaited(method: Callable[P, Coroutine[Any, Any, T]]) -> Callable[P, Coroutine[Any, Any, T]]:
    """A handler fails if it calls the decorated method and forgets the `await`: nothing was sent."""

    @wraps(method)
    def call(*args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, T]:
        coroutine = method(*args, **kwargs)
        if (context := get_current_context()) is not None and isinstance(coroutine, CoroutineType):
            context.nested.track_call(coroutine)
        return coroutine

    # Starlette's BackgroundTasks would otherwise call it in a thread, and never await the result.
    if sys.version_info >= (3, 12):
        return inspect.markcoroutinefunction(call)
    vars(call)["_is_coroutine"] = vars(asyncio.coroutines)["_is_coroutine"]
    return call
