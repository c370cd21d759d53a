"""The interfaces of the HTTP server and client."""

from collections.abc import Callable
from typing import Any, Protocol

from meshq.core.errors import Problem
from meshq.core.http.messages import HttpRequest, HttpResponse, RequestFailure


class HttpExchange(Protocol):
    """An incoming HTTP request that awaits its response."""

    @property
    def request(self) -> HttpRequest:
        """The HTTP request. After `release_request`, only its HTTP method is still available."""

    @property
    def lateness(self) -> float:
        """The request's wait for the CPU, as a multiple of what an overloaded process allows. 0 without an overload."""

    @property
    def accepts_stream(self) -> bool:
        """Whether the response may have a `stream`. Over HTTP it always may; over a link, the request decides."""

    def respond(self, response: HttpResponse) -> None:
        """Send the response. Call this once; it does nothing if the client has disconnected."""

    def on_disconnect(self, callback: Callable[[], object]) -> None:
        """Set the callback for a client that disconnects before the response. It replaces any earlier one."""

    def disable_keep_alive(self) -> None:
        """Close an HTTP/1 connection after the response. This has no effect on a multiplexed connection."""

    def release_request(self) -> None:
        """Discard everything in `request` except the method, to save memory.

        Thousands of exchanges may be waiting for their responses at the same time.
        """

    def upgrade(self, protocol: str, upgraded: UpgradedConnection) -> bool:
        """Respond with 101 Switching Protocols and transfer the connection to `upgraded`.

        Returns:
            False, without any effect, if the connection has other requests or cannot be upgraded, as with HTTP/2.
        """


class Http2Exchange(HttpExchange, Protocol):
    """An exchange whose request has arrived over HTTP/2."""

    def refuse(self) -> None:
        """Send REFUSED_STREAM instead of a response, so that the client may resend the request (RFC 9113 section 8.7)."""


class UpgradedConnection(Protocol):
    """The handler of a server connection after an HTTP upgrade.

    This is an `asyncio.Protocol`. The HTTP server still counts the connection and closes it on shutdown.
    """

    def connection_made(self, transport: Any) -> None:
        """Take over the connection's transport."""

    def data_received(self, data: bytes) -> None:
        """Handle bytes that the client sent after the HTTP upgrade request."""

    def pause_writing(self) -> None:
        """Stop writing, because the transport's write buffer is full."""

    def on_close(self, callback: Callable[[UpgradedConnection], None]) -> None:
        """Register a callback for the loss of the connection."""

    def drain(self) -> None:
        """Stop accepting requests, finish the requests in flight, then close."""

    def abort(self) -> None:
        """Close the connection immediately."""

    def check_timeouts(self, now: float) -> None:
        """Enforce the connection's timeouts. `now` is the event loop's time, in seconds."""


RejectionFilter = Callable[[HttpRequest, HttpResponse], HttpResponse]
"""Changes the error with which the server itself rejects a request's body. The request has only its head."""


StreamFilter = Callable[[HttpRequest], bool]
"""Returns whether to stream a small body that is incomplete `STREAM_DELAY_SECONDS` after its head.

If so, the handler immediately receives the request with the same `stream`. Otherwise, or if the filter raises
`ProblemError`, the server keeps buffering the body.
"""
HttpHandler = Callable[[HttpExchange], None]
"""A request handler. It may raise `ProblemError` instead of responding."""


class HttpServer(Protocol):
    """An HTTP server that can listen on several addresses."""

    async def listen(
        self, host: str, port: int, handler: HttpHandler, *, stream_filter: StreamFilter | None = None
    ) -> int:
        """Start serving on an additional address. Without `stream_filter`, only large bodies are streamed.

        Returns:
            The bound port, which is a free port if `port` is 0.

        Raises:
            OSError: The port is in use.
        """

    async def close(self, timeout: float, *, timeout_problem: Problem | None = None) -> None:
        """Stop accepting requests, close idle connections, and allow `timeout` seconds for requests in flight.

        Requests that have no response by then get `timeout_problem`, if it is given.
        """


class HttpClient(Protocol):
    """A client for one app on this machine, using keep-alive connections."""

    def request(
        self, request: HttpRequest, timeout: float, on_done: Callable[[HttpResponse | RequestFailure], None]
    ) -> Callable[[], None]:
        """Send a request.

        Args:
            request: The request. Its target must be in origin-form. Its headers are sent unchanged, and framing headers
                are added. Its `stream` is started only after the app is connected, and is cancelled when the response
                ends. After a failure, a stream that was not started still belongs to the caller, who can retry the
                request. If the stream is aborted, the request fails with `CANCELLED`, or the response is aborted.
            timeout: Time allowed for the response, or for the head of a streamed response, in seconds. It restarts
                whenever the request's stream makes progress. It does not expire while that stream is starved, so the
                stream's writer needs a timeout of its own.
            on_done: Called exactly once, with the response or the failure. With `request.accepts_stream`, the response
                has a `stream` if it is an unfinished event stream, too large to buffer, incomplete
                `STREAM_DELAY_SECONDS` after its head, followed by trailers, or a WebSocket connection. Cancelling that
                stream stops the app's response.

        Returns:
            A function that cancels the request, until `on_done` is called. `on_done` then receives a failure of kind
            `CANCELLED`. A client of the local app delays that until the app has responded or closed its side of the
            connection, or `timeout` has passed, because the app may still be working on the request.
        """

    async def close(self) -> None:
        """Cancel all requests, abort all streams and close all connections."""
