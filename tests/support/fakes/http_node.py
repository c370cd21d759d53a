"""A node's HTTP side that answers what the test says, also in ways that no server should."""

import base64
import http.server
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import NamedTuple
from urllib.parse import parse_qs, urlsplit

from tests.support.servers.processes import LOOPBACK


class RecordedRequest(NamedTuple):
    path: str
    query: dict[str, list[str]]
    credentials: str
    """`name:password`, "" for none."""


class ScriptedResponse(NamedTuple):
    body: bytes = b""
    status: int = 200
    missing_bytes: int = 0
    """Bytes that are announced and do not come."""
    chunked: bool = False
    """Announced as chunks, of which the last does not come."""
    silent: bool = False
    """Nothing comes, for as long as the server lives."""
    trickling: bool = False
    """A byte now and then, for as long as the server lives."""
    raw: bytes = b""
    """This instead of HTTP."""


@contextmanager
def scripted_http_server(
    respond: Callable[[RecordedRequest], ScriptedResponse],
) -> Iterator[tuple[int, list[RecordedRequest]]]:
    """A server that answers so. Yields its port, and what it was asked."""
    requests: list[RecordedRequest] = []
    stopped = threading.Event()

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            parts = urlsplit(self.path)
            token = self.headers.get("Authorization", "").removeprefix("Basic ")
            requests.append(RecordedRequest(parts.path, parse_qs(parts.query), base64.b64decode(token).decode()))
            response = respond(requests[-1])
            if response.silent:
                stopped.wait()
            elif response.raw:
                self.wfile.write(response.raw)
            else:
                self._send(response)

        def do_PUT(self) -> None:
            self.rfile.read(int(self.headers["Content-Length"]))
            self.do_GET()

        def do_POST(self) -> None:
            self.do_PUT()

        def _send(self, response: ScriptedResponse) -> None:
            self.send_response(response.status)
            if response.chunked:
                self.send_header("Transfer-Encoding", "chunked")
                self.end_headers()
                self.wfile.write(b"%x\r\n%b\r\n" % (len(response.body), response.body))
                return
            self.send_header("Content-Length", str(len(response.body) + response.missing_bytes))
            self.end_headers()
            self.wfile.write(response.body)
            while response.trickling and not stopped.wait(0.02):
                try:
                    self.wfile.write(b" ")
                except OSError:  # whoever asked has enough
                    return

        def log_message(self, format: str, *args: object) -> None:
            """Nothing: a test's output is its result."""

    server = http.server.ThreadingHTTPServer((LOOPBACK, 0), Handler)
    server.daemon_threads = False  # they are waited for
    thread = threading.Thread(target=server.serve_forever, args=(0.02,))
    thread.start()
    try:
        yield server.server_port, requests
    finally:
        stopped.set()
        server.shutdown()
        thread.join()
        server.server_close()
