"""Reads and writes a `BodyStream` from coroutines."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterable

from meshq.core.http.streams import BodyStream, StreamOutcome


class StreamAbortedError(ConnectionError):
    """A streamed body ended before it was complete."""


async def iterate_stream(stream: BodyStream) -> AsyncGenerator[bytes]:
    """Start the stream and yield its data as it arrives. Closing the generator cancels the stream.

    Raises:
        StreamAbortedError: The body is truncated.
    """
    readable = asyncio.Event()
    stream.add_done_callback(lambda _: readable.set())
    stream.start(readable.set)
    try:
        while stream.outcome is None:
            await readable.wait()
            readable.clear()
            if data := stream.read():
                yield data
    finally:
        stream.cancel()
    if stream.outcome is not StreamOutcome.COMPLETED:
        raise StreamAbortedError(stream.error or "the stream was cancelled")


async def wait_writable(stream: BodyStream) -> bool:
    """Wait until the reader wants data. Return False if the stream is closed instead."""
    if not (stream.is_writable or stream.is_closed):
        changed = asyncio.Event()
        stream.on_writable = changed.set
        stream.on_cancel = changed.set
        await changed.wait()
    return not stream.is_closed


async def fill_stream(stream: BodyStream, chunks: AsyncIterable[bytes]) -> None:
    """Write `chunks` to the stream as fast as it is read, and end it. The first chunk is requested after `start`.

    If `chunks` raises an exception, or this coroutine is cancelled, the stream is aborted and the exception propagates.
    """
    try:
        if await wait_writable(stream):
            async for chunk in chunks:
                stream.write(chunk)
                if not await wait_writable(stream):
                    return
            stream.end()
    except BaseException as error:
        stream.abort(f"the body could not be read: {str(error) or type(error).__name__}")
        raise
