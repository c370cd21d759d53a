"""The control API as an OpenAPI 3.1 document, at `/openapi.json`.

tests/unit/control/test_openapi.py requests every path from a running API and validates the answers against this document.
"""

from collections.abc import Sequence
from functools import cache
from typing import Any

from meshq.control.access import Need, need
from meshq.control.dead.api import MOST_IDS
from meshq.control.paging import MOST
from meshq.control.registration import STATES
from meshq.core import names
from meshq.core.http import HttpRequest
from meshq.core.instances import State
from meshq.core.policy import MAX_BACKLOG, MAX_WEIGHT, WhenAbsent
from meshq.core.self_requests import MAX_REASON

Schema = dict[str, Any]


TEXT: Schema = {"type": "string"}
COUNT: Schema = {"type": "integer", "minimum": 0}
NUMBER: Schema = {"type": "number"}
YES_NO: Schema = {"type": "boolean"}
_NUMBER = "(0|[1-9][0-9]{0,8})"
_NAME = "[a-z]([a-z0-9-]{0,38}[a-z0-9])?"
_EVENT = r"[a-z0-9]([a-z0-9-]*[a-z0-9])?(\.[a-z0-9]([a-z0-9-]*[a-z0-9])?)*"
TOPIC: Schema = {"type": "string", "pattern": rf"^({_EVENT}\.v{_NUMBER}|lost)$", "maxLength": names.MAX_EVENT}
TIME: Schema = {"type": "string", "format": "date-time"}
_DIGITS = {"ms": 10, "s": 7, "m": 5, "h": 3, "d": 2}
"""For each unit, the most digits that keep a duration below the limit of one year."""
_DURATIONS = "|".join(rf"[0-9]{{1,{digits}}}(\.[0-9]{{1,3}})?{unit}" for unit, digits in _DIGITS.items())
DURATION: Schema = {"type": "string", "pattern": f"^({_DURATIONS})$", "examples": ["30s", "5m"]}
SERVICE: Schema = {
    "type": "string",
    "pattern": f"^{_NAME}$",
    "not": {"enum": sorted(names.RESERVED)},
}
VERSION: Schema = {
    "type": "string",
    "pattern": rf"^{_NUMBER}\.{_NUMBER}\.{_NUMBER}(-[a-z][a-z0-9]{{0,20}})?$",
    "examples": ["2.3.1"],
}
ADDRESS: Schema = {**SERVICE, "pattern": f"^{_NAME}(@{_NUMBER})?$", "examples": ["orders@2"]}
EVENT: Schema = {"type": "string", "pattern": rf"^(?=.*\.){_EVENT}(@{_NUMBER})?$", "maxLength": names.MAX_EVENT}
"""Requires a dot, to tell an event from a service."""
FLAG: Schema = {"type": "string", "enum": ["true", "false"]}
SECONDS: Schema = {"type": "number", "minimum": 0.001, "maximum": 1e6}
HOW_LONG: Schema = {"anyOf": [{**DURATION, "pattern": "^[1-9]([0-9]{0,3}(ms|s|m)|[0-9]{0,2}h)$"}, SECONDS]}
TTL: Schema = {
    "anyOf": [
        {"type": "string", "pattern": "^([1-9][0-9]?s|[1-9]m)$"},
        {"type": "number", "minimum": 1, "maximum": 600},
    ],
    "examples": ["30s"],
}
LINE: Schema = {"type": "string", "maxLength": MAX_REASON, "pattern": r"^[\p{L}\p{M}\p{N}\p{P}\p{S} ]*$"}
ANY_OBJECT: Schema = {"type": "object"}


def _or_null(schema: Schema) -> Schema:
    """Null means unknown, or none."""
    return {**schema, "type": [schema["type"], "null"]}


def _list(of: Schema) -> Schema:
    return {"type": "array", "items": of}


def _all(schema: Schema, *names: str) -> dict[str, Schema]:
    return dict.fromkeys(names, schema)


def _object(*required: dict[str, Schema], optional: dict[str, Schema] | None = None, **fields: Schema) -> Schema:
    for more in required:
        fields |= more
    return {"type": "object", "properties": {**fields, **(optional or {})}, "required": list(fields)}


def _request(optional: Schema, **fields: Schema) -> Schema:
    """A body with only these fields. An optional field that is null counts as absent."""
    with_null = {name: {"anyOf": [schema, {"type": "null"}]} for name, schema in optional.items()}
    return {**_object(optional=with_null, **fields), "additionalProperties": False}


def _ref(name: str) -> Schema:
    return {"$ref": f"#/components/schemas/{name}"}


_STATES: Schema = {"type": "string", "enum": [state.value for state in State]}
_PAUSE = _object(reason=TEXT, until=_or_null(TIME), optional={"by": {"type": "string", "enum": ["operator", "self"]}})
_TEXTS: Schema = {"type": "object", "additionalProperties": TEXT}
_LETTER = {
    **_all(TEXT, "id", "reason"),
    **_all(_or_null(TEXT), "topic", "instance", "path"),
    **_all(_or_null(COUNT), "status", "attempts"),
    "at": _or_null(TIME),
    "size": COUNT,
}
_VERSION = {
    **_all(COUNT, "instances", "ready"),
    "version": TEXT,
    "topic": _or_null(TEXT),
    "states": {"type": "object", "additionalProperties": COUNT},
}
_SERVICE = {"name": TEXT, "versions": _list(_object(_VERSION))}
_OF_SERVICE = {"current": _or_null(COUNT), "panic": YES_NO}
_MOST_LETTERS: Schema = {"type": "integer", "minimum": 1, "maximum": 99_999_999}
_CHOICE = {
    "ids": {"type": "array", "items": TEXT, "maxItems": MOST_IDS},
    "reason": TEXT,
    "since": {"anyOf": [DURATION, TIME]},
    "limit": _MOST_LETTERS,
    "all": YES_NO,
    "dryRun": YES_NO,
}
_CHOSEN = {
    "anyOf": [
        {"properties": {"ids": {"type": "array", "minItems": 1}}, "required": ["ids"]},
        {"properties": {"reason": {"type": "string", "minLength": 1}}, "required": ["reason"]},
        {"properties": {"since": {"type": "string"}}, "required": ["since"]},
        {"properties": {"all": {"const": True}}, "required": ["all"]},
    ]
}
"""Requires an explicit selection, so that an omission cannot drop everything."""
_DECIDED = {
    **_all(_or_null(COUNT), "replicas", "desired", "ready", "inFlight"),
    **_all(_or_null(NUMBER), "arrivalRate", "serviceSeconds", "oldestAgeSeconds"),
    "reason": TEXT,
    "stale": YES_NO,
}
_SCALE = {**_all(TEXT, "service", "version", "topic"), **_DECIDED}
_MAJOR: Schema = {"type": "string", "pattern": f"^{_NUMBER}$"}
_POLICY: dict[str, Schema] = {
    "current": {"type": "integer", "minimum": 0, "maximum": names.MAX_MAJOR},
    "weights": {
        "type": "object",
        "propertyNames": _MAJOR,
        "additionalProperties": {**COUNT, "maximum": MAX_WEIGHT},
        "not": {"minProperties": 1, "additionalProperties": {"const": 0}},
    },
    "sticky": {"type": "string", "pattern": "^header:[!#$%&'*+.^_`|~0-9A-Za-z-]+$"},
    "mirror": _request({}, to=_MAJOR, percent={"type": "number", "minimum": 0, "maximum": 100}),
    "fallback": {**_list(_MAJOR), "uniqueItems": True},
    "whenAbsent": {"type": "string", "enum": [each.value for each in WhenAbsent]},
    "deprecated": {"type": "object", "propertyNames": _MAJOR, "additionalProperties": ANY_OBJECT},
    "timeout": DURATION,
    "retry": _request({}, attempts={"type": "integer", "minimum": 1, "maximum": 99}, delays=_list(DURATION)),
    "backlogLimit": {**COUNT, "maximum": MAX_BACKLOG},
    "allow": _list(SERVICE),
    "scale": _or_null(ANY_OBJECT),
}
"""docs/operating.md explains the keys."""
_FALLS_BACK = {
    "anyOf": [
        {
            "properties": {
                "whenAbsent": {"enum": [None, *(each.value for each in WhenAbsent if each is not WhenAbsent.FALLBACK)]}
            }
        },
        {"properties": {"fallback": {"type": "array", "minItems": 1}}, "required": ["fallback"]},
    ]
}
"""`whenAbsent: fallback` needs at least one version in `fallback`."""
_SCHEMAS: dict[str, Schema] = {
    "Problem": _object(_all(TEXT, "type", "title", "detail", "code"), status={"type": "integer"}, retryable=YES_NO),
    "Service": _object(_SERVICE, optional=_OF_SERVICE),
    "ServiceWithInstances": _object(_SERVICE, instances=_list(_ref("Instance")), optional=_OF_SERVICE),
    "Instance": _object(
        _all(TEXT, "id", "service", "version", "address"),
        _all(COUNT, "inFlight", "capacity"),
        state=_STATES,
        lastSeen=_or_null(TIME),
        metadata=_TEXTS,
        optional={"endpoints": _TEXTS, "pause": _PAUSE, "fault": _object(reason=TEXT, since=_or_null(TIME))},
    ),
    "Policy": _object(service=SERVICE, optional=_POLICY),
    "Queue": _object(
        _all(TEXT, "queue", "kind"),
        _all(_or_null(COUNT), "ready", "inFlight", "consumers", "dead"),
        _all(_or_null(NUMBER), "oldestAgeSeconds", "inRate", "outRate"),
        topic=_or_null(TEXT),
        optional={"failures": _list(TEXT)},
    ),
    "Subscription": _object(
        _all(TEXT, "service", "name"),
        _all(_or_null(TEXT), "topic", "event", "mode", "path"),
        _all(_or_null(COUNT), "ready", "consumers"),
        versions=_list(_object(major=COUNT, share=NUMBER)),
        state={"type": "string", "enum": ["active", "waiting", "abandoned"]},
    ),
    "Scale": _object(_SCALE),
    "Decision": _object(
        _SCALE,
        _all(ANY_OBJECT, "policy", "counts", "terms"),
        _all(_or_null(TIME), "decidedAt", "countedAt", "reportedAt"),
        held=TEXT,
        oldestAgeIsBound=YES_NO,
        past=_list(_object(_DECIDED, at=TIME)),
    ),
    "Retirement": _object(
        _all(TEXT, "service", "version", "topic", "warning"),
        _all(YES_NO, "retired", "retirable"),
        reasons=_list(_object(_all(TEXT, "kind", "name", "detail"), forcible=YES_NO)),
        queues=_list(TEXT),
    ),
    "DeadLetter": _object(_LETTER),
    "Changed": _object(
        _all(COUNT, "done", "kept", "more"),
        dryRun=YES_NO,
        missing=_list(TEXT),
        fault=_or_null(TEXT),
        letters=_list(
            _object(
                _LETTER,
                outcome={"type": "string", "enum": ["replayed", "returned", "dropped", "kept"]},
                queue=_or_null(TEXT),
                detail=TEXT,
            )
        ),
    ),
    "Registered": _object(
        _all(TEXT, "id", "service", "version"),
        _all(NUMBER, "ttl", "renewWithin"),
        state=_STATES,
        orders=_object(pause=_or_null(_PAUSE), drain=YES_NO),
    ),
    "Registration": _request(
        {
            **_all(_TEXTS, "endpoints", "metadata"),
            **_all(COUNT, "capacity", "inFlight"),
            "ttl": TTL,
            "state": {"type": "string", "enum": [state.value for state in STATES]},
        },
        version=VERSION,
    ),
    "Trace": _object(
        _all(TEXT, "id", "state", "now"),
        _all(_or_null(TEXT), "request", "topic"),
        steps=_list(
            _object(_all(TEXT, "step", "text"), at=_or_null(TIME), seconds=_or_null(NUMBER), by=_or_null(TEXT))
        ),
        silent=_list(TEXT),
    ),
    "Tapped": _object(
        _all(COUNT, "leftOut", "instances", "notAsked"),
        messages=_list(
            _object(
                _all(TEXT, "id", "by"),
                _all(_or_null(TEXT), "to", "event", "request"),
                at=_or_null(TIME),
                seconds=NUMBER,
                payload={"type": ["object", "null"]},
            )
        ),
        silent=_list(TEXT),
    ),
    "LeftOver": _object(
        _all(TEXT, "queue", "kind", "detail"),
        topic=_or_null(TEXT),
        ready=_or_null(COUNT),
        outcome={"type": "string", "enum": ["deleted", "kept"]},
    ),
    "Overview": _object(_all(ANY_OBJECT, "overview", "history"), at=COUNT, every=NUMBER),
    "Status": _object(
        broker=_object(_all(YES_NO, "publishing", "consuming"), fault=TEXT),
        registry=_object(_all(COUNT, "services", "instances"), stale=YES_NO),
        queueFigures=TEXT,
    ),
}


def _query(name: str, schema: Schema, meaning: str) -> dict[str, Any]:
    return {"name": name, "in": "query", "schema": schema, "description": meaning}


_PAGE = [
    _query("limit", {"type": "integer", "minimum": 1, "maximum": MOST}, "The most rows. `Link` has the next page."),
    _query("after", TEXT, "Where the page begins, as given in the previous page's `Link`."),
]
_WAIT = [
    _query(
        "index",
        {"type": "integer", "minimum": -1, "maximum": 10**18 - 1},
        "`Meshq-Index` of an earlier answer: wait until something has changed.",
    ),
    _query("wait", DURATION, "The longest wait for a change."),
]
_OF_SERVICE_ONLY = [_query("service", SERVICE, "Only of this service.")]
_FORCED = [_query("force", FLAG, "Subscriptions too, though their services may only sleep.")]
_LOOK = [
    _query("id", TEXT, "The id of a dead letter; may be repeated."),
    _query("reason", TEXT, "Only dead letters with this reason."),
    _query("since", {"anyOf": [DURATION, TIME]}, "Only messages that died since then: `2h`, or a time."),
    _query("limit", _MOST_LETTERS, "The most rows, oldest first."),
    _query("full", FLAG, "With headers and body."),
    _query("all", FLAG, "With the whole body, however long."),
]
_PROBLEM = {
    "description": "A refusal. Its `detail` says what to do.",
    "content": {"application/problem+json": {"schema": _ref("Problem")}},
}
READ, CHANGE, REGISTER = "reader", "operator", "service"
"""The security schemes: whose token a request needs, if tokens are set."""
_SECURITY: dict[Need, list[Schema]] = {
    Need.READER: [{READ: []}, {}],
    Need.OPERATOR: [{CHANGE: []}, {}],
    Need.MEANT: [{CHANGE: []}, {}],
    Need.SERVICE: [{REGISTER: []}],
}


def _operation(
    summary: str,
    answer: Schema | None,
    query: Sequence[dict[str, Any]] = (),
    *,
    body: Schema | None = None,
    statuses: Sequence[int] = (200,),
    required: bool = False,
    kinds: Sequence[str] = ("application/json",),
) -> dict[str, Any]:
    good: dict[str, Any] = {"description": summary}
    if answer is not None:
        good["content"] = {"application/json": {"schema": answer}}
    found: dict[str, Any] = {
        "summary": summary,
        "responses": {**{str(status): good for status in statuses}, "4XX": _PROBLEM, "5XX": _PROBLEM},
    }
    if query:
        found["parameters"] = list(query)
    if body is not None:
        found["requestBody"] = {"required": required, "content": {kind: {"schema": body} for kind in kinds}}
    return found


def _order(summary: str, body: Schema) -> dict[str, Any]:
    return _operation(summary, _ref("Instance"), _OF_SERVICE_ONLY, body=body)


_METHODS = ("GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS", "TRACE")
_AS_CALLED = {
    "summary": "Call a service in the operators' name, as through a sidecar",
    "responses": {"default": {"description": "The app's own answer, or a problem of the mesh"}},
}
_OPERATIONS: dict[str, dict[str, Any]] = {
    "GET /v1/services": _operation("All services with their versions", _list(_ref("Service")), [*_PAGE, *_WAIT]),
    "GET /v1/services/{service}": _operation("One service", _ref("ServiceWithInstances"), _WAIT),
    "GET /v1/services/{service}/instances": _operation(
        "Instances of a service", _list(_ref("Instance")), [*_PAGE, *_WAIT]
    ),
    "GET /v1/services/{service}/instances/{instance}": _operation("One instance", _ref("Instance")),
    "PUT /v1/services/{service}/instances/{instance}": _operation(
        "Register or renew a container without a sidecar",
        _ref("Registered"),
        body=_ref("Registration"),
        statuses=(200, 201),
        required=True,
    ),
    "DELETE /v1/services/{service}/instances/{instance}": _operation("Deregister a container", None, statuses=(204,)),
    "GET /v1/instances": _operation("Instances", _list(_ref("Instance")), [*_OF_SERVICE_ONLY, *_PAGE, *_WAIT]),
    "GET /v1/instances/{instance}": _operation("One instance", _ref("Instance"), _OF_SERVICE_ONLY),
    "POST /v1/instances/{instance}/pause": _order("Pause an instance", _request({"reason": LINE, "for": HOW_LONG})),
    "POST /v1/instances/{instance}/resume": _order("End an operator's pause", _request({})),
    "POST /v1/instances/{instance}/drain": _order("Have an instance finish its work and take no more", _request({})),
    "GET /v1/routes": _operation("All route policies", _list(_ref("Policy")), [*_PAGE, *_WAIT]),
    "GET /v1/routes/{service}": _operation("The route policy of a service", _ref("Policy")),
    "PUT /v1/routes/{service}": _operation(
        "Store a route policy. `Meshq-Doubts` lists likely mistakes",
        _ref("Policy"),
        [_query("dryRun", FLAG, "Only say what would be stored.")],
        body={**_request({"service": {**SERVICE, "readOnly": True}, **_POLICY}), **_FALLS_BACK},
        required=True,
        kinds=("application/json", "application/yaml"),
    ),
    "DELETE /v1/routes/{service}": _operation("Remove a route policy", None, statuses=(204,)),
    "GET /v1/queues": _operation(
        "Queues with their figures. `Meshq-Incomplete` says why some are missing",
        _list(_ref("Queue")),
        [*_OF_SERVICE_ONLY, _query("all", FLAG, "Also delay and reply queues."), *_PAGE],
    ),
    "GET /v1/subscriptions": _operation(
        "Who gets which event", _list(_ref("Subscription")), [*_OF_SERVICE_ONLY, *_PAGE]
    ),
    "GET /v1/subscriptions/{service}/{subscription}": _operation(
        "What removing a subscription would drop",
        _object(service=TEXT, name=TEXT, queues=_list(TEXT), dropped=_or_null(COUNT)),
    ),
    "DELETE /v1/subscriptions/{service}/{subscription}": _operation(
        "Remove a subscription without consumers, and its events",
        _object(service=TEXT, name=TEXT, queues=_list(TEXT), dropped=COUNT),
    ),
    "GET /v1/scale": _operation("How many replicas each version should have", _list(_ref("Scale")), _PAGE),
    "GET /v1/scale/{service}": _operation(
        "The decisions for one service, with reasons", _list(_ref("Decision")), _PAGE
    ),
    "GET /v1/retire/{address}": _operation(
        "Whether a major version can go: `orders@1`",
        _ref("Retirement"),
        [_query("quietFor", DURATION, "How long ago the last call must be.")],
    ),
    "POST /v1/retire/{address}": _operation(
        "Retire a major version", _ref("Retirement"), body=_request({"quietFor": HOW_LONG, "force": YES_NO})
    ),
    "GET /v1/gc": _operation(
        "Queues of services that are gone, and what deleting them would do", _list(_ref("LeftOver")), _FORCED
    ),
    "POST /v1/gc": _operation(
        "Delete the named queues if they are empty and unused",
        _list(_ref("LeftOver")),
        _FORCED,
        body=_request({}, queues=_list(TEXT)),
        required=True,
    ),
    "GET /v1/dead": _operation(
        "Dead letters. `Meshq-More` is how many more there may be",
        _list(_ref("DeadLetter")),
        [_query("topic", TOPIC, "Only of this topic; `lost` are those that found no queue."), *_LOOK],
    ),
    "GET /v1/dead/{topic}": _operation("Dead letters of one topic", _list(_ref("DeadLetter")), _LOOK),
    "GET /v1/dead/{topic}/{letter}": _operation("One dead letter in full", _ref("DeadLetter"), _LOOK[-1:]),
    "POST /v1/dead/{topic}/replay": _operation(
        "Replay dead letters",
        _ref("Changed"),
        body={**_request({**_CHOICE, "to": ADDRESS, "force": YES_NO}), **_CHOSEN},
        required=True,
    ),
    "POST /v1/dead/{topic}/return": _operation(
        "Return native AMQP messages to the external queues that they came from, or to `queue`",
        _ref("Changed"),
        body={**_request({**_CHOICE, "queue": {**TEXT, "minLength": 1, "maxLength": 255}}), **_CHOSEN},
        required=True,
    ),
    "POST /v1/dead/{topic}/drop": _operation(
        "Delete dead letters", _ref("Changed"), body={**_request(_CHOICE), **_CHOSEN}, required=True
    ),
    "GET /v1/trace/{message}": _operation("The way of one message, as far as sidecars remember it", _ref("Trace")),
    "GET /v1/tap": _operation(
        "Messages that passed since the last such question",
        _ref("Tapped"),
        [
            {**_query("tap", {**TEXT, "pattern": "^[A-Za-z0-9_-]{1,64}$"}, "A name of your own."), "required": True},
            _query(
                "of",
                {"anyOf": [ADDRESS, EVENT]},
                "Only to this service or of this event: `orders@2`, `payments.settled`.",
            ),
            _query(
                "status",
                {**TEXT, "pattern": "^[!-~]{0,40}$"},
                "`404`, `5xx`, or an error of the mesh such as `timeout`.",
            ),
            _query("slow", DURATION, "Only messages that took at least this long."),
            _query("failed", FLAG, "Only messages answered with 400 or more, or not at all."),
            _query("payload", FLAG, "With header fields and bodies, without the credentials in them."),
        ],
    ),
    "PUT /v1/logs/{event}": _operation(
        "Log an event, for subscriptions that replay it, until the log's queue is deleted on the broker",
        _object(event=TEXT, topic=TEXT, queue=TEXT),
        statuses=(200, 201),
    ),
    "GET /v1/status": _operation("The connections to broker and registry", _ref("Status")),
    "GET /v1/overview": _operation("Everything that the dashboard shows", _ref("Overview")),
    **{f"{method} /v1/call/{{to}}/{{path}}": _AS_CALLED for method in _METHODS},
    "POST /v1/publish/{event}": _operation(
        "Publish an event, or a batch of them", _object(topic=TEXT), body={}, statuses=(202,), kinds=("*/*",)
    ),
}
_OPERATIONS["GET /v1/overview"]["responses"]["200"]["content"]["text/event-stream"] = {"schema": TEXT}

_NAMED = {
    "service": (SERVICE, "orders"),
    "instance": ({**TEXT, "pattern": "^[a-z0-9-]{1,63}$"}, "orders-7d9f-k3m2qa"),
    "address": ({**TEXT, "pattern": f"^{_NAME}@{_NUMBER}$"}, "orders@1"),
    "topic": (TOPIC, "orders.v1"),
    "message": ({**TEXT, "pattern": "^[0-9a-f]{32}$"}, "8c1f0e5b7a9d4c3e8c1f0e5b7a9d4c3e"),
    "letter": (TEXT, "8c1f0e5b7a9d4c3e"),
    "subscription": (TEXT, "orders-placed-v1"),
    "event": ({**TEXT, "pattern": f"^{_EVENT}(@{_NUMBER})?$", "maxLength": names.MAX_EVENT}, "payments@1"),
    "to": (ADDRESS, "orders@2"),
    "path": (TEXT, "orders"),
}
"""Path parameter -> its schema and an example."""


@cache
def document(version: str) -> dict[str, Any]:
    """`version` is meshq's version."""
    token = {"type": "apiKey", "in": "header", "name": "Meshq-Token"}
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "meshq control API",
            "version": version,
            "description": "A figure that is not known is null, never 0. HEAD is answered wherever GET is. Changes from this machine need `Meshq-Api: 1` where no token is set, except a PUT of JSON.",
        },
        "paths": _paths(),
        "components": {
            "schemas": _SCHEMAS,
            "securitySchemes": {
                READ: {**token, "description": "MESHQ_API_READ_TOKEN, or MESHQ_API_TOKEN"},
                CHANGE: {**token, "description": "MESHQ_API_TOKEN"},
                REGISTER: {**token, "description": "What `meshq control token SERVICE` prints"},
            },
        },
    }


def _paths() -> dict[str, dict[str, Any]]:
    found: dict[str, dict[str, Any]] = {}
    for name, operation in _OPERATIONS.items():
        method, _, path = name.partition(" ")
        parameters = [
            {"name": part, "in": "path", "required": True, "schema": schema, "example": example}
            for part, (schema, example) in _NAMED.items()
            if f"{{{part}}}" in path
        ]
        methods = found.setdefault(path, {"parameters": parameters} if parameters else {})
        security = _SECURITY[need(HttpRequest(method.encode(), path.encode(), [], None))]
        methods[method.lower()] = {**operation, "security": security}
    return found
