"""Durable messages of a later wire version. They wait in the broker for an instance that can read them
(docs/upgrading.md).

Such a message goes through the delay queues and comes back to its queue, again and again. The broker then names this
service as its sender. So the message travels in an envelope that names the first sender: the record of a dead letter,
with a reason of its own."""

from meshq.core.protocol import topology
from meshq.core.protocol.message import DeadLetter, DecodeError, decode, encode_dead_letter, is_id
from meshq.interfaces import Delivery, Publication

REASON = "later-version"
FIRST_PAUSE, LONGEST_PAUSE = 2**6, 2**13
"""Seconds from one look to the next. All services share the delay queues, so the pause grows with the time that the
message has waited."""
LONGEST_MS = 7 * 24 * 3600 * 1000
"""Milliseconds after which a message that nobody can read counts as damaged, not as one of a later version."""


def pause(waited_ms: int) -> int:
    """Seconds until the next look. A power of two passes through one delay queue only."""
    return min(max(FIRST_PAUSE, (1 << (waited_ms // 1000).bit_length()) // 2), LONGEST_PAUSE)


def envelope(delivery: Delivery, ident: str, why: str, since_ms: int, now_ms: int, identity: str) -> Publication:
    """The message that brings the delivery back to its queue. `since_ms` is when it was first found unreadable."""
    key = topology.delay_key(pause(now_ms - since_ms), delivery.queue)
    body = wrap(delivery, ident, since_ms, why, identity)
    return Publication(topology.DELAY, key, body, ident, "later", delivery.reply_to, None, delivery.priority)


def wrap(delivery: Delivery, ident: str, since_ms: int, why: str = "", identity: str = "") -> bytes:
    """The record that holds the delivery's body and names its sender. `unwrap` restores both."""
    user = delivery.user_id if is_id(delivery.user_id) else ""  # no service has a longer name
    letter = DeadLetter(ident, REASON, why, delivery.queue, since_ms, identity, delivery.body, sender=user[:63])
    return encode_dead_letter(letter)


def unwrap(delivery: Delivery) -> int | None:
    """Give the delivery its first body and sender back. Returns when it was first found unreadable, in mesh time; None
    if it has no envelope."""
    try:
        first, *others = decode(delivery.body)
    except DecodeError:
        return None
    if others or not isinstance(first, DeadLetter) or first.reason != REASON:
        return None
    delivery.body, delivery.user_id = first.body, first.sender
    return first.at_ms
