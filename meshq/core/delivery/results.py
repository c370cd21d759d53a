"""Results: the outcome of a durable call, as a record for the service that made it and as an answer for its app.

A result may come back days later, to another instance, when stores have forgotten the call. So the id of a durable call
itself proves that this service made the call: it ends with a MAC over the called service and the callback path, which
only the calling service can compute. No other source of these two values is trusted."""

import re
from hashlib import blake2b
from hmac import compare_digest

from meshq.core.delivery.decisions import Bury
from meshq.core.errors import TABLE, Code, Problem
from meshq.core.http import HttpResponse, carry_response, error_code, header
from meshq.core.protocol import dead_letters as dead
from meshq.core.protocol.call import as_response
from meshq.core.protocol.message import Fault, Request, Response, encode_fault, encode_response, is_trace_list

_CODES = {
    dead.DEADLINE: Code.DEADLINE,
    dead.NO_SUCH_VERSION: Code.NO_SUCH_VERSION,
    dead.KEY_REUSED: Code.KEY_REUSED,
    dead.TOO_LARGE: Code.TOO_LARGE,
    dead.DENIED: Code.DENIED,
}
"""Reason -> the error code if the app gave no answer. Other reasons are `bad-gateway`."""


def failed(request: Request, why: Bury, served_by: str) -> bytes:
    """The result of a failed call, with the app's last answer if there was one."""
    problem = Problem(_CODES.get(why.reason, Code.BAD_GATEWAY), why.detail, retryable=False)
    return done(request, why.answer or problem, served_by, why.reason)


def done(request: Request, answer: HttpResponse | Problem, served_by: str, reason: str = "") -> bytes:
    """The result as a record. `reason`: why the call became a dead letter, if it did."""
    outcome = (reason, request.callback, *_trace_headers(request))
    if isinstance(answer, Problem):
        retryable = TABLE[answer.code].retryable if answer.retryable is None else answer.retryable
        return encode_fault(Fault(request.id, answer.code, answer.detail, retryable, served_by, *outcome))
    headers = carry_response(answer.headers, request.method == "HEAD" or answer.status == 304)
    response = Response(request.id, answer.status, headers, answer.body, served_by, request.attempt, *outcome)
    return encode_response(response)


def _trace_headers(request: Request) -> tuple[str, str, str]:
    """The request's `traceparent`, `tracestate` and `baggage`, each "" if it would make the result undecodable."""

    def for_callback(wanted: bytes) -> str:
        text = b",".join([value for name, value in request.headers if name.lower() == wanted]).decode("latin-1")
        return text if is_trace_list(text) else ""

    trace = (header(request.headers, b"traceparent") or b"").decode("latin-1")
    if not re.fullmatch("[!-~]{0,200}", trace):
        trace = ""
    return (trace, for_callback(b"tracestate"), for_callback(b"baggage")) if request.callback else (trace, "", "")


CANCELLED = "cancelled"
"""The reason of a call that was cancelled before its start; the others are in meshq.core.protocol.dead_letters."""

_OF_THE_BODY = (b"content-type", b"content-encoding")


def as_result(message: Response | Fault, method: str) -> HttpResponse:
    """The result as an answer for the caller's app, with fields that say whether the call is done or failed."""
    response = as_response(message, method)
    response.headers.append((b"Meshq-Request-Status", b"failed" if message.failed else b"done"))
    if message.failed:
        response.headers.append((b"Meshq-Request-Reason", message.failed.encode()))
    return response


def as_callback(message: Response | Fault, called: str, accepted_ms: int) -> Request:
    """The request that posts the result to the caller's app. `called` is the called service."""
    answer = as_result(message, "POST")
    headers = [(b"Host", b"localhost")]
    headers += [field for field in answer.headers if field[0].lower() in _OF_THE_BODY]
    headers += [field for field in answer.headers if field[0].lower().startswith(b"meshq-request-")]
    if error := error_code(answer):
        headers.append((b"Meshq-Request-Error", error.encode()))
    headers += [(b"Meshq-Request-Id", message.id.encode()), (b"Meshq-Request-Code", b"%d" % answer.status)]
    trace = {b"traceparent": message.trace, b"tracestate": message.tracestate, b"baggage": message.baggage}
    headers += [(name, value.encode()) for name, value in trace.items() if value]
    # Every delivery has the same id, so that the app can detect duplicates. A failure has another id, because a replay
    # may still succeed.
    ident = f"{message.id[:55]}-{'failed' if message.failed else 'callback'}"
    return Request(ident, "POST", message.callback, headers, answer.body, called, accepted_ms=accepted_ms)


def service_of(message: Response | Fault) -> str:
    """The service that claims to have served this, or ""."""
    return message.served_by.partition("/")[0]


CODE_BYTES = 8
"""Guessing a code takes 2^63 results on average, each sent over the broker."""


def make_id(secret: bytes, random: bytes, called: str, callback: bytes) -> str:
    """`secret` has at most 64 bytes, `random` 16. `called` is a service; `callback` may be b""."""
    begin = random.hex()
    return begin + _code(secret, begin, called, callback)


def asked_for(secret: bytes, ident: str, called: str, callback: bytes) -> bool:
    """Whether the owner of `secret` made a call with this id, service and callback."""
    return compare_digest(ident[32:].encode(), _code(secret, ident[:32], called, callback).encode())


def _code(secret: bytes, begin: str, called: str, callback: bytes) -> str:
    signed = b"%b %b %b" % (begin.encode(), called.encode(), callback)  # none of them has a space in it
    return blake2b(signed, digest_size=CODE_BYTES, key=secret).hexdigest()
