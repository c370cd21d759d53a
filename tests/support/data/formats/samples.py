"""Sample records in which every field is set, and no two fields are equal, so that a moved field shows.

Only a set's writer uses these values. The tests compare with the copy in the set's `samples.json`.
"""

import asyncio
import dataclasses
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import msgspec
from msgspec import Struct
from msgspec.structs import asdict, replace

from meshq.broker.spool.disk import DiskSpool
from meshq.core.jobs.allowances import JobLimit
from meshq.core.jobs.delegations import Delegation
from meshq.core.jobs.output import OutputBatch
from meshq.core.jobs.record import JobRecord, JobState
from meshq.core.jobs.schedules import Schedule
from meshq.core.jobs.updates import Report
from meshq.core.jobs.values import Confirm, Resumption, Suspend, ValuesStatus
from meshq.core.names import parse_version
from meshq.core.protocol.blobs import BlobRef
from meshq.core.protocol.cause import Cause
from meshq.core.protocol.message import (
    Arrival,
    CarriedValues,
    DeadLetter,
    DurableOptions,
    ErrorReply,
    ExternalClient,
    Held,
    Lineage,
    NativeMessage,
    Record,
    Request,
    Response,
    Uniqueness,
)
from meshq.core.protocol.message_codec import encode
from meshq.core.registry import route_policy
from meshq.core.registry.capture import CaptureCaller, CaptureTable, PodSelection, ServicePort
from meshq.core.registry.codec import encode_record
from meshq.core.registry.instances import CurrentVersionRecord, Instance, InstanceLoad, InstanceState
from meshq.core.registry.retries import RetryBatch, RetryBucket
from meshq.core.scaling.model import ScalingPolicies, ScalingPolicy
from meshq.core.subscriptions.model import EventPattern, ExternalSource, Subscription, SubscriptionMode
from meshq.core.subscriptions.records import SubscriptionRecord
from meshq.interfaces import Publication
from meshq.messaging.jobs.schedule_pauses import SchedulePause, write_pause
from meshq.messaging.jobs.scheduler import Cursor
from meshq.messaging.jobs.wake import decode_request, encode_copy
from meshq_sidecar.inbound.jobs.checkpoints import JobCheckpoint
from meshq_sidecar.inbound.ordering.retries import _RetryRecord
from tests.support.data.formats import operations
from tests.support.data.formats.files import describe, dump_redis, escape
from tests.support.data.formats.sets import assert_unchanged
from tests.support.harness import Harness

NOW_MS = operations.START_MS


def vary_flags[T: Struct](record: T) -> Iterator[T]:
    """Yield a copy of `record` for each of its booleans, with that one inverted. One value cannot tell them apart."""
    for name, value in asdict(record).items():
        if isinstance(value, bool):
            yield replace(record, **{name: not value})


BLOB = BlobRef(key="shop/calls/orders/m1.0a1b", size=2**33, sha256=bytes(range(65, 97)))
JOB = Request(
    id="m1",
    method="PUT",
    target=b"/orders/7?a=b",
    headers=[(b"X-Tag", b"1"), (b"X-Latin", b"caf\xe9")],
    body=b"body\x00\xff",
    delivery=DurableOptions(
        accepted_ms=NOW_MS + 1,
        delay_seconds=90,
        key="customer-17",
        may_recur=True,
        event="payments.settled.v1",
        replay_ms=NOW_MS + 2,
        proof="proof",
        submission="submission",
        callback=b"/done",
        reply_copy_to="shop.i-1.0a1b",
        result_ttl_ms=120_000,
        labels=",tenant=acme,",
        lineage=Lineage(parent="parent", root="root", depth=2),
        depth=3,
        held=Held(queue="meshq.orders.v1.work", priority=5, reservation="reservation"),
        scheduled_ms=NOW_MS + 3,
        arrival=Arrival(queue="meshq.orders.v2.work", at_ms=NOW_MS + 4),
        deferrals=3,
        first_deferred_ms=NOW_MS + 5,
        hops=4,
        replays=6,
        fresh_replay_ms=NOW_MS + 6,
        barrier_for="9f2c",
        discards_result=True,
        unique=Uniqueness(key="0c1d", order="0e2f:3", is_forced=True),
        line_ticket=10,
        waits=1,
        values=CarriedValues(fields={"draft": "[1]", "@approval": "9 8"}),
        excused_failures=2,
        missing_in=("0a1b",),
    ),
    caller="claimed",
    verified_caller="verified",
    selector="^1.4",
    prefix=b"/v1/call/orders",
    deadline_ms=NOW_MS + 7,
    remaining_ms=30_000,
    key_origin="origin",
    native=NativeMessage(queue="invoices", properties=b"\x10\x00\x02", error="too deep", body=b"native body"),
    external=ExternalClient(named_path=b"/orders", is_anonymous=True),
    attempt=7,
    selector_misses=8,
    crash_count=9,
    retry_state="step-2",
)
SMALL_JOB = Request(id="m2", method="POST", target=b"/", headers=[], delivery=DurableOptions(accepted_ms=NOW_MS))
REPLY_FIELDS: dict[str, Any] = {
    "id": "m1",
    "served_by": "orders/1.4.2/orders-1",
    "failure_reason": "rejected",
    "callback": b"/done",
    "traceparent": f"00-{'1' * 32}-{'2' * 16}-01",
    "tracestate": "vendor=1",
    "baggage": "user=7",
}
MESSAGES: list[Record] = [
    JOB,
    *vary_flags(SMALL_JOB),
    SMALL_JOB.with_delivery(blob=BLOB),
    replace(SMALL_JOB, waiting_result=encode(Response(id="m2", status=200, headers=[], body=b"result"))),
    Response(**REPLY_FIELDS, status=422, headers=[(b"A", b"1")], body=b"no", trailers=[(b"B", b"2")], attempt=3),
    Response(id="m1", status=200, headers=[], blob=BLOB),
    ErrorReply(**REPLY_FIELDS, code="deadline", detail="too late", retryable=True),
    DeadLetter(
        id="m1",
        reason="attempts",
        detail="five attempts failed",
        queue="meshq.orders.v1.work",
        at_ms=NOW_MS + 8,
        instance="orders/1.4.2/orders-1",
        sender="shop",
        body=encode(SMALL_JOB),
        original_size=600_000,
        attempts=5,
        status=503,
        excerpt=b"busy\xff",
        cause=Cause(type="KeyError", message="'sku'", location="orders.py:6 in create", traceback="Traceback\n"),
        has_own_values=True,
    ),
]

DELAYED_PUBLICATION = Publication(
    exchange="meshq.delay",
    routing_key=f"{'0.' * 19}1.meshq.orders.v1.work",
    body=encode(SMALL_JOB),
    message_id="m2",
    kind="call",
    reply_to="shop.results",
    expiration_ms=60_000,
    priority=5,
    deadline_ms=NOW_MS + 9,
    due_ms=NOW_MS + 10,
)
NATIVE_PUBLICATION = replace(
    DELAYED_PUBLICATION,
    body=b"native body",
    native_properties={
        "content_type": "text/csv",
        "headers": {"n": 1, "raw": b"\xff", "at": datetime(2023, 1, 2, tzinfo=UTC)},
    },
)
PUBLICATIONS = [
    *vary_flags(DELAYED_PUBLICATION),
    NATIVE_PUBLICATION,
    replace(NATIVE_PUBLICATION, native_properties={}, encoded_properties=b"\x80\x00\x0atext/plain"),
]

JOB_RECORD = JobRecord(
    parent="parent",
    state=JobState.RETRYING,
    instance="orders-1",
    lease_until_ms=NOW_MS + 1,
    cancelled_by="operator",
    attempt=2,
    created_ms=NOW_MS + 2,
    finished_ms=NOW_MS + 3,
    labels=",tenant=acme,",
    path="/create",
    version="1.4.2",
    started_ms=NOW_MS + 4,
    due_ms=NOW_MS + 5,
    status=503,
    reason="attempts",
    progress_percent=12.5,
    progress_message="packing",
    replays=3,
    acquired_ms=NOW_MS + 6,
    holder="holder",
    submission="submission",
    next_attempt=4,
    crashes=5,
    cause="KeyError at orders.py:6",
    resubmitted_ms=NOW_MS + 7,
    deferrals=6,
    limit="rate 2/m",
    major=7,
    misses=8,
    root="root",
    result_until_ms=NOW_MS + 8,
    interruptions=9,
    error="busy",
    unique_key="unique",
    replaced_by="successor",
    ready_ms=NOW_MS + 9,
    child_waits="20-4000-3980,4500",
    past_attempts=f"{NOW_MS} 1 10 20 retried 503 ;",
    result_bytes=10,
    result_form="discarded",
    has_duplicates=True,
    excused_failures=2,
    unique_order="0e2f:3",
    sender="sender",
    waits=1,
    waiting_since_ms=NOW_MS + 11,
    waiting_until_ms=NOW_MS + 12,
    restarted_ms=NOW_MS + 13,
    has_output=True,
    fresh_replay_ms=NOW_MS + 14,
    query="number=7",
    schedule="nightly",
    ended_by="purge",
)
CHECKPOINT = JobCheckpoint(
    json_text='{"page": 7}', etag="etag", saved_ms=NOW_MS + 1, submission="submission", fresh_replay_ms=NOW_MS + 2
)
RETRY_RECORD = _RetryRecord(
    attempt=2,
    due_ms=NOW_MS + 1,
    crash_count=3,
    retry_state="step-2",
    deferrals=4,
    first_deferred_ms=NOW_MS + 2,
    has_succeeded=True,
    generated_id="foreign-1",
    excused_failures=1,
    missing_in=("0a1b",),
)
CURSOR = Cursor(started_ms=NOW_MS + 1, last_due_ms=NOW_MS + 2, last_job_id="m1", last_skipped_ms=NOW_MS + 3)
SCHEDULE_PAUSE = SchedulePause(changed_ms=NOW_MS + 4, is_paused=True, reason="migration")

POLICY = route_policy.Policy(
    "catalog",
    current=2,
    weights={1: 90, 2: 10},
    split=(
        route_policy.Subset(
            version=parse_version("1.4.3-rc.1+3f2a9c1"),
            labels=(("track", "canary"),),
            weight=5,
            when=(
                route_policy.PreviewCondition(header="x-preview", value="1", type="prefix"),
                route_policy.PreviewCondition(cookie="preview", value="2", type="contains"),
            ),
        ),
        route_policy.Subset(version=None, labels=(("track", "stable"),), weight=95),
    ),
    sticky="x-user",
    affinity="header:x-session",
    outlier_detection=False,
    mirror=route_policy.Mirror(to=3, percent=7.0),
    fallback=(4, 1),
    when_absent=route_policy.WhenAbsent.FAIL,
    deprecated={1: route_policy.Deprecation(since_ms=NOW_MS + 1, sunset_ms=NOW_MS + 2, link="https://example.com/v2")},
    timeout_ms=1500,
    retry=route_policy.RetryPolicy(attempts=3, delays=(1.5, 20.0)),
    backlog_limit=2500,
    limits=(JobLimit(path="/scan", label="tenant", rate="2/s", concurrency=6),),
    schedules=(
        Schedule(name="report", cron="0 3 * * *", time_zone="Europe/Paris", path="/run", body=b"[1]", labels=",a=b,"),
        Schedule(name="b", cron="@daily", time_zone="UTC", path="/", body=b"1.1", labels="", exact_body=b"1.10"),
    ),
    fast_path=False,
    peer_to_peer=True,
    allow=frozenset({"shop", "gateway_meshq"}),
    scale=ScalingPolicies(
        default=ScalingPolicy(
            wait=2.0, quantile=0.9, min=3, max=4, lead=5.0, idle=6.0, stabilization=7.0, is_min_set=True
        ),
        versions={2: ScalingPolicy(max=8)},
    ),
    owners=(route_policy.Owner(kind="MeshService", namespace="retail", name="catalog", cluster="3f2a9c1b7d40"),),
)
SERVICE_PORT = ServicePort(
    name="orders-http",
    port=80,
    reason="unmeshed-pods",
    service="orders_retail",
    addresses=("192.0.2.10",),
    selector=(("app", "orders"),),
    target_port="http",
    mesh_only="strict",
    ready=frozenset({"ready-1"}),
    unready=frozenset({"unready-1", "terminating-1"}),
    terminating=frozenset({"terminating-1"}),
    last_ready_ms=NOW_MS + 1,
    pod_labels=(("track", "stable"),),
    workload="deployment/orders",
    policy_mesh_only="allow",
    pod_ports=(("http", 8080),),
)
CAPTURE_CALLER = CaptureCaller(
    service="shop_retail",
    reason="egress-policy",
    callees=("orders_retail",),
    open_ports=("http", (1, 2)),
    direct_ports=(81,),
)
CAPTURE_TABLE = CaptureTable(
    ports=tuple(replace(port, port=80 + index) for index, port in enumerate(vary_flags(SERVICE_PORT))),
    callers=tuple(vary_flags(CAPTURE_CALLER)),
    policy_services=("billing_retail",),
    selections=(PodSelection(name="orders-http", service="orders_retail"),),
)
SUBSCRIPTIONS = [
    SubscriptionRecord(
        major=1,
        subscription=Subscription(
            name="history",
            events=EventPattern("payments.settled", major=2, namespace="finance"),
            path="/on/settled",
            mode=SubscriptionMode.REPLAY,
            filter=(("ce-kind", "card"),),
            start=17,
            timeout=90.0,
        ),
        created_by_app=True,
        workload="catalog",
    ),
    SubscriptionRecord(
        major=1,
        subscription=Subscription(
            name="tasks",
            events=ExternalSource(queue="celery"),
            path="/tasks",
            celery=True,
        ),
        created_by_app=False,
    ),
    SubscriptionRecord(
        major=2,
        subscription=Subscription(
            name="legacy",
            events=ExternalSource(exchange="legacy", key="a.*"),
            path="/a",
            method="PUT",
            sends_replies=False,
            dead_letters=ExternalSource(exchange="failed", key="tasks"),
        ),
        created_by_app=False,
    ),
]
INSTANCE = Instance(
    service="catalog",
    id="catalog-1",
    version=parse_version("1.4.3"),
    majors=(1,),
    state=InstanceState.READY,
    address="192.0.2.11:8080",
    metadata={"track": "stable"},
    load=InstanceLoad(in_flight=3, capacity=4),
    endpoints={"http": "192.0.2.11:8081"},
    ttl_ms=20_000,
    workload="deployment/catalog",
    inbox=5,
    holds_policy=True,
    allow_updated_ms=NOW_MS - 2,
    pending_majors=(2,),
)
ASSIGNED_FIELDS = ("last_seen_ms", "generation", "state")
"""The fields of an instance that the registry determines."""
CURRENT_VERSIONS = {
    "catalog": CurrentVersionRecord(revision=5, major=1, workload="deployment/catalog", scaled_to_zero=True),
    "search": CurrentVersionRecord(revision=6, major=1, pinned=True),
}
DELEGATION = Delegation(state="requested", started_ms=NOW_MS - 3, roots={"parent": "root"})
COOKIE_POLICY = route_policy.Policy("search", sticky="cookie:User", affinity="cookie:Session")
RETRY_BUCKET = RetryBucket(due_ms=NOW_MS + 600_000, topic="catalog.v1", queue="meshq.catalog.v1.work")


async def write_samples(harness: Harness, spool_directory: Path) -> dict[str, Any]:
    """Store the samples, and return the content of `samples.json`."""
    await operations.write(harness)
    scripted_keys = dump_redis(harness.redis)
    await _write_spool(spool_directory)
    values = describe(await _write_redis(harness))
    assert_unchanged(values, describe(await operations.read_values(harness, values["job records"])))
    return {
        "written_ms": harness.now_ms,
        "messages": [{"stored": escape(encode(message)), "fields": describe(message)} for message in MESSAGES],
        "publications": [_describe_publication(publication) for publication in PUBLICATIONS],
        "values": values,
        "redis": dump_redis(harness.redis),
        "scripted_keys": {key: entry["type"] for key, entry in scripted_keys.items()},
        "replies": describe(await operations.probe(harness)),
        "layouts": operations.list_layouts(),
    }


def _describe_publication(publication: Publication) -> dict[str, Any]:
    header = operations.encode_amqp_header(publication)
    properties = operations.decode_amqp_header(header)
    return {"fields": describe(publication), "amqp_header": escape(header), "amqp_properties": describe(properties)}


async def _write_spool(directory: Path) -> None:
    """Write `PUBLICATIONS` in two rows. The first also has messages that were removed."""
    removed = replace(DELAYED_PUBLICATION, message_id="removed")
    first, second, *rest = PUBLICATIONS
    spool = DiskSpool(directory, max_bytes=2**28)
    for row in ([removed, first, removed, second], rest):
        for publication in row:
            spool.append(publication, lambda _: None)
        await asyncio.sleep(0.001)
    while record := spool.read_next():
        if record.publication == removed:
            spool.remove(record)
    await spool.close()


async def _write_redis(harness: Harness) -> dict[str, Any]:
    """Return the values that `operations.read_values` must find."""
    store = harness.store
    registry = harness.registry
    records = {f"sample-{index}": record for index, record in enumerate(vary_flags(JOB_RECORD))}
    records_by_state = {state.value: JobRecord(state=state) for state in JobState}
    for job_id, record in (records | records_by_state).items():  # no sequence of commands sets all fields
        key = store.jobs.keys.get_record_key("catalog", "shop", job_id)
        harness.redis.execute_nowait("SET", key, msgspec.msgpack.encode(record))
    await store.job_data.put_job_checkpoint("catalog", "m1", encode_record(CHECKPOINT))
    for attempt in (1, 2):
        running = Report(state=JobState.RUNNING, overrides_lease=True, acquired_ms=attempt, lease_until_ms=NOW_MS)
        await store.jobs.update_jobs("catalog", "shop", {"emitting": running})
        batch = OutputBatch([('"a"', str(attempt))], key=str(attempt), acquired_ms=attempt, fresh_replay_ms=NOW_MS)
        await store.jobs.append_job_output("catalog", "shop", "emitting", batch)
    resumption = Resumption(fields={"draft": "[1]"}, opened_ms=NOW_MS)
    copy = encode_copy(SMALL_JOB.with_delivery(waits=1), "meshq.catalog.v1.work", reply_to="shop.results", priority=14)
    suspend = Suspend(resumption=resumption, run="run:0", attempt=2, timeouts_ms={"approval": 600_000}, copy=copy)
    suspended = await store.job_data.use_job_values("catalog", "suspended", suspend)
    confirm = Confirm(run="run:0", attempt=2, due_ms=NOW_MS + 600_000, placeholders={})
    await store.job_data.use_job_values("catalog", "suspended", confirm)
    await store.jobs.put_delegation("catalog", "shop", operations.DELEGATION_NAME, DELEGATION)
    await store.named_values.put_value("retry-record", encode_record(RETRY_RECORD), ttl_seconds=600)
    await store.named_values.put_value("cursor", msgspec.json.encode(CURSOR), ttl_seconds=600)
    await write_pause(store.named_values, "catalog", "daily", SCHEDULE_PAUSE)
    await store.named_values.put_offset("offset", 17)
    await store.signing_keys.add_signing_key("catalog", b"key\xff", ttl_seconds=600)
    for service, current in CURRENT_VERSIONS.items():
        await registry.register(dataclasses.replace(INSTANCE, service=service))
        await registry.put_current_version(service, current)
    await registry.put_policy("catalog", POLICY, kept_allow_ms=NOW_MS - 2)
    await registry.put_policy("search", COOKIE_POLICY)
    await registry.put_capture_table(operations.CAPTURE_TABLE_NAME, CAPTURE_TABLE)
    await registry.subscriptions.sync_subscriptions("catalog", SUBSCRIPTIONS, instance="catalog-1")
    await registry.reports.add_retries("catalog", RetryBatch(writer="writer", sequence=1, counts={RETRY_BUCKET: 3}))
    await registry.put_purge("catalog", ["meshq.catalog.v2.work"], purged_ms=NOW_MS - 1)
    await registry.pause_service("catalog", "", "all versions", duration_ms=None)
    await registry.pause_service("catalog", "1.4.3", "one release", duration_ms=60_000)
    await registry.resume_service("catalog", "2")
    now_ms = harness.now_ms
    return {
        "job records": records | {state: {"state": state} for state in records_by_state},
        "checkpoint": CHECKPOINT,
        "output": ['{"part":"a","data":1}', '{"part":"a","reset":true}', '{"part":"a","data":2}'],
        "job values": suspended.fields,
        "job copy": decode_request("catalog", copy),
        "earlier timer": ValuesStatus.STALE,
        "delegation": DELEGATION,
        "retry record": RETRY_RECORD,
        "cursor": CURSOR,
        "schedule pause": SCHEDULE_PAUSE,
        "offset": 17,
        "signing keys": [b"key\xff"],
        "current versions": CURRENT_VERSIONS,
        "major versions": {"majors": {1: INSTANCE.version, 2: INSTANCE.version}, "unserved_majors": [2]},
        "instance": {name: value for name, value in describe(INSTANCE).items() if name not in ASSIGNED_FIELDS},
        "route policy": POLICY,
        "route policy with cookies": COOKIE_POLICY,
        "time of the allow list": NOW_MS - 2,
        "capture table": CAPTURE_TABLE,
        "subscriptions": {record.subscription.name: record for record in SUBSCRIPTIONS},
        "retry counts": [(RETRY_BUCKET, 3)],
        "purges": {"meshq.catalog.v2.work": NOW_MS - 1},
        "pauses": {
            "": {"pause": {"reason": "all versions", "until_ms": None}, "updated_ms": now_ms},
            "1.4.3": {"pause": {"reason": "one release", "until_ms": now_ms + 60_000}, "updated_ms": now_ms},
        },
    }
