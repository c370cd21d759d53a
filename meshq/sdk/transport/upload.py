"""`Upload`: a request body that is read from a file or an iterator while it is being sent.

`Upload.send` makes one attempt. It either reads the whole body and sends an ordinary request, or attaches a
`BodyStream` that a background task fills from the source. A source cannot be rewound, so chunks that were read ahead
stay buffered for the next attempt, and no retry is possible once the receiver has started the stream.
"""

import asyncio
import inspect
import os
from collections import deque
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable, Iterator
from dataclasses import is_dataclass
from functools import cached_property, partial
from typing import Any

from meshq.core.http import HttpRequest, HttpResponse
from meshq.core.streams import BodyStream
from meshq.runtime.streams import fill_stream
from meshq.runtime.tasks import TimeLimit

CHUNK_BYTES = 256 * 1024
"""How much is read from a file at a time. It is large enough that handing each read to a thread costs little."""
_END = object()
"""Returned by `_source_reader` when an iterator is exhausted."""


def is_upload_source(value: Any) -> bool:
    """Return whether a request body is a file, an iterator or an async iterable, as opposed to a value to encode."""
    if isinstance(value, dict | list | str | bytes | None) or hasattr(value, "model_dump_json") or is_dataclass(value):
        return False
    return isinstance(value, Iterator | AsyncIterable) or callable(getattr(value, "read", None))


class Upload:
    """A request body that may have to be streamed.

    Args:
        source: Bytes, a binary file (synchronous or not), or an iterator or async iterable of bytes. It is not closed.
        length: The size in bytes. Default: that of the bytes or the rest of the file, if it can be determined.

    Attributes:
        read_chunk: Returns the next chunk of the source, or b"" at its end.
        error: The exception that the source raised while it was being streamed, if any.
    """

    def __init__(self, source: Any, length: int | None = None) -> None:
        self.source = source
        self.read_chunk: Callable[[], Awaitable[bytes]] = self._read_chunk_from_source
        self.error: Exception | None = None
        self._length = _get_remaining_bytes(source) if length is None else length
        self._is_source_exhausted = isinstance(source, bytes)
        self._buffered_chunks: deque[bytes] = deque([source] if isinstance(source, bytes) else [])
        self._stream: BodyStream | None = None
        self._fill_task: asyncio.Task[None] | None = None
        """Keeps the task alive, because the event loop holds only a weak reference to it."""

    @property
    def has_started(self) -> bool:
        """Whether the body has been requested as a stream. Until then, it can be sent again."""
        return self._stream is not None and self._stream.is_started

    async def send(
        self, send: Callable[[HttpRequest], Awaitable[HttpResponse]], request: HttpRequest, max_body: int
    ) -> HttpResponse:
        """Make one attempt at a request. If the response is streamed, the upload continues until that stream ends.

        Args:
            send: Sends a request.
            request: The request, without a body.
            max_body: The size up to which a body needs no stream, in bytes (MESHQ_MAX_BODY).

        Raises:
            Exception: Whatever `send` or the source raised.
        """
        # A small body goes in one message, which can be retried and needs no object store. The exception is a
        # request-reply body of unknown length, which may be produced slowly or depend on the response.
        if self._length is None:
            is_request_reply = request.accepts_stream  # jobs and events accept no streamed response
            may_buffer = not is_request_reply
        else:
            may_buffer = self._length <= max_body
        body = await self._read_whole(max_body) if may_buffer else None
        if body is not None:
            return await send(request._replace(body=body))
        return await self._send_as_stream(send, request)

    async def _read_whole(self, max_bytes: int) -> bytes | None:
        """Return the body, or None if it exceeds `max_bytes`. The chunks that were read stay buffered."""
        size = sum(map(len, self._buffered_chunks))
        while size <= max_bytes and not self._is_source_exhausted:
            chunk = await self.read_chunk()
            self._buffered_chunks.append(chunk)
            size += len(chunk)
            self._is_source_exhausted = not chunk
        return b"".join(self._buffered_chunks) if size <= max_bytes else None

    async def _send_as_stream(
        self, send: Callable[[HttpRequest], Awaitable[HttpResponse]], request: HttpRequest
    ) -> HttpResponse:
        """Send the request while a task copies the source into its stream.

        If the source fails, its exception is raised in place of the request's outcome.
        """
        stream = BodyStream(self._length)
        self._stream = stream
        # A timeout without a deadline, which `fill` expires to interrupt `send`. It is None outside `send`.
        cancel_scope: asyncio.Timeout | None = None

        async def fill() -> None:
            try:
                await fill_stream(stream, self._iterate())
            except Exception as error:  # noqa: BLE001 - raised in the caller's task
                self.error = error
                if cancel_scope is not None:
                    cancel_scope.reschedule(0)  # cancels the request

        def stop_filling(_: object = None) -> None:
            stream.abort("the call has ended")
            task.cancel()  # it may be waiting for the source

        task = asyncio.create_task(fill(), name="upload")
        self._fill_task = task
        try:
            async with TimeLimit(seconds=None) as cancel_scope:
                response = await send(request._replace(stream=stream))
        except BaseException as error:
            stop_filling()
            if self.error is not None and isinstance(error, Exception):
                raise self.error from self.error.__cause__
            raise
        finally:
            cancel_scope = None
        if response.stream is None:
            stop_filling()
        else:
            response.stream.add_done_callback(stop_filling)
        if self.error is not None:
            if response.stream is not None:
                response.stream.cancel()
            raise self.error
        return response

    async def _iterate(self) -> AsyncIterator[bytes]:
        while self._buffered_chunks:
            yield self._buffered_chunks.popleft()
        while not self._is_source_exhausted and (chunk := await self.read_chunk()):
            yield chunk

    @cached_property
    def _source_reader(self) -> Callable[[], Awaitable[Any]]:
        """An async function that returns the source's next item, whatever the kind of source."""
        source = self.source
        if hasattr(source, "read"):
            if inspect.iscoroutinefunction(source.read):
                return partial(source.read, CHUNK_BYTES)
            # Unlike `read`, `read1` returns what a pipe holds now.
            return partial(asyncio.to_thread, getattr(source, "read1", source.read), CHUNK_BYTES)
        if isinstance(source, AsyncIterable):
            return partial(anext, aiter(source), _END)
        # In a thread, because an iterator may block, for example on a download that needs this event loop.
        return partial(asyncio.to_thread, next, source, _END)

    async def _read_chunk_from_source(self) -> bytes:
        while (chunk := await self._source_reader()) is not _END:
            if not isinstance(chunk, bytes | bytearray | memoryview):
                raise TypeError(
                    f"a streamed body must consist of bytes, not {type(chunk).__name__}: open files in binary mode, "
                    "encode text, or pass a list to send a JSON array"
                )
            # An empty chunk is the end of a file. From an iterator it means nothing, and is skipped.
            if chunk or hasattr(self.source, "read"):
                return bytes(chunk)
        return b""


def _get_remaining_bytes(source: Any) -> int | None:
    """Return the number of bytes that are left in `source`, or None if that is unknown."""
    if isinstance(source, bytes):
        return len(source)
    file = getattr(source, "file", source)  # the upload objects of FastAPI and Django wrap a file
    if not all(hasattr(file, name) for name in ("seek", "tell")) or inspect.iscoroutinefunction(file.seek):
        return None
    try:
        position = file.tell()
        file.seek(0, os.SEEK_END)
        size: int = file.tell()
        file.seek(position)
    except OSError:  # a pipe
        return None
    return size - position if size > position else None  # devices and the files in /proc report 0
