"""Tracing a message, with `meshq trace` and with spans at an OpenTelemetry collector."""

import json
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlencode

import pytest

from tests.support.fakes.collector import CollectedSpan, Collector, running_collector
from tests.support.processes.cli import until
from tests.support.processes.dev_mesh import (
    WAIT_TIMEOUT_SECONDS,
    DevProcess,
    echo_app,
    free_port_block,
    http_request,
    running_dev,
    write_mesh,
)
from tests.support.servers.rabbitmq import Cluster


def write_two_service_mesh(folder: Path, **mesh_options: Any) -> int:
    """Write a mesh file with two services, and return the port of the shop's sidecar."""
    first = free_port_block()
    write_mesh(folder, echo_app("orders", first, version="2.1.0"), echo_app("shop", first + 10), **mesh_options)
    return first + 10


class TracedDevMesh(NamedTuple):
    dev: DevProcess
    shop: str
    """The URL of the shop's sidecar."""
    collector: Collector


@contextmanager
def traced_mesh(folder: Path, env: dict[str, str], **mesh_options: Any) -> Iterator[TracedDevMesh]:
    port = write_two_service_mesh(folder, **mesh_options)
    with running_collector() as collector:
        env |= {"OTEL_EXPORTER_OTLP_ENDPOINT": collector.url, "OTEL_BSP_SCHEDULE_DELAY": "100"}
        with running_dev(folder, "--control-port", "0", **env) as dev:
            dev.wait_for("all 2 apps are ready")
            yield TracedDevMesh(dev, f"http://127.0.0.1:{port}", collector)


def send(shop: str, path: str, **headers: str) -> str:
    """Send a message through the shop's sidecar, and return its id."""
    return http_request(shop, "POST", path, "x", **headers).headers["Meshq-Message-Id"]


def check_trace(dev: DevProcess, shop: str) -> None:
    control, never = dev.control_url, threading.Event()

    def wait_for_trace(message_id: str, predicate: Callable[[dict[str, Any]], bool]) -> dict[str, Any]:
        """Poll the message's trace until it satisfies `predicate`, and return it."""
        until = time.monotonic() + 2 * WAIT_TIMEOUT_SECONDS
        while (trace := http_request(control, "GET", f"/v1/trace/{message_id}").body).get(
            "unresponsive"
        ) != [] or not predicate(trace):
            assert time.monotonic() < until, trace
            never.wait(0.1)
        assert trace["topic"] == "orders.v2"
        return dict(trace)

    request_reply_id = send(shop, "/v1/call/orders/a?secret=1")
    trace = wait_for_trace(request_reply_id, lambda body: len(body["steps"]) == 3)
    steps = [((step["by"] or "the queue").partition("/")[0], step["step"]) for step in trace["steps"]]
    assert steps == [("shop", "sent"), ("the queue", "waited"), ("orders", "tried")]
    assert (trace["id"], trace["request"], trace["state"]) == (request_reply_id, "POST /a", "done")

    dead_letter_id = send(shop, "/v1/call/orders/missing", Prefer="respond-async")
    trace = wait_for_trace(dead_letter_id[:12], lambda body: body["state"] == "dead" and len(body["steps"]) == 5)
    assert {step["step"] for step in trace["steps"]} == {"sent", "waited", "tried", "dead", "result"}
    assert trace["id"] == dead_letter_id
    assert f"`meshq dead replay orders@2 {dead_letter_id[:12]}`" in trace["summary"]
    replayed = http_request(
        control, "POST", "/v1/dead/orders.v2/replay", json.dumps({"ids": [dead_letter_id]}), Meshq_Api="1"
    )
    assert replayed.body["done"] == 1
    again = wait_for_trace(dead_letter_id, lambda body: body["state"] == "dead" and len(body["steps"]) == 10)
    assert "an operator replayed it" in [step["text"] for step in again["steps"]]

    delayed = wait_for_trace(send(shop, "/v1/call/orders/a", Prefer="respond-async", Meshq_Delay="1h"), bool)
    assert (delayed["state"], delayed["summary"].startswith("delayed until")) == ("waiting", True)


def check_spans(mesh: TracedDevMesh) -> None:
    shop, collector = mesh.shop, mesh.collector

    def wait_for_spans(number: int, *names: str) -> dict[str, CollectedSpan]:
        """Wait until the trace has a span for each of `names`, and return its spans."""
        spans = collector.wait_for_spans(f"{number:032x}", lambda spans: {span.name for span in spans} >= set(names))
        assert {span.trace_id for span in spans} == {f"{number:032x}"}
        return {span.name: span for span in spans}

    parent_span_id = "1234567890abcdef"
    http_request(shop, "POST", "/v1/call/orders/a", "x", traceparent=f"00-{1:032x}-{parent_span_id}-00")
    response = http_request(shop, "POST", "/v1/call/orders/a?b=c", "x", traceparent=f"00-{2:032x}-{parent_span_id}-01")
    by_name = wait_for_spans(2, "call orders", "wait orders.v2", "handle orders.v2")
    call, wait, handle = by_name["call orders"], by_name["wait orders.v2"], by_name["handle orders.v2"]
    assert [(span.service, span.kind, span.parent_id) for span in (call, wait, handle)] == [
        ("shop", "client", parent_span_id), ("orders", "internal", call.span_id), ("orders", "server", call.span_id)
    ]  # fmt: skip
    assert response.body["trace"] == f"00-{2:032x}-{handle.span_id}-01"
    assert abs(call.start_ns - handle.start_ns) < 3600 * 10**9, "both are of mesh time"
    assert wait.start_ns <= wait.end_ns == handle.start_ns <= handle.end_ns
    attributes = {
        name: handle.attributes[name] for name in ("http.request.method", "url.path", "http.response.status_code")
    }
    assert attributes == {"http.request.method": "POST", "url.path": "/a", "http.response.status_code": 200}
    assert call.attributes["messaging.message.id"] == response.headers["Meshq-Message-Id"]
    assert call.attributes["messaging.destination.name"] == "orders.v2"

    durable_headers = {"Prefer": "respond-async", "Meshq_Callback": "/back"}
    http_request(
        shop, "POST", "/v1/call/orders/missing", "x", traceparent=f"00-{3:032x}-{parent_span_id}-01", **durable_headers
    )
    by_name = wait_for_spans(
        3, "send orders", "handle orders.v2", "dead orders.v2", "result orders.v2", "handle shop.v1"
    )
    sent = by_name.pop("send orders")
    assert (sent.kind, sent.parent_id, {span.parent_id for span in by_name.values()}) == (
        "producer",
        parent_span_id,
        {sent.span_id},
    )
    assert {name for name, span in by_name.items() if span.failed} == {"handle orders.v2", "dead orders.v2"}
    assert by_name["handle shop.v1"].attributes["url.path"] == "/back"

    http_request(
        shop,
        "POST",
        "/v1/call/orders/broken",
        "x",
        traceparent=f"00-{4:032x}-{parent_span_id}-01",
        Prefer="respond-async",
    )
    retry = wait_for_spans(4, "retry orders.v2")["retry orders.v2"]
    assert retry.end_ns - retry.start_ns >= 10**9
    assert collector.wait_for_spans(f"{1:032x}") == [], "it was not sampled"


def test_sidecars_export_the_spans_of_sampled_messages(tmp_path: Path) -> None:
    with traced_mesh(tmp_path / "mesh", {}) as mesh:
        check_spans(mesh)


def check_tap(mesh: TracedDevMesh) -> None:
    def wait_for_tapped_message(path: str, **query: str) -> dict[str, Any]:
        """Send messages to `path` until a tap observes one, and return it."""
        target = f"/v1/tap?{urlencode({'tap': 'a', **query})}"

        def poll() -> dict[str, Any] | None:
            http_request(mesh.dev.control_url, "GET", target)
            send(mesh.shop, f"/v1/call/orders{path}", Authorization="Bearer 0123456789")
            body = http_request(mesh.dev.control_url, "GET", target).body
            assert body["unresponsive"] == []
            return next((candidate for candidate in body["messages"] if candidate["request"] == f"POST {path}"), None)

        return dict(until(poll))

    message = wait_for_tapped_message("/a", of="orders@2", payload="true")
    assert (message["from"], message["to"], message["code"], message["decision"]) == (
        "shop",
        "orders.v2",
        200,
        "responded",
    )
    assert message["payload"]["request"]["body"] == "x"
    assert ["Authorization", "[redacted]"] in message["payload"]["request"]["headers"]
    assert wait_for_tapped_message("/missing", tap="b", failed="true")["payload"] is None


@pytest.mark.rabbitmq
@pytest.mark.redis
@pytest.mark.long
def test_trace_span_export_and_tap_work_on_rabbitmq_and_redis(
    tmp_path: Path, rabbitmq: Cluster, broker_url: str, redis_url: str
) -> None:
    env = {"MESHQ_MANAGEMENT_URL": rabbitmq.management_url}
    with traced_mesh(tmp_path / "mesh", env, mesh="traced", broker=broker_url, registry=redis_url) as mesh:
        check_trace(mesh.dev, mesh.shop)
        check_spans(mesh)
        check_tap(mesh)
