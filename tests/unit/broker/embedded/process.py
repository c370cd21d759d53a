"""A process with an on-disk embedded broker, for tests that kill it.

Usage: `python -m tests.unit.broker.embedded.process MODE FILE`, where MODE is one of:

publish   publish durable messages concurrently and indefinitely, and print the number of each confirmed one
consume   publish 0 to 5, receive 0 to 3, acknowledge 0 and 2, print "ready", then wait to be killed
delay     like publish, with delays of 0 to 2 s
hold      open the file, print "ready", then wait
"""

import asyncio
import os
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from meshq.broker.embedded.broker import EmbeddedBroker, EmbeddedHub
from meshq.core.protocol import topology
from meshq.core.protocol.declarations import Binding, Topology
from meshq.interfaces import Delivery, PublishOutcome
from meshq.runtime.clock import SystemClock
from tests.contract.broker.backends import Recorder, message, publish_all, queue

NAME = "meshq.orders.v1.work"
MAX_IN_FLIGHT = 64


def write_line(word: str) -> None:
    os.write(1, f"{word}\n".encode())


async def publish(broker: EmbeddedBroker, delays: Sequence[int] = ()) -> None:
    number = 0
    slots = asyncio.Semaphore(MAX_IN_FLIGHT)

    def done(outcome: PublishOutcome, number: int) -> None:
        assert outcome is PublishOutcome.CONFIRMED
        write_line(str(number))
        slots.release()

    while True:
        await slots.acquire()
        body = b"%d " % number + bytes(number % 5000)
        publication = message(NAME, body, f"m{number}")
        if delays:
            key = topology.delay_routing_key(delays[number % len(delays)], NAME)
            publication = replace(publication, exchange=topology.DELAY_EXCHANGE, routing_key=key)
        broker.publish(publication, lambda outcome, n=number: done(outcome, n))  # type: ignore[misc]
        number += 1


async def consume(broker: EmbeddedBroker) -> None:
    await publish_all(broker, *(message(NAME, b"%d" % n, f"m{n}", reply_to="orders.a.1") for n in range(6)))
    inbox = Recorder[Delivery]()
    subscription = broker.subscribe(NAME, 4, inbox)
    held = await inbox.wait_for_count(4)
    subscription.cancel()
    held[0].ack()
    held[2].ack()
    # Writes are ordered, so this confirm implies that all earlier changes are on disk.
    await publish_all(broker, message(NAME, b"6", "m6", expiration_ms=3_600_000, priority=0))


async def main(mode: str, path: Path) -> None:
    hub = EmbeddedHub(path, SystemClock())
    broker = hub.connect("orders")
    await broker.open()
    if mode != "hold":
        await broker.declare(queue(NAME))
        back = Binding(topology.RETURN_EXCHANGE, NAME, f"#.{NAME}")
        await broker.declare(Topology(bindings=(back,)))
        await {"publish": publish, "consume": consume, "delay": partial(publish, delays=(0, 1, 2))}[mode](broker)
    write_line("ready")
    await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], Path(sys.argv[2])))
