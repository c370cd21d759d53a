"""The server side of ASGI 3 (https://asgi.readthedocs.io/en/latest/specs/) for requests that arrive over the link.

The link is the multiplexed connection on which the sidecar delivers requests to the SDK. For each HTTP request,
`LinkServer` calls `build_scope` and runs an `AsgiRequestCycle`, which provides ASGI's `receive` and `send`. A
disconnect means that the sidecar no longer waits for the response to that request; the link itself may stay open.
"""

import asyncio
import gc
import inspect
import logging
from annotationlib import Format
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any
from urllib.parse import unquote

from anyio import BrokenResourceError
from anyio.to_thread import current_default_thread_limiter
from starlette.requests import ClientDisconnect
from starlette.types import ASGIApp, Message, Receive, Scope, Send
from starlette.websockets import WebSocketDisconnect

from meshq.core.diagnostics.display import format_request
from meshq.core.http.messages import FailureKind, Headers, HttpRequest, HttpResponse, RequestFailure, get_header
from meshq.core.http.streams import STREAM_DELAY_SECONDS, BodyStream, StreamOutcome
from meshq.link.connection import LinkExchange
from meshq.link.frames import UNHANDLED_HEADER
from meshq.sdk.bodies import MAX_BODY_BYTES
from meshq.sdk.cause import trim_traceback
from meshq.sdk.errors import build_handler_failure

logger = logging.getLogger(__name__)

LINK_SCOPE_KEY = "meshq.link"
"""The ASGI scope key that marks a request as having arrived over the link, and therefore from the sidecar."""
UPLOAD_SCOPE_KEY = "meshq.upload"
"""The ASGI scope key that marks a request whose body is streamed. The caller sends it once the app starts to read."""
ABANDONED_SCOPE_KEY = "meshq.abandoned"
"""The ASGI scope key that is added when the sidecar stops waiting for the response."""
THREAD_POLL_SECONDS = 0.1
"""How often to check whether a streaming handler whose caller has disconnected has left its thread."""
MAX_COLLECTION_SHARE = 0.01
"""The share of its time that the event loop may spend in `GeneratorCollector`."""
_CLIENT_HOST = "192.0.0.8"
"""The IPv4 dummy address (RFC 7600). The caller's address is unknown, and apps grant privileges to loopback."""
_STOPPED_FAILURE = RequestFailure(FailureKind.CONNECTION_BROKEN, "the handler stopped without a response")
_RESPONSE_NOT_STARTED = 0
_STATUSES_WITHOUT_BODY = (204, 304)
_FRAMING_HEADERS = frozenset({b"content-length", b"transfer-encoding"})


def is_wsgi(app: Callable[..., Any]) -> bool:
    """Return whether `app` takes WSGI's two arguments instead of ASGI's three."""
    parameters = inspect.signature(app, annotation_format=Format.FORWARDREF).parameters.values()
    return len(parameters) == 2 and all(parameter.kind is not parameter.VAR_POSITIONAL for parameter in parameters)


@asynccontextmanager
async def lifespan(app: ASGIApp) -> AsyncIterator[dict[str, Any]]:
    """Run the application's startup and shutdown, if it supports the lifespan protocol, and yield its state.

    Raises:
        Exception: Whatever the application's startup or shutdown raised.
    """
    messages_to_app = asyncio.Queue[Message]()
    messages_from_app = asyncio.Queue[Message]()
    errors: list[Exception] = []
    scope: Scope = {
        "type": "lifespan",
        "asgi": {"version": "3.0", "spec_version": "2.0"},
        "state": {},
        LINK_SCOPE_KEY: True,
    }

    async def run_app() -> None:
        try:
            await app(scope, messages_to_app.get, messages_from_app.put)
        except Exception as error:  # noqa: BLE001 - re-raised below, unless the lifespan protocol is unsupported
            errors.append(error)
        finally:
            messages_from_app.put_nowait({"type": "returned"})  # not an ASGI message: it only wakes `run_phase`

    async def run_phase(phase: str) -> bool:
        """Send the lifespan `startup` or `shutdown` message, and return whether the app completed that phase."""
        messages_to_app.put_nowait({"type": f"lifespan.{phase}"})
        reply = await messages_from_app.get()
        if reply["type"] == f"lifespan.{phase}.failed":
            if errors:
                raise errors[0]
            raise RuntimeError(f"the application's {phase} failed: {reply.get('message', '')}")
        return bool(reply["type"] == f"lifespan.{phase}.complete")

    task = asyncio.get_running_loop().create_task(run_app(), name="lifespan")
    try:
        supports_lifespan = await run_phase("startup")
        if not supports_lifespan and errors:
            logger.info("lifespan startup raised %r; assuming that the application has no lifespan support", errors[0])
        try:
            yield scope["state"]
        finally:
            if supports_lifespan:
                await run_phase("shutdown")
    finally:
        task.cancel()
        await asyncio.wait((task,))


def build_scope(request: HttpRequest, lifespan_state: dict[str, Any]) -> Scope:
    """Return the ASGI scope of an HTTP or WebSocket request.

    Adds `Host` and `Content-Length`, which frameworks need and the link may omit.
    """
    headers: Headers = []
    for name, value in request.headers:
        lowercase_name = name.lower()
        if lowercase_name not in _FRAMING_HEADERS:
            headers.append((lowercase_name, value))
    if get_header(headers, b"host") is None:
        headers.append((b"host", b"localhost"))
    if request.body is not None:
        headers.append((b"content-length", b"%d" % len(request.body)))
    path, _, query = request.target.partition(b"?")
    scope: Scope = {
        "type": "http",
        "asgi": {"version": "3.0", "spec_version": "2.3"},
        "http_version": "1.1",
        "scheme": "http",
        "method": request.method.decode("latin-1"),
        "root_path": "",
        "path": unquote(path.decode("latin-1")),
        "raw_path": path,
        "query_string": query,
        "headers": headers,
        "client": (_CLIENT_HOST, 0),
        "server": ("127.0.0.1", 80),
        "state": lifespan_state.copy(),
        LINK_SCOPE_KEY: True,
    }
    if (stream := request.stream) is None:
        return scope
    if stream.is_tunnel:
        offers = b",".join(value for name, value in headers if name == b"sec-websocket-protocol").decode("latin-1")
        subprotocols = [offer.strip() for offer in offers.split(",") if offer.strip()]
        headers += [(b"connection", b"upgrade"), (b"upgrade", b"websocket")]
        scope.update(
            type="websocket", scheme="ws", subprotocols=subprotocols, extensions={"websocket.http.response": {}}
        )
        return scope
    scope[UPLOAD_SCOPE_KEY] = stream
    if stream.length is None:
        headers.append((b"transfer-encoding", b"chunked"))
    else:
        headers.append((b"content-length", b"%d" % stream.length))
    return scope


class CallerDisconnectedError(ConnectionError):
    """Raised by an ASGI `send` function when nobody reads the response any more (ASGI HTTP specification 2.4)."""


def is_caused_by_disconnect(error: BaseException) -> bool:
    """Return whether `error` only reports that the caller has disconnected."""
    if isinstance(error, BaseExceptionGroup):
        return all(map(is_caused_by_disconnect, error.exceptions))
    if type(error) is RuntimeError and error.__cause__ is not None:  # Starlette's "response already started"
        return is_caused_by_disconnect(error.__cause__)
    # FastAPI raises BrokenResourceError when an event stream is cancelled while an event is waiting to be sent.
    return isinstance(error, CallerDisconnectedError | ClientDisconnect | WebSocketDisconnect | BrokenResourceError)


class GeneratorCollector:
    """Runs the garbage collector after streamed responses were interrupted, so that their generators are closed.

    Starlette and FastAPI do not close a generator that is paused at `yield`. Its `finally` block runs when its last
    reference is dropped, but their task groups leave it in a reference cycle, which an idle process would never
    collect.
    """

    def __init__(self) -> None:
        self._is_scheduled = False
        self._next_collection_at = 0.0

    def schedule(self) -> None:
        """Schedule a collection, late enough that collecting takes at most `MAX_COLLECTION_SHARE` of the time."""
        if not self._is_scheduled:
            self._is_scheduled = True
            loop = asyncio.get_running_loop()
            loop.call_later(max(0.0, self._next_collection_at - loop.time()), self._collect, loop)

    def _collect(self, loop: asyncio.AbstractEventLoop) -> None:
        self._is_scheduled = False
        started_at = loop.time()
        gc.collect()
        collection_seconds = loop.time() - started_at
        self._next_collection_at = started_at + collection_seconds / MAX_COLLECTION_SHARE


def must_propagate(error: BaseException) -> bool:
    """Return whether `error` ends the current task, instead of being a failure of the handler.

    If the task is not being cancelled, a CancelledError came from a task that the handler awaited, and is a failure.
    """
    if isinstance(error, Exception):  # a failed TaskGroup can leave its task marked as cancelling
        return False
    task = asyncio.current_task()
    return (task is not None and task.cancelling() > 0) or isinstance(error, KeyboardInterrupt | GeneratorExit)


def _has_sync_handler(scope: Scope) -> bool:
    endpoint = scope.get("endpoint")
    return endpoint is not None and not inspect.iscoroutinefunction(inspect.unwrap(endpoint))


async def cancel_on_disconnect(app: ASGIApp, scope: Scope, receive: Receive, send: Send) -> None:
    """Call `app` with a request from an ASGI server, and cancel an async handler if the client disconnects."""
    messages = asyncio.Queue[Message](maxsize=1)
    has_responded = False

    async def watch() -> None:
        while (message := await receive())["type"] != "http.disconnect":
            await messages.put(message)
        if not has_responded:  # a server also reports a disconnect once the response is complete
            scope[ABANDONED_SCOPE_KEY] = True
            if not _has_sync_handler(scope):
                cancel_scope.reschedule(0)  # cancels the handler now
        while True:  # every further `receive` returns the disconnect
            await messages.put(message)

    async def send_response(message: Message) -> None:
        nonlocal has_responded
        has_responded = True
        await send(message)

    try:
        async with asyncio.timeout(delay=None) as cancel_scope:  # never expires unless `watch` reschedules it
            watcher = asyncio.get_running_loop().create_task(watch(), name="watch for a disconnect")
            try:
                await app(scope, messages.get, send_response)
            finally:
                watcher.cancel()
    except TimeoutError:
        if not cancel_scope.expired():
            raise


class AsgiRequestCycle:
    """Runs one request from the link as an ASGI call.

    The response is sent in one frame. If the request accepts a stream, a response is streamed instead once it is too
    large for the sidecar to buffer, is an unfinished event stream, or is incomplete after `STREAM_DELAY_SECONDS`.

    Args:
        exchange: The request, with the methods to respond to it.
        scope: The request's ASGI scope.
        cancels_handler: Whether to cancel the handler if the caller disconnects. Otherwise the application only
            receives `http.disconnect`, as under uvicorn.
        falls_back_to_port: Whether the sidecar should repeat the request on the app's HTTP port, because no route
            matches here. The request's stream is then left unread, and the response is not streamed.
    """

    def __init__(
        self, exchange: LinkExchange, scope: Scope, *, cancels_handler: bool, falls_back_to_port: bool
    ) -> None:
        self._exchange = exchange
        self._scope = scope
        self._cancels_handler = cancels_handler
        self._task: asyncio.Task[Any] | None = None
        self._changed = asyncio.Event()
        """Wakes a waiting `receive`, `send` or `run`."""
        self._should_stop = False
        """Whether the application is asked to stop, after a disconnect or a timeout."""
        self._is_disconnected = False
        """Whether nobody reads the response any more. After a mere timeout, a response still counts."""
        self._unread_request_body: bytes | None = exchange.request.body or b""
        """The buffered request body; None once the application has received the whole request."""
        self._request_stream = None if falls_back_to_port else exchange.request.stream
        self._may_stream = exchange.accepts_stream and not falls_back_to_port
        self._status = _RESPONSE_NOT_STARTED
        """The response's status, once the application has sent `http.response.start`."""
        self._response_headers: Headers = [UNHANDLED_HEADER] if falls_back_to_port else []
        self._response_has_body = True
        self._content_length: int | None = None
        """The response's Content-Length, if the application set one."""
        self._response_buffer = bytearray()
        """The parts of the response body that are buffered until the response is complete or becomes a stream."""
        self._is_response_complete = False
        self._is_response_too_large = False
        """Whether the body is discarded, because it can be neither buffered nor streamed."""
        self._stream_timer: asyncio.TimerHandle | None = None
        """Switches from buffering to streaming if the response is not complete in time."""
        self._response_stream: BodyStream | None = None
        self._has_sent_in_this_iteration = False
        """Whether the application has written to the response's stream, and the event loop has not run since."""
        if cancels_handler:
            # Under 2.3, Starlette watches for a disconnect by reading, and so discarding, the request's body.
            scope["asgi"]["spec_version"] = "2.4"
        exchange.on_disconnect(self._on_disconnect)
        exchange.on_interrupt = self._ask_to_stop

    async def run(self, app: ASGIApp, collector: GeneratorCollector) -> None:
        """Call the application. If it fails, log the exception, and respond with 500 or abort the response's stream.

        Only cancellation by the server, KeyboardInterrupt and GeneratorExit propagate.
        """
        if self._should_stop and self._cancels_handler:
            self._fail(_STOPPED_FAILURE)
            return
        self._task = asyncio.current_task()
        try:
            await app(self._scope, self._receive, self._send)
            if not self._is_response_complete:
                if not self._should_stop:
                    raise RuntimeError("the application returned without completing its response")
                self._fail(_STOPPED_FAILURE)
            while self._response_stream is not None and self._response_stream.outcome is None:
                await self._wait_for_change()  # so that a graceful stop waits for the end of the stream
        except BaseException as error:
            if self._should_stop and (isinstance(error, asyncio.CancelledError) or is_caused_by_disconnect(error)):
                self._fail(_STOPPED_FAILURE)
                return
            if must_propagate(error):
                self._fail(RequestFailure(FailureKind.CONNECTION_BROKEN, "the handler was cancelled"))
                raise
            request = self._exchange.request
            operation = format_request(request.method.decode("latin-1"), request.target)
            logger.error("the handler of %s failed", operation, exc_info=trim_traceback(error))
            # Only one of these takes effect: an exchange ignores `respond` and `fail` once it has responded.
            self._exchange.respond(build_handler_failure(error).as_response())
            self._fail(RequestFailure(FailureKind.CONNECTION_BROKEN, "the handler failed after its response had begun"))
        finally:
            self._task = None
            if self._should_stop and self._status != _RESPONSE_NOT_STARTED and not self._is_response_complete:
                collector.schedule()
            if self._stream_timer is not None:
                self._stream_timer.cancel()

    def _fail(self, failure: RequestFailure) -> None:
        """Report a failure to the sidecar: in place of the response if none was sent, or by aborting its stream."""
        self._exchange.fail(failure)
        if self._response_stream is not None:
            self._response_stream.abort(failure.detail)

    def _on_disconnect(self) -> None:
        if not self._is_disconnected:
            self._is_disconnected = True
            self._ask_to_stop()

    def _ask_to_stop(self) -> None:
        self._should_stop = True
        self._scope[ABANDONED_SCOPE_KEY] = True
        self._changed.set()
        self._cancel_handler()

    def _cancel_handler(self) -> None:
        """Cancel the handler, unless synchronous code of the handler is running in a thread.

        That code would continue while the cancellation closed its dependencies, such as a database session. So a
        synchronous handler runs until it returns, and a synchronous generator until it yields.
        """
        task = self._task
        if task is None or task.cancelling() or self._is_response_complete or not self._cancels_handler:
            return
        if self._status == _RESPONSE_NOT_STARTED:
            if not _has_sync_handler(self._scope):
                task.cancel()
        elif task in current_default_thread_limiter().statistics().borrowers:
            # The task has borrowed a worker thread, so its synchronous generator is between two yields.
            task.get_loop().call_later(THREAD_POLL_SECONDS, self._cancel_handler)
        else:
            task.cancel()

    async def _wait_for_change(self) -> None:
        self._changed.clear()
        await self._changed.wait()

    async def _receive(self) -> Message:
        while not (self._is_response_complete or self._should_stop):
            if self._request_stream is not None:
                if (message := self._read_request_stream(self._request_stream)) is not None:
                    return message
            elif self._unread_request_body is not None:
                body = self._unread_request_body
                self._unread_request_body = None
                return {"type": "http.request", "body": body, "more_body": False}
            await self._wait_for_change()
        return {"type": "http.disconnect"}

    def _read_request_stream(self, stream: BodyStream) -> Message | None:
        """Return the next ASGI message of a streamed request body, or None if no data has arrived yet."""
        if not stream.is_started:
            stream.start(self._changed.set)
        data = stream.read()
        if stream.outcome is None:
            return {"type": "http.request", "body": data, "more_body": True} if data else None
        self._request_stream = None
        self._unread_request_body = None
        if stream.outcome is StreamOutcome.COMPLETED:
            return {"type": "http.request", "body": data, "more_body": False}
        self._fail(RequestFailure(FailureKind.CANCELLED, f"the request's body is incomplete: {stream.error}"))
        self._on_disconnect()
        return {"type": "http.disconnect"}

    async def _send(self, message: Message) -> None:
        if self._is_response_complete:
            return
        if message["type"] == "http.response.start" and self._status == _RESPONSE_NOT_STARTED:
            self._start_response(message)
            return
        if message["type"] != "http.response.body" or self._status == _RESPONSE_NOT_STARTED:
            raise RuntimeError(f"unexpected ASGI message {message['type']!r}")
        data = message.get("body", b"") if self._response_has_body else b""
        if message.get("more_body"):
            await self._send_part(data)
        elif self._response_stream is None:
            self._send_whole_response(data)
        else:
            self._response_stream.write(bytes(data))
            self._response_stream.end()
            self._check_length(self._response_stream)
            self._is_response_complete = True
            self._changed.set()

    def _send_whole_response(self, last_part: bytes) -> None:
        self._is_response_complete = True
        if self._stream_timer is not None:
            self._stream_timer.cancel()
        body = bytes(self._response_buffer + last_part if self._response_buffer else last_part)
        if self._is_response_too_large:
            detail = f"the response has {self._content_length} bytes"
            self._exchange.fail(RequestFailure(FailureKind.TOO_LARGE, detail, self._status))
        elif self._response_has_body and len(body) < (self._content_length or 0):
            detail = f"the response ended after {len(body)} of its {self._content_length} bytes"
            self._exchange.fail(RequestFailure(FailureKind.CONNECTION_BROKEN, detail))
        elif self._may_stream and len(body) > self._exchange.max_buffered_body:
            self._respond_with_stream(BodyStream.from_bytes(body))
        elif self._may_stream and 0 < self._exchange.request.reply_credit < len(body):
            self._respond_with_stream(BodyStream.from_bytes(body, is_whole=True))
        else:
            self._exchange.respond(HttpResponse(self._status, self._response_headers, body))
        self._changed.set()

    def _start_response(self, message: Message) -> None:
        self._status = message["status"]
        is_head = self._exchange.request.method == b"HEAD"
        self._response_has_body = not is_head and self._status not in _STATUSES_WITHOUT_BODY
        for name, value in message.get("headers", ()):
            lowercase_name = name.lower()
            if lowercase_name == b"content-length" and value.isdigit():
                self._content_length = int(value)
            if is_head or lowercase_name not in _FRAMING_HEADERS:
                self._response_headers.append((name, value))
        if self._is_disconnected:
            # A synchronous handler could not be cancelled at the disconnect. It has now returned, so try again.
            asyncio.get_running_loop().call_soon(self._cancel_handler)
        elif self._content_length is None and self._response_has_body:
            # A body of known length needs no timer yet, because it usually follows at once, in one part.
            self._schedule_stream()

    async def _send_part(self, data: bytes) -> None:
        """Send or buffer a part of the body that is not the last, and wait until the caller wants more."""
        if (stream := self._response_stream) is not None:
            stream.write(bytes(data))
        elif not self._is_disconnected:
            self._response_buffer += data
            size = max(len(self._response_buffer), self._content_length or 0) if self._response_has_body else 0
            if self._may_stream and size > self._exchange.max_buffered_body:
                self._start_stream()
            elif size > MAX_BODY_BYTES and self._content_length is not None:
                # As for the same body in one part, the handler finishes and its status counts.
                self._is_response_too_large = True
                self._response_buffer.clear()
            elif len(self._response_buffer) > MAX_BODY_BYTES:
                detail = f"the response body exceeds the limit of {MAX_BODY_BYTES} bytes"
                self._exchange.fail(RequestFailure(FailureKind.TOO_LARGE, detail))
                raise OSError(detail)  # stops the application from streaming an endless response
            else:
                self._schedule_stream()
        if stream is None or self._has_sent_in_this_iteration:
            await asyncio.sleep(0)  # a generator that never waits must not block the event loop
        else:
            self._has_sent_in_this_iteration = True
            asyncio.get_running_loop().call_soon(self._on_next_iteration)
        if (stream := self._response_stream) is not None:
            while not (stream.is_writable or stream.is_closed):
                await self._wait_for_change()
            self._check_length(stream)
        if self._is_disconnected and self._cancels_handler:
            raise CallerDisconnectedError("the caller has disconnected")

    def _on_next_iteration(self) -> None:
        self._has_sent_in_this_iteration = False

    def _check_length(self, stream: BodyStream) -> None:
        """Raise if the stream has failed without a disconnect, which means that the body has the wrong length."""
        if stream.error and not self._is_disconnected:
            raise RuntimeError(f"the response does not match its Content-Length: {stream.error}")

    def _schedule_stream(self) -> None:
        if self._may_stream and self._stream_timer is None:
            content_type = get_header(self._response_headers, b"content-type") or b""
            delay = 0 if content_type.lower().startswith(b"text/event-stream") else STREAM_DELAY_SECONDS
            self._stream_timer = asyncio.get_running_loop().call_later(delay, self._start_stream)

    def _start_stream(self) -> None:
        """Stop buffering: send the response headers now, with a stream that starts with the buffered data."""
        if self._response_stream is not None or self._is_disconnected:
            return
        if not self._response_has_body:  # the application is producing a body that nobody will read
            self._exchange.respond(HttpResponse(self._status, self._response_headers))
            self._on_disconnect()  # stops the application as if the caller had left
            return
        stream = BodyStream(self._content_length)
        stream.write(bytes(self._response_buffer))
        self._response_buffer.clear()
        stream.on_writable = self._changed.set
        stream.on_cancel = self._on_disconnect
        self._respond_with_stream(stream)

    def _respond_with_stream(self, stream: BodyStream) -> None:
        self._response_stream = stream
        stream.add_done_callback(lambda _: self._changed.set())
        self._exchange.respond(HttpResponse(self._status, self._response_headers, stream=stream))
