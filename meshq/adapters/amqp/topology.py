"""Declares the wanted topology, and deletes queues that nobody needs any more.

Declaring: if the broker refuses a declaration, it closes the channel. So each fault costs one channel, and the rest is
still declared. The shared part (core.topology.shared) belongs to the mesh and usually comes from
broker-config/definitions.json, so a service's user needs no right to declare or bind it. Its exchanges and queues are
only looked up. Bindings cannot be looked up, so the rule is: if all shared exchanges and queues exist, so do their
bindings; if one is missing, it is declared, and all bindings with it. The exchange of events is declared last, after
the bindings. So if a process dies half-way, something is still missing. The service's own part is always declared,
because only a declaration shows a different argument.

Deleting: a queue that holds a message is never deleted, unless an operator orders it (`delete_all`). RabbitMQ's own
flags for that (if-empty, if-unused) do not work for quorum queues: they close the whole connection with NOT_IMPLEMENTED
(rabbitmq-server issue 10543). So this code asks for the numbers of ready messages and of consumers. A client that holds
messages of a quorum queue counts as a consumer, even after a cancellation (tried on 3.10 and 4.0). During an election
the broker answers 0 and 0, whatever the queue holds. To rule that out, this code consumes the queue itself: the broker
must then report one consumer, and none afterwards."""

import asyncio
import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, TypeVar

from meshq.adapters.amqp.channel import Channel, ChannelLost
from meshq.adapters.amqp.connection import FastConnection
from meshq.core.protocol.topology import EVENTS, PREFIX, Binding, ExchangeSpec, Queue, Topology, shared, without
from meshq.interfaces import BrokerAway, QueueStats

T = TypeVar("T")

NOT_FOUND, ACCESS_REFUSED = 404, 403

_SHARED = shared()

Rights = Mapping[str, str]
"""Queue or exchange -> the right (configure, write or read) that an operation needs on it."""

_PUBLISH_REFUSED = re.compile(r"access to (?:topic '([^']+)' in )?exchange '([^']+)'")
_ACCESS = re.compile(r"access to (\w+ '([^']+)')")
_UNUSABLE = re.compile(r"(?:no|publish to internal) exchange '([^']+)'")
_INEQUIVALENT = re.compile(r"inequivalent arg '([^']+)' for \w+ '([^']+)' in vhost '[^']*': (.*)")


class Declarer:
    """Declares on one connection. It has a channel of its own, and opens a new one after a fault."""

    def __init__(self, connection: FastConnection, user: str) -> None:
        self._connection = connection
        self._user = user
        self._channel: Channel | None = None

    async def assert_all(self, wanted: Topology) -> list[str]:
        """Returns the faults, each a sentence. Raises ChannelLost with code 0 if the connection ended; TimeoutError."""
        own = without(wanted, _SHARED)
        return await self._assert_shared(without(wanted, own)) + await self._assert_own(own)

    async def _assert_shared(self, shared: Topology) -> list[str]:
        """The module's docstring explains the order."""
        mark = tuple(exchange for exchange in shared.exchanges if exchange.name == EVENTS)
        complete = not await self.missing(mark)
        faults = []
        for exchange in shared.exchanges:
            if exchange not in mark and await self.missing((exchange,)):
                complete = False
                faults += await self._declare_exchange(exchange)
        for queue in shared.queues:
            if await self.stats(queue.name) is None:
                complete = False
                faults += await self._declare_queue(queue)
        if complete or faults:
            return faults
        for binding in shared.bindings:
            faults += await self._bind(binding)
        for exchange in () if faults else mark:
            faults += await self._declare_exchange(exchange)
        return faults

    async def _assert_own(self, own: Topology) -> list[str]:
        faults = []
        for exchange in own.exchanges:
            if await self.missing((exchange,)):
                faults += await self._declare_exchange(exchange)
        for queue in own.queues:
            faults += await self._declare_queue(queue)
        for binding in own.bindings:
            faults += await self._bind(binding)
        return faults

    async def missing(self, exchanges: Sequence[ExchangeSpec]) -> str:
        """The first of these exchanges that does not exist; "" if all do. Raises ChannelLost with code 0,
        TimeoutError."""
        for exchange in exchanges:
            if await self._look(_look_at_exchange, exchange.name) is None:
                return exchange.name
        return ""

    async def take_away(self, unwanted: Topology) -> list[str]:
        """Remove the bindings. Returns the faults; a missing binding is no fault."""
        faults = []
        for binding in unwanted.bindings:
            faults += await self._bind(binding, "unbind")
        return faults

    async def stats(self, queue: str) -> QueueStats | None:
        """The numbers of ready messages and consumers; None if the queue does not exist."""
        figures = await self._look(Channel.figures, queue)
        return None if figures is None else QueueStats(queue, ready=figures[0], consumers=figures[1])

    def close(self) -> None:
        if self._channel is not None:
            self._channel.close()

    async def _declare_exchange(self, exchange: ExchangeSpec) -> list[str]:
        return await self._try(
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
        return await self._try(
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
        what, rights = f"binding of {destination} to {source}", {destination: "write", source: "read"}
        if binding.to_exchange:
            operation, ends = f"exchange_{verb}", {"source": source, "destination": destination}
        else:
            operation, ends = f"queue_{verb}", {"exchange": source, "queue": destination}
        return await self._try(what, rights, operation, routing_key=binding.key, **ends)

    async def _look(self, look: Callable[[Channel, str], Awaitable[T]], name: str) -> T | None:
        """The answer about this queue or exchange; None if it does not exist. Raises ChannelLost with code 0,
        TimeoutError."""
        try:
            return await look(await self._usable(), name)
        except ChannelLost as lost:
            if lost.code == 0:
                raise
            return None
        except TimeoutError:
            self.close()  # until the late answer comes, the broker answers nothing else on this channel
            self._channel = None
            raise

    async def _usable(self) -> Channel:
        if self._channel is None or self._channel.lost.done():
            self._channel = await Channel.open(self._connection)
        return self._channel

    async def _try(self, what: str, rights: Rights, operation: str, **arguments: Any) -> list[str]:
        """Run this operation of the channel. Returns the broker's refusal, if any."""
        channel = await self._usable()
        try:
            await channel.call(getattr(channel.inner, operation), **arguments)
        except ChannelLost as lost:
            if lost.code == 0:
                raise
            return [fault(what, lost, self._user, rights)]
        return []


async def _look_at_exchange(channel: Channel, name: str) -> object:
    return await channel.call(channel.inner.exchange_declare, exchange=name, passive=True)


def fault(what: str, lost: ChannelLost, user: str, rights: Rights) -> str:
    """Names the refused thing, and says what to do."""
    match lost.code:
        case 406 if found := _INEQUIVALENT.search(lost.text):
            argument, name, difference = found.groups()
            return (
                f"{what} exists with another {argument} ({difference}). Arguments cannot be changed: once it is empty, "
                f"delete it (rabbitmqctl delete_queue {name}), and meshq declares it again"
            )
        case 403 if "publish to internal" in lost.text:
            return f"{what} takes messages only from other exchanges ({lost.text})"
        case 403 if "in exclusive use" in lost.text:
            return f"{what} has a consumer that wants it for itself alone: stop that one ({lost.text})"
        case 403:
            return f"{what}: {refused(lost.text, user, rights)}"
        case 404 if f"'{PREFIX}" not in lost.text:
            return f"{what}: {lost.text}; whoever owns it has to declare it, in the virtual host of MESHQ_BROKER_URL"
        case 405:
            return f"{what} belongs to another connection ({lost.text})"
    return f"{what}: the broker says {lost}"


def refused(text: str, user: str, rights: Rights) -> str:
    """Names the right that `user` lacks. RabbitMQ before 3.11 names only the queue or exchange, so `rights` has the
    rest."""
    found = _ACCESS.search(text)
    missing = f"the {rights[found[2]]} right on {found[1]}" if found and found[2] in rights else "a right"
    return (
        f"the broker's user {user!r} lacks {missing} ({text}): load broker-config/definitions.json for the shared parts, and "
        "give the user its service's rights (rabbitmqctl set_permissions)"
    )


def refused_publish(text: str) -> tuple[str, str] | None:
    """(exchange, routing key) if this refusal is about publishing. The key is "" if the user may not publish to the
    exchange at all. The exchange "" is called amq.default in the text."""
    found = _PUBLISH_REFUSED.search(text)
    return None if found is None else (found[2].replace("amq.default", ""), found[1] or "")


def unusable_exchange(text: str) -> str:
    """The foreign exchange that this refusal calls missing or internal; "" for any other refusal."""
    found = _UNUSABLE.search(text)
    return "" if found is None or found[1].startswith(PREFIX) else found[1]


LOOK_EVERY = 0.1
QUIET_LOOKS = 5
"""This many checks in a row must find a queue empty and unused. Messages that were routed to the queue before it was
unbound may still come from another node."""
MOST_LOOKS = 30
ANSWER_WITHIN = 0.25
"""Seconds. If a queue has no leader, the broker waits at least as long before it answers 0 and 0."""
PROOFS = 5
"""Attempts to prove that a queue is empty. A busy broker may be too slow for one."""


async def quiet(declarer: Declarer, queues: Sequence[str]) -> list[str]:
    """Watch these queues for a few seconds. Returns those that stayed empty and unused for half a second. Raises
    ChannelLost with code 0, TimeoutError."""
    looks = dict.fromkeys(queues, 0)
    found = []
    for _ in range(MOST_LOOKS):
        for queue in list(looks):
            stats = await declarer.stats(queue)
            if stats is None or stats.ready:
                del looks[queue]
                continue
            looks[queue] = 0 if stats.consumers else looks[queue] + 1
            if looks[queue] >= QUIET_LOOKS:
                del looks[queue]
                found.append(queue)
        if not looks:
            break
        await asyncio.sleep(LOOK_EVERY)
    return found


async def delete(connection: FastConnection, queue: str, user: str) -> list[str]:
    """Delete the queue if it is empty and unused. Returns the faults. Raises ChannelLost with code 0, TimeoutError."""
    channel = await Channel.open(connection)
    try:
        for _ in range(PROOFS):
            if await _empty(connection, channel, queue):
                await channel.call(channel.inner.queue_delete, queue=queue)
                break
    except ChannelLost as lost:
        if lost.code == 0:
            raise
        return [] if lost.code == NOT_FOUND else [fault(f"queue {queue}", lost, user, {queue: "configure"})]
    finally:
        channel.close()
    return []


async def delete_all(connection: FastConnection, queue: str, user: str) -> int | None:
    """See ports.Broker.delete."""
    try:
        channel = await Channel.open(connection)
        _, consumers = await channel.figures(queue)
        deleted = None if consumers else await channel.call(channel.inner.queue_delete, queue=queue)
        channel.close()
    except ChannelLost as lost:
        if lost.code == NOT_FOUND:
            return None
        raise BrokerAway(fault(f"queue {queue}", lost, user, {queue: "configure"})) from lost
    except TimeoutError as late:
        raise BrokerAway(f"the broker does not answer for queue {queue}: try again") from late
    return None if deleted is None else int(deleted.method.message_count)


async def _empty(connection: FastConnection, channel: Channel, queue: str) -> bool:
    """Whether the queue is certainly empty and has no other consumer."""
    got: list[None] = []
    connection.on_deliver[channel.number] = lambda *_: got.append(None)
    inner = channel.inner
    seen = []
    await channel.call(inner.basic_qos, prefetch_count=1)
    for tag in ("meshq-first", "meshq-second"):
        await channel.consume(queue, consumer_tag=tag)
        seen.append(await _soon(channel, queue))
        await channel.call(inner.basic_cancel, consumer_tag=tag)
        seen.append(await _soon(channel, queue))
    return not got and seen == [(0, 1), (0, 0)] * 2


async def _soon(channel: Channel, queue: str) -> tuple[int, int] | None:
    """The queue's figures; None if the answer took so long that it may be wrong."""
    clock = asyncio.get_running_loop()
    asked = clock.time()
    figures = await channel.figures(queue)
    return figures if clock.time() - asked < ANSWER_WITHIN else None
