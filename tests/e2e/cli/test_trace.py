"""The way of a message: as `meshq trace` tells it, and as spans at a collector."""

import json
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlencode

import pytest

from tests.support.fakes.collector import Collector, Told, collecting
from tests.support.processes.cli import until
from tests.support.processes.dev_mesh import DEADLINE_SECONDS, Dev, ask, echo, free_ports, running, write_mesh
from tests.support.servers.rabbitmq import Cluster


def write(folder: Path, **top: Any) -> int:
    """A mesh of two services. Returns the port of the shop's sidecar."""
    first = free_ports()
    write_mesh(folder, echo("orders", first, version="2.1.0"), echo("shop", first + 10), **top)
    return first + 10


class TracedDevMesh(NamedTuple):
    dev: Dev
    shop: str
    """URL of its sidecar."""
    collector: Collector


@contextmanager
def traced_mesh(folder: Path, env: dict[str, str], **top: Any) -> Iterator[TracedDevMesh]:
    port = write(folder, **top)
    with collecting() as collector:
        env |= {"OTEL_EXPORTER_OTLP_ENDPOINT": collector.url, "OTEL_BSP_SCHEDULE_DELAY": "100"}
        with running(folder, "--control-port", "0", **env) as dev:
            dev.wait_for("all 2 apps are ready")
            yield TracedDevMesh(dev, f"http://127.0.0.1:{port}", collector)


def send(shop: str, path: str, **headers: str) -> str:
    """Through the shop's sidecar. Returns the message's id."""
    return ask(shop, "POST", path, "x", **headers).headers["Meshq-Message-Id"]


def told_from_end_to_end(dev: Dev, shop: str) -> None:
    control, never = dev.control, threading.Event()

    def traced(ident: str, good: Callable[[dict[str, Any]], bool]) -> dict[str, Any]:
        """What is told of it, once that is good."""
        until = time.monotonic() + 2 * DEADLINE_SECONDS
        while (found := ask(control, "GET", f"/v1/trace/{ident}").body).get("silent") != [] or not good(found):
            assert time.monotonic() < until, found
            never.wait(0.1)
        assert found["topic"] == "orders.v2"
        return dict(found)

    waited = send(shop, "/v1/call/orders/a?secret=1")
    found = traced(waited, lambda said: len(said["steps"]) == 3)
    told = [((step["by"] or "the queue").partition("/")[0], step["step"]) for step in found["steps"]]
    assert told == [("shop", "sent"), ("the queue", "waited"), ("orders", "tried")]
    assert (found["id"], found["request"], found["state"]) == (waited, "POST /a", "done")

    dead = send(shop, "/v1/call/orders/missing", Prefer="respond-async")
    found = traced(dead[:12], lambda said: said["state"] == "dead" and len(said["steps"]) == 5)
    assert {step["step"] for step in found["steps"]} == {"sent", "waited", "tried", "dead", "result"}
    assert found["id"] == dead
    assert f"`meshq dead replay orders.v2 {dead[:12]}`" in found["now"]
    replayed = ask(control, "POST", "/v1/dead/orders.v2/replay", json.dumps({"ids": [dead]}), Meshq_Api="1")
    assert replayed.body["done"] == 1
    again = traced(dead, lambda said: said["state"] == "dead" and len(said["steps"]) == 10)
    assert "an operator replayed it" in [step["text"] for step in again["steps"]]

    later = traced(send(shop, "/v1/call/orders/a", Prefer="respond-async", Meshq_Delay="1h"), bool)
    assert (later["state"], later["now"].startswith("held back until")) == ("waiting", True)


def spans_from_end_to_end(mesh: TracedDevMesh) -> None:
    shop, collector = mesh.shop, mesh.collector

    def named(number: int, *names: str) -> dict[str, Told]:
        """The spans of that trace, once there are all of these."""
        spans = collector.spans(f"{number:032x}", lambda spans: {span.name for span in spans} >= set(names))
        assert {span.trace for span in spans} == {f"{number:032x}"}
        return {span.name: span for span in spans}

    above = "1234567890abcdef"
    ask(shop, "POST", "/v1/call/orders/a", "x", traceparent=f"00-{1:032x}-{above}-00")
    answer = ask(shop, "POST", "/v1/call/orders/a?b=c", "x", traceparent=f"00-{2:032x}-{above}-01")
    found = named(2, "call orders", "wait orders.v2", "handle orders.v2")
    call, wait, handle = found["call orders"], found["wait orders.v2"], found["handle orders.v2"]
    assert [(each.service, each.kind, each.parent) for each in (call, wait, handle)] == [
        ("shop", "client", above), ("orders", "internal", call.ident), ("orders", "server", call.ident)
    ]  # fmt: skip
    assert answer.body["trace"] == f"00-{2:032x}-{handle.ident}-01"
    assert abs(call.began - handle.began) < 3600 * 10**9, "both are of mesh time"
    assert wait.began <= wait.ended == handle.began <= handle.ended
    said = {name: handle.attributes[name] for name in ("http.request.method", "url.path", "http.response.status_code")}
    assert said == {"http.request.method": "POST", "url.path": "/a", "http.response.status_code": 200}
    assert call.attributes["messaging.message.id"] == answer.headers["Meshq-Message-Id"]
    assert call.attributes["messaging.destination.name"] == "orders.v2"

    lasting = {"Prefer": "respond-async", "Meshq_Callback": "/back"}
    ask(shop, "POST", "/v1/call/orders/missing", "x", traceparent=f"00-{3:032x}-{above}-01", **lasting)
    found = named(3, "send orders", "handle orders.v2", "dead orders.v2", "result shop.v1", "handle shop.v1")
    sent = found.pop("send orders")
    assert (sent.kind, sent.parent, {span.parent for span in found.values()}) == ("producer", above, {sent.ident})
    assert {name for name, span in found.items() if span.failed} == {"handle orders.v2", "dead orders.v2"}
    assert found["handle shop.v1"].attributes["url.path"] == "/back"

    ask(shop, "POST", "/v1/call/orders/broken", "x", traceparent=f"00-{4:032x}-{above}-01", Prefer="respond-async")
    retry = named(4, "retry orders.v2")["retry orders.v2"]
    assert retry.ended - retry.began >= 10**9
    assert collector.spans(f"{1:032x}") == [], "it was not sampled"


def test_sidecars_export_the_spans_of_sampled_messages(tmp_path: Path) -> None:
    with traced_mesh(tmp_path / "mesh", {}) as mesh:
        spans_from_end_to_end(mesh)


def tapped_from_end_to_end(mesh: TracedDevMesh) -> None:
    def tapped(path: str, **query: str) -> dict[str, Any]:
        """What is told of a message to `path` that passes while somebody taps."""
        target = f"/v1/tap?{urlencode({'tap': 'a', **query})}"

        def look() -> dict[str, Any] | None:
            ask(mesh.dev.control, "GET", target)
            send(mesh.shop, f"/v1/call/orders{path}", Authorization="Bearer 0123456789")
            said = ask(mesh.dev.control, "GET", target).body
            assert said["silent"] == []
            return next((each for each in said["messages"] if each["request"] == f"POST {path}"), None)

        return dict(until(look))

    found = tapped("/a", of="orders@2", payload="true")
    assert (found["from"], found["to"], found["code"], found["then"]) == ("shop", "orders.v2", 200, "answered")
    assert found["payload"]["request"]["body"] == "x"
    assert ["Authorization", "[redacted]"] in found["payload"]["request"]["headers"]
    assert tapped("/missing", tap="b", failed="true")["payload"] is None


@pytest.mark.rabbitmq
@pytest.mark.redis
@pytest.mark.long
def test_with_sidecars_of_their_own_and_real_servers(
    tmp_path: Path, rabbitmq: Cluster, broker_url: str, redis_url: str
) -> None:
    env = {"MESHQ_MANAGEMENT_URL": rabbitmq.management_url}
    with traced_mesh(tmp_path / "mesh", env, mesh="traced", broker=broker_url, registry=redis_url) as mesh:
        told_from_end_to_end(mesh.dev, mesh.shop)
        spans_from_end_to_end(mesh)
        tapped_from_end_to_end(mesh)
