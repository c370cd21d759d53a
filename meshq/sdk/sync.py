"""The mesh without asyncio: the same calls, but blocking. An event loop in another thread runs them."""

from collections.abc import Callable, Coroutine, Iterator
from contextlib import suppress
from functools import wraps
from typing import Any, Concatenate, Generic, ParamSpec, Protocol, Self, TypeVar, overload

from meshq.sdk.errors import MeshError
from meshq.sdk.mesh import Mesh
from meshq.sdk.reply import Body
from meshq.sdk.ticket import Ticket
from meshq.sdk.times import Seconds
from meshq.sdk.transport.loop_thread import LoopThread
from meshq.sdk.views import ServiceView

P = ParamSpec("P")
T = TypeVar("T")
M_co = TypeVar("M_co", covariant=True)


class BlockingWrapper(Protocol[M_co]):
    """A blocking wrapper around an async class."""

    @property
    def mesh(self) -> M_co: ...

    def _run(self, coroutine_factory: Callable[[], Coroutine[Any, Any, T]]) -> T: ...


def make_blocking(
    method: Callable[Concatenate[M_co, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[BlockingWrapper[M_co], P], T]:
    """A blocking version of `method`."""

    @wraps(method)
    def blocking(wrapper: BlockingWrapper[M_co], /, *args: P.args, **kwargs: P.kwargs) -> T:
        return wrapper._run(lambda: method(wrapper.mesh, *args, **kwargs))

    return blocking


class SyncTicket(Generic[Body]):
    """`Ticket` for code that blocks."""

    def __init__(self, ticket: Ticket[Body], run: Callable[[Callable[[], Coroutine[Any, Any, Any]]], Any]) -> None:
        self.id = ticket.id
        self._ticket = ticket
        self._run = run

    def __repr__(self) -> str:
        return repr(self._ticket)

    def done(self) -> bool:
        """As Ticket.done."""
        return bool(self._run(self._ticket.done))

    def result(self, timeout: Seconds | None = None) -> Body:
        """As Ticket.result."""
        body: Body = self._run(lambda: self._ticket.result(timeout))
        return body

    def cancel(self) -> bool:
        """As Ticket.cancel."""
        return bool(self._run(self._ticket.cancel))


def _make_blocking_send(
    method: Callable[Concatenate[Mesh, P], Coroutine[Any, Any, Ticket[Body]]],
) -> Callable[Concatenate[BlockingWrapper[Mesh], P], SyncTicket[Body]]:
    @wraps(method)
    def blocking_send(wrapper: BlockingWrapper[Mesh], /, *args: P.args, **kwargs: P.kwargs) -> SyncTicket[Body]:
        return SyncTicket(wrapper._run(lambda: method(wrapper.mesh, *args, **kwargs)), wrapper._run)

    return blocking_send


class SyncMesh:
    """`Mesh` for blocking code: Flask, Django, Celery, scripts, handlers that are not async. Safe to share between
    threads; a forked process gets its own thread and connections.

    Arguments and methods are those of `Mesh`.

    Example::

        with SyncMesh() as mesh:
            receipt = mesh.call("orders", "POST /create", order, returns=Receipt, timeout=2)
    """

    def __init__(
        self,
        url: str | None = None,
        *,
        token: str | None = None,
        health_timeout: Seconds | None = None,
    ) -> None:
        self.mesh = Mesh(url, token=token, health_timeout=health_timeout)
        self._loop = LoopThread()

    @classmethod
    def from_mesh(cls, mesh: Mesh, loop: LoopThread) -> Self:
        """A SyncMesh that uses the connections of `mesh`, on their event loop. For Context and meshq.testing."""
        sync_mesh = cls.__new__(cls)
        sync_mesh.mesh, sync_mesh._loop = mesh, loop
        return sync_mesh

    def use_loop(self, loop: LoopThread) -> Callable[[], None]:
        """Run on this event loop, until the function that is returned is called. For meshq.testing."""
        previous_loop, self._loop = self._loop, loop

        def restore() -> None:
            self._loop = previous_loop

        return restore

    @property
    def url(self) -> str:
        """The sidecar's URL."""
        return self.mesh.url

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    ready = make_blocking(Mesh.ready)

    def close(self) -> None:
        """Close the connections and end the thread, unless they are the service's. A later call reconnects."""
        if self._loop.is_running:
            self._run(self.mesh.close)
            self._loop.stop()

    call = make_blocking(Mesh.call)
    send = _make_blocking_send(Mesh.send)

    @overload
    def ticket(self, call_id: str, returns: type[T]) -> SyncTicket[T]: ...
    @overload
    def ticket(self, call_id: str, returns: Any = Any) -> SyncTicket[Any]: ...
    def ticket(self, call_id: str, returns: Any = Any) -> SyncTicket[Any]:
        """As Mesh.ticket."""
        return SyncTicket(self.mesh.ticket(call_id, returns), self._run)

    publish = make_blocking(Mesh.publish)
    publish_many = make_blocking(Mesh.publish_many)
    services = make_blocking(Mesh.services)
    service = make_blocking(Mesh.service)

    def watch(self, service: str) -> Iterator[ServiceView]:
        """As Mesh.watch; each step blocks until there is something new."""
        changes = self.mesh.watch(service)

        async def next_change() -> ServiceView:
            return await anext(changes)

        try:
            while True:
                yield self._run(next_change)
        finally:
            with suppress(MeshError):  # the process ends, and nothing is left to close
                self._run(changes.aclose)

    self = make_blocking(Mesh.self)
    describe = make_blocking(Mesh.describe)
    pause = make_blocking(Mesh.pause)
    resume = make_blocking(Mesh.resume)
    drain = make_blocking(Mesh.drain)

    def _run(self, coroutine_factory: Callable[[], Coroutine[Any, Any, T]]) -> T:
        return self._loop.run(coroutine_factory)
