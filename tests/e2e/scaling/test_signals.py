"""`meshq signals` on a real mesh: scaling from and to zero, its APIs, shutdown and startup errors.

The read-only tests share one mesh and three server replicas. One replica runs in this process, scales a Deployment in
tests/support/fakes/kube_api.py and serves TLS. The other two are subprocesses, which read RabbitMQ's management API and
its Prometheus endpoints respectively.
"""

import http.client
import json
import socket
import ssl
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import NamedTuple

import pytest
import trustme

from tests.support.fakes.kube_api import FakeKubeApi, running_kube_api
from tests.support.processes.cli import CliDriver
from tests.support.processes.pods import (
    WAIT_TIMEOUT_SECONDS,
    ProcessMesh,
    SidecarProcess,
    environment,
    running_process_mesh,
)
from tests.support.processes.signals import (
    EXTERNAL_METRICS_PATH,
    KedaClient,
    KedaStubs,
    SignalsHttpClient,
    SignalsProcess,
    load_keda_stubs,
    running_signals,
    signals_in_thread,
)
from tests.support.servers.processes import LOOPBACK, ServerProcess, free_port, is_listening, wait_for
from tests.support.servers.rabbitmq import Cluster
from tests.support.servers.redis import RedisDatabases

pytestmark = [pytest.mark.rabbitmq, pytest.mark.redis]

STATUS_KEYS = [
    "service", "version", "topic", "replicas", "desired", "reason", "ready", "inFlight", "arrivalRate", "serviceSeconds",
    "oldestAgeSeconds", "stale",
]  # fmt: skip
PARKED_MESSAGES = 7
"""Number of messages sent to a service that is never started."""
SCALE = {"min": 0, "max": 5, "wait": "1s", "lead": "1s", "idle": "2s", "stabilization": "2s"}
ASYNC = {"Prefer": "respond-async"}


class SignalsReplicas(NamedTuple):
    mesh: ProcessMesh
    caller: SidecarProcess
    cli: CliDriver
    """A CLI that connects directly to the broker and registry."""
    settings: dict[str, str]
    """The settings of a server for this mesh, without the MESHQ_ prefix."""
    cluster: FakeKubeApi
    leader: SignalsHttpClient
    https_port: int
    """The leader's HTTPS port."""
    ssl_context: ssl.SSLContext
    via_management_api: SignalsProcess
    via_prometheus: SignalsProcess


@pytest.fixture(scope="module")
def stub(tmp_path_factory: pytest.TempPathFactory) -> KedaStubs:
    return load_keda_stubs(tmp_path_factory.mktemp("stubs"))


@pytest.fixture(scope="module")
def replicas(
    rabbitmq: Cluster, redis_server: RedisDatabases, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[SignalsReplicas]:
    folder = tmp_path_factory.mktemp("signals")
    vhost, registry = rabbitmq.new_vhost(), redis_server.new_database()
    settings = {"broker_url": rabbitmq.url(vhost), "registry_url": registry, "management_url": rabbitmq.management_url}
    api = FakeKubeApi()
    api.add("sleeper", 0)
    with ExitStack() as stack:
        access = stack.enter_context(running_kube_api(api, folder))
        process_mesh = stack.enter_context(running_process_mesh(settings["broker_url"], registry, folder / "mesh"))
        cli = CliDriver(folder, **to_environment(settings))
        scale_to_zero(process_mesh, cli, folder, "sleeper", "parked")
        caller = process_mesh.sidecar("caller").wait_ready()
        for number in range(PARKED_MESSAGES):
            assert caller.call("parked", f"/{number}", "POST", ASYNC).status == 202
        ssl_context, files = issue_certificate(folder)
        direct = {"MESHQ_SIGNALS_DIRECT": "shop/sleeper=sleeper@1", **files}
        ports = stack.enter_context(signals_in_thread(to_environment(settings) | direct, access))
        leader = SignalsHttpClient(ports.http)
        wait_for(lambda: leader.is_leader, WAIT_TIMEOUT_SECONDS, "a leader")
        via_management_api = stack.enter_context(running_signals(folder / "asks.log", **settings))
        urls = rabbitmq.prometheus_urls
        via_prometheus = stack.enter_context(running_signals(folder / "scrapes.log", **settings, prometheus_urls=urls))
        for server in (via_management_api, via_prometheus):
            server.wait_ready()
            server.wait(lambda server=server: _has_statistics(server), "the counts")  # type: ignore[misc]
        # It samples on its own schedule, so its latest statistics may be older than the other replicas'.
        wait_for(lambda: _has_statistics(leader), WAIT_TIMEOUT_SECONDS, "the leader's counts")
        yield SignalsReplicas(
            process_mesh,
            caller,
            cli,
            settings,
            api,
            leader,
            ports.https,
            ssl_context,
            via_management_api,
            via_prometheus,
        )
    redis_server.release_database(registry)
    rabbitmq.delete_vhost(vhost)


def _has_statistics(server: SignalsHttpClient) -> bool:
    rows = server.scale_rows()
    return bool(rows) and rows["sleeper.v1"]["desired"] == 0 and rows["parked.v1"]["ready"] == PARKED_MESSAGES


def to_environment(settings: dict[str, str]) -> dict[str, str]:
    return {f"MESHQ_{name.upper()}": value for name, value in settings.items()}


def scale_to_zero(mesh: ProcessMesh, cli: CliDriver, folder: Path, *services: str) -> None:
    """Run each service once, allow it zero replicas, and stop it."""
    pods = [mesh.pod(service) for service in services]
    for pod, service in zip(pods, services, strict=True):
        pod.sidecar.wait_ready()
        file = folder / f"{service}.yaml"
        file.write_text(json.dumps({"service": service, "scale": SCALE}))
        cli.run_ok("route", "set", service, "--file", str(file))
        pod.sidecar.stop()
        pod.app.kill()


def issue_certificate(folder: Path) -> tuple[ssl.SSLContext, dict[str, str]]:
    """Return a client TLS context, and the server settings for a certificate that it trusts."""
    authority = trustme.CA()
    issued = authority.issue_cert("localhost")
    key, cert = folder / "signals.key", folder / "signals.crt"
    issued.private_key_pem.write_to_path(str(key))
    for pem in issued.cert_chain_pems:
        pem.write_to_path(str(cert), append=True)
    ssl_context = ssl.create_default_context()
    authority.configure_trust(ssl_context)
    return ssl_context, {"MESHQ_SIGNALS_CERT": str(cert), "MESHQ_SIGNALS_KEY": str(key)}


# --- APIs for Kubernetes ---


def test_service_scales_from_zero_handles_message_and_returns_to_zero(
    replicas: SignalsReplicas, stub: KedaStubs
) -> None:
    servers = replicas.via_management_api, replicas.via_prometheus
    with ExitStack() as stack:
        kedas = [stack.enter_context(closing(KedaClient(server.grpc_port, stub))) for server in servers]
        streams = [stack.enter_context(keda.stream("sleeper")) for keda in kedas]
        for stream in streams:
            stream.wait_for_value(False, 0.0)
        assert [keda.desired_replicas("sleeper") for keda in kedas] == [0, 0]

        sent_at = time.monotonic()
        assert replicas.caller.call("sleeper", "/1", "POST", ASYNC).status == 202
        for stream in streams:
            stream.wait_for_value(True, sent_at)
        assert all(keda.desired_replicas("sleeper") >= 1 and keda.is_active("sleeper") for keda in kedas)
        wait_for(
            lambda: replicas.cluster.deployments["sleeper"].replicas == 1,
            WAIT_TIMEOUT_SECONDS,
            "the Deployment at 1",
            poll=0.01,
        )

        pod = replicas.mesh.pod("sleeper")
        pod.app.wait_handled("/1")
        handled_at = time.monotonic()
        for stream, keda in zip(streams, kedas, strict=True):
            stream.wait_for_value(False, handled_at)
            assert keda.desired_replicas("sleeper") == 0
            assert not keda.is_active("sleeper")
        wait_for(
            lambda: replicas.cluster.deployments["sleeper"].replicas == 0, WAIT_TIMEOUT_SECONDS, "the Deployment at 0"
        )
        pod.kill()


def test_three_signals_servers_report_the_same_desired_replicas(replicas: SignalsReplicas) -> None:
    rows = [
        server.scale_rows()["parked.v1"]
        for server in (replicas.leader, replicas.via_management_api, replicas.via_prometheus)
    ]
    assert {(row["desired"], row["replicas"], row["ready"], row["inFlight"]) for row in rows} == {
        (1, 0, PARKED_MESSAGES, 0)
    }


def test_external_metrics_are_served_over_tls(replicas: SignalsReplicas) -> None:
    connection = http.client.HTTPSConnection(
        "localhost", replicas.https_port, timeout=WAIT_TIMEOUT_SECONDS, context=replicas.ssl_context
    )
    items = []

    def read_metric() -> bool:
        connection.request(
            "GET", f"{EXTERNAL_METRICS_PATH}/meshq-waiting-messages?labelSelector=service%3Dparked,version%3D1"
        )
        response = connection.getresponse()
        body = json.loads(response.read())
        assert response.status in (200, 503), body
        items.extend(body.get("items", ()))
        return response.status == 200

    with closing(connection):
        # 503 is the correct response until the next sample if the broker needed over 4 s to report its statistics.
        wait_for(read_metric, WAIT_TIMEOUT_SECONDS, "fresh statistics")
    assert [(item["value"], item["metricLabels"]["topic"]) for item in items] == [(str(PARKED_MESSAGES), "parked.v1")]


# --- CLI and control API ---


@pytest.mark.long
def test_scale_status_is_identical_via_signals_server_control_api_and_direct_access(
    replicas: SignalsReplicas, tmp_path: Path
) -> None:
    port = free_port()
    command = [sys.executable, "-m", "meshq", "control", "--port", str(port)]
    control = ServerProcess(command, tmp_path / "control.log", environment(to_environment(replicas.settings)))
    control.start()
    try:
        wait_for(lambda: is_listening(port), WAIT_TIMEOUT_SECONDS, "the control API")
        option_sets = [["--control", replicas.via_management_api.url], ["--control", f"http://{LOOPBACK}:{port}"], []]
        statuses = [replicas.cli.json("scale", "status", *options) for options in option_sets]
        explained = [replicas.cli.json("scale", "explain", "parked@1", *options) for options in option_sets[:2]]
    finally:
        control.stop()
    for rows in statuses:
        assert [list(row) for row in rows] == [STATUS_KEYS] * len(rows)
        (parked,) = (row for row in rows if row["topic"] == "parked.v1")
        assert (parked["ready"], parked["replicas"], parked["desired"], parked["stale"]) == (
            PARKED_MESSAGES,
            0,
            1,
            False,
        )
    for (row,) in explained:
        assert list(row)[: len(STATUS_KEYS)] == STATUS_KEYS
        assert row["terms"]["waiting"] == PARKED_MESSAGES
        assert row["policy"]["idle"] == "2s"


def test_scale_command_fails_for_an_unknown_service_or_version_or_an_unreachable_server(
    replicas: SignalsReplicas,
) -> None:
    nowhere = f"http://{LOOPBACK}:{free_port()}"
    commands = [
        ("explain", "nobody", "--control", replicas.via_management_api.url),
        ("explain", "parked@9", "--control", replicas.via_management_api.url),
        ("status", "--control", nowhere),
    ]
    results = [replicas.cli.run("scale", *arguments) for arguments in commands]
    assert [result.stdout for result in results] == [""] * 3
    unknown, other_major, unreachable = results
    assert (unknown.returncode, unknown.stderr.startswith("meshq: no scaling signal for nobody")) == (1, True)
    assert (other_major.returncode, other_major.stderr) == (
        1,
        "meshq: parked has no v9; it has v1\n",
    )
    assert (unreachable.returncode, f"{nowhere} cannot be reached" in unreachable.stderr) == (69, True)


# --- shutdown and startup errors ---


def test_server_exits_cleanly_on_sigterm_with_connected_clients(
    replicas: SignalsReplicas, stub: KedaStubs, tmp_path: Path
) -> None:
    with ExitStack() as stack:
        server = stack.enter_context(running_signals(tmp_path / "signals.log", **replicas.settings)).wait_ready()
        keda = stack.enter_context(closing(KedaClient(server.grpc_port, stub)))
        stream = stack.enter_context(keda.stream("parked"))
        stream.wait_for_value(True, 0.0)
        idle = stack.enter_context(
            closing(http.client.HTTPConnection(LOOPBACK, server.port, timeout=WAIT_TIMEOUT_SECONDS))
        )
        idle.request("GET", "/metrics")
        idle.getresponse().read()
        half = stack.enter_context(socket.create_connection((LOOPBACK, server.port)))
        half.sendall(b"GET /metrics HTTP/1.1\r\nHost: signals\r\n")
        assert server.terminate() == 0
        stream.join()
        assert not stream.failed, "KEDA comes back sooner after an end without an error"


@pytest.mark.long  # starts a process for one error message
def test_startup_error_message_names_the_port_that_is_in_use(replicas: SignalsReplicas, tmp_path: Path) -> None:
    taken = {"--grpc-port": replicas.via_management_api.grpc_port, "--http-port": replicas.via_management_api.port}
    for option, port in taken.items():
        ports = {"--grpc-port": 0, "--http-port": 0} | {option: port}
        result = run_signals(replicas, tmp_path, *(f"{name}={number}" for name, number in ports.items()))
        assert result.returncode == 64
        assert result.stderr.splitlines()[-1].startswith(f"meshq: {option}: port {port}: ")


@pytest.mark.long  # starts a process for one error message
def test_startup_error_message_names_the_missing_dependency(replicas: SignalsReplicas, tmp_path: Path) -> None:
    for missing, settings in (("grpc", {}), ("httpx2", {"MESHQ_SIGNALS_DIRECT": "shop/sleeper=sleeper@1"})):
        result = run_signals(
            replicas, tmp_path, "--grpc-port=0", "--http-port=0", prelude=hide_module_script(missing), **settings
        )
        assert result.returncode == 64
        assert result.stderr.splitlines()[-1].startswith(
            f"meshq: {missing} is not installed: run `pip install '.[cli]'`"
        )


@pytest.mark.long  # a variation of how the server exits
def test_signals_server_exits_with_1_when_reading_queue_statistics_raises_unexpectedly(
    replicas: SignalsReplicas, tmp_path: Path
) -> None:
    """Otherwise the server would keep serving its last decisions as if they were fresh."""
    result = run_signals(replicas, tmp_path, "--grpc-port=0", "--http-port=0", prelude=CRASH_SAMPLER_SCRIPT)
    assert result.returncode == 1
    assert "RuntimeError: nobody expected this" in result.stderr
    assert result.stderr.splitlines()[-1].startswith("meshq: `meshq signals` can no longer read the state of the mesh")


CRASH_SAMPLER_SCRIPT = """
from meshq.broker.rabbitmq.management import ManagementQueueStats
async def queues(self):
    raise RuntimeError("nobody expected this")
ManagementQueueStats.queues = queues
"""


def hide_module_script(module: str) -> str:
    return f"import sys; sys.modules[{module!r}] = None"


def run_signals(
    replicas: SignalsReplicas, folder: Path, *options: str, prelude: str = "", **settings: str
) -> subprocess.CompletedProcess[str]:
    """Run a `meshq signals` that is expected to exit, after executing `prelude` in its process."""
    arguments = ["signals", "--listen", LOOPBACK, *options]
    script = f"{prelude}\nimport sys; sys.argv[1:] = {arguments!r}\nfrom meshq.__main__ import main; main()"
    env = environment({"MESHQ_LOG_FORMAT": "text", **to_environment(replicas.settings), **settings})
    return subprocess.run(
        [sys.executable, "-c", script],
        cwd=folder,
        env=env,
        capture_output=True,
        text=True,
        timeout=WAIT_TIMEOUT_SECONDS,
        check=False,
    )
