"""`meshq-sidecar` exits with 64 and names the setting when it cannot start."""

import socket
import subprocess
import sys
from collections.abc import Mapping

import pytest

from tests.support.processes.pods import WAIT_TIMEOUT_SECONDS, environment
from tests.support.servers.processes import LOOPBACK, free_port

VALID = {
    "MESHQ_SERVICE": "orders",
    "MESHQ_SERVICE_VERSION": "1.0.0",
    "MESHQ_BROKER_URL": "amqp://guest:guest@localhost/x",
    "MESHQ_REGISTRY_URL": "redis://localhost",
}


def startup_error(settings: Mapping[str, str]) -> str:
    command = [sys.executable, "-m", "meshq_sidecar"]
    process = subprocess.run(
        command, env=environment(settings), capture_output=True, text=True, timeout=WAIT_TIMEOUT_SECONDS, check=False
    )
    assert process.returncode == 64, process.stderr
    assert "Traceback" not in process.stderr
    return process.stderr


def test_all_invalid_settings_are_reported_together() -> None:
    invalid = {
        "MESHQ_SERVICE": "Orders!",
        "MESHQ_BROKER_URL": "http://ada:s3cret@broker/",
        "MESHQ_PORT": "70000",
        "MESHQ_APP_TIMEOUT": "1 fortnight",
        "MESHQ_INTERCEPT": "8081",
        "MESHQ_APP_CONCURENCY": "3",
        "MESHQ_MAX_BODY": "1GiB",
        "MESHQ_TLS_KEY": "/nowhere/key.pem",
    }
    error = startup_error(invalid)
    for name in (*invalid, "MESHQ_SERVICE_VERSION", "MESHQ_REGISTRY_URL"):
        assert f"{name}: " in error
    assert "MESHQ_APP_CONCURRENCY" in error, "it suggests the right spelling"
    assert "s3cret" not in error


@pytest.mark.parametrize("url", ["amqp://ada:s3cret/x@broker/", "amqp://ada:s3cret@broker:99999/"])
def test_invalid_broker_url_is_reported_without_its_password(url: str) -> None:
    error = startup_error({**VALID, "MESHQ_BROKER_URL": url})
    assert "URL" in error
    assert "s3cret" not in error


def test_sidecar_exits_at_startup_if_its_port_is_in_use() -> None:
    with socket.create_server((LOOPBACK, 0)) as taken:
        port = str(taken.getsockname()[1])
        free = {f"MESHQ_{name}": str(free_port()) for name in ("PORT", "ADMIN_PORT")}
        error = startup_error({**VALID, **free, "MESHQ_DNS_PORT": port})
    assert port in error
    assert "MESHQ_DNS_PORT" in error
