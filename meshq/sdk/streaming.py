"""Reads streamed responses: incrementally for `Mesh.stream`, and into memory for `Mesh.call`."""

import asyncio
import codecs
import io
import json
import os
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping
from contextlib import aclosing, suppress
from pathlib import Path
from typing import Any, NamedTuple, Self

from meshq.core.errors import Code
from meshq.core.http.messages import HttpResponse
from meshq.core.http.streams import BodyStream, StreamOutcome
from meshq.runtime.streams import StreamAbortedError, iterate_stream
from meshq.sdk.errors import MeshError, mesh_error
from meshq.sdk.reply import decode_headers
from meshq.sdk.transport.upload import Upload

type Decoder[T] = Callable[[bytes], list[T]]
"""Takes the next chunk of a body, or b"" at its end, and returns the items that are now complete."""

MAX_BUFFERED_BYTES = 256 * 2**20
"""Maximum size of a response body, body parameter, line or event that the SDK holds in memory, in bytes."""
MAX_ERROR_BYTES = 2**20
"""How much of a streamed error response is read for the exception's message."""
MAX_ERROR_SECONDS = 5.0
"""For how long a streamed error response is read."""
_STREAM_HINT = "read it incrementally or save it, with mesh.stream(...) or job.stream()"


async def buffer_response(response: HttpResponse, timeout: float | None) -> HttpResponse:
    """Return the response with its stream, if any, read into `body`.

    Args:
        response: The response. If its status is 400 or above, an incomplete body is returned as it is.
        timeout: Time limit in seconds, or None for no limit.

    Raises:
        MeshError: The body is truncated (`bad-gateway`), exceeds `MAX_BUFFERED_BYTES` (`too-large`), or did not end in
            time (`deadline`). None of these is retryable, because the app has handled the call.
    """
    if (stream := response.stream) is None:
        return response
    body = io.BytesIO()

    async def read(max_bytes: int, max_seconds: float | None) -> None:
        try:
            async with asyncio.timeout(max_seconds):
                async for chunk in iterate_stream(stream):
                    body.write(chunk)
                    if max(body.tell(), stream.length or 0) > max_bytes:
                        raise mesh_error(Code.TOO_LARGE, f"the response exceeds {max_bytes} bytes: {_STREAM_HINT}")
        except TimeoutError:
            detail = f"the response was still streaming after {max_seconds:.3g} s: raise `timeout`, or {_STREAM_HINT}"
            raise mesh_error(Code.DEADLINE, detail, retryable=False) from None
        except StreamAbortedError:
            raise _build_truncation_error(stream) from None
        finally:
            stream.cancel()

    if response.status < 400:
        await read(MAX_BUFFERED_BYTES, timeout)
    else:
        with suppress(MeshError):
            await read(MAX_ERROR_BYTES, MAX_ERROR_SECONDS if timeout is None else min(timeout, MAX_ERROR_SECONDS))
    return response._replace(body=body.getvalue(), stream=None)


def _build_truncation_error(stream: BodyStream) -> MeshError:
    reason = stream.error or "it was closed by this app"
    return mesh_error(
        Code.BAD_GATEWAY, f"the response is incomplete after {stream.read_bytes} bytes: {reason}", retryable=False
    )


class ServerSentEvent(NamedTuple):
    """One event of a `text/event-stream` response."""

    data: str
    """The event's `data` lines, joined with line feeds."""
    event: str = "message"
    """The event type."""
    id: str = ""
    """The latest event ID of the stream. To resume after this event, send it in the `Last-Event-ID` header."""

    def json(self) -> Any:
        """Parse `data` as JSON, and raise `ValueError` if it is not valid."""
        return json.loads(self.data)


def decode_bytes(chunk: bytes) -> list[bytes]:
    """Return a chunk unchanged, as a `Decoder`."""
    return [chunk] if chunk else []


def create_text_decoder() -> Decoder[str]:
    """Return a UTF-8 decoder for characters that may span chunks."""
    decoder = codecs.getincrementaldecoder("utf-8")(errors="replace")

    def decode(chunk: bytes) -> list[str]:
        text = decoder.decode(chunk, final=not chunk)
        return [text] if text else []

    return decode


def create_line_decoder() -> Decoder[str]:
    """Return a decoder for UTF-8 lines that end in LF, CRLF or CR. `str.splitlines` would also split at U+2028."""
    decoder = io.IncrementalNewlineDecoder(codecs.getincrementaldecoder("utf-8-sig")(errors="replace"), translate=True)
    unfinished_line_parts: list[str] = []

    def decode(chunk: bytes) -> list[str]:
        *lines, rest = decoder.decode(chunk, final=not chunk).split("\n")
        if lines:
            lines[0] = "".join([*unfinished_line_parts, lines[0]])
            unfinished_line_parts.clear()
        unfinished_line_parts.append(rest)
        if not chunk and any(unfinished_line_parts):  # the last line has no line ending
            lines.append("".join(unfinished_line_parts))
        return lines

    return decode


def create_event_decoder() -> Decoder[ServerSentEvent]:
    """Return a parser for server-sent events, as specified in section 9.2.6 of the HTML standard."""
    decode_lines = create_line_decoder()
    data_lines: list[str] = []
    event_type = ""
    last_event_id = ""

    def decode(chunk: bytes) -> list[ServerSentEvent]:
        nonlocal event_type, last_event_id
        events = []
        for line in decode_lines(chunk):
            name, _, value = line.partition(":")
            if not line:  # an empty line ends the event
                if data_lines:
                    events.append(ServerSentEvent("\n".join(data_lines), event_type or "message", last_event_id))
                data_lines.clear()
                event_type = ""
            elif name == "data":
                data_lines.append(value.removeprefix(" "))
            elif name == "event":
                event_type = value.removeprefix(" ")
            elif name == "id":
                last_event_id = value.removeprefix(" ")
        return events

    return decode


class StreamedResponse:
    """A response whose body is read as it arrives. Returned by `Mesh.stream` and `Job.stream`.

    The request is sent when the `async with` block is entered, or else when iteration begins. Leaving the block, or
    the loop, before the end of the body cancels the call. The body can be read once. Iterating over this object is the
    same as `aiter_bytes`.

    If the stream breaks, every way of reading it raises `MeshError` (`bad-gateway`) after the data that did arrive.
    """

    def __init__(self, send: Callable[[], Awaitable[HttpResponse]], upload: Upload | None = None) -> None:
        self._send: Callable[[], Awaitable[HttpResponse]] | None = send
        """Sends the request. None once it has been used, because a call is sent only once."""
        self._upload = upload
        self._response: HttpResponse | None = None
        self._stream = BodyStream()
        """The response body. Until the response arrives, it is an empty placeholder."""
        self._readable = asyncio.Event()

    async def __aenter__(self) -> Self:
        send = self._send
        self._send = None
        if send is None:
            raise RuntimeError("this call was already sent: call stream(...) again to repeat it")
        response = await send()
        self._response = response
        self._stream = response.stream or BodyStream.from_bytes(response.body)
        self._stream.add_done_callback(lambda _: self._readable.set())
        self._stream.start(self._readable.set)
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    async def aclose(self) -> None:
        """Cancel the call, unless its response has been read completely."""
        self._stream.cancel()

    @property
    def status(self) -> int:
        """The HTTP status, which is below 400."""
        return self._get_response().status

    @property
    def headers(self) -> Mapping[str, str]:
        """The response headers. Names are case-insensitive."""
        return decode_headers(self._get_response().headers)

    def _get_response(self) -> HttpResponse:
        if self._response is None:
            raise RuntimeError("there is no response yet: use `with` or `async with mesh.stream(...) as response`")
        return self._response

    def __aiter__(self) -> AsyncIterator[bytes]:
        return self.aiter_bytes()

    def aiter_bytes(self) -> AsyncGenerator[bytes]:
        """Yield the body in chunks. Their boundaries need not be those that the app wrote."""
        return self._iterate(decode_bytes)

    def aiter_text(self) -> AsyncGenerator[str]:
        """Yield the body in chunks, decoded as UTF-8. Invalid bytes become U+FFFD."""
        return self._iterate(create_text_decoder())

    def aiter_lines(self) -> AsyncGenerator[str]:
        """Yield the lines of a UTF-8 body, without their line endings."""
        return self._iterate(create_line_decoder())

    def aiter_sse(self) -> AsyncGenerator[ServerSentEvent]:
        """Yield the server-sent events of a `text/event-stream` body. Unlike `EventSource`, this never reconnects."""
        return self._iterate(create_event_decoder())

    async def save(self, path: str | os.PathLike[str]) -> Path:
        """Write the body to a file, without loading it into memory, and return the file's path.

        The file appears, or replaces an existing one, only once the body is complete.

        Raises:
            CallError: The call or the job has failed, or the body is incomplete.
            OSError: The file cannot be written.

        Examples:
            ```python
            audio = await job.stream().save("talk.wav")
            ```
        """
        target = Path(path)
        partial_path = target.with_name(f".meshq-{os.urandom(8).hex()}")
        try:
            with partial_path.open("wb") as file:
                async with aclosing(self.aiter_bytes()) as chunks:
                    async for chunk in chunks:
                        await asyncio.to_thread(file.write, chunk)
            return partial_path.replace(target)
        finally:
            partial_path.unlink(missing_ok=True)

    async def _iterate[T](self, decode: Decoder[T]) -> AsyncGenerator[T]:
        # Outside a `with` block, this iteration sends the request, and so must also close the response.
        must_close = self._is_unsent
        try:
            while items := await self._read(decode):
                for item in items:
                    yield item
        finally:
            if must_close:
                await self.aclose()

    @property
    def _is_unsent(self) -> bool:
        return self._send is not None

    async def _read[T](self, decode: Decoder[T]) -> list[T]:
        """Wait for at least one item and return all that are available, or an empty list at the end of the body."""
        if self._is_unsent:
            await self.__aenter__()
        stream = self._stream
        start_offset = stream.read_bytes
        while stream.outcome is None:
            self._readable.clear()
            chunk = stream.read()
            items = decode(chunk) if chunk else []
            if stream.outcome is StreamOutcome.COMPLETED:
                items += decode(b"")
            if items:
                return items
            if stream.read_bytes - start_offset > MAX_BUFFERED_BYTES:
                raise mesh_error(
                    Code.TOO_LARGE, f"a line or event exceeds {MAX_BUFFERED_BYTES} bytes: read it as bytes"
                )
            if not chunk and stream.outcome is None:
                await self._readable.wait()
        if stream.outcome is StreamOutcome.COMPLETED:
            return []
        if self._upload is not None and self._upload.error is not None:
            raise self._upload.error
        raise _build_truncation_error(stream)
