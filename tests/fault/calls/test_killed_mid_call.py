"""When a sidecar or broker node is killed during a call, idempotent calls are retried and others are not.

A graceful shutdown fails no call.
"""

import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.fault.peer_to_peer.faults import random_peer_faults
from tests.fault.support.call_paths import all_paths, call_path
from tests.support.processes.load import assert_no_duplicate_posts, background_load
from tests.support.processes.pods import PodResponse, ProcessMesh, ProcessPod, SidecarProcess, running_process_mesh
from tests.support.servers.rabbitmq import Cluster

pytestmark = [pytest.mark.rabbitmq, pytest.mark.redis]

DEADLINE_SECONDS = 60.0
"""Time allowed for the blocked calls."""


@pytest.fixture
def cluster_of_pods(broker_url: str, redis_url: str, tmp_path: Path) -> Iterator[ProcessMesh]:
    with running_process_mesh(broker_url, redis_url, tmp_path / "mesh") as processes:
        yield processes


@pytest.fixture
def threads() -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor(8) as pool:
        yield pool


def start_two_orders_and_shop(processes: ProcessMesh) -> tuple[ProcessPod, ProcessPod, SidecarProcess]:
    """Start two `orders` pods and the caller's sidecar, and wait until they have discovered each other."""
    pods, shop = (processes.pod("orders"), processes.pod("orders")), processes.sidecar("shop")
    for sidecar in (*(pod.sidecar for pod in pods), shop):
        sidecar.wait_ready()
    shop.wait_for_instances("orders", 2)
    return *pods, shop


def start_held_call(threads: ThreadPoolExecutor, shop: SidecarProcess, method: str, name: str) -> Future[PodResponse]:
    """Start a call that blocks in the app until it is released."""
    headers = {"Meshq-Timeout": f"{DEADLINE_SECONDS:g}s"}
    return threads.submit(shop.call, "orders", f"/hold/{name}", method, headers, None, DEADLINE_SECONDS + 10)


def wait_within_deadline(call: Future[PodResponse], started: float) -> PodResponse:
    response = call.result(DEADLINE_SECONDS + 10)
    assert time.monotonic() - started < DEADLINE_SECONDS + 2
    return response


@pytest.mark.smoke
@all_paths
def test_get_is_retried_but_post_fails_with_502_when_the_callee_sidecar_is_killed(
    cluster_of_pods: ProcessMesh, threads: ThreadPoolExecutor, fast_path: bool, peer_to_peer: bool
) -> None:
    """The shared queue redelivers both calls to the second instance. On the fast path, both vanish silently."""
    victim, shop = cluster_of_pods.pod("orders"), cluster_of_pods.sidecar("shop")
    shop.wait_ready().wait_for_instances("orders", 1)
    calls = {}
    with call_path(cluster_of_pods, shop, "orders", fast_path, peer_to_peer):
        for method in ("GET", "POST"):
            calls[method] = start_held_call(threads, shop, method, method)
            victim.app.wait_handled(f"/hold/{method}")

    victim.sidecar.kill()
    victim.app.release("GET")
    cluster_of_pods.sidecar("orders", app_port=str(victim.app.port))

    assert calls["GET"].result().status == 200
    assert (calls["POST"].result().status, calls["POST"].result().code) == (502, "bad-gateway")
    assert [len(victim.app.handled(f"/hold/{method}")) for method in calls] == [2, 1]


@pytest.mark.long
@all_paths
def test_rolling_restart_fails_no_call(cluster_of_pods: ProcessMesh, fast_path: bool, peer_to_peer: bool) -> None:
    """Peer connections stay intact here, because an instance that has exited cannot repeat a lost reply."""
    one, two, shop = start_two_orders_and_shop(cluster_of_pods)
    with (
        call_path(cluster_of_pods, shop, "orders", fast_path, peer_to_peer),
        background_load(shop, "orders", "orders@1") as calls,
    ):
        for pod in (one, two) * 3:
            calls.wait_for_more(100)
            pod.sidecar.terminate()
            assert pod.sidecar.wait_exit() == 0
            pod.sidecar.start().wait_ready()
            shop.wait_for_instances("orders", 2)
    assert calls.failed() == []
    assert_no_duplicate_posts(one.app)


@pytest.mark.long
@all_paths
def test_in_flight_calls_get_a_response_in_time_when_any_one_broker_node_is_killed(
    fault_cluster: Cluster,
    vhost: str,
    redis_url: str,
    tmp_path: Path,
    threads: ThreadPoolExecutor,
    fast_path: bool,
    peer_to_peer: bool,
) -> None:
    """The killed nodes include the queue's leader and the nodes that the sidecars are connected to."""
    with running_process_mesh(fault_cluster.url(vhost), redis_url, tmp_path / "mesh") as processes:
        one, two, shop = start_two_orders_and_shop(processes)
        for node in fault_cluster.nodes:
            with (
                call_path(processes, shop, "orders", fast_path, peer_to_peer),
                background_load(shop, "orders", "orders@1") as calls,
            ):
                started = time.monotonic()
                held = {
                    method: start_held_call(threads, shop, method, f"{method}-{node.name}")
                    for method in ("GET", "POST")
                }
                for method in held:
                    one.app.wait_handled(f"/hold/{method}-{node.name}")
                with random_peer_faults([one.sidecar, two.sidecar], is_enabled=peer_to_peer):
                    node.kill()
                    killed = time.monotonic()
                    calls.wait_for_more(100)
                for pod in (one, two):
                    for method in held:
                        pod.app.release(f"{method}-{node.name}")
                safe, unsafe = (wait_within_deadline(held[method], started) for method in ("GET", "POST"))
                assert safe.status == 200, node.name
                print(f"held POST: {unsafe.status} {unsafe.code}")
                assert (unsafe.status, unsafe.code) in [(200, ""), (502, "bad-gateway"), (504, "deadline")], node.name
                for sidecar in (one.sidecar, two.sidecar, shop):
                    sidecar.wait_ready()
                recovered = time.monotonic()
                calls.wait_for_more(50)
            calls.assert_all_got_response()
            assert recovered - killed < DEADLINE_SECONDS
            assert calls.failed(since=recovered) == [], node.name
            assert_no_duplicate_posts(one.app)
            node.start()
            fault_cluster.wait_healthy()
