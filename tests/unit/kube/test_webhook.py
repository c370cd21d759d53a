"""What the webhook answers, without a Kubernetes API server: to pods that get no sidecar, and to whoever else asks; and a certificate
that others renew. tests/e2e/kubernetes/test_kubernetes.py has the rest."""

import asyncio
import json
import ssl
from base64 import b64decode
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import trustme
from fastapi.testclient import TestClient

from meshq.adapters.clock import ManualClock
from meshq.core.scaling.deployment import ClusterFault
from meshq.kube.admission import changes, workload
from meshq.kube.certificates import Pem
from meshq.kube.pod import SidecarChoice, Workload
from meshq.kube.webhook import CertificateFiles, Webhook, create_app
from tests.support.servers.processes import LOOPBACK
from tests.support.virtual_time import pass_time, run

client = TestClient(create_app(SidecarChoice()))


def review(metadata: dict[str, Any], **spec: Any) -> dict[str, Any]:
    """The response to a pod that is to be made."""
    pod = {"kind": "Pod", "metadata": metadata, "spec": {"containers": [{"name": "app", "image": "app:1"}], **spec}}
    asked = {"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "request": {"uid": "7", "object": pod}}
    response: dict[str, Any] = client.post("/inject?timeout=5s", content=json.dumps(asked)).json()["response"]
    assert response.pop("uid") == "7"
    return response


@pytest.mark.parametrize(
    "metadata",
    [
        {"annotations": {"meshq.io/inject": "disabled"}},
        {"labels": {"meshq.io/inject": "disabled"}},
        {"annotations": {"meshq.io/injected": "0.1.0"}},
    ],
)
def test_a_pod_that_has_a_sidecar_or_wants_none_stays_as_it_is(metadata: dict[str, Any]) -> None:
    assert review({"name": "orders", **metadata}) == {"allowed": True}


def test_a_pod_that_can_have_none_starts_without_unless_it_speaks_of_the_mesh() -> None:
    response = review({"name": "agent"}, hostNetwork=True)
    assert response["allowed"]
    assert "patch" not in response
    assert "no sidecar: it has the node's network" in response["warnings"][0]
    response = review({"name": "orders", "annotations": {"meshq.io/app-prot": "80"}})
    assert not response["allowed"]
    assert "did you mean meshq.io/app-port?" in response["status"]["message"]


@pytest.mark.parametrize(
    ("kind", "name", "expected"),
    [
        ("ReplicaSet", "orders-v2-5d8f6c7b9", Workload("Deployment", "orders-v2")),
        ("ReplicaSet", "orders-v2", Workload("ReplicaSet", "orders-v2")),
        ("StatefulSet", "orders", Workload("StatefulSet", "orders")),
        ("Job", "report-29423520", Workload("CronJob", "report")),
        ("Job", "report-2", Workload("Job", "report-2")),
    ],
)
def test_whose_pod_it_is(kind: str, name: str, expected: Workload) -> None:
    owners = [{"kind": "Node", "name": "x"}, {"kind": kind, "name": name, "controller": True}]
    labels = {"pod-template-hash": "5d8f6c7b9"}
    assert workload({"metadata": {"ownerReferences": owners, "labels": labels}}) == expected


def test_a_patch_names_what_differs() -> None:
    old = {"a/b": {"kept": 1, "gone": 2}, "list": [1]}
    new = {"a/b": {"kept": 1}, "list": [1, 2], "new": {}}
    assert list(changes(old, new)) == [
        {"op": "remove", "path": "/a~1b/gone"},
        {"op": "replace", "path": "/list", "value": [1, 2]},
        {"op": "add", "path": "/new", "value": {}},
    ]
    patch = json.loads(b64decode(review({"name": "orders"})["patch"]))
    assert "/spec/initContainers" in {each["path"] for each in patch}


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"[" * 100_000,
        b'{"apiVersion": "admission.k8s.io/v1beta1", "request": {"uid": "7", "object": {"kind": "Pod"}}}',
        b'{"apiVersion": "admission.k8s.io/v1", "request": {"uid": "7", "object": {"kind": "Job"}}}',
        b'{"apiVersion": "admission.k8s.io/v1", "request": {"uid": "7", "object": {"kind": "Pod"}}}',
    ],
    ids=["empty", "deeply nested", "old version", "not a pod", "empty pod"],
)
def test_invalid_review_gets_400(body: bytes) -> None:
    response = client.post("/inject", content=body)
    assert (response.status_code, response.json()["code"]) == (400, "bad-request")


def test_probes_succeed_and_other_paths_are_not_found() -> None:
    statuses = [client.get(path).status_code for path in ("/livez", "/readyz", "/inject", "/openapi.json")]
    assert statuses == [200, 200, 400, 404]


def test_a_certificate_that_others_renew_is_shown_at_once_and_half_of_one_is_not(tmp_path: Path) -> None:
    cert, key = tmp_path / "tls.crt", tmp_path / "tls.key"
    made = [trustme.CA().issue_cert("localhost") for _ in range(2)]

    def write(certificate: trustme.LeafCert, its_key: trustme.LeafCert) -> None:
        cert.write_bytes(certificate.cert_chain_pems[0].bytes())
        key.write_bytes(its_key.private_key_pem.bytes())

    async def shown() -> list[bool]:
        """After each renewal, whether it is the second certificate."""
        webhook = Webhook(CertificateFiles(cert, key), SidecarChoice())
        port = await webhook.start(LOOPBACK, 0)
        found = []
        try:
            for new in ((made[0], made[0]), (made[1], made[0]), (made[1], made[1])):
                write(*new)
                with suppress(OSError):
                    await webhook.look()
                pem = await asyncio.to_thread(ssl.get_server_certificate, (LOOPBACK, port))
                found.append(
                    ssl.PEM_cert_to_DER_cert(pem)
                    == ssl.PEM_cert_to_DER_cert(made[1].cert_chain_pems[0].bytes().decode())
                )
        finally:
            await webhook.close()
        return found

    write(made[0], made[0])
    assert asyncio.run(shown()) == [False, False, True]


def test_a_certificate_that_kubernetes_refuses_is_asked_for_less_and_less_often(
    caplog: pytest.LogCaptureFixture,
) -> None:
    asked = []

    async def refused() -> Pem:
        asked.append(1)
        raise ClusterFault("the service account lacks a right")

    async def story() -> None:
        webhook = Webhook(refused, SidecarChoice())
        starting = asyncio.ensure_future(webhook.start(LOOPBACK, 0))
        await pass_time(60)
        starting.cancel()
        await webhook.close()

    run(ManualClock(), story())
    assert len(asked) < 10
    assert len(caplog.messages) == 1
