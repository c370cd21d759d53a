"""Accepts the embedded broker's messages within its limits, writes durable ones to disk, moves dead letters, and drops
finished messages.

A message enters its queues after one transaction has written it for all of them. A dead letter stays in its queue until
one transaction has moved it, so it is never in two queues or in none. If no queue takes a dead letter, it waits until
such a queue is declared."""

import logging
from collections.abc import Callable, Sequence
from functools import partial

from meshq.adapters.embedded.delivery import EXPIRED, OVERHEAD, Death, Deaths, DiskBody, QueuedMessage, QueueOrLog, died
from meshq.adapters.embedded.exchange import Places
from meshq.adapters.embedded.log import EmbeddedLog
from meshq.adapters.embedded.queue import EmbeddedQueue
from meshq.adapters.embedded.scheduler import Turns
from meshq.adapters.embedded.storage import ADD_BODY, MessageStore, Statement, insertions
from meshq.interfaces import Clock, Publication, Published
from meshq.tasks import nothing

log = logging.getLogger(__name__)

MAX_MESSAGES = 200_000
"""The limit over all queues of a hub. A message in three queues counts three times."""
MAX_BYTES = 256 * 1024 * 1024
"""The limit over all queues. Each message counts as its body and 512 bytes. Logs do not count."""
MAX_MESSAGE = 16 * 1024 * 1024
"""RabbitMQ's default since 4.0."""
KEPT_BYTES = 32 * 1024 * 1024
"""Stored bodies also stay in memory, up to this many bytes in total. The others are read from disk on delivery."""


class Messages:
    """Also implements `Hooks` for queues and logs. `on_room` is called when there is room again."""

    def __init__(
        self,
        clock: Clock,
        places: Places,
        turns: Turns,
        store: MessageStore | None,
        on_room: Callable[[], None],
        *,
        max_messages: int = MAX_MESSAGES,
        max_bytes: int = MAX_BYTES,
        max_message: int = MAX_MESSAGE,
        kept_bytes: int = KEPT_BYTES,
    ) -> None:
        self.now = clock.monotonic
        self.mesh_ms = clock.mesh_ms
        self.wake = turns.wake
        self.arm = turns.arm
        self._places = places
        self._store = store
        self._on_room = on_room
        self._refused = False
        """A message was refused, and no room has been freed since."""
        self.largest = max_message
        self._max_messages = max_messages
        self._max_bytes = max_bytes
        self._kept_bytes = kept_bytes
        self._seq = 0
        self._messages = 0
        self._bytes = 0
        self._kept = 0
        self._stuck: list[tuple[QueuedMessage, str]] = []
        """Dead letters that no queue takes, with their reasons."""

    def send(self, publication: Publication, user: str) -> Published:
        """Queue a message that need not be durable."""
        places = self._admit(publication)
        if isinstance(places, Published):
            return places
        now = self.now()
        if any(place.is_log for place in places):
            self._take(self._entries(places, publication, user, now, None), [], nothing)
            return Published.CONFIRMED
        for place in places:
            entry = QueuedMessage(self._next_seq(), place, publication, user, now)
            self._count(entry)
            place.put(entry, now)
        return Published.CONFIRMED

    def publish(self, publication: Publication, user: str, done: Callable[[Published], None]) -> None:
        places = self._admit(publication)
        if isinstance(places, Published):
            done(places)
            return
        body = self._new_body(places, publication)
        bodies: list[Statement] = [] if body is None else [(ADD_BODY, (body.number, publication.body))]
        self._take(self._entries(places, publication, user, self.now(), body), bodies, done)

    def _admit(self, publication: Publication) -> Sequence[QueueOrLog] | Published:
        """The queues and logs that get the message, or the reason why none does."""
        if len(publication.body) > self.largest:
            return Published.TOO_LARGE
        if not self._places.takes(publication.exchange):
            return Published.REFUSED
        places = self._places.route(publication.exchange, publication.key)
        if not places:
            return Published.UNROUTABLE
        return places if self._room(len(places), publication) else Published.FULL

    def _room(self, copies: int, publication: Publication) -> bool:
        size = copies * (OVERHEAD + len(publication.body))
        if self._messages + copies <= self._max_messages and self._bytes + size <= self._max_bytes:
            return True
        now = self.now()
        for place in self._places.queues.values():
            place.expire(now)
        self._refused = not (self._messages + copies <= self._max_messages and self._bytes + size <= self._max_bytes)
        return not self._refused

    def _new_body(self, places: Sequence[QueueOrLog], publication: Publication) -> DiskBody | None:
        if self._store is None or not any(place.lasting and not place.is_log for place in places):
            return None
        size = len(publication.body)
        kept = self._kept + size <= self._kept_bytes
        self._kept += size if kept else 0
        return DiskBody(self._seq + 1, size, kept)

    def _entries(
        self,
        places: Sequence[QueueOrLog],
        publication: Publication,
        user: str,
        now: float,
        body: DiskBody | None,
        deaths: Deaths = (),
    ) -> list[QueuedMessage]:
        """One entry for each queue or log. `body` is for the durable queues."""
        without = publication._replace(body=b"") if body is not None and not body.kept else publication
        entries = []
        for place in places:
            place.coming += 1
            if isinstance(place, EmbeddedLog):
                entry = QueuedMessage(place.next_number(), place, publication, user, now)
            elif body is not None and place.lasting:
                body.references += 1
                entry = QueuedMessage(self._next_seq(), place, without, user, now, body, deaths)
            else:
                entry = QueuedMessage(self._next_seq(), place, publication, user, now, None, deaths)
            self._count(entry)
            entries.append(entry)
        return entries

    def _next_seq(self) -> int:
        self._seq += 1
        return self._seq

    def _take(self, entries: list[QueuedMessage], bodies: list[Statement], done: Callable[[Published], None]) -> None:
        if self._store is None or not (added := bodies + insertions(entries, self.now(), self.mesh_ms())):
            self._arrived(entries, done, True)
        else:
            self._store.append(added, partial(self._arrived, entries, done))

    def _arrived(self, entries: list[QueuedMessage], done: Callable[[Published], None], written: bool) -> None:
        now = self.now()
        for entry in entries:
            entry.place.coming -= 1
            if written and not entry.place.closed:
                entry.place.put(entry, now)
            else:
                self._uncount(entry)
                self._released(entry.on_disk)
        done(Published.CONFIRMED if written else Published.REFUSED)

    def dead(self, entry: QueuedMessage, reason: str) -> None:
        letters = entry.place.dead_letters
        if letters is None:
            self.gone(entry)
            return
        was = entry.publication
        key = was.key if letters.key is None else letters.key
        places = self._places.route(letters.exchange, key)
        # Logs and queues in memory need a copy of the body.
        body = self.read(entry) if any(p.is_log or not p.lasting for p in places) else was.body
        if places and body is not None:
            moved = was._replace(exchange=letters.exchange, key=key, body=body, expiration_ms=None)
            self._move(entry, reason, moved, places)
        elif letters.kept:
            if not self._stuck:
                name = entry.place.spec.name
                log.warning(
                    "dead letters of %s wait: no queue is bound with key %r to exchange %r", name, key, letters.exchange
                )
            entry.place.leaving += 1
            self._stuck.append((entry, reason))
        else:
            self.gone(entry)

    def _move(self, entry: QueuedMessage, reason: str, moved: Publication, places: Sequence[QueueOrLog]) -> None:
        source, was, body = entry.place, entry.publication, entry.on_disk
        death = Death(source.spec.name, reason, was.exchange, was.key, self.mesh_ms(), was.expiration_ms)
        # The next wait starts when this one was due, not when the timer fired, so a chain of waits does not drift.
        since = entry.expires if reason == EXPIRED and entry.expires is not None else self.now()
        entries = self._entries(places, moved, entry.user, since, body, died(entry.deaths, death))
        source.leaving += 1
        done = partial(self._moved, entry, entries)
        added = [] if self._store is None else insertions(entries, self.now(), self.mesh_ms())
        if self._store is not None and (added or body is not None):
            self._store.move(added, None if body is None else entry.seq, self._released(body), done)
        else:
            done()

    def _moved(self, entry: QueuedMessage, entries: list[QueuedMessage]) -> None:
        entry.place.leaving -= 1
        self._uncount(entry)
        self._arrived(entries, nothing, True)

    def try_stuck(self) -> None:
        """Retry the stuck dead letters: a declaration may have created a queue for them."""
        stuck, self._stuck = self._stuck, []
        for entry, reason in stuck:
            entry.place.leaving -= 1
            self.dead(entry, reason)

    def gone(self, entry: QueuedMessage) -> None:
        self._uncount(entry)
        unused = self._released(entry.on_disk)
        if self._store is not None and entry.on_disk is not None:
            self._store.delete(entry.seq, unused)

    def given_out(self, entry: QueuedMessage) -> None:
        if self._store is not None:
            self._store.mark_delivered(entry.seq)

    def read(self, entry: QueuedMessage) -> bytes | None:
        body = entry.on_disk
        if body is None or body.kept or self._store is None:
            return entry.publication.body
        return self._store.body(body.number)

    def _count(self, entry: QueuedMessage) -> None:
        self._messages += 1
        self._bytes += entry.size

    def _uncount(self, entry: QueuedMessage) -> None:
        self._messages -= 1
        self._bytes -= entry.size
        if self._refused:
            self._refused = False
            self._on_room()

    def _released(self, body: DiskBody | None) -> int | None:
        """Drop one reference to the body. Returns its number if that was the last one."""
        if body is None:
            return None
        body.references -= 1
        if body.references:
            return None
        self._kept -= body.size if body.kept else 0
        return body.number

    def restore(self, store: MessageStore) -> None:
        """Take over all confirmed, unacknowledged messages of an earlier process, in order."""
        self._seq = store.last_seq()  # a restored dead letter may need a new number
        queues = {name: place for name, place in self._places.queues.items() if isinstance(place, EmbeddedQueue)}
        for entry in store.messages(queues, self.now(), self.mesh_ms()):
            self._count(entry)
            queues[entry.place.spec.name].take_back(entry)
