"""A streamed response is stored for its idempotency key only if it is successful, complete and small enough."""

import asyncio
from contextlib import closing, suppress

import pytest

from tests.support.harness import AppRequest, Harness, Pod, Response
from tests.support.harness.calls import LAST_CHUNK, chunk, stream_head

MIB = 2**20


async def start(harness: Harness, **settings: str) -> tuple[Pod, Pod]:
    return await harness.start_client("web", **settings), await harness.start("llm", **settings)


def post(web: Pod, key: str = "k", body: bytes = b"") -> asyncio.Task[Response]:
    return web.call("llm", "POST /", headers={"Idempotency-Key": key}, body=body)


async def stream(llm: Pod, *chunks: bytes, status: int = 201) -> AppRequest:
    """Respond to the next request with these chunks, one at a time, and leave the response open."""
    request = await llm.app.next_request()
    for data in (stream_head(status), *map(chunk, chunks)):
        request.transport.write(data)
        await asyncio.sleep(0.1)
    return request


@pytest.mark.parametrize("status", [201, 302])
async def test_duplicate_waits_for_the_end_of_a_stream_and_gets_all_of_it(harness: Harness, status: int) -> None:
    web, llm = await start(harness, MESHQ_APP_TIMEOUT="2s")
    original = post(web)
    request = await stream(llm, b"a", b"b", status=status)
    duplicate = post(web)
    await asyncio.sleep(3)

    request.respond_raw(chunk(b"c") + LAST_CHUNK)

    for response in (await original, await duplicate):
        assert (response.status, response.headers["Content-Type"], response.body) == (
            status,
            "text/event-stream",
            b"abc",
        )
    assert llm.app.requests == [request]


@pytest.mark.parametrize("size", [1, 2000], ids=["small", "over max body"])
@pytest.mark.parametrize("ending", ["redirect", "truncated", "abandoned"])
async def test_duplicate_is_processed_after_an_unsuccessful_stream(harness: Harness, ending: str, size: int) -> None:
    web, llm = await start(harness, MESHQ_APP_TIMEOUT="2s", MESHQ_MAX_BODY="1KiB")
    original = post(web)
    request = await stream(llm, bytes(size), status=307 if ending == "redirect" else 200)

    if ending == "redirect":
        request.respond_raw(LAST_CHUNK)
        assert (await original).status == 307
    elif ending == "truncated":
        request.respond_raw(b"")
        with pytest.raises(ConnectionError):
            await asyncio.wait_for(original, 1)
    else:
        original.cancel()
    llm.app.respond_with(200, b"second attempt")

    assert (await asyncio.wait_for(post(web), 5)).body == b"second attempt"


@pytest.mark.parametrize(("size", "status"), [(1024, 201), (1025, 409)])
async def test_stream_is_stored_up_to_max_body_and_never_repeated(harness: Harness, size: int, status: int) -> None:
    web, llm = await start(harness, MESHQ_MAX_BODY="1KiB")
    original = post(web)
    (await stream(llm, bytes(1000), bytes(size - 1000))).respond_raw(LAST_CHUNK)

    assert (await original).body == bytes(size)
    assert ((await post(web)).status, len(llm.app.requests)) == (status, 1)


async def test_stream_is_not_stored_while_other_recordings_exhaust_the_memory(harness: Harness) -> None:
    web, llm = await start(harness, MESHQ_MAX_MEMORY="16MiB", MESHQ_MAX_BODY="8MiB")  # at most half is for recordings
    large = post(web, "large")
    large_request = await stream(llm, bytes(7 * MIB))

    async def get_status_of_duplicate(key: str) -> int:
        original = post(web, key)
        (await stream(llm, b"a", bytes(MIB), b"b")).respond_raw(LAST_CHUNK)
        assert len((await original).body) == MIB + 2
        return (await post(web, key)).status

    assert await get_status_of_duplicate("during") == 409
    large_request.respond_raw(LAST_CHUNK)
    await large
    assert await get_status_of_duplicate("afterwards") == 201


async def test_streamed_response_to_an_upload_is_returned_only_for_the_same_upload(harness: Harness) -> None:
    web, llm = await start(harness, MESHQ_MAX_BODY="1KiB")
    original = post(web, body=b"a" * 100_000)
    (await stream(llm, b"stored")).respond_raw(LAST_CHUNK)
    await original

    assert (await post(web, body=b"a" * 100_000)).body == b"stored"
    assert (await post(web, body=b"b" * 100_000)).error == "key-reused"


async def test_drain_waits_for_the_recording_of_a_stream_whose_caller_has_left(harness: Harness) -> None:
    web, llm = await start(harness)
    original = post(web)
    request = await stream(llm, b"a")
    successor = await harness.start("llm")
    original.cancel()
    exited = llm.terminate()
    await asyncio.sleep(10)

    request.respond_raw(chunk(b"b") + LAST_CHUNK)
    await exited

    assert ((await post(web)).body, successor.app.requests) == (b"ab", [])


async def test_call_that_waited_for_a_slot_is_recorded_after_its_caller_has_left(harness: Harness) -> None:
    web, llm = await start(harness, MESHQ_APP_CONCURRENCY="1")
    web.call("llm")
    earlier = await llm.app.next_request()
    original = post(web)
    await asyncio.sleep(1)
    earlier.respond()
    await harness.until(lambda: llm.app.in_flight)

    original.cancel()
    await asyncio.sleep(2)
    (await stream(llm, b"stored")).respond_raw(LAST_CHUNK)

    assert (await post(web)).body == b"stored"


async def test_error_stream_is_cancelled_with_its_caller_because_it_will_not_be_stored(harness: Harness) -> None:
    web, llm = await start(harness)
    original = post(web)
    request = await stream(llm, b"a", status=500)

    original.cancel()
    await asyncio.sleep(2)

    assert request.disconnected


async def test_duplicate_gets_the_response_to_an_upload_that_the_app_read_only_partly(harness: Harness) -> None:
    web, llm = await start(harness, MESHQ_MAX_BODY="1KiB")

    async def respond_early(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(asyncio.IncompleteReadError):  # a health probe has no body
            await reader.readexactly(2000)
            writer.write(b"HTTP/1.1 201 Created\r\nContent-Length: 0\r\n\r\n")

    llm.app.stop()
    with closing(await asyncio.start_server(respond_early, "127.0.0.1", llm.app.port)):
        assert (await post(web, body=bytes(2 * MIB))).status == 201
    await llm.app.start()

    assert ((await post(web, body=bytes(2 * MIB))).status, llm.app.requests) == (201, [])
