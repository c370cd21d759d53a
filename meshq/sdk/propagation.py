"""Propagates the trace, deadline and idempotency key of a handler's message to the calls that the handler makes.

The current message is stored in a context variable. Tasks that the handler starts, and threads of `asyncio.to_thread`,
share it until the handler returns. Work that continues after that, such as a cache refresh, inherits nothing.

A message may be handled more than once, because an attempt failed or its instance was lost. The second attempt must not
charge a customer again. So each non-idempotent call gets an idempotency key derived from the message and the call, and
a repeated call receives the stored first response. A derived key has the form `<hash>-<n>`, for the handler's n-th call
with that hash.

A handler that resumes from a checkpoint skips calls, so its n-th call is no longer that of an earlier attempt. Once it has
loaded a checkpoint, the hash therefore also covers that checkpoint. Only attempts that resume from the same one share keys.

A handler also skips its saved steps. So within a step, the hash covers the step's name, and only a checkpoint that this
step has loaded.

`Meshq-Idempotency-Origin` names the handler's message, both on these calls and on the handler's response. The mesh keeps
the calls' responses from being evicted until that response is a success.
"""

import asyncio
import inspect
import re
from collections import Counter
from collections.abc import Callable, Coroutine, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cached_property, wraps
from types import CoroutineType
from typing import TYPE_CHECKING, Any, Protocol

from meshq.core.http.messages import IDEMPOTENT_METHODS, Headers, HttpRequest

if TYPE_CHECKING:
    from meshq.sdk.step_coverage import StepCoverage

_INHERITED_HEADERS = ("traceparent", "tracestate", "baggage", "meshq-attempt-id")
_RENAMED_KEY = re.compile(r"([0-9a-f]{32}-[0-9]+)\+([0-9]{1,9})")
MAX_TRACKED_CALLS = 100
"""Length at which the list of calls tracked for a missing `await` is pruned, by removing the calls already awaited."""


class NestedCalls:
    """Tracks the calls that one handler makes, and derives their inherited headers and idempotency keys.

    Args:
        request: The request that the handler is processing.
        headers: The request's headers, by lower-case name.
        broadcast_instance_id: An identifier of this instance if the message is a broadcast event, otherwise empty.
    """

    def __init__(self, request: HttpRequest, headers: Mapping[str, str], broadcast_instance_id: str = "") -> None:
        self._request = request
        self._headers = headers
        self._broadcast_instance_id = broadcast_instance_id
        self._identical_call_counts: dict[str, Counter[str]] = {}
        """How many calls each step, or the code outside steps, has made, by the hash in their keys."""
        self._checkpoint_etags: dict[str, bytes] = {}
        """Identifies the checkpoint that each step, or the code outside steps, has resumed from; b"" if there was none."""
        self._calls_to_await: list[CoroutineType[Any, Any, Any]] = []
        """Calls that the handler made, and may have forgotten to await."""
        self.origin_headers: Headers = []
        """The header that names the handler's message, once a call has carried it."""

    def get_inherited_headers(self, *, with_deadline: bool) -> Headers:
        """Return the headers that a call inherits: the trace context, the attempt's ID, and optionally the deadline."""
        headers = [
            (name.encode(), self._headers[name].encode()) for name in _INHERITED_HEADERS if name in self._headers
        ]
        if with_deadline and "meshq-deadline" in self._headers:
            headers.append((b"Meshq-Deadline", self._headers["meshq-deadline"].encode()))
        return headers

    @property
    def attempt_id(self) -> str:
        """The ID by which the sidecar recognizes a job's or an event's handler that waits for a job; otherwise empty."""
        return self._headers.get("meshq-attempt-id", "")

    def get_parent_headers(self) -> Headers:
        """Return the header that makes a job the child of the handler's message, if that is a job."""
        is_job = "meshq-durable" in self._headers and "meshq-event" not in self._headers
        return [(b"Meshq-Parent", self._headers.get("meshq-message-id", "").encode())] if is_job else []

    @property
    def may_be_redelivered(self) -> bool:
        """Whether the message may be redelivered: it is durable, or has an idempotency key or an idempotent method."""
        if "idempotency-key" in self._headers or "meshq-durable" in self._headers:
            return True
        return "meshq-message-id" in self._headers and self._request.method.decode("latin-1") in IDEMPOTENT_METHODS

    def derive_idempotency_key(self, call_description: str, body: bytes | None) -> str:
        """Derive the idempotency key of a nested call.

        The same call gets the same key on every attempt at the message. The key is a hash of the message identity, the
        handler (one event may reach two handlers of this service), and the call with its body, followed by a counter
        that distinguishes identical calls.

        Args:
            call_description: Identifies the call: its address, method and path, or the event name.
            body: The digest of the call's body.

        Returns:
            The key, or an empty string if the message is never redelivered.
        """
        if not self.may_be_redelivered:
            return ""
        from hashlib import blake2s  # imported late: it loads OpenSSL, which few apps need

        digest = blake2s(self._message_identity, digest_size=16)
        step = current_step.get()
        parts = [self._checkpoint_etags.get(step, b""), call_description.encode(), body or b""]
        if step:
            parts.append(step.encode())
        for part in parts:
            digest.update(len(part).to_bytes(8, "big") + part)
        call_hash = digest.hexdigest()
        counts = self._identical_call_counts.setdefault(step, Counter())
        counts[call_hash] += 1
        key = f"{call_hash}-{counts[call_hash]}"
        return self._renamed_keys.get(key, key)

    def restart_step(self, name: str) -> None:
        """Give a failed step's next try the keys that it would have in another attempt."""
        self._identical_call_counts.pop(name, None)
        self._checkpoint_etags.pop(name, None)

    def on_checkpoint_loaded(self, etag: bytes) -> None:
        """Record where the handler resumes. A later load only returns what this attempt has saved itself."""
        self._checkpoint_etags.setdefault(current_step.get(), etag)

    @property
    def has_foreign_checkpoint(self) -> bool:
        """Whether the current step's keys ignore a checkpoint that the handler has loaded elsewhere."""
        step = current_step.get()
        return bool(step and self._checkpoint_etags) and step not in self._checkpoint_etags

    def pin_response(self) -> Headers:
        """Return the header that keeps a call's stored response until the handler's message has succeeded."""
        if "meshq-message-id" not in self._headers:  # a direct request, whose success no sidecar would see
            return []
        if not self.origin_headers:
            from hashlib import blake2s  # imported late: it loads OpenSSL, which few apps need

            digest = blake2s(self._message_identity, digest_size=16)
            for _, job_id in self.get_parent_headers():  # several jobs can have one forwarded key
                digest.update(job_id)
            self.origin_headers = [(b"meshq-idempotency-origin", digest.hexdigest().encode())]
        return self.origin_headers

    @cached_property
    def _message_identity(self) -> bytes:
        """The bytes that identify the handler's message: its idempotency key or else its ID, plus its method and path.

        An idempotency key is unique only per calling service and authenticated user, so those two are included with it.
        A fresh replay is a new message.
        """
        get_header = self._headers.get
        parts = [get_header("meshq-message-id", "").encode()]
        if "idempotency-key" in self._headers:
            from meshq.core.delivery.principal import get_principal

            caller = get_header("meshq-caller") or get_header("meshq-caller-claimed", "")
            parts = [self._headers["idempotency-key"].encode(), caller.encode(), get_principal(self._request.headers)]
        parts += [self._request.method, self._request.target, self._broadcast_instance_id.encode()]
        parts.append(get_header("meshq-fresh-replay", "").encode())
        return b"".join(len(part).to_bytes(8, "big") + part for part in parts)

    @cached_property
    def _renamed_keys(self) -> dict[str, str]:
        """Maps a derived key to the one under which an earlier attempt has stored the call's response.

        In format version 1, a message's retry state can list `<key>+<r>` for a call that was made again r times. The last
        entry counts a repetition that was only planned (docs/internals/stored-formats.md).
        """
        entries = _RENAMED_KEY.findall(self._headers.get("meshq-retry-state", ""))
        counts = {key: int(count) for key, count in entries}
        if entries:
            counts[entries[-1][0]] -= 1
        return {key: f"{key}+{count}" for key, count in counts.items() if count > 0}

    def track_call(self, call: CoroutineType[Any, Any, Any]) -> None:
        """Register a call that the handler must await before it returns."""
        if len(self._calls_to_await) >= MAX_TRACKED_CALLS:
            self._calls_to_await = self._find_unawaited_calls()
        self._calls_to_await.append(call)

    async def check_all_awaited(self) -> None:
        """Check that the handler awaited all of its calls.

        Raises:
            TypeError: A call was never awaited, and so was never sent.
        """
        if self._find_unawaited_calls():
            await asyncio.sleep(0)  # lets tasks that the handler created start
        if unawaited_calls := self._find_unawaited_calls():
            for call in unawaited_calls:
                call.close()
            names = ", ".join(f"{call.__qualname__.lower()}(...)" for call in unawaited_calls[:3])
            raise TypeError(f"the handler did not await {names}, so nothing was sent")

    def _find_unawaited_calls(self) -> list[CoroutineType[Any, Any, Any]]:
        return [call for call in self._calls_to_await if inspect.getcoroutinestate(call) == inspect.CORO_CREATED]


class HandlerContext(Protocol):
    """The attributes of `Context` that `Mesh` reads when a handler makes a call."""

    finished: bool
    has_responded: bool
    is_abandoned: Callable[[], object]

    @property
    def time_left(self) -> float | None:
        """Seconds until the message's deadline; None if it has none."""

    @property
    def nested(self) -> NestedCalls:
        """The calls that the handler makes while it handles the message."""

    @property
    def step_coverage(self) -> StepCoverage | None:
        """The calls that a wait would repeat. None unless the message is a job."""


_current_context: ContextVar[HandlerContext | None] = ContextVar("meshq_context", default=None)
current_step: ContextVar[str] = ContextVar("meshq_step", default="")
"""The name of the running step, or "" outside a step."""


def get_current_context() -> HandlerContext | None:
    """Return the context of the running handler, or None outside a handler."""
    context = _current_context.get()
    return None if context is None or context.finished else context


def get_inherited_context() -> HandlerContext | None:
    """Return the context of the handler that has started the current task or thread, even if it has finished."""
    return _current_context.get()


@contextmanager
def use_context(context: HandlerContext) -> Iterator[None]:
    """Make `context` the current handler context within the block, and mark it as finished afterwards."""
    token = _current_context.set(context)
    try:
        yield
    finally:
        context.finished = True
        _current_context.reset(token)


def call_in[T](context: HandlerContext, function: Callable[[], T]) -> T:
    """Call `function` with `context` as the current one, also in a thread that has not inherited it."""
    token = _current_context.set(context)
    try:
        return function()
    finally:
        _current_context.reset(token)


def must_be_awaited[**P, T](method: Callable[P, Coroutine[Any, Any, T]]) -> Callable[P, Coroutine[Any, Any, T]]:
    """Decorate an async method so that a handler fails if it calls the method without awaiting it."""

    @wraps(method)
    def call(*args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, T]:
        coroutine = method(*args, **kwargs)
        context = get_current_context()
        if context is not None and isinstance(coroutine, CoroutineType):
            context.nested.track_call(coroutine)
        return coroutine

    # Starlette's BackgroundTasks would otherwise call it in a thread, and never await the result.
    return inspect.markcoroutinefunction(call)
