"""`Caller.call` sends every call of an app, of the control API and of `meshq call`. docs/architecture.md has the whole
path.

If the caller waits, it gets the answer, or the reason why there is none (meshq.messaging.request_reply). A durable call
(`Prefer: respond-async`) is answered with 202 once the broker or the spool has it (meshq.messaging.durable_publisher). Its
answer comes later, as a result, to any instance of the caller's service. With `wait=N` the caller also gets a copy, if
the answer comes in time.

Everything runs in callbacks: no call needs a task."""

import asyncio
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from types import MethodType
from typing import Any

from meshq.core.delivery.results import as_result, make_id
from meshq.core.errors import Code, Problem, Refused, refuse
from meshq.core.http import HttpResponse
from meshq.core.interop.celery import as_task
from meshq.core.protocol import topology
from meshq.core.protocol.call import DEFAULT_TIMEOUT_MS, Call, Durable, without_content
from meshq.core.protocol.message import Fault, Request, Response, encode_request
from meshq.core.protocol.topology import Destination, call_destination, work_destination
from meshq.core.traffic.routing import Absent, Route, Routes, tell, unheard_of, unroutable
from meshq.core.traffic.sinks import NOBODY, ORDERING, Worker, as_question, place_of, unheard
from meshq.interfaces import Publication
from meshq.messaging.call_batcher import Done, Full, Waiting
from meshq.messaging.durable_publisher import Fate, Handover
from meshq.messaging.mirror import CallCopier, LaterQueues
from meshq.messaging.request_reply import MAX_ANSWER, WaitedCalls
from meshq.messaging.sender import Sender
from meshq.tasks import Tasks, nothing

REQUESTS = "/v1/requests/"


class Caller:
    """`accepted(id, service)` is called for every accepted durable call, `wake` with every topic without an instance.
    Calls to the `workers` leave the mesh, and their answers may have at most `max_answer` bytes."""

    def __init__(
        self,
        sender: Sender,
        handover: Handover,
        tasks: Tasks,
        *,
        accepted: Callable[[str, str], None] = lambda ident, service: None,
        wake: Callable[[str], None] = lambda topic: None,
        has_app: bool = False,
        workers: Iterable[Worker] = (),
        max_answer: int = MAX_ANSWER,
        durable: bool = True,
    ) -> None:
        self.sender = sender
        self._clock = sender.clock
        self._pictures = sender.pictures
        self._fresh = sender.fresh
        self._handover = handover
        self._accepted = accepted
        self._wake = wake
        self.has_app = has_app
        """Whether there is an app that takes requests, and so can take callbacks."""
        self.durable = durable
        """Whether the service has a queue for results, and so can make durable calls."""
        self._routes = Routes(sender.service, workers)
        self._later = LaterQueues(sender.broker, sender.clock, tasks)
        self._mirror = CallCopier(sender, self._later)
        self.waited = WaitedCalls(sender, max_answer)
        self._give_up = self.waited.give_up

    def call(self, call: Call, done: Done) -> Callable[[], None]:
        """Send a call. `done` is called exactly once, maybe before this returns. Call the returned function if the
        caller goes away: `done` is not called then, and a durable call goes on."""
        random = self._fresh(16)
        now = self._clock.monotonic()
        durable = call.durable
        if durable is None:
            ident = random.hex()
        else:
            ident = make_id(self.sender.broker.secret, random, call.address.service, durable.callback)
        if self.sender.spans is not None:
            call = self.sender.spans.call(call, ident)
        route = self._routes.find(call, self._pictures.picture, random)
        if isinstance(route, Problem):
            if isinstance(route, Absent) and route.wakes:
                self._wake(route.wakes)
            return self._refuse(call, ident, route, done, now)
        if durable is None:
            return self._send(call, ident, route, random, done, now)
        if route.worker is not None:
            return self._hand_to_worker(DurableCall(self, call, ident, route, random, done, now), route.worker)
        return self._hand_over(call, durable, ident, route, random, done, now)

    def copy(self, call: Call) -> None:
        """Send a copy to `call.address`, as a route policy's `mirror` does: it expires like a waited call, and nobody
        gets its answer."""
        random = self._fresh(16)
        route = self._routes.find(call, self._pictures.picture, random)
        if isinstance(route, Problem):
            self.sender.metrics.count("mirror_dropped")
            return
        left_ms = call.timeout_ms or route.timeout_ms or DEFAULT_TIMEOUT_MS
        request = self._request(call, random.hex(), route, self._clock.mesh_ms() + left_ms, left_ms)
        asyncio.get_running_loop().call_soon(
            self._mirror.copy_waited, route.topic, call.address.service, request, call.priority
        )

    def _refuse(self, call: Call, ident: str, problem: Problem, done: Done, since: float) -> Callable[[], None]:
        response = problem.as_response()
        response.headers.append((b"Meshq-Message-Id", ident.encode()))
        self.sender.ended(call, ident, "", problem.code.value, since)
        done(response)
        return nothing

    def _note(self, route: Route, now: float, *, wakes: bool) -> None:
        """Record that a call uses this route."""
        self.sender.usage.note(route.topic, now)
        if route.wakes and wakes:
            self._wake(route.wakes)
        if route.event:
            self.sender.metrics.count(route.event)

    def _request(
        self,
        call: Call,
        ident: str,
        route: Route,
        deadline_ms: int | None,
        left_ms: int | None = None,
        accepted_ms: int | None = None,
        callback: bytes = b"",
        answer_to: str = "",
    ) -> Request:
        return Request(
            ident,
            call.method,
            call.target,
            call.headers,
            call.body,
            self.sender.service,
            route.selector,
            deadline_ms,
            left_ms,
            accepted_ms=accepted_ms,
            key=call.key,
            callback=callback,
            answer_to=answer_to,
            prefix=call.prefix,
            passed_on=call.passed_on,
            key_generated=call.key_generated,
            unversioned=call.address.selector is None,
        )

    def _send(self, call: Call, ident: str, route: Route, random: bytes, done: Done, now: float) -> Callable[[], None]:
        mesh_ms = self._clock.mesh_ms()
        timeout_ms = call.timeout_ms or route.timeout_ms or DEFAULT_TIMEOUT_MS
        left_ms = timeout_ms if call.deadline_ms is None else min(timeout_ms, call.deadline_ms - mesh_ms)
        place = call_destination(route.topic, call.key)
        plain: dict[str, Any] | None = None
        if route.worker is not None:
            try:
                call, place, plain = self._for_worker(call, ident, route.worker, mesh_ms, mesh_ms + left_ms)
            except Refused as refused:
                return self._refuse(call, ident, refused.problem, done, now)
        problem = self.sender.objection(call.address.service, place)
        if problem is not None:
            return self._refuse(call, ident, problem, done, now)
        if left_ms <= 0:
            return self._refuse(call, ident, TOO_LATE, done, now)
        request = self._request(call, ident, route, mesh_ms + left_ms, left_ms)
        message = encode_request(request) if plain is None else call.body or b""
        waiting = Waiting(
            ident, without_content(call), route, place, message, mesh_ms + left_ms, left_ms, done, now, plain
        )
        problem = self.waited.send(waiting, whole=left_ms == timeout_ms)
        if problem is not None:
            return self._refuse(call, ident, problem, done, now)
        if plain is None:
            self._note(route, now, wakes=True)
        if route.copies is not None and route.copies.take(random):
            asyncio.get_running_loop().call_soon(
                self._mirror.copy_waited, route.copies.topic, call.address.service, request, call.priority
            )
        return MethodType(self._give_up, ident)  # like a partial, in a quarter of the memory

    def _for_worker(
        self, call: Call, ident: str, worker: Worker, now_ms: int, deadline_ms: int | None
    ) -> tuple[Call, Destination, dict[str, Any]]:
        """Returns the call with its message's body, the destination, and the message's properties. Raises Refused."""
        if call.method != "POST":
            detail = (
                f"{worker.service} is a plain AMQP client (MESHQ_CALL), and a message has no method: call it with POST"
            )
            raise refuse(Code.BAD_REQUEST, detail)
        key, told = as_question(call.headers, call.target, worker, self.sender.service, now_ms)
        durable = call.durable
        if durable is None:
            told["correlation_id"] = ident
        elif not self.durable:
            raise Refused(ONLY_WAITED)
        elif durable.wait or durable.callback:
            raise Refused(NO_RESULT)
        elif durable.delay and not worker.celery:
            raise Refused(NO_DELAY)
        if worker.celery:
            due_ms = now_ms + 1000 * durable.delay if durable is not None and durable.delay else None
            call = call._replace(body=as_task(told, call.body, ident, due_ms, deadline_ms, waits=durable is None))
        if call.key:
            told["headers"][ORDERING] = call.key
        return call, Destination(worker.exchange, key, "" if worker.exchange else key), told

    def _hand_to_worker(self, handed: "DurableCall", worker: Worker) -> Callable[[], None]:
        """Send a durable call to a worker. The worker's answer is discarded, so there is no result."""
        now_ms, deadline_ms = self._clock.mesh_ms(), handed.call.deadline_ms
        try:
            call, place, plain = self._for_worker(handed.call, handed.ident, worker, now_ms, deadline_ms)
        except Refused as refused:
            handed.refuse(refused.problem)
            return nothing
        late = deadline_ms is not None and deadline_ms <= now_ms
        if problem := TOO_LATE if late else self.sender.objection(worker.service, place):
            handed.refuse(problem)
            return nothing
        ident, reply_to = plain.pop("message_id", handed.ident), "" if worker.celery else NOBODY
        plain.setdefault("correlation_id", handed.ident)
        handed.publication = Publication(
            place.exchange,
            place.key,
            call.body or b"",
            ident,
            "call",
            reply_to,
            None,
            call.priority,
            plain,
            deadline_ms,
        )
        self._hand(handed)
        return handed.give_up

    def _hand_over(
        self, call: Call, durable: Durable, ident: str, route: Route, random: bytes, done: Done, now: float
    ) -> Callable[[], None]:
        place = work_destination(route.topic, call.key, durable.delay)
        problem = self._objection(call, durable, place)
        if problem is not None:
            return self._refuse(call, ident, problem, done, now)
        handed = DurableCall(self, call, ident, route, random, done, now)
        if durable.delay:
            self._later.ask(route.topic, call.key, partial(self._publish, handed, durable, place))
        else:
            self._publish(handed, durable, place)
        return handed.give_up

    def _objection(self, call: Call, durable: Durable, place: Destination) -> Problem | None:
        """Why a durable call is not sent. The handover itself finds out whether the broker denies it."""
        if not self.durable:
            return ONLY_WAITED
        if durable.callback and not self.has_app:
            return Problem(
                Code.BAD_HEADER,
                "Meshq-Callback: this sidecar has no app that takes requests (set MESHQ_APP_PORT, or open a link that serves)",
            )
        if call.deadline_ms is not None and call.deadline_ms <= self._clock.mesh_ms():
            return TOO_LATE
        if durable.delay and (unknown := unheard_of(call.address, self._pictures.picture)):
            return unknown
        return self.sender.too_much(call.address.service, place.queue)

    def _publish(self, handed: "DurableCall", durable: Durable, place: Destination, there: bool = True) -> None:
        call, route = handed.call, handed.route
        if not there:
            handed.refuse(unroutable(call.address, self._pictures.picture, call.key, durable=True))
            return
        answer_to = self.sender.broker.reply_to if durable.wait else ""
        if answer_to:
            try:
                self.waited.expect(handed.ident, call.address.service, durable.wait, handed.on_answer)
            except Full:
                handed.refuse(Problem(Code.OVERLOADED, "too many calls already wait for an answer"))
                return
            handed.seconds = durable.wait
        self._note(route, self._clock.monotonic(), wakes=not durable.delay)
        handed.request = request = self._request(
            call,
            handed.ident,
            route,
            call.deadline_ms,
            accepted_ms=self._clock.mesh_ms(),
            callback=durable.callback,
            answer_to=answer_to,
        )
        handed.publication = Publication(
            place.exchange,
            place.key,
            encode_request(request),
            handed.ident,
            "call",
            topology.results_key(self.sender.service),
            priority=call.priority,
        )
        self._hand(handed)

    def _hand(self, handed: "DurableCall") -> None:
        assert handed.publication is not None
        self._handover.publish(handed.publication, handed.on_fate, handed.call.key)

    def on_accepted(self, handed: "DurableCall") -> None:
        if (worker := handed.route.worker) is not None:
            self.sender.journal.fact(
                handed.ident, self._clock.monotonic(), "left", handed.route.topic, place_of(worker)
            )
            return
        call, copies, request = handed.call, handed.route.copies, handed.request
        self._accepted(handed.ident, call.address.service)
        assert call.durable is not None
        assert request is not None
        handed.request = handed.publication = None
        if handed.seconds:  # the caller goes on waiting, for the app's answer
            handed.call = without_content(call)
        if copies is not None and copies.take(handed.random):
            self._mirror.copy_durable(copies.topic, call.address.service, request, call.durable.delay, call.priority)

    def on_unroutable(self, handed: "DurableCall") -> None:
        if handed.route.worker is not None:
            assert handed.publication is not None
            handed.refuse(unheard(handed.route.worker.service, handed.publication.exchange, handed.publication.key))
            return
        if delay := self.sender.get_resend_delay(handed.call, handed.route.topic, handed.since):
            self.sender.metrics.count("asked_again")
            asyncio.get_running_loop().call_later(delay, self._hand, handed)
            return
        self.sender.metrics.count("unroutable")
        self.sender.usage.forget(handed.route.topic)
        handed.refuse(unroutable(handed.call.address, self._pictures.picture, handed.call.key, durable=True))


NO_RESULT = Problem(
    Code.BAD_HEADER,
    "this service is a plain AMQP client (MESHQ_CALL), so a durable call to it has no result: leave wait and Meshq-Callback out",
)
NO_DELAY = Problem(
    Code.BAD_HEADER,
    "Meshq-Delay: this service is a plain AMQP client (MESHQ_CALL), whose queue delays nothing: leave it out",
)
ONLY_WAITED = Problem(
    Code.BAD_HEADER, "this service makes only calls that wait: set MESHQ_DURABLE=1, or leave Prefer and Meshq-Async out"
)
TOO_LATE = Problem(Code.DEADLINE, "the deadline had passed before the call was sent", retryable=False)


@dataclass(slots=True, eq=False)
class DurableCall:
    """A durable call until its caller has an answer: a receipt (202), the app's answer if the caller waits for it,
    or an error."""

    caller: Caller
    call: Call
    ident: str
    route: Route
    random: bytes
    done: Done | None
    since: float
    request: Request | None = None
    publication: Publication | None = None
    """Both are kept until the call is accepted."""
    seconds: int = 0
    """Seconds that the caller waits for the app's answer; 0 once it no longer waits."""
    accepted: bool = False

    def give_up(self) -> None:
        """The caller has gone."""
        if self.done is not None:
            self._end("hung-up")

    def refuse(self, problem: Problem) -> None:
        self._answer(problem.as_response(), problem.code.value)

    def on_fate(self, fate: Fate | Problem) -> None:
        if isinstance(fate, Problem):
            self.refuse(fate)
            return
        if fate is Fate.UNROUTABLE:
            self.caller.on_unroutable(self)
            return
        self.caller.on_accepted(self)
        if fate is Fate.SPOOLED:
            self.caller.sender.spooled(self.ident, self.route.topic)
        # The spool sends the call later, when nobody may listen at `answer_to` any more.
        if fate is Fate.CONFIRMED and self.seconds:
            self.accepted = True
        else:
            self._answer(self._receipt(), "202")

    def on_answer(self, answer: Response | Fault | None) -> None:
        seconds, self.seconds = self.seconds, 0
        if answer is not None:
            response = as_result(answer, self.call.method)
            response.headers.append((b"Preference-Applied", b"respond-async, wait=%d" % seconds))
            self._answer(response, str(response.status))
        elif self.accepted:
            self._answer(self._receipt(), "202")

    def _receipt(self) -> HttpResponse:
        ident = self.ident.encode()
        result = [(b"Location", REQUESTS.encode() + ident)] if self.route.worker is None else []
        headers = [(b"Content-Type", b"application/json"), *result, (b"Preference-Applied", b"respond-async")]
        body = b'{"id": "%b", "status": "accepted", "topic": "%b"}\n' % (ident, self.route.topic.encode())
        return HttpResponse(202, headers, body)

    def _answer(self, response: HttpResponse, code: str) -> None:
        done = self.done
        if done is not None:
            self._end(code)
            tell(response.headers, self.route.told)
            response.headers.append((b"Meshq-Message-Id", self.ident.encode()))
            done(response)

    def _end(self, code: str) -> None:
        self.done = None
        if self.seconds:
            self.caller.waited.stop_expecting(self.ident)
        self.caller.sender.ended(self.call, self.ident, self.route.topic, code, self.since)
