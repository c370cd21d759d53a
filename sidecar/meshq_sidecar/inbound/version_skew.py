"""Durable messages of a later wire version. They wait in the broker for an instance that can read them
(docs/upgrading.md).

Such a message goes through the delay queues and comes back to its queue, again and again. The broker then names this
service as its sender. So the message travels in an envelope that names the first sender: the record of a dead letter,
with a reason of its own."""

from meshq.core.protocol import topology
from meshq.core.protocol.message import DeadLetter, DecodeError, decode, encode_dead_letter, is_valid_id
from meshq.interfaces import Delivery, Publication

ENVELOPE_REASON = "later-version"
MIN_DELAY_SECONDS, MAX_DELAY_SECONDS = 2**6, 2**13
"""Seconds from one look to the next. All services share the delay queues, so the pause grows with the time that the
message has waited."""
MAX_DEFERRAL_MS = 7 * 24 * 3600 * 1000
"""Milliseconds after which a message that nobody can read counts as damaged, not as one of a later version."""


def compute_delay(elapsed_ms: int) -> int:
    """Seconds until the next look. A power of two passes through one delay queue only."""
    return min(max(MIN_DELAY_SECONDS, (1 << (elapsed_ms // 1000).bit_length()) // 2), MAX_DELAY_SECONDS)


def build_deferral(
    delivery: Delivery, message_id: str, detail: str, first_seen_ms: int, now_ms: int, identity: str
) -> Publication:
    """The message that brings the delivery back to its queue. `first_seen_ms` is when it was first found unreadable."""
    key = topology.delay_routing_key(compute_delay(now_ms - first_seen_ms), delivery.queue)
    body = wrap_delivery(delivery, message_id, first_seen_ms, detail, identity)
    return Publication(
        topology.DELAY_EXCHANGE, key, body, message_id, "later", delivery.reply_to, None, delivery.priority
    )


def wrap_delivery(
    delivery: Delivery, message_id: str, first_seen_ms: int, detail: str = "", identity: str = ""
) -> bytes:
    """The record that holds the delivery's body and names its sender. `unwrap_delivery` restores both."""
    user = delivery.user_id if is_valid_id(delivery.user_id) else ""  # no service has a longer name
    record = DeadLetter(
        message_id, ENVELOPE_REASON, detail, delivery.queue, first_seen_ms, identity, delivery.body, sender=user[:63]
    )
    return encode_dead_letter(record)


def unwrap_delivery(delivery: Delivery) -> int | None:
    """Give the delivery its first body and sender back. Returns when it was first found unreadable, in mesh time; None
    if it has no envelope."""
    try:
        record, *extra_records = decode(delivery.body)
    except DecodeError:
        return None
    if extra_records or not isinstance(record, DeadLetter) or record.reason != ENVELOPE_REASON:
        return None
    delivery.body, delivery.user_id = record.body, record.sender
    return record.at_ms
