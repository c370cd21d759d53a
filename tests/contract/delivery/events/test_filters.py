"""An event is dropped only if no declared filter of its subscription wants it."""

import asyncio
import json
from collections.abc import Iterable
from typing import Any

import pytest

from meshq.core.protocol.declarations import ExchangeSpec, Topology
from meshq.core.protocol.topology import parse_subscription_queue
from meshq.core.subscriptions.parser import parse_subscription
from meshq.core.subscriptions.records import SubscriptionRecord
from meshq.interfaces import Publication
from tests.contract.delivery.brokers import all_brokers
from tests.contract.delivery.helpers import (
    EVENT,
    get_numbers,
    get_requests,
    publish_numbers,
    start_subscriber,
    subscription,
    wait_for_dead_letters,
    wait_for_numbers,
    wait_for_requests,
)
from tests.support.harness import Harness, Pod

EU = {"x-region": "eu"}
US = {"x-region": "us"}
ASIA = {"x-region": "asia"}
KEY = {"Meshq-Key": "account-42"}
MODES = ["shared", "ordered", "exclusive"]


async def deploy(
    harness: Harness, workload: str, header_filter: dict[str, str], mode: str = "shared", version: str = "1.0.0"
) -> Pod:
    """Start an instance of `shop` whose application responds with 200."""
    subscribe = json.dumps([subscription(mode=mode, filter=header_filter)])
    pod = harness.create("shop", version, MESHQ_SUBSCRIBE=subscribe, MESHQ_WORKLOAD=workload, MESHQ_LOG_EVENTS=EVENT)
    pod.app.respond_with(200)
    await pod.app.start()
    await pod.start()
    await harness.until(pod.is_ready)
    await harness.sync()
    return pod


async def publish_to_regions(publisher: Pod, numbers: Iterable[int], *regions: dict[str, str]) -> None:
    """Publish events whose regions take turns, and that all have the same key."""
    for number in numbers:
        await publish_numbers(publisher, [number], regions[number % len(regions)] | KEY)


async def list_filters(harness: Harness) -> list[dict[str, Any]]:
    (row,) = (await harness.control("GET /v1/subscriptions")).json()
    return list(row["filters"])


async def wait_for_filters(harness: Harness, *expected: dict[str, str]) -> None:
    """Wait until these are the declared filters, and no other one has a queue."""

    async def is_reached() -> bool:
        filters = await list_filters(harness)
        queues = [row["queue"] for row in (await harness.control("GET /v1/queues?all=true")).json()]
        queue_ids = {name.filter_id for name in map(parse_subscription_queue, queues) if name} - {""}
        has_filters = sorted(str(each["headers"]) for each in filters) == sorted(map(str, expected))
        return has_filters and queue_ids <= {each["id"] for each in filters}

    for _ in range(24):  # `harness.until` would make hundreds of requests during a replacement
        if await is_reached():
            return
        await asyncio.sleep(5)
    pytest.fail(f"expected only the filters {expected} and their queues, but found {await list_filters(harness)}")


async def wait_for_metric(harness: Harness, name: str, total: int, *pods: Pod) -> None:
    async def is_reached() -> bool:
        return sum([await pod.metric(name) for pod in pods]) >= total

    await harness.until(is_reached)


@all_brokers
@pytest.mark.parametrize("mode", [*MODES, "replay"])
async def test_deployments_with_different_filters_each_get_their_events_in_one_attempt(
    harness: Harness, mode: str
) -> None:
    payments = await harness.start_client("payments")
    eu, us = await deploy(harness, "eu", EU, mode), await deploy(harness, "us", US, mode)

    await publish_to_regions(payments, range(30), EU, US, ASIA)

    requests = await wait_for_requests(harness, 20, eu, us)
    await wait_for_metric(harness, "meshq_events_filtered_total", 10, eu, us)
    assert (sorted(get_numbers(eu)), sorted(get_numbers(us))) == (list(range(0, 30, 3)), list(range(1, 30, 3)))
    assert {request.attempt for request in requests} == {1}
    assert sum([await pod.metric("meshq_events_forwarded_total") for pod in (eu, us)]) <= 20
    if mode == "ordered":
        assert get_numbers(eu, us) == [number for number in range(30) if number % 3 != 2]


@all_brokers
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("us_filter", [US, {}], ids=["filtered", "unfiltered"])
async def test_events_wait_for_a_deployment_at_zero_without_blocking_the_other(
    harness: Harness, mode: str, us_filter: dict[str, str]
) -> None:
    payments = await harness.start_client("payments")
    await (await deploy(harness, "us", us_filter, mode)).terminate()
    eu = await deploy(harness, "eu", EU, mode)

    await publish_numbers(payments, range(10), US | KEY)
    await publish_numbers(payments, [100], EU | {"Meshq-Key": "other"})
    assert await wait_for_numbers(harness, 1, eu) == [100]
    us = await deploy(harness, "us", us_filter, mode)
    await publish_numbers(payments, range(10, 20), US | KEY)

    assert await wait_for_numbers(harness, 20, us) == list(range(20))
    assert mode != "ordered" or get_numbers(us) == list(range(20))


async def test_ordered_backlog_of_an_absent_filter_does_not_fill_the_prefetch(harness: Harness) -> None:
    await (await deploy(harness, "us", US, "ordered")).terminate()
    eu = await deploy(harness, "eu", EU, "ordered")

    await publish_numbers(eu, range(520), US | {"Meshq-Key": "a"})
    await publish_numbers(eu, [1000], EU | {"Meshq-Key": "j"})  # the same partition

    assert await wait_for_numbers(harness, 1, eu) == [1000]


@pytest.mark.parametrize("workload", ["us", ""], ids=["other-workload", "unknown-workload"])
async def test_filter_without_instances_stays_until_an_operator_removes_it(harness: Harness, workload: str) -> None:
    eu, us = await deploy(harness, workload and "eu", EU), await deploy(harness, workload, US)
    (filter_id,) = (each["id"] for each in await list_filters(harness) if each["headers"] == US)
    command = ("subscriptions", "remove", "shop", "settled", "--filter", filter_id)
    assert (await harness.cli(*command, "--yes")).code != 0

    await us.terminate()
    await asyncio.sleep(700)
    await publish_numbers(eu, range(3), US)
    await asyncio.sleep(15)

    assert f"meshq {' '.join(command)}" in " ".join((await harness.cli("check")).out.split())
    assert "x-region=us" in (await harness.cli("subscriptions")).out
    assert (await harness.cli(*command)).code != 0  # it needs a confirmation
    assert (await harness.cli(*command, "--dry-run", "-o", "json")).json()["ready"] == 3
    assert len(await list_filters(harness)) == 2
    assert (await harness.cli(*command, "--yes")).code == 0
    await wait_for_filters(harness, EU)
    assert (await eu.metric("meshq_events_filtered_total"), eu.app.requests) == (3, [])


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("new_version", ["1.1.0", "2.0.0"])
async def test_rollout_delivers_the_events_of_both_filters_and_then_replaces_the_old_one(
    harness: Harness, mode: str, new_version: str
) -> None:
    payments = await harness.start_client("payments")
    old, new = await deploy(harness, "shop", EU, mode), await deploy(harness, "shop", US, mode, new_version)

    await publish_to_regions(payments, range(10), EU, US)
    assert await wait_for_numbers(harness, 10, old, new) == list(range(10))
    await old.terminate()
    await wait_for_filters(harness, US)
    await publish_to_regions(payments, range(10, 20), EU, US)

    assert await wait_for_numbers(harness, 10, new) == list(range(1, 20, 2))
    assert await new.metric("meshq_events_filtered_total") == 5


@pytest.mark.parametrize("mode", ["shared", "ordered"])
async def test_filters_apply_to_the_messages_of_an_external_exchange(harness: Harness, mode: str) -> None:
    await (await harness.broker_client("legacy")).declare(Topology(exchanges=(ExchangeSpec("legacy"),)))
    source = {"name": "legacy", "from": {"exchange": "legacy", "key": "#"}, "path": "/", "mode": mode}
    eu, us = [await start_subscriber(harness, source | {"filter": each}) for each in (EU, US)]

    for number, headers in enumerate([EU, US, ASIA] * 2):
        properties = {"content_type": "text/plain", "headers": headers}
        await harness.publish_raw(
            Publication(
                exchange="legacy",
                routing_key="",
                body=b"%d" % number,
                message_id=f"m{number}",
                kind="",
                native_properties=properties,
            ),
            "legacy",
        )

    await wait_for_requests(harness, 4, eu, us)
    assert (sorted(get_numbers(eu)), sorted(get_numbers(us))) == ([0, 3], [1, 4])


@pytest.mark.parametrize("mode", MODES)
async def test_events_wait_for_a_restarting_deployment_of_the_current_version(harness: Harness, mode: str) -> None:
    await (await deploy(harness, "us", US, mode)).terminate()
    eu = await deploy(harness, "eu", EU, mode)
    unfiltered = await deploy(harness, "next", {}, mode, "2.0.0")

    await publish_to_regions(eu, range(9), ASIA, EU, US)
    await asyncio.sleep(40)
    us = await deploy(harness, "us", US, mode)

    await wait_for_requests(harness, 9, unfiltered, eu, us)
    assert [sorted(get_numbers(pod)) for pod in (unfiltered, eu, us)] == [[0, 3, 6], [1, 4, 7], [2, 5, 8]]


async def test_canary_with_weight_0_holds_up_no_event_that_another_filter_wants(harness: Harness) -> None:
    await (await deploy(harness, "us", US)).terminate()
    eu = await deploy(harness, "eu", EU)
    await deploy(harness, "canary", {}, version="1.1.0")
    split = [{"match": {"version": "1.0.0"}, "weight": 100}, {"match": {"version": "1.1.0"}, "weight": 0}]
    await harness.set_route("shop", split=split)

    await publish_numbers(eu, [1], US)
    await wait_for_metric(harness, "meshq_events_forwarded_total", 1, eu)

    assert await wait_for_numbers(harness, 1, await deploy(harness, "us", US)) == [1]


async def test_rollback_replaces_the_new_filter(harness: Harness) -> None:
    await deploy(harness, "shop", EU)
    await (await deploy(harness, "shop", US, version="1.1.0")).terminate()

    await wait_for_filters(harness, EU)


async def test_rollout_that_drops_the_subscription_replaces_its_filter(harness: Harness) -> None:
    await deploy(harness, "eu", EU)
    await (await deploy(harness, "us", US)).terminate()

    await harness.start("shop", "1.1.0", MESHQ_WORKLOAD="us")
    await asyncio.sleep(620)

    await wait_for_filters(harness, EU)


async def test_subscription_of_a_deployment_at_zero_is_not_removed_as_an_orphan(harness: Harness) -> None:
    await (await deploy(harness, "us", US)).terminate()
    other = await harness.start("shop", MESHQ_WORKLOAD="eu")

    await asyncio.sleep(100)
    await publish_numbers(other, [1], US)

    assert await wait_for_numbers(harness, 1, await deploy(harness, "us", US)) == [1]


@all_brokers
async def test_filter_that_the_app_changes_is_replaced(harness: Harness) -> None:
    shop = await deploy(harness, "", EU)

    assert (await shop.api("PUT /v1/subscriptions/settled", json=subscription(filter=US))).status == 200
    await publish_to_regions(shop, range(4), EU, US)

    assert await wait_for_numbers(harness, 2, shop) == [1, 3]
    await wait_for_metric(harness, "meshq_events_filtered_total", 2, shop)
    await wait_for_filters(harness, US)


@pytest.mark.parametrize("mode", MODES)
async def test_backlog_of_a_replaced_filter_goes_to_the_filter_that_wants_it(harness: Harness, mode: str) -> None:
    await (await deploy(harness, "us", US | {"x-kind": "card"}, mode)).terminate()
    eu = await deploy(harness, "eu", EU, mode)
    await publish_numbers(eu, range(10), US | {"x-kind": "card"} | KEY)

    us = await deploy(harness, "us", US, mode, version="1.1.0")
    await publish_numbers(eu, range(10, 20), US | KEY)

    assert await wait_for_numbers(harness, 20, us) == list(range(20))
    assert mode != "ordered" or get_numbers(us) == list(range(20))
    await wait_for_filters(harness, EU, US)


@pytest.mark.parametrize(("first", "second"), [(EU, US), (US, EU)])
async def test_ordered_event_waits_for_the_retries_of_an_earlier_one_with_another_filter(
    harness: Harness, first: dict[str, str], second: dict[str, str]
) -> None:
    pods = {"eu": await deploy(harness, "eu", EU, "ordered"), "us": await deploy(harness, "us", US, "ordered")}
    pods[first["x-region"]].app.handler = lambda request: request.respond(200 if request.attempt == 4 else 500)

    await publish_to_regions(pods["eu"], range(2), first, second)

    await wait_for_requests(harness, 5, *pods.values())
    assert [(int(each.body), each.attempt) for each in get_requests(*pods.values())] == [
        *((0, attempt) for attempt in (1, 2, 3, 4)),
        (1, 1),
    ]


async def test_rollback_to_a_replaced_filter_waits_for_the_events_that_have_left_its_queue(harness: Harness) -> None:
    card = {"x-kind": "card"}
    await (await deploy(harness, "cards", card, "ordered")).terminate()
    eu = await deploy(harness, "eu", EU, "ordered")
    await publish_numbers(eu, [0], US | card | KEY)
    await publish_numbers(eu, [1], ASIA | card | KEY)
    await wait_for_metric(harness, "meshq_events_forwarded_total", 2, eu)
    await (await deploy(harness, "us", US, "ordered")).terminate()
    replacement = await deploy(harness, "cards", EU | card, "ordered", version="1.1.0")
    await wait_for_metric(harness, "meshq_events_forwarded_total", 3, eu, replacement)

    cards = await deploy(harness, "cards", card, "ordered")
    await asyncio.sleep(5)
    us = await deploy(harness, "us", US, "ordered")

    await wait_for_requests(harness, 2, us, cards)
    assert [int(request.body) for request in get_requests(us, cards)] == [0, 1]


async def test_purged_event_does_not_hold_up_its_key(harness: Harness) -> None:
    await (await deploy(harness, "us", US, "ordered")).terminate()
    eu = await deploy(harness, "eu", EU, "ordered")
    await publish_numbers(eu, [0], US | KEY)
    await wait_for_metric(harness, "meshq_events_forwarded_total", 1, eu)
    await harness.control("POST /v1/services/shop/pause", json={})
    await asyncio.sleep(5)
    assert not (await harness.control("POST /v1/purge/shop")).json()["errors"]
    await harness.control("POST /v1/services/shop/resume")
    us = await deploy(harness, "us", US, "ordered")

    await publish_numbers(eu, [1], EU | KEY)

    assert await wait_for_numbers(harness, 1, eu, us) == [1]


@pytest.mark.parametrize("mode", MODES)
async def test_filter_of_a_deployment_at_zero_survives_a_loss_of_registry_data(harness: Harness, mode: str) -> None:
    await (await deploy(harness, "us", US, mode)).terminate()
    first_eu = await deploy(harness, "eu", EU, mode)

    harness.faults.restart_redis()
    await publish_numbers(first_eu, [0], US)
    await asyncio.sleep(30)
    await first_eu.terminate()
    second_eu = await deploy(harness, "eu", EU, mode)
    await publish_numbers(second_eu, [1], US)
    await wait_for_metric(harness, "meshq_events_forwarded_total", 1, second_eu)

    assert await wait_for_numbers(harness, 2, await deploy(harness, "us", US, mode)) == [0, 1]


async def test_instance_without_the_registry_handles_its_own_events_and_drops_none(harness: Harness) -> None:
    eu = await deploy(harness, "eu", EU)

    with harness.faults.outage("registry", eu):
        await asyncio.sleep(10)
        await publish_to_regions(eu, range(2), EU, US)
        assert await wait_for_numbers(harness, 1, eu) == [0]
        await asyncio.sleep(10)
        assert await eu.metric("meshq_events_filtered_total") == 0

    await wait_for_metric(harness, "meshq_events_filtered_total", 1, eu)


async def test_filter_that_only_the_subscription_record_shows_counts(harness: Harness) -> None:
    record = SubscriptionRecord(1, parse_subscription(subscription(filter=US)), created_by_app=False)
    await harness.registry.subscriptions.sync_subscriptions("shop", [record], instance="older")
    eu = await deploy(harness, "eu", EU)

    await publish_numbers(eu, [1], US)
    await wait_for_metric(harness, "meshq_events_forwarded_total", 1, eu)

    assert await wait_for_numbers(harness, 1, await deploy(harness, "us", US)) == [1]


@pytest.mark.parametrize("mode", [*MODES, "broadcast"])
async def test_replayed_dead_letter_that_no_filter_wants_is_dead_lettered_again(harness: Harness, mode: str) -> None:
    shop = await deploy(harness, "shop", EU, mode)
    shop.app.respond_with(400)
    await publish_numbers(shop, [1], EU)
    await wait_for_dead_letters(harness, "shop.v1")
    await shop.api("PUT /v1/subscriptions/settled", json=subscription(mode=mode, filter=US))

    await harness.control("POST /v1/dead/shop.v1/replay", json={"all": True})

    (dead_letter,) = await wait_for_dead_letters(harness, "shop.v1")
    assert (dead_letter["reason"], len(shop.app.requests)) == ("filtered", 1)


async def test_broadcast_instances_apply_only_their_own_filters(harness: Harness) -> None:
    eu, us = await deploy(harness, "eu", EU, "broadcast"), await deploy(harness, "us", US, "broadcast")

    await publish_to_regions(eu, range(2), EU, US)

    await wait_for_metric(harness, "meshq_events_filtered_total", 2, eu, us)
    await wait_for_requests(harness, 2, eu, us)
    assert (get_numbers(eu), get_numbers(us), await list_filters(harness)) == ([0], [1], [])


async def test_retiring_a_version_removes_its_filter(harness: Harness) -> None:
    await (await deploy(harness, "v1", EU)).terminate()
    await deploy(harness, "v2", US, version="2.0.0")

    assert (await harness.cli("retire", "shop@1", "--force")).code == 0

    await wait_for_filters(harness, US)
