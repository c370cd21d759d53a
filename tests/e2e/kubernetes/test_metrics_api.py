"""The External Metrics API behind a real kube-apiserver, queried by the real HPA controller."""

import asyncio
import json

import pytest
import trustme
import uvloop
from typer.testing import CliRunner

from meshq.adapters.http.asgi import AsgiServer
from meshq.adapters.tls import create_server_context
from meshq.cli.main import app
from meshq.scaling.http import create_app
from meshq.scaling.manifests import API_SERVICE
from tests.support.fakes.signals import FakeSignals, make_signal, make_stale_signal
from tests.support.servers.kubernetes import KubernetesCluster
from tests.support.servers.processes import LOOPBACK, wait_for

pytestmark = [pytest.mark.kubernetes, pytest.mark.long]

TIMEOUT = 120
METRICS = "/apis/external.metrics.k8s.io/v1beta1/namespaces/autoscaled"
MANIFEST = "scale manifest orders@2 --for hpa --with-apiservice --namespace autoscaled --address signals.autoscaled:1"


def test_generated_hpa_scales_a_deployment_through_the_external_metrics_api(kube: KubernetesCluster) -> None:
    signals = FakeSignals(make_signal("orders", 2, 3), make_stale_signal("billing", 1))

    def scenario(port: int) -> None:
        def run(command: str, *, refused: bool = False) -> str:
            return kube.kubectl("--namespace=autoscaled", *command.split(), expect_error=refused)

        kube.make_namespaces("autoscaled")
        kube.start_controllers()
        run("create service externalname signals --external-name=localhost")
        run("create deployment orders --image=orders:2")
        kube.kubectl("apply", "--validate=strict", "-f", "-", text=CliRunner().invoke(app, MANIFEST.split()).stdout)
        try:
            patch = json.dumps({"spec": {"service": {"port": port}}})
            kube.kubectl("patch", "apiservice", API_SERVICE, "--type=merge", "-p", patch)
            run(f"wait apiservice/{API_SERVICE} --for=condition=Available --timeout={TIMEOUT}s")

            wait_for(lambda: run("get deployment orders -o jsonpath={.spec.replicas}") == "3", TIMEOUT, "3 replicas", 1)

            assert "ExternalMetricValueList" in run("api-resources --api-group=external.metrics.k8s.io")
            assert "(NotFound)" in run(f"get --raw {METRICS}/queue-depth", refused=True)
            assert "(ServiceUnavailable)" in run(f"get --raw {METRICS}/meshq-desired-replicas", refused=True)
        finally:
            run(f"delete apiservice {API_SERVICE}")  # an unavailable one breaks discovery for the other tests

    async def serve() -> None:
        server, tls = AsgiServer(), create_server_context()
        trustme.CA().issue_cert("localhost").configure_cert(tls)
        try:
            port = await server.listen(LOOPBACK, 0, create_app(signals, bytes, "text/plain"), tls)
            await asyncio.to_thread(scenario, port)
        finally:
            await server.close(0)

    uvloop.run(serve())
