"""Who may ask a control API what: on loopback, beyond it, with and without the operators' token."""

import re

import pytest
from fastapi import APIRouter
from fastapi.routing import APIRoute, iter_route_contexts

from meshq.control.api import application
from meshq.control.authorization import Access
from meshq.control.tokens import Tokens, parse_secrets
from meshq.core.http import HttpRequest
from meshq.web import permission_of
from tests.support.control import (
    SECRET,
    register,
)
from tests.support.harness import Harness

TOKEN = {"Meshq-Token": "operators"}
BEYOND = Access("mesh", beyond_loopback=True, hosts=frozenset({"control.shop"}))
GUARDED = Access("mesh", beyond_loopback=True, operator_token="operators")
LOCAL_GUARDED = Access("mesh", operator_token="operators")

LOOKED = ["/v1/services", "/v1/instances", "/v1/routes", "/v1/queues", "/v1/status", "/v1/retire/orders@1"]
DONE = [
    ("GET", "/v1/call/orders/x"),
    ("POST", "/v1/publish/payments.settled"),
    ("GET", "/v1/dead"),
    ("GET", "/v1/dead/orders.v1"),
    ("GET", "/v1/tap?tap=a&payload=true"),
    ("POST", "/v1/dead/orders.v1/drop"),
    ("PUT", "/v1/logs/payments.settled"),
    ("PUT", "/v1/routes/orders"),
    ("DELETE", "/v1/routes/orders"),
    ("POST", "/v1/instances/host-a/pause"),
    ("POST", "/v1/retire/orders@1"),
    ("POST", "/v1/gc"),
]


@pytest.mark.parametrize("access", [BEYOND, GUARDED, LOCAL_GUARDED])
async def test_looking_is_free(harness: Harness, access: Access) -> None:
    harness.control_options["access"] = access
    await register(harness, "orders", "host-a")
    for path in LOOKED:
        assert (await harness.control(f"GET {path}", csrf=False)).status == 200


async def test_a_page_from_elsewhere_may_only_look(harness: Harness) -> None:
    """An image of it asks without an Origin."""
    harness.control_options["access"] = Access("mesh")
    refused = await harness.control(
        "GET /v1/call/orders/unsubscribe?all=1", headers={"Sec-Fetch-Site": "cross-site"}, csrf=False
    )
    assert (refused.status, refused.json()["code"]) == (403, "denied")
    assert (
        await harness.control("GET /v1/services", headers={"Sec-Fetch-Site": "cross-site"}, csrf=False)
    ).status == 200
    assert (
        await harness.control("GET /v1/call/nobody/x", headers={"Sec-Fetch-Site": "same-origin"}, csrf=False)
    ).status == 404


@pytest.mark.parametrize(
    ("kind", "status"),
    [("application/json; charset=utf-8", 200), ("application/yaml", 200), ("text/plain", 403), ("", 403)],
)
async def test_a_policy_is_put_as_json_or_yaml_without_more(harness: Harness, kind: str, status: int) -> None:
    harness.control_options["access"] = Access("mesh")
    given = {"Content-Type": kind} if kind else {}
    assert (
        await harness.control("PUT /v1/routes/orders", body=b'{"timeout": "5s"}', headers=given, csrf=False)
    ).status == status
    asked_first = await harness.control(
        "OPTIONS /v1/routes/orders", headers={"Access-Control-Request-Method": "PUT"}, csrf=False
    )
    assert (asked_first.status, asked_first.headers.get("access-control-allow-origin")) == (403, None)


async def test_beyond_loopback_without_a_token_there_is_only_looking(harness: Harness) -> None:
    harness.control_options["access"] = BEYOND
    for method, path in DONE:
        refused = await harness.control(f"{method} {path}", headers={"Meshq-Token": "anything"})
        assert (refused.status, refused.json()["code"]) == (403, "denied")
        assert "MESHQ_API_TOKEN" in refused.json()["detail"]


@pytest.mark.parametrize("access", [GUARDED, LOCAL_GUARDED])
async def test_with_a_token_it_is_needed_and_enough(harness: Harness, access: Access) -> None:
    harness.control_options["access"] = access
    await register(harness, "orders", "host-a")
    for method, path in DONE:
        for given in ({"Meshq-Api": "1"}, {"Meshq-Api": "1", "Meshq-Token": "operator"}):
            refused = await harness.control(f"{method} {path}", headers=given, csrf=False)
            assert (refused.status, refused.json()["code"]) == (403, "denied")
        if "/v1/call/" not in path:
            assert (await harness.control(f"{method} {path}", json={}, headers=TOKEN, csrf=False)).status != 403


async def test_a_head_needs_what_a_get_needs_and_the_token_of_a_service_is_not_enough(harness: Harness) -> None:
    harness.control_options["tokens"] = Tokens("shop", [SECRET])
    harness.control_options["access"] = GUARDED
    await register(harness, "orders", "host-a")
    assert (await harness.control("HEAD /v1/services", csrf=False)).status == 200
    of_service = {"Meshq-Api": "1", "Meshq-Token": Tokens("shop", [SECRET]).make("orders")}
    for method, path in (
        ("HEAD", "/v1/call/orders/x"),
        ("HEAD", "/v1/dead"),
        ("HEAD", "/v1/tap?tap=a"),
        ("POST", "/v1/instances/host-a/pause"),
    ):
        assert (await harness.control(f"{method} {path}", headers=of_service, csrf=False)).status == 403
    assert (await harness.control("HEAD /v1/dead", headers=TOKEN, csrf=False)).status != 403


async def test_the_command_line_has_the_token_from_its_environment(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    harness.control_options["access"] = GUARDED
    await register(harness, "orders", "host-a")
    refused = await harness.cli("pause", "host-a")
    assert (refused.code, "operators' token" in refused.err) == (1, True)
    monkeypatch.setenv("MESHQ_API_TOKEN", "operators")
    assert (await harness.cli("pause", "host-a")).code == 0


@pytest.mark.parametrize(
    ("access", "host", "good"),
    [
        (Access("mesh"), "localhost:3590", True),
        (Access("mesh"), "10.0.0.5:3590", False),
        (Access("mesh"), "control.shop", False),
        (BEYOND, "control.shop:3590", True),
        (BEYOND, "CONTROL.shop.", True),
        (BEYOND, "10.0.0.5:3590", True),
        (BEYOND, "[2001:db8::1]:3590", True),
        (BEYOND, "evil.example", False),
        (BEYOND, "control.shop.evil.example", False),
        (BEYOND, "orders.mesh", False),
    ],
)
async def test_by_which_names_it_answers(harness: Harness, access: Access, host: str, good: bool) -> None:
    harness.control_options["access"] = access
    answer = await harness.control("GET /v1/services", headers={"Host": host}, csrf=False)
    assert answer.status == (200 if good else 421)
    if not good and host != "orders.mesh":
        assert "--allow-host" in answer.json()["detail"]


async def test_pages_of_its_own_names_may_ask(harness: Harness) -> None:
    harness.control_options["access"] = BEYOND
    for origin, status in (("http://control.shop:3590", 200), ("http://evil.example", 403), ("null", 403)):
        assert (await harness.control("GET /v1/services", headers={"Origin": origin}, csrf=False)).status == status


async def test_the_dashboard_at_an_address_is_no_page_from_elsewhere(harness: Harness) -> None:
    harness.control_options["access"] = BEYOND
    for origin, status in (("http://10.0.0.5:3590", 200), ("http://10.0.0.6:3590", 403), ("http://10.0.0.5", 403)):
        assert (
            await harness.control("GET /v1/services", headers={"Host": "10.0.0.5:3590", "Origin": origin}, csrf=False)
        ).status == status


async def test_registering_needs_no_operators_token(harness: Harness) -> None:
    harness.control_options["tokens"] = Tokens("shop", [SECRET])
    harness.control_options["access"] = BEYOND
    token = Tokens("shop", [SECRET]).make("orders")
    made = await harness.control(
        "PUT /v1/services/orders/instances/pod-7", json={"version": "1.0.0"}, headers={"Meshq-Token": token}, csrf=False
    )
    assert made.status == 201


# --- secrets ------------------------------------------------------------------------------------------------------------------


def test_secrets_are_long_enough() -> None:
    assert parse_secrets("") == ()
    assert parse_secrets(f" {SECRET} , {'x' * 16},") == (SECRET, "x" * 16)
    with pytest.raises(ValueError, match="at least 16 characters"):
        parse_secrets(f"{SECRET},short")


def test_a_token_is_of_one_service_of_one_mesh_under_one_secret() -> None:
    tokens = Tokens("shop", [SECRET])
    token = tokens.make("orders")
    assert len(token) == 64
    assert tokens.make("orders") == token
    assert tokens.is_good("orders", token.encode())
    others = {tokens.make("billing"), Tokens("dev", [SECRET]).make("orders")}
    assert token not in others
    assert Tokens("shop", ["a newer secret ...", SECRET]).is_good("orders", token.encode())
    assert not Tokens("shop", []).is_good("orders", token.encode())


async def test_with_a_readers_token_looking_needs_it_and_it_changes_nothing(harness: Harness) -> None:
    harness.control_options["access"] = Access("mesh", operator_token="operators", read_token="readers")
    await register(harness, "orders", "host-a")
    for path in [*LOOKED, "/v1/overview"]:
        refused = await harness.control(f"GET {path}", csrf=False)
        assert (refused.status, refused.json()["code"]) == (403, "denied")
        for token in ("readers", "operators"):
            assert (await harness.control(f"GET {path}", headers={"Meshq-Token": token}, csrf=False)).status == 200
    for method, path in DONE:
        assert (await harness.control(f"{method} {path}", headers={"Meshq-Token": "readers"})).status == 403
    for path in ("/", "/dashboard/app.js", "/openapi.json"):
        assert (await harness.control(f"GET {path}", csrf=False)).status == 200


PATH_PARAMETER = re.compile(r"\{[^}]+\}")
OPERATIONS = sorted(
    f"{method} {PATH_PARAMETER.sub('orders', route.path)}"
    for route in iter_route_contexts(application.app.routes)
    for method in route.methods or ["BREW"]
)
OF_MESSAGES = ("call", "dead", "tap", "trace")
PUBLIC = {"GET /", "GET /dashboard/orders", "GET /openapi.json"}


async def test_every_route_except_the_public_ones_is_denied_without_a_token(harness: Harness) -> None:
    harness.control_options["access"] = Access("mesh", operator_token="operators", read_token="readers")
    harness.control_options["tokens"] = Tokens("shop", [SECRET])
    # An invalid body shows that authorisation comes first.
    assert {each for each in OPERATIONS if (await harness.control(each, body=b"{")).status != 403} == PUBLIC


async def test_read_token_allows_only_get_and_no_access_to_messages(harness: Harness) -> None:
    harness.control_options["access"] = Access("mesh", operator_token="operators", read_token="readers")
    for operation in OPERATIONS:
        if not operation.startswith("GET ") or operation.startswith(tuple(f"GET /v1/{name}" for name in OF_MESSAGES)):
            assert (await harness.control(operation, headers={"Meshq-Token": "readers"})).status == 403, operation


def test_every_route_declares_a_permission() -> None:
    """A mount or a plain Starlette route runs no dependencies, so it would also escape the default denial."""
    for route in iter_route_contexts(application.app.routes):
        assert isinstance(route.original_route, APIRoute), route.path
        assert permission_of(route) is not None, route.path


async def test_route_without_a_permission_is_denied(harness: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    async def forgotten() -> None:
        raise AssertionError("the endpoint was called")

    router, app = APIRouter(), application.build_app()
    router.get("/v1/in-router")(forgotten)
    app.include_router(router)
    app.get("/v1/in-app")(forgotten)
    monkeypatch.setattr(application, "app", app)
    for path in ("/v1/in-router", "/v1/in-app"):
        assert (await harness.control(f"GET {path}")).json()["code"] == "denied"


async def test_every_change_on_loopback_needs_the_csrf_header(harness: Harness) -> None:
    for operation in OPERATIONS:
        if not operation.startswith("GET ") and not re.search("/v1/(call|publish|services)/", operation):
            for headers in ({}, {"Meshq-Api": "0"}, {"Content-Type": "text/plain"}):
                assert (await harness.control(operation, headers=headers, csrf=False)).status == 403, operation
            assert (await harness.control(operation)).status != 403, operation
    assert (await harness.control("POST /v1/gc", json={"queues": []}, csrf=False)).status == 403


@pytest.mark.parametrize(
    ("access", "operation", "headers", "status"),
    [
        (BEYOND, "GET /v1/trace/m1", {}, 403),
        (BEYOND, "GET /v1/%64ead", {}, 404),
        (BEYOND, "GET http://localhost/v1/dead", {}, 421),
        (BEYOND, "GET /v1/services", {"Origin": "ftp://control.shop"}, 403),
        (Access("mesh", read_token="readers"), "POST /v1/services", {}, 403),
        (Access("mesh", read_token="readers"), "GET /v1/nothing", {}, 403),
    ],
)
async def test_request_is_rejected(
    harness: Harness, access: Access, operation: str, headers: dict[str, str], status: int
) -> None:
    harness.control_options["access"] = access
    assert (await harness.control(operation, headers=headers, csrf=False)).status == status


def test_everybody_is_an_operator_only_without_an_operator_token() -> None:
    anonymous, operator = (HttpRequest(b"GET", b"/", each, None) for each in ([], [(b"Meshq-Token", b"operators")]))
    assert Access("mesh").is_operator(anonymous)
    assert (GUARDED.is_operator(anonymous), GUARDED.is_operator(operator)) == (False, True)


def test_first_secret_makes_the_tokens_and_only_a_whole_token_is_accepted() -> None:
    tokens = Tokens("shop", [SECRET, "an older secret ..."])
    token = tokens.make("orders")
    assert token == Tokens("shop", [SECRET]).make("orders") != Tokens("shop", ["an older secret ..."]).make("orders")
    assert [tokens.is_good("orders", each.encode()) for each in (token, token[:-1], "")] == [True, False, False]
