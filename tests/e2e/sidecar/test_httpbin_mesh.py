"""Sends every case of httpbin_cases both directly and through the mesh, in each addressing mode and on each broker.

The status, the end-to-end headers and the body must be identical.
"""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.e2e.sidecar.differential import AddressingMode, Case, InvalidResponseError, app_host, compare, exchange
from tests.e2e.sidecar.httpbin_cases import CASES
from tests.support.processes import embedded_mesh
from tests.support.processes.pods import WAIT_TIMEOUT_SECONDS, SidecarProcess, environment, running_process_mesh
from tests.support.servers.processes import LOOPBACK, ServerProcess, free_port, is_listening, wait_for
from tests.support.servers.rabbitmq import Cluster
from tests.support.servers.redis import RedisDatabases

VERSION = "0.10.4"
MODES = [
    AddressingMode.PATH,
    *(
        pytest.param(mode, marks=pytest.mark.long)
        for mode in (AddressingMode.PROXY, AddressingMode.HOST, AddressingMode.PORT)
    ),
]
"""The modes differ only in how the address is read, which tests/unit/sidecar/outbound/test_proxy.py covers."""


class HttpbinPorts(NamedTuple):
    httpbin: int
    port: int
    """The port of the caller's sidecar."""
    intercepted: int
    """The port on which that sidecar intercepts calls to httpbin."""


@pytest.fixture(scope="module")
def httpbin(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    """Start httpbin and yield its port. All of its threads share one random generator."""
    folder = tmp_path_factory.mktemp("httpbin")
    port = free_port()
    options = ["--bind", f"{LOOPBACK}:{port}", "--threads", "8", "--no-control-socket", "--chdir", str(folder)]
    server = ServerProcess(
        [sys.executable, "-m", "gunicorn", *options, "httpbin:app"], folder / "gunicorn.log", environment({})
    )
    server.start()
    try:
        wait_for(lambda: is_listening(port), WAIT_TIMEOUT_SECONDS, "httpbin")
        yield port
    finally:
        server.stop()


@contextmanager
def on_rabbitmq(httpbin: int, request: pytest.FixtureRequest, folder: Path) -> Iterator[HttpbinPorts]:
    cluster: Cluster = request.getfixturevalue("rabbitmq")
    databases: RedisDatabases = request.getfixturevalue("redis_server")
    vhost, intercepted = cluster.new_vhost(), free_port()
    with running_process_mesh(cluster.url(vhost), databases.new_database(), folder) as found:
        callee = found.sidecar("httpbin", service_version=VERSION, app_port=str(httpbin))
        caller = found.sidecar("caller", intercept=f"{intercepted}=httpbin@0")
        _wait_for_both(caller, callee)
        yield HttpbinPorts(httpbin, caller.port, intercepted)
    cluster.delete_vhost(vhost)


@contextmanager
def on_embedded(httpbin: int, request: pytest.FixtureRequest, folder: Path) -> Iterator[HttpbinPorts]:
    ports = [free_port() for _ in range(7)]
    caller = {
        "MESHQ_SERVICE": "caller",
        "MESHQ_PORT": str(ports[0]),
        "MESHQ_ADMIN_PORT": str(ports[1]),
        "MESHQ_DNS_PORT": str(ports[5]),
        "MESHQ_INTERCEPT": f"{ports[2]}=httpbin@0",
    }
    callee = {
        "MESHQ_SERVICE": "httpbin",
        "MESHQ_SERVICE_VERSION": VERSION,
        "MESHQ_PORT": str(ports[3]),
        "MESHQ_ADMIN_PORT": str(ports[4]),
        "MESHQ_DNS_PORT": str(ports[6]),
        "MESHQ_APP_PORT": str(httpbin),
    }
    process = ServerProcess(embedded_mesh.command(callee, caller), folder / "pair.log", environment({}))
    process.start()
    try:
        wait_for(lambda: _can_call(ports[0]), WAIT_TIMEOUT_SECONDS, f"a call through {process.log}", poll=0.05)
        yield HttpbinPorts(httpbin, ports[0], ports[2])
    finally:
        process.stop()


def _wait_for_both(caller: SidecarProcess, callee: SidecarProcess) -> None:
    caller.wait_ready()
    callee.wait_ready()
    caller.wait(lambda: _can_call(caller.port), "httpbin in the caller's snapshot")


def _can_call(port: int) -> bool:
    try:
        host = app_host(AddressingMode.HOST, port)
        return exchange(Case("ready", "GET", "/status/200"), AddressingMode.HOST, port, host).status == 200
    except OSError, InvalidResponseError:
        return False


@pytest.fixture(
    scope="module",
    params=[pytest.param(on_rabbitmq, marks=[pytest.mark.rabbitmq, pytest.mark.redis, pytest.mark.long]), on_embedded],
)
def httpbin_ports(
    request: pytest.FixtureRequest, httpbin: int, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[HttpbinPorts]:
    with request.param(httpbin, request, tmp_path_factory.mktemp("mesh")) as found:
        yield found


def find_differences(case: Case, mode: AddressingMode, httpbin_ports: HttpbinPorts) -> list[str]:
    port = httpbin_ports.intercepted if mode is AddressingMode.PORT else httpbin_ports.port
    host = app_host(mode, port)
    try:
        direct = exchange(case, AddressingMode.DIRECT, httpbin_ports.httpbin, host)
        meshed = exchange(case, mode, port, host)
    except (OSError, InvalidResponseError) as error:
        return [f"{case.name}: {error!r}"]
    return [f"{case.name}: {difference}" for difference in compare(direct, meshed, mode)]


@pytest.mark.parametrize("mode", MODES, ids=lambda mode: mode.value)
def test_httpbin_responses_are_identical_directly_and_through_mesh(
    httpbin_ports: HttpbinPorts, mode: AddressingMode
) -> None:
    """The cases run sequentially, because some of them seed httpbin's random generator."""
    assert len(CASES) >= 80
    found = [difference for case in CASES for difference in find_differences(case, mode, httpbin_ports)]
    assert found == [], f"{len(found)} differences:\n" + "\n".join(found)
