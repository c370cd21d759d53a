"""Direct mode against a fake Kubernetes API.

The real adapter connects with TLS and a bearer token to tests/support/fakes/kube_api.py, whose responses follow the
Kubernetes documentation. No cluster is involved.
"""

import logging
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from meshq.core.names import Version, make_instance_id
from meshq.core.registry.instances import Instance, InstanceLoad, InstanceState, OperatorCommands
from meshq.core.scaling.deployment import (
    Pod,
    PodInstance,
    ScaleTarget,
    instance_prefix_for_pod,
    plan_scaling,
    strip_instance_suffix,
)
from meshq.core.scaling.model import Decision, Sample, ScalingPolicy
from meshq.interfaces import RegistryUnavailableError
from meshq.kube.api.client import KubernetesClient, ServiceAccount, load_service_account
from meshq.kube.api.errors import KubernetesApiError
from meshq.runtime.clock import ManualClock
from meshq.runtime.tasks import BackgroundTasks
from meshq.scaling.direct.drain_tracker import DRAIN_TIMEOUT_SECONDS, DrainTracker
from meshq.scaling.direct.scaler import DirectScaler, parse_direct_target, parse_targets
from meshq.scaling.signals import ScalingSignal
from tests.support.fakes.deployment import FakeDeployment
from tests.support.fakes.doubles import until
from tests.support.fakes.kube_api import DELETION_COST_ANNOTATION, FakeKubeApi, running_kube_api

ORDERS = ScaleTarget("shop", "orders", "orders.v2")
BILLING = ScaleTarget("shop", "billing", "billing.v1")
EMPTY_SAMPLE = Sample(*[None] * 13)  # type: ignore[arg-type]
HEARTBEAT_MS = 5000


class FakeSignals:
    """A `SignalSource` whose decisions are set by the test."""

    def __init__(self) -> None:
        self.decisions: dict[str, Decision] = {}
        self.sample = EMPTY_SAMPLE
        self.error = ""
        self.registry_available_seconds: float | None = None
        self._callbacks: list[Callable[[str], None]] = []

    def decide(self, topic: str, desired: int | None, stale: bool = False) -> None:
        self.decisions[topic] = Decision(desired, "the test says so", stale=stale)
        for callback in list(self._callbacks):
            callback(topic)

    def get_signal(self, topic: str) -> ScalingSignal | None:
        service, _, major = topic.partition(".v")
        decision = self.decisions.get(topic)
        return decision and ScalingSignal(
            service, int(major or 2), topic, f"{major}.0.0", ScalingPolicy(), self.sample, decision, 0
        )

    def list_service_signals(self, service: str) -> Sequence[ScalingSignal]:
        return []

    def list_signals(self) -> Sequence[ScalingSignal]:
        return []

    def on_change(self, callback: Callable[[str], None]) -> Callable[[], None]:
        self._callbacks.append(callback)
        return lambda: self._callbacks.remove(callback)

    @property
    def has_listeners(self) -> bool:
        return bool(self._callbacks)


class DirectScalerFixture:
    def __init__(self, api: FakeKubeApi, cluster: KubernetesClient, targets: Sequence[ScaleTarget]) -> None:
        self.api = api
        self.cluster = cluster
        self.signals = FakeSignals()
        self.instances: dict[str, Instance] = {}
        """The registered instances of orders@2, by pod name."""
        self.drain_requests: list[str] = []
        """Pods whose instances received a drain request."""
        self.registry_unavailable = False
        self.clock = ManualClock()
        self.create_scaler(targets)

    def create_scaler(self, targets: Sequence[ScaleTarget]) -> None:
        """Create a new scaler, as after a change of leader."""
        self.drains = DrainTracker(
            lambda topic: list(self.instances.values()) if topic == "orders.v2" else [], self._request_drain, self.clock
        )
        self.direct = DirectScaler(self.signals, self.cluster, targets, self.drains)

    async def _request_drain(self, service: str, instance: str) -> bool:
        if self.registry_unavailable:
            raise RegistryUnavailableError("the registry is unavailable")
        assert service == "orders"
        self.drain_requests.append(strip_instance_suffix(instance))
        return True

    def heartbeat(self, **in_flight: int) -> None:
        """Report in-flight counts, registering instances as needed: `orders_0=3` is for the pod orders-0."""
        for name, messages in in_flight.items():
            pod = name.replace("_", "-")
            now = self.instances.get(pod) or Instance(
                "orders", f"{pod}-aaaaaa", Version(2, 0, 0), (2,), InstanceState.READY, generation=1
            )
            self.instances[pod] = replace(
                now, load=InstanceLoad(messages), last_seen_ms=now.last_seen_ms + HEARTBEAT_MS
            )

    def start_draining(self, *pods: str) -> None:
        for pod in pods:
            self.instances[pod] = replace(self.instances[pod], state=InstanceState.DRAINING)

    async def finish_draining(self, *pods: str) -> None:
        """Complete the drains of these pods, and let the scaler observe that."""
        self.start_draining(*pods)
        self.drains.refresh_pod_instances("orders.v2")
        self.heartbeat(**{pod.replace("-", "_"): 0 for pod in pods})

    async def reconcile(self, desired: int | None, stale: bool = False) -> None:
        self.signals.decide("orders.v2", desired, stale)
        await self.direct.reconcile()

    @property
    def replicas(self) -> int:
        return self.api.deployments["orders"].replicas

    @property
    def pods(self) -> list[str]:
        return sorted(self.api.deployments["orders"].pods)


@asynccontextmanager
async def open_scaler(
    folder: Path, replicas: int = 3, targets: Sequence[ScaleTarget] = (ORDERS,)
) -> AsyncIterator[DirectScalerFixture]:
    api = FakeKubeApi()
    api.add("orders", replicas)
    with running_kube_api(api, folder) as access:
        cluster = KubernetesClient(access)
        try:
            yield DirectScalerFixture(api, cluster, targets)
        finally:
            await cluster.close()


def create_in_memory_scaler(workload: Any, target: ScaleTarget) -> DirectScalerFixture:
    """Create a scaler of a `FakeDeployment`, which needs no API server."""
    return DirectScalerFixture(FakeKubeApi(), workload, [target])


def warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.levelno == logging.WARNING]


# --- scaling up and down ---


async def test_scale_up_from_zero_is_applied_immediately(tmp_path: Path) -> None:
    async with open_scaler(tmp_path, replicas=0) as shop:
        await shop.reconcile(4)
        assert shop.replicas == 4
        assert shop.api.patched_paths() == ["deployments/orders/scale"]


async def test_deployment_follows_the_service_in_its_own_namespace(tmp_path: Path) -> None:
    async with open_scaler(tmp_path, replicas=0) as shop:
        for topic, desired in {"orders_shop": 2, "orders_shop.v2": 2, "orders_other.v2": 7}.items():
            shop.signals.decide(topic, desired)
        await shop.reconcile(9)  # the service without a namespace
        assert shop.replicas == 2


@pytest.mark.parametrize(("share", "replicas"), [(0.01, 1), (0.28, 7), (0.5, 13)])
async def test_workload_of_a_split_gets_its_share_of_the_replicas_rounded_up(share: float, replicas: int) -> None:
    deployment = FakeDeployment([])
    await create_in_memory_scaler(deployment, ORDERS._replace(share=share)).reconcile(25)
    assert deployment.replicas == replicas


async def test_stateful_set_is_scaled_down_without_a_drain() -> None:
    stateful_set = FakeDeployment(["orders-0", "orders-1", "orders-2"])
    shop = create_in_memory_scaler(stateful_set, ORDERS._replace(kind="StatefulSet"))
    shop.heartbeat(orders_0=0, orders_1=2, orders_2=3)
    await shop.reconcile(2)
    assert (stateful_set.replicas, shop.drain_requests) == (2, [])


async def test_scale_down_drains_least_busy_pods_and_deletes_each_when_idle(tmp_path: Path) -> None:
    async with open_scaler(tmp_path, replicas=4) as shop:
        shop.heartbeat(orders_0=1, orders_1=7, orders_2=0, orders_3=9)
        await shop.reconcile(2)
        assert shop.drain_requests == ["orders-2", "orders-0"], "the busy ones stay"
        await shop.reconcile(2)
        shop.start_draining("orders-0", "orders-2")
        await shop.reconcile(2)
        assert len(shop.drain_requests) == 2, "once each"
        assert shop.api.patched_paths() == [], "work may have started since the last heartbeat"
        shop.heartbeat(orders_0=1, orders_2=0)
        await shop.reconcile(2)
        assert shop.pods == ["orders-0", "orders-1", "orders-3"]
        assert shop.api.patched_paths() == ["pods/orders-2/status", "deployments/orders/scale"]
        shop.heartbeat(orders_0=0)
        await shop.reconcile(2)
        assert shop.pods == ["orders-1", "orders-3"]
        assert shop.api.patched_paths()[2:] == ["pods/orders-0/status", "deployments/orders/scale"]
        assert shop.api.deletion_costs("orders") == {}, "pods that stay are not touched"


async def test_scale_down_is_postponed_while_kubernetes_would_delete_a_busy_pod_first(tmp_path: Path) -> None:
    async with open_scaler(tmp_path) as shop:
        shop.heartbeat(orders_0=1, orders_1=1, orders_2=9)
        await shop.reconcile(1)
        shop.api.mark_unready("orders-1")
        await shop.finish_draining("orders-0")
        shop.start_draining("orders-1")
        await shop.reconcile(1)
        assert shop.replicas == 3, "orders-1 would be deleted first, whatever orders-0 costs"
        shop.api.mark_unready("orders-0")
        await shop.reconcile(1)
        assert shop.pods == ["orders-1", "orders-2"]


async def test_draining_pod_is_replaced_when_desired_replicas_rise_again(tmp_path: Path) -> None:
    async with open_scaler(tmp_path) as shop:
        shop.heartbeat(orders_0=1, orders_1=2, orders_2=3)
        await shop.reconcile(2)
        await shop.reconcile(3)
        assert shop.pods == ["orders-0", "orders-1", "orders-2", "orders-3"], "a draining pod is not a replica"
        shop.heartbeat(orders_3=0)
        await shop.finish_draining("orders-0")
        await shop.reconcile(3)
        assert shop.pods == ["orders-1", "orders-2", "orders-3"]
        assert shop.drain_requests == ["orders-0"]


async def test_last_pod_is_drained_before_scale_to_zero(tmp_path: Path) -> None:
    async with open_scaler(tmp_path, replicas=1) as shop:
        shop.heartbeat(orders_0=0)
        await shop.reconcile(0)
        assert shop.replicas == 1
        await shop.finish_draining("orders-0")
        await shop.reconcile(0)
        assert shop.replicas == 0


async def test_drained_pod_is_deleted_to_free_capacity_for_unschedulable_pod(tmp_path: Path) -> None:
    async with open_scaler(tmp_path, replicas=1) as shop:
        shop.heartbeat(orders_0=0)
        await shop.reconcile(0)
        await shop.reconcile(1)
        new = shop.api.deployments["orders"].pods["orders-1"]["status"]
        new["phase"] = "Pending"
        new["conditions"] = [
            {"type": "Ready", "status": "False"},
            {"type": "PodScheduled", "status": "False", "reason": "Unschedulable"},
        ]
        await shop.finish_draining("orders-0")
        await shop.reconcile(1)
        assert shop.pods == []
        await shop.reconcile(1)
        assert shop.pods == ["orders-0"], "a new one"


async def test_no_pod_is_removed_during_registry_outage(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async with open_scaler(tmp_path) as shop:
        shop.heartbeat(orders_0=0, orders_1=0, orders_2=0)
        shop.registry_unavailable = True
        await shop.reconcile(2)
        await shop.reconcile(2)
        assert shop.api.patched_paths() == []
        await shop.reconcile(4)
        assert shop.replicas == 4, "growing needs no registry"
    (message,) = warnings(caplog)
    assert (
        "failed to request a drain of instance orders-0-aaaaaa, so no pod is removed: the registry is unavailable; retrying"
        in message
    )


async def test_pod_is_removed_after_drain_timeout_with_one_warning(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with open_scaler(tmp_path) as shop:
        shop.heartbeat(orders_0=3, orders_1=8, orders_2=9)
        await shop.reconcile(2)
        shop.start_draining("orders-0")
        shop.clock.advance(DRAIN_TIMEOUT_SECONDS - 1)
        shop.heartbeat(orders_0=2)
        await shop.reconcile(2)
        assert shop.replicas == 3
        shop.clock.advance(1)
        shop.api.forbidden.add(("patch", "deployments/scale"))
        await shop.reconcile(2)
        shop.api.forbidden.clear()
        await shop.reconcile(2)
        assert shop.pods == ["orders-1", "orders-2"]
    assert [line for line in warnings(caplog) if line.startswith("drain of instance orders-0")] == [
        "drain of instance orders-0-aaaaaa timed out with 2 messages in flight after 21 min; removing its pod, and the messages can still finish within its termination grace period"
    ]


async def test_new_leader_continues_drain_in_progress(tmp_path: Path) -> None:
    async with open_scaler(tmp_path) as shop:
        shop.heartbeat(orders_0=4, orders_1=1, orders_2=1)
        shop.instances["orders-0"] = replace(shop.instances["orders-0"], commands=OperatorCommands(drain=True))
        await shop.reconcile(2)
        shop.start_draining("orders-0")
        shop.create_scaler([ORDERS])
        await shop.reconcile(2)
        shop.heartbeat(orders_0=0)
        await shop.reconcile(2)
        assert shop.pods == ["orders-1", "orders-2"]
        assert shop.drain_requests == [], "the drain was already requested"


async def test_drain_is_requested_again_after_instance_restart(tmp_path: Path) -> None:
    async with open_scaler(tmp_path) as shop:
        shop.heartbeat(orders_0=0, orders_1=1, orders_2=1)
        await shop.reconcile(2)
        now = shop.instances["orders-0"]
        shop.instances["orders-0"] = replace(now, generation=2, last_seen_ms=now.last_seen_ms + HEARTBEAT_MS)
        await shop.reconcile(2)
        assert shop.drain_requests == ["orders-0", "orders-0"]
        assert shop.replicas == 3


async def test_pod_of_down_instance_is_removed_without_waiting_for_drain(tmp_path: Path) -> None:
    async with open_scaler(tmp_path) as shop:
        shop.heartbeat(orders_0=0, orders_1=1, orders_2=1)
        await shop.reconcile(2)
        shop.instances["orders-0"] = replace(shop.instances["orders-0"], state=InstanceState.DOWN)
        shop.api.mark_unready("orders-0")
        await shop.reconcile(2)
        assert shop.pods == ["orders-1", "orders-2"]
        assert shop.drain_requests == ["orders-0"]


async def test_deployment_at_desired_replicas_is_not_patched(tmp_path: Path) -> None:
    async with open_scaler(tmp_path) as shop:
        await shop.reconcile(3)
        await shop.reconcile(3)
        assert shop.api.patched_paths() == []


async def test_deletion_cost_is_patched_only_once(tmp_path: Path) -> None:
    async with open_scaler(tmp_path) as shop:
        shop.heartbeat(orders_0=5, orders_1=0, orders_2=6)
        await shop.finish_draining("orders-1")
        shop.api.forbidden.add(("patch", "deployments/scale"))
        await shop.reconcile(2)
        await shop.reconcile(2)
        assert shop.api.patched_paths() == ["pods/orders-1/status", *["deployments/orders/scale"] * 2], (
            "the annotation was already set"
        )


@pytest.mark.parametrize("stale", [False, True])
async def test_no_kubernetes_api_request_is_made_while_the_desired_replica_count_is_unknown(
    tmp_path: Path, stale: bool
) -> None:
    async with open_scaler(tmp_path) as shop:
        await shop.reconcile(None, stale)
        assert shop.api.requests == []
        shop.signals.decisions.clear()
        await shop.direct.reconcile()
        assert shop.api.requests == [], "the topic is unknown"


async def test_stale_scaling_decision_can_scale_up_but_not_down(tmp_path: Path) -> None:
    async with open_scaler(tmp_path) as shop:
        await shop.reconcile(1, stale=True)
        assert shop.api.patched_paths() == []
        await shop.reconcile(5, stale=True)
        assert shop.api.patched_paths() == ["deployments/orders/scale"]


async def test_no_replica_is_removed_while_some_traffic_is_uncounted() -> None:
    deployment = FakeDeployment(["orders-0", "orders-1", "orders-2"])
    shop = create_in_memory_scaler(deployment, ORDERS)
    for has_uncounted_traffic, replicas in ((True, 3), (False, 1)):
        shop.signals.sample = Sample(at=0, replicas=3, has_uncounted_traffic=has_uncounted_traffic)
        await shop.reconcile(1)
        assert deployment.replicas == replicas


# --- errors ---


@pytest.mark.slow
@pytest.mark.parametrize(
    ("verb", "resource"),
    [
        ("get", "deployments/scale"),
        ("patch", "deployments/scale"),
        ("list", "pods"),
        ("patch", "pods/status"),
        ("list", "horizontalpodautoscalers"),
        ("list", "scaledobjects"),
    ],
)
async def test_missing_rbac_permission_is_logged_once_and_scaling_resumes(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, verb: str, resource: str
) -> None:
    caplog.set_level(logging.INFO)

    async with open_scaler(tmp_path, targets=[ORDERS, BILLING]) as shop:
        shop.heartbeat(orders_0=0, orders_1=2, orders_2=3)
        await shop.finish_draining("orders-0")
        shop.api.forbidden.add((verb, resource))
        await shop.reconcile(2)
        await shop.reconcile(2)
        assert shop.replicas == 3
        message = [line for line in warnings(caplog) if line.startswith("failed to scale Deployment shop/orders:")]
        assert len(message) == 1
        assert f'cannot {verb} resource "{resource}"' in message[0]
        assert "--for direct" in message[0]
        shop.api.forbidden.clear()
        await shop.reconcile(2)
        assert shop.replicas == 2
        assert "meshq scales Deployment shop/orders by the load of orders@2" in caplog.messages


async def test_no_instance_is_drained_while_scaling_is_denied(tmp_path: Path) -> None:
    async with open_scaler(tmp_path) as shop:
        shop.heartbeat(orders_0=0, orders_1=2, orders_2=3)
        shop.api.forbidden.add(("patch", "deployments/scale"))
        await shop.reconcile(2)
        assert shop.drain_requests == []


async def test_missing_deployment_is_logged_and_does_not_block_other_targets(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with open_scaler(tmp_path, targets=[BILLING, ORDERS]) as shop:
        shop.signals.decide("billing.v1", 1)
        await shop.reconcile(5)
        assert shop.replicas == 5
    assert warnings(caplog) == [
        "failed to scale Deployment shop/billing: Deployment shop/billing does not exist; retrying every 5 s"
    ]


async def test_concurrent_modification_is_logged_and_retried(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async with open_scaler(tmp_path) as shop:
        shop.api.modify_after_read = True
        await shop.reconcile(5)
        assert shop.replicas == 3, "the outdated count is not used"
        shop.api.modify_after_read = False
        await shop.reconcile(5)
        assert shop.replicas == 5
    assert warnings(caplog) == [
        "failed to scale Deployment shop/orders: Deployment shop/orders was modified concurrently; retrying every 5 s"
    ]


async def test_unreachable_kubernetes_api_is_logged(
    tmp_path: Path, free_port: int, caplog: pytest.LogCaptureFixture
) -> None:
    with running_kube_api(FakeKubeApi(), tmp_path) as account:
        pass
    cluster = KubernetesClient(account._replace(url=f"https://127.0.0.1:{free_port}"))
    shop = DirectScalerFixture(FakeKubeApi(), cluster, [ORDERS])
    await shop.reconcile(2)
    await cluster.close()
    (message,) = warnings(caplog)
    assert f"the Kubernetes API at https://127.0.0.1:{free_port} cannot be reached" in message


async def test_untrusted_api_certificate_is_logged(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    other = tmp_path / "other"
    other.mkdir()
    with running_kube_api(FakeKubeApi(), other):
        pass
    with running_kube_api(FakeKubeApi(), tmp_path) as account:
        cluster = KubernetesClient(account._replace(ca_path=other / "ca.crt"))
        await DirectScalerFixture(FakeKubeApi(), cluster, [ORDERS]).reconcile(2)
        await cluster.close()
    (message,) = warnings(caplog)
    assert "certificate verify failed" in message


async def test_rotated_service_account_token_is_used(tmp_path: Path) -> None:
    async with open_scaler(tmp_path) as shop:
        shop.api.token = "another"
        with pytest.raises(KubernetesApiError, match="does not accept the pod's token"):
            await shop.cluster.get_scale(ORDERS)
        (tmp_path / "token").write_text("another\n")
        assert (await shop.cluster.get_scale(ORDERS)).replicas == 3


async def test_pod_list_is_parsed_from_api_response(tmp_path: Path) -> None:
    async with open_scaler(tmp_path, replicas=5) as shop:
        pods = shop.api.deployments["orders"].pods
        pods["orders-0"]["metadata"]["annotations"] = {DELETION_COST_ANNOTATION: "7"}
        pods["orders-1"]["metadata"]["annotations"] = {DELETION_COST_ANNOTATION: "much"}
        pods["orders-2"]["metadata"]["deletionTimestamp"] = "2026-08-20T10:48:17Z"
        unplaced = {"type": "PodScheduled", "status": "False", "reason": "Unschedulable"}
        pods["orders-3"]["status"] = {"phase": "Pending", "conditions": [unplaced]}
        pods["orders-4"]["status"]["phase"] = "Failed"
        assert await shop.cluster.list_pods("shop", "app=orders") == [
            Pod("orders-0", "10.0.0.1", deletion_cost=7),
            Pod("orders-1", "10.0.0.2"),
            Pod("orders-2", "10.0.0.3", terminating=True),
            Pod("orders-3", ready=False, pending=True, unschedulable=True),
        ]


# --- other autoscalers ---


async def test_manual_replica_change_is_logged_and_reverted(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async with open_scaler(tmp_path) as shop:
        await shop.reconcile(3)
        shop.api.resize("orders", 7)
        await shop.reconcile(3)
        assert shop.replicas == 3
    assert warnings(caplog) == ["Deployment shop/orders was scaled externally from 3 to 7 replicas"]


def _add_hpa(api: FakeKubeApi) -> None:
    api.autoscalers = {"orders": "orders", "others": "billing"}


def _add_scaled_object(api: FakeKubeApi) -> None:
    api.scaled_objects = {"orders-v2": "orders", "others": "billing"}


@pytest.mark.parametrize(
    ("set_up", "name"), [(_add_hpa, "HorizontalPodAutoscaler orders"), (_add_scaled_object, "ScaledObject orders-v2")]
)
async def test_deployment_managed_by_another_autoscaler_is_not_scaled(
    tmp_path: Path, set_up: Callable[[FakeKubeApi], None], name: str
) -> None:
    async with open_scaler(tmp_path) as shop:
        set_up(shop.api)
        await shop.reconcile(1)
        message = f"Deployment shop/orders is scaled by {name}, so meshq does not scale it directly"
        assert shop.direct.get_outcome(ORDERS) == ("Delegated", message)
        assert shop.replicas == 3
        shop.api.autoscalers.clear()
        shop.api.scaled_objects = {}
        await shop.reconcile(1)
        assert shop.replicas == 1, "scaling resumes without the other autoscaler"


async def test_autoscaler_added_later_is_detected_before_the_next_change(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with open_scaler(tmp_path) as shop:
        await shop.reconcile(3)
        shop.api.autoscalers = {"orders": "orders"}
        await shop.reconcile(5)
        assert shop.replicas == 3
        shop.api.resize("orders", 6)
        await shop.reconcile(3)
        assert shop.replicas == 6
    (message,) = warnings(caplog)
    assert "is scaled by HorizontalPodAutoscaler orders" in message


# --- reconciliation loop ---


async def test_new_scaling_decision_is_applied_without_waiting_for_the_next_reconcile(tmp_path: Path) -> None:
    async with open_scaler(tmp_path, replicas=0, targets=[ORDERS, BILLING]) as shop:
        shop.api.add("billing", 0)
        shop.signals.decide("orders.v2", 0)
        shop.signals.decide("billing.v1", 0)
        tasks = BackgroundTasks()
        tasks.start(shop.direct.run(), "the direct mode")
        await until(lambda: len(shop.api.requests) == 6)
        shop.signals.decide("orders.v2", 2)
        await until(lambda: shop.replicas == 2)
        assert not [path for _, path in shop.api.requests[6:] if "billing" in path], "the other was not decided on"
        await tasks.close()
        assert not shop.signals.has_listeners


# --- scaling plans and configuration ---


def test_in_cluster_config_is_read_from_environment_and_service_account(tmp_path: Path) -> None:
    environment = {"KUBERNETES_SERVICE_HOST": "fd00::1", "KUBERNETES_SERVICE_PORT": "443"}
    with pytest.raises(KubernetesApiError, match="token does not exist: set the pod's serviceAccountName"):
        load_service_account(environment, tmp_path)
    for name in ("token", "ca.crt"):
        (tmp_path / name).write_text("")
    assert load_service_account(environment, tmp_path) == ServiceAccount(
        "https://[fd00::1]:443", tmp_path / "token", tmp_path / "ca.crt"
    )
    with pytest.raises(KubernetesApiError, match="this process does not run in a Kubernetes pod"):
        load_service_account({}, tmp_path)


def pod_instance(pod: str, in_flight: int = 0, drains: bool = False, done: bool = False, host: str = "") -> PodInstance:
    return PodInstance("orders", f"{pod}-aaaaaa", host, in_flight, drains, done)


DRAINING = pod_instance("a", 3, drains=True)
DRAINED = pod_instance("a", drains=True, done=True)
MARKED_POD = Pod("a", deletion_cost=-1_000_000)


@pytest.mark.parametrize(
    ("pods", "pod_instances", "desired", "to_drain", "costs", "replicas"),
    [
        ([Pod("a"), Pod("b")], [pod_instance("a", 1), pod_instance("b")], 1, "b", {}, 2),
        ([Pod("a"), Pod("b")], [pod_instance("a", 1), pod_instance("b")], 2, "", {}, 2),
        ([Pod("a"), Pod("b")], [], 1, "", {}, 1),  # no instances, so Kubernetes chooses
        (
            [Pod("a"), Pod("b"), Pod("c")],
            [pod_instance("a", 2), pod_instance("b")],
            0,
            "ba",
            {"c": -900_000},
            2,
        ),  # c has no instance to drain
        ([Pod("a"), Pod("b", ready=False)], [pod_instance("a")], 1, "", {}, 1),  # deleted first without a mark
        (
            [Pod("a"), Pod("b", ready=False)],
            [pod_instance("a"), pod_instance("b", 2)],
            1,
            "b",
            {},
            2,
        ),  # not ready, but busy
        (
            [Pod("a"), Pod("b"), Pod("c", terminating=True)],
            [pod_instance("a"), pod_instance("b"), pod_instance("c", 1, drains=True)],
            2,
            "",
            {},
            2,
        ),
        ([Pod("a"), Pod("b")], [DRAINING, pod_instance("b")], 1, "", {}, 2),
        ([Pod("a"), Pod("b")], [DRAINED, pod_instance("b")], 1, "", {"a": -1_000_000}, 1),
        ([MARKED_POD, Pod("b")], [DRAINED, pod_instance("b")], 1, "", {}, 1),
        ([Pod("a"), Pod("b")], [DRAINED._replace(in_flight=4), pod_instance("b")], 1, "", {"a": -999_996}, 1),
        (
            [MARKED_POD, Pod("b")],
            [pod_instance("a"), pod_instance("b")],
            2,
            "",
            {"a": 0},
            2,
        ),  # an outdated mark
        ([Pod("a", deletion_cost=50), Pod("b")], [pod_instance("a"), pod_instance("b")], 2, "", {}, 2),
        (
            [Pod("a"), Pod("b")],
            [DRAINED, pod_instance("b")],
            2,
            "",
            {"a": -1_000_000},
            3,
        ),  # a replacement starts before the deletion
        (
            [Pod("a"), Pod("b", ready=False), Pod("c")],
            [DRAINED, pod_instance("c")],
            2,
            "",
            {"a": -1_000_000},
            3,
        ),  # b is starting
        ([Pod("a", ready=False), Pod("b", ready=False)], [DRAINED], 1, "", {"a": -1_000_000}, 1),
        ([Pod("a", ready=False), Pod("b", ready=False, pending=True)], [DRAINED], 1, "", {}, 2),  # b would go first
        ([Pod("a", ready=False), Pod("b", ready=False, pending=True, unschedulable=True)], [DRAINED], 1, "", {}, 0),
        ([Pod("a"), Pod("b", ready=False, pending=True, unschedulable=True)], [DRAINING], 1, "", {}, 2),
        ([Pod("a"), Pod("b")], [DRAINING, pod_instance("a", 1), pod_instance("b", 9)], 1, "a", {}, 2),  # two in one pod
        (
            [Pod("a", "10.0.0.1"), Pod("b")],
            [pod_instance("set", host="10.0.0.1"), pod_instance("b", 1)],
            1,
            "set",
            {},
            2,
        ),
        (
            [Pod("a", "10.0.0.1"), Pod("c", "10.0.0.1"), Pod("b")],
            [pod_instance("set", host="10.0.0.1"), pod_instance("b")],
            2,
            "b",
            {},
            3,
        ),
    ],
)
def test_scaling_plan_selects_pods_to_drain_and_delete(
    pods: list[Pod], pod_instances: list[PodInstance], desired: int, to_drain: str, costs: dict[str, int], replicas: int
) -> None:
    plan = plan_scaling(pods, pod_instances, sum(not pod.terminating for pod in pods), desired)
    assert "".join(strip_instance_suffix(each.id) for each in plan.instances_to_drain) == to_drain
    assert (plan.deletion_costs, plan.replicas) == (costs, replicas)


def test_rollout_surge_pods_are_not_drained() -> None:
    pods = [Pod(name) for name in "abcde"]
    plan = plan_scaling(
        pods,
        [pod_instance("a", 2, drains=True), *(pod_instance(name) for name in "bcde")],
        current_replicas=4,
        desired_replicas=3,
    )
    assert (plan.instances_to_drain, plan.replicas) == ((), 4)


def test_scale_down_removes_replicas_without_a_pod_before_draining_running_pods() -> None:
    plan = plan_scaling(
        [Pod("a"), Pod("b")], [pod_instance("a", 1), pod_instance("b")], current_replicas=5, desired_replicas=1
    )
    assert ([each.id for each in plan.instances_to_drain], plan.replicas) == (["b-aaaaaa"], 2)


@pytest.mark.parametrize("pod", ["orders-7d9f8c6b5-x2x4z", "a" * 80, "Orders_1"])
def test_instance_is_matched_to_pod_by_id_prefix(pod: str) -> None:
    pod_instance_id = make_instance_id(pod, "k3m2qa")
    assert strip_instance_suffix(pod_instance_id) == instance_prefix_for_pod(pod)
    plan = plan_scaling(
        [Pod(pod), Pod("z")],
        [PodInstance("orders", pod_instance_id, "", 0), pod_instance("z", 1)],
        current_replicas=2,
        desired_replicas=1,
    )
    assert [each.id for each in plan.instances_to_drain] == [pod_instance_id]


def test_comma_separated_targets_are_parsed() -> None:
    assert parse_targets("shop/orders=orders@2, shop/billing-v1=billing@1,") == (
        ORDERS,
        ScaleTarget("shop", "billing-v1", "billing.v1"),
    )


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("orders=orders@2", "is not a valid scaling target: expected <namespace>/<deployment>="),
        ("shop/orders=orders", "<service>@<major>"),
        ("shop/Orders=orders@2", "is not a valid namespace or Deployment name"),
        ("shop/orders=lost@2", "reserved word"),
    ],
)
def test_invalid_target_is_rejected(text: str, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        parse_direct_target(text)


def test_duplicate_deployment_target_is_rejected() -> None:
    with pytest.raises(ValueError, match="shop/orders is listed twice"):
        parse_targets("shop/orders=orders@2,shop/orders=orders@1")
