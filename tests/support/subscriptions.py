"""Builds the broker topology of a subscription, for tests that declare it without a sidecar."""

from meshq.core.subscriptions import Mode, Pattern, Subscription, declarations
from meshq.core.topology import Topology


def subscription_topology(service: str, name: str, source: str, mode: Mode = Mode.SHARED) -> Topology:
    """Return what a sidecar declares. The first three arguments are those of `topology.subscription_queue`."""
    events, _, major = source.rpartition(".v")
    return declarations(Subscription(name, Pattern(events, int(major)), "/", mode), service, 1)
