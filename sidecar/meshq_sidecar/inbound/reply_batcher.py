"""Sends the answers to waited calls.

Answers for one caller that are ready in the same turn of the event loop leave as one message, because the broker's work
per message limits the speed. A call is acknowledged after its answer was handed to the broker.

Answers are kept while the broker is away. After a lost connection the latest answers are sent again, because they may
not have arrived. A caller ignores a second answer."""

import asyncio
from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from meshq.core.errors import Problem
from meshq.core.protocol import topology
from meshq.core.traffic.limits import PACK_ANSWERS, groups, less
from meshq.interfaces import Broker, BrokerState, Clock, Delivery, Metrics, Publication

MAX_UNSENT = 1_000
"""The most messages kept while the broker is away. Further ones are dropped and counted."""
AGAIN_SECONDS = 1.0
AGAIN_BYTES = 8 * 2**20
"""Answers from the last second before a lost connection are sent again, up to this many bytes."""


class _Pack(NamedTuple):
    publication: Publication
    deliveries: tuple[Delivery, ...]


class Replies:
    """`emptied` is called when every answer has left. `denial` is as in settling.Settler. An answer that this service
    may not send is dropped, because each attempt would close the channel for all others."""

    def __init__(
        self,
        broker: Broker,
        clock: Clock,
        metrics: Metrics,
        emptied: Callable[[], None],
        denial: Callable[[str, str], Problem | None],
    ) -> None:
        self._broker = broker
        self._clock = clock
        self._metrics = metrics
        self._emptied = emptied
        self._denial = denial
        self._turn: dict[str, list[tuple[str, bytes, Delivery]]] = {}
        """Reply address -> the answers of this turn of the event loop, each as (id, record, delivery)."""
        self._unsent: deque[_Pack] = deque()
        self._sent: deque[tuple[float, Publication]] = deque()
        """The latest messages, each with the time when it was sent."""
        self._sent_bytes = 0
        self._lost_at: float | None = None

    @property
    def idle(self) -> bool:
        return not self._turn and not self._unsent

    def put(self, message_id: str, record: bytes, reply_to: str, delivery: Delivery) -> None:
        """Send `record`, the answer to the call `message_id`, and then acknowledge `delivery`."""
        if not self._turn:
            asyncio.get_running_loop().call_soon(self._flush)
        self._turn.setdefault(reply_to, []).append((message_id, record, delivery))

    def on_state(self, state: BrokerState) -> None:
        """When the broker is back, resend the latest answers, then send the kept ones."""
        if not state.publishing:
            if self._lost_at is None:
                self._lost_at = self._clock.monotonic()
            return
        if self._lost_at is not None:
            since, self._lost_at = self._lost_at - AGAIN_SECONDS, None
            again = [_Pack(publication, ()) for sent, publication in self._sent if sent >= since]
            self._sent.clear()
            self._sent_bytes = 0
            self._unsent.extendleft(reversed(again))
        while self._unsent:
            if not self._leaves(self._unsent[0]):
                return
            self._unsent.popleft()
        if self.idle:
            self._emptied()

    def _flush(self) -> None:
        turn, self._turn = self._turn, {}
        for reply_to, answers in turn.items():
            for group in groups(answers, lambda answer: len(answer[1]), PACK_ANSWERS):
                ids, records, deliveries = zip(*group, strict=True)
                self._send(
                    _Pack(Publication(topology.REPLIES, reply_to, b"".join(records), ids[0], "reply"), deliveries)
                )
        if self.idle:
            self._emptied()

    def _drop(self, pack: _Pack) -> None:
        self._metrics.count("reply_dropped")
        _acknowledge(pack)

    def _send(self, pack: _Pack) -> None:
        if self._leaves(pack):  # a new answer does not wait behind kept ones
            return
        if len(self._unsent) < MAX_UNSENT:
            self._unsent.append(pack)
        else:
            self._drop(pack)

    def _leaves(self, pack: _Pack) -> bool:
        """Try to send the message, shortened if it is too large. Returns False if it must be kept for later."""
        publication, largest = pack.publication, self._broker.largest
        if self._denial(publication.exchange, publication.key) is not None:
            self._drop(pack)
            return True
        if largest is not None and len(publication.body) > largest:
            pack = pack._replace(publication=publication._replace(body=less(publication.body, largest)))
        if not self._broker.send(pack.publication):
            return False
        self._sent_now(pack)
        return True

    def _sent_now(self, pack: _Pack) -> None:
        now = self._clock.monotonic()
        self._sent.append((now, pack.publication))
        self._sent_bytes += len(pack.publication.body)
        while self._sent and (self._sent[0][0] < now - AGAIN_SECONDS or self._sent_bytes > AGAIN_BYTES):
            _, publication = self._sent.popleft()
            self._sent_bytes -= len(publication.body)
        _acknowledge(pack)


def _acknowledge(pack: _Pack) -> None:
    for delivery in pack.deliveries:
        delivery.ack()
