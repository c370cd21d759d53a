"""Publishes events: `POST /v1/publish/<event>[@<major>]`, for the sidecar and for the control API.

An event is answered with 202 once it is durable. A batch is answered when the fate of each event is known: with 202 if
any was accepted, otherwise with the status of the first refusal and all fates. The path decides the topic, even if an
event of a batch has another type.

Everything runs in callbacks: no event needs a task."""

import json
from collections.abc import Callable, Iterable
from datetime import UTC, datetime
from functools import lru_cache, partial
from typing import Any, NamedTuple
from urllib.parse import unquote

from meshq.core.errors import Code, Problem, Refused, refuse
from meshq.core.http import (
    TRACE_CONTEXT,
    Carried,
    Headers,
    HttpRequest,
    HttpResponse,
    header,
    method_not_allowed,
)
from meshq.core.interop.amqp_mapping import properties
from meshq.core.interop.celery import as_task
from meshq.core.names import BadName, EventAddress, parse_event
from meshq.core.protocol import topology
from meshq.core.protocol.call import read_deadline, read_delay, read_key, read_priority
from meshq.core.protocol.cloudevents import (
    ContentMode,
    Defaults,
    EncodedEvent,
    from_binary,
    from_structured,
    mode_of,
    read_batch,
    read_json,
)
from meshq.core.protocol.message import Request, encode_request
from meshq.core.registry.instances import Snapshot
from meshq.core.subscriptions.routing import queues_to_activate
from meshq.core.traffic.routing import MAX_ROUTES
from meshq.core.traffic.sinks import ORDERING, Sink, as_plain, place_of
from meshq.interfaces import Exchange, Publication
from meshq.messaging.durable_publisher import Fate, Handover
from meshq.messaging.sender import Sender

PATH_PREFIX = b"/v1/publish/"

MAX_OF_ALL = 8 * 1024
"""The most bytes of header fields that every event of a batch inherits. Otherwise a request could grow a
thousandfold."""

Done = Callable[[HttpResponse], None]

_JSON = (b"Content-Type", b"application/json")


class _Post(NamedTuple):
    """The values that all events of one request share."""

    topic: str
    defaults: Defaults
    since: float
    """When the request came, by the monotonic clock."""
    now_ms: int
    """The same in mesh time."""
    key: str
    delay: int
    deadline_ms: int | None
    priority: int | None
    passed_on: bool
    """The publisher got the idempotency key from another service."""


class Publishing:
    """`received(key)` tells whether the publisher got this idempotency key from another service. An event with one of
    the `sinks` goes there, and to no subscriber in the mesh. `wake` gets the queues of subscribers that have no
    instance."""

    def __init__(
        self,
        sender: Sender,
        handover: Handover,
        wake: Callable[[str], None],
        received: Callable[[bytes], bool] = lambda key: False,
        sinks: Iterable[Sink] = (),
    ) -> None:
        self._sender = sender
        self._handover = handover
        self._clock = sender.clock
        self._service = sender.service
        self._wake = wake
        self._snapshot: Snapshot | None = None
        self._inactive: dict[str, tuple[str, ...]] = {}
        """Routing key -> `queues_to_activate` in `_snapshot`."""
        self._received = received
        self._sinks = {sink.event.topic: sink for sink in sinks}
        self._source = f"/{sender.service}".encode()
        self._fresh = sender.fresh

    def handle(self, exchange: Exchange, carried: Carried, target: bytes) -> None:
        self.publish(exchange.request, carried, target, exchange.respond)

    def publish(self, request: HttpRequest, carried: Carried, target: bytes, done: Done) -> None:
        """`done` is called exactly once, maybe before this returns. The events go on even if the publisher has gone."""
        try:
            self._take(request, carried, target, done)
        except Refused as refused:
            done(refused.problem.as_response())

    def _take(self, request: HttpRequest, carried: Carried, target: bytes, done: Done) -> None:
        address = _address_in(target.partition(b"?")[0])
        if request.method != b"POST":
            done(method_not_allowed(b"POST", "publish events with POST"))
            return
        mode = mode_of(header(carried.headers, b"content-type"))
        post = self._post(address, carried)
        common = self._common(carried)
        if mode is ContentMode.BATCHED:
            of_all = _of_all(common)
            if sum(len(name) + len(value) for name, value in of_all) > MAX_OF_ALL:
                detail = (
                    f"every event of a batch carries the batch's header fields: send at most {MAX_OF_ALL} bytes of them"
                )
                raise refuse(Code.BAD_HEADER, detail)
            self._many(read_batch(request.body), of_all, post, done)
            return
        ident = self._fresh(16).hex()
        if mode is ContentMode.STRUCTURED:
            event = from_structured(read_json(request.body), _of_all(common), ident, post.defaults)
        else:
            event = from_binary(common, request.body, ident, post.defaults)
        key = post.key or event.key
        publication = self._publication(event, ident, key, post)
        self._handover.publish(publication, partial(self._on_fate, post, ident, done), key)

    def _post(self, address: EventAddress, carried: Carried) -> _Post:
        """Raises Refused."""
        control, since, now_ms = carried.control, self._clock.monotonic(), self._clock.mesh_ms()
        if b"meshq-callback" in control:
            raise refuse(Code.BAD_HEADER, "Meshq-Callback: an event has no result; its subscribers' answers go nowhere")
        deadline_ms = read_deadline(control)
        if deadline_ms is not None and deadline_ms <= now_ms:
            detail = "the deadline had passed before the event was published"
            raise Refused(Problem(Code.DEADLINE, detail, retryable=False))
        key, delay, priority = read_key(control), read_delay(control), read_priority(control)
        once = carried.noted.get(b"idempotency-key")
        passed_on = once is not None and self._received(once)
        time = b"%b.%03dZ" % (_second(now_ms // 1000), now_ms % 1000)
        defaults = Defaults(self._source, address.name.encode(), time)
        return _Post(address.topic, defaults, since, now_ms, key, delay, deadline_ms, priority, passed_on)

    def _common(self, carried: Carried) -> Headers:
        """The fields for subscribers. Host named this sidecar, so they get a neutral one."""
        return [(b"Host", b"localhost"), *(field for field in carried.headers if field[0].lower() != b"host")]

    def _publication(self, event: EncodedEvent, ident: str, key: str, post: _Post) -> Publication:
        """Raises Refused."""
        sink = self._sinks.get(post.topic)
        if sink is not None:
            return self._for_others(sink, event, ident, key, post)
        spans = self._sender.spans
        request = Request(
            ident,
            "POST",
            b"/",
            event.headers if spans is None else spans.publish(event.headers, ident, post.topic),
            event.body,
            self._service,
            deadline_ms=post.deadline_ms,
            accepted_ms=post.now_ms,
            key=key,
            event=post.topic,
            passed_on=post.passed_on,
        )
        partition = topology.partition_of(key)
        exchange, routing_key = topology.EVENTS, topology.event_key(post.topic, partition)
        if post.delay:
            exchange = topology.DELAY
            routing_key = topology.delay_key(post.delay, topology.delayed_event(routing_key))
        else:
            self._activate_subscribers(post.topic, partition, routing_key)
        return Publication(exchange, routing_key, encode_request(request), ident, "event", priority=post.priority)

    def _activate_subscribers(self, event_topic: str, partition: int, routing_key: str) -> None:
        snapshot = self._sender.pictures.picture
        if snapshot is not self._snapshot or len(self._inactive) >= MAX_ROUTES:
            self._snapshot, self._inactive = snapshot, {}
        if (queues := self._inactive.get(routing_key)) is None:
            queues = self._inactive[routing_key] = tuple(queues_to_activate(snapshot, event_topic, partition))
        for queue in queues:
            self._wake(queue)

    def _for_others(self, sink: Sink, event: EncodedEvent, ident: str, key: str, post: _Post) -> Publication:
        """The event as a plain message. Raises Refused."""
        if post.delay and not sink.celery:
            raise refuse(
                Code.BAD_HEADER,
                f"Meshq-Delay: {sink.event} goes to {place_of(sink)}, which delays nothing: leave it out",
            )
        routing_key, told, body = as_plain(event, sink, self._service, post.now_ms)
        message_id, deadline_ms = told.pop("message_id", ident), post.deadline_ms
        if sink.celery:
            due_ms = post.now_ms + 1000 * post.delay if post.delay else None
            body = as_task(told, body, message_id, due_ms, deadline_ms, waits=False)
        if key:
            told["headers"][ORDERING] = key
        if self._sender.spans is not None:
            traced = self._sender.spans.publish(event.headers, ident, sink.event.topic)
            for name in TRACE_CONTEXT:
                told["headers"].pop(name.decode(), None)
            told["headers"] |= properties([field for field in traced if field[0].lower() in TRACE_CONTEXT])["headers"]
        return Publication(
            sink.exchange, routing_key, body, message_id, "event", "", None, post.priority, told, deadline_ms
        )

    def _on_fate(self, post: _Post, ident: str, done: Done, fate: Fate | Problem) -> None:
        _note(self._sender, post, ident, fate)
        message_id = (b"Meshq-Message-Id", ident.encode())
        if isinstance(fate, Problem):
            response = fate.as_response()
            response.headers.append(message_id)
            done(response)
            return
        headers = [_JSON, message_id]
        if fate is Fate.UNROUTABLE:
            headers.append((b"Meshq-Subscribers", b"0"))
        body = b'{"id": "%b", "status": "accepted", "topic": "%b"}\n' % (ident.encode(), post.topic.encode())
        done(HttpResponse(202, headers, body))

    def _many(self, members: list[Any], common: Headers, post: _Post, done: Done) -> None:
        batch = _Batch(len(members), post, self._sender, done)
        once = header(common, b"idempotency-key")
        if once is not None:
            common = [field for field in common if field[0].lower() != b"idempotency-key"]
        for number, member in enumerate(members):
            ident = self._fresh(16).hex()
            # Each event has a key of its own, which is the same when the batch is sent again.
            own = common if once is None else [*common, (b"Idempotency-Key", b"%b.%d" % (once, number))]
            try:
                event = from_structured(member, own, ident, post.defaults)
                key = event.key or post.key
                publication = self._publication(event, ident, key, post)
            except Refused as refused:
                batch.told(number, ident, refused.problem)
                continue
            self._handover.publish(publication, partial(batch.told, number, ident), key)
        if not members:
            batch.answer()


class _Batch:
    """Answers a batch once the fates of all its events are known."""

    __slots__ = ("_done", "_fates", "_left", "_post", "_refused", "_sender")

    def __init__(self, size: int, post: _Post, sender: Sender, done: Done) -> None:
        self._fates = [""] * size
        """JSON, in the order of the batch."""
        self._left = size
        self._refused: dict[int, Problem] = {}
        self._post = post
        self._sender = sender
        self._done = done

    def told(self, number: int, ident: str, fate: Fate | Problem) -> None:
        _note(self._sender, self._post, ident, fate)
        if isinstance(fate, Problem):
            self._refused[number] = fate
            why = {"id": ident, "status": "refused", "code": fate.code.value, "detail": fate.detail}
            self._fates[number] = json.dumps(why, ensure_ascii=False)
        elif fate is Fate.UNROUTABLE:
            self._fates[number] = f'{{"id": "{ident}", "status": "accepted", "subscribers": 0}}'
        else:
            self._fates[number] = f'{{"id": "{ident}", "status": "accepted"}}'
        self._left -= 1
        if self._left == 0:
            self.answer()

    def answer(self) -> None:
        fates = f'"topic": "{self._post.topic}", "events": [{", ".join(self._fates)}]}}\n'.encode()
        if self._refused and len(self._refused) == len(self._fates):
            refusal = self._refused[min(self._refused)].as_response()
            self._done(refusal._replace(body=refusal.body.removesuffix(b"}") + b", " + fates))
        else:
            self._done(HttpResponse(202, [_JSON], b"{" + fates))


def _note(sender: Sender, post: _Post, ident: str, fate: Fate | Problem) -> None:
    """Record the fate of an event in the metrics, the journal and the trace."""
    code = "202"
    if isinstance(fate, Problem):
        code = fate.code.value
    elif fate is Fate.UNROUTABLE:
        sender.metrics.count("event_unrouted")
        code = "no-subscriber"
    elif fate is Fate.SPOOLED:
        sender.spooled(ident, post.topic)
    sender.journal.sent(ident, post.since, sender.clock.monotonic(), post.topic, code, "", b"", post.delay)
    if sender.spans is not None:
        sender.spans.sent(ident, post.topic, code)


@lru_cache(maxsize=4096)  # an app publishes the same few again and again
def _address_in(path: bytes) -> EventAddress:
    text = unquote(path[len(PATH_PREFIX) :].decode("latin-1"))
    try:
        return parse_event(text)
    except BadName as error:
        raise refuse(Code.BAD_ADDRESS, str(error)) from error


@lru_cache(maxsize=16)
def _second(unix: int) -> bytes:
    return datetime.fromtimestamp(unix, UTC).strftime("%Y-%m-%dT%H:%M:%S").encode()


def _of_all(common: Headers) -> Headers:
    """The common fields of all events in the structured mode."""
    if header(common, b"content-encoding") is not None:
        raise refuse(Code.BAD_HEADER, "Content-Encoding: the sidecar reads events in JSON, so send them uncompressed")
    return [field for field in common if field[0].lower() != b"content-type" and field[0][:3].lower() != b"ce-"]
