"""Requests to the sidecar over its link (link/frames.py): one connection for all of them, side by side."""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import cast

from meshq.core.errors import Code
from meshq.core.http import Failed, Failure, HttpRequest, HttpResponse
from meshq.link.connection import Link, LinkExchange
from meshq.link.frames import PATH, PROTOCOL
from meshq.sdk.errors import MeshError, mesh_error
from meshq.sdk.transport.manager import NotSent, SidecarAddress, without_context

OPEN_WITHIN = 5.0
"""Seconds for the connection and the 101."""
LAST_ANSWERS = 1.0
"""Seconds that a closing link waits for outstanding answers."""
MAX_HEAD = 16 * 1024


class LinkWay(asyncio.Protocol):
    """A ways.SidecarConnection. As a protocol it asks for the upgrade, and then hands the connection to a Link.

    `handle` gets the sidecar's requests; without it they are refused. `on_end` is called when the link is gone. `port`:
    requests that no handler takes go to the app's port."""

    def __init__(
        self,
        reach: SidecarAddress,
        handle: Callable[[LinkExchange], None] | None = None,
        on_end: Callable[[], None] = lambda: None,
        *,
        port: bool = False,
    ) -> None:
        self._reach = reach
        self._handle = handle
        self._on_end = on_end
        self._port = port
        self._transport = cast(asyncio.Transport, None)
        self._head = b""
        self._opened: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._link: Link | None = None

    async def open(self) -> None:
        """Returns once the sidecar said HELLO. Raises OSError, MeshError."""
        loop = asyncio.get_running_loop()
        try:
            async with asyncio.timeout(OPEN_WITHIN):
                await without_context(loop.create_connection(lambda: self, self._reach.host, self._reach.port))
                try:
                    await self._opened
                except BaseException:
                    self._transport.abort()
                    raise
        except TimeoutError:
            raise OSError(f"no answer within {OPEN_WITHIN:g} s") from None
        finally:
            self._opened.cancel()  # if this was cancelled while connecting, nobody would retrieve a later failure

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport = self._transport = cast(asyncio.Transport, transport)  # uvloop's is no subclass
        token = f"Meshq-Token: {self._reach.token}\r\n" if self._reach.token else ""
        transport.write(
            f"GET {PATH.decode()} HTTP/1.1\r\nHost: localhost\r\nConnection: Upgrade\r\n"
            f"Upgrade: {PROTOCOL}\r\n{token}\r\n".encode()
        )

    def data_received(self, data: bytes) -> None:
        self._head += data
        head, end, rest = self._head.partition(b"\r\n\r\n")
        if not end:
            if len(self._head) > MAX_HEAD:
                self._fail(_refusal(self._reach.url, ""))
            return
        status = head[:13].partition(b" ")[2][:3]
        if status != b"101":
            self._fail(_refusal(self._reach.url, status.decode("latin-1")))
            return
        if self._opened.done():  # `open` has given up
            return
        link = Link(
            self._handle or _takes_nothing,
            serves=self._handle is not None,
            port=self._port,
            on_hello=self._greeted,
            on_end=self._ended,
        )
        self._transport.set_protocol(link)
        link.connection_made(self._transport)
        if rest:
            link.data_received(rest)

    def connection_lost(self, exc: Exception | None) -> None:
        self._fail(OSError(f"the connection was closed: {exc or 'without a word'}"))

    def _greeted(self, link: Link) -> None:
        if not self._opened.done():  # otherwise `open` has given up, and aborts the connection
            self._link = link
            self._opened.set_result(None)

    def _ended(self, link: Link) -> None:
        if link is self._link:
            self._on_end()
        else:
            self._fail(OSError("the connection was closed before the sidecar said HELLO"))

    def _fail(self, why: Exception) -> None:
        if not self._opened.done():
            self._opened.set_exception(why)

    @property
    def usable(self) -> bool:
        """Stays True after `leave`, because handlers that are finishing may still make calls."""
        return self._link is not None and not self._link.left

    async def ask(self, request: HttpRequest, timeout: float) -> HttpResponse:
        assert self._link is not None
        answer: asyncio.Future[HttpResponse | Failed] = asyncio.get_running_loop().create_future()
        cancel = self._link.request(request, timeout, partial(_resolve, answer))
        try:
            outcome = await answer
        except asyncio.CancelledError:
            cancel()
            raise
        if isinstance(outcome, HttpResponse):
            return outcome
        raise _as_exception(outcome)

    @property
    def descriptors(self) -> list[int]:
        return [] if self._link is None else self._link.descriptors

    def leave(self) -> None:
        """Take no more requests from the sidecar. The link closes when the open ones are done."""
        if self._link is not None:
            self._link.leave()

    async def close(self) -> None:
        if self._link is None:
            return
        self._link.leave()
        try:
            async with asyncio.timeout(LAST_ANSWERS):
                await self._link.closed.wait()
        except TimeoutError:
            self._link.abort()
            await self._link.closed.wait()


def _refusal(url: str, status: str) -> Exception:
    """Return OSError, which is retried, if the sidecar is starting or overloaded; otherwise a permanent MeshError."""
    if status.startswith("5") or status == "429":
        return OSError(f"it responded with {status}")
    if status in ("401", "403"):
        return mesh_error(Code.DENIED, f"the sidecar at {url} denied access: set MESHQ_TOKEN to its MESHQ_API_TOKEN")
    detail = f"the server at {url} is not a sidecar (status {status!r}): set MESHQ_URL to the sidecar's MESHQ_PORT"
    return mesh_error(Code.UNAVAILABLE, detail, retryable=False)


def _resolve(answer: "asyncio.Future[HttpResponse | Failed]", outcome: HttpResponse | Failed) -> None:
    if not answer.done():
        answer.set_result(outcome)


def _as_exception(failed: Failed) -> NotSent | MeshError:
    match failed.failure:
        case Failure.REFUSED:
            return NotSent(failed.detail)
        case Failure.TIMEOUT:
            return mesh_error(Code.DEADLINE, f"the sidecar gave {failed.detail}")
    return mesh_error(Code.BAD_GATEWAY, f"{failed.detail}: the outcome of the request is unknown")


def _takes_nothing(exchange: LinkExchange) -> None:
    exchange.fail(Failed(Failure.REFUSED, "this app has no handlers"))
