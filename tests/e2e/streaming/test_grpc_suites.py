"""gRPC's interoperability tests and Connect's conformance suite, through two sidecars on RabbitMQ.

`make need-grpc-suites` builds their programs from tests/third_party/grpc_suites.
"""

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support import ROOT
from tests.support.processes.pods import ProcessMesh, SidecarProcess, environment, running_process_mesh
from tests.support.servers.processes import ServerProcess, free_port
from tests.support.servers.rabbitmq import Cluster
from tests.support.servers.requirements import MissingRequirementError

pytestmark = [pytest.mark.rabbitmq, pytest.mark.redis, pytest.mark.long]

PROGRAMS = ROOT / "build" / "grpc-suites"
INTEROP_TESTS = """empty_unary large_unary client_streaming server_streaming ping_pong empty_stream custom_metadata
timeout_on_sleeping_server cancel_after_begin cancel_after_first_response status_code_and_message special_status_message
unimplemented_method unimplemented_service orca_per_rpc orca_oob rpc_soak channel_soak""".split()  # noqa: SIM905
"""All tests of grpc-go's client that need neither TLS nor Google's credentials."""
ORCA_OPTION = '--service_config_json={"loadBalancingConfig": [{"test_backend_metrics_load_balancer": {}}]}'
FEATURES = {
    "versions": ["HTTP_VERSION_2"],
    "protocols": ["PROTOCOL_GRPC"],
    "codecs": ["CODEC_PROTO"],
    "supportsTls": False,
}
ANNOUNCE_OTHER_PORT = """
import os, sys, time, urllib.request
program, app_port, port, ready_url = sys.argv[1:]
reader, writer = os.pipe()
if os.fork():
    os.dup2(writer, 1)
    os.execv(program, [program, "-bind", "127.0.0.1", "-port", app_port])
os.read(reader, 100)
while True:
    try:
        urllib.request.build_opener(urllib.request.ProxyHandler({})).open(ready_url)
        break
    except OSError:
        time.sleep(0.05)
message = b"\\x0a\\x09127.0.0.1\\x10" + bytes((int(port) & 127 | 128, int(port) >> 7 & 127 | 128, int(port) >> 14))
os.write(1, len(message).to_bytes(4, "big") + message)
"""
"""Starts the suite's server, and replaces the port in its `ServerCompatResponse` once its sidecar is ready."""


class Route:
    """Two sidecars, which carry calls from `port` to `app_port`."""

    def __init__(self, mesh: ProcessMesh) -> None:
        self.port, self.app_port = free_port(), free_port()
        self.receiver: SidecarProcess = mesh.sidecar("suite", app_port=str(self.app_port))
        caller = mesh.sidecar("web", intercept=f"{self.port}=suite@1").wait_ready()
        caller.wait(lambda: caller.instances("suite"), "suite known")


@pytest.fixture
def route(rabbitmq: Cluster, vhost: str, redis_url: str, tmp_path: Path) -> Iterator[Route]:
    if not (PROGRAMS / "connectconformance").exists():
        raise MissingRequirementError("the gRPC suites are missing: install Go and run `make need-grpc-suites`")
    with running_process_mesh(rabbitmq.url(vhost), redis_url, tmp_path / "mesh") as mesh:
        yield Route(mesh)


def run(program: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    command = [str(PROGRAMS / program), *arguments]
    return subprocess.run(command, env=environment({}), capture_output=True, text=True, timeout=300, check=False)


def test_interoperability_tests_pass(route: Route, tmp_path: Path) -> None:
    server = ServerProcess([str(PROGRAMS / "server"), f"--port={route.app_port}"], tmp_path / "server.log")
    server.start()
    try:
        route.receiver.wait_ready()
        target = "--server_host=127.0.0.1", f"--server_port={route.port}"
        results = {
            test: run("client", *target, f"--test_case={test}", *[ORCA_OPTION] * ("orca" in test))
            for test in INTEROP_TESTS
        }
    finally:
        server.kill()

    assert {test: result.stderr for test, result in results.items() if result.returncode} == {}


def test_conformance_suite_has_the_same_results_as_without_the_mesh(route: Route, tmp_path: Path) -> None:
    (config := tmp_path / "features.yaml").write_text(json.dumps({"features": FEATURES}))

    def list_failures(port: int) -> list[str]:
        ready_url = f"http://127.0.0.1:{route.receiver.admin_port}/readyz"
        server = str(PROGRAMS / "grpcserver"), str(route.app_port), str(port), ready_url
        options = "--mode=server", f"--conf={config}", "--max-servers=1", "--parallel=4"
        output = run("connectconformance", *options, "--", sys.executable, "-c", ANNOUNCE_OTHER_PORT, *server).stdout
        print(output)
        assert "Total cases: 374" in output
        return sorted(re.findall(r"^FAILED: (.*):$", output, re.MULTILINE))

    meshed, direct = list_failures(route.port), list_failures(route.app_port)

    assert meshed == direct
    assert len(direct) == 4, "the suite's known failures of grpc-go"
