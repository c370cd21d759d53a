"""Sends waited calls, and keeps the table of those without an answer.

Calls of one loop turn to one topic go together into one message, at the end of the turn. If a call cannot be sent, it
is held for a moment: finding another node takes less than that, and so does a full socket. If the broker may have lost
a call, the call is sent again, provided that this is safe."""

import asyncio
import heapq
from collections.abc import Callable
from typing import Any, Generic, NamedTuple, TypeVar

from meshq.core.delivery.decisions import safe_to_repeat
from meshq.core.errors import Code, Problem
from meshq.core.http import HttpResponse
from meshq.core.protocol.call import Call
from meshq.core.protocol.message import Request, decode, encode_request
from meshq.core.protocol.topology import Destination, answer_queue
from meshq.core.traffic.limits import MAX_CALLS, groups, room_for_calls, too_large
from meshq.core.traffic.routing import Route
from meshq.interfaces import Publication
from meshq.messaging.sender import Sender

T = TypeVar("T")

PATIENCE = 2.0
"""Seconds for which calls are held after the broker went away or had no room."""

Done = Callable[[HttpResponse], None]


class Waiting(NamedTuple):
    """A call that waits for its answer. Thousands may wait, so the header fields and the body are kept only in
    `message`."""

    id: str
    call: Call
    """Without fields and body."""
    route: Route
    place: Destination
    message: bytes
    deadline_ms: int
    """Mesh time."""
    left_ms: int
    """Milliseconds that the caller waits."""
    done: Done
    since: float
    plain: dict[str, Any] | None = None
    """The properties for a client without meshq. `message` is then the bare body."""

    @property
    def request(self) -> Request:
        """The request that `message` encodes. Not for `plain` calls."""
        (request,) = decode(self.message)
        assert isinstance(request, Request)
        return request

    @property
    def may_repeat(self) -> bool:
        """Whether the call may be sent again though an app may have it. Never for a client without meshq, which might
        handle it twice."""
        return self.plain is None and safe_to_repeat(self.request)


_SLACK = 256


class Full(Exception):
    """The table is full."""


class PendingCalls(Generic[T]):
    """Calls without an answer, bounded in number and bytes.

    Deadlines are in one heap. An answered call leaves a stale entry there until its time comes, so the heap is rebuilt
    when most entries are stale: an answered call costs O(1) on average, and the heap has at most twice as many entries
    as live calls, plus a constant."""

    def __init__(self, limit: int, limit_bytes: int) -> None:
        self.bound(limit, limit_bytes)
        self._calls: dict[str, tuple[float, int, T]] = {}
        """Id -> (deadline in seconds of the monotonic clock, bytes, entry)."""
        self._heap: list[tuple[float, str]] = []
        self.bytes = 0

    def bound(self, limit: int, limit_bytes: int) -> None:
        self._limit = limit
        self._limit_bytes = limit_bytes

    def __len__(self) -> int:
        return len(self._calls)

    def open(self, call: str, deadline: float, size: int, entry: T) -> None:
        """Add `call`. Raises Full, or KeyError if `call` is in the table."""
        if call in self._calls:
            raise KeyError(call)
        if len(self._calls) >= self._limit or self.bytes + size > self._limit_bytes:
            raise Full
        self._calls[call] = deadline, size, entry
        self.bytes += size
        heapq.heappush(self._heap, (deadline, call))

    def get(self, call: str) -> T | None:
        pending = self._calls.get(call)
        return None if pending is None else pending[2]

    def replace(self, call: str, entry: T) -> None:
        """Replace the entry of `call`. Raises KeyError if `call` is not in the table."""
        deadline, size, _ = self._calls[call]
        self._calls[call] = deadline, size, entry

    def resolve(self, call: str) -> T | None:
        """Remove `call` and return its entry; None if it is not in the table."""
        pending = self._calls.pop(call, None)
        if pending is None:
            return None
        _, size, entry = pending
        self.bytes -= size
        if len(self._heap) > 2 * len(self._calls) + _SLACK:
            self._heap = [(deadline, each) for each, (deadline, _, _) in self._calls.items()]
            heapq.heapify(self._heap)
        return entry

    def expire(self, now: float) -> list[T]:
        """Remove all calls whose deadline has come, the earliest first."""
        due: list[T] = []
        while self._heap and self._heap[0][0] <= now:
            deadline, call = heapq.heappop(self._heap)
            pending = self._calls.get(call)
            if pending is not None and pending[0] == deadline:
                self.resolve(call)
                due.append(pending[2])
        return due

    def next_deadline(self) -> float | None:
        """When to call `expire` next."""
        return self._heap[0][0] if self._heap else None

    def entries(self) -> list[tuple[str, T]]:
        return [(call, entry) for call, (_, _, entry) in self._calls.items()]


class Outgoing:
    """`calls` is the table of waited calls. `refuse` removes a call that cannot be sent, and answers its caller."""

    def __init__(self, sender: Sender, calls: PendingCalls[Waiting], refuse: Callable[[str, Problem], None]) -> None:
        self._broker = sender.broker
        self._clock = sender.clock
        self._metrics = sender.metrics
        self._pictures = sender.pictures
        self._calls = calls
        self._refuse = refuse
        self._gathered: dict[tuple[str, int], list[Waiting]] = {}
        """(Topic, milliseconds left) -> calls of this turn of the event loop."""
        self._roomy = sender.pictures.picture
        self._rooms: dict[str, int] = {}
        """Topic -> how many calls fit into one message, according to `_roomy`."""
        self._unsent: dict[str, None] = {}
        """Calls that wait until the broker takes them."""
        self._able = False
        self._lost_at = sender.clock.monotonic()
        self._again: set[str] = set()
        """Calls to send again when the broker is back."""
        self._packs: dict[str, list[str]] = {}
        """The id of a message, which is that of its first call -> the other calls in it."""
        self._most_packs = 0
        self._broker.on_state(lambda _: self.on_broker_state())
        self.on_broker_state()

    def send(self, waiting: Waiting, *, whole: bool) -> Problem | None:
        """Send a call of the table: now, at the end of this turn of the event loop, or when the broker takes it.
        `whole` means that no deadline shortens its timeout. Returns a problem if the call cannot be sent."""
        usual = whole and waiting.plain is None and not waiting.call.key and waiting.call.priority is None
        if usual and self._able and self._room(waiting.route.topic) > 1:
            self._gather(waiting)
            return None
        return self._send(waiting, waiting.left_ms)

    def forget(self, message_id: str) -> None:
        self._again.discard(message_id)
        self._unsent.pop(message_id, None)

    def unpack(self, message_id: str) -> list[str]:
        """All calls of the message with this id."""
        return [message_id, *self._packs.pop(message_id, ())]

    def sent(self) -> list[tuple[str, Waiting]]:
        """Calls that the broker may have."""
        gathered = {waiting.id for together in self._gathered.values() for waiting in together}
        not_sent = gathered | self._unsent.keys()
        return [(ident, waiting) for ident, waiting in self._calls.entries() if ident not in not_sent]

    def ask_again(self, message_id: str) -> None:
        self._again.add(message_id)

    def on_replies_lost(self) -> None:
        self._see(False)  # the broker's state changes a moment later

    def on_broker_state(self) -> None:
        self._see(self._broker.state.publishing and bool(self._broker.reply_to))
        if not self._able:
            return
        again, self._again = self._again, set()
        unsent, self._unsent = self._unsent, {}
        for message_id in unsent:
            self.send_late(message_id, attempts_before=0)
        for message_id in again:
            self._metrics.count("asked_again")
            self.send_late(message_id, attempts_before=1)

    def _see(self, able: bool) -> None:
        if self._able and not able:
            self._lost_at = self._clock.monotonic()
        self._able = able

    def _send(self, waiting: Waiting, left_ms: int) -> Problem | None:
        """Send or hold the call. Returns why neither is possible."""
        if self._publish(waiting, waiting.message, left_ms):
            return None
        largest = self._broker.largest
        if largest is not None and len(waiting.message) > largest:
            return too_large(len(waiting.message), largest)
        return None if self._hold(waiting.id) else self._away()

    def _away(self) -> Problem:
        """The reason why no call can be sent now."""
        state = self._broker.state
        if state.publishing and state.consuming:
            return Problem(
                Code.OVERLOADED, "messages are being sent faster than the broker takes them; the write buffer is full"
            )
        return Problem(Code.UNAVAILABLE, state.fault or "the connection to the broker is not ready")

    def _publish(self, first: Waiting, body: bytes, left_ms: int) -> bool:
        reply_to = self._broker.reply_to
        if not reply_to:
            return False
        if first.plain is not None:
            reply_to = answer_queue(reply_to)
        place, priority = first.place, first.call.priority
        return self._broker.send(
            Publication(
                place.exchange, place.key, body, first.id, "call", reply_to, max(1, left_ms), priority, first.plain
            )
        )

    def _send_or_refuse(self, waiting: Waiting, left_ms: int) -> None:
        problem = self._send(waiting, left_ms)
        if problem is not None:
            self._refuse(waiting.id, problem)

    def send_late(self, message_id: str, attempts_before: int) -> None:
        """Send the call again with the time that is left, if its caller still waits."""
        waiting = self._calls.get(message_id)
        if waiting is None:
            return
        left_ms = waiting.deadline_ms - self._clock.mesh_ms()
        if left_ms <= 0:
            return
        if waiting.plain is None:
            request = waiting.request
            late = request._replace(left_ms=left_ms, attempt=request.attempt + attempts_before)
            waiting = waiting._replace(message=encode_request(late))
            self._calls.replace(message_id, waiting)
        self._send_or_refuse(waiting, left_ms)

    def _hold(self, message_id: str) -> bool:
        """Hold an unsent call until the broker takes it. Returns False if the broker has been away for too long."""
        if self._able and not self._unsent:  # the first call without room
            self._lost_at = self._clock.monotonic()
        left = self._lost_at + PATIENCE - self._clock.monotonic()
        if left > 0:
            if not self._unsent:
                asyncio.get_running_loop().call_later(left, self._give_up_unsent)
            self._unsent[message_id] = None
        return left > 0

    def _give_up_unsent(self) -> None:
        left = self._lost_at + PATIENCE - self._clock.monotonic()
        if self._unsent and left > 0:  # the broker came back and went again since
            asyncio.get_running_loop().call_later(left, self._give_up_unsent)
            return
        for message_id in list(self._unsent):
            self._refuse(message_id, self._away())

    def _room(self, topic: str) -> int:
        """How many calls to `topic` may travel together."""
        picture = self._pictures.picture
        if picture is not self._roomy:
            self._roomy, self._rooms = picture, {}
        room = self._rooms.get(topic)
        if room is None:
            room = self._rooms[topic] = room_for_calls(topic, picture)
        return room

    def _gather(self, waiting: Waiting) -> None:
        """Send the call at the end of this turn, together with others to its topic that have the same time left: the
        broker drops expired messages as a whole."""
        if not self._gathered:
            asyncio.get_running_loop().call_soon(self._send_gathered)
        self._gathered.setdefault((waiting.route.topic, waiting.left_ms), []).append(waiting)

    def _send_gathered(self, before: int = 0) -> None:
        """Under load the calls wait for one more turn as long as each turn adds to them, because fuller messages are
        less work for the broker. `before` is their number at the last turn."""
        count = sum(map(len, self._gathered.values()))
        if before < count < min(MAX_CALLS, len(self._calls)):
            asyncio.get_running_loop().call_soon(self._send_gathered, count)
            return
        gathered, self._gathered = self._gathered, {}
        for (topic, left_ms), together in gathered.items():
            still = [waiting for waiting in together if self._calls.get(waiting.id) is waiting]
            for group in groups(still, lambda waiting: len(waiting.message), self._room(topic)):
                self._send_group(group, left_ms)

    def _send_group(self, group: list[Waiting], left_ms: int) -> None:
        first = group[0]
        if len(group) > 1 and self._publish(first, b"".join([each.message for each in group]), left_ms):
            self._packs[first.id] = [each.id for each in group[1:]]
            if len(self._packs) > self._most_packs:
                self._drop_ended_packs()
            return
        for each in group:
            self._send_or_refuse(each, left_ms)

    def _drop_ended_packs(self) -> None:
        """A pack does not end with its first call: that caller may hang up while the others wait."""
        self._packs = {first: others for first, others in self._packs.items() if any(map(self._calls.get, others))}
        self._most_packs = 2 * len(self._packs) + MAX_CALLS
