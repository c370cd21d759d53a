"""Replaying dead letters: which message is published, and to which queue, or why a letter stays dead.

Each message is published first, and its dead letter acknowledged only after the broker has confirmed the message. If
anything is lost in between, the letter is still there and may be replayed twice.

A replay goes to the queue that the message came from, or to the work queue of another address. It keeps its id, its key
and the time at which it was accepted, begins again with attempt 1, and counts its replays, so that a message that fails
again and again is noticed.

The publisher of a replay is not the sender of the message. Therefore a replay names the first sender, as far as the
letter proves it. The service that owned the dead letter believes this if the broker proves that `meshq-control`
published the replay (names.OPERATOR); `Meshq-Caller` and `allow` in the route policy then use the first sender's name.
For every other receiver the name is only a claim. For the same reason a letter that names a queue of another topic
stays dead unless the operator uses --force: otherwise its sender could have us publish a message that the sender itself
may not publish.

A native AMQP message can also be returned: the original message is published to the external queue that it came from.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from hashlib import sha256
from typing import Any, NamedTuple

from meshq.control.dead_letters.views import read_delivery, row
from meshq.core.errors import Problem
from meshq.core.interop.amqp_properties import DELIVERY_HEADERS, ROUTING_HEADERS, AmqpProperties
from meshq.core.protocol import topology
from meshq.core.protocol.dead_letters import LOOP, MAX_REPLAYS, UNDECODABLE, Letter
from meshq.core.protocol.message import Fault, Request, Response, encode_fault, encode_request, encode_response
from meshq.core.protocol.topology import Binding, ExchangeSpec, Topology, partition, read_name, results_service
from meshq.core.registry.views import timestamp
from meshq.core.traffic.routing import Route
from meshq.interfaces import Broker, Clock, Delivery, Publication, QueueStats
from meshq.messaging.durable_publisher import Fate, Told
from meshq.tasks import settle

CALLED_AGAIN, RESULT, RETURNED = "replay", "result", "return"


class Resend(NamedTuple):
    exchange: str
    key: str
    body: bytes
    kind: str
    reply_to: str
    queue: str
    note: str
    """A change to the message that the operator should know about; "" if there is none."""
    encoded_properties: bytes | None = None
    """The properties of a native message that is returned to an external queue."""


class Stays(NamedTuple):
    """The letter stays dead. `reason` is a reason from meshq.core.protocol.dead_letters, or ""."""

    detail: str
    reason: str = ""


def resend(letter: Letter, to: Route | None, now_ms: int, force: bool) -> Resend | Stays:
    """Decides how to replay a letter. `to` is another address, or None for the letter's own queue. `force` also replays
    letters that were replayed too often, or that name a queue of another topic."""
    if letter.cut:
        return Stays(
            "it cannot be replayed: it was too large for the broker, which kept only its beginning. You can show it and drop it"
        )
    if (native := letter.native) is not None and native.error:
        return Stays(
            "it cannot be replayed: its properties cannot be decoded. `meshq dead return` sends it back to its queue",
            UNDECODABLE,
        )
    requests = [record for record in letter.records if isinstance(record, Request)]
    if requests and len(requests) == len(letter.records):
        return _again(letter, requests, to, now_ms, force)
    answers = [record for record in letter.records if isinstance(record, Response | Fault)]
    if not answers or len(answers) < len(letter.records):
        return Stays(
            "it cannot be replayed: this version of meshq cannot read it. You can show it and drop it", UNDECODABLE
        )
    if to is not None:
        return Stays("it is an answer, which can only go to the service that waits for it: leave out --to")
    return _answer_again(letter, answers, force)


def _again(letter: Letter, requests: list[Request], to: Route | None, now_ms: int, force: bool) -> Resend | Stays:
    often = max(request.replays for request in requests)
    if often >= MAX_REPLAYS and not force:
        return Stays(f"it was replayed {often} times already: --force replays it again", LOOP)
    place = _place(letter, force) if to is None else _work(to.topic)
    if isinstance(place, Stays):
        return place
    exchange, key, queue = place
    sender = letter.sender if _of_one_service(letter.lies_in, queue) else ""
    fresh = [_fresh(request, to, now_ms, sender) for request in requests]
    notes = dict.fromkeys(_note(request, again) for request, again in zip(requests, fresh, strict=True))
    body = b"".join([encode_request(request) for request in fresh])
    return Resend(
        exchange, key, body, CALLED_AGAIN, _reply_to(letter, requests[0]), queue, "; ".join(filter(None, notes))
    )


def _of_one_service(lies_in: str, queue: str) -> bool:
    """Whether `lies_in` is a dead-letter queue of the service that owns `queue`. Only that service could have put the
    letter there."""
    before, after = read_name(lies_in), read_name(queue)
    if before is None or after is None or not (after.topic or after.kind == "event") or after.kind == "log":
        return False
    return before.kind == "dead" and lies_in.split(".")[1] == queue.split(".")[1]


def _fresh(request: Request, to: Route | None, now_ms: int, sender: str) -> Request:
    """The message as it was when it was accepted. Its caller no longer waits, so a waited call becomes a durable one,
    and a deadline that has passed is removed."""
    deadline_ms = request.deadline_ms
    if deadline_ms is not None and deadline_ms <= now_ms:
        deadline_ms = None
    again = request._replace(
        attempt=1,
        broke=0,
        misses=0,
        replays=request.replays + 1,
        proved_caller=sender,
        answer_to="",
        accepted_ms=now_ms if request.accepted_ms is None else request.accepted_ms,
        deadline_ms=deadline_ms,
        left_ms=None if deadline_ms is None else deadline_ms - now_ms,
    )
    # A work queue has no subscription that gives an event its path.
    return again if to is None else again._replace(selector=to.selector, event="")


def _note(before: Request, after: Request) -> str:
    if before.deadline_ms is None or after.deadline_ms is not None:
        return ""
    return f"its deadline, {timestamp(before.deadline_ms)}, had passed and was removed"


def _reply_to(letter: Letter, request: Request) -> str:
    """The answer goes to the first sender, as before. An event has no answer."""
    caller = letter.sender or request.caller
    if request.event or not caller:
        return ""
    return letter.reply_to or topology.results_key(caller)


_Place = tuple[str, str, str]
"""(exchange, routing key, queue)"""


def _work(topic: str) -> _Place:
    return topology.CALLS, topology.work_key(topic), topology.work_queue(topic)


def _place(letter: Letter, force: bool) -> _Place | Stays:
    event = letter.queue.removeprefix("event.") if letter.queue.startswith("event.") else None
    name = read_name(letter.queue)
    if event is None and (name is None or name.kind not in ("call", "work", "key", "event")):
        return Stays(f"its queue ({letter.queue or 'unknown'}) does not take messages: name an address with --to")
    if name is not None and name.kind == "event":  # a subscription belongs to all major versions
        is_own = _of_one_service(letter.lies_in, letter.queue)
    else:
        is_own = name is not None and name.topic == letter.topic
    if not (is_own or force or letter.lies_in == topology.LOST):
        return _of_another(letter)
    if event is not None:
        return topology.EVENTS, event, letter.queue
    assert name is not None
    if name.kind == "event":
        parsed = topology.parse_subscription_queue(letter.queue)
        queue = letter.queue if parsed is None or parsed.major is None else parsed.base
        # Only the delay queues lead to a single subscription. There must be a delay: if the queue disappears at this
        # moment, only the x-death header of the last delay queue says where the message was to go.
        return topology.DELAY, topology.delay_key(1, queue), queue
    assert name.topic is not None
    part = partition(letter.queue)
    if part is not None:
        return topology.CALLS, topology.key_key(name.topic, part), letter.queue
    return _work(name.topic)


def _of_another(letter: Letter) -> Stays:
    return Stays(
        f"it names the queue {letter.queue}, which does not belong to {letter.topic}: --force sends it there with your rights; --to names another address"
    )


def _answer_again(letter: Letter, answers: list[Response | Fault], force: bool) -> Resend | Stays:
    service = results_service(letter.queue)
    if service is None:
        return Stays(f"it is an answer, and its queue ({letter.queue or 'unknown'}) does not take answers")
    if letter.lies_in != topology.LOST and (letter.topic or "").rpartition(".v")[0] != service and not force:
        return _of_another(letter)
    body = b"".join([encode_response(a) if isinstance(a, Response) else encode_fault(a) for a in answers])
    return Resend(topology.REPLIES, topology.results_key(service), body, RESULT, "", letter.queue, "")


def plan_return(letter: Letter, queue: str) -> Resend | Stays:
    """Decide how to return a native message to an external queue: to `queue`, or by default to the one it came from."""
    native = letter.native
    if letter.cut:
        return Stays("it cannot be returned: it was too large for the broker, which kept only its beginning")
    if native is None:
        return Stays("it is not a message of an external AMQP client: use `meshq dead replay`")
    queue = queue or native.queue
    if not queue:
        return Stays(
            "it came from an exchange, a stream or a mesh queue, not from an external queue: name one with --queue"
        )
    # The service wrote the letter, and must not reach the queues of other services with the operator's permissions.
    if not is_external_queue(queue):
        return Stays(f"it names {queue}, which is not an external queue: name one with --queue")
    try:
        properties = AmqpProperties(native.properties)
        properties.remove("user_id")  # the broker accepts only the publisher's own name
        properties.edit_headers(DELIVERY_HEADERS)
        encoded = properties.encode()
    except ValueError as error:
        return Stays(f"it cannot be returned: {error}")
    # The default exchange would also deliver it to every queue that CC names. A fanout exchange ignores routing keys.
    exchange = _fanout_exchange(queue) if properties.header_names() & ROUTING_HEADERS else ""
    return Resend(exchange, queue, native.body or b"", RETURNED, "", queue, "", encoded)


def is_external_queue(name: str) -> bool:
    return (
        0 < len(name.encode("utf-8", "replace")) <= 255 and name.isprintable() and not name.startswith(topology.PREFIX)
    )


def _fanout_exchange(queue: str) -> str:
    return f"{topology.RETURN}.{sha256(queue.encode()).hexdigest()[:16]}"


AT_ONCE = 200
"""The most replays that await their confirms at a time."""
SECONDS = 60.0
"""Seconds after which the remaining letters of a queue are not replayed."""


class _Plan(NamedTuple):
    letter: Letter
    delivery: Delivery
    what: Resend | Stays


@dataclass(frozen=True, slots=True)
class LetterReplay:
    """One request to replay or return letters. `publish` is Handover.publish; `listed` returns every queue."""

    broker: Broker
    clock: Clock
    publish: Callable[[Publication, Told], None]
    listed: Callable[[], Awaitable[list[QueueStats]]]
    decide: Callable[[Letter], Resend | Stays]
    """`resend` or `plan_return`, with the request's options."""
    dry_run: bool

    async def bring_back(self, deliveries: Sequence[Delivery]) -> list[dict[str, Any]]:
        """Replays AT_ONCE letters at a time, and stops when the broker refuses one or SECONDS have passed. Returns an
        `outcome` row for each letter."""
        until = self.clock.monotonic() + SECONDS
        letters: list[dict[str, Any]] = []
        stop = ""
        for start in range(0, len(deliveries), AT_ONCE):
            group = deliveries[start : start + AT_ONCE]
            if stop:
                letters += [outcome(read_delivery(delivery), "kept", f"not tried: {stop}") for delivery in group]
                continue
            plans = await self._plans(group)
            async with self._bind_fanout_exchanges(plans):
                fates = [self._publish(plan) for plan in plans]
                for plan, told in zip(plans, fates, strict=True):
                    fate = None if told is None else await told
                    if isinstance(fate, Problem):
                        stop = fate.detail
                    letters.append(_brought_back(plan, fate))
            if self.clock.monotonic() > until:
                stop = f"{SECONDS:g} s have passed"
        return letters

    @asynccontextmanager
    async def _bind_fanout_exchanges(self, plans: Sequence[_Plan]) -> AsyncIterator[None]:
        returns = [plan.what for plan in plans if isinstance(plan.what, Resend) and plan.what.kind == RETURNED]
        bindings = tuple({Binding(what.exchange, what.queue, "") for what in returns if what.exchange})
        if self.dry_run or not bindings:
            yield
            return
        fanout = Topology(tuple(ExchangeSpec(binding.source, "fanout") for binding in bindings), (), bindings)
        try:
            await self.broker.declare(fanout)
            yield
        finally:
            await self.broker.withdraw(fanout)

    async def _plans(self, deliveries: Sequence[Delivery]) -> list[_Plan]:
        letters = [read_delivery(delivery) for delivery in deliveries]
        plans = [
            _Plan(letter, delivery, self.decide(letter)) for letter, delivery in zip(letters, deliveries, strict=True)
        ]
        # The broker confirms a delayed message even if its target queue is gone. It would become a dead letter again.
        asked = {p.what.queue for p in plans if isinstance(p.what, Resend) and p.what.exchange == topology.DELAY}
        gone = asked - await self._there(asked) if asked else asked
        return [
            plan._replace(what=Stays(f"{plan.what.queue} does not exist; --to names an address"))
            if isinstance(plan.what, Resend) and plan.what.queue in gone
            else plan
            for plan in plans
        ]

    async def _there(self, queues: set[str]) -> set[str]:
        """Those of `queues` that exist. `stats` misses the exclusive queues of other connections, so the listing is
        read too."""
        return {figures.queue for figures in [*await self.broker.stats(sorted(queues)), *await self.listed()]}

    def _publish(self, plan: _Plan) -> "asyncio.Future[Fate | Problem] | None":
        """The future of the confirm; None if nothing is published."""
        what = plan.what
        if self.dry_run or isinstance(what, Stays):
            return None
        told: asyncio.Future[Fate | Problem] = asyncio.get_running_loop().create_future()
        publication = Publication(what.exchange, what.key, what.body, plan.letter.id, what.kind, what.reply_to)
        if what.encoded_properties is not None:
            publication = publication._replace(plain={}, encoded_properties=what.encoded_properties)
        self.publish(publication, partial(settle, told))
        return told


def outcome(letter: Letter, what: str, detail: str = "", queue: str | None = None) -> dict[str, Any]:
    """The row of one letter. `outcome`: `replayed`, `returned`, `dropped` or `kept` (for a dry run, the expected
    one); `queue`: the target queue, if any; `detail`: why it was kept, or another remark, "" for none."""
    return {**row(letter), "outcome": what, "queue": queue, "detail": detail}


def _brought_back(plan: _Plan, fate: Fate | Problem | None) -> dict[str, Any]:
    """Deletes the dead letter if the replay was confirmed. `fate` is None if nothing was published."""
    letter, what = plan.letter, plan.what
    if isinstance(what, Stays):
        return outcome(letter, "kept", f"{what.detail} ({what.reason})" if what.reason else what.detail)
    done = "returned" if what.kind == RETURNED else "replayed"
    match fate:
        case Problem():
            return outcome(letter, "kept", fate.detail, what.queue)
        case Fate.UNROUTABLE:
            return outcome(letter, "kept", f"its queue {what.queue} does not exist", what.queue)
        case None:
            return outcome(letter, done, what.note, what.queue)
    if not plan.delivery.live:
        detail = f"it was {done}, but the connection was lost before it could be taken out of the dead letters"
        return outcome(letter, "kept", detail, what.queue)
    plan.delivery.ack()
    return outcome(letter, done, what.note, what.queue)
