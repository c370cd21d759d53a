"""An unmodified gRPC server and client, whose only link to meshq is their namespace's label."""

import json
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

from tests.cluster import installations
from tests.cluster.commands import (
    Object,
    kubectl,
    list_pods,
    make_object,
    meshq,
    wait_for,
    wait_for_rollouts,
    wait_until_empty,
)
from tests.cluster.test_capture import QUICK_SCALING, add, install_with_init_containers
from tests.cluster.workloads import SHOP, Report, make_pod_template, make_workload
from tests.support.processes import grpc_app

PYTHON = ("python3", "-c", Path(grpc_app.__file__).read_text())
CLIENT = ("exec", "-n", SHOP, "deployment/shop", "--container=app", "--")


def make_server() -> list[Object]:
    template = make_pod_template(
        "greeter",
        command=[*PYTHON, "serve", "9000"],
        env=[{"name": "LISTEN", "value": "0.0.0.0"}],
        ports=[{"containerPort": 9000}],
        readinessProbe={"grpc": {"port": 9000, "service": "t.T"}, "periodSeconds": 2, "timeoutSeconds": 5},
    )
    return make_workload(SHOP, template, {80: 9000}, replicas=3)


def call_on_one_connection(seconds: float) -> Counter[str]:
    """Return the number of calls by pod, or by error."""
    return Counter(json.loads(kubectl(*CLIENT, *PYTHON, "load", "greeter:80", str(seconds))))


def list_servers() -> set[str]:
    return {pod["metadata"]["name"] for pod in list_pods(SHOP, "app=greeter")}


def test_one_connection_reaches_all_replicas_survives_a_rollout_and_wakes_the_service(
    undo: ExitStack, report: Report
) -> None:
    installations.require(install_with_init_containers)
    add(undo, *make_server())
    wait_for_rollouts(SHOP)
    old_pods = list_servers()
    wait_for(lambda: set(call_on_one_connection(2)) == old_pods, "calls to three replicas")

    with ThreadPoolExecutor() as threads:
        load = threads.submit(call_on_one_connection, 900)
        try:
            wait_for(lambda: "greeter" in meshq("stat"), "statistics of the calls")
            kubectl("rollout", "restart", "-n", SHOP, "deployment/greeter")
            wait_for_rollouts(SHOP)
        finally:
            kubectl(*CLIENT, "touch", "/tmp/stop")
    kubectl(*CLIENT, "rm", "/tmp/stop")
    report(load.result())
    assert set(load.result()) == old_pods | list_servers()

    add(undo, make_object("meshq.io/v1alpha1", "MeshService", "greeter", SHOP, spec={"scale": QUICK_SCALING}))
    wait_until_empty(lambda: list_pods(SHOP, "app=greeter"), "the service to scale to zero")
    assert set(call_on_one_connection(0)) <= list_servers()
