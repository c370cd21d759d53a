"""The Kubernetes External Metrics API, which an HPA without KEDA queries through the kube-apiserver.

A mesh has no namespaces, so every namespace sees all topics. An HPA adds up the figures. So if the figure of one topic
is stale or unknown, the whole answer is a 503, on which the HPA leaves the replicas as they are; a partial sum would be
too low.

A cluster has only one server of this API, and KEDA brings its own. So `meshq signals` first checks that no other server
is registered.
"""

import math
import re
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from typing import Annotated, Any, Literal, NamedTuple

from fastapi import APIRouter, Depends, FastAPI, Query, Request, Response
from fastapi.responses import JSONResponse
from pydantic import Field
from starlette.exceptions import HTTPException

from meshq import web
from meshq.core.names import BadName, check_service, parse_major, parse_topic, topic
from meshq.scaling.first_start import needs_first_start
from meshq.scaling.models import CamelCaseModel
from meshq.scaling.signals import LABELS, Signals, labels, values, why_unknown

GROUP = "external.metrics.k8s.io"
VERSION = "v1beta1"
GROUP_VERSION = f"{GROUP}/{VERSION}"

_BASE = f"/apis/{GROUP_VERSION}"
_KIND = "ExternalMetricValueList"
_KUBERNETES_PATH = re.compile(r"/(apis|openapi)(/|\Z)")
"""The paths that a kube-apiserver requests."""
_REASONS = {400: "BadRequest", 404: "NotFound", 405: "MethodNotAllowed", 503: "ServiceUnavailable"}

METRICS = {
    "meshq-desired-replicas": "desired_replicas",
    "meshq-waiting-messages": "ready_messages",
    "meshq-arrival-rate": "arrival_rate",
    "meshq-oldest-age-seconds": "oldest_age_seconds",
}
"""External metric -> the gauge with the same figure."""


class ExternalMetricValue(CamelCaseModel):
    metric_name: str
    metric_labels: dict[str, str]
    timestamp: datetime
    window: int = 0
    value: str = Field(description="A Kubernetes quantity, such as `12500m`.")


class ExternalMetricValueList(CamelCaseModel):
    kind: str = _KIND
    api_version: str = GROUP_VERSION
    metadata: dict[str, str] = Field(default_factory=dict)
    items: list[ExternalMetricValue]


class Status(CamelCaseModel):
    """A Kubernetes API error."""

    kind: Literal["Status"] = "Status"
    api_version: Literal["v1"] = "v1"
    metadata: dict[str, str] = Field(default_factory=dict)
    status: Literal["Failure"] = "Failure"
    message: str
    reason: str
    code: int
    details: dict[str, str] | None = None


class StatusError(Exception):
    """The client gets `status` as the response."""

    def __init__(self, code: int, message: str, details: dict[str, str] | None = None) -> None:
        super().__init__(message)
        self.status = Status(message=message, reason=_REASONS[code], code=code, details=details)


def add_routes(app: FastAPI, signals: Signals) -> None:
    """Add the API to `app`. Errors on its paths are Status objects instead of problem+json."""
    # Client certificates are checked in the TLS handshake, if MESHQ_SIGNALS_CLIENT_CA is set.
    router = APIRouter(dependencies=[Depends(web.allow_anonymous)])

    async def discover(request: Request) -> dict[str, Any]:
        return _DISCOVERY[request.scope["route"].path.rstrip("/")]

    for path in _DISCOVERY:  # Kubernetes clients differ in whether they append a slash
        router.get(path, include_in_schema=False)(discover)
        router.get(f"{path}/", include_in_schema=False)(discover)

    @router.get(_BASE + "/namespaces/{namespace}/{metric:path}", responses={"default": {"model": Status}})
    async def get_external_metric(
        namespace: str, metric: str, selector: Annotated[str, Query(alias="labelSelector")] = ""
    ) -> ExternalMetricValueList:
        """One value for each major version that matches the selector, in any namespace. 503 if one is unknown."""
        return ExternalMetricValueList(items=metric_values(signals, metric.rstrip("/"), selector))

    app.include_router(router)
    problem_handler: Any = app.exception_handlers[HTTPException]

    @app.exception_handler(StatusError)
    async def status_handler(_: Request, error: StatusError) -> Response:
        headers = {"Allow": "GET, HEAD"} if error.status.code == 405 else None
        return JSONResponse(error.status.model_dump(exclude_none=True), error.status.code, headers)

    @app.exception_handler(HTTPException)
    async def no_route_handler(request: Request, error: HTTPException) -> Any:
        if not _KUBERNETES_PATH.match(request.scope["path"]):
            return await problem_handler(request, error)
        if request.method == "GET":
            return await status_handler(request, StatusError(404, "this path does not exist"))
        return await status_handler(request, StatusError(405, "metrics are only read"))


def metric_values(signals: Signals, metric: str, label_selector: str) -> list[ExternalMetricValue]:
    """Return the metric of every topic that matches the selector. Raises StatusError."""
    if metric not in METRICS:
        details = {"name": metric[:100], "group": GROUP, "kind": "externalmetrics"}
        raise StatusError(404, f"{metric[:100]!r} is not a metric of meshq; choose from {', '.join(METRICS)}", details)
    try:
        selector = parse_label_selector(label_selector)
    except ValueError as error:
        raise StatusError(400, f"labelSelector: {error}") from error
    items = []
    for signal in signals.all():
        metric_labels = dict(zip(LABELS, labels(signal), strict=True))
        if matches(selector, metric_labels):
            value = values(signal).get(METRICS[metric])
            if value is None:
                raise StatusError(503, f"{metric} is unknown for {why_unknown(signals, signal)}")
            items.append(_item(metric, metric_labels, datetime.fromtimestamp(signal.at_ms // 1000, UTC), value))
    if not items and METRICS[metric] == "desired_replicas":
        required = _required_labels(selector)
        if (name := _topic_of(required)) and needs_first_start(signals, name):
            items.append(_item(metric, required, datetime.now(UTC).replace(microsecond=0), 1))
    if not items and signals.fault:
        raise StatusError(503, signals.fault)
    return items


def _item(metric: str, metric_labels: dict[str, str], at: datetime, value: float) -> ExternalMetricValue:
    return ExternalMetricValue(metric_name=metric, metric_labels=metric_labels, timestamp=at, value=quantity(value))


def _required_labels(selector: Sequence["Requirement"]) -> dict[str, str]:
    """The labels of a selector that requires exactly one value for each of its keys; empty for any other selector."""
    required = {each.key: min(each.values) for each in selector if each.values and len(each.values) == 1}
    return required if len(required) == len(selector) and matches(selector, required) else {}


def _topic_of(required: Mapping[str, str]) -> str:
    """The topic or service that these labels name; "" if no signal could ever have them."""
    try:
        if "topic" in required:
            service, major = parse_topic(required["topic"])
        elif "version" in required:
            service, major = required.get("service", ""), parse_major(required["version"])
        else:
            return check_service(required["service"]) if required.keys() == {"service"} else ""
        name = topic(check_service(service), major)
    except BadName:
        return ""
    return name if required.items() <= set(zip(LABELS, (service, str(major), name), strict=True)) else ""


def quantity(value: float) -> str:
    """A Kubernetes quantity, rounded up to thousandths: 12.5 -> `12500m`, 3.0 -> `3`."""
    thousandths = math.ceil(round(value * 1000, 6))
    return f"{thousandths}m" if thousandths % 1000 else str(thousandths // 1000)


_VERSIONED = {"groupVersion": GROUP_VERSION, "version": VERSION}
_GROUP = {"name": GROUP, "versions": [_VERSIONED], "preferredVersion": _VERSIONED}
_DISCOVERY: dict[str, dict[str, Any]] = {
    "/apis": {"kind": "APIGroupList", "apiVersion": "v1", "groups": [_GROUP]},
    f"/apis/{GROUP}": {"kind": "APIGroup", "apiVersion": "v1", **_GROUP},
    _BASE: {
        "kind": "APIResourceList",
        "apiVersion": "v1",
        "groupVersion": GROUP_VERSION,
        "resources": [
            {"name": "externalmetrics", "singularName": "", "namespaced": True, "kind": _KIND, "verbs": ["get"]}
        ],
    },
}


def why_not_served(owner: str | None, own: str) -> str:
    """Why this server must not serve external metrics; "" if it may. `owner` is the Service that serves them now and
    `own` is this server's, both as `namespace/name`.
    """
    if owner is None or owner == own:
        return ""
    return (
        f"{owner} serves the external metrics of this cluster, and a cluster can have only one such server: let KEDA ask meshq "
        "(`meshq scale manifest SERVICE --for keda`), or use the direct mode (`--for direct`)"
    )


MAX_SELECTOR = 4096

_KEY = r"(?:[a-zA-Z0-9.-]{1,253}/)?[A-Za-z0-9](?:[A-Za-z0-9_.-]{0,61}[A-Za-z0-9])?"
_VALUE = r"(?:[A-Za-z0-9](?:[A-Za-z0-9_.-]{0,61}[A-Za-z0-9])?)?"
_REQUIREMENT = re.compile(
    rf"\s*(?:(?P<absent>!)\s*(?P<missing>{_KEY})"
    rf"|(?P<key>{_KEY})(?:\s*(?P<compare>==|!=|=)\s*(?P<value>{_VALUE})|\s+(?P<set>in|notin)\s*\((?P<values>[^()]*)\))?)"
    r"\s*(?:,|\Z)",
    re.ASCII,
)
_ONE_VALUE = re.compile(_VALUE, re.ASCII)


class Requirement(NamedTuple):
    """The label `key` must have one of `values`, or just exist if `values` is None. `negated` inverts the test."""

    key: str
    values: frozenset[str] | None
    negated: bool

    def holds(self, labels: Mapping[str, str]) -> bool:
        value = labels.get(self.key)
        found = value is not None and (self.values is None or value in self.values)
        return found is not self.negated


def matches(selector: Sequence[Requirement], labels: Mapping[str, str]) -> bool:
    return all(requirement.holds(labels) for requirement in selector)


def parse_label_selector(text: str) -> tuple[Requirement, ...]:
    """An empty selector matches everything. Raises ValueError."""
    if len(text) > MAX_SELECTOR:
        raise ValueError(f"a label selector is at most {MAX_SELECTOR} characters long")
    if not text.strip():
        return ()
    found, at, more = [], 0, True
    while more:
        match = _REQUIREMENT.match(text, at)
        if match is None:
            raise ValueError(f"{text[at : at + 60]!r} is not a label selector such as service=orders,version in (1,2)")
        found.append(_requirement(match))
        at, more = match.end(), match[0].endswith(",")
    return tuple(found)


def _requirement(match: "re.Match[str]") -> Requirement:
    if match["absent"]:
        return Requirement(match["missing"], None, negated=True)
    if match["set"]:
        listed = frozenset(value.strip() for value in match["values"].split(","))
        if faulty := [value for value in listed if _ONE_VALUE.fullmatch(value) is None]:
            raise ValueError(f"{faulty[0][:60]!r} cannot be the value of a label")
        return Requirement(match["key"], listed, match["set"] == "notin")
    if match["compare"]:
        return Requirement(match["key"], frozenset([match["value"]]), match["compare"] == "!=")
    return Requirement(match["key"], None, negated=False)
