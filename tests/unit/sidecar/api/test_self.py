"""`/v1/self`: the sidecar's status, and the application's changes to its metadata and capacity."""

import asyncio

import pytest

from tests.support.harness import Harness

INVALID_PAUSES = {
    b"{": "cannot parse the body",
    b"\xff": "cannot parse the body",
    b"[" * 100_000: "cannot parse the body",
    b"[]": "not an object",
    b'{"for": "soon"}': "for: 'soon'",
    b'{"for": "0s"}': "above 0",
    b'{"for": [5]}': "not a duration",
    b'{"for": ' + b"[" * 100 + b"]" * 100 + b"}": "nested more than 100 levels",
    b'{"reason": 5}': "reason:",
    b'{"reason": "a\\nb"}': "reason:",
    b'{"reason": "' + b"x" * 201 + b'"}': "reason:",
    b'{"until": "5m"}': "unknown keys: until",
    b'{"reason": 1, "for": "x"}': "; for:",
}
INVALID_PATCHES = {
    b'{"metadata": []}': "metadata:",
    b'{"metadata": {"a": 1}}': "every value",
    b'{"metadata": {"a": "\\ud800"}}': "every value",
    b'{"metadata": {"": "a"}}': "every name",
    b'{"metadata": {"a\\u0000": "a"}}': "every name",
    b'{"capacity": -1}': "capacity:",
    b'{"capacity": true}': "capacity:",
    b'{"capacity": 10001}': "from 0 to 10000",
    b'{"capacity": "8"}': "capacity:",
    b'{"state": "ready"}': "unknown keys: state",
    # One part is valid, and must not be applied either.
    b'{"metadata": {"a": "b"}, "capacity": 9}': "MESHQ_APP_CONCURRENCY",
    b'{"metadata": {"a": "' + b"x" * 4096 + b'"}, "capacity": 3}': "4096 bytes",
}


async def test_status_describes_the_instance_and_its_load(harness: Harness) -> None:
    orders = await harness.start("orders", "2.1.0", MESHQ_SERVES="1", MESHQ_APP_CONCURRENCY="8")
    checkout = await harness.start_client("checkout", user="shared")
    checkout.call("orders")
    await checkout.send("orders")
    await orders.app.next_requests(2)

    expected = {
        "service": "orders",
        "version": "2.1.0",
        "instance": "orders-1",
        "state": "ready",
        "consuming": True,
        "registered": True,
        "inFlight": 2,
        "pending": 0,
        "capacity": 8,
        "maxCapacity": 8,
        "identity": "authenticated",
        "checks": {"broker": "ok", "registry": "ok", "app": "ok"},
    }
    server, client = await orders.status(), await checkout.status()
    assert {name: server[name] for name in expected} == expected
    assert sorted(server["topics"]) == ["orders.v1", "orders.v2"]
    assert [client[name] for name in ("topics", "inFlight", "pending", "capacity", "maxCapacity")] == [[], 0, 1, 0, 0]
    assert client["identity"].startswith("claimed")


async def test_patch_merges_instance_metadata_and_writes_it_to_the_registry(harness: Harness) -> None:
    orders = await harness.start("orders")

    for patch, expected in [
        ({"metadata": {"zone": "a", "build": "7"}}, {"zone": "a", "build": "7"}),
        ({"metadata": {"zone": "b"}}, {"zone": "b", "build": "7"}),
        ({"metadata": {"build": None, "absent": None}}, {"zone": "b"}),
        ({}, {"zone": "b"}),
    ]:
        assert (await orders.api("PATCH /v1/self", json=patch)).json()["metadata"] == expected
        await harness.settle()
        assert (await harness.control("GET /v1/instances/orders-1")).json()["metadata"] == expected


async def test_capacity_set_by_patch_limits_concurrent_requests_until_it_is_reset(harness: Harness) -> None:
    orders = await harness.start("orders", MESHQ_APP_CONCURRENCY="4")
    checkout = await harness.start_client("checkout")
    await orders.api("PATCH /v1/self", json={"capacity": 0})
    for _ in range(6):
        checkout.call("orders")

    for patch, expected in [({}, 0), ({"capacity": 2}, 2), ({"metadata": {"a": "b"}}, 2), ({"capacity": None}, 4)]:
        assert (await orders.api("PATCH /v1/self", json=patch)).json()["capacity"] == expected
        await asyncio.sleep(0.5)
        assert len(orders.app.in_flight) == expected
    assert (await orders.api("PATCH /v1/self", json={"capacity": 4})).status == 200


@pytest.mark.parametrize(
    ("operation", "bodies"), [("POST /v1/self/pause", INVALID_PAUSES), ("PATCH /v1/self", INVALID_PATCHES)]
)
async def test_invalid_request_gets_400_with_detail_and_changes_nothing(
    harness: Harness, operation: str, bodies: dict[bytes, str]
) -> None:
    orders = await harness.start("orders", MESHQ_APP_CONCURRENCY="8")

    for body, detail in bodies.items():
        response = await orders.api(operation, body=body)
        assert (response.status, response.error) == (400, "bad-request"), body[:50]
        assert detail in response.json()["detail"]

    self_status = await orders.status()
    assert (self_status["state"], self_status["metadata"], self_status["capacity"]) == ("ready", {}, 8)


async def test_pause_request_accepts_a_reason_of_maximum_length_and_a_duration_in_seconds(harness: Harness) -> None:
    orders = await harness.start("orders")

    response = await orders.api("POST /v1/self/pause", json={"reason": "x" * 200, "for": 1.5})

    assert (response.status, response.json()["state"]) == (200, "paused")
    await asyncio.sleep(1.6)
    assert (await orders.status())["state"] == "ready"
    assert (await orders.api("POST /v1/self/resume")).status == 200


async def test_metadata_is_limited_to_64_names_and_4096_bytes(harness: Harness) -> None:
    orders = await harness.start_client("orders")
    names = [f"k{number}" for number in range(64)]

    for metadata, status in [
        (dict.fromkeys(names, "v"), 200),
        ({"one": "more"}, 400),
        ({"k0": None, "one": "more"}, 200),
        (dict.fromkeys([*names, "one"]), 200),
        ({"k": "é" * 2048}, 400),
        ({"k": "é" * 2047 + "e"}, 200),
    ]:
        assert (await orders.api("PATCH /v1/self", json={"metadata": metadata})).status == status


async def test_state_changing_requests_require_the_csrf_header_and_the_correct_http_method(harness: Harness) -> None:
    orders = await harness.start("orders")

    for operation in ("PATCH /v1/self", "POST /v1/self/pause", "POST /v1/self/resume", "POST /v1/self/drain"):
        response = await orders.request(operation, json={})
        assert (response.status, response.error) == (403, "denied"), operation
    for path in ("pause", "resume", "drain"):
        response = await orders.request(f"GET /v1/self/{path}")
        assert (response.status, response.headers["Allow"]) == (405, "POST")

    assert (await orders.status())["state"] == "ready"


async def test_api_rejects_streamed_bodies_and_ignores_websocket_upgrades(harness: Harness) -> None:
    orders = await harness.start("orders", MESHQ_MAX_BODY="64KiB")

    response = await orders.api("PATCH /v1/self", body=b"{}" + b" " * 2**20)
    assert (response.status, response.json()["code"]) == (413, "too-large")
    response = await orders.api("GET /v1/self", headers={"Connection": "Upgrade", "Upgrade": "websocket"})
    assert response.json()["service"] == "orders"
