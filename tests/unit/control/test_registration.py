"""Containers without a sidecar: registered, renewed and gone by requests to the control API, with a token of their service."""

from typing import Any

import pytest

from meshq.control.tokens import Tokens
from meshq.core.names import Version
from meshq.core.registry.instances import Load, State
from tests.support.control import (
    OLD_SECRET,
    SECRET,
    get_instance,
    get_service,
    register,
)
from tests.support.harness import Harness, Response

PATH = "/v1/services/orders/instances/pod-7"
TOKEN = Tokens("shop", [SECRET]).make("orders")
RECORD: dict[str, Any] = {"version": "2.1.0", "endpoints": {"http": "10.0.0.7:8080"}, "ttl": "30s"}


@pytest.fixture(autouse=True)
def _tokens(harness: Harness) -> None:
    harness.control_options["tokens"] = Tokens("shop", (SECRET, OLD_SECRET))


async def put(harness: Harness, path: str = PATH, token: str = TOKEN, **record: Any) -> Response:
    return await harness.control(f"PUT {path}", json={**RECORD, **record}, headers={"Meshq-Token": token}, csrf=False)


async def test_registered_renewed_and_gone(harness: Harness) -> None:
    made = await put(harness)
    assert made.status == 201
    assert made.json() == {
        "id": "pod-7",
        "service": "orders",
        "version": "2.1.0",
        "state": "ready",
        "ttl": 30,
        "renewWithin": 10,
        "orders": {"pause": None, "drain": False},
    }
    first = await get_instance(harness, "orders", "pod-7")
    assert (first.version, first.majors, first.ttl_ms) == (Version(2, 1, 0), (), 30_000)
    assert (dict(first.endpoints), first.address) == ({"http": "10.0.0.7:8080"}, "10.0.0.7:8080")
    revision = (await harness.registry.snapshot()).revision
    again = await put(harness)
    assert (again.status, again.json()) == (200, made.json())
    assert (await harness.registry.snapshot()).revision == revision, "a renewal alone changes nothing that others see"
    assert (await get_instance(harness, "orders", "pod-7")).generation == first.generation
    assert (await harness.control(f"DELETE {PATH}", headers={"Meshq-Token": TOKEN}, csrf=False)).status == 204
    assert (await harness.registry.snapshot()).instance_count == 0
    assert (await harness.control(f"DELETE {PATH}", headers={"Meshq-Token": TOKEN}, csrf=False)).status == 404


async def test_it_is_looked_up_and_takes_no_calls(harness: Harness) -> None:
    await put(harness, metadata={"zone": "a"}, capacity=8, inFlight=3)
    (shown,) = (await harness.control("GET /v1/services/orders/instances")).json()
    assert shown == (await harness.control(f"GET {PATH}")).json()
    assert (shown["endpoints"], shown["metadata"]) == ({"http": "10.0.0.7:8080"}, {"zone": "a"})
    assert (shown["inFlight"], shown["capacity"], shown["address"]) == (3, 8, "10.0.0.7:8080")
    (version,) = (await harness.control("GET /v1/services")).json()[0]["versions"]
    assert version == {"version": "2.1.0", "topic": None, "instances": 1, "ready": 1, "states": {"ready": 1}}
    refused = await harness.control("GET /v1/call/orders/x")
    assert (refused.status, refused.json()["code"]) == (404, "unknown-service")


async def test_what_a_renewal_can_change_keeps_the_registration(harness: Harness) -> None:
    await put(harness)
    generation = (await get_instance(harness, "orders", "pod-7")).generation
    changed = await put(harness, state="unhealthy", metadata={"zone": "b"}, capacity=4)
    assert (changed.status, changed.json()["state"]) == (200, "unhealthy")
    now = await get_instance(harness, "orders", "pod-7")
    assert (now.state, dict(now.metadata), now.load) == (State.UNHEALTHY, {"zone": "b"}, Load(0, 4))
    assert now.generation == generation
    await put(harness)
    now = await get_instance(harness, "orders", "pod-7")
    assert (now.state, dict(now.metadata), now.generation) == (State.READY, {}, generation)


@pytest.mark.parametrize("changed", [{"version": "2.2.0"}, {"endpoints": {"http": "10.0.0.8:8080"}}, {"ttl": "1m"}])
async def test_another_record_is_another_registration(harness: Harness, changed: dict[str, Any]) -> None:
    await put(harness)
    generation = (await get_instance(harness, "orders", "pod-7")).generation
    assert (await put(harness, **changed)).status == 200
    assert (await get_instance(harness, "orders", "pod-7")).generation != generation
    assert len((await get_service(harness, "orders")).instances) == 1


async def test_what_operators_want_comes_with_the_answer(harness: Harness) -> None:
    await put(harness)
    assert (await harness.cli("pause", "pod-7", "--reason", "new disk")).code == 0
    paused = await put(harness)
    assert (paused.json()["state"], paused.json()["orders"]) == (
        "paused",
        {"pause": {"reason": "new disk", "until": None}, "drain": False},
    )
    moved = await put(harness, endpoints={"http": "10.0.0.9:8080"})
    assert moved.json()["state"] == "paused", "the next process under this id is paused too"
    assert (await harness.cli("resume", "pod-7")).code == 0
    assert (await put(harness, endpoints={"http": "10.0.0.9:8080"})).json()["state"] == "ready"
    assert (await harness.cli("drain", "pod-7")).code == 0
    told_to = await put(harness, endpoints={"http": "10.0.0.9:8080"})
    assert told_to.json()["orders"]["drain"] is True
    obeyed = await put(harness, endpoints={"http": "10.0.0.9:8080"}, state="draining")
    assert obeyed.json()["state"] == "draining"


async def test_a_pause_does_not_hide_what_it_says_of_itself(harness: Harness) -> None:
    await put(harness)
    await harness.cli("pause", "pod-7")
    await put(harness, state="unhealthy")
    await harness.cli("resume", "pod-7")
    assert (await get_instance(harness, "orders", "pod-7")).state is State.UNHEALTHY


async def test_a_registry_that_lost_its_data_is_told_again(harness: Harness) -> None:
    await put(harness)
    harness.faults.lose_registry_data()
    assert (await put(harness)).status == 201
    assert (await get_instance(harness, "orders", "pod-7")).state is State.READY


async def test_an_id_that_a_sidecar_has_is_left_to_it(harness: Harness) -> None:
    generation = await register(harness, "orders", "pod-7", "2.1.0")
    for refused in (
        await put(harness),
        await harness.control(f"DELETE {PATH}", headers={"Meshq-Token": TOKEN}, csrf=False),
    ):
        assert refused.status == 409
        assert refused.json()["detail"].startswith("orders/pod-7 has a sidecar")
    assert (await get_instance(harness, "orders", "pod-7")).generation == generation


# --- tokens -------------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "headers",
    [
        {},
        {"Meshq-Token": ""},
        {"Meshq-Token": TOKEN[:-1]},
        {"Meshq-Token": TOKEN.upper()},
        {"Meshq-Token": Tokens("shop", [SECRET]).make("billing")},
        {"Meshq-Token": Tokens("other", [SECRET]).make("orders")},
        {"Meshq-Token": Tokens("shop", ["another secret of ours"]).make("orders")},
        {"Meshq-Token": "\xe9" * 64},
        {"Authorization": f"Basic {TOKEN}"},
        {"Authorization": "Bearer"},
        {"Meshq-Token": "wrong", "Authorization": f"Bearer {TOKEN}"},
        {"Meshq-Api": "1"},
    ],
)
async def test_without_its_token_nothing_happens(harness: Harness, headers: dict[str, str]) -> None:
    for method in ("PUT", "DELETE"):
        refused = await harness.control(f"{method} {PATH}", json=RECORD, headers=headers, csrf=False)
        assert (refused.status, refused.json()["code"]) == (403, "denied")
        assert "`meshq control token orders`" in refused.json()["detail"]
        assert TOKEN not in refused.json()["detail"]
    assert (await harness.registry.snapshot()).services == {}


async def test_without_a_secret_nobody_registers(harness: Harness) -> None:
    harness.control_options["tokens"] = Tokens("shop", ())
    refused = await put(harness)
    assert (refused.status, refused.json()["code"]) == (403, "denied")
    assert "MESHQ_CONTROL_SECRET" in refused.json()["detail"]


@pytest.mark.parametrize(
    "headers",
    [
        {"Meshq-Token": TOKEN},
        {"Authorization": f"Bearer {TOKEN}"},
        {"authorization": f"bearer  {TOKEN}"},
        {"Meshq-Token": Tokens("shop", [OLD_SECRET]).make("orders")},
    ],
)
async def test_with_its_token(harness: Harness, headers: dict[str, str]) -> None:
    assert (await harness.control(f"PUT {PATH}", json=RECORD, headers=headers, csrf=False)).status == 201


# --- what it says of itself ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("given", "endpoints"),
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
async def test_endpoints(harness: Harness, given: Any, endpoints: dict[str, str]) -> None:
    assert (await put(harness, endpoints=given)).status == 201
    assert dict((await get_instance(harness, "orders", "pod-7")).endpoints) == endpoints


@pytest.mark.parametrize(("ttl", "seconds"), [(None, 15), ("1s", 1), (600, 600), (2.5, 2.5), ("10m", 600)])
async def test_ttl(harness: Harness, ttl: Any, seconds: float) -> None:
    made = await put(harness, ttl=ttl)
    assert (made.json()["ttl"], made.json()["renewWithin"]) == (seconds, round(seconds / 3, 3))


@pytest.mark.parametrize(
    ("record", "said"),
    [
        ({"version": None}, "version: 'None' is not a SemVer version"),
        ({"version": "two"}, "version: 'two' is not a SemVer version"),
        ({"ttl": "900ms"}, "ttl: 900ms is not between 1s and 10m"),
        ({"ttl": "11m"}, "ttl: 11m is not between"),
        ({"ttl": True}, "ttl: 'True' is not a duration"),
        ({"ttl": float("inf")}, "is not a duration"),
        ({"state": "down"}, "state: give 'ready', 'starting'"),
        ({"capacity": -1}, "capacity: must be greater"),
        ({"metadata": {"a": 1}}, "metadata.a: give text"),
        ({"metadata": {"a": "x" * 4096}}, "metadata: at most 64 names and 4096 bytes in all; this would be 1 and 4097"),
        ({"metadata": {"a": "\u00e9" * 2048}}, "metadata: at most 64 names and 4096 bytes"),
        ({"metadata": {f"a{n}": "" for n in range(65)}}, "metadata: at most 64 names"),
        ({"metadata": {"": "x"}}, "metadata: '' is not a printable name"),
        ({"metadata": {"a\nb": "x"}}, "is not a printable name"),
        ({"metadata": {"a": "\ud800"}}, "has half of a surrogate pair"),
        ({"metadata": {"\udfff": "a"}}, "has half of a surrogate pair"),
        ({"version": "\ud800"}, "has half of a surrogate pair"),
        ({"endpoints": {"http": "\ud800"}}, "has half of a surrogate pair"),
        ({"endpoints": {"\ud800": "a:1"}}, "has half of a surrogate pair"),
        ({"endpoints": ["\ud800"]}, "has half of a surrogate pair"),
        ({"ttl": "\ud800"}, "has half of a surrogate pair"),
        ({"capacity": "\ud800"}, "has half of a surrogate pair"),
        ({"state": "\ud800"}, "has half of a surrogate pair"),
        ({"\ud800": 1}, "has half of a surrogate pair"),
        ({"metadata": []}, "metadata: give a map"),
        ({"endpoints": {"http": "10.0.0.7"}}, "endpoints: '10.0.0.7' is not an endpoint"),
        ({"endpoints": {"http": "10.0.0.7:0"}}, "endpoints: '10.0.0.7:0' is not an endpoint"),
        ({"endpoints": {"http": "user:secret@host:80"}}, "is not an endpoint"),
        ({"endpoints": {"HTTP": "a:1"}}, "endpoints: 'HTTP' is not a protocol name"),
        ({"endpoints": {"http": 8080}}, "endpoints: '8080' is not an endpoint"),
        ({"endpoints": ["http://a:1", "http://b:1"]}, "endpoints: two endpoints are called http"),
        ({"endpoints": {f"a{n}": "a:1" for n in range(17)}}, "endpoints: there are more than 16"),
        ({"endpoints": 8080}, "endpoints: give a map"),
        ({"vresion": "1"}, "vresion: no such key"),
    ],
)
async def test_what_is_wrong_is_said(harness: Harness, record: dict[str, Any], said: str) -> None:
    refused = await put(harness, **record)
    assert (refused.status, refused.json()["code"]) == (400, "bad-request")
    assert said in refused.json()["detail"]
    assert (await harness.registry.snapshot()).services == {}


async def test_all_of_it_at_once(harness: Harness) -> None:
    refused = await put(
        harness, version="x", ttl="1h", endpoints="nowhere", state="up", path=PATH.replace("pod-7", "Pod_7")
    )
    for key in ("'Pod_7' is not an instance id", "version:", "ttl:", "endpoints:", "state:"):
        assert key in refused.json()["detail"]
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


async def test_as_much_as_a_sidecar_may_tell(harness: Harness) -> None:
    told_all = {"zone": "a" * 4086, "x": "\U0001f600"}
    assert (await put(harness, metadata=told_all)).status == 201, "a whole pair is one character"
    assert dict((await get_instance(harness, "orders", "pod-7")).metadata) == told_all
