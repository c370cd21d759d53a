"""Whether a new version of a service breaks callers of the old one: compares their OpenAPI or AsyncAPI documents."""

from collections.abc import Mapping
from typing import Any

from meshq.contracts import asyncapi, openapi
from meshq.contracts.reading import BadDocument, ContractReader
from meshq.contracts.schemas import ContractChange
from meshq.core.names import BadName, parse_version

__all__ = ["BadDocument", "ContractChange", "compare", "is_new_major", "kind_of", "version_of"]

_COMPARE = {"openapi": openapi.compare, "asyncapi": asyncapi.compare}


def compare(old: Mapping[str, Any], new: Mapping[str, Any]) -> list[ContractChange]:
    """The changes, each once, in the order of the old document. Compatible changes are included.

    Raises:
        BadDocument: one is no such document, or they are not of one kind.

    Example:
        >>> body = {"content": {"application/json": {"schema": {"type": "object", "properties": {"item": {"type": "string"}}}}}}
        >>> def document(method, **operation):
        ...     return {"openapi": "3.1.0", "info": {}, "paths": {"/create": {method: operation}}}
        >>> compare(document("post", requestBody=body), document("post", requestBody={**body, "required": True}))
        [ContractChange(place='POST /create request', sentence='is required now', breaking=True)]
    """
    kinds = [kind_of(each) for each in (old, new)]
    if kinds[0] != kinds[1]:
        raise BadDocument(f"one document is of {kinds[0]} and the other of {kinds[1]}: they cannot be compared")
    try:
        return list(dict.fromkeys(_COMPARE[kinds[0]](ContractReader(old), ContractReader(new))))
    except RecursionError:
        raise BadDocument("a schema is nested too deep") from None


def kind_of(document: Mapping[str, Any]) -> str:
    """`openapi` or `asyncapi`. Raises BadDocument for any other kind, and for a version other than 3.x."""
    for kind in _COMPARE:
        if kind in document:
            if not str(document[kind]).startswith("3."):
                raise BadDocument(f"{kind} {document[kind]} is not supported: use 3.x")
            return kind
    raise BadDocument(f"the document has neither {' nor '.join(_COMPARE)} at its top")


def version_of(document: Mapping[str, Any]) -> str:
    """The version of the service; "" if the document does not say."""
    info = document.get("info")
    return str(info.get("version", "")) if isinstance(info, Mapping) else ""


def is_new_major(old: str, new: str) -> bool:
    """Whether `new` is a higher major version than `old`, and so may break callers.

    >>> is_new_major("1.9.0", "2.0.0"), is_new_major("2.0.0", "2.1.0")
    (True, False)
    """
    try:
        return parse_version(new).major > parse_version(old).major
    except BadName:
        return False
