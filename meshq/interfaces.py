"""The Protocols through which meshq's components access the broker, the registry and other external systems.

The broker, registry and store each have an adapter for the real server and an in-process (embedded) adapter. The
contract tests in tests/contract/ run against both.

Two rules apply to all interfaces:

- Methods on the per-message path (`send`, `publish`, `request`, `ack`) return immediately and report their result
  through a callback instead of an awaitable, so that no message needs an asyncio task.
- Callbacks must not raise. An exception in a broker or parser callback can close a shared connection.
"""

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
    """A message to publish, with its destination and AMQP properties."""

    exchange: str
    routing_key: str
    body: bytes
    """An encoded `meshq.core.protocol.message`, or the raw payload if `native_properties` is set."""
    message_id: str
    """The AMQP `message_id`. A reply has the ID of its request."""
    kind: str
    """The AMQP `type` property, such as `call` or `reply`. It helps operators who inspect a queue."""
    reply_to: str = ""
    """The routing key for the reply; "" if no reply is expected."""
    expiration_ms: int | None = None
    """Maximum time that the message may wait in its queue, or None for no limit."""
    priority: int | None = None
    native_properties: dict[str, Any] | None = None
    """For a native AMQP message to an external client: the remaining properties by their AMQP names, including the
    `headers` table (see core/interop/amqp_mapping.py). None for a meshq message.
    """
    deadline_ms: int | None = None
    """The deadline of a durable message to an external AMQP client, in mesh time. Such a client does not check
    deadlines, so the time remaining at publication becomes `expiration_ms`.
    """
    encoded_properties: bytes | None = None
    """For a republished native message: its properties in wire format, which are sent instead of all other properties.
    `native_properties` is then empty.
    """


class PublishOutcome(Enum):
    """The outcome of `Broker.publish`."""

    CONFIRMED = "confirmed"  # the broker has taken responsibility for the message
    UNROUTABLE = "unroutable"  # the message was not routed to any queue
    REJECTED = "refused"  # the broker rejected it because of a limit or a missing permission
    UNKNOWN = "unknown"  # confirm timeout or lost connection: the broker may or may not have the message
    UNAVAILABLE = "away"  # not sent: there is no connection, or the broker is blocking publishers
    FULL = "full"  # not sent: too many messages are in flight
    TOO_LARGE = "too large"  # not sent, and not retryable: it exceeds `Broker.max_message_bytes`


class Delivery(Protocol):
    """A message received from a queue.

    Settle it once, with `ack` or `requeue`. After the connection is lost, both methods do nothing, because the broker
    has already requeued the message.
    """

    attachment: object
    """Arbitrary consumer data that lives as long as the delivery."""

    body: bytes
    user_id: str
    """The publisher's user name, as verified by the broker; "" if it is absent or cannot be trusted. The consumer
    replaces this and `body` when it unwraps an envelope.
    """

    @property
    def message_id(self) -> str:
        """The AMQP `message_id` property; "" if absent."""

    content_type: str
    """The AMQP `content_type` property. The consumer clears it if the message falsely claims to be a meshq message."""

    @property
    def reply_to(self) -> str:
        """The AMQP `reply_to` property; "" if absent."""

    @property
    def priority(self) -> int | None:
        """The AMQP `priority` property; None if absent."""

    @property
    def redelivered(self) -> bool:
        """Whether the message was delivered before. The outcome of that delivery is unknown."""

    @property
    def delivery_count(self) -> int | None:
        """The number of earlier deliveries; None if the broker does not count them."""

    queue: str
    """The source queue, to which the message also returns for a retry."""

    @property
    def can_settle(self) -> bool:
        """Whether `ack` and `requeue` still have an effect. False once the connection is lost."""

    @property
    def encoded_properties(self) -> bytes:
        """The AMQP properties in wire format (see core/interop/amqp_properties.py)."""

    def properties(self) -> dict[str, Any]:
        """Decode all AMQP properties, including the `headers` table. Used for native AMQP messages.

        Raises:
            DecodeError: The properties cannot be decoded.
        """

    def ack(self) -> None:
        """Acknowledge the message, which removes it from its queue."""

    def requeue(self) -> None:
        """Return the message to its queue for redelivery."""


class BrowseResult(NamedTuple):
    """Messages read from the head of a queue by `Broker.browse`."""

    deliveries: Sequence[Delivery]
    """The messages, in queue order. Acknowledging one removes it from the queue."""
    remaining: int
    """The number of further messages in the queue."""
    release: Callable[[], Awaitable[None]]
    """Returns the unacknowledged messages to their original positions in the queue."""


class ConsumerHandle(Protocol):
    """A consumer started by `Broker.subscribe`."""

    def cancel(self) -> None:
        """Stop consuming. Calling this again has no effect.

        Messages in transit are still delivered, and all delivered messages can still be settled.
        """


class BrokerState(NamedTuple):
    """The health of the connection to the broker."""

    can_publish: bool
    """Whether publishing is possible. Backpressure may still delay it."""
    can_consume: bool
    error: str
    """A description of the current problem and its fix; "" if the connection is healthy."""


class QueueStats(NamedTuple):
    """The statistics of one queue. A value of None means unknown, and must not be treated as 0."""

    queue: str
    ready: int | None = None
    """The number of messages waiting for delivery."""
    in_flight: int | None = None
    """The number of delivered but unacknowledged messages."""
    consumers: int | None = None
    oldest_age_seconds: float | None = None
    in_rate: float | None = None
    """Incoming messages per second."""
    out_rate: float | None = None
    """Outgoing messages per second."""
    dequeued_total: float | None = None
    """The cumulative number of messages that consumers have permanently removed from the queue. The counter may reset.
    It excludes messages that expired or that the broker dead-lettered.
    """
    single_active_consumer: bool | None = None
    """Whether the queue delivers to only one consumer at a time."""


class ReplyHandler(Protocol):
    """Callbacks for replies, and for failures of messages published with `Broker.send`."""

    def on_reply(self, correlation_id: str, delivery: Delivery) -> None:
        """Handle a message from the reply queue. `correlation_id` is the message ID of the request."""

    def on_unroutable(self, message_id: str) -> None:
        """Handle a sent message that was not routed to any queue."""

    def on_unconfirmed(self, message_id: str) -> None:
        """Handle a sent message that the broker did not confirm. It may or may not have reached its queue."""

    def on_replies_lost(self) -> None:
        """Handle the loss of the reply queue. Replies to earlier calls can no longer arrive."""

    def on_rejected(self, exchange: str, routing_key: str, reason: str) -> None:
        """Handle the broker's rejection of a destination, for example because of a missing permission.

        `on_sends_lost` is called next, unless the rejected message was addressed to an external AMQP client.

        Args:
            exchange: The exchange to which publishing failed.
            routing_key: The rejected routing key; "" if all keys are rejected.
            reason: A human-readable explanation.
        """

    def on_sends_lost(self) -> None:
        """Handle the loss of the publishing channel. Recently sent messages may not have reached the broker."""


class BrokerUnavailableError(Exception):
    """The broker is unreachable, or the operation failed. The message states the cause and the fix."""


class PrioritySupport(Enum):
    """The broker's level of support for message priorities."""

    STRICT = "strict"
    TWO_LEVELS = "two levels"  # high-priority messages are preferred at a ratio of 2:1
    IGNORED = "ignored"


class Broker(Protocol):
    """A connection to the message broker that reconnects automatically.

    The topology and the subscriptions are desired state: they are restored on every new connection.
    """

    user: str
    """This client's broker user, which consumers see as `Delivery.user_id`."""
    secret: bytes
    """A secret of at most 64 bytes that is shared by all clients of this broker user, and only by them."""

    async def open(self) -> None:
        """Start connecting in the background, and return after the first attempt.

        A connection failure is reported in `state.error` and is never raised.
        """

    async def close(self) -> None:
        """Flush the write buffer, then disconnect."""

    @property
    def state(self) -> BrokerState:
        """The current health of the connection."""

    def on_state_change(self, callback: Callable[[BrokerState], None]) -> None:
        """Register a callback for every change of `state`.

        It is also called when capacity becomes available after `send` has returned False, so that senders need not
        poll.
        """

    async def declare(self, topology: Topology) -> None:
        """Add exchanges, queues and bindings to the desired topology, and declare them now if connected.

        A failure, such as mismatched arguments or a missing permission, is reported in `state.error` and retried on the
        next connection.
        """

    @property
    def max_message_bytes(self) -> int | None:
        """The broker's maximum message size; None until a large message has revealed it."""

    def send(self, publication: Publication) -> bool:
        """Publish a request-reply message without reporting a publisher confirm: the reply serves as one.

        Unroutable messages are reported to the `ReplyHandler`.

        Returns:
            False if the message was not sent: there is no connection, the broker is blocking publishers, or too many
            messages are in flight.
        """

    def publish(self, publication: Publication, on_done: Callable[[PublishOutcome], None]) -> None:
        """Publish a durable message with a publisher confirm.

        Args:
            publication: The message.
            on_done: Called exactly once with the outcome, possibly before this method returns.
        """

    async def undeclare(self, topology: Topology) -> None:
        """Remove bindings and queues from the desired topology and from the broker.

        A queue that has messages or a consumer is not deleted.
        """

    def forget_topology(self, topology: Topology) -> None:
        """Remove a declaration from the desired topology, but leave it on the broker for other clients."""

    async def delete_queue(self, queue: str) -> int | None:
        """Delete a queue and its messages.

        Returns:
            The number of deleted messages, or None if the queue has a consumer or does not exist.

        Raises:
            BrokerUnavailableError: The broker is unreachable, or a permission is missing.
        """

    def subscribe(
        self,
        queue: str,
        prefetch: int,
        on_delivery: Callable[[Delivery], None],
        *,
        offset: int | str | None = None,
        in_order: bool = False,
    ) -> ConsumerHandle:
        """Consume a queue or stream, on this and every later connection.

        Args:
            queue: The name of the queue or stream.
            prefetch: Maximum number of unsettled messages.
            on_delivery: Called for each message.
            offset: For a stream, the position at which each new connection starts reading: a numeric offset, "first",
                "next" or a timestamp such as 2026-11-01T00:00:00Z. The offset of a delivery is in
                `properties()["headers"]["x-stream-offset"]`.
            in_order: Return unsettled messages to the queue in their original order after a cancellation.

        Raises:
            ValueError: `offset` is invalid.
        """

    async def browse(self, queue: str, max_messages: int) -> BrowseResult:
        """Read up to `max_messages` messages from the head of a queue without removing them.

        The caller must call the result's `release`. A queue that does not exist is treated as empty.

        Raises:
            BrokerUnavailableError: The broker is unreachable, or a permission is missing.
        """

    def open_reply_queue(self, service: str, instance: str, handler: ReplyHandler) -> None:
        """Request an exclusive reply queue for this instance, and pass its messages to `handler`.

        Each connection gets a new queue. Its address is `reply_to`.
        """

    @property
    def reply_to(self) -> str:
        """The routing key of this client's reply queue; "" while there is none."""

    @property
    def priority_support(self) -> PrioritySupport | None:
        """The broker's support for message priorities; None before the first connection."""

    async def stats(self, queues: Sequence[str]) -> list[QueueStats]:
        """Return the statistics of the given queues, in the same order.

        Queues that do not exist are omitted. A queue that does not respond in time has None for all values. Without a
        connection, the list is empty.
        """


class SpoolOutcome(Enum):
    """The outcome of `Spool.append`."""

    WRITTEN = "written"  # synced to disk: the message survives a crash or power failure
    FULL = "full"  # MESHQ_SPOOL_LIMIT is reached
    FAILED = "failed"  # the write failed


class Spool(Protocol):
    """A store-and-forward buffer on the pod's disk that holds messages, in order, until the broker accepts them."""

    def append(self, publication: Publication, on_done: Callable[[SpoolOutcome], None]) -> None:
        """Append a message to the spool.

        Args:
            publication: The message.
            on_done: Called exactly once, possibly before this method returns. WRITTEN means that the message is
                durable. After any other outcome, the message is not in the spool.
        """

    def read_next(self) -> "SpoolRecord | None":
        """Return the oldest unread message, or None if there is none. Corrupt messages are logged and skipped."""

    def remove(self, record: "SpoolRecord") -> None:
        """Remove a message that the broker has confirmed.

        A message that is not removed is read again after a restart or `rewind`.
        """

    def rewind(self) -> None:
        """Reset the read position, so that `read_next` returns all remaining messages again, in order."""

    @property
    def message_count(self) -> int:
        """The number of messages in the spool."""

    @property
    def size_bytes(self) -> int:
        """The disk space that the spool occupies."""

    @property
    def lost_count(self) -> int:
        """A lower bound on the number of messages lost to disk corruption since this process started."""

    @property
    def error(self) -> str:
        """The current write error and its fix; "" if the spool is healthy. The spool recovers automatically."""

    async def close(self) -> None:
        """Sync to disk and close. All messages that were not removed remain available to the next process."""


class SpoolRecord(NamedTuple):
    """A message read from the spool."""

    sequence: int
    """An identifier that increases in the order of `append` and is stable across restarts."""
    publication: Publication


class StoreUnavailableError(Exception):
    """The store is unreachable or did not respond in time."""


class ClaimState(Enum):
    """The state of an idempotency key, as returned by `Store.claim_key`."""

    NEW = "new"  # the caller holds the claim, and must call `complete_key` or `release_key`
    RUNNING = "running"  # another delivery with this key is being handled
    DONE = "done"  # the request was handled, and its response is stored
    NOT_STORED = "not kept"  # the request was handled, but its response could not be stored
    REUSED = "reused"  # the key was already used with a different body


class IdempotencyClaim(NamedTuple):
    """The result of `Store.claim_key`. Each optional field applies to one state."""

    state: ClaimState
    response: bytes = b""
    """For DONE: the encoded `Response`."""
    status: int = 0
    """For NOT_STORED: the HTTP status of the response."""
    expires_at_ms: int = 0
    """For RUNNING: the expiry time of the claim, by the store's clock. Every renewal changes it."""
    retry_state: str = ""
    """For NEW: the state that an earlier attempt passed to `Store.release_key`."""


class RequestRecord(NamedTuple):
    """The stored state of a durable call."""

    result: bytes | None
    """The encoded `Response` or `ErrorReply`; None if the call is pending, or its result expired or was not stored."""
    callee: str
    """The called service."""
    expired: bool = False
    """Whether the call had a result that has since expired."""
    status: int | None = None
    """The HTTP status of a result that was not stored because it was too large or exceeded the quota."""


class FailedAttempt(NamedTuple):
    """The latest failed attempt at a durable call that will be retried."""

    attempt: int
    status: int | None
    """The HTTP status of the app's response; None if the app did not respond."""
    next_attempt_ms: int
    """The earliest time of the next attempt, in mesh time."""


class Store(Protocol):
    """State shared by the instances of a service.

    The store holds idempotency keys, the results of durable calls, leases and offsets for stream replay, and rate limit
    usage. Every method except `open` and `close` may raise `StoreUnavailableError`.
    """

    async def open(self) -> None:
        """Prepare the store for use."""

    async def close(self) -> None:
        """Close the connection to the store."""

    async def claim_key(
        self, key: IdempotencyKey, owner: str, lease_seconds: float, lost_claim_expiry_ms: int = 0
    ) -> IdempotencyClaim:
        """Acquire or renew the claim on an idempotency key. An expired claim can be taken over.

        Args:
            key: The idempotency key.
            owner: A token that identifies the claimant.
            lease_seconds: Time until the claim expires unless it is renewed.
            lost_claim_expiry_ms: The `expires_at_ms` of a claim whose owner is known to be lost. A claim with exactly
                this expiry time is taken over immediately.

        Returns:
            The state of the key: NEW if `owner` now holds the claim.
        """

    async def complete_key(
        self, key: IdempotencyKey, owner: str, response: bytes, status: int, ttl_seconds: float
    ) -> None:
        """Mark a key as handled and store the encoded response for `ttl_seconds`.

        If the response exceeds the quota, only `status` is stored. The call has no effect if another owner holds the
        claim.
        """

    async def release_key(self, key: IdempotencyKey, owner: str, retry_state: str = "") -> None:
        """Release the claim on a key whose message was not handled, so that another attempt can claim it.

        The next claim within a day receives `retry_state`. The call has no effect if another owner holds the claim.
        """

    async def record_accepted(self, caller: str, callee: str, message_ids: Sequence[str], ttl_seconds: float) -> None:
        """Record durable calls as accepted. Each record lasts for `ttl_seconds` or until a result replaces it."""

    async def put_result(self, caller: str, message_id: str, callee: str, result: bytes, status: int) -> None:
        """Store the result of a durable call for an hour, and a tombstone for another day.

        The retention periods are defined in core/delivery/idempotency.py. An existing result is replaced only if it is
        a failure (status 400 or above), because a failed call may be replayed.

        Args:
            caller: The calling service.
            message_id: The ID of the call.
            callee: The called service.
            result: The encoded `Response` or `ErrorReply`.
            status: The HTTP status of the result.
        """

    async def get_request(self, caller: str, message_id: str) -> RequestRecord | None:
        """Return the record of a durable call, or None if the call is unknown."""

    async def record_failed_attempt(
        self, callee: str, message_id: str, attempt: FailedAttempt, ttl_seconds: float
    ) -> None:
        """Record a failed attempt. It lasts for `ttl_seconds`, or until a result or later attempt replaces it."""

    async def get_failed_attempt(self, callee: str, message_id: str) -> FailedAttempt | None:
        """Return the latest failed attempt, or None if no attempt has failed or the call is unknown."""

    async def mark_started(self, callee: str, message_ids: Sequence[str]) -> list[bool]:
        """Mark durable calls as started, after which they cannot be cancelled.

        Returns:
            One value per message ID: False if that call was already cancelled.
        """

    async def cancel(self, callee: str, message_id: str) -> bool:
        """Cancel a durable call that has not started.

        Returns:
            True if the call will never start; False if it has already started.
        """

    async def acquire_lease(self, name: str, owner: str, ttl_seconds: float) -> bool:
        """Acquire or renew the leader lease `name` for `ttl_seconds`.

        Returns:
            False if another owner holds the lease.
        """

    async def put_offset(self, name: str, offset: int, ttl_seconds: float | None = None) -> None:
        """Store a named progress counter, such as a stream offset or the number of attempts at a message.

        It expires after `ttl_seconds`, or never if that is None.
        """

    async def get_offset(self, name: str) -> int | None:
        """Return the value stored by `put_offset`, or None if it is absent or has expired."""

    async def add_usage(self, service: str, usage_seconds: Mapping[str, float]) -> Mapping[str, float]:
        """Add usage to the leaky buckets that the instances of a service share for rate limiting.

        Each bucket drains by one second per second, down to 0.

        Args:
            service: The service that owns the buckets.
            usage_seconds: The amount to add, by bucket name.

        Returns:
            The new level of each of these buckets, in seconds.
        """


class RegistryUnavailableError(Exception):
    """The registry is unreachable or did not respond."""


class RegistryPermissionError(RegistryUnavailableError):
    """The registry's ACL denies the operation to this user."""


class FencedError(Exception):
    """Another process has registered with the same instance ID, so this process must stop using it."""


class BroadcastChannel(Enum):
    """A channel on which the registry relays messages to any number of readers."""

    ACTIVATIONS = "wakes"  # topics and subscription queues that receive messages but have no instance
    SCALING_DECISIONS = "answers"  # the decisions of one replica of `meshq signals`, for the other replicas
    TAP_PERMITS = "permits"  # operators' tap permits, for all sidecars (core/diagnostics/tap.py)


MAX_RETAINED_BROADCASTS = {
    BroadcastChannel.ACTIVATIONS: 1000,
    BroadcastChannel.SCALING_DECISIONS: 1,
    BroadcastChannel.TAP_PERMITS: 20,
}
"""The number of recent broadcasts that the registry retains on each channel."""
BROADCAST_START = "0"
"""The position before the first broadcast."""


class Registry(Protocol):
    """The service registry: instances, versions, route policies, subscriptions and operator commands.

    A change that appears in the snapshot increases the registry's revision, which ends `wait_for_change`. The registry
    is never on the per-message path, and it connects on demand. Every method except `close` may raise
    `RegistryUnavailableError`.
    """

    async def close(self) -> None:
        """Close the connections to the registry."""

    # Registration. An instance calls these methods with the `generation` that `register` returned. They raise
    # FencedError if the generation is stale, and do nothing for an unknown instance.

    async def register(self, instance: Instance) -> int:
        """Register an instance, replacing any earlier instance with the same ID.

        This clears the instance's own pause and any drain command. An operator's pause persists while the registry has
        a record of the ID. If the registry may have lost that record, the pause is restored from `instance.commands`.

        Returns:
            The generation, which is the fencing token for later calls.
        """

    async def heartbeat(
        self, service: str, instance: str, generation: int, load: InstanceLoad, report: LoadReport | None = None
    ) -> HeartbeatAck | None:
        """Renew an instance's lease, even if the instance has been evicted.

        Args:
            service: The service name.
            instance: The instance ID.
            generation: The fencing token from `register`.
            load: The instance's current load.
            report: Replaces the instance's latest load report, if given. Reports are not part of the snapshot.

        Returns:
            The registry's time and revision, or None if the instance is unknown and must register again.
        """

    async def set_state(self, service: str, instance: str, generation: int, state: InstanceState) -> None:
        """Set the state that the instance reports for itself."""

    async def set_metadata(self, service: str, instance: str, generation: int, metadata: Mapping[str, str]) -> None:
        """Replace the instance's metadata. The revision increases if the metadata differs."""

    async def deregister(self, service: str, instance: str, generation: int) -> None:
        """Remove the instance immediately. An operator's pause of its ID is retained for `PAUSE_RETENTION_MS`."""

    # Pausing and draining. The instance and the operator each have a separate pause.

    async def pause(
        self, service: str, instance: str, reason: str, duration_ms: int | None, generation: int | None
    ) -> bool:
        """Start or replace a pause. The revision increases now, and again when the pause expires.

        Args:
            service: The service name.
            instance: The instance ID.
            reason: A human-readable reason.
            duration_ms: The length of the pause; None pauses until `resume`.
            generation: The fencing token for the instance's own pause; None for the operator's pause.

        Returns:
            False if the instance is unknown.
        """

    async def resume(self, service: str, instance: str, generation: int | None) -> bool:
        """End the instance's own pause or, if `generation` is None, the operator's pause.

        Returns:
            False if the instance is unknown.
        """

    async def request_drain(self, service: str, instance: str) -> bool:
        """Send a drain command to the process that is currently registered with this instance ID.

        Returns:
            False if the instance is unknown.
        """

    # Snapshots.

    async def snapshot(self) -> Snapshot:
        """Return a snapshot of the registry, with every service that has a major version or an instance."""

    async def wait_for_change(self, revision: int, timeout: float) -> int:
        """Wait up to `timeout` seconds for the registry's revision to differ from `revision`.

        Returns:
            The current revision. A lower value means that the registry has lost data, which also requires a new
            snapshot.
        """

    # Versions, route policies and subscriptions.

    async def put_policy(self, service: str, policy: Policy | None) -> None:
        """Set the route policy of a service, or remove it if `policy` is None.

        The service need not be registered. The revision always increases, because readers may hold a newer policy that
        the registry has lost.
        """

    async def restore(self, service: str, lost_data: LostServiceData) -> None:
        """Write back data that the registry has lost, without overwriting existing data or newer policies."""

    async def put_current_version(self, service: str, current: CurrentVersionRecord) -> None:
        """Store the service's current major version and increase the revision, unless a newer record exists."""

    async def record_calls(self, caller: str, topics: Sequence[str]) -> None:
        """Record that the service `caller` calls these topics, which need not exist. The revision is unchanged."""

    async def get_callers(self, service: str) -> Mapping[tuple[int, str], int]:
        """Return the callers of a service in the last day.

        Returns:
            A mapping from (major version, caller) to the time of the latest `record_calls`, in Unix milliseconds by the
            registry's clock.
        """

    async def sync_subscriptions(
        self, service: str, reported: Sequence[SubscriptionRecord] = ()
    ) -> Sequence[SubscriptionRecord]:
        """Record an instance's subscriptions, and return all recorded subscriptions of its service.

        A record persists until `remove_subscription`. A new record increases the revision, because snapshots include
        subscription declarations.

        Args:
            service: The subscribing service.
            reported: The current subscriptions of one instance. If it is empty, the call only reads.
        """

    async def list_subscriptions(self, services: Sequence[str]) -> Sequence[Sequence[SubscriptionRecord]]:
        """Return the recorded subscriptions of several services in one request, in the given order."""

    async def remove_subscription(self, service: str, record: SubscriptionRecord) -> bool:
        """Remove one major version's record of a subscription, and increase the revision.

        Returns:
            False if there is no such record.
        """

    async def retire(self, service: str, major: int) -> bool:
        """Remove a major version whose instances are all down. Removing the last one also removes the service.

        Returns:
            False if an instance still serves the version; otherwise True, even if the version is unknown.
        """

    # Load reports and broadcasts. These methods do not change the revision.

    async def get_reports(self) -> Sequence[InstanceReport]:
        """Return the latest load report of each instance that is not down, and of each replay subscription."""

    async def put_replay_progress(self, service: str, queue: str, progress: Mapping[str, int] | None) -> None:
        """Record a replay subscription's position in its stream (see `LoadReport.replay_progress`).

        A `progress` of None deletes the record.
        """

    async def broadcast(self, channel: BroadcastChannel, messages: Sequence[str]) -> None:
        """Send messages to all readers of a channel.

        Messages must not contain spaces. The ACL allows services to broadcast only on `ACTIVATIONS`.
        """

    async def read_broadcasts(self, channel: BroadcastChannel, after: str, timeout: float) -> tuple[str, Sequence[str]]:
        """Wait for broadcasts on a channel.

        Args:
            channel: The channel to read.
            after: The position returned by the previous call. `BROADCAST_START` reads all retained broadcasts, and ""
                only new ones.
            timeout: Maximum time to wait, in seconds.

        Returns:
            The position for the next call, and the messages without duplicates.
        """


class HttpExchange(Protocol):
    """An incoming HTTP request that awaits its response."""

    @property
    def request(self) -> HttpRequest:
        """The request. Only its method is available after `release_request`."""

    def respond(self, response: HttpResponse) -> None:
        """Send the response. Call this once; it does nothing if the client has disconnected."""

    def on_disconnect(self, callback: Callable[[], object]) -> None:
        """Set the callback for a client that disconnects before the response. It replaces any earlier one."""

    def release_request(self) -> None:
        """Discard everything in `request` except the method, to save memory.

        Thousands of exchanges may be waiting for their responses at the same time.
        """

    def upgrade(self, protocol: str, upgraded: "UpgradedConnection") -> bool:
        """Respond with 101 Switching Protocols and transfer the connection to `upgraded`.

        Returns:
            False, without any effect, if the connection has other requests or cannot be upgraded, as with HTTP/2.
        """


class UpgradedConnection(Protocol):
    """The handler of a server connection after an HTTP upgrade.

    This is an `asyncio.Protocol`. The HTTP server still counts the connection and closes it on shutdown.
    """

    def connection_made(self, transport: Any) -> None:
        """Take over the connection's transport."""

    def data_received(self, data: bytes) -> None:
        """Handle bytes that follow the upgrade request."""

    def pause_writing(self) -> None:
        """Stop writing, because the transport's write buffer is full."""

    def on_close(self, callback: "Callable[[UpgradedConnection], None]") -> None:
        """Register a callback for the loss of the connection."""

    def drain(self) -> None:
        """Stop accepting requests, finish the requests in flight, then close."""

    def abort(self) -> None:
        """Close the connection immediately."""

    def check_timeouts(self, now: float) -> None:
        """Enforce the connection's timeouts. `now` is the event loop's time, in seconds."""


HttpHandler = Callable[[HttpExchange], None]
"""A request handler. It may raise `ProblemError` instead of responding."""


class HttpServer(Protocol):
    """An HTTP server that can listen on several addresses."""

    async def listen(self, host: str, port: int, handler: HttpHandler) -> int:
        """Start serving on an additional address.

        Returns:
            The bound port, which is a free port if `port` is 0.

        Raises:
            OSError: The port is in use.
        """

    async def close(self, timeout: float) -> None:
        """Stop accepting requests, close idle connections, and allow `timeout` seconds for requests in flight."""


class HttpClient(Protocol):
    """A client for one app on this machine, using keep-alive connections."""

    def request(
        self, request: HttpRequest, timeout: float, on_done: Callable[[HttpResponse | RequestFailure], None]
    ) -> Callable[[], None]:
        """Send a request.

        Args:
            request: The request. Its target must be in origin-form. Its headers are sent unchanged, and framing headers
                are added.
            timeout: Time allowed for the response, in seconds.
            on_done: Called exactly once, with the response or the failure.

        Returns:
            A function that cancels the request. `on_done` then receives a failure of kind `CANCELLED`.
        """

    async def close(self) -> None:
        """Close all connections."""


class NameServer(Protocol):
    """The DNS server that resolves mesh service names."""

    async def listen(self, host: str, port: int) -> int:
        """Start serving over UDP and TCP. The result and errors are those of `HttpServer.listen`."""

    async def close(self) -> None:
        """Stop serving."""


class Clock(Protocol):
    """The source of time for all components, so that tests can control it."""

    def monotonic(self) -> float:
        """Return the seconds since an arbitrary starting point. The value never decreases."""

    def mesh_ms(self) -> int:
        """Return mesh time (the registry's clock, as estimated locally) in Unix milliseconds.

        It is computed as the monotonic clock plus an offset, so steps of the wall clock do not affect it.
        """

    def synchronize(self, mesh_ms: int) -> None:
        """Adjust the offset, given the current mesh time from a registry response."""

    @property
    def is_synchronized(self) -> bool:
        """Whether `synchronize` has been called. The times of two synchronised clocks are comparable."""


class Tracer(Protocol):
    """Records spans for distributed tracing.

    A message belongs to the trace in its `traceparent` header, or starts a trace if it has none. If no collector is
    configured, components hold None instead of a tracer, and trace headers are neither added nor changed.
    """

    def start_call(self, call: Call, message_id: str) -> Call:
        """Start the sender's span for a call, and return the call with that span's trace context.

        `end_send` ends the span.
        """

    def start_publish(self, headers: Headers, message_id: str, event_topic: str) -> Headers:
        """Start the publisher's span for an event, and return the headers with that span's trace context.

        `end_send` ends the span.
        """

    def end_send(self, message_id: str, topic: str, code: str) -> None:
        """End the sender's span, after the response has arrived or the message has been accepted.

        Args:
            message_id: The ID that was passed to `start_call` or `start_publish`.
            topic: The destination topic; "" if it is unknown.
            code: An HTTP status, a mesh error code or `client-closed`.
        """

    def start_attempt(self, attempt_key: Hashable, request: Request, topic: str, fetched_at: float) -> Request:
        """Start the span of one attempt to handle a request.

        Args:
            attempt_key: Identifies the attempt in `end_attempt`.
            request: The request.
            topic: The topic to which the request was sent.
            fetched_at: The monotonic time at which the request was received from its queue.

        Returns:
            The request with the span's trace context.
        """

    def end_attempt(
        self,
        attempt_key: Hashable,
        request: Request,
        topic: str,
        outcome: HttpResponse | RequestFailure,
        decision: object,
    ) -> None:
        """End the span of an attempt.

        Args:
            attempt_key: The key that was passed to `start_attempt`.
            request: The request.
            topic: The topic to which the request was sent.
            outcome: The app's response, or the reason why there is none.
            decision: The settlement decision (see core/delivery/decisions.py). A retry adds a span for its delay.
        """

    def record_event(self, headers: Headers, event: str, topic: str, message_id: str, error: str = "") -> None:
        """Record an instantaneous span in a message's trace.

        Args:
            headers: The message's headers, which carry its trace context.
            event: `dead`, `replay` or `result`.
            topic: The message's topic.
            message_id: The message's ID.
            error: If not empty, marks the span as failed with this description.
        """

    async def close(self) -> None:
        """Export the pending spans, waiting at most a few seconds."""


class Metrics(Protocol):
    """The metrics of one sidecar. Label values must never contain caller-controlled text."""

    def count(self, event: str) -> None:
        """Increment the counter of an infrequent event.

        Args:
            event: A key of `meshq.adapters.metrics.EVENTS`, optionally followed by a colon and a reason, such as
                `late_reply` or `requeued:selector`.
        """

    def record_call(self, service: str, route: str, code: str, seconds: float) -> None:
        """Record a completed outbound request-reply call.

        Args:
            service: The called service.
            route: The addressing mode by which the call reached the sidecar.
            code: An HTTP status, a mesh error code or `client-closed`.
            seconds: The duration of the call.
        """

    def record_handled(self, topic: str, code: str, seconds: float) -> None:
        """Record an inbound message that the app has handled.

        Args:
            topic: The message's topic.
            code: An HTTP status or the label of a `FailureKind`.
            seconds: The app's processing time.
        """
