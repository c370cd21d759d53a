"""A handler's view of its message, and the ways to retry or reject the message."""

import time
from collections.abc import Mapping
from functools import cached_property
from typing import TYPE_CHECKING, NamedTuple, NoReturn
from urllib.parse import unquote

from meshq.core.http import HttpRequest
from meshq.sdk.errors import REJECTED, UNPROCESSABLE, Problem
from meshq.sdk.propagation import NestedCalls
from meshq.sdk.reply import decode_headers
from meshq.sdk.times import Seconds
from meshq.sdk.transport.loop_thread import LoopThread, get_running_loop_or_none

if TYPE_CHECKING:
    from meshq.sdk.mesh import Mesh
    from meshq.sdk.sync import SyncMesh

RETRY_STATUS = 503


class Event(NamedTuple):
    """The CloudEvents attributes of an event."""

    type: str
    id: str
    source: str
    time: str
    subject: str


class Context:
    """One message, as its handler sees it. A parameter annotated `Context` receives this object; a handler that is not
    async uses the annotation `SyncContext`.

    Example:
        >>> from meshq.core.http import HttpRequest
        >>> ctx = Context(HttpRequest(b"POST", b"/pay", [(b"Meshq-Message-Id", b"7f"), (b"Meshq-Attempt", b"2")], b""), None)
        >>> ctx.message_id, ctx.attempt, ctx.caller
        ('7f', 2, '')
    """

    def __init__(self, request: HttpRequest, mesh: "Mesh | None") -> None:
        self.request = request
        self.finished = False
        """The handler has ended."""
        self.instance = ""
        """Names this instance if the message is a broadcast event; otherwise ""."""
        self.raised_problem: Problem | None = None
        """The Problem that `retry` or `reject` raised. It is the answer even if the handler catches it."""
        self._mesh = mesh
        self._loop = get_running_loop_or_none()

    def __repr__(self) -> str:
        return f"<Context {self.message_id} attempt {self.attempt} of {self.caller or 'somebody'}>"

    @property
    def mesh(self) -> "Mesh":
        """The `Mesh` for the handler's calls and events; a `SyncMesh` in a handler that is not async. Raises
        RuntimeError if no Service made this Context."""
        if self._mesh is None:
            raise RuntimeError("this Context was made without a mesh")
        if get_running_loop_or_none() is not None:
            return self._mesh
        return self._sync_mesh  # type: ignore[return-value]  # SyncContext says so

    @cached_property
    def _sync_mesh(self) -> "SyncMesh":
        from meshq.sdk.sync import SyncMesh

        assert self._mesh is not None
        return SyncMesh.from_mesh(self._mesh, LoopThread(self._loop))

    @cached_property
    def headers(self) -> Mapping[str, str]:
        """The header fields. Names are case-insensitive; the last value of a repeated field wins."""
        return decode_headers(self.request.headers)  # lazy, because most handlers read no field

    @property
    def message_id(self) -> str:
        """Hexadecimal, the same at every attempt; "" if the request did not come through a mesh."""
        return self.headers.get("meshq-message-id", "")

    @property
    def attempt(self) -> int:
        """The number of this attempt, from 1."""
        raw_value = self.headers.get("meshq-attempt", "")
        return int(raw_value) if raw_value.isdigit() else 1

    @property
    def caller(self) -> str:
        """The calling service, as proved by the broker; "" without proof."""
        return self.headers.get("meshq-caller", "")

    @property
    def caller_claimed(self) -> str:
        """The calling service, whether proved or only claimed."""
        return self.caller or self.headers.get("meshq-caller-claimed", "")

    @property
    def topic(self) -> str:
        """`orders.v2` for a call, `payments.settled.v1` for an event."""
        return self.headers.get("meshq-topic", "")

    @property
    def key(self) -> str:
        """The ordering key, "" without one."""
        return self.headers.get("meshq-key", "")

    @property
    def idempotency_key(self) -> str:
        """The caller's idempotency key, or the message's id if the caller gave none."""
        return self.headers.get("idempotency-key", self.message_id)

    @property
    def deadline(self) -> float | None:
        """Unix seconds after which nobody waits for the answer; None without a deadline."""
        raw_value = self.headers.get("meshq-deadline", "")
        return int(raw_value) / 1000 if raw_value.isdigit() else None

    @property
    def time_left(self) -> float | None:
        """Seconds until the deadline, at least 0; None without a deadline."""
        deadline = self.deadline
        return None if deadline is None else max(0.0, deadline - time.time())  # noqa: TID251 - an app's own clock

    @property
    def event(self) -> Event | None:
        """The attributes of an event; None for a call."""
        if "ce-type" not in self.headers:
            return None
        return Event(*(unquote(self.headers.get(f"ce-{name}", "")) for name in Event._fields))

    def retry(self, after: Seconds | None = None, reason: str = "") -> NoReturn:
        """Ask for another attempt. A durable message comes again after `after` (None: the usual delay), while it has
        attempts left. In that attempt the handler's last answered call is made again; its other calls keep their
        answers. The caller of a waited call is told to try again. Raises Problem, always."""
        detail = reason or "the handler asked for another attempt"
        problem = Problem("retry", detail, status=RETRY_STATUS, retryable=True, retry_after=after)
        problem.retry_state = self.nested.build_retry_state()
        self.raised_problem = problem
        raise problem

    def reject(self, reason: str) -> NoReturn:
        """Reject the message. A durable message becomes a dead letter with this reason; the caller of a waited call
        gets the reason. Raises Problem, always."""
        self.raised_problem = Problem(REJECTED, reason, status=UNPROCESSABLE, retryable=False)
        raise self.raised_problem

    @cached_property
    def nested(self) -> NestedCalls:
        """The state that the handler's calls inherit. Used by Mesh."""
        return NestedCalls(self.request, self.headers, self.instance)


if TYPE_CHECKING:

    class SyncContext(Context):
        """The Context of a handler that is not async."""

        @property
        def mesh(self) -> SyncMesh:  # type: ignore[override]
            ...
else:
    SyncContext = Context
