"""The copies for a route policy's `mirror`.

A copy has an id of its own, the mark `mirrored`, and no address for an answer. It is sent once. If that fails, the copy
is dropped and counted. So it never delays its call, and never takes room in the spool. The copy of a waited call is
sent after the call and expires with it. The copy of a durable call is sent once the call is accepted."""

import asyncio
from collections.abc import Callable
from functools import partial

from meshq.core.protocol import topology
from meshq.core.protocol.message import Request, encode_request
from meshq.core.protocol.topology import Destination, call_destination, work_destination
from meshq.interfaces import Broker, BrokerAway, Clock, Publication, Published
from meshq.messaging.sender import Sender
from meshq.tasks import Tasks


class CallCopier:
    def __init__(self, sender: Sender, later: "LaterQueues") -> None:
        self._sender = sender
        self._broker = sender.broker
        self._later = later

    def copy_waited(self, topic: str, service: str, request: Request, priority: int | None) -> None:
        """Copy `request` to `topic`. Call this after the turn of the event loop that sends the call itself."""
        place = call_destination(topic, request.key)
        if self._sender.objection(service, place) is not None:
            self._count(sent=False)
            return
        copy = copy_of(request, self._sender.fresh(16).hex())
        made = Publication(place.exchange, place.key, encode_request(copy), copy.id, "call", "", copy.left_ms, priority)
        self._count(self._broker.send(made))

    def copy_durable(self, topic: str, service: str, request: Request, delay: int, priority: int | None) -> None:
        """Copy `request` to `topic`, with the same delay."""
        place = work_destination(topic, request.key, delay)
        copy = copy_of(request, self._sender.fresh(16).hex(), delay)
        if self._sender.objection(service, place) is not None:
            self._count(sent=False)
        elif delay:
            self._later.ask(topic, request.key, partial(self._publish, place, copy, priority))
        else:
            self._publish(place, copy, priority)

    def _publish(self, place: Destination, copy: Request, priority: int | None, there: bool = True) -> None:
        if there:
            made = Publication(place.exchange, place.key, encode_request(copy), copy.id, "call", priority=priority)
            self._broker.publish(made, self._on_published)
        else:
            self._count(sent=False)

    def _on_published(self, outcome: Published) -> None:
        self._count(outcome is Published.CONFIRMED)

    def _count(self, sent: bool) -> None:
        self._sender.metrics.count("mirrored" if sent else "mirror_dropped")


DURABLE_LASTS_MS = 60_000
"""A copy of a durable call expires after this time, because it is old news then."""


def copy_of(request: Request, ident: str, delay: int = 0) -> Request:
    """The copy of `request`, with an id of its own and no address for an answer. `delay` is the delay of a durable
    one, in seconds."""
    deadline_ms, left_ms = request.deadline_ms, request.left_ms
    if request.accepted_ms is not None and deadline_ms is None:
        left_ms = delay * 1000 + DURABLE_LASTS_MS
        deadline_ms = request.accepted_ms + left_ms
    return request._replace(
        id=ident, selector="", attempt=1, misses=0, broke=0, proved_caller="", callback=b"", answer_to="", mirrored=True, unversioned=False,
        deadline_ms=deadline_ms, left_ms=left_ms,
        key_generated=False,  # nobody gets the response, so a copy is never processed again to obtain it
    )  # fmt: skip


REMEMBERED = 30.0
"""Seconds for which the broker's answer is remembered."""
MAX_QUEUES = 1000
ASK_WITHIN = 2.0

Told = Callable[[bool], None]


class LaterQueues:
    """Finds out whether a topic has a queue for durable calls, or for calls with an ordering key. The broker would
    report a delayed message as unroutable too late, so it is asked beforehand, and its answer is cached."""

    def __init__(self, broker: Broker, clock: Clock, tasks: Tasks) -> None:
        self._broker = broker
        self._clock = clock
        self._tasks = tasks
        self._known: dict[str, tuple[float, bool]] = {}
        """Queue -> (time of the answer, answer)."""
        self._asking: dict[str, list[Told]] = {}

    def ask(self, topic: str, key: str, told: Told) -> None:
        """Tell whether `topic` has a queue for a call with this ordering key ("" for none); True if unknown. `told` may
        be called before this returns."""
        queue = topology.key_queue(topic, 0) if key else topology.work_queue(topic)
        since, known = self._known.get(queue, (0.0, False))
        if queue in self._known and since + REMEMBERED > self._clock.monotonic():
            told(known)
        elif queue in self._asking:
            self._asking[queue].append(told)
        else:
            self._asking[queue] = [told]
            self._tasks.start(self._look(queue, topology.call_queue(topic)), f"look for {queue}")

    async def _look(self, queue: str, always: str) -> None:
        """`always` is the queue that every service that takes calls has, and declares last."""
        takes = True
        try:
            async with asyncio.timeout(ASK_WITHIN):
                there = {figures.queue for figures in await self._broker.stats((always, queue))}
            takes = queue in there or always not in there
            if len(self._known) >= MAX_QUEUES:
                self._known.clear()
            self._known[queue] = (self._clock.monotonic(), takes)
        except (BrokerAway, TimeoutError):
            pass
        finally:
            for told in self._asking.pop(queue):
                told(takes)
