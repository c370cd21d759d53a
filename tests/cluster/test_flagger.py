"""Flagger drives a canary with the manifests of examples/canary/flagger.yaml.

Flagger and Prometheus run on this machine and reach the cluster through `kubectl proxy`, so they need no images.
"""

import json
import os
import re
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest
import yaml

from tests.cluster import installations
from tests.cluster.app import CALL_URL
from tests.cluster.commands import (
    TIMEOUT_SECONDS,
    Object,
    apply,
    background,
    find,
    kubectl,
    list_pods,
    meshq,
    wait_for,
    wait_for_rollouts,
)
from tests.cluster.workloads import SHOP, Load, Report, shop
from tests.support import ROOT
from tests.support.monitoring import MONITORING_DIR
from tests.support.servers.processes import free_port

FLAGGER_DIR = Path(os.environ.get("FLAGGER_DIR", ""))
pytestmark = pytest.mark.skipif(not os.environ.get("FLAGGER_DIR"), reason="FLAGGER_DIR is not set")


def install_for_flagger() -> None:
    installations.install_dev_profile()
    # After the controller has started, which must notice them.
    installations.install_gateway_api()
    definitions = yaml.safe_load_all((FLAGGER_DIR / "artifacts/flagger/crd.yaml").read_text())
    installations.install_crds(list(filter(None, definitions)))


def start(undo: ExitStack, *command: object) -> None:
    """Run a program until the test ends. Its output is part of the test's."""
    process = undo.enter_context(subprocess.Popen(list(map(str, command))))
    undo.callback(process.kill)


def start_prometheus(undo: ExitStack, api_address: str, folder: Path) -> str:
    """Run the shipped scrape job for sidecars, through the API server's pod proxy. Return Prometheus's URL."""
    job = yaml.safe_load((MONITORING_DIR / "prometheus.yaml").read_text())["scrape_configs"][0]
    job["kubernetes_sd_configs"][0]["api_server"] = f"http://{api_address}"
    job["relabel_configs"] += [
        {
            "source_labels": ["namespace", "pod", "__meta_kubernetes_pod_container_port_number"],
            "regex": "(.+);(.+);(.+)",
            "replacement": "/api/v1/namespaces/${1}/pods/${2}:${3}/proxy/metrics",
            "target_label": "__metrics_path__",
        },
        {"replacement": api_address, "target_label": "__address__"},
    ]
    config, address = folder / "prometheus.yaml", f"127.0.0.1:{free_port()}"
    config.write_text(json.dumps({"global": {"scrape_interval": "3s"}, "scrape_configs": [job]}))
    options = f"--config.file={config}", f"--storage.tsdb.path={folder}/data", f"--web.listen-address={address}"
    start(undo, "prometheus", *options, "--log.level=warn")
    return f"http://{address}"


def get_status() -> Object:
    status: Object = find("-n", SHOP, "canary/orders").get("status", {})
    return status


def wait_for_phase(*phases: str) -> str:
    return str(wait_for(lambda: get_status().get("phase"), " or ".join(phases), phases.__contains__, TIMEOUT_SECONDS))


def get_weights() -> list[int]:
    policy = yaml.safe_load(meshq("route", "show", f"orders.{SHOP}")) or {}
    return [subset["weight"] for subset in policy.get("split", ())]


def release(work_status: int) -> None:
    """Start a release that differs only in its configuration, so that only the pods' labels identify it."""
    kubectl("set", "env", "-n", SHOP, "deployment/orders", f"WORK_STATUS={work_status}")
    wait_for_phase("Progressing")


def test_flagger_promotes_good_release_and_rolls_back_bad_one(undo: ExitStack, report: Report, tmp_path: Path) -> None:
    installations.install(install_for_flagger)
    installations.invalidate()
    # One replica for each Deployment, because the pods avoid each other's nodes.
    kubectl("scale", "-n", SHOP, "deployment/orders", "--replicas=1")
    api_address = undo.enter_context(background(("kubectl", "proxy", "--port=0"), r"127\.0\.0\.1:\d+"))[0]
    template, canary = yaml.safe_load_all((ROOT / "examples/canary/flagger.yaml").read_text())
    template["spec"]["provider"]["address"] = start_prometheus(undo, api_address, tmp_path)
    canary["spec"]["analysis"]["interval"] = canary["spec"]["analysis"]["metrics"][0]["interval"] = "20s"
    apply(template, canary)
    options = f"-master=http://{api_address}", f"-port={free_port()}", "-log-level=info", "-zap-encoding=console"
    start(undo, FLAGGER_DIR / "bin/flagger", *options, f"-namespace={SHOP}", "-mesh-provider=gatewayapi:v1")

    wait_for_phase("Initialized")
    wait_for(
        lambda: json.dumps(find("-n", SHOP, "httproute/orders").get("status")),
        "the controller to accept the route",
        re.compile('"reason": "Accepted"').search,
    )
    assert get_weights() == [100, 0]
    (primary,) = list_pods(SHOP, "app=orders-primary")
    assert primary["metadata"]["labels"]["meshq.io/service"] == "orders"

    load = Load(kinds=("GET", "PUT", "POST", "durable"))
    release(200)
    assert wait_for_phase("Succeeded", "Failed") == "Succeeded"
    load.assert_no_failures(report)
    assert "WORK_STATUS=200" in kubectl("set", "env", "-n", SHOP, "deployment/orders-primary", "--list")
    wait_for_rollouts(SHOP)

    load = Load(kinds=("GET", "PUT", "POST"))
    release(500)
    wait_for(get_status, "the first step", lambda status: status["canaryWeight"] == 10, TIMEOUT_SECONDS)
    first_step = load.elapsed
    assert wait_for_phase("Succeeded", "Failed") == "Failed"
    rollback = load.elapsed
    calls = [call for call in load.finish().calls if first_step < call.started < rollback]
    share = sum(bool(call.error) for call in calls) / len(calls)
    report(f"the bad release failed {share:.1%} of {len(calls)} calls at weight 10")
    assert 0 < share < 0.2  # without the split, it would fail at least half
    assert get_weights() == [100, 0]
    assert {response.status for response in shop.send_many(20, f"{CALL_URL}/orders/work")} == {200}
