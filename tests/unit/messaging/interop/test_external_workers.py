"""Calls and events for external AMQP clients (MESHQ_CALL, MESHQ_PUBLISH): what the sidecar sends and accepts."""

import asyncio
import json
from datetime import datetime
from typing import Any

import pytest

from meshq.core.protocol.declarations import QueueSpec, Topology
from meshq.interfaces import Publication, PublishOutcome
from tests.support.harness import Harness, Pod

ASYNC = {"Meshq-Async": "1"}
WORKERS = [
    {"service": "thumbnails", "to": {"queue": "images"}},
    {"service": "tasks", "to": {"queue": "images"}, "celery": True},
    {"service": "mail", "to": {"queue": "missing"}},
]
SINKS = [
    {"event": "uploaded", "to": {"queue": "images"}},
    {"event": "shop.resize", "to": {"queue": "images"}, "celery": True},
]
both_kinds = pytest.mark.parametrize("mode", [{}, ASYNC], ids=["call", "durable"])


async def start_caller(harness: Harness, **settings: str) -> Pod:
    queue = QueueSpec("images", (("x-queue-type", "quorum"),))
    await (await harness.broker_client()).declare(Topology(queues=(queue,)))
    return await harness.start("checkout", MESHQ_CALL=json.dumps(WORKERS), MESHQ_PUBLISH=json.dumps(SINKS), **settings)


async def last_sent(harness: Harness, pod: Pod) -> tuple[Publication, dict[str, Any]]:
    """Return the pod's last message and its AMQP properties."""
    await harness.settle()
    publication = pod.broker.published[-1]
    assert publication.native_properties is not None
    return publication, publication.native_properties


async def reply(harness: Harness, caller: Pod, body: bytes) -> None:
    """Reply to the caller's last message."""
    sent, properties = await last_sent(harness, caller)
    message = Publication(
        exchange="",
        routing_key=sent.reply_to,
        body=body,
        message_id=properties["correlation_id"],
        kind="reply",
        native_properties={},
    )
    await harness.publish_raw(message, "worker")


def milliseconds(timestamp: str) -> int:
    return round(datetime.fromisoformat(timestamp).timestamp() * 1000)


@both_kinds
async def test_call_to_an_external_worker_keeps_its_ordering_key_priority_deadline_and_trace(
    harness: Harness, mode: dict[str, str]
) -> None:
    checkout = await start_caller(harness)
    headers = {"Meshq-Priority": "high", "Meshq-Deadline": str(harness.now_ms + 5000)}
    headers["Traceparent"] = f"00-{'1' * 32}-{'2' * 16}-00"
    if mode:  # only a job can have an ordering key
        headers["Meshq-Key"] = "a"

    checkout.call("thumbnails", "POST /resize", headers=mode | headers, body=b"7")

    sent, properties = await last_sent(harness, checkout)
    assert (sent.exchange, sent.routing_key, sent.body, sent.priority, sent.expiration_ms) == (
        "",
        "images",
        b"7",
        8,
        5000,
    )
    assert properties["correlation_id"] == sent.message_id
    assert properties["headers"].get("meshq-key") == headers.get("Meshq-Key")
    assert properties["headers"]["traceparent"] == headers["Traceparent"]
    assert sent.reply_to.startswith("meshq.checkout.reply.") == (not mode)


async def test_external_worker_reply_is_limited_by_the_max_body_setting(harness: Harness) -> None:
    checkout = await start_caller(harness, MESHQ_MAX_BODY="100")

    for size, status, error in [(100, 200, None), (101, 502, "bad-gateway")]:
        call = checkout.call("thumbnails", "POST /")
        await reply(harness, checkout, bytes(size))
        assert ((await call).status, (await call).error) == (status, error)

    assert await checkout.metric("meshq_outbound_in_flight") == 0


@both_kinds
async def test_expired_invalid_or_unroutable_call_to_an_external_worker_is_rejected(
    harness: Harness, mode: dict[str, str]
) -> None:
    checkout = await start_caller(harness)
    expired = {"Meshq-Deadline": str(harness.now_ms)}

    assert (await checkout.call("thumbnails", "POST /", headers=mode | expired)).error == "deadline"
    assert (await checkout.call("thumbnails", "GET /", headers=mode)).error == "bad-request"
    assert not checkout.broker.published
    missing = await checkout.call("mail", "POST /", headers=mode)
    assert (missing.error, "missing" in missing.json()["detail"]) == ("unknown-service", True)


async def test_job_to_an_external_worker_cannot_request_a_result_a_callback_or_a_delay(
    harness: Harness,
) -> None:
    checkout = await start_caller(harness)

    options = {"Meshq-Async": "wait=5", "Meshq-Callback": "/done", "Meshq-Delay": "5s", "Meshq-Unique-Key": "a"}
    for headers in ({name: value} for name, value in options.items()):
        assert (await checkout.call("thumbnails", "POST /", headers=ASYNC | headers)).error == "bad-header", headers
    assert (await checkout.publish("uploaded", headers={"Meshq-Delay": "5s"})).error == "bad-header"
    assert not checkout.broker.published

    response = await checkout.call("thumbnails", "POST /", headers=ASYNC)
    call_id = response.json()["id"]
    assert ("Location" in response.headers, (await checkout.result(call_id)).status) == (False, 404)
    assert "left" in [step["step"] for step in (await harness.control(f"GET /v1/trace/{call_id}")).json()["steps"]]


async def test_caller_without_durable_queues_cannot_send_jobs(harness: Harness) -> None:
    checkout = await start_caller(harness, MESHQ_DURABLE="0")

    assert (await checkout.call("thumbnails", "POST /", headers=ASYNC)).error == "bad-header"


async def test_call_is_sent_once_and_gets_its_reply_through_broker_outages(harness: Harness) -> None:
    """An external worker does not deduplicate, so an idempotency key does not make a second attempt safe."""
    checkout = await start_caller(harness)
    with harness.faults.outage("broker", checkout):
        call = checkout.call("thumbnails", "POST /", headers={"Idempotency-Key": "k"}, body=b"7")
        await asyncio.sleep(1)
    await asyncio.sleep(1)

    with harness.faults.outage("broker", checkout):
        await reply(harness, checkout, b"done")

    assert (await call).body == b"done"
    (sent,) = checkout.broker.published
    assert sent.expiration_ms is not None
    assert 28_000 < sent.expiration_ms <= 29_000


async def test_late_reply_from_an_external_worker_is_counted_and_dropped(harness: Harness) -> None:
    checkout = await start_caller(harness)
    assert (await checkout.call("thumbnails", "POST /", headers={"Meshq-Timeout": "1s"})).error == "deadline"

    await reply(harness, checkout, b"late")
    call = checkout.call("thumbnails", "POST /")
    await reply(harness, checkout, b"in time")

    assert ((await call).body, await checkout.metric("meshq_late_replies_total")) == (b"in time", 1)


async def test_celery_call_waits_for_the_final_state_of_its_task(harness: Harness) -> None:
    checkout = await start_caller(harness)
    deadline_ms = harness.now_ms + 5000

    call = checkout.call("tasks", "POST /shop.resize", headers={"Meshq-Timeout": "5s"}, json={"args": [2]})

    sent, properties = await last_sent(harness, checkout)
    task = properties["headers"]
    assert (json.loads(sent.body)[0], task["eta"], task["ignore_result"]) == ([2], None, False)
    assert milliseconds(task["expires"]) == deadline_ms
    await reply(harness, checkout, b'{"status": "STARTED", "result": 0}')
    await reply(harness, checkout, b'{"status": "SUCCESS", "result": 4}')
    assert ((await call).status, (await call).body) == (200, b"4")
    call = checkout.call("tasks", "POST /shop.resize")
    await reply(harness, checkout, b"[]")
    assert (await call).error == "bad-gateway"


@pytest.mark.parametrize(("target", "mode"), [("/v1/call/tasks/shop.resize", ASYNC), ("/v1/publish/shop.resize", {})])
async def test_delay_and_deadline_become_eta_and_expiry_of_a_celery_task(
    harness: Harness, target: str, mode: dict[str, str]
) -> None:
    checkout = await start_caller(harness)
    now_ms = harness.now_ms
    headers = {"Meshq-Delay": "60s", "Meshq-Deadline": str(now_ms + 90_000), "Meshq-Priority": "high"}

    assert (await checkout.request(f"POST {target}", headers=mode | headers, json={"args": [2]})).status == 202

    sent, properties = await last_sent(harness, checkout)
    task = properties["headers"]
    assert (milliseconds(task["eta"]), milliseconds(task["expires"])) == (now_ms + 60_000, now_ms + 90_000)
    assert (json.loads(sent.body)[0], sent.reply_to, sent.priority, "ignore_result" in task) == ([2], "", 8, False)


async def test_event_for_an_exchange_without_a_binding_is_accepted(harness: Harness) -> None:
    sink = json.dumps([{"event": "uploaded", "to": {"exchange": "shop"}}])
    checkout = await harness.start_client("checkout", MESHQ_PUBLISH=sink)
    harness.faults.fail_publishes(PublishOutcome.UNROUTABLE, checkout)

    response = await checkout.publish("uploaded")

    assert (response.status, response.headers["Meshq-Subscribers"]) == (202, "0")


async def test_job_is_not_sent_if_its_deadline_has_passed(harness: Harness) -> None:
    checkout = await start_caller(harness)
    response = await checkout.call("thumbnails", "POST /", headers=ASYNC | {"Meshq-Deadline": str(harness.now_ms)})
    assert (response.error, await harness.depth("images")) == ("deadline", (0, 0))


@pytest.mark.parametrize(("service", "reply_to"), [("thumbnails", "meshq.nobody"), ("tasks", "")])
async def test_job_has_a_placeholder_reply_address_unless_it_is_a_celery_task(
    harness: Harness, service: str, reply_to: str
) -> None:
    checkout = await start_caller(harness)
    await checkout.send(service, "POST /resize", json={})
    assert (await last_sent(harness, checkout))[0].reply_to == reply_to
