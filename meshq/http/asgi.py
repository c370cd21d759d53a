"""Serves an ASGI application with uvicorn, inside a running event loop.

uvicorn parses requests and runs the application. It has no timeout for reading a request or writing a response, and no
limit on bodies or TLS handshakes, so its connections are accepted and supervised by the same `Server` as the sidecar's.
`uvicorn.Server` is not used: it installs signal handlers and exits the process if the port is in use.
"""

import asyncio
import logging
import ssl
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Any, NamedTuple

import h11
from starlette.requests import ClientDisconnect
from starlette.types import ASGIApp, Message, Receive, Scope, Send
from uvicorn import Config
from uvicorn.protocols.http.h11_impl import STATUS_PHRASES, H11Protocol
from uvicorn.server import ServerState

from meshq.core.errors import Code, Problem
from meshq.core.http.messages import RAW_REQUEST_KEY, HttpRequest, HttpResponse
from meshq.core.http.streams import BodyStream
from meshq.core.traffic.memory_budget import LARGE_BODY_BYTES, MemoryBudget, MemoryReservation
from meshq.http.connection import (
    LINGERING_CLOSE_IDLE_SECONDS,
    MAX_LINGERING_CLOSE_SECONDS,
    HttpConnection,
)
from meshq.http.http1.request import CHUNKED, Limits, MalformedRequestError, describe_slow_body, parse_head
from meshq.http.http1.response import encode_response, rejection_response
from meshq.http.server import Server
from meshq.http.sockets import is_peer_closed, list_bind_addresses
from meshq.runtime.streams import StreamAbortedError, fill_stream

__all__ = ["CLIENT_NAME_KEY", "READ_ONLY_LIMITS", "AsgiServer", "Limits"]

logger = logging.getLogger(__name__)

CLIENT_NAME_KEY = "meshq.client_name"
"""The ASGI scope key of the common name in the client's verified TLS certificate. The name is empty without one."""
READ_ONLY_LIMITS = Limits(max_body=4096, max_connections=256)
"""For a server that needs no request bodies and that any pod can reach. Together, they bound its memory."""

# The control API relays the responses of apps, which may use any three-digit status. uvicorn's table ends at 599.
STATUS_PHRASES.update(dict.fromkeys(range(600, 1000), b""))


class AsgiServer:
    """An HTTP/1.1 server for ASGI applications.

    The application is called once the whole request has arrived, and `scope[RAW_REQUEST_KEY]` holds it as sent. A
    request that is malformed or exceeds `limits` gets a problem+json response. There are no lifespan events.

    If `limits.max_stream_body` is set, a body above `limits.max_body` is the raw request's `stream` instead, and
    `receive` returns no body. An application that raises `StreamAbortedError` truncates its response.
    """

    def __init__(self, limits: Limits | None = None, memory: MemoryBudget | None = None) -> None:
        self._server = Server(limits, memory)
        self._uvicorn_state = ServerState()

    async def listen(self, host: str, port: int, app: ASGIApp, tls: ssl.SSLContext | None = None) -> int:
        """Start serving `app` on an address, in addition to any earlier ones, and return the bound port.

        Args:
            host: The address to bind, or `ALL_ADDRESSES`.
            port: The port to bind; 0 selects a free port.
            app: The application.
            tls: Enables HTTPS. A certificate loaded into the context later applies to new connections.

        Raises:
            OSError: The address cannot be bound.
        """
        config = Config(
            app,
            http=H11Protocol,  # the httptools protocol rejects unknown methods and has no limit on headers
            ws="none",
            lifespan="off",
            interface="asgi3",
            workers=1,
            proxy_headers=False,
            log_config=None,
            log_level="error",  # its warnings are about malformed requests, so any client could flood the log
            access_log=False,
            timeout_keep_alive=int(self._server.limits.idle_timeout) + 1,  # the sweep enforces the exact limit
        )
        config.load()
        for address in list_bind_addresses(host):
            port = await self._server.listen_with_protocol(
                address,
                port,
                lambda _: _AsgiConnection(self._server, config, self._uvicorn_state),
                None if tls is None else lambda: tls,
            )
        return port

    async def close(self, timeout: float) -> None:
        """Stop listening, wait up to `timeout` seconds for running requests, and cancel the rest. Idempotent."""
        await self._server.close(timeout)
        for task in self._uvicorn_state.tasks:
            task.cancel()
        await asyncio.gather(*self._uvicorn_state.tasks, return_exceptions=True)


class _RequestParser(h11.Connection):
    """An h11 parser that retains what uvicorn discards: the raw request head and the reason for a parse error."""

    raw_head = b""
    error_response = rejection_response(400, "the request is malformed")

    def next_event(self) -> Any:
        try:
            event = super().next_event()
        except h11.RemoteProtocolError as error:
            self.error_response = rejection_response(
                error.error_status_hint, f"the request is malformed: {str(error)[:200]}"
            )
            raise
        if isinstance(event, h11.Request):
            request_line = b"%b %b HTTP/%b" % (event.method, event.target, event.http_version)
            self.raw_head = b"\r\n".join([request_line, *map(b": ".join, event.headers.raw_items()), b"\r\n"])
        return event


class _ReceivedRequest(NamedTuple):
    request: HttpRequest
    reservation: MemoryReservation | None
    """The memory of a large body. It is released when the last reference to it is dropped."""
    upload_task: asyncio.Task[None] | None = None
    """The task that fills the request's stream."""


class _AsgiConnection(H11Protocol, HttpConnection):
    """A uvicorn connection that enforces the server's `Limits`.

    It relies on these attributes of uvicorn's `H11Protocol`: `conn` (the h11 parser), `cycle` (the latest request and
    its response, or None before the first), `flow` (pauses reading and writing) and `app`, which uvicorn calls for each
    request. `Server` calls the methods from `check_timeouts` onwards.
    """

    conn: _RequestParser

    def __init__(self, server: Server, config: Config, state: ServerState) -> None:
        super().__init__(config, state, app_state={})
        self._server = server
        self._limits = server.limits
        self.conn = _RequestParser(h11.SERVER, 2 * self._limits.max_header_bytes)  # the request line plus the headers
        self.app = self._run_app
        self._last_progress_marker: object = None
        self._last_progress_at = server.now()
        self._write_buffer_reservation: MemoryReservation | None = None
        self._memory_available_event = asyncio.Event()
        """Set to resume a request that is waiting for the body memory budget."""
        self._disconnected_event = asyncio.Event()
        self._is_half_closed = False
        self._awaits_disconnect = False
        """Whether the application has called `receive` after the body, which means that it waits for a disconnect."""
        self._client_name = ""

    def connection_made(self, transport: Any) -> None:
        super().connection_made(transport)
        subject = (transport.get_extra_info("peercert") or {}).get("subject", ())
        self._client_name = dict(attribute for part in subject for attribute in part).get("commonName", "")
        self._server.on_connection_made(self, client="")

    def connection_lost(self, exc: Exception | None) -> None:
        super().connection_lost(exc)
        self._unset_keepalive_if_required()  # after a reset, uvicorn leaves this timer running
        self._write_buffer_reservation = None
        self._memory_available_event.set()
        self._disconnected_event.set()
        self._server.on_connection_lost(self)

    def eof_received(self) -> bool:  # type: ignore[override]
        """Keep the connection open for a client that half-closes after its request, as `nc -N` does.

        A half-close cannot be distinguished from a disconnect. If the application is waiting for an `http.disconnect`
        message, the connection is therefore closed.
        """
        is_handling_request = not (self._is_between_requests or self.cycle.more_body or self._awaits_disconnect)
        self._is_half_closed = is_handling_request and self.scheme == "http"  # TLS has no half-close
        return self._is_half_closed

    def on_response_complete(self) -> None:
        self._awaits_disconnect = False
        super().on_response_complete()
        if self._is_half_closed and self._is_between_requests:
            self.transport.close()

    def send_400_response(self, msg: str) -> None:
        self._reject(self.conn.error_response)

    def _reject(self, response: HttpResponse) -> None:
        if self.conn.our_state in (h11.IDLE, h11.SEND_RESPONSE):
            self.transport.write(b"".join(encode_response(response, method=b"", minor_version=1, close=True)))
        self.transport.close()

    async def _run_app(self, scope: Scope, receive: Receive, send: Send) -> None:
        upload_task = None
        try:
            try:
                # Holding `_reservation` keeps the body charged to the memory budget until this method returns.
                request, _reservation, upload_task = await self._read_request(receive)
            except MalformedRequestError as error:
                await self._reject_and_linger(rejection_response(error.status, error.detail), receive, send)
                return
            unread_messages: list[Message] = [{"type": "http.request", "body": request.body or b""}]

            async def receive_buffered_request() -> Message:
                if unread_messages:
                    return unread_messages.pop()
                self._awaits_disconnect = True
                if self._is_half_closed:
                    self.transport.close()
                if upload_task is None:
                    return await receive()
                await self._disconnected_event.wait()  # only the upload task may call `receive`
                return {"type": "http.disconnect"}

            scope = {**scope, RAW_REQUEST_KEY: request, CLIENT_NAME_KEY: self._client_name}
            await self.config.loaded_app(scope, receive_buffered_request, send)
        except ClientDisconnect, asyncio.CancelledError:
            pass  # the connection is closed, and uvicorn would log either as a failure of the application
        except StreamAbortedError:
            self.cycle.disconnected = True  # otherwise uvicorn logs the incomplete response as an error
            self.transport.close()
        except Exception:
            logger.exception(
                "unhandled error in the ASGI application (method=%s, path=%s)",
                scope["method"],
                scope["raw_path"].decode("latin-1"),
            )
        finally:
            if upload_task is not None:
                upload_task.cancel()

    async def _read_request(self, receive: Receive) -> _ReceivedRequest:
        """Buffer a body of up to `Limits.max_body` bytes. For a larger one, start a task that streams it."""
        limits = self._limits
        loop = self.loop
        # Parse the head again with meshq's stricter parser, because these requests may be forwarded into the mesh.
        head = parse_head(self.conn.raw_head, limits)
        body = bytearray()
        reservation = None
        more_body = head.body_length is not None
        if not more_body:
            await receive()  # consumes the empty body message, so that the next `receive` waits for a disconnect
        deadline = loop.time() + limits.body_grace_period
        declared_length = None if head.body_length == CHUNKED else head.body_length
        while more_body and (declared_length or len(body)) <= limits.max_body:
            message = await self._receive_body_part(receive, deadline)
            body += message["body"]
            more_body = message["more_body"]
            if len(body) > limits.max_body and not limits.max_stream_body:
                raise MalformedRequestError(413, f"the request body is larger than {limits.max_body} bytes")
            if reservation is None and len(body) >= LARGE_BODY_BYTES:
                reservation = await self._reserve_body_memory(
                    limits.max_body if declared_length is None else declared_length
                )
                deadline = loop.time() + limits.body_grace_period
            # Each received byte extends the deadline, but never to more than one grace period from now.
            deadline = min(
                deadline + len(message["body"]) / limits.min_body_bytes_per_second,
                loop.time() + limits.body_grace_period,
            )
        if (declared_length or len(body)) <= limits.max_body:
            content = None if head.body_length is None else bytes(body)
            return _ReceivedRequest(HttpRequest(head.method, head.target, head.headers, content), reservation)
        stream = BodyStream(declared_length, expects_continue=head.expects_continue and not body)
        task = loop.create_task(self._fill_request_stream(stream, bytes(body), more_body, receive))
        request = HttpRequest(head.method, head.target, head.headers, body=None, stream=stream)
        return _ReceivedRequest(request, reservation, task)

    async def _receive_body_part(self, receive: Receive, deadline: float) -> Message:
        try:
            async with asyncio.timeout_at(deadline):
                message = await receive()
        except TimeoutError:
            raise MalformedRequestError(408, describe_slow_body(self._limits.min_body_bytes_per_second)) from None
        if message["type"] == "http.disconnect":
            raise ClientDisconnect
        return message

    async def _fill_request_stream(
        self, stream: BodyStream, buffered_part: bytes, more_body: bool, receive: Receive
    ) -> None:
        """Write `buffered_part` and the rest of the body. The first `receive` sends 100 Continue if expected."""

        async def read_chunks(more_body: bool) -> AsyncIterator[bytes]:
            yield buffered_part
            while more_body:
                async with asyncio.timeout(self._limits.idle_timeout):
                    message = await receive()
                if message["type"] == "http.disconnect":
                    raise StreamAbortedError("the client has disconnected")
                if stream.written_bytes + len(message["body"]) > self._limits.max_stream_body:
                    raise StreamAbortedError(f"it is larger than {self._limits.max_stream_body} bytes")
                more_body = message["more_body"]
                yield message["body"]

        with suppress(StreamAbortedError, TimeoutError):  # the stream's reader gets the error
            await fill_stream(stream, read_chunks(more_body))
        self.flow.resume_reading()  # a paused transport would not notice a disconnect

    async def _reject_and_linger(self, response: HttpResponse, receive: Receive, send: Send) -> None:
        """Send `response`, then discard the rest of the request before the connection closes.

        Closing a socket with unread data resets it, and a client that is still sending would lose the response.
        """
        headers = [*response.headers, (b"Content-Length", b"%d" % len(response.body)), (b"Connection", b"close")]
        await send({"type": "http.response.start", "status": response.status, "headers": headers})
        await send({"type": "http.response.body", "body": response.body, "more_body": True})
        with suppress(TimeoutError):
            async with asyncio.timeout(MAX_LINGERING_CLOSE_SECONDS):
                while self.cycle.more_body and not self.cycle.disconnected:
                    await asyncio.wait_for(receive(), LINGERING_CLOSE_IDLE_SECONDS)
        await send({"type": "http.response.body"})

    async def _reserve_body_memory(self, size: int) -> MemoryReservation:
        share = self._server.memory.requests
        while not share.has_capacity(size):
            if self.transport.is_closing():  # otherwise closed connections could leave any number of bodies behind
                raise ClientDisconnect
            self._memory_available_event.clear()
            share.call_when_available(size, self._memory_available_event.set)
            await self._memory_available_event.wait()
        return MemoryReservation(share, size, client="")

    def check_timeouts(self, now: float) -> None:
        """Close the connection if the client is idle, or too slow to send a request head or to read a response."""
        unsent_bytes = self.transport.get_write_buffer_size()
        unparsed_data, _ = self.conn.trailing_data
        is_reading_head = self._is_between_requests and bool(unparsed_data)
        # Any change in these values since the previous check counts as progress, and restarts the timeouts.
        progress_marker = self.cycle, self._is_between_requests, is_reading_head, unsent_bytes
        if progress_marker != self._last_progress_marker:
            self._last_progress_marker = progress_marker
            self._last_progress_at = now
        stalled_seconds = now - self._last_progress_at
        share = self._server.memory.outbound
        self._write_buffer_reservation = MemoryReservation(share, unsent_bytes, client="") if unsent_bytes else None
        if self.flow.read_paused and is_peer_closed(self.transport.get_extra_info("socket"), has_received_eof=False):
            self.abort()  # a paused transport does not notice a disconnect
        elif unsent_bytes:
            is_over_budget = share.free_bytes < 0
            if stalled_seconds >= self._limits.idle_timeout or (stalled_seconds > 0 and is_over_budget):
                self._write_buffer_reservation = None
                self.abort()
        elif is_reading_head and stalled_seconds >= self._limits.header_timeout:
            detail = f"the request line and headers were still incomplete after {self._limits.header_timeout:g} s"
            self._reject(rejection_response(408, detail))
        elif self._is_between_requests and stalled_seconds >= self._limits.idle_timeout:
            self.transport.close()

    @property
    def is_evictable(self) -> bool:
        return self._is_between_requests

    @property
    def _is_between_requests(self) -> bool:
        """Whether the connection is idle, or still receiving the next request's head."""
        return self.cycle is None or self.cycle.response_complete

    def count_slow_request_bytes(self, now: float) -> int:
        return 0  # not measured, so `Limits.max_slow_request_bytes` does not apply

    def reject_slow_requests(self) -> None:
        self.abort()

    def reject_over_limit(self, limit: int) -> None:
        self._reject(Problem(Code.UNAVAILABLE, f"all {limit} connections are in use").as_response())

    def drain(self) -> None:
        if not self.transport.is_closing():
            self.shutdown()

    def abort(self) -> None:
        self.transport.abort()
