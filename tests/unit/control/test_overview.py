"""The state of the mesh for who watches it: what is wrong in words, rates out of counters, and the stream over HTTP."""

import asyncio
import json
from typing import Any

import pytest

from meshq.control.app import mesh_on
from meshq.control.authorization import Access
from meshq.control.overview import live, problems
from meshq.control.overview.rates import Flow, Rates, Throughput
from meshq.control.overview.state import changes, overview, topics
from meshq.core.names import Version
from meshq.core.protocol import topology
from meshq.core.registry.instances import EMPTY, Instance, Load, ServiceRecord, Snapshot, State
from meshq.core.registry.load_reports import Calls, Report, Reported, Unready, Work
from meshq.core.registry.views import timestamp
from tests.support.control import (
    register,
)
from tests.support.harness import Harness
from tests.support.http_tools import Peer, connected, within

# --- rates ----------------------------------------------------------------------------------------------------------------


def _report(at: int, sent: int, late: int, handled: int, busy: float) -> Reported:
    calls, work = {"orders.v1": Calls(sent, late, 1)}, {"shop.v1": Work(busy, 0, handled, handled // 10)}
    return Reported("shop", "shop-1", at * 1000, Report(work, calls))


def _of_shop(*instances: Instance) -> Snapshot:
    return Snapshot(1, {"shop": ServiceRecord("shop", {1: Version(1, 0, 0)}, instances)})


def test_a_rate_is_known_from_the_second_report_on_and_follows_the_last_half_minute() -> None:
    rates = Rates()
    picture = _of_shop(Instance("shop", "shop-1", Version(1, 2, 0), (1,), State.READY))
    rates.see([_report(0, 100, 0, 50, 5.0)])
    assert rates.flows() == {("shop", "orders.v1"): Flow(None, None, 1)}
    assert rates.throughputs(picture) == {("shop.v1", "1.2.0"): Throughput()}
    rates.see([_report(5, 150, 5, 150, 10.0)])
    assert rates.flows() == {("shop", "orders.v1"): Flow(10.0, 1.0, 1)}
    assert rates.throughputs(picture) == {("shop.v1", "1.2.0"): Throughput(20.0, 2.0, 1.0)}
    for at in range(10, 65, 5):  # from here on it is idle
        rates.see([_report(at, 150, 5, 150, 10.0)])
    assert rates.flows() == {("shop", "orders.v1"): Flow(0.0, 0.0, 1)}


def test_a_process_that_began_anew_has_no_rate_for_a_while() -> None:
    rates = Rates()
    for at, sent in ((0, 100), (5, 110), (10, 3)):
        rates.see([_report(at, sent, 0, 0, 0.0)])
    assert rates.flows() == {("shop", "orders.v1"): Flow(None, None, 1)}


def test_a_version_that_had_no_message_yet_is_idle_and_not_unknown() -> None:
    rates, picture = Rates(), _of_shop(Instance("shop", "shop-1", Version(1, 2, 0), (1,), State.READY))
    for at_ms, rate in ((0, None), (5000, 0.0)):
        rates.see([Reported("shop", "shop-1", at_ms, Report())])
        assert rates.throughputs(picture) == {("shop.v1", "1.2.0"): Throughput(rate, rate, rate)}


def test_what_the_last_messages_failed_with_is_known_while_some_fail() -> None:
    rates, picture = Rates(), _of_shop(Instance("shop", "shop-1", Version(1, 2, 0), (1,), State.READY))

    def failures(at: int, failed: int) -> frozenset[str]:
        work = {"shop.v1": Work(handled=10 + at, failed=failed, last_failure="503" if failed else "")}
        rates.see([Reported("shop", "shop-1", at * 1000, Report(work))])
        return rates.throughputs(picture)["shop.v1", "1.2.0"].failures

    assert [failures(at, failed) for at, failed in ((0, 0), (5, 0), (10, 2))] == [
        frozenset(),
        frozenset(),
        frozenset({"503"}),
    ]
    assert [failures(at, 2) for at in range(15, 65, 5)][-1] == frozenset()


# --- records --------------------------------------------------------------------------------------------------------------


def _queue(queue: str, kind: str, ready: int | None, **more: Any) -> dict[str, Any]:
    figures = {"inFlight": 0, "consumers": 1, "oldestAgeSeconds": None, "inRate": 0.0, "outRate": 0.0, "dead": None}
    return {"topic": "shop.v1", "queue": queue, "kind": kind, "ready": ready, **figures, **more}


def test_what_is_not_known_of_one_queue_is_not_known_of_its_topic() -> None:
    rows = [_queue("meshq.shop.v1.call", "call", 2), _queue("meshq.shop.v1.work", "work", None, inRate=None)]
    shop = topics(EMPTY, rows)["shop.v1"]
    assert (shop["waiting"], shop["inRate"], shop["dead"]) == (None, 0.0, None)
    (nothing,) = topics(_of_shop(), []).values()
    assert (nothing["waiting"], nothing["queues"]) == (None, []), "the broker says nothing"


def test_only_records_that_are_others_now_are_changes() -> None:
    before = {"topics": {"a": {"waiting": 1}, "b": {"waiting": 2}, "c": {"waiting": 3}}, "calls": {}}
    after = {"topics": {"a": {"waiting": 1}, "b": {"waiting": 5}, "d": {"waiting": 0}}, "calls": {}}
    assert changes(before, after) == {"topics": {"b": {"waiting": 5}, "d": {"waiting": 0}, "c": None}}


# --- problems -------------------------------------------------------------------------------------------------------------


def _overview(rows: list[dict[str, Any]], **version: Any) -> Any:
    usual = {"version": "1.0.0", "topic": "shop.v1", "states": {"ready": 1}, "rate": 10.0, "failedRate": 0.0}
    return {
        "mesh": {
            "mesh": {
                "broker": {"publishing": True, "consuming": True, "fault": ""},
                "registry": {"stale": False, "fault": ""},
                "queueFigures": "ok",
            }
        },
        "services": {"shop": {"name": "shop", "versions": [{**usual, "seconds": 0.01, **version}]}},
        "topics": topics(_of_shop(), rows),
        "calls": {},
    }


@pytest.mark.parametrize(
    ("rows", "version", "what", "todo"),
    [
        ([], {}, None, ""),
        (
            [_queue("meshq.shop.v1.work", "work", 1204, consumers=0)],
            {"states": {"unhealthy": 2}},
            "1,204 messages wait for shop v1, and nothing takes them.",
            "look at the app's log",
        ),
        (
            [_queue(topology.subscription_queue("shop", "placed", "placed.v1"), "event", 1, consumers=0)],
            {},
            "1 event waits for the subscription placed of shop v1, which no instance uses.",
            "`meshq subscriptions remove shop placed`",
        ),
        (
            [
                _queue(topology.subscription_queue("shop", "placed", "placed.v1") + partition, "event", 1, consumers=0)
                for partition in (".k0", ".k1")
            ],
            {"states": {"unhealthy": 1}},
            "2 events wait for the subscription placed of shop v1, which no instance can take now.",
            "look at the app's log",
        ),
        (
            [_queue("meshq.shop.v1.call", "call", 9, oldestAgeSeconds=200.0)],
            {},
            "shop v1 falls behind.",
            "`meshq scale explain shop`",
        ),
        ([_queue("meshq.shop.v1.dead", "dead", 3)], {}, "shop v1 has 3 dead letters.", "replay them"),
        ([], {"states": {"paused": 1}}, "No instance of shop 1.0.0 takes messages.", "`meshq resume ID`"),
        (
            [],
            {"states": {"ready": 2, "unhealthy": 1}},
            "1 instance of shop 1.0.0 is unhealthy.",
            "look at the app's log",
        ),
        ([], {"failedRate": 1.4}, "shop 1.0.0 fails at 14 % of its messages.", "log"),
        ([], {"states": {"ready": 1, "suspect": 2}}, "2 instances of shop are silent.", "node"),
    ],
)
def test_each_problem_is_one_sentence_with_what_to_do(
    rows: list[dict[str, Any]], version: dict[str, Any], what: str | None, todo: str
) -> None:
    found = problems.find(_overview(rows, **version))
    assert [each.what for each in found] == ([] if what is None else [what])
    assert all(todo in each.todo for each in found)


def test_events_that_wait_for_one_of_several_versions_point_to_the_route_policy() -> None:
    made = _overview([_queue(topology.subscription_queue("shop", "placed", "placed.v1"), "event", 1, consumers=0)])
    versions = made["services"]["shop"]["versions"]
    versions.append({**versions[0], "version": "2.0.0", "topic": "shop.v2"})
    (found,) = problems.find(made)
    assert "`meshq route set shop`" in found.todo


def test_the_fault_that_a_gateway_reports_of_itself_is_a_problem() -> None:
    said = {"fault": "port 443 is taken"}
    gateway = Instance("gateway", "g-1", Version(1, 0, 0), (), State.READY, metadata=said)
    picture = Snapshot(1, {"gateway": ServiceRecord("gateway", {}, (gateway,))})
    found = problems.find({**_overview([]), "services": overview({}, picture, [], Rates(), [])["services"]})
    assert [(each.what, each.detail) for each in found] == [("gateway reports a fault.", "port 443 is taken.")]


def test_a_slow_version_is_a_problem_of_its_topic_too() -> None:
    made = _overview([])
    versions = made["services"]["shop"]["versions"]
    versions.append({**versions[0], "version": "2.0.0", "topic": "shop.v2", "seconds": 1.0})
    (found,) = problems.find(made)
    assert (found.what, found.topic) == ("shop 2.0.0 is much slower than 1.0.0.", "shop.v2")


def test_a_version_that_fails_says_with_what() -> None:
    (found,) = problems.find(_overview([], failedRate=1.4, failures=["503", "timeout"]))
    assert found.detail.startswith("The last one failed with 503, timeout. Durable calls are tried again")


def test_why_an_instance_is_not_ready_is_said_wherever_that_matters() -> None:
    waiting = [_queue("meshq.shop.v1.work", "work", 2, consumers=0, oldestAgeSeconds=12.0)]
    for rows, states, detail in (
        (waiting, {"unhealthy": 2}, "The oldest waits for 12 s. Not ready: GET /healthz answered 503."),
        ([], {"unhealthy": 2}, "2 unhealthy. Not ready: GET /healthz answered 503."),
        ([], {"ready": 1, "unhealthy": 1}, "Not ready: GET /healthz answered 503."),
    ):
        (found,) = problems.find(_overview(rows, states=states, faults=["GET /healthz answered 503"]))
        assert found.detail == detail


async def test_an_instance_that_is_not_ready_says_why_and_since_when(harness: Harness) -> None:
    why = Unready("GET /healthz\nanswered 503", 40.0)
    for ident, state in (("sick", State.UNHEALTHY), ("well", State.READY)):
        generation = await register(harness, "orders", ident, state=state)
        await harness.registry.renew("orders", ident, generation, Load(), Report(unready=why))
    await register(harness, "orders", "silent", state=State.STARTING)
    (begun,) = [each.at_ms - 40_000 for each in (await harness.registry.reports()) if each.instance == "sick"]
    fault = {"reason": "GET /healthz answered 503", "since": timestamp(begun)}

    async def faults(path: str) -> dict[str, Any]:
        return {each["id"]: each.get("fault") for each in (await harness.control(f"GET {path}")).json()}

    for path in ("/v1/instances", "/v1/services/orders/instances"):
        assert await faults(path) == {"sick": fault, "silent": None, "well": None}
    whole = (await harness.control("GET /v1/services/orders")).json()
    alone = (await harness.control("GET /v1/services/orders/instances/sick")).json()
    assert alone == next(each for each in whole["instances"] if each["id"] == "sick")
    assert alone["fault"] == fault
    assert (await harness.control("GET /v1/instances/sick")).json() == alone
    (version,) = (await harness.control("GET /v1/overview")).json()["overview"]["services"]["orders"]["versions"]
    assert version["faults"] == ["GET /healthz answered 503"]
    shown = (await harness.cli("instances")).out.splitlines()
    assert [line.endswith(": GET /healthz answered 503") for line in shown] == [False, True, False, False]
    checked = (await harness.cli("check")).out.splitlines()
    place = checked.index("‼ 1 instance of orders 1.0.0 is unhealthy")
    assert checked[place + 1].startswith("    Not ready: GET /healthz answered 503. ")


# --- the stream -----------------------------------------------------------------------------------------------------------


async def test_a_watcher_gets_everything_once_and_then_what_changes(harness: Harness) -> None:
    async with connected(await harness.control_port()) as peer:
        # As nginx asks unless it is told otherwise.
        peer.send(b"GET /v1/overview HTTP/1.0\r\nHost: localhost\r\nAccept: text/event-stream\r\n\r\n")
        _, fields = await peer.head()
        assert dict(fields)[b"content-type"] == b"text/event-stream"

        async def told() -> tuple[str, Any]:
            said = (await within(peer.reader.readuntil(b"\n\n"))).decode()
            lines = dict(line.split(": ", 1) for line in said.split("\n") if ": " in line)
            return lines["event"], json.loads(lines["data"])

        kind, first = await told()
        assert (kind, first["overview"]["services"]) == ("overview", {})
        await register(harness, "shop", "shop-1")
        seen: dict[str, Any] = {}
        while "services" not in seen:
            kind, change = await told()
            assert kind == "change"
            seen = change["changes"]
        assert [version["version"] for version in seen["services"]["shop"]["versions"]] == ["1.0.0"]
    once = await harness.control("GET /v1/overview")
    assert once.json()["overview"]["services"].keys() == {"shop"}


async def test_the_first_overview_has_rates(harness: Harness) -> None:
    generation = await register(harness, "shop", "shop-1")

    await harness.control_port()
    for _ in range(2):
        await harness.registry.renew("shop", "shop-1", generation, Load(), Report())
        await asyncio.sleep(5)
    (version,) = (await harness.control("GET /v1/overview")).json()["overview"]["services"]["shop"]["versions"]
    assert version["rate"] == 0.0


async def test_a_look_that_fails_ends_the_streams_and_the_next_one_is_taken(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Nobody sees an old state as the present one."""

    def fail(_: object) -> Any:
        raise LookupError("a fault in meshq")

    async with connected(await harness.control_port()) as peer:
        peer.send(b"GET /v1/overview HTTP/1.1\r\nHost: localhost\r\nAccept: text/event-stream\r\n\r\n")
        await within(peer.reader.readuntil(b"event: overview\n"))
        with monkeypatch.context() as patched:
            patched.setattr(problems, "find", fail)
            await within(peer.reader.read())
            refused = await harness.control("GET /v1/overview")
            assert (refused.status, refused.json()["code"]) == (503, "unavailable")
    await asyncio.sleep(6)
    assert (await harness.control("GET /v1/overview")).status == 200
    assert {type(error) for error in harness.exceptions} == {LookupError}
    harness.exceptions.clear()


async def test_slow_client_gets_the_whole_overview_instead_of_missed_changes(harness: Harness) -> None:
    mesh = mesh_on(None, harness.connect_registry(), None, harness.clock)
    overview = live.LiveOverview(mesh, dict, 5)
    async with overview.watch(is_operator=True) as events:
        received = [await anext(events), await anext(events)]
        await asyncio.sleep(12)
        received += [await anext(events), await anext(events)]
    await overview.close()
    assert [event.split()[1] for event in received] == [b"overview", b"change", b"overview", b"change"]


async def test_clients_without_the_operators_token_leave_places_to_operators(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(live, "MOST_VIEWERS", live.FOR_OPERATORS + 1)
    harness.control_options["access"] = Access("mesh", operator_token="operators")

    async def watch(peer: Peer, more: bytes = b"") -> bytes:
        peer.send(b"GET /v1/overview HTTP/1.1\r\nHost: localhost\r\nAccept: text/event-stream\r\n%b\r\n" % more)
        return (await peer.head())[0].split()[1]

    async with (
        connected(await harness.control_port()) as first,
        connected(await harness.control_port()) as second,
        connected(await harness.control_port()) as operator,
    ):
        assert await watch(first) == b"200"
        assert await watch(second) == b"403"
        assert await watch(operator, b"Meshq-Token: operators\r\n") == b"200"
    await harness.settle()
    async with connected(await harness.control_port()) as later:
        assert await watch(later) == b"200"
