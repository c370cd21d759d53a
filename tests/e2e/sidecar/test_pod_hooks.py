"""How an injected pod begins and ends: its hooks, in the order in which Kubernetes runs them."""

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.support.processes.pods import PATIENCE, Sidecar, ask, environment, mesh

SETTINGS = "brokerUrl: 'embedded:'\nregistryUrl: 'embedded:'\napiToken: secret\n"


def test_wait_ends_once_the_sidecar_answers_and_drain_drains_it(tmp_path: Path) -> None:
    """Also where the token that the sidecar asks for is in its Secret."""
    secret = tmp_path / "sidecar.yaml"
    secret.write_text(SETTINGS)
    sidecar = Sidecar("orders", {"MESHQ_CONFIG": str(secret)}, tmp_path / "log")
    beside = environment(
        {
            "MESHQ_SERVICE": "orders",
            "MESHQ_SERVICE_VERSION": "1.0.0",
            "MESHQ_CONFIG": str(secret),
            "MESHQ_PORT": str(sidecar.port),
            "MESHQ_ADMIN_PORT": str(sidecar.admin_port),
        }
    )
    hook = [sys.executable, "-m", "meshq_sidecar"]
    with subprocess.Popen([*hook, "wait"], env=beside) as waiting:
        try:
            sidecar.start()
            assert waiting.wait(PATIENCE) == 0
            assert subprocess.run([*hook, "drain"], env=beside, timeout=PATIENCE, check=False).returncode == 0
            assert ask(sidecar.admin_port, "/drained?timeout=5s").status == 200
        finally:
            waiting.kill()
            sidecar.stop()
    gone = subprocess.run([*hook, "drain"], env=beside, timeout=PATIENCE, check=False, capture_output=True, text=True)
    assert gone.returncode == 1
    assert "meshq-sidecar drain: the sidecar does not answer" in gone.stderr


@pytest.mark.rabbitmq
@pytest.mark.redis
def test_a_pod_that_is_evicted_answers_what_it_has_and_says_its_last_words(
    broker_url: str, redis_url: str, tmp_path: Path
) -> None:
    """Both preStop hooks run at once; the app is told to end once its own has ended, and the sidecar once the app is gone."""
    with mesh(broker_url, redis_url, tmp_path / "mesh") as world, ThreadPoolExecutor() as threads:
        orders, billing, shop = world.pod("orders"), world.pod("billing"), world.sidecar("shop")
        for sidecar in (orders.sidecar, billing.sidecar, shop):
            sidecar.wait_ready()
        shop.wait(lambda: shop.instances("orders"), "orders known")
        orders.sidecar.wait(lambda: orders.sidecar.instances("billing"), "billing known")
        asked = threads.submit(shop.call, "orders@1", "/hold/x", "POST")
        orders.app.wait_handled("/hold/x")

        ask(orders.sidecar.port, "/v1/self/drain", "POST", {"Meshq-Api": "1"}, b"")
        hook = threads.submit(ask, orders.sidecar.admin_port, "/drained?timeout=120s", timeout=120)
        orders.sidecar.wait(lambda: orders.sidecar.checks()["drain"] == "draining", "draining")
        assert not hook.done()
        orders.app.release("x")
        assert (asked.result().status, hook.result().status) == (200, 200)

        # What an app does when it gets its SIGTERM.
        assert orders.sidecar.call("billing@1", "/last", "POST").status == 200
        accepted = orders.sidecar.call("billing@1", "/last-durable", "POST", {"Prefer": "respond-async"})
        assert accepted.status == 202
        orders.app.kill()
        orders.sidecar.terminate()
        assert orders.sidecar.wait_exit() == 0
        billing.app.wait_handled("/last-durable")
