"""Reserves replicas for the traffic that a new route policy will move (docs/internals/code-tour.md, "Autoscaling")."""

from collections.abc import Mapping
from types import MappingProxyType

from meshq.core.names import topic_name
from meshq.core.registry.instances import Snapshot
from meshq.core.registry.route_policy import Policy
from meshq.core.scaling.broadcasts import (
    RESERVATION_SECONDS,
    DecisionBroadcast,
    Reservation,
    decode_broadcast,
    encode_broadcast,
)
from meshq.core.scaling.model import STALE_AFTER_SECONDS, ScalingPolicy
from meshq.core.traffic.prescaling import Requirement, list_requirements, moves_traffic
from meshq.interfaces import BROADCAST_START, BroadcastChannel, Registry


async def prescale(
    registry: Registry,
    snapshot: Snapshot,
    policy: Policy,
    now_ms: int,
    *,
    fallback_policies: Mapping[int, ScalingPolicy] = MappingProxyType({}),
    dry_run: bool = False,
) -> list[Requirement]:
    """Reserve the replicas that `policy` needs for `RESERVATION_SECONDS`, and return the requirements that are not met.

    Args:
        registry: Carries the autoscaler's demands and the reservations.
        snapshot: The instances, and the policy in effect.
        policy: The new policy.
        now_ms: The mesh time.
        fallback_policies: The scaling policies by major version that apply without a `scale` block.
        dry_run: Whether to reserve nothing.

    Raises:
        RegistryUnavailableError: The registry is unreachable.
    """
    old_policy = snapshot.get_policy(policy.service)
    # Nothing scales the service yet if the new policy adds `scale`.
    scale = policy.scale if old_policy.scale else None
    if not (scale or fallback_policies) or not moves_traffic(old_policy, policy):
        return []
    get_scaling = scale.get_policy if scale else fallback_policies.get
    demands = await _read_demands(registry, now_ms)
    requirements = list_requirements(
        snapshot, policy, lambda major: demands.get(topic_name(policy.service, major)), get_scaling
    )
    if requirements and not dry_run:  # also those that are met, or a scale-down could overtake the switch
        until_ms = now_ms + round(RESERVATION_SECONDS * 1000)
        reservations = [
            Reservation(
                topic=topic_name(each.service, each.major), subset=each.subset, replicas=each.needed, until_ms=until_ms
            )
            for each in requirements
        ]
        await registry.broadcasts.broadcast(BroadcastChannel.RESERVATIONS, list(map(encode_broadcast, reservations)))
    return [each for each in requirements if each.ready < each.needed]


async def _read_demands(registry: Registry, now_ms: int) -> Mapping[str, float]:
    _, messages = await registry.broadcasts.read_broadcasts(BroadcastChannel.SCALING_DECISIONS, BROADCAST_START, 0)
    decisions = decode_broadcast(messages[-1], DecisionBroadcast) if messages else None
    if decisions is None or now_ms - decisions.at_ms > STALE_AFTER_SECONDS * 1000:
        return {}
    return decisions.demand_by_topic
