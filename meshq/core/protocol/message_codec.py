"""Encodes and decodes the body of a broker message: wire version 1.

A body is a sequence of one or more records. A reader accepts up to MAX_RECORDS. Each record is:

    u8   wire version, 1
    u32  length of the header, big-endian
    u32  length of the payload, big-endian
    header   a msgpack map with short string keys, listed below
    payload  the raw HTTP body; empty if there is none

The payload is outside the map, so a large one is neither scanned nor copied twice, and msgpack never parses more than
MAX_RECORD_HEADER_BYTES. Strings are msgpack str (UTF-8) and bytes are bin. A `word` is a str of visible ASCII, because
it becomes an HTTP header value. A reader ignores unknown keys, and a missing key has its default value. Test vectors
are in tests/data/vectors/message-v1.json.

A release may therefore add keys and error codes without breaking older releases. Any other change needs a new wire
version, rolled out in two steps: one release reads it, and only the next one writes it. The first byte and CONTENT_TYPE
have the same meaning in every version.

    every record
      k   str   kind: "q" request, "r" response, "f" error reply (an error of meshq itself), "x" dead letter,
                "s" frame, which is sent only for a request that has cn
      i   str   message id, 1 to 64 characters of [A-Za-z0-9_-]; a reply has the id of its request
    request
      m   str   method
      p   bin   origin-form target: path and query as the caller wrote them
      h   array alternating header names and values, all bin
      e   bool  the request had a body (possibly empty); default: payload is not empty
      f   word  the calling service, unverified
      s   str   selector that the receiver must satisfy; absent if any instance of the topic will do
      d   uint  deadline, mesh time in Unix milliseconds; absent if there is none
      w   uint  milliseconds left until the deadline when the message was sent
      n   uint  attempt, default 1
      o   uint  how often receivers that do not satisfy the selector republished the message, default 0
      c   word  the authenticated caller; trusted only if the receiving service or an operator published the message
      a   uint  durable message: when it was accepted, mesh time in Unix milliseconds. A durable message is retried
                and finally dead-lettered. Absent in a request-reply call, which also has no v, b, r, j or y
      x   str   ordering key, 1 to 200 characters without control characters
      z   bool  mirrored by a route policy's `mirror`, so the response is discarded; default false
      l   uint  event copied from an event log: when stream replay began, mesh time in Unix milliseconds; default 0
      g   bool  the caller forwarded an Idempotency-Key that it received with another request; default false
      gk  bool  the caller's SDK generated the Idempotency-Key; default false
      v   word  an event's topic; the path comes from the receiver's subscription, and p is ignored
      b   bin   the callback path in the caller's app that receives the result
      r   word  routing key on the replies exchange for a copy of the result, if the caller set `wait`
      j   uint  how often the message was replayed from the dead-letter queue, default 0
      u   bin   the path prefix under which the caller sees the app, if any; the app sees only the rest of the path
      t   uint  how often an instance crashed or was lost, possibly because of this message; default 0
      q   bool  the caller named no version, so the topic is the current major version or its fallback; default false
      y   word  durable message: the `Meshq-Retry-State` of its last attempt, at most MAX_RETRY_STATE_LENGTH characters
      dl  uint  durable message: the delay that its sender requested, in seconds; default 0
      su  word  job with an idempotency key: a random value for each submission, at most 32 characters
      hp  uint  durable message: how often it was republished for the same attempt; default 0
      pf  word  job: the proof of its ID, at most 32 characters; required if `i` is 48 hex digits (see `job_ids`)
      df  uint  durable message: how many of its attempts the app has deferred, default 0
      dt  uint  durable message: when it was first deferred, mesh time in Unix milliseconds; default 0
      lb  str   job: its labels, in the form `,order=7,tenant=acme,`
      ln  array child job: the IDs of its parent and of the top-level job (str), and its number of ancestors (uint)
      tn  array job that a limit has deferred: the allowance (word), and its turn in mesh time (uint)
      am  array the original native AMQP message: its external queue (str), its encoded properties (bin), their
                decoding error (str), and the size of its body (uint) if that differs from the HTTP body, else nil.
                That body is then the end of the payload
      cn  uint  request-reply call: the caller's number for this copy; absent if there is no caller to ask
      sm  uint  request-reply call: the caller accepts stream frames; when it sent the call, mesh time in milliseconds
      cp  word  captured request-reply call: the number or the name of its Service's target port
      pr  word  request-reply call: `grpc`, or `h2` for another HTTP/2 request; absent for HTTP/1.1
      sb  array the body follows in stream frames. Its length (uint or nil), whether it is a WebSocket
                tunnel (bool), and whether the client expects 100 Continue (bool)
      bl  array durable message: the body is in the object store. Its key (str), its size (uint) and its
                SHA-256 digest (bin). See docs/internals/claim-check.md
    response
      s   uint  status
      h   array as above
      y   word  <service>/<version>/<instance> that responded
      n   uint  attempt, default 1
      f   word  result: the request's dead-letter reason; absent if there is none
      b   bin   result: the request's callback path, authenticated by the id (meshq.core.delivery.results)
      p   word  result: the request's `traceparent`
      g   str   result with a callback: the request's `tracestate`, at most MAX_TRACE_LIST_LENGTH printable characters
      a   str   result with a callback: the request's `baggage`, with the same limit
      bl  array result: as in a request
      tr  array the trailers, in the form of h; absent if there are none
    error reply
      c   word  code, as in meshq.core.errors; an unknown one counts as `bad-gateway`
      t   str   human-readable detail
      r   bool  whether a retry may succeed
      y   word  the instance that reported the error
      f, b, p, g, a   as in a response
    dead letter; its payload is the unchanged body of the broker message that failed
      c   word  reason, as in meshq.core.protocol.dead_letters
      t   str   human-readable detail
      q   str   the message's queue
      a   uint  when the message was dead-lettered, mesh time in Unix milliseconds
      y   word  <service>/<version>/<instance> that dead-lettered it
      s   uint  status of the app's last response, absent if there was none
      e   bin   the beginning of that response's body, at most MAX_RESPONSE_EXCERPT_BYTES bytes
      n   uint  attempts made, default 0
      u   word  the sender, if the broker or the receiving service authenticated it
      g   uint  the size of the broker message, if the payload is truncated; default 0, meaning complete
      x   array the cause that the app reported, if any: four str (type, message, location, traceback). A reader
                ignores further items
    frame (docs/internals/calls.md and streaming.md); its payload is body data, or the record of a response or error reply
      a   word  type, as in FrameType
      s   array the called service (word), the inbox number of the called instance, and the caller's number
      c   bool  sent by the caller, default false
      n   uint  sequence number, or in an acknowledgement the number of frames received; in a grant the number
                of the claimed copy, and in a release the crash count; default 0
      z   uint  head: the length of the body, absent if unknown. Acknowledgement: the credit, in bytes.
                Waiting and room: a number of calls
      t   str   end or reset: what went wrong; absent if nothing did. Release: the reason
      h   array end: the trailers, like headers

AMQP properties duplicate the values that brokers and operators need (message_id, type, reply_to, expiration, user_id).
An AMQP header table would cost more to encode than this whole format. Every message in this format has the content
type CONTENT_TYPE.
"""

import struct
from itertools import chain
from typing import Any

import msgpack

from meshq.core.blobs import BlobRef, is_valid_blob_key
from meshq.core.errors import CODE_INFO, Code
from meshq.core.http import (
    Headers,
    are_valid_header_names,
    has_control_chars,
    is_valid_method,
    is_valid_path,
    is_valid_target,
)
from meshq.core.labels import MAX_LABELS_LENGTH
from meshq.core.names import MAX_SERVICE_ID_LENGTH, MAX_TOPIC_LENGTH
from meshq.core.protocol.cause import Cause
from meshq.core.protocol.job_ids import may_use_id
from meshq.core.protocol.message import (
    MAX_ORDERING_KEY_LENGTH,
    MAX_RESPONSE_EXCERPT_BYTES,
    MAX_RETRY_STATE_LENGTH,
    MAX_TRACE_LIST_LENGTH,
    MESSAGE_ID_REGEX,
    DeadLetter,
    ErrorReply,
    FrameType,
    Lineage,
    Message,
    NativeMessage,
    Request,
    Response,
    StreamAddress,
    StreamedBody,
    StreamFrame,
    Turn,
    is_valid_message_id,
    is_valid_trace_list,
)

CONTENT_TYPE = "application/vnd.meshq.v1+msgpack"
WIRE_VERSION = 1
NEWER_WIRE_VERSIONS = range(WIRE_VERSION + 1, 9)
"""The values of a record's first byte that indicate a wire version from a newer release.

The range ends before 9 (a tab), because higher values may be the first character of plain text.
"""
MAX_RECORD_HEADER_BYTES = 256 * 1024
"""The size limit of a record's msgpack header. HTTP headers use at most 64 KiB; the rest is for future keys."""
MAX_HTTP_HEADERS = 512
MAX_RECORDS_PER_MESSAGE = 1000

_RECORD_PREFIX = struct.Struct(">BII")
_pack = msgpack.Packer().pack
"""Encodes msgpack with one shared packer, because `msgpack.packb` allocates a 256 KiB buffer on every call."""


class DecodeError(ValueError):
    """The data is not valid in wire version 1. The message gives the position and the reason."""


class UnsupportedWireVersionError(DecodeError):
    """The message has a newer wire version than this release reads. A newer instance may be able to read it."""


def _optional_fields(record: type[Message], **keys: str) -> list[tuple[str, int, Any]]:
    """Return (wire key, tuple index, default) for fields that are written only if they differ from the default."""
    return [(key, record._fields.index(name), record._field_defaults[name]) for key, name in keys.items()]


_REQUEST_FIELDS = _optional_fields(
    Request, s="selector", d="deadline_ms", w="remaining_ms", n="attempt", o="selector_misses", c="verified_caller",
    x="key", z="mirrored", l="replay_ms", g="key_forwarded", u="prefix", t="crash_count", q="unversioned",
    gk="key_generated", sm="sent_ms", cn="number", cp="target_port", pr="protocol",
)  # fmt: skip
_DURABLE_FIELDS = _optional_fields(
    Request, a="accepted_ms", v="event", b="callback", r="reply_copy_to", j="replays", y="retry_state",
    dl="delay_seconds", su="submission", hp="hops", pf="proof", df="deferrals", dt="first_deferred_ms",
    lb="labels", ln="lineage", tn="turn",
)  # fmt: skip
_RESPONSE_FIELDS = _optional_fields(
    Response, n="attempt", f="failure_reason", b="callback", p="traceparent", g="tracestate", a="baggage"
)
_ERROR_REPLY_FIELDS = _optional_fields(
    ErrorReply, y="served_by", f="failure_reason", b="callback", p="traceparent", g="tracestate", a="baggage"
)
_DEAD_LETTER_FIELDS = _optional_fields(
    DeadLetter, s="status", e="excerpt", n="attempts", u="sender", g="original_size", x="cause"
)
_FRAME_FIELDS = _optional_fields(StreamFrame, n="sequence", z="size", t="error")


def _add_optional_fields(
    header: dict[str, Any], message: Message, optional_fields: list[tuple[str, int, Any]]
) -> dict[str, Any]:
    for key, index, default in optional_fields:
        value = message[index]
        if value is not default and value != default:  # the identity test is faster and usually sufficient
            header[key] = value
    return header


def encode_request(message: Request) -> bytes:
    headers = _flatten_headers(message.headers)
    body = message.body
    header: dict[str, Any] = {
        "k": "q",
        "i": message.id,
        "m": message.method,
        "p": message.target,
        "h": headers,
        "f": message.caller,
    }
    if body == b"":
        header["e"] = True
    _add_optional_fields(header, message, _REQUEST_FIELDS)
    if message.accepted_ms is not None:
        _add_optional_fields(header, message, _DURABLE_FIELDS)
    if (native_message := message.native) is not None:
        header["am"] = [
            native_message.queue,
            native_message.properties,
            native_message.error,
            None if native_message.body is None else len(native_message.body),
        ]
        body = (body or b"") + (native_message.body or b"")
    if message.blob is not None:
        return _encode_record(header | {"bl": list(message.blob)}, payload=b"")
    if message.streamed_body is not None:
        header["sb"] = list(message.streamed_body)
        return _encode_record(header, payload=b"")
    return _encode_record(header, body or b"")


def encode_response(message: Response) -> bytes:
    headers = _flatten_headers(message.headers)
    header = {"k": "r", "i": message.id, "s": message.status, "h": headers, "y": message.served_by}
    _add_optional_fields(header, message, _RESPONSE_FIELDS)
    if message.trailers:
        header["tr"] = _flatten_headers(list(message.trailers))
    if message.blob is not None:
        return _encode_record(header | {"bl": list(message.blob)}, payload=b"")
    return _encode_record(header, message.body)


def encode_error_reply(message: ErrorReply) -> bytes:
    header = {"k": "f", "i": message.id, "c": message.code.value, "t": message.detail, "r": message.retryable}
    return _encode_record(_add_optional_fields(header, message, _ERROR_REPLY_FIELDS), payload=b"")


def encode_dead_letter(message: DeadLetter) -> bytes:
    message_id, reason, detail, queue, at_ms, instance, body, *_ = message
    header = {"k": "x", "i": message_id, "c": reason, "t": detail, "q": queue, "a": at_ms, "y": instance}
    return _encode_record(_add_optional_fields(header, message, _DEAD_LETTER_FIELDS), body)


def encode_frame(frame: StreamFrame) -> bytes:
    header: dict[str, Any] = {"k": "s", "i": frame.id, "a": frame.type.value, "s": list(frame.address)}
    if frame.from_caller:
        header["c"] = True
    if frame.trailers:
        header["h"] = _flatten_headers(list(frame.trailers))
    return _encode_record(_add_optional_fields(header, frame, _FRAME_FIELDS), frame.payload)


def encode(message: Message) -> bytes:
    match message:
        case Request():
            return encode_request(message)
        case Response():
            return encode_response(message)
        case ErrorReply():
            return encode_error_reply(message)
        case DeadLetter():
            return encode_dead_letter(message)
        case StreamFrame():
            return encode_frame(message)


def decode(data: bytes) -> list[Message]:
    """Decode the records in a message body. There is always at least one.

    Time and memory are linear in the input size: lengths are checked before anything is read, and msgpack parses at
    most `MAX_RECORD_HEADER_BYTES` at a time.

    Raises:
        DecodeError: The body is malformed or has an unsupported wire version.
    """
    end = len(data)
    messages: list[Message] = []
    offset = 0
    while True:
        if end - offset < _RECORD_PREFIX.size:
            raise DecodeError(
                f"truncated record: {end - offset} bytes at offset {offset}, expected at least {_RECORD_PREFIX.size}"
            )
        version, header_size, payload_size = _RECORD_PREFIX.unpack_from(data, offset)
        if version != WIRE_VERSION:
            error_type = UnsupportedWireVersionError if version in NEWER_WIRE_VERSIONS else DecodeError
            raise error_type(
                f"wire version {version} at offset {offset}; this release reads only version {WIRE_VERSION}"
            )
        start = offset + _RECORD_PREFIX.size
        if header_size > MAX_RECORD_HEADER_BYTES or start + header_size + payload_size > end:
            raise DecodeError(
                f"record at offset {offset} claims {header_size} + {payload_size} bytes, but only {end - start} remain"
            )
        payload_offset = start + header_size
        offset = payload_offset + payload_size
        messages.append(_decode_record(data[start:payload_offset], data[payload_offset:offset]))
        if offset == end:
            return messages
        if len(messages) == MAX_RECORDS_PER_MESSAGE:
            raise DecodeError(f"more than {MAX_RECORDS_PER_MESSAGE} records in one body")


def _encode_record(header: dict[str, Any], payload: bytes) -> bytes:
    packed_header: bytes = _pack(header)
    return _RECORD_PREFIX.pack(WIRE_VERSION, len(packed_header), len(payload)) + packed_header + payload


def _flatten_headers(headers: Headers) -> list[bytes]:
    return list(chain.from_iterable(headers))


def _reject_extension(code: int, data: bytes) -> Any:
    raise DecodeError(f"the record header has msgpack extension type {code}, which wire version 1 does not use")


def _decode_record(header: bytes, payload: bytes) -> Message:
    try:
        fields = msgpack.unpackb(header, ext_hook=_reject_extension, max_map_len=64, max_array_len=2 * MAX_HTTP_HEADERS)
    except DecodeError:
        raise
    except (ValueError, msgpack.UnpackException, RecursionError, OverflowError, TypeError) as error:
        raise DecodeError(f"the record header is not msgpack: {str(error)[:200]}") from error
    if not isinstance(fields, dict):
        raise DecodeError(f"the record header is a {type(fields).__name__}, not a map")
    get_field = fields.get
    message_id = get_field("i")
    if not isinstance(message_id, str) or MESSAGE_ID_REGEX.fullmatch(message_id) is None:
        raise DecodeError("record field i is not a message id")
    kind = get_field("k")
    if kind == "q":
        return _decode_request(message_id, fields, payload)
    if kind == "r":
        return _decode_response(message_id, fields, payload)
    if kind == "s":
        return _decode_frame(message_id, fields, payload)
    if kind == "f":
        return _decode_error_reply(message_id, fields)
    if kind == "x":
        return _decode_dead_letter(message_id, fields, payload)
    raise DecodeError(
        f"record field k is {kind[:20]!r}, not q, r, f, x or s"
        if isinstance(kind, str)
        else "record field k is not a str"
    )


def _decode_request(message_id: str, fields: dict[str, Any], payload: bytes) -> Request:
    get_field = fields.get
    method = get_field("m")
    target = get_field("p")
    if not isinstance(method, str) or not method.isascii() or not is_valid_method(method_bytes := method.encode()):
        raise DecodeError("record field m is not a valid HTTP method")
    if not isinstance(target, bytes) or not is_valid_target(target, method_bytes):
        raise DecodeError("record field p is not a valid request path")
    if not target.isascii() and ("cp" not in fields or "a" in fields):
        raise DecodeError("record field p has non-ASCII bytes, which only a captured call may have")
    accepted_ms = _decode_uint(fields["a"], "a") if "a" in fields else None
    native_message = None
    if "am" in fields:
        native_message, payload = _decode_native(fields["am"], payload)
    proof = _decode_token(fields["pf"], "pf", max_length=32) if accepted_ms is not None and "pf" in fields else ""
    if not may_use_id(message_id, proof):
        raise DecodeError("the request has the ID of a job, but record field pf is not its proof: it may be forged")
    return Request(
        message_id,
        method,
        target,
        decode_headers(get_field("h")),
        payload if payload or get_field("e") is True else None,
        _decode_token(get_field("f", ""), "f", MAX_SERVICE_ID_LENGTH),
        # Most messages have none of these keys. Looking for a key costs less than checking its default.
        _decode_text(fields["s"], "s", max_length=100) if "s" in fields else "",
        _decode_uint(fields["d"], "d") if "d" in fields else None,
        _decode_uint(fields["w"], "w") if "w" in fields else None,
        _decode_uint(fields["n"], "n") or 1 if "n" in fields else 1,
        _decode_uint(fields["o"], "o") or 0 if "o" in fields else 0,
        _decode_token(fields["c"], "c", MAX_SERVICE_ID_LENGTH) if "c" in fields else "",
        accepted_ms,
        _decode_ordering_key(fields["x"]) if "x" in fields else "",
        *(_NO_DURABLE_FIELDS if accepted_ms is None else _decode_durable_fields(fields)),
        "z" in fields and _decode_flag(fields["z"], "z"),
        _decode_uint(fields["l"], "l") or 0 if "l" in fields else 0,
        "g" in fields and _decode_flag(fields["g"], "g"),
        _decode_path(fields["u"], "u") if "u" in fields else b"",
        _decode_uint(fields["t"], "t") or 0 if "t" in fields else 0,
        "q" in fields and _decode_flag(fields["q"], "q"),
        _decode_token(fields["y"], "y", MAX_RETRY_STATE_LENGTH) if accepted_ms is not None and "y" in fields else "",
        "gk" in fields and _decode_flag(fields["gk"], "gk"),
        native_message,
        _decode_uint(fields["dl"], "dl") or 0 if accepted_ms is not None and "dl" in fields else 0,
        _decode_number(fields["cn"], "cn") if "cn" in fields else 0,
        _decode_uint(fields["sm"], "sm") if accepted_ms is None and "sm" in fields else None,
        _decode_streamed_body(fields, payload) if "sb" in fields else None,
        _decode_blob(fields["bl"], accepted_ms is not None and not (payload or native_message))
        if "bl" in fields
        else None,
        _decode_token(fields["su"], "su", max_length=32) if accepted_ms is not None and "su" in fields else "",
        _decode_uint(fields["hp"], "hp") or 0 if accepted_ms is not None and "hp" in fields else 0,
        proof,
        _decode_uint(fields["df"], "df") or 0 if accepted_ms is not None and "df" in fields else 0,
        _decode_uint(fields["dt"], "dt") or 0 if accepted_ms is not None and "dt" in fields else 0,
        _decode_token(fields["cp"], "cp", max_length=16) if accepted_ms is None and "cp" in fields else "",
        _decode_token(fields["pr"], "pr", max_length=16) if accepted_ms is None and "pr" in fields else "",
        _decode_text(fields["lb"], "lb", MAX_LABELS_LENGTH + 2) if accepted_ms is not None and "lb" in fields else "",
        _decode_lineage(fields["ln"]) if accepted_ms is not None and "ln" in fields else None,
        _decode_turn(fields["tn"]) if accepted_ms is not None and "tn" in fields else None,
    )


def _decode_lineage(value: Any) -> Lineage:
    match value:
        case [str(parent), str(root), int(depth), *_] if is_valid_message_id(parent) and is_valid_message_id(root):
            return Lineage(parent, root, _decode_uint(depth, "ln") or 0)
    raise DecodeError("record field ln is not the lineage of a child job")


def _decode_turn(value: Any) -> Turn:
    match value:
        case [allowance, int(at_ms), *_]:
            return Turn(_decode_token(allowance, "tn", max_length=32), _decode_uint(at_ms, "tn") or 0)
    raise DecodeError("record field tn is not a turn")


def _decode_blob(value: Any, is_allowed: bool) -> BlobRef:
    if not is_allowed:
        raise DecodeError("record field bl is allowed only in a durable message or a result that has no payload")
    match value:
        case [str(key), int(size), bytes(sha256), *_] if is_valid_blob_key(key) and len(sha256) == 32:
            return BlobRef(key, _decode_uint(size, "bl") or 0, sha256)
    raise DecodeError("record field bl is not a reference to a stored body")


def _decode_streamed_body(fields: dict[str, Any], payload: bytes) -> StreamedBody:
    value = fields["sb"]
    if not isinstance(value, list) or len(value) < 3 or fields.get("sm") is None or "a" in fields:
        raise DecodeError("record field sb does not describe the streamed body of a request-reply call")
    if payload or "am" in fields:  # the app would read a second body as the next request
        raise DecodeError("record field sb is allowed only in a request that has no payload")
    body = StreamedBody(_decode_uint(value[0], "sb"), _decode_flag(value[1], "sb"), _decode_flag(value[2], "sb"))
    if body.is_tunnel and fields["m"] != "GET":
        raise DecodeError("record field sb describes a WebSocket tunnel, but the method is not GET")
    return body


def _decode_native(value: Any, payload: bytes) -> tuple[NativeMessage, bytes]:
    """Return the native AMQP message, and the part of the payload that is the HTTP body."""
    if not isinstance(value, list) or len(value) < 4 or not isinstance(value[1], bytes):
        raise DecodeError("record field am is not a native AMQP message")
    native_message = NativeMessage(
        _decode_text(value[0], "am", 255), value[1], _decode_text(value[2], "am", MAX_RECORD_HEADER_BYTES)
    )
    size = _decode_uint(value[3], "am")
    if size is None:
        return native_message, payload
    if size > len(payload):
        raise DecodeError(f"record field am claims a body of {size} bytes, but the payload has only {len(payload)}")
    start = len(payload) - size
    return native_message._replace(body=payload[start:]), payload[:start]


_NO_DURABLE_FIELDS = ("", b"", "", 0)


def _decode_durable_fields(fields: dict[str, Any]) -> tuple[str, bytes, str, int]:
    return (
        _decode_token(fields["v"], "v", MAX_TOPIC_LENGTH) if "v" in fields else "",
        _decode_path(fields["b"], "b") if "b" in fields else b"",
        _decode_token(fields["r"], "r", 255) if "r" in fields else "",
        _decode_uint(fields["j"], "j") or 0 if "j" in fields else 0,
    )


def _decode_flag(value: Any, name: str) -> bool:
    if type(value) is not bool:
        raise DecodeError(f"record field {name} is not a boolean")
    return value


def _decode_response(message_id: str, fields: dict[str, Any], payload: bytes) -> Response:
    get_field = fields.get
    status = get_field("s")
    if type(status) is not int or not 200 <= status <= 999:
        raise DecodeError("record field s is not an HTTP status from 200 to 999")
    attempt = _decode_uint(fields["n"], "n") or 1 if "n" in fields else 1
    served_by = _decode_token(get_field("y", ""), "y", 300)
    headers = decode_headers(get_field("h"))
    blob = _decode_blob(fields["bl"], not payload) if "bl" in fields else None
    trailers = decode_headers(fields["tr"]) if "tr" in fields else ()
    result_fields = _NO_RESULT_FIELDS if _RESULT_KEYS.isdisjoint(fields) else _decode_result_fields(fields)
    return Response(message_id, status, headers, payload, served_by, attempt, *result_fields, blob, trailers)


_RESULT_KEYS = frozenset("fbpga")
_NO_RESULT_FIELDS = ("", b"", "", "", "")


def _decode_result_fields(fields: dict[str, Any]) -> tuple[str, bytes, str, str, str]:
    return (
        _decode_token(fields["f"], "f", max_length=63) if "f" in fields else "",
        _decode_path(fields["b"], "b") if "b" in fields else b"",
        _decode_token(fields["p"], "p", 200) if "p" in fields else "",
        _decode_trace_list(fields["g"], "g") if "g" in fields else "",
        _decode_trace_list(fields["a"], "a") if "a" in fields else "",
    )


def _decode_trace_list(value: Any, name: str) -> str:
    if not isinstance(value, str) or not is_valid_trace_list(value):
        raise DecodeError(f"record field {name} is not printable ASCII of at most {MAX_TRACE_LIST_LENGTH} characters")
    return value


_ERROR_CODES_BY_VALUE = {code.value: code for code in Code}


def _decode_error_reply(message_id: str, fields: dict[str, Any]) -> ErrorReply:
    get_field = fields.get
    code = _ERROR_CODES_BY_VALUE.get(_decode_token(get_field("c"), "c", max_length=63), Code.BAD_GATEWAY)
    retryable = _decode_flag(get_field("r", CODE_INFO[code].retryable), "r")
    detail = _decode_text(get_field("t", ""), "t", MAX_RECORD_HEADER_BYTES)
    served_by = _decode_token(get_field("y", ""), "y", 300)
    return ErrorReply(message_id, code, detail, retryable, served_by, *_decode_result_fields(fields))


def _decode_dead_letter(message_id: str, fields: dict[str, Any], payload: bytes) -> DeadLetter:
    get_field = fields.get
    return DeadLetter(
        id=message_id,
        reason=_decode_token(get_field("c"), "c", max_length=63),
        detail=_decode_text(get_field("t", ""), "t", MAX_RECORD_HEADER_BYTES),
        queue=_decode_text(get_field("q", ""), "q", 255),
        at_ms=_decode_uint(get_field("a", 0), "a") or 0,
        instance=_decode_token(get_field("y", ""), "y", 300),
        body=payload,
        status=_decode_uint(fields["s"], "s") if "s" in fields else None,
        excerpt=_decode_excerpt(get_field("e", b"")),
        attempts=_decode_uint(get_field("n", 0), "n") or 0,
        sender=_decode_token(get_field("u", ""), "u", MAX_SERVICE_ID_LENGTH),
        original_size=_decode_uint(get_field("g", 0), "g") or 0,
        cause=_decode_cause(fields["x"]) if "x" in fields else None,
    )


def _decode_cause(value: Any) -> Cause:
    match value:
        case [str(error_type), str(message), str(location), str(traceback), *_]:
            return Cause(error_type, message, location, traceback)
    raise DecodeError("record field x is not the cause of a failure")


_FRAME_TYPES_BY_VALUE = {frame_type.value: frame_type for frame_type in FrameType}
MAX_FRAME_ERROR_LENGTH = 1000


def _decode_frame(message_id: str, fields: dict[str, Any], payload: bytes) -> StreamFrame:
    frame_type = _FRAME_TYPES_BY_VALUE.get(_decode_token(fields.get("a"), "a", max_length=63))
    address = fields.get("s")
    if frame_type is None:
        raise DecodeError("record field a is not a frame type")
    if not isinstance(address, list) or len(address) < 3:
        raise DecodeError("record field s is not a stream address")
    return StreamFrame(
        id=message_id,
        type=frame_type,
        address=StreamAddress(
            _decode_token(address[0], "s", MAX_SERVICE_ID_LENGTH),
            _decode_uint(address[1], "s") or 0,
            _decode_number(address[2], "s"),
        ),
        from_caller="c" in fields and _decode_flag(fields["c"], "c"),
        sequence=_decode_number(fields["n"], "n") if "n" in fields else 0,
        size=_decode_uint(fields["z"], "z") if "z" in fields else None,
        payload=payload,
        error=_decode_text(fields["t"], "t", MAX_FRAME_ERROR_LENGTH) if "t" in fields else "",
        trailers=decode_headers(fields["h"]) if "h" in fields else (),
    )


def _decode_excerpt(value: Any) -> bytes:
    if not isinstance(value, bytes) or len(value) > MAX_RESPONSE_EXCERPT_BYTES:
        raise DecodeError(f"record field e is not a response excerpt of at most {MAX_RESPONSE_EXCERPT_BYTES} bytes")
    return value


def _decode_ordering_key(value: Any) -> str:
    text = _decode_text(value, "x", MAX_ORDERING_KEY_LENGTH)
    if not text or not text.isprintable():
        raise DecodeError("record field x is not a valid ordering key")
    return text


def _decode_path(value: Any, name: str) -> bytes:
    if not isinstance(value, bytes) or not is_valid_path(value):
        raise DecodeError(f"record field {name} is not a valid URL path")
    return value


def decode_headers(names_and_values: Any) -> Headers:
    if not isinstance(names_and_values, list) or len(names_and_values) % 2:
        raise DecodeError("record field h is not an array of header names and values")
    if not names_and_values:
        return []
    names = names_and_values[::2]
    values = names_and_values[1::2]
    try:
        if has_control_chars(b"".join(values)):
            raise DecodeError("record field h (HTTP headers) contains a control character")
        if not are_valid_header_names(names):
            raise DecodeError("record field h contains an invalid header name")
    except TypeError:  # join accepts no msgpack type but bytes
        raise DecodeError("record field h (HTTP headers) contains an item that is not bytes") from None
    return list(zip(names, values))  # noqa: B905 - they are equally long, and the keyword costs time


def _decode_text(value: Any, name: str, max_length: int) -> str:
    if not isinstance(value, str) or len(value) > max_length:
        raise DecodeError(f"record field {name} is not a string of at most {max_length} characters")
    return value


def _decode_token(value: Any, name: str, max_length: int) -> str:
    """Decode a string that becomes an HTTP header value, where a line break would allow header injection."""
    if type(value) is str and len(value) <= max_length and value.isascii() and value.isprintable() and " " not in value:
        return value
    _decode_text(value, name, max_length)
    raise DecodeError(f"record field {name} contains a character that is not visible ASCII")


def _decode_number(value: Any, name: str) -> int:
    if type(value) is not int or not 0 <= value < 2**63:
        raise DecodeError(f"record field {name} is not an integer from 0 to 2^63")
    return value


def _decode_uint(value: Any, name: str) -> int | None:
    if value is None:
        return None
    if type(value) is not int or not 0 <= value < 2**53:
        raise DecodeError(f"record field {name} is not an integer from 0 to 2^53")
    return value
