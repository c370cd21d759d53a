"""What `meshq check` makes of what a Kubernetes API server says."""

from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
import yaml

from meshq.cli import kubectl
from meshq.core.diagnostics.findings import Health
from meshq.kube.checks import ClusterFacts, Trial, left_out, of_cluster
from meshq.kube.install import manifests

NOW = datetime(2026, 6, 1, tzinfo=UTC)
WEBHOOK = {"webhooks": [{"clientConfig": {"service": {"name": "meshq-webhook", "namespace": "mesh"}}}]}


def pod(name: str, phase: str = "Running", ready: str = "True", **spec: Any) -> dict[str, Any]:
    metadata = {"namespace": "shop", "name": name, "creationTimestamp": "2026-05-31T00:00:00Z"}
    metadata["annotations"] = {"meshq.io/injected": "0.1.0"}
    status = {"phase": phase, "conditions": [{"type": "Ready", "status": ready}]}
    return {"metadata": metadata, "spec": spec, "status": status}


WELL = ClusterFacts(
    version={"gitVersion": "v1.34.3"},
    marked=["shop"],
    webhook=WEBHOOK,
    trial=Trial("0.1.0", ""),
    trusted_until=NOW + timedelta(days=300),
    programs=[pod("meshq-control-1")],
    members=[pod("orders-1"), pod("job-1", "Succeeded", "False")],
    others=[pod("agent", hostNetwork=True), pod("done", "Succeeded", "False")],
)


def test_a_cluster_that_is_well() -> None:
    assert {each.health for each in of_cluster(WELL, NOW)} == {Health.GOOD}


@pytest.mark.parametrize(
    ("other", "health", "what", "hint"),
    [
        ({"version": {"gitVersion": "v1.28.9+k3s1"}}, Health.WARNING, "Kubernetes v1.28.9", "--classic"),
        (
            {"trusted_until": NOW + timedelta(days=9)},
            Health.WARNING,
            "ends on 2026-06-10",
            "kubectl -n mesh logs deployment/meshq-webhook",
        ),
        ({"trusted_until": NOW - timedelta(days=1)}, Health.BAD, "ends on 2026-05-31", "kubectl -n mesh logs"),
        (
            {"programs": [pod("meshq-control-1", ready="False")]},
            Health.BAD,
            "shop/meshq-control-1 is not ready",
            "kubectl -n shop describe pod meshq-control-1",
        ),
        (
            {"members": [pod("orders-1", "Pending", "False")]},
            Health.BAD,
            "pods do not start: shop/orders-1",
            "kubectl -n shop describe pod orders-1",
        ),
    ],
)
def test_what_is_wrong_is_said(other: dict[str, Any], health: Health, what: str, hint: str) -> None:
    (found,) = [each for each in of_cluster(WELL._replace(**other), NOW) if each.health is not Health.GOOD]
    assert found.health is health
    assert what in found.what
    assert hint in found.hint


def test_namespaces_that_the_webhook_leaves_out_lack_no_sidecars() -> None:
    urls = {"brokerUrl": "amqp://rabbitmq/default", "registryUrl": "redis://redis"}
    objects = yaml.safe_load_all(manifests("infra", urls))
    (webhook,) = [each for each in objects if each and each["kind"] == "MutatingWebhookConfiguration"]
    assert {"infra", "kube-system"} <= left_out(webhook)
    assert left_out(None) == set()


def test_a_kubectl_that_is_killed_is_an_error_with_words(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    program = tmp_path / "kubectl"
    program.write_text("#!/bin/sh\nkill -9 $$\n")
    program.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(kubectl.KubernetesAway, match="kubectl ended with -9"):
        list(kubectl.before())
