"""The handlers of a service as a WSGI application (PEP 3333): to mount in Flask or Django, or for a WSGI server.

All handlers of a process run on one event loop in a thread of its own, and the server's threads wait there. A process
that the server forks (gunicorn's workers) has its own loop, connections and lifespan. That is why the lifespan begins
with the first request: otherwise all workers would share the connections of the process that only forks them.
"""

import asyncio
import atexit
import logging
from asyncio import AbstractEventLoop
from collections.abc import Callable, Coroutine, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context
from http import HTTPStatus
from typing import Any, TypeVar
from urllib.parse import quote, unquote_to_bytes

from meshq.core.errors import Code
from meshq.core.http import Headers, HttpRequest, HttpResponse
from meshq.sdk.bodies import MAX_BODY
from meshq.sdk.operation import PATH_SAFE
from meshq.sdk.problem import Problem
from meshq.sdk.served import ServedService
from meshq.sdk.serving import THREADS
from meshq.sdk.transport.loop_thread import LoopThread
from meshq.sdk.web.mounting import below, fields, living, too_large

logger = logging.getLogger(__name__)
CHUNK = 64 * 1024

Environ = dict[str, Any]


def root_of(environ: Environ) -> str:
    """Where the application is mounted: `/mesh`, or ""."""
    return str(environ.get("SCRIPT_NAME", "")).rstrip("/")


def request_of(environ: Environ) -> HttpRequest:
    """Raises Problem for a request that is incomplete or too large."""
    body = _body(environ)
    return HttpRequest(environ["REQUEST_METHOD"].encode("latin-1"), _target(environ), _headers(environ), body)


def status_line(status: int) -> str:
    """
    >>> status_line(404), status_line(299)
    ('404 Not Found', '299 Status')
    """
    try:
        return f"{status} {HTTPStatus(status).phrase}"
    except ValueError:
        return f"{status} Status"


def _body(environ: Environ) -> bytes | None:
    said = environ.get("CONTENT_LENGTH") or ""
    if said:
        if not said.isdecimal():
            raise Problem(Code.BAD_REQUEST.value, f"{said[:40]!r} is not a Content-Length")
        length = int(said)
        if length > MAX_BODY:
            raise too_large()
        body = _read(environ["wsgi.input"], length)
        if len(body) < length:
            raise Problem(Code.BAD_REQUEST.value, f"the body ends after {len(body)} of {length} bytes")
        return body
    if "HTTP_TRANSFER_ENCODING" in environ and environ.get("wsgi.input_terminated"):
        body = _read(environ["wsgi.input"], MAX_BODY + 1)
        if len(body) > MAX_BODY:
            raise too_large()
        return body
    return None


def _read(stream: Any, most: int) -> bytes:
    """Read `most` bytes, or fewer if the stream ends first."""
    body = bytearray()
    while len(body) < most and (chunk := stream.read(min(CHUNK, most - len(body)))):
        body += chunk
    return bytes(body)


def _target(environ: Environ) -> bytes:
    """WSGI decodes the path, so that `%2F` is a `/` there; many servers also give the original."""
    root = root_of(environ)
    path: bytes = environ.get("PATH_INFO", "").encode("latin-1")
    said = environ.get("RAW_URI") or environ.get("REQUEST_URI") or ""
    raw = said.partition("?")[0].encode("latin-1", "replace")
    if unquote_to_bytes(raw) == root.encode("latin-1") + path:
        target = below(raw, root)
    else:
        target = quote(path or b"/", PATH_SAFE).encode()
    query: bytes = environ.get("QUERY_STRING", "").encode("latin-1")
    return target + b"?" + query if query else target


def _headers(environ: Environ) -> Headers:
    named = {name[5:]: value for name, value in environ.items() if name.startswith("HTTP_")}
    named |= {name: environ[name] for name in ("CONTENT_TYPE", "CONTENT_LENGTH") if environ.get(name)}
    return [
        (name.replace("_", "-").lower().encode("latin-1"), value.encode("latin-1")) for name, value in named.items()
    ]


LAST = 10.0
"""Seconds that the service's lifespan has to shut down."""

T = TypeVar("T")
StartResponse = Callable[[str, list[tuple[str, str]]], object]


class Wsgi:
    """Made by `Service.wsgi`. The service's lifespan begins with a process's first request, and ends with the process,
    or `close`.

    Example:
        app.wsgi_app = DispatcherMiddleware(app.wsgi_app, {"/mesh": orders.wsgi()})
    """

    def __init__(self, service: ServedService) -> None:
        self._service = service
        self._thread = LoopThread()
        self._subscribed = False
        """`subscribe` was called; forked processes need not call it again."""
        # Only the thread's loop uses this.
        self._life: _Life | None = None

    def __repr__(self) -> str:
        return f"<Wsgi {self._service.name}>"

    def __call__(self, environ: Environ, start_response: StartResponse) -> Iterable[bytes]:
        """An exception from the start of the service's lifespan propagates."""
        try:
            request, root = request_of(environ), root_of(environ)
            response = self._run(lambda: self._respond(request, root))
        except Problem as problem:
            response = problem.as_response()
        head = [(name.decode("latin-1"), value.decode("latin-1")) for name, value in fields(response)]
        start_response(status_line(response.status), head)
        return [response.body]

    def subscribe(self, prefix: str = "") -> None:
        """Make the subscriptions now; otherwise the first request makes them in the background. `prefix` is where this
        application is mounted. Waits for the sidecar, at most MESHQ_HEALTH_TIMEOUT. One call covers all processes that
        are forked later.

        Raises:
            Problem: there is no sidecar, or a subscription is refused.
        """
        self._run(lambda: self._service.subscribe(prefix))
        self._subscribed = True

    def close(self) -> None:
        """End the service's lifespan, close the mesh, end the thread. A later request starts them again."""
        atexit.unregister(self.close)
        if self._thread.running:
            self._thread.run(self._end)
            self._thread.stop()

    def _run(self, make: Callable[[], Coroutine[Any, Any, T]]) -> T:
        if not self._thread.running:
            atexit.register(self.close)
        return self._thread.run(make)

    async def _respond(self, request: HttpRequest, root: str) -> HttpResponse:
        life = await self._begun()
        if not self._subscribed:
            life.subscribe(root)
        return await self._service.respond(request)

    async def _begun(self) -> "_Life":
        loop = asyncio.get_running_loop()
        if self._life is None or self._life.loop is not loop:  # another loop is the parent process's
            loop.set_default_executor(ThreadPoolExecutor(THREADS, "meshq-handler"))
            self._life = _Life(self._service, loop)
        life = self._life
        try:
            await asyncio.shield(life.begun)
        except Exception:
            if self._life is life:  # the next request tries again
                self._life = None
            raise
        return life

    async def _end(self) -> None:
        life, self._life = self._life, None
        if life is not None:
            await life.end()
        await self._service.mesh.close()


class _Life:
    """A service's lifespan on one loop, which one task enters and leaves, and its subscriptions. Neither has the
    context variables of the request that came first."""

    def __init__(self, service: ServedService, loop: AbstractEventLoop) -> None:
        self.loop = loop
        self.begun: asyncio.Future[None] = loop.create_future()
        self._service = service
        self._ending = asyncio.Event()
        self._subscribing: asyncio.Task[None] | None = None
        self._living = loop.create_task(self._live(), context=Context())

    async def _live(self) -> None:
        try:
            async with living(self._service):
                self.begun.set_result(None)
                await self._ending.wait()
        except Exception as error:
            if self.begun.done():
                logger.exception("the end of %s failed", self._service.name)
            else:
                self.begun.set_exception(error)

    def subscribe(self, prefix: str) -> None:
        """Make the subscriptions once, in the background. A failure is logged."""
        if self._subscribing is None:
            self._subscribing = self.loop.create_task(self._service.subscribe(prefix), context=Context())
            self._subscribing.add_done_callback(self._subscribed)

    def _subscribed(self, task: "asyncio.Task[None]") -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            logger.error("%s gets no events: %s", self._service.name, error)
            if isinstance(error, Problem) and error.retryable:
                self._subscribing = None  # the next request tries again

    async def end(self) -> None:
        if self._subscribing is not None:
            self._subscribing.cancel()
        self._ending.set()
        _, late = await asyncio.wait((self._living,), timeout=LAST)
        if late:
            logger.error("the lifespan of %s did not end within %g s", self._service.name, LAST)
            self._living.cancel()
            await asyncio.wait((self._living,), timeout=1.0)
