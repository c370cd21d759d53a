"""The server side of ASGI 3 (https://asgi.readthedocs.io/en/latest/specs/) for requests that arrive over the link."""

import asyncio
import inspect
import logging
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any
from urllib.parse import unquote

from starlette.types import ASGIApp, Message, Scope

from meshq.core.http import FailureKind, Headers, HttpRequest, HttpResponse, RequestFailure, get_header
from meshq.link.connection import LinkExchange
from meshq.sdk.bodies import MAX_BODY_BYTES
from meshq.sdk.errors import build_handler_failure

logger = logging.getLogger(__name__)

LINK_SCOPE_KEY = "meshq.link"
"""The ASGI scope key that marks a request as having arrived over the link, and therefore from the sidecar."""
_FRAMING_HEADERS = frozenset({b"content-length", b"transfer-encoding"})


def is_wsgi(app: Callable[..., Any]) -> bool:
    """Return whether `app` takes WSGI's two arguments instead of ASGI's three."""
    parameters = inspect.signature(app).parameters.values()
    return len(parameters) == 2 and all(parameter.kind is not parameter.VAR_POSITIONAL for parameter in parameters)


@asynccontextmanager
async def lifespan(app: ASGIApp) -> AsyncIterator[dict[str, Any]]:
    """Run the application's startup and shutdown, if it supports the lifespan protocol, and yield its state.

    Raises:
        Exception: Whatever the application's startup or shutdown raised.
    """
    messages_to_app, messages_from_app = asyncio.Queue[Message](), asyncio.Queue[Message]()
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
            messages_from_app.put_nowait({"type": "returned"})

    async def run_phase(phase: str) -> bool:
        """Send the lifespan `startup` or `shutdown` message, and return whether the app completed that phase."""
        messages_to_app.put_nowait({"type": f"lifespan.{phase}"})
        reply = await messages_from_app.get()
        if reply["type"] == f"lifespan.{phase}.failed":
            raise errors[0] if errors else RuntimeError(f"the application's {phase} failed: {reply.get('message', '')}")
        return bool(reply["type"] == f"lifespan.{phase}.complete")

    errors: list[Exception] = []
    task = asyncio.get_running_loop().create_task(run_app(), name="lifespan")
    try:
        if not (supports_lifespan := await run_phase("startup")) and errors:
            logger.info("lifespan startup raised %r; assuming that the application has no lifespan support", errors[0])
        try:
            yield scope["state"]
        finally:
            if supports_lifespan:
                await run_phase("shutdown")
    finally:
        task.cancel()
        await asyncio.wait((task,))


def build_http_scope(request: HttpRequest, lifespan_state: dict[str, Any]) -> Scope:
    """Return the ASGI scope of a request.

    Adds `Host` and `Content-Length`, which frameworks need and the link may omit.
    """
    headers = [
        (lowercase_name, value)
        for name, value in request.headers
        if (lowercase_name := name.lower()) not in _FRAMING_HEADERS
    ]
    if get_header(headers, b"host") is None:
        headers.append((b"host", b"localhost"))
    if request.body is not None:
        headers.append((b"content-length", b"%d" % len(request.body)))
    path, _, query = request.target.partition(b"?")
    return {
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
        "client": ("127.0.0.1", 0),
        "server": ("127.0.0.1", 80),
        "state": lifespan_state.copy(),
        LINK_SCOPE_KEY: True,
    }


class AsgiRequestCycle:
    """Runs one request from the link as an ASGI call.

    The response is buffered, because the link carries it in one frame.

    Args:
        exchange: The request, with the methods to respond to it.
        extra_headers: Headers to add to the application's response.
    """

    def __init__(self, exchange: LinkExchange, extra_headers: Headers) -> None:
        self.finished = asyncio.Event()
        """Set when the response has been sent, or the caller has disconnected."""
        self._exchange = exchange
        self._unread_body: bytes | None = exchange.request.body or b""
        self._status = 0
        self._headers = extra_headers
        self._body = bytearray()

    async def run(self, app: ASGIApp, scope: Scope) -> None:
        """Call the application. If it fails, log the exception and respond with 500.

        Only cancellation, KeyboardInterrupt and GeneratorExit propagate.
        """
        try:
            await app(scope, self._receive, self._send)
            if not self.finished.is_set():
                raise RuntimeError("the application returned without completing its response")
        except BaseException as error:
            task = asyncio.current_task()
            # If this task is not being cancelled, a CancelledError came from a task that the handler awaited, and is
            # treated as an ordinary handler failure.
            if (task is not None and task.cancelling()) or isinstance(error, KeyboardInterrupt | GeneratorExit):
                self._exchange.fail(RequestFailure(FailureKind.CONNECTION_BROKEN, "the handler was cancelled"))
                raise
            request = self._exchange.request
            logger.exception("the handler of %s failed", (request.method + b" " + request.target).decode("latin-1"))
            self._exchange.respond(build_handler_failure(error).as_response())

    async def _receive(self) -> Message:
        body, self._unread_body = self._unread_body, None
        if body is not None and not self.finished.is_set():
            return {"type": "http.request", "body": body, "more_body": False}
        await self.finished.wait()
        return {"type": "http.disconnect"}

    async def _send(self, message: Message) -> None:
        if self.finished.is_set():
            return
        is_head = self._exchange.request.method == b"HEAD"
        if message["type"] == "http.response.start" and not self._status:
            self._status = message["status"]
            headers = message.get("headers", ())
            self._headers += [
                (name, value) for name, value in headers if is_head or name.lower() not in _FRAMING_HEADERS
            ]
            return
        if message["type"] != "http.response.body" or not self._status:
            raise RuntimeError(f"unexpected ASGI message {message['type']!r}")
        self._body += b"" if is_head else message.get("body", b"")
        if len(self._body) > MAX_BODY_BYTES:
            detail = f"the response body exceeds the limit of {MAX_BODY_BYTES} bytes"
            self._exchange.fail(RequestFailure(FailureKind.TOO_LARGE, detail, self._status))
            raise OSError(detail)  # stops the application from streaming an endless response
        if not message.get("more_body"):
            self._exchange.respond(HttpResponse(self._status, self._headers, bytes(self._body)))
            self.finished.set()
