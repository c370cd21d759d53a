"""The interfaces between the programs and the outside. Each has an adapter for the real server and one inside this
process. One contract suite (tests/contract/) tests both.

Two rules hold for all methods. A method on the path of a message (`send`, `publish`, `request`, `ack`) returns at once
and reports through a callback, never through an awaitable, so that no message costs a task. And no callback may raise:
an exception in a broker's or parser's callback can close a connection that others use."""

from collections.abc import Awaitable, Callable, Hashable, Mapping, Sequence
from enum import Enum
from typing import Any, NamedTuple, Protocol

from meshq.core.delivery.idempotency import IdempotencyKey
from meshq.core.http import Headers, HttpRequest, HttpResponse, RequestFailure
from meshq.core.protocol.call import Call
from meshq.core.protocol.message import Request
from meshq.core.protocol.topology import Topology
from meshq.core.registry.instances import (
    CurrentVersionRecord,
    HeartbeatAck,
    Instance,
    InstanceLoad,
    InstanceState,
    Snapshot,
)
from meshq.core.registry.load_reports import InstanceReport, LoadReport
from meshq.core.registry.recovery import LostServiceData
from meshq.core.registry.route_policy import Policy
from meshq.core.subscriptions.records import SubscriptionRecord


class Publication(NamedTuple):
    """One message to publish. `body` is an encoded meshq.core.protocol.message, or a plain one if there are `native_properties`
    properties."""

    exchange: str
    routing_key: str
    body: bytes
    message_id: str
    """A reply has the id of its request."""
    kind: str
    """`call`, `reply`, ...: the AMQP `type`, for people who look at the queue."""
    reply_to: str = ""
    expiration_ms: int | None = None
    """How long the message may wait in its queue. None: no limit."""
    priority: int | None = None
    native_properties: dict[str, Any] | None = None
    """For a client without meshq: the other properties by their AMQP names, including the `headers` table
    (core/interop/amqp_mapping.py)."""
    deadline_ms: int | None = None
    """The deadline in mesh time, for a durable message to a client without meshq. Such a client checks no deadline, so
    the time left at sending becomes the `expiration_ms`."""
    encoded_properties: bytes | None = None
    """For a native message that is republished: its properties as on the wire, sent in place of all others. `native_properties` is
    then empty."""


class PublishOutcome(Enum):
    """The outcome of `Broker.publish`."""

    CONFIRMED = "confirmed"
    UNROUTABLE = "unroutable"  # no queue took it
    REJECTED = "refused"  # the broker refused it because of a limit or a missing right
    UNKNOWN = "unknown"  # the confirm timed out or the connection was lost: the broker may have the message
    UNAVAILABLE = "away"  # not sent: no connection, or the broker blocks publishers
    FULL = "full"  # not sent: too many messages are in flight
    TOO_LARGE = "too large"  # not sent, and never will be: it has more bytes than `Broker.max_message_bytes`


class Delivery(Protocol):
    """One message from a queue. Settle it once, with `ack` or `requeue`; after its connection is gone both do nothing,
    because the broker has taken the message back."""

    attachment: object
    """The consumer may keep an object here, which then lives as long as the delivery."""

    body: bytes
    user_id: str
    """The publisher's user, verified by the broker; "" if the message names none. The consumer replaces this and the
    body when it takes a message out of an envelope."""

    @property
    def message_id(self) -> str: ...

    content_type: str
    """The consumer clears this if the message only claims to come from the mesh."""

    @property
    def reply_to(self) -> str: ...
    @property
    def priority(self) -> int | None: ...
    @property
    def redelivered(self) -> bool:
        """The message was delivered before, with an unknown outcome."""

    @property
    def delivery_count(self) -> int | None:
        """The number of earlier deliveries; None if the broker does not count them."""

    queue: str
    """Where the message came from, and where it returns to when it is tried again."""

    @property
    def can_settle(self) -> bool:
        """Whether the delivery can still be settled, because its connection is still open."""

    @property
    def encoded_properties(self) -> bytes:
        """The properties as on the wire (core/interop/amqp_properties.py)."""

    def properties(self) -> dict[str, Any]:
        """Every property and header, decoded, for messages that meshq did not make. Raises DecodeError."""

    def ack(self) -> None: ...
    def requeue(self) -> None: ...


class BrowseResult(NamedTuple):
    """Messages read from the head of a queue. `ack` removes one; `release` returns the rest to their old places."""

    deliveries: Sequence[Delivery]
    remaining: int
    """How many more messages are in the queue."""
    release: Callable[[], Awaitable[None]]


class ConsumerHandle(Protocol):
    def cancel(self) -> None:
        """Stop deliveries. Messages in transit still arrive, and every delivered message can still be settled.
        Idempotent."""


class BrokerState(NamedTuple):
    can_publish: bool
    """Publishing works, although too many messages in flight may delay it."""
    can_consume: bool
    error: str
    """What is wrong and what to do about it; "" when all is well."""


class QueueStats(NamedTuple):
    """Figures of one queue. None means unknown, and never 0."""

    queue: str
    ready: int | None = None
    in_flight: int | None = None
    consumers: int | None = None
    oldest_age_seconds: float | None = None
    in_rate: float | None = None
    """Messages a second, as is `out_rate`."""
    out_rate: float | None = None
    dequeued_total: float | None = None
    """Messages that left the queue for good: a counter, which may reset. Only messages that a consumer took count,
    not those that expired or that the broker dead-lettered."""
    single_active_consumer: bool | None = None
    """Only one consumer at a time gets messages."""


class ReplyHandler(Protocol):
    def on_reply(self, correlation_id: str, delivery: Delivery) -> None: ...
    def on_unroutable(self, message_id: str) -> None:
        """No queue took this message from `send`."""

    def on_unconfirmed(self, message_id: str) -> None:
        """The broker did not confirm that this message from `send` reached its queue."""

    def on_replies_lost(self) -> None:
        """The reply queue and its connection are gone: replies to earlier calls can no longer arrive."""

    def on_rejected(self, exchange: str, routing_key: str, reason: str) -> None:
        """The broker refuses messages for this exchange and routing key ("": for any key) because a right is
        missing. `reason` is a sentence. `on_sends_lost` follows, unless the message was for a client without meshq."""

    def on_sends_lost(self) -> None:
        """The connection for `send` was lost: the latest messages may not have reached the broker."""


class BrokerUnavailableError(Exception):
    """The broker does not answer. The message says why and what to do."""


class PrioritySupport(Enum):
    """How the broker treats the priority of a message."""

    STRICT = "strict"
    TWO_LEVELS = "two levels"  # high priorities are preferred two to one
    IGNORED = "ignored"


class Broker(Protocol):
    """A connection to the message broker that reconnects by itself. Topology and subscriptions are desired state: every
    new connection asserts them again."""

    user: str
    """Our broker user, which consumers see as `Delivery.user_id`."""
    secret: bytes
    """At most 64 bytes. All clients of this user have the same secret, and nobody else knows it."""

    async def open(self) -> None:
        """Connect in the background. Returns after the first attempt; a failure is in `state.error` and is never
        raised."""

    async def close(self) -> None:
        """Flush the write buffer, then disconnect."""

    @property
    def state(self) -> BrokerState: ...
    def on_state_change(self, callback: Callable[[BrokerState], None]) -> None:
        """Call back on every change of `state`, and also when `send` has room again after it returned False, so that
        no sender has to poll."""

    async def declare(self, topology: Topology) -> None:
        """Add to the desired topology, and declare it now if connected. A fault (other arguments, a missing right)
        appears in `state.error`, and the next connection tries again."""

    @property
    def max_message_bytes(self) -> int | None:
        """The largest message that the broker accepts, in bytes; None until a large message has revealed the limit."""

    def send(self, publication: Publication) -> bool:
        """Publish without a confirm, for waited calls: their reply confirms them. False: not sent (no connection,
        blocked, too many messages in flight). The reply handler is told of unroutable messages."""

    def publish(self, publication: Publication, on_done: Callable[[PublishOutcome], None]) -> None:
        """Publish durably. `done` is called exactly once, maybe before this returns."""

    async def undeclare(self, topology: Topology) -> None:
        """Remove bindings and queues from the desired topology and from the broker. A queue with messages or a
        consumer stays."""

    def forget_topology(self, topology: Topology) -> None:
        """Remove a declaration from the desired topology, but leave it on the broker, where other clients use it."""

    async def delete_queue(self, queue: str) -> int | None:
        """Delete a queue with its messages, and return their number. None: the queue has a consumer or does not
        exist. Raises BrokerUnavailableError, also if a right is missing."""

    def subscribe(
        self,
        queue: str,
        prefetch: int,
        on_delivery: Callable[[Delivery], None],
        *,
        offset: int | str | None = None,
        in_order: bool = False,
    ) -> ConsumerHandle:
        """Consume `queue`, with at most `prefetch` unsettled messages at once. `offset` says where every new connection
        begins to read a log: at the number of a message, "first", "next" or a time such as 2026-11-01T00:00:00Z. In a
        log, `properties()["headers"]["x-stream-offset"]` is the number of a message. `in_order`: after a cancellation,
        unsettled messages return to the queue in order."""

    async def browse(self, queue: str, max_messages: int) -> BrowseResult:
        """Read the first `max_messages` messages of `queue`; none if there is no such queue. Raises BrokerUnavailableError."""

    def open_reply_queue(self, service: str, instance: str, handler: ReplyHandler) -> None:
        """Ask for a reply queue of our own. Every connection has a new one, with the address `reply_to`."""

    @property
    def reply_to(self) -> str:
        """The address for replies to us; "" while there is no reply queue."""

    @property
    def priority_support(self) -> PrioritySupport | None:
        """None before the first connection."""

    async def stats(self, queues: Sequence[str]) -> list[QueueStats]:
        """The figures of these queues, in this order, omitting queues that do not exist. A queue that does not answer
        in time has unknown figures. Without a connection the list is empty."""


class SpoolOutcome(Enum):
    """The outcome of `Spool.append`."""

    WRITTEN = "written"  # and synced: the message survives a crash and a power failure
    FULL = "full"  # MESHQ_SPOOL_LIMIT is reached
    FAILED = "failed"  # the disk cannot be written


class Spool(Protocol):
    """Messages that wait on this pod's disk for the broker, in order."""

    def append(self, publication: Publication, on_done: Callable[[SpoolOutcome], None]) -> None:
        """`done` is called exactly once, maybe before this returns: with WRITTEN when the message is durable. After
        FAILED the message is not in the spool."""

    def read_next(self) -> "SpoolRecord | None":
        """The oldest message that was not taken yet, or None. Unreadable messages are reported and left out."""

    def remove(self, record: "SpoolRecord") -> None:
        """Remove a message that the broker has confirmed. Until then it is taken again after a restart or `rewind`."""

    def rewind(self) -> None:
        """Let `read_next` return again, in order, the messages that were taken but not removed."""

    @property
    def message_count(self) -> int:
        """Messages in the spool."""

    @property
    def size_bytes(self) -> int:
        """Bytes that the spool takes on the disk."""

    @property
    def lost_count(self) -> int:
        """A lower bound on the messages that the disk damaged or lost since this process started."""

    @property
    def error(self) -> str:
        """Why the spool cannot write, and what to do; "" when all is well. The spool tries again by itself."""

    async def close(self) -> None:
        """Sync to disk. The next process finds all messages that were not removed."""


class SpoolRecord(NamedTuple):
    sequence: int
    """Grows in the order of `append`, and stays the same through a restart."""
    publication: Publication


class StoreUnavailableError(Exception):
    """The store did not answer in time."""


class ClaimState(Enum):
    NEW = "new"  # ours to handle: `done` or `release_key` follows
    RUNNING = "running"  # another delivery with this key is being handled
    DONE = "done"
    NOT_STORED = "not kept"  # done, but its response could not be stored
    REUSED = "reused"  # the key was used with another body


class IdempotencyClaim(NamedTuple):
    state: ClaimState
    response: bytes = b""
    """DONE: an encoded Response."""
    status: int = 0
    """NOT_STORED: the status of that answer."""
    expires_at_ms: int = 0
    """RUNNING: when the claim ends, by the store's clock. Every renewal changes this time."""
    retry_state: str = ""
    """NEW: the text that an earlier attempt left for this one."""


class RequestRecord(NamedTuple):
    result: bytes | None
    """An encoded Response or Fault; None: there is no result yet."""
    callee: str
    """The called service."""
    expired: bool = False
    """The call had a result, which has expired."""
    status: int | None = None
    """The status of a result that was not kept: it was too large, or there was no room."""


class FailedAttempt(NamedTuple):
    """The latest failed attempt at a durable call that will be retried."""

    attempt: int
    status: int | None
    """The app's answer; None: the app did not answer."""
    next_attempt_ms: int
    """When the next attempt may begin, in mesh time."""


class Store(Protocol):
    """State that the instances of a service share: idempotency keys, results of durable calls, which instance copies a
    log, and the usage of rate limits. Every method but `open` and `close` may raise StoreUnavailableError."""

    async def open(self) -> None: ...
    async def close(self) -> None: ...

    async def claim_key(
        self, key: IdempotencyKey, owner: str, lease_seconds: float, lost_claim_expiry_ms: int = 0
    ) -> IdempotencyClaim:
        """Claim `key` for `lease_seconds` seconds. NEW: `owner` has acquired or renewed the claim. An expired claim is free,
        and so is one that ends at `lost_claim_expiry_ms`, because its owner was lost."""

    async def complete_key(
        self, key: IdempotencyKey, owner: str, response: bytes, status: int, ttl_seconds: float
    ) -> None:
        """The message was handled: keep the answer for `ttl_seconds` seconds, or only its status if it exceeds the
        quota. Nothing happens if another owner has the claim."""

    async def release_key(self, key: IdempotencyKey, owner: str, retry_state: str = "") -> None:
        """The message was not handled: another owner may claim the key, and gets the text `retry_state` within a day. Nothing
        happens if another owner has the claim."""

    async def record_accepted(self, caller: str, callee: str, message_ids: Sequence[str], ttl_seconds: float) -> None:
        """Record these durable calls as accepted, for `ttl_seconds` seconds or until they have a result."""

    async def put_result(self, caller: str, message_id: str, callee: str, result: bytes, status: int) -> None:
        """Keep a result for an hour, and a tombstone for another day (core/delivery/idempotency.py). A later result replaces
        only one that failed (a status from 400 on), because a failed call may be replayed."""

    async def get_request(self, caller: str, message_id: str) -> RequestRecord | None:
        """The record of a durable call; None if the call is unknown."""

    async def record_failed_attempt(
        self, callee: str, message_id: str, attempt: FailedAttempt, ttl_seconds: float
    ) -> None:
        """Record a failed attempt for `ttl_seconds` seconds, or until there is a result or a later attempt."""

    async def get_failed_attempt(self, callee: str, message_id: str) -> FailedAttempt | None:
        """None: no attempt has failed, or the call is unknown."""

    async def mark_started(self, callee: str, message_ids: Sequence[str]) -> list[bool]:
        """Mark these durable calls as started. Returns False for each that was cancelled."""

    async def cancel(self, callee: str, message_id: str) -> bool:
        """True: the call had not started, and never will. False: it had started."""

    async def acquire_lease(self, name: str, owner: str, ttl_seconds: float) -> bool:
        """Acquire or renew the leadership of `name` for `seconds`. False: another owner has it."""

    async def put_offset(self, name: str, offset: int, ttl_seconds: float | None = None) -> None:
        """Store the progress of `name` (a copy of a log, the attempts at a message) for `ttl_seconds` seconds; None: for
        ever."""

    async def get_offset(self, name: str) -> int | None: ...

    async def add_usage(self, service: str, usage_seconds: Mapping[str, float]) -> Mapping[str, float]:
        """Add `seconds` to the accounts that the instances of `service` share, and return their balances. Each account
        drains by one second per second, down to 0."""


class RegistryUnavailableError(Exception):
    """The registry did not answer."""


class RegistryPermissionError(RegistryUnavailableError):
    """Our user lacks a right at the registry."""


class FencedError(Exception):
    """Another process has registered with our id: this one must stop using it."""


class BroadcastChannel(Enum):
    """The kinds of announcements that the registry passes on to any number of followers."""

    ACTIVATIONS = "wakes"  # topics and subscription queues that get messages but have no instance to take them
    SCALING_DECISIONS = "answers"  # the decisions of one replica of `meshq signals`, for the other replicas
    TAP_PERMITS = "permits"  # operators' permits for all sidecars (core/diagnostics/tap.py)


MAX_RETAINED_BROADCASTS = {
    BroadcastChannel.ACTIVATIONS: 1000,
    BroadcastChannel.SCALING_DECISIONS: 1,
    BroadcastChannel.TAP_PERMITS: 20,
}
BROADCAST_START = "0"
"""The position before the first announcement."""


class Registry(Protocol):
    """The instances of the mesh, and operators' commands to them. Every method but `close` may raise RegistryUnavailableError.
    No message waits for any of them. Connections are made when they are needed."""

    async def close(self) -> None: ...

    # For the instance itself, with the `generation` that `register` returned. Each method may raise Fenced, and does
    # nothing for an unknown instance.

    async def register(self, instance: Instance) -> int:
        """Register `instance`. This replaces an earlier instance with the same id, and clears its own pause and any
        command to drain. Returns the generation: the fencing token for later calls.

        The operator's pause stays while the registry knows the id. If the registry may have lost it, the pause is taken
        from `instance.commands`."""

    async def heartbeat(
        self, service: str, instance: str, generation: int, load: InstanceLoad, report: LoadReport | None = None
    ) -> HeartbeatAck | None:
        """Renew the lease, even if the instance was given up. None: the registry does not know the instance, which has
        to register again. `report` replaces the instance's last report; no picture shows it."""

    async def set_state(self, service: str, instance: str, generation: int, state: InstanceState) -> None: ...

    async def set_metadata(self, service: str, instance: str, generation: int, metadata: Mapping[str, str]) -> None:
        """Replace the metadata. If they differ, this is a visible change, as are the changes by the following
        methods."""

    async def deregister(self, service: str, instance: str, generation: int) -> None:
        """Remove the instance at once. An operator's pause of its id stays for PAUSE_RETENTION_MS."""

    # The instance passes its generation, an operator None; each has a separate pause. False: no such instance.

    async def pause(
        self, service: str, instance: str, reason: str, duration_ms: int | None, generation: int | None
    ) -> bool:
        """Begin or replace a pause; `duration_ms` None: until `resume`. The expiry of a pause is a visible change."""

    async def resume(self, service: str, instance: str, generation: int | None) -> bool:
        """End the caller's own pause."""

    async def request_drain(self, service: str, instance: str) -> bool:
        """Tell the process that is registered now to drain."""

    # The picture.

    async def snapshot(self) -> Snapshot:
        """The whole picture. It includes every service with a major or an instance."""

    async def wait_for_change(self, revision: int, timeout: float) -> int:
        """Wait until the revision differs from `revision`, at most `timeout` seconds. Returns the revision. If it went
        backwards the registry lost data: that also calls for a new snapshot."""

    # Versions.

    async def put_policy(self, service: str, policy: Policy | None) -> None:
        """Set the route policy of a service, or remove it with None. This is always a visible change, because
        readers may hold a later policy that the registry lost. The service need not be registered."""

    async def restore(self, service: str, lost_data: LostServiceData) -> None:
        """Restore data that the registry lost. Data that it still has, and later policies, are kept."""

    async def put_current_version(self, service: str, current: CurrentVersionRecord) -> None:
        """Set the record of the current major, unless there is a later one. A visible change."""

    async def record_calls(self, caller: str, topics: Sequence[str]) -> None:
        """Record that `caller` calls these topics, whether or not they exist. No visible change."""

    async def get_callers(self, service: str) -> Mapping[tuple[int, str], int]:
        """(Major, caller) -> the time of the last `called`, Unix milliseconds by the registry's clock. Kept for a
        day."""

    async def sync_subscriptions(
        self, service: str, reported: Sequence[SubscriptionRecord] = ()
    ) -> Sequence[SubscriptionRecord]:
        """All subscriptions that instances of `service` reported and nobody removed. `held` reports the current
        subscriptions of one instance. A new one is a visible change: snapshots hold its declaration."""

    async def list_subscriptions(self, services: Sequence[str]) -> Sequence[Sequence[SubscriptionRecord]]:
        """`sync_subscriptions` of several services in one request, in the order given."""

    async def remove_subscription(self, service: str, record: SubscriptionRecord) -> bool:
        """Remove one major version's record of a subscription, which is a visible change. False: there is none."""

    async def retire(self, service: str, major: int) -> bool:
        """Forget the major version if all its instances are down; with its last major the service is forgotten. False:
        an instance serves it. An unknown version gives True."""

    # For scaling, and announcements. None of these is a visible change.

    async def get_reports(self) -> Sequence[InstanceReport]:
        """The last report of each instance that is not down, and of each replay subscription."""

    async def put_replay_progress(self, service: str, queue: str, progress: Mapping[str, int] | None) -> None:
        """Record how far a replay subscription has copied its log (Report.replay_progress); None: the subscription is gone."""

    async def broadcast(self, channel: BroadcastChannel, messages: Sequence[str]) -> None:
        """A word has no spaces. Services have the right to announce WAKES only."""

    async def read_broadcasts(self, channel: BroadcastChannel, after: str, timeout: float) -> tuple[str, Sequence[str]]:
        """Wait for announcements after the position `after` ("": now), at most `timeout` seconds. Returns the position
        for the next call, and the words, each once."""


class HttpExchange(Protocol):
    """One request that has no answer yet."""

    @property
    def request(self) -> HttpRequest: ...

    def respond(self, response: HttpResponse) -> None:
        """Answer once. Does nothing if the client has hung up."""

    def on_disconnect(self, callback: Callable[[], object]) -> None:
        """Call back if the client hangs up before the answer. Only the last callback counts."""

    def release_request(self) -> None:
        """Drop all of `request` but its method, to save memory: thousands of exchanges may be waiting for answers."""

    def upgrade(self, protocol: str, upgraded: "UpgradedConnection") -> bool:
        """Answer 101 and give the connection to `upgraded`. False, without any effect, if the connection has other
        requests or cannot be handed over, as with HTTP/2."""


class UpgradedConnection(Protocol):
    """Continues a connection of the HTTP server in another protocol. An asyncio.Protocol, which gets
    `connection_made` and, in `data_received`, the bytes that follow the request. The server still counts and closes the
    connection."""

    def connection_made(self, transport: Any) -> None: ...
    def data_received(self, data: bytes) -> None: ...
    def pause_writing(self) -> None: ...
    def on_close(self, callback: "Callable[[UpgradedConnection], None]") -> None:
        """Call back when the connection is lost."""

    def drain(self) -> None:
        """Accept no more requests, finish the open ones, then close."""

    def abort(self) -> None: ...
    def check_timeouts(self, now: float) -> None:
        """Check the time limits. `now` is the loop's time."""


HttpHandler = Callable[[HttpExchange], None]
"""A handler may raise Refused instead of responding."""


class HttpServer(Protocol):
    async def listen(self, host: str, port: int, handler: HttpHandler) -> int:
        """Serve on one more address. Port 0 picks a free port. Returns the port. Raises OSError if the port is
        taken."""

    async def close(self, timeout: float) -> None:
        """Accept no more requests, close idle connections, and answer open requests within `timeout` seconds."""


class HttpClient(Protocol):
    """Requests to one app on this machine, over connections that are kept alive."""

    def request(
        self, request: HttpRequest, timeout: float, on_done: Callable[[HttpResponse | RequestFailure], None]
    ) -> Callable[[], None]:
        """Send a request. `done` is called exactly once. `request.target` is in origin-form, and `request.headers`
        are sent unchanged, with the framing added. Returns a function that cancels: `done` then gets CANCELLED."""

    async def close(self) -> None: ...


class NameServer(Protocol):
    """Mesh DNS."""

    async def listen(self, host: str, port: int) -> int:
        """Like `HttpServer.listen`, over UDP and TCP."""

    async def close(self) -> None: ...


class Clock(Protocol):
    """The only source of time, so that tests can control it."""

    def monotonic(self) -> float:
        """Seconds since some moment. Never goes backwards."""

    def mesh_ms(self) -> int:
        """Mesh time, Unix milliseconds: the monotonic clock plus an offset. Steps of the wall clock change nothing."""

    def synchronize(self, mesh_ms: int) -> None:
        """Synchronise with the current mesh time from the registry."""

    @property
    def is_synchronized(self) -> bool:
        """Whether `synchronize` was ever called. Two synchronised clocks can be compared."""


class Tracer(Protocol):
    """Spans for a trace collector. A message belongs to the trace in its `traceparent`, or starts one if it has none.
    Without a collector, None takes the place of this object, and trace headers are neither added nor changed."""

    def start_call(self, call: Call, message_id: str) -> Call:
        """Begin the span of a call, which `end_send` ends. Returns the call with that span's trace context."""

    def start_publish(self, headers: Headers, message_id: str, event_topic: str) -> Headers:
        """Like `call`, for an event with these headers."""

    def end_send(self, message_id: str, topic: str, code: str) -> None:
        """End the span: the sender has an answer or a receipt. `code` is a status, a mesh error code or `client-closed`."""

    def start_attempt(self, attempt_key: Hashable, request: Request, topic: str, fetched_at: float) -> Request:
        """Begin the span of an attempt, which `tried` ends. Returns the request with that span's trace context.
        `fetched_at` is the monotonic time at which the request left its queue."""

    def end_attempt(
        self,
        attempt_key: Hashable,
        request: Request,
        topic: str,
        outcome: HttpResponse | RequestFailure,
        decision: object,
    ) -> None:
        """`decision` is the decision of core/delivery/decisions.py."""

    def record_event(self, headers: Headers, event: str, topic: str, message_id: str, error: str = "") -> None:
        """Record another step of the message with these fields: `dead`, `replay` or `result`."""

    async def close(self) -> None:
        """Flush the pending spans, within a few seconds."""


class Metrics(Protocol):
    """The metrics of one sidecar. A label never holds text that a caller chose."""

    def count(self, event: str) -> None:
        """Count a rare event. The names are in meshq.adapters.metrics.EVENTS; a reason may follow a colon:
        `late_reply`, `released_message_ids:selector`."""

    def record_call(self, service: str, route: str, code: str, seconds: float) -> None:
        """A waited call of this app was answered. `route` says how it reached the sidecar; `code` is a status, an error
        code of the mesh, or `client-closed`."""

    def record_handled(self, topic: str, code: str, seconds: float) -> None:
        """This app handled a message in `seconds`. `code` is a status or the name of a Failure."""
