"""Opens and maintains the connection to the sidecar.

A `Transport` belongs to one event loop. It connects on first use, waits for a sidecar that has not started yet, and
reconnects after a sidecar restart. It is configured by MESHQ_URL, MESHQ_TOKEN and MESHQ_HEALTH_TIMEOUT.
"""

import asyncio
import logging
import math
import os
import random
import sys
import types
from collections import deque
from collections.abc import Callable, Coroutine, Generator, Mapping
from contextlib import suppress
from contextvars import Context
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol

from meshq.core.backoff import iter_backoff
from meshq.core.diagnostics.redaction import redact_url
from meshq.core.errors import Code
from meshq.core.http.messages import HttpRequest, HttpResponse
from meshq.core.http.urls import get_url_port, split_url
from meshq.core.names import format_host_port
from meshq.core.parsing.secrets import parse_token
from meshq.sdk.errors import mesh_closed_error, mesh_error, no_sidecar_error
from meshq.sdk.times import Seconds, to_seconds
from meshq.sdk.transport.submissions import Submissions
from meshq.sdk.transport.upload import Upload

logger = logging.getLogger(__name__)
DEFAULT_URL = "http://127.0.0.1:3600"
DEFAULT_HEALTH_TIMEOUT = "60s"


@dataclass(frozen=True, slots=True)
class SidecarAddress:
    """The settings with which an app connects to its sidecar."""

    host: str = "127.0.0.1"
    port: int = 3600
    token: str = ""
    """The API token, sent in the `Meshq-Token` header of every request."""
    health_timeout: float = 60.0
    """Seconds to wait for the sidecar to become reachable. A pod's containers may start in any order."""

    @property
    def url(self) -> str:
        return f"http://{format_host_port(self.host, self.port)}"


def resolve_sidecar_address(
    environment: Mapping[str, str],
    url: str | None = None,
    token: str | None = None,
    health_timeout: Seconds | None = None,
) -> SidecarAddress:
    """Return the connection settings. The arguments take precedence over the environment.

    Raises:
        ValueError: A setting is malformed. The message names it.
    """
    parsed_url = split_url(url or environment.get("MESHQ_URL") or DEFAULT_URL)
    try:
        port = get_url_port(parsed_url) or 80
    except ValueError as error:
        raise ValueError(f"MESHQ_URL: {error}") from None
    if parsed_url.scheme != "http" or not parsed_url.hostname or parsed_url.path not in ("", "/"):
        raise ValueError(
            f"MESHQ_URL: {redact_url(parsed_url.geturl())!r} is not a valid sidecar URL: "
            f"use plain HTTP and no path, as in {DEFAULT_URL}"
        )
    try:
        if health_timeout is None:
            health_timeout = environment.get("MESHQ_HEALTH_TIMEOUT") or DEFAULT_HEALTH_TIMEOUT
        timeout_seconds = to_seconds(health_timeout)
        if not timeout_seconds:
            raise ValueError("the timeout must be greater than 0 s")
    except ValueError as error:
        raise ValueError(f"MESHQ_HEALTH_TIMEOUT: {error}") from None
    try:
        token = parse_token(environment.get("MESHQ_TOKEN", "") if token is None else token)
    except ValueError as error:
        raise ValueError(f"MESHQ_TOKEN: {error}") from None
    return SidecarAddress(parsed_url.hostname, port, token, timeout_seconds)


INITIAL_BACKOFF_SECONDS = 0.05
"""The first delay between connection attempts. It doubles after each attempt, with 50 % jitter."""
MAX_BACKOFF_SECONDS = 2.0

MAX_HELD_REQUESTS = 2000
"""The number of requests that may wait for jobs. It leaves half of the link's capacity for other requests."""

CONNECT_WARNING_DELAY_SECONDS = 3.0
"""Delay before logging that the app is waiting for its sidecar. Otherwise a manually started app would hang silently
for a minute.
"""


class RequestNotSentError(Exception):
    """The request was not sent, because the connection was closed or had no capacity for it in time.

    If the connection was closed, its `is_usable` is False and the request can safely be retried on a new connection.
    """


class SidecarConnection(Protocol):
    """A connection to the sidecar.

    In production it is the link. In a `TestMesh` it may instead forward requests to the test's event loop.
    """

    async def open(self) -> None:
        """Establish the connection.

        Raises:
            OSError: The connection failed, and another attempt may succeed.
            MeshError: The sidecar rejected the link.
        """

    @property
    def is_usable(self) -> bool: ...
    async def request(self, request: HttpRequest, timeout: float, upload: Upload | None = None) -> HttpResponse:
        """Send a request, and wait up to `timeout` seconds for the response. That time restarts as `upload` progresses.

        Raises:
            RequestNotSentError: The request was not sent.
            MeshError: The request timed out, or the connection was lost after it was sent.
        """

    @property
    def descriptors(self) -> list[int]:
        """The file descriptors of the connection's sockets."""

    async def close(self) -> None:
        """Close the connection, after a short wait for outstanding responses."""

    def close_soon(self) -> None:
        """Close the connection once it is idle. Safe in any thread, and while the event loop is shutting down."""


@types.coroutine
def without_context[T](coroutine: Coroutine[Any, Any, T]) -> Generator[Any, Any, T]:
    """Await `coroutine` without the caller's context variables.

    asyncio retains the context in which a connection was opened until the connection closes. That would keep alive
    everything that the variables reference, such as a Flask request and the SyncMesh in its `g`.

    A separate task cannot be used instead: if the caller were cancelled just after the task had opened the connection,
    the connection would leak.
    """
    # This loop does what `await` does, except that each step of the coroutine runs in an empty context.
    context = Context()
    resume: Callable[[], Any] = partial(coroutine.send, None)
    while True:
        try:
            awaited_future = context.run(resume)
        except StopIteration as stop:
            result: T = stop.value
            return result
        try:
            yield awaited_future
        except BaseException as error:  # noqa: BLE001 - thrown in by the task, and passed on to `coroutine`
            resume = partial(coroutine.throw, error)
        else:
            resume = partial(coroutine.send, None)


class Transport:
    """Sends the requests of one event loop to the sidecar, connecting and reconnecting as needed.

    Args:
        address: The sidecar's address.
        connection_factory: Creates a connection that is not open yet.
    """

    def __init__(self, address: SidecarAddress, connection_factory: Callable[[], SidecarConnection]) -> None:
        self.ref_count = 0
        """The number of open `async with mesh` blocks that use this transport."""
        self.held_request_semaphore = asyncio.Semaphore(MAX_HELD_REQUESTS)
        self._address = address
        self._connection_factory = connection_factory
        self._connection: SidecarConnection | None = None
        self._draining_connection: SidecarConnection | None = None
        """The connection that `_connection` replaced. It stays open because a draining sidecar may still respond on it.
        """
        self._connect_lock = asyncio.Lock()
        self._open_turns: deque[asyncio.Event] = deque()
        """One event for each caller of `open`, in order of arrival. The first caller connects."""
        self._closing_event = asyncio.Event()
        self.submissions = Submissions(self._closing_event)
        self._should_warn_on_slow_connect = True
        """Whether to log a warning if connecting takes long. False after the first connection or the first warning."""
        self._last_error = "still connecting"
        """Why the last attempt to connect failed."""

    def __del__(self) -> None:
        if not sys.is_finalizing() and (connection := self.connection) is not None:
            connection.close_soon()

    @property
    def connection(self) -> SidecarConnection | None:
        """The open connection. None before the first use and while the sidecar is unavailable."""
        return self._connection if self._connection is not None and self._connection.is_usable else None

    def detach_after_fork(self) -> None:
        """In a forked child process, replace the inherited sockets with /dev/null.

        Otherwise the child would keep them open, and the sidecar would not notice when the parent closes them.
        """
        for connection in (self._draining_connection, self._connection):
            if connection is None:
                continue
            for descriptor in connection.descriptors:
                devnull_fd = os.open(os.devnull, os.O_RDWR)
                os.dup2(devnull_fd, descriptor)
                os.close(devnull_fd)

    async def request(self, request: HttpRequest, timeout: float, upload: Upload | None = None) -> HttpResponse:
        """Send a request to the sidecar and return its response, connecting first if necessary.

        No request overtakes an earlier one that has waited for the connection.

        Args:
            request: The request to send.
            timeout: Time limit in seconds, including any wait for the sidecar to become reachable.
            upload: The request body, if it may have to be streamed.

        Raises:
            MeshError: The code is `unavailable` if no sidecar was reachable within `timeout` or MESHQ_HEALTH_TIMEOUT,
                `deadline` if no response arrived in time, `bad-gateway` if the connection was lost before the response,
                and `overloaded` if the link was at capacity throughout.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout
        while True:
            connection = self.connection
            if connection is None or self._open_turns:
                connection = await self.open(deadline - loop.time())
            try:
                return await connection.request(request, max(0.0, deadline - loop.time()), upload)
            except RequestNotSentError as error:
                if upload is not None and upload.has_started:
                    raise mesh_error(Code.BAD_GATEWAY, f"the upload was interrupted: {error}") from error
                if connection.is_usable:
                    raise mesh_error(Code.OVERLOADED, str(error)) from error
                # The connection closed before the request was sent, so it is safe to reconnect and try again.

    async def open(self, timeout: float = math.inf) -> SidecarConnection:
        """Return an open connection to the sidecar, connecting if necessary. Callers get it in order of arrival.

        Raises:
            MeshError: No sidecar was reachable within `timeout` seconds or MESHQ_HEALTH_TIMEOUT, whichever is shorter;
                the sidecar rejected the link; or this transport was closed.
        """
        effective_timeout = min(timeout, self._address.health_timeout)
        turn = asyncio.Event()
        self._open_turns.append(turn)
        try:
            async with asyncio.timeout(effective_timeout):
                if len(self._open_turns) > 1:
                    # With an open connection, the earlier callers have been woken, and only need to run first.
                    await (turn.wait() if self.connection is None else asyncio.sleep(0))
                return await self._connect()
        except TimeoutError:
            raise no_sidecar_error(self._address.url, effective_timeout, self._last_error) from None
        finally:
            self._open_turns.remove(turn)
            if self._open_turns:  # if this caller has failed to connect, the next one tries
                self._open_turns[0].set()

    async def _connect(self) -> SidecarConnection:
        async with self._connect_lock:
            if self.connection is None:
                await self._reconnect()
                # Wake all together. At one caller per loop iteration, a busy app's new requests would never stop queueing.
                for turn in self._open_turns:
                    turn.set()
            assert self._connection is not None
            return self._connection

    async def _reconnect(self) -> None:
        if self._connection is not None:
            if self._draining_connection is not None:
                await self._draining_connection.close()
            self._draining_connection = self._connection
            self._connection = None
        loop = asyncio.get_running_loop()
        started_at = loop.time()
        delays = iter_backoff(INITIAL_BACKOFF_SECONDS, MAX_BACKOFF_SECONDS)
        while not self._closing_event.is_set():
            try:
                connection = self._connection_factory()
                await connection.open()
                self._connection = connection
                self._should_warn_on_slow_connect = False
                return
            except OSError as error:
                self._last_error = str(error)
            if self._should_warn_on_slow_connect and loop.time() - started_at >= CONNECT_WARNING_DELAY_SECONDS:
                self._should_warn_on_slow_connect = False
                logger.warning(
                    "waiting for a sidecar at %s (%s): for local development, `meshq dev` starts one",
                    self._address.url,
                    self._last_error,
                )
            with suppress(TimeoutError):
                await asyncio.wait_for(self._closing_event.wait(), next(delays) * random.uniform(0.5, 1.5))
        raise mesh_closed_error()

    async def close(self) -> None:
        """Close the connections. Calls that are waiting for a sidecar fail with `MeshError` (`unavailable`)."""
        self._closing_event.set()
        async with self._connect_lock:
            connections = (self._draining_connection, self._connection)
            self._draining_connection = None
            self._connection = None
        for connection in connections:
            if connection is not None:
                await connection.close()
