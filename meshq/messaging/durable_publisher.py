"""Hands durable messages over to the broker, with its confirm, or to the spool while the broker is away.

A message is open until it has exactly one fate. Until then it may be sent several times: after a refusal, because a
queue may be electing its leader, and after a lost connection, because nobody knows whether the message arrived. So a
second copy with the same id may exist: the promise is at least once. Messages with the same ordering key are sent one
after the other.

Everything runs in callbacks. One timer looks after waiting messages while there are any."""

import asyncio
import math
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from functools import partial
from itertools import takewhile
from typing import Protocol

from meshq.core.delivery.decisions import Lanes
from meshq.core.errors import Code, Problem
from meshq.core.traffic.limits import fits, too_large
from meshq.interfaces import Broker, Clock, Publication, Published, Spooled
from meshq.messaging.sender import Denials

MAX_OPEN = 10_000
MAX_OPEN_BYTES = 128 * 2**20
"""The most open messages and their bytes. Beyond either: `overloaded`."""
PATIENCE = {Published.AWAY: 2.0, Published.FULL: 2.0, Published.REFUSED: 5.0, Published.UNKNOWN: 10.0}
"""Seconds in which another attempt may succeed: finding another node takes less than 2, electing a queue's leader a
few, both together less than 10. AWAY counts from the loss of the broker."""
LONGEST = 30.0
"""The longest time in seconds that a message is open. Unconfirmed messages usually become UNKNOWN much earlier; this
limit is for those written just as the broker began to block publishers."""
LOOK_EVERY = 0.1
PAUSE, LONGEST_PAUSE = 0.1, 1.0
"""Seconds between two attempts: the first pause, doubled up to the longest."""


class Fate(Enum):
    """The outcomes that are not errors."""

    CONFIRMED = "confirmed"  # the broker has it
    SPOOLED = "spooled"  # this pod's disk has it, the broker gets it later
    UNROUTABLE = "unroutable"  # no queue takes it


Told = Callable[[Fate | Problem], None]


TOO_LATE = "the deadline passed before the broker took the message"


def expiring(publication: Publication, clock: Clock) -> Publication | None:
    """The message with its expiration set to the time left; None if its deadline has passed."""
    if publication.deadline_ms is None:
        return publication
    left_ms = publication.deadline_ms - clock.mesh_ms()
    return publication._replace(expiration_ms=left_ms) if left_ms > 0 else None


class StoreAndForward(Protocol):
    """The spool, and the forwarder that empties it into the broker."""

    def holds_up(self, publication: Publication) -> bool:
        """Whether this message has to wait behind others in the spool, for their order."""

    def accept(self, publication: Publication, done: Callable[[Spooled], None]) -> None:
        """`done` is called exactly once, possibly before this returns."""


@dataclass(slots=True, eq=False)
class _Open:
    publication: Publication
    done: Told | None
    lane: str
    """Messages with the same lane go one at a time; "": order does not matter."""
    since: float
    until: float
    """When the attempts end."""
    due: float
    """When the next attempt is due."""
    pause: float = PAUSE
    waits: bool = False
    """Other messages of the lane come first."""
    last: Published | None = None
    """The result of the last failed attempt."""
    uncertain: bool = False
    """An attempt was UNKNOWN, so the broker may have the message."""
    put_away: bool = False
    """The spool has the message, and has not answered yet."""


class Handover:
    """`always_spool`: the spool comes first, not only while the broker is away (MESHQ_ACK=spool)."""

    def __init__(
        self,
        broker: Broker,
        clock: Clock,
        denials: Denials,
        spool: StoreAndForward | None = None,
        *,
        always_spool: bool = False,
    ) -> None:
        self._broker = broker
        self._clock = clock
        self._denials = denials
        self._spool = spool
        self._always_spool = always_spool
        self._open: dict[_Open, None] = {}
        self._bytes = 0
        self._again: dict[_Open, None] = {}
        """Messages that wait for another attempt."""
        self._lanes: Lanes[_Open] = Lanes()
        self._timer: asyncio.TimerHandle | None = None
        self._able = broker.state.publishing
        self._lost_at = clock.monotonic()
        broker.on_state(lambda state: self._on_state(state.publishing))

    def __len__(self) -> int:
        return len(self._open)

    def publish(self, publication: Publication, done: Told, key: str = "") -> None:
        """`done` is called exactly once, maybe before this returns. Messages with the same `key` reach their queue
        in order."""
        size = len(publication.body)
        if len(self._open) >= MAX_OPEN or self._bytes + size > MAX_OPEN_BYTES:
            done(Problem(Code.OVERLOADED, f"{len(self._open)} durable messages already wait for the broker's confirm"))
            return
        largest = self._broker.largest
        # A returned native message needs no room for retries.
        if largest is not None and publication.encoded_properties is None and not fits(size, largest):
            done(too_large(size, largest))
            return
        lane = f"{publication.key} {key}" if key and not self._always_spool else ""  # the spool keeps order by itself
        now = self._clock.monotonic()
        pending = _Open(publication, done, lane, now, now, now)
        self._open[pending] = None
        self._bytes += size
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(LOOK_EVERY, self._look)
        if lane and not self._lanes.arrive(lane, pending):
            pending.waits = True
        else:
            self._begin(pending)

    def _begin(self, pending: _Open) -> None:
        if self._spool is not None and (self._always_spool or self._spool.holds_up(pending.publication)):
            self._put_away(self._spool, pending)
        else:
            self._try(pending)

    def _next_of_lane(self, lane: str) -> None:
        """The first message of the lane has its fate: begin the next one."""
        following = self._lanes.leave(lane)
        while following is not None and (following.done is None or following.put_away):
            following = self._lanes.leave(lane)
        if following is not None:
            following.waits = False
            self._begin(following)

    def _try(self, pending: _Open) -> None:
        publication = pending.publication
        denied = self._denials.find(publication.exchange, publication.key)
        if denied is not None:
            self._end(pending, denied)
        elif (sent := expiring(publication, self._clock)) is None:
            late = Problem(Code.DEADLINE, TOO_LATE, retryable=False)
            self._end(pending, self._why_not(pending) if pending.uncertain else late)
        else:
            self._broker.publish(sent, partial(self._on_published, pending))

    def _on_published(self, pending: _Open, outcome: Published) -> None:
        if pending.done is None:
            return
        if outcome is Published.CONFIRMED:
            self._end(pending, Fate.CONFIRMED)
        elif outcome is Published.UNROUTABLE:
            self._end(pending, _missing_queue(pending.publication) or Fate.UNROUTABLE)
        elif pending.put_away:  # it is the spool's now
            return
        elif outcome is Published.TOO_LARGE:
            self._end(pending, too_large(len(pending.publication.body), self._broker.largest or 0))
        elif outcome in (Published.AWAY, Published.FULL) and self._spool is not None:
            self._put_away(self._spool, pending)
        else:
            self._put_off(pending, outcome)

    def _put_off(self, pending: _Open, outcome: Published) -> None:
        now = self._clock.monotonic()
        pending.last = outcome
        pending.uncertain |= outcome is Published.UNKNOWN
        began = self._lost_at if outcome is Published.AWAY and not self._able else pending.since
        pending.until = max(pending.until, began + PATIENCE[outcome])
        if pending.until <= now:
            self._give_up(pending)
            return
        if outcome in (Published.REFUSED, Published.UNKNOWN):
            pending.due = now + pending.pause
            pending.pause = min(2 * pending.pause, LONGEST_PAUSE)
        self._again[pending] = None

    def _on_state(self, able: bool) -> None:
        """Also called when the broker has room again."""
        now, was_able, self._able = self._clock.monotonic(), self._able, able
        if able:
            self._try_again(now if was_able else math.inf)
        elif was_able:
            self._lost_at = now

    def _try_again(self, due: float) -> None:
        """Send the due messages in order, until the broker takes no more."""
        for pending in [each for each in self._again if each.due <= due]:
            if pending not in self._again:
                continue
            del self._again[pending]
            self._try(pending)
            if pending in self._again and pending.last in (Published.FULL, Published.AWAY):
                return

    def _look(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(LOOK_EVERY, self._look) if self._open else None
        now = self._clock.monotonic()
        for pending in [each for each in self._again if each.until <= now]:
            self._give_up(pending)
        if self._able:
            self._try_again(now)
        silence = f"no confirm within {LONGEST:g} s; the outcome of the message is unknown"
        for pending in self._older_than(LONGEST, now):
            self._end(pending, self._why_not(pending) if pending.waits else self._unavailable(silence))
        if self._spool is not None:
            for pending in self._older_than(PATIENCE[Published.UNKNOWN], now):
                if not pending.put_away:
                    self._give_up(pending)

    def _older_than(self, seconds: float, now: float) -> list[_Open]:
        return list(takewhile(lambda pending: pending.since + seconds <= now, self._open))

    def _give_up(self, pending: _Open) -> None:
        """No further attempt at the broker."""
        self._again.pop(pending, None)
        if self._spool is not None:
            self._put_away(self._spool, pending)
        else:
            self._end(pending, self._why_not(pending))

    def _why_not(self, pending: _Open) -> Problem:
        if pending.uncertain:
            return self._unavailable("the broker did not confirm the message in time; its outcome is unknown")
        if pending.last is Published.REFUSED:
            return self._unavailable("the broker refused the message several times")
        if pending.last is Published.FULL or self._able:
            return Problem(Code.OVERLOADED, "messages are being sent faster than the broker takes them")
        return Problem(Code.UNAVAILABLE, self._broker.state.fault or "the connection to the broker is not ready")

    def _unavailable(self, detail: str) -> Problem:
        fault = self._broker.state.fault
        return Problem(Code.UNAVAILABLE, f"{detail} ({fault})" if fault else detail)

    def _put_away(self, spool: StoreAndForward, pending: _Open) -> None:
        pending.put_away = True
        spool.accept(pending.publication, partial(self._on_spooled, pending))

    def _on_spooled(self, pending: _Open, outcome: Spooled) -> None:
        match outcome:
            case Spooled.WRITTEN:
                self._end(pending, Fate.SPOOLED)
            case Spooled.FULL:
                self._end(pending, self._unavailable("the spool has reached MESHQ_SPOOL_LIMIT"))
            case Spooled.FAILED:
                self._end(pending, Problem(Code.DISK_FULL, "the spool cannot be written; its log says why"))

    def _end(self, pending: _Open, fate: Fate | Problem) -> None:
        done, pending.done = pending.done, None
        if done is not None:
            del self._open[pending]
            self._again.pop(pending, None)
            self._bytes -= len(pending.publication.body)
            if pending.lane and not pending.waits:
                # Not now: a lane may have a thousand messages that end as soon as they begin.
                asyncio.get_running_loop().call_soon(self._next_of_lane, pending.lane)
            done(fate)


def _missing_queue(publication: Publication) -> Problem | None:
    """An exchange may have no subscribers, but a named queue must exist."""
    if publication.exchange or publication.plain is None:
        return None
    return Problem(Code.UNKNOWN_SERVICE, f"there is no queue {publication.key!r} in the virtual host")
