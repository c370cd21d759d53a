"""The operations on sample data that both a set's writer and the tests perform.

Existing sets hold the results, so leave the existing operations as they are. New ones must use new keys.
"""

import asyncio
from collections.abc import Iterable, Iterator
from typing import Any

import msgspec
from msgspec import inspect
from msgspec.structs import replace

from meshq.broker.rabbitmq import frames
from meshq.broker.rabbitmq.delivery import AmqpDelivery
from meshq.core.delivery.idempotency import IdempotencyKey
from meshq.core.delivery.retention import RetentionLimits
from meshq.core.jobs.allowances import Allowance, AllowanceAction, JobLimit, find_allowances
from meshq.core.jobs.output import OutputPosition
from meshq.core.jobs.record import JobQuery, JobRecord, JobState
from meshq.core.jobs.result_room import ResultClass
from meshq.core.jobs.updates import Accept, Acquire, Cancel, Defer, Replace, Report
from meshq.core.jobs.values import Load, Verify
from meshq.core.protocol.message import Record, Uniqueness
from meshq.core.registry.capture import CaptureTable, PortEndpoints
from meshq.core.registry.load_reports import LoadReport
from meshq.core.registry.overflows import Overflow
from meshq.core.registry.request_stats import CaptureKey, InboundKey, NoReplyKey, RequestStats, StatsWindow
from meshq.core.registry.route_policy import Policy
from meshq.interfaces import Publication, Store
from meshq.messaging.jobs.schedule_pauses import SchedulePause, sync_pause
from meshq.messaging.jobs.scheduler import Cursor
from meshq.messaging.jobs.wake import decode_request
from meshq_sidecar.inbound.jobs.checkpoints import JobCheckpoint
from meshq_sidecar.inbound.ordering.retries import _RetryRecord
from tests.support.harness import Harness

START_MS = 1_700_000_000_000
CAPTURE_TABLE_NAME = "meshq-capture-3f2a9c1b7d40_retail"
DELEGATION_NAME = f"delegation:{'0a' * 16}"
STORED_TYPES = (
    Record,
    Publication,
    JobRecord,
    JobCheckpoint,
    _RetryRecord,
    Cursor,
    SchedulePause,
    Policy,
    CaptureTable,
    PortEndpoints,
    LoadReport,
    Overflow,
    StatsWindow,
    RequestStats,
    InboundKey,
    NoReplyKey,
    CaptureKey,
)
"""The records that are stored or shared, and that are or contain arrays."""


def list_layouts() -> dict[str, dict[str, bool]]:
    """Return the fields of each record that is stored as an array, in order, and whether each is required."""
    layouts = {}

    def list_children(node: Any) -> Iterator[Any]:
        for name in ("type", "types", "fields", "item_type", "item_types", "key_type", "value_type"):
            child = getattr(node, name, ())
            yield from child if isinstance(child, tuple) else [child]

    def visit(nodes: Iterable[Any]) -> None:
        for node in nodes:
            if isinstance(node, inspect.NamedTupleType) or getattr(node, "array_like", False):
                layouts[node.cls.__name__] = {field.name: field.required for field in node.fields}
            visit(list_children(node))

    visit(inspect.multi_type_info(STORED_TYPES))
    return layouts


def encode_amqp_header(publication: Publication) -> bytes:
    """Return the content header that RabbitMQ would store with the message."""
    wire = frames.encode_publication(
        replace(publication, body=b""),
        channel=1,
        mandatory=True,
        user="shop",
        app_id="meshq shop shop-1",
        timestamp=START_MS // 1000,
        frame_max=2**17,
    )
    frame_header_bytes = 7
    return wire[frames.peek_frame_size(wire, 0) + frame_header_bytes : -1]


def decode_amqp_header(header: bytes) -> dict[str, Any]:
    raw = frames.RawDelivery(tag=1, redelivered=False, exchange=b"", routing_key=b"", header=header, body=b"")
    return AmqpDelivery(raw, "queue").properties()


def _get_allowance(name: str) -> list[Allowance]:
    """Return the allowance of the tenant `name`. Its bucket's name is a hash of the limit."""
    rate, concurrency = ("2/m", 0) if name.endswith("rate") else ("", 1)
    limit = JobLimit(path="/scan", label="tenant", rate=rate, concurrency=concurrency)
    return find_allowances([limit], b"/scan/7", f",tenant={name},")


def _get_key(name: str) -> IdempotencyKey:
    origin = "origin" if name == "pinned" else ""
    return IdempotencyKey("scanner", scope=name, digest="0a1b", is_scoped_by_digest=name == "pinned", origin=origin)


def _connect_store(harness: Harness) -> Store:
    """Return a store whose quota does not depend on a release's default."""
    harness.retention = RetentionLimits(max_bytes=2**28)
    return harness.connect_store()


async def write(harness: Harness) -> None:
    """Store the records whose layout only the Lua scripts define. Each step has its own time."""
    store = _connect_store(harness)
    limit_steps = [
        ("rate", AllowanceAction.TAKE, 0),
        ("rate", AllowanceAction.TAKE, 0),
        ("rate", AllowanceAction.TAKE_ORDERED, 3),
        ("woken-rate", AllowanceAction.TAKE_WOKEN, 0),
        ("reserved", AllowanceAction.RESERVE, 0),
        ("ordered", AllowanceAction.TAKE_ORDERED, 4),
        ("lent", AllowanceAction.TAKE, 5),
        ("lent", AllowanceAction.LEND, 5),
    ]
    for name, action, depth in limit_steps:
        await asyncio.sleep(0.01)
        await store.limits.use_allowances("scanner", action, _get_allowance(name), "permit", depth, "reservation")
    await store.limits.add_usage("gateway", {"client": 30.0})

    for name in ("running", "released", "cached", "pinned"):
        await store.idempotency.acquire_key(_get_key(name), "owner", lease_seconds=60)
    await store.idempotency.release_key(_get_key("released"), "owner", retry_state="step-2")
    for name in ("cached", "pinned"):
        await store.idempotency.complete_key(
            _get_key(name), "owner", response=name.encode(), status=201, ttl_seconds=600
        )

    now_ms = harness.now_ms
    holder: dict[str, Any] = {"instance": "scanner-1", "holder": "holder", "acquired_ms": now_ms, "attempt": 1}
    job_steps = [
        ("aa", Accept(created_ms=now_ms - 1, major=1, due_ms=now_ms + 60_000)),
        ("bb", Defer(created_ms=now_ms - 2, major=2, limit="rate 2/m")),
        ("cc", Replace(created_ms=now_ms - 3, unique=Uniqueness(key="unique"), max_postponement_ms=600_000)),
        ("dd", Acquire(created_ms=now_ms - 4, lease_until_ms=now_ms + 10_000, **holder)),
        ("dd", Report(state=JobState.QUEUED, created_ms=now_ms - 4, has_children=True, **holder)),
        ("dd", Cancel(cancelled_by="caller")),
    ]
    for job_id, update in job_steps:
        await store.jobs.update_jobs("scanner", "shop", {job_id: update}, lost_until_ms=now_ms - 5)
    await store.result_quota.reserve_result("scanner", "shop", 100_000_000, 600_000, ResultClass.LARGE)


async def probe(harness: Harness) -> dict[str, Any]:
    """Return the store's replies to requests that depend on the data of `write`. They change that data."""
    store = _connect_store(harness)
    now_ms = harness.now_ms
    replies: dict[str, Any] = {}
    for name, depth in [("reserved", 0), ("ordered", 0), ("lent", 5), ("lent", 6)]:
        refusal = await store.limits.use_allowances(
            "scanner", AllowanceAction.RESERVE, _get_allowance(name), depth=depth
        )
        replies[f"concurrency is exhausted: {name}, depth {depth}"] = refusal is not None
    replies["rate"] = await store.limits.use_allowances(
        "scanner", AllowanceAction.TAKE, _get_allowance("woken-rate"), "new"
    )
    replies["gateway's rate limit"] = await store.limits.add_usage("gateway", {"client": 1.0})
    for name in ("running", "released", "cached", "pinned"):
        replies[f"idempotency key: {name}"] = await store.idempotency.acquire_key(
            _get_key(name), "other", lease_seconds=60
        )
    replies["waiting jobs"] = await store.jobs.count_waiting_jobs(JobQuery(service="scanner"), now_ms)
    replies["gaps"] = (await store.jobs.list_jobs(JobQuery(service="scanner"), now_ms)).gaps
    replies["callees"] = await store.jobs.list_callees("shop")
    replies["cancelled parents"] = await store.jobs.pop_cancelled_parents("scanner", max_count=10)
    replies["quota has room"] = [
        (await store.result_quota.reserve_result("scanner", "shop", size, 600_000, ResultClass.LARGE)).is_granted
        for size in (150_000_000, 50_000_000)
    ]
    return replies


async def read_values(harness: Harness, job_ids: Iterable[str]) -> dict[str, Any]:
    """Return the records that `samples.write_samples` has put in Redis."""
    store = harness.store
    registry = harness.registry
    snapshot = await registry.snapshot()
    catalog = snapshot.services["catalog"]
    (subscriptions,) = await registry.subscriptions.list_subscriptions(["catalog"])
    output = await store.jobs.read_job_output("catalog", "shop", "emitting", OutputPosition())
    suspended = await store.job_data.use_job_values("catalog", "suspended", Load())
    return {
        "job records": {job_id: await store.jobs.get_job("catalog", "shop", job_id) for job_id in job_ids},
        "checkpoint": msgspec.msgpack.decode(
            await store.job_data.get_job_checkpoint("catalog", "m1"), type=JobCheckpoint
        ),
        "output": output and [entry.json.decode() for entry in output.entries],
        "job values": suspended.fields,
        "job copy": suspended.copy and decode_request("catalog", suspended.copy),
        "earlier timer": (
            await store.job_data.use_job_values("catalog", "suspended", Verify(run="run:0", attempt=1))
        ).status,
        "delegation": await store.jobs.get_delegation("catalog", "shop", DELEGATION_NAME),
        "retry record": msgspec.msgpack.decode(await store.named_values.get_value("retry-record"), type=_RetryRecord),
        "cursor": msgspec.json.decode(await store.named_values.get_value("cursor"), type=Cursor),
        "schedule pause": await sync_pause(store.named_values, "catalog", "daily", known=None),
        "offset": await store.named_values.get_offset("offset"),
        "signing keys": await store.signing_keys.list_signing_keys("catalog"),
        "current versions": {name: service.current for name, service in snapshot.services.items()},
        "major versions": {"majors": catalog.majors, "unserved_majors": catalog.unserved_majors},
        "instance": catalog.instances[0],
        "route policy": snapshot.policies.get("catalog"),
        "route policy with cookies": snapshot.policies.get("search"),
        "time of the allow list": snapshot.get_allow_updated_ms("catalog"),
        "capture table": snapshot.capture_tables.get(CAPTURE_TABLE_NAME),
        "subscriptions": {record.subscription.name: record for record in subscriptions},
        "retry counts": list((await registry.reports.get_retries(["catalog"])).items()),
        "purges": catalog.purge_watermarks,
        "pauses": {pause.selector: pause for pause in await registry.get_service_pauses("catalog")},
    }
