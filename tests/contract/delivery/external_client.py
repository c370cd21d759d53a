"""An AMQP client that knows nothing about meshq, on the harness's virtual host."""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import pika

from tests.support.harness import Harness


class Message(NamedTuple):
    routing_key: str
    properties: pika.BasicProperties
    body: bytes


class ExternalClient:
    """Use the fixture `external`. Its operations block the event loop for a few milliseconds."""

    def __init__(self, harness: Harness, connection: pika.BlockingConnection) -> None:
        self._harness = harness
        self.channel = connection.channel()
        self.channel.confirm_delivery()

    def declare_queue(self, name: str = "invoices", arguments: dict[str, Any] | None = None) -> None:
        self.channel.queue_declare(name, durable=True, arguments=arguments)

    def publish(self, body: bytes, key: str = "invoices", exchange: str = "", **properties: Any) -> None:
        self.channel.basic_publish(exchange, key, body, pika.BasicProperties(**properties), mandatory=True)

    def depth(self, queue: str = "invoices") -> int:
        return int(self.channel.queue_declare(queue, passive=True).method.message_count)

    async def get(self, queue: str) -> Message:
        """Wait for the next message of a queue, and acknowledge it."""

        def poll() -> Message | None:
            method, properties, body = self.channel.basic_get(queue, auto_ack=True)
            return method and Message(method.routing_key, properties, body)

        message = await self._harness.until(poll)
        assert message is not None
        return message

    def run_consumers(self) -> None:
        self.channel.connection.process_data_events(0)

    def definitions(self) -> list[Any]:
        """Return the queues, exchanges, bindings and policies that do not belong to meshq."""
        assert self._harness.rabbitmq is not None
        definitions = self._harness.rabbitmq.management.definitions(self._harness.vhost)
        items = [item for kind in ("queues", "exchanges", "bindings", "policies") for item in definitions[kind]]
        return [item for item in items if "meshq." not in json.dumps(item)]


@contextmanager
def connect(harness: Harness) -> Iterator[ExternalClient]:
    cluster = harness.rabbitmq
    assert cluster is not None
    host, port = cluster.addresses[0]
    login = pika.PlainCredentials(cluster.user, cluster.password)
    with pika.BlockingConnection(pika.ConnectionParameters(host, port, harness.vhost, login)) as connection:
        yield ExternalClient(harness, connection)
