"""`Upload`: a request body that is read from a file or an iterator while it is being sent.

`Upload.send` makes one attempt. It either reads the whole body and sends an ordinary request, or attaches a
`BodyStream` that a background task fills from the source. Only the body's size decides which, so that its Python type
changes no guarantee. Chunks that were read ahead stay buffered for the next attempt, and no retry is possible once the
receiver has started the stream.
"""

import asyncio
import inspect
import os
from collections import deque
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable, Iterator
from contextlib import ExitStack
from dataclasses import is_dataclass
from stat import S_ISREG
from typing import Any

from meshq.core.errors import Code
from meshq.core.http.messages import HttpRequest, HttpResponse
from meshq.core.http.streams import BodyStream
from meshq.runtime.streams import fill_stream
from meshq.sdk.errors import mesh_error
from meshq.sdk.transport.temporary_files import MAX_TEMPORARY_FILE_BYTES, explain_disk_errors, write_chunk

CHUNK_BYTES = 256 * 1024
"""How much is read from a file at a time. It is large enough that handing each read to a thread costs little."""
MAX_COPY_MEMORY_BYTES = 4 * 2**20
"""The size up to which the copy of a pipe or an iterator stays in memory. It is the default of MESHQ_MAX_BODY."""
_END = object()
"""Returned by `_read_item` when an iterator is exhausted."""


def is_upload_source(value: Any) -> bool:
    """Return whether a body is a path, a file or a source of chunks, as opposed to a value to encode."""
    if isinstance(value, dict | list | str | bytes | None) or hasattr(value, "model_dump_json") or is_dataclass(value):
        return False
    if isinstance(value, os.PathLike | Iterator | AsyncIterable):
        return True
    return callable(getattr(value, "read", None)) or hasattr(value, "iter_bytes")


class Upload:
    """A request body that may have to be streamed.

    Args:
        source: Bytes, a path, a binary file (synchronous or not), a streamed response, or an iterator or async iterable
            of bytes. It is not closed.
        length: The size in bytes. Default: that of the bytes or the rest of the file, if it can be determined.

    Attributes:
        length: The size in bytes, or None if it is unknown.
        is_live: Whether a source of unknown length is streamed at once, because it may depend on the response.
        read_timeout: The seconds to wait for each chunk that is read before the request is sent, or None for no limit.
        read_chunk: Returns the next chunk of the source, or b"" at its end.
        error: The exception that the source raised while it was being streamed, if any.

    Raises:
        OSError: The path does not exist, or the file cannot be read.
    """

    def __init__(self, source: Any, length: int | None = None) -> None:
        if hasattr(source, "iter_bytes"):
            source = source.iter_bytes()
        elif isinstance(source, AsyncIterable) and not hasattr(source, "read"):
            source = aiter(source)
        self.length = _get_remaining_bytes(source) if length is None else length
        self.is_live = False
        self.read_timeout: float | None = None
        self.read_chunk: Callable[[], Awaitable[bytes]] = self._read_chunk_from_source
        self.error: Exception | None = None
        self._source = source
        self._own_files = ExitStack()
        self._is_source_exhausted = isinstance(source, bytes)
        self._buffered_chunks: deque[bytes] = deque([source] if isinstance(source, bytes) else [])
        self._stream: BodyStream | None = None
        self._fill_task: asyncio.Task[None] | None = None
        """Keeps the task alive, because the event loop holds only a weak reference to it."""

    @property
    def has_started(self) -> bool:
        """Whether the body has been requested as a stream. Until then, it can be sent again."""
        return self._stream is not None and self._stream.is_started

    def estimate_memory_bytes(self) -> int:
        """Return about how much of the body is in memory while it is sent. A large file passes in chunks."""
        if isinstance(self._source, bytes):
            return min(len(self._source), MAX_COPY_MEMORY_BYTES)  # so that one body does not fill a whole budget
        return self.length if self.length is not None and self.length <= MAX_COPY_MEMORY_BYTES else CHUNK_BYTES

    def close(self) -> None:
        """Close the file that was opened for a path, and delete the copy that `compute_digest` has made."""
        self._own_files.close()

    async def compute_digest(self) -> bytes:
        """Return the body's SHA-256 digest. Call this before the body is sent.

        A regular file is read twice. Any other source can be read only once, so it is buffered, or replaced with a
        temporary copy.

        Raises:
            MeshError: The source has stalled for `read_timeout` (`deadline`), or is too large to copy (`too-large`).
            Exception: Whatever the source raised, or an `OSError` if there is no room for the copy.
        """
        from hashlib import sha256  # imported late: it loads OpenSSL, which few apps need

        if isinstance(self._source, bytes):
            if len(self._source) <= MAX_COPY_MEMORY_BYTES:  # without a thread, so that no later message overtakes it
                return sha256(self._source).digest()
            return (await asyncio.to_thread(sha256, self._source)).digest()
        digest = sha256()
        try:
            if self.length is None:
                if (body := await self.read_whole(MAX_COPY_MEMORY_BYTES)) is not None:
                    self.length = len(body)
                    return (await asyncio.to_thread(sha256, body)).digest()
                await self._replace_with_copy()
            await self._open_path()
            file = _unwrap_file(self._source)
            position = file.tell()
            async for chunk in self.iterate():
                digest.update(chunk)
            file.seek(position)
        except BaseException:
            self.close()
            raise
        return digest.digest()

    async def _replace_with_copy(self) -> None:
        from tempfile import TemporaryFile  # imported late, because few apps need it

        with explain_disk_errors():
            copy = self._own_files.enter_context(TemporaryFile())  # noqa: SIM115
        async for chunk in self.iterate(self.read_timeout):
            if copy.tell() + len(chunk) > MAX_TEMPORARY_FILE_BYTES:
                detail = (
                    f"nothing was sent, because the body exceeds the {MAX_TEMPORARY_FILE_BYTES} bytes that are copied "
                    "so that a retry of the handler can recognize it: pass a regular file"
                )
                raise mesh_error(Code.TOO_LARGE, detail)
            await asyncio.to_thread(write_chunk, copy, chunk)
        self.length = copy.tell()
        copy.seek(0)
        self._source = copy

    async def send(
        self, send: Callable[[HttpRequest], Awaitable[HttpResponse]], request: HttpRequest, max_body: int
    ) -> HttpResponse:
        """Make one attempt at a request. If the response is streamed, the upload continues until that stream ends.

        Args:
            send: Sends a request.
            request: The request, without a body.
            max_body: The size up to which a body needs no stream, in bytes (MESHQ_MAX_BODY).

        Raises:
            Exception: Whatever `send` or the source raised, or `CallTimeout` after `read_timeout`.
        """
        # A small body goes in one message, which can be retried and needs no object store.
        may_buffer = not self.is_live if self.length is None else self.length <= max_body
        body = await self.read_whole(max_body) if may_buffer else None
        if body is not None:
            return await send(request._replace(body=body))
        return await self._send_as_stream(send, request)

    async def read_whole(self, max_bytes: int) -> bytes | None:
        """Return the body, or None if it exceeds `max_bytes`. The chunks that were read stay buffered."""
        size = sum(map(len, self._buffered_chunks))
        while size <= max_bytes and not self._is_source_exhausted:
            chunk = await self._read_chunk_within(self.read_timeout)
            self._buffered_chunks.append(chunk)
            size += len(chunk)
            self._is_source_exhausted = not chunk
        return b"".join(self._buffered_chunks) if size <= max_bytes else None

    async def _read_chunk_within(self, seconds: float | None) -> bytes:
        try:
            async with asyncio.timeout(seconds) as timeout_scope:
                return await self.read_chunk()
        except TimeoutError:
            if not timeout_scope.expired():
                raise
        # The interrupted read has lost its data, so a retry would send an incomplete body.
        detail = f"nothing was sent, because the body's source produced no data for {seconds:.3g} s"
        raise mesh_error(Code.DEADLINE, detail, retryable=False)

    async def _send_as_stream(
        self, send: Callable[[HttpRequest], Awaitable[HttpResponse]], request: HttpRequest
    ) -> HttpResponse:
        """Send the request while a task copies the source into its stream.

        If the source fails, its exception is raised in place of the request's outcome.
        """
        stream = BodyStream(self.length)
        self._stream = stream
        # A timeout without a deadline, which `fill` expires to interrupt `send`. It is None outside `send`.
        cancel_scope: asyncio.Timeout | None = None

        async def fill() -> None:
            try:
                await fill_stream(stream, self.iterate())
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
            async with asyncio.timeout(delay=None) as cancel_scope:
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

    async def iterate(self, read_timeout: float | None = None) -> AsyncIterator[bytes]:
        """Yield the rest of the body. Raise `CallTimeout` if a chunk takes more than `read_timeout` seconds."""
        while self._buffered_chunks:
            yield self._buffered_chunks.popleft()
        while not self._is_source_exhausted and (chunk := await self._read_chunk_within(read_timeout)):
            yield chunk

    async def _open_path(self) -> None:
        if isinstance(self._source, os.PathLike):
            # A named pipe can block while it is opened. With a buffer, `close` would also wait for a pending read.
            file = await asyncio.to_thread(open, self._source, "rb", buffering=0)
            self._source = self._own_files.enter_context(file)

    def _read_item(self) -> Awaitable[Any]:
        """Return the source's next item, whatever the kind of source."""
        source = self._source
        if hasattr(source, "read"):
            if inspect.iscoroutinefunction(source.read):
                return source.read(CHUNK_BYTES)  # type: ignore[no-any-return]
            # Unlike `read`, `read1` returns what a pipe holds now.
            return asyncio.to_thread(getattr(source, "read1", source.read), CHUNK_BYTES)
        if isinstance(source, AsyncIterator):
            return anext(source, _END)
        # In a thread, because an iterator may block, for example on a download that needs this event loop.
        return asyncio.to_thread(next, source, _END)

    async def _read_chunk_from_source(self) -> bytes:
        await self._open_path()
        while (chunk := await self._read_item()) is not _END:
            if not isinstance(chunk, bytes | bytearray | memoryview):
                raise TypeError(
                    f"a streamed body must consist of bytes, not {type(chunk).__name__}: open files in binary mode, "
                    "encode text, or pass a list to send a JSON array"
                )
            # An empty chunk is the end of a file. From an iterator it means nothing, and is skipped.
            if chunk or hasattr(self._source, "read"):
                return bytes(chunk)
        return b""


def _unwrap_file(source: Any) -> Any:
    return getattr(source, "file", source)  # the upload objects of FastAPI and Django wrap a file


def _get_remaining_bytes(source: Any) -> int | None:
    """Return the number of bytes that are left in `source`. Return None unless it can be read twice."""
    if isinstance(source, bytes):
        return len(source)
    if isinstance(source, os.PathLike):
        status = os.stat(source)
        return status.st_size if S_ISREG(status.st_mode) and status.st_size else None
    file = _unwrap_file(source)
    if not all(hasattr(file, name) for name in ("seek", "tell")) or inspect.iscoroutinefunction(file.seek):
        return None
    try:
        position = file.tell()
        file.seek(0, os.SEEK_END)
        size: int = file.tell()
    except OSError:  # a pipe
        return None
    file.seek(position)  # if this fails, as for a decompressor that reads a pipe, the data is lost
    return size - position if size > position else None  # devices and the files in /proc report 0
