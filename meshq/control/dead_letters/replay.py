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

from meshq.control.dead_letters.views import decode_delivery, summary_row
from meshq.core.errors import Problem
from meshq.core.interop.amqp_properties import DELIVERY_HEADERS, ROUTING_HEADERS, AmqpProperties
from meshq.core.protocol import topology
from meshq.core.protocol.dead_letters import MAX_REPLAYS, REPLAY_LOOP, UNDECODABLE, DeadLetterEntry
from meshq.core.protocol.declarations import Binding, ExchangeSpec, Topology
from meshq.core.protocol.message import ErrorReply, Request, Response
from meshq.core.protocol.message_codec import encode_error_reply, encode_request, encode_response
from meshq.core.protocol.topology import parse_partition, parse_queue_name, parse_results_service
from meshq.core.registry.views import format_unix_ms
from meshq.core.traffic.routing import Route
from meshq.interfaces import Broker, Clock, Delivery, Publication, QueueStats
from meshq.messaging.durable_publisher import AcceptOutcome, OutcomeCallback
from meshq.tasks import resolve_future

KIND_REPLAY, KIND_RESULT, KIND_RETURN = "replay", "result", "return"


class ReplayMessage(NamedTuple):
    exchange: str
    routing_key: str
    body: bytes
    kind: str
    reply_to: str
    queue: str
    note: str
    """A change to the message that the operator should know about; "" if there is none."""
    encoded_properties: bytes | None = None
    """The properties of a native message that is returned to an external queue."""


class ReplaySkipped(NamedTuple):
    """The letter stays dead. `reason` is a reason from meshq.core.protocol.dead_letters, or ""."""

    detail: str
    reason: str = ""


def plan_replay(
    dead_letter: DeadLetterEntry, to: Route | None, now_ms: int, force: bool
) -> ReplayMessage | ReplaySkipped:
    """Decides how to replay a letter. `to` is another address, or None for the letter's own queue. `force` also replays
    letters that were replayed too often, or that name a queue of another topic."""
    if dead_letter.truncated:
        return ReplaySkipped(
            "it cannot be replayed: it was too large for the broker, which kept only its beginning. You can show it and drop it"
        )
    if (native := dead_letter.native) is not None and native.error:
        return ReplaySkipped(
            "it cannot be replayed: its properties cannot be decoded. `meshq dead return` sends it back to its queue",
            UNDECODABLE,
        )
    requests = [record for record in dead_letter.records if isinstance(record, Request)]
    if requests and len(requests) == len(dead_letter.records):
        return _plan_request_replay(dead_letter, requests, to, now_ms, force)
    replies = [record for record in dead_letter.records if isinstance(record, Response | ErrorReply)]
    if not replies or len(replies) < len(dead_letter.records):
        return ReplaySkipped(
            "it cannot be replayed: this version of meshq cannot read it. You can show it and drop it", UNDECODABLE
        )
    if to is not None:
        return ReplaySkipped("it is an answer, which can only go to the service that waits for it: leave out --to")
    return _plan_reply_replay(dead_letter, replies, force)


def _plan_request_replay(
    dead_letter: DeadLetterEntry, requests: list[Request], to: Route | None, now_ms: int, force: bool
) -> ReplayMessage | ReplaySkipped:
    replay_count = max(request.replays for request in requests)
    if replay_count >= MAX_REPLAYS and not force:
        return ReplaySkipped(f"it was replayed {replay_count} times already: --force replays it again", REPLAY_LOOP)
    destination = _find_destination(dead_letter, force) if to is None else _work_destination(to.topic)
    if isinstance(destination, ReplaySkipped):
        return destination
    exchange, routing_key, queue = destination
    sender = dead_letter.sender if _has_same_owner(dead_letter.stored_in, queue) else ""
    reset_requests = [_reset_request(request, to, now_ms, sender) for request in requests]
    notes = dict.fromkeys(
        _describe_deadline_change(request, reset) for request, reset in zip(requests, reset_requests, strict=True)
    )
    body = b"".join([encode_request(request) for request in reset_requests])
    return ReplayMessage(
        exchange,
        routing_key,
        body,
        KIND_REPLAY,
        _get_reply_to(dead_letter, requests[0]),
        queue,
        "; ".join(filter(None, notes)),
    )


def _has_same_owner(dead_letter_queue: str, queue: str) -> bool:
    """Whether `stored_in` is a dead-letter queue of the service that owns `queue`. Only that service could have put the
    letter there."""
    source, target = parse_queue_name(dead_letter_queue), parse_queue_name(queue)
    if source is None or target is None or not (target.topic or target.kind == "event") or target.kind == "log":
        return False
    return source.kind == "dead" and dead_letter_queue.split(".")[1] == queue.split(".")[1]


def _reset_request(request: Request, to: Route | None, now_ms: int, sender: str) -> Request:
    """The message as it was when it was accepted. Its caller no longer waits, so a waited call becomes a durable one,
    and a deadline that has passed is removed."""
    deadline_ms = request.deadline_ms
    if deadline_ms is not None and deadline_ms <= now_ms:
        deadline_ms = None
    reset = request._replace(
        attempt=1,
        crash_count=0,
        selector_misses=0,
        replays=request.replays + 1,
        verified_caller=sender,
        reply_copy_to="",
        accepted_ms=now_ms if request.accepted_ms is None else request.accepted_ms,
        deadline_ms=deadline_ms,
        remaining_ms=None if deadline_ms is None else deadline_ms - now_ms,
    )
    # A work queue has no subscription that gives an event its path.
    return reset if to is None else reset._replace(selector=to.selector, event="")


def _describe_deadline_change(before: Request, after: Request) -> str:
    if before.deadline_ms is None or after.deadline_ms is not None:
        return ""
    return f"its deadline, {format_unix_ms(before.deadline_ms)}, had passed and was removed"


def _get_reply_to(dead_letter: DeadLetterEntry, request: Request) -> str:
    """The answer goes to the first sender, as before. An event has no answer."""
    caller = dead_letter.sender or request.caller
    if request.event or not caller:
        return ""
    return dead_letter.reply_to or topology.results_routing_key(caller)


_Destination = tuple[str, str, str]
"""(exchange, routing key, queue)"""


def _work_destination(topic: str) -> _Destination:
    return topology.CALLS_EXCHANGE, topology.work_routing_key(topic), topology.work_queue(topic)


def _find_destination(dead_letter: DeadLetterEntry, force: bool) -> _Destination | ReplaySkipped:
    event = dead_letter.queue.removeprefix("event.") if dead_letter.queue.startswith("event.") else None
    name = parse_queue_name(dead_letter.queue)
    if event is None and (name is None or name.kind not in ("call", "work", "key", "event")):
        return ReplaySkipped(
            f"its queue ({dead_letter.queue or 'unknown'}) does not take messages: name an address with --to"
        )
    if name is not None and name.kind == "event":  # a subscription belongs to all major versions
        is_same_owner = _has_same_owner(dead_letter.stored_in, dead_letter.queue)
    else:
        is_same_owner = name is not None and name.topic == dead_letter.topic
    if not (is_same_owner or force or dead_letter.stored_in == topology.LOST_QUEUE):
        return _skip_foreign_queue(dead_letter)
    if event is not None:
        return topology.EVENTS_EXCHANGE, event, dead_letter.queue
    assert name is not None
    if name.kind == "event":
        parsed = topology.parse_subscription_queue(dead_letter.queue)
        queue = dead_letter.queue if parsed is None or parsed.major is None else parsed.base
        # Only the delay queues lead to a single subscription. There must be a delay: if the queue disappears at this
        # moment, only the x-death header of the last delay queue says where the message was to go.
        return topology.DELAY_EXCHANGE, topology.delay_routing_key(1, queue), queue
    assert name.topic is not None
    partition_index = parse_partition(dead_letter.queue)
    if partition_index is not None:
        return topology.CALLS_EXCHANGE, topology.partition_routing_key(name.topic, partition_index), dead_letter.queue
    return _work_destination(name.topic)


def _skip_foreign_queue(dead_letter: DeadLetterEntry) -> ReplaySkipped:
    return ReplaySkipped(
        f"it names the queue {dead_letter.queue}, which does not belong to {dead_letter.topic}: --force sends it there with your rights; --to names another address"
    )


def _plan_reply_replay(
    dead_letter: DeadLetterEntry, replies: list[Response | ErrorReply], force: bool
) -> ReplayMessage | ReplaySkipped:
    service = parse_results_service(dead_letter.queue)
    if service is None:
        return ReplaySkipped(f"it is an answer, and its queue ({dead_letter.queue or 'unknown'}) does not take answers")
    if (
        dead_letter.stored_in != topology.LOST_QUEUE
        and (dead_letter.topic or "").rpartition(".v")[0] != service
        and not force
    ):
        return _skip_foreign_queue(dead_letter)
    body = b"".join(
        [encode_response(reply) if isinstance(reply, Response) else encode_error_reply(reply) for reply in replies]
    )
    return ReplayMessage(
        topology.REPLIES_EXCHANGE, topology.results_routing_key(service), body, KIND_RESULT, "", dead_letter.queue, ""
    )


def plan_return(dead_letter: DeadLetterEntry, queue: str) -> ReplayMessage | ReplaySkipped:
    """Decide how to return a native message to an external queue: to `queue`, or by default to the one it came from."""
    native = dead_letter.native
    if dead_letter.truncated:
        return ReplaySkipped("it cannot be returned: it was too large for the broker, which kept only its beginning")
    if native is None:
        return ReplaySkipped("it is not a message of an external AMQP client: use `meshq dead replay`")
    queue = queue or native.queue
    if not queue:
        return ReplaySkipped(
            "it came from an exchange, a stream or a mesh queue, not from an external queue: name one with --queue"
        )
    # The service wrote the letter, and must not reach the queues of other services with the operator's permissions.
    if not is_external_queue(queue):
        return ReplaySkipped(f"it names {queue}, which is not an external queue: name one with --queue")
    try:
        properties = AmqpProperties(native.properties)
        properties.remove("user_id")  # the broker accepts only the publisher's own name
        properties.edit_headers(DELIVERY_HEADERS)
        encoded = properties.encode()
    except ValueError as error:
        return ReplaySkipped(f"it cannot be returned: {error}")
    # The default exchange would also deliver it to every queue that CC names. A fanout exchange ignores routing keys.
    exchange = _fanout_exchange(queue) if properties.header_names() & ROUTING_HEADERS else ""
    return ReplayMessage(exchange, queue, native.body or b"", KIND_RETURN, "", queue, "", encoded)


def is_external_queue(name: str) -> bool:
    return (
        0 < len(name.encode("utf-8", "replace")) <= 255
        and name.isprintable()
        and not name.startswith(topology.NAME_PREFIX)
    )


def _fanout_exchange(queue: str) -> str:
    return f"{topology.RETURN_EXCHANGE}.{sha256(queue.encode()).hexdigest()[:16]}"


MAX_UNCONFIRMED_REPLAYS = 200
"""The most replays that await their confirms at a time."""
REPLAY_BUDGET_SECONDS = 60.0
"""Seconds after which the remaining letters of a queue are not replayed."""


class _Plan(NamedTuple):
    dead_letter: DeadLetterEntry
    delivery: Delivery
    action: ReplayMessage | ReplaySkipped


@dataclass(frozen=True, slots=True)
class DeadLetterReplayer:
    """One request to replay or return letters. `publish` is Handover.publish; `list_queues` returns every queue."""

    broker: Broker
    clock: Clock
    publish: Callable[[Publication, OutcomeCallback], None]
    list_queues: Callable[[], Awaitable[list[QueueStats]]]
    decide: Callable[[DeadLetterEntry], ReplayMessage | ReplaySkipped]
    """`plan_replay` or `plan_return`, with the request's options."""
    dry_run: bool

    async def replay(self, deliveries: Sequence[Delivery]) -> list[dict[str, Any]]:
        """Replays AT_ONCE letters at a time, and stops when the broker refuses one or SECONDS have passed. Returns an
        `outcome_row` row for each letter."""
        deadline = self.clock.monotonic() + REPLAY_BUDGET_SECONDS
        rows: list[dict[str, Any]] = []
        stop_reason = ""
        for start in range(0, len(deliveries), MAX_UNCONFIRMED_REPLAYS):
            group = deliveries[start : start + MAX_UNCONFIRMED_REPLAYS]
            if stop_reason:
                rows += [
                    outcome_row(decode_delivery(delivery), "skipped", f"not tried: {stop_reason}") for delivery in group
                ]
                continue
            plans = await self._build_plans(group)
            async with self._bind_fanout_exchanges(plans):
                confirms = [self._publish(plan) for plan in plans]
                for plan, confirm in zip(plans, confirms, strict=True):
                    publish_outcome = None if confirm is None else await confirm
                    if isinstance(publish_outcome, Problem):
                        stop_reason = publish_outcome.detail
                    rows.append(_settle_replay(plan, publish_outcome))
            if self.clock.monotonic() > deadline:
                stop_reason = f"{REPLAY_BUDGET_SECONDS:g} s have passed"
        return rows

    @asynccontextmanager
    async def _bind_fanout_exchanges(self, plans: Sequence[_Plan]) -> AsyncIterator[None]:
        returns = [
            plan.action for plan in plans if isinstance(plan.action, ReplayMessage) and plan.action.kind == KIND_RETURN
        ]
        bindings = tuple({Binding(action.exchange, action.queue, "") for action in returns if action.exchange})
        if self.dry_run or not bindings:
            yield
            return
        fanout = Topology(tuple(ExchangeSpec(binding.source, "fanout") for binding in bindings), (), bindings)
        try:
            await self.broker.declare(fanout)
            yield
        finally:
            await self.broker.undeclare(fanout)

    async def _build_plans(self, deliveries: Sequence[Delivery]) -> list[_Plan]:
        dead_letters = [decode_delivery(delivery) for delivery in deliveries]
        plans = [
            _Plan(dead_letter, delivery, self.decide(dead_letter))
            for dead_letter, delivery in zip(dead_letters, deliveries, strict=True)
        ]
        # The broker confirms a delayed message even if its target queue is gone. It would become a dead letter again.
        delayed_targets = {
            p.action.queue
            for p in plans
            if isinstance(p.action, ReplayMessage) and p.action.exchange == topology.DELAY_EXCHANGE
        }
        missing = (
            delayed_targets - await self._find_existing_queues(delayed_targets) if delayed_targets else delayed_targets
        )
        return [
            plan._replace(action=ReplaySkipped(f"{plan.action.queue} does not exist; --to names an address"))
            if isinstance(plan.action, ReplayMessage) and plan.action.queue in missing
            else plan
            for plan in plans
        ]

    async def _find_existing_queues(self, queues: set[str]) -> set[str]:
        """Those of `queues` that exist. `stats` misses the exclusive queues of other connections, so the listing is
        read too."""
        return {stats.queue for stats in [*await self.broker.stats(sorted(queues)), *await self.list_queues()]}

    def _publish(self, plan: _Plan) -> "asyncio.Future[AcceptOutcome | Problem] | None":
        """The future of the confirm; None if nothing is published."""
        action = plan.action
        if self.dry_run or isinstance(action, ReplaySkipped):
            return None
        confirm: asyncio.Future[AcceptOutcome | Problem] = asyncio.get_running_loop().create_future()
        publication = Publication(
            action.exchange, action.routing_key, action.body, plan.dead_letter.id, action.kind, action.reply_to
        )
        if action.encoded_properties is not None:
            publication = publication._replace(native_properties={}, encoded_properties=action.encoded_properties)
        self.publish(publication, partial(resolve_future, confirm))
        return confirm


def outcome_row(
    dead_letter: DeadLetterEntry, outcome: str, detail: str = "", queue: str | None = None
) -> dict[str, Any]:
    """The row of one letter. `outcome_row`: `replayed`, `returned`, `dropped` or `kept` (for a dry run, the expected
    one); `queue`: the target queue, if any; `detail`: why it was kept, or another remark, "" for none."""
    return {**summary_row(dead_letter), "outcome": outcome, "queue": queue, "detail": detail}


def _settle_replay(plan: _Plan, publish_outcome: AcceptOutcome | Problem | None) -> dict[str, Any]:
    """Deletes the dead letter if the replay was confirmed. `publish_outcome` is None if nothing was published."""
    dead_letter, action = plan.dead_letter, plan.action
    if isinstance(action, ReplaySkipped):
        return outcome_row(
            dead_letter, "skipped", f"{action.detail} ({action.reason})" if action.reason else action.detail
        )
    outcome = "returned" if action.kind == KIND_RETURN else "replayed"
    match publish_outcome:
        case Problem():
            return outcome_row(dead_letter, "skipped", publish_outcome.detail, action.queue)
        case AcceptOutcome.UNROUTABLE:
            return outcome_row(dead_letter, "skipped", f"its queue {action.queue} does not exist", action.queue)
        case None:
            return outcome_row(dead_letter, outcome, action.note, action.queue)
    if not plan.delivery.can_settle:
        detail = f"it was {outcome}, but the connection was lost before it could be taken out of the dead letters"
        return outcome_row(dead_letter, "skipped", detail, action.queue)
    plan.delivery.ack()
    return outcome_row(dead_letter, outcome, action.note, action.queue)
