"""Tasks of Celery as requests to an app, and calls of an app as tasks. The messages are as Celery 5 writes them."""

import json
from typing import Any

import pytest

from meshq.core.errors import Refused
from meshq.core.http import Headers, HttpResponse, header
from meshq.core.interop import celery
from meshq.core.interop.amqp_mapping import Lacking, fields
from meshq.core.protocol.message import Request

IDENT = "42b870ea-acb6-4b17-8b63-08dddb86f9f2"
HEADERS: dict[str, Any] = {
    "lang": "py",
    "task": "shop.resize",
    "id": IDENT,
    "shadow": None,
    "eta": None,
    "expires": None,
    "group": None,
    "group_index": None,
    "retries": 0,
    "timelimit": [None, None],
    "root_id": IDENT,
    "parent_id": None,
    "argsrepr": "(2, 2)",
    "kwargsrepr": "{}",
    "origin": "gen122@shop-7d9f",
    "ignore_result": False,
    "stamped_headers": None,
    "stamps": {},
}
EMBED: dict[str, Any] = {"callbacks": None, "errbacks": None, "chain": None, "chord": None}
NOON_MS = 1_798_113_600_000
"""2026-12-24T12:00:00Z"""


def task(body: Any = ([2, 2], {}, EMBED), content_type: str = "application/json", **headers: Any) -> Request:
    told = fields({"content_type": content_type, "headers": HEADERS | headers})
    return Request("m1", "POST", b"/", told, json.dumps(body).encode(), "")


# --- tasks for an app -------------------------------------------------------------------------------------------------------


def test_the_app_gets_the_arguments_and_the_rest_as_headers() -> None:
    opened = celery.opened(task(([2.50], {"unit": "cm"}, EMBED), expires="2026-12-24T13:00:00+01:00"))
    assert (celery.task_id(opened.headers), opened.body) == (IDENT, b'{"args": [2.5], "kwargs": {"unit": "cm"}}')
    assert opened.deadline_ms == NOON_MS
    assert header(opened.headers, b"task") == b"shop.resize"


@pytest.mark.parametrize(
    ("given", "says"),
    [
        (task(task=None), "it has no header task"),
        (task(content_type="application/x-python-serialize"), "not plain JSON: its sender needs task_serializer"),
        (task(compression="application/x-gzip"), "no task_compression"),
        (task({"task": "shop.resize", "args": []}), r"is not \[args, kwargs, embed\]"),
        (task(([], {}, EMBED | {"chain": [{"task": "shop.mail"}], "errbacks": [{}]})), "its errbacks and chain"),
        (task(eta="soon"), "its header eta is no time: soon"),
    ],
)
def test_what_only_a_worker_can_do_is_said(given: Request, says: str) -> None:
    with pytest.raises(Lacking, match=says):
        celery.opened(given)


@pytest.mark.parametrize(
    ("eta", "seconds"),
    [
        (None, 0),
        ("2026-12-24T11:59:59+00:00", 0),
        ("2026-12-24T12:00:00.001000+00:00", 1),
        ("2026-12-24T12:01:00", 60),
        ("2036-12-24T12:00:00+00:00", 2**20 - 1),
    ],
)
def test_a_task_waits_for_its_time(eta: str | None, seconds: int) -> None:
    assert celery.too_early(task(eta=eta).headers, NOON_MS) == seconds


def result(status: int, body: bytes, content_type: bytes = b"application/json") -> Any:
    answer = celery.result(IDENT, HttpResponse(status, [(b"Content-Type", content_type)], body))
    return json.loads(answer.body)


def test_the_client_of_celery_gets_the_answer_as_a_result() -> None:
    done = {"task_id": IDENT, "status": "SUCCESS", "traceback": None, "children": []}
    assert result(200, b'{"width": 5}') == done | {"result": {"width": 5}}
    assert result(200, b"{}", b"application/json; charset=utf-8") == done | {"result": {}}
    assert result(200, b"done", b"text/plain") == done | {"result": "done"}
    assert result(204, b"") == done | {"result": None}
    failed = result(422, b"no such image", b"text/plain")
    assert failed["status"] == "FAILURE"
    assert failed["result"] == {
        "exc_type": "RuntimeError",
        "exc_message": ["the app answered 422: no such image"],
        "exc_module": "builtins",
    }


# --- tasks for workers ------------------------------------------------------------------------------------------------------


def sent(body: bytes | None, **more: Any) -> tuple[dict[str, Any], Any]:
    told: dict[str, Any] = {"type": "shop.resize", "headers": {"X-Tenant": "berlin"}}
    options = {"due_ms": None, "expires_ms": None, "waits": False} | more
    return told, json.loads(celery.as_task(told, body, IDENT, **options))


def test_a_call_is_a_task_that_a_worker_can_read() -> None:
    told, body = sent(b'{"args": [2], "kwargs": {"unit": "cm"}}', expires_ms=NOON_MS, waits=True)
    assert body == [[2], {"unit": "cm"}, EMBED]
    assert (told["correlation_id"], told["content_type"], told["content_encoding"]) == (
        IDENT,
        "application/json",
        "utf-8",
    )
    assert told["headers"] == {
        "X-Tenant": "berlin",
        "lang": "py",
        "task": "shop.resize",
        "id": IDENT,
        "root_id": IDENT,
        "retries": 0,
        "eta": None,
        "expires": "2026-12-24T12:00:00+00:00",
        "ignore_result": False,
    }
    told, body = sent(None, due_ms=NOON_MS)
    assert (body, told["headers"]["eta"]) == ([[], {}, EMBED], "2026-12-24T12:00:00+00:00")
    assert "ignore_result" not in told["headers"], "the task's own setting holds where nobody waits"
    told, _ = sent(None, expires_ms=999_999_999_999_999)
    assert told["headers"]["expires"] is None, "that is the largest Meshq-Deadline, and later than any calendar"


@pytest.mark.parametrize("body", [b"<x/>", b"[2]", b'{"width": 5}', b'{"args": {}}', b'{"kwargs": []}'])
def test_a_body_that_has_no_arguments_is_refused(body: bytes) -> None:
    with pytest.raises(Refused, match="a task has a body such as"):
        sent(body)


def test_the_caller_gets_the_result_when_there_is_one() -> None:
    def answered(status: str, found: Any) -> HttpResponse | None:
        meta = {"task_id": IDENT, "status": status, "result": found, "traceback": None, "children": []}
        return celery.answer(json.dumps(meta).encode())

    json_type: Headers = [(b"Content-Type", b"application/json")]
    assert answered("STARTED", {"pid": 7}) is None
    assert answered("SUCCESS", {"width": 5}) == HttpResponse(200, json_type, b'{"width": 5}')
    failure = {"exc_type": "ValueError", "exc_message": ["no such image"], "exc_module": "builtins"}
    assert answered("FAILURE", failure) == HttpResponse(500, json_type, json.dumps(failure).encode())
    with pytest.raises(Lacking, match="no result of Celery"):
        celery.answer(b'"done"')
