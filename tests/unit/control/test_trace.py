"""The trace of one message, composed from the sidecars' journals, dead letters and queue statistics."""

import asyncio
import json
from collections import deque
from sys import getsizeof
from typing import Any

import pytest
from msgspec.structs import astuple, replace

from meshq.control.dead_letters.manager import DeadLetterManager
from meshq.control.diagnostics.trace import TraceCollector
from meshq.control.diagnostics.trace_timeline import build_trace
from meshq.control.errors import UnavailableError
from meshq.core.diagnostics.journal import (
    MAX_ENTRIES_PER_BUFFER,
    MAX_ENTRY_BYTES,
    MAX_JOURNAL_BYTES,
    Journal,
    matches_id,
)
from meshq.core.http.messages import FailureKind, HttpRequest, HttpResponse, RequestFailure, json_response
from meshq.core.jobs.record import JobRecord, JobState, ListedJob
from meshq.core.names import parse_version
from meshq.core.protocol.message import DurableOptions, Request
from meshq.core.registry.instances import ADMIN_ENDPOINT, Instance, InstanceState, ServiceRecord, Snapshot
from meshq.interfaces import StoreUnavailableError
from meshq.runtime import access_log
from meshq.runtime.clock import ManualClock
from meshq.runtime.logs import JsonLinesFormatter
from tests.support.harness import Harness

ID = "0123456789abcdef" * 3
SENT = Request(
    id=ID,
    method="POST",
    target=b"/a?secret",
    headers=[(b"Host", b"orders.mesh")],
    body=b"x",
    caller="checkout",
    delivery=DurableOptions(accepted_ms=1_700_000_000_000),
)


async def test_trace_follows_job_from_queue_through_retry_to_result(harness: Harness) -> None:
    orders = await harness.start("orders", MESHQ_RETRY="2:3s")
    checkout = await harness.start_client("checkout")
    await orders.api("POST /v1/self/pause", json={})
    call_id = await checkout.send("orders", "POST /a?secret")

    async def trace() -> Any:
        await harness.settle()
        return (await harness.control(f"GET /v1/trace/{call_id[:12]}")).json()

    assert (await trace())["state"] == "waiting"
    await asyncio.sleep(2)
    await orders.api("POST /v1/self/resume")
    request = await orders.app.next_request()
    assert (await trace())["state"] == "running"
    await asyncio.sleep(1)
    request.respond(500)
    assert (await trace())["state"] == "retrying"
    (await orders.app.next_request()).respond(200)

    result = await trace()
    assert (result["id"], result["state"], result["request"], result["unresponsive"]) == (
        call_id,
        "done",
        "POST /a",
        [],
    )
    steps = [(step["step"], step.get("code"), round(step["seconds"] or 0)) for step in result["steps"]]
    assert sorted(steps[4:]) == [("result", None, 0), ("tried", 200, 0)]
    assert steps[:4] == [("sent", "202", 0), ("waited", None, 2), ("tried", 500, 1), ("waited", None, 3)]


async def test_trace_has_the_result_step_although_the_caller_has_stopped(harness: Harness) -> None:
    orders, checkout = await harness.start("orders"), await harness.start_client("checkout")
    job_id = await checkout.send("orders")
    await checkout.terminate()
    (await orders.app.next_request()).respond(201)
    await harness.settle()

    steps = (await harness.control(f"GET /v1/trace/{job_id}")).json()["steps"]

    assert [step["text"] for step in steps if step["step"] == "result"] == ["the outcome was stored: 201"]


async def test_trace_finds_prefetched_and_dead_lettered_calls(harness: Harness) -> None:
    orders, checkout = await harness.start("orders", MESHQ_APP_CONCURRENCY="3"), await harness.start_client("checkout")
    await orders.raise_prefetch()
    first, *_, last = [await checkout.send("orders") for _ in range(4)]
    request = await orders.app.next_request()
    assert (await harness.control(f"GET /v1/trace/{last}")).json()["state"] == "fetched"

    request.respond(400)
    await harness.settle()

    result = (await harness.cli("trace", first, "-o", "json")).json()
    assert (result["state"], "dead" in [step["step"] for step in result["steps"]]) == ("dead", True)


async def test_trace_of_a_job_outlives_the_sidecars(harness: Harness) -> None:
    orders, checkout = await harness.start("orders"), await harness.start_client("checkout")
    call_id = await checkout.send("orders", "POST /a")
    (await orders.app.next_request()).respond(200)
    await orders.stop()
    await checkout.stop()

    result = (await harness.control(f"GET /v1/trace/{call_id[:4]}")).json()

    assert (result["id"], result["state"], result["request"]) == (call_id, "done", "/a")
    assert [step["text"] for step in result["steps"]] == [
        "the job was accepted",
        "attempt 1 started",
        "the job succeeded (status 200)",
    ]


async def test_attempt_on_a_replaced_instance_is_not_traced_as_queue_wait(harness: Harness) -> None:
    old = await harness.start("orders", MESHQ_DRAIN_TIMEOUT="20s")
    checkout = await harness.start_client("checkout")
    job_id = await checkout.send("orders", "POST /a")
    await old.app.next_request()
    new = await harness.start("orders")
    await old.api("POST /v1/self/drain")
    await asyncio.sleep(25)
    await old.stop()
    (await new.app.next_request()).respond(200)
    await harness.settle()

    steps = (await harness.control(f"GET /v1/trace/{job_id}")).json()["steps"]

    seconds = {step["text"]: step["seconds"] for step in steps}
    assert seconds["attempt 1 was interrupted by a drain"] >= 20
    assert seconds["waited in the queue"] < 5
    assert "attempt 1: the app returned 200" in seconds


async def test_trace_shows_the_wait_and_the_attempt_of_a_lost_instance_in_order(harness: Harness) -> None:
    old = await harness.start("orders")
    checkout = await harness.start_client("checkout")
    await old.api("POST /v1/self/pause", json={})
    job_id = await checkout.send("orders", "POST /a")
    await asyncio.sleep(10)
    await old.api("POST /v1/self/resume")
    await old.app.next_request()
    await old.kill()
    new = await harness.start("orders")
    await asyncio.sleep(40)
    (await new.app.next_request()).respond(200)
    await harness.settle()

    steps = (await harness.control(f"GET /v1/trace/{job_id}")).json()["steps"]

    assert [step["text"] for step in steps[1:5]] == [
        "waited in the queue",
        "attempt 1 ended, because its instance was lost",
        "waited for its retry, and in the queue",
        "attempt 2: the app returned 200",
    ]


def sent_step(**more: Any) -> dict[str, Any]:
    """The journal entry of the sidecar that sent a job."""
    step = {
        "id": ID, "step": "sent", "by": "shop/1.0.0/s-1", "at": 1000, "seconds": 0.002, "topic": "orders.v2",
        "code": "202", "request": "POST /a", "durable": True, "dueAt": 1002,
    }  # fmt: skip
    return step | more


def attempt_step(**more: Any) -> dict[str, Any]:
    step = {
        "id": ID, "step": "tried", "by": "orders/2.1.0/o-1", "at": 3000, "seconds": 0.5, "topic": "orders.v2",
        "attempt": 1, "replays": 0, "code": 400, "decision": "dead", "retryAt": None, "sentAt": 1001, "fetchedAt": 2999,
        "childWaitSeconds": 0,
    }  # fmt: skip
    return step | more


QUEUES = [
    {"topic": "orders.v2", "kind": kind, "queue": f"meshq.orders.v2.{kind}", "ready": 7, "consumers": 0}
    for kind in ("call", "work")
]
DEAD_LETTER = {"topic": "orders.v2", "reason": "rejected", "method": "POST", "path": "/a"}
FORWARDED_STEP = {"id": ID, "step": "left", "by": "", "at": 3500, "topic": "orders.v2", "detail": "the queue images"}
OTHER_SUBSCRIBER = {"topic": "billing.v1", "by": "billing/1.0.0/b-1", "code": 200, "decision": "done"}


@pytest.mark.parametrize(
    ("entries", "dead_letters", "state", "now"),
    [
        ([sent_step()], [], "unknown", "no running instance has a record of its outcome: it may be queued for orders@2 (meshq.orders.v2.work: 7 queued, 0 consumers), or"),
        ([sent_step(topic="ocr.v1")], [], "unknown", "no running instance has a record of its outcome"),
        ([sent_step(dueAt=3_600_000)], [], "waiting", "delayed until 1970-01-01T01:00:00.000Z, as requested by the sender"),
        ([sent_step(code="overloaded")], [], "failed", "POST /a was rejected: overloaded"),
        ([sent_step(durable=False, code="deadline")], [], "failed", "POST /a returned deadline"),
        ([sent_step(), attempt_step()], [DEAD_LETTER], "dead", "dead-lettered (rejected); `meshq dead show orders@2 0123456789ab`"),
        ([], [DEAD_LETTER], "dead", "dead-lettered (rejected)"),
        ([sent_step(), attempt_step()], [], "unknown", "dead-lettered at orders@2, but not found among its dead letters"),
        ([sent_step(), FORWARDED_STEP | {"at": 1002}], [], "done", "left the mesh: forwarded to the queue images"),
        ([attempt_step(), FORWARDED_STEP], [], "done", "left the mesh"),
        ([attempt_step(), FORWARDED_STEP], [DEAD_LETTER], "dead", "dead-lettered (rejected)"),
        ([sent_step(), attempt_step(), attempt_step(**OTHER_SUBSCRIBER)], [DEAD_LETTER], "dead", "dead-lettered (rejected)"),
    ],
)  # fmt: skip
def test_trace_state_and_summary_are_derived_from_journal_entries_and_dead_letters(
    entries: list[dict[str, Any]], dead_letters: list[dict[str, Any]], state: str, now: str
) -> None:
    result = build_trace(ID, entries, dead_letters, QUEUES, 10_000)
    assert result["state"] == state
    assert result["summary"].startswith(now)


@pytest.mark.parametrize(
    ("record", "last_attempt", "state"),
    [
        (JobRecord(state=JobState.QUEUED), None, "waiting"),
        (JobRecord(state=JobState.SCHEDULED, due_ms=20_000), None, "waiting"),
        (JobRecord(state=JobState.RUNNING, lease_until_ms=20_000), None, "running"),
        (JobRecord(state=JobState.RUNNING, lease_until_ms=9000), None, "unknown"),
        (JobRecord(state=JobState.RUNNING, lease_until_ms=20_000), attempt_step(code=200, decision="done"), "done"),
        (JobRecord(state=JobState.CANCELLED), attempt_step(code=500, decision="retry", retryAt=20_000), "cancelled"),
        (JobRecord(state=JobState.SUCCEEDED, replays=1), attempt_step(), "done"),
        (JobRecord(state=JobState.FAILED), None, "failed"),
    ],
)
def test_trace_state_of_a_job_is_the_later_of_its_record_and_the_journals(
    record: JobRecord, last_attempt: dict[str, Any] | None, state: str
) -> None:
    steps = [sent_step(), *filter(None, [last_attempt])]
    assert build_trace(ID, steps, (), QUEUES, 10_000, ListedJob(ID, "orders", "shop", record))["state"] == state


def test_trace_of_a_job_includes_its_callback() -> None:
    callback = attempt_step(id=f"{ID}-callback", at=4000, code=200, decision="done")

    trace = build_trace(ID, [attempt_step(code=200, decision="done"), callback], (), (), 10_000)

    assert "posted to the app" in trace["steps"][-1]["text"]


def test_only_meshq_generated_message_ids_match_by_prefix() -> None:
    assert matches_id(ID, ID[:12])
    assert matches_id(f"{ID}-callback", ID)
    for other in ("order-2026-0001", f"foreign-{ID[:32]}"):
        assert matches_id(other, other)
        assert not matches_id(other, other[:12])


def test_trace_lists_queue_wait_after_the_previous_attempt_even_if_it_took_under_1_ms() -> None:
    failed = attempt_step(seconds=0.0004, code=500, decision="retry", retryAt=4000)
    steps = build_trace(ID, [failed, attempt_step(at=4000, attempt=2, code=200, decision="done")], (), (), 10_000)[
        "steps"
    ]
    assert [step["text"] for step in steps] == [
        "waited in the queue",
        "attempt 1: the app returned 500; scheduled for a retry",
        "waited for its retry, and in the queue",
        "attempt 2: the app returned 200",
    ]


def test_trace_state_is_unknown_if_a_retry_has_no_scheduled_time() -> None:
    assert (
        build_trace(ID, [attempt_step(code=500, decision="retry", retryAt=None)], (), QUEUES, 10_000)["state"]
        == "unknown"
    )


def test_time_in_the_dead_letter_queue_is_not_counted_as_queue_wait() -> None:
    replayed = {"id": ID, "step": "replayed", "by": "meshq-control", "at": 9_000_000, "topic": "", "detail": ""}
    again = attempt_step(at=9_000_500, fetchedAt=9_000_400, replays=1, code=200, decision="done")
    for entries, waited in (
        ([sent_step(), attempt_step(), replayed, again], 0.5),
        ([sent_step(), attempt_step(), again], 0.1),
    ):
        steps = build_trace(ID, entries, (), (), 9_100_000)["steps"]
        assert [step["seconds"] for step in steps if step["step"] == "waited"] == [1.999, waited]
        assert steps[-1]["text"] == "attempt 1 after replay 1: the app returned 200"


async def test_trace_lists_unresponsive_sidecars_and_ignores_invalid_journal_entries() -> None:
    hostile = [
        *(sent_step(id=message_id) for message_id in ("another-message", f"{ID}-longer")),
        *(
            sent_step(**{field: value})
            for field, value in (("topic", ["x"]), ("seconds", float("nan")), ("at", 10**400))
        ),
    ]
    responses: dict[int, Any] = {
        1: [
            sent_step(outcome="aborted"),  # a field of another kind of step
            {"id": ID, "step": "of a later version", "at": 1},
            {"id": ID, "step": "tried", "at": 1},
        ],
        2: {"detail": "this is no sidecar"},
        4: hostile,
        5: b"[" * 101 + b"]" * 101,
    }

    async def send_request(host: str, port: int, request: HttpRequest, timeout: float) -> HttpResponse | RequestFailure:
        assert (host, request.target) == ("10.0.0.7", f"/trace/{ID}".encode())
        result = responses.get(port)
        if isinstance(result, bytes):
            return HttpResponse(200, [], result)
        return (
            RequestFailure(FailureKind.CONNECTION_REFUSED, "nobody there") if result is None else json_response(result)
        )

    async def get_snapshot() -> Snapshot:
        one = parse_version("1.0.0")
        members = [
            Instance(
                "shop", f"s-{port}", one, (1,), InstanceState.READY, endpoints={ADMIN_ENDPOINT: f"10.0.0.7:{port}"}
            )
            for port in (1, 2, 3, 4, 5)
        ]
        return Snapshot(1, {"shop": ServiceRecord("shop", {1: one}, tuple(members))})

    async def queues() -> list[dict[str, Any]]:
        return QUEUES

    async def find_job(_: str) -> ListedJob:
        raise StoreUnavailableError("Redis is unavailable")

    def dead() -> DeadLetterManager:
        raise UnavailableError("the broker is unavailable")

    result = await TraceCollector(
        send_request, get_snapshot, find_job, dead, queues, Journal(), ManualClock()
    ).get_trace(ID)
    assert [(step["step"], step["by"]) for step in result["steps"]] == [("sent", "shop/1.0.0/s-1")]
    assert result["unresponsive"] == [
        "shop/1.0.0/s-2",
        "shop/1.0.0/s-3",
        "shop/1.0.0/s-5",
        "Redis (job history)",
        "the broker (dead letters)",
    ]


def test_journal_is_bounded_and_keeps_failures_longer_than_successes() -> None:
    journal, good, bad = Journal(), HttpResponse(200, []), HttpResponse(500, [])
    journal.record_send(ID, 0.0, 1.0, "orders.v2", "no-instance", "GET", b"/", None)
    journal.record_attempt(SENT, "orders.v2", 0.0, 0.0, 1.0, bad, bad)
    path, others = b"/" + b"x" * 60_000, [f"{number:064}" for number in range(2 * MAX_ENTRIES_PER_BUFFER)]
    for message_id in others:
        journal.record_send(message_id, 0.0, 1.0, "orders.v2", "200", "GET", path, None)
        journal.record_attempt(replace(SENT, id=message_id), "orders.v2", 0.0, 0.0, 1.0, good, good)
    assert [step["code"] for step in journal.find_steps(ID, 0.0, 0)] == ["no-instance", 500]
    entries = [entry for kind in vars(journal).values() if isinstance(kind, deque) for entry in kind]
    assert len(entries) == 2 * MAX_ENTRIES_PER_BUFFER + 2
    values = [[entry, *(value for value in astuple(entry) if not isinstance(value, type))] for entry in entries]
    assert max(sum(map(getsizeof, each)) for each in values) <= MAX_ENTRY_BYTES
    assert 5 * MAX_ENTRIES_PER_BUFFER * MAX_ENTRY_BYTES <= MAX_JOURNAL_BYTES


def test_access_log_has_one_line_per_journal_entry(caplog: pytest.LogCaptureFixture) -> None:
    journal, good = Journal(), HttpResponse(200, [])
    journal.record_send("a", 1.0, 1.5, "orders.v2", "200", "GET", b"/a?secret", None)
    journal.listeners.append(access_log.log_entry)
    journal.record_send(ID, 1.0, 1.5, "orders.v2", "200", "GET", b"/a?secret", None)
    journal.record_attempt(SENT, "orders.v2", 1.0, 1.25, 1.5, good, good)
    sent, tried = [json.loads(JsonLinesFormatter().format(record)) for record in caplog.records]
    assert (sent["direction"], sent["method"], sent["path"], sent["code"], sent["seconds"]) == (
        "out",
        "GET",
        "/a",
        "200",
        0.5,
    )
    assert (tried["direction"], tried["attempt"], tried["waitedSeconds"], tried["decision"]) == (
        "in",
        1,
        0.25,
        "responded",
    )
    assert {line["id"] for line in (sent, tried)} == {ID}
    assert {line["logger"] for line in (sent, tried)} == {"meshq.access"}
