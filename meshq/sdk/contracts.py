"""The contract of a service as documents. The same handlers always give the same document.

OpenAPI 3.1 describes the routes. AsyncAPI 3.0 describes the routes as the two queues of the service's topic (waited
calls and durable messages), and the events that the service handles.

Channels are named after queues and topics. An event's routing key ends with its partition, which is unrelated to its
content, so the channel's address is the topic without the partition. In the name of a channel `_` stands for the `*` of
a pattern and `__` for `#`, because names of events have neither.
"""

from collections.abc import Iterable, Mapping, Sequence
from types import NoneType, UnionType
from typing import Any, Literal, Union, get_args, get_origin

from pydantic import TypeAdapter
from pydantic.errors import PydanticUserError

from meshq.core import topology
from meshq.core.message import CONTENT_TYPE
from meshq.core.names import parse_version, topic
from meshq.sdk.bodies import BYTES, JSON, MSGPACK, TEXT
from meshq.sdk.dispatch import HandlerRoute, Subscribed
from meshq.sdk.handlers import Handler, Parameter
from meshq.sdk.reply import Reply

Document = dict[str, Any]
Mode = Literal["validation", "serialization"]
"""pydantic's schema modes: for requests and for answers."""

SCHEMAS = "#/components/schemas/"

PROBLEM_NAME = "meshq.Problem"
"""The dot keeps this name apart from those of the app's models."""
PROBLEM_JSON = "application/problem+json"
PROBLEM: Document = {
    "title": "Problem",
    "description": "What went wrong (RFC 9457). The sidecar's own say so in the field Meshq-Error too.",
    "type": "object",
    "properties": {
        "type": {"type": "string", "format": "uri-reference"},
        "title": {"type": "string"},
        "status": {"type": "integer"},
        "detail": {"type": "string", "description": "For people."},
        "code": {"type": "string", "description": "For machines."},
        "retryable": {"type": "boolean", "description": "Whether the same again may succeed."},
        "errors": {
            "type": "array",
            "description": "Which fields are not what is wanted.",
            "items": {
                "type": "object",
                "properties": {
                    "loc": {"type": "array", "items": {"type": ["string", "integer"]}},
                    "msg": {"type": "string"},
                    "type": {"type": "string"},
                },
                "required": ["loc", "msg", "type"],
            },
        },
    },
    "required": ["type", "title", "status", "detail", "code", "retryable"],
}


class Schemas:
    """The schemas of one document. pydantic makes them all together, so that a model gets two names if its form in
    requests differs from its form in answers."""

    def __init__(self) -> None:
        self._wanted: list[tuple[int, Mode, TypeAdapter[Any]]] = []
        self._given: list[tuple[Document, Document]] = []
        """For each wanted type: the dict that `of` returned, and further keywords for it."""

    def of(self, wanted: Any, mode: Mode, whose: str, **keywords: Any) -> Document:
        """An empty dict, which `fill` turns into the schema of the type, with `keywords` added. Raises TypeError, which
        names `whose`, if the type has no schema."""
        try:
            adapter = TypeAdapter(wanted)
            adapter.json_schema(mode=mode)
        except PydanticUserError as error:
            raise TypeError(f"{whose}: {wanted!r} has no schema: {error.message}") from error
        schema: Document = {}
        self._wanted.append((len(self._given), mode, adapter))
        self._given.append((schema, keywords))
        return schema

    def fill(self) -> Document:
        """Fill all schemas. Returns the named schemas that they refer to, and the schema of a Problem."""
        found, definitions = TypeAdapter.json_schemas(self._wanted, ref_template=SCHEMAS + "{model}")
        for (number, _), made in found.items():
            schema, keywords = self._given[number]
            schema |= made | keywords
        return {**dict(sorted(definitions.get("$defs", {}).items())), PROBLEM_NAME: PROBLEM}


def by_operation_id(routes: Iterable[HandlerRoute]) -> dict[str, HandlerRoute]:
    """The id of a route is the name of its function. A second route with the name `find` gets `find_2`."""
    found: dict[str, HandlerRoute] = {}
    for route in routes:
        name, number = route.handler.name, 2
        while name in found:
            name, number = f"{route.handler.name}_{number}", number + 1
        found[name] = route
    return found


def words(handler: Handler) -> Document:
    """The first line of the docstring as the summary, the rest as the description."""
    first, _, rest = handler.doc.partition("\n")
    said = {"summary": first.strip(), "description": rest.strip()}
    return {name: text for name, text in said.items() if text}


def without_none(wanted: Any) -> tuple[Any, bool]:
    """`Receipt | None` -> (Receipt, True)."""
    if get_origin(wanted) not in (Union, UnionType) or NoneType not in get_args(wanted):
        return wanted, False
    return Union[tuple(each for each in get_args(wanted) if each is not NoneType)], True  # noqa: UP007 - of a tuple


def content_type(written: Any) -> str:
    """The default content type for a body of this type."""
    return BYTES if written is bytes else TEXT if written is str else JSON


def ref(*path: str) -> Document:
    return {"$ref": "/".join(("#", *(each.replace("~", "~0").replace("/", "~1") for each in path)))}


# --- OpenAPI ----------------------------------------------------------------------------------------------------------

METHODS = ("get", "put", "post", "delete", "options", "head", "patch", "trace")
"""OpenAPI 3.1 cannot describe other methods, so their routes are left out."""


def openapi(service: str, version: str, routes: Iterable[HandlerRoute]) -> Document:
    schemas = Schemas()
    paths: Document = {}
    for ident, route in by_operation_id(each for each in routes if each.method.lower() in METHODS).items():
        # OpenAPI cannot tell /{name} from /{name:path}. The first of the two counts, as it does for requests.
        methods = paths.setdefault(route.path.text.replace(":path}", "}"), {})
        methods.setdefault(route.method.lower(), _operation(schemas, ident, route))
    address = f"{service}@{parse_version(version).major}"
    return {
        "openapi": "3.1.0",
        "info": {"title": service, "version": version},
        "servers": [
            {
                "url": f"http://localhost:3600/v1/call/{address}",
                "description": "Through the sidecar of the calling app.",
            }
        ],
        "paths": paths,
        "components": {
            "schemas": schemas.fill(),
            "responses": {
                "meshq.Invalid": _problem_response("The body or a parameter is not what is wanted."),
                "meshq.Problem": _problem_response("It failed, or was refused."),
            },
        },
    }


def _operation(schemas: Schemas, ident: str, route: HandlerRoute) -> Document:
    handler, whose = route.handler, f"{route.method} {route.path.text}"
    found: Document = {"operationId": ident, **words(handler)}
    parameters = [_parameter(schemas, "path", each, whose) for each in handler.path]
    parameters += [_parameter(schemas, "query", each, whose) for each in handler.query]
    if parameters:
        found["parameters"] = parameters
    if (body := handler.body) is not None:
        content = _taken(body.type, schemas.of(body.type, "validation", whose))
        found["requestBody"] = {"required": body.required, "content": content}
    found["responses"] = {
        **_answers(schemas, handler, whose),
        "422": ref("components", "responses", "meshq.Invalid"),
        "default": ref("components", "responses", "meshq.Problem"),
    }
    return found


def _parameter(schemas: Schemas, place: str, parameter: Parameter, whose: str) -> Document:
    keywords = {}
    if not parameter.required and (usual := parameter.usual) is not None:
        keywords["default"] = TypeAdapter(parameter.type).dump_python(usual, mode="json")
    schema = schemas.of(without_none(parameter.type)[0], "validation", whose, **keywords)
    return {"name": parameter.name, "in": place, "required": parameter.required, "schema": schema}


def _taken(wanted: Any, schema: Document) -> Document:
    if wanted is bytes:
        return {"*/*": {}}
    content: Document = {JSON: {"schema": schema}, MSGPACK: {"schema": schema}}
    if wanted is Any:
        content["*/*"] = {}
    return content


def _answers(schemas: Schemas, handler: Handler, whose: str) -> Document:
    returned, may_be_empty = (None, True) if handler.returns is None else without_none(handler.returns)
    if returned is Any or returned is Reply:
        return {"2XX": {"description": "The handler does not say of which type.", "content": {"*/*": {}}}}
    found: Document = {}
    if returned is not None:
        content = _given(returned, schemas.of(returned, "serialization", whose))
        found[str(handler.status)] = {"description": "Done.", "content": content}
    if may_be_empty:
        empty = {"description": "Done; there is nothing to say."}
        found.setdefault("204" if handler.status == 200 else str(handler.status), empty)
    return found


def _given(returned: Any, schema: Document) -> Document:
    if returned is bytes:
        return {BYTES: {}}
    kinds = (TEXT,) if returned is str else (JSON, MSGPACK)
    return {kind: {"schema": schema} for kind in kinds}


def _problem_response(description: str) -> Document:
    schema = ref("components", "schemas", PROBLEM_NAME)
    return {"description": description, "content": {PROBLEM_JSON: {"schema": schema}}}


# --- AsyncAPI ---------------------------------------------------------------------------------------------------------

BINDING = "0.3.0"
_EVENT_BINDINGS: Document = {"amqp": {"messageType": "event", "bindingVersion": BINDING}}
_OPERATION_BINDINGS: Document = {"amqp": {"deliveryMode": 2, "ack": True, "bindingVersion": BINDING}}
"""Requests and events are persistent; the answer to a waited call is not."""

_DESCRIPTION = (
    "What lies on the broker is a record of meshq's wire version 1 "
    f"({CONTENT_TYPE}); the payloads here are the bodies in it, and the headers the fields that come with them."
)
_TEXT: Document = {"type": "string"}
_DELIVERED: Document = {
    "Meshq-Message-Id": _TEXT,
    "Meshq-Attempt": {**_TEXT, "description": "From 1."},
    "Meshq-Key": {**_TEXT, "description": "The ordering key."},
    "traceparent": _TEXT,
}


def _headers(properties: Document, *required: str) -> Document:
    return {"type": "object", "properties": properties, "required": ["Meshq-Message-Id", *required]}


_REQUEST_HEADERS = _headers(
    {
        **_DELIVERED,
        "Meshq-Caller": {**_TEXT, "description": "The service that called, where the broker proves it."},
        "Meshq-Deadline": {**_TEXT, "description": "Unix milliseconds after which nobody waits."},
        "Idempotency-Key": _TEXT,
    }
)
_ANSWER_HEADERS = _headers(
    {
        "Meshq-Message-Id": _TEXT,
        "Meshq-Served-By": {**_TEXT, "description": "Service, version and instance."},
        "Meshq-Attempt": {**_TEXT, "description": "Which one succeeded, from 1."},
    }
)
_EVENT_HEADERS = _headers(
    {
        **_DELIVERED,
        "ce-specversion": {**_TEXT, "const": "1.0"},
        "ce-type": _TEXT,
        "ce-id": _TEXT,
        "ce-source": _TEXT,
        "ce-time": {**_TEXT, "format": "date-time"},
    },
    *("ce-specversion", "ce-type", "ce-id", "ce-source"),
)


def asyncapi(
    service: str, version: str, handled: Sequence[HandlerRoute], subscribed: Mapping[str, Subscribed]
) -> Document:
    routes, schemas = by_operation_id(handled), Schemas()
    own = topic(service, parse_version(version).major)
    document: Document = {
        "asyncapi": "3.0.0",
        "info": {"title": service, "version": version, "description": _DESCRIPTION},
        "defaultContentType": JSON,
        "channels": _own_channels(own, list(routes)) if routes else {},
        "operations": {},
        "components": {
            "schemas": {},
            "messages": {PROBLEM_NAME: _PROBLEM_MESSAGE},
            "correlationIds": {
                "meshq.MessageId": {
                    "description": "The message's id; its answer bears it too.",
                    "location": "$message.header#/Meshq-Message-Id",
                }
            },
        },
    }
    for ident, route in routes.items():
        _add_route(document, schemas, own, ident, route)
    for name, event in subscribed.items():
        _add_event(document, schemas, name, event)
    document["components"]["schemas"] = {
        **schemas.fill(),
        "meshq.RequestHeaders": _REQUEST_HEADERS,
        "meshq.AnswerHeaders": _ANSWER_HEADERS,
        "meshq.EventHeaders": _EVENT_HEADERS,
    }
    return document


def _payload(schemas: Schemas, handler: Handler, whose: str) -> tuple[Document | None, str]:
    """The schema of the handler's body, and its content type."""
    body = handler.body
    return (None, JSON) if body is None else (schemas.of(body.type, "validation", whose), content_type(body.type))


def _own_channels(own: str, idents: list[str]) -> Document:
    messages = {ident: ref("components", "messages", ident) for ident in idents}
    given = [*(f"{ident}.answer" for ident in idents), PROBLEM_NAME]
    answers = {each: ref("components", "messages", each) for each in given}
    call, work = topology.call_queue(own), topology.work_queue(own)
    return {
        call: _channel(call, "Waited calls.", messages, _queue(call)),
        work: _channel(work, "Durable messages: what is sent, not waited for.", dict(messages), _queue(work)),
        f"meshq.{own}.answers": _channel(None, "Answers, to whoever asked.", answers, _exchange(topology.REPLIES)),
    }


def _add_route(document: Document, schemas: Schemas, own: str, ident: str, route: HandlerRoute) -> None:
    title = f"{route.method} {route.path.text}"
    messages, operations = document["components"]["messages"], document["operations"]
    messages[ident] = _message(ident, title, "meshq.RequestHeaders", *_payload(schemas, route.handler, title))
    returns = route.handler.returns
    answer = None if returns in (None, Any, Reply) else schemas.of(returns, "serialization", title)
    kind = content_type(without_none(returns)[0])
    messages[f"{ident}.answer"] = _message(
        f"{ident}.answer", f"The answer to {title}", "meshq.AnswerHeaders", answer, kind
    )
    reply_to = f"meshq.{own}.answers"
    reply = {
        "address": {"location": "$message.header#/replyTo", "description": "The property reply_to of the message."},
        "channel": ref("channels", reply_to),
        "messages": [ref("channels", reply_to, "messages", each) for each in (f"{ident}.answer", PROBLEM_NAME)],
    }
    for suffix, queue in (("", topology.call_queue(own)), (".durable", topology.work_queue(own))):
        operations[f"{ident}{suffix}"] = {
            "action": "receive",
            "channel": ref("channels", queue),
            "title": title,
            **words(route.handler),
            "messages": [ref("channels", queue, "messages", ident)],
            "reply": reply,
            "bindings": _OPERATION_BINDINGS,
        }


def _add_event(document: Document, schemas: Schemas, name: str, event: Subscribed) -> None:
    message = f"on.{name}"
    title = str(event.pattern)
    found = _message(message, title, "meshq.EventHeaders", *_payload(schemas, event.first, title))
    document["components"]["messages"][message] = {**found, "bindings": _EVENT_BINDINGS}
    address = event.pattern.binding
    channel = address.replace("#", "__").replace("*", "_")
    received = _channel(address, f"The event {title}.", {}, _exchange(topology.EVENTS))
    document["channels"].setdefault(channel, received)["messages"][message] = ref("components", "messages", message)
    said = words(event.on.handler)
    mode = f"The subscription {name}, {event.on.mode.value}."
    document["operations"][message] = {
        "action": "receive",
        "channel": ref("channels", channel),
        "title": title,
        **said,
        "description": f"{said['description']}\n\n{mode}" if "description" in said else mode,
        "messages": [ref("channels", channel, "messages", message)],
        "bindings": _OPERATION_BINDINGS,
    }


def _message(name: str, title: str, headers: str, payload: Document | None, kind: str) -> Document:
    return {
        "name": name,
        "title": title,
        "contentType": kind,
        "headers": ref("components", "schemas", headers),
        **({} if payload is None else {"payload": payload}),
        "correlationId": ref("components", "correlationIds", "meshq.MessageId"),
    }


_PROBLEM_MESSAGE = _message(
    PROBLEM_NAME, "Problem", "meshq.AnswerHeaders", ref("components", "schemas", PROBLEM_NAME), PROBLEM_JSON
)


def _channel(address: str | None, description: str, messages: Document, binding: Document) -> Document:
    return {"address": address, "description": description, "messages": messages, "bindings": {"amqp": binding}}


def _queue(name: str) -> Document:
    queue = {"name": name, "durable": True, "exclusive": False, "autoDelete": False}
    return {"is": "queue", "queue": queue, "bindingVersion": BINDING}


def _exchange(name: str) -> Document:
    exchange = {"name": name, "type": "topic", "durable": True, "autoDelete": False}
    return {"is": "routingKey", "exchange": exchange, "bindingVersion": BINDING}
