"""`MeshClient`, the CLI's interface to a mesh, with its errors and its control API implementation.

`meshq.cli.direct_client` implements the same interface without a control API.
"""

import json
import os
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import TYPE_CHECKING, Any, Protocol
from urllib.parse import quote, urlsplit

from meshq.core.http import Headers, HttpRequest, HttpResponse, get_header

if TYPE_CHECKING:
    import http.client

REQUEST_TIMEOUT_SECONDS = 10.0
"""Default timeout for a control API request."""
PUBLISH_TIMEOUT_SECONDS = 45.0
"""Timeout for publishing an event. It allows 30 s for a publisher confirm during a broker leader election."""


STREAM_READ_TIMEOUT_SECONDS = 45.0
"""Read timeout of an event stream. An idle control API sends a keep-alive about every 15 s."""


class MeshUnreachableError(Exception):
    """The CLI cannot connect to the mesh. The error message suggests a fix."""


class ConnectionFailedError(MeshUnreachableError):
    """No response was received from the control API."""


class ApiError(Exception):
    """The control API returned an error response.

    Args:
        message: The reason for the error.
        status: The HTTP status of the response.
        body: The parsed JSON body of the response.
    """

    def __init__(self, message: str, status: int = 0, body: Any = None) -> None:
        super().__init__(message)
        self.status = status
        self.body = body


class MeshClient(Protocol):
    """A connection to a mesh. Every method may raise MeshUnreachableError and ApiError."""

    def request(self, request: HttpRequest, timeout: float) -> HttpResponse:
        """Send a request to the control API, and return its successful response. `timeout` is in seconds."""

    def call(self, request: HttpRequest, address: str, timeout: float) -> HttpResponse:
        """Call the service at `address`. `request.target` is the path within that service; `timeout` is in seconds."""

    def publish(self, request: HttpRequest) -> HttpResponse:
        """Publish one event or a batch. `request.target` is `/v1/publish/<event>`."""

    def sleep(self, seconds: float) -> None: ...
    def close(self) -> None: ...


def check_response(response: HttpResponse, api_name: str) -> HttpResponse:
    """Return `response` if it is successful.

    Args:
        response: A response of the control API.
        api_name: How error messages refer to the control API.

    Raises:
        MeshUnreachableError: The status is 503, or the body is not JSON.
        ApiError: The response has any other error status.
    """
    if response.status == 204:
        return response
    try:
        body = json.loads(response.body)
    except ValueError:
        raise MeshUnreachableError(f"{api_name} responded, but is not a meshq control API") from None
    if 200 <= response.status < 300:
        return response
    message = str(body.get("detail", response.status)) if isinstance(body, dict) else str(response.status)
    if response.status == 503:
        raise MeshUnreachableError(f"{api_name}: {message}" if api_name else message)
    raise ApiError(message, response.status, body)


class ControlApiClient:
    """A `MeshClient` that connects to a control API over HTTP.

    Args:
        url: The base URL of the control API.
        api_name: How error messages refer to this API.
        token: The operator token (MESHQ_API_TOKEN). Empty to send none.
    """

    def __init__(self, url: str, api_name: str, token: str = "") -> None:
        self.url = urlsplit(url)
        self.api_name = api_name
        self.token = token
        self.missing_token_hint = ""
        """Why this client has no token. It is added to the error message of a 403 response."""
        if os.environ.get("MESHQ_API_TOKEN"):
            self.missing_token_hint = "MESHQ_API_TOKEN is sent only to a URL given in --control or MESHQ_CONTROL_URL"

    def request(self, request: HttpRequest, timeout: float) -> HttpResponse:
        # CSRF and SSRF protection: neither a web page nor a fetched URL can set this header.
        response = self._send(request._replace(headers=[*request.headers, (b"Meshq-Api", b"1")]), timeout)
        return check_response(response, self.api_name)

    def call(self, request: HttpRequest, address: str, timeout: float) -> HttpResponse:
        target = f"/v1/call/{quote(address, safe='@,=~^')}".encode() + request.target
        return self._send(request._replace(target=target), timeout + REQUEST_TIMEOUT_SECONDS)

    def publish(self, request: HttpRequest) -> HttpResponse:
        return self._send(request, PUBLISH_TIMEOUT_SECONDS)

    def sleep(self, seconds: float) -> None:
        time.sleep(seconds)

    def close(self) -> None:
        """Do nothing: each request has its own connection."""

    def with_token(self, headers: Headers) -> Headers:
        """Return `headers` with the operator token added, unless they already contain a token."""
        if not self.token or get_header(headers, b"meshq-token") is not None:
            return headers
        return [*headers, (b"Meshq-Token", self.token.encode())]

    def stream_events(self, path: str) -> Iterator[tuple[str, Any]]:
        """Yield the type and the parsed JSON data of each server-sent event, until the stream ends.

        Raises:
            MeshUnreachableError: The connection failed or timed out.
            ApiError: The control API returned an error response.
        """
        request = HttpRequest(b"GET", path.encode(), [(b"Accept", b"text/event-stream")], None)
        with self.open_response(request, STREAM_READ_TIMEOUT_SECONDS) as response:
            if response.status != 200:
                check_response(HttpResponse(response.status, [], response.read()), self.api_name)
            event_type = ""
            while line := response.readline():
                field, _, value = line.decode().rstrip().partition(": ")
                if field == "event":
                    event_type = value
                elif field == "data":
                    yield event_type, json.loads(value)

    def _send(self, request: HttpRequest, timeout: float) -> HttpResponse:
        with self.open_response(request, timeout) as response:
            headers = [(n.encode("latin-1"), v.encode("latin-1")) for n, v in response.getheaders()]
            result = HttpResponse(response.status, headers, response.read())
        # Only the control API's own 403 mentions the header; that of a called app is returned unchanged.
        if result.status == 403 and not self.token and self.missing_token_hint and b"Meshq-Token" in result.body:
            try:
                check_response(result, self.api_name)
            except ApiError as error:
                raise ApiError(f"{error}; {self.missing_token_hint}", error.status, error.body) from error
        return result

    @contextmanager
    def open_response(self, request: HttpRequest, timeout: float) -> "Iterator[http.client.HTTPResponse]":
        """Send the request and yield the response with its body unread. `timeout` applies to each socket operation."""
        import http.client

        url = self.url
        connection_class = http.client.HTTPSConnection if url.scheme == "https" else http.client.HTTPConnection
        try:
            with closing(connection_class(url.hostname or "", url.port, timeout=timeout)) as connection:
                target = url.path.rstrip("/").encode() + request.target
                connection.putrequest(request.method.decode(), target.decode("latin-1"), skip_accept_encoding=True)
                for name, value in self.with_token(request.headers):
                    connection.putheader(name, value)
                if request.body is not None:
                    connection.putheader("Content-Length", str(len(request.body)))
                connection.endheaders(request.body)
                yield connection.getresponse()
        except (OSError, http.client.HTTPException, ValueError) as error:
            message = "timed out" if isinstance(error, TimeoutError) else str(error)
            raise ConnectionFailedError(f"{self.api_name} cannot be reached ({message}): is it running?") from error
