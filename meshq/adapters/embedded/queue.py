"""A queue of the embedded broker: its waiting messages, its consumers, and its expired messages."""

import heapq
from collections import deque
from typing import Any

from meshq.adapters.embedded.delivery import (
    DELIVERY_LIMIT,
    EXPIRED,
    EmbeddedDelivery,
    Holder,
    Hooks,
    QueuedMessage,
    QueueOrLog,
    dead_letters,
    table,
)
from meshq.core.protocol.topology import Queue
from meshq.interfaces import QueueStats

NO_PRIORITY = 4
"""The priority of a message that sets none, as in RabbitMQ's quorum queues."""


class EmbeddedQueue(QueueOrLog):
    """Messages in the order of priority, then of arrival. A requeued message gets its old position back.

    As in RabbitMQ, only the first message can expire; others wait for their turn. A queue with a TTL of its own ignores
    priorities, so its messages expire in order of arrival."""

    def __init__(self, spec: Queue, hooks: Hooks, now: float) -> None:
        super().__init__(spec, hooks, now)
        arguments = dict(spec.arguments)
        ttl, limit = arguments.get("x-message-ttl"), arguments.get("x-delivery-limit")
        self.ttl_ms = None if ttl is None else int(ttl)
        self.dead_letters = dead_letters(arguments)
        self._limit = None if limit is None else int(limit)
        self._single = arguments.get("x-single-active-consumer") is True
        self._counts = arguments.get("x-queue-type") == "quorum"
        self._ready: list[tuple[int, int, QueuedMessage]] = []
        self._out: dict[int, QueuedMessage] = {}
        self._holders: deque[Holder] = deque()
        self._left = 0
        """The number of messages settled by consumers in this process. As in RabbitMQ, expired messages do not count:
        the autoscaler adds the expired calls that callers report."""

    def put(self, entry: QueuedMessage, now: float) -> None:
        self._arrivals.count(now)
        self._push(entry)

    def put_back(self, entry: QueuedMessage) -> None:
        if not self.closed:
            self._out.pop(entry.seq, None)
            entry.deliveries += 1
            self.take_back(entry)

    def done(self, entry: QueuedMessage) -> None:
        if not self.closed:
            self._out.pop(entry.seq, None)
            self._left += 1
            self._departures.count(self._hooks.now())
            self._hooks.gone(entry)
            self._wake()

    def take_back(self, entry: QueuedMessage) -> None:
        """Queue a requeued or restored message, or dead-letter it if it is over the delivery limit."""
        if self._limit is not None and entry.deliveries > self._limit:
            self._drop(entry, DELIVERY_LIMIT)
        else:
            self._push(entry)

    def expire(self, now: float) -> None:
        ready = self._ready
        while ready and (expires := ready[0][2].expires) is not None and expires <= now:
            self._drop(heapq.heappop(ready)[2], EXPIRED)
        self._arm()

    def close(self) -> None:
        self.closed = True
        for entry in [*(place[2] for place in self._ready), *self._out.values()]:
            self._hooks.gone(entry)
        self._ready.clear()
        self._out.clear()

    def headers(self, delivery: EmbeddedDelivery) -> dict[str, Any]:
        found: dict[str, Any] = {"x-delivery-count": delivery.deliveries} if self._counts else {}
        if delivery.entry.deaths:
            found["x-death"] = table(delivery.entry.deaths)
        return found

    def attach(self, holder: Holder) -> None:
        holder.place = self
        self._holders.append(holder)
        self._wake()

    def detach(self, holder: Holder) -> None:
        """With a single active consumer, the next one gets messages only after this one has settled all of its own.
        Otherwise it would overtake messages that may come back."""
        holder.place = None
        if self._single and holder.unsettled:
            holder.leaving = self
        else:
            self.left(holder)

    def left(self, holder: Holder) -> None:
        self._holders.remove(holder)
        self._wake()

    def deliver(self, now: float, most: int) -> bool:
        """Deliver at most `most` messages, to the consumers in turn. Expired messages count too."""
        ready = self._ready
        while ready:
            expires = ready[0][2].expires
            if expires is not None and expires <= now:
                if most == 0:
                    return True
                self._drop(heapq.heappop(ready)[2], EXPIRED)
            else:
                holder = self._free_holder()
                if holder is None:
                    break
                if most == 0:
                    return True
                if not self._give(holder):
                    break
            most -= 1
        self._arm()
        return False

    def peek(self, holder: Holder, most: int, now: float) -> None:
        """Give the holder the first `most` messages. It is not a consumer, and gets no others."""
        self.expire(now)
        while most > 0 and self._ready and self._give(holder):
            most -= 1
            self.expire(now)

    def _give(self, holder: Holder) -> bool:
        """Give the first message to the holder. Returns false if the message cannot be read now."""
        entry = self._ready[0][2]
        body = self._hooks.read(entry)
        if body is None:
            return False
        heapq.heappop(self._ready)
        self._out[entry.seq] = entry
        if entry.on_disk is not None:
            self._hooks.given_out(entry)
        holder.take(entry, body)
        return True

    def _free_holder(self) -> Holder | None:
        holders = self._holders
        if self._single:
            return holders[0] if holders and holders[0].room > 0 else None
        for _ in range(len(holders)):
            holder = holders[0]
            holders.rotate(-1)
            if holder.room > 0:
                return holder
        return None

    def _push(self, entry: QueuedMessage) -> None:
        priority = entry.publication.priority
        if priority is None or self.ttl_ms is not None:
            priority = NO_PRIORITY
        heapq.heappush(self._ready, (-priority, entry.seq, entry))
        self._arm()
        self._wake()

    def _drop(self, entry: QueuedMessage, reason: str) -> None:
        self._hooks.dead(entry, reason)

    def _arm(self) -> None:
        """Ask to be serviced when the first message expires. Being serviced early does no harm, so an earlier request
        stays."""
        expires = self._ready[0][2].expires if self._ready else None
        if expires is not None and (self.armed is None or expires < self.armed):
            self._hooks.arm(self, expires)

    def _wake(self) -> None:
        if self._holders and self._ready:
            self._hooks.wake(self)

    def stats(self, now: float) -> QueueStats:
        self.expire(now)
        oldest = min((entry.arrived for _, _, entry in self._ready), default=None)
        return QueueStats(
            self.spec.name,
            ready=len(self._ready),
            in_flight=len(self._out),
            consumers=len(self._holders),
            oldest_age_seconds=None if oldest is None else max(0.0, now - oldest),
            in_rate=self._arrivals.per_second(now),
            out_rate=self._departures.per_second(now),
            done=float(self._left),
            single=self._single,
        )
