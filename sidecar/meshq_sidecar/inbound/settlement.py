"""How a delivery is settled. First everything that follows from it (a result, a retry, a dead letter) is published and
confirmed, then it is acknowledged. If anything fails in between, the message is still in its queue.

A publication that the broker does not take is kept and tried again. When the connection is lost, the broker delivers
the message again; if it comes back to this sidecar, the publications go on for the new delivery and the app is not
asked twice. If this service lacks the right to publish a result, a dead letter keeps the result and the message is
settled.

Results to one service that are ready in the same turn of the event loop leave as one message (a pack)."""

import asyncio
import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

from meshq.core.delivery.decisions import Bury, expired, safe_to_repeat
from meshq.core.errors import Problem
from meshq.core.protocol import dead_letters as dead
from meshq.core.protocol import topology
from meshq.core.protocol.message import (
    CONTENT_TYPE,
    DeadLetter,
    DecodeError,
    Request,
    Which,
    decode,
    encode,
    encode_dead_letter,
    encode_request,
    is_id,
)
from meshq.core.traffic.limits import PACK_ANSWERS, groups, less
from meshq.core.traffic.sinks import in_words
from meshq.interfaces import Broker, Clock, Delivery, Metrics, Publication, Published
from meshq.tasks import Timers
from meshq_sidecar.inbound.job import Origin, Recent, Source, as_request, content_of
from meshq_sidecar.inbound.version_skew import envelope

logger = logging.getLogger(__name__)

TRY_AGAIN, MOST_AGAIN = 1.0, 15.0
"""Seconds before a refused publication is tried again, doubled up to the second number."""
FULL_AGAIN = 0.05
"""The same pause if only the window of unconfirmed messages was full."""
WITH_OTHERS = 5
"""Attempts to publish a dead letter to an exchange of others, whose queue may be electing a leader."""
ANSWERS = (topology.REPLIES, "")
"""Exchanges for answers: to services, and to clients without meshq."""
DIRECT = "amq.rabbitmq.reply-to."
"""The prefix of RabbitMQ's direct reply-to. The broker reports such an answer as unroutable even if the client got
it."""


@dataclass(eq=False)
class Move:
    """One message on its way out of its queue; `left` publications are not confirmed yet."""

    which: Which
    delivery: Delivery
    topic: str = ""
    """The topic of the service, which would get the dead letter."""
    ended: Callable[[], None] | None = None
    """Called once the message is acknowledged, or the broker has it again."""
    left: int = 0
    buried: bool = False
    unheard: Callable[[], None] | None = None
    """Called instead of `ended` if no client gets the answer. The message stays unsettled then."""
    less: Callable[[], Publication] | None = None
    """Makes the substitute for a plain answer that is too large."""
    plain_letter: Publication | None = None
    """The dead letter for an exchange or a queue of others. The mesh keeps its own only if this one is not taken."""

    @property
    def ident(self) -> str:
        return self.which[0]

    @property
    def key(self) -> tuple[str, Which]:
        return self.delivery.queue, self.which


def _id_of(delivery: Delivery) -> str:
    return delivery.message_id if is_id(delivery.message_id) else dead.UNKNOWN_ID


def by_id(ident: str) -> Which:
    """The identity of a message without attempts and replays: a result, or an unreadable message."""
    return ident, 0, 0, 0


class Settler:
    """`denial(exchange, key)` says why this service may not publish there, as far as is known."""

    def __init__(
        self,
        broker: Broker,
        clock: Clock,
        metrics: Metrics,
        identity: str,
        denial: Callable[[str, str], Problem | None] = lambda exchange, key: None,
    ) -> None:
        self._broker = broker
        self._clock = clock
        self._metrics = metrics
        self._identity = identity
        self.emptied: Callable[[], None] = lambda: None
        """Called whenever the last move has ended."""
        self.denial = denial
        self.buries = True
        """Whether the service has a queue for dead letters. Without one it takes only waited calls, and just logs the
        dead ones."""
        self._timers = Timers()
        self._moves: set[Move] = set()
        self._by_key: dict[tuple[str, Which], Move] = {}
        self._over = Recent(clock)
        """Settled messages that could not be acknowledged."""
        self._results: dict[str, list[tuple[bytes, Move]]] = {}
        """reply_to -> the results of this turn of the event loop."""

    @property
    def idle(self) -> bool:
        return not self._moves

    def close(self) -> None:
        """Nothing is tried again after this. Messages that are not settled stay in their queues."""
        self._timers.close()

    def finish(self, move: Move, reply_to: str, record: bytes) -> None:
        """The message is handled: send its result, a record, to `reply_to`."""
        self._begin(move, 1)
        if not self._results:
            asyncio.get_running_loop().call_soon(self._send_results)
        self._results.setdefault(reply_to, []).append((record, move))

    def again(self, move: Move, request: Request, delay: int, queue: str) -> None:
        """Send the message to `queue` as `request`, after `delay` seconds in the broker."""
        key, reply_to, priority = topology.delay_key(delay, queue), move.delivery.reply_to, move.delivery.priority
        copy = Publication(topology.DELAY, key, encode_request(request), request.id, "retry", reply_to, None, priority)
        self.publish_all(move, copy)

    def publish_all(self, move: Move, *publications: Publication) -> None:
        """Acknowledge the message once the broker has confirmed all `publications`."""
        self._begin(move, len(publications))
        for publication in publications:
            self._publish([move], publication, 0)

    def bury(
        self,
        move: Move,
        why: Bury,
        attempts: int,
        sender: Origin,
        results: Sequence[Publication],
        request: Request | None = None,
    ) -> None:
        """Send the message to the dead letters of its topic, and results that say so to its sender. The dead letter
        holds `request` instead of the delivered body in two cases: a replay could not restore a message of another
        publisher, and `Meshq-Again` must reach the next attempt."""
        delivery = move.delivery
        body = encode_request(request) if request is not None and (request.native or request.again) else delivery.body
        letter = self._dead_letter(move, why, delivery.queue, body, attempts, sender)
        if not self.buries:
            self.end(move)
        elif move.plain_letter is None:
            self.publish_all(move, letter, *results)
        else:
            self._begin(move, 1 + len(results))
            self._bury_with_others(move, move.plain_letter, letter, WITH_OTHERS)
            for each in results:
                self._publish([move], each, 0)

    def bury_unread(self, delivery: Delivery, source: Source, error: Exception) -> None:
        """Bury a message that could not be read, whatever the error. Unsettled it would keep its place in the prefetch,
        and enough of them would stop the service."""
        detail = str(error)
        if not isinstance(error, DecodeError):
            logger.error("taking a message of %s failed", delivery.queue, exc_info=error)
            detail = f"it could not be taken: {type(error).__name__}: {detail[:200]}"
        ident, request = _id_of(delivery), None
        if delivery.content_type != CONTENT_TYPE:  # a replay would take the bare body for a mesh record
            request = as_request(delivery, source.external_queue, detail)
            ident = request.id
        move = Move(by_id(ident), delivery, source.topic)
        self.bury(move, Bury(dead.UNDECODABLE, detail), 0, Origin("", False), (), request)

    def put_off(self, delivery: Delivery, topic: str, why: str, since_ms: int) -> None:
        """The message is of a later wire version. It comes back to its queue for an instance that can read it."""
        self._metrics.count("later_version")
        ident = _id_of(delivery)
        waits = envelope(delivery, ident, why, since_ms, self._clock.mesh_ms(), self._identity)
        self.publish_all(Move(by_id(ident), delivery, topic), waits)

    def end(self, move: Move) -> None:
        """Acknowledge the message: nothing more follows from it."""
        if move.delivery.live:
            move.delivery.ack()
        else:
            self._over.put(move.key, content_of(move.delivery))
        self._let_go(move, move.ended)

    def goes_on(self, which: Which, delivery: Delivery) -> bool:
        """Whether this message, delivered again, is on its way out already. If so, it goes on with this delivery."""
        key, content = (delivery.queue, which), content_of(delivery)
        if self._over.get(key) == content:
            self._over.forget(key)
            delivery.ack()
            return True
        move = self._by_key.get(key)
        if move is None or move.delivery.live or content_of(move.delivery) != content:
            return False  # if the first is live, the sender sent a second message with this id
        move.delivery = delivery
        return True

    def _begin(self, move: Move, publications: int) -> None:
        move.left = publications
        self._moves.add(move)
        self._by_key[move.key] = move

    def _dead_letter(
        self, move: Move, why: Bury, queue: str, body: bytes, attempts: int, sender: Origin
    ) -> Publication:
        """`queue` is the message's queue, or the routing key to which it could not be sent."""
        logger.error("a message of %s is dead (%s): %s", move.delivery.queue, why.reason, why.detail)
        self._metrics.count(f"dead_lettered:{why.reason}")
        move.buried = True
        letter = DeadLetter(
            move.ident,
            why.reason,
            why.detail,
            queue,
            self._clock.mesh_ms(),
            self._identity,
            body,
            why.status,
            why.excerpt,
            attempts,
            sender.proved_name,
        )
        body, reply_to = encode_dead_letter(letter), move.delivery.reply_to
        return Publication(topology.DEAD, topology.dead_queue(move.topic), body, move.ident, "dead", reply_to)

    def _bury_with_others(self, move: Move, plain: Publication, letter: Publication, tries: int) -> None:
        def keep(why: str) -> None:
            where = in_words(plain.exchange, plain.key)
            logger.error(
                "%s did not confirm a dead letter (%s), so the mesh keeps it: see `meshq dead list`", where, why
            )
            self._publish([move], letter, 0)

        def on_fate(fate: Published) -> None:
            if fate is Published.CONFIRMED:
                self._one_less(move)
            elif fate in (Published.AWAY, Published.FULL):
                self._timers.later(TRY_AGAIN, self._bury_with_others, move, plain, letter, tries)
            elif fate in (Published.UNKNOWN, Published.REFUSED) and tries > 1:
                self._timers.later(TRY_AGAIN, self._bury_with_others, move, plain, letter, tries - 1)
            else:
                keep(fate.value)

        if (problem := self.denial(plain.exchange, plain.key)) is not None:
            keep(problem.detail)
        else:
            self._broker.publish(plain, on_fate)

    def _send_results(self) -> None:
        turn, self._results = self._results, {}
        for reply_to, records in turn.items():
            for group in groups(records, lambda result: len(result[0]), PACK_ANSWERS):
                bodies, moves = zip(*group, strict=True)
                publication = Publication(topology.REPLIES, reply_to, b"".join(bodies), moves[0].ident, "result")
                self._publish(list(moves), publication, 0)

    def _publish(self, moves: list[Move], publication: Publication, tries: int) -> None:
        if publication.exchange in ANSWERS:
            problem = self.denial(publication.exchange, publication.key)
            if problem is not None:
                self._bury_results(moves, publication, problem)
                return
        self._broker.publish(publication, partial(self._on_fate, moves, publication, tries))

    def _bury_results(self, moves: list[Move], publication: Publication, problem: Problem) -> None:
        """Bury results that may not be sent. If the message itself is dead, its own dead letter is enough."""
        logger.error("results for %s are not sent: %s", publication.key, problem.detail)
        if publication.plain is not None:
            for move in moves:
                self._unheard(move)
            return
        records = {record.id: record for record in decode(publication.body)}
        for move in moves:
            if move.buried:
                self._one_less(move)
            else:
                why = Bury(
                    dead.UNSENDABLE, f"its message was handled, and its result may not be sent: {problem.detail}"
                )
                body, nobody = encode(records[move.ident]), Origin("", False)
                self._publish([move], self._dead_letter(move, why, publication.key, body, move.which[1], nobody), 0)

    def _on_fate(self, moves: list[Move], publication: Publication, tries: int, fate: Published) -> None:
        if fate is Published.UNROUTABLE and publication.exchange in ANSWERS:
            if not publication.key.startswith(DIRECT):
                # The sender has no queue for results any more, so nobody is left to tell.
                self._metrics.count("result_unroutable")
                for move in moves:
                    self._unheard(move)
                return
        elif fate is Published.TOO_LARGE:
            self._publish_less(moves, publication, tries)
            return
        elif fate is not Published.CONFIRMED:
            self._retry(moves, publication, tries, fate)
            return
        for move in moves:
            self._one_less(move)

    def _publish_less(self, moves: list[Move], publication: Publication, tries: int) -> None:
        """Publish a smaller version of a message that is too large for the broker."""
        size = len(publication.body)
        if moves[0].less is not None:
            instead, moves[0].less = moves[0].less, None
            self._publish(moves, instead(), tries)
            return
        if publication.exchange == topology.DELAY:
            (move,), (record,) = moves, decode(publication.body)
            if isinstance(record, Request) and (smaller := record.with_native_body()) is not record:
                self._publish(moves, publication._replace(body=encode(smaller)), tries)
                return
            who = record.proved_caller if isinstance(record, Request) else ""
            why = Bury(
                dead.UNSENDABLE, "it was to be tried again, but with the data for that it is too large for the broker"
            )
            publication = self._dead_letter(
                move, why, move.delivery.queue, publication.body, move.which[1], Origin(who, bool(who))
            )
        publication = publication._replace(body=less(publication.body, self._broker.largest or size))
        if len(publication.body) < size:
            self._publish(moves, publication, tries)
        else:
            self._retry(moves, publication, tries, Published.TOO_LARGE)

    def _one_less(self, move: Move) -> None:
        move.left -= 1
        if move.left == 0:
            self.end(move)

    def _retry(self, moves: list[Move], publication: Publication, tries: int, fate: Published) -> None:
        """Try again later, even if the delivery's connection is gone: the message is handled, but any instance may get
        it again."""
        if tries == 0 and fate in (Published.UNROUTABLE, Published.REFUSED):
            logger.error(
                "the %s of a message of %s was not taken (%s): exchange %s, key %s; trying again",
                publication.kind, moves[0].delivery.queue, fate.value, publication.exchange, publication.key,
            )  # fmt: skip
        delay = FULL_AGAIN if fate is Published.FULL else min(TRY_AGAIN * 2**tries, MOST_AGAIN)
        self._timers.later(delay, self._publish, moves, publication, min(tries + 1, 8))

    def _unheard(self, move: Move) -> None:
        """Nobody gets the answer."""
        if move.unheard is None:
            self._one_less(move)
        else:
            self._let_go(move, move.unheard)

    def _let_go(self, move: Move, then: Callable[[], None] | None) -> None:
        self._moves.discard(move)
        if self._by_key and self._by_key.get(move.key) is move:
            del self._by_key[move.key]
        if then is not None:
            then()
        if not self._moves:
            self.emptied()


def give_back(broker: Broker, topic: str, delivery: Delivery, copy: Request) -> bool:
    """Put a waited call back into its queue, as a copy. A requeue would set the broker's flag for a redelivery, and a
    call that must not be repeated is refused with that flag; the copy also carries the counts of attempts. `copy` is
    the call with the time that it has left. If nothing can be published now, a call that is safe to repeat is requeued;
    for any other this returns False. A call whose time is over ends here."""
    if expired(copy.left_ms):
        delivery.ack()
        return True
    key = topology.call_destination(topic, copy.key).key
    body = encode_request(copy)
    publication = Publication(topology.CALLS, key, body, copy.id, "call", delivery.reply_to, copy.left_ms)
    if broker.send(publication):
        delivery.ack()
    elif safe_to_repeat(copy):
        delivery.requeue()
    else:
        return False
    return True
