"""Traffic that depends on its connection or bends HTTP's grammar, between a raw client and a small server."""

import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http.client import HTTPResponse, parse_headers
from http.server import BaseHTTPRequestHandler
from queue import SimpleQueue
from socketserver import StreamRequestHandler

import pytest

from tests.capture.cluster import Cluster, Pod, Service
from tests.capture.network import TIMEOUT_SECONDS

pytestmark = pytest.mark.long

HTTP_PORT = 8080
GREETING_PORT = 8081
GREETING = b"220 ready\r\n"
ALL_BYTES = bytes(range(256))
CHUNKED = b"Transfer-Encoding: chunked\r\n"
CHUNKS = b"\r\n2\r\nok\r\n0\r\n\r\n"
GET = b"GET / HTTP/1.1\r\nHost: app\r\n"
POST = b"POST / HTTP/1.1\r\nHost: app\r\n"
IRREGULAR_RESPONSES = {
    "/repeated-chunked": b"HTTP/1.1 200 \r\n" + CHUNKED + CHUNKED + CHUNKS,
    "/padded-chunk": b"HTTP/1.1 200 OK\r\n" + CHUNKED + b"\r\n2  \r\nok\r\n0\r\n\r\n",
    "/identity": b"HTTP/1.1 200 OK\r\nTransfer-Encoding: identity\r\n\r\nok",
    "/folded": b"HTTP/1.1 200 OK\r\nA: b\r\n c\r\nContent-Length: 2\r\n\r\nok",
    "/space-before-colon": b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\nA : b\r\n\r\nok",
    "/bare-lf": b"HTTP/1.0 200\nA: b\n\nok",
}
TUNNELS = {
    "websocket": (GET + b"Connection: Upgrade\r\nUpgrade: websocket\r\n\r\n", 101, True),
    "custom-upgrade": (POST + b"Connection: Upgrade\r\nUpgrade: SPDY/3.1\r\nContent-Length: 0\r\n\r\n", 101, False),
    "connect": (b"CONNECT example.com:443 HTTP/1.1\r\nHost: example.com:443\r\n\r\n", 200, False),
}
"""The request, the expected status, and whether the mesh carries the tunnel."""
REQUESTS = {
    "http-1.0": (b"GET / HTTP/1.0\r\n\r\n", True),
    "repeated-length": (POST + b"Content-Length: 2\r\nContent-Length: 2\r\n\r\nok", True),
    "repeated-chunked": (POST + CHUNKED + CHUNKED + CHUNKS, True),
    "padded-chunk": (POST + CHUNKED + b"\r\n2 \r\nok\r\n0\r\n\r\n", True),
    "forward-proxy": (
        b"GET http://example.com/ HTTP/1.1\r\nHost: example.com\r\nProxy-Authorization: a\r\n\r\n",
        False,
    ),
    "no-host": (b"GET / HTTP/1.1\r\n\r\n", False),
    "folded": (GET + b"A: b\r\n c\r\n\r\n", False),
    "bare-lf": (b"GET / HTTP/1.1\nHost: app\n\n", False),
}
"""The request, and whether the mesh carries it."""
WAIT_EVENTS = SimpleQueue[str]()
"""What the app observes during a request for /wait."""


class App(BaseHTTPRequestHandler):
    """Echoes requests and tunnels. As with NTLM, a two-step handshake authenticates the connection."""

    protocol_version = "HTTP/1.1"
    handshake_steps = 0

    def do_GET(self) -> None:
        if self.path in IRREGULAR_RESPONSES:
            self.wfile.write(IRREGULAR_RESPONSES[self.path])
            self.close_connection = True
        elif "Upgrade" in self.headers:
            self.send_response(101)
            self.send_header("Connection", "Upgrade")
            self.send_header("Upgrade", self.headers["Upgrade"])
            self._echo_tunnel()
        elif self.path == "/framing":
            body = self._read_body()
            self.send_response(200)
            self._send_body(f"{self.headers['Expect']} {self.headers['Transfer-Encoding']} {body!r}".encode())
        elif self.path == "/wait":
            WAIT_EVENTS.put("started")
            with suppress(ConnectionError):
                self.rfile.read()
            WAIT_EVENTS.put("disconnected")
        elif self.path == "/ntlm":
            self.handshake_steps += "Authorization" in self.headers
            self.send_response(200 if self.handshake_steps >= 2 else 401)
            self.send_header("WWW-Authenticate", "NTLM")
            self._send_body(b"")
        else:
            body = self._read_body()
            self.send_response(200)
            self._send_body(f"{self.command} {self.path} {self.headers['Proxy-Authorization']} {body!r}".encode())

    def do_POST(self) -> None:
        self.do_GET()

    def do_CONNECT(self) -> None:
        self.send_response(200)
        self._echo_tunnel()

    def _read_body(self) -> bytes:
        if "Transfer-Encoding" not in self.headers:
            return self.rfile.read(int(self.headers.get("Content-Length", 0)))
        body = b""
        while size := int(self.rfile.readline(), base=16):
            body += self.rfile.read(size)
            self.rfile.readline()
        self.rfile.readline()
        return body

    def _send_body(self, body: bytes) -> None:
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def _echo_tunnel(self) -> None:
        self.end_headers()
        self.close_connection = True
        echo_until_eof(self)


class Greeter(StreamRequestHandler):
    """Speaks first, like an SMTP or MySQL server."""

    def handle(self) -> None:
        self.wfile.write(GREETING)
        echo_until_eof(self)


def echo_until_eof(handler: StreamRequestHandler) -> None:
    with suppress(ConnectionError):
        while data := handler.rfile.read1():
            handler.wfile.write(data)
        handler.wfile.write(b"bye")


class Connection:
    """A client that sends exactly the bytes that it is given."""

    def __init__(self, sock: socket.socket) -> None:
        self.socket = sock
        self.reader = sock.makefile("rb")

    def request(self, data: bytes) -> tuple[int, bytes]:
        self.socket.sendall(data)
        return self.read_response()

    def read_response(self) -> tuple[int, bytes]:
        status = int(self.reader.readline().split()[1])
        headers = parse_headers(self.reader)
        if status == 100:
            return self.read_response()
        return status, self.reader.read(int(headers.get("Content-Length", 0)))

    def echo_and_half_close(self) -> bytes:
        self.socket.sendall(ALL_BYTES)
        echo = self.reader.read(len(ALL_BYTES))
        self.socket.shutdown(socket.SHUT_WR)
        return echo + self.reader.read()


@contextmanager
def connect(pod: Pod, app: Service, port: int = HTTP_PORT) -> Iterator[Connection]:
    with pod.inside():
        connection = Connection(socket.create_connection((app.ip, port), TIMEOUT_SECONDS))
    with connection.socket, connection.reader:
        yield connection


def start_app(pod: Pod) -> None:
    pod.serve(HTTP_PORT, App)
    pod.serve(GREETING_PORT, Greeter)


@pytest.fixture(scope="module")
def app(cluster: Cluster) -> Service:
    return cluster.deploy("app", {"http": HTTP_PORT, "http-misnamed": GREETING_PORT}, start_app)


@pytest.fixture(scope="module")
def unscaled_app(cluster: Cluster) -> Service:
    """For clients that half-close. Like nginx, a sidecar that admits direct requests takes that for a disconnect."""
    return cluster.deploy("unscaled", {"http": HTTP_PORT}, start_app, is_scaled=False)


@pytest.mark.parametrize("path", IRREGULAR_RESPONSES)
def test_irregular_response_is_delivered(app: Service, path: str) -> None:
    def fetch(pod: Pod) -> tuple[int, bytes]:
        with connect(pod, app) as connection, HTTPResponse(connection.socket) as response:
            connection.socket.sendall(f"GET {path} HTTP/1.1\r\nHost: app\r\n\r\n".encode())
            response.begin()
            return response.status, response.read()

    assert app.compare(fetch) == (200, b"ok")


@pytest.mark.parametrize(("data", "uses_mesh"), REQUESTS.values(), ids=REQUESTS)
@pytest.mark.parametrize("half_closes", [False, True], ids=["open", "half-closed"])
def test_irregular_request_is_delivered(
    app: Service, unscaled_app: Service, data: bytes, uses_mesh: bool, half_closes: bool
) -> None:
    service = unscaled_app if half_closes else app

    def send(pod: Pod) -> tuple[int, bytes]:
        with connect(pod, service) as connection:
            connection.socket.sendall(data)
            if half_closes:
                connection.socket.shutdown(socket.SHUT_WR)
            return connection.read_response()

    assert service.compare(send, uses_mesh=uses_mesh)[0] == 200


@pytest.mark.parametrize("is_reused", [False, True], ids=["first-request", "second-request"])
@pytest.mark.parametrize(("data", "status", "uses_mesh"), TUNNELS.values(), ids=TUNNELS)
def test_tunnel_carries_bytes_and_a_half_close(
    unscaled_app: Service, data: bytes, status: int, uses_mesh: bool, is_reused: bool
) -> None:
    def use_tunnel(pod: Pod) -> tuple[int, bytes]:
        with connect(pod, unscaled_app) as connection:
            if is_reused:
                connection.request(GET + b"\r\n")
            handshake_status, _ = connection.request(data)
            return handshake_status, connection.echo_and_half_close()

    assert unscaled_app.compare(use_tunnel, uses_mesh=uses_mesh) == (status, ALL_BYTES + b"bye")


def test_ntlm_authenticates_only_its_own_connection(app: Service) -> None:
    anonymous = b"GET /ntlm HTTP/1.1\r\nHost: app\r\n\r\n"
    handshake = b"GET /ntlm HTTP/1.1\r\nHost: app\r\nAuthorization: NTLM TlRMTVNTUAA=\r\n\r\n"

    def authenticate(pod: Pod) -> tuple[list[int], int]:
        with connect(pod, app) as connection:
            statuses = [connection.request(data)[0] for data in (anonymous, handshake, handshake, anonymous)]
            with connect(pod, app) as other_connection:
                return statuses, other_connection.request(anonymous)[0]

    assert app.compare(authenticate, uses_mesh=False) == ([401, 401, 200, 200], 401)


def test_server_may_speak_first(app: Service) -> None:
    def listen_first(pod: Pod) -> bytes:
        with connect(pod, app, GREETING_PORT) as connection:
            return connection.reader.readline() + connection.echo_and_half_close()

    assert app.compare(listen_first, uses_mesh=False) == GREETING + ALL_BYTES + b"bye"


@pytest.mark.parametrize("name", TUNNELS)
def test_direct_tunnel_carries_bytes(app: Service, name: str) -> None:
    data, status, _ = TUNNELS[name]
    with connect(app.cluster.ingress_client, app) as connection:
        assert connection.request(data)[0] == status
        connection.socket.sendall(ALL_BYTES)
        assert connection.reader.read(len(ALL_BYTES)) == ALL_BYTES


def test_client_that_half_closes_receives_its_pipelined_responses(unscaled_app: Service) -> None:
    def send_and_half_close(pod: Pod) -> list[object]:
        with connect(pod, unscaled_app) as connection:
            connection.socket.sendall(GET + b"\r\n" + POST + b"Content-Length: 2\r\n\r\nok")
            connection.socket.shutdown(socket.SHUT_WR)
            return [connection.read_response(), connection.read_response(), connection.reader.read()]

    assert unscaled_app.compare(send_and_half_close) == [(200, b"GET / None b''"), (200, b"POST / None b'ok'"), b""]


def test_proxy_request_may_be_pipelined_between_ordinary_requests(unscaled_app: Service) -> None:
    proxy_request, _ = REQUESTS["forward-proxy"]

    def send_and_half_close(pod: Pod) -> list[tuple[int, bytes]]:
        with connect(pod, unscaled_app) as connection:
            connection.socket.sendall(GET + b"\r\n" + proxy_request + GET + b"\r\n")
            connection.socket.shutdown(socket.SHUT_WR)
            return [connection.read_response() for _ in range(3)]

    assert unscaled_app.compare(send_and_half_close, uses_mesh=False)[1] == (200, b"GET http://example.com/ a b''")


def test_app_sees_that_its_client_has_disconnected(app: Service) -> None:
    def disconnect(pod: Pod) -> str:
        with connect(pod, app) as connection:
            connection.socket.sendall(b"POST /wait HTTP/1.1\r\nHost: app\r\n\r\n")
            assert WAIT_EVENTS.get(timeout=TIMEOUT_SECONDS) == "started"
        return WAIT_EVENTS.get(timeout=TIMEOUT_SECONDS)

    assert app.compare(disconnect) == "disconnected"


def test_framing_headers_arrive_if_an_aws_signature_covers_them(app: Service) -> None:
    head = (
        b"POST /framing HTTP/1.1\r\nHost: app\r\nExpect: 100-continue\r\n"
        b"Authorization: AWS4-HMAC-SHA256 Credential=a, SignedHeaders=expect;host;transfer-encoding, Signature=b\r\n"
    )

    def send(pod: Pod) -> tuple[int, bytes]:
        with connect(pod, app) as connection:
            return connection.request(head + CHUNKED + CHUNKS)

    assert app.compare(send) == (200, b"100-continue chunked b'ok'")
