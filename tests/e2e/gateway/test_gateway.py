"""`meshq gateway` as docs/gateway.md has it, on the real broker: a service that comes late, and a gateway that ends."""

import json
import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.support.documents import code_blocks
from tests.support.processes.pods import PATIENCE, ROOT, ask, environment, mesh
from tests.support.servers.processes import ServerProcess, free_port, wait_for

pytestmark = [pytest.mark.rabbitmq, pytest.mark.redis]

SHOP = {"Host": "shop.example"}


def test_requests_wait_for_a_service_that_comes_late_and_a_gateway_ends_after_its_answers(
    broker_url: str, redis_url: str, tmp_path: Path
) -> None:
    port, admin_port = free_port(), free_port()
    example = next(block.text for block in code_blocks(ROOT / "docs" / "gateway.md") if block.language == "yaml")
    patient = example.replace("backendRefs", "timeouts: {request: 10m}\n        backendRefs")
    (tmp_path / "gateway.yaml").write_text(patient.replace("8080", str(port)))
    settings = {
        "MESHQ_BROKER_URL": broker_url,
        "MESHQ_REGISTRY_URL": redis_url,
        "MESHQ_ADMIN_PORT": str(admin_port),
        "MESHQ_DRAIN_TIMEOUT": f"{PATIENCE:g}s",
        "MESHQ_LOG_FORMAT": "text",
    }
    command = [sys.executable, "-m", "meshq", "gateway", "--config", "gateway.yaml", "--listen", "127.0.0.1"]
    gateway = ServerProcess(command, tmp_path / "gateway.log", environment(settings), tmp_path)

    def metric(name: str) -> float:
        lines = ask(admin_port, "/metrics").body.decode().splitlines()
        return sum(float(line.split()[-1]) for line in lines if line.startswith(f"meshq_{name}"))

    with mesh(broker_url, redis_url, tmp_path / "mesh") as found, ThreadPoolExecutor(16) as threads:
        first = found.pod("orders")
        first.sidecar.wait_ready()
        first.sidecar.stop()
        gateway.start()
        try:
            wait_for(lambda: _ready(admin_port), PATIENCE, "the gateway")
            waiting = [
                threads.submit(ask, port, "/orders/7", "POST", SHOP, b"%d" % number, 3 * PATIENCE)
                for number in range(8)
            ]
            accepted = ask(port, "/reports", "POST", SHOP, b"2026")
            assert accepted.status == 202
            wait_for(lambda: metric("outbound_in_flight") == 8, PATIENCE, "eight requests in the queue")
            second = found.pod("orders")
            assert sorted(each.result().body for each in waiting) == [b"%d" % number for number in range(8)]
            url = str(accepted.headers["Location"])
            wait_for(lambda: ask(port, url, headers=SHOP).status == 200, PATIENCE, "the answer of the report")
            assert ask(port, url, headers=SHOP).body == b"2026"

            second.app.mode("slow")
            last = threads.submit(ask, port, "/orders/last", "GET", SHOP)
            second.app.wait_handled("/orders/last")
            gateway.send(signal.SIGTERM)
            second.app.mode("well")
            assert last.result().status == 200
            wait_for(lambda: not gateway.running, PATIENCE, "the end of the gateway")
            assert gateway.exit_code == 0, gateway.log.read_text()
        finally:
            gateway.stop()
    assert "Traceback" not in gateway.log.read_text()


def _ready(port: int) -> bool:
    try:
        return bool(json.loads(ask(port, "/readyz", timeout=5).body)["ready"])
    except OSError:
        return False
