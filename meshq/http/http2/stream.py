"""One request and its response on an HTTP/2 server connection."""

from functools import partial
from typing import TYPE_CHECKING

from meshq.core.http.messages import BaseHttpExchange, HttpResponse, method_only_request
from meshq.http.connection import count_unreserved_request_bytes
from meshq.http.http1.request import RequestHead
from meshq.http.http2.body_timeouts import BodyTimeouts
from meshq.http.http2.request_body import RequestBody
from meshq.http.http2.response_body import ResponseBody
from meshq.http.http2.session import ServerSession
from meshq.runtime.tasks import call_logging_errors

if TYPE_CHECKING:
    from meshq.http.http2.connection import Http2Connection

STREAM_BYTES = 3 * 1024
"""The approximate size of an open stream's objects."""

_PLACEHOLDER_REQUEST = method_only_request(b"")


class Http2Stream(BaseHttpExchange["Http2Connection"]):
    """Implementation of `interfaces.HttpExchange` for an HTTP/2 stream.

    Args:
        connection: The connection that carries the stream.
        stream_id: The stream's ID.
        request_body: Receives the stream's DATA frames.
        opened_at: The event-loop time at which the request headers arrived.
        connection_bytes: The total bytes that the connection had received by then.
    """

    __slots__ = (
        "body_timeouts",
        "connection_bytes_at_open",
        "has_end_stream",
        "has_response",
        "head_awaiting_body",
        "id",
        "is_grpc",
        "opened_at",
        "rejection_response",
        "request_body",
        "response_body",
    )

    def __init__(
        self,
        connection: Http2Connection,
        stream_id: int,
        request_body: RequestBody,
        opened_at: float,
        connection_bytes: int,
    ) -> None:
        self._connection = connection
        self._disconnect_callback = None
        self.lateness = 0.0
        self.id = stream_id
        self.opened_at = opened_at
        self.connection_bytes_at_open = connection_bytes
        self.is_grpc = False
        self.request = _PLACEHOLDER_REQUEST
        self.request_body = request_body
        self.head_awaiting_body: RequestHead | None = None
        self.body_timeouts: BodyTimeouts | None = None  # None until the first check, which most bodies never reach
        self.has_end_stream = False  # the client has sent END_STREAM
        self.rejection_response: HttpResponse | None = None
        self.has_response = False  # the response headers have been sent
        self.response_body: ResponseBody | None = None  # None if the whole response was sent with its headers

    # --- for the handler ----------------------------------------------------------------------------------------------

    def respond(self, response: HttpResponse) -> None:
        connection = self._connection
        self._connection = None
        self._disconnect_callback = None
        if connection is not None and not connection.is_closed:
            connection.send_response(self, response)
        elif response.stream is not None:
            response.stream.cancel()

    def refuse(self) -> None:
        connection = self._connection
        self._disconnect_callback = None
        if connection is not None and not connection.is_closed:
            connection.refuse_stream(self)

    # --- for the connection -------------------------------------------------------------------------------------------

    @property
    def is_malformed(self) -> bool:
        return self.rejection_response is not None and self.rejection_response.status == 400

    def forward_upload(self, session: ServerSession) -> None:
        """Pass the received bytes to the handler, and let the client send as many as the handler has read."""
        body = self.request_body
        upload = body.upload
        if upload is None:
            return
        body.write_to_upload(upload, is_last=self.has_end_stream)
        if upload.is_writable:
            if upload.expects_continue and not (body.has_upload_window or self.has_response):
                session.send_headers(self.id, [(b":status", b"100")])
            body.open_upload_window(session, upload, may_grow=not self.is_grpc)

    def start_response(self) -> None:
        """Note that the response has begun, and free the request, because the response may wait for a long time."""
        self.has_response = True
        self.request = _PLACEHOLDER_REQUEST
        self.request_body.release_unless_uploading()

    def release_response(self) -> None:
        if self.response_body is not None:
            self.response_body.release()

    def disconnect_handler(self, reason: str) -> None:
        """Tell the handler that the exchange is over: abort its upload with `reason`, and cancel its download."""
        upload = self.request_body.upload
        download = None if self.response_body is None else self.response_body.take_download()
        self.request_body.discard()
        call_logging_errors(self.notify_disconnect)
        if upload is not None:
            call_logging_errors(partial(upload.abort, reason))
        if download is not None:
            call_logging_errors(download.cancel)

    def count_unreserved_bytes(self) -> int:
        body = self.request_body
        size = STREAM_BYTES + body.unreserved_bytes
        if self.has_response or (body.is_receiving and body.upload is None):  # otherwise the handler accounts for it
            size += count_unreserved_request_bytes(self.request)
        return size
