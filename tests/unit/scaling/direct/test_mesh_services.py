"""Which workloads of a MeshService are scaled directly."""

import asyncio
from collections.abc import AsyncIterator, Mapping, Sequence
from types import SimpleNamespace
from typing import Any, cast

import pytest

from meshq.core.names import parse_version
from meshq.core.registry.instances import EMPTY_SNAPSHOT, Snapshot
from meshq.core.registry.route_policy import Policy, Subset
from meshq.core.scaling.deployment import ScaleTarget
from meshq.scaling.direct.mesh_services import MeshServiceScaling
from tests.support.harness import Harness
from tests.support.http_tools import WAIT_TIMEOUT_SECONDS

ACCEPTED = {"conditions": [{"type": "Accepted", "status": "True"}]}


class FakeCluster:
    """Each namespace has an accepted MeshService and a Deployment with the same name."""

    def __init__(self, workloads: Mapping[str, tuple[str, Any]]) -> None:
        self.objects: dict[str, list[Any]] = {"meshservices": []}
        for namespace, (name, container) in workloads.items():
            metadata = {"namespace": namespace, "name": name}
            self.objects["meshservices"].append({"metadata": metadata, "spec": {"scale": {}}, "status": ACCEPTED})
            spec = {"template": {"spec": {"containers": [container]}}}
            self.objects[f"{namespace}/deployments"] = [{"metadata": metadata, "spec": spec}]

    async def list_objects(self, path: str, select: Any = dict) -> tuple[Sequence[Any], str]:
        items = next((items for suffix, items in self.objects.items() if path.endswith(suffix)), [])
        return list(map(select, items)), "1"

    async def watch(self, path: str, version: str) -> AsyncIterator[tuple[str, Any]]:
        yield await asyncio.Future()

    async def send(self, method: str, path: str, body: Any = None, ignored_statuses: object = ()) -> Any:
        if method == "PATCH":
            self.last_status = body["status"]
        return {"metadata": {"labels": {"meshq.io/inject": "enabled"}}}


async def find_targets(cluster: FakeCluster, snapshot: Snapshot = EMPTY_SNAPSHOT) -> Sequence[ScaleTarget]:
    found: asyncio.Future[Sequence[ScaleTarget]] = asyncio.Future()
    scaler = SimpleNamespace(
        set_discovered_targets=lambda targets: found.set_result(targets) if targets else None,
        get_outcome=lambda _: None,
    )
    reservations = SimpleNamespace(get_replicas=lambda topic, subset: 0)
    sampler = SimpleNamespace(snapshot=snapshot, registry_available_seconds=None, reservations=reservations)
    task = asyncio.create_task(MeshServiceScaling(cluster, cast(Any, sampler), cast(Any, scaler)).run())
    futures: list[asyncio.Future[Any]] = [task, found]
    await asyncio.wait(futures, timeout=WAIT_TIMEOUT_SECONDS, return_when=asyncio.FIRST_COMPLETED)
    return found.result()


@pytest.mark.parametrize(
    "status",
    [ACCEPTED, {"conditions": [{"type": "Accepted", "status": "False"}], "scaling": {"state": "Active"}}],
    ids=["accepted", "typo after acceptance"],
)
async def test_scaling_is_per_namespace_and_survives_typos_and_invalid_templates(status: Any) -> None:
    app = {"name": "app", "image": "app"}
    cluster = FakeCluster(
        {"shop": ("orders", app), "staging": ("orders", app), "broken": ("odd", app | {"lifecycle": "none"})},
    )
    cluster.objects["meshservices"][0]["status"] = status

    assert await find_targets(cluster) == [
        ScaleTarget("shop", "orders", "orders_shop.v1"),
        ScaleTarget("staging", "orders", "orders_staging.v1"),
    ]


@pytest.mark.parametrize(("weight", "shares"), [(10, {"ocr": 0.9, "canary": 0.1}), (0, {"ocr": 1.0})])
async def test_workloads_of_a_split_get_their_share_of_the_replicas(weight: int, shares: dict[str, float]) -> None:
    cluster, versions = FakeCluster({"shop": ("ocr", {})}), {"ocr": "1.4.2", "canary": "1.4.3"}
    metadata = {"annotations": {"meshq.io/service": "ocr"}}
    cluster.objects["shop/deployments"] = [
        {
            "metadata": {"name": name},
            "spec": {"template": {"metadata": metadata, "spec": {"containers": [{"name": "a", "image": f"a:{tag}"}]}}},
        }
        for name, tag in versions.items()
    ]
    split = Subset(parse_version("1.4.2"), (), 100 - weight), Subset(parse_version("1.4.3"), (), weight)
    snapshot = Snapshot(1, {}, policies={"ocr_shop": Policy("ocr_shop", split=split)})

    assert {target.name: target.share for target in await find_targets(cluster, snapshot)} == shares


@pytest.mark.parametrize("restarts", [False, True], ids=["same leader", "new leader"])
async def test_workload_at_zero_starts_once_when_its_template_changes(harness: Harness, restarts: bool) -> None:
    await (await harness.start("orders", MESHQ_NAMESPACE="shop")).terminate()
    await harness.set_route("orders.shop", scale={"min": 0, "idle": "20s"})
    container = {"name": "app", "image": "app"}
    cluster = FakeCluster({"shop": ("orders", container)})
    spec = cluster.objects["shop/deployments"][0]["spec"]
    sampler = harness.sampler()
    harness.spawn(sampler.run())
    scaler = cast(Any, SimpleNamespace(set_discovered_targets=lambda _: None, get_outcome=lambda _: None))
    leader = harness.spawn(MeshServiceScaling(cluster, sampler, scaler).run())

    async def count_starts() -> int:
        """Apply the decisions for two minutes, as any autoscaler would."""
        count = 0
        for _ in range(120):
            await asyncio.sleep(1)
            if signal := sampler.get_signal("orders_shop.v1"):
                count += bool(spec.get("replicas") == 0 and signal.decision.desired)
                spec["replicas"] = signal.decision.desired
        assert spec["replicas"] == 0
        return count

    await count_starts()
    if restarts:
        leader.cancel()
        cluster.objects["meshservices"][0]["status"] = ACCEPTED | cluster.last_status
        harness.spawn(MeshServiceScaling(cluster, sampler, scaler).run())
    assert await count_starts() == 0

    container["image"] = "app:next"

    assert await count_starts() == 1
