"""`ObjectStore`: validates keys and checksums, and connects body streams to a backend."""

import asyncio
import hashlib
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing, suppress
from pathlib import Path

from meshq.broker.blobs.backend import Backend, ObjectChunk
from meshq.broker.blobs.bucket import Bucket
from meshq.broker.blobs.directory import Directory
from meshq.core.http.streams import BodyStream
from meshq.core.protocol.blobs import BlobLocation, BlobRef, is_valid_blob_key
from meshq.interfaces.blobs import BlobCorruptError, BlobError, BlobInfo, BlobMissingError
from meshq.runtime.streams import StreamAbortedError, fill_stream, iterate_stream
from meshq.runtime.tasks import BackgroundTasks

MIN_WRITE_BYTES = 256 * 2**10
"""Smaller chunks are joined, because each one costs a thread switch, and obstore keeps each one as an object."""
MAX_LAG_SECONDS = 5.0
"""How far an upload may fall behind its minimum rate. It is the grace period of the HTTP server's own minimum."""
ABORT_SECONDS = 5.0
"""How long a cancelled upload waits for the store to discard its data."""


class ObjectStore:
    """A `BlobStore` that keeps the objects of `mesh` below `<location>/<mesh>/`. Creating it performs no I/O."""

    def __init__(self, location: BlobLocation, mesh: str) -> None:
        self._backend: Backend = Bucket(location, mesh) if location.bucket else Directory(Path(location.path, mesh))
        self._tasks = BackgroundTasks()

    @property
    def error(self) -> str:
        """Why the store last failed, with the fix; "" once an operation has succeeded."""
        return self._backend.error

    async def put(self, key: str, stream: BodyStream, min_rate: float = 0, *, outlasts_outage: bool = False) -> BlobRef:
        """Store `stream` under `key`; see `BlobStore.put`. `min_rate` is in bytes per second, and 0 disables it."""
        digest = hashlib.sha256()

        async def read_chunks() -> AsyncGenerator[bytes]:
            buffer = bytearray()
            chunks: AsyncIterator[bytes] = iterate_stream(stream)
            if min_rate:
                chunks = self._enforce_rate(chunks, min_rate)
            async for chunk in chunks:
                digest.update(chunk)
                if not buffer and len(chunk) >= MIN_WRITE_BYTES:
                    yield chunk
                    continue
                buffer += chunk
                if len(buffer) >= MIN_WRITE_BYTES:
                    yield bytes(buffer)
                    buffer.clear()
            yield bytes(buffer)

        async def write() -> Exception | None:
            """Upload the object. An expected error is returned for `put` to raise, so that the task does not fail."""
            try:
                await self._backend.write(
                    _validate_key(key), read_chunks(), stream.length, outlasts_outage=outlasts_outage
                )
            except (BlobError, StreamAbortedError, ValueError) as error:
                return StreamAbortedError(stream.error) if stream.error else error
            finally:
                stream.cancel()
            return None

        # A cancelled write could not clean up: obstore would leave the uploaded parts, and a thread would keep running.
        # Cancelling its stream makes it fail instead.
        upload_task = self._tasks.start(write(), "object upload")
        try:
            error = await asyncio.shield(upload_task)
        except asyncio.CancelledError:
            stream.cancel()
            await asyncio.wait([upload_task], timeout=ABORT_SECONDS)
            raise
        if error is not None:
            raise error
        return BlobRef(key=key, size=stream.read_bytes, sha256=digest.digest())

    async def _enforce_rate(self, chunks: AsyncIterator[bytes], min_rate: float) -> AsyncIterator[bytes]:
        """Yield `chunks`, but fail if a slow sender occupies an upload slot that other uploads are waiting for.

        The lag is how far the sender is behind `min_rate` bytes per second. Only the time spent waiting for a chunk
        counts, not the time that the backend takes to write it.
        """
        get_time = asyncio.get_running_loop().time
        lag_seconds = 0.0
        requested_at = get_time()
        async for chunk in chunks:
            lag_seconds = max(0.0, lag_seconds + get_time() - requested_at - len(chunk) / min_rate)
            if lag_seconds > MAX_LAG_SECONDS and self._backend.waiting_upload_count:
                raise StreamAbortedError(f"it arrived slower than {min_rate:.0f} bytes/s while other uploads waited")
            lag_seconds = min(lag_seconds, MAX_LAG_SECONDS)
            yield chunk
            requested_at = get_time()

    async def open(self, ref: BlobRef) -> BodyStream:
        download = self._backend.read(_validate_key(ref.key))
        first_chunk = await anext(download)
        stream = BodyStream(ref.size)

        async def fill() -> None:
            with suppress(BlobError):  # the reader gets it as `stream.error`
                async with aclosing(download), aclosing(_read_verified(ref, first_chunk, download)) as chunks:
                    await fill_stream(stream, chunks)

        # The callback covers a task that is cancelled before it has started.
        self._tasks.start(fill(), "object download").add_done_callback(lambda _: stream.abort("the store was closed"))
        return stream

    async def verify(self, ref: BlobRef) -> None:
        async with aclosing(self._backend.read(_validate_key(ref.key))) as download:
            async for _ in _read_verified(ref, await anext(download), download):
                pass

    async def delete(self, key: str) -> None:
        with suppress(BlobMissingError):
            await self._backend.delete(_validate_key(key))

    def list(self, prefix: str) -> AsyncIterator[BlobInfo]:
        if prefix:
            prefix = _validate_key(prefix.removesuffix("/"))
        return self._backend.list(prefix)

    async def close(self) -> None:
        await self._tasks.close()


async def _read_verified(
    ref: BlobRef, first_chunk: ObjectChunk, download: AsyncIterator[ObjectChunk]
) -> AsyncGenerator[bytes]:
    """Yield an object's data, given its first chunk and the download of the rest.

    The last chunk is withheld until the size and the checksum match `ref`, so that a reader never receives a complete
    but corrupt body.
    """
    data, size = first_chunk
    digest = hashlib.sha256(data)
    offset = len(data)
    while size == ref.size and data and offset < size:
        yield data
        data, size = await anext(download)
        digest.update(data)
        offset += len(data)
    if size != ref.size or digest.digest() != ref.sha256:
        difference = f"has {size} bytes instead of {ref.size}" if size != ref.size else "has the wrong checksum"
        raise BlobCorruptError(f"object {ref.key} {difference}: it was changed after it was stored")
    yield data


def _validate_key(key: str) -> str:
    if not is_valid_blob_key(key):
        raise ValueError(f"{key[:80]!r} is not a valid object key")
    return key
