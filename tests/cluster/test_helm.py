"""Installation, upgrade and removal with Helm."""

from collections import defaultdict
from contextlib import ExitStack

import pytest

from meshq.kube.install import CHART_DIR
from tests.cluster import images, installations
from tests.cluster.commands import (
    TIMEOUT_SECONDS,
    Object,
    apply,
    delete,
    get_name,
    kubectl,
    list_objects,
    list_pods,
    meshq,
    parse_quantity,
    run,
    wait_for_rollouts,
)
from tests.cluster.installations import MESHQ
from tests.cluster.workloads import OUTSIDE, SHOP, Load, Report, make_app_template

UPGRADE_TAG = "upgrade-test"


def run_helm(command: str, values: dict[str, str] | None = None) -> None:
    options = ("-n", MESHQ, "--wait", f"--timeout={TIMEOUT_SECONDS}s", *installations.get_chart_options(values))
    run("helm", command, "meshq", str(CHART_DIR), *options)


def make_filler(node: Object) -> Object:
    """Return a pod that reserves almost half of a node, so that the scheduler prefers other nodes."""
    allocatable = {name: parse_quantity(node["status"]["allocatable"][name]) for name in ("cpu", "memory")}
    requests = {"cpu": f"{allocatable['cpu'] * 450:.0f}m", "memory": f"{allocatable['memory'] * 0.45:.0f}"}
    spec = make_app_template("filler", resources={"requests": requests})["spec"] | {"nodeName": get_name(node)}
    metadata = {"name": f"filler-{get_name(node)}", "namespace": OUTSIDE}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}


def install_with_helm() -> None:
    fillers = [make_filler(node) for node in installations.list_schedulable_nodes()[1:]]
    apply(*fillers)
    run_helm("install")
    delete(*fillers)
    installations.enable_injection(SHOP)
    installations.deploy_shop()


@pytest.fixture
def mesh() -> None:
    installations.require(install_with_helm)


def test_helm_install_spreads_replicas_over_unevenly_filled_nodes(report: Report) -> None:
    seconds = installations.install(install_with_helm)
    report(f"first call after {seconds:.0f} s")
    installations.wait_for_broker_cluster()

    nodes_by_component = defaultdict(list)
    for pod in list_pods(MESHQ):
        if pod["status"]["phase"] == "Running":
            nodes_by_component[pod["metadata"]["labels"]["app.kubernetes.io/name"]].append(pod["spec"]["nodeName"])
    assert {name: nodes for name, nodes in nodes_by_component.items() if len(set(nodes)) < len(nodes)} == {}


def read_secrets() -> dict[str, object]:
    secrets = list_objects("secrets", "--all-namespaces", "--field-selector=type!=helm.sh/release.v1")
    return {
        f"{secret['metadata']['namespace']}/{get_name(secret)}": secret.get("data")
        for secret in secrets
        if secret["metadata"]["namespace"] in (MESHQ, SHOP)
    }


def test_helm_upgrade_fails_no_call_and_keeps_generated_secrets(mesh: None, undo: ExitStack, report: Report) -> None:
    images.publish(UPGRADE_TAG)
    image, sidecar_image = (images.get_reference(name, UPGRADE_TAG) for name in images.NAMES)
    secrets = read_secrets()
    load = Load()
    undo.callback(load.stop)

    undo.callback(run, "helm", "rollback", "meshq", "-n", MESHQ)
    run_helm("upgrade", {"image": image, "sidecarImage": sidecar_image})
    wait_for_rollouts(MESHQ)
    kubectl("rollout", "restart", "-n", SHOP, "deployment/orders")
    wait_for_rollouts(SHOP)

    load.assert_no_failures(report)
    assert read_secrets() == secrets
    assert {pod["spec"]["initContainers"][0]["image"] for pod in list_pods(SHOP, "app=orders")} == {sidecar_image}
    meshq("check")


def test_helm_upgrade_rejects_a_change_of_redis_replicas(mesh: None) -> None:
    with pytest.raises(AssertionError, match=r"redis\.replicas: set it to 3"):
        run_helm("upgrade", {"redis.replicas": "1"})


def test_helm_uninstall_leaves_working_cluster(mesh: None) -> None:
    installations.invalidate()
    run("helm", "uninstall", "meshq", "-n", MESHQ)
    installations.assert_uninstalled()
