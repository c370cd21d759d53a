"""Which resources remain desired after one topology is removed."""

from meshq.core.protocol import topology
from meshq.core.protocol.declarations import (
    DesiredTopology,
    Topology,
    base_topology,
    dead_letter_topology,
    subtract_topology,
)
from tests.support.subscriptions import subscription_topology

DEAD = dead_letter_topology("orders.v1")
ONE = subscription_topology("orders", "one", "a.v1") + DEAD
OTHER = subscription_topology("orders", "other", "a.v1") + DEAD
ONE_QUEUE = topology.subscription_queue("orders", "one", "a.v1")


def test_removing_topology_keeps_parts_that_other_topologies_need() -> None:
    desired = DesiredTopology(base_topology())
    desired.add(ONE)
    desired.add(OTHER)
    removed = desired.remove(ONE)
    assert [queue.name for queue in removed.queues] == [ONE_QUEUE]
    assert {binding.destination for binding in removed.bindings} == {ONE_QUEUE}
    assert desired.combined_topology == base_topology() + OTHER
    assert desired.remove(OTHER) == OTHER
    assert desired.combined_topology == base_topology()


def test_adding_topology_is_idempotent() -> None:
    desired = DesiredTopology(Topology())
    desired.add(ONE)
    desired.add(ONE)
    assert desired.remove(ONE) == ONE
    assert desired.combined_topology == Topology()


def test_removing_only_part_of_an_added_topology_has_no_effect() -> None:
    desired = DesiredTopology(Topology())
    desired.add(ONE)
    assert desired.remove(DEAD) == Topology()
    assert desired.combined_topology == ONE


def test_removing_a_never_added_topology_returns_the_resources_that_nothing_else_needs() -> None:
    """An earlier process may have declared it."""
    desired = DesiredTopology(DEAD)
    assert desired.remove(ONE) == subtract_topology(ONE, DEAD)
    assert desired.combined_topology == DEAD
