"""Waited calls. A call is in a table from just before it is sent until it has its one answer. Later answers are counted
and dropped.

The calls to each topic and their fates are counted for scaling (core/registry/load_reports.py), because the broker drops expired
calls without counting them."""

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Generic, NamedTuple, TypeVar

from meshq.core.diagnostics.journal import is_meant
from meshq.core.errors import Code, Problem
from meshq.core.http import HttpResponse, error_code
from meshq.core.interop import celery
from meshq.core.interop.amqp_mapping import Lacking, as_answer
from meshq.core.protocol.call import as_response
from meshq.core.protocol.message import CONTENT_TYPE, DecodeError, Fault, Message, Response, decode
from meshq.core.registry.instances import State, panics
from meshq.core.registry.load_reports import Calls
from meshq.core.traffic.load_shedding import Congestion
from meshq.core.traffic.routing import tell, unroutable
from meshq.core.traffic.sinks import unheard
from meshq.interfaces import Clock, Delivery
from meshq.messaging.call_batcher import Full, Outgoing, PendingCalls, Waiting
from meshq.messaging.sender import MAX_CALLED, Sender

logger = logging.getLogger(__name__)

T = TypeVar("T")

MAX_WAITING = 10_000
MAX_WAITING_BYTES = 128 * 2**20
"""The most waiting calls, and the bytes of their messages. Beyond either: `overloaded`."""
SHARE_PER_SERVICE = 0.5
"""The part of MAX_WAITING for one service, so that a slow service cannot shut out others."""
MAX_ANSWER = 4 * 2**20
"""The most bytes of an answer from a client without meshq. Other answers are limited by their sidecar."""
MAX_EXPECTED = 10_000
"""The most durable calls whose callers wait."""

Told = Callable[[Response | Fault | None], None]
"""Called with the answer, or with None if none came in time."""


class Expected(NamedTuple):
    """A durable call whose caller waits for a while. The call goes on in any case."""

    service: str
    told: Told


class WaitedCalls:
    """A ports.ReplyHandler."""

    def __init__(self, sender: Sender, max_answer: int = MAX_ANSWER) -> None:
        self._sender = sender
        self._broker = sender.broker
        self._clock = sender.clock
        self._metrics = sender.metrics
        self._calls: PendingCalls[Waiting] = PendingCalls(MAX_WAITING, MAX_WAITING_BYTES)
        self._by_service: dict[str, int] = {}
        self._congestion: dict[str, Congestion] | None = None
        self._most = MAX_WAITING
        self._max_answer = max_answer
        self._timer = DeadlineTimer(sender.clock, self._calls, self._expire)
        self._expected: PendingCalls[Expected] = PendingCalls(MAX_EXPECTED, 0)
        self._expected_timer = DeadlineTimer(sender.clock, self._expected, lambda expected: expected.told(None))
        self._counts = CallCounts()
        # Where every service has a broker user of its own name, a reply proves who sent it.
        self._proves = sender.broker.user == sender.service
        sender.broker.open_replies(sender.service, sender.instance, self)
        self._outgoing = Outgoing(sender, self._calls, self._refuse)

    def __len__(self) -> int:
        """The number of callers that wait."""
        return len(self._calls) + len(self._expected)

    def allow(self, calls: int, size: int) -> None:
        """Replace MAX_WAITING and MAX_WAITING_BYTES. From now on, also refuse calls that their service cannot answer in
        time."""
        self._congestion = {} if self._congestion is None else self._congestion
        self._most = calls
        self._calls.bound(calls, size)

    def find(self, ident: str) -> list[Waiting]:
        """The waiting calls whose id matches `ident` (core/diagnostics/journal.py)."""
        return [waiting for each, waiting in self._calls.entries() if is_meant(each, ident)]

    def by_topic(self) -> dict[str, Calls]:
        """The fates of calls without an ordering key."""
        return self._counts.by_topic((each for _, each in self._calls.entries()), self._clock.monotonic())

    def send(self, waiting: Waiting, *, whole: bool) -> Problem | None:
        """Send a call and wait for its answer. `whole` means that no deadline shortens its timeout. Returns a problem
        if the call cannot be sent; `waiting.done` is not called then."""
        ident, seconds_left = waiting.id, waiting.left_ms / 1000
        deadline = waiting.since + seconds_left
        service = waiting.call.address.service
        count = self._by_service.get(service, 0)
        if count >= self._most * SHARE_PER_SERVICE:
            return Problem(Code.OVERLOADED, f"{count} calls to {service} already wait for an answer")
        if self._congestion is not None:
            congestion = self._congestion.get(service)
            if congestion is None:
                congestion = self._congestion[service] = Congestion(waiting.since)
            if seconds := congestion.wait(count, seconds_left, waiting.since):
                detail = f"{service} cannot answer in time: {count} calls already wait for it"
                return Problem(Code.OVERLOADED, detail, retry_after=seconds)
        try:
            self._calls.open(ident, deadline, len(waiting.message), waiting)
        except Full:
            return Problem(Code.OVERLOADED, f"{len(self._calls)} calls already wait for an answer")
        self._by_service[service] = count + 1
        self._timer.watch(deadline)
        problem = self._outgoing.send(waiting, whole=whole)
        if problem is None:
            self._counts.sent(waiting)
        else:
            self._take(ident)
        return problem

    def give_up(self, ident: str) -> None:
        """The caller has gone."""
        waiting = self._take(ident)
        if waiting is not None:
            self._sender.ended(waiting.call, ident, waiting.route.topic, "hung-up", waiting.since)

    def expect(self, ident: str, service: str, seconds: float, told: Told) -> None:
        """Wait for the answer of `service` to a durable call. `told` is called once, unless `stop_expecting` comes
        first. Raises Full."""
        deadline = self._clock.monotonic() + seconds
        self._expected.open(ident, deadline, 0, Expected(service, told))
        self._expected_timer.watch(deadline)

    def stop_expecting(self, ident: str) -> None:
        self._expected.resolve(ident)

    def on_reply(self, correlation_id: str, delivery: Delivery) -> None:
        if delivery.content_type != CONTENT_TYPE:
            self._on_plain(correlation_id, delivery)
            return
        try:
            messages = decode(delivery.body)
        except DecodeError as error:
            logger.error("a reply to %s cannot be read: %s", correlation_id, error)
            self._metrics.count("undecodable")
            return
        for message in messages:
            self._on_message(message, delivery.user_id)

    def _on_plain(self, ident: str, delivery: Delivery) -> None:
        """Take the answer of a client without meshq. Only a receiver of the call knows its id."""
        waiting = self._calls.get(ident)
        if waiting is None or waiting.plain is None:
            self._metrics.count("late_reply")
            return
        response = self._read_plain(waiting, delivery)
        if response is not None:
            self._take(ident)
            self._answer(waiting, response)

    def _read_plain(self, waiting: Waiting, delivery: Delivery) -> HttpResponse | None:
        """Returns None if the final answer is still to come."""
        worker, size = waiting.route.worker, len(delivery.body)
        if size <= self._max_answer:
            try:
                if worker is not None and worker.celery:
                    return celery.answer(delivery.body)
                return as_answer(delivery.properties(), delivery.body)
            except (DecodeError, Lacking) as error:
                fault = str(error)
        else:
            fault = f"the answer has {size} bytes, and the limit is {self._max_answer} (MESHQ_MAX_BODY)"
        detail = f"{waiting.call.address.service} answered, but {fault}"
        return Problem(Code.BAD_GATEWAY, detail, retryable=False).as_response()

    def on_unroutable(self, message_id: str) -> None:
        for ident in self._outgoing.unpack(message_id):
            waiting = self._calls.get(ident)
            if waiting is None:
                continue
            call, topic = waiting.call, waiting.route.topic
            if waiting.plain is not None:
                problem = unheard(call.address.service, waiting.place.exchange, waiting.place.key)
            elif delay := self._sender.get_resend_delay(call, topic, waiting.since):
                self._metrics.count("asked_again")
                asyncio.get_running_loop().call_later(delay, self._outgoing.send_late, ident, 0)
                continue
            else:
                problem = unroutable(call.address, self._sender.pictures.picture, call.key)
            self._metrics.count("unroutable")
            self._sender.usage.forget(topic)
            self._counts.forget(waiting)
            self._refuse(ident, problem)

    def on_unconfirmed(self, message_id: str) -> None:
        for ident in self._outgoing.unpack(message_id):
            waiting = self._calls.get(ident)
            if waiting is not None and waiting.may_repeat:
                self._outgoing.ask_again(ident)
        self._outgoing.on_broker_state()

    def on_replies_lost(self) -> None:
        """Earlier calls may have been handled, and their answers cannot arrive: ask again if that is safe."""
        self._outgoing.on_replies_lost()
        for ident, waiting in self._outgoing.sent():
            if waiting.may_repeat:
                self._outgoing.ask_again(ident)
                continue
            problem = Problem(
                Code.BAD_GATEWAY,
                f"the connection to the broker was lost while this {waiting.call.method} waited for its answer; its outcome "
                "is unknown, and the mesh does not repeat it, because the app might handle it twice",
                retryable=False,
            )
            self._refuse(ident, problem)

    def on_refused(self, exchange: str, key: str, reason: str) -> None:
        problem = self._sender.denials.add(exchange, key, reason)
        for ident, waiting in self._outgoing.sent():
            if exchange == waiting.place.exchange and key in ("", waiting.place.key):
                self._refuse(ident, problem)

    def on_sends_lost(self) -> None:
        """The last calls may not have reached the broker: ask again if that is safe. The other calls keep waiting,
        because replies still arrive."""
        for ident, waiting in self._outgoing.sent():
            if waiting.may_repeat:
                self._outgoing.ask_again(ident)

    def _on_message(self, message: Message, user_id: str) -> None:
        if not isinstance(message, Response | Fault):
            self._metrics.count("undecodable")
            return
        if (waiting := self._calls.get(message.id)) is not None:
            service = waiting.call.address.service
        elif (expected := self._expected.get(message.id)) is not None:
            service, told = expected
        else:
            self._metrics.count("late_reply")
            return
        if self._proves and user_id != service:
            logger.warning("a reply to a call of %s came from the broker's user %r", service, user_id)
            self._metrics.count("forged_reply")
            return
        if waiting is None:
            self._expected.resolve(message.id)
            told(message)
            return
        self._take(message.id)
        if self._congestion is not None:
            self._congestion[service].answered(waiting.since, self._clock.monotonic())
        self._answer(waiting, as_response(message, waiting.call.method))

    def _take(self, ident: str) -> Waiting | None:
        """Remove a call from the table, if it is there."""
        waiting = self._calls.resolve(ident)
        if waiting is not None:
            self._forget(waiting)
        return waiting

    def _forget(self, waiting: Waiting) -> None:
        service = waiting.call.address.service
        left = self._by_service[service] - 1
        if left:
            self._by_service[service] = left
        else:
            del self._by_service[service]
        self._outgoing.forget(waiting.id)

    def _refuse(self, ident: str, problem: Problem) -> None:
        waiting = self._take(ident)
        if waiting is not None:
            self._answer(waiting, problem.as_response())

    def _answer(self, waiting: Waiting, response: HttpResponse, *, expired: bool = False) -> None:
        if expired:
            self._counts.record_timeout(waiting)
        tell(response.headers, waiting.route.told)
        response.headers.append((b"Meshq-Message-Id", waiting.id.encode()))
        code = error_code(response) or str(response.status)
        self._sender.ended(waiting.call, waiting.id, waiting.route.topic, code, waiting.since)
        waiting.done(response)

    def _expire(self, waiting: Waiting) -> None:
        self._forget(waiting)
        problem = Problem(Code.DEADLINE, self._why_no_answer(waiting), retryable=waiting.may_repeat)
        self._answer(waiting, problem.as_response(), expired=True)

    def _why_no_answer(self, waiting: Waiting) -> str:
        name = waiting.call.address.service
        waited = f"no answer from {waiting.route.topic} within {waiting.left_ms / 1000:g} s"
        fault = self._broker.state.fault
        if fault:
            return f"{waited}: {fault}"
        if waiting.plain is not None:
            return waited
        service = self._sender.pictures.picture.services.get(name)
        if service is not None and panics(service):
            return f"{waited}: every instance of {name} is unhealthy"
        if service is None or not any(i.state is State.READY for i in service.instances):
            return f"{waited}: no instance of {name} is ready"
        return waited


class DeadlineTimer(Generic[T]):
    """Removes each of the `calls` at its deadline, and gives it to `expired`. `watch` must get every new deadline."""

    def __init__(self, clock: Clock, calls: PendingCalls[T], expired: Callable[[T], None]) -> None:
        self._clock = clock
        self._calls = calls
        self._expired = expired
        self._timer: asyncio.TimerHandle | None = None
        self._at = 0.0

    def watch(self, deadline: float) -> None:
        if self._timer is None or deadline < self._at:
            if self._timer is not None:
                self._timer.cancel()
            self._at = deadline
            delay = max(0.0, deadline - self._clock.monotonic())
            self._timer = asyncio.get_running_loop().call_later(delay, self._fire)

    def _fire(self) -> None:
        self._timer = None
        for call in self._calls.expire(self._clock.monotonic()):
            self._expired(call)
        following = self._calls.next_deadline()
        if following is not None:
            self.watch(following)


@dataclass(slots=True)
class _Count:
    sent: int = 0
    expired: int = 0


class CallCounts:
    """Counts waited calls to the mesh without an ordering key (core/registry/load_reports.py)."""

    def __init__(self) -> None:
        self._topics: dict[str, _Count] = {}

    def sent(self, waiting: Waiting) -> None:
        if waiting.call.key or waiting.plain is not None:
            return
        topic = waiting.route.topic
        count = self._topics.get(topic)
        if count is None:
            if len(self._topics) >= MAX_CALLED:
                return
            count = self._topics[topic] = _Count()
        count.sent += 1

    def record_timeout(self, waiting: Waiting) -> None:
        if not waiting.call.key and (count := self._topics.get(waiting.route.topic)) is not None:
            count.expired += 1

    def forget(self, waiting: Waiting) -> None:
        """Forget the call's topic, which does not exist."""
        if not waiting.call.key:
            self._topics.pop(waiting.route.topic, None)

    def by_topic(self, waiting: Iterable[Waiting], now: float) -> dict[str, Calls]:
        """`waiting` are the present calls, the oldest first. `now` is by the monotonic clock."""
        open_now = Counter[str]()
        oldest: dict[str, float] = {}
        for each in waiting:
            if not each.call.key:
                topic = each.route.topic
                open_now[topic] += 1
                oldest.setdefault(topic, each.since)
        return {
            topic: Calls(count.sent, count.expired, open_now[topic], max(0.0, now - oldest.get(topic, now)))
            for topic, count in self._topics.items()
        }
