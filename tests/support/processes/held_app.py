"""An app whose requests the test holds and releases: `python -m tests.support.processes.held_app PORT JOURNAL`.

Every request is written to the journal before it is processed, so the requests that a killed app had started are known.
The apps of one service may share a journal. The start and end of each job, each event and each call with an `X-Id` are
also written to JOURNAL.runs. The path selects the behaviour:

    /hold/<name>       respond after the test has requested /release/<name>
    /sleep/<seconds>   work for that long, then continue as for any other path
    /parent            send a child job to the URL that the JSON body gives for this app's port, and respond with 500
                       unless it succeeds soon
    /approval/<time>   save the step `payment`, and wait that long for `approval`. The JSON body gives the address of each
                       app port's sidecar
    /status/<number>   respond with that status
    /bytes/<number>    respond with that many bytes
    /garbage           send invalid HTTP
    /half              send part of a response, then close the connection
    /mode/<mode>       set the behaviour for all other paths: `healthy` (echo), `slow` (hold until the mode changes),
                       `garbage`, `half`, or a status
    /download/<count>  send that many blocks (`make_block`), chunked, as fast as they are read
    /upload            respond with the SHA-256 of the body, and write it to the journal if the body is complete
    /websocket         switch protocols, and echo the raw bytes
    any other path     echo the request body

/open returns the number of downloads, uploads and WebSockets in progress.
"""

import hashlib
import json
import os
import sys
import threading
import time
import uuid
from collections import defaultdict
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection, HTTPException, parse_headers
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import urlsplit

BLOCK_BYTES = 64 * 1024
CHILD_PREFIX = "child of "
"""A child job's X-Id is its parent's, with this prefix."""
MAX_PARENT_SECONDS = 3.5
"""Waiting stops a parent's timeout, so a test could not tell whether a longer run has timed out."""
VALUES_TIMEOUT_SECONDS = 2


def make_block(call_id: str, index: int) -> bytes:
    """Return a part of a streamed body that differs from the parts at all other positions and of all other calls."""
    return hashlib.sha256(f"{call_id}/{index}".encode()).digest() * (BLOCK_BYTES // 32)


class App(ThreadingHTTPServer):
    request_queue_size = 1024

    def __init__(self, port: int, journal: str) -> None:
        self._journal = os.open(journal, os.O_WRONLY | os.O_APPEND | os.O_CREAT)
        self._runs = os.open(f"{journal}.runs", os.O_WRONLY | os.O_APPEND | os.O_CREAT)
        self.released: dict[str, threading.Event] = defaultdict(threading.Event)
        self.open_streams: set[Handler] = set()
        self._mode_changed = threading.Condition()
        self._current_mode = "healthy"
        super().__init__(("127.0.0.1", port), Handler)

    def write_journal(self, record: dict[str, object]) -> None:
        """Append a record in a single write, so that the lines of apps that share the journal do not interleave."""
        os.write(self._journal, json.dumps(record).encode() + b"\n")

    def write_run(self, *fields: object) -> None:
        os.write(self._runs, json.dumps([self.server_port, *fields]).encode() + b"\n")

    def set_mode(self, mode: str) -> None:
        with self._mode_changed:
            self._current_mode = mode
            self._mode_changed.notify_all()

    def wait_for_mode(self) -> str:
        """Wait until the mode is not `slow`, and return it."""
        with self._mode_changed:
            self._mode_changed.wait_for(lambda: self._current_mode != "slow")
            return self._current_mode


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    wbufsize = -1  # head and body in one write
    server: App

    def handle_one_request(self) -> None:
        try:
            super().handle_one_request()
        except ConnectionError:  # the client has disconnected
            self.close_connection = True

    def dispatch(self) -> None:
        _, action, *rest = self.path.partition("?")[0].split("/")
        name = rest[0] if rest else ""
        if action in ("download", "upload", "websocket"):
            self.handle_stream(action, name)
            return
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if action == "open":
            self.send_reply(200, b"%d" % len(self.server.open_streams))
        elif action == "release":
            self.server.released[name].set()
            self.send_reply(200, b"")
        elif action == "mode":
            self.server.set_mode(name)
            self.send_reply(200, b"")
        else:
            self.handle_app_request(action, name, body)

    def record(self, path: str) -> None:
        headers = {header.lower(): value for header, value in self.headers.items()}
        self.server.write_journal({"method": self.command, "path": path, "pid": os.getpid(), "headers": headers})

    def record_run(self, *fields: object) -> None:
        if "Meshq-Durable" in self.headers or "X-Id" in self.headers:
            self.server.write_run(self.headers["Meshq-Message-Id"], self.headers.get("X-Id", ""), *fields)

    def handle_stream(self, action: str, name: str) -> None:
        self.record(self.path)
        self.server.open_streams.add(self)
        try:
            if action == "download":
                self.connection.sendall(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n")
                for index in range(int(name)):
                    self.connection.sendall(b"%x\r\n%b\r\n" % (BLOCK_BYTES, make_block(self.headers["X-Id"], index)))
                self.connection.sendall(b"0\r\n\r\n")
            elif action == "upload":
                digest = hashlib.sha256()
                for data in self.read_chunks():
                    digest.update(data)
                self.record(f"/uploaded/{digest.hexdigest()}")
                self.send_reply(200, digest.digest())
            else:
                self.close_connection = True
                self.connection.sendall(b"HTTP/1.1 101 OK\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n")
                while data := self.connection.recv(BLOCK_BYTES):
                    self.connection.sendall(data)
        finally:
            self.server.open_streams.remove(self)

    def read_chunks(self) -> Iterator[bytes]:
        """Yield a chunked request body. Its trailers are added to the headers, as some servers do."""
        while (line := self.rfile.readline()).endswith(b"\r\n"):
            if not (size := int(line, 16)):
                for name, value in parse_headers(self.rfile).items():
                    self.headers[name] = value
                return
            yield self.rfile.read(size + 2)[:size]
        raise ConnectionError("the body is truncated")

    def handle_app_request(self, action: str, name: str, body: bytes) -> None:
        self.record(self.path)
        self.record_run(started_at := time.monotonic())
        if action == "sleep":
            threading.Event().wait(float(name))
        if action == "hold":
            self.server.released[name].wait()
        elif action not in ("status", "bytes", "garbage", "half"):
            action, name = _apply_mode(self.server.wait_for_mode(), action, name)
        if action == "parent" and not self.run_child(body, deadline=started_at + MAX_PARENT_SECONDS):
            action = "status"
            name = "500"
        steps: dict[str, object] = {}
        wait_header = f"approval={name}"
        if action == "approval":
            action = "status"
            name = str(self.run_steps(body, steps))
        has_succeeded = name.startswith("2") if action == "status" else action not in ("garbage", "half")
        self.record_run(started_at, time.monotonic(), has_succeeded, steps)
        match action:
            case "status" if steps.get("has_waited"):
                self.send_reply(429, b"", ("Meshq-Wait", wait_header))
            case "status":
                self.send_reply(int(name), b"as asked")
            case "bytes":
                self.send_reply(200, bytes(int(name)))
            case "garbage":
                self.write_and_close(b"\x00\x01 what is this\r\n\r\n")
            case "half":
                self.write_and_close(b"HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\nhalf")
            case _:
                self.send_reply(200, body)

    def run_child(self, body: bytes, deadline: float) -> bool:
        """Send the same child in each attempt, and return whether it succeeds by `deadline` (monotonic seconds)."""
        timeout = deadline - time.monotonic()
        if timeout <= 0:
            return False
        url = urlsplit(json.loads(body)[str(self.server.server_port)])
        headers = {
            "Meshq-Async": "wait=3",
            "Meshq-Parent": self.headers["Meshq-Message-Id"],
            "Idempotency-Key": self.headers["Meshq-Message-Id"],
            "X-Id": CHILD_PREFIX + self.headers["X-Id"],
        }
        try:
            with closing(HTTPConnection(url.netloc, timeout=timeout)) as sidecar:
                sidecar.request("POST", url.path, headers=headers)
                return sidecar.getresponse().status == 200
        except OSError, HTTPException:
            return False

    def run_steps(self, body: bytes, steps: dict[str, object]) -> int:
        """Return the response's status, and add what this attempt has read and done to `steps`."""
        address = json.loads(body)[str(self.server.server_port)]
        path = f"/v1/jobs/{self.headers['Meshq-Message-Id']}/values"
        try:
            with closing(HTTPConnection(address, timeout=VALUES_TIMEOUT_SECONDS)) as sidecar:
                sidecar.request("GET", path, headers={"Meshq-Api": "1"})
                if (response := sidecar.getresponse()).status != 200:
                    return 500
                values = json.load(response)
                steps["values"] = values
                if "payment" not in values:
                    payment = uuid.uuid4().hex
                    sidecar.request("PUT", f"{path}/payment", json.dumps(payment), {"Meshq-Api": "1"})
                    if sidecar.getresponse().status != 201:
                        return 500
                    steps["saved_payment"] = payment
        except OSError, HTTPException:
            return 500
        steps["has_waited"] = "approval" not in values
        return 200 if "approval" in values else 429

    do_GET = do_HEAD = do_POST = do_PUT = do_PATCH = do_DELETE = do_OPTIONS = dispatch

    def send_reply(self, status: int, body: bytes, *headers: tuple[str, str]) -> None:
        self.send_response(status)
        for name, value in headers:
            self.send_header(name, value)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("App-Pid", str(os.getpid()))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    def write_and_close(self, data: bytes) -> None:
        self.wfile.write(data)
        self.close_connection = True

    def log_message(self, format: str, *args: object) -> None:
        """Suppress the access log; the journal replaces it."""


def _apply_mode(mode: str, action: str, name: str) -> tuple[str, str]:
    if mode in ("garbage", "half"):
        return mode, ""
    return ("status", mode) if mode.isdigit() else (action, name)


if __name__ == "__main__":
    App(int(sys.argv[1]), sys.argv[2]).serve_forever()
