"""Converting a job's result to the caller's response or callback."""

import json

import pytest
from msgspec.structs import replace

from meshq.core.errors import Code
from meshq.core.http.messages import HttpResponse, get_header
from meshq.core.jobs import results
from meshq.core.protocol import dead_letters
from meshq.core.protocol.call import as_response
from meshq.core.protocol.message import DurableOptions, ErrorReply, Request, Response
from meshq.core.protocol.message_codec import decode, encode

REQUEST = Request(
    id="id-1",
    method="POST",
    target=b"/",
    headers=[],
    body=b"x",
    caller="checkout",
    attempt=3,
    delivery=DurableOptions(accepted_ms=1, callback=b"/done"),
)
SERVED_BY = "orders/1.0.0/i"


def test_result_keeps_content_length_for_head_request() -> None:
    response = HttpResponse(200, [(b"Content-Length", b"99")])
    head = results.make_result(replace(REQUEST, method="HEAD"), response, SERVED_BY)
    assert isinstance(head, Response)
    assert get_header(as_response(head, "HEAD").headers, b"content-length") == b"99"
    assert get_header(as_response(head, "GET").headers, b"content-length") is None


def test_error_reply_result_is_returned_as_problem_response() -> None:
    shown = results.as_result_response(
        ErrorReply(
            id="id-1",
            code=Code.DEADLINE,
            detail="too late",
            retryable=False,
            served_by=SERVED_BY,
            failure_reason=dead_letters.DEADLINE_EXCEEDED,
        ),
        "GET",
    )
    assert (shown.status, json.loads(shown.body)["detail"]) == (504, "too late")
    assert get_header(shown.headers, b"meshq-request-status") == b"failed"
    assert get_header(shown.headers, b"meshq-request-reason") == b"deadline"


@pytest.mark.parametrize("call_id", ["id-1", "x" * 64])
def test_callback_request_round_trips_through_wire_format(call_id: str) -> None:
    message = Response(
        id=call_id,
        status=200,
        headers=[(b"Content-Encoding", b"gzip"), (b"Cookie", b"c")],
        body=b"\x1f",
        served_by=SERVED_BY,
        callback=b"/done",
    )
    callback = results.as_callback_request(message, "orders", 17)
    assert decode(encode(callback)) == [callback]
    assert (callback.target, callback.body, callback.caller, callback.durable_options.accepted_ms) == (
        b"/done",
        b"\x1f",
        "orders",
        17,
    )
    assert get_header(callback.headers, b"content-encoding") == b"gzip"
    assert get_header(callback.headers, b"cookie") is None
    assert get_header(callback.headers, b"meshq-request-id") == call_id.encode()


def test_failure_and_success_callbacks_have_different_ids() -> None:
    done = Response(id="id-1", status=200, headers=[], body=b"", served_by=SERVED_BY, callback=b"/done")
    ids = [
        results.as_callback_request(each, "orders", 17).id
        for each in (done, replace(done, failure_reason=dead_letters.ATTEMPTS_EXHAUSTED))
    ]
    assert ids == ["id-1-callback", "id-1-failed"]


@pytest.mark.parametrize(("served_by", "service"), [(SERVED_BY, "orders"), ("", "")])
def test_service_name_is_extracted_from_the_served_by_field_of_a_result(served_by: str, service: str) -> None:
    assert (
        results.get_serving_service(Response(id="id-1", status=200, headers=[], body=b"", served_by=served_by))
        == service
    )
