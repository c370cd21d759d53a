"""The control API answers as its OpenAPI document says."""

import json
from typing import Any

import jsonschema
import pytest
from openapi_spec_validator import validate
from pydantic import ValidationError

from meshq.control import openapi
from meshq.control.api import PATHS
from meshq.control.tokens import Tokens
from meshq.core import topology
from tests.support.control import (
    SECRET,
    declare,
    get_instance,
    publish,
    register,
)
from tests.support.harness import Harness
from tests.support.policies import parse_policy

NAMED = {
    "service": "orders",
    "to": "orders",
    "instance": "host-a",
    "address": "orders@1",
    "topic": "orders.v1",
    "event": "paid@1",
    "letter": "nothing",
    "message": "0" * 32,
    "subscription": "none",
    "path": "x",
}


def _schema(document: dict[str, Any], operation: dict[str, Any], status: int) -> dict[str, Any] | None:
    """Of the answer; None for one without a body."""
    responses = operation["responses"]
    said = responses.get(str(status)) or responses[f"{status // 100}XX"]
    content = said.get("content")
    if content is None:
        return None
    (kind,) = [kind for kind in content if kind != "text/event-stream"]
    return {**content[kind]["schema"], "components": document["components"]}


async def test_answers_are_as_the_document_says(harness: Harness) -> None:
    harness.control_options["tokens"] = Tokens("shop", [SECRET])
    await register(harness, "orders", "host-a", "1.2.0")
    await declare(harness, topology.shared() + topology.service("orders.v1"))
    await publish(harness, "orders.v1.work")
    token = Tokens("shop", [SECRET]).make("orders")
    document = (await harness.control("GET /openapi.json")).json()
    validate(document)
    policy = {"weights": {"1": 1}}
    bodies = {
        ("put", "/v1/routes/{service}"): policy,
        ("post", "/v1/instances/{instance}/pause"): {"reason": "new disk", "for": "5m"},
        ("post", "/v1/gc"): {"queues": []},
        ("post", "/v1/dead/{topic}/replay"): {"all": True},
        ("post", "/v1/dead/{topic}/return"): {"all": True},
        ("post", "/v1/dead/{topic}/drop"): {"all": True, "dryRun": True},
        ("put", "/v1/services/{service}/instances/{instance}"): {"version": "1.0.0"},
    }
    statuses = set()
    for path, operations in document["paths"].items():
        target = path.format(**NAMED)
        for method, operation in operations.items():
            if method == "parameters" or "/v1/call/" in path or "/v1/publish/" in path:
                continue
            body = bodies.get((method, path))
            target += "?tap=a" if path == "/v1/tap" else ""
            if "instances/{instance}" in path and method == "put":
                target = target.replace("host-a", "container")
            answer = await harness.control(f"{method.upper()} {target}", json=body, headers={"Meshq-Token": token})
            statuses.add(answer.status)
            schema = _schema(document, operation, answer.status)
            if schema is None:
                assert answer.body == b"", (method, path)
            else:
                jsonschema.validate(answer.json(), schema)
    assert statuses == {200, 201, 204, 404, 409}


async def test_a_method_that_the_document_lacks_is_refused_with_those_that_it_has(harness: Harness) -> None:
    for path, operations in openapi.document("1.0.0")["paths"].items():
        there = {method.upper() for method in operations} - {"PARAMETERS"}
        there |= {"HEAD"} if "GET" in there else set()
        for method in {"GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS", "TRACE"} - there:
            refused = await harness.control(f"{method} {path.format(**NAMED)}")
            assert (refused.status, set(refused.headers.get("Allow", "").split(", "))) == (405, there), (method, path)


async def test_every_path_of_the_api_is_in_the_document(harness: Harness) -> None:
    paths = (await harness.control("GET /openapi.json")).json()["paths"]
    said = {word.strip(",").partition("/<")[0] for word in PATHS.split() if word.startswith("/v1/")}
    assert said == {"/".join(path.split("/")[:3]) for path in paths}


async def test_long_lists_come_in_pages_that_miss_nothing_while_others_go(harness: Harness) -> None:
    for number in range(7):
        await register(harness, "orders", f"host-{number}")
    whole = (await harness.control("GET /v1/instances")).json()
    assert len(whole) == 7
    seen: list[str] = []
    target = "/v1/instances?service=orders&limit=3"
    while target:
        page = await harness.control(f"GET {target}")
        seen += [each["id"] for each in page.json()]
        if len(seen) == 3:
            await harness.registry.deregister(
                "orders", "host-2", (await get_instance(harness, "orders", "host-2")).generation
            )
        link = page.headers.get("Link", "")
        assert link == "" or link.endswith('; rel="next"')
        target = link and "/v1/instances" + link[1 : link.index(">")]
    assert seen == [each["id"] for each in whole]
    for wrong in ("limit=0", "limit=x", "limit=99999", "limit=00000000199999"):
        refused = await harness.control(f"GET /v1/instances?{wrong}")
        assert (refused.status, refused.json()["code"]) == (400, "bad-request")


async def test_refusals_are_problems(harness: Harness) -> None:
    for method, target, status in (("POST", "/v1/services", 405), ("GET", "/v1/nothing", 404)):
        refused = await harness.control(f"{method} {target}", csrf=False)
        assert (refused.status, refused.json()["status"]) == (status, status)
        assert refused.headers.get("Content-Type", "") == "application/problem+json"
    assert json.loads(refused.body)["detail"].startswith("here are ")


def test_policies_and_durations_are_valid_where_the_api_takes_them() -> None:
    document = openapi.document("1.0.0")
    body = document["paths"]["/v1/routes/{service}"]["put"]["requestBody"]["content"]["application/json"]["schema"]
    valid = jsonschema.Draft202012Validator(body).is_valid
    good: list[dict[str, Any]] = [
        {},
        {"whenAbsent": "fail"},
        {"whenAbsent": "fallback", "fallback": ["1"]},
        {"fallback": ["1"], "weights": {"1": 0, "2": 1}},
        {"timeout": "1d", "retry": {"attempts": 2, "delays": ["90061001ms"]}},
    ]
    for policy in good:
        assert valid(policy), policy
        parse_policy("orders", policy)
    wrong: list[dict[str, Any]] = [
        {"whenAbsent": "fallback"},
        {"whenAbsent": "fallback", "fallback": []},
        {"weights": {"1": 0}},
        {"mirror": {"to": "1", "percent": 5, "from": "2"}},
        {"fallback": ["1", "1"]},
    ]
    for policy in wrong:
        assert not valid(policy), policy
        with pytest.raises(ValidationError):
            parse_policy("orders", policy)


def test_a_service_with_a_hyphen_may_be_retired() -> None:
    (address,) = openapi.document("1.0.0")["paths"]["/v1/retire/{address}"]["parameters"]
    valid = jsonschema.Draft202012Validator(address["schema"]).is_valid
    assert valid("order-lines@1")
    assert not valid("order-lines")
