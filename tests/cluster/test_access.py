"""Runs the table "Who can reach an app" of docs/concepts/security.md, with one target service for each column."""

import json
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import Any, NamedTuple
from uuid import uuid4

import pytest

from tests.cluster import installations
from tests.cluster.app import ASYNC, CALL_URL
from tests.cluster.commands import (
    POLL_INTERVAL_SECONDS,
    SHORT_TIMEOUT_SECONDS,
    Object,
    apply,
    delete,
    execute,
    find,
    kubectl,
    list_pods,
    log,
    make_object,
    meshq,
    wait_for,
    wait_for_rollouts,
)
from tests.cluster.installations import MESHQ, STAGING
from tests.cluster.workloads import SHOP, Client, Response, make_app, outside, shop
from tests.support import ROOT
from tests.support.processes.dev_mesh import meshq_command

CLIENTS = {"Meshed": shop, "Unmeshed": outside}
TARGETS = {
    "No restriction": "open",
    "NetworkPolicy": "isolated",
    "`strict`": "strict",
    "`allow`, not listed": "unlisted",
    "`allow`, listed": "listed",
}
MESHED_CALLER = f"shop.{SHOP}"
GATEWAY_CALLER = f"gateway.{MESHQ}"
FORGED_CALLER = "admin"
PROBE_TIMEOUT_SECONDS = 5
"""A round of probes takes this long if the network drops the packets that it blocks."""
JOB_HEADERS = {"Prefer": f"respond-async, wait={PROBE_TIMEOUT_SECONDS - 1}"}
"""Waits for the result, because the target can still deny a job that the caller's sidecar has accepted."""


class Cell(NamedTuple):
    client: str
    way_in: str
    restriction: str


class Target(NamedTuple):
    name: str
    cluster_ip: str
    pod_ip: str


# --- Workloads --------------------------------------------------------------------------------------------------------


def install_with_capture_and_gateway() -> None:
    values = {"gateway.enabled": "true", "gateway.kubernetes": "true", "gateway.secretNamespaces": f"{{{SHOP}}}"}
    installations.install_gateway_api()
    installations.lift_pod_security(SHOP)
    kubectl("apply", "-f", "-", stdin=meshq("install", "--profile=dev", *installations.get_chart_options(values)))
    installations.enable_injection(SHOP)
    installations.wait_for_injection()
    apply(*make_app("shop"), *make_app("orders"))


def make_network_policy(name: str) -> Object:
    """Return a policy that admits only the target's own namespace."""
    spec = {"podSelector": {"matchLabels": {"app": name}}, "ingress": [{"from": [{"podSelector": {}}]}]}
    return make_object("networking.k8s.io/v1", "NetworkPolicy", name, STAGING, spec=spec)


def make_allow_list(name: str, callers: list[str]) -> Object:
    return make_object("meshq.io/v1alpha1", "MeshService", name, STAGING, spec={"route": {"allow": callers}})


def make_ingress(name: str) -> Object:
    path = {"path": "/", "pathType": "Prefix", "backend": {"service": {"name": name, "port": {"number": 80}}}}
    spec = {"ingressClassName": "meshq", "rules": [{"host": f"{name}.example", "http": {"paths": [path]}}]}
    return make_object("networking.k8s.io/v1", "Ingress", name, STAGING, spec=spec)


@pytest.fixture(scope="module", autouse=True)
def _targets() -> Iterator[None]:
    installations.require(install_with_capture_and_gateway)
    installations.create_namespaces(STAGING)
    installations.lift_pod_security(STAGING)
    installations.enable_injection(STAGING)
    for name in TARGETS.values():
        apply(*make_app(name, STAGING), make_ingress(name))
    kubectl("label", "--overwrite", "-n", STAGING, "service/strict", "meshq.io/capture=strict")
    apply(
        make_network_policy("isolated"),
        make_allow_list("unlisted", callers=["open"]),
        make_allow_list("listed", callers=[MESHED_CALLER, GATEWAY_CALLER]),
    )
    wait_for_rollouts(STAGING)
    yield
    kubectl("delete", "pods", "-n", STAGING, "--all", "--now", "--wait=false")
    kubectl("delete", "namespace", STAGING)


def find_target(name: str) -> Target:
    service = find("-n", STAGING, f"service/{name}")
    (pod,) = list_pods(STAGING, f"app={name}")
    return Target(name, service["spec"]["clusterIP"], pod["status"]["podIP"])


def read_arrivals(*names: str) -> dict[str, Object]:
    """Return the probes that these targets' apps have received, by key."""
    selector = f"--selector=app in ({','.join(names)})"
    lines = kubectl("logs", "-n", STAGING, selector, "--container=app", "--tail=-1").splitlines()
    events = [json.loads(line) for line in lines if line.startswith('{"kind": "probe"')]
    return {event["key"]: event for event in events}


# --- The table --------------------------------------------------------------------------------------------------------


def read_documented_table() -> dict[Cell, str]:
    page = (ROOT / "docs/concepts/security.md").read_text()
    section = page.partition("\n## Who can reach an app\n")[2].partition("\n## ")[0]
    header, *rows = [line.strip("| ").split(" | ") for line in section.splitlines() if line.startswith("| ")]
    assert header[2:] == list(TARGETS)
    assert {row[0] for row in rows} == set(CLIENTS)
    return {
        Cell(client, way_in, restriction): outcome
        for client, way_in, *outcomes in rows
        for restriction, outcome in zip(TARGETS, outcomes, strict=True)
    }


def format_url(ip: str, port: int) -> str:
    return f"http://[{ip}]:{port}" if ":" in ip else f"http://{ip}:{port}"


def make_probe(cell: Cell, target: Target, key: str) -> dict[str, Any]:
    """Return the arguments of `app.send`. An unmeshed client has no sidecar, so it tries the target's."""
    call_url = CALL_URL if cell.client == "Meshed" else f"{format_url(target.pod_ip, port=3600)}/v1/call"
    ways_in: dict[str, tuple[str, dict[str, str]]] = {
        "Cluster IP": (format_url(target.cluster_ip, port=80), {}),
        "Pod IP": (format_url(target.pod_ip, port=8080), {}),
        "Explicit call": (f"{call_url}/{target.name}.{STAGING}", {}),
        "Job": (f"{call_url}/{target.name}.{STAGING}", JOB_HEADERS),
        "Gateway": (f"http://meshq-gateway.{MESHQ}", {"Host": f"{target.name}.example"}),
    }
    url, headers = ways_in[cell.way_in]
    return {
        "url": f"{url}/probe/{key}",
        "method": "POST",
        "headers": headers | {"Meshq-Caller": FORGED_CALLER},
        "timeout": PROBE_TIMEOUT_SECONDS,
    }


def classify(cell: Cell, response: Response, arrival: Object | None) -> str:
    """Return the table's word for an outcome, or else a description."""
    description = f"status {response.status} {response.body[:300]!r}"
    if arrival is None:
        if response.status == 0 and response.body.startswith("URLError"):  # a missing response raises other errors
            return "Blocked"
        if response.status == 403 and response.headers.get("meshq-error") == "denied":
            return "Denied"
        return f"{description}, and the app saw nothing"
    true_caller = GATEWAY_CALLER if cell.way_in == "Gateway" else MESHED_CALLER
    if response.status == 200 and arrival["callers"] == [true_caller]:
        return "Mesh"
    # The target's sidecar removes the header if it intercepts the direct connection.
    if response.status == 200 and arrival["callers"] in ([], [FORGED_CALLER]):
        return "Direct"
    return f"{description}, and the app saw the callers {arrival['callers']}"


def observe(cells: list[Cell], targets: dict[str, Target]) -> dict[Cell, str]:
    """Probe all cells at the same time."""
    keys = {cell: uuid4().hex for cell in cells}

    def send_from(client: str) -> dict[Cell, Response]:
        own_cells = [cell for cell in cells if cell.client == client]
        probes = [make_probe(cell, targets[cell.restriction], keys[cell]) for cell in own_cells]
        return dict(zip(own_cells, CLIENTS[client].send_all(probes), strict=True))

    with ThreadPoolExecutor(len(CLIENTS)) as pool:
        responses = {cell: response for batch in pool.map(send_from, CLIENTS) for cell, response in batch.items()}
    arrivals = read_arrivals(*TARGETS.values())
    return {cell: classify(cell, responses[cell], arrivals.get(keys[cell])) for cell in cells}


def test_every_way_in_has_the_documented_outcome() -> None:
    documented = read_documented_table()
    targets = {restriction: find_target(name) for restriction, name in TARGETS.items()}
    deadline = time.monotonic() + SHORT_TIMEOUT_SECONDS

    # The restrictions take effect with a delay. `wait_for` would truncate the differences.
    while (observed := observe(list(documented), targets)) != documented:
        differences = [
            f"{' | '.join(cell)}: documented {outcome}, observed {observed[cell]}"
            for cell, outcome in documented.items()
            if observed[cell] != outcome
        ]
        log(f"{len(differences)} of {len(documented)} cells differ, such as {differences[0]}")
        assert time.monotonic() < deadline, "\n".join(["the cluster differs from the table:", *differences])
        time.sleep(POLL_INTERVAL_SECONDS)


# --- Users' NetworkPolicies -------------------------------------------------------------------------------------------


def test_service_behind_a_network_policy_gets_results_and_callbacks_from_another_namespace() -> None:
    isolated = Client(STAGING, "isolated")
    key = uuid4().hex
    shop.wait_for_call(f"isolated.{STAGING}", status=403)
    isolated.wait_for_call(MESHED_CALLER)

    job = isolated.call(MESHED_CALLER, method="POST", headers=ASYNC | {"Meshq-Callback": f"/probe/{key}"})

    assert job.status == 202, job
    result = isolated.wait_for_status(200, f"http://localhost:3600{job.headers['location']}")
    assert result.json()["caller"] == f"isolated.{STAGING}"
    arrivals = wait_for(lambda: read_arrivals("isolated"), "the callback", lambda found: key in found)
    assert arrivals[key]["body"] == result.body


def test_check_fails_if_a_network_policy_admits_a_strict_port(undo: ExitStack) -> None:
    failure = f"× {STAGING}/strict is strict, but accepts direct connections"
    wait_for(lambda: find("-n", STAGING, "networkpolicy/meshq-allow-strict"), "meshq to close the port")
    assert "a NetworkPolicy protects every app" in execute(meshq_command("check")).stdout
    policy = make_network_policy("strict")
    undo.callback(delete, policy)

    apply(policy)

    result = execute(meshq_command("check"))
    assert result.returncode == 1, result
    assert f"{failure} NetworkPolicy strict admits port 8080" in " ".join(result.stdout.split()), result.stdout
