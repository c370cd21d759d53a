"""The wire format: messages round-trip, and arbitrary bytes either decode or raise DecodeError."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshq.core.errors import Code
from meshq.core.protocol.cause import Cause
from meshq.core.protocol.message import (
    CarriedValues,
    DeadLetter,
    DurableOptions,
    ErrorReply,
    Held,
    Lineage,
    NativeMessage,
    Record,
    Request,
    RequestReplyOptions,
    Response,
    StreamedBody,
    Uniqueness,
)
from meshq.core.protocol.message_codec import decode, encode
from meshq.core.protocol.wire import DecodeError
from tests.support.data.vectors.write_message_v1 import INVALID, MINIMAL_HEADER, VALID, record

ids = st.from_regex(r"[A-Za-z0-9_-]{1,64}", fullmatch=True)
names = st.from_regex(rb"[!#$%&'*+.^_`|~0-9A-Za-z-]{1,20}", fullmatch=True)
header_values = st.binary().map(lambda b: b.translate(None, bytes((*range(9), *range(10, 32), 127))))
header_lists = st.lists(st.tuples(names, header_values), max_size=20)
tokens = st.from_regex(r"[!-~]{0,63}", fullmatch=True)
texts = st.text(max_size=60)
numbers = st.integers(0, 2**53 - 1)
paths = st.from_regex(rb'/[!"$-~]{0,80}', fullmatch=True)
bodies = st.binary(max_size=300)
printable = st.text(st.characters(categories=["L", "N", "P", "S"], include_characters=" "), max_size=200)
short_tokens = st.from_regex(r"[!-~]{0,30}", fullmatch=True)

attempts = st.integers(1, 2**53 - 1)
optional_paths = st.just(b"") | paths
request_fields = {
    "id": ids,
    "method": st.sampled_from(["GET", "POST", "M-SEARCH", "x"]),
    "target": paths,
    "headers": header_lists,
    "body": st.none() | bodies,
    "caller": tokens,
    "verified_caller": tokens,
    "selector": texts,
    "unversioned": st.booleans(),
    "prefix": optional_paths,
    "deadline_ms": st.none() | numbers,
    "remaining_ms": st.none() | numbers,
    "key_forwarded": st.booleans(),
    "key_generated": st.booleans(),
    "key_origin": st.sampled_from(["", "0f" * 16]),
    "mirrored": st.booleans(),
    "native": st.none()
    | st.builds(NativeMessage, queue=printable, properties=bodies, error=texts, body=st.none() | bodies),
    "attempt": attempts,
    "selector_misses": numbers,
    "crash_count": numbers,
}
call_options = st.builds(
    RequestReplyOptions,
    needs_grant=st.booleans(),
    number=st.integers(0, 2**62),
    sent_ms=st.none() | numbers,
    accepts_stream=st.booleans(),
    target_port=st.sampled_from(["", "8080", "http"]),
    protocol=st.sampled_from(["", "grpc", "h2"]),
)
durable_options = st.builds(
    DurableOptions,
    accepted_ms=numbers,
    delay_seconds=numbers,
    key=printable,
    may_recur=st.booleans(),
    event=short_tokens,
    replay_ms=numbers,
    proof=short_tokens,
    submission=short_tokens,
    callback=optional_paths,
    reply_copy_to=short_tokens,
    labels=st.sampled_from(["", ",order=7,tenant=a b,"]),
    depth=numbers,
    waits=numbers,
    values=st.none() | st.builds(CarriedValues, fields=st.dictionaries(short_tokens, short_tokens, max_size=2)),
    unique=st.none() | st.builds(Uniqueness, key=short_tokens, order=short_tokens, is_forced=st.booleans()),
    lineage=st.none() | st.builds(Lineage, parent=ids, root=ids, depth=numbers),
    held=st.none()
    | st.builds(Held, queue=short_tokens, priority=st.none() | st.integers(0, 255), reservation=short_tokens),
    deferrals=numbers,
    first_deferred_ms=numbers,
    hops=numbers,
    replays=numbers,
)
request_reply_requests = st.builds(Request, delivery=call_options, **request_fields)
durable_requests = st.builds(Request, delivery=durable_options, retry_state=tokens, **request_fields)
streamed_requests = st.builds(
    Request,
    delivery=st.builds(
        RequestReplyOptions,
        accepts_stream=st.just(True),
        streamed_body=st.builds(
            StreamedBody, length=st.none() | numbers, is_tunnel=st.booleans(), expects_continue=st.booleans()
        ),
    ),
    **request_fields | {"method": st.just("GET"), "body": st.none(), "native": st.none()},
)
reply_fields = {
    "id": ids,
    "served_by": tokens,
    "failure_reason": tokens,
    "callback": optional_paths,
    "traceparent": tokens,
    "tracestate": tokens,
    "baggage": tokens,
}
responses = st.builds(
    Response,
    status=st.integers(200, 999),
    headers=header_lists,
    body=bodies,
    attempt=attempts,
    trailers=st.just(()) | header_lists.filter(bool),
    **reply_fields,
)
error_replies = st.builds(ErrorReply, code=st.sampled_from(Code), detail=texts, retryable=st.booleans(), **reply_fields)
dead_letters = st.builds(
    DeadLetter,
    id=ids,
    has_own_values=st.booleans(),
    reason=tokens,
    detail=texts,
    queue=texts,
    at_ms=numbers,
    instance=tokens,
    body=bodies,
    status=st.none() | numbers,
    excerpt=st.binary(max_size=1024),
    attempts=numbers,
    sender=tokens,
    original_size=numbers,
    cause=st.none() | st.builds(Cause, texts, texts, texts, texts),
)
messages: st.SearchStrategy[Record] = st.one_of(
    request_reply_requests, streamed_requests, durable_requests, responses, error_replies, dead_letters
)


@pytest.mark.slow
@given(st.lists(messages, min_size=1, max_size=5))
def test_messages_round_trip_through_wire_format(batch: list[Record]) -> None:
    assert decode(b"".join(map(encode, batch))) == batch


def assert_round_trips_or_is_rejected(data: bytes) -> None:
    """Assert that `data` decodes to messages that can be encoded again, or raises DecodeError."""
    try:
        decoded = decode(data)
    except DecodeError:
        return
    assert decode(b"".join(map(encode, decoded))) == decoded


@given(st.binary(max_size=400))
def test_arbitrary_bytes_decode_or_raise_decode_error(data: bytes) -> None:
    assert_round_trips_or_is_rejected(data)


@given(st.binary(max_size=300), st.binary(max_size=20))
def test_arbitrary_header_bytes_decode_or_raise_decode_error(header: bytes, payload: bytes) -> None:
    assert_round_trips_or_is_rejected(record(header, payload))


scalars = st.none() | st.booleans() | st.integers(-(2**63), 2**64 - 1) | st.floats() | texts | st.binary(max_size=30)
values = st.recursive(scalars, lambda inner: st.lists(inner, max_size=4) | st.dictionaries(texts, inner, max_size=4))
keys = st.sampled_from("kimphefsdwnocytrqaxvbjuz") | texts
kinds = st.sampled_from("qrfx")


@pytest.mark.slow
@given(st.dictionaries(keys, values, max_size=12), kinds, ids, st.binary(max_size=20))
def test_arbitrary_header_map_decodes_or_raises_decode_error(
    header: dict[str, object], kind: str, message_id: str, payload: bytes
) -> None:
    assert_round_trips_or_is_rejected(record(header, payload))
    assert_round_trips_or_is_rejected(record(header | {"k": kind, "i": message_id}, payload))


seeds = st.sampled_from(
    [b"".join(map(encode, batch)) for batch in VALID.values()]
    + [wire for wire, _ in INVALID.values() if len(wire) < 500]
)


@given(st.dictionaries(st.sampled_from("axvbrjfswd"), values | tokens | paths | numbers, max_size=6))
def test_durable_request_with_arbitrary_fields_decodes_or_raises_decode_error(fields: dict[str, object]) -> None:
    assert_round_trips_or_is_rejected(record(MINIMAL_HEADER | fields | {"do": {"k": "d", "a": 1} | fields}))


@given(seeds, st.data())
def test_mutated_valid_message_decodes_or_raises_decode_error(wire: bytes, data: st.DataObject) -> None:
    mutated = bytearray(wire)
    for _ in range(data.draw(st.integers(1, 4))):
        at = data.draw(st.integers(0, len(mutated)))
        match data.draw(st.sampled_from(["flip", "cut", "insert", "drop"])):
            case "flip" if at < len(mutated):
                mutated[at] ^= 1 << data.draw(st.integers(0, 7))
            case "cut":
                del mutated[at:]
            case "insert":
                mutated[at:at] = data.draw(st.binary(max_size=8))
            case _:
                del mutated[at : at + 1]
    assert_round_trips_or_is_rejected(bytes(mutated))
