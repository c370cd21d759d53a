"""What lies in the queues of a major that has ended goes to the current one, if it named no version."""

import asyncio
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

from meshq.adapters.clock import SystemClock
from meshq.core import topology
from meshq.core.instances import Current, Instance, ServiceRecord, Snapshot, State
from meshq.core.message import Request, decode, encode
from meshq.core.names import parse_version
from meshq.core.topology import call_destination, work_destination
from meshq.ports import Publication, Published
from meshq_sidecar.inbound.ended_majors import EndedMajors
from meshq_sidecar.inbound.received import Identity
from tests.contract.broker.backends import BrokerBackend, eventually, published

OLD, NEW = "orders.v1", "orders.v2"
KINDS = (work_destination, ""), (call_destination, ""), (work_destination, "k")
VERSION = parse_version("2.0.0")
PICTURE = Snapshot(
    1,
    {
        "orders": ServiceRecord(
            "orders",
            {1: parse_version("1.0.0"), 2: VERSION},
            (Instance("orders", "i-1", VERSION, (2,), State.READY),),
        )
    },
)


def sent(ident: str, *, durable: bool, unversioned: bool, key: str = "") -> Publication:
    """A message in an old queue."""
    place = (work_destination if durable else call_destination)(OLD, key)
    request = Request(
        ident, "POST", b"/a", [], b"x", "shop", accepted_ms=1 if durable else None, unversioned=unversioned, key=key
    )
    return Publication(place.exchange, place.key, encode(request), ident, "call", topology.results_key("shop"))


async def test_what_named_no_version_goes_to_the_current_major(backend: BrokerBackend) -> None:
    broker = await backend.connect()
    await broker.declare(topology.shared() + topology.service(OLD, ordered=True) + topology.service(NEW, ordered=True))
    messages = [
        sent("stays", durable=True, unversioned=False),
        sent("goes", durable=True, unversioned=True),
        sent("called", durable=False, unversioned=True),
        *(sent(f"in-order-{number}", durable=True, unversioned=True, key="k") for number in range(9)),
    ]
    assert await published(broker, *messages) == [Published.CONFIRMED] * len(messages)
    left = EndedMajors(broker, SystemClock(), Identity("orders", VERSION, "i-1"))
    running = asyncio.create_task(left.run())
    left.see(PICTURE)
    queues = [place(topic, key).queue for topic in (OLD, NEW) for place, key in KINDS]

    async def moved() -> bool:
        return [figures.ready for figures in await broker.stats(queues)] == [1, 0, 0, 1, 1, 9]

    await eventually(moved)
    running.cancel()
    in_order = [f"in-order-{number}" for number in range(9)]
    for queue, idents in [
        (queues[0], ["stays"]),
        (queues[3], ["goes"]),
        (queues[4], ["called"]),
        (queues[5], in_order),
    ]:
        held = await broker.peek(queue, 10)
        found = [record.id for delivery in held.deliveries for record in decode(delivery.body)]
        await held.release()
        assert found == idents


def test_what_was_sent_to_lost_instances_of_the_current_major_goes_to_who_stands_in() -> None:
    majors = {1: parse_version("1.0.0"), 2: VERSION}
    there = Instance("orders", "i-1", majors[1], (1,), State.READY)
    for state, ended in ((State.READY, ()), (State.SUSPECT, (NEW,)), (State.DOWN, (NEW,)), (State.UNHEALTHY, ())):
        service = ServiceRecord(
            "orders", majors, (there, Instance("orders", "i-2", VERSION, (2,), state)), Current(1, 2)
        )
        left = EndedMajors(None, SystemClock(), Identity("orders", majors[1], "i-1"))  # type: ignore[arg-type]
        left.see(Snapshot(1, {"orders": service}))
        assert left._ended == ended, state


def test_one_instance_of_the_current_major_looks() -> None:
    for instance, ended in (("i-1", (OLD,)), ("i-2", ())):
        left = EndedMajors(None, SystemClock(), Identity("orders", VERSION, instance))  # type: ignore[arg-type]
        left.see(PICTURE)
        assert left._ended == ended


async def test_a_confirm_may_come_after_the_sidecar_stopped() -> None:
    confirms: list[Callable[[Published], None]] = []
    broker: Any = SimpleNamespace(publish=lambda publication, done: confirms.append(done))
    delivery: Any = SimpleNamespace(reply_to="", priority=None)
    left = EndedMajors(broker, SystemClock(), Identity("orders", VERSION, "i-1"))
    moving = asyncio.create_task(left._publish(Request("m", "POST", b"/a", [], b"x", "shop"), NEW, delivery))
    await asyncio.sleep(0)
    moving.cancel()
    confirms[0](Published.CONFIRMED)  # a broker's callback must not raise
    await asyncio.wait([moving])
