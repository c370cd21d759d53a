"""The contract of `BlobStore`, in a directory and on an S3 server."""

import asyncio
import hashlib
import json
import os
import random
import resource
from contextlib import aclosing, closing
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from typer.testing import CliRunner

from meshq.backends import create_blob_store
from meshq.broker.blobs.backend import MAX_RANGE_BYTES
from meshq.broker.blobs.bucket import MIN_PART_BYTES, UPLOAD_SLOTS
from meshq.cli.main import app
from meshq.core.diagnostics.findings import CheckStatus
from meshq.core.http.streams import BodyStream, StreamOutcome
from meshq.core.protocol.blobs import BlobRef
from meshq.interfaces import BlobCorruptError, BlobMissingError, BlobRefusedError, BlobStore, BlobUnavailableError
from meshq.runtime.streams import StreamAbortedError, iterate_stream, wait_writable
from tests.support.fakes.doubles import until
from tests.support.servers.processes import free_port, wait_for
from tests.support.servers.seaweedfs import BUCKET, S3Server

BODY = random.Random(0).randbytes(MIN_PART_BYTES + 1)
KEY = "orders/calls/billing/1"


@pytest.fixture(params=["file", pytest.param("s3", marks=pytest.mark.long)])
def url(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    if request.param == "file":
        return (tmp_path / "new directory").as_uri()
    for name, value in request.getfixturevalue("s3").environment.items():
        monkeypatch.setenv(name, value)
    return f"s3://{BUCKET}/{tmp_path.name}"


@pytest.fixture
def blobs(url: str) -> BlobStore:
    return create_blob_store(url, "default")


async def read(stream: BodyStream) -> bytes:
    return b"".join([chunk async for chunk in iterate_stream(stream)])


async def list_keys(blobs: BlobStore, prefix: str = "") -> list[str]:
    return sorted([info.key async for info in blobs.list(prefix)])


@pytest.mark.parametrize("size", [0, MAX_RANGE_BYTES, len(BODY)])
async def test_object_is_returned_until_it_is_deleted(blobs: BlobStore, size: int) -> None:
    ref = await blobs.put(KEY, BodyStream.from_bytes(BODY[:size]))
    assert ref == BlobRef(key=KEY, size=size, sha256=hashlib.sha256(BODY[:size]).digest())
    await blobs.verify(ref)
    stream = await blobs.open(ref)
    assert (stream.length, await read(stream)) == (size, BODY[:size])
    await blobs.delete(KEY)
    await blobs.delete(KEY)
    with pytest.raises(BlobMissingError, match=KEY):
        await blobs.open(ref)


async def test_listing_matches_whole_segments_within_one_mesh(blobs: BlobStore, url: str) -> None:
    for key in (KEY, "orders-eu/1"):
        await blobs.put(key, BodyStream.from_bytes(b"x"))
    assert await list_keys(blobs, "orders") == await list_keys(blobs, "orders/") == [KEY]
    assert await list_keys(blobs) == ["orders-eu/1", KEY]
    assert await list_keys(create_blob_store(url, "other")) == []


@pytest.mark.parametrize("stored", [BODY[:-1] + b"!", BODY[:-1], BODY + b"!", b""], ids=len)
async def test_changed_object_never_arrives_in_full(blobs: BlobStore, stored: bytes) -> None:
    ref = BlobRef(key=KEY, size=len(BODY), sha256=hashlib.sha256(BODY).digest())
    await blobs.put(KEY, BodyStream.from_bytes(stored))
    stream = await blobs.open(ref)
    with pytest.raises(StreamAbortedError, match="changed after it was stored"):
        await read(stream)
    assert stream.read_bytes < ref.size
    with pytest.raises(BlobCorruptError):
        await blobs.verify(ref)


@pytest.mark.parametrize("error", [StreamAbortedError, asyncio.CancelledError])
async def test_interrupted_upload_leaves_nothing(
    blobs: BlobStore, url: str, error: type[BaseException], tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    stream = BodyStream()
    upload = asyncio.create_task(blobs.put(KEY, stream))
    for _ in range(3):
        stream.write(BODY)
        await wait_writable(stream)
    if url.startswith("s3"):  # a part that is in flight during the abort is left to the bucket's lifecycle rule
        await asyncio.to_thread(wait_for, lambda: request.getfixturevalue("s3").count_parts() == 3, 60, "three parts")
    if error is StreamAbortedError:
        stream.abort("the client disconnected")
    else:
        upload.cancel()
    with pytest.raises(error):
        await upload
    assert stream.is_closed
    assert await list_keys(blobs) == []
    if url.startswith("s3"):
        assert request.getfixturevalue("s3").list_incomplete_uploads() == []
    else:
        assert not any(files for _, _, files in os.walk(tmp_path))


async def test_slow_upload_fails_only_if_it_delays_another(
    blobs: BlobStore, url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshq.broker.blobs.store.MAX_LAG_SECONDS", 0)
    streams = [BodyStream() for _ in range(UPLOAD_SLOTS)]
    uploads = [asyncio.create_task(blobs.put(f"{KEY}{n}", stream, 1e12)) for n, stream in enumerate(streams)]
    for stream in streams:
        await wait_writable(stream)
        stream.write(b"slow")
        await until(lambda: stream.read_bytes > 0)  # noqa: B023
    uploads.append(asyncio.create_task(blobs.put(KEY, BodyStream.from_bytes(b"fast"))))
    await blobs.delete("other")  # the last upload has arrived by now
    streams[0].write(b"slow")
    await uploads[-1]
    for stream in streams:
        stream.end()
    failures = [
        str(result) for result in await asyncio.gather(*uploads, return_exceptions=True) if "slower" in str(result)
    ]
    assert len(failures) == url.startswith("s3")
    assert blobs.error == ""


async def test_download_waits_for_its_reader_and_is_aborted_by_close(blobs: BlobStore) -> None:
    ref = await blobs.put(KEY, BodyStream.from_bytes(BODY))
    stream = await blobs.open(ref)
    async with aclosing(iterate_stream(stream)) as chunks:
        await anext(chunks)
        await blobs.verify(ref)  # enough time to read everything
        assert stream.written_bytes <= MAX_RANGE_BYTES
        await blobs.close()
        assert stream.error


@pytest.mark.parametrize("key", ["", "/etc/passwd", "../other/1", "a/../../b", "a//b", "a/.b", "a%2fb", "a\n"])
async def test_key_cannot_leave_the_store(key: str, tmp_path: Path) -> None:
    blobs, stream = create_blob_store(tmp_path.as_uri(), "default"), BodyStream()
    for operation in (blobs.put(key, stream), blobs.open(BlobRef(key=key, size=0, sha256=b"")), blobs.delete(key)):
        with pytest.raises(ValueError, match="not a valid object key"):
            await operation
    assert stream.outcome is StreamOutcome.CANCELLED


async def test_listing_deletes_only_abandoned_temporary_files(tmp_path: Path) -> None:
    (tmp_path / "default").mkdir()
    abandoned, active, foreign = (tmp_path / "default" / name for name in (".a.0123abcd", ".b.0123abcd", ".profile"))
    for file in (abandoned, active, foreign):
        file.touch()
    for file in (abandoned, foreign):
        os.utime(file, (0, 0))
    assert await list_keys(create_blob_store(tmp_path.as_uri(), "default")) == []
    assert (abandoned.exists(), active.exists(), foreign.exists()) == (False, True, True)


async def test_failed_write_names_the_directory_and_leaves_no_file(tmp_path: Path) -> None:
    blobs, limits = create_blob_store(tmp_path.as_uri(), "default"), resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (MIN_PART_BYTES, limits[1]))
    try:
        with pytest.raises(BlobUnavailableError, match=f"{tmp_path}.*enlarge the volume"):
            await blobs.put(KEY, BodyStream.from_bytes(BODY))
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert not any(files for _, _, files in os.walk(tmp_path))


@pytest.mark.long
def test_meshq_check_probes_the_store_and_leaves_nothing(url: str, blobs: BlobStore) -> None:
    def check(url: str) -> list[str]:
        servers = {"MESHQ_BROKER_URL": "amqp://127.0.0.1:1", "MESHQ_REGISTRY_URL": "redis://127.0.0.1:1"}
        environment = servers | {"MESHQ_BLOB_URL": url, "KUBECONFIG": os.devnull}
        rows = json.loads(CliRunner(env=environment).invoke(app, ["check", "--pre", "-o", "json"]).stdout)
        return [row["status"] for row in rows if row["group"] == "Object store"]

    assert (check(url), check("file:///dev/null")) == ([CheckStatus.OK.label], [CheckStatus.FAILED.label])
    assert asyncio.run(list_keys(blobs)) == []


@pytest.mark.long
@pytest.mark.parametrize(
    ("location", "variables", "cause"),
    [
        ("absent", {}, "bucket does not exist"),
        (BUCKET, {"AWS_SECRET_ACCESS_KEY": "wrong-secret"}, "credentials were rejected"),
        (BUCKET, {"AWS_SESSION_TOKEN": "two-secret\nlines"}, "write it on one line"),
        (BUCKET + "?endpoint=http://127.0.0.1:{port}", {}, "unreachable"),
    ],
)
async def test_s3_error_states_its_cause(
    s3: S3Server, monkeypatch: pytest.MonkeyPatch, location: str, variables: dict[str, str], cause: str
) -> None:
    for name, value in (s3.environment | variables).items():
        monkeypatch.setenv(name, value)
    blobs = create_blob_store(f"s3://{location.format(port=free_port())}", "default")
    with pytest.raises(BlobUnavailableError, match=cause) as error:
        await blobs.open(BlobRef(key=KEY, size=1, sha256=b""))
    assert "-secret" not in str(error.value)
    assert isinstance(error.value, BlobRefusedError) == (cause != "unreachable")


@pytest.mark.long
@pytest.mark.parametrize("query", ["", "?region=us-east-1"])
async def test_s3_variables_can_end_with_a_newline(s3: S3Server, monkeypatch: pytest.MonkeyPatch, query: str) -> None:
    for name, value in ({"AWS_REGION": "us-east-1"} | s3.environment).items():
        monkeypatch.setenv(name, f"{value}\n")
    with pytest.raises(BlobMissingError):
        await create_blob_store(f"s3://{BUCKET}{query}", "default").open(BlobRef(key=KEY, size=1, sha256=b""))


@pytest.mark.long
async def test_upload_can_outlast_an_outage_between_its_parts(s3: S3Server, monkeypatch: pytest.MonkeyPatch) -> None:
    forwarded_bytes = 0
    rejected_count = 0

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal forwarded_bytes, rejected_count
        with closing(writer):
            while chunk := await reader.read(2**16):
                if forwarded_bytes > len(BODY) + 2**20 and rejected_count < 6:  # other requests are retried 4 times
                    rejected_count += 1
                    return
                forwarded_bytes += len(chunk)
                writer.write(chunk)

    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        s3_reader, s3_writer = await asyncio.open_connection("127.0.0.1", urlsplit(s3.endpoint).port)
        await asyncio.gather(copy(reader, s3_writer), copy(s3_reader, writer), return_exceptions=True)

    for name, value in s3.environment.items():
        monkeypatch.setenv(name, value)
    async with await asyncio.start_server(forward, "127.0.0.1") as proxy:
        port = proxy.sockets[0].getsockname()[1]
        blobs = create_blob_store(f"s3://{BUCKET}/outage?endpoint=http://127.0.0.1:{port}", "default")
        ref = await blobs.put(KEY, BodyStream.from_bytes(3 * BODY), outlasts_outage=True)
        await create_blob_store(f"s3://{BUCKET}/outage", "default").verify(ref)

    assert (ref.size, rejected_count) == (3 * len(BODY), 6)
