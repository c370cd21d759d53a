"""Runs the lifecycle hooks of an injected pod in the order in which Kubernetes runs them."""

import signal
import subprocess
import sys
from pathlib import Path

from tests.support.processes.pods import WAIT_TIMEOUT_SECONDS, SidecarProcess, environment, http_request

SETTINGS = "brokerUrl: 'embedded:'\nregistryUrl: 'embedded:'\napiToken: secret\n"


def test_wait_and_drain_hooks_succeed_against_a_sidecar_that_requires_an_api_token(tmp_path: Path) -> None:
    """The hooks also work when the sidecar requires an API token that comes from its Secret."""
    secret = tmp_path / "sidecar.yaml"
    secret.write_text(SETTINGS)
    sidecar = SidecarProcess("orders", {"MESHQ_CONFIG": str(secret)}, tmp_path / "log")
    hook_env = environment(
        {
            "MESHQ_SERVICE": "orders",
            "MESHQ_SERVICE_VERSION": "1.0.0",
            "MESHQ_CONFIG": str(secret),
            "MESHQ_PORT": str(sidecar.port),
            "MESHQ_ADMIN_PORT": str(sidecar.admin_port),
        }
    )
    hook = [sys.executable, "-m", "meshq_sidecar"]
    with subprocess.Popen([*hook, "wait"], env=hook_env) as waiting:
        try:
            sidecar.start()
            assert waiting.wait(WAIT_TIMEOUT_SECONDS) == 0
            assert (
                subprocess.run([*hook, "drain"], env=hook_env, timeout=WAIT_TIMEOUT_SECONDS, check=False).returncode
                == 0
            )
            assert http_request(sidecar.admin_port, "/drained?timeout=5s").status == 200
        finally:
            waiting.kill()
            sidecar.stop()
    result = subprocess.run(
        [*hook, "drain"], env=hook_env, timeout=WAIT_TIMEOUT_SECONDS, check=False, capture_output=True, text=True
    )
    assert result.returncode == 1
    assert "meshq-sidecar drain: the sidecar is not responding" in result.stderr


def test_sigusr1_drains_the_sidecar_without_stopping_it(tmp_path: Path) -> None:
    sidecar = SidecarProcess(
        "orders", {"MESHQ_BROKER_URL": "embedded:", "MESHQ_REGISTRY_URL": "embedded:"}, tmp_path / "log"
    )
    try:
        sidecar.start().wait_ready()
        sidecar.terminate(signal.SIGUSR1)
        assert http_request(sidecar.port, "/v1/self/drain/wait").status == 200
    finally:
        sidecar.stop()
