"""Jobs at the receiving sidecar: delivery, retries, dead letters, pauses, lost connections and batches."""

import asyncio
from collections.abc import Iterable
from datetime import datetime
from email.utils import formatdate
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from meshq.core.protocol import topology
from meshq.core.protocol.declarations import DELIVERY_LIMIT
from meshq.core.protocol.message import DeadLetter, DurableOptions, Request, RequestReplyOptions, Response
from meshq.core.protocol.message_codec import decode, encode
from meshq.interfaces import Publication
from meshq_sidecar.inbound.delivery import version_skew
from tests.support.harness import AppRequest, Harness, Pod

WORK, DEAD = "meshq.orders.v1.work", "meshq.orders.v1.dead"
CALL = Request(
    id="m1",
    method="POST",
    target=b"/",
    headers=[(b"Host", b"localhost")],
    body=b"x",
    caller="checkout",
    delivery=DurableOptions(accepted_ms=1),
)
NEWER_VERSION = b"\x03" + encode(CALL)[1:]
WEEK_MS = 7 * 24 * 3600 * 1000


async def start(harness: Harness, **settings: str) -> tuple[Pod, Pod]:
    return await harness.start("orders", **settings), await harness.start_client("checkout")


async def send_many(checkout: Pod, count: int, **options: Any) -> list[str]:
    return [await checkout.send("orders", **options) for _ in range(count)]


async def publish(harness: Harness, body: bytes, user: str = "checkout", **fields: Any) -> None:
    call = Publication(
        exchange=topology.CALLS_EXCHANGE,
        routing_key="orders.v1.work",
        body=body,
        message_id="m1",
        kind="call",
        reply_to="checkout.results",
    )
    await harness.publish_raw(replace(call, **fields), user)


async def pause(pod: Pod) -> None:
    assert (await pod.api("POST /v1/self/pause", json={})).status == 200


async def resume(pod: Pod) -> None:
    assert (await pod.api("POST /v1/self/resume")).status == 200


def ids(requests: Iterable[AppRequest]) -> list[str]:
    return [request.id for request in requests]


def delays(requests: list[AppRequest]) -> list[float]:
    return [round(second.received_at - first.received_at, 1) for first, second in pairwise(requests)]


def published(pod: Pod, exchange: str) -> list[Publication]:
    return [publication for publication in pod.broker.published if publication.exchange == exchange]


# --- delivery ---------------------------------------------------------------------------------------------------------


async def test_job_is_delivered_and_response_becomes_its_result(harness: Harness) -> None:
    orders, checkout = await start(harness)
    call_id = await checkout.send("orders", "PUT /a?b", headers={"X": "1", "Meshq-Request-Id": "forged"}, body=b"x")

    request = await orders.app.next_request()
    assert (request.method, request.target, request.body, request.headers["X"]) == ("PUT", "/a?b", b"x", "1")
    assert {name: value for name, value in request.headers.items() if name.startswith("meshq-")} == {
        "meshq-message-id": call_id,
        "meshq-attempt": "1",
        "meshq-attempt-id": request.headers["Meshq-Attempt-Id"],
        "meshq-topic": "orders.v1",
        "meshq-caller": "checkout",
        "meshq-durable": "1",
    }
    assert (await harness.depth(WORK), (await orders.status())["inFlight"]) == ((0, 1), 1)
    assert (await checkout.result(call_id)).status == 202

    request.respond(201, b"done", headers={"A": "b", "Meshq-Error": "forged"})
    result = await checkout.result(call_id)
    assert (result.status, result.body, result.headers["A"], result.error) == (201, b"done", "b", None)
    assert result.headers["Meshq-Request-Status"] == "done"
    assert result.headers["Meshq-Served-By"] == "orders/1.0.0/orders-1"
    assert (await harness.depth(WORK), (await orders.status())["inFlight"]) == ((0, 0), 0)
    assert await orders.metric("meshq_inbound_requests_total", topic="orders.v1", code="201") == 1


@pytest.mark.parametrize(("status", "state"), [(200, "done"), (422, "failed")])
async def test_caller_with_prefer_wait_gets_the_response_without_polling(
    harness: Harness, status: int, state: str
) -> None:
    orders, checkout = await start(harness)
    orders.app.respond_with(status, b"body", after=2)
    started_at = harness.now

    response = await checkout.call("orders", "POST /", headers={"Prefer": "respond-async, wait=10"})

    assert (response.status, response.body, round(harness.now - started_at)) == (status, b"body", 2)
    result = await checkout.result(response.headers["Meshq-Message-Id"])
    assert (result.status, result.headers["Meshq-Request-Status"]) == (status, state)


async def test_call_without_reply_address_has_no_result_and_no_cancellation_check(harness: Harness) -> None:
    orders = await harness.start("orders")
    orders.app.respond_with(200)

    await publish(harness, encode(CALL), reply_to="")

    assert await harness.depth(WORK) == (0, 0)
    assert (ids(orders.app.requests), orders.broker.published) == (["m1"], [])
    assert "update_jobs" not in orders.store.calls


@pytest.mark.parametrize(
    "address", ["billing.results", "billing.i-1.0a", "checkout-eu.results", "checkout", "checkout.a!b.c", "#"]
)
async def test_caller_cannot_direct_results_to_another_service(harness: Harness, address: str) -> None:
    orders = await harness.start("orders")
    call = CALL.with_delivery(reply_copy_to=address, callback=b"/done")
    for status in (200, 400):
        await publish(harness, encode(replace(call, id=f"m{status}")), reply_to=address)
        (await orders.app.next_request()).respond(status)

    assert await harness.depth(WORK) == (0, 0)
    assert [publication.exchange for publication in orders.broker.published] == [topology.DEAD_LETTER_EXCHANGE]

    await publish(harness, encode(call))
    (await orders.app.next_request()).respond()
    await harness.settle()
    assert [result.routing_key for result in published(orders, topology.REPLIES_EXCHANGE)] == ["checkout.results"]


async def test_retry_does_not_turn_a_forged_caller_name_into_an_authenticated_one(harness: Harness) -> None:
    orders = await harness.start("orders")
    await publish(harness, encode(replace(CALL, caller="admin", verified_caller="admin")))

    for status in (500, 400):
        request = await orders.app.next_request()
        assert (request.headers.get("Meshq-Caller"), request.headers["Meshq-Caller-Claimed"]) == (None, "admin")
        request.respond(status)

    (dead_letter,) = await harness.dead_letters("orders.v1")
    assert (dead_letter["sender"], dead_letter["claimedCaller"]) == (None, "admin")


async def test_captured_call_cannot_become_a_job_with_a_non_ascii_path(harness: Harness) -> None:
    orders = await harness.start("orders")
    await publish(harness, encode(replace(CALL, target=b"/caf\xe9", delivery=RequestReplyOptions(target_port="80"))))

    (dead_letter,) = await harness.dead_letters("orders.v1")
    assert dead_letter["reason"] == "undecodable"
    assert not orders.app.requests


async def test_concurrency_setting_limits_requests_and_prefetch(harness: Harness) -> None:
    orders, checkout = await start(harness, MESHQ_APP_CONCURRENCY="2")
    sent = await send_many(checkout, 5)
    assert (await harness.depth(WORK), ids(orders.app.requests)) == ((3, 2), sent[:2])

    orders.app.requests[0].respond()
    await harness.settle()
    assert ids(orders.app.requests) == sent[:3]


async def test_configured_concurrency_applies_from_the_first_job(harness: Harness) -> None:
    orders, checkout = await start(harness, MESHQ_APP_CONCURRENCY="4")
    await send_many(checkout, 5)

    await harness.settle()

    assert len(orders.app.in_flight) == 4


async def test_durable_and_request_reply_calls_are_dispatched_alternately(harness: Harness) -> None:
    orders, checkout = await start(harness, MESHQ_APP_CONCURRENCY="1")
    await send_many(checkout, 5)
    for _ in range(5):
        checkout.call("orders")

    kinds = ""
    for _ in range(10):
        request = await orders.app.next_request()
        kinds += "d" if "Meshq-Durable" in request.headers else "r"
        await harness.settle()
        request.respond()

    assert "ddd" not in kinds
    assert "rrr" not in kinds


# --- retries and dead letters -----------------------------------------------------------------------------------------


async def test_job_is_dead_lettered_after_last_attempt(harness: Harness) -> None:
    orders, checkout = await start(harness)
    orders.app.respond_with(500, b"boom")
    call_id = await checkout.send("orders")

    await asyncio.sleep(160)

    assert [request.attempt for request in orders.app.requests] == [1, 2, 3, 4, 5]
    assert delays(orders.app.requests) == [1, 5, 30, 120]
    (dead_letter,) = await harness.dead_letters("orders.v1")
    assert dead_letter | {"reason": "attempts", "status": 500, "excerpt": "boom", "attempts": 5} == dead_letter
    assert dead_letter["sender"] == "checkout"
    result = await checkout.result(call_id)
    assert (result.status, result.body, result.headers["Meshq-Request-Reason"]) == (500, b"boom", "attempts")
    assert (await harness.depth(WORK), len(published(orders, topology.DELAY_EXCHANGE))) == ((0, 0), 4)
    assert await orders.metric("meshq_retries_total") == 4
    assert await orders.metric("meshq_dead_lettered_total", reason="attempts") == 1


async def test_retry_waits_in_broker_and_keeps_caller_body_and_priority(harness: Harness) -> None:
    orders, checkout = await start(harness, MESHQ_RETRY="4:2s,7s")
    call_id = await checkout.send("orders", "POST /a?b", headers={"Meshq-Priority": "high"}, body=b"x")

    for status in (500, 503, 429, 201):
        request = await orders.app.next_request()
        assert (request.id, request.target, request.body) == (call_id, "/a?b", b"x")
        assert request.headers["Meshq-Caller"] == "checkout"
        request.respond(status)
        assert await harness.depth(WORK) == (0, 0)

    assert delays(orders.app.requests) == [2, 7, 7]
    (original,) = published(checkout, topology.CALLS_EXCHANGE)
    assert original.priority is not None
    assert [retry.priority for retry in published(orders, topology.DELAY_EXCHANGE)] == [original.priority] * 3
    result = await checkout.result(call_id)
    assert (result.status, result.headers["Meshq-Attempt"]) == (201, "4")
    assert await harness.depth(DEAD) == (0, 0)


async def test_response_status_determines_the_outcome_of_a_job(
    harness: Harness,
) -> None:
    expected = dict.fromkeys((200, 204)) | dict.fromkeys((300, 301, 302, 303, 304, 307, 308, 399), "rejected")
    expected |= dict.fromkeys((400, 404, 409, 499), "rejected") | dict.fromkeys((408, 425, 429, 500, 599), "attempts")
    orders, checkout = await start(harness, MESHQ_RETRY="2:1s")
    orders.app.handler = lambda request: request.respond(int(request.target[1:]))
    sent = {status: await checkout.send("orders", f"POST /{status}") for status in expected}

    await asyncio.sleep(2)

    reasons = {dead_letter["id"]: dead_letter["reason"] for dead_letter in await harness.dead_letters("orders.v1")}
    assert {status: reasons.get(call_id) for status, call_id in sent.items()} == expected
    assert len(orders.app.requests) == len(expected) + 5


async def test_redirected_job_fails_with_its_location_and_runs_when_replayed(harness: Harness) -> None:
    orders, checkout = await start(harness)
    call_id = await checkout.send("orders", headers={"Idempotency-Key": "k"})
    (await orders.app.next_request()).respond(303, headers={"Location": "https://sso.example/login"})

    (dead_letter,) = await harness.dead_letters("orders.v1")
    assert "https://sso.example/login" in dead_letter["cause"]["message"]
    assert "exempt it from middleware" in dead_letter["cause"]["message"]
    assert (await checkout.result(call_id)).headers["Meshq-Job-State"] == "failed"

    await harness.cli("dead", "replay", "orders.v1", call_id)
    (await orders.app.next_request()).respond(201)
    assert (await checkout.result(call_id)).status == 201


async def test_redirect_that_a_call_has_stored_does_not_complete_a_job_with_its_key(harness: Harness) -> None:
    orders, checkout = await start(harness)
    orders.app.handler = lambda request: request.respond(303, headers={"Location": "/login"})
    assert (await checkout.call("orders", headers={"Idempotency-Key": "k"})).status == 303

    job_id = await checkout.send("orders", headers={"Idempotency-Key": "k"})

    assert (await checkout.result(job_id)).headers["Meshq-Job-State"] == "failed"


@pytest.mark.parametrize("has_blob_store", [False, True])
@pytest.mark.parametrize("size", [5, 5000], ids=["small", "over MESHQ_MAX_BODY"])
async def test_job_succeeds_only_when_its_response_has_ended(
    harness: Harness, tmp_path: Path, has_blob_store: bool, size: int
) -> None:
    harness.blob_url = tmp_path.as_uri() if has_blob_store else ""
    orders, checkout = await start(harness, MESHQ_APP_TIMEOUT="3s", MESHQ_MAX_BODY="4KiB")
    beginning = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n%x\r\n%b\r\n" % (size, b"x" * size)
    call_id = await checkout.send("orders", headers={"Idempotency-Key": "k"})

    (await orders.app.next_request()).transport.write(beginning)
    retry = await orders.app.next_request()
    retry.transport.write(beginning)
    await asyncio.sleep(2)
    assert (retry.attempt, retry.disconnected, (await checkout.result(call_id)).status) == (2, False, 202)

    retry.transport.write(b"0\r\n\r\n")
    await asyncio.sleep(1)
    reason = (await checkout.result(call_id)).headers.get("Meshq-Request-Reason")
    assert reason == (None if has_blob_store or size == 5 else "result-too-large")


async def test_retry_after_header_sets_the_retry_delay(
    harness: Harness,
) -> None:
    orders, checkout = await start(harness)
    call_id = await checkout.send("orders")
    (await orders.app.next_request()).respond(503, headers={"Retry-After": "17"})
    due = harness.now_ms / 1000 + 17
    await asyncio.sleep(1)

    pending = (await checkout.result(call_id)).json()
    assert (pending["status"], pending["attempt"], pending["lastStatus"]) == ("pending", 1, 503)
    assert datetime.fromisoformat(pending["nextAt"]).timestamp() == pytest.approx(due, abs=0.1)
    assert [record.levelname for record in harness.logs if call_id in record.getMessage()] == ["WARNING"]
    await orders.app.next_request()
    assert delays(orders.app.requests) == [17]


async def test_jitter_is_added_to_the_retry_delay_but_not_to_a_date_in_the_retry_after_header(harness: Harness) -> None:
    harness.jitter = 1.0
    orders, checkout = await start(harness, MESHQ_RETRY="3:10s")
    await checkout.send("orders")

    (await orders.app.next_request()).respond(503)
    second = await orders.app.next_request()
    second.respond(503, headers={"Retry-After": formatdate(round(harness.now_ms / 1000) + 7, usegmt=True)})
    await orders.app.next_request()

    assert delays(orders.app.requests) == [12, 7]


@pytest.mark.parametrize(("failure", "expected_delays"), [("reset", [1, 5]), ("timeout", [8, 12])])
async def test_call_without_response_is_retried_then_dead_lettered(
    harness: Harness, failure: str, expected_delays: list[int]
) -> None:
    orders, checkout = await start(harness, MESHQ_RETRY="3:1s,5s", MESHQ_APP_TIMEOUT="7s")
    if failure == "reset":
        orders.app.handler = AppRequest.reset
    call_id = await checkout.send("orders")

    await asyncio.sleep(30)

    assert ([request.attempt for request in orders.app.requests], orders.app.in_flight) == ([1, 2, 3], [])
    assert delays(orders.app.requests) == expected_delays
    (dead_letter,) = await harness.dead_letters("orders.v1")
    assert (dead_letter["reason"], dead_letter["attempts"], dead_letter["status"], dead_letter["excerpt"]) == (
        "attempts",
        3,
        None,
        None,
    )
    result = await checkout.result(call_id)
    assert (result.error, result.json()["retryable"]) == ("bad-gateway", False)
    assert result.headers["Meshq-Request-Reason"] == "attempts"
    warnings = [record for record in harness.logs if record.levelname == "WARNING" and call_id in record.getMessage()]
    expected = [True, False, True, False, True] if failure == "timeout" else [False, False]
    assert ["MESHQ_APP_TIMEOUT" in record.getMessage() for record in warnings] == expected


async def test_failures_and_pending_retries_are_included_in_the_autoscaling_report(harness: Harness) -> None:
    orders, checkout = await start(harness, MESHQ_RETRY="2:1m")
    for status in (200, 500, 400):
        await checkout.send("orders")
        (await orders.app.next_request()).respond(status)

    await asyncio.sleep(10)

    (report,) = [entry.report for entry in await harness.registry.reports.get_reports() if entry.service == "orders"]
    work = report.inbound_stats["orders.v1"]
    assert (work.handled, work.failed, work.last_failure, report.retrying_counts) == (3, 2, "400", {"orders.v1": 1})


async def test_call_with_4xx_response_is_dead_lettered_immediately_with_its_request_and_response(
    harness: Harness,
) -> None:
    orders, checkout = await start(harness)
    call_id = await checkout.send("orders", "POST /a?b", body=b"order")
    (await orders.app.next_request()).respond(422, b"no such customer", headers={"A": "b"})
    rejected_ms = harness.now_ms

    (dead_letter,) = await harness.dead_letters("orders.v1")
    expected = {"id": call_id, "reason": "rejected", "status": 422, "excerpt": "no such customer", "attempts": 1}
    expected |= {"queue": WORK, "servedBy": "orders/1.0.0/orders-1", "sender": "checkout", "path": "/a?b"}
    assert {name: dead_letter[name] for name in expected} == expected
    assert dead_letter["body"] == "order"
    assert datetime.fromisoformat(dead_letter["at"]).timestamp() == pytest.approx(rejected_ms / 1000, abs=0.1)
    result = await checkout.result(call_id)
    assert (result.status, result.body, result.headers["A"]) == (422, b"no such customer", "b")
    assert (result.headers["Meshq-Request-Status"], result.headers["Meshq-Request-Reason"]) == ("failed", "rejected")
    assert await harness.depth(WORK) == (0, 0)
    assert await orders.metric("meshq_dead_lettered_total", reason="rejected") == 1


async def test_replayed_dead_letter_restarts_at_attempt_1_with_its_last_retry_state(harness: Harness) -> None:
    orders, checkout = await start(harness, MESHQ_RETRY="2:1s")
    call_id = await checkout.send("orders")
    for state in ("first", "last"):
        (await orders.app.next_request()).respond(503, headers={"Meshq-Retry-State": state})
    await harness.settle()

    assert (await harness.control("POST /v1/dead/orders.v1/replay", json={"ids": [call_id]})).status == 200

    replayed = await orders.app.next_request()
    assert [request.headers.get("Meshq-Retry-State") for request in orders.app.requests] == [None, "first", "last"]
    assert (replayed.attempt, replayed.headers["Meshq-Caller"]) == (1, "checkout")
    replayed.respond(201)
    assert (await checkout.result(call_id)).status == 201


async def test_poison_message_does_not_use_up_attempts_of_other_messages(harness: Harness) -> None:
    orders, checkout = await start(harness, MESHQ_RETRY="3:1s", MESHQ_APP_CONCURRENCY="3")
    poison, *healthy_ids = await send_many(checkout, 3)
    for _ in range(2):  # after the first crash, the messages still run together
        for request in await orders.app.next_requests(3):
            request.reset()

    attempts = []
    for _ in range(5):
        request = await orders.app.next_request()
        await asyncio.sleep(0.5)
        assert orders.app.in_flight == [request], "poison candidates are retried one at a time"
        attempts.append((request.id, request.attempt))
        if request.id == poison:
            request.reset()
        else:
            request.respond(headers={"Connection": "close"})

    assert sorted(attempts) == sorted([(poison, 1), (poison, 2), (poison, 3), (healthy_ids[0], 1), (healthy_ids[1], 1)])
    assert [dead_letter["id"] for dead_letter in await harness.dead_letters("orders.v1")] == [poison]
    assert await harness.depth(WORK) == (0, 0)


@pytest.mark.parametrize(("in_flight", "resets", "attempt"), [(2, 1, 2), (2, 2, 1), (8, 2, 1), (9, 2, 2)])
async def test_connection_reset_counts_as_an_attempt_unless_many_in_flight_requests_are_reset_together(
    harness: Harness, in_flight: int, resets: int, attempt: int
) -> None:
    orders, checkout = await start(harness, MESHQ_APP_CONCURRENCY=str(in_flight))
    await send_many(checkout, in_flight)

    for request in (await orders.app.next_requests(in_flight))[:resets]:
        request.reset()

    assert (await orders.app.next_request()).attempt == attempt


async def test_refused_connection_requeues_call_without_counting_an_attempt(harness: Harness) -> None:
    orders, checkout = await start(harness, MESHQ_RETRY="1")
    orders.app.stop()
    call_id = await checkout.send("orders")

    assert (await harness.depth(WORK), await orders.is_ready()) == ((1, 0), False)
    assert await orders.metric("meshq_requeued_total", reason="not-ready") == 1
    await orders.app.start()
    request = await orders.app.next_request()
    assert (request.attempt, request.headers["Meshq-Caller"]) == (1, "checkout")
    request.respond(201)
    assert (await checkout.result(call_id)).status == 201


# --- calls that do not start ------------------------------------------------------------------------------------------


async def test_expired_job_is_dead_lettered_without_reaching_the_app(harness: Harness) -> None:
    orders, checkout = await start(harness, MESHQ_APP_CONCURRENCY="1")
    deadline = str(harness.now_ms + 5000)
    _, late = await send_many(checkout, 2, headers={"Meshq-Deadline": deadline})
    first = await orders.app.next_request()

    await asyncio.sleep(5)
    first.respond()

    (dead_letter,) = await harness.dead_letters("orders.v1")
    assert (dead_letter["id"], dead_letter["reason"], dead_letter["attempts"]) == (late, "deadline", 0)
    result = await checkout.result(late)
    assert (result.error, result.headers["Meshq-Request-Reason"]) == ("deadline", "deadline")
    assert (orders.app.requests, await harness.depth(WORK)) == ([first], (0, 0))


async def test_cancelled_call_is_not_started(harness: Harness) -> None:
    orders, checkout = await start(harness)
    await pause(orders)
    cancelled, started_id = await send_many(checkout, 2)
    assert (await checkout.api(f"DELETE /v1/jobs/{cancelled}")).status == 204

    await resume(orders)

    assert (await harness.depth(WORK), ids(orders.app.requests)) == ((0, 1), [started_id])
    assert await orders.metric("meshq_cancelled_total") == 1


async def test_store_calls_of_the_job_history_are_batched(harness: Harness) -> None:
    orders, checkout = await start(harness, MESHQ_APP_CONCURRENCY="16")
    orders.app.respond_with(200)
    await pause(orders)
    await asyncio.sleep(15)  # a new sidecar also checks each record before it acquires the lease
    await asyncio.gather(*(checkout.send("orders") for _ in range(30)))
    await resume(orders)
    await asyncio.sleep(5)

    assert len(orders.app.requests) == 30
    assert max(pod.store.calls.count("update_jobs") for pod in (orders, checkout)) <= 12, "for 60 commands"


# --- unreadable messages ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("body", "detail"),
    [
        (b"garbage!!", "wire version 103"),
        (b"", "truncated record"),
        (encode(Response(id="m1", status=200, headers=[], body=b"")), "Response"),
        (encode(replace(CALL, selector="nonsense")), "invalid version selector"),
        (encode(CALL) + encode(CALL)[:-1], "offset"),
        # A caller of this service need not have the permission to publish events.
        (encode(CALL.with_delivery(event="payments.settled.v1")), "payments.settled.v1"),
        # Only the service itself may name the first sender in an envelope.
        (
            encode(
                DeadLetter(
                    id="m1",
                    reason=version_skew.ENVELOPE_REASON,
                    detail="",
                    queue=WORK,
                    at_ms=0,
                    instance="",
                    body=encode(CALL),
                    sender="admin",
                )
            ),
            "DeadLetter",
        ),
    ],
    ids=["garbage", "empty", "response", "invalid selector", "truncated batch", "event", "forged envelope"],
)
async def test_invalid_message_is_dead_lettered_unchanged(harness: Harness, body: bytes, detail: str) -> None:
    orders = await harness.start("orders")
    await publish(harness, body)

    (dead_letter,) = await harness.dead_letters("orders.v1")
    assert (dead_letter["id"], dead_letter["reason"], dead_letter["queue"]) == ("m1", "undecodable", WORK)
    assert (dead_letter["attempts"], dead_letter["sender"]) == (0, None)
    assert detail in dead_letter["detail"]
    assert decode(published(orders, topology.DEAD_LETTER_EXCHANGE)[0].body)[0].body == body
    assert (await harness.depth(WORK), orders.app.requests) == ((0, 0), [])


async def test_invalid_messages_without_ids_each_get_a_dead_letter(harness: Harness) -> None:
    await harness.start("orders")
    with harness.faults.hold_confirms():
        for body in (b"one", b"two", b"three"):
            await publish(harness, body, message_id="not / an id")
        await harness.settle()

    dead_letters = await harness.dead_letters("orders.v1")
    assert [dead_letter["body"] for dead_letter in dead_letters] == ["one", "two", "three"]
    assert all(dead_letter["id"].startswith("unknown") for dead_letter in dead_letters)
    assert await harness.depth(WORK) == (0, 0)


@pytest.mark.parametrize("user", ["orders", "guest"])
async def test_message_in_a_newer_wire_version_waits_for_an_upgraded_sidecar(
    harness: Harness, monkeypatch: pytest.MonkeyPatch, user: str
) -> None:
    orders = await harness.start("orders", user=user)
    await publish(harness, NEWER_VERSION)
    for seconds, count in ((63, 1), (2, 2)):
        await asyncio.sleep(seconds)
        assert await orders.metric("meshq_unsupported_wire_version_total") == count
    assert (await harness.depth(WORK), await harness.depth(DEAD), orders.app.requests) == ((0, 0), (0, 0), [])

    monkeypatch.setattr("meshq_sidecar.inbound.delivery.parser.decode", lambda data: decode(b"\x01" + data[1:]))

    request = await orders.app.next_request()
    assert (request.id, request.headers["Meshq-Caller"]) == ("m1", "checkout")
    request.respond()
    assert await harness.depth(WORK) == (0, 0)
    record, result = await harness.store.jobs.get_result("orders", "checkout", "m1")
    assert (record.state, decode(result)[0].status) == ("succeeded", 200)


@pytest.mark.parametrize(("age_ms", "expired"), [(WEEK_MS, True), (WEEK_MS - 1000, False), (-WEEK_MS, False)])
async def test_message_in_a_newer_wire_version_is_dead_lettered_after_a_week(
    harness: Harness, age_ms: int, expired: bool
) -> None:
    orders = await harness.start("orders")
    now_ms = harness.now_ms
    envelope = DeadLetter(
        id="m1",
        reason=version_skew.ENVELOPE_REASON,
        detail="",
        queue=WORK,
        at_ms=now_ms - age_ms,
        instance="",
        body=NEWER_VERSION,
    )
    await publish(harness, encode(envelope), "orders")

    assert await harness.depth(WORK) == (0, 0)
    (publication,) = orders.broker.published
    (record,) = decode(publication.body)
    assert isinstance(record, DeadLetter)
    assert (publication.exchange, record.body) == (
        topology.DEAD_LETTER_EXCHANGE if expired else topology.DELAY_EXCHANGE,
        NEWER_VERSION,
    )
    if not expired:
        assert record.at_ms == min(now_ms - age_ms, now_ms), "a time in the future must not extend the week"


def test_redelivery_delay_of_a_message_in_a_newer_wire_version_doubles_up_to_a_limit() -> None:
    elapsed_ms = [0]
    while elapsed_ms[-1] < WEEK_MS:
        elapsed_ms.append(elapsed_ms[-1] + 1000 * version_skew.compute_deferral_delay(elapsed_ms[-1]))
    assert [ms // 1000 for ms in elapsed_ms[:6]] == [0, 64, 128, 256, 512, 1024]
    assert elapsed_ms[-1] - elapsed_ms[-2] == 8192_000


# --- pauses -----------------------------------------------------------------------------------------------------------


async def test_pause_requeues_unstarted_calls_and_lets_running_calls_finish(harness: Harness) -> None:
    orders, checkout = await start(harness, MESHQ_APP_CONCURRENCY="3")
    await orders.raise_prefetch()
    sent = await send_many(checkout, 5)
    running = await orders.app.next_requests(3)
    assert await harness.depth(WORK) == (0, 5)

    await pause(orders)
    assert await harness.depth(WORK) == (2, 3)
    for request, status in zip(running, (200, 200, 500), strict=True):
        request.respond(status)
    await asyncio.sleep(5)
    assert (await harness.depth(WORK), len(orders.app.requests)) == ((3, 0), 3)
    assert (await checkout.result(sent[0])).status == 200

    await resume(orders)
    attempts = {request.id: request.attempt for request in await orders.app.next_requests(3)}
    assert attempts == {sent[3]: 1, sent[4]: 1, sent[2]: 2}


async def test_call_is_not_started_if_the_instance_pauses_during_its_cancellation_check(harness: Harness) -> None:
    orders, checkout = await start(harness)
    harness.faults.latency("store", 1, orders)
    await checkout.send("orders")
    assert await harness.depth(WORK) == (0, 1)

    await pause(orders)
    await asyncio.sleep(2)

    assert (await harness.depth(WORK), orders.app.requests) == ((1, 0), [])


async def test_call_requeued_during_cancellation_check_does_not_block_the_others(harness: Harness) -> None:
    orders, checkout = await start(harness, MESHQ_ORDERED="1", MESHQ_APP_CONCURRENCY="4")
    orders.app.respond_with(200)
    with harness.faults.hold_deliveries(orders):  # so that one check covers all calls
        sent = await send_many(checkout, 4) + await send_many(checkout, 1, headers={"Meshq-Key": "a"})
        await harness.settle()
        latency = harness.faults.latency("store", 1, orders)
    await harness.settle()
    latency.end()

    await orders.api("PATCH /v1/self", json={"capacity": 1})
    await asyncio.sleep(2)

    assert await orders.metric("meshq_requeued_total") == 3
    assert sorted(ids(orders.app.requests)) == sorted(sent)


async def test_message_delivered_just_after_the_instance_pauses_is_requeued(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    orders, checkout = await start(harness)
    await pause(orders)
    subscribe, loop = orders.broker.subscribe, asyncio.get_running_loop()

    def subscribe_with_latency(queue: str, prefetch: int, deliver: Any, **options: Any) -> Any:
        return subscribe(queue, prefetch, lambda delivery: loop.call_later(1, deliver, delivery), **options)

    monkeypatch.setattr(orders.broker, "subscribe", subscribe_with_latency)
    await resume(orders)
    await checkout.send("orders")
    assert await harness.depth(WORK) == (0, 1)

    await pause(orders)
    await asyncio.sleep(2)

    assert (await harness.depth(WORK), orders.app.requests) == ((1, 0), [])


@pytest.mark.slow
async def test_repeatedly_requeued_call_is_republished_before_broker_delivery_limit(harness: Harness) -> None:
    orders, checkout = await start(harness, MESHQ_APP_CONCURRENCY="3")
    await orders.raise_prefetch()
    await send_many(checkout, 3)
    running = await orders.app.next_requests(3)
    call_id = await checkout.send("orders", headers={"Meshq-Priority": "high"})

    for _ in range(DELIVERY_LIMIT + 2):
        await harness.settle()
        await pause(orders)
        await resume(orders)
    running[0].respond()

    request = await orders.app.next_request()
    assert (request.id, request.attempt, request.headers["Meshq-Caller"]) == (call_id, 1, "checkout")
    priority = published(checkout, topology.CALLS_EXCHANGE)[-1].priority
    assert [republished.priority for republished in published(orders, topology.DELAY_EXCHANGE)] == [priority] * 2


async def test_drain_requeues_unstarted_calls_and_cannot_be_resumed(harness: Harness) -> None:
    orders, checkout = await start(harness, MESHQ_APP_CONCURRENCY="3")
    await orders.raise_prefetch()
    await send_many(checkout, 4)
    running = await orders.app.next_requests(3)

    await orders.api("POST /v1/self/drain")
    assert await harness.depth(WORK) == (1, 3)
    for request in running:
        request.respond()
    await orders.api("POST /v1/self/resume")
    await asyncio.sleep(10)

    assert (await harness.depth(WORK), orders.app.requests) == ((1, 0), running)


async def test_call_that_outlasts_drain_timeout_is_requeued_without_counting_an_attempt(harness: Harness) -> None:
    orders, checkout = await start(harness, MESHQ_DRAIN_TIMEOUT="2s", MESHQ_RETRY="1")
    await checkout.send("orders")
    await orders.app.next_request()

    await orders.terminate()

    assert (await harness.depth(WORK), orders.broker.published) == ((1, 0), [])


async def test_drain_timeout_names_the_servers_if_only_a_result_is_unwritten(
    harness: Harness, caplog: pytest.LogCaptureFixture
) -> None:
    orders, checkout = await start(harness, MESHQ_DRAIN_TIMEOUT="2s")
    await checkout.send("orders")
    job = await orders.app.next_request()
    harness.faults.outage("store", orders)
    job.respond(200)

    await orders.terminate()

    assert "the app is idle, but messages that wait for RabbitMQ" in caplog.text


# --- lost connections -------------------------------------------------------------------------------------------------


async def test_redelivered_calls_run_once_and_in_order_after_reconnect(harness: Harness) -> None:
    orders, checkout = await start(harness, MESHQ_APP_CONCURRENCY="3")
    await orders.raise_prefetch()
    sent = await send_many(checkout, 6)
    running = await orders.app.next_requests(3)

    harness.faults.outage("broker", orders).end()
    assert (await harness.depth(WORK), orders.app.requests) == ((0, 6), running)
    orders.app.respond_with(201)
    for request in running:
        request.respond(201)

    assert [(await checkout.result(call_id)).status for call_id in sent] == [201] * 6
    assert (await harness.depth(WORK), ids(orders.app.requests)) == ((0, 0), sent)
    assert await orders.metric("meshq_redelivered_total") == 6


async def test_prefetched_call_is_not_started_after_the_broker_connection_is_lost(harness: Harness) -> None:
    orders, checkout = await start(harness, MESHQ_APP_CONCURRENCY="3")
    await orders.raise_prefetch()
    await send_many(checkout, 5)
    running = await orders.app.next_requests(3)

    harness.faults.outage("broker", orders)
    for request in running:
        request.respond()
    await asyncio.sleep(2)

    assert (await harness.depth(WORK), orders.app.requests) == ((5, 0), running)


async def test_message_with_several_jobs_becomes_one_dead_letter(harness: Harness) -> None:
    orders = await harness.start("orders")

    await publish(harness, encode(CALL) + encode(replace(CALL, id="other")))

    assert [dead_letter["reason"] for dead_letter in await harness.dead_letters("orders.v1")] == ["undecodable"]
    assert (await harness.depth(WORK), orders.app.requests) == ((0, 0), [])


async def test_deferrals_count_toward_neither_the_retry_limit_nor_the_circuit_breaker(harness: Harness) -> None:
    orders, checkout = await start(harness, MESHQ_RETRY="2:1s,1m")
    await checkout.send("orders")
    started_at = harness.now
    for _ in range(12):
        (await orders.app.next_request()).respond(429, headers={"Retry-After": "0"})
    await harness.settle()
    counters = [await orders.metric(f"meshq_{name}_total") for name in ("deferrals", "retries", "circuit_openings")]
    assert counters == [12, 0, 0]
    assert [record for record in harness.logs if "429" in record.getMessage()] == []

    for headers in ({}, {"Retry-After": "soon"}):
        (await orders.app.next_request()).respond(429, headers=headers)
    assert harness.now - started_at == pytest.approx(13, abs=0.5)
    await harness.settle()
    assert [item["attempts"] for item in await harness.dead_letters("orders.v1")] == [14]


async def test_attempt_lost_in_a_crash_still_counts_after_an_interrupted_lease_request(harness: Harness) -> None:
    crashed = await harness.start("orders")
    checkout = await harness.start_client("checkout")
    await checkout.send("orders")
    await crashed.app.next_request()
    orders = await harness.start("orders")
    await orders.api("POST /v1/self/pause", json={})
    await crashed.kill()
    await asyncio.sleep(15)

    with harness.faults.latency("store", seconds=1, pod=orders):
        await orders.api("POST /v1/self/resume")
        await asyncio.sleep(0.5)
        await orders.api("POST /v1/self/pause", json={})
        await asyncio.sleep(5)
    assert orders.app.requests == []
    await orders.api("POST /v1/self/resume")

    assert (await orders.app.next_request()).attempt == 2


async def test_job_does_not_start_if_its_deadline_passes_while_its_lease_is_being_acquired(harness: Harness) -> None:
    orders = await harness.start("orders")
    checkout = await harness.start_client("checkout")

    with harness.faults.latency("store", seconds=1.5, pod=orders):
        job_id = await checkout.send("orders", headers={"Meshq-Deadline": str(harness.now_ms + 1000)})
        await asyncio.sleep(10)

    assert orders.app.requests == []
    assert (await checkout.result(job_id)).headers["Meshq-Request-Reason"] == "deadline"
