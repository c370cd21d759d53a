"""Keeps a link to the sidecar open.

A `Transport` belongs to one event loop. It opens when it is first used, waits for a sidecar that has not started yet,
and opens again after the sidecar was restarted. MESHQ_URL, MESHQ_TOKEN and MESHQ_HEALTH_TIMEOUT say where the sidecar
is.
"""

import asyncio
import logging
import math
import os
import random
import types
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator, Mapping
from contextlib import suppress
from contextvars import Context
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol, TypeVar
from urllib.parse import urlsplit

from meshq.core.errors import Code
from meshq.core.http import HttpRequest, HttpResponse
from meshq.core.names import show_server
from meshq.core.units import parse_duration_ms
from meshq.sdk.errors import closed, mesh_error, no_sidecar
from meshq.sdk.times import Seconds, seconds

T = TypeVar("T")

logger = logging.getLogger(__name__)
USUAL_URL = "http://127.0.0.1:3600"
USUAL_HEALTH_TIMEOUT = "60s"


@dataclass(frozen=True, slots=True)
class SidecarAddress:
    """One sidecar, from its app's side."""

    host: str = "127.0.0.1"
    port: int = 3600
    token: str = ""
    """Sent as Meshq-Token with every request."""
    health_timeout: float = 60.0
    """Seconds to wait for a sidecar that does not answer yet. A pod's containers start in any order."""

    @property
    def url(self) -> str:
        return f"http://{show_server(self.host, self.port)}"


def read_reach(
    environment: Mapping[str, str],
    url: str | None = None,
    token: str | None = None,
    health_timeout: Seconds | None = None,
) -> SidecarAddress:
    """Arguments take precedence over the environment. Raises ValueError, which names the bad setting."""
    where = urlsplit(url or environment.get("MESHQ_URL") or USUAL_URL)
    try:
        port = where.port or 80
    except ValueError as error:
        raise ValueError(f"MESHQ_URL: {error}") from None
    if where.scheme != "http" or not where.hostname or where.path not in ("", "/"):
        raise ValueError(
            f"MESHQ_URL: {where.geturl()!r} is not like {USUAL_URL}: the sidecar is on this machine and speaks HTTP"
        )
    try:
        if health_timeout is None:
            patience = parse_duration_ms(environment.get("MESHQ_HEALTH_TIMEOUT") or USUAL_HEALTH_TIMEOUT) / 1000
        else:
            patience = seconds(health_timeout)
        if not patience:
            raise ValueError("0 is not a number of seconds above 0")
    except ValueError as error:
        raise ValueError(f"MESHQ_HEALTH_TIMEOUT: {error}") from None
    return SidecarAddress(
        where.hostname, port, environment.get("MESHQ_TOKEN", "") if token is None else token, patience
    )


FIRST_PAUSE, LONGEST_PAUSE = 0.05, 2.0
"""Seconds between attempts to reach the sidecar; each pause is twice the previous one, +-50 %."""

MAX_POLLING = 100
"""Long-running durable calls whose results are polled concurrently, each once per second."""

SILENT = 3.0
"""Seconds before the wait for the sidecar is logged. Otherwise an app started by hand would be silent for a minute."""


class NotSent(Exception):
    """The request was not sent: the connection had no room, or was gone. In the second case `usable` is False, and the
    request can safely be repeated on a new connection."""


class SidecarConnection(Protocol):
    """A connection to the sidecar: the link, or in a TestMesh a relay to another event loop."""

    async def open(self) -> None:
        """Raises OSError if another attempt may succeed, or MeshError if the sidecar rejects the link."""

    @property
    def usable(self) -> bool: ...
    async def ask(self, request: HttpRequest, timeout: float) -> HttpResponse:
        """Raises NotSent, MeshError."""

    @property
    def descriptors(self) -> list[int]:
        """The file descriptors of its sockets."""

    async def close(self) -> None:
        """Open requests get a moment for their answers."""


@types.coroutine
def without_context(opening: Coroutine[Any, Any, T]) -> Generator[Any, Any, T]:
    """Await `opening` without the caller's context variables. asyncio keeps the opener's variables until the connection
    is closed, and with them all that they hold: a Flask request, for instance, and the SyncMesh in its `g`.

    A task would not do: if the caller were cancelled just after the task had opened the connection, the connection
    would leak."""
    context = Context()
    resume: Callable[[], Any] = partial(opening.send, None)
    while True:
        try:
            waits_for = context.run(resume)
        except StopIteration as ended:
            opened: T = ended.value
            return opened
        try:
            yield waits_for
        except BaseException as error:  # noqa: BLE001 - thrown in by the task, and passed on to `opening`
            resume = partial(opening.throw, error)
        else:
            resume = partial(opening.send, None)


class Transport:
    """`new_way` creates a connection that is not open yet."""

    def __init__(self, reach: SidecarAddress, new_way: Callable[[], SidecarConnection]) -> None:
        self.users = 0
        """The number of open `async with` blocks."""
        self.poll_slots = asyncio.Semaphore(MAX_POLLING)
        """Keeps the sidecar's load constant, however many tickets wait."""
        self._reach = reach
        self._new_way = new_way
        self._way: SidecarConnection | None = None
        self._past: SidecarConnection | None = None
        """The previous connection, to a sidecar that was leaving and may still answer open requests."""
        self._opening = asyncio.Lock()
        self._closing = asyncio.Event()
        self._end: AsyncGenerator[None, None] | None = None
        self._silent = True
        """True until a sidecar was reached or the wait for one was logged."""
        self._fault = "still connecting"
        """Why the last attempt to connect failed."""

    @property
    def way(self) -> SidecarConnection | None:
        """The open connection; None before the first use and while the sidecar is away."""
        return self._way if self._way is not None and self._way.usable else None

    def let_go(self) -> None:
        """In a forked process: replace the sockets by /dev/null, so that the sidecar notices when the parent closes
        them."""
        for way in (self._past, self._way):
            for descriptor in () if way is None else way.descriptors:
                null = os.open(os.devnull, os.O_RDWR)
                os.dup2(null, descriptor)
                os.close(null)

    async def ask(self, request: HttpRequest, timeout: float) -> HttpResponse:
        """`timeout` is in seconds, and includes the wait for a sidecar. Raises MeshError: `unavailable` if no sidecar
        appears within `timeout` or MESHQ_HEALTH_TIMEOUT, `deadline` if no answer came in time, `bad-gateway` if the
        connection broke before the answer, `overloaded` if too much is waiting for the sidecar."""
        loop = asyncio.get_running_loop()
        until = loop.time() + timeout
        while True:
            way = self.way or await self.open(until - loop.time())
            try:
                return await way.ask(request, max(0.0, until - loop.time()))
            except NotSent as error:
                if way.usable:
                    raise mesh_error(Code.OVERLOADED, str(error)) from error

    async def open(self, within: float = math.inf) -> SidecarConnection:
        """Connect to the sidecar, trying for at most `within` seconds or MESHQ_HEALTH_TIMEOUT. Raises MeshError."""
        patience = min(within, self._reach.health_timeout)
        try:
            async with asyncio.timeout(patience), self._opening:
                if self.way is None:
                    await self._reopen()
                if self._end is None:
                    self._end = self._with_the_loop()
                    await anext(self._end)
                assert self._way is not None
                return self._way
        except TimeoutError:
            raise no_sidecar(self._reach.url, patience, self._fault) from None

    async def _reopen(self) -> None:
        if self._way is not None:
            if self._past is not None:
                await self._past.close()
            self._past, self._way = self._way, None
        loop = asyncio.get_running_loop()
        since, pause = loop.time(), FIRST_PAUSE
        while not self._closing.is_set():
            try:
                way = self._new_way()
                await way.open()
                self._way, self._silent = way, False
                return
            except OSError as error:
                self._fault = str(error)
            if self._silent and loop.time() - since >= SILENT:
                self._silent = False
                logger.warning(
                    "waiting for a sidecar at %s (%s): `meshq dev` starts one beside the app",
                    self._reach.url,
                    self._fault,
                )
            with suppress(TimeoutError):
                await asyncio.wait_for(self._closing.wait(), pause * random.uniform(0.5, 1.5))
            pause = min(2 * pause, LONGEST_PAUSE)
        raise closed()

    async def close(self) -> None:
        """Calls that are still waiting for a sidecar get MeshError `unavailable`."""
        self._closing.set()
        async with self._opening:
            ways = (self._past, self._way)
            self._past = self._way = None
        for way in ways:
            if way is not None:
                await way.close()
        end, self._end = self._end, None
        if end is not None:
            await end.aclose()

    async def _with_the_loop(self) -> AsyncGenerator[None, None]:
        """Closes the connection when the event loop ends, because asyncio.run then closes all open generators. So the
        app need not close its Mesh, and can use it again in the next asyncio.run."""
        try:
            yield
        finally:
            self._end = None
            await self.close()
