"""Size limits for one broker message and for a batch of records.

The broker's `max_message_size` may be below MESHQ_MAX_BODY. A request that is too large for the broker is rejected
before it is sent. An oversized response is replaced by an error reply, and an oversized dead letter is truncated.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress

from msgspec.structs import replace

from meshq.core.errors import Code, Problem
from meshq.core.protocol.message import DeadLetter, ErrorReply, Record, Request, Response
from meshq.core.protocol.message_codec import decode, encode
from meshq.core.protocol.wire import DecodeError

MESSAGE_GROWTH_MARGIN_BYTES = 16 * 1024
"""The space reserved for a durable message to grow when it is retried or dead-lettered."""


def fits_broker_limit(size: int, max_bytes: int | None) -> bool:
    """Return whether a durable message of `size` bytes is within the broker's message size limit.

    A margin is added, because the message grows when it is retried or dead-lettered. `max_bytes` is the broker's limit,
    or None if it is unknown.
    """
    return max_bytes is None or size + MESSAGE_GROWTH_MARGIN_BYTES <= max_bytes


def request_too_large(size: int, max_bytes: int) -> Problem:
    """Return the error for a request that exceeds the broker's message size limit."""
    return Problem(Code.TOO_LARGE, f"the request has {size} bytes, but {_describe_limit(max_bytes)}")


def response_too_large(size: int, max_bytes: int) -> Problem:
    """Return the error that an external AMQP client receives instead of an oversized response."""
    return Problem(
        Code.BAD_GATEWAY, f"the response has {size} bytes, but {_describe_limit(max_bytes)}", retryable=False
    )


def shrink_to_fit(body: bytes, max_bytes: int) -> bytes:
    """Shrink an oversized broker message: replace responses with error replies, and truncate a dead letter."""
    return b"".join([encode(_shrink_record(record, len(body), max_bytes)) for record in decode(body)])


def _shrink_record(record: Record, size: int, max_bytes: int) -> Record:
    match record:
        case Response():
            detail = f"the response ({record.status}) has {size} bytes, but {_describe_limit(max_bytes)}"
            return ErrorReply(
                id=record.id,
                code=Code.BAD_GATEWAY,
                detail=detail,
                retryable=False,
                served_by=record.served_by,
                failure_reason=record.failure_reason,
                callback=record.callback,
                traceparent=record.traceparent,
                tracestate=record.tracestate,
                baggage=record.baggage,
            )
        case DeadLetter():
            return _shrink_dead_letter(record, size, max_bytes)
        case _:
            return record


def _shrink_dead_letter(dead_letter: DeadLetter, size: int, max_bytes: int) -> DeadLetter:
    """Shrink the failed message inside a dead letter of `size` bytes: without loss if possible, else by truncation."""
    failed_message = dead_letter.body
    original_size = len(failed_message)
    with suppress(DecodeError):
        smaller_message = _without_unwrapped_bodies(failed_message)
        if len(smaller_message) < original_size:
            return replace(dead_letter, body=smaller_message)
    detail = f"{dead_letter.detail} (truncated from {original_size} bytes: {_describe_limit(max_bytes)})"
    excess_bytes = size - max_bytes + MESSAGE_GROWTH_MARGIN_BYTES
    truncated_message = _truncate_message(failed_message, original_size - excess_bytes)
    return replace(dead_letter, detail=detail, body=truncated_message, original_size=original_size)


def _without_unwrapped_bodies(message: bytes) -> bytes:
    """Shrink a message by dropping each HTTP body that was extracted from a native AMQP body.

    The native AMQP body is kept, so the sidecar can extract the HTTP body again.
    """
    records = [record.with_native_body() if isinstance(record, Request) else record for record in decode(message)]
    return b"".join(map(encode, records))


def _truncate_message(message: bytes, max_bytes: int) -> bytes:
    """Truncate a message to `max_bytes`, keeping it a valid record if possible."""
    try:
        (record,) = decode(message)
    except ValueError:  # the message is undecodable, or is a batch
        record = None
    if isinstance(record, Request | Response) and record.body:
        body_budget = max_bytes - (len(message) - len(record.body))
        if body_budget >= 0:
            return encode(replace(record, body=record.body[:body_budget]))
    return message[: max(0, max_bytes)]


def _describe_limit(max_bytes: int) -> str:
    return f"the broker accepts at most {max_bytes} bytes per message (its max_message_size)"


MAX_BATCH_BYTES = 64 * 1024
MAX_BATCH_REPLIES = 50
"""The maximum number of replies in a batch."""
MAX_BATCH_CALLS = 16


def split_into_batches[T](items: Iterable[T], get_size: Callable[[T], int], max_items: int) -> Iterator[list[T]]:
    """Yield `items` in order, in batches of at most `max_items` items and `MAX_BATCH_BYTES` bytes.

    An item that exceeds `MAX_BATCH_BYTES` forms a batch of its own.
    """
    batch: list[T] = []
    batch_bytes = 0
    for item in items:
        item_bytes = get_size(item)
        if batch and (len(batch) == max_items or batch_bytes + item_bytes > MAX_BATCH_BYTES):
            yield batch
            batch = []
            batch_bytes = 0
        batch.append(item)
        batch_bytes += item_bytes
    if batch:
        yield batch
