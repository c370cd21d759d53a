"""Builds the broker topology of a subscription, for tests that declare it without a sidecar."""

from meshq.core.protocol.declarations import Topology
from meshq.core.subscriptions.model import EventPattern, Subscription, SubscriptionMode, build_subscription_topology


def subscription_topology(
    service: str, name: str, source: str, mode: SubscriptionMode = SubscriptionMode.SHARED
) -> Topology:
    """Return what a sidecar declares. The first three arguments are those of `topology.subscription_queue`."""
    events, _, major = source.rpartition(".v")
    return build_subscription_topology(Subscription(name, EventPattern(events, int(major)), "/", mode), service, 1)
