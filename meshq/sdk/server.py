"""Serves an ASGI application over the link to the sidecar, and shuts down without losing messages.

A link is a TCP connection that the application opens to its sidecar, and that multiplexes requests in both directions.
`LinkServer` takes the place of uvicorn: it opens a link, creates the event subscriptions, runs each request in a task,
and reconnects if the link is lost. There are two entry points:

- `run` owns the event loop and the signal handlers, and serves until SIGTERM or SIGINT.
- `serving` runs inside another web application, whose HTTP port is called the app port. The sidecar tries the link
  first, and repeats the request on the app port if the response has `UNHANDLED_HEADER`.

The server has its own link. Handlers make their calls over the separate connections of a `Mesh`. No messages are
delivered on those connections, so the application may use, fork and close them freely.

At shutdown the server sends a GOODBYE frame, so that the sidecar stops delivering. Messages in transit are requeued and
do not count against the retry limit. Running handlers and their streams finish, and may still make calls. Then the
link closes.
"""

import asyncio
import logging
import os
import signal
import sys
import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from contextvars import copy_context
from functools import partial
from typing import Any, Protocol, runtime_checkable
from weakref import WeakSet

from starlette.types import ASGIApp, Receive, Scope, Send

from meshq.core.http.messages import HttpResponse, not_found_response, problem_response
from meshq.link.connection import LinkExchange
from meshq.link.frames import UNHANDLED_HEADER
from meshq.sdk.asgi import AsgiRequestCycle, GeneratorCollector, build_scope, is_wsgi, lifespan
from meshq.sdk.errors import CallError
from meshq.sdk.mesh import Mesh
from meshq.sdk.middleware import call_in_context, respond_to_waits
from meshq.sdk.route_options import encode_routes
from meshq.sdk.subscriptions import Subscription, subscribe
from meshq.sdk.transport.link import LinkConnection
from meshq.sdk.transport.loop_thread import cancel_and_wait
from meshq.sdk.transport.manager import SidecarAddress, SidecarConnection

logger = logging.getLogger(__name__)

DRAIN_TIMEOUT_SECONDS = 25.0
"""Time that running handlers get to finish at shutdown.

It equals the default of the sidecar's MESHQ_DRAIN_TIMEOUT, and is shorter than a pod's default termination grace
period.
"""
THREAD_TIMEOUT_SECONDS = 3.0
"""How long to wait for the threads of synchronous handlers after the server has stopped, before forcing an exit."""
DECLARATION_WAIT_SECONDS = 1.0
"""How long an app on a port delays its startup to declare its routes. It must be able to start without a sidecar."""
_NO_ROUTES = b"[]"
"""Withdraws the route options of an earlier run of the app, which a link without `routes` leaves in effect."""
_SHUTDOWN_SIGNALS = (signal.SIGTERM, signal.SIGINT)


@runtime_checkable
class MeshApplication(Protocol):
    """The attributes and methods that a `Service` has in addition to the ASGI interface.

    This protocol stands in for `Service`, whose module imports this one.
    """

    name: str
    version: str
    has_version: bool
    mesh: Mesh

    @property
    def subscriptions(self) -> Mapping[str, Subscription]:
        """The application's event subscriptions, by name."""

    def has_route(self, scope: Scope) -> bool:
        """Return whether the application has a route for the request."""

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle an ASGI connection."""


class _ServingMesh(Mesh):
    """A `Mesh` with its own link to the same sidecar as `mesh`, used to receive messages.

    `link_factory` creates that link.
    """

    def __init__(self, mesh: Mesh, link_factory: Callable[[SidecarAddress], LinkConnection]) -> None:
        super().__init__(mesh._sidecar.url, token=mesh._sidecar.token, health_timeout=mesh._sidecar.health_timeout)
        self._link_factory = link_factory

    def _create_connection(self) -> SidecarConnection:
        return self._link_factory(self._sidecar)


class LinkServer:
    """Serves one application over the link, from lifespan startup to lifespan shutdown.

    Args:
        app: A `Service` or any other ASGI application.
        mesh: Provides the sidecar's address, and becomes `Context.mesh`. Default: the `Service`'s mesh, or a new one.
        has_port: Whether another application listens on the app port, to handle requests that match no route of the
            `Service`.
    """

    def __init__(self, app: ASGIApp, mesh: Mesh | None = None, *, has_port: bool = False) -> None:
        self._app = app
        respond_to_waits(app)
        service = app if isinstance(app, MeshApplication) else None
        self._service = service
        """The application if it is a `Service`; None for any other ASGI application."""
        self._mesh = mesh or (service.mesh if service else Mesh())
        self._has_app_port = has_port
        self._routes = b""
        self.name = service.name if service else "the application"
        self.ready = asyncio.Event()
        """Set once the link is open and the subscriptions exist."""
        self.drain_timed_out = False
        """Whether a handler was still running when the drain timed out."""
        self._lifespan_state: dict[str, Any] = {}
        self._handler_tasks: set[asyncio.Task[None]] = set()
        self._link_lost = asyncio.Event()
        self._generator_collector = GeneratorCollector()
        self._base_contextvars = copy_context()
        self._serving_mesh = _ServingMesh(self._mesh, self._create_link)

    def _create_link(self, address: SidecarAddress) -> LinkConnection:
        return LinkConnection(
            address, self._accept_request, self._link_lost.set, has_port=self._has_app_port, routes=self._routes
        )

    async def serve(self) -> None:
        """Serve until cancelled, then wait up to DRAIN_TIMEOUT_SECONDS for running handlers.

        Raises:
            CallError: There is no sidecar within MESHQ_HEALTH_TIMEOUT, or it rejects the link or a subscription.
        """
        # The lifespan may make calls until its very end, so the mesh is closed last.
        async with self._mesh, lifespan(self._app) as self._lifespan_state, self._serving_mesh:
            self._routes = encode_routes(self._app)  # the lifespan may have added routes
            try:
                await self._stay_connected()
            except asyncio.CancelledError:
                await asyncio.shield(self._drain())

    @asynccontextmanager
    async def in_background(self) -> AsyncIterator[None]:
        """Run `serve` in a task for the duration of the block, which is entered when the server is ready.

        Raises:
            CallError: As for `serve`.
        """
        task = asyncio.get_running_loop().create_task(self.serve(), name=f"serve {self.name}")
        task.add_done_callback(self._log_failure)
        ready_task = asyncio.get_running_loop().create_task(self.ready.wait())
        try:
            await asyncio.wait((task, ready_task), return_when=asyncio.FIRST_COMPLETED)
            if task.done():
                await task
            yield
        finally:
            ready_task.cancel()
            task.cancel()
            await asyncio.gather(task, ready_task, return_exceptions=True)
        if not task.cancelled():
            task.result()

    def _log_failure(self, task: asyncio.Task[None]) -> None:
        """Log the server task's exception immediately.

        `in_background` re-raises it only when its `async with` block ends, which may be much later.
        """
        if not task.cancelled() and (error := task.exception()) is not None:
            logger.error("stopped serving %s: %s", self.name, error)

    async def _stay_connected(self) -> None:
        """Connect and subscribe, and repeat that whenever the link is lost. Runs until it is cancelled.

        An error during the first connection ends the server. Afterwards, only a non-retryable error does.
        """
        while True:
            self._link_lost.clear()
            try:
                await self._serving_mesh.ready()
                await subscribe(self._serving_mesh, self._service.subscriptions if self._service else {})
            except CallError as error:
                if not self.ready.is_set() or not error.retryable:
                    raise
                logger.warning("the sidecar is unavailable: %s; reconnecting", error.detail)
                continue
            if not self.ready.is_set():
                logger.info("serving %s through the sidecar at %s", self.name, self._serving_mesh.url)
                self.ready.set()
                if self._service:
                    await self._warn_on_name_or_version_mismatch(self._service)
            await self._link_lost.wait()
            logger.info("lost the link to the sidecar; reconnecting")

    async def _warn_on_name_or_version_mismatch(self, service: MeshApplication) -> None:
        """Log a warning if the sidecar is configured with a different service name or version than the `Service`."""
        status: dict[str, Any] = {}
        with suppress(CallError):
            status = await self._serving_mesh.self()
        for setting, key, declared_value in (
            ("MESHQ_SERVICE", "service", service.name),
            ("MESHQ_SERVICE_VERSION", "version", service.version if service.has_version else None),
        ):
            if declared_value is not None and status.get(key, declared_value) != declared_value:
                logger.warning(
                    "this app is registered as %s %s, but its Service declares %s: check the sidecar's %s",
                    status["service"],
                    status["version"],
                    declared_value,
                    setting,
                )

    def _accept_request(self, exchange: LinkExchange) -> None:
        """Start a task that handles a request from the sidecar."""
        scope = build_scope(exchange.request, self._lifespan_state)
        # A request without a route is meant for the application on the app port. Unless it is a WebSocket, the Service
        # still responds, usually with 404, so that the sidecar has a response if that port has never been open.
        falls_back_to_port = self._has_app_port and self._service is not None and not self._service.has_route(scope)
        stream = exchange.request.stream
        # A tunnel is the two-way byte stream of a WebSocket. Any other request is plain HTTP.
        if stream is None or not stream.is_tunnel:
            cycle = AsgiRequestCycle(
                exchange, scope, cancels_handler=bool(self._service), falls_back_to_port=falls_back_to_port
            )
            self._start_handler(exchange, cycle.run(self.handle, self._generator_collector))
        elif falls_back_to_port:
            self._refuse_websocket(exchange, not_found_response("no WebSocket route matches"))
        else:
            try:
                from meshq.sdk.websocket import WebSocketCycle
            except ModuleNotFoundError:
                detail = (
                    "the app cannot serve WebSockets over its link: "
                    "run `pip install wsproto`, or set MESHQ_APP_PORT and run a server"
                )
                self._refuse_websocket(exchange, problem_response(501, "Not implemented", detail))
            else:
                self._start_handler(exchange, WebSocketCycle(exchange, scope, stream).run(self.handle))

    def _refuse_websocket(self, exchange: LinkExchange, response: HttpResponse) -> None:
        """Respond with an error. If there is an app port, mark the response so that the sidecar tries that port."""
        if self._has_app_port:
            response.headers.append(UNHANDLED_HEADER)
        exchange.respond(response)

    def _start_handler(self, exchange: LinkExchange, handler: Coroutine[Any, Any, None]) -> None:
        # Do not inherit the context variables of the task that opened the link, which may have been a handler.
        task = asyncio.get_running_loop().create_task(handler, context=self._base_contextvars.copy())
        exchange.handler_task = task
        self._handler_tasks.add(task)
        task.add_done_callback(self._handler_tasks.discard)

    async def handle(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Pass one request to the application."""
        if self._service:
            # A Service applies `call_in_context` itself.
            await self._service(scope, receive, send)
        else:
            await call_in_context(self._app, self._mesh, scope, receive, send, is_from_sidecar=True)

    async def _drain(self) -> None:
        """Stop receiving requests, wait for the running handlers, and cancel those that exceed the drain timeout."""
        link = self._serving_mesh.transport.connection
        if isinstance(link, LinkConnection):
            link.stop_accepting()
        if self._handler_tasks:
            logger.info("waiting for %d handlers to finish", len(self._handler_tasks))
            await asyncio.wait(self._handler_tasks, timeout=DRAIN_TIMEOUT_SECONDS)
        self.drain_timed_out = bool(self._handler_tasks)
        await cancel_and_wait(*self._handler_tasks)


apps_served_by_test_mesh: WeakSet[ASGIApp] = WeakSet()
"""The `Service` objects that `meshq.testing.TestMesh` is currently serving. Always empty in production.

A user's test may serve a Service in a TestMesh, and also start the web application whose lifespan is `Service.serving`,
as `with TestClient(app)` does. `serving` checks this set, so that it does not start a second server for that Service.
The set is defined here because the SDK does not import `meshq.testing`.
"""


@asynccontextmanager
async def serving(service: MeshApplication) -> AsyncIterator[None]:
    """Serve `service` over the link for the duration of the block. This is the implementation of `Service.serving`."""
    if service in apps_served_by_test_mesh:
        yield
    else:
        async with LinkServer(service, has_port=True).in_background():
            yield


@asynccontextmanager
async def declaring(service: MeshApplication) -> AsyncIterator[None]:
    """Keep the route options and subscriptions of a `Service` on the app port declared, for the duration of the block.

    They are declared on a link without handlers, because its end reveals that the sidecar has restarted.

    Raises:
        CallError: The service has event handlers, and there is no sidecar within MESHQ_HEALTH_TIMEOUT, or it rejects
            a subscription.
    """
    routes = encode_routes(service)
    if service in apps_served_by_test_mesh:
        yield
        return
    if not routes and not service.subscriptions:
        await _withdraw_routes(service.mesh._sidecar)
        await subscribe(service.mesh, service.subscriptions)  # deletes those of an earlier run
        yield
        return
    must_declare = asyncio.Event()
    mesh = _ServingMesh(service.mesh, partial(LinkConnection, on_close=must_declare.set, routes=routes or _NO_ROUTES))

    async def declare() -> None:
        await mesh.ready()
        await subscribe(mesh, service.subscriptions)

    async def keep_declared() -> None:
        while True:
            await must_declare.wait()
            must_declare.clear()
            try:
                await declare()
            except CallError as error:
                logger.warning("failed to declare the app's route options and subscriptions: %s", error.detail)
                if error.retryable:
                    must_declare.set()

    async with AsyncExitStack() as exit_stack:
        exit_stack.push_async_callback(mesh.close)
        if service.subscriptions:
            await declare()
        else:
            try:
                async with asyncio.timeout(DECLARATION_WAIT_SECONDS):
                    await declare()
            except TimeoutError, CallError:
                must_declare.set()
        task = asyncio.get_running_loop().create_task(keep_declared(), name=f"keep {service.name} declared")
        exit_stack.push_async_callback(cancel_and_wait, task)
        yield


async def _withdraw_routes(address: SidecarAddress) -> None:
    """Remove the route options that an earlier run of the app has left in the sidecar, if one is running."""
    link = LinkConnection(address, routes=_NO_ROUTES)
    with suppress(OSError, CallError):  # OSError includes TimeoutError
        async with asyncio.timeout(DECLARATION_WAIT_SECONDS):
            await link.open()
        await link.close()


def run(app: ASGIApp) -> None:
    """Serve an ASGI application over the link to the sidecar, until SIGTERM or SIGINT.

    The application needs no port and no ASGI server. On the signal it gets no more messages, and running handlers have
    25 seconds to finish.

    Leave the sidecar's MESHQ_APP_PORT unset. Every request has the client address 192.0.0.8, which identifies nobody.
    If a caller disconnects, an application other than a `Service` receives `http.disconnect`, but is not cancelled.

    Args:
        app: A `Service`, or any ASGI 3 application: FastAPI, Starlette, Litestar, Quart or Django's ASGI handler.

    Raises:
        TypeError: `app` is a WSGI application.
        SystemExit: There is no sidecar within MESHQ_HEALTH_TIMEOUT, or it rejects the link or a subscription.
    """
    if is_wsgi(app):
        raise TypeError(f"{app!r} is a WSGI application: run it with its usual server, and set MESHQ_APP_PORT")
    logging.basicConfig(format="%(levelname)s %(name)s: %(message)s", level=logging.INFO)
    server = LinkServer(app)
    # The thread of a synchronous handler cannot be cancelled. Python waits forever for a thread that hangs, both when
    # it closes the loop and when it exits. So once the server has stopped, this timer limits the wait by ending the
    # process.
    watchdog = threading.Timer(THREAD_TIMEOUT_SECONDS, _force_exit)
    watchdog.daemon = True
    try:
        with asyncio.Runner(loop_factory=_new_loop) as runner:
            runner.run(_serve_until_signal(server))
            if threading.current_thread() is threading.main_thread():
                # A server in another thread is only a part of its process, and must not end that process.
                watchdog.start()
    except CallError as error:
        sys.exit(f"cannot serve {server.name}: {error.detail}")
    # If the drain timed out, a handler's thread may still be running, and would block the interpreter's exit after this
    # function has returned. In that case the watchdog is deliberately left running.
    if not server.drain_timed_out:
        watchdog.cancel()


def _force_exit() -> None:
    logger.error("a handler thread did not finish in time; exiting without waiting for it")
    logging.shutdown()
    sys.stdout.flush()
    os._exit(1)


async def _serve_until_signal(server: LinkServer) -> None:
    loop = asyncio.get_running_loop()
    task = loop.create_task(server.serve(), name=f"serve {server.name}")

    def stop() -> None:
        task.cancel()
        for signal_number in _SHUTDOWN_SIGNALS:  # a second signal ends the process immediately
            loop.remove_signal_handler(signal_number)
            signal.signal(signal_number, signal.SIG_DFL)

    if threading.current_thread() is threading.main_thread():  # other threads get no signals, and end with the process
        for signal_number in _SHUTDOWN_SIGNALS:
            loop.add_signal_handler(signal_number, stop)
        _loops_with_signal_handlers.add(loop)
    await asyncio.wait((task,))
    if not task.cancelled():
        task.result()


_loops_with_signal_handlers: WeakSet[asyncio.AbstractEventLoop] = WeakSet()
"""The event loops on which the shutdown signal handlers are installed.

If there is none, `run` does not manage the signals of this process, and the fork hooks below do nothing.
"""


def _block_signals() -> None:
    if _loops_with_signal_handlers:
        signal.pthread_sigmask(signal.SIG_BLOCK, _SHUTDOWN_SIGNALS)


def _unblock_signals() -> None:
    if _loops_with_signal_handlers:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, _SHUTDOWN_SIGNALS)


def _reset_signals_in_child() -> None:
    """Reset signal handling after a fork, so that a signal to the child does not stop the parent's service."""
    if _loops_with_signal_handlers:
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        signal.signal(signal.SIGINT, signal.default_int_handler)
        _unblock_signals()


# Signals are blocked until the child has its own handlers, because it may be terminated right after the fork.
os.register_at_fork(before=_block_signals, after_in_parent=_unblock_signals, after_in_child=_reset_signals_in_child)


def _new_loop() -> asyncio.AbstractEventLoop:
    """Return a uvloop loop if uvloop is installed, otherwise an asyncio loop."""
    try:
        import uvloop
    except ImportError:
        return asyncio.new_event_loop()
    return uvloop.new_event_loop()
