"""Reads the bodies of requests to the control API: JSON, or YAML for policies."""

import json
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from typing import Any

from meshq.core.errors import Code, refuse
from meshq.core.http import HttpRequest, header
from meshq.core.self_requests import is_text

MAX_BODY = 64 * 1024
MAX_DEPTH = 20


def read(request: HttpRequest) -> Any:
    """The content type decides between JSON and YAML. If it names neither, both are tried. Raises Refused."""
    body = _checked(request)
    kind = (header(request.headers, b"content-type") or b"").lower()
    if b"json" in kind:
        return _json(body)
    if b"yaml" not in kind:
        with suppress(ValueError, RecursionError):
            return _with_texts(_parsed(body))
    return _yaml(body)


_SHOWN = {str: "text", int: "whole number", bool: "true or false", list: "list of texts"}


def read_map(request: HttpRequest, known: Collection[str] | Mapping[str, type]) -> dict[str, Any]:
    """A JSON object with only the `known` keys. If `known` maps keys to types, the values are checked too; `list` means
    a list of strings. An empty body is an empty object. Raises Refused."""
    body = _json(_checked(request)) if request.body else {}
    if not isinstance(body, dict):
        raise refuse(Code.BAD_REQUEST, f"the body must be a JSON object with {', '.join(known)}")
    if unknown := [key[:40] for key in body if key not in known]:
        raise refuse(
            Code.BAD_REQUEST, f"{', '.join(map(repr, unknown[:5]))}: no such key; choose from {', '.join(known)}"
        )
    for key, wanted in known.items() if isinstance(known, Mapping) else ():
        if body.get(key) is not None and not _is_of(body[key], wanted):
            raise refuse(Code.BAD_REQUEST, f"{key} is not a {_SHOWN[wanted]}")
    return body


def _is_of(value: Any, wanted: type) -> bool:
    if isinstance(value, list):
        return wanted is list and all(isinstance(each, str) for each in value)
    return type(value) is wanted


def read_flag(query: Mapping[str, str], name: str) -> bool:
    if (said := query.get(name, "false")) not in ("true", "false"):
        raise refuse(Code.BAD_REQUEST, f"{name}: {said[:40]!r} is neither true nor false")
    return said == "true"


def _checked(request: HttpRequest) -> bytes:
    body = request.body or b""
    if len(body) > MAX_BODY:
        raise refuse(Code.TOO_LARGE, f"the body is over {MAX_BODY:,} bytes")
    return body


def _json(body: bytes) -> Any:
    try:
        found = _parsed(body)
    except (ValueError, RecursionError) as error:
        raise refuse(Code.BAD_REQUEST, f"the body is not JSON: {error}") from error
    return _with_texts(found)


def _parsed(body: bytes) -> Any:
    """Reads 100.0 as the integer 100: JSON does not tell them apart, and some clients write the former."""
    return json.loads(body, parse_float=lambda text: int(number) if (number := float(text)).is_integer() else number)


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
