"""When a traffic split keeps captured calls from passing through."""

from typing import Any

import pytest
from msgspec.structs import replace

from meshq.core.names import Version
from meshq.core.registry.capture import CaptureCaller, ServicePort
from meshq.core.registry.instances import Instance, InstanceState, ServiceRecord, Snapshot
from meshq.core.registry.route_policy import Policy, Subset
from meshq.core.traffic.capture import find_mesh_only_reason

SERVICE = "orders_shop"
V1 = Version(1, 0, 0)
V2 = Version(2, 0, 0)
CANARY_LABELS = (("track", "canary"),)
STABLE = Instance(SERVICE, "stable", V1, (1,), InstanceState.READY, metadata={"track": "stable"})
CANARY = Instance(SERVICE, "canary", V1, (1,), InstanceState.READY, metadata=dict(CANARY_LABELS))
STARTING = Instance(SERVICE, "canary", V1, (1,), InstanceState.STARTING, metadata=dict(CANARY_LABELS))
NEXT_MAJOR = Instance(SERVICE, "next", V2, (2,), InstanceState.READY)
SPLIT = Policy(SERVICE, split=(Subset(None, (("track", "stable"),), weight=100), Subset(None, CANARY_LABELS, weight=0)))
PORT = ServicePort(name="orders", port=80, service=SERVICE, ready=frozenset({"stable"}), policy_mesh_only="split")


def find_reason(policy: Policy, instances: list[Instance], port: ServicePort, *, stale: bool = False) -> str:
    services = {SERVICE: ServiceRecord(SERVICE, majors={1: V1, 2: V2}, instances=tuple(instances))}
    snapshot = Snapshot(0, services, stale=stale, policies={SERVICE: policy}, policy_updated_ms={SERVICE: 1})
    return find_mesh_only_reason(snapshot, port, CaptureCaller())


@pytest.mark.parametrize(
    ("policy", "instances", "port", "reason"),
    [
        (SPLIT, [STABLE], {}, ""),
        (SPLIT, [STABLE], {"mesh_only": "access"}, "access"),
        (SPLIT, [STABLE, STARTING], {"unready": {"canary"}}, ""),
        (SPLIT, [STABLE, CANARY], {"ready": {"canary"}, "selector": CANARY_LABELS}, ""),
        (SPLIT, [STABLE, CANARY], {"ready": {"stable", "canary"}}, "split"),
        (SPLIT, [CANARY], {"ready": {"canary"}}, "split"),
        (Policy(SERVICE, weights={1: 100, 2: 0}), [STABLE], {}, ""),
        (Policy(SERVICE, weights={1: 50, 2: 50}), [STABLE], {}, "split"),
        (Policy(SERVICE, weights={1: 100, 2: 0}), [STABLE, NEXT_MAJOR], {"ready": {"stable", "next"}}, "split"),
        # The table may lag, or the side of a pod is unknown.
        (SPLIT, [STABLE, STARTING], {}, "split"),
        (SPLIT, [STABLE, CANARY], {"unready": {"canary"}}, "split"),
        (SPLIT, [STABLE], {"ready": {"stable", "unregistered"}}, "split"),
        (SPLIT, [], {"ready": set()}, "split"),
    ],
)
def test_split_fails_closed_only_if_a_pod_could_exceed_its_share(
    policy: Policy, instances: list[Instance], port: dict[str, Any], reason: str
) -> None:
    assert find_reason(policy, instances, replace(PORT, **port)) == reason


def test_split_fails_closed_while_a_new_canary_would_go_unnoticed() -> None:
    assert find_reason(SPLIT, [STABLE], PORT, stale=True) == "split"
