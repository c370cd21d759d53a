"""The load reports that sidecars send with their heartbeats: their encoding and their contents."""

import asyncio
from pathlib import Path
from unittest.mock import ANY

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from meshq import Context, Service
from meshq.core.http.messages import FailureKind, HttpResponse, RequestFailure
from meshq.core.registry.instances import HEARTBEAT_INTERVAL_SECONDS
from meshq.core.registry.load_reports import (
    MAX_TEXT_LENGTH,
    MAX_TOPICS,
    InboundStats,
    LoadReport,
    NotReadyStatus,
    OutboundStats,
    decode_report,
    encode_report,
    truncate_report,
)
from meshq.core.traffic.admission import AdmissionReason, AdmissionStatus
from meshq.interfaces import BroadcastChannel
from meshq_sidecar.inbound.load_counters import InboundCounters
from tests.support.harness import Harness, Pod

# --- as bytes ---------------------------------------------------------------------------------------------------------------

counts = st.integers(0, 2**63)
seconds = st.floats(0, 1e12)
topics = st.integers(0, 999).map("orders.v{}".format)
reports = st.builds(
    LoadReport,
    inbound_stats=st.dictionaries(
        topics,
        st.builds(InboundStats, busy_seconds=seconds, handled=counts, last_failure=st.text(max_size=5)),
        max_size=20,
    ),
    outbound_stats=st.dictionaries(
        topics, st.builds(OutboundStats, sent=counts, oldest_pending_seconds=seconds), max_size=20
    ),
    spooled_counts=st.dictionaries(topics, counts, max_size=20),
    slots=st.integers(0, 10_000),
    retrying_counts=st.dictionaries(topics, counts, max_size=20),
    awaited_topics=st.lists(topics, max_size=3).map(tuple),
    external_queues=st.lists(st.text(max_size=5), max_size=3).map(tuple),
    not_ready_status=st.none() | st.builds(NotReadyStatus, reason=st.text(max_size=5), seconds=seconds),
    max_open=counts,
    admission=st.none()
    | st.builds(AdmissionStatus, reason=st.sampled_from(AdmissionReason).filter(bool), limit=counts),
).map(truncate_report)
ARBITRARY_VALUES = st.recursive(
    st.none() | st.booleans() | st.integers(-5, 2**63) | st.floats() | st.text(max_size=5) | st.binary(max_size=5),
    lambda inner: st.lists(inner, max_size=6) | st.dictionaries(st.text(max_size=3), inner, max_size=4),
    max_leaves=10,
)


@pytest.mark.slow
@given(reports)
def test_load_report_round_trips(report: LoadReport) -> None:
    assert decode_report(encode_report(report)) == report


@pytest.mark.slow
@given(st.dictionaries(st.sampled_from(LoadReport.__struct_fields__), ARBITRARY_VALUES))
def test_any_map_decodes_as_report_or_is_rejected(content: dict[str, object]) -> None:
    try:
        report = decode_report(msgpack.packb(content))
    except ValueError:
        return
    assert decode_report(encode_report(report)) == report


@given(st.binary(max_size=40))
def test_bytes_that_are_not_msgpack_map_are_rejected(packed: bytes) -> None:
    try:
        decode_report(packed)
    except ValueError:
        return
    assert packed[0] in (*range(0x80, 0x90), 0xDE, 0xDF), "the type bytes of a map"


def test_unknown_report_fields_are_ignored() -> None:
    packed = msgpack.packb(
        {
            "inbound_stats": {"orders.v1": [1.5, 2, 3, 1, 5, "503", 6, 0, 0, 0, 0, 0, 0, 0, 0, "more"]},
            "z": [1],
            "slots": 4,
            "not_ready_status": ["a", 2, 3],
        }
    )
    assert decode_report(packed) == LoadReport(
        inbound_stats={
            "orders.v1": InboundStats(
                busy_seconds=1.5,
                busy_squares=2.0,
                handled=3,
                failed=1,
                requeued=5,
                last_failure="503",
                handled_at_last_failure=6,
            )
        },
        slots=4,
        not_ready_status=NotReadyStatus(reason="a", seconds=2.0),
    )
    assert decode_report(msgpack.packb({})) == LoadReport()


@pytest.mark.parametrize(
    "content",
    [
        [1],
        {"inbound_stats": [1]},
        {"inbound_stats": {1: [1.0, 1.0, 1, 0]}},
        {"inbound_stats": {"a.v1": 1}},
        {"inbound_stats": {"a.v1": [float("nan"), 1.0, 1, 0]}},
        {"inbound_stats": {"a.v1": [float("inf"), 1.0, 1, 0]}},
        {"inbound_stats": {"a.v1": [1.0, -1.0, 1, 0]}},
        {"inbound_stats": {"a.v1": [1.0, 1.0, 1.0, 0]}},
        {"outbound_stats": {"a.v1": [1, 1, True, 0.0]}},
        {"spooled_counts": {"a.v1": -1}},
        {"slots": "16"},
        {"awaited_topics": "orders.v1"},
        {"external_queues": [7]},
        {"not_ready_status": ["it is slow"]},
        {"not_ready_status": [7, 1.0]},
    ],
)
def test_malformed_report_is_rejected(content: object) -> None:
    with pytest.raises(ValueError, match=r"it is|is not|is no"):
        decode_report(msgpack.packb(content))


def test_report_keeps_only_busiest_topics() -> None:
    many = range(2 * MAX_TOPICS)
    report = truncate_report(
        LoadReport(
            inbound_stats={f"w.v{n}": InboundStats(handled=n) for n in many},
            outbound_stats={f"c.v{n}": OutboundStats(sent=n) for n in many},
            spooled_counts={f"s.v{n}": n for n in many},
            slots=16,
            retrying_counts={f"r.v{n}": n for n in many},
        )
    )
    busiest = range(MAX_TOPICS, 2 * MAX_TOPICS)
    assert set(report.inbound_stats) == {f"w.v{n}" for n in busiest}
    assert set(report.outbound_stats) == {f"c.v{n}" for n in busiest}
    assert set(report.spooled_counts) == {f"s.v{n}" for n in busiest}
    assert set(report.retrying_counts) == {f"r.v{n}" for n in busiest}
    assert len(encode_report(report)) < 32 * 1024
    more = msgpack.packb({"spooled_counts": {f"s.v{n}": n for n in many}})
    assert len(decode_report(more).spooled_counts) == MAX_TOPICS, "the decoder enforces the limit too"


def test_invalid_unicode_in_health_message_is_encodable() -> None:
    """The app's JSON may contain a lone surrogate, which UTF-8 cannot encode."""
    report = truncate_report(LoadReport(not_ready_status=NotReadyStatus(reason="\ud800" + "x" * 1000, seconds=1.0)))
    assert decode_report(encode_report(report)).not_ready_status == NotReadyStatus(
        reason="?" + "x" * (MAX_TEXT_LENGTH - 1), seconds=1.0
    )


# --- work -------------------------------------------------------------------------------------------------------------------


def test_inbound_stats_are_summed_by_topic() -> None:
    done = InboundCounters()
    for seconds in (1.0, 3.0):
        done.record_duration("orders.v1", seconds)
    done.record_duration("orders.v2", 0.5)
    done.record_failure("orders.v1", HttpResponse(503, []))
    done.record_failure("orders.v2", RequestFailure(FailureKind.TIMEOUT, "no answer in 60 s"))
    done.record_failure("orders.v9", HttpResponse(503, []))
    done.record_requeue("orders.v2")
    assert done.get_stats_by_topic(0.0) == {
        "orders.v1": InboundStats(
            busy_seconds=4.0,
            busy_squares=10.0,
            handled=2,
            failed=1,
            requeued=0,
            last_failure="503",
            handled_at_last_failure=2,
        ),
        "orders.v2": InboundStats(
            busy_seconds=0.5,
            busy_squares=0.25,
            handled=1,
            failed=1,
            requeued=1,
            last_failure="timeout",
            handled_at_last_failure=1,
        ),
    }


def test_delayed_retries_count_as_pending_until_they_are_due() -> None:
    done = InboundCounters()
    for at in (10.2, 10.9, 30.0):
        done.record_retry("orders.v1", at)
    assert [done.count_pending_retries(now) for now in (5.0, 10.0, 11.0, 31.0)] == [{"orders.v1": 3}] * 2 + [
        {"orders.v1": 1},
        {},
    ]


# --- sidecars ---------------------------------------------------------------------------------------------------------


async def next_report(harness: Harness, pod: Pod) -> LoadReport:
    """Return the report of the pod's next heartbeat."""
    await harness.settle()
    heartbeats = pod.registry.calls.count("heartbeat")
    async with asyncio.timeout(1.2 * HEARTBEAT_INTERVAL_SECONDS):
        await harness.until(lambda: pod.registry.calls.count("heartbeat") > heartbeats)
    (report,) = [each.report for each in await harness.registry.reports.get_reports() if each.instance == pod.instance]
    return replace(report, request_stats=b"")  # tests/unit/control/overview/test_stats.py covers these


async def test_load_reports_count_inbound_messages_at_callee_and_outbound_calls_at_caller(harness: Harness) -> None:
    orders = await harness.start_client("orders", "2.3.0", MESHQ_APP_CONCURRENCY="5")
    service = Service("orders", version="2.3.0", mesh=orders.sdk())

    @service.post("/create")
    async def create() -> None:
        await asyncio.sleep(2)

    @service.post("/poison")
    async def poison(ctx: Context) -> None:
        ctx.reject("out of stock")

    @service.get("/stock")
    async def stock() -> None:
        raise OSError("no database")

    @service.on("payments.settled")
    async def settled() -> None:
        await asyncio.sleep(1)

    await orders.serve(service)
    web = await harness.start_client("web")
    assert await next_report(harness, orders) == LoadReport(slots=5, max_open=1024)

    await asyncio.gather(*(web.call("orders", "POST /create") for _ in range(3)))
    assert (await web.call("orders", "GET /stock")).status == 500
    harness.exceptions.clear()  # the SDK logs the OSError
    await web.send("orders", "POST /create")
    await web.send("orders", "POST /poison")
    await web.publish("payments.settled")
    await asyncio.sleep(3)

    work = InboundStats(
        busy_seconds=pytest.approx(9.0),
        busy_squares=pytest.approx(17.0),
        handled=7,
        failed=1,
        last_failure=ANY,
        handled_at_last_failure=5,
        fast_path_calls=4,
        fast_path_rate=ANY,
    )
    stats = (await next_report(harness, orders)).inbound_stats
    assert stats == {"orders.v2": work}
    assert stats["orders.v2"].last_failure.startswith("422 (Problem at ")
    assert await next_report(harness, web) == LoadReport(outbound_stats={"orders.v2": OutboundStats(sent=4)})


async def test_load_report_counts_calls_by_outcome_and_gives_age_of_oldest_pending_call(harness: Harness) -> None:
    orders, web = (
        await harness.start("orders", MESHQ_ORDERED="1", MESHQ_APP_CONCURRENCY="1"),
        await harness.start_client("web"),
    )
    abandoned, started_at = web.call("orders"), harness.now
    await orders.app.next_request()
    await web.call("orders", headers={"Meshq-Timeout": "1s"})
    web.call("orders")
    # None of these is counted: they go to other queues, or to none.
    await web.send("orders", headers={"Meshq-Key": "a"})
    await web.call("nobody@7")
    await web.call("orders", headers={"Meshq-Deadline": "1"})

    calls = (await next_report(harness, web)).outbound_stats
    assert calls == {
        "orders.v1": OutboundStats(
            sent=3, expired=1, pending_calls=2, oldest_pending_seconds=pytest.approx(harness.now - started_at, abs=0.3)
        )
    }

    abandoned.cancel()
    await asyncio.sleep(1)
    calls = (await next_report(harness, web)).outbound_stats
    assert calls == {
        "orders.v1": OutboundStats(
            sent=3,
            expired=1,
            pending_calls=1,
            oldest_pending_seconds=pytest.approx(harness.now - started_at - 1, abs=0.3),
        )
    }


async def test_report_counts_spooled_calls_by_topic_across_restarts(harness: Harness, tmp_path: Path) -> None:
    for service, version in [("orders", "1.0.0"), ("stock", "2.0.0")]:
        await harness.start(service, version, MESHQ_ORDERED="1")
    settings = {"MESHQ_SPOOL_DIR": str(tmp_path), "MESHQ_ACK": "spool"}
    hold = harness.faults.hold_publishes()
    web = await harness.start_client("web", **settings)
    await web.send("orders")
    await web.send("stock", headers={"Meshq-Key": "a"})
    await web.send("orders")
    # A delayed call is not work yet, and the subscribers of an event are unknown.
    await web.send("orders", headers={"Meshq-Delay": "1m"})
    await web.publish("payments.settled")
    assert (await next_report(harness, web)).spooled_counts == {"orders.v1": 2, "stock.v2": 1}

    await web.kill()
    hold.held.clear()
    web = await harness.start_client("web", **settings)
    assert (await next_report(harness, web)).spooled_counts == {"orders.v1": 2, "stock.v2": 1}

    for _ in range(2):
        hold.held.pop(0).complete()
    assert (await next_report(harness, web)).spooled_counts == {"orders.v1": 1}
    hold.end()
    assert (await next_report(harness, web)).spooled_counts == {}


async def test_sidecar_waiting_for_a_dependency_requests_its_scale_from_zero_and_reports_why(harness: Harness) -> None:
    await (await harness.start("billing")).terminate()
    position, _ = await harness.registry.broadcasts.read_broadcasts(BroadcastChannel.ACTIVATIONS, "", 0)
    web = harness.create("web", app=False, MESHQ_WAIT_FOR="billing")
    await web.start()

    report = await next_report(harness, web)

    assert (await harness.registry.broadcasts.read_broadcasts(BroadcastChannel.ACTIVATIONS, position, 0))[1] == (
        "billing.v1",
    )
    assert report.not_ready_status is not None
    assert (
        report.awaited_topics,
        "billing" in report.not_ready_status.reason,
        report.not_ready_status.seconds > 0,
    ) == (
        ("billing.v1",),
        True,
        True,
    )
    await harness.start("billing")
    assert await next_report(harness, web) == LoadReport()


def test_unknown_admission_reason_does_not_invalidate_the_report() -> None:
    assert decode_report(msgpack.packb({"slots": 4, "admission": ["from-the-future", 1]})) == LoadReport(slots=4)
