"""`meshq check` on a real Kubernetes API server."""

import json
import os
from base64 import b64encode
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import trustme
from typer.testing import CliRunner

from meshq.cli.main import app
from meshq.kube.inject import inject
from meshq.kube.pod import SidecarChoice
from tests.support.servers import kubernetes
from tests.support.servers.kubernetes import Cluster, program
from tests.support.servers.processes import wait_for

pytestmark = pytest.mark.kubernetes
POD = "{apiVersion: v1, kind: Pod, metadata: {name: NAME}, spec: {containers: [{name: app, image: app}]}}"


@pytest.fixture(scope="module")
def own() -> Iterator[Cluster]:
    """`meshq check` looks at all that is there."""
    with kubernetes.cluster() as cluster:
        yield cluster


@pytest.fixture(autouse=True)
def nowhere(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """No dev mesh runs in this folder."""
    monkeypatch.chdir(tmp_path)
    for name in ("MESHQ_BROKER_URL", "MESHQ_REGISTRY_URL"):
        monkeypatch.delenv(name, raising=False)


def check(kubeconfig: Path, *words: str) -> tuple[int, dict[str, str]]:
    """The exit code, and what was found of Kubernetes: each sentence begins with its health and is followed by its hint."""
    path = f"{Path(str(program('kubectl'))).parent}{os.pathsep}{os.environ['PATH']}"
    done = CliRunner(env={"KUBECONFIG": str(kubeconfig), "PATH": path}).invoke(app, ["check", *words, "-o", "json"])
    rows = [row for row in json.loads(done.stdout) if row["group"] == "Kubernetes"]
    return done.exit_code, {f"{row['health']}: {row['what']}": row["hint"] for row in rows}


def test_who_may_install(own: Cluster, tmp_path: Path) -> None:
    version = json.loads(own.kubectl("get", "--raw", "/version"))["gitVersion"]
    found = check(own.kubeconfig, "--pre")[1]
    assert list(found)[-1] == "warning: no DNS runs in kube-system"
    own.kubectl("-n", "kube-system", "create", "service", "clusterip", "kube-dns", "--tcp=53")
    own.kubectl("-n", "kube-system", "label", "service", "kube-dns", "k8s-app=kube-dns")
    exit_code, found = check(own.kubeconfig, "--pre")
    assert (exit_code, list(found)) == (
        0,
        [f"good: Kubernetes {version}", "good: you may install meshq", "good: the cluster's DNS is in kube-system"],
    )

    other = json.loads(own.kubeconfig.read_text())
    other["users"][0]["user"] |= {"as": "jane"}
    (tmp_path / "jane").write_text(json.dumps(other))
    exit_code, found = check(tmp_path / "jane", "--pre")
    missing = "deployments.apps, secrets, poddisruptionbudgets.policy and 4 more"
    assert (exit_code, list(found)[1]) == (1, f"bad: you may not create {missing}")

    other["clusters"][0]["cluster"]["server"] = "https://127.0.0.1:1"
    (tmp_path / "away").write_text(json.dumps(other))
    exit_code, found = check(tmp_path / "away", "--pre")
    assert (exit_code, list(found)) == (1, ["bad: it cannot be looked at"])
    assert "127.0.0.1:1" in "".join(found.values())


def test_what_is_wrong_with_the_pods_of_a_mesh(own: Cluster) -> None:
    exit_code, found = check(own.kubeconfig)
    assert (exit_code, list(found)[1:]) == (0, ["warning: no pod has a sidecar"])

    own.kubectl("create", "namespace", "shop")
    own.kubectl("label", "namespace", "shop", "meshq.io/inject=enabled")
    for name in ("orders", "bills"):
        _create(own, inject(POD.replace("NAME", name), SidecarChoice()).text)
    _create(own, POD.replace("NAME", "lonely"))
    own.kubectl("-n", "shop", "annotate", "--overwrite", "pod", "bills", "meshq.io/injected=0.0.9")
    waits = {"name": "app", "image": "", "imageID": "", "restartCount": 9, "ready": False}
    _status(own, "orders", containerStatuses=[waits | {"state": {"waiting": {"reason": "CrashLoopBackOff"}}}])
    exit_code, found = check(own.kubeconfig)
    assert exit_code == 1
    assert "bad: nothing gives the pods of shop sidecars: no webhook" in found
    assert (
        found["bad: containers restart again and again: shop/orders"] == "kubectl -n shop logs orders -c app --previous"
    )
    assert "bad: 1 pods should have a sidecar and have none: shop/lonely" in found
    assert any(each.startswith("warning: sidecars differ: 1 of 0.0.9, 1 of ") for each in found)


def test_a_webhook_that_does_not_answer(own: Cluster) -> None:
    authority = trustme.CA().cert_pem.bytes()
    registered = {
        "name": "pods.inject.meshq.io",
        "clientConfig": {"url": "https://127.0.0.1:1/inject", "caBundle": b64encode(authority).decode()},
        "rules": [{"apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods"], "operations": ["CREATE"]}],
        "objectSelector": {"matchLabels": {"meshq.io/inject": "enabled"}},
        "admissionReviewVersions": ["v1"],
        "sideEffects": "None",
    }
    kind = {"apiVersion": "admissionregistration.k8s.io/v1", "kind": "MutatingWebhookConfiguration"}
    silent = "bad: the webhook gives pods no sidecar"
    for policy, why in (("Ignore", "it does not answer: "), ("Fail", 'failed calling webhook "pods.inject.meshq.io"')):
        webhook = {**kind, "metadata": {"name": "meshq-webhook"}, "webhooks": [registered | {"failurePolicy": policy}]}
        own.kubectl("apply", "-f", "-", text=json.dumps(webhook))
        # The API server takes a moment to read a registration.
        wait_for(lambda said=why: said in check(own.kubeconfig)[1].get(silent, ""), 60, why)
    exit_code, found = check(own.kubeconfig)
    assert exit_code == 1
    assert any(each.startswith("good: the webhook's certificates are good until ") for each in found)


def _create(own: Cluster, text: str) -> None:
    own.kubectl("-n", "shop", "create", "-f", "-", text=text)


def _status(own: Cluster, pod: str, **status: Any) -> None:
    """As the kubelet says it."""
    change = json.dumps({"status": status})
    own.kubectl("-n", "shop", "patch", "pod", pod, "--subresource=status", "--type=merge", "-p", change)
