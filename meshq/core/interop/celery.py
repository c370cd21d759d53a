"""Celery tasks: an app handles them in place of a worker, or sends them to workers (docs/from-celery.md).

This is version 2 of Celery's protocol, the default since Celery 4. A task is a plain message whose headers name it, and
whose body is JSON: [args, kwargs, embed]. An app receives and sends {"args": [...], "kwargs": {...}}."""

import json
import re
from collections import deque
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any

from meshq.core.errors import Code, refuse
from meshq.core.http import Headers, HttpResponse, error_code, header
from meshq.core.interop.amqp_mapping import CORRELATION, Lacking
from meshq.core.protocol.message import MAX_EXCERPT, Request, is_id
from meshq.core.protocol.topology import MAX_DELAY_SECONDS

JSON = (b"Content-Type", b"application/json")
_FOLLOWING = ("callbacks", "errbacks", "chain", "chord")
"""Follow-up tasks. Celery's settings route them, so only its own workers can send them."""
_ENDS = ("SUCCESS", "FAILURE", "REVOKED")
"""The states of a task that has a result. Other states report that the task started or is being retried."""
MAX_CHAINED = 1000
_ARGUMENTS = 'a task has a body such as {"args": [2, 2], "kwargs": {"unit": "cm"}}'


# --- tasks for an app -------------------------------------------------------------------------------------------------------


def opened(request: Request) -> Request:
    """The request for a task. Raises Lacking for one that only a worker can handle."""
    headers = request.headers
    if not _told(headers, b"task"):
        raise Lacking("it is no task of Celery's protocol 2: it has no header task")
    if header(headers, b"content-type") != JSON[1] or _told(headers, b"compression"):
        raise Lacking(
            "its arguments are not plain JSON: its sender needs task_serializer = 'json' and no task_compression"
        )
    text, found = _parse_json(request.body)
    if not isinstance(found, list) or len(found) != 3:
        raise Lacking("its body is not [args, kwargs, embed], as Celery's protocol 2 has it")
    following = [name for name in _FOLLOWING if isinstance(found[2], dict) and found[2].get(name)]
    if following:
        raise Lacking(f"only a worker of Celery can go on with its {' and '.join(following)}")
    _time(headers, b"eta")  # `too_early` reads it, and must not raise
    args, kwargs, _ = _raw_items(text)
    body = f'{{"args": {args}, "kwargs": {kwargs}}}'.encode()
    return request._replace(body=body, deadline_ms=_time(headers, b"expires"))


def task_id(headers: Headers) -> str:
    """Return the id of a task, or "". The correlation id has it too if the headers are undecodable or of protocol 1."""
    return _told(headers, b"id") or _told(headers, CORRELATION)


def chained_task_ids(body: bytes | None) -> list[str]:
    """Return the ids of the tasks that follow this one in a chain, the last task first, at most MAX_CHAINED.

    The client of a chain waits for its last task, so a worker reports a failure for each of them too."""
    try:
        _, parsed = _parse_json(body)
    except Lacking:
        return []
    embed = parsed[2] if isinstance(parsed, list) and len(parsed) == 3 else None
    pending, ids = deque([embed.get("chain") if isinstance(embed, dict) else None]), dict[str, None]()
    while pending and len(ids) < MAX_CHAINED:
        item = pending.popleft()
        if isinstance(item, list):
            pending += item
        elif isinstance(item, dict):
            options, kwargs = item.get("options"), item.get("kwargs")
            ident = options.get("task_id") if isinstance(options, dict) else None
            if isinstance(ident, str) and is_id(ident):
                ids[ident] = None
            if item.get("subtask_type") and isinstance(kwargs, dict):  # a nested chain, group or chord
                pending += [kwargs.get(name) for name in ("tasks", "header", "body")]
    return list(ids)


def too_early(headers: Headers, now_ms: int) -> int:
    """Seconds until the task with these fields may begin; 0: now."""
    due_ms = _time(headers, b"eta")
    return 0 if due_ms is None else min(max(0, -((now_ms - due_ms) // 1000)), MAX_DELAY_SECONDS)


def wants_result(headers: Headers) -> bool:
    return _told(headers, b"ignore_result") != "true"


def result(ident: str, answer: HttpResponse) -> HttpResponse:
    """The app's answer to the task with this id, as Celery's rpc backend expects the result."""
    state, value = "SUCCESS", _value(answer)
    if answer.status >= 400:
        source = "meshq" if error_code(answer) else "the app"
        said = f"{source} answered {answer.status}: {answer.body[:MAX_EXCERPT].decode('utf-8', 'replace')}"
        state = "FAILURE"
        value = json.dumps({"exc_type": "RuntimeError", "exc_message": [said], "exc_module": "builtins"})
    body = (
        f'{{"task_id": {json.dumps(ident)}, "status": "{state}", "result": {value}, "traceback": null, "children": []}}'
    )
    return HttpResponse(answer.status, [JSON, (b"Amqp-Content-Encoding", b"utf-8")], body.encode())


def _value(answer: HttpResponse) -> str:
    """The body as JSON: unchanged if it is JSON already, else as a string."""
    if (header(answer.headers, b"content-type") or b"").partition(b";")[0].strip() == JSON[1]:
        with suppress(Lacking):
            return _parse_json(answer.body)[0]
    return json.dumps(answer.body.decode("utf-8", "replace")) if answer.body else "null"


def _told(headers: Headers, name: bytes) -> str:
    """A header of the task; "" if it is missing or null."""
    found = header(headers, name) or b"null"
    return "" if found == b"null" else found.decode("utf-8", "replace")


def _time(headers: Headers, name: bytes) -> int | None:
    """A header with a time, as Unix milliseconds from 0 on. Without a time zone it is in UTC. Raises Lacking."""
    text = _told(headers, name)
    if not text:
        return None
    try:
        found = datetime.fromisoformat(text)
    except ValueError as error:
        raise Lacking(f"its header {name.decode()} is no time: {text[:40]}") from error
    return max(0, round((found if found.tzinfo else found.replace(tzinfo=UTC)).timestamp() * 1000))


# --- tasks for workers ------------------------------------------------------------------------------------------------------


def as_task(
    told: dict[str, Any], body: bytes | None, ident: str, due_ms: int | None, expires_ms: int | None, *, waits: bool
) -> bytes:
    """Turn the plain message with the properties `told` into a task named by its `type`, and return the task's body.
    `waits`: the caller waits for the result. Raises Refused."""
    if not told.get("type"):
        raise refuse(Code.BAD_REQUEST, "the path names the task, as in /v1/call/thumbnails/shop.resize")
    try:
        text, given = _parse_json(body or b"{}")
    except Lacking as lacking:
        raise refuse(Code.BAD_REQUEST, f"{_ARGUMENTS}: {lacking}") from lacking
    if not isinstance(given, dict) or not given.keys() <= {"args", "kwargs"}:
        raise refuse(Code.BAD_REQUEST, _ARGUMENTS)
    if not isinstance(given.get("args", []), list) or not isinstance(given.get("kwargs", {}), dict):
        raise refuse(Code.BAD_REQUEST, _ARGUMENTS)
    told |= {"content_type": "application/json", "content_encoding": "utf-8", "correlation_id": ident}
    told["headers"] |= {"lang": "py", "task": told["type"], "id": ident, "root_id": ident, "retries": 0}
    told["headers"] |= {"eta": _written(due_ms), "expires": _written(expires_ms)}
    if waits:  # whatever the task's own setting says
        told["headers"]["ignore_result"] = False
    members = _raw_members(text)
    args, kwargs = members.get("args", "[]"), members.get("kwargs", "{}")
    return f"[{args}, {kwargs}, {json.dumps(dict.fromkeys(_FOLLOWING))}]".encode()


NEVER_MS = 253_370_764_800_000
"""The beginning of 9999, the last year that a datetime can hold."""


def _written(time_ms: int | None) -> str | None:
    """None also for a time that never comes: some apps write a deadline of nines."""
    return None if time_ms is None or time_ms >= NEVER_MS else datetime.fromtimestamp(time_ms / 1000, UTC).isoformat()


def answer(body: bytes) -> HttpResponse | None:
    """The caller's response for a task's result message; None: the task has not finished. Raises Lacking."""
    text, found = _parse_json(body)
    if not isinstance(found, dict) or not {"status", "result"} <= found.keys():
        raise Lacking("that is no result of Celery")
    if found["status"] not in _ENDS:
        return None
    return HttpResponse(200 if found["status"] == "SUCCESS" else 500, [JSON], _raw_members(text)["result"].encode())


# --- JSON -------------------------------------------------------------------------------------------------------------

_DECODER = json.JSONDecoder()
_SEPARATORS = re.compile(r"[ \t\r\n,:]*")


def _parse_json(body: bytes | None) -> tuple[str, Any]:
    """Return the body as text and as a parsed value. Raises Lacking."""
    try:
        text = (body or b"").decode()
        return text, json.loads(text)
    except (ValueError, RecursionError) as error:
        raise Lacking(f"its body is not JSON: {error}") from error


def _raw_items(text: str) -> list[str]:
    """Split a valid JSON array into the source text of its items, or an object into alternating names and values.

    Parsing and serialising a value instead could lose digits of a number.
    """
    items = []
    end = len(text) - len(text.lstrip()) + 1  # after the opening bracket
    while text[start := _skip_separators(text, end)] not in "]}":
        end = _DECODER.raw_decode(text, start)[1]
        items.append(text[start:end])
    return items


def _raw_members(text: str) -> dict[str, str]:
    """Map each name in a valid JSON object to the source text of its value."""
    items = _raw_items(text)
    return dict(zip(map(json.loads, items[::2]), items[1::2], strict=True))


def _skip_separators(text: str, position: int) -> int:
    match = _SEPARATORS.match(text, position)
    assert match is not None
    return match.end()
