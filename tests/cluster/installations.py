"""The installations that the tests share, and their removal.

The cluster holds one installation at a time. Its name is recorded in the cluster, so that a later run can reuse it.
"""

import hashlib
import json
import os
import shlex
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import pytest
import yaml

from tests.cluster import images
from tests.cluster.commands import (
    Object,
    apply,
    delete,
    execute,
    find,
    get_name,
    kubectl,
    list_objects,
    list_pods,
    make_object,
    meshq,
    to_set_options,
    wait_for,
    wait_for_rollouts,
    wait_until_empty,
)
from tests.cluster.workloads import APP_SOURCE, OUTSIDE, SHOP, make_app, make_app_source, make_pod_template, shop
from tests.support.servers.kubernetes import GATEWAY_API_CRDS

MESHQ = "meshq"
SERVERS = "servers"
"""The namespace of the external RabbitMQ and Redis."""
STAGING = "staging"
"""The namespace that tries to obtain another's service name."""
NAMESPACES = (MESHQ, SHOP, OUTSIDE, SERVERS, STAGING)

OWNER_LABEL = "tests.meshq.io/owned"
"""Marks the namespaces and cluster-scoped objects that the tests created."""
INSTALLATION_ANNOTATION = "tests.meshq.io/installation"
BUILD_ANNOTATION = "tests.meshq.io/build"
MESHQ_SELECTOR = "app.kubernetes.io/part-of=meshq"
BROKER_SELECTOR = "app.kubernetes.io/name=meshq-rabbitmq"
REDIS_SELECTOR = "app.kubernetes.io/name=meshq-redis"
CLUSTER_SCOPED_KINDS = (
    "apiservices,mutatingwebhookconfigurations,validatingadmissionpolicies,validatingadmissionpolicybindings,"
    "clusterroles,clusterrolebindings,ingressclasses"
)
MESHQ_CRDS = ("meshservices.meshq.io", "gatewaypolicies.meshq.io")
BROKER_NODES = 3
REDIS_PODS = ("meshq-redis-0", "meshq-redis-1", "meshq-redis-2")
MAX_UNINSTALL_SECONDS = 240

_failed: set[str] = set()
"""The installations that failed in this run. A second attempt would only cost minutes."""

# --- Ownership and removal --------------------------------------------------------------------------------------------


def mark_owned(item: Object) -> Object:
    item["metadata"].setdefault("labels", {})[OWNER_LABEL] = "true"
    return item


def list_schedulable_nodes() -> list[Object]:
    return [
        node
        for node in list_objects("nodes")
        if not any(taint["effect"] != "PreferNoSchedule" for taint in node["spec"].get("taints", ()))
    ]


def _list_namespaces() -> list[Object]:
    return [namespace for namespace in list_objects("namespaces") if get_name(namespace) in NAMESPACES]


def list_meshq_objects() -> list[str]:
    """Return meshq's workloads, its cluster-scoped objects except the CRDs, and its RoleBindings in any namespace."""
    kinds = f"{CLUSTER_SCOPED_KINDS},rolebindings,deployments,statefulsets,pods"
    return kubectl("get", kinds, "--all-namespaces", f"--selector={MESHQ_SELECTOR}", "--output=name").split()


def list_foreign_objects() -> list[str]:
    """Return the objects that `reset` would delete although the tests did not create them."""
    is_owned = {get_name(item): OWNER_LABEL in item["metadata"]["labels"] for item in _list_namespaces()}
    foreign = [f"namespace/{name}" for name, owned in is_owned.items() if not owned]
    if not is_owned.get(MESHQ):
        foreign += list_meshq_objects()
        for crd in MESHQ_CRDS:
            if find("crd", crd):
                foreign += kubectl("get", crd, "--all-namespaces", "--output=name").split()
    return foreign


def reset() -> None:
    """Remove everything that the tests created, including the volumes and meshq's CRDs."""
    # The namespaces go last, because they prove ownership if this is interrupted.
    for selector in (MESHQ_SELECTOR, OWNER_LABEL):
        kubectl("delete", f"{CLUSTER_SCOPED_KINDS},rolebindings,crds", "--all-namespaces", f"--selector={selector}")
    namespaces = _list_namespaces()
    delete(*namespaces)
    for namespace in namespaces:  # skips the graceful shutdown, which takes minutes for a whole RabbitMQ cluster
        kubectl("delete", "pods", "-n", get_name(namespace), "--all", "--now", "--wait=false")
    wait_until_empty(lambda: [get_name(namespace) for namespace in _list_namespaces()], "the namespaces to be deleted")


# --- Installing -------------------------------------------------------------------------------------------------------


def create_namespaces(*names: str) -> None:
    """Create namespaces that enforce the `restricted` Pod Security Standard and contain the test app's source."""
    namespaces = [mark_owned(make_object("v1", "Namespace", name)) for name in names]
    for namespace in namespaces:
        namespace["metadata"]["labels"]["pod-security.kubernetes.io/enforce"] = "restricted"
    apply(*namespaces, *map(make_app_source, names))


def lift_pod_security(namespace: str) -> None:
    kubectl("label", "namespace", namespace, "pod-security.kubernetes.io/enforce-")


def enable_injection(namespace: str) -> None:
    kubectl("label", "--overwrite", "namespace", namespace, "meshq.io/inject=enabled")


def deploy_shop() -> None:
    """Deploy `shop` and `orders`, and wait for the first successful call between them."""
    service, deployment = make_app("orders", replicas=2)
    # The drain timeout keeps the default grace period, so that a node drain interrupts long jobs.
    annotations = {"meshq.io/app-concurrency": "16", "meshq.io/drain-timeout": "25s"}
    deployment["spec"]["template"]["metadata"]["annotations"] = annotations
    apply(*make_app("shop"), service, deployment)
    wait_for_rollouts(SHOP)
    shop.wait_for_call("orders")


def wait_for_injection() -> None:
    """Wait until new pods get a sidecar. The dev profile's webhook fails open, so earlier pods would start without."""
    pod: Object = {"apiVersion": "v1", "kind": "Pod", **make_pod_template("probe")}
    pod["metadata"]["name"] = "probe"
    command = ("kubectl", "create", "-n", SHOP, "--dry-run=server", "--output=json", "-f", "-")
    wait_for_rollouts(MESHQ)
    wait_for(lambda: execute(command, json.dumps(pod)), "a sidecar", lambda result: "MESHQ_SERVICE" in result.stdout)


def install_dev_profile() -> None:
    kubectl("apply", "-f", "-", stdin=meshq("install", "--profile=dev", *get_chart_options()))
    enable_injection(SHOP)
    wait_for_injection()
    deploy_shop()


def install_crds(definitions: list[Object]) -> None:
    """Install the CRDs that the cluster lacks. `reset` removes them."""
    if missing := [mark_owned(crd) for crd in definitions if not find("crd", get_name(crd))]:
        apply(*missing)
        kubectl("wait", "--for=condition=Established", "crd", *map(get_name, missing))


def install_gateway_api() -> None:
    install_crds(json.loads(GATEWAY_API_CRDS.read_text()))


def get_chart_options(values: Mapping[str, str] | None = None) -> list[str]:
    """Return the options that set the image repository and these values."""
    repository = {"imageRepository": images.get_repository()} if images.get_repository() else {}
    return to_set_options({**repository, **(values or {})})


def get_install_options(values: Mapping[str, str] | None = None) -> list[str]:
    """Return the options of the default installation: INSTALL_OPTIONS, and these values."""
    return [*shlex.split(os.environ.get("INSTALL_OPTIONS", "")), *get_chart_options(values)]


def apply_chart(values: Mapping[str, str] | None = None) -> list[Object]:
    """Run `meshq install | kubectl apply -f -`, and return the applied objects."""
    manifests = meshq("install", *get_install_options(values))
    kubectl("apply", "-f", "-", stdin=manifests)
    return [item for item in yaml.safe_load_all(manifests) if item]


@contextmanager
def changed_chart(values: Mapping[str, str]) -> Iterator[None]:
    """Change the values of a default installation until the block ends, and then remove the added objects."""

    def identify(item: Object) -> tuple[str, str, str]:
        return item["kind"], item["metadata"].get("namespace", ""), get_name(item)

    changed = apply_chart(values)
    try:
        yield
    finally:
        original = {identify(item) for item in apply_chart()}
        delete(*(item for item in changed if identify(item) not in original))


def _get_build() -> str:
    return hashlib.sha256((images.build() + APP_SOURCE).encode()).hexdigest()


def install(set_up: Callable[[], None]) -> float:
    """Replace the current installation with the one that `set_up` creates, and return its duration in seconds."""
    name = set_up.__name__
    if name in _failed:
        pytest.fail(f"{name} failed in an earlier test", pytrace=False)
    _failed.add(name)
    images.publish()
    reset()
    create_namespaces(MESHQ, SHOP, OUTSIDE)
    started = time.monotonic()
    set_up()
    seconds = time.monotonic() - started
    apply(*make_app("client", OUTSIDE))
    wait_for_rollouts(*NAMESPACES)
    _annotate(f"{INSTALLATION_ANNOTATION}={name}", f"{BUILD_ANNOTATION}={_get_build()}")
    _failed.remove(name)
    return seconds


def require(set_up: Callable[[], None]) -> None:
    """Provide a healthy installation. An existing one is reused, and restarted if the images or the app changed."""
    annotations = find("namespace", MESHQ).get("metadata", {}).get("annotations", {})
    if annotations.get(INSTALLATION_ANNOTATION) != set_up.__name__:
        install(set_up)
        return
    if annotations[BUILD_ANNOTATION] != _get_build():
        images.publish()
        apply(make_app_source(SHOP), make_app_source(OUTSIDE))
        for namespace in (MESHQ, SHOP, OUTSIDE):
            kubectl("rollout", "restart", "-n", namespace, "deployment")
            wait_for_rollouts(namespace)
        _annotate(f"{BUILD_ANNOTATION}={_get_build()}")
    wait_for_rollouts(*NAMESPACES)
    shop.wait_for_call("orders")


def invalidate() -> None:
    """Prevent the reuse of the current installation."""
    _annotate(f"{INSTALLATION_ANNOTATION}-")


def _annotate(*annotations: str) -> None:
    kubectl("annotate", "--overwrite", "namespace", MESHQ, *annotations)


# --- Inspecting -------------------------------------------------------------------------------------------------------


def rabbitmqctl(*arguments: str) -> str:
    """Run rabbitmqctl on the first bundled broker."""
    container = ("-n", MESHQ, "meshq-rabbitmq-0", "--container=rabbitmq")
    return kubectl("exec", *container, "--", "rabbitmqctl", "--quiet", *arguments)


def query_broker(command: str) -> Any:
    return json.loads(rabbitmqctl(command, "--formatter=json"))


def wait_for_broker_cluster() -> None:
    wait_for(
        lambda: query_broker("cluster_status")["running_nodes"],
        "all brokers to join one cluster",
        lambda nodes: len(nodes) == BROKER_NODES,
    )


def run_redis_cli(pod: str, *arguments: str) -> str:
    """Run redis-cli as the administrator, in a pod of the bundled Redis."""
    return kubectl("exec", "-n", MESHQ, pod, "--container=redis", "--", "redis-cli", "--tls", "--insecure", *arguments)


def find_redis_primary() -> str:
    """Return the name of the primary's pod, and assert that there is only one."""
    (primary,) = (pod for pod in REDIS_PODS if run_redis_cli(pod, "role").startswith("master"))
    return primary


def count_restarts(namespace: str, selector: str = "") -> dict[str, int]:
    """Return the restart count of every container that has restarted."""
    return {
        f"{get_name(pod)}/{status['name']}": status["restartCount"]
        for pod in list_pods(namespace, selector)
        for key in ("initContainerStatuses", "containerStatuses")
        for status in pod["status"].get(key, ())
        if status["restartCount"]
    }


def assert_uninstalled() -> None:
    """Assert that nothing of meshq still runs, and that the cluster can create pods and delete namespaces."""
    wait_until_empty(list_meshq_objects, "meshq's objects to be deleted", MAX_UNINSTALL_SECONDS)
    kubectl("rollout", "restart", "-n", SHOP, "deployment/shop")
    kubectl("rollout", "status", "-n", SHOP, "deployment/shop", "--timeout=180s")
    # An APIService without a backend would block this.
    kubectl("delete", "namespace", OUTSIDE, "--timeout=120s")


def describe_cluster() -> Iterator[tuple[str, str]]:
    """Yield titled diagnostics for a failed test: pods, recent warnings and log tails."""

    def read(*arguments: str) -> str:
        result = execute(("kubectl", *arguments, "--request-timeout=10s"))
        return result.stdout + result.stderr

    def read_log(pod: str) -> str:
        namespace, name = pod.split()
        return read("logs", "-n", namespace, name, "--all-containers", "--ignore-errors", "--tail=20")

    yield "nodes and pods", read("get", "nodes,pods", "--all-namespaces", "--output=wide")
    warnings = read("get", "events", "--all-namespaces", "--field-selector=type=Warning", "--sort-by=.lastTimestamp")
    yield "warning events", "\n".join(warnings.splitlines()[-40:])
    columns = "--output=custom-columns=:metadata.namespace,:metadata.name"
    lines = read("get", "pods", "--all-namespaces", "--no-headers", columns).splitlines()
    pods = [line for line in lines if line.partition(" ")[0] in NAMESPACES]
    with ThreadPoolExecutor(4) as pool:
        for pod, text in zip(pods, pool.map(read_log, pods), strict=True):
            yield f"log of {'/'.join(pod.split())}", text
