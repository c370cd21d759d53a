"""`make conformance`: the official conformance suite of the Gateway API against `meshq gateway`, with a real Kubernetes API server.

The suite's backends are services of a mesh in this process. Prints what failed; if nothing did, `--write` makes a page of documentation from the
report. Other arguments are the suite's own, such as `-run-test=HTTPRouteWeight` or `-debug`.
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
from meshq.adapters.kubernetes import Kubernetes, ServiceAccount
from meshq.gateway.kube.gateways import FEATURES
from tests.conformance.cloud import Cloud
from tests.conformance.node import Node
from tests.support.gateway import RunningGateway
from tests.support.servers.kubernetes import Cluster, cluster

HERE = Path(__file__).parent
PAGE = HERE.parents[1] / "docs" / "conformance.md"
BUILT = HERE.parents[1] / "build" / "conformance"
MODULE = "sigs.k8s.io/gateway-api"
MINUTES = 60
"""For the whole suite."""

PODS = {
    "infra-backend-v1": "gateway-conformance-infra",
    "infra-backend-v2": "gateway-conformance-infra",
    "infra-backend-v3": "gateway-conformance-infra",
    "app-backend-v1": "gateway-conformance-app-backend",
    "app-backend-v2": "gateway-conformance-app-backend",
    "web-backend": "gateway-conformance-web-backend",
}
"""The suite's Deployments and their namespaces. Each is a service of the mesh."""
FIRST = "infra-backend-v1"
MORE = (
    *("headless", "manual-endpoints", "manual-endpointslices"),
    *("headless-manual-endpoints", "headless-manual-endpointslices"),
)
"""Other Services before the pods of the first Deployment. To a mesh they are services like any other."""
OWN_FILE = "`clientCa` is only for listeners in `gateway.yaml`."
NO_CONNECTION = "No connection leads from the gateway to a backend."
SINGLE = "The mesh carries single HTTP requests."
RETRIES = "The mesh decides what is tried again."
UNSUPPORTED = {
    "BackendTLSPolicy": NO_CONNECTION,
    "BackendTLSPolicySANValidation": NO_CONNECTION,
    "GatewayBackendClientCertificate": NO_CONNECTION,
    "GatewayFrontendClientCertificateValidation": OWN_FILE,
    "GatewayFrontendClientCertificateValidationInsecureFallback": OWN_FILE,
    "GatewayInfrastructure": "The Service of a Gateway is beside the gateway's pods, which may be in another namespace.",
    "GatewayStaticAddresses": "The load balancer chooses the address.",
    "HTTPRouteBackendProtocolH2C": SINGLE,
    "HTTPRouteBackendProtocolWebSocket": SINGLE,
    "HTTPRouteDestinationPortMatching": "It is for meshes: the port that a caller asked for.",
    "HTTPRouteRetry": RETRIES,
    "HTTPRouteRetryBackendTimeout": RETRIES,
    "HTTPRouteRetryConnectionError": RETRIES,
    "ListenerSet": "The gateway reads no ListenerSets yet.",
}
"""The features that the gateway lacks, and why."""

TEXT = """\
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


def page(report: str) -> str:
    (profile,) = yaml.safe_load(report)["profiles"]
    missing = profile["extended"]["unsupportedFeatures"]
    return TEXT.format(report=report, rows="\n".join(f"| {each} | {UNSUPPORTED[each]} |" for each in missing))


def build() -> None:
    """The suite, and the program of its backends."""
    BUILT.mkdir(parents=True, exist_ok=True)
    for command in (
        ["test", "-c", "-o", str(BUILT / "suite"), "."],
        ["build", "-o", str(BUILT / "echo-basic"), f"{MODULE}/conformance/echo-basic"],
    ):
        subprocess.run(["go", *command], cwd=HERE, check=True)


def prepare(kube: Cluster, port: int) -> None:
    """What the suite takes for granted: its own release of the Gateway API, and a class. And the Service before the gateway."""
    fetch = ["go", "mod", "download", "-json", MODULE]
    module = json.loads(subprocess.run(fetch, cwd=HERE, check=True, stdout=subprocess.PIPE).stdout)["Dir"]
    kube.install_gateway_api()
    kube.kubectl("apply", "--server-side", "--force-conflicts", "-f", f"{module}/config/crd/standard")
    kube.make_namespaces("infra", *dict.fromkeys(PODS.values()))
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


async def run(kube: Cluster, folder: Path, arguments: list[str]) -> int:
    """The exit code of the suite."""
    account = ServiceAccount(kube.url, kube.token, kube.ca)
    world = RunningGateway(folder, "kubernetes: {service: infra/gateway, servicePerGateway: true}", account)
    prepare(kube, world.port)
    async with Node(kube, folder, BUILT / "echo-basic") as node:
        ports = {name: node.run(name, namespace) for name, namespace in PODS.items()}
        async with world:
            for service in (*PODS, *MORE):
                await world.sidecar(service, ports.get(service, ports[FIRST]))
            return await asked(account, {**os.environ, "KUBECONFIG": str(kube.kubeconfig)}, arguments)


async def asked(account: ServiceAccount, env: Mapping[str, str], arguments: list[str]) -> int:
    api = Kubernetes(account)
    cloud = asyncio.create_task(Cloud(api).run())
    try:
        command = [str(BUILT / "suite"), f"-test.timeout={MINUTES}m", *arguments]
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
    parser.add_argument("--write", action="store_true", help=f"the page docs/{PAGE.name}")
    chosen, others = parser.parse_known_args()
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
    with cluster() as kube, tempfile.TemporaryDirectory() as folder:
        report = Path(folder, "report.yaml")
        arguments = [
            "-gateway-class=meshq",
            "-conformance-profiles=GATEWAY-HTTP",
            f"-supported-features={','.join(FEATURES)}",
            "-mode=service-per-gateway",
            # The cluster ends with the run.
            "-cleanup-base-resources=false",
            "-organization=meshq",
            "-project=meshq",
            "-url=README.md",
            f"-version={__version__}",
            "-contact=CONTRIBUTING.md",
            f"-report-output={report}",
        ]
        # Not by the report alone: tests that run side by side end after it is written.
        code = asyncio.run(run(kube, Path(folder), [*arguments, *others]))
        if code == 0 and chosen.write:
            PAGE.write_text(page(report.read_text()))
    return code


if __name__ == "__main__":
    sys.exit(main())
