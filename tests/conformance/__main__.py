"""`make conformance`: runs the official Gateway API conformance suite against `meshq gateway`.

It uses a real Kubernetes API server. The suite's backends are services of an in-process mesh. Failures are printed; if
there are none, `--write` generates a documentation page from the report. Other arguments are passed to the suite, such
as `-run-test=HTTPRouteWeight` or `-debug`.
"""

import argparse
import asyncio
import json
import os
import shutil
import socket
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path

import yaml

from meshq import __version__
from meshq.adapters.kubernetes import KubernetesClient, ServiceAccount
from meshq.gateway.kube.gateways import SUPPORTED_FEATURES
from tests.conformance.cloud import FakeLoadBalancer
from tests.conformance.node import FakeKubelet
from tests.support.gateway import RunningGateway
from tests.support.servers.kubernetes import KubernetesCluster, running_cluster

HERE = Path(__file__).parent
DOCS_PAGE = HERE.parents[1] / "docs" / "conformance.md"
BUILD_DIR = HERE.parents[1] / "build" / "conformance"
GO_MODULE = "sigs.k8s.io/gateway-api"
SUITE_TIMEOUT_MINUTES = 60

BACKEND_NAMESPACES = {
    "infra-backend-v1": "gateway-conformance-infra",
    "infra-backend-v2": "gateway-conformance-infra",
    "infra-backend-v3": "gateway-conformance-infra",
    "app-backend-v1": "gateway-conformance-app-backend",
    "app-backend-v2": "gateway-conformance-app-backend",
    "web-backend": "gateway-conformance-web-backend",
}
"""The suite's Deployments and their namespaces. Each is a service of the mesh."""
DEFAULT_BACKEND = "infra-backend-v1"
EXTRA_SERVICES = (
    *("headless", "manual-endpoints", "manual-endpointslices"),
    *("headless-manual-endpoints", "headless-manual-endpointslices"),
)
"""Additional Services that select the first Deployment's pods. In the mesh, each is a service of its own."""
FILE_ONLY_REASON = "`clientCa` is only for listeners in `gateway.yaml`."
NO_CONNECTION_REASON = "No connection leads from the gateway to a backend."
NO_STREAMING_REASON = "The mesh carries single HTTP requests."
RETRIES_REASON = "The mesh decides what is tried again."
UNSUPPORTED = {
    "BackendTLSPolicy": NO_CONNECTION_REASON,
    "BackendTLSPolicySANValidation": NO_CONNECTION_REASON,
    "GatewayBackendClientCertificate": NO_CONNECTION_REASON,
    "GatewayFrontendClientCertificateValidation": FILE_ONLY_REASON,
    "GatewayFrontendClientCertificateValidationInsecureFallback": FILE_ONLY_REASON,
    "GatewayInfrastructure": "The Service of a Gateway is beside the gateway's pods, which may be in another namespace.",
    "GatewayStaticAddresses": "The load balancer chooses the address.",
    "HTTPRouteBackendProtocolH2C": NO_STREAMING_REASON,
    "HTTPRouteBackendProtocolWebSocket": NO_STREAMING_REASON,
    "HTTPRouteDestinationPortMatching": "It is for meshes: the port that a caller asked for.",
    "HTTPRouteRetry": RETRIES_REASON,
    "HTTPRouteRetryBackendTimeout": RETRIES_REASON,
    "HTTPRouteRetryConnectionError": RETRIES_REASON,
    "ListenerSet": "The gateway reads no ListenerSets yet.",
}
"""Unsupported features, each with the reason."""

PAGE_TEMPLATE = """\
For operators who ask how closely the gateway keeps to the Gateway API of Kubernetes.

# Conformance with the Gateway API

This is the report of the [official conformance suite](https://gateway-api.sigs.k8s.io/concepts/conformance/). It ran with a real Kubernetes API
server, and with [an address for each Gateway](gateway-kubernetes.md#an-address-for-each-gateway). The gateway and the suite's own backends were processes of one
machine, and the backends were services of a mesh, named like their Services. The gateway goes by this name and never looks at a Service's endpoints,
so HTTPRouteServiceTypes, which makes endpoints by hand, shows less here than elsewhere.

```yaml
{report}```

What the report calls unsupported:

| feature | why |
|---|---|
{rows}

`make conformance ARGS=--write` makes this page anew.
"""


def render_page(report: str) -> str:
    (profile,) = yaml.safe_load(report)["profiles"]
    missing = profile["extended"]["unsupportedFeatures"]
    return PAGE_TEMPLATE.format(
        report=report, rows="\n".join(f"| {feature} | {UNSUPPORTED[feature]} |" for feature in missing)
    )


def build() -> None:
    """Build the suite and its backend program."""
    BUILD_DIR.mkdir(parents=True, exist_ok=True)
    for command in (
        ["test", "-c", "-o", str(BUILD_DIR / "suite"), "."],
        ["build", "-o", str(BUILD_DIR / "echo-basic"), f"{GO_MODULE}/conformance/echo-basic"],
    ):
        subprocess.run(["go", *command], cwd=HERE, check=True)


def prepare(kube: KubernetesCluster, port: int) -> None:
    """Install the suite's prerequisites: its Gateway API release, a GatewayClass and the gateway's Service."""
    fetch = ["go", "mod", "download", "-json", GO_MODULE]
    module = json.loads(subprocess.run(fetch, cwd=HERE, check=True, stdout=subprocess.PIPE).stdout)["Dir"]
    kube.install_gateway_api()
    kube.kubectl("apply", "--server-side", "--force-conflicts", "-f", f"{module}/config/crd/standard")
    kube.make_namespaces("infra", *dict.fromkeys(BACKEND_NAMESPACES.values()))
    gateway = {"type": "LoadBalancer", "ports": [{"port": 80, "targetPort": port}]}
    kube.apply(
        {
            "apiVersion": "gateway.networking.k8s.io/v1",
            "kind": "GatewayClass",
            "metadata": {"name": "meshq"},
            "spec": {"controllerName": "meshq.io/gateway"},
        },
        {"apiVersion": "v1", "kind": "Service", "metadata": {"namespace": "infra", "name": "gateway"}, "spec": gateway},
    )


async def run(kube: KubernetesCluster, folder: Path, arguments: list[str]) -> int:
    """Run the suite and return its exit code."""
    account = ServiceAccount(kube.url, kube.token, kube.ca)
    gateway = RunningGateway(folder, "kubernetes: {service: infra/gateway, servicePerGateway: true}", account)
    prepare(kube, gateway.port)
    async with FakeKubelet(kube, folder, BUILD_DIR / "echo-basic") as node:
        ports = {name: node.run(name, namespace) for name, namespace in BACKEND_NAMESPACES.items()}
        async with gateway:
            for service in (*BACKEND_NAMESPACES, *EXTRA_SERVICES):
                await gateway.start_sidecar(service, ports.get(service, ports[DEFAULT_BACKEND]))
            return await run_suite(account, {**os.environ, "KUBECONFIG": str(kube.kubeconfig)}, arguments)


async def run_suite(account: ServiceAccount, env: Mapping[str, str], arguments: list[str]) -> int:
    api = KubernetesClient(account)
    cloud = asyncio.create_task(FakeLoadBalancer(api).run())
    try:
        command = [str(BUILD_DIR / "suite"), f"-test.timeout={SUITE_TIMEOUT_MINUTES}m", *arguments]
        suite = await asyncio.create_subprocess_exec(*command, env=env)
        ended = asyncio.create_task(suite.wait())
        await asyncio.wait({ended, cloud}, return_when=asyncio.FIRST_COMPLETED)
        if cloud.done():
            suite.terminate()
            cloud.result()
        return await ended
    finally:
        cloud.cancel()
        await api.close()


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.conformance", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--write", action="store_true", help=f"the page docs/{DOCS_PAGE.name}")
    options, suite_arguments = parser.parse_known_args()
    if shutil.which("go") is None:
        print("the conformance suite needs Go 1.26 or later: install it", file=sys.stderr)
        return 1
    try:
        socket.create_server(("127.1.0.1", 80)).close()
    except OSError as error:
        print(
            f"the suite asks on port 80, where this user cannot listen: {error.strerror}. Run it as root",
            file=sys.stderr,
        )
        return 1
    build()
    with running_cluster() as kube, tempfile.TemporaryDirectory() as folder:
        report = Path(folder, "report.yaml")
        arguments = [
            "-gateway-class=meshq",
            "-conformance-profiles=GATEWAY-HTTP",
            f"-supported-features={','.join(SUPPORTED_FEATURES)}",
            "-mode=service-per-gateway",
            # The cluster is discarded after the run.
            "-cleanup-base-resources=false",
            "-organization=meshq",
            "-project=meshq",
            "-url=README.md",
            f"-version={__version__}",
            "-contact=CONTRIBUTING.md",
            f"-report-output={report}",
        ]
        # The report alone is not enough: parallel tests finish after it has been written.
        code = asyncio.run(run(kube, Path(folder), [*arguments, *suite_arguments]))
        if code == 0 and options.write:
            DOCS_PAGE.write_text(render_page(report.read_text()))
    return code


if __name__ == "__main__":
    sys.exit(main())
