"""Serves a sidecar, over its link or else over HTTP at $PORT, and shuts down without losing messages.

The service has a link of its own. The handlers' calls use the connections of `Service.mesh`. No messages arrive on
those, so the app may use, fork and close them freely.

At shutdown the service says goodbye, so the sidecar sends nothing more; messages on their way go back without using up
an attempt. Running handlers finish, and may still make calls. Then the connection closes. If the link breaks, its
handlers are cancelled, because their messages will be delivered again.
"""

import asyncio
import logging
import os
import signal
import sys
import threading
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from contextvars import copy_context
from functools import partial
from typing import Any
from weakref import WeakSet

from meshq.core.errors import Code
from meshq.core.http import Failed, Failure
from meshq.link.connection import LinkExchange
from meshq.sdk.bodies import MAX_BODY
from meshq.sdk.mesh import Mesh
from meshq.sdk.problem import CallError, mesh_error
from meshq.sdk.served import ServedService, subscribe
from meshq.sdk.transport.link import LinkWay
from meshq.sdk.transport.loop_thread import end_tasks
from meshq.sdk.transport.ways import SidecarAddress, SidecarConnection

logger = logging.getLogger(__name__)

THREADS = 256
"""The most handlers that run in threads at once; MESHQ_APP_CONCURRENCY sets the real limit. With asyncio's default, a
few more than the CPUs, messages would wait here although another instance could handle them."""
_SIGNALS = (signal.SIGTERM, signal.SIGINT)
THREAD_ENDS = 3.0
"""Seconds to wait for a handler's thread after everything else has ended."""
DRAIN = 25.0
"""Seconds for running handlers when the service ends: MESHQ_DRAIN_TIMEOUT's default, below a pod's grace period."""


class _Served(Mesh):
    """A second connection to the sidecar of `mesh`. `new_link` makes the link over which the service gets its
    messages."""

    def __init__(self, mesh: Mesh, new_link: Callable[[SidecarAddress], LinkWay]) -> None:
        reach = mesh.reach
        super().__init__(reach.url, token=reach.token, link=mesh.wants_link, health_timeout=reach.health_timeout)
        self._new_link = new_link

    def _new_way(self, link: bool) -> SidecarConnection:
        return self._new_link(self.reach) if link else super()._new_way(link)


class Serving:
    """One service, from its first message to its last. `inside`: it runs in another app, whose port gets unhandled
    requests."""

    def __init__(self, service: ServedService, *, inside: bool = False) -> None:
        self._service = service
        self._running: set[asyncio.Task[None]] = set()
        self._lost = asyncio.Event()
        self.ready = asyncio.Event()
        """Set once the sidecar gives messages and the subscriptions are made."""
        self._server: Any = None
        self._context = copy_context()
        self._sidecar = _Served(service.mesh, partial(LinkWay, handle=self._take, on_end=self._lost.set, port=inside))

    async def run(self) -> None:
        """Serve until cancelled, then end as `Service.serve` describes. Raises CallError."""
        service = self._service
        async with service.mesh, service.living(), self._sidecar:  # the lifespan may still call, to the very end
            try:
                await self._keep()
            except asyncio.CancelledError:
                await asyncio.shield(self._finish())

    async def _keep(self) -> None:
        sidecar, service = self._sidecar, self._service
        known = False
        while True:
            self._lost.clear()
            try:
                await sidecar.ready()
                await subscribe(sidecar, "", service.subscriptions())
            except CallError as error:
                if not known or not error.retryable:
                    raise
                logger.warning("the sidecar is away: %s", error.detail)
                continue
            if not known:
                logger.info("%s %s is served by %s", service.name, service.version, sidecar.url)
            known = True
            if not isinstance(sidecar.transport.way, LinkWay):
                await self._listen()
            if not self.ready.is_set():
                self.ready.set()
                await self._compare()
            await self._lost.wait()
            logger.info("the link to the sidecar was lost and is being opened again")

    async def _compare(self) -> None:
        """Warn if the sidecar has another name or version than the service."""
        service, said = self._service, dict[str, Any]()
        with suppress(CallError):
            said = await self._sidecar.self()
        for setting, member, own in (
            ("MESHQ_SERVICE", "service", service.name),
            ("MESHQ_SERVICE_VERSION", "version", service.version if service.has_version else None),
        ):
            if own is not None and said.get(member, own) != own:
                logger.warning(
                    "callers reach this app as %s %s, as its sidecar's %s says, and not as %s",
                    *(said["service"], said["version"], setting, own),
                )

    async def _listen(self) -> None:
        if self._server is not None:
            return
        from meshq.sdk.transport.http_server import HttpServing

        port = os.environ.get("PORT") or os.environ.get("MESHQ_APP_PORT") or ""
        if not port.isdigit():
            detail = "the sidecar offers no link, and neither PORT nor MESHQ_APP_PORT names a port to listen on"
            raise mesh_error(Code.UNAVAILABLE, detail, retryable=False)
        self._server = HttpServing(self._service.respond)
        await self._server.listen("127.0.0.1", int(port))

    def _take(self, exchange: LinkExchange) -> None:
        # Not in the context of the task that opened the link, which may have been a handler.
        task = asyncio.get_running_loop().create_task(self._handle(exchange), context=self._context.copy())
        self._running.add(task)
        task.add_done_callback(self._running.discard)
        exchange.on_hangup(task.cancel)

    async def _handle(self, exchange: LinkExchange) -> None:
        try:
            response = await self._service.respond(exchange.request, linked=True)
        except BaseException:
            exchange.fail(Failed(Failure.BROKEN, "the handler was cancelled"))
            raise
        if len(response.body) > MAX_BODY:
            exchange.fail(Failed(Failure.TOO_LARGE, f"the answer is over {MAX_BODY} bytes", response.status))
        else:
            exchange.respond(response)

    async def _finish(self) -> None:
        if isinstance(way := self._sidecar.transport.way, LinkWay):
            way.leave()
        if self._server is not None:
            await self._server.close(DRAIN)
        if self._running:
            logger.info("waiting for %d handlers to finish", len(self._running))
            await asyncio.wait(self._running, timeout=DRAIN)
        await end_tasks(*self._running)


@asynccontextmanager
async def serving(service: ServedService) -> AsyncIterator[None]:
    served = Serving(service, inside=True)
    task = asyncio.get_running_loop().create_task(served.run(), name=f"serve {service.name}")
    task.add_done_callback(partial(_say_failure, service.name))
    ready = asyncio.get_running_loop().create_task(served.ready.wait())
    try:
        await asyncio.wait((task, ready), return_when=asyncio.FIRST_COMPLETED)
        if task.done():
            await task
        yield
    finally:
        ready.cancel()
        task.cancel()
        await asyncio.gather(task, ready, return_exceptions=True)
    if not task.cancelled():
        task.result()  # it failed meanwhile


def _say_failure(name: str, task: "asyncio.Task[None]") -> None:
    """Log the failure at once, because the body of `serving` may run for a long time."""
    if not task.cancelled() and (error := task.exception()) is not None:
        logger.error("%s is not served any more: %s", name, error)


def run(service: ServedService) -> None:
    logging.basicConfig(format="%(levelname)s %(name)s: %(message)s", level=logging.INFO)
    with asyncio.Runner(loop_factory=_new_loop) as runner:
        try:
            runner.run(_until_told(service))
        except CallError as error:
            sys.exit(f"{service.name} is not served: {error.detail}")


async def _until_told(service: ServedService) -> None:
    loop = asyncio.get_running_loop()
    task = loop.create_task(service.serve(), name=f"serve {service.name}")

    def stop() -> None:
        task.cancel()
        for number in _SIGNALS:  # a second one ends the process at once
            loop.remove_signal_handler(number)
            signal.signal(number, signal.SIG_DFL)

    if threading.current_thread() is threading.main_thread():  # no other thread gets signals; it ends with the process
        for number in _SIGNALS:
            loop.add_signal_handler(number, stop)
        _caught.add(loop)
    await asyncio.wait((task,))
    if not task.cancelled():
        task.result()


_caught: WeakSet[asyncio.AbstractEventLoop] = WeakSet()
"""Loops that handle signals."""


def _hold_signals() -> None:
    if _caught:
        signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)


def _let_signals() -> None:
    if _caught:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, _SIGNALS)


def _release_signals() -> None:
    """In a forked process: otherwise a signal to the child would wake the parent's event loop and end the service."""
    if _caught:
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        signal.signal(signal.SIGINT, signal.default_int_handler)
        _let_signals()


# Signals are blocked until the child has its own handlers, because it may be terminated right after the fork.
os.register_at_fork(before=_hold_signals, after_in_parent=_let_signals, after_in_child=_release_signals)


def _new_loop() -> asyncio.AbstractEventLoop:
    """A uvloop loop if uvloop is installed, else an asyncio loop, with threads for handlers that are not async."""
    try:
        import uvloop
    except ImportError:
        loop = asyncio.new_event_loop()
    else:
        loop = uvloop.new_event_loop()
    loop.set_default_executor(_HandlerThreads())
    return loop


class _HandlerThreads(ThreadPoolExecutor):
    """Threads for handlers that are not async. Python would wait for ever for one that hangs, so the program ends
    without it."""

    def __init__(self) -> None:
        super().__init__(THREADS, "meshq-handler")
        self._ends_program = threading.current_thread() is threading.main_thread()

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        super().shutdown(wait and not self._ends_program, cancel_futures=cancel_futures)
        for thread in tuple(self._threads) if wait and self._ends_program else ():
            thread.join(THREAD_ENDS)
            if thread.is_alive():
                logger.error("a handler has not finished in time: the program ends without it")
                logging.shutdown()
                sys.stdout.flush()
                os._exit(1)
