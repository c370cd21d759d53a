"""The client side of the link: one connection that multiplexes all requests to the sidecar.

The frame format is defined in `meshq.link.frames`.

A link is opened like a WebSocket: the SDK sends an HTTP upgrade request, the sidecar responds with 101, and the
sidecar's HELLO frame completes the handshake. A GOODBYE frame starts a graceful close.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import suppress
from functools import partial
from typing import cast

from meshq.core.errors import Code
from meshq.core.http.messages import FailureKind, HttpRequest, HttpResponse, RequestFailure
from meshq.link.connection import Link, LinkExchange
from meshq.link.frames import LINK_PATH, PROTOCOL
from meshq.sdk.errors import MeshError, mesh_error
from meshq.sdk.transport.manager import RequestNotSentError, SidecarAddress, without_context
from meshq.sdk.transport.upload import Upload

CONNECT_TIMEOUT_SECONDS = 5.0
"""Time allowed for the TCP connection, the 101 Switching Protocols response and the HELLO frame."""
CLOSE_TIMEOUT_SECONDS = 1.0
"""How long a closing link waits for outstanding responses."""
MAX_UPGRADE_RESPONSE_BYTES = 16 * 1024
_CLIENT_ONLY_DETAIL = (
    "the sidecar is client-only, and delivers no messages: "
    "unset its MESHQ_APP_PORT=0 (`port: 0` in mesh.yaml, or the annotation meshq.io/app-port)"
)


class LinkConnection(asyncio.Protocol):
    """A `SidecarConnection` over the link.

    As an asyncio protocol, it performs the HTTP upgrade and then passes the socket to a `Link`.

    Args:
        address: The sidecar's address.
        handle: Called with each request from the sidecar. If None, such requests are rejected.
        on_close: Called when an established link closes.
        has_port: Whether the sidecar should send requests that match no handler to the app's HTTP port.
        routes: The app's routes with their options, from `encode_routes`.
    """

    def __init__(
        self,
        address: SidecarAddress,
        handle: Callable[[LinkExchange], None] | None = None,
        on_close: Callable[[], None] = lambda: None,
        *,
        has_port: bool = False,
        routes: bytes = b"",
    ) -> None:
        self._address = address
        self._request_handler = handle
        self._on_closed = on_close
        self._has_app_port = has_port
        self._routes = routes
        self._transport = cast(asyncio.Transport, None)
        self._upgrade_response_buffer = b""
        self._handshake_future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._link: Link | None = None
        """None until the handshake has completed."""
        self._shutdown_hook: AsyncGenerator[None] | None = None
        """A suspended `_close_on_loop_shutdown` generator, while the link is open.

        asyncio has no shutdown callback, but it closes all suspended async generators before it closes a loop.
        """

    async def open(self) -> None:
        """Connect, and wait for the sidecar's HELLO frame.

        Raises:
            OSError: The connection failed, and another attempt may succeed.
            MeshError: The server denied access, or is not a sidecar.
        """
        loop = asyncio.get_running_loop()
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_SECONDS):
                await without_context(loop.create_connection(lambda: self, self._address.host, self._address.port))
                try:
                    await self._handshake_future
                except BaseException:
                    self._transport.abort()
                    raise
        except TimeoutError:
            raise OSError(f"no response from the sidecar within {CONNECT_TIMEOUT_SECONDS:g} s") from None
        finally:
            # This avoids an unretrieved exception if this task was cancelled while connecting.
            self._handshake_future.cancel()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop's transport is not a subclass
        token_header = f"Meshq-Token: {self._address.token}\r\n" if self._address.token else ""
        self._transport.write(
            f"GET {LINK_PATH.decode()} HTTP/1.1\r\nHost: localhost\r\nConnection: Upgrade\r\n"
            f"Upgrade: {PROTOCOL}\r\n{token_header}\r\n".encode()
        )

    def data_received(self, data: bytes) -> None:
        self._upgrade_response_buffer += data
        head, separator, rest = self._upgrade_response_buffer.partition(b"\r\n\r\n")
        if not separator:
            if len(self._upgrade_response_buffer) > MAX_UPGRADE_RESPONSE_BYTES:
                self._fail_handshake(_build_upgrade_error(self._address.url, status=""))
            return
        _, _, status = head[: len(b"HTTP/1.1 101")].partition(b" ")
        if status != b"101":
            self._fail_handshake(_build_upgrade_error(self._address.url, status.decode("latin-1")))
            return
        if self._handshake_future.done():  # `open` has timed out or was cancelled
            return
        link = Link(
            self._request_handler or _reject_request,
            serves=self._request_handler is not None,
            has_port=self._has_app_port,
            routes=self._routes,
            on_hello=self._on_hello,
            on_disconnect=self._on_link_closed,
        )
        self._transport.set_protocol(link)
        link.connection_made(self._transport)
        if rest:
            link.data_received(rest)

    def connection_lost(self, exc: Exception | None) -> None:
        self._fail_handshake(OSError(f"the connection was closed: {exc or 'no response was received'}"))

    def _on_hello(self, link: Link) -> None:
        if self._handshake_future.done():  # `open` has timed out or was cancelled, and aborts the connection
            return
        if self._request_handler is not None and link.remote_hello is not None and link.remote_hello.client_only:
            self._fail_handshake(mesh_error(Code.DENIED, _CLIENT_ONLY_DETAIL))
            return
        self._link = link
        self._shutdown_hook = self._close_on_loop_shutdown()
        _step(self._shutdown_hook)  # runs to the `yield`, which registers the generator with the loop
        self._handshake_future.set_result(None)

    def _on_link_closed(self, link: Link) -> None:
        if link is self._link:
            hook = self._shutdown_hook
            self._shutdown_hook = None
            if hook is not None:
                _step(hook)  # finishes the generator, since there is nothing left to close
            self._on_closed()
        else:
            self._fail_handshake(OSError("the connection was closed before the sidecar sent HELLO"))

    def _fail_handshake(self, error: Exception) -> None:
        if not self._handshake_future.done():
            self._handshake_future.set_exception(error)

    @property
    def is_usable(self) -> bool:
        """Whether new requests can be sent. Stays True after `stop_accepting`, so handlers can still make calls."""
        return self._link is not None and not self._link.is_remote_draining

    async def request(self, request: HttpRequest, timeout: float, upload: Upload | None = None) -> HttpResponse:
        assert self._link is not None
        if upload is not None:
            # `Upload.send` attaches the body to the request, and calls this method again without `upload`.
            return await upload.send(partial(self.request, timeout=timeout), request, self._link.remote_max_body)
        future: asyncio.Future[HttpResponse | RequestFailure] = asyncio.get_running_loop().create_future()
        cancel_request = self._link.request(request, timeout, partial(_resolve_future, future))
        try:
            outcome = await future
        except asyncio.CancelledError:
            cancel_request()
            if future.done() and not future.cancelled():  # the response arrived just before the cancellation
                _discard(future.result())
            raise
        if isinstance(outcome, HttpResponse):
            return outcome
        raise _as_exception(outcome)

    @property
    def descriptors(self) -> list[int]:
        return [] if self._link is None else self._link.file_descriptors

    def stop_accepting(self) -> None:
        """Stop accepting requests from the sidecar. The link closes when the requests in flight have completed."""
        if self._link is not None:
            self._link.send_goodbye()

    async def close(self) -> None:
        if self._link is None:
            return
        self._link.send_goodbye()
        try:
            async with asyncio.timeout(CLOSE_TIMEOUT_SECONDS):
                await self._link.closed_event.wait()
        except TimeoutError:
            self._link.abort()
            await self._link.closed_event.wait()

    def close_soon(self) -> None:
        with suppress(RuntimeError):  # the loop is closed
            self._handshake_future.get_loop().call_soon_threadsafe(self.stop_accepting)

    async def _close_on_loop_shutdown(self) -> AsyncGenerator[None]:
        """Close the link when the event loop shuts down, which is when `asyncio.run` closes all async generators.

        The generator must live as long as the socket, and finish with it. If it were garbage-collected earlier, asyncio
        would close it in a new task, which a stopping loop leaves pending.
        """
        try:
            yield
        except GeneratorExit:
            self._shutdown_hook = None
            await self.close()


def _step(generator: AsyncGenerator[None]) -> None:
    """Run a generator to its next `yield` or its end. It must not await anything on the way."""
    with suppress(StopIteration, StopAsyncIteration):
        generator.asend(None).send(None)


def _build_upgrade_error(url: str, status: str) -> Exception:
    """Return the error for a failed HTTP upgrade to the link protocol.

    If the sidecar is starting or overloaded, this is an OSError, which is retried. Otherwise it is a permanent
    MeshError.
    """
    if status.startswith("5") or status == "429":
        return OSError(f"the sidecar responded to the link upgrade with status {status}")
    if status in ("401", "403"):
        return mesh_error(Code.DENIED, f"the sidecar at {url} denied access: set MESHQ_TOKEN to its MESHQ_API_TOKEN")
    detail = f"the server at {url} is not a sidecar (status {status!r}): set MESHQ_URL to the sidecar's MESHQ_PORT"
    return mesh_error(Code.UNAVAILABLE, detail, retryable=False)


def _resolve_future(
    future: asyncio.Future[HttpResponse | RequestFailure], outcome: HttpResponse | RequestFailure
) -> None:
    if future.done():
        _discard(outcome)
    else:
        future.set_result(outcome)


def _discard(outcome: HttpResponse | RequestFailure) -> None:
    if isinstance(outcome, HttpResponse) and outcome.stream is not None:
        outcome.stream.cancel()


def _as_exception(request_failure: RequestFailure) -> RequestNotSentError | MeshError:
    match request_failure.kind:
        case FailureKind.CONNECTION_REFUSED:
            return RequestNotSentError(request_failure.detail)
        case FailureKind.TIMEOUT:
            return mesh_error(Code.DEADLINE, f"the request to the sidecar timed out: {request_failure.detail}")
    return mesh_error(Code.BAD_GATEWAY, f"{request_failure.detail}: the outcome of the request is unknown")


def _reject_request(exchange: LinkExchange) -> None:
    exchange.fail(RequestFailure(FailureKind.CONNECTION_REFUSED, "this app has no handlers"))
