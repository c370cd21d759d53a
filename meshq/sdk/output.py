"""Sends the values of `Context.emit` to the sidecar in the background, in batches."""

import asyncio
import contextvars
import json
import logging
import math
import threading
from collections import deque
from collections.abc import Awaitable, Callable, Generator
from contextlib import suppress
from typing import Any
from weakref import WeakSet

from meshq.core.errors import Code
from meshq.core.jobs.output import MAX_OUTPUT_BYTES
from meshq.runtime.tasks import wait_for_event
from meshq.sdk.bodies import JSON_CONTENT_TYPE, encode
from meshq.sdk.errors import CallError

logger = logging.getLogger(__name__)

MIN_INTERVAL_SECONDS = 0.05
MAX_INTERVAL_SECONDS = 1.0
"""The bounds of the time between two batches of one job."""
BATCHES_PER_SECOND = 400
"""What the jobs of a process send together. A request costs far more than an entry, so many jobs send larger batches."""
MAX_BATCH_BYTES = 32 * 1024
MAX_BATCH_ENTRIES = 1000
RETRY_SECONDS = 1.0
FLUSH_TIMEOUT_SECONDS = 20.0
"""How long unsent output may delay a job. It covers a Redis failover, during which the job could not finish anyway."""
MIN_FLUSH_SECONDS = 1.0

_sending_writers: WeakSet[OutputWriter] = WeakSet()


class Emitted:
    """The result of `Context.emit`. It is complete from the start, so a handler may await it or not."""

    def __await__(self) -> Generator[None]:
        yield from ()


def encode_entry(part: str, value: Any) -> bytes:
    """Return a line of a batch. Raises `TypeError` unless the value can be encoded as JSON."""
    if isinstance(value, bytes | bytearray | memoryview):
        raise TypeError("a job's output is JSON, which cannot hold bytes: decode them, or encode them as base64")
    data = encode(value, JSON_CONTENT_TYPE).body or b"null"
    return b'{"part":%b,"data":%b}\n' % (json.dumps(part).encode(), data)


def encode_reset(part: str) -> bytes:
    """Return the line of a batch that voids a part."""
    return b'{"part":%b,"reset":true}\n' % json.dumps(part).encode()


class OutputWriter:
    """Sends the output of one attempt in order, without gaps: after an entry that is lost, nothing more is sent.

    Args:
        send: Sends a batch with its idempotency key, and raises `CallError` if that fails.
        loop: The event loop on which the job was received.
        job_id: Names the job in warnings.
    """

    def __init__(
        self, send: Callable[[bytes, str], Awaitable[object]], loop: asyncio.AbstractEventLoop, job_id: str
    ) -> None:
        self._send = send
        self._loop = loop
        self._job_id = job_id
        self._lock = threading.Lock()
        """Guards the next five attributes, which the threads of a synchronous handler change too."""
        self._lines: deque[bytes] = deque()
        self._added_count = 0
        self._added_bytes = 0
        self._is_sending = False
        self._is_closed = False
        self._sent_count = 0
        self._refusal_count = 0
        """How often Redis has had no room."""
        self._failing_since = math.inf
        self._last_error = ""
        self._is_urgent = asyncio.Event()
        self._changed = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    def add(self, line: bytes) -> None:
        """Queue a result of `encode_entry` or `encode_reset`. Any thread may call this."""
        with self._lock:
            # The sidecar refuses the entry that exceeds the limit, which is then logged.
            if self._is_closed or self._added_bytes > MAX_OUTPUT_BYTES:
                return
            self._lines.append(line)
            self._added_count += 1
            self._added_bytes += len(line)
            if not self._is_sending:
                self._is_sending = True
                # The empty context keeps the requests out of the handler's trace and nested calls.
                self._loop.call_soon_threadsafe(self._start, context=contextvars.Context())

    async def flush(self, time_left: float | None) -> None:
        """Wait until the entries so far are stored or refused, given the seconds until the attempt's deadline."""
        wanted_count = self._added_count
        refusal_count = self._refusal_count
        now = self._loop.time()
        deadline = min(now, self._failing_since) + FLUSH_TIMEOUT_SECONDS
        if time_left is not None:
            deadline = min(deadline, now + max(time_left / 2, MIN_FLUSH_SECONDS))
        with suppress(TimeoutError):
            async with asyncio.timeout_at(deadline):
                while self._sent_count < wanted_count and self._refusal_count == refusal_count and not self._is_closed:
                    self._is_urgent.set()
                    self._changed.clear()
                    await self._changed.wait()

    def close(self, *, is_quiet: bool = False) -> None:
        """Stop sending, and log a warning if entries are left."""
        with self._lock:
            was_closed = self._is_closed
            self._is_closed = True
            self._lines.clear()
        if self._sent_count < self._added_count and not (was_closed or is_quiet):
            cause = self._last_error or "the attempt has ended"
            logger.warning("failed to store output of job %s: %s; the rest is dropped", self._job_id, cause)
        self._changed.set()
        if self._task is not None:
            self._task.cancel()

    def _start(self) -> None:
        if not self._is_closed:
            self._task = self._loop.create_task(self._send_batches(), name="send output")

    async def _send_batches(self) -> None:
        _sending_writers.add(self)
        try:
            while batch := self._take_batch():
                await self._send_until_stored(b"".join(batch))
                self._sent_count += len(batch)
                self._is_urgent.clear()  # a flush that needs further entries sets it again
                self._changed.set()
                if len(self._lines) < MAX_BATCH_ENTRIES:
                    interval = max(MIN_INTERVAL_SECONDS, len(_sending_writers) / BATCHES_PER_SECOND)
                    await wait_for_event(self._is_urgent, min(interval, MAX_INTERVAL_SECONDS))
        except Exception as error:  # noqa: BLE001 - output must never fail its job
            self._last_error = str(error) or repr(error)
            self.close(is_quiet=isinstance(error, CallError) and error.status == 404)  # the attempt has been ended
        finally:
            _sending_writers.discard(self)

    def _take_batch(self) -> list[bytes]:
        batch: list[bytes] = []
        size = 0
        with self._lock:
            while self._lines and len(batch) < MAX_BATCH_ENTRIES:
                size += len(self._lines[0])
                if batch and size > MAX_BATCH_BYTES:
                    break
                batch.append(self._lines.popleft())
            self._is_sending = bool(batch)
        return batch

    async def _send_until_stored(self, body: bytes) -> None:
        while True:
            try:
                await self._send(body, str(self._sent_count))
            except CallError as error:
                if error.code not in (Code.UNAVAILABLE, Code.OVERLOADED, Code.DEADLINE):
                    raise
                self._last_error = error.detail
                self._failing_since = min(self._failing_since, self._loop.time())
                self._refusal_count += error.code == Code.OVERLOADED
            else:
                self._last_error = ""
                self._failing_since = math.inf
                return
            self._changed.set()
            await asyncio.sleep(RETRY_SECONDS)
