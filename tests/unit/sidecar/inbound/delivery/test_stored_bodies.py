"""Jobs, results and events above MESHQ_MAX_BODY, whose bodies are in the object store."""

import asyncio
import errno
import hashlib
import os
import random
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import fastapi
import pytest
from msgspec.structs import replace

from meshq import Service
from meshq.broker.blobs import ObjectStore
from meshq.core.http.streams import BodyStream
from meshq.core.jobs.record import JobState
from meshq.core.jobs.updates import Report
from meshq.core.protocol import topology
from meshq.core.protocol.blobs import BlobRef
from meshq.core.protocol.message import DurableOptions, Request, Response
from meshq.core.protocol.message_codec import decode, encode
from meshq.interfaces import Publication, PublishOutcome
from tests.support.harness import AppRequest, Harness, Pod

SMALL = {"MESHQ_MAX_BODY": "64KiB"}
BODY = random.Random(1).randbytes(100_000)
RESULT = random.Random(2).randbytes(150_000)
ASYNC = {"Prefer": "respond-async"}


@pytest.fixture
def store(harness: Harness, tmp_path: Path) -> Path:
    harness.blob_url = (tmp_path / "blobs").as_uri()
    return tmp_path / "blobs"


def objects(store: Path) -> list[Path]:
    """Return the files in the store, except for the installation's marker."""
    return [path for path in store.rglob("*") if path.is_file() and path.parent.name != "installations"]


def reference(store: Path, path: Path) -> BlobRef:
    content = path.read_bytes()
    return BlobRef(
        key=str(path.relative_to(store / "default")), size=len(content), sha256=hashlib.sha256(content).digest()
    )


@contextmanager
def outage(store: Path) -> Iterator[None]:
    """Make every access to the store fail with an I/O error."""
    store.mkdir(exist_ok=True)
    moved = store.rename(store.with_name("moved"))
    store.symlink_to(store)
    yield
    store.unlink()
    moved.rename(store)


async def start_pair(harness: Harness, **settings: str) -> tuple[Pod, Pod]:
    return await harness.start("shop", **SMALL), await harness.start("orders", **SMALL, **settings)


async def reasons(harness: Harness, topic: str = "orders.v1") -> list[str]:
    return [dead_letter["reason"] for dead_letter in await harness.dead_letters(topic)]


async def start_upload(pod: Pod, target: str, header: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Send all of a request with `BODY` but the last byte."""
    reader, writer = await asyncio.open_connection("127.0.0.1", pod.port)
    head = f"POST {target} HTTP/1.1\r\nHost: localhost\r\nMeshq-Async: 1\r\n{header}\r\nContent-Length: {len(BODY)}"
    writer.write(f"{head}\r\n\r\n".encode() + BODY[:-1])
    await asyncio.sleep(1)
    return reader, writer


# --- sending ----------------------------------------------------------------------------------------------------------


async def test_large_body_without_a_store_is_too_large(harness: Harness) -> None:
    shop, orders = await start_pair(harness)
    orders.app.respond_with(200, RESULT)

    for response in (
        await shop.result(await shop.send("orders")),
        await shop.call("orders", "POST /", headers=ASYNC, body=BODY),
        await shop.publish("order.placed@1", body=BODY),
    ):
        assert response.error == "too-large"
        assert "MESHQ_BLOB_URL" in response.json()["detail"]


async def test_bodies_that_cannot_be_stored_are_rejected(harness: Harness, store: Path) -> None:
    shop, _ = await start_pair(harness)
    batch = {"Content-Type": "application/cloudevents-batch+json"}
    websocket = {"Connection": "upgrade", "Upgrade": "websocket", **ASYNC}

    assert (await shop.publish("order.placed@1", headers=batch, body=BODY)).error == "too-large"
    assert (await shop.call("orders", headers=websocket)).error == "bad-header"
    await asyncio.to_thread(store.touch)
    assert (await shop.call("orders", "POST /", headers=ASYNC, body=BODY)).error == "unavailable"


@pytest.mark.parametrize(
    ("outcome", "kept"), [(PublishOutcome.TOO_LARGE, 0), (PublishOutcome.REJECTED, 2), (PublishOutcome.UNKNOWN, 2)]
)
async def test_object_is_deleted_only_if_publishing_definitely_failed(
    harness: Harness, store: Path, outcome: PublishOutcome, kept: int
) -> None:
    shop, _ = await start_pair(harness)
    harness.faults.fail_publishes(outcome, shop)

    error = "unavailable" if kept else "too-large"
    assert (await shop.call("orders", "POST /", headers=ASYNC, body=BODY)).error == error
    assert (await shop.publish("order.placed@1", body=BODY)).error == error

    await harness.settle()
    assert len(objects(store)) == kept


@pytest.mark.slow
@pytest.mark.parametrize("target", ["/v1/call/orders/", "/v1/publish/order.placed@1"])
@pytest.mark.parametrize("ending", ["completes", "breaks", "stalls"])
async def test_message_waits_for_an_upload_with_its_ordering_key(
    harness: Harness, store: Path, target: str, ending: str
) -> None:
    shop = await harness.start_client("shop", MESHQ_STREAM_IDLE_TIMEOUT="5s", **SMALL)
    orders = await harness.start("orders", MESHQ_ORDERED="1", MESHQ_SUBSCRIBE="placed:order.placed@1=/on:ordered")
    orders.app.respond_with(204)
    _, writer = await start_upload(shop, target, "Meshq-Key: k")

    second = shop.request(f"POST {target}", headers={"Meshq-Key": "k", **ASYNC}, body=b"second")
    await asyncio.sleep(1)
    assert not orders.app.requests
    if ending == "completes":
        writer.write(BODY[-1:])
    elif ending == "breaks":
        writer.transport.abort()

    assert (await second).status == 202
    await asyncio.sleep(1)
    assert [request.body for request in orders.app.requests] == [BODY] * (ending == "completes") + [b"second"]
    assert ending == "completes" or not objects(store)
    writer.close()


async def test_body_above_the_brokers_limit_is_stored(harness: Harness, store: Path) -> None:
    harness.broker_limits = {"max_message_bytes": 2**16}
    shop, orders = await harness.start_client("shop"), await harness.start("orders")

    await shop.send("orders", body=BODY)

    assert (await orders.app.next_request()).body == BODY


async def test_idempotency_key_covers_the_checksum(harness: Harness, store: Path) -> None:
    shop, orders = await start_pair(harness)
    orders.app.respond_with(201)

    ids = [await shop.send("orders", headers={"Idempotency-Key": "1"}, body=body) for body in (BODY, BODY, BODY[::-1])]

    await asyncio.sleep(1)
    assert [(await shop.result(call_id)).status for call_id in ids] == [201, 201, 422]
    assert len(orders.app.requests) == len(objects(store)) == 1  # the dead letter keeps its body


async def test_mirror_can_read_the_body_after_the_original_has_finished(harness: Harness, store: Path) -> None:
    shop, orders = await start_pair(harness)
    orders.app.respond_with(204)
    candidate = await harness.start("orders", "2.0.0")
    await harness.set_route("orders", weights={"1": 100}, mirror={"to": "2", "percent": 100})

    with harness.faults.hold_deliveries(candidate):
        assert (await shop.result(await shop.send("orders", body=BODY))).status == 204

    assert (await candidate.app.next_request()).body == BODY


# --- receiving --------------------------------------------------------------------------------------------------------


async def test_body_survives_retries_and_replay_and_is_deleted_at_the_end(harness: Harness, store: Path) -> None:
    shop, orders = await start_pair(harness, MESHQ_RETRY="2:1s")
    call_id = await shop.send("orders", headers={"Meshq-Delay": "10s"}, body=BODY)
    for status in (503, 503):
        (await orders.app.next_request()).respond(status)

    await harness.settle()
    shown = await harness.cli("dead", "show", "orders.v1", call_id)
    assert "97.7 KiB" in shown.out
    assert "object store" in shown.out
    await harness.cli("dead", "replay", "orders.v1", call_id)
    (await orders.app.next_request()).respond(201)

    assert [(r.body, r.headers["Content-Length"]) for r in orders.app.requests] == [(BODY, "100000")] * 3
    assert (await shop.result(call_id)).status == 201
    assert not objects(store)


async def test_replay_of_an_unroutable_job_keeps_its_body_until_the_end(harness: Harness, store: Path) -> None:
    shop, orders = await start_pair(harness)
    await shop.send("orders", body=BODY, headers={"Meshq-Delay": "5s"})
    await orders.terminate()
    await (await harness.broker_client()).delete_queue("meshq.orders.v1.work")
    await harness.until(lambda: harness.dead_letters("lost"))
    orders = await harness.start("orders", **SMALL)

    await harness.control("POST /v1/dead/lost/replay", json={"all": True})

    for status in (503, 204):
        request = await orders.app.next_request()
        assert request.body == BODY
        request.respond(status)
    await harness.until(lambda: not objects(store))


async def test_operator_downloads_a_result_from_the_object_store(harness: Harness, store: Path) -> None:
    shop, orders = await start_pair(harness)
    orders.app.respond_with(200, RESULT)
    job_id = await shop.send("orders")
    await shop.result(job_id)

    assert (await harness.control(f"GET /v1/jobs/{job_id}/result/body?reveal=true")).body == RESULT


async def test_dropping_and_cancelling_delete_the_body(harness: Harness, store: Path) -> None:
    shop, orders = await start_pair(harness)
    orders.app.respond_with(400)
    rejected = await shop.send("orders", body=BODY)
    delayed = await shop.send("orders", headers={"Meshq-Delay": "10s"}, body=BODY)

    assert (await shop.api(f"DELETE /v1/jobs/{delayed}")).status == 204
    await harness.cli("dead", "drop", "orders.v1", rejected)

    assert not objects(store)
    await asyncio.sleep(11)
    assert not await reasons(harness)


async def test_event_reaches_every_subscriber_and_a_later_replay(harness: Harness, store: Path) -> None:
    shop = await harness.start_client("shop", MESHQ_LOG_EVENTS="order.placed@1", **SMALL)
    orders = await harness.start("orders", MESHQ_SUBSCRIBE="placed:order.placed@1=/on")
    audit = await harness.start("audit")
    orders.app.respond_with(200, RESULT)
    assert (await shop.publish("order.unheard@1", body=BODY)).headers["Meshq-Subscribers"] == "0"

    assert (await shop.publish("order.placed@1", body=BODY)).status == 202
    await asyncio.sleep(1)
    replay = {"path": "/", "mode": "replay", "event": "order.placed@1", "from": "first"}
    await audit.api("PUT /v1/subscriptions/history", json=replay)

    assert (await audit.app.next_request()).body == orders.app.requests[0].body == BODY
    assert sorted((path.parts[-3], path.stat().st_size) for path in objects(store)) == [
        ("events", len(BODY)),
        ("receipts", 0),
    ]


@pytest.mark.parametrize("damage", ["missing", "changed", "truncated"])
async def test_damaged_body_is_dead_lettered_and_never_delivered(harness: Harness, store: Path, damage: str) -> None:
    shop, orders = await start_pair(harness)
    call_id = await shop.send("orders", headers={"Meshq-Delay": "1s"}, body=BODY * 11)  # more than one read
    (path,) = objects(store)
    if damage == "missing":
        path.unlink()
    else:
        path.write_bytes(BODY[::-1] * 11 if damage == "changed" else BODY)

    await asyncio.sleep(2)

    assert await reasons(harness) == ["body-lost"]
    assert (await shop.result(call_id)).headers["Meshq-Request-Reason"] == "body-lost"
    assert not orders.app.requests


async def test_message_waits_for_a_receiver_that_has_the_store(harness: Harness, store: Path) -> None:
    shop, orders = await start_pair(harness, MESHQ_BLOB_URL="", MESHQ_RETRY="1:1s", MESHQ_APP_CONCURRENCY="1")
    orders.app.respond_with(204)
    await shop.send("orders", body=BODY)
    await shop.send("orders", body=b"small")

    await asyncio.sleep(58)
    assert await orders.metric("meshq_retries_total") == 12
    assert [request.body for request in orders.app.requests] == [b"small"]
    await orders.terminate()

    request = await (await harness.start("orders")).app.next_request()
    assert (request.body, request.attempt) == (BODY, 1)


async def test_large_submission_waits_for_the_store_until_its_timeout(harness: Harness, store: Path) -> None:
    shop, orders = await start_pair(harness)

    with outage(store):
        patient = shop.call("orders", "POST /", headers={**ASYNC, "Meshq-Timeout": "2m"}, body=BODY)
        impatient = shop.call("orders", "POST /", headers=ASYNC, body=BODY)
        await asyncio.sleep(29)
        assert not impatient.done()
        await asyncio.sleep(2)
        assert impatient.result().error == "unavailable"
        await asyncio.sleep(60)

    assert (await patient).status == 202
    assert (await orders.app.next_request()).body == BODY
    assert len(objects(store)) == 1


async def test_store_outage_loses_neither_the_body_nor_the_result(harness: Harness, store: Path) -> None:
    shop, orders = await start_pair(harness, MESHQ_RETRY="2:5s")
    call_id = await shop.send("orders", headers={"Meshq-Delay": "1s"}, body=BODY)
    with outage(store):
        await asyncio.sleep(30)
    request = await orders.app.next_request()
    assert (request.body, request.attempt) == (BODY, 1)

    with outage(store):
        request.respond(200, RESULT)
        await asyncio.sleep(700)  # longer than the job's timeout
    await asyncio.sleep(5)
    assert (await shop.result(call_id)).status == 200
    assert len(orders.app.requests) == 1

    with outage(store):
        assert (await shop.api(f"GET /v1/jobs/{call_id}/result")).error == "unavailable"
    assert (await shop.result(call_id)).body == RESULT


async def test_result_that_the_app_gives_up_in_an_outage_uses_no_attempt(harness: Harness, store: Path) -> None:
    shop, orders = await start_pair(harness, MESHQ_RETRY="1:5s")
    call_id = await shop.send("orders")
    request = await orders.app.next_request()

    with outage(store):
        request.respond(200, bytes(8_000_000))
        await asyncio.sleep(60)
        request.reset()  # the app's write timeout
        await asyncio.sleep(300)
        assert len(orders.app.requests) == 1
    repeated = await orders.app.next_request()
    repeated.respond(200, RESULT)

    assert (repeated.attempt, (await shop.result(call_id)).body) == (1, RESULT)


async def test_app_that_stops_while_its_result_waits_is_interrupted(harness: Harness, store: Path) -> None:
    shop, orders = await start_pair(harness, MESHQ_RETRY="1:5s")
    await shop.send("orders")
    request = await orders.app.next_request()

    with outage(store):
        request.respond(200, bytes(8_000_000))
        await asyncio.sleep(5)
        await orders.api("POST /v1/self/drain")
        orders.app.stop()
        await orders.terminate()

    assert (await (await harness.start("orders", **SMALL)).app.next_request()).attempt == 1


async def test_store_that_refuses_a_result_fails_the_job_and_one_that_refuses_a_body_the_attempt(
    harness: Harness, store: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop, orders = await start_pair(harness, MESHQ_RETRY="2:1s")
    await shop.send("orders", body=BODY)
    request = await orders.app.next_request()

    def deny(*_: object, **__: object) -> None:
        raise PermissionError(errno.EACCES, "Permission denied")

    monkeypatch.setattr(Path, "open", deny)  # the tests may run as root, for whom permissions have no effect
    request.respond(200, RESULT)
    await asyncio.sleep(5)
    assert [letter["reason"] for letter in await harness.dead_letters("orders.v1")] == ["result-refused"]
    await harness.control("POST /v1/dead/orders.v1/replay", json={"all": True})
    await asyncio.sleep(5)
    monkeypatch.undo()

    (dead_letter,) = await harness.dead_letters("orders.v1")
    assert (dead_letter["reason"], len(orders.app.requests)) == ("attempts", 1)
    assert "cannot read the stored body" in dead_letter["detail"]


async def test_job_fails_if_the_store_refuses_its_result_after_the_last_byte(
    harness: Harness, store: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop, orders = await start_pair(harness, MESHQ_RETRY="1")
    orders.app.respond_with(200, RESULT)

    def sync_unless_complete(descriptor: int) -> None:
        if os.fstat(descriptor).st_size == len(RESULT):
            raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "fsync", sync_unless_complete)
    result = await shop.result(await shop.send("orders"))

    assert (result.status, result.headers["Meshq-Job-State"]) == (502, "failed")
    assert "cannot store the response" in result.json()["detail"]


async def test_results_that_wait_for_the_store_hold_up_only_their_own_caller(
    harness: Harness, store: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshq_sidecar.inbound.jobs.result_placer.is_storable", lambda result: len(result) < 1000)
    shop, orders = await start_pair(harness, MESHQ_APP_CONCURRENCY="1")
    mail = await harness.start_client("mail")

    def handle(request: AppRequest) -> None:
        body = RESULT[:2000] if request.target == "/large" else b""
        asyncio.get_running_loop().call_later(2, request.respond, 200, body)

    orders.app.handler = handle
    with outage(store):
        large_ids = [await shop.send("orders", "POST /large") for _ in range(5)]
        small_id = await mail.send("orders", "POST /small")
        await asyncio.sleep(15)
        assert (await mail.result(small_id)).status == 200
    await asyncio.sleep(30)

    assert [(await shop.result(job_id)).body for job_id in large_ids] == [RESULT[:2000]] * 5
    assert len(orders.app.requests) == 6


async def test_duplicate_of_a_finished_call_is_dropped(harness: Harness, store: Path) -> None:
    shop, orders = await start_pair(harness)
    orders.app.respond_with(201)
    call_id = await shop.send("orders", body=BODY)
    await harness.until(lambda: not objects(store))

    await harness.publish_raw(shop.broker.published[-1], "shop")

    assert (await shop.result(call_id)).status == 201
    assert not await reasons(harness)
    assert await harness.depth("meshq.orders.v1.work") == (0, 0)


async def test_job_does_not_start_if_its_deadline_passes_while_its_body_is_opened(
    harness: Harness, store: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    open_blob = ObjectStore.open

    async def open_slowly(blobs: ObjectStore, ref: BlobRef) -> BodyStream:
        await asyncio.sleep(6)
        return await open_blob(blobs, ref)

    monkeypatch.setattr(ObjectStore, "open", open_slowly)
    shop, orders = await start_pair(harness)

    await shop.send("orders", body=BODY, headers={"Meshq-Deadline": str(harness.now_ms + 5000)})
    await asyncio.sleep(7)

    assert (await reasons(harness), orders.app.requests) == (["deadline"], [])
    assert len(objects(store)) == 1, "a replay needs the body"


# --- results ----------------------------------------------------------------------------------------------------------


@pytest.mark.slow
async def test_large_result_is_served_until_it_expires(harness: Harness, store: Path) -> None:
    shop = await harness.start("shop", **SMALL, MESHQ_RESULT_TTL="20s")
    orders = await harness.start("orders", **SMALL, MESHQ_APP_CONCURRENCY="1")
    orders.app.respond_with(200, RESULT)
    shop.app.respond_with(204, after=0.1)

    polled = await shop.send("orders")
    await shop.send("orders", headers={"Idempotency-Key": "1"})
    await shop.send("orders", headers={"Meshq-Callback": "/done"})
    waited = await shop.call("orders", "POST /", headers={"Prefer": "respond-async, wait=5"})

    await harness.until(lambda: shop.app.requests)
    assert waited.body == (await shop.result(polled)).body == shop.app.requests[0].body == RESULT
    assert (await shop.request(f"HEAD /v1/jobs/{polled}/result")).status == 200
    repeated = await shop.send("orders", headers={"Idempotency-Key": "1"})
    assert (await shop.result(repeated)).body == RESULT
    await orders.stop()
    assert len(objects(store)) == 4
    await asyncio.sleep(21)
    assert (await shop.result(polled)).status == 410
    assert (await shop.result(repeated)).body == RESULT  # a key keeps the result for its duplicates
    assert len(objects(store)) == 3  # the caller deletes the callback's object, and leaves the others to the sweep


async def test_result_survives_the_retry_and_replay_of_its_callback(harness: Harness, store: Path) -> None:
    shop, orders = await start_pair(harness)
    orders.app.respond_with(200, RESULT)
    call_id = await shop.send("orders", headers={"Meshq-Callback": "/done"})
    for status in (503, 400):
        (await shop.app.next_request()).respond(status)
    await harness.settle()

    await harness.cli("dead", "replay", "shop.v1", "--all")

    assert (await shop.app.next_request()).body == (await shop.result(call_id)).body == RESULT


async def test_sdk_sends_and_receives_stored_bodies(harness: Harness, store: Path) -> None:
    shop, orders = await harness.start_client("shop", **SMALL), await harness.start_client("orders", **SMALL)
    service = Service("orders", mesh=orders.sdk())

    @service.post("/reverse")
    async def reverse(request: fastapi.Request) -> fastapi.Response:
        return fastapi.Response((await request.body())[::-1], media_type="application/octet-stream")

    await orders.serve(service)

    job = await shop.sdk().send("orders", "POST /reverse", BODY, returns=bytes)

    assert await job.result() == BODY[::-1]


@pytest.mark.slow
async def test_sdk_result_waits_for_the_store_without_running_again(harness: Harness, store: Path) -> None:
    shop, orders = await harness.start_client("shop"), await harness.start_client("orders")
    service = Service("orders", mesh=orders.sdk())
    result = bytes(8_000_000)
    run_count = 0

    @service.post("/export")
    async def export() -> fastapi.Response:
        nonlocal run_count
        run_count += 1
        return fastapi.Response(result, media_type="application/octet-stream")

    await orders.serve(service)
    with outage(store):
        call_id = await shop.send("orders", "POST /export")
        await asyncio.sleep(700)  # longer than the job's timeout

    assert ((await shop.result(call_id)).body, run_count) == (result, 1)


@pytest.mark.parametrize(
    ("response", "outcome"),
    [
        (b"Content-Length: 100001\r\n\r\n" + BODY, (502, "attempts")),
        (b"Transfer-Encoding: chunked\r\n\r\n493e0\r\n" + BODY * 3 + b"\r\n0\r\n\r\n", (413, "result-too-large")),
    ],
    ids=["truncated", "above the limit"],
)
async def test_incomplete_response_is_not_stored(
    harness: Harness, store: Path, response: bytes, outcome: tuple[int, str]
) -> None:
    shop, orders = await start_pair(harness, MESHQ_RETRY="1:1s", MESHQ_MAX_STREAM_BODY="200KiB")
    call_id = await shop.send("orders")

    (await orders.app.next_request()).respond_raw(b"HTTP/1.1 200 OK\r\n" + response)

    await asyncio.sleep(1)
    result = await shop.result(call_id)
    assert (result.status, result.headers.get("Meshq-Request-Reason")) == outcome
    assert not objects(store)


async def test_slow_small_response_is_buffered_within_the_timeout(harness: Harness, store: Path) -> None:
    shop, orders = await start_pair(harness, MESHQ_APP_TIMEOUT="3s", MESHQ_RETRY="1")
    results = []

    for length in (9, 2):  # the first body would take too long
        call_id = await shop.send("orders")
        transport = (await orders.app.next_request())._connection.transport
        transport.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % length)
        for _ in range(length):
            await asyncio.sleep(0.5)
            if not transport.is_closing():
                transport.write(b"x")
        results.append(await shop.result(call_id))

    assert (results[0].error, results[1].body) == ("bad-gateway", b"xx")
    assert not objects(store)


# --- forged references ------------------------------------------------------------------------------------------------


async def test_forged_request_cannot_read_or_delete_another_messages_body(harness: Harness, store: Path) -> None:
    shop, orders = await start_pair(harness)
    mailer = await harness.start("mailer", MESHQ_SUBSCRIBE="placed:order.placed@1=/on")
    call_id = await shop.send("orders", headers={"Meshq-Delay": "1h"}, body=BODY)
    (path,) = objects(store)
    # In upper case, the ID needs no proof, and still matches the object's key.
    stolen = Request(
        id=call_id.upper(),
        method="POST",
        target=b"/echo",
        headers=[],
        caller="shop",
        delivery=DurableOptions(accepted_ms=1, blob=reference(store, path)),
    )
    to_orders = topology.CALLS_EXCHANGE, topology.work_routing_key("orders.v1")
    to_mailer = topology.CALLS_EXCHANGE, topology.work_routing_key("mailer.v1")
    as_event = topology.EVENTS_EXCHANGE, topology.event_routing_key("order.placed.v1")

    for user, (exchange, key), request in [
        ("evil", to_orders, stolen),
        ("evil", to_orders, replace(stolen, caller="evil")),
        ("evil", to_orders, replace(stolen, caller="evil", verified_caller="shop")),
        ("shop", to_orders, replace(stolen, id="other")),
        ("mailer", to_mailer, replace(stolen, verified_caller="shop")),
        ("evil", as_event, replace(stolen, caller="evil").with_delivery(event="order.placed.v1")),
    ]:
        await harness.publish_raw(
            Publication(exchange=exchange, routing_key=key, body=encode(request), message_id=request.id, kind="call"),
            user,
        )

    assert await reasons(harness) + await reasons(harness, "mailer.v1") == ["body-denied"] * 6
    await harness.cli("dead", "replay", "orders.v1", "--to", "mailer", "--all")
    await harness.cli("dead", "replay", "mailer.v1", "--all")
    for topic in ("orders.v1", "mailer.v1"):
        await harness.cli("dead", "drop", topic, "--all")
        assert not await reasons(harness, topic)
    assert not orders.app.requests
    assert not mailer.app.requests
    assert objects(store) == [path]


@pytest.mark.parametrize("key", ["../../secret", "/etc/passwd", "http://169.254.169.254/a"])
def test_reference_cannot_name_a_path_or_url(key: str) -> None:
    request = Request(
        id="1",
        method="POST",
        target=b"/",
        headers=[],
        caller="evil",
        delivery=DurableOptions(accepted_ms=1, blob=BlobRef(key=key, size=1, sha256=bytes(32))),
    )

    with pytest.raises(ValueError, match="invalid key"):
        decode(encode(request))


async def test_forged_result_cannot_read_or_delete_another_messages_body(harness: Harness, store: Path) -> None:
    shop, orders = await start_pair(harness)
    evil = await harness.start("evil")
    orders.app.respond_with(200, RESULT)
    await shop.result(await shop.send("orders"))
    (path,) = objects(store)
    waiting = shop.call("evil", "POST /", headers={"Prefer": "respond-async, wait=5", "Meshq-Callback": "/done"})
    call_id = (await evil.app.next_request()).id
    forged = Response(
        id=call_id,
        status=200,
        headers=[],
        body=b"",
        served_by="evil/1.0.0/x",
        callback=b"/done",
        blob=reference(store, path),
    )

    for key in (
        decode(shop.broker.published[-1].body)[0].durable_options.reply_copy_to,
        topology.results_routing_key("shop"),
    ):  # type: ignore[union-attr]
        await harness.publish_raw(
            Publication(
                exchange=topology.REPLIES_EXCHANGE,
                routing_key=key,
                body=encode(forged),
                message_id=call_id,
                kind="result",
            ),
            "evil",
        )

    assert (await waiting).status == 202
    success = Report(state=JobState.SUCCEEDED, overrides_lease=True, result=encode(forged))
    await harness.store.jobs.update_jobs("evil", "shop", {call_id: success})
    await asyncio.sleep(2)
    assert (await shop.result(call_id)).error == "bad-gateway"
    assert await reasons(harness, "shop.v1") == ["body-denied"]
    assert not shop.app.requests
