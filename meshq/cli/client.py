"""How the command line reaches a mesh: the interface, its errors, and the client of a control API. cli/direct_client.py
reaches a mesh without one."""

import json
import os
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import TYPE_CHECKING, Any, Protocol
from urllib.parse import quote, urlsplit

from meshq.core.http import Headers, HttpRequest, HttpResponse, header

if TYPE_CHECKING:
    import http.client

SECONDS = 10.0
"""Timeout of a request about the mesh."""
PUBLISH_SECONDS = 45.0
"""Timeout of publishing an event: a broker that is electing a leader gets half a minute to confirm."""


SILENT_SECONDS = 45.0
"""Read timeout of an event stream. An idle control API sends a keep-alive about every 15 s."""


class MeshAway(Exception):
    """The mesh cannot be reached; the message says what to do."""


class RequestFailed(Exception):
    """The mesh was reached but could not answer; the message says why. `body` is the JSON of the answer."""

    def __init__(self, said: str, status: int = 0, body: Any = None) -> None:
        super().__init__(said)
        self.status = status
        self.body = body


class Reach(Protocol):
    """A connection to a mesh. Every method may raise MeshAway and RequestFailed."""

    def ask(self, request: HttpRequest, timeout: float) -> HttpResponse:
        """Ask the control API."""

    def call(self, request: HttpRequest, address: str, timeout: float) -> HttpResponse:
        """`request.target` is the path at the app."""

    def publish(self, request: HttpRequest) -> HttpResponse:
        """One event or a batch; `request.target` is /v1/publish/<event>."""

    def wait(self, seconds: float) -> None: ...
    def close(self) -> None: ...


def checked(response: HttpResponse, what: str) -> HttpResponse:
    """Returns `response` if it is a success, else raises MeshAway or RequestFailed. `what` names the control API in the
    message."""
    if response.status == 204:
        return response
    try:
        body = json.loads(response.body)
    except ValueError:
        raise MeshAway(f"{what} answers, but is not a control API of meshq") from None
    if 200 <= response.status < 300:
        return response
    said = str(body.get("detail", response.status)) if isinstance(body, dict) else str(response.status)
    if response.status == 503:
        raise MeshAway(f"{what}: {said}" if what else said)
    raise RequestFailed(said, response.status, body)


class ControlApi:
    """Reaches a mesh through the control API at `url`. `what` names this API in messages. `token` is the operators'
    token, or ""."""

    def __init__(self, url: str, what: str, token: str = "") -> None:
        self.url = urlsplit(url)
        self._what = what
        self.token = token

    def ask(self, request: HttpRequest, timeout: float) -> HttpResponse:
        # Neither a web page nor a fetched URL can send this header, so it shows that the request is intended.
        response = self._ask(request._replace(headers=[*request.headers, (b"Meshq-Api", b"1")]), timeout)
        try:
            return checked(response, self._what)
        except RequestFailed as failed:
            if failed.status == 403 and not self.token and os.environ.get("MESHQ_API_TOKEN"):
                said = f"{failed}; MESHQ_API_TOKEN is sent only to the URL that --control or MESHQ_CONTROL_URL gives"
                raise RequestFailed(said, failed.status, failed.body) from failed
            raise

    def call(self, request: HttpRequest, address: str, timeout: float) -> HttpResponse:
        target = f"/v1/call/{quote(address, safe='@,=~^')}".encode() + request.target
        return self._ask(request._replace(target=target), timeout + SECONDS)

    def publish(self, request: HttpRequest) -> HttpResponse:
        return self._ask(request, PUBLISH_SECONDS)

    def wait(self, seconds: float) -> None:
        time.sleep(seconds)

    def close(self) -> None:
        """Nothing to close: each request has its own connection."""

    def with_token(self, headers: Headers) -> Headers:
        """Adds the operators' token, unless `headers` has a token already."""
        if not self.token or header(headers, b"meshq-token") is not None:
            return headers
        return [*headers, (b"Meshq-Token", self.token.encode())]

    def events(self, path: str) -> Iterator[tuple[str, Any]]:
        """Yields the kind and the JSON of each server-sent event until the stream ends. Raises MeshAway,
        RequestFailed."""
        asked = HttpRequest(b"GET", path.encode(), [(b"Accept", b"text/event-stream")], None)
        with self._answered(asked, SILENT_SECONDS) as answer:
            if answer.status != 200:
                checked(HttpResponse(answer.status, [], answer.read()), self._what)
            kind = ""
            while line := answer.readline():
                field, _, value = line.decode().rstrip().partition(": ")
                if field == "event":
                    kind = value
                elif field == "data":
                    yield kind, json.loads(value)

    def _ask(self, request: HttpRequest, timeout: float) -> HttpResponse:
        with self._answered(request, timeout) as answer:
            headers = [(n.encode("latin-1"), v.encode("latin-1")) for n, v in answer.getheaders()]
            return HttpResponse(answer.status, headers, answer.read())

    @contextmanager
    def _answered(self, request: HttpRequest, timeout: float) -> "Iterator[http.client.HTTPResponse]":
        """Yields the response with its body unread. `timeout` applies to each socket operation."""
        import http.client

        url = self.url
        kind = http.client.HTTPSConnection if url.scheme == "https" else http.client.HTTPConnection
        try:
            with closing(kind(url.hostname or "", url.port, timeout=timeout)) as connection:
                target = url.path.rstrip("/").encode() + request.target
                connection.putrequest(request.method.decode(), target.decode("latin-1"), skip_accept_encoding=True)
                for name, value in self.with_token(request.headers):
                    connection.putheader(name, value)
                if request.body is not None:
                    connection.putheader("Content-Length", str(len(request.body)))
                connection.endheaders(request.body)
                yield connection.getresponse()
        except (OSError, http.client.HTTPException, ValueError) as error:
            said = "it does not answer" if isinstance(error, TimeoutError) else str(error)
            raise MeshAway(f"{self._what} cannot be reached ({said}): is it running?") from error
