"""Compares two OpenAPI documents, operation by operation. Security and response headers are ignored."""

import re
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from meshq.contracts.reading import ContractReader, Node, listed
from meshq.contracts.schemas import ContractChange, Direction, differences

_METHODS = ("get", "put", "post", "delete", "options", "head", "patch", "trace")
_PLACE = re.compile(r"\{[^{}]*\}")


class _Operation(NamedTuple):
    label: str
    """`POST /create`"""
    path: str
    node: Node
    shared: Node
    """The path item, whose parameters apply to this operation too."""


def compare(old: ContractReader, new: ContractReader) -> Iterator[ContractChange]:
    before, after = _operations(old), _operations(new)
    for key, operation in before.items():
        if key in after:
            yield from _Pair(old, operation, new, after[key]).told()
        else:
            yield ContractChange(operation.label, "is gone", True)
    yield from (ContractChange(after[key].label, "is new", False) for key in after if key not in before)


def _operations(of: ContractReader) -> dict[tuple[str, str], _Operation]:
    """Keyed by method and path, without the names of path parameters."""
    found = {}
    for path, item in of.map_at(of.document, "paths").items():
        shared = of.followed(item, path)
        for method in _METHODS:
            if method in shared:
                label = f"{method.upper()} {path}"
                node = of.followed(shared[method], label)
                found[(method, _PLACE.sub("{}", path))] = _Operation(label, path, node, shared)
    return found


class _Pair:
    def __init__(self, old: ContractReader, before: _Operation, new: ContractReader, after: _Operation) -> None:
        self._old, self._before = old, before
        self._new, self._after = new, after
        self._label = before.label

    def told(self) -> Iterator[ContractChange]:
        if self._after.node.get("deprecated") is True and self._before.node.get("deprecated") is not True:
            yield ContractChange(self._label, "is deprecated now", False)
        yield from self._parameters()
        yield from self._body()
        yield from self._responses()

    def _schemas(self, place: str, way: Direction, before: Node, after: Node) -> Iterator[ContractChange]:
        return differences(place, way, self._old, before.get("schema", True), self._new, after.get("schema", True))

    def _parameters(self) -> Iterator[ContractChange]:
        before, after = _parameters(self._old, self._before), _parameters(self._new, self._after)
        for key, was in before.items():
            place = f"{self._label} {was['in']} {was['name']}"
            now = after.get(key)
            if now is None:
                yield ContractChange(place, "is no longer known, and passed over", False)
                continue
            required, required_now = was.get("required") is True, now.get("required") is True
            if required != required_now:
                yield ContractChange(place, "is required now" if required_now else "may be absent now", required_now)
            yield from self._schemas(
                place, Direction.REQUEST, _with_schema(self._old, was), _with_schema(self._new, now)
            )
        for key, now in after.items():
            if key not in before:
                required = now.get("required") is True
                sentence = "is a new parameter, and required" if required else "is a new parameter"
                yield ContractChange(f"{self._label} {now['in']} {now['name']}", sentence, required)

    def _body(self) -> Iterator[ContractChange]:
        place = f"{self._label} request"
        before = self._old.map_at(self._before.node, "requestBody")
        after = self._new.map_at(self._after.node, "requestBody")
        required, required_now = before.get("required") is True, after.get("required") is True
        if required_now and not required:
            yield ContractChange(place, "is required now" if before else "is a body now, and required", True)
        elif before and not after:
            yield ContractChange(place, "is passed over now: it takes no body any more", False)
        elif after and not before:
            yield ContractChange(place, "may be a body now", False)
        elif required and not required_now:
            yield ContractChange(place, "may be absent now", False)
        if before and after:
            yield from self._contents(place, Direction.REQUEST, before, after)

    def _responses(self) -> Iterator[ContractChange]:
        before, after = _responses(self._old, self._before), _responses(self._new, self._after)
        for status, was in before.items():
            place = self._response(status)
            now = _of_status(after, status)
            if now is None:
                yield ContractChange(place, "is gone", _is_success(status))
            else:
                yield from self._contents(place, Direction.RESPONSE, was, now)
        had_body = any(was.get("content") for status, was in before.items() if _is_success(status))
        for status, now in after.items():
            if had_body and _is_success(status) and _of_status(before, status) is None and not now.get("content"):
                yield ContractChange(self._response(status), "is new and has no body, but every success had one", True)
            elif status not in before:
                yield ContractChange(self._response(status), "is new", False)

    def _response(self, status: str) -> str:
        return f"{self._label} response" if status == "200" else f"{self._label} response {status}"

    def _contents(self, place: str, way: Direction, before: Node, after: Node) -> Iterator[ContractChange]:
        old, new = self._old.map_at(before, "content"), self._new.map_at(after, "content")
        for media, was in old.items():
            now = _of_media(new, media)
            if now is not None:
                yield from self._schemas(place, way, self._old.followed(was, media), self._new.followed(now, media))
            elif way is Direction.REQUEST:
                yield ContractChange(place, f"is no longer taken as {media}", True)
            else:
                yield ContractChange(place, f"no longer comes as {media}", True)
        for media in new:
            if _of_media(old, media) is None:
                yield ContractChange(
                    place, f"is taken as {media} too" if way is Direction.REQUEST else f"may come as {media} too", False
                )


def _parameters(of: ContractReader, operation: _Operation) -> dict[tuple[str, str], Node]:
    """Keyed by location and name. A path parameter is keyed by its position instead, and header names are
    lower-cased."""
    places = [each[1:-1] for each in _PLACE.findall(operation.path)]
    found: dict[tuple[str, str], Node] = {}
    for node in (*listed(operation.shared, "parameters"), *listed(operation.node, "parameters")):
        parameter = {"in": "", "name": "", **of.followed(node, f"a parameter of {operation.label}")}
        name = str(parameter["name"])
        if parameter["in"] == "path" and name in places:
            name = str(places.index(name))
        elif parameter["in"] == "header":
            name = name.lower()
        found[(str(parameter["in"]), name)] = parameter
    return found


def _with_schema(of: ContractReader, parameter: Node) -> Node:
    """The node that holds the schema: the parameter's `content`, if it has one, or else the parameter."""
    for media, node in of.map_at(parameter, "content").items():
        return of.followed(node, media)
    return parameter


def _responses(of: ContractReader, operation: _Operation) -> dict[str, Node]:
    responses = of.map_at(operation.node, "responses")
    return {str(status): of.followed(node, f"{operation.label} {status}") for status, node in responses.items()}


def _of_status(responses: Mapping[str, Node], status: str) -> Node | None:
    """The response for the status or its class (4XX). An error status falls back to `default`."""
    names = [status, f"{status[:1]}XX"] + ([] if _is_success(status) else ["default"])
    return next((responses[name] for name in names if name in responses), None)


def _is_success(status: str) -> bool:
    return status[:1] in ("1", "2", "3")


def _of_media(content: Node, media: str) -> Any:
    """The content for this media type, or for a wildcard that covers it."""
    plain = media.partition(";")[0]
    wider = (media, plain, f"{plain.partition('/')[0]}/*", "*/*")
    return next((content[each] for each in wider if each in content), None)
