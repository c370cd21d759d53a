"""The registry's record of the current major, as the instances of a service keep it."""

import asyncio

from meshq.adapters.clock import ManualClock
from meshq.core.current import current_major
from meshq.core.instances import Current
from meshq.core.policy import Policy
from meshq_sidecar.membership.registration import OwnCurrent
from tests.contract.registry.backends import instance
from tests.support.registries import EmbeddedRegistryHub


class Orders:
    """The service: each of its instances sees every change, and tells what is due when it says so."""

    def __init__(self) -> None:
        self.clock = ManualClock()
        self.hub = EmbeddedRegistryHub(self.clock)
        self.instances: dict[str, tuple[int, OwnCurrent]] = {}
        self.asked: set[str] = set()

    def start(self, ident: str, version: str, workload: str = "") -> None:
        own = OwnCurrent(self.hub.connect(), "orders", ident, lambda: self.asked.add(ident))
        self.instances[ident] = self.hub.register(instance(ident, version, workload=workload)), own
        self.settle()

    def end(self, ident: str) -> None:
        generation, _ = self.instances.pop(ident)
        self.hub.deregister("orders", ident, generation)
        self.settle()

    def call(self, ident: str, topic: str) -> None:
        self.instances[ident][1].called(topic)
        self.settle()

    def settle(self) -> None:
        """Until nobody has anything to tell."""
        while True:
            self.clock.advance(0.001)
            for _, own in self.instances.values():
                own.see(self.hub.snapshot())
            if not self.asked:
                return
            for ident in self.asked & self.instances.keys():
                asyncio.run(self.instances[ident][1].tell())
            self.asked.clear()

    @property
    def kept(self) -> Current | None:
        return self.hub.snapshot().services["orders"].current

    @property
    def current(self) -> int:
        picture = self.hub.snapshot()
        policy = picture.policies.get("orders")
        return current_major(picture.services["orders"], None if policy is None else policy.current)


def test_the_first_call_settles_it_and_a_new_major_takes_nothing() -> None:
    orders = Orders()
    orders.start("a", "1.0.0")
    orders.start("b", "2.0.0")
    assert (orders.kept, orders.current) == (None, 2)
    orders.call("b", "orders.v2")
    assert orders.kept is not None
    orders.start("c", "3.0.0")
    orders.call("c", "orders.v3")
    assert orders.current == 2


def test_it_changes_for_good_when_its_last_instance_has_ended() -> None:
    orders = Orders()
    orders.start("a", "2.0.0")
    orders.call("a", "orders.v2")
    orders.start("b", "1.0.0")
    orders.end("a")
    assert orders.current == 1
    orders.start("a", "2.0.0")
    assert orders.current == 1
    orders.end("a")
    orders.end("b")
    assert orders.current == 1, "not the highest that ever was"


def test_an_operator_chooses_until_the_choice_is_taken_back() -> None:
    orders = Orders()
    orders.start("a", "1.0.0")
    orders.call("a", "orders.v1")
    orders.start("b", "2.0.0")
    orders.hub.put_policy("orders", Policy("orders", current=2))
    orders.settle()
    assert orders.current == 2
    orders.hub.put_policy("orders", None)
    orders.settle()
    assert orders.current == 2, "the highest that is ready, until the next call settles it"
    orders.call("b", "orders.v2")
    assert orders.kept is not None
    assert not orders.kept.chosen
