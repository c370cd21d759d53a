"""The formulas for the number of messages that a consumer fetches ahead.

The sidecar prefetches only about a second of work and leaves the rest to other instances. A small prefetch also avoids
the broker's consumer timeout, which requeues messages that are not settled in time.
"""

from meshq.core.delivery.timeouts import CONSUMER_TIMEOUT_MARGIN_SECONDS

MAX_PREFETCH = 500
DURABLE_PREFETCH_FACTOR = 32
"""Maximum prefetch of durable messages per concurrency slot.

A quorum queue delivers more messages only after its members have stored the acknowledgements. Without a large prefetch,
a fast app would be idle during that time.
"""
MAX_PREFETCH_SECONDS = 1.0
"""Maximum amount of work to prefetch, in seconds of the app's processing time."""
SLOW_MESSAGE_SECONDS = 10.0
"""Processing time per message at or above which the prefetch is reduced to about the app's capacity."""
MIN_SERVICE_TIME_SECONDS = 0.001
"""A shorter processing time is treated as this one, which avoids a division by zero."""
SLOW_JOB_SECONDS = 2.0
"""How long a job with a long timeout runs before it counts as slow and limits the prefetch. Many are fast."""
MAX_UNSTARTED_SECONDS = CONSUMER_TIMEOUT_MARGIN_SECONDS / 2
"""How long a fetched message may wait to start and still be settled within the broker's consumer timeout."""


def compute_prefetch(capacity: int, service_time_seconds: float | None) -> int:
    """Return a prefetch that fills the app's slots, plus up to `MAX_PREFETCH_SECONDS` of extra work.

    Args:
        capacity: The number of slots.
        service_time_seconds: The app's processing time per message. If None (unknown), no extra work is prefetched.
    """
    extra_messages_per_slot = 0.0
    if service_time_seconds is not None:
        message_count = MAX_PREFETCH_SECONDS / max(service_time_seconds, MIN_SERVICE_TIME_SECONDS)
        extra_messages_per_slot = min(DURABLE_PREFETCH_FACTOR - 1.0, message_count)
    return min(MAX_PREFETCH, capacity + int(capacity * extra_messages_per_slot))


def should_resubscribe(prefetch: int, desired_prefetch: int, max_prefetch: int, service_time_seconds: float) -> bool:
    """Return whether the desired prefetch differs enough from the current one to justify resubscribing.

    Resubscribing costs two broker requests per queue, and lowering the prefetch causes fetched messages to be
    redelivered. Changes by less than a factor of two are therefore ignored, unless they start or stop consuming, reach
    the maximum, or keep messages from waiting behind a slow app.
    """
    if prefetch == desired_prefetch:
        return False
    starts_or_stops = prefetch == 0 or desired_prefetch == 0
    reaches_maximum = desired_prefetch == max_prefetch
    relieves_slow_app = desired_prefetch < prefetch and service_time_seconds >= SLOW_MESSAGE_SECONDS
    doubles_or_halves = desired_prefetch >= 2 * prefetch or 2 * desired_prefetch <= prefetch
    return starts_or_stops or reaches_maximum or relieves_slow_app or doubles_or_halves
