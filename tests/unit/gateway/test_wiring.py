"""Gateway wiring: each component receives the store, the settings and the periodic work that it needs."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from meshq.gateway.app import Gateway
from meshq.gateway.config.loader import load_config
from meshq.settings import load_settings, with_instance_defaults
from tests.support.harness import Harness
from tests.support.harness.http import fetch

OPEN_ROUTES = "routes: [{rules: [{backendRefs: [orders]}]}]"


@asynccontextmanager
async def gateway(harness: Harness, folder: Path, text: str = OPEN_ROUTES, **settings: str) -> AsyncIterator[int]:
    """Run a gateway whose file has one listener and `text`, and yield its port."""
    port = harness.network.new_port()
    file = folder / f"gateway-{port}.yaml"
    file.write_text(f"listeners: [{{port: {port}}}]\n{text}")
    environment = {
        "MESHQ_SERVICE": "gateway",
        "MESHQ_SERVICE_VERSION": "1.0.0",
        "MESHQ_BROKER_URL": "embedded:",
        "MESHQ_REGISTRY_URL": "embedded:",
        "MESHQ_ADMIN_PORT": str(harness.network.new_port()),
    }
    servers = harness.connect_broker("gateway"), harness.connect_registry(), harness.store
    running = Gateway(
        load_config(file),
        ["127.0.0.1"],
        with_instance_defaults(load_settings(environment | settings)),
        *servers,
        harness.clock,
    )
    await running.start()
    try:
        await asyncio.sleep(0.5)
        yield port
    finally:
        await running.stop()


async def test_replicas_share_a_rate_limit_through_the_store(harness: Harness, tmp_path: Path) -> None:
    (await harness.start("orders")).app.respond_with(200)
    text = "routes: [{access: {rate: {requests: 3, per: 1h}}, rules: [{backendRefs: [orders]}]}]"
    async with gateway(harness, tmp_path, text) as first, gateway(harness, tmp_path, text) as second:
        statuses = []
        for port in (first, first, second, second):
            statuses.append((await fetch(port, "GET /")).status)
            await asyncio.sleep(1)
    assert statuses == [200, 200, 200, 429]


async def test_gateway_enforces_max_body_and_max_header_settings(harness: Harness, tmp_path: Path) -> None:
    (await harness.start("orders")).app.respond_with(200)
    async with gateway(harness, tmp_path, MESHQ_MAX_BODY="4KiB", MESHQ_MAX_HEADER="2KiB") as port:
        assert [(await fetch(port, "POST /", body=bytes(size))).status for size in (4096, 4097)] == [200, 413]
        assert (await fetch(port, "GET /", headers={"X-Big": "x" * 2048})).status == 431


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "seconds"),
    [("", 60), ("trustedProxies: [127.0.0.1]", 960), ("trustedProxies: [127.0.0.1]\nlimits: {idleTimeout: 5s}", 5)],
)
async def test_idle_connection_is_closed_after_the_idle_timeout(
    harness: Harness, tmp_path: Path, settings: str, seconds: int
) -> None:
    async with gateway(harness, tmp_path, f"{OPEN_ROUTES}\n{settings}") as port:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        started_at = harness.clock.monotonic()
        writer.write(b"GET / HTTP/1.1\r\nHost: shop.example\r\n\r\n")
        await reader.read()
        writer.close()
        assert seconds <= harness.clock.monotonic() - started_at <= seconds + 2


async def test_preview_cookie_reaches_a_release_with_weight_0(harness: Harness, tmp_path: Path) -> None:
    for version in ("1.0.0", "1.0.1"):
        (await harness.start("orders", version)).app.respond_with(200, version.encode())
    canary = {"match": {"version": "1.0.1"}, "weight": 0, "when": {"cookie": "preview", "value": "1"}}
    await harness.set_route("orders", split=[{"match": {"version": "1.0.0"}, "weight": 1}, canary])
    async with gateway(harness, tmp_path) as port:
        assert (await fetch(port, "GET /", headers={"Cookie": "a=b; preview=1"})).body == b"1.0.1"
        assert (await fetch(port, "GET /", headers={"Cookie": "a=b"})).body == b"1.0.0"
