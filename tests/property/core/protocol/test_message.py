"""The wire format: messages round-trip, and arbitrary bytes either decode or raise DecodeError."""

from hypothesis import given
from hypothesis import strategies as st

from meshq.core.errors import Code
from meshq.core.protocol.cause import Cause
from meshq.core.protocol.message import (
    DeadLetter,
    ErrorReply,
    Lineage,
    Message,
    NativeMessage,
    Request,
    Response,
    StreamedBody,
    Turn,
)
from meshq.core.protocol.message_codec import DecodeError, decode, encode
from tests.data.vectors.write_message_v1 import INVALID, VALID, record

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

common_fields = (
    ids,
    st.sampled_from(["GET", "POST", "M-SEARCH", "x"]),
    paths,
    header_lists,
    st.none() | bodies,
    tokens,
    texts,
    st.none() | numbers,
    st.none() | numbers,
    st.integers(1, 2**53 - 1),
    numbers,
    tokens,
)
empty_string = st.just("")
trailing_fields = (st.booleans(), numbers, st.booleans(), st.just(b"") | paths, numbers)
natives = st.none() | st.builds(NativeMessage, printable, bodies, texts, st.none() | bodies)
non_durable_fields = (st.none(), printable, empty_string, st.just(b""), empty_string, st.just(0))
durable_fields = (numbers, printable, short_tokens, st.just(b"") | paths, short_tokens, numbers)
no_detached_body = {"streamed_body": st.none(), "blob": st.none()}
request_reply_requests = st.builds(
    Request,
    *common_fields,
    *non_durable_fields,
    *trailing_fields,
    retry_state=empty_string,
    native=natives,
    delay_seconds=st.just(0),
    submission=empty_string,
    hops=st.just(0),
    proof=empty_string,
    deferrals=st.just(0),
    first_deferred_ms=st.just(0),
    number=st.integers(0, 2**62),
    sent_ms=st.none() | numbers,
    target_port=st.sampled_from(["", "8080", "http"]),
    protocol=st.sampled_from(["", "grpc", "h2"]),
    labels=empty_string,
    lineage=st.none(),
    turn=st.none(),
    **no_detached_body,
)
durable_requests = st.builds(
    Request,
    *common_fields,
    *durable_fields,
    *trailing_fields,
    target_port=st.just(""),
    protocol=empty_string,
    labels=st.sampled_from(["", ",order=7,tenant=a b,"]),
    lineage=st.none() | st.builds(Lineage, st.just("parent"), st.just("root"), numbers),
    turn=st.none() | st.builds(Turn, st.text("abc", max_size=32), numbers),
    retry_state=tokens,
    native=natives,
    delay_seconds=numbers,
    submission=st.text("abc", max_size=32),
    hops=numbers,
    proof=st.text("abc", max_size=32),
    deferrals=numbers,
    first_deferred_ms=numbers,
    number=st.just(0),
    sent_ms=st.none(),
    **no_detached_body,
)
streamed_requests = st.builds(
    lambda request, body: request._replace(method="GET", body=None, native=None, sent_ms=1, streamed_body=body),
    request_reply_requests,
    st.builds(StreamedBody, st.none() | numbers, st.booleans(), st.booleans()),
)
result_fields = (tokens, st.just(b"") | paths, tokens, tokens, tokens)
responses = st.builds(
    Response,
    ids,
    st.integers(200, 999),
    header_lists,
    bodies,
    tokens,
    st.integers(1, 2**53 - 1),
    *result_fields,
    st.none(),
    st.just(()) | header_lists.filter(bool),
)
error_replies = st.builds(ErrorReply, ids, st.sampled_from(Code), texts, st.booleans(), tokens, *result_fields)
dead_letters = st.builds(
    DeadLetter,
    ids,
    tokens,
    texts,
    texts,
    numbers,
    tokens,
    bodies,
    st.none() | numbers,
    st.binary(max_size=1024),
    numbers,
    tokens,
    numbers,
    st.none() | st.builds(Cause, texts, texts, texts, texts),
)
messages: st.SearchStrategy[Message] = st.one_of(
    request_reply_requests, streamed_requests, durable_requests, responses, error_replies, dead_letters
)


@given(st.lists(messages, min_size=1, max_size=5))
def test_messages_round_trip_through_wire_format(batch: list[Message]) -> None:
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


@given(st.dictionaries(keys, values, max_size=12), kinds, ids, st.binary(max_size=20))
def test_arbitrary_header_map_decodes_or_raises_decode_error(
    header: dict[str, object], kind: str, message_id: str, payload: bytes
) -> None:
    assert_round_trips_or_is_rejected(record(header, payload))
    assert_round_trips_or_is_rejected(record(header | {"k": kind, "i": message_id}, payload))


seeds = st.sampled_from(
    [b"".join(map(encode, batch)) for _, batch in VALID] + [wire for _, wire in INVALID if len(wire) < 500]
)


durable_headers = st.fixed_dictionaries({"a": st.none() | numbers, "m": st.just("GET"), "p": paths, "h": st.just([])})


@given(
    durable_headers, st.dictionaries(st.sampled_from("xvbrjfswd"), values | tokens | paths | numbers, max_size=6), ids
)
def test_durable_request_with_arbitrary_fields_decodes_or_raises_decode_error(
    header: dict[str, object], more: dict[str, object], message_id: str
) -> None:
    assert_round_trips_or_is_rejected(record(more | header | {"k": "q", "i": message_id}))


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
