"""Backends and helpers for the broker contract tests: they create clients and inject connection failures."""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from meshq.broker.embedded.broker import EmbeddedBroker, EmbeddedHub
from meshq.broker.rabbitmq.broker import AmqpBroker
from meshq.core.protocol.declarations import Binding, QueueSpec, Topology
from meshq.core.protocol.topology import CALLS_EXCHANGE
from meshq.interfaces import Broker, Delivery, Publication, PublishOutcome, QueueStats
from meshq.runtime.clock import SystemClock

WAIT_TIMEOUT_SECONDS = 60
"""Timeout for expected events, which take milliseconds on a healthy broker."""


class BrokerBackend(ABC):
    """One broker, empty at the start of the test."""

    def __init__(self) -> None:
        self._clients: list[Broker] = []

    async def connect(self) -> Broker:
        """Return an open client."""
        client = self.create_client()
        await client.open()
        return client

    def create_client(self) -> Broker:
        """Return a client that is not open yet. It is closed with the backend."""
        client = self.build_client()
        self._clients.append(client)
        return client

    async def close(self) -> None:
        for client in self._clients:
            await client.close()

    @abstractmethod
    def build_client(self) -> Broker: ...
    @abstractmethod
    async def drop_connection(self, client: Broker) -> None:
        """Drop the client's connection as a network failure would. The client reconnects automatically."""


class EmbeddedBackend(BrokerBackend):
    def __init__(self, path: Path | None) -> None:
        super().__init__()
        self._path = path
        self._hub: EmbeddedHub | None = None

    def build_client(self) -> Broker:
        if self._hub is None:
            self._hub = EmbeddedHub(self._path, SystemClock())
        return self._hub.connect("orders")

    async def drop_connection(self, client: Broker) -> None:
        assert isinstance(client, EmbeddedBroker)
        client.disconnect("cut by the test")
        await client.open()

    async def close(self) -> None:
        await super().close()
        if self._hub is not None:
            await self._hub.close()


class RabbitBackend(BrokerBackend):
    def __init__(self, url: str) -> None:
        super().__init__()
        self._url = url

    def build_client(self) -> Broker:
        return AmqpBroker(self._url, name="contract", clock=SystemClock())

    async def drop_connection(self, client: Broker) -> None:
        assert isinstance(client, AmqpBroker)
        client.abort_connections()


class Recorder[T]:
    """A callback that records its arguments, and lets a test wait for them."""

    def __init__(self) -> None:
        self.seen: list[T] = []
        self._changed = asyncio.Event()

    def __call__(self, value: T) -> None:
        self.seen.append(value)
        self._changed.set()

    async def wait_until(self, predicate: Callable[[list[T]], bool]) -> list[T]:
        """Wait until the recorded values satisfy `predicate`, and return them. May raise `TimeoutError`."""
        async with asyncio.timeout(WAIT_TIMEOUT_SECONDS):
            while not predicate(self.seen):
                self._changed.clear()
                await self._changed.wait()
        return self.seen

    async def wait_for_count(self, number: int) -> list[T]:
        return await self.wait_until(lambda seen: len(seen) >= number)


class RecordingReplyHandler:
    """A `ReplyHandler` that records replies, the IDs of unroutable messages, and connection losses."""

    def __init__(self) -> None:
        self.replies = Recorder[tuple[str, Delivery]]()
        self.unroutable = Recorder[str]()
        self.unconfirmed = Recorder[str]()
        self.replies_lost = Recorder[None]()
        self.rejected = Recorder[tuple[str, str, str]]()
        self.sends_lost = Recorder[None]()

    def on_reply(self, delivery: Delivery) -> None:
        self.replies((delivery.correlation_id, delivery))

    def on_unroutable(self, message_id: str) -> None:
        self.unroutable(message_id)

    def on_unconfirmed(self, message_id: str) -> None:
        self.unconfirmed(message_id)

    def on_replies_lost(self) -> None:
        self.replies_lost(None)

    def on_rejected(self, exchange: str, routing_key: str, reason: str) -> None:
        self.rejected((exchange, routing_key, reason))

    def on_sends_lost(self) -> None:
        self.sends_lost(None)


def queue(name: str, *, limit: int = 50) -> Topology:
    """Return a topology with one quorum queue, bound to the calls exchange with its name as the routing key."""
    spec = QueueSpec(name, (("x-queue-type", "quorum"), ("x-delivery-limit", limit)))
    return Topology(queues=(spec,), bindings=(Binding(CALLS_EXCHANGE, name, name),))


def message(name: str, body: bytes = b"hello", message_id: str = "m1", **overrides: Any) -> Publication:
    """Return a publication addressed to the queue `name`."""
    return replace(
        Publication(exchange=CALLS_EXCHANGE, routing_key=name, body=body, message_id=message_id, kind="call"),
        **overrides,
    )


async def publish_all(client: Broker, *messages: Publication) -> list[PublishOutcome]:
    """Publish the messages in order, with at most 500 unconfirmed. Return the outcome of each."""
    outcomes: list[PublishOutcome | None] = [None] * len(messages)
    reported = Recorder[PublishOutcome]()

    def done(index: int, outcome: PublishOutcome) -> None:
        assert outcomes[index] is None, "the outcome was reported twice"
        outcomes[index] = outcome
        reported(outcome)

    for index, publication in enumerate(messages):
        await reported.wait_for_count(index - 500)
        client.publish(publication, partial(done, index))
    await reported.wait_for_count(len(messages))
    return [outcome for outcome in outcomes if outcome is not None]


async def eventually(condition: Callable[[], Awaitable[bool]], describe: Callable[[], object] = lambda: "") -> None:
    """Poll until `condition` is true. On a timeout, raise `TimeoutError` with the result of `describe`."""
    never = asyncio.Event()
    try:
        async with asyncio.timeout(WAIT_TIMEOUT_SECONDS):
            while not await condition():
                with suppress(TimeoutError):
                    await asyncio.wait_for(never.wait(), 0.02)
    except TimeoutError as error:
        raise TimeoutError(f"not in {WAIT_TIMEOUT_SECONDS} s: {describe()}") from error


async def unknown_stats(queues: Sequence[str]) -> list[QueueStats]:
    """Imitate `Broker.stats` of a broker that does not respond in time."""
    return [QueueStats(name) for name in queues]
