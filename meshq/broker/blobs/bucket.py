"""The object store's backend for S3 and compatible servers. It uses obstore, which is imported on first use."""

import asyncio
import os
import sys
from collections.abc import AsyncGenerator, AsyncIterator, Iterator
from contextlib import AsyncExitStack, aclosing, contextmanager, suppress
from datetime import timedelta
from http import HTTPStatus
from typing import TYPE_CHECKING, Any

from meshq.broker.blobs.backend import ObjectChunk, build_missing_error, get_range_bytes
from meshq.broker.blobs.s3_errors import S3Failure, classify_error
from meshq.core.parsing.secrets import parse_token, trim_secret
from meshq.core.protocol.blobs import BlobLocation, is_valid_blob_key
from meshq.interfaces.blobs import BlobError, BlobInfo, BlobRefusedError, BlobUnavailableError
from meshq.runtime.streams import StreamAbortedError

if TYPE_CHECKING:
    from obstore import BytesStream
    from obstore.store import S3Store

MIN_PART_BYTES = 5 * 2**20
"""The smallest part of a multipart upload that S3 accepts. R2 also requires all but the last to have the same size."""
MAX_PARTS = 10_000
"""S3's limit for one upload."""
UPLOAD_SLOTS = 4
"""An upload waits for a slot before it starts its stream, which bounds the memory. A large, lone upload takes two."""
PARTS_PER_SLOT = 2
"""The number of parts that an upload holds in memory, and sends concurrently, for each of its slots."""
ABORT_DELAY_SECONDS = 1.0
"""How long an interrupted upload lets its parts arrive. S3 can keep a part that is in flight during the abort."""
MAX_OPEN_RESPONSES = 8
"""The number of downloads that read from one long response. Each holds a connection and its buffers."""
RESPONSE_CHUNK_BYTES = 256 * 2**10
"""The least that is read from such a response at a time, because each read costs a thread switch."""
MAX_PAUSE_SECONDS = 1.0
"""A reader that pauses for longer loses its open response."""
MAX_REOPEN_DISTANCE_BYTES = 8 * 2**20
"""It then reads ranges for up to this long, because each closed response wastes what the socket has buffered."""
RETRY_SECONDS = 10
"""How long a request to S3 is retried. By default, a caller would wait three minutes for its error."""
MAX_RETRIES = 4
MIN_BACKOFF_SECONDS = 0.3
"""Makes the retries span more than a second, because R2 and Cloud Storage accept one write per second to a key."""
OUTAGE_RETRY_SECONDS = 300
"""The longest time that obstore recommends, because it retries a request with the same signature."""
_VARIABLES = (
    "AWS_ACCESS_KEY_ID",
    "AWS_SECRET_ACCESS_KEY",
    "AWS_SESSION_TOKEN",
    "AWS_REGION",
    "AWS_DEFAULT_REGION",
    "AWS_ENDPOINT_URL",
    "AWS_ENDPOINT_URL_S3",
)


class Bucket:
    """Stores objects in S3. obstore reads the credentials from the AWS_* environment variables."""

    def __init__(self, location: BlobLocation, mesh: str) -> None:
        self._location = location
        self.error = ""
        self._prefix = f"{location.path}/{mesh}".lstrip("/")
        self._name = f"s3://{location.bucket}/{self._prefix}"
        self._clients: dict[bool, S3Store] = {}
        """By `outlasts_outage`, because obstore's retries are a setting of the client."""
        self._upload_slots = asyncio.Semaphore(UPLOAD_SLOTS)
        self._wanted_slot_count = 0
        """The slots of all unfinished uploads, including those that wait."""
        self._open_responses: dict[object, BytesStream | None] = {}
        """By download; None until the headers arrive. Removing the only reference to one closes its connection."""

    @property
    def waiting_upload_count(self) -> int:
        return max(0, self._wanted_slot_count - UPLOAD_SLOTS)

    async def write(self, key: str, chunks: AsyncIterator[bytes], length: int | None, *, outlasts_outage: bool) -> None:
        part_bytes = max(MIN_PART_BYTES, (length or 0) // MAX_PARTS + 1)
        is_multipart = length is None or length > PARTS_PER_SLOT * MIN_PART_BYTES
        if is_multipart:
            chunks = _delay_abort(chunks, part_bytes)
        # A body of unknown length is often produced slowly, and would hold its second slot for nothing.
        slot_count = 2 if is_multipart and length and not self._wanted_slot_count else 1
        self._wanted_slot_count += slot_count
        try:
            async with AsyncExitStack() as slots:
                for _ in range(slot_count):
                    await slots.enter_async_context(self._upload_slots)
                with self._translate_errors(key):
                    client = await self._get_client(outlasts_outage=outlasts_outage)
                    await client.put_async(
                        key,
                        chunks,
                        use_multipart=is_multipart,
                        chunk_size=part_bytes,
                        max_concurrency=slot_count * PARTS_PER_SLOT,
                    )
        finally:
            self._wanted_slot_count -= slot_count

    async def read(self, key: str) -> AsyncGenerator[ObjectChunk]:
        """Yield the object's first range, and the rest from one response, which arrives while the reader works.

        A download that has no such response, because too many are open or its own has ended early, requests one range
        after the other instead. That takes a round trip each, but holds no connection while the reader pauses.
        """
        offset = 0
        reopen_offset = 0
        while True:
            chunk = await self._read_range(key, offset)
            offset += len(chunk.data)
            yield chunk
            if reopen_offset <= offset < chunk.object_size and len(self._open_responses) < MAX_OPEN_RESPONSES:
                async with aclosing(self._read_response(key, offset)) as chunks:
                    async for chunk in chunks:
                        offset += len(chunk.data)
                        yield chunk
                reopen_offset = offset + min(offset, MAX_REOPEN_DISTANCE_BYTES)

    async def _read_response(self, key: str, offset: int) -> AsyncGenerator[ObjectChunk]:
        """Yield the object from `offset`, until the response ends, breaks, or is closed because the reader pauses."""
        download = object()
        responses = self._open_responses
        responses[download] = None
        try:
            size = await self._open_response(download, key, offset)
            while data := await _read_next(responses.get(download)):
                timer = asyncio.get_running_loop().call_later(MAX_PAUSE_SECONDS, responses.pop, download, None)
                try:
                    yield ObjectChunk(data, size)
                finally:
                    timer.cancel()
        finally:
            responses.pop(download, None)

    async def _open_response(self, download: object, key: str, offset: int) -> int:
        """Request the object from `offset`, and return its size."""
        with self._translate_errors(key):
            client = await self._get_client()
            result = await client.get_async(key, options={"range": {"offset": offset}})
            size = result.meta["size"]
            self._open_responses[download] = result.stream(RESPONSE_CHUNK_BYTES)
            return size

    async def _read_range(self, key: str, offset: int) -> ObjectChunk:
        with self._translate_errors(key):
            client = await self._get_client()
            try:
                result = await client.get_async(key, options={"range": (offset, offset + get_range_bytes(offset))})
            except Exception as error:
                if self._classify(error, key).status != HTTPStatus.RANGE_NOT_SATISFIABLE:
                    raise
                # The object has no byte at `offset`, for example because it is empty.
                return ObjectChunk(b"", (await client.head_async(key))["size"])
            size = result.meta["size"]
            return ObjectChunk(bytes(await result.bytes_async()), size)

    async def delete(self, key: str) -> None:
        with self._translate_errors(key):
            client = await self._get_client()
            await client.delete_async(key)

    async def list(self, prefix: str) -> AsyncIterator[BlobInfo]:
        with self._translate_errors():
            client = await self._get_client()
            async for batch in client.list(prefix or None):
                for item in batch:
                    if is_valid_blob_key(item["path"]):
                        yield BlobInfo(item["path"], item["size"], item["last_modified"].timestamp())

    async def _get_client(self, *, outlasts_outage: bool = False) -> S3Store:
        if outlasts_outage not in self._clients:  # creating one loads a library and CA certificates
            self._clients[outlasts_outage] = await asyncio.to_thread(self._create_client, outlasts_outage)
        return self._clients[outlasts_outage]

    def _create_client(self, outlasts_outage: bool) -> S3Store:
        from obstore.store import S3Store

        config: Any = {"disable_bulk_delete": True}  # not every S3-compatible server has the bulk API
        # obstore would read these itself, but it panics at a line break, such as the one that ends a value from a file.
        for name in os.environ.keys() & _VARIABLES:
            try:
                config[name.lower()] = parse_token(trim_secret(os.environ[name]))
            except ValueError:
                cause = f"{name} contains a line break or a control character: write it on one line"
                raise self._record_failure(S3Failure(cause, is_refusal=True)) from None
        if self._location.endpoint:
            config["aws_endpoint_url_s3"] = self._location.endpoint
        if self._location.region:
            config["aws_region"] = self._location.region
        retry_config: Any = {
            "max_retries": MAX_RETRIES,
            "retry_timeout": timedelta(seconds=RETRY_SECONDS),
            "backoff": {"init_backoff": timedelta(seconds=MIN_BACKOFF_SECONDS), "max_backoff": timedelta(seconds=1)},
        }
        if outlasts_outage:
            retry_config = {"max_retries": sys.maxsize, "retry_timeout": timedelta(seconds=OUTAGE_RETRY_SECONDS)}
        return S3Store(
            self._location.bucket,
            prefix=self._prefix,
            config=config,
            # Plain HTTP is used only if the endpoint asks for it. The timeout allows for two parts at 90 KB/s.
            client_options={"allow_http": True, "timeout": timedelta(minutes=2)},
            retry_config=retry_config,
        )

    @contextmanager
    def _translate_errors(self, key: str = "") -> Iterator[None]:
        """Convert obstore's errors and update `error`. `key` is the object of the operation, or "" for a listing."""
        try:
            yield
        except StreamAbortedError, BlobError:
            raise
        except Exception as error:  # noqa: BLE001  obstore raises built-in exceptions as well as its own
            failure = self._classify(error, key)
            # Any other 404, such as a proxy's, says nothing about the object.
            if key and failure.code == "NoSuchKey":
                self.error = ""
                raise build_missing_error(key, self._name) from None
            raise self._record_failure(failure) from None
        self.error = ""

    def _classify(self, error: Exception, key: str) -> S3Failure:
        return classify_error(error, f"{self._prefix}/{key}")

    def _record_failure(self, failure: S3Failure) -> BlobUnavailableError:
        self.error = f"cannot use {self._name}, because {failure.cause}"
        return (BlobRefusedError if failure.is_refusal else BlobUnavailableError)(self.error)


async def _read_next(response: BytesStream | None) -> bytes:
    """Return the next bytes of a response, or b"" if it is closed, has ended or has failed."""
    if response is not None:
        with suppress(Exception):  # if the failure lasts, the download's next request reports it
            return bytes(await anext(response))
    return b""


async def _delay_abort(chunks: AsyncIterator[bytes], part_bytes: int) -> AsyncIterator[bytes]:
    """Yield `chunks`. If they fail after the first part, wait before obstore sees that and aborts the upload."""
    size = 0
    try:
        async for chunk in chunks:
            size += len(chunk)
            yield chunk
    except StreamAbortedError:
        if size >= part_bytes:
            await asyncio.sleep(ABORT_DELAY_SECONDS)
        raise
