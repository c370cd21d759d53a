"""Writes message-v1.json beside it: `python -m tests.data.vectors.write_message_v1`.

The file is the wire format's memory, and other implementations are held to it. It is written anew on purpose only, when
wire version 1 gets something more; what was in it before must not change.
"""

import json
import struct
from pathlib import Path
from typing import Any

import msgpack

from meshq.core.errors import Code
from meshq.core.protocol.cause import Cause
from meshq.core.protocol.message import (
    DeadLetter,
    ErrorReply,
    FrameType,
    Message,
    NativeMessage,
    Request,
    Response,
    StreamAddress,
    StreamedBody,
    StreamFrame,
)
from meshq.core.protocol.message_codec import decode, encode

VECTORS_FILE = Path(__file__).with_name("message-v1.json")

STREAM_ADDRESS = StreamAddress("orders", 2**52, 7)
MINIMAL_REQUEST = Request("m1", "GET", b"/", [], None, "checkout")
FULL_REQUEST = Request(
    "0123456789abcdef0123456789ABCDEF",
    "POST",
    b"/orders/7%2F8?q=a+b&c=%C3%A9",
    [(b"Host", b"orders.mesh"), (b"X-Tag", b"1"), (b"x-tag", b"2"), (b"X-Latin", b"caf\xe9")],
    b'{"total": 7}\r\n\x00\xff',
    "checkout",
    "^2.1",
    1_700_000_030_000,
    30_000,
    3,
    2,
    "checkout",
)
RESPONSE = Response("m1", 200, [(b"Content-Type", b"text/plain")], b"hello", "orders/2.1.0/orders-7d9f-k3m2qa")
ERROR_REPLY = ErrorReply("m1", Code.DEADLINE, "keine Antwort – 30 s", True, "orders/2.1.0/i-1")
DEAD_LETTER = DeadLetter(
    "m1",
    "undecodable",
    "field i is not a message id",
    "meshq.orders.v2.call",
    1_700_000_000_123,
    "orders/2.1.0/i-1",
    b"\x00\x01",
)

KEYED_REQUEST = MINIMAL_REQUEST._replace(method="PUT", key="customer 17 \u2013 \u00e9")
DURABLE_REQUEST = MINIMAL_REQUEST._replace(id="m3", method="POST", body=b"x", accepted_ms=1_700_000_000_000)
FULL_DURABLE_REQUEST = FULL_REQUEST._replace(
    remaining_ms=None,
    accepted_ms=1_700_000_000_001,
    key="customer-17",
    callback=b"/done?order=7",
    reply_copy_to="checkout.i-1.0a1b",
    replays=2,
)
EVENT = DURABLE_REQUEST._replace(target=b"/", key="k", event="payments.settled.v1", replays=1)
RESULT = RESPONSE._replace(
    status=422, attempt=5, failure_reason="rejected", callback=b"/done", traceparent=f"00-{'1' * 32}-{'2' * 16}-01"
)
ERROR_RESULT = ERROR_REPLY._replace(failure_reason="attempts", callback=b"/")
FULL_DEAD_LETTER = DEAD_LETTER._replace(
    reason="attempts", status=503, excerpt=b'{"out": "of stock"}\xff', attempts=5, sender="checkout"
)

VALID: list[tuple[str, list[Message]]] = [
    ("request: the least there can be", [MINIMAL_REQUEST]),
    ("request: everything there can be", [FULL_REQUEST]),
    ("request: an empty body is not no body", [MINIMAL_REQUEST._replace(method="POST", body=b"")]),
    ("request: no body although the method could have one", [MINIMAL_REQUEST._replace(method="POST")]),
    ("request: for the server itself", [MINIMAL_REQUEST._replace(method="OPTIONS", target=b"*")]),
    (
        "request: largest numbers",
        [MINIMAL_REQUEST._replace(deadline_ms=2**53 - 1, remaining_ms=2**53 - 1, attempt=2**53 - 1)],
    ),
    (
        "request: a body that looks like a record",
        [MINIMAL_REQUEST._replace(body=b"\x01\x00\x00\x00\x00\x00\x00\x00\x00")],
    ),
    ("response: with a body", [RESPONSE]),
    ("response: a result with tracestate and baggage", [RESULT._replace(tracestate="a=1, b=2", baggage="user=7")]),
    ("response: without one", [RESPONSE._replace(status=204, headers=[], body=b"", served_by="")]),
    ("response: after another attempt", [RESPONSE._replace(status=503, attempt=2)]),
    ("fault: with everything", [ERROR_REPLY]),
    ("fault: the least there can be", [ErrorReply("m1", Code.NO_INSTANCE, "", False)]),
    ("dead letter: with the body as it was", [DEAD_LETTER]),
    ("dead letter: of an empty message", [DEAD_LETTER._replace(body=b"", detail="", instance="", at_ms=0)]),
    ("pack: two requests", [MINIMAL_REQUEST, MINIMAL_REQUEST._replace(id="m2", body=b"x")]),
    ("pack: of every kind", [FULL_REQUEST, RESPONSE, ERROR_REPLY, DEAD_LETTER]),
    ("request: a waited one with an ordering key", [KEYED_REQUEST]),
    ("request: the longest ordering key", [KEYED_REQUEST._replace(key="\u00e9" * 200)]),
    ("request: the least that was accepted durably", [DURABLE_REQUEST]),
    ("request: everything that one accepted durably can have", [FULL_DURABLE_REQUEST]),
    ("request: accepted at the beginning of time", [DURABLE_REQUEST._replace(accepted_ms=0)]),
    ("request: an event", [EVENT]),
    ("request: with a requested delay", [DURABLE_REQUEST._replace(delay_seconds=90)]),
    ("response: as the result of a dead request", [RESULT]),
    ("response: as a result that is posted", [RESULT._replace(failure_reason="")]),
    ("fault: as the result of a dead request", [ERROR_RESULT]),
    ("dead letter: with everything", [FULL_DEAD_LETTER]),
    ("dead letter: of which only the beginning was kept", [DEAD_LETTER._replace(original_size=600_000)]),
    ("dead letter: with a cause", [DEAD_LETTER._replace(cause=Cause("KeyError", "'é'", "a.py:6 in f", "a\nb\n"))]),
    ("dead letter: the longest excerpt", [FULL_DEAD_LETTER._replace(excerpt=b"\0" * 1024)]),
    ("request: a copy whose answer nobody wants", [KEYED_REQUEST._replace(mirrored=True)]),
    ("request: a copy of one accepted durably", [DURABLE_REQUEST._replace(mirrored=True)]),
    ("request: an event that was copied from its log", [EVENT._replace(replay_ms=1_700_000_000_002)]),
    ("request: one whose idempotency key was passed on", [KEYED_REQUEST._replace(key_forwarded=True)]),
    ("request: one to an app that is called by a path", [MINIMAL_REQUEST._replace(prefix=b"/v1/call/orders@%5E2")]),
    ("request: one that an instance broke off with", [MINIMAL_REQUEST._replace(attempt=2, crash_count=1)]),
    ("request: one whose caller named no version", [MINIMAL_REQUEST._replace(unversioned=True)]),
    (
        "request: from a native message",
        [DURABLE_REQUEST._replace(native=NativeMessage("", b"\x10\x00\x02", "too deep"))],
    ),
    (
        "request: from an envelope",
        [DURABLE_REQUEST._replace(native=NativeMessage("invoices", b"\x00\x00", "", b'["x"]'))],
    ),
    (
        "request: one whose last attempt left something for this one",
        [DURABLE_REQUEST._replace(attempt=2, retry_state="1a2b-1,1a2b-1")],
    ),
    ("pack: results of one turn", [RESULT, ERROR_RESULT, RESULT._replace(id="m2", failure_reason="", callback=b"")]),
    ("request: with an idempotency key that the SDK generated", [KEYED_REQUEST._replace(key_generated=True)]),
    ("request: with its caller's number", [MINIMAL_REQUEST._replace(method="POST", number=2**62 - 1)]),
    ("request: its caller accepts stream frames", [MINIMAL_REQUEST._replace(sent_ms=1_800_000_000_000)]),
    (
        "request: with a streamed body",
        [MINIMAL_REQUEST._replace(sent_ms=1, streamed_body=StreamedBody(2**33, False, True))],
    ),
    ("request: a WebSocket", [MINIMAL_REQUEST._replace(sent_ms=1, streamed_body=StreamedBody(None, True))]),
    ("stream frames: one of each type", [StreamFrame("m1", type_, STREAM_ADDRESS, False) for type_ in FrameType]),
    (
        "stream frame: all fields",
        [StreamFrame("m1", FrameType.END, STREAM_ADDRESS, True, 3, 0, b"x", "failed", [(b"grpc-status", b"0")])],
    ),
    ("request: deferred", [DURABLE_REQUEST._replace(attempt=3, deferrals=2, first_deferred_ms=1_800_000_000_000)]),
]


def record(header: Any, payload: bytes = b"", version: int = 1) -> bytes:
    """A record with this header, made from the words of the format and not by meshq's encoder. A header given as bytes goes
    in as it is."""
    packed: bytes = header if isinstance(header, bytes) else msgpack.packb(header)
    return struct.pack(">BII", version, len(packed), len(payload)) + packed + payload


MINIMAL_HEADER = {"k": "q", "i": "m1", "m": "GET", "p": b"/", "h": []}
"""The header of the smallest request."""

_INVALID_DURABLE_FIELDS = {"v": 1, "b": b"no path", "r": "two\nlines", "j": -1}
"""Nothing that a durable request could have."""

LENIENT: list[tuple[str, bytes]] = [
    ("request: unknown keys are ignored", record(MINIMAL_HEADER | {"zz": [1, {"a": None}], "new": b"x"})),
    ("request: missing keys mean their defaults", record(MINIMAL_HEADER)),
    ("request: keys in another order", record(dict(reversed(MINIMAL_HEADER.items())))),
    (
        "request: numbers wider than they need to be",
        record(b"\x86" + msgpack.packb(MINIMAL_HEADER)[1:] + b"\xa1n\xcf" + bytes(7) + b"\x02"),
    ),
    ("request: a body needs no flag", record(MINIMAL_HEADER, b"x")),
    ("fault: retryable by the table where nothing is said", record({"k": "f", "i": "m1", "c": "unavailable"})),
    ("fault: a code of a later release", record({"k": "f", "i": "m1", "c": "oops", "t": "why", "r": True})),
    ("response: an unknown status", record({"k": "r", "i": "m1", "s": 799, "h": []})),
    (
        "request: what belongs to durable ones is not looked at in a waited one",
        record(MINIMAL_HEADER | _INVALID_DURABLE_FIELDS),
    ),
    ("request: no copy", record(MINIMAL_HEADER | {"z": False})),
    ("request: a time of nil is none", record(MINIMAL_HEADER | _INVALID_DURABLE_FIELDS | {"a": None})),
    ("dead letter: the least there can be", record({"k": "x", "i": "m1", "c": "rejected"})),
    ("dead letter: nothing is nothing", record({"k": "x", "i": "m1", "c": "rejected", "s": None, "e": b"", "n": 0})),
]

INVALID: list[tuple[str, bytes]] = [
    ("nothing at all", b""),
    ("cut off in the prefix", record(MINIMAL_HEADER)[:8]),
    ("cut off in the header", record(MINIMAL_HEADER)[:-1]),
    ("cut off in the payload", record(MINIMAL_HEADER, b"xyz")[:-1]),
    ("something behind the record", record(MINIMAL_HEADER) + b"\x01"),
    ("another wire version", record(MINIMAL_HEADER, version=3)),
    ("a header longer than all there is", b"\x01\xff\xff\xff\xff\x00\x00\x00\x00"),
    ("a header longer than is allowed", record(MINIMAL_HEADER | {"zz": b"x" * 2**18})[:64]),
    ("a payload longer than all there is", b"\x01\x00\x00\x00\x01\xff\xff\xff\xff\x80"),
    ("a header that is not msgpack", record(b"\xc1")),
    ("an empty header", record(b"")),
    ("two things in a header", record(msgpack.packb(MINIMAL_HEADER) + b"\xc0")),
    ("a header that is no map", record([1, 2])),
    ("a key that is no string", record(b"\x81\x01\x02")),
    ("text that is not UTF-8", record(b"\x82\xa1k\xa1q\xa1i\xa1\xff")),
    ("an extension type", record(b"\x81\xa1i\xd4\x05\x00")),
    ("no id", record({"k": "q"})),
    ("an id with a character that is none of an id", record(MINIMAL_HEADER | {"i": "m 1"})),
    ("an id of 65 characters", record(MINIMAL_HEADER | {"i": "m" * 65})),
    ("no kind", record({"i": "m1"})),
    ("an unknown kind", record(MINIMAL_HEADER | {"k": "z"})),
    ("a kind that is no text", record(MINIMAL_HEADER | {"k": [[[]]]})),
    ("a method that is none", record(MINIMAL_HEADER | {"m": "GET /"})),
    ("a target that is bytes of nothing", record(MINIMAL_HEADER | {"p": b""})),
    ("a target that is text", record(MINIMAL_HEADER | {"p": "/"})),
    ("a target in absolute form", record(MINIMAL_HEADER | {"p": b"http://a/"})),
    ("a target with a line break", record(MINIMAL_HEADER | {"p": b"/\r\nX: y"})),
    ("no header fields", record({k: v for k, v in MINIMAL_HEADER.items() if k != "h"})),
    ("a field without a value", record(MINIMAL_HEADER | {"h": [b"A"]})),
    ("a field that is text", record(MINIMAL_HEADER | {"h": ["A", "b"]})),
    ("a field with a line break", record(MINIMAL_HEADER | {"h": [b"A", b"b\nC: d"]})),
    ("a field with a space in its name", record(MINIMAL_HEADER | {"h": [b"X Y", b"z"]})),
    ("a field with a colon in its name", record(MINIMAL_HEADER | {"h": [b"A", b"b", b"X:Y", b"z"]})),
    ("a field without a name", record(MINIMAL_HEADER | {"h": [b"A", b"b", b"", b"z", b"C", b"d"]})),
    ("a field with a name of more than 8 KiB", record(MINIMAL_HEADER | {"h": [b"A" * 8193, b"b"]})),
    ("a field with a control character", record(MINIMAL_HEADER | {"h": [b"A", b"\x0b"]})),
    ("an answer with a space in a field's name", record({"k": "r", "i": "m1", "s": 200, "h": [b"X Y", b"z"]})),
    ("a target with a fragment", record(MINIMAL_HEADER | {"p": b"/a#b"})),
    ("a target of bytes that are not encoded", record(MINIMAL_HEADER | {"p": b"/\xc3\xa9"})),
    ("a target of all the server for one method", record(MINIMAL_HEADER | {"p": b"*"})),
    ("a field with a NUL", record(MINIMAL_HEADER | {"h": [b"A\0", b"b"]})),
    ("a caller with a line break", record(MINIMAL_HEADER | {"f": "a\r\nX: y"})),
    ("a caller that is too long", record(MINIMAL_HEADER | {"f": "a" * 105})),
    ("a negative deadline", record(MINIMAL_HEADER | {"d": -1})),
    ("a deadline of 2^53", record(MINIMAL_HEADER | {"d": 2**53})),
    ("an attempt that is a boolean", record(MINIMAL_HEADER | {"n": True})),
    ("an attempt that is a fraction", record(MINIMAL_HEADER | {"n": 1.0})),
    ("an informational status", record({"k": "r", "i": "m1", "s": 100, "h": []})),
    ("a status of four digits", record({"k": "r", "i": "m1", "s": 1000, "h": []})),
    ("who served it, with a line break", record({"k": "r", "i": "m1", "s": 200, "h": [], "y": "a\r\nX: y"})),
    ("an error code of two words", record({"k": "f", "i": "m1", "c": "oh no"})),
    ("no error code", record({"k": "f", "i": "m1"})),
    ("retryable as a number", record({"k": "f", "i": "m1", "c": "deadline", "r": 1})),
    ("a dead letter without a reason", record({"k": "x", "i": "m1"})),
    ("a good record, then a bad one", record(MINIMAL_HEADER) + record({"k": "q"})),
    ("accepted before time began", record(MINIMAL_HEADER | {"a": -1})),
    ("accepted in words", record(MINIMAL_HEADER | {"a": "now"})),
    ("a copy by number", record(MINIMAL_HEADER | {"z": 1})),
    ("a replay that began before time did", record(MINIMAL_HEADER | {"l": -1})),
    ("a key that was passed on twice", record(MINIMAL_HEADER | {"g": 2})),
    ("an empty ordering key", record(MINIMAL_HEADER | {"x": ""})),
    ("an ordering key of 201 characters", record(MINIMAL_HEADER | {"x": "k" * 201})),
    ("an ordering key with a line break", record(MINIMAL_HEADER | {"x": "a\r\nX: y"})),
    ("an ordering key with a line separator", record(MINIMAL_HEADER | {"x": "a\u2028b"})),
    ("an ordering key that is bytes", record(MINIMAL_HEADER | {"x": b"k"})),
    ("an event with a line break", record(MINIMAL_HEADER | {"a": 1, "v": "a\nb"})),
    ("an event that is too long", record(MINIMAL_HEADER | {"a": 1, "v": "a" * 201})),
    ("a prefix that is no path", record(MINIMAL_HEADER | {"u": b"v1/call/orders"})),
    ("a prefix with a line break", record(MINIMAL_HEADER | {"u": b"/v1\r\nX: y"})),
    ("a callback that is text", record(MINIMAL_HEADER | {"a": 1, "b": "/done"})),
    ("a callback to another host", record(MINIMAL_HEADER | {"a": 1, "b": b"http://elsewhere/"})),
    ("a callback with a line break", record(MINIMAL_HEADER | {"a": 1, "b": b"/done\r\nX: y"})),
    ("a routing key for the answer that is no word", record(MINIMAL_HEADER | {"a": 1, "r": "a b"})),
    ("a routing key for the answer that is too long", record(MINIMAL_HEADER | {"a": 1, "r": "a" * 256})),
    ("a negative number of replays", record(MINIMAL_HEADER | {"a": 1, "j": -1})),
    ("a response that failed in two lines", record({"k": "r", "i": "m1", "s": 200, "h": [], "f": "a\nb"})),
    ("a response with a callback that is none", record({"k": "r", "i": "m1", "s": 200, "h": [], "b": b"done"})),
    ("a response with a line break in its baggage", record({"k": "r", "i": "m1", "s": 200, "h": [], "a": "a\nb"})),
    ("a fault that failed as a number", record({"k": "f", "i": "m1", "c": "deadline", "f": 1})),
    ("a fault with a callback of two words", record({"k": "f", "i": "m1", "c": "deadline", "b": b"/a b"})),
    ("a dead letter whose status is text", record({"k": "x", "i": "m1", "c": "rejected", "s": "422"})),
    ("a dead letter whose excerpt is text", record({"k": "x", "i": "m1", "c": "rejected", "e": "no"})),
    ("a dead letter whose excerpt is too long", record({"k": "x", "i": "m1", "c": "rejected", "e": b"x" * 1025})),
    ("a dead letter whose cause is too short", record({"k": "x", "i": "m1", "c": "rejected", "x": ["KeyError"]})),
    ("a dead letter with attempts below none", record({"k": "x", "i": "m1", "c": "rejected", "n": -1})),
    ("a dead letter whose sender has two lines", record({"k": "x", "i": "m1", "c": "rejected", "u": "a\nb"})),
    ("a streamed body whose caller accepts no frames", record(MINIMAL_HEADER | {"sb": [1, False, False]})),
    ("a durable message with a streamed body", record(MINIMAL_HEADER | {"a": 1, "sm": 1, "sb": [1, False, False]})),
    ("a frame of an unknown type", record({"k": "s", "i": "m1", "a": "push", "s": ["orders", 9, 1]})),
    ("a frame without an address", record({"k": "s", "i": "m1", "a": "data"})),
    (
        "a frame with a line break in a trailer",
        record({"k": "s", "i": "m1", "a": "end", "s": ["a", 9, 1], "h": [b"a", b"\n"]}),
    ),
]


def as_json(message: Message) -> dict[str, Any]:
    """The fields of a message in words of JSON: bytes as hexadecimal digits, codes by their value."""
    return {"kind": type(message).__name__, **{k: _to_json_value(v) for k, v in message._asdict().items()}}


def _to_json_value(value: Any) -> Any:
    match value:
        case bytes():
            return value.hex()
        case Cause() | NativeMessage() | StreamedBody() | StreamAddress():
            return {name: _to_json_value(item) for name, item in value._asdict().items()}
        case Code() | FrameType():
            return value.value
        case list() | tuple():
            return [[name.hex(), content.hex()] for name, content in value]
    return value


def from_json(fields: dict[str, Any]) -> Message:
    """What `as_json` made, as a message again."""
    arguments = dict(fields)
    if fields["kind"] == "StreamFrame":
        del arguments["kind"]
        arguments |= {"type": FrameType(fields["type"]), "address": StreamAddress(**fields["address"])}
        trailers = [(bytes.fromhex(name), bytes.fromhex(value)) for name, value in fields["trailers"]]
        return StreamFrame(**arguments | {"payload": bytes.fromhex(fields["payload"]), "trailers": trailers or ()})
    if arguments.get("streamed_body") is not None:
        arguments["streamed_body"] = StreamedBody(**arguments["streamed_body"])
    if arguments.get("cause") is not None:
        arguments["cause"] = Cause(**arguments["cause"])
    message_class = {"Request": Request, "Response": Response, "ErrorReply": ErrorReply, "DeadLetter": DeadLetter}[
        arguments.pop("kind")
    ]
    if "target" in arguments:
        arguments["target"] = bytes.fromhex(arguments["target"])
    if "headers" in arguments:
        arguments["headers"] = [(bytes.fromhex(n), bytes.fromhex(v)) for n, v in arguments["headers"]]
    for name in ("body", "callback", "excerpt", "prefix"):
        if arguments.get(name) is not None:
            arguments[name] = bytes.fromhex(arguments[name])
    if (native := arguments.get("native")) is not None:
        body = None if native["body"] is None else bytes.fromhex(native["body"])
        arguments["native"] = NativeMessage(native["queue"], bytes.fromhex(native["properties"]), native["error"], body)
    if "code" in arguments:
        arguments["code"] = Code(arguments["code"])
    message: Message = message_class(**arguments)
    return message


def build_vectors() -> dict[str, Any]:
    valid = [(name, messages, b"".join(map(encode, messages)), True) for name, messages in VALID]
    valid += [(name, decode(wire), wire, False) for name, wire in LENIENT]
    return {
        "format": "meshq message, wire version 1; specified in meshq/core/protocol/message_codec.py",
        "bytes": "in hexadecimal digits, here and in every field below that is bytes",
        "good": [
            {"name": name, "wire": wire.hex(), "canonical": canonical, "messages": [as_json(m) for m in messages]}
            for name, messages, wire, canonical in valid
        ],
        "bad": [{"name": name, "wire": wire.hex()} for name, wire in INVALID],
    }


if __name__ == "__main__":
    VECTORS_FILE.write_text(json.dumps(build_vectors(), indent=1, ensure_ascii=False) + "\n")
