"""The overload benchmark's HTTP client.

It shares the machine with a saturated mesh, so it uses epoll directly: a call costs a write and a read, but no task or
timer. Each call in flight has its own keep-alive connection.
"""

import random
import re
import select
import socket
import struct
import time
from collections import Counter, deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from itertools import takewhile

from benchmarks.measure import BODY
from tests.support.servers.processes import LOOPBACK

INTERVAL_SECONDS = 0.5
PROMPT_SECONDS = 1.0
MAX_CONNECTIONS = 16_000
"""Keeps the client within the ephemeral port range. A call that needs a further connection fails as `unsent`."""
_CONNECT_BATCH_SIZE = 256
"""Less than the listen backlog of nginx and of a sidecar."""
_RESET_ON_CLOSE = struct.pack("ii", 1, 0)  # connections in TIME_WAIT would use up the ports
_CONTENT_LENGTH = re.compile(rb"\r\ncontent-length: *(\d+)", re.IGNORECASE)
_ERROR_CODE = re.compile(rb"\r\nmeshq-error:( \S+)", re.IGNORECASE)


@dataclass
class Interval:
    """The calls that arrived or ended during one `INTERVAL_SECONDS`."""

    arrivals: int = 0
    successes: int = 0
    failures: dict[str, int] = field(default_factory=dict)
    """Counts by status and error code, or by `late` (200 after the timeout), `timeout`, `closed` or `unsent`."""
    in_flight: int = 0
    """The calls without a response at the end of the interval."""
    prompt_arrivals: int = 0
    """The arrivals that have succeeded within `PROMPT_SECONDS`, in this interval or a later one."""


def count_failures(timeline: Iterable[Interval]) -> Counter[str]:
    return sum((Counter(interval.failures) for interval in timeline), Counter[str]())


def generate_arrivals(rate: float, seconds: int) -> list[float]:
    """Return sorted random arrival times. Each second has `rate` of them, so that a short run offers the stated load."""
    rng = random.Random(0)
    return sorted(number // rate + rng.random() for number in range(int(rate * seconds)))


@dataclass(slots=True, eq=False)
class _Connection:
    sock: socket.socket
    port: int
    received: bytes = b""


class LoadClient:
    """Sends the calls of one measurement. All times are in seconds from the start of `run`.

    A call succeeds if its body is echoed within `timeout` of its scheduled arrival. The client sends the timeout as
    `Meshq-Timeout`. It waits for a late response, unless it `disconnects` at the timeout.
    """

    def __init__(
        self, ports: Sequence[int], path: str, timeout: float, host: str = LOOPBACK, *, disconnects: bool = False
    ) -> None:
        self.timeline: list[Interval] = []
        self.latencies: list[float] = []
        """The latency of each successful call."""
        self.max_lag = 0.0
        """The longest delay between a scheduled arrival and its request. If it is high, the client was out of CPU."""
        self._host = host
        self._ports = ports
        self._disconnects = disconnects
        self._timeout = timeout
        self._request = (
            f"POST {path} HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
            f"Meshq-Timeout: {timeout * 1000:.0f}ms\r\nContent-Length: {len(BODY)}\r\n\r\n"
        ).encode() + BODY
        self._poller = select.epoll()
        self._connections: dict[int, _Connection] = {}
        self._idle: dict[int, list[_Connection]] = {port: [] for port in ports}
        self._arrived_at: dict[_Connection, float] = {}
        self._interval = Interval()

    def close(self) -> None:
        for connection in self._connections.values():
            connection.sock.close()
        self._poller.close()

    def open_connections(self, count: int) -> None:
        """Fill the connection pool before the measurement."""
        for port in self._ports:
            for remaining in reversed(range(min(count, MAX_CONNECTIONS) // len(self._ports))):
                self._idle[port].append(self._connect(port))
                if remaining % _CONNECT_BATCH_SIZE == 0:
                    # Any response shows that the server has accepted the earlier connections.
                    with socket.create_connection((self._host, port), timeout=30) as probe:
                        probe.sendall(b"GET /v1/self HTTP/1.1\r\nHost: localhost\r\n\r\n")
                        probe.recv(65536)

    def run(
        self,
        seconds: float,
        arrivals: Iterable[float] = (),
        concurrency: int = 0,
        events: Iterable[tuple[float, Callable[[], object]]] = (),
        until: Callable[[list[Interval]], object] = lambda _: False,
    ) -> None:
        """Send calls for at most `seconds`.

        Args:
            arrivals: The sorted arrival times of an open loop. Each call goes to a random port.
            concurrency: The number of calls that a closed loop keeps in flight.
            events: Functions to call, sorted by their times.
            until: Receives the timeline after each interval, and returns a true value to end the run.
        """
        rng = random.Random(0)
        pending_arrivals = deque(arrivals)
        pending_events = deque(events)
        started_at = time.perf_counter()
        for number in range(concurrency):
            self._send(self._ports[number % len(self._ports)], arrived_at=0.0)
        for number in range(round(seconds / INTERVAL_SECONDS)):
            ends_at = (number + 1) * INTERVAL_SECONDS
            while (now := time.perf_counter() - started_at) < ends_at:
                while pending_events and pending_events[0][0] <= now:
                    _, action = pending_events.popleft()
                    action()
                while pending_arrivals and pending_arrivals[0] <= now:
                    self.max_lag = max(self.max_lag, now - pending_arrivals[0])
                    self._send(rng.choice(self._ports), pending_arrivals.popleft())
                if self._disconnects:
                    self._abandon_late_calls(now)
                wake_at = min(ends_at, pending_arrivals[0]) if pending_arrivals else ends_at
                for descriptor, mask in self._poller.poll(max(0, started_at + wake_at - time.perf_counter())):
                    connection = self._connections[descriptor]
                    now = time.perf_counter() - started_at
                    if self._handle_event(connection, mask, now) and concurrency:
                        self._send(connection.port, now)
            self._interval.in_flight = len(self._arrived_at)
            self.timeline.append(self._interval)
            self._interval = Interval()
            if until(self.timeline):
                break
        # A closed loop precedes other measurements, and a sidecar could take its abandoned calls for overload.
        while concurrency and self._arrived_at and (ready := self._poller.poll(self._timeout)):
            for descriptor, mask in ready:
                self._handle_event(self._connections[descriptor], mask, time.perf_counter() - started_at)

    def _abandon_late_calls(self, now: float) -> None:
        for connection in list(takewhile(lambda each: now - self._arrived_at[each] > self._timeout, self._arrived_at)):
            del self._arrived_at[connection]
            self._count_failure("timeout")
            self._disconnect(connection)

    def _connect(self, port: int) -> _Connection:
        sock = socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_ON_CLOSE)
        sock.connect_ex((self._host, port))
        self._poller.register(sock, select.EPOLLIN)
        connection = _Connection(sock, port)
        self._connections[sock.fileno()] = connection
        return connection

    def _send(self, port: int, arrived_at: float) -> None:
        self._interval.arrivals += 1
        idle = self._idle[port]
        if not idle and len(self._connections) >= MAX_CONNECTIONS:
            self._count_failure("unsent")
            return
        connection = idle.pop() if idle else self._connect(port)
        self._arrived_at[connection] = arrived_at
        self._write(connection)

    def _write(self, connection: _Connection) -> None:
        try:
            connection.sock.send(self._request)
        except OSError:  # still connecting, or closed, which the next poll reports
            self._poller.modify(connection.sock, select.EPOLLOUT)

    def _handle_event(self, connection: _Connection, mask: int, now: float) -> bool:
        """Return whether a call has ended."""
        if mask == select.EPOLLOUT:
            self._poller.modify(connection.sock, select.EPOLLIN)
            self._write(connection)
            return False
        try:
            data = connection.sock.recv(8192)
        except OSError:
            data = b""
        if connection not in self._arrived_at:
            self._idle[connection.port].remove(connection)
            self._disconnect(connection)
            return False
        if not data:
            del self._arrived_at[connection]
            self._count_failure("closed")
            self._disconnect(connection)
            return True

        connection.received += data
        head, separator, body = connection.received.partition(b"\r\n\r\n")
        latency = now - self._arrived_at[connection]
        if body != BODY:
            length = _CONTENT_LENGTH.search(head)
            if not separator or not length or len(body) < int(length[1]):
                return False
            code = _ERROR_CODE.search(head)
            self._count_failure((head[9:12] + (code[1] if code else b"")).decode())
        elif latency > self._timeout:
            self._count_failure("late")
        else:
            self._interval.successes += 1
            self.latencies.append(latency)
            if latency <= PROMPT_SECONDS:
                number = int(self._arrived_at[connection] / INTERVAL_SECONDS)
                (self.timeline[number] if number < len(self.timeline) else self._interval).prompt_arrivals += 1
        del self._arrived_at[connection]
        connection.received = b""
        if b"\r\nconnection: close" in head.lower():
            self._disconnect(connection)
        else:
            self._idle[connection.port].append(connection)
        return True

    def _disconnect(self, connection: _Connection) -> None:
        del self._connections[connection.sock.fileno()]
        connection.sock.close()

    def _count_failure(self, reason: str) -> None:
        self._interval.failures[reason] = self._interval.failures.get(reason, 0) + 1
