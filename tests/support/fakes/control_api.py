"""A fake control API, for tests of how the CLI connects."""

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any


class FakeControlApi(ThreadingHTTPServer):
    """A fake control API that records the requests that it receives."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.tokens: list[str | None] = []
        self.status = 200
        self.requests_to_drop = 0
        """The number of coming requests whose connection is closed without a response."""

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.server_port}"


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        assert isinstance(self.server, FakeControlApi)
        self.server.tokens.append(self.headers["Meshq-Token"])
        if self.server.requests_to_drop:
            self.server.requests_to_drop -= 1
            return
        body = json.dumps({"meshq": "1.0.0", "detail": "send the operator token in Meshq-Token"}).encode()
        self.send_response(self.server.status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    do_POST = do_GET

    def log_message(self, format: str, *arguments: Any) -> None: ...


@contextmanager
def running_fake_control_api() -> Iterator[FakeControlApi]:
    with FakeControlApi() as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()
