"""Moves messages that name no version to the current major version, from the queues of a major version that has ended
or lost its instances.

Callers learn of the end within half a minute and send to the old queues until then, and retries come back from the
delay queues much later. So one instance of the current major version checks the old queues after each change, and
periodically."""

import asyncio
import logging
from collections.abc import Iterator
from functools import partial

from meshq.core.delivery.decisions import safe_to_repeat, time_left_ms
from meshq.core.names import topic
from meshq.core.protocol import topology
from meshq.core.protocol.message import DecodeError, Request, encode_request
from meshq.core.protocol.topology import work_destination
from meshq.core.registry.current_version import AWAY, current_major, shares
from meshq.core.registry.instances import Snapshot
from meshq.interfaces import Broker, BrokerAway, Clock, Delivery, Publication, Published
from meshq.tasks import happens, settle
from meshq_sidecar.inbound.job import Identity, Source, asked, read, sender_of, shared
from meshq_sidecar.inbound.settlement import give_back

logger = logging.getLogger(__name__)

SOON, LATER = 2.0, 60.0
"""Seconds until the next look: after a change, and otherwise."""
MOST = 1000
"""The most messages in one look."""
OFTEN = topology.BACKSTOP_DELIVERIES // 2
"""Each look counts as a delivery. After this many, a message that stays is replaced by a copy, so that it never reaches
the broker's limit."""


class EndedMajors:
    """`see` must be called with every new picture. `run` moves messages until it is cancelled."""

    def __init__(self, broker: Broker, clock: Clock, identity: Identity) -> None:
        self._broker = broker
        self._clock = clock
        self._identity = identity
        self._ended: tuple[str, ...] = ()
        """The topics whose queues this instance looks after."""
        self._current = ""
        """The topic that gets their messages."""
        self._changed = asyncio.Event()
        self._stay: dict[str, int] = {}
        """Queue -> the number of messages that name their version and stay. They alone cause no further look."""

    def see(self, picture: Snapshot) -> None:
        ended = tuple(self._find_ended(picture))
        if ended != self._ended:
            self._ended = ended
            self._changed.set()

    def _find_ended(self, picture: Snapshot) -> Iterator[str]:
        name = self._identity.service
        service, policy = picture.services.get(name), picture.policy_of(name)
        if service is None or not service.majors or picture.stale or policy.weights:
            return
        current, takes = current_major(service, policy.current), shares(service, policy.current)
        if current not in takes:
            current = max(takes)
        self._current = topic(name, current)
        if service.first_ready(current) != self._identity.instance:
            return
        for major in service.majors:
            if major not in takes and all(each.state in AWAY for each in service.of_major(major)):
                yield topic(name, major)

    async def run(self) -> None:
        wait: float | None = None
        while True:
            wait = SOON if await happens(self._changed, wait) else LATER
            self._changed.clear()
            try:
                for ended in self._ended:
                    await self._look(ended)
            except BrokerAway as away:
                logger.info("messages that %s left behind cannot be moved now: %s", ", ".join(self._ended), away)
            if not self._ended:
                wait = None

    async def _look(self, ended: str) -> None:
        keyed = (topology.key_queue(ended, partition) for partition in range(topology.PARTITIONS))
        for figures in await self._broker.stats([topology.call_queue(ended), topology.work_queue(ended), *keyed]):
            queue, ready = figures.queue, figures.ready or 0
            if ready > self._stay.get(queue, 0):
                ready -= await self._move_all(queue, ended)
            self._stay[queue] = ready

    async def _move_all(self, queue: str, ended: str) -> int:
        """Returns the number of moved messages. Raises BrokerAway."""
        held = await self._broker.peek(queue, MOST)
        try:
            moved = await asyncio.gather(*(self._move(delivery, ended) for delivery in held.deliveries))
        finally:
            await held.release()
        if any(moved):
            logger.info(
                "%d messages went from %s to %s, because they named no version", sum(moved), queue, self._current
            )
        return sum(moved)

    async def _move(self, delivery: Delivery, ended: str) -> int:
        """Returns the number of moved requests. A request that named its version stays in its queue, or goes to its
        end."""
        source = Source(delivery.queue, ended)
        try:
            requests = [asked(message, source)[0] for message in read(delivery, source)]
        except DecodeError:
            return 0
        # Ordered messages must stay in order.
        often = (delivery.deliveries or 0) >= OFTEN and not any(each.key for each in requests)
        if not often and not any(each.unversioned for each in requests):
            return 0
        if delivery.redelivered and not all(each.durable or safe_to_repeat(each) for each in requests):
            return 0  # an instance may have started one
        own = shared(delivery, len(requests))
        went = [await self._send(each, self._current if each.unversioned else ended, own) for each in requests]
        return sum(sent and each.unversioned for sent, each in zip(went, requests, strict=True))

    async def _send(self, request: Request, to: str, delivery: Delivery) -> bool:
        proves = self._broker.user == self._identity.service
        sender = sender_of(request, delivery.user_id, self._identity.service, proves)
        request = request._replace(proved_caller=sender.proved_name)
        if request.durable:
            return await self._publish(request, to, delivery)
        left_ms = time_left_ms(request, self._clock.mesh_ms(), self._clock.synchronised, 0)
        return give_back(self._broker, to, delivery, request._replace(left_ms=left_ms))

    async def _publish(self, request: Request, to: str, delivery: Delivery) -> bool:
        """The message leaves its queue once the broker has confirmed the copy."""
        place = work_destination(to, request.key)
        fate: asyncio.Future[Published] = asyncio.get_running_loop().create_future()
        made = Publication(
            place.exchange, place.key, encode_request(request), request.id, "call", delivery.reply_to,
            priority=delivery.priority,
        )  # fmt: skip
        self._broker.publish(made, partial(settle, fate))
        if await fate is not Published.CONFIRMED:
            return False
        delivery.ack()
        return True
