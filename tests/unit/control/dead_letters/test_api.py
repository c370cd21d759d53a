"""Dead letters in the control API: its paths, what it takes, what it refuses."""

import json
from typing import Any

import pytest

from meshq.core.protocol import dead_letters as dead
from meshq.core.protocol import topology
from meshq.core.protocol.dead_letters import MAX_REPLAYS
from tests.support.control import (
    BILLING,
    ORDERS,
    QUEUES,
    add_dead_letter,
    declare,
)
from tests.support.harness import Harness

ROW = ["id", "topic", "at", "reason", "status", "attempts", "instance", "path", "size"]


async def numbers(harness: Harness, query: str = "") -> list[int]:
    answer = await harness.control(f"GET /v1/dead{query}")
    assert answer.status == 200, answer.body
    return [int(row["id"], 16) for row in answer.json()]


async def test_a_list_and_what_narrows_it(harness: Harness) -> None:
    await declare(harness, QUEUES)
    for number in (30, 20, 10):
        await add_dead_letter(harness, number, dead.ATTEMPTS if number == 20 else dead.REJECTED)
    await add_dead_letter(harness, 5, topic=BILLING)
    answer = await harness.control("GET /v1/dead")
    assert [list(row) for row in answer.json()] == [ROW] * 4
    assert answer.headers.get("meshq-more") == "0"
    assert await numbers(harness) == [30, 20, 10, 5]
    assert await numbers(harness, "?topic=billing.v1") == [5]
    assert await numbers(harness, "/orders.v2") == [30, 20, 10]
    assert await numbers(harness, "/orders.v2?reason=attempts") == [20]
    assert await numbers(harness, "?since=25m") == [20, 10, 5]
    assert await numbers(harness, f"?id={10:032x}&id={5:032x}") == [10, 5]
    assert await numbers(harness, "/lost") == []
    limited = await harness.control("GET /v1/dead/orders.v2?limit=2")
    assert (len(limited.json()), limited.headers.get("meshq-more")) == (2, "1")


async def test_one_whole(harness: Harness) -> None:
    await declare(harness, QUEUES)
    await add_dead_letter(harness, 1, body=b"x" * 100_000)
    shown = (await harness.control(f"GET /v1/dead/orders.v2/{1:032x}")).json()
    assert (len(shown["body"]), shown["bodyCut"], shown["size"], shown["copies"]) == (65536, True, 100_000, 1)
    whole = (await harness.control(f"GET /v1/dead/orders.v2/{1:032x}?all=true")).json()
    assert (len(whole["body"]), whole["bodyCut"]) == (100_000, False)
    (listed,) = (await harness.control("GET /v1/dead/orders.v2?full=true")).json()
    assert {**listed, "copies": 1} == shown
    missing = await harness.control("GET /v1/dead/orders.v2/nobody")
    assert (missing.status, missing.json()["detail"]) == (404, "orders.v2 has no dead letter 'nobody'")


async def test_replay_and_drop(harness: Harness) -> None:
    await declare(harness, QUEUES)
    for number in (3, 2, 1):
        await add_dead_letter(harness, number, replays=MAX_REPLAYS if number == 2 else 0)
    said = {"all": True, "dryRun": True}
    dry = (await harness.control("POST /v1/dead/orders.v2/replay", json=said)).json()
    assert {name: dry[name] for name in list(dry)[:-1]} == {
        "dryRun": True, "done": 2, "kept": 1, "more": 0, "missing": [], "fault": None,
    }  # fmt: skip
    assert await numbers(harness, "/orders.v2") == [3, 2, 1]
    one = {"ids": [f"{3:032x}", "x"], "limit": 5.0, "since": "1h", "reason": "rejected"}
    done = (await harness.control("POST /v1/dead/orders.v2/replay", json=one)).json()
    assert (done["done"], done["missing"]) == (1, ["x"])
    assert [*done["letters"][0]] == [*ROW, "outcome", "queue", "detail"]
    assert (await harness.depth(topology.work_queue(ORDERS))).ready == 1
    forced = {"all": True, "force": True, "to": "billing@1"}
    done = (await harness.control("POST /v1/dead/orders.v2/replay", json=forced)).json()
    assert (done["done"], (await harness.depth(topology.work_queue(BILLING))).ready) == (2, 2)
    await add_dead_letter(harness, 4)
    done = (await harness.control("POST /v1/dead/orders.v2/drop", json={"all": True})).json()
    assert (done["done"], done["letters"][0]["outcome"]) == (1, "dropped")
    assert await numbers(harness) == []


@pytest.mark.parametrize("what", ["replay", "drop"])
@pytest.mark.parametrize(
    ("body", "headers", "status", "said"),
    [
        ({"all": True}, {}, 403, "needs the header Meshq-Api: 1"),
        ({"all": True}, {"Meshq-Api": "yes"}, 403, "needs the header Meshq-Api: 1"),
        ({"all": True}, {"Meshq-Api": "1", "Origin": "http://evil.example"}, 403, "pages of"),
        (None, {"Meshq-Api": "1"}, 400, "choose dead letters"),
        ({"limit": 5}, {"Meshq-Api": "1"}, 400, "choose dead letters"),
        ({"all": False}, {"Meshq-Api": "1"}, 400, "choose dead letters"),
        ({"every": True}, {"Meshq-Api": "1"}, 400, "every: no such key"),
        ({"all": 1}, {"Meshq-Api": "1"}, 400, "all: give true or false"),
        ({"ids": "one"}, {"Meshq-Api": "1"}, 400, "ids: give a list"),
        ({"ids": [1]}, {"Meshq-Api": "1"}, 400, "ids.0: give text"),
        ({"since": "yesterday"}, {"Meshq-Api": "1"}, 400, "since: 'yesterday' is neither"),
        ({"all": True, "limit": 1.5}, {"Meshq-Api": "1"}, 400, "limit: give a whole number"),
        ({"all": True, "limit": 0}, {"Meshq-Api": "1"}, 400, "limit: must be greater"),
        (b"{", {"Meshq-Api": "1"}, 400, "the body is not JSON"),
        (b"[" * 60_000, {"Meshq-Api": "1"}, 400, "the body is not JSON"),
        (b"[]", {"Meshq-Api": "1"}, 400, "body: give a map"),
    ],
)
async def test_what_is_not_meant_so_changes_nothing(
    harness: Harness, what: str, body: Any, headers: dict[str, str], status: int, said: str
) -> None:
    await declare(harness, QUEUES)
    await add_dead_letter(harness, 1)
    content = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
    answer = await harness.control(f"POST /v1/dead/orders.v2/{what}", body=content, headers=headers, csrf=False)
    assert (answer.status, said in answer.json()["detail"]) == (status, True), answer.body
    assert await numbers(harness) == [1]


@pytest.mark.parametrize(
    ("method", "path", "status"),
    [
        ("POST", "/v1/dead", 405),
        ("DELETE", "/v1/dead/orders.v2", 405),
        ("POST", f"/v1/dead/orders.v2/{1:032x}", 405),
        ("PUT", "/v1/dead/orders.v2/replay", 405),
        ("GET", "/v1/dead/", 404),
        ("GET", "/v1/dead/orders.v2/x/y", 404),
        ("GET", "/v1/dead/orders.v2/", 404),
        ("GET", "/v1/deadly", 404),
        ("GET", "/v1/dead?colour=red", 400),
        ("GET", "/v1/dead?limit=-1", 400),
        ("GET", "/v1/dead?limit=1e3", 400),
        ("GET", "/v1/dead?since=soon", 400),
        ("GET", "/v1/dead/orders", 400),
        ("GET", "/v1/dead/order.v2", 404),
        ("GET", "/v1/dead/%0d%0a.v2", 400),
    ],
)
async def test_what_is_not_there(harness: Harness, method: str, path: str, status: int) -> None:
    await declare(harness, QUEUES)
    assert (await harness.control(f"{method} {path}")).status == status


async def test_queues_count_dead_letters(harness: Harness) -> None:
    await declare(harness, QUEUES)
    for number in (3, 2, 1):
        await add_dead_letter(harness, number)
    rows = (await harness.control("GET /v1/queues")).json()
    assert {(row["topic"], row["dead"]) for row in rows} == {(ORDERS, 3), (BILLING, 0)}
    held = await (await harness.broker_client()).peek(topology.dead_queue(ORDERS), 2)
    rows = (await harness.control("GET /v1/queues")).json()
    assert {(row["topic"], row["dead"]) for row in rows} == {(ORDERS, 3), (BILLING, 0)}, "looked at, and still there"
    await held.release()


async def test_a_call_that_is_not_waited_for(harness: Harness) -> None:
    await declare(harness, QUEUES)
    answer = await harness.control(
        "POST /v1/call/orders@2/list", body=b"x", headers={"Prefer": "respond-async"}, csrf=False
    )
    assert (answer.status, answer.headers.get("location")) == (202, None), "there is nothing here to ask for the result"
    accepted = answer.json()
    assert (accepted["status"], accepted["topic"]) == ("accepted", ORDERS)
    assert (await harness.depth(topology.work_queue(ORDERS))).ready == 1
    refused = await harness.control(
        "POST /v1/call/orders@7/list", body=b"x", headers={"Prefer": "respond-async"}, csrf=False
    )
    assert refused.status == 404
