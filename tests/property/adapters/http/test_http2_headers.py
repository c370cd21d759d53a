"""Headers in HTTP/2: what hpack writes is read, what is written hpack reads, and the rules are those of HTTP/1.1."""

import pytest
from hpack import Decoder, Encoder
from hypothesis import given
from hypothesis import strategies as st

from meshq.adapters.http.field_blocks import FieldDecoder, encode
from meshq.adapters.http.frames import ClientFault
from meshq.adapters.http.request import HEAD_END, Limits, MalformedRequest, RequestHead, parse_fields, parse_head
from meshq.core.http import Headers, controls

KNOWN = [b":method", b":path", b"accept", b"cookie", b"content-length", b"set-cookie", b"x-a", b"x-" + b"b" * 200]
FIELDS = st.lists(
    st.tuples(st.sampled_from(KNOWN), st.sampled_from([b"", b"GET", b"/", b"1" * 300, b"z" * 5000]) | st.binary(max_size=20)),
    max_size=8,
)  # fmt: skip


@given(st.lists(st.tuples(FIELDS, st.booleans(), st.sampled_from([None, None, 0, 100, 4096])), max_size=8))
def test_headers_are_read_as_they_were_written(headers: list[tuple[Headers, bool, int | None]]) -> None:
    """Later ones refer to earlier ones, through tables that both ends change in the same way."""
    encoder, decoder = Encoder(), FieldDecoder(100_000)
    for fields, huffman, size in headers:
        if size is not None:
            encoder.header_table_size = size
        assert decoder.decode(encoder.encode(fields, huffman)) == fields


@given(st.sampled_from([200, 404, 418]), FIELDS, st.sampled_from([b"0", b"9" * 200]))
def test_answers_are_read_by_others(status: int, fields: Headers, length: bytes) -> None:
    block = encode(status, fields, length)
    told = [(name, value.strip(b" \t")) for name, value in fields if name != b"content-length"]
    if any(name.startswith(b":") or controls(value) for name, value in told):
        assert block is None
    else:
        assert block is not None
        assert Decoder().decode(block, raw=True) == [(b":status", b"%d" % status), *told, (b"content-length", length)]


@given(
    st.lists(st.binary(max_size=30) | st.sampled_from([b"\x82\x84", b"\x40\x01a\x01b", b"\xbe", b"\x20"]), max_size=5)
)
def test_any_bytes_are_a_header_or_end_the_connection(blocks: list[bytes]) -> None:
    ours, theirs = FieldDecoder(1000), Decoder(1000)
    for block in blocks:
        try:
            fields = ours.decode(block)
        except ClientFault:
            return
        assert list(theirs.decode(block, raw=True)) == fields


VALUES = [
    b"", b"1", b"5", b"+5", b"a b", b" a", b"a\t", b"a\r\nx: y", b"\0", b"\xff", b"100-continue", b"shop.example", b"shop.example:80",
    b"root@shop.example", b"trailers",
]  # fmt: skip
NAMES = [b"host", b"content-length", b"expect", b"accept", b"x-a", b"X-A", b"x a", b"", b"x:", b"te", b"connection"]
TARGETS = [b"/", b"/a?b", b"*", b"", b"a", b"/ ", b"/\xff", b"/#", b"http://shop.example/", b"shop.example:80"]


def as_http1(method: bytes, target: bytes, fields: Headers) -> RequestHead | int:
    """Or the status of its refusal."""
    lines = [b"%b %b HTTP/1.1" % (method, target), *[b"%b: %b" % field for field in fields]]
    try:
        return parse_head(b"\r\n".join(lines) + HEAD_END, Limits())
    except MalformedRequest as fault:
        return fault.status


@given(
    st.sampled_from([b"GET", b"POST", b"OPTIONS", b"", b"G T", b"G\r\n"]),
    st.sampled_from(TARGETS),
    st.lists(st.tuples(st.sampled_from(NAMES), st.sampled_from(VALUES)), max_size=4),
)
def test_no_request_is_taken_that_http1_would_refuse(method: bytes, target: bytes, fields: Headers) -> None:
    try:
        head = parse_fields([(b":method", method), (b":scheme", b"http"), (b":path", target), *fields], False, Limits())
    except MalformedRequest:
        return
    assert as_http1(method, target, fields) == head


def test_a_header_that_grows_when_it_is_read_ends_the_connection() -> None:
    """Many small references to a large field."""
    decoder = FieldDecoder(10_000)
    assert decoder.decode(b"\x40\x01a\x7f\xa1\x0f" + bytes(2080))[0][1] == bytes(2080)
    with pytest.raises(ClientFault, match="more than 10000 bytes"):
        decoder.decode(b"\xbe" * 10)
