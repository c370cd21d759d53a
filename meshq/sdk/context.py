"""`Context`: the metadata of the message that a handler is processing, and methods to retry or reject it.

The sidecar passes the metadata in `Meshq-*` request headers. `Meshq-Durable` marks a job or an event, which the mesh
stores and retries; an event also has `Meshq-Event`. The handler's HTTP response decides what happens to the message, so
`retry` and `reject` work by raising a `Problem`. `meshq.sdk.middleware` creates one Context per request, and sets
`finished` and `has_responded`.
"""

import json
import threading
import time
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from datetime import UTC, datetime
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn, overload
from urllib.parse import unquote

from meshq.core.http.messages import HttpRequest
from meshq.sdk.errors import CANCELLED_CODE, REJECTED_CODE, UNPROCESSABLE_STATUS, Problem
from meshq.sdk.output import Emitted, OutputWriter, encode_entry, encode_reset
from meshq.sdk.progress import ProgressReporter
from meshq.sdk.propagation import NestedCalls, call_in, current_step
from meshq.sdk.reply import decode_headers
from meshq.sdk.step_coverage import CoveredLoop, StepCoverage
from meshq.sdk.steps import Steps
from meshq.sdk.times import Seconds
from meshq.sdk.transport.loop_thread import LoopThread, get_running_loop_or_none

if TYPE_CHECKING:
    from meshq.sdk.mesh import Mesh
    from meshq.sdk.sync import SyncMesh

RETRY_STATUS = 503
DEFERRAL_STATUS = 429
"""With `Retry-After`, this status postpones a job or event without counting as a failed attempt."""
_WRITER_LOCK = threading.Lock()
"""Keeps the threads of one handler from each creating an `OutputWriter`."""


class Event(NamedTuple):
    """The CloudEvents attributes of an event."""

    type: str
    id: str
    source: str
    time: str
    subject: str


class Context:
    """The message that a handler is processing.

    Annotate a handler parameter with `Context` to receive this object. A synchronous handler uses the annotation
    `SyncContext` instead.

    Args:
        request: The request as delivered by the sidecar.
        mesh: The client for the handler's own calls, or None if it makes none.
        is_abandoned: Returns whether the sidecar has asked the handler to stop.

    Examples:
        >>> from meshq.core.http.messages import HttpRequest
        >>> headers = [(b"Meshq-Message-Id", b"7f"), (b"Meshq-Attempt", b"2")]
        >>> ctx = Context(HttpRequest(b"POST", b"/pay", headers, b""), None)
        >>> ctx.message_id, ctx.attempt, ctx.caller
        ('7f', 2, '')
    """

    def __init__(
        self, request: HttpRequest, mesh: Mesh | None, is_abandoned: Callable[[], object] = lambda: False
    ) -> None:
        self.request = request
        self.finished = False
        """Whether the handler has finished."""
        self.has_responded = False
        """Whether the response's headers have been sent. The deadline does not apply to the body."""
        self.broadcast_instance_id = ""
        """A random ID of this service instance if the message is a broadcast event, otherwise empty.

        It gives each instance its own idempotency keys for the calls that the handler makes.
        """
        self.raised_problem: Problem | None = None
        """The Problem that `retry` or `reject` raised. It becomes the response even if the handler catches it."""
        self.progress_reporter: ProgressReporter | None = None
        """Created by the first progress report of a job. Internal."""
        self._output_writer: OutputWriter | None = None
        """Created by the first call of `emit`."""
        self._emitted_parts: set[str] = set()
        self.is_abandoned = is_abandoned
        self._mesh = mesh
        self._loop = get_running_loop_or_none()

    def __repr__(self) -> str:
        return f"<Context {self.message_id} attempt {self.attempt} from {self.caller or 'an unknown caller'}>"

    @property
    def mesh(self) -> Mesh:
        """The client for the handler's calls and events: a `Mesh`, or a `SyncMesh` in a synchronous handler.

        Raises:
            RuntimeError: This Context was created without a mesh.
        """
        if self._mesh is None:
            raise RuntimeError("this Context was created without a mesh")
        # A synchronous handler runs in a worker thread, which has no event loop.
        if get_running_loop_or_none() is not None:
            return self._mesh
        return self._sync_mesh  # type: ignore[return-value]  # SyncContext declares the correct type

    @cached_property
    def _sync_mesh(self) -> SyncMesh:
        from meshq.sdk.sync import SyncMesh

        assert self._mesh is not None
        return SyncMesh.from_mesh(self._mesh, CoveredLoop(self._loop, self.step_coverage))

    @cached_property
    def headers(self) -> Mapping[str, str]:
        """The request headers. Names are case-insensitive. If a header is repeated, its last value is used."""
        return decode_headers(self.request.headers)  # lazy, because most handlers read no headers

    @property
    def message_id(self) -> str:
        """The hexadecimal message ID, the same on every attempt. Empty if the request did not come from the mesh."""
        return self.headers.get("meshq-message-id", "")

    @property
    def attempt(self) -> int:
        """The number of this delivery attempt, starting at 1."""
        raw_value = self.headers.get("meshq-attempt", "")
        return int(raw_value) if raw_value.isdigit() else 1

    @property
    def caller(self) -> str:
        """The name of the calling service, as authenticated by the broker. Empty if the caller is unauthenticated."""
        return self.headers.get("meshq-caller", "")

    @property
    def caller_claimed(self) -> str:
        """The name of the calling service, even if it is self-reported and not authenticated."""
        return self.caller or self.headers.get("meshq-caller-claimed", "")

    @property
    def topic(self) -> str:
        """The service or event name with its major version, such as `orders.v2` or `payments.settled.v1`."""
        return self.headers.get("meshq-topic", "")

    @property
    def key(self) -> str:
        """The ordering key. Empty if the message has none."""
        return self.headers.get("meshq-key", "")

    @cached_property
    def labels(self) -> Mapping[str, str]:
        """The job's labels, including those inherited from its parent. Empty for a request-reply call or an event."""
        return dict(json.loads(self.headers.get("meshq-job-labels", "{}")))

    @property
    def idempotency_key(self) -> str:
        """The caller's idempotency key, or the message ID if the caller set none."""
        return self.headers.get("idempotency-key", self.message_id)

    @property
    def deadline(self) -> float | None:
        """The time at which the caller stops waiting, in Unix seconds.

        None if the message has no deadline, or if the response has started, as in the generator of a streamed response.
        """
        raw_value = self.headers.get("meshq-deadline", "")
        return int(raw_value) / 1000 if raw_value.isdigit() and not self.has_responded else None

    @property
    def scheduled_at(self) -> datetime | None:
        """The due time in UTC, the same on every attempt, if a schedule has sent this job. Otherwise None."""
        raw_value = self.headers.get("meshq-scheduled-at", "")
        return datetime.fromtimestamp(int(raw_value) / 1000, UTC) if raw_value.isdigit() else None

    @property
    def time_left(self) -> float | None:
        """The seconds remaining until the deadline, at least 0. None if `deadline` is None."""
        deadline = self.deadline
        return None if deadline is None else max(0.0, deadline - time.time())  # noqa: TID251 - the app's wall clock

    @property
    def now(self) -> datetime:
        """The current time in UTC. In a `TestMesh`, it follows the virtual clock."""
        return datetime.fromtimestamp(time.time(), UTC)  # noqa: TID251 - the app's wall clock

    @property
    def event(self) -> Event | None:
        """The CloudEvents attributes if the message is an event. None if it is a call."""
        if "ce-type" not in self.headers:
            return None
        attributes = {name: unquote(self.headers.get(f"ce-{name}", "")) for name in Event._fields}
        return Event(**attributes)

    def progress(self, percent: float | None = None, message: str = "") -> None:
        """Report the progress of a job to its caller and to operators.

        Do not await this method. It returns immediately, in an async or a synchronous handler, and can be called in a
        tight loop: the SDK sends the latest report up to four times per second. A report that cannot be sent is logged,
        and does not fail the job. Each report restarts the default of MESHQ_APP_TIMEOUT, which is its only effect
        on an event or a request-reply call.

        Args:
            percent: The finished share of the work. It is clamped to the range from 0 to 100. Default: unknown.
            message: The current step, such as `page 8 of 20`. The first 200 characters are kept.

        Raises:
            Problem: The job was cancelled, or this attempt timed out or lost its sidecar (`cancelled`). This stops a
                synchronous handler, whose thread cannot be interrupted.
        """
        if self.finished:
            return
        self._raise_if_abandoned()
        if self.progress_reporter is None:
            if not self.message_id or self._mesh is None or self._loop is None:
                return
            self.progress_reporter = ProgressReporter(partial(self._mesh.progress, self.message_id), self._loop)
        self.progress_reporter.report((percent, message))

    def _raise_if_abandoned(self) -> None:
        if self.is_abandoned():
            detail = "the message was cancelled, has timed out or has lost its sidecar"
            self.raised_problem = Problem(CANCELLED_CODE, detail, status=RETRY_STATUS)
            raise self.raised_problem

    def emit(self, value: Any) -> Awaitable[None]:
        """Append a value to the job's output, which its sender reads with `Job.output`. Its part is the running step.

        This never blocks, so awaiting it is optional. The SDK sends the values in batches, and the last one before the
        handler's response. Output that cannot be stored is logged, and does not fail the job. For a call or an event,
        the value is discarded.

        Args:
            value: A value that can be encoded as JSON, such as a model's token. A job's output can have 1 MiB.

        Raises:
            Problem: As for `progress`.
            TypeError: The value cannot be encoded as JSON.
        """
        line = encode_entry(current_step.get(), value)
        if self.finished:
            return Emitted()
        self._raise_if_abandoned()
        if self.is_job and self._mesh is not None and self._loop is not None:
            with _WRITER_LOCK:
                if self._output_writer is None:
                    send = partial(self._mesh._append_output, self.message_id, self.nested.attempt_id)
                    self._output_writer = OutputWriter(send, self._loop, self.message_id)
            self._emitted_parts.add(current_step.get())
            self._output_writer.add(line)
        return Emitted()

    def _reset_output(self, part: str) -> None:
        """Void what this attempt has written to a part. The sidecar does that for earlier attempts."""
        if self._output_writer is not None and part in self._emitted_parts:
            self._emitted_parts.remove(part)
            self._output_writer.add(encode_reset(part))

    async def _flush_output(self) -> None:
        """Wait until the values of `emit` are stored, unless that would make the attempt time out."""
        if self._output_writer is not None and not self.is_abandoned():
            await self._output_writer.flush(self.time_left)

    def load_checkpoint(self, returns: Any = Any) -> Awaitable[Any]:
        """Return the value that any attempt of this job last passed to `save_checkpoint`, or None.

        Await the result, unless the handler is synchronous. This waits while Redis is unavailable.

        A handler that gets a checkpoint repeats the calls and child jobs that follow it, unless they have an
        `idempotency_key`. Calls that it makes before it loads the checkpoint are not repeated.

        Args:
            returns: The type that the value is decoded as.

        Raises:
            CallError: The job was cancelled or this attempt has ended (status 404), the value does not match `returns`,
                or the sidecar is unreachable.

        Examples:
            ```python
            for page in range(await ctx.load_checkpoint() or 0, page_count):
                await convert(page)
                await ctx.save_checkpoint(page + 1)
            ```
        """
        return call_in(self, partial(self.mesh.load_checkpoint, self.message_id, returns))

    def save_checkpoint(self, value: Any) -> Awaitable[None]:
        """Save the job's position, from which it resumes after a failure, a crash, a rollout or a replay.

        Await the result, unless the handler is synchronous. Any earlier checkpoint must be a valid place to resume too:
        if Redis is unavailable or full, this logs a warning and returns. For a call or an event, it does nothing.

        Args:
            value: A value that takes at most 4 KiB as JSON, such as `{"page": 8}` or a pydantic model.

        Raises:
            CallError: The job was cancelled or this attempt has ended (status 404), or the value is too large.
            Problem: This is called in a step, and the handler has loaded the checkpoint outside that step.
        """
        if current_step.get():
            self._steps.check_checkpoint()
        return self.mesh.save_checkpoint(self.message_id, value)

    @overload
    def step[*Args, T](
        self, name: str, function: Callable[[*Args], object], /, *args: *Args, returns: type[T]
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def step[*Args](
        self, name: str, function: Callable[[*Args], object], /, *args: *Args, returns: Any = Any
    ) -> Coroutine[Any, Any, Any]: ...
    def step[*Args](self, name: str, function: Callable[[*Args], object], /, *args: *Args, returns: Any = Any) -> Any:
        """Call `function(*args)` once for this job, save its result, and return that result in every later run.

        Await the result, unless the handler is synchronous. An exception is not saved, and a crash before the save repeats
        the function. The save waits while Redis is unavailable or full. A job's values can have 128 KiB in total.

        Args:
            name: Unique within the job: up to 200 ASCII letters, digits and `_.:|+-`, starting with a letter or a digit.
            function: An async or an ordinary function, which runs in the handler's own thread. It returns a JSON value, a
                pydantic model or a dataclass. A `Job` or a `Published` is saved as its ID.
            *args: The function's arguments. For keyword arguments, use a lambda or `functools.partial`.
            returns: The type that the result is decoded as, also in the first run. Default: plain JSON values.

        Raises:
            Problem: The message is not a job, the name is invalid or was used before, or the result cannot be saved or
                does not match `returns`. The job then fails without a retry.

        Examples:
            ```python
            receipt = await ctx.step("deposit", ctx.mesh.call, "bank", "POST /pay", payment, returns=Receipt)
            ```
        """
        return self._steps.step(name, function, args, returns)

    @overload
    def wait[T](self, name: str, timeout: Seconds, returns: type[T]) -> Coroutine[Any, Any, T | None]: ...
    @overload
    def wait(self, name: str, timeout: Seconds, returns: Any = Any) -> Coroutine[Any, Any, Any]: ...
    def wait(self, name: str, timeout: Seconds, returns: Any = Any) -> Any:
        """Return the value that `Job.signal` writes under `name`, or None after the timeout. Either is final.

        Await the result, unless the handler is synchronous. If there is no value yet, this lets the running steps finish,
        and ends the attempt with an exception that `except Exception` does not catch. **The handler runs again from its
        beginning** when the value arrives, and at least once a day, so work that must not be repeated belongs in a `step`.

        Args:
            name: Unique within the job, as for `step`. To sleep, use a name that nobody signals.
            timeout: Up to 366 days, counted from the job's first wait for `name`. A negative duration counts as 0.
            returns: The type that the value is decoded as.

        Raises:
            Problem: The handler has sent a job, an event or a non-idempotent call that no saved step covers, unless that
                had `idempotency_key=""`. Also raised in a step, and for the same mistakes as by `step`. The job then fails
                without a retry.

        Examples:
            ```python
            decision = await ctx.wait("approval", "7d", returns=Decision)
            ```
        """
        return self._steps.wait(name, timeout, returns)

    def wait_any(self, timeouts: Mapping[str, Seconds]) -> Coroutine[Any, Any, str]:
        """Wait until one of up to 8 names has a signal or times out, and return that name. Every run gets the same one.

        This works like `wait`, which then returns that name's value at once. If several names have values already, a signal
        goes before a timeout, and a short timeout before a long one. Otherwise the order of `timeouts` decides.

        Args:
            timeouts: The timeout of each name, as for `wait`.

        Raises:
            Problem: As for `wait`.

        Examples:
            ```python
            if await ctx.wait_any({"approval": "7d", "reminder": "1d"}) == "reminder":
                await ctx.step("remind", send_reminder)
            ```
        """
        return self._steps.wait_any(timeouts)  # type: ignore[no-any-return]

    @property
    def _steps(self) -> Steps:
        if self._mesh is None:
            raise RuntimeError("this Context was created without a mesh")
        # Unlike `cached_property`, this gives concurrent threads the same object.
        steps: Steps | None = vars(self).get("_step_runner")
        return steps or vars(self).setdefault("_step_runner", Steps(self, self._mesh, LoopThread(self._loop)))

    @property
    def step_coverage(self) -> StepCoverage | None:
        """The tracker of the calls that a wait would repeat. None unless the message is a job. Internal."""
        if not self.is_job:
            return None
        coverage: StepCoverage | None = vars(self).get("_step_coverage")
        return coverage or vars(self).setdefault("_step_coverage", StepCoverage())

    @property
    def is_job(self) -> bool:
        """Whether the message is a job."""
        return "meshq-durable" in self.headers and "meshq-event" not in self.headers

    def retry(self, after: Seconds | None = None, reason: str = "") -> NoReturn:
        """End the handler and request another attempt.

        With `after`, a job or event is deferred: for up to 24 hours, neither the retry limit nor the circuit breaker
        counts the attempt. Without it, the attempt has failed. A request-reply caller receives a retryable 503 error.

        In the next attempt, the handler's successful calls return their stored responses. To poll with a POST, pass
        `idempotency_key=""` to that call.

        Args:
            after: The delay before the next attempt. Default: the configured retry delay.
            reason: The `detail` of the error response.

        Raises:
            Problem: Always.
        """
        detail = reason or "the handler requested a retry"
        status = DEFERRAL_STATUS if after is not None and "meshq-durable" in self.headers else RETRY_STATUS
        problem = Problem("retry", detail, status=status, retryable=True, retry_after=after)
        self.raised_problem = problem
        raise problem

    def reject(self, reason: str) -> NoReturn:
        """End the handler and reject the message permanently.

        A job or event is dead-lettered. A request-reply caller receives a non-retryable 422 error.

        Args:
            reason: The `detail` of the error response and of the dead letter.

        Raises:
            Problem: Always.
        """
        self.raised_problem = Problem(REJECTED_CODE, reason, status=UNPROCESSABLE_STATUS, retryable=False)
        raise self.raised_problem

    @cached_property
    def nested(self) -> NestedCalls:
        """The tracker that derives the headers and idempotency keys of this handler's calls. Internal."""
        return NestedCalls(self.request, self.headers, self.broadcast_instance_id)


if TYPE_CHECKING:

    class SyncContext(Context):
        """The `Context` of a synchronous handler, whose `mesh` is a `SyncMesh`."""

        @property
        def mesh(self) -> SyncMesh:  # type: ignore[override]
            """The blocking client for nested calls."""
            ...

        def emit(self, value: Any) -> None:  # type: ignore[override]
            """See `Context.emit`."""

        def load_checkpoint(self, returns: Any = Any) -> Any:
            """See `Context.load_checkpoint`."""

        def save_checkpoint(self, value: Any) -> None:  # type: ignore[override]
            """See `Context.save_checkpoint`."""

        @overload  # type: ignore[override]
        def step[*Args, T](
            self, name: str, function: Callable[[*Args], object], /, *args: *Args, returns: type[T]
        ) -> T: ...
        @overload
        def step[*Args](
            self, name: str, function: Callable[[*Args], object], /, *args: *Args, returns: Any = Any
        ) -> Any: ...
        def step[*Args](
            self, name: str, function: Callable[[*Args], object], /, *args: *Args, returns: Any = Any
        ) -> Any:
            """See `Context.step`."""

        @overload  # type: ignore[override]
        def wait[T](self, name: str, timeout: Seconds, returns: type[T]) -> T | None: ...
        @overload
        def wait(self, name: str, timeout: Seconds, returns: Any = Any) -> Any: ...
        def wait(self, name: str, timeout: Seconds, returns: Any = Any) -> Any:
            """See `Context.wait`."""

        def wait_any(self, timeouts: Mapping[str, Seconds]) -> str:  # type: ignore[override]
            """See `Context.wait_any`."""
            ...
else:
    SyncContext = Context
