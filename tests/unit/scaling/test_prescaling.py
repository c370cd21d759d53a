"""Moving traffic to an autoscaled version, whose pods take a minute to start, with the CLI, the API and a MeshService."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Container
from typing import Any, cast

import pytest

from meshq.core.scaling.deployment import DeploymentScale, ScaleTarget
from meshq.kube.controller.cluster import Cluster
from meshq.kube.controller.provisioner import PROVISIONED
from meshq.kube.controller.services import ServiceReconciler
from meshq.kube.controller.shared_snapshot import SharedSnapshot
from meshq.kube.controller.splits import RouteSplits
from meshq.runtime.tasks import wait_for_event
from meshq.scaling.direct.drain_tracker import DrainTracker
from meshq.scaling.direct.mesh_services import MeshServiceScaling
from meshq.scaling.direct.scaler import DirectScaler
from meshq.scaling.keda import KedaScaler
from tests.support.fakes.kube_objects import KubeObjects
from tests.support.harness import Harness, Pod
from tests.support.harness.cli import CliResult

pytestmark = pytest.mark.slow

STARTUP_SECONDS = 60
CALLS_PER_SECOND = 5
SCALE = {"min": 1}


class Shop(KubeObjects):
    """A cluster with a Deployment for each release of `orders`, whose pods handle one call a second. None is deleted."""

    web: Pod

    def __init__(self, harness: Harness) -> None:
        super().__init__()
        self.harness = harness
        self.starts_pods = True
        self.sampler = harness.sampler()
        self.put("namespaces", "kube-system", {}, "")
        self.put("namespaces", "shop", {}, "", labels={"meshq.io/inject": "enabled"})

    async def start(self, replicas_by_release: dict[str, int], *, is_discovered: bool = False) -> None:
        """Start the pods, a caller and the autoscaler. It finds the Deployments through a MeshService if asked to."""
        for release, replicas in replicas_by_release.items():
            metadata = {"annotations": {"meshq.io/service": "orders"}}
            template = {"metadata": metadata, "spec": {"containers": [{"name": "app", "image": f"orders:{release}"}]}}
            self.put("deployments", release, {"replicas": replicas, "template": template})
            for _ in range(replicas):
                await self._start_pod(release, delay=0)
        self.web = await self.harness.start_client("web", MESHQ_NAMESPACE="shop")
        targets = [ScaleTarget("shop", release, f"orders.v{release[0]}") for release in replicas_by_release]
        drains = DrainTracker(lambda _: [], self.harness.registry.request_drain, self.harness.clock)
        scaler = DirectScaler(self.sampler, cast(Any, self), [] if is_discovered else targets, drains)
        self.harness.spawn(self.sampler.run())
        self.harness.spawn(scaler.run())
        if is_discovered:
            self.harness.spawn(self._run_controller())
            self.harness.spawn(MeshServiceScaling(cast(Any, self), self.sampler, scaler).run())
            await asyncio.sleep(1)

    async def _start_pod(self, release: str, delay: float) -> None:
        await asyncio.sleep(delay)
        pod = self.harness.create("orders", release, MESHQ_NAMESPACE="shop", MESHQ_APP_CONCURRENCY="1")
        pod.app.respond_with(200, after=1)
        await pod.app.start()
        await pod.start()
        await self.harness.until(pod.is_ready)

    async def _run_controller(self) -> None:
        cluster = Cluster(cast(Any, self), cast(Any, self), lambda _: None)
        splits = RouteSplits(cluster, lambda _: None)
        snapshot = SharedSnapshot(self.harness.connect_registry())
        services = ServiceReconciler(cluster, splits, snapshot, self.harness.clock, lambda _: PROVISIONED)
        while True:
            self._changed = asyncio.Event()
            for cache in (*cluster.caches, *splits.caches):
                await cache.refresh()
            await wait_for_event(self._changed, await services.reconcile())

    async def apply(self, **spec: Any) -> None:
        """Replace the MeshService's spec, and let the controller see it."""
        self.put("meshservices", "orders", spec | {"scale": SCALE})
        await self.harness.settle()
        self._changed.set()
        await asyncio.sleep(1)

    def get_ready_condition(self) -> dict[str, str]:
        return dict(self.objects["meshservices"]["orders"]["status"]["conditions"][-1])

    async def route_set(self, options: str) -> CliResult:
        return await self.harness.cli("route", "set", "orders.shop", *options.split())

    async def get_policy(self) -> dict[str, Any]:
        return dict((await self.harness.control("GET /v1/routes/orders.shop")).json())

    def get_desired(self, major: int) -> int:
        """Return the count that KEDA gets."""
        return KedaScaler(self.sampler).get_desired_replicas({"service": "orders", "version": str(major)}, "shop")

    async def call(self, seconds: int) -> Counter[str]:
        """Make calls at a steady rate. Count the release that has served each one, or else its status."""
        calls = []
        for _ in range(seconds * CALLS_PER_SECOND):
            calls.append(self.web.call("orders"))
            await asyncio.sleep(1 / CALLS_PER_SECOND)
        responses = await asyncio.gather(*calls)
        return Counter(
            each.headers["Meshq-Served-By"].split("/")[1] if each.status == 200 else str(each.status)
            for each in responses
        )

    async def start_load(self, seconds: int) -> asyncio.Task[Counter[str]]:
        """Let the autoscaler measure the load, and then keep that up for `seconds`."""
        warm_up = self.harness.spawn(self.call(40))
        await asyncio.sleep(40)
        load = self.harness.spawn(self.call(seconds))
        await warm_up
        return load

    # --- the Kubernetes API of the autoscaler ---

    async def get_scale(self, target: ScaleTarget) -> DeploymentScale:
        return DeploymentScale(self.objects["deployments"][target.name]["spec"]["replicas"], "app=orders", "1")

    async def set_replicas(self, target: ScaleTarget, replicas: int, version: str, *, dry_run: bool = False) -> None:
        spec = self.objects["deployments"][target.name]["spec"]
        for _ in range((replicas - spec["replicas"]) * self.starts_pods):
            self.harness.spawn(self._start_pod(target.name, STARTUP_SECONDS))
        spec["replicas"] = max(replicas, spec["replicas"])

    async def list_pods(self, namespace: str, selector: str) -> list[Any]:
        return []

    async def list_autoscalers(self, target: ScaleTarget) -> list[str]:
        return []

    async def watch(self, path: str, version: str) -> AsyncIterator[tuple[str, Any]]:
        await asyncio.sleep(5)
        yield "MODIFIED", self.objects["meshservices"]["orders"]
        await asyncio.Future()

    async def send(self, method: str, path: str, body: Any = None, ignored_statuses: Container[int] = ()) -> Any:
        return None if method == "PATCH" else await super().send(method, path, body, ignored_statuses)


async def start_shop(harness: Harness, old_replicas: int = 6, new_replicas: int = 1) -> Shop:
    shop = Shop(harness)
    await harness.set_route("orders.shop", current=1, scale=SCALE)
    await shop.start({"1.0.0": old_replicas, "2.0.0": new_replicas})
    return shop


async def test_route_set_switches_once_the_version_is_scaled_up_and_fails_no_call(harness: Harness) -> None:
    shop = await start_shop(harness)
    load = await shop.start_load(120)

    result = await shop.route_set("--current 2")

    assert (result.code, result.out) == (0, "current: 1 -> 2\n")
    assert "orders.shop@2 has 1 of 6 replicas ready for its new share" in result.err
    outcomes = await load
    assert (outcomes.keys(), outcomes.total()) == ({"1.0.0", "2.0.0"}, 600)
    assert shop.get_desired(2) >= 6


async def test_now_switches_at_once_and_warns_that_calls_time_out(harness: Harness) -> None:
    shop = await start_shop(harness)
    load = await shop.start_load(120)
    started_at = harness.now

    result = await shop.route_set("--current 2 --now")

    assert (result.code, harness.now - started_at < 1) == (0, True)
    assert result.err.endswith("has 1 of 6 replicas ready for its new share, so calls can time out\n")
    assert (await load)["504"] > 100


async def test_route_set_changes_nothing_if_the_replicas_do_not_come(harness: Harness) -> None:
    shop = await start_shop(harness, old_replicas=2)
    shop.starts_pods = False
    await harness.set_route("orders.shop", current=1, scale={"min": 1, "versions": {"1": {"min": 2}}})
    started_at = harness.now

    result = await shop.route_set("--current 2 --timeout 5s")

    assert (result.code, harness.now - started_at) == (1, pytest.approx(600, abs=5))
    assert "nothing was changed: after 10 minutes, orders.shop@2 has 1 of 2 replicas" in result.err
    assert (await shop.get_policy()).keys() == {"service", "current", "scale"}
    assert shop.get_desired(2) == 2
    await asyncio.sleep(40)
    assert shop.get_desired(2) == 1


async def test_reservation_of_an_abandoned_change_is_explained_and_expires(harness: Harness) -> None:
    shop = await start_shop(harness, old_replicas=3)
    shop.starts_pods = False
    policy = {"current": 2, "scale": SCALE | {"stabilization": "0s", "idle": "0s"}}
    await harness.set_route("orders.shop", **policy | {"current": 1})
    preview = await harness.control("PUT /v1/routes/orders.shop?dryRun=true", json=policy)
    await asyncio.sleep(6)
    assert ("has 1 of 3 replicas" in preview.headers["Meshq-Warnings"], shop.get_desired(2)) == (True, 1)

    response = await harness.control("PUT /v1/routes/orders.shop?prescale=true", json=policy)

    assert (response.status, response.json()["retryable"]) == (409, True)
    explanation = (await harness.cli("scale", "explain", "orders.shop@2")).out
    assert ("3 replicas reserved for traffic" in explanation, shop.get_desired(2)) == (True, 3)
    await asyncio.sleep(35)
    assert (shop.get_desired(2), (await shop.get_policy())["current"]) == (1, 1)


async def test_waiting_command_does_not_undo_a_later_change(harness: Harness) -> None:
    shop = await start_shop(harness, old_replicas=2)
    command = harness.spawn(shop.route_set("--current 2"))
    await asyncio.sleep(20)

    await harness.set_route("orders.shop", current=1, weights={1: 100}, scale=SCALE)

    result = await command
    assert (result.code, "someone else has changed weights" in result.err) == (1, True)
    assert (await shop.get_policy())["current"] == 1


async def test_route_set_switches_at_once_without_a_scaling_policy(harness: Harness) -> None:
    shop = await start_shop(harness, old_replicas=2)
    await harness.set_route("orders.shop", current=1)

    assert await shop.route_set("--current 2") == (0, "current: 1 -> 2\n", "")


def get_route(old: str, new: str, new_weight: int) -> dict[str, Any]:
    weights = {old: 100 - new_weight, new: new_weight}
    if old[0] != new[0]:
        return {"weights": {release[0]: weight for release, weight in weights.items()}}
    return {"split": [{"match": {"version": release}, "weight": weight} for release, weight in weights.items()]}


@pytest.mark.parametrize("new", ["2.0.0", "1.1.0"], ids=["major version", "split"])
async def test_mesh_service_moves_traffic_once_the_replicas_are_ready(harness: Harness, new: str) -> None:
    shop = Shop(harness)
    shop.put("meshservices", "orders", {"route": get_route("1.0.0", new, 0), "scale": SCALE})
    await shop.start({"1.0.0": 6, new: 1}, is_discovered=True)
    load = await shop.start_load(120)

    await shop.apply(route=get_route("1.0.0", new, 100) | {"allow": ["web"]})

    condition = shop.get_ready_condition()
    assert (condition["reason"], "1 of 6 replicas" in condition["message"]) == ("WaitingForReplicas", True)
    assert (await shop.get_policy()).items() >= get_route("1.0.0", new, 0).items()
    assert "allow" in await shop.get_policy()
    assert (await load).keys() == {"1.0.0", new}
    assert shop.get_ready_condition()["status"] == "True"


async def test_mesh_service_without_prescale_switches_at_once(harness: Harness) -> None:
    shop = Shop(harness)
    shop.put("meshservices", "orders", {"route": {"current": 1}, "scale": SCALE})
    await shop.start({"1.0.0": 2, "2.0.0": 1}, is_discovered=True)
    await shop.apply(route={"current": 2})
    assert (await shop.get_policy())["current"] == 1

    await shop.apply(route={"current": 2}, prescale=False)

    assert ((await shop.get_policy())["current"], shop.get_ready_condition()["status"]) == (2, "True")
