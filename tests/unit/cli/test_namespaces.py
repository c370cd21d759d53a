"""The CLI and the control API in a mesh that has a service named `orders` in both `shop` and `staging`."""

import asyncio
import re
from typing import Any

import pytest

from meshq.control.tokens import RegistrationTokens
from meshq.core.protocol import topology
from meshq.core.protocol.declarations import service_topology, shared_topology
from meshq.core.protocol.message import Request
from meshq.core.protocol.message_codec import encode
from meshq.interfaces import Publication
from tests.support.control import SECRET, add_dead_letter, declare, existing_queues, publish, register
from tests.support.harness import Harness, Pod

NAMESPACES = ("shop", "staging")
AMBIGUOUS = "orders exists in several namespaces: specify orders.shop or orders.staging"


async def run(harness: Harness, command: str) -> str:
    result = await harness.cli(*command.split())
    assert result.code == 0, result
    return result.out


async def run_json(harness: Harness, command: str) -> Any:
    result = await harness.cli(*command.split(), "-o", "json")
    assert result.code == 0, result
    return result.json()


async def fail(harness: Harness, command: str) -> str:
    result = await harness.cli(*command.split())
    assert result.code != 0, result
    return " ".join(result.err.split())


async def list_namespaces(harness: Harness, command: str) -> list[str]:
    return sorted({row["namespace"] for row in await run_json(harness, command)})


async def start(harness: Harness, service: str, namespace: str, status: int = 200, **settings: str) -> Pod:
    pod = await harness.start(service, user=f"{service}_{namespace}", MESHQ_NAMESPACE=namespace, **settings)
    pod.app.respond_with(status, namespace.encode())
    return pod


async def register_both(harness: Harness) -> None:
    """Register `orders` in both namespaces, each with the instance `pod`, a queued job and a dead letter."""
    for number, namespace in enumerate(NAMESPACES, 1):
        await register(harness, f"orders_{namespace}", "pod")
        await declare(harness, shared_topology() + service_topology(f"orders_{namespace}.v1"))
        await publish(harness, f"orders_{namespace}.v1.work")
        await add_dead_letter(harness, number, topic=f"orders_{namespace}.v1")


async def test_listings_show_all_namespaces_unless_one_is_selected(harness: Harness) -> None:
    await register_both(harness)
    for command in ("services", "instances", "stat", "queues", "dead list"):
        assert (await run(harness, command)).startswith("NAMESPACE"), command
        selections = ("", "orders -A", "-n shop", "orders.staging@1")
        found = [await list_namespaces(harness, f"{command} {selection}") for selection in selections]
        assert found == [[*NAMESPACES], [*NAMESPACES], ["shop"], ["staging"]], command
    assert [row["name"] for row in await run_json(harness, "services")] == ["orders", "orders"]
    assert "did you mean shop?" in (await harness.cli("services", "-n", "shpo")).err


async def test_pagination_keeps_records_that_differ_only_in_their_namespace(harness: Harness) -> None:
    await register_both(harness)
    first = await harness.control("GET /v1/instances?limit=1")
    second = await harness.control(f"GET /v1/instances{first.headers['Link'][1:].partition('>')[0]}")
    assert [page.json()[0]["namespace"] for page in (first, second)] == [*NAMESPACES]


async def test_ambiguous_or_conflicting_name_is_rejected(harness: Harness) -> None:
    await register_both(harness)
    commands = ("instances", "jobs list", "tap", "call", "pause", "retire", "route clear", "dead drop --all")
    for command in (*commands, "queues --yes purge", "drain pod --service"):
        assert AMBIGUOUS in await fail(harness, f"{command} orders"), command
    assert "orders.shop is not in the namespace staging" in await fail(harness, "dead drop orders.shop -n staging")
    assert "add -n" in await fail(harness, "route set billing --current 1")


async def test_changes_reach_only_the_named_namespace(harness: Harness) -> None:
    await register_both(harness)
    await register(harness, "billing_staging", "other")

    await run(harness, "queues purge orders -n shop --yes")
    await run(harness, "dead drop orders.shop@1 --all")
    await run(harness, "drain pod -n shop")
    await run(harness, "route set -n shop orders --allow billing")
    assert "billing.staging is paused" in await run(harness, "pause billing")
    assert "no instance 'other' in the namespace shop" in await fail(harness, "drain other -n shop")

    queues = await run_json(harness, "queues orders -A")
    assert {row["queue"] for row in queues if row["ready"]} == {
        topology.work_queue("orders_staging.v1"),
        topology.dead_letter_queue("orders_staging.v1"),
    }
    services = (await harness.registry.snapshot()).services
    assert [services[f"orders_{each}"].instances[0].commands.drain for each in NAMESPACES] == [True, False]
    assert await run_json(harness, "route show -n shop") == [{"service": "orders.shop", "allow": ["billing"]}]
    assert await run_json(harness, "route show -n staging") == []


async def test_replay_target_is_in_the_namespace_of_the_dead_letter(harness: Harness) -> None:
    await register_both(harness)
    result = await run_json(harness, "dead replay orders.staging --all --to orders@1")
    assert [row["queue"] for row in result["deadLetters"]] == [topology.work_queue("orders_staging.v1")]


async def test_mesh_wide_deletions_require_a_choice_of_namespaces(harness: Harness) -> None:
    await register_both(harness)
    for namespace in NAMESPACES:
        await declare(harness, service_topology(f"gone_{namespace}.v1"))
        body = encode(Request(id=namespace, method="POST", target=b"/", headers=[], body=b"", caller="web"))
        key = topology.delay_routing_key(1, topology.work_queue(f"missing_{namespace}.v1"))
        await harness.publish_raw(
            Publication(
                exchange=topology.DELAY_EXCHANGE, routing_key=key, body=body, message_id=namespace, kind="call"
            ),
            "web",
        )
    await asyncio.sleep(2)

    for command in ("gc", "dead drop lost --all"):
        assert "shop, staging: choose one with -n, or all with -A" in await fail(harness, command)
        await run(harness, f"{command} -n shop")

    queues = [topology.work_queue(f"gone_{namespace}.v1") for namespace in NAMESPACES]
    assert await existing_queues(harness, *queues) == queues[1:]
    assert await list_namespaces(harness, "dead list lost") == ["staging"]


@pytest.mark.slow
async def test_calls_and_events_reach_the_named_namespace(harness: Harness) -> None:
    subscribe = "paid:payments.settled=/paid"
    shop, staging = [await start(harness, "orders", each, MESHQ_SUBSCRIBE=subscribe) for each in NAMESPACES]
    await start(harness, "billing", "staging")

    calls = ("orders.shop", "-n staging orders@1", "billing")
    assert [await run(harness, f"call {address}") for address in calls] == ["shop", "staging", "staging"]
    for options in ("", "-n shpo"):
        assert "one of: shop, staging" in await fail(harness, f"publish payments.settled {options}")
    await run(harness, "publish -n shop payments.settled")
    await harness.settle()
    assert [len(pod.app.requests) for pod in (shop, staging)] == [2, 1]
    assert await list_namespaces(harness, "subscriptions -n staging orders") == ["staging"]


@pytest.mark.slow
async def test_records_and_hints_name_services_as_users_write_them(harness: Harness) -> None:
    shop, _ = [await start(harness, "orders", each, 422) for each in NAMESPACES]
    web = await start(harness, "web", "staging")
    tap = "GET /v1/tap?tap=t&of=orders.shop"
    await harness.control(tap)
    for address in ("orders.shop", "orders"):
        await web.call(address, headers={"Prefer": "respond-async"})
    await asyncio.sleep(6)

    (job,) = await run_json(harness, "jobs list -n shop")
    (tapped,) = (await harness.control(tap)).json()["messages"]
    (letter,) = await run_json(harness, "dead show orders.shop")
    assert (job["service"], job["namespace"], tapped["namespace"]) == ("orders", "shop", "shop")
    assert {job["caller"], tapped["from"], letter["sender"]} == {"web.staging"}
    assert "not in the namespace staging" in await fail(harness, f"jobs cancel {job['id']} -n staging")

    overview = (await harness.control("GET /v1/overview")).json()["overview"]
    assert sorted(overview["services"]) == ["orders.shop", "orders.staging", "web.staging"]
    assert {problem["namespace"] for problem in overview["problems"].values()} == {*NAMESPACES}
    texts = [problem[key] for problem in overview["problems"].values() for key in ("summary", "detail", "remedy")]
    commands = (f"trace {job['id']}", f"jobs show {job['id']}", "stat orders.shop", "services", "queues")
    texts += [await run(harness, command) for command in commands]
    assert "meshq dead show orders.shop@1" in " ".join(texts)
    assert re.findall(r"\S*_(?:shop|staging)\S*", " ".join(texts)) == []

    status = (await shop.request("GET /v1/self")).json()
    assert (status["service"], status["namespace"]) == ("orders", "shop")
    assert await web.metric("meshq_outbound_requests_total", service="orders.shop") == 1


async def test_registration_token_is_valid_only_in_its_namespace(harness: Harness) -> None:
    harness.control_options["tokens"] = RegistrationTokens("default", [SECRET])
    token = (await harness.cli("control", "token", "-n", "shop", "db", MESHQ_CONTROL_SECRET=SECRET)).out.strip()
    responses = [
        await harness.control(
            f"PUT /v1/services/db.{namespace}/instances/a", headers={"Meshq-Token": token}, json={"version": "1.0.0"}
        )
        for namespace in NAMESPACES
    ]
    assert [response.status for response in responses] == [201, 403]
    assert "meshq control token db.staging" in responses[1].json()["detail"]
