"""Appends new test vectors to message-v1.json: `python -m tests.support.data.vectors.write_message_v1`.

It refuses to change an existing vector, which would break other releases (docs/internals/stored-formats.md).
"""

import struct
from enum import Enum
from pathlib import Path
from typing import Any

import msgpack
import msgspec
from msgspec import Struct
from msgspec.structs import asdict, replace

from meshq.core.errors import Code
from meshq.core.protocol import frames
from meshq.core.protocol.blobs import BlobRef
from meshq.core.protocol.cause import Cause
from meshq.core.protocol.frames import CallAddress
from meshq.core.protocol.message import (
    Arrival,
    CarriedValues,
    DeadLetter,
    DurableOptions,
    ErrorReply,
    NativeMessage,
    Record,
    Request,
    Response,
    StreamedBody,
    Uniqueness,
)
from meshq.core.protocol.message_codec import decode, encode
from tests.support.data.vectors.append_only import append_vectors
from tests.support.frames import CALL_FRAME_TYPES, build_frame

VECTORS_FILE = Path(__file__).with_name("message-v1.json")

ADDRESS = CallAddress(service="orders", inbox=2**52, number=7)
MINIMAL_REQUEST = Request(id="m1", method="GET", target=b"/", headers=[], caller="checkout")
FULL_REQUEST = Request(
    id="0123456789abcdef0123456789ABCDEF",
    method="POST",
    target=b"/orders/7%2F8?q=a+b&c=%C3%A9",
    headers=[(b"Host", b"orders.mesh"), (b"X-Tag", b"1"), (b"x-tag", b"2"), (b"X-Latin", b"caf\xe9")],
    body=b'{"total": 7}\r\n\x00\xff',
    caller="checkout",
    selector="^2.1",
    deadline_ms=1_700_000_030_000,
    remaining_ms=30_000,
    attempt=3,
    selector_misses=2,
    verified_caller="checkout",
)
RESPONSE = Response(
    id="m1",
    status=200,
    headers=[(b"Content-Type", b"text/plain")],
    body=b"hello",
    served_by="orders/2.1.0/orders-7d9f-k3m2qa",
)
ERROR_REPLY = ErrorReply(
    id="m1", code=Code.DEADLINE, detail="keine Antwort – 30 s", retryable=True, served_by="orders/2.1.0/i-1"
)
DEAD_LETTER = DeadLetter(
    id="m1",
    reason="undecodable",
    detail="field i is not a message id",
    queue="meshq.orders.v2.call",
    at_ms=1_700_000_000_123,
    instance="orders/2.1.0/i-1",
    body=b"\x00\x01",
)

DURABLE_REQUEST = replace(
    MINIMAL_REQUEST, id="m3", method="POST", body=b"x", delivery=DurableOptions(accepted_ms=1_700_000_000_000)
)
FULL_DURABLE_REQUEST = replace(
    FULL_REQUEST,
    remaining_ms=None,
    delivery=DurableOptions(
        accepted_ms=1_700_000_000_001,
        key="customer-17",
        callback=b"/done?order=7",
        reply_copy_to="checkout.i-1.0a1b",
        replays=2,
    ),
)
EVENT = replace(DURABLE_REQUEST, target=b"/").with_delivery(key="k", event="payments.settled.v1", replays=1)
RESULT = replace(
    RESPONSE,
    status=422,
    attempt=5,
    failure_reason="rejected",
    callback=b"/done",
    traceparent=f"00-{'1' * 32}-{'2' * 16}-01",
)
ERROR_RESULT = replace(ERROR_REPLY, failure_reason="attempts", callback=b"/")
FULL_DEAD_LETTER = replace(
    DEAD_LETTER, reason="attempts", status=503, excerpt=b'{"out": "of stock"}\xff', attempts=5, sender="checkout"
)


BLOB = BlobRef(key="checkout/call/orders/m3.0a1b", size=2**33, sha256=bytes(32))
NATIVE = NativeMessage(queue="invoices", properties=b"\x00\x00", body=b'["x"]')
STREAMING_REQUEST = MINIMAL_REQUEST.with_delivery(accepts_stream=True)

VALID: dict[str, list[Record]] = {
    "call: minimal": [MINIMAL_REQUEST],
    "call: all common fields": [FULL_REQUEST],
    "call: empty body": [replace(MINIMAL_REQUEST, method="POST", body=b"")],
    "call: POST without a body": [replace(MINIMAL_REQUEST, method="POST")],
    "call: asterisk-form target": [replace(MINIMAL_REQUEST, method="OPTIONS", target=b"*")],
    "call: largest numbers": [
        replace(MINIMAL_REQUEST, deadline_ms=2**53 - 1, remaining_ms=2**53 - 1, attempt=2**53 - 1)
    ],
    "call: body that looks like a record": [replace(MINIMAL_REQUEST, body=b"\x01" + bytes(8))],
    "call: mirrored": [replace(MINIMAL_REQUEST, mirrored=True)],
    "call: forwarded idempotency key": [replace(MINIMAL_REQUEST, key_forwarded=True)],
    "call: generated idempotency key": [replace(MINIMAL_REQUEST, key_generated=True)],
    "call: generated idempotency key with an origin": [
        replace(MINIMAL_REQUEST, key_generated=True, key_origin="0f" * 16)
    ],
    "call: path prefix": [replace(MINIMAL_REQUEST, prefix=b"/v1/call/orders@%5E2")],
    "call: retried after a crash": [replace(MINIMAL_REQUEST, attempt=2, crash_count=1)],
    "call: unversioned": [replace(MINIMAL_REQUEST, unversioned=True)],
    "call: needs a grant": [MINIMAL_REQUEST.with_delivery(needs_grant=True, number=2**62 - 1, sent_ms=1)],
    "call: captured": [replace(MINIMAL_REQUEST, target=b"/\xc3\xa9").with_delivery(target_port="http", protocol="h2")],
    "call: accepts a streamed response": [STREAMING_REQUEST],
    "call: streamed body": [
        STREAMING_REQUEST.with_delivery(streamed_body=StreamedBody(length=2**33, expects_continue=True))
    ],
    "call: WebSocket": [STREAMING_REQUEST.with_delivery(streamed_body=StreamedBody(length=None, is_tunnel=True))],
    "job: minimal": [DURABLE_REQUEST],
    "job: ordered and replayed, with a callback": [FULL_DURABLE_REQUEST],
    "job: non-ASCII ordering key": [DURABLE_REQUEST.with_delivery(key="customer 17 \u2013 \u00e9")],
    "job: longest ordering key": [DURABLE_REQUEST.with_delivery(key="\u00e9" * 200)],
    "job: accepted at time 0": [DURABLE_REQUEST.with_delivery(accepted_ms=0)],
    "job: delayed": [DURABLE_REQUEST.with_delivery(delay_seconds=90)],
    "job: result TTL": [DURABLE_REQUEST.with_delivery(result_ttl_ms=90_000)],
    "job: mirrored": [replace(DURABLE_REQUEST, mirrored=True)],
    "job: retry state": [replace(DURABLE_REQUEST, attempt=2, retry_state="1a2b-1,1a2b-1")],
    "job: with its arrival": [
        DURABLE_REQUEST.with_delivery(arrival=Arrival(queue="meshq.ocr.v1.work", at_ms=1_800_000_000_000))
    ],
    "job: deferred": [DURABLE_REQUEST.with_delivery(deferrals=2, first_deferred_ms=1_800_000_000_000)],
    "job: unique, with its sender's depth": [DURABLE_REQUEST.with_delivery(depth=2)],
    "job: unique": [DURABLE_REQUEST.with_delivery(unique=Uniqueness(key="0c1d", order="0e2f:3"))],
    "job: timer of a wait": [
        DURABLE_REQUEST.with_delivery(waits=1, values=CarriedValues(fields={"draft": "[1]", "@approval": "9 8"}))
    ],
    "dead letter: with its service's own values": [replace(DEAD_LETTER, has_own_values=True)],
    "job: stored body": [replace(DURABLE_REQUEST, body=None).with_delivery(blob=BLOB)],
    "event: ordered": [EVENT],
    "event: copied from its log": [EVENT.with_delivery(replay_ms=1_700_000_000_002)],
    "event: barrier in a filter's queue": [EVENT.with_delivery(barrier_for="9f2c")],
    "native message: undecodable properties": [
        replace(DURABLE_REQUEST, native=NativeMessage(queue="", properties=b"\x10\x00\x02", error="too deep"))
    ],
    "native message: two bodies": [replace(DURABLE_REQUEST, native=NATIVE)],
    "native message: only the original body": [replace(DURABLE_REQUEST, body=None, native=NATIVE)],
    "response: with a body": [RESPONSE],
    "response: minimal": [Response(id="m1", status=204, headers=[])],
    "response: second attempt": [replace(RESPONSE, status=503, attempt=2)],
    "response: trailers": [replace(RESPONSE, trailers=[(b"grpc-status", b"0")])],
    "result: dead-lettered job": [RESULT],
    "result: successful job with a callback": [replace(RESULT, failure_reason="")],
    "result: tracestate and baggage": [replace(RESULT, tracestate="a=1, b=2", baggage="user=7")],
    "result: error reply": [ERROR_RESULT],
    "error reply: with details": [ERROR_REPLY],
    "error reply: not retryable": [ErrorReply(id="m1", code=Code.NO_INSTANCE, retryable=False)],
    "dead letter: undecodable message": [DEAD_LETTER],
    "dead letter: empty message": [replace(DEAD_LETTER, body=b"", detail="", instance="", at_ms=0)],
    "dead letter: with a response": [FULL_DEAD_LETTER],
    "dead letter: truncated": [replace(DEAD_LETTER, original_size=600_000)],
    "dead letter: with a cause": [replace(DEAD_LETTER, cause=Cause("KeyError", "'é'", "a.py:6 in f", "a\nb\n"))],
    "dead letter: longest excerpt": [replace(FULL_DEAD_LETTER, excerpt=b"\0" * 1024)],
    "batch: two calls": [MINIMAL_REQUEST, replace(MINIMAL_REQUEST, id="m2", body=b"x")],
    "batch: different kinds": [FULL_REQUEST, RESPONSE, ERROR_REPLY, DEAD_LETTER],
    "batch: results": [RESULT, ERROR_RESULT, replace(RESULT, id="m2", failure_reason="", callback=b"")],
    "frames: about a call": [
        build_frame(frame_type, "m1", ADDRESS, from_caller=False, number=3, copy=6, size=5, body=b"x")
        for frame_type in CALL_FRAME_TYPES
    ],
    "frames: about an instance": [
        frames.Waiting(count=3, priority=4),
        frames.Room(service="orders", inbox=9, count=2),
        frames.Ping(),
        frames.Pong(service="orders", inbox=9),
        frames.Purged(queue="meshq.orders.v1.call"),
        frames.Permit(service="orders", id="5f0c2a", action="renew", allowances={"9b1d47": 4}, depth=1),
    ],
    "frames: upgrade": [frames.Head(id="m1", address=ADDRESS, sequence=0, is_upgrade=True)],
    "frames: end with an error and trailers": [
        frames.End(id="m1", address=ADDRESS, from_caller=True, sequence=3, error="failed", trailers=[(b"a", b"0")])
    ],
}


def record(header: Any, payload: bytes = b"", version: int = 1) -> bytes:
    """Build a record without meshq's encoder. A header of type `bytes` is used unchanged."""
    packed: bytes = header if isinstance(header, bytes) else msgpack.packb(header)
    return struct.pack(">BII", version, len(packed), len(payload)) + packed + payload


MINIMAL_HEADER = {"k": "q", "i": "m1", "m": "GET", "p": b"/", "h": []}
"""The header of the smallest request."""
_END_HEADER = {"k": "end", "id": "m1", "address": ["orders", 9, 1], "from_caller": False, "sequence": 0}
_STREAMED_CALL = {"k": "c", "as": True, "sb": [1, False, False]}
_NATIVE_WITH_BODY = ["invoices", b"", "", b""]

# Each of these returns a valid record, except for the wire keys that it is given.


def _request(payload: bytes = b"", **keys: Any) -> bytes:
    return record(MINIMAL_HEADER | keys, payload)


def _job(payload: bytes = b"", **option_keys: Any) -> bytes:
    return _request(payload, do={"k": "d", "a": 1} | option_keys)


def _response(**keys: Any) -> bytes:
    return record({"k": "r", "i": "m1", "s": 200, "h": []} | keys)


def _error_reply(**keys: Any) -> bytes:
    return record({"k": "f", "i": "m1", "c": "deadline"} | keys)


def _dead_letter(**keys: Any) -> bytes:
    return record({"k": "x", "i": "m1", "c": "rejected"} | keys)


def _without(header: dict[str, Any], missing_key: str) -> bytes:
    return record({key: value for key, value in header.items() if key != missing_key})


def _request_with_entry(encoded_entry: bytes) -> bytes:
    return record(b"\x86" + msgpack.packb(MINIMAL_HEADER)[1:] + encoded_entry)


LENIENT: dict[str, bytes] = {
    "call: unknown keys": _request(zz=[1, {"a": None}], new=b"x"),
    "call: only required keys": _request(),
    "call: keys in another order": record(dict(reversed(MINIMAL_HEADER.items()))),
    "call: integer in a wider encoding": _request_with_entry(b"\xa1n\xcf" + bytes(7) + b"\x02"),
    "call: payload without the body key": _request(b"x"),
    "call: durable options are ignored": _request(do={"k": "c", "v": 1, "b": b"no path", "r": "two\nlines", "j": -1}),
    "call: explicit defaults": _request(z=False, d=None),
    "job: call options are ignored": _job(sb=[1, False, False]),
    "response: unknown status": _response(s=799),
    "error reply: only required keys": _error_reply(),
    "error reply: unknown code": _error_reply(c="oops", t="why", r=True),
    "dead letter: only required keys": _dead_letter(),
    "dead letter: explicit defaults": _dead_letter(s=None, e=b"", n=0),
    "frames: unknown return reason": record(_END_HEADER | {"k": "release", "reason": "new"}),
}
"""Valid records that were not written by meshq's encoder."""

INVALID: dict[str, tuple[bytes, str]] = {
    "empty message": (b"", "truncated record"),
    "truncated prefix": (_request()[:8], "truncated record"),
    "truncated header": (_request()[:-1], "needs"),
    "truncated payload": (_request(b"xyz")[:-1], "needs"),
    "data after the record": (_request() + b"\x01", "truncated record"),
    "another wire version": (record(MINIMAL_HEADER, version=3), "version 3"),
    "header longer than the message": (b"\x01\xff\xff\xff\xff\x00\x00\x00\x00", "needs"),
    "header above the size limit": (_request(zz=b"x" * 2**18)[:64], "needs"),
    "payload longer than the message": (b"\x01\x00\x00\x00\x01\xff\xff\xff\xff\x80", "needs"),
    "header that is not MessagePack": (record(b"\xc1"), "invalid opcode"),
    "empty header": (record(b""), "truncated"),
    "two values in the header": (record(msgpack.packb(MINIMAL_HEADER) + b"\xc0"), "trailing characters"),
    "header that is not a map": (record([1, 2]), "got `array`"),
    "key that is not a string": (_request_with_entry(b"\x01\x02"), "Expected `str`"),
    "invalid UTF-8": (_request_with_entry(b"\xa1s\xa1\xff"), "UTF-8"),
    "extension type": (_request(i=msgpack.ExtType(5, b"\0")), "got `ext`"),
    "valid record before an invalid one": (_request() + _without(MINIMAL_HEADER, "i"), "field `i`"),
    "missing ID": (_without(MINIMAL_HEADER, "i"), "field `i`"),
    "ID with a space": (_request(i="m 1"), "$.i"),
    "ID with a final line break": (_request(i="m1\n"), "$.i"),
    "ID of 65 characters": (_request(i="m" * 65), "$.i"),
    "call with the ID of a job": (_request(i="0" * 48), "ID of a job"),
    "job ID without its proof": (_request(i="0" * 48, do={"k": "d", "a": 1}), "not its proof"),
    "missing kind": (_without(MINIMAL_HEADER, "k"), "field `k`"),
    "unknown kind": (_request(k="z"), "$.k"),
    "kind that is not a string": (_request(k=[[[]]]), "$.k"),
    "unknown kind of options": (_request(do={"k": "z"}), "$.do.k"),
    "method with a space": (_request(m="GET /"), "HTTP method"),
    "empty target": (_request(p=b""), "invalid path"),
    "target as a string": (_request(p="/"), "$.p"),
    "absolute-form target": (_request(p=b"http://a/"), "invalid path"),
    "target with a line break": (_request(p=b"/\r\nX: y"), "invalid path"),
    "target with a fragment": (_request(p=b"/a#b"), "invalid path"),
    "non-ASCII target": (_request(p=b"/\xc3\xa9"), "non-ASCII"),
    "asterisk-form target for GET": (_request(p=b"*"), "invalid path"),
    "missing HTTP headers": (_without(MINIMAL_HEADER, "h"), "field `h`"),
    "too many HTTP headers": (_request(h=[[b"A", b""]] * 513), "length <= 512"),
    "HTTP header without a value": (_request(h=[[b"A"]]), "$.h[0]"),
    "HTTP header as strings": (_request(h=[["A", "b"]]), "$.h[0][0]"),
    "HTTP header with a line break": (_request(h=[[b"A", b"b\nC: d"]]), "request header"),
    "HTTP header with a control character": (_request(h=[[b"A", b"\x0b"]]), "request header"),
    "HTTP header name with a space": (_request(h=[[b"X Y", b"z"]]), "request header"),
    "HTTP header name with a colon": (_request(h=[[b"A", b"b"], [b"X:Y", b"z"]]), "request header"),
    "HTTP header name with a NUL": (_request(h=[[b"A\0", b"b"]]), "request header"),
    "empty HTTP header name": (_request(h=[[b"A", b"b"], [b"", b"z"], [b"C", b"d"]]), "request header"),
    "HTTP header name above 8 KiB": (_request(h=[[b"A" * 8193, b"b"]]), "request header"),
    "caller with a line break": (_request(f="a\r\nX: y"), "$.f"),
    "caller that is too long": (_request(f="a" * 105), "$.f"),
    "negative deadline": (_request(d=-1), "$.d"),
    "deadline of 2^53": (_request(d=2**53), "$.d"),
    "attempt as a boolean": (_request(n=True), "$.n"),
    "attempt as a float": (_request(n=1.0), "$.n"),
    "mirror flag as a number": (_request(z=1), "$.z"),
    "forwarded-key flag as a number": (_request(g=2), "$.g"),
    "relative prefix": (_request(u=b"v1/call/orders"), "invalid path"),
    "prefix with a line break": (_request(u=b"/v1\r\nX: y"), "invalid path"),
    "call with a retry state": (_request(y="1a2b-1"), "retry state"),
    "request body in the header": (_request(e=b"x"), "$.e"),
    "native body in the header": (_request(msgpack.packb([b"a", b"b"]), am=["", b"", "", b"x"]), "$.am[3]"),
    "two-body payload that is missing": (_request(am=_NATIVE_WITH_BODY), "truncated"),
    "two-body payload with one body": (_request(msgpack.packb([b"a"]), am=_NATIVE_WITH_BODY), "length 2"),
    "two-body payload with a string": (_request(msgpack.packb([b"a", "b"]), am=_NATIVE_WITH_BODY), "$[1]"),
    "streamed body whose caller accepts no frames": (_request(do=_STREAMED_CALL | {"as": False}), "no stream frames"),
    "streamed body and a payload": (_request(b"x", do=_STREAMED_CALL), "both a streamed body"),
    "WebSocket for POST": (_request(m="POST", do=_STREAMED_CALL | {"sb": [None, True]}), "not GET"),
    "stored body and a payload": (_job(b"x", bl=[BLOB.key, 1, bytes(32)]), "both a stored body"),
    "stored body with a relative key": (_job(bl=["a/../b", 1, bytes(32)]), "invalid key"),
    "stored body with a short digest": (_job(bl=[BLOB.key, 1, bytes(31)]), "$.do.bl[2]"),
    "negative acceptance time": (_job(a=-1), "$.do.a"),
    "acceptance time as a string": (_job(a="now"), "$.do.a"),
    "negative stream replay time": (_job(l=-1), "$.do.l"),
    "negative replay count": (_job(j=-1), "$.do.j"),
    "empty ordering key": (_job(x=""), "$.do.x"),
    "ordering key of 201 characters": (_job(x="k" * 201), "$.do.x"),
    "ordering key with a line break": (_job(x="a\r\nX: y"), "unprintable"),
    "ordering key with a line separator": (_job(x="a\u2028b"), "unprintable"),
    "ordering key as bytes": (_job(x=b"k"), "$.do.x"),
    "event topic with a line break": (_job(v="a\nb"), "$.do.v"),
    "event topic that is too long": (_job(v="a" * 201), "$.do.v"),
    "callback as a string": (_job(b="/done"), "$.do.b"),
    "callback to another host": (_job(b=b"http://elsewhere/"), "callback"),
    "callback with a line break": (_job(b=b"/done\r\nX: y"), "callback"),
    "reply routing key with a space": (_job(r="a b"), "$.do.r"),
    "reply routing key that is too long": (_job(r="a" * 256), "$.do.r"),
    "response: informational status": (_response(s=100), "$.s"),
    "response: four-digit status": (_response(s=1000), "$.s"),
    "response: body in the header": (_response(e=b"x"), "$.e"),
    "response: HTTP header name with a space": (_response(h=[[b"X Y", b"z"]]), "response header"),
    "response: too many trailers": (_response(tr=[[b"A", b""]] * 513), "length <= 512"),
    "response: instance with a line break": (_response(y="a\r\nX: y"), "$.y"),
    "response: failure reason with a line break": (_response(f="a\nb"), "$.f"),
    "response: relative callback": (_response(b=b"done"), "callback"),
    "response: baggage with a line break": (_response(a="a\nb"), "$.a"),
    "error reply: missing code": (record({"k": "f", "i": "m1"}), "field `c`"),
    "error reply: code with a space": (_error_reply(c="oh no"), "$.c"),
    "error reply: retryable as a number": (_error_reply(r=1), "$.r"),
    "error reply: failure reason as a number": (_error_reply(f=1), "$.f"),
    "error reply: callback with a space": (_error_reply(b=b"/a b"), "callback"),
    "dead letter: missing reason": (record({"k": "x", "i": "m1"}), "field `c`"),
    "dead letter: status as a string": (_dead_letter(s="422"), "$.s"),
    "dead letter: excerpt as a string": (_dead_letter(e="no"), "$.e"),
    "dead letter: excerpt that is too long": (_dead_letter(e=b"x" * 1025), "$.e"),
    "dead letter: cause without a type": (_dead_letter(x=[]), "$.x"),
    "dead letter: negative attempt count": (_dead_letter(n=-1), "$.n"),
    "dead letter: sender with a line break": (_dead_letter(u="a\nb"), "$.u"),
    "frame: unknown type": (record(_END_HEADER | {"k": "push"}), "$.k"),
    "frame: missing address": (_without(_END_HEADER, "address"), "field `address`"),
    "frame: trailer with a line break": (record(_END_HEADER | {"trailers": [[b"a", b"\n"]]}), "trailer has"),
}
"""Each message has one defect, and comes with a part of the error text that this defect must cause."""


def as_json(value: Any) -> Any:
    """Convert a record to JSON values, with field names instead of wire keys and with bytes in hexadecimal."""
    match value:
        case bytes():
            return value.hex()
        case Cause():
            return msgspec.json.decode(msgspec.json.encode(value))  # the released vectors show it as an array
        case Struct():
            return {"kind": type(value).__name__} | {name: as_json(item) for name, item in asdict(value).items()}
        case Enum():
            return value.value
        case list() | tuple():
            return [as_json(item) for item in value]
    return value


def parse_wire(wire: bytes) -> list[Any]:
    """Return the version, the header and the payload of each record, without meshq's decoder."""
    records = []
    while wire:
        version, header_size, payload_size = struct.unpack_from(">BII", wire)
        payload_offset = struct.calcsize(">BII") + header_size
        header = msgpack.unpackb(wire[payload_offset - header_size : payload_offset])
        records.append([version, header, wire[payload_offset : payload_offset + payload_size]])
        wire = wire[payload_offset + payload_size :]
    return records


def build_vectors() -> dict[str, Any]:
    valid = [(name, messages, b"".join(map(encode, messages)), True) for name, messages in VALID.items()]
    valid += [(name, decode(wire), wire, False) for name, wire in LENIENT.items()]
    return {
        "format": "meshq message, wire version 1; specified in meshq/core/protocol/message_codec.py",
        "bytes": "in hexadecimal digits, here and in every field below that is bytes",
        "valid": [
            {"name": name, "wire": wire.hex(), "canonical": canonical, "messages": [as_json(m) for m in messages]}
            for name, messages, wire, canonical in valid
        ],
        "invalid": [{"name": name, "wire": wire.hex()} for name, (wire, _) in INVALID.items()],
    }


if __name__ == "__main__":
    append_vectors(VECTORS_FILE, build_vectors(), parse_wire)
