"""Events and calls that go to external AMQP clients (MESHQ_PUBLISH and MESHQ_CALL)."""

import json
from typing import Any

from meshq.core.protocol import topology
from meshq.core.protocol.declarations import shared_topology
from meshq.interfaces import Publication, PublishOutcome
from tests.contract.broker.backends import publish_all
from tests.contract.delivery.brokers import rabbitmq_only
from tests.contract.delivery.external_client import ExternalClient
from tests.support.harness import Harness, Pod

pytestmark = rabbitmq_only

ASYNC = {"Prefer": "respond-async"}


async def start_caller(harness: Harness, *workers: dict[str, Any], **settings: str) -> Pod:
    return await harness.start("checkout", MESHQ_CALL=json.dumps(workers), **settings)


async def reply_with_doubled_body(external: ExternalClient, **properties: Any) -> Any:
    """Reply to the next request as RabbitMQ's RPC tutorial does, and return the request's properties."""
    _, request, body = await external.get("images")
    external.publish(body * 2, request.reply_to, correlation_id=request.correlation_id, **properties)
    return request


async def test_publish_to_a_missing_exchange_fails_with_its_name_and_does_not_affect_other_events(
    harness: Harness,
) -> None:
    sink = {"event": "orders.placed", "to": {"exchange": "shop"}}
    checkout = await harness.start_client("checkout", MESHQ_PUBLISH=json.dumps([sink]))

    response = await checkout.publish("orders.placed")

    assert (response.error, "no exchange 'shop'" in response.json()["detail"]) == ("denied", True)
    assert (await checkout.publish("payments.settled")).status == 202


async def test_publish_to_a_missing_exchange_does_not_close_the_shared_channel(
    harness: Harness,
) -> None:
    client = await harness.broker_client()
    await client.declare(shared_topology())
    await harness.until(lambda: client.state.can_publish)
    event = Publication(
        exchange=topology.EVENTS_EXCHANGE, routing_key="paid.v1.0", body=b"", message_id="m1", kind="event"
    )

    outcomes = await publish_all(
        client,
        event,
        Publication(
            exchange="shop", routing_key="order.placed", body=b"7", message_id="m2", kind="event", native_properties={}
        ),
        event,
    )

    assert outcomes == [PublishOutcome.UNROUTABLE, PublishOutcome.UNKNOWN, PublishOutcome.UNROUTABLE]


async def test_event_reaches_an_external_consumer_as_a_native_message(
    harness: Harness, external: ExternalClient
) -> None:
    external.channel.exchange_declare("shop", "topic", durable=True)
    external.declare_queue("placed")
    external.channel.queue_bind("placed", "shop", "order.*")
    sinks = [
        {"event": "orders.placed", "to": {"exchange": "shop", "key": "order.{type}"}},
        {"event": "placed", "to": {"queue": "placed"}},
        {"event": "gone", "to": {"queue": "gone"}},
    ]
    checkout = await harness.start_client("checkout", MESHQ_PUBLISH=json.dumps(sinks))
    headers = {"ce-type": "placed", "X-Tenant": "berlin", "Meshq-Key": "customer-7"}

    assert (await checkout.publish("orders.placed", json={"order": 7}, headers=headers)).status == 202

    key, properties, body = await external.get("placed")
    assert (key, body) == ("order.placed", b'{"order": 7}')
    assert (properties.content_type, properties.type, properties.app_id) == ("application/json", "placed", "checkout")
    assert properties.headers.items() >= {"X-Tenant": "berlin", "meshq-key": "customer-7"}.items()
    unbound = await checkout.publish("orders.placed", headers={"ce-type": "placed.twice"})
    assert (unbound.status, unbound.headers["Meshq-Subscribers"]) == (202, "0")
    assert (await checkout.publish("orders.placed", headers={"Meshq-Delay": "5s"})).error == "bad-header"
    assert (await checkout.publish("placed", body=b"direct")).status == 202
    assert (await external.get("placed")).body == b"direct"
    missing = await checkout.publish("gone")
    assert (missing.status, "no queue 'gone'" in missing.json()["detail"]) == (404, True)


async def test_call_to_an_external_worker_returns_its_reply_as_the_http_response(
    harness: Harness, external: ExternalClient
) -> None:
    external.declare_queue("images")
    checkout = await start_caller(harness, {"service": "thumbnails", "to": {"queue": "images"}}, MESHQ_MAX_BODY="100")
    headers = {"Content-Type": "text/plain", "X-Tenant": "berlin", "Meshq-Timeout": "60s"}

    call = checkout.call("thumbnails", "POST /resize", body=b"7", headers=headers)
    request = await reply_with_doubled_body(external, content_type="image/png", headers={"width": 5})

    assert (request.type, request.app_id, request.content_type) == ("resize", "checkout", "text/plain")
    assert request.headers["X-Tenant"] == "berlin"
    assert 30_000 < int(request.expiration) <= 60_000
    response = await call
    assert (response.status, response.body) == (200, b"77")
    assert (response.headers["Content-Type"], response.headers["width"]) == ("image/png", "5")

    call = checkout.call("thumbnails", "POST /crop", body=b"7")
    await reply_with_doubled_body(external, headers={"http-status": 422})
    assert (await call).status == 422

    call = checkout.call("thumbnails", "POST /rotate")
    _, request, _ = await external.get("images")
    harness.faults.outage("broker", checkout).end()
    external.publish(b"rotated", request.reply_to, correlation_id=request.correlation_id)
    assert (await call).body == b"rotated", "the reply outlasts the caller's connection"

    call = checkout.call("thumbnails", "POST /enlarge", body=bytes(60))
    await reply_with_doubled_body(external)
    assert (await call).error == "bad-gateway", "the reply exceeds MESHQ_MAX_BODY"
    assert (await checkout.status())["pending"] == 0


async def test_call_to_an_external_worker_is_rejected_for_a_missing_target_or_unsupported_option(
    harness: Harness,
) -> None:
    workers = {"service": "mail", "to": {"queue": "mail"}}, {"service": "shop", "to": {"exchange": "shop"}}
    checkout = await start_caller(harness, *workers)

    assert "no queue mail" in (await checkout.call("mail", "POST /")).json()["detail"]
    assert "no exchange 'shop'" in (await checkout.call("shop", "POST /paid")).json()["detail"]
    assert (await checkout.call("mail", "GET /")).status == 400
    for headers in ({"Prefer": "respond-async, wait=5"}, {"Meshq-Delay": "5s"}, {"Meshq-Callback": "/done"}):
        assert (await checkout.call("mail", "POST /", headers=ASYNC | headers)).status == 400


async def test_job_reaches_an_external_worker_as_a_native_message(harness: Harness, external: ExternalClient) -> None:
    external.channel.exchange_declare("shop", "topic", durable=True)
    external.declare_queue("images")
    external.channel.queue_bind("images", "shop", "image.resize")
    checkout = await start_caller(harness, {"service": "thumbnails", "to": {"exchange": "shop", "key": "image.{type}"}})

    response = await checkout.call("thumbnails", "POST /resize", body=b"{}", headers=ASYNC | {"X-Tenant": "berlin"})

    call_id = response.json()["id"]
    assert (response.status, "Location" in response.headers) == (202, False)
    _, properties, body = await external.get("images")
    assert (body, properties.type, properties.headers["X-Tenant"]) == (b"{}", "resize", "berlin")
    assert (properties.message_id, properties.correlation_id) == (call_id, call_id)
    assert (properties.delivery_mode, properties.expiration) == (2, None)
    external.channel.basic_publish("", properties.reply_to, b"a reply that nobody waits for")
    assert (await checkout.result(call_id)).status == 404, "no result will arrive"
    unbound = await checkout.call("thumbnails", "POST /crop", headers=ASYNC)
    assert (unbound.status, "image.crop" in unbound.json()["detail"]) == (404, True)


async def test_call_to_a_celery_worker_is_sent_as_a_task_and_returns_the_task_result(
    harness: Harness, external: ExternalClient
) -> None:
    external.declare_queue("celery")
    checkout = await start_caller(harness, {"service": "tasks", "to": {"queue": "celery"}, "celery": True})

    call = checkout.call("tasks", "POST /shop.resize", json={"args": [2, 2]})

    _, task, body = await external.get("celery")
    assert json.loads(body)[:2] == [[2, 2], {}]
    assert task.headers.items() >= {"task": "shop.resize", "id": task.correlation_id, "eta": None}.items()
    for status, value in (("STARTED", 0), ("SUCCESS", 4)):
        result = json.dumps({"task_id": task.correlation_id, "status": status, "result": value}).encode()
        external.publish(result, task.reply_to, correlation_id=task.correlation_id, content_type="application/json")
    assert ((await call).status, (await call).body) == (200, b"4")

    await checkout.send("tasks", "POST /shop.resize", json={}, headers={"Meshq-Delay": "60s"})
    assert (await external.get("celery")).properties.headers["eta"]
