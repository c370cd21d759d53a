"""How an injected pod begins and ends: its hooks, in the order in which Kubernetes runs them."""

import subprocess
import sys
from pathlib import Path

from tests.support.processes.pods import PATIENCE, Sidecar, ask, environment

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
