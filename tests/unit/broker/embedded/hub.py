"""A test harness for an embedded hub with a manual clock."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from meshq.broker.embedded.broker import EmbeddedBroker, EmbeddedHub
from meshq.core.protocol.declarations import Topology
from meshq.interfaces import Delivery, Publication, PublishOutcome
from meshq.runtime.clock import ManualClock
from tests.contract.broker.backends import Recorder, publish_all
from tests.support.fakes.doubles import settle

TIMEOUT_SECONDS = 60


class HubHarness:
    """A hub, an open client of it, and the clock of both."""

    def __init__(self, hub: EmbeddedHub, broker: EmbeddedBroker, clock: ManualClock) -> None:
        self.hub = hub
        self.broker = broker
        self.clock = clock

    async def advance_time(self, seconds: float) -> None:
        """Advance the clock, and process everything that becomes due."""
        self.clock.advance(seconds)
        for _ in range(30):  # one expiry can make another one due
            self.hub.scheduler.tick()
            await settle()
            await self.hub.flush()

    async def publish_confirmed(self, *publications: Publication) -> None:
        assert await publish_all(self.broker, *publications) == [PublishOutcome.CONFIRMED] * len(publications)

    async def get_ready_counts(self, *queues: str) -> list[int | None]:
        return [stats.ready for stats in await self.broker.stats(queues)]

    def consume_with_ack(self, queue: str, prefetch: int = 100, offset: int | str | None = None) -> Recorder[Delivery]:
        """Consume the queue, and record and immediately acknowledge each delivery."""
        inbox = Recorder[Delivery]()

        def take(delivery: Delivery) -> None:
            delivery.ack()
            inbox(delivery)

        self.broker.subscribe(queue, prefetch, take, offset=offset)
        return inbox


@asynccontextmanager
async def open_hub(
    path: Path | None = None,
    *topologies: Topology,
    clock: ManualClock | None = None,
    **limits: int,
) -> AsyncIterator[HubHarness]:
    """Open a hub with one client, which has declared the topologies."""
    hub_clock = clock or ManualClock()

    hub = EmbeddedHub(path, hub_clock, **limits)
    try:
        broker = hub.connect("orders")
        await broker.open()
        await broker.declare(sum(topologies, Topology()))
        assert broker.state.error == ""
        async with asyncio.timeout(TIMEOUT_SECONDS):
            yield HubHarness(hub, broker, hub_clock)
    finally:
        await hub.close()


def bodies(deliveries: list[Delivery]) -> list[bytes]:
    return [delivery.body for delivery in deliveries]
