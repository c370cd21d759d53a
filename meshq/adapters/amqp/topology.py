"""Declares the wanted topology, and deletes queues that nobody needs any more.

Declaring: if the broker refuses a declaration, it closes the channel. So each fault costs one channel, and the rest is
still declared. The shared part (core.topology.shared) belongs to the mesh and usually comes from
broker-config/definitions.json, so a service's user needs no right to declare or bind it. Its exchanges and queues are
only looked up. Bindings cannot be looked up, so the rule is: if all shared exchanges and queues exist, so do their
bindings; if one is missing, it is declared, and all bindings with it. The exchange of events is declared last, after
the bindings. So if a process dies half-way, something is still missing. The service's own part is always declared,
because only a declaration shows a different argument.

Deleting: a queue that holds a message is never deleted, unless an operator orders it (`delete_queue_with_messages`). RabbitMQ's own
flags for that (if-empty, if-unused) do not work for quorum queues: they close the whole connection with NOT_IMPLEMENTED
(rabbitmq-server issue 10543). So this code asks for the numbers of ready messages and of consumers. A client that holds
messages of a quorum queue counts as a consumer, even after a cancellation (tried on 3.10 and 4.0). During an election
the broker answers 0 and 0, whatever the queue holds. To rule that out, this code consumes the queue itself: the broker
must then report one consumer, and none afterwards."""

import asyncio
import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, TypeVar

from meshq.adapters.amqp.channel import Channel, ChannelClosedError
from meshq.adapters.amqp.connection import FastConnection
from meshq.core.protocol.topology import (
    EVENTS_EXCHANGE,
    NAME_PREFIX,
    Binding,
    ExchangeSpec,
    Queue,
    Topology,
    shared_topology,
    subtract,
)
from meshq.interfaces import BrokerUnavailableError, QueueStats

T = TypeVar("T")

NOT_FOUND, ACCESS_REFUSED = 404, 403

_SHARED_TOPOLOGY = shared_topology()

RequiredPermissions = Mapping[str, str]
"""Queue or exchange -> the right (configure, write or read) that an operation needs on it."""

_PUBLISH_DENIED_PATTERN = re.compile(r"access to (?:topic '([^']+)' in )?exchange '([^']+)'")
_ACCESS_DENIED_PATTERN = re.compile(r"access to (\w+ '([^']+)')")
_UNUSABLE_EXCHANGE_PATTERN = re.compile(r"(?:no|publish to internal) exchange '([^']+)'")
_INEQUIVALENT_ARG_PATTERN = re.compile(r"inequivalent arg '([^']+)' for \w+ '([^']+)' in vhost '[^']*': (.*)")


class TopologyDeclarer:
    """Declares on one connection. It has a channel of its own, and opens a new one after a fault."""

    def __init__(self, connection: FastConnection, user: str) -> None:
        self._connection = connection
        self._user = user
        self._channel: Channel | None = None

    async def declare_all(self, desired: Topology) -> list[str]:
        """Returns the faults, each a sentence. Raises ChannelClosedError with code 0 if the connection ended; TimeoutError."""
        service_part = subtract(desired, _SHARED_TOPOLOGY)
        return await self._declare_shared(subtract(desired, service_part)) + await self._declare_service_part(
            service_part
        )

    async def _declare_shared(self, shared: Topology) -> list[str]:
        """The module's docstring explains the order."""
        marker_exchanges = tuple(exchange for exchange in shared.exchanges if exchange.name == EVENTS_EXCHANGE)
        complete = not await self.find_missing_exchange(marker_exchanges)
        errors = []
        for exchange in shared.exchanges:
            if exchange not in marker_exchanges and await self.find_missing_exchange((exchange,)):
                complete = False
                errors += await self._declare_exchange(exchange)
        for queue in shared.queues:
            if await self.stats(queue.name) is None:
                complete = False
                errors += await self._declare_queue(queue)
        if complete or errors:
            return errors
        for binding in shared.bindings:
            errors += await self._bind(binding)
        for exchange in () if errors else marker_exchanges:
            errors += await self._declare_exchange(exchange)
        return errors

    async def _declare_service_part(self, service_part: Topology) -> list[str]:
        errors = []
        for exchange in service_part.exchanges:
            if await self.find_missing_exchange((exchange,)):
                errors += await self._declare_exchange(exchange)
        for queue in service_part.queues:
            errors += await self._declare_queue(queue)
        for binding in service_part.bindings:
            errors += await self._bind(binding)
        return errors

    async def find_missing_exchange(self, exchanges: Sequence[ExchangeSpec]) -> str:
        """The first of these exchanges that does not exist; "" if all do. Raises ChannelClosedError with code 0,
        TimeoutError."""
        for exchange in exchanges:
            if await self._query(_declare_exchange_passively, exchange.name) is None:
                return exchange.name
        return ""

    async def unbind_all(self, obsolete: Topology) -> list[str]:
        """Remove the bindings. Returns the faults; a missing binding is no fault."""
        errors = []
        for binding in obsolete.bindings:
            errors += await self._bind(binding, "unbind")
        return errors

    async def stats(self, queue: str) -> QueueStats | None:
        """The numbers of ready messages and consumers; None if the queue does not exist."""
        counts = await self._query(Channel.get_queue_counts, queue)
        return None if counts is None else QueueStats(queue, ready=counts[0], consumers=counts[1])

    def close(self) -> None:
        if self._channel is not None:
            self._channel.close()

    async def _declare_exchange(self, exchange: ExchangeSpec) -> list[str]:
        return await self._try_operation(
            f"exchange {exchange.name}",
            {exchange.name: "configure"},
            "exchange_declare",
            exchange=exchange.name,
            exchange_type=exchange.kind,
            durable=True,
            internal=exchange.internal,
            arguments=dict(exchange.arguments),
        )

    async def _declare_queue(self, queue: Queue) -> list[str]:
        return await self._try_operation(
            f"queue {queue.name}",
            {queue.name: "configure"},
            "queue_declare",
            queue=queue.name,
            durable=queue.durable,
            exclusive=queue.exclusive,
            arguments=dict(queue.arguments),
        )

    async def _bind(self, binding: Binding, verb: str = "bind") -> list[str]:
        """`verb` may also be "unbind"."""
        source, destination = binding.source, binding.destination
        subject, permissions = f"binding of {destination} to {source}", {destination: "write", source: "read"}
        if binding.to_exchange:
            operation, endpoints = f"exchange_{verb}", {"source": source, "destination": destination}
        else:
            operation, endpoints = f"queue_{verb}", {"exchange": source, "queue": destination}
        return await self._try_operation(subject, permissions, operation, routing_key=binding.key, **endpoints)

    async def _query(self, operation: Callable[[Channel, str], Awaitable[T]], name: str) -> T | None:
        """The answer about this queue or exchange; None if it does not exist. Raises ChannelClosedError with code 0,
        TimeoutError."""
        try:
            return await operation(await self._get_channel(), name)
        except ChannelClosedError as error:
            if error.code == 0:
                raise
            return None
        except TimeoutError:
            self.close()  # until the late answer comes, the broker answers nothing else on this channel
            self._channel = None
            raise

    async def _get_channel(self) -> Channel:
        if self._channel is None or self._channel.closed.done():
            self._channel = await Channel.open(self._connection)
        return self._channel

    async def _try_operation(
        self, subject: str, permissions: RequiredPermissions, operation: str, **arguments: Any
    ) -> list[str]:
        """Run this operation of the channel. Returns the broker's refusal, if any."""
        channel = await self._get_channel()
        try:
            await channel.call(getattr(channel.inner, operation), **arguments)
        except ChannelClosedError as error:
            if error.code == 0:
                raise
            return [describe_channel_error(subject, error, self._user, permissions)]
        return []


async def _declare_exchange_passively(channel: Channel, name: str) -> object:
    return await channel.call(channel.inner.exchange_declare, exchange=name, passive=True)


def describe_channel_error(subject: str, error: ChannelClosedError, user: str, permissions: RequiredPermissions) -> str:
    """Names the refused thing, and says what to do."""
    match error.code:
        case 406 if matched := _INEQUIVALENT_ARG_PATTERN.search(error.text):
            argument, name, difference = matched.groups()
            return (
                f"{subject} exists with another {argument} ({difference}). Arguments cannot be changed: once it is empty, "
                f"delete it (rabbitmqctl delete_queue {name}), and meshq declares it again"
            )
        case 403 if "publish to internal" in error.text:
            return f"{subject} takes messages only from other exchanges ({error.text})"
        case 403 if "in exclusive use" in error.text:
            return f"{subject} has a consumer that wants it for itself alone: stop that one ({error.text})"
        case 403:
            return f"{subject}: {describe_access_error(error.text, user, permissions)}"
        case 404 if f"'{NAME_PREFIX}" not in error.text:
            return (
                f"{subject}: {error.text}; whoever owns it has to declare it, in the virtual host of MESHQ_BROKER_URL"
            )
        case 405:
            return f"{subject} belongs to another connection ({error.text})"
    return f"{subject}: the broker says {error}"


def describe_access_error(text: str, user: str, permissions: RequiredPermissions) -> str:
    """Names the right that `user` lacks. RabbitMQ before 3.11 names only the queue or exchange, so `permissions` has the
    rest."""
    matched = _ACCESS_DENIED_PATTERN.search(text)
    missing = (
        f"the {permissions[matched[2]]} right on {matched[1]}" if matched and matched[2] in permissions else "a right"
    )
    return (
        f"the broker's user {user!r} lacks {missing} ({text}): load broker-config/definitions.json for the shared parts, and "
        "give the user its service's rights (rabbitmqctl set_permissions)"
    )


def parse_denied_destination(text: str) -> tuple[str, str] | None:
    """(exchange, routing key) if this refusal is about publishing. The key is "" if the user may not publish to the
    exchange at all. The exchange "" is called amq.default in the text."""
    matched = _PUBLISH_DENIED_PATTERN.search(text)
    return None if matched is None else (matched[2].replace("amq.default", ""), matched[1] or "")


def parse_unusable_exchange(text: str) -> str:
    """The foreign exchange that this refusal calls missing or internal; "" for any other refusal."""
    matched = _UNUSABLE_EXCHANGE_PATTERN.search(text)
    return "" if matched is None or matched[1].startswith(NAME_PREFIX) else matched[1]


IDLE_POLL_INTERVAL_SECONDS = 0.1
MIN_IDLE_POLLS = 5
"""This many checks in a row must find a queue empty and unused. Messages that were routed to the queue before it was
unbound may still come from another node."""
MAX_IDLE_POLLS = 30
MAX_COUNT_LATENCY_SECONDS = 0.25
"""Seconds. If a queue has no leader, the broker waits at least as long before it answers 0 and 0."""
MAX_EMPTY_CHECKS = 5
"""Attempts to prove that a queue is empty. A busy broker may be too slow for one."""


async def find_idle_queues(declarer: TopologyDeclarer, queues: Sequence[str]) -> list[str]:
    """Watch these queues for a few seconds. Returns those that stayed empty and unused for half a second. Raises
    ChannelClosedError with code 0, TimeoutError."""
    idle_polls = dict.fromkeys(queues, 0)
    idle_queues = []
    for _ in range(MAX_IDLE_POLLS):
        for queue in list(idle_polls):
            stats = await declarer.stats(queue)
            if stats is None or stats.ready:
                del idle_polls[queue]
                continue
            idle_polls[queue] = 0 if stats.consumers else idle_polls[queue] + 1
            if idle_polls[queue] >= MIN_IDLE_POLLS:
                del idle_polls[queue]
                idle_queues.append(queue)
        if not idle_polls:
            break
        await asyncio.sleep(IDLE_POLL_INTERVAL_SECONDS)
    return idle_queues


async def delete_queue_if_empty(connection: FastConnection, queue: str, user: str) -> list[str]:
    """Delete the queue if it is empty and unused. Returns the faults. Raises ChannelClosedError with code 0, TimeoutError."""
    channel = await Channel.open(connection)
    try:
        for _ in range(MAX_EMPTY_CHECKS):
            if await _is_empty_and_unused(connection, channel, queue):
                await channel.call(channel.inner.queue_delete, queue=queue)
                break
    except ChannelClosedError as error:
        if error.code == 0:
            raise
        return (
            []
            if error.code == NOT_FOUND
            else [describe_channel_error(f"queue {queue}", error, user, {queue: "configure"})]
        )
    finally:
        channel.close()
    return []


async def delete_queue_with_messages(connection: FastConnection, queue: str, user: str) -> int | None:
    """See ports.Broker.delete_queue."""
    try:
        channel = await Channel.open(connection)
        _, consumers = await channel.get_queue_counts(queue)
        deleted = None if consumers else await channel.call(channel.inner.queue_delete, queue=queue)
        channel.close()
    except ChannelClosedError as error:
        if error.code == NOT_FOUND:
            return None
        raise BrokerUnavailableError(
            describe_channel_error(f"queue {queue}", error, user, {queue: "configure"})
        ) from error
    except TimeoutError as timeout_error:
        raise BrokerUnavailableError(f"the broker does not answer for queue {queue}: try again") from timeout_error
    return None if deleted is None else int(deleted.method.message_count)


async def _is_empty_and_unused(connection: FastConnection, channel: Channel, queue: str) -> bool:
    """Whether the queue is certainly empty and has no other consumer."""
    deliveries: list[None] = []
    connection.on_deliver[channel.number] = lambda *_: deliveries.append(None)
    inner = channel.inner
    counts = []
    await channel.call(inner.basic_qos, prefetch_count=1)
    for tag in ("meshq-first", "meshq-second"):
        await channel.consume(queue, consumer_tag=tag)
        counts.append(await _get_timely_counts(channel, queue))
        await channel.call(inner.basic_cancel, consumer_tag=tag)
        counts.append(await _get_timely_counts(channel, queue))
    return not deliveries and counts == [(0, 1), (0, 0)] * 2


async def _get_timely_counts(channel: Channel, queue: str) -> tuple[int, int] | None:
    """The queue's figures; None if the answer took so long that it may be wrong."""
    loop = asyncio.get_running_loop()
    started_at = loop.time()
    counts = await channel.get_queue_counts(queue)
    return counts if loop.time() - started_at < MAX_COUNT_LATENCY_SECONDS else None
