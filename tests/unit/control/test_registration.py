"""Registration, heartbeats and deregistration of containers without a sidecar, using their service's token."""

from typing import Any

import pytest

from meshq.control.tokens import RegistrationTokens
from meshq.core.names import Version
from meshq.core.registry.instances import InstanceLoad, InstanceState
from tests.support.control import (
    OLD_SECRET,
    SECRET,
    get_instance,
    get_service,
    register,
)
from tests.support.harness import Harness, Response

PATH = "/v1/services/orders/instances/pod-7"
TOKEN = RegistrationTokens("shop", [SECRET]).issue("orders")
RECORD: dict[str, Any] = {"version": "2.1.0", "endpoints": {"http": "10.0.0.7:8080"}, "ttl": "30s"}


@pytest.fixture(autouse=True)
def _tokens(harness: Harness) -> None:
    harness.control_options["tokens"] = RegistrationTokens("shop", (SECRET, OLD_SECRET))


async def put(harness: Harness, path: str = PATH, token: str = TOKEN, **record: Any) -> Response:
    return await harness.control(f"PUT {path}", json={**RECORD, **record}, headers={"Meshq-Token": token}, csrf=False)


async def test_container_registers_renews_and_deregisters(harness: Harness) -> None:
    created = await put(harness)
    assert created.status == 201
    assert created.json() == {
        "id": "pod-7",
        "service": "orders",
        "version": "2.1.0",
        "state": "ready",
        "ttl": 30,
        "renewWithin": 10,
        "commands": {"pause": None, "drain": False},
    }
    first = await get_instance(harness, "orders", "pod-7")
    assert (first.version, first.majors, first.ttl_ms) == (Version(2, 1, 0), (), 30_000)
    assert (dict(first.endpoints), first.address) == ({"http": "10.0.0.7:8080"}, "10.0.0.7:8080")
    revision = (await harness.registry.snapshot()).revision
    again = await put(harness)
    assert (again.status, again.json()) == (200, created.json())
    assert (await harness.registry.snapshot()).revision == revision, "a renewal alone changes nothing that others see"
    assert (await get_instance(harness, "orders", "pod-7")).generation == first.generation
    assert (await harness.control(f"DELETE {PATH}", headers={"Meshq-Token": TOKEN}, csrf=False)).status == 204
    assert (await harness.registry.snapshot()).instance_count == 0
    assert (await harness.control(f"DELETE {PATH}", headers={"Meshq-Token": TOKEN}, csrf=False)).status == 404


async def test_registered_container_is_discoverable_but_receives_no_calls(harness: Harness) -> None:
    await put(harness, metadata={"zone": "a"}, capacity=8, inFlight=3)
    (shown,) = (await harness.control("GET /v1/services/orders/instances")).json()
    assert shown == (await harness.control(f"GET {PATH}")).json()
    assert (shown["endpoints"], shown["metadata"]) == ({"http": "10.0.0.7:8080"}, {"zone": "a"})
    assert (shown["inFlight"], shown["capacity"], shown["address"]) == (3, 8, "10.0.0.7:8080")
    (version,) = (await harness.control("GET /v1/services")).json()[0]["versions"]
    assert version == {"version": "2.1.0", "topic": None, "instances": 1, "ready": 1, "states": {"ready": 1}}
    response = await harness.control("GET /v1/call/orders/x")
    assert (response.status, response.json()["code"]) == (404, "unknown-service")


async def test_changing_container_state_or_metadata_updates_the_existing_registration(harness: Harness) -> None:
    await put(harness)
    generation = (await get_instance(harness, "orders", "pod-7")).generation
    changed = await put(harness, state="unhealthy", metadata={"zone": "b"}, capacity=4)
    assert (changed.status, changed.json()["state"]) == (200, "unhealthy")
    now = await get_instance(harness, "orders", "pod-7")
    assert (now.state, dict(now.metadata), now.load) == (InstanceState.UNHEALTHY, {"zone": "b"}, InstanceLoad(0, 4))
    assert now.generation == generation
    await put(harness)
    now = await get_instance(harness, "orders", "pod-7")
    assert (now.state, dict(now.metadata), now.generation) == (InstanceState.READY, {}, generation)


@pytest.mark.parametrize("changed", [{"version": "2.2.0"}, {"endpoints": {"http": "10.0.0.8:8080"}}, {"ttl": "1m"}])
async def test_changing_container_version_or_endpoints_or_ttl_replaces_the_registration(
    harness: Harness, changed: dict[str, Any]
) -> None:
    await put(harness)
    generation = (await get_instance(harness, "orders", "pod-7")).generation
    assert (await put(harness, **changed)).status == 200
    assert (await get_instance(harness, "orders", "pod-7")).generation != generation
    assert len((await get_service(harness, "orders")).instances) == 1


async def test_registration_response_includes_pause_and_drain_commands_from_the_operator(harness: Harness) -> None:
    await put(harness)
    assert (await harness.cli("pause", "pod-7", "--reason", "new disk")).code == 0
    paused = await put(harness)
    assert (paused.json()["state"], paused.json()["commands"]) == (
        "paused",
        {"pause": {"reason": "new disk", "until": None}, "drain": False},
    )
    moved = await put(harness, endpoints={"http": "10.0.0.9:8080"})
    assert moved.json()["state"] == "paused", "the next process under this id is paused too"
    assert (await harness.cli("resume", "pod-7")).code == 0
    assert (await put(harness, endpoints={"http": "10.0.0.9:8080"})).json()["state"] == "ready"
    assert (await harness.cli("drain", "pod-7")).code == 0
    drain_requested = await put(harness, endpoints={"http": "10.0.0.9:8080"})
    assert drain_requested.json()["commands"]["drain"] is True
    obeyed = await put(harness, endpoints={"http": "10.0.0.9:8080"}, state="draining")
    assert obeyed.json()["state"] == "draining"


async def test_registration_and_heartbeat_responses_include_the_pause_of_the_service(harness: Harness) -> None:
    await register(harness, "orders", "host-a")
    await harness.cli("pause", "orders", "--reason", "migration")
    for _ in range(2):
        response = (await put(harness)).json()
        assert (response["state"], response["commands"]["pause"]) == ("paused", {"reason": "migration", "until": None})


async def test_state_reported_during_a_pause_is_visible_after_resume(harness: Harness) -> None:
    await put(harness)
    await harness.cli("pause", "pod-7")
    await put(harness, state="unhealthy")
    await harness.cli("resume", "pod-7")
    assert (await get_instance(harness, "orders", "pod-7")).state is InstanceState.UNHEALTHY


async def test_container_is_registered_again_after_registry_data_loss(harness: Harness) -> None:
    await put(harness)
    harness.faults.lose_registry_data()
    assert (await put(harness)).status == 201
    assert (await get_instance(harness, "orders", "pod-7")).state is InstanceState.READY


async def test_container_gets_409_for_an_instance_id_registered_by_a_sidecar(harness: Harness) -> None:
    generation = await register(harness, "orders", "pod-7", "2.1.0")
    for response in (
        await put(harness),
        await harness.control(f"DELETE {PATH}", headers={"Meshq-Token": TOKEN}, csrf=False),
    ):
        assert response.status == 409
        assert response.json()["detail"].startswith("orders/pod-7 is registered by a sidecar")
    assert (await get_instance(harness, "orders", "pod-7")).generation == generation


# --- tokens -------------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "headers",
    [
        {},
        {"Meshq-Token": ""},
        {"Meshq-Token": TOKEN[:-1]},
        {"Meshq-Token": TOKEN.upper()},
        {"Meshq-Token": RegistrationTokens("shop", [SECRET]).issue("billing")},
        {"Meshq-Token": RegistrationTokens("other", [SECRET]).issue("orders")},
        {"Meshq-Token": RegistrationTokens("shop", ["another secret of ours"]).issue("orders")},
        {"Meshq-Token": "\xe9" * 64},
        {"Authorization": f"Basic {TOKEN}"},
        {"Authorization": "Bearer"},
        {"Meshq-Token": "wrong", "Authorization": f"Bearer {TOKEN}"},
        {"Meshq-Api": "1"},
    ],
)
async def test_registration_without_a_valid_service_token_is_denied(harness: Harness, headers: dict[str, str]) -> None:
    for method in ("PUT", "DELETE"):
        response = await harness.control(f"{method} {PATH}", json=RECORD, headers=headers, csrf=False)
        assert (response.status, response.json()["code"]) == (403, "denied")
        assert "`meshq control token orders`" in response.json()["detail"]
        assert TOKEN not in response.json()["detail"]
    assert (await harness.registry.snapshot()).services == {}


async def test_registration_is_denied_if_no_secret_is_configured(harness: Harness) -> None:
    harness.control_options["tokens"] = RegistrationTokens("shop", ())
    response = await put(harness)
    assert (response.status, response.json()["code"]) == (403, "denied")
    assert "MESHQ_CONTROL_SECRET" in response.json()["detail"]


@pytest.mark.parametrize(
    "headers",
    [
        {"Meshq-Token": TOKEN},
        {"Authorization": f"Bearer {TOKEN}"},
        {"authorization": f"bearer  {TOKEN}"},
        {"Meshq-Token": RegistrationTokens("shop", [OLD_SECRET]).issue("orders")},
    ],
)
async def test_service_token_is_accepted_in_the_meshq_token_header_or_as_bearer_token(
    harness: Harness, headers: dict[str, str]
) -> None:
    assert (await harness.control(f"PUT {PATH}", json=RECORD, headers=headers, csrf=False)).status == 201


# --- the registration body --------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("value", "endpoints"),
    [
        (
            {"http": "10.0.0.7:8080", "grpc": "[2001:db8::1]:9090"},
            {"http": "10.0.0.7:8080", "grpc": "[2001:db8::1]:9090"},
        ),
        (
            ["http://pod-7.shop/api", "grpc://pod-7:9090"],
            {"http": "http://pod-7.shop/api", "grpc": "grpc://pod-7:9090"},
        ),
        (["10.0.0.7:8080"], {"http": "10.0.0.7:8080"}),
        ("https://10.0.0.7", {"https": "https://10.0.0.7"}),
        ([], {}),
        (None, {}),
    ],
)
async def test_endpoints_are_accepted_as_map_list_or_string(
    harness: Harness, value: Any, endpoints: dict[str, str]
) -> None:
    assert (await put(harness, endpoints=value)).status == 201
    assert dict((await get_instance(harness, "orders", "pod-7")).endpoints) == endpoints


@pytest.mark.parametrize(("ttl", "seconds"), [(None, 15), ("1s", 1), (600, 600), (2.5, 2.5), ("10m", 600)])
async def test_ttl_is_accepted_as_duration_or_seconds_and_sets_the_renewal_interval(
    harness: Harness, ttl: Any, seconds: float
) -> None:
    created = await put(harness, ttl=ttl)
    assert (created.json()["ttl"], created.json()["renewWithin"]) == (seconds, round(seconds / 3, 3))


@pytest.mark.parametrize(
    ("record", "message"),
    [
        ({"version": None}, "version: 'None' is not a SemVer version"),
        ({"version": "two"}, "version: 'two' is not a SemVer version"),
        ({"ttl": "900ms"}, "ttl: 900ms is not between 1s and 10m"),
        ({"ttl": "11m"}, "ttl: 11m is not between"),
        ({"ttl": True}, "ttl: 'True' is not a duration"),
        ({"ttl": float("inf")}, "is not a duration"),
        ({"state": "down"}, "state: must be 'ready', 'starting'"),
        ({"capacity": -1}, "capacity: must be greater"),
        ({"metadata": {"a": 1}}, "metadata.a: must be a string"),
        (
            {"metadata": {"a": "x" * 4096}},
            "metadata: at most 64 names and 4096 bytes are allowed; the result would have 1 names and 4097 bytes",
        ),
        ({"metadata": {"a": "\u00e9" * 2048}}, "metadata: at most 64 names and 4096 bytes"),
        ({"metadata": {f"a{n}": "" for n in range(65)}}, "metadata: at most 64 names"),
        ({"metadata": {"": "x"}}, "metadata: '' is not a printable name"),
        ({"metadata": {"a\nb": "x"}}, "is not a printable name"),
        ({"metadata": {"a": "\ud800"}}, "contains a lone surrogate"),
        ({"metadata": {"\udfff": "a"}}, "contains a lone surrogate"),
        ({"version": "\ud800"}, "contains a lone surrogate"),
        ({"endpoints": {"http": "\ud800"}}, "contains a lone surrogate"),
        ({"endpoints": {"\ud800": "a:1"}}, "contains a lone surrogate"),
        ({"endpoints": ["\ud800"]}, "contains a lone surrogate"),
        ({"ttl": "\ud800"}, "contains a lone surrogate"),
        ({"capacity": "\ud800"}, "contains a lone surrogate"),
        ({"state": "\ud800"}, "contains a lone surrogate"),
        ({"\ud800": 1}, "contains a lone surrogate"),
        ({"metadata": []}, "metadata: must be a map"),
        ({"endpoints": {"http": "10.0.0.7"}}, "endpoints: '10.0.0.7' is not an endpoint"),
        ({"endpoints": {"http": "10.0.0.7:0"}}, "endpoints: '10.0.0.7:0' is not an endpoint"),
        ({"endpoints": {"http": "user:secret@host:80"}}, "is not an endpoint"),
        ({"endpoints": {"HTTP": "a:1"}}, "endpoints: 'HTTP' is not a protocol name"),
        ({"endpoints": {"http": 8080}}, "endpoints: '8080' is not an endpoint"),
        ({"endpoints": ["http://a:1", "http://b:1"]}, "endpoints: two endpoints are named http"),
        ({"endpoints": {f"a{n}": "a:1" for n in range(17)}}, "endpoints: at most 16 endpoints"),
        ({"endpoints": 8080}, "endpoints: expected a map"),
        ({"vresion": "1"}, "vresion: no such key"),
    ],
)
async def test_invalid_registration_is_rejected_with_the_reason(
    harness: Harness, record: dict[str, Any], message: str
) -> None:
    response = await put(harness, **record)
    assert (response.status, response.json()["code"]) == (400, "bad-request")
    assert message in response.json()["detail"]
    assert (await harness.registry.snapshot()).services == {}


async def test_all_registration_errors_are_reported_together(harness: Harness) -> None:
    response = await put(
        harness, version="x", ttl="1h", endpoints="nowhere", state="up", path=PATH.replace("pod-7", "Pod_7")
    )
    for key in ("'Pod_7' is not an instance id", "version:", "ttl:", "endpoints:", "state:"):
        assert key in response.json()["detail"]
    assert (await harness.control(f"PUT {PATH}", body=b"{", headers={"Meshq-Token": TOKEN}, csrf=False)).json()[
        "code"
    ] == "bad-request"
    reserved = await harness.control(
        "PUT /v1/services/reply/instances/a", json=RECORD, headers={"Meshq-Token": TOKEN}, csrf=False
    )
    assert reserved.json()["code"] == "bad-address"
    assert (
        await harness.control(f"POST {PATH}", json=RECORD, headers={"Meshq-Token": TOKEN}, csrf=False)
    ).status == 405


async def test_metadata_at_the_size_limit_is_accepted(harness: Harness) -> None:
    metadata = {"zone": "a" * 4086, "x": "\U0001f600"}
    assert (await put(harness, metadata=metadata)).status == 201, "a whole pair is one character"
    assert dict((await get_instance(harness, "orders", "pod-7")).metadata) == metadata
