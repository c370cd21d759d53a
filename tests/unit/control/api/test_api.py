"""The control API on an in-process embedded mesh: its views, its rules, and its responses during outages."""

import json
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any, NamedTuple

import pytest

from meshq.broker.embedded.broker import EmbeddedHub
from meshq.cli.formatting import tables
from meshq.control import SERVICE
from meshq.control.app import ControlServer, send_admin_request
from meshq.control.mesh import ControlledMesh
from meshq.control.queues import build_rows, count_pending_retries
from meshq.core.names import Version
from meshq.core.protocol.declarations import service_topology
from meshq.core.protocol.topology import QueueName, parse_queue_name
from meshq.core.registry.instances import Instance, InstanceState
from meshq.core.registry.load_reports import InboundStats, InstanceReport, LoadReport
from meshq.core.registry.retries import RetryBucket
from meshq.interfaces import QueueStats, RegistryUnavailableError
from meshq.redis.embedded.server import EmbeddedRedis
from meshq.registry.redis.registry import RedisRegistry
from meshq.runtime.clock import SystemClock
from meshq.runtime.metrics import PrometheusMetrics
from meshq.store.client import RedisStore
from tests.support.http_tools import connected
from tests.support.registries import create_registry

QUEUE_KEYS = [
    "topic", "queue", "kind", "ready", "inFlight", "consumers", "oldestAgeSeconds", "inRate", "outRate", "dead",
]  # fmt: skip


@pytest.mark.parametrize(
    ("queue", "name"),
    [
        ("meshq.orders.v2.call", QueueName("orders.v2", "call")),
        ("meshq.orders.v2.work", QueueName("orders.v2", "work")),
        ("meshq.orders.v2.key.7", QueueName("orders.v2", "key")),
        ("meshq.orders.on.settled.0123abcd", QueueName(None, "event")),
        ("meshq.orders.on.settled.0123abcd.k3", QueueName(None, "event")),
        ("meshq.orders.on.settled.0123abcd.v2", QueueName(None, "event")),
        ("meshq.orders.v2.on.settled.host-k3m2qa", QueueName("orders.v2", "event")),
        ("meshq.orders.v2.dead", QueueName("orders.v2", "dead")),
        ("meshq.orders.results", QueueName(None, "results")),
        ("meshq.orders.reply.host-k3m2qa.0a1b", QueueName(None, "reply")),
        ("meshq.log.payments.settled.v1", QueueName("payments.settled.v1", "log")),
        ("meshq.delay.3", QueueName(None, "delay")),
        ("meshq.lost", QueueName(None, "lost")),
        ("meshq.orders", None),
        ("meshq.orders.other", None),
        ("celery", None),
    ],
)
def test_queue_name_is_parsed_into_topic_and_kind(queue: str, name: QueueName | None) -> None:
    assert parse_queue_name(queue) == name


def test_queue_rows_are_sorted_and_hide_internal_queues_by_default() -> None:
    stats = [
        QueueStats("meshq.orders.v2.call", 3, 1, 2, 1.23456, 0.5, None),
        QueueStats("meshq.orders.v2.dead", 7, 0, 0),
        QueueStats("meshq.billing.v1.call"),
        QueueStats("meshq.delay.0", 0),
        QueueStats("meshq.orders.reply.a.b", 0),
        QueueStats("meshq.lost", 0),
        QueueStats("foreign", 9),
    ]
    queue_rows = build_rows(stats, include_all=False)
    assert [list(row) for row in queue_rows] == [QUEUE_KEYS] * 3
    assert [tuple(row.values()) for row in queue_rows] == [
        ("billing.v1", "meshq.billing.v1.call", "call", None, None, None, None, None, None, None),
        ("orders.v2", "meshq.orders.v2.call", "call", 3, 1, 2, 1.235, 0.5, None, 7),
        ("orders.v2", "meshq.orders.v2.dead", "dead", 7, 0, 0, None, None, None, 7),
    ]
    assert [row["kind"] for row in build_rows(stats, include_all=True)] == [
        "call",
        "call",
        "dead",
        "delay",
        "lost",
        "reply",
    ]
    assert [row["kind"] for row in build_rows([QueueStats("meshq.lost", 1)], include_all=False)] == ["lost"]


def test_pending_retries_are_listed_by_topic_separately_from_other_delayed_messages() -> None:
    stats = [QueueStats("meshq.delay.1", 2), QueueStats("meshq.delay.5", 3)]
    work = {"orders.v1": InboundStats(last_failure="503")}
    reports = [
        InstanceReport(
            "orders",
            instance_id,
            0,
            LoadReport(inbound_stats=work, retrying_counts={"orders.v1": count, "billing.v1": 9}),
        )
        for instance_id, count in (("a", 1), ("b", 3))
    ]
    reports.append(
        InstanceReport("orders", "c", 0, LoadReport(inbound_stats={"orders.v1": InboundStats(last_failure="timeout")}))
    )
    retries = {RetryBucket(due_ms, "orders.v1", "meshq.orders.v1.work"): 2 for due_ms in (1000, 2000)}
    queue_rows = build_rows(stats, include_all=False, pending_retries=count_pending_retries(retries, reports))
    assert [(row["topic"], row["queue"], row["kind"], row["ready"], row.get("failures")) for row in queue_rows] == [
        ("orders.v1", "meshq.delay", "delay", 4, ["503"]),
        (None, "meshq.delay", "delay", 1, None),
    ]
    first, _ = tables.queues_table(queue_rows).rows
    assert first[-1].text == "messages await a retry; the last attempt failed with 503"


# --- the API ------------------------------------------------------------------------------------------------------------------


class ApiResponse(NamedTuple):
    status: int
    content_type: str
    body: bytes
    incomplete: bytes | None

    @property
    def json(self) -> Any:
        return json.loads(self.body)


class UnavailableRegistry:
    """A registry that is always unavailable."""

    async def open(self) -> None:
        """Nothing to open."""

    async def close(self) -> None:
        """Nothing to close."""

    async def snapshot(self) -> Any:
        raise RegistryUnavailableError("the registry is unavailable")


Get = Callable[..., Awaitable[ApiResponse]]


@asynccontextmanager
async def running_control(*, registry: Any = None, listing_error: str = "") -> AsyncIterator[tuple[Get, RedisRegistry]]:
    clock = SystemClock()
    hub = EmbeddedHub(None, clock)
    service = hub.connect("orders")
    await service.open()
    await service.declare(service_topology("orders.v2"))

    async def list_queues() -> list[QueueStats]:
        if listing_error:
            raise OSError(listing_error)
        return hub.stats(hub.queue_names)

    registry_client, metrics = registry or create_registry(clock), PrometheusMetrics()
    store = RedisStore(EmbeddedRedis(clock), mesh="default")
    mesh = ControlledMesh(
        hub.connect(SERVICE), registry_client, clock, metrics, list_queues, None, send_admin_request, store=store
    )
    control = ControlServer(mesh, lambda: {"mesh": "shop"})
    port = await control.start(0)

    async def get(target: str, method: str = "GET", host: str = "localhost", **headers: str) -> ApiResponse:
        lines = [f"{method} {target} HTTP/1.1", f"Host: {host}", *(f"{n}: {v}" for n, v in headers.items())]
        async with connected(port) as peer:
            peer.send("\r\n".join([*lines, "", ""]).encode())
            response = await peer.read_response()
        return ApiResponse(
            response.status,
            (response.get(b"content-type") or b"").decode(),
            response.body,
            response.get(b"meshq-incomplete"),
        )

    try:
        yield get, registry_client
    finally:
        await control.close()
        await hub.close()


async def register(registry: RedisRegistry) -> None:
    await registry.register(
        Instance("orders", "host-a", Version(2, 0, 0), (2,), InstanceState.READY, address="host:3600")
    )


async def test_registered_instance_appears_in_services_and_instances() -> None:
    async with running_control() as (get, registry):
        assert (await get("/v1/services")).json == []
        await register(registry)
        version = {"version": "2.0.0", "topic": "orders.v2", "instances": 1, "ready": 1, "states": {"ready": 1}}
        assert (await get("/v1/services")).json == [{"name": "orders", "versions": [version]}]
        (instance,) = (await get("/v1/instances")).json
        assert list(instance) == [
            "id", "service", "version", "state", "lastSeen", "address", "inFlight", "capacity", "metadata",
        ]  # fmt: skip
        assert (await get("/v1/instances?service=orders")).json == [instance]
        assert (await get("/v1/instances?service=other")).json == []
        assert (await get("/v1/services/orders")).json == {
            "name": "orders",
            "versions": [version],
            "instances": [instance],
        }
        unknown = await get("/v1/services/other")
        assert (unknown.status, unknown.json["code"]) == (404, "unknown-service")


async def test_queues_endpoint_filters_rows_and_status_reports_the_broker() -> None:
    async with running_control() as (get, _):
        queue_rows = (await get("/v1/queues")).json
        assert [(row["topic"], row["kind"], row["ready"], row["dead"]) for row in queue_rows] == [
            ("orders.v2", "call", 0, 0),
            ("orders.v2", "dead", 0, 0),
            ("orders.v2", "work", 0, 0),
        ]
        assert (await get("/v1/queues?service=orders")).json == queue_rows
        assert (await get("/v1/queues?service=order")).json == []
        kinds = {row["kind"] for row in (await get("/v1/queues?all=true")).json}
        assert kinds == {"call", "dead", "delay", "lost", "reply", "work"}
        status = (await get("/v1/status")).json
        assert status["mesh"] == "shop"
        assert status["broker"] == {"publishing": True, "consuming": True, "error": ""}


async def test_incomplete_header_is_set_if_the_broker_cannot_list_queues() -> None:
    async with running_control(listing_error="nobody answers") as (get, registry):
        await register(registry)
        response = await get("/v1/queues")
        assert {row["queue"] for row in response.json} == {
            f"meshq.orders.v2.{kind}" for kind in ("call", "dead", "work")
        }
        assert (response.incomplete or b"").startswith(b"nobody answers, or enable the plugin there")
    async with running_control() as (get, _):
        assert (await get("/v1/queues")).incomplete is None


async def test_failed_call_returns_the_mesh_error_code() -> None:
    async with running_control() as (get, registry):
        await register(registry)
        rejected = await get("/v1/call/nobody/x")
        assert (rejected.status, rejected.json["code"]) == (404, "unknown-service")
        malformed = await get("/v1/call/Nobody/x")
        assert (malformed.status, malformed.json["code"]) == (400, "bad-address")
        late = await get("/v1/call/orders/x", **{"Meshq-Timeout": "50ms"})
        assert (late.status, late.json["code"]) == (504, "deadline")


async def test_event_log_stores_events_published_after_its_creation() -> None:
    async with running_control() as (get, _):
        csrf = {"Meshq-Api": "1"}
        assert (await get("/v1/logs/payments.settled@2", "PUT")).status == 403, "a web page could send that"
        created = await get("/v1/logs/payments.settled%402", "PUT", **csrf)
        queue = "meshq.log.payments.settled.v2"
        assert (created.status, created.json) == (
            201,
            {"event": "payments.settled@2", "topic": "payments.settled.v2", "queue": queue},
        )
        assert (await get("/v1/logs/payments.settled@2", "PUT", **csrf)).status == 200
        assert (await get("/v1/publish/payments.settled@2", "POST")).status == 202
        rows = (await get("/v1/queues?all=true")).json
        assert [(row["kind"], row["ready"]) for row in rows if row["queue"] == queue] == [("log", 1)]
        assert (await get("/v1/logs/Payments", "PUT", **csrf)).status == 400
        assert (await get("/v1/logs/payments.settled", "GET", **csrf)).status == 405


async def test_publish_endpoint_accepts_events_and_rejects_invalid_requests() -> None:
    async with running_control() as (get, _):
        accepted = await get("/v1/publish/payments.settled@2", "POST", **{"Meshq-Key": "a"})
        assert (accepted.status, accepted.json["status"], accepted.json["topic"]) == (
            202,
            "accepted",
            "payments.settled.v2",
        )
        malformed = await get("/v1/publish/Payments", "POST")
        assert (malformed.status, malformed.json["code"]) == (400, "bad-address")
        assert (await get("/v1/publish/payments.settled")).status == 405
        foreign = await get("/v1/publish/payments.settled", "POST", Origin="http://evil.example")
        assert foreign.status == 403


@pytest.mark.parametrize(
    ("target", "method", "host", "headers", "status"),
    [
        ("/v1/services", "GET", "127.0.0.1:3590", {}, 200),
        ("/v1/services", "GET", "[::1]:3590", {}, 200),
        ("/v1/services", "GET", "localhost", {"Origin": "http://localhost:3590"}, 200),
        ("/v1/services", "GET", "evil.example", {}, 421),
        ("/v1/services", "GET", "orders.mesh", {}, 421),
        ("http://orders.mesh/", "GET", "orders.mesh", {}, 421),
        ("/v1/services", "GET", "localhost", {"Origin": "http://evil.example"}, 403),
        ("/v1/services", "GET", "localhost", {"Origin": "null"}, 403),
        ("/v1/call/orders/x", "POST", "localhost", {"Origin": "http://evil.example"}, 403),
        ("/v1/services", "DELETE", "localhost", {}, 405),
        ("/v1/nothing", "GET", "localhost", {}, 404),
        ("/", "GET", "localhost", {}, 200),
    ],
)
async def test_invalid_host_origin_method_or_path_gets_the_matching_http_error_status(
    target: str, method: str, host: str, headers: dict[str, str], status: int
) -> None:
    async with running_control() as (get, _):
        assert (await get(target, method, host, **headers)).status == status


async def test_registry_outage_makes_services_endpoint_return_503_but_not_queues_endpoint() -> None:
    async with running_control(registry=UnavailableRegistry()) as (get, _):
        response = await get("/v1/services")
        assert (response.status, response.json["code"]) == (503, "unavailable")
        assert "the registry is unavailable" in response.json["detail"]
        queues = await get("/v1/queues")
        assert {row["topic"] for row in queues.json} == {"orders.v2"}
        assert b"the registry is unavailable" in (queues.incomplete or b"")


async def test_services_endpoint_responds_with_json() -> None:
    async with running_control() as (get, _):
        response = await get("/v1/services")
        assert response.content_type == "application/json"
        assert json.loads(response.body) == []
