"""The subscriptions API: an application creates, changes and deletes its subscriptions."""

import asyncio
from typing import Any

import pytest

from meshq.core.protocol import topology
from meshq_sidecar.subscriptions import manager
from tests.contract.delivery.brokers import all_brokers
from tests.contract.delivery.helpers import (
    EVENT,
    cut_connection,
    has_queue,
    pause,
    publish_numbers,
    resume,
    start_subscriber,
    subscription,
    wait_for_consumers,
    wait_for_numbers,
    wait_for_requests,
)
from tests.support.harness import Harness

URL = "/v1/subscriptions/settled"
QUEUE = topology.subscription_queue("shop", "settled", f"{EVENT}.v1")


@all_brokers
async def test_created_subscription_is_listed_and_receives_events(harness: Harness) -> None:
    shop = await start_subscriber(harness)

    response = await shop.api(f"PUT {URL}", json={"event": EVENT, "path": "/on/settled"})

    expected = {"name": "settled", "event": f"{EVENT}@1", "path": "/on/settled", "mode": "shared", "state": "active"}
    assert (response.status, response.headers["Location"], response.json()) == (201, URL, expected)
    assert (await shop.request(f"GET {URL}?ignored=1")).json() == expected
    assert (await shop.request("GET /v1/subscriptions")).json() == [expected]
    assert (await shop.status())["subscriptions"] == 1
    await publish_numbers(shop, [1])
    assert [request.target for request in await wait_for_requests(harness, 1, shop)] == ["/on/settled"]


async def test_repeated_put_of_the_same_subscription_changes_nothing(harness: Harness) -> None:
    shop = await start_subscriber(harness, subscription("zebra", event="a.b"), subscription())

    assert (await shop.api(f"PUT {URL}", json=subscription(event=f"{EVENT}@1"))).status == 200

    assert [item["name"] for item in (await shop.request("GET /v1/subscriptions")).json()] == ["settled", "zebra"]
    await publish_numbers(shop, [1])
    assert await wait_for_numbers(harness, 1, shop) == [1]


@all_brokers
async def test_subscription_switched_to_another_event_still_delivers_its_queued_events(harness: Harness) -> None:
    shop = await start_subscriber(harness, subscription())
    await pause(shop)
    await publish_numbers(shop, [1])

    response = await shop.api(f"PUT {URL}", json=subscription(event="payments.refunded", path="/refunded"))

    assert response.status == 200
    assert (await shop.publish(EVENT)).headers["Meshq-Subscribers"] == "0"
    await shop.publish("payments.refunded", body=b"2")
    await resume(shop)
    assert await wait_for_numbers(harness, 2, shop) == [1, 2]
    assert {request.body: request.target for request in shop.app.requests} == {b"1": "/settled", b"2": "/refunded"}


@all_brokers
@pytest.mark.parametrize(
    ("mode", "queue"),
    [
        ("shared", QUEUE),
        ("exclusive", QUEUE),
        ("ordered", f"{QUEUE}.k7"),
        ("broadcast", "meshq.shop.v1.on.settled.shop-1"),
    ],
)
async def test_deleted_subscription_is_removed_from_the_broker(harness: Harness, mode: str, queue: str) -> None:
    shop = await start_subscriber(harness, subscription("other", event="a.b"))
    assert (await shop.api(f"PUT {URL}", json=subscription(mode=mode))).status == 201
    assert await shop.broker.stats([queue])  # a broadcast queue is visible only to its own connection

    assert (await shop.api(f"DELETE {URL}")).status == 204

    assert (await shop.request(f"GET {URL}")).status == 404
    assert (await shop.publish(EVENT)).headers["Meshq-Subscribers"] == "0"
    assert not await shop.broker.stats([queue])
    assert await has_queue(harness, "meshq.shop.v1.dead")
    assert [item["name"] for item in (await shop.request("GET /v1/subscriptions")).json()] == ["other"]


@all_brokers
async def test_deleting_a_subscription_keeps_its_queued_events(harness: Harness) -> None:
    shop = await start_subscriber(harness, subscription())
    await pause(shop)
    await publish_numbers(shop, range(3))

    assert (await shop.api(f"DELETE {URL}")).status == 204
    await resume(shop)

    assert await harness.depth(QUEUE) == (3, 0)
    assert (await shop.api(f"PUT {URL}", json=subscription())).status == 201
    assert await wait_for_numbers(harness, 3, shop) == [0, 1, 2]


@pytest.mark.parametrize("method", ["DELETE", "PUT"])
async def test_subscription_ends_only_when_the_last_instance_removes_it(harness: Harness, method: str) -> None:
    first, second, last = [await start_subscriber(harness, subscription()) for _ in range(3)]
    body = subscription(event="a.b") if method == "PUT" else None

    assert (await first.api(f"{method} {URL}", json=body)).status < 300
    with harness.faults.outage("registry", second):
        assert (await second.api(f"{method} {URL}", json=body)).status < 300
    await asyncio.sleep(60)
    await publish_numbers(last, [1])
    assert await wait_for_numbers(harness, 1, last) == [1]

    assert (await last.api(f"{method} {URL}", json=body)).status < 300
    assert (await last.publish(EVENT)).headers["Meshq-Subscribers"] == "0"


async def test_subscription_is_kept_for_a_sibling_that_is_cut_off_from_redis(harness: Harness) -> None:
    leaving, staying = [await start_subscriber(harness, subscription()) for _ in range(2)]

    with harness.faults.outage("registry", staying):
        await asyncio.sleep(300)
        assert (await leaving.api(f"DELETE {URL}")).status == 204
        await publish_numbers(leaving, [1])

    assert await wait_for_numbers(harness, 1, staying) == [1]


async def test_instance_that_never_had_redis_keeps_the_subscription_of_a_stopped_version(harness: Harness) -> None:
    publisher = await harness.start_client("payments")
    await (await start_subscriber(harness, subscription())).terminate()
    leaving = harness.create("shop", "2.0.0")

    with harness.faults.outage("registry", leaving):
        await leaving.start()
        await leaving.api(f"PUT {URL}", json=subscription())
        assert (await leaving.api(f"DELETE {URL}")).status == 204
        await publish_numbers(publisher, [1])

    assert await wait_for_numbers(harness, 1, await start_subscriber(harness, subscription())) == [1]


async def test_events_of_a_subscription_that_was_replaced_without_redis_are_delivered(harness: Harness) -> None:
    shop = await start_subscriber(harness, subscription())
    await shop.api("POST /v1/self/pause")
    await publish_numbers(shop, [1])

    with harness.faults.outage("registry", shop):
        assert (await shop.api(f"PUT {URL}", json=subscription(event="a.b"))).status == 200
    await shop.api("POST /v1/self/resume")

    assert await wait_for_numbers(harness, 1, shop) == [1]


@all_brokers
async def test_subscription_ends_if_all_instances_delete_it_at_once(harness: Harness) -> None:
    pods = [await start_subscriber(harness, subscription()) for _ in range(2)]

    await asyncio.gather(*(pod.api(f"DELETE {URL}") for pod in pods))

    assert (await pods[0].publish(EVENT)).headers["Meshq-Subscribers"] == "0"


async def test_changing_a_subscriptions_mode_is_rejected_as_a_conflict(harness: Harness) -> None:
    shop = await start_subscriber(harness, subscription())

    assert (await shop.api(f"PUT {URL}", json=subscription(mode="ordered"))).status == 409

    assert (await shop.request(f"GET {URL}")).json()["mode"] == "shared"
    await publish_numbers(shop, [1])
    await wait_for_requests(harness, 1, shop)


@all_brokers
async def test_subscription_is_rejected_if_its_queue_already_exists_with_another_mode(harness: Harness) -> None:
    await (await start_subscriber(harness, subscription())).kill()
    shop = await start_subscriber(harness)

    response = await shop.api(f"PUT {URL}", json=subscription(mode="exclusive"))

    assert response.status == 409
    assert "x-single-active-consumer" in response.json()["detail"]
    assert (await shop.request("GET /v1/subscriptions")).json() == []
    await harness.until(shop.is_ready)
    await publish_numbers(shop, [1])  # the rejection has left the other release's queue and binding in place
    assert (await shop.api(f"PUT {URL}", json=subscription())).status == 201
    await wait_for_requests(harness, 1, shop)


async def test_subscription_is_pending_until_the_broker_is_available(harness: Harness) -> None:
    shop = await start_subscriber(harness)

    with harness.faults.outage("broker", shop):
        response = await shop.api(f"PUT {URL}", json=subscription())
        assert (response.status, response.json()["state"]) == (202, "pending")
        assert response.json()["detail"]
        assert (await shop.api(f"DELETE {URL}")).error == "unavailable"
        assert (await shop.request(f"GET {URL}")).json()["state"] == "pending"

    await wait_for_consumers(harness, QUEUE)
    assert (await shop.request(f"GET {URL}")).json()["state"] == "active"
    await publish_numbers(shop, [1])
    await wait_for_requests(harness, 1, shop)


@pytest.mark.parametrize(
    ("name", "body", "named"),
    [
        ("Settled", subscription(), "'Settled'"),
        ("settled", None, "cannot parse the body"),
        ("settled", [], "map"),
        ("settled", {"event": "x", "pth": "/x"}, "pth"),
        ("settled", subscription("other"), "'other'"),
    ],
)
async def test_invalid_subscription_is_rejected(harness: Harness, name: str, body: Any, named: str) -> None:
    shop = await start_subscriber(harness)

    response = await shop.api(f"PUT /v1/subscriptions/{name}", json=body)

    assert (response.status, response.error) == (400, "bad-request")
    assert named in response.json()["detail"]
    assert (await shop.request("GET /v1/subscriptions")).json() == []


async def test_sidecar_that_cannot_deliver_events_rejects_subscriptions(harness: Harness) -> None:
    client = await harness.start_client("mail")
    not_durable = await harness.start("shop", MESHQ_DURABLE="0")

    for pod, setting in ((client, "MESHQ_APP_PORT"), (not_durable, "MESHQ_DURABLE")):
        response = await pod.api(f"PUT {URL}", json=subscription())
        assert (response.error, setting in response.json()["detail"]) == ("bad-request", True)


async def test_unsupported_requests_to_the_subscriptions_api_are_rejected(harness: Harness) -> None:
    shop = await start_subscriber(harness)

    assert (await shop.api(f"POST {URL}")).status == 405
    assert (await shop.api("PUT /v1/subscriptions")).status == 405
    assert (await shop.api(f"DELETE {URL}")).status == 404
    assert (await shop.request(f"PUT {URL}", json=subscription())).status == 403, "it lacks the CSRF protection header"
    with harness.faults.outage("registry", shop):
        assert (await shop.api(f"DELETE {URL}")).status == 404


async def test_creating_a_subscription_beyond_the_limit_returns_429(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(manager, "MAX_SUBSCRIPTIONS", 2)
    shop = await start_subscriber(harness)

    responses = [await shop.api(f"PUT /v1/subscriptions/{name}", json=subscription(name)) for name in "abca"]

    assert [response.status for response in responses] == [201, 201, 429, 200]
    assert responses[2].error == "overloaded"


@all_brokers
async def test_subscriptions_are_restored_after_a_lost_connection(harness: Harness) -> None:
    shop = await start_subscriber(harness, subscription(), subscription("each", "broadcast"))
    payments = await harness.start_client("payments")

    cut_connection(harness, shop)
    await harness.until(lambda: shop.metric("meshq_broker_reconnects_total"))
    await harness.until(shop.is_ready)
    await publish_numbers(payments, [1])

    assert {request.target for request in await wait_for_requests(harness, 2, shop)} == {"/settled", "/each"}
