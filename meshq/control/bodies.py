"""Reads the bodies of requests to the control API: JSON, or YAML for policies."""

import json
from collections.abc import Iterable
from contextlib import suppress
from typing import Any

from meshq.core.errors import Code, refuse
from meshq.core.http import HttpRequest, header
from meshq.core.registry.instance_updates import is_text

MAX_BODY = 64 * 1024
MAX_DEPTH = 20


def parse_json(request: HttpRequest) -> Any:
    """Parse the body as JSON, whatever its content type. An empty body is an empty object. Raises Refused."""
    document = _json(_checked(request).strip() or b"{}")
    if document is None:  # FastAPI would treat it as an omitted body, and apply the defaults
        raise refuse(Code.BAD_REQUEST, "body: give a map, not null")
    return document


def parse_json_or_yaml(request: HttpRequest) -> Any:
    """The content type decides between JSON and YAML. If it names neither, both are tried. Raises Refused."""
    body = _checked(request)
    kind = (header(request.headers, b"content-type") or b"").lower()
    if b"json" in kind:
        return _json(body)
    if b"yaml" not in kind:
        with suppress(ValueError, RecursionError):
            return _with_texts(json.loads(body))
    return _yaml(body)


def _checked(request: HttpRequest) -> bytes:
    body = request.body or b""
    if len(body) > MAX_BODY:
        raise refuse(Code.TOO_LARGE, f"the body is over {MAX_BODY:,} bytes")
    return body


def _json(body: bytes) -> Any:
    try:
        found = json.loads(body)
    except (ValueError, RecursionError) as error:
        raise refuse(Code.BAD_REQUEST, f"the body is not JSON: {error}") from error
    return _with_texts(found)


def _yaml(body: bytes) -> Any:
    from ruamel.yaml import YAML
    from ruamel.yaml.error import YAMLError

    try:
        text = body.decode()
        _check_shape(YAML(typ="safe", pure=True).parse(text))
        return _with_texts(YAML(typ="safe", pure=True).load(text))
    except (YAMLError, ValueError, RecursionError) as error:  # ValueError: not UTF-8, or an impossible date
        mark = getattr(error, "problem_mark", None)
        where = f" in line {mark.line + 1}" if mark is not None else ""
        said = getattr(error, "problem", None) or str(error).partition("\n")[0]
        raise refuse(Code.BAD_REQUEST, f"the body is neither JSON nor YAML{where}: {said}") from error


def _with_texts(found: Any) -> Any:
    """Refuses strings with a lone surrogate, which an escape can produce but UTF-8 cannot encode."""
    left = [found]
    while left:
        each = left.pop()
        if isinstance(each, dict):
            left += [*each.keys(), *each.values()]
        elif isinstance(each, list | tuple | set):
            left += each
        elif isinstance(each, str) and not is_text(each):
            raise refuse(Code.BAD_REQUEST, f"{each[:40]!r} is not valid Unicode: it has half of a surrogate pair")
    return found


def _check_shape(events: Iterable[object]) -> None:
    """Checks the YAML before its values are built: aliases can expand a short text without bound, and deep nesting
    slows the parser down."""
    from ruamel.yaml.events import AliasEvent, CollectionEndEvent, CollectionStartEvent

    depth = 0
    for event in events:
        depth += isinstance(event, CollectionStartEvent) - isinstance(event, CollectionEndEvent)
        if isinstance(event, AliasEvent):
            raise refuse(Code.BAD_REQUEST, "the YAML has an alias (*name): write out its value")
        if depth > MAX_DEPTH:
            raise refuse(Code.BAD_REQUEST, f"the YAML is nested more than {MAX_DEPTH} deep")
