"""The requests of uploads and downloads: few round trips, in bounded memory."""

import asyncio
import random
import threading
from pathlib import Path

import pytest

from meshq.backends import create_blob_store
from meshq.broker.blobs.backend import FIRST_RANGE_BYTES, MAX_RANGE_BYTES
from meshq.broker.blobs.bucket import MAX_OPEN_RESPONSES, MIN_PART_BYTES, PARTS_PER_SLOT, UPLOAD_SLOTS
from meshq.core.http.streams import BodyStream
from meshq.interfaces import BlobStore
from meshq.runtime.streams import fill_stream, iterate_stream, wait_writable
from tests.support.servers.s3_proxy import S3Proxy, S3Request, S3Response
from tests.support.servers.seaweedfs import BUCKET

pytestmark = pytest.mark.long

KEY = "orders/calls/billing/1"
PAUSE_SETTING = "meshq.broker.blobs.bucket.MAX_PAUSE_SECONDS"


@pytest.fixture
def blobs(s3_proxy: S3Proxy, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> BlobStore:
    monkeypatch.setattr(PAUSE_SETTING, 3600)
    return create_blob_store(f"s3://{BUCKET}/{tmp_path.name}", "default")


@pytest.fixture(scope="module")
def body() -> bytes:
    return random.Random(0).randbytes(PARTS_PER_SLOT * MIN_PART_BYTES)


def count_open_ranges(proxy: S3Proxy) -> int:
    return sum(request.headers.get("range", "").endswith("-") for request in proxy.requests)


async def test_body_of_10_mib_takes_three_requests(blobs: BlobStore, s3_proxy: S3Proxy, body: bytes) -> None:
    stream = await blobs.open(await blobs.put(KEY, BodyStream.from_bytes(body)))
    assert b"".join([chunk async for chunk in iterate_stream(stream)]) == body
    assert [request.method for request in s3_proxy.requests] == ["PUT", "GET", "GET"]


@pytest.mark.parametrize(
    ("length", "has_other_upload", "part_count"),
    [(None, False, 2), (6 * MIN_PART_BYTES, False, 4), (6 * MIN_PART_BYTES, True, 2)],
    ids=["unknown length", "alone", "beside another"],
)
async def test_parts_are_uploaded_concurrently_but_no_more_are_read(
    blobs: BlobStore, s3_proxy: S3Proxy, length: int | None, has_other_upload: bool, part_count: int
) -> None:
    other_stream = BodyStream(1)
    other_upload = asyncio.create_task(blobs.put(f"{KEY}2", other_stream))
    await wait_writable(other_stream)
    other_stream.write(b"x")
    if not has_other_upload:
        other_stream.end()
        await other_upload
    stream = BodyStream(length)
    read_sizes = []
    all_parts_arrived = threading.Barrier(part_count, lambda: read_sizes.append(stream.read_bytes), timeout=60)

    def hold_first_parts(request: S3Request) -> S3Response:
        if 0 < int(request.query.get("partNumber", 0)) <= part_count:
            all_parts_arrived.wait()
        return s3_proxy.forward(request)

    async def generate_body():
        for _ in range(6 * MIN_PART_BYTES // 2**16):
            yield bytes(2**16)

    s3_proxy.respond = hold_first_parts
    ref, _ = await asyncio.gather(blobs.put(KEY, stream), fill_stream(stream, generate_body()))
    await blobs.verify(ref)
    other_stream.end()
    await other_upload
    assert read_sizes[0] < part_count * MIN_PART_BYTES + MAX_RANGE_BYTES


async def test_large_upload_that_began_alone_counts_twice_toward_the_limit(blobs: BlobStore) -> None:
    *started_streams, last_stream = streams = [BodyStream(6 * MIN_PART_BYTES) for _ in range(UPLOAD_SLOTS)]
    uploads = [asyncio.create_task(blobs.put(f"{KEY}{n}", stream)) for n, stream in enumerate(streams)]
    for stream in started_streams:
        await wait_writable(stream)
    await blobs.delete("other")  # a round trip, as the start of an upload takes
    assert not last_stream.is_started

    started_streams[0].abort("the client left")
    assert await wait_writable(last_stream)
    for stream in streams:
        stream.abort("the client left")
    await asyncio.gather(*uploads, return_exceptions=True)


async def test_only_a_few_unread_downloads_hold_a_response(blobs: BlobStore, s3_proxy: S3Proxy, body: bytes) -> None:
    ref = await blobs.put(KEY, BodyStream.from_bytes(body))
    streams = [await blobs.open(ref) for _ in range(MAX_OPEN_RESPONSES + 2)]
    readers = [iterate_stream(stream) for stream in streams]
    for stream, reader in zip(streams, readers, strict=True):
        while stream.read_bytes <= FIRST_RANGE_BYTES:
            await anext(reader)
    await blobs.verify(ref)
    assert count_open_ranges(s3_proxy) == MAX_OPEN_RESPONSES
    assert streams[-1].written_bytes <= 16 * FIRST_RANGE_BYTES

    async for _ in readers[0]:
        pass
    await blobs.verify(ref)
    assert count_open_ranges(s3_proxy) == MAX_OPEN_RESPONSES + 1
    for reader in readers:
        await reader.aclose()
    await blobs.close()


async def test_reader_that_keeps_pausing_gets_the_body_from_few_long_responses(
    blobs: BlobStore, s3_proxy: S3Proxy, body: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(PAUSE_SETTING, 0)
    stream = await blobs.open(await blobs.put(KEY, BodyStream.from_bytes(body)))
    received = bytearray()
    stream.start(lambda: None)
    while not stream.has_outcome:
        await blobs.delete("other")  # a pause
        received += stream.read()
    assert received == body
    assert 1 < count_open_ranges(s3_proxy) <= 6


async def test_download_continues_after_its_response_breaks(blobs: BlobStore, s3_proxy: S3Proxy, body: bytes) -> None:
    def break_long_responses(request: S3Request) -> S3Response:
        response = s3_proxy.forward(request)
        return response._replace(body=response.body[:MAX_RANGE_BYTES])

    ref = await blobs.put(KEY, BodyStream.from_bytes(body))
    s3_proxy.respond = break_long_responses
    await blobs.verify(ref)
