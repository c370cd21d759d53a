"""What the picture says to one instance: orders, whether those it waits for are there, panic."""

from dataclasses import replace

import pytest

from meshq.adapters.clock import ManualClock
from meshq.core.instances import Commands, Instance, Load, Pause, ServiceRecord, Snapshot, State
from meshq.core.names import parse_version
from meshq.core.reports import Report
from meshq.core.routing import awaited, missing
from meshq.core.selectors import parse_address
from meshq.tasks import nothing
from meshq_sidecar.membership.place import Membership
from tests.support.fakes.registry import ToldRegistry
from tests.unit.sidecar.membership.test_membership import SETTINGS


def instance(service: str, version: str, state: State = State.READY, **more: object) -> Instance:
    parsed = parse_version(version)
    fields: dict[str, object] = {"majors": (parsed.major,), "id": f"{service}-{version}"} | more
    return Instance(service=service, version=parsed, state=state, **fields)  # type: ignore[arg-type]


def picture(*instances: Instance, stale: bool = False) -> Snapshot:
    names = {i.service for i in instances}
    services = {n: ServiceRecord(n, {}, tuple(i for i in instances if i.service == n)) for n in names}
    return Snapshot(1, services, stale=stale)


# --- waiting for services -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("address", "there"),
    [
        ("orders", True),
        ("orders@latest", True),
        ("orders@2", True),
        ("orders@1", True),  # served by the 2.3.0 too
        ("orders@^2.1", True),
        ("orders@^2.4", False),
        ("orders@3", False),
        ("starting", False),
        ("gone", False),
        ("nobody", False),
        ("batch", False),  # it only calls out
    ],
)
def test_a_service_is_there_with_a_ready_instance_that_satisfies(address: str, there: bool) -> None:
    seen = picture(
        instance("orders", "2.3.0", majors=(1, 2)),
        instance("orders", "3.0.0", State.SUSPECT),
        instance("starting", "1.0.0", State.STARTING),
        instance("gone", "1.0.0", State.DOWN),
        instance("batch", "1.0.0", majors=()),
    )
    assert missing([parse_address(address)], seen) == (() if there else (parse_address(address),))


def test_whose_coming_ends_the_wait() -> None:
    majors = {1: parse_version("1.0.0"), 2: parse_version("2.0.0")}
    asleep = Snapshot(1, {"orders": ServiceRecord("orders", majors), "billing": ServiceRecord("billing", majors)})
    addresses = [parse_address(each) for each in ("orders", "orders@2", "billing@1", "billing@^1.0", "nobody")]
    assert awaited(addresses, asleep) == ("orders.v2", "billing.v1")


class World:
    def __init__(self, *wait_for: str) -> None:
        self.drains = 0
        settings = replace(SETTINGS, instance="shop-1.0.0", wait_for=tuple(map(parse_address, wait_for)))
        self.here = Membership(
            settings, ToldRegistry(), ManualClock(), None, start=nothing, stop=nothing, drain=self._drain, load=Load, report=Report
        )  # fmt: skip

    def _drain(self) -> None:
        self.drains += 1

    @property
    def obeyed(self) -> tuple[bool, Commands]:
        """Whether an operator's pause holds, and the commands that a registry would get again after a loss."""
        return self.here.duty.here.ordered_pause, self.here.registration.instance.commands


def test_all_must_be_there_at_once_and_then_may_go() -> None:
    world = World("orders@^2", "billing")
    orders, billing = instance("orders", "2.0.0"), instance("billing", "1.0.0")
    world.here.see(picture(orders))
    assert [str(address) for address in world.here.missing] == ["billing"]
    world.here.see(picture(billing))
    assert [str(address) for address in world.here.missing] == ["orders@^2"]
    assert world.here.duty.here.waiting
    world.here.see(picture(orders, billing))
    assert (world.here.missing, world.here.duty.here.waiting) == ((), False)
    world.here.see(picture())
    assert (world.here.missing, world.here.duty.here.waiting) == ((), False)


# --- orders -------------------------------------------------------------------------------------------------------------------


def test_orders_are_obeyed_and_those_of_an_old_picture_are_not_the_registrys_word() -> None:
    world = World()
    world.here.see(picture(instance("orders", "1.0.0")))
    assert world.obeyed == (False, Commands())
    orders = Commands(Pause("incident"))
    world.here.see(picture(instance("shop", "1.0.0", commands=orders), stale=True))
    assert world.obeyed == (True, Commands())
    world.here.see(picture(instance("shop", "1.0.0", commands=orders)))
    assert world.obeyed == (True, orders)
    world.here.see(picture(instance("shop", "1.0.0")))
    assert world.obeyed == (False, Commands())


def test_what_was_ordered_holds_while_the_registry_has_forgotten_this_instance() -> None:
    world = World()
    world.here.see(picture(instance("shop", "1.0.0", commands=Commands(Pause("incident")))))
    world.here.see(picture())
    assert world.obeyed == (True, Commands(Pause("incident")))
    assert world.here.commands == Commands(Pause("incident"))


def test_a_pause_is_of_the_id_but_a_drain_is_of_the_process() -> None:
    world = World()
    seen = picture(instance("shop", "1.0.0", commands=Commands(Pause("incident"), drain=True), generation=4))
    for generation, drains in ((None, 0), (5, 0), (4, 1)):
        world.here.registration.generation = generation
        world.here.see(seen)
        assert (world.drains, world.obeyed) == (drains, (True, Commands(Pause("incident"), drain=bool(drains))))


# --- panic ------------------------------------------------------------------------------------------------------------------


def test_panic_is_said_once_and_its_end(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO")
    world = World()
    sick = instance("shop", "1.0.0", State.UNHEALTHY)
    for _ in range(3):
        world.here.see(picture(sick))
    assert world.here.panic
    world.here.see(picture(sick, instance("shop", "1.0.1")))
    assert not world.here.panic
    assert [record.levelname for record in caplog.records] == ["ERROR", "INFO"]
