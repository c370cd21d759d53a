"""Runs the sidecar image next to an app, as in a pod: they share a network namespace, and reach servers by name."""

import http.client
import json
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

import pytest
from testcontainers.core.container import DockerContainer
from testcontainers.core.network import Network

from tests.support.servers.docker import built_image, create_container, networked_servers
from tests.support.servers.processes import LOOPBACK, free_port, wait_for

pytestmark = pytest.mark.docker

APP_PORT, ADMIN_PORT = 8000, 3601
READY_TIMEOUT_SECONDS = 60


class ContainerPair(NamedTuple):
    sidecar: DockerContainer
    ports: dict[int, int]
    """The host port to which each port of the app's container is published."""

    def get(self, port: int, path: str) -> tuple[int, http.client.HTTPMessage, bytes]:
        connection = http.client.HTTPConnection(LOOPBACK, self.ports[port], timeout=35)
        try:
            connection.request("GET", path)
            response = connection.getresponse()
            return response.status, response.headers, response.read()
        finally:
            connection.close()

    def ready(self) -> bool:
        try:
            return self.get(ADMIN_PORT, "/readyz")[0] == 200
        except OSError, http.client.HTTPException:
            return False


class ContainerPairs(NamedTuple):
    orders: ContainerPair
    billing: ContainerPair


@pytest.fixture(scope="module")
def pairs() -> Iterator[ContainerPairs]:
    """Two apps with a sidecar each, both ready, on a network with RabbitMQ and Redis."""
    with ExitStack() as stack:
        image = stack.enter_context(built_image("meshq-sidecar:test"))
        network = stack.enter_context(networked_servers()).network
        pairs = ContainerPairs(*(stack.enter_context(_pair(name, image, network)) for name in ContainerPairs._fields))
        for pair in pairs:
            _wait_ready(pair)
        yield pairs


@contextmanager
def _pair(service: str, image: str, network: Network) -> Iterator[ContainerPair]:
    ports = {APP_PORT: free_port(), ADMIN_PORT: free_port()}
    app = create_container("python:3.15-slim", ports).with_network(network).with_env("SERVICE", service)
    app.with_volume_mapping(Path(__file__).with_name("container_app.py"), "/app.py").with_command("python3 -u /app.py")
    with app:
        sidecar = DockerContainer(image).with_envs(
            MESHQ_SERVICE=service,
            MESHQ_SERVICE_VERSION="1.2.3",
            MESHQ_APP_PORT=str(APP_PORT),
            MESHQ_BROKER_URL="amqp://guest:guest@rabbitmq:5672/%2F",
            MESHQ_REGISTRY_URL="redis://redis:6379",
        )
        # The same as in an injected pod.
        sidecar.with_kwargs(
            network_mode=f"container:{app.get_container_id()}",
            read_only=True,
            cap_drop=["ALL"],
            security_opt=["no-new-privileges"],
        )
        with sidecar:
            yield ContainerPair(sidecar, ports)


def _wait_ready(pair: ContainerPair) -> None:
    try:
        wait_for(pair.ready, READY_TIMEOUT_SECONDS, "the sidecar is ready")
    except TimeoutError as error:
        raise TimeoutError(f"{error}; it says:\n{_logs(pair.sidecar)}") from None


def _logs(running: DockerContainer) -> str:
    out, err = running.get_logs()
    return (out + err).decode(errors="replace")[-2000:]


@pytest.mark.parametrize(("caller", "callee"), [("orders", "billing"), ("billing", "orders")])
def test_app_calls_other_app_through_sidecar_container(pairs: ContainerPairs, caller: str, callee: str) -> None:
    from_pair: ContainerPair = getattr(pairs, caller)
    status, headers, body = from_pair.get(APP_PORT, f"/relay/{callee}@1/hello?name=Ann")
    assert status == 200, (body, _logs(from_pair.sidecar))
    payload = json.loads(body)
    assert payload["service"] == callee
    assert payload["path"] == "/hello?name=Ann"
    assert headers["Meshq-Served-By"].startswith(f"{callee}/1.2.3/")


def test_call_to_unregistered_service_returns_unknown_service(pairs: ContainerPairs) -> None:
    status, headers, _ = pairs.orders.get(APP_PORT, "/relay/nobody/hello")
    assert (status, headers["Meshq-Error"]) == (404, "unknown-service")


def test_sidecar_image_runs_as_non_root_without_pip(pairs: ContainerPairs) -> None:
    sidecar = pairs.orders.sidecar
    assert sidecar.exec(["id", "-u"]).output.strip() == b"65532"
    assert sidecar.exec(["python", "-m", "pip", "--version"]).exit_code == 1


def test_sidecar_image_adds_less_than_80_mb_to_base(pairs: ContainerPairs) -> None:
    """The layer is about 66 MB, of which bytecode takes 21 and the S3 client 13.

    Without the bytecode, every start would compile it. `make release` checks the whole compressed image, but here the
    base may be a larger substitute for the public one.
    """
    size = pairs.orders.sidecar.exec(["du", "--summarize", "--bytes", "/opt/meshq"]).output
    assert int(size.split()[0]) < 80_000_000


def test_sidecar_image_healthcheck_passes(pairs: ContainerPairs) -> None:
    check = pairs.orders.sidecar.get_wrapped_container().attrs["Config"]["Healthcheck"]["Test"]
    assert pairs.orders.sidecar.exec(check[1:]).exit_code == 0


def test_sidecar_container_exits_with_0_when_stopped(pairs: ContainerPairs) -> None:
    sidecar = pairs.billing.sidecar.get_wrapped_container()
    sidecar.stop(timeout=30)
    try:
        assert sidecar.wait()["StatusCode"] == 0, _logs(pairs.billing.sidecar)
    finally:
        sidecar.start()
        _wait_ready(pairs.billing)
