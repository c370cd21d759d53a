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
from typing import Any, NamedTuple
from urllib.parse import parse_qs, unquote

from meshq.core.http import READS, HttpRequest, HttpResponse, as_json
from meshq.core.names import BadName, check_service, parse_major, parse_topic, topic
from meshq.scaling.figures import LABELS, Signals, labels, values, why_unknown
from meshq.scaling.first_start import needs_first_start

GROUP = "external.metrics.k8s.io"
VERSION = "v1beta1"
GROUP_VERSION = f"{GROUP}/{VERSION}"
PATHS = ("/apis", "/openapi")
"""The paths that a kube-apiserver asks for."""

_BASE = f"/apis/{GROUP_VERSION}"
_NAMESPACES = f"{_BASE}/namespaces/"
_KIND = "ExternalMetricValueList"

METRICS = {
    "meshq-desired-replicas": "desired_replicas",
    "meshq-waiting-messages": "ready_messages",
    "meshq-arrival-rate": "arrival_rate",
    "meshq-oldest-age-seconds": "oldest_age_seconds",
}
"""External metric -> the gauge with the same figure."""


def is_ours(path: str) -> bool:
    return any(path == base or path.startswith(f"{base}/") for base in PATHS)


def answer(signals: Signals, request: HttpRequest) -> HttpResponse:
    path, _, query = request.target.decode("latin-1").partition("?")
    path = path.rstrip("/")
    if request.method not in READS:
        return _status(405, "MethodNotAllowed", "metrics are only read")
    if path in _DISCOVERY:
        return as_json(_DISCOVERY[path])
    namespace, _, metric = path.removeprefix(_NAMESPACES).partition("/")
    if not path.startswith(_NAMESPACES) or not namespace or not metric:
        return _status(404, "NotFound", "this path does not exist")
    return _values(signals, unquote(metric), query)


def _values(signals: Signals, metric: str, query: str) -> HttpResponse:
    if metric not in METRICS:
        return _status(
            404, "NotFound", f"{metric[:100]!r} is not a metric of meshq; choose from {', '.join(METRICS)}", metric
        )
    try:
        selector = parse_label_selector(parse_qs(query).get("labelSelector", [""])[-1])
    except ValueError as error:
        return _status(400, "BadRequest", f"labelSelector: {error}")
    found = [signal for signal in signals.all() if matches(selector, dict(zip(LABELS, labels(signal), strict=True)))]
    items = []
    if not found and METRICS[metric] == "desired_replicas":
        required = _required_labels(selector)
        if (name := _topic_of(required)) and needs_first_start(signals, name):
            items.append(_item(metric, required, datetime.now(UTC), 1))
    if not found and not items and signals.fault:
        return _status(503, "ServiceUnavailable", signals.fault)
    for signal in found:
        figure = values(signal).get(METRICS[metric])
        if figure is None:
            return _status(503, "ServiceUnavailable", f"{metric} is unknown for {why_unknown(signals, signal)}")
        at = datetime.fromtimestamp(signal.at_ms // 1000, UTC)
        items.append(_item(metric, dict(zip(LABELS, labels(signal), strict=True)), at, figure))
    return as_json({"kind": _KIND, "apiVersion": GROUP_VERSION, "metadata": {}, "items": items})


def _item(metric: str, metric_labels: Mapping[str, str], at: datetime, value: float) -> dict[str, Any]:
    return {
        "metricName": metric,
        "metricLabels": metric_labels,
        "timestamp": at.strftime("%Y-%m-%dT%H:%M:%SZ"),
        "window": 0,
        "value": quantity(value),
    }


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


def _status(code: int, reason: str, message: str, metric: str = "") -> HttpResponse:
    body: dict[str, Any] = {
        "kind": "Status",
        "apiVersion": "v1",
        "metadata": {},
        "status": "Failure",
        "message": message,
        "reason": reason,
        "code": code,
    }
    if metric:
        body["details"] = {"name": metric[:100], "group": GROUP, "kind": "externalmetrics"}
    response = as_json(body, code)
    if code == 405:
        response.headers.append((b"Allow", b"GET, HEAD"))
    return response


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
