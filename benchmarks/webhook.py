"""`make bench SUITE=webhook`: measure the latency of `meshq webhook` per admission review, over HTTPS.

The client reuses one connection, as the Kubernetes API server does. `--new` opens one per pod.
"""

import argparse
import asyncio
import json
import ssl
import tempfile
import threading
import time
from concurrent.futures import Future
from http.client import HTTPSConnection
from pathlib import Path
from statistics import quantiles

import trustme
import uvloop

from meshq.kube.pod import SidecarDefaults
from meshq.kube.serving_certificate import CertificateFiles
from meshq.kube.webhook import Webhook

CONTAINER = {
    "name": "orders",
    "image": "registry.shop/orders:2.3.1",
    "env": [{"name": f"SETTING_{n}", "value": "x" * 40} for n in range(30)],
    "ports": [{"containerPort": 8080, "name": "http", "protocol": "TCP"}],
    "readinessProbe": {"httpGet": {"path": "/healthz", "port": "http", "scheme": "HTTP"}},
}
METADATA = {"generateName": "orders-", "labels": {"app": "orders", "version": "v2"}}
POD = {"apiVersion": "v1", "kind": "Pod", "metadata": METADATA, "spec": {"containers": [CONTAINER]}}
REVIEW = json.dumps({"apiVersion": "admission.k8s.io/v1", "request": {"uid": "1", "object": POD}})


async def serve(files: CertificateFiles, started: "Future[int]", stop: "Future[None]") -> None:
    webhook = Webhook(files, SidecarDefaults())
    started.set_result(await webhook.start("127.0.0.1", 0))
    await asyncio.wrap_future(stop)
    await webhook.close()


def time_admission_review(connection: HTTPSConnection) -> float:
    """Send one admission review, and return its latency in milliseconds."""
    started_at = time.perf_counter()
    connection.request("POST", "/inject", REVIEW)
    response = json.loads(connection.getresponse().read())["response"]
    elapsed = time.perf_counter() - started_at
    assert "patch" in response
    return elapsed * 1000


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--pods", type=int, default=5000)
    parser.add_argument("--new", action="store_true", help="a new connection for each pod")
    options = parser.parse_args()
    started, stop = Future[int](), Future[None]()
    with tempfile.TemporaryDirectory() as folder:
        cert, key, authority = Path(folder, "cert"), Path(folder, "key"), trustme.CA()
        issued = authority.issue_cert("127.0.0.1")
        issued.cert_chain_pems[0].write_to_path(str(cert))
        issued.private_key_pem.write_to_path(str(key))
        thread = threading.Thread(target=uvloop.run, args=(serve(CertificateFiles(cert, key), started, stop),))
        thread.start()
        try:
            context = ssl.create_default_context()
            authority.configure_trust(context)
            times: list[float] = []
            connection = HTTPSConnection("127.0.0.1", started.result(), context=context)
            for _ in range(options.pods):
                times.append(time_admission_review(connection))
                if options.new:
                    connection.close()
            connection.close()
        finally:
            stop.set_result(None)
            thread.join()
    percentiles = quantiles(times, n=100)
    print(f"{len(times)} pods: p50 {percentiles[49]:.2f} ms, p99 {percentiles[98]:.2f} ms, max {max(times):.2f} ms")


if __name__ == "__main__":
    main()
