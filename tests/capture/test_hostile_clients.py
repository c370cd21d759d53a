"""Slow and abandoned clients of both HTTP versions attack a pod's direct port, while an ordinary client uses it.

`make soak SUITE=hostile SECONDS=3600 SEED=7` is the long run. A failure prints its seed.
"""

import asyncio
import random
import resource
import socket
import struct
import threading
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
from hpack import Encoder
from hyperframe.frame import DataFrame, Frame, HeadersFrame, RstStreamFrame, SettingsFrame, WindowUpdateFrame

from meshq.http.connection import HTTP2_PREFACE
from meshq.settings.model import DEFAULT_ADMIN_PORT
from tests.capture.cluster import Cluster, Pod
from tests.capture.network import Node
from tests.fault.attacks.hostile import DURATION_SECONDS, MAX_MEMORY_BYTES, SEED
from tests.support.processes.pods import read_memory_bytes

pytestmark = [pytest.mark.long, pytest.mark.needs_program("nginx"), pytest.mark.timeout(DURATION_SECONDS * 2 + 300)]

HTTP1_PORT = 8080
HTTP2_PORT = 8082
CONFIG = """
error_log stderr crit; pid nginx.pid; daemon off; master_process off; user root; worker_rlimit_nofile 16384;
events { worker_connections 16000; }
http {
  access_log off;
  client_body_temp_path tmp; proxy_temp_path tmp; fastcgi_temp_path tmp; uwsgi_temp_path tmp; scgi_temp_path tmp;
  limit_req_zone $server_name zone=slow:1m rate=100r/s;
  large_client_header_buffers 4 64k;
  server {
    server_name site; listen 8080 backlog=4096; listen 8082 http2 backlog=4096;
    root site;
    location /slow { limit_req zone=slow burst=100000; }
    location /uploads/ { dav_methods PUT; client_max_body_size 0; }
  }
}
"""
CONNECTIONS_PER_ATTACK = 100
MAX_HOLD_SECONDS = 30.0
"""How long an attacker keeps a connection. That is beyond the deadline for a request's headers."""
RAMP_SECONDS = MAX_HOLD_SECONDS / 2
"""The attackers arrive over this time. They are slow clients, and not a flood that uses up the sidecar's CPU."""
MAX_ORDINARY_SECONDS = 20
STREAMS_PER_CONNECTION = 50
COOKIE = b"Cookie: " + b"a" * 60_000 + b"\r\n"


def format_head(request_line: bytes, headers: bytes = b"") -> bytes:
    return request_line + b" HTTP/1.1\r\nHost: site\r\n" + headers + b"\r\n"


def format_upload(headers: bytes, sent_bytes: int) -> bytes:
    return format_head(b"PUT /uploads/stalled", headers) + b"a" * sent_bytes


def format_streams(method: str, path: str, list_further_frames: Callable[[int], list[Frame]], agent: str = "") -> bytes:
    """Return an HTTP/2 connection's bytes. Compression repeats a large header in each stream at the cost of one byte."""
    encoder = Encoder()
    headers = [(":method", method), (":scheme", "http"), (":authority", "site"), (":path", path)]
    headers.append(("user-agent", agent + "a" * 3000))
    flags = ["END_HEADERS", "END_STREAM"] if method == "GET" else ["END_HEADERS"]
    frames: list[Frame] = [SettingsFrame()]
    for stream_id in range(1, 2 * STREAMS_PER_CONNECTION, 2):
        frames.append(HeadersFrame(stream_id, encoder.encode(headers), flags=flags))
        frames.extend(list_further_frames(stream_id))
    return HTTP2_PREFACE + b"".join(frame.serialize() for frame in frames)


HTTP1_ATTACKS = {
    "silence": b"",
    "incomplete headers": b"GET /page HTTP/1.1\r\n" + COOKIE,
    "stalled small upload": format_upload(b"Content-Length: 200000\r\n", sent_bytes=190_000),
    "stalled large upload": format_upload(b"Content-Length: 4000000\r\n", sent_bytes=2_000_000),
    "stalled streamed upload": format_upload(b"Content-Length: 100000000\r\n", sent_bytes=500_000),
    "stalled chunked upload": format_head(b"PUT /uploads/stalled", b"Transfer-Encoding: chunked\r\n") + b"ffff\r\naa",
    "stalled Negotiate upload": format_upload(b"Authorization: Negotiate x\r\nContent-Length: 900000\r\n", 500_000),
    "unread response": format_head(b"GET /large"),
    "unread Negotiate response": format_head(b"GET /large", b"Authorization: Negotiate x\r\n"),
    "abandoned request": format_head(b"GET /slow", COOKIE),
    "abandoned Negotiate request": format_head(b"GET /slow", b"Authorization: Negotiate x\r\n" + COOKIE),
    "unread probe": format_head(b"GET /large", b"User-Agent: kube-probe/1.34\r\n"),
    "other protocol": b"\x16\x03\x01" + bytes(100_000),
}
HTTP2_ATTACKS = {
    "incomplete preface": HTTP2_PREFACE[:10],
    "idle HTTP/2": HTTP2_PREFACE + SettingsFrame().serialize(),
    "incomplete HEADERS": HTTP2_PREFACE + SettingsFrame().serialize() + HeadersFrame(1, bytes(16_000)).serialize(),
    "stalled streams": format_streams("PUT", "/uploads/stalled", lambda stream: [DataFrame(stream, bytes(1000))]),
    "unread streams": format_streams("GET", "/large", lambda stream: [WindowUpdateFrame(stream, 2**30)]),
    "unread probe streams": format_streams("GET", "/large", lambda _: [], agent="kube-probe/"),
    "reset streams": format_streams("GET", "/slow", lambda stream: [RstStreamFrame(stream, error_code=8)]),
}


class Attacker:
    """Keeps `CONNECTIONS_PER_ATTACK` connections of each attack open. It never reads, and leaves with a reset."""

    def __init__(self, source: Pod, target: Pod) -> None:
        self.connection_counts = Counter[str]()
        self.stop_event = threading.Event()
        self._source = source
        self._target_ip = target.ip
        self._random = random.Random(SEED)
        self._turn = asyncio.Lock()
        with target.inside():  # another host that used this port would be exempt from admission, like the kubelet
            self._admin = socket.create_connection(("127.0.0.1", DEFAULT_ADMIN_PORT))
        self._admin.setblocking(False)

    def run(self) -> None:
        with self._admin, self._source.inside():
            asyncio.run(self._run_attacks())

    async def _run_attacks(self) -> None:
        async with asyncio.TaskGroup() as group:
            clients = [
                group.create_task(self._repeat(name, port, data))
                for port, attacks in ((HTTP1_PORT, HTTP1_ATTACKS), (HTTP2_PORT, HTTP2_ATTACKS))
                for name, data in attacks.items()
                for _ in range(CONNECTIONS_PER_ATTACK)
            ]
            await asyncio.to_thread(self.stop_event.wait)
            for client in clients:
                client.cancel()

    async def _repeat(self, name: str, port: int, data: bytes) -> None:
        await asyncio.sleep(self._random.uniform(0, RAMP_SECONDS))
        while True:
            await self._wait_for_idle_sidecar()
            with socket.socket() as connection, suppress(TimeoutError):
                connection.setblocking(False)
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                async with asyncio.timeout(self._random.uniform(0, MAX_HOLD_SECONDS)):
                    await self._attack(connection, name, port, data)

    async def _wait_for_idle_sidecar(self) -> None:
        """Leave the sidecar as much time as its last work took, so that the attack is no flood on a slow machine."""
        loop = asyncio.get_running_loop()
        async with self._turn:
            started_at = time.monotonic()
            await loop.sock_sendall(self._admin, b"HEAD /livez HTTP/1.1\r\nHost: localhost\r\n\r\n")
            assert await loop.sock_recv(self._admin, 4096), "the sidecar has closed the admin connection"
            await asyncio.sleep(time.monotonic() - started_at)

    async def _attack(self, connection: socket.socket, name: str, port: int, data: bytes) -> None:
        loop = asyncio.get_running_loop()
        with suppress(ConnectionError):
            await loop.sock_connect(connection, (self._target_ip, port))
            self.connection_counts[name] += 1
            await loop.sock_sendall(connection, data)
        await loop.create_future()


def start_nginx(pod: Pod) -> None:
    (pod.folder / "site/uploads").mkdir(parents=True)
    (pod.folder / "site/page").write_text("welcome")
    (pod.folder / "site/slow").write_text("at last")
    (pod.folder / "site/large").write_bytes(bytes(3 * 2**20))
    (pod.folder / "nginx.conf").write_text(CONFIG)
    pod.start("nginx", "-p", str(pod.folder), "-c", "nginx.conf", log="nginx.log")


def use_site(client: Pod, ip: str) -> list[int]:
    """Load a page and send a form with each HTTP version, on new connections, and return the statuses."""
    statuses = []
    for port, version in ((HTTP1_PORT, "--http1.1"), (HTTP2_PORT, "--http2-prior-knowledge")):
        options = (version, "--max-time", str(MAX_ORDINARY_SECONDS))
        statuses.append(client.curl(f"http://{ip}:{port}/page", *options).status)
        statuses.append(client.curl(f"http://{ip}:{port}/uploads/form", *options, "-XPUT", "-da=1").status)
    return statuses


@pytest.fixture(scope="module")
def node_class() -> type[Node]:
    """The sidecar is the same on both kinds of node."""
    return Node


@pytest.mark.parametrize("annotations", [{"meshq.io/app-concurrency": "4"}, {}], ids=["declared", "undeclared"])
def test_ordinary_client_is_served_within_the_memory_limit_beside_hostile_ones(
    cluster: Cluster, annotations: dict[str, str]
) -> None:
    print(f"hostile clients: SEED={SEED} SECONDS={DURATION_SECONDS:g}")
    _, max_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_files, max_files))
    ports = {"http": HTTP1_PORT, "h2c": HTTP2_PORT}
    pod = cluster.deploy(f"site{len(annotations)}", ports, start_nginx, annotations=annotations).pod
    attacker = Attacker(cluster.ingress_client, pod)
    statuses = Counter[int]()
    slowest_seconds = 0.0

    with ThreadPoolExecutor() as pool:
        attack = pool.submit(attacker.run)
        ends_at = time.monotonic() + RAMP_SECONDS + DURATION_SECONDS
        try:
            while (started_at := time.monotonic()) < ends_at:
                statuses.update(use_site(cluster.ingress_client, pod.ip))
                slowest_seconds = max(slowest_seconds, time.monotonic() - started_at)
        finally:
            attacker.stop_event.set()
        attack.result()

    peak_bytes = read_memory_bytes(pod.sidecar.pid, "VmHWM:")
    print(f"hostile clients: {attacker.connection_counts.total()} connections, {peak_bytes // 2**20} MiB at most")
    print(f"ordinary client: statuses {dict(statuses)}, at most {slowest_seconds:.1f} s for four requests")
    assert attacker.connection_counts.keys() == HTTP1_ATTACKS.keys() | HTTP2_ATTACKS.keys()
    assert statuses.keys() <= {200, 201, 204}
    assert pod.sidecar.has_logged("MESHQ_MAX_MEMORY"), "the attack was too weak to fill the memory"
    assert peak_bytes < MAX_MEMORY_BYTES
    assert pod.count_deliveries() >= statuses.total(), "the requests bypassed the sidecar"
    assert not pod.sidecar.has_logged("Traceback")
