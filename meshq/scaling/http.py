"""The HTTP side of `meshq signals` (port 3592), read-only. Keys are in camelCase. Unknown values are None, never 0."""

import json
from collections.abc import Callable
from typing import Any
from urllib.parse import unquote

from meshq.core.errors import Code, Problem
from meshq.core.http import READS, HttpRequest, HttpResponse, as_json, method_not_allowed, no_such_path, plain_text
from meshq.core.scaling.policy import policy_as_json
from meshq.core.scaling.values import Decision, Sample
from meshq.core.units import rounded
from meshq.core.views import timestamp
from meshq.ports import Exchange
from meshq.scaling import external_metrics
from meshq.scaling.figures import ARRIVAL_RATE, OLDEST_AGE, SERVICE_SECONDS, Signal, Signals, why_missing

SCALE = "/v1/scale"
HERE = "here are /v1/scale, /v1/scale/<service>, /metrics, /livez, /readyz and /apis/external.metrics.k8s.io/v1beta1"


class HttpApi:
    def __init__(self, signals: Signals, metrics: Callable[[], bytes], metrics_type: str) -> None:
        self._signals = signals
        self._metrics = metrics
        self._metrics_type = metrics_type.encode()
        self._was_ready = False

    def handle(self, exchange: Exchange) -> None:
        exchange.respond(self._answer(exchange.request))

    def _answer(self, request: HttpRequest) -> HttpResponse:
        path = request.target.decode("latin-1").partition("?")[0]
        if external_metrics.is_ours(path):
            return external_metrics.answer(self._signals, request)
        answer = self._found(path)
        if answer is None:
            return no_such_path(HERE)
        if request.method not in READS:
            return method_not_allowed(b"GET, HEAD", "read-only")
        return answer()

    def _found(self, path: str) -> Callable[[], HttpResponse] | None:
        if path.startswith(f"{SCALE}/"):
            return lambda: self._service(unquote(path.removeprefix(f"{SCALE}/")))
        return {
            SCALE: self._scale,
            "/metrics": lambda: HttpResponse(200, [(b"Content-Type", self._metrics_type)], self._metrics()),
            "/livez": lambda: plain_text(b"ok\n"),
            "/readyz": self._readyz,
        }.get(path)

    def _scale(self) -> HttpResponse:
        found = self._signals.all()
        if not found and self._signals.fault:
            return Problem(Code.UNAVAILABLE, self._signals.fault).as_response()
        return as_json([status(signal) for signal in found])

    def _service(self, service: str) -> HttpResponse:
        found = self._signals.of_service(service)
        if not found:
            code = Code.UNAVAILABLE if self._signals.fault else Code.UNKNOWN_SERVICE
            return Problem(code, why_missing(self._signals, service[:60], None)).as_response()
        return as_json([explain(signal) for signal in found])

    def _readyz(self) -> HttpResponse:
        """Stays ready once it has had figures. A server without figures is better than none: an APIService without a
        server also blocks the deletion of namespaces.
        """
        fault = self._signals.fault
        self._was_ready = self._was_ready or not fault or bool(self._signals.all())
        body = {
            "ready": self._was_ready,
            "checks": {"figures": fault or "ok"},
            "leading": self._signals.leading,
            "leader": self._signals.leader or None,
        }
        data = json.dumps(body, indent=1).encode() + b"\n"
        return HttpResponse(200 if self._was_ready else 503, [(b"Content-Type", b"application/json")], data)


def status(signal: Signal) -> dict[str, Any]:
    """The JSON of `meshq scale status`. With stale figures, `desired` is the number being held."""
    found = {"service": signal.service, "version": signal.version, "topic": signal.topic}
    return {**found, **_decided(signal.sample, signal.decision)}


def _decided(sample: Sample, decision: Decision) -> dict[str, Any]:
    return {
        "replicas": sample.replicas,
        "desired": decision.desired,
        "reason": decision.reason,
        "ready": sample.waiting,
        "inFlight": sample.in_flight,
        "arrivalRate": rounded(decision.terms.get(ARRIVAL_RATE)),
        "serviceSeconds": rounded(decision.terms.get(SERVICE_SECONDS), 6),
        "oldestAgeSeconds": rounded(decision.terms.get(OLDEST_AGE)),
        "stale": decision.stale,
    }


def explain(signal: Signal) -> dict[str, Any]:
    """`status` plus the reasons for the decision.

    `oldestAgeIsBound` marks the age as an upper bound, because expiring waited calls may have overtaken other messages.
    `countedAt` is the time of the broker's count and `reportedAt` that of the oldest instance report. `past` lists the
    decisions that changed something. `counts` are running totals, which may reset.
    """
    sample, decision = signal.sample, signal.decision
    return {
        **status(signal),
        "held": decision.held,
        "oldestAgeIsBound": sample.age_is_bound,
        "policy": policy_as_json(signal.policy),
        "counts": _counts(sample),
        "terms": {name: rounded(value, 6) for name, value in decision.terms.items()},
        "decidedAt": timestamp(signal.at_ms),
        "countedAt": _date(signal, sample.counted_at),
        "reportedAt": _date(signal, sample.reported_at),
        "past": [{"at": timestamp(each.at_ms), **_decided(each.sample, each.decision)} for each in signal.past],
    }


def _counts(sample: Sample) -> dict[str, float | None]:
    """`arrived` counts the messages that have left plus those still present. Instances report the other totals."""
    parts = (sample.done, sample.waiting, sample.in_flight)
    return {
        "arrived": None if sample.counted_at is None or None in parts else sum(each or 0 for each in parts),
        "handled": sample.handled,
        "busySeconds": sample.busy,
        "busySquares": sample.busy_squares,
        "failed": sample.failed,
    }


def _date(signal: Signal, at: float | None) -> str | None:
    """Converts a time on the samples' clock to a timestamp in mesh time."""
    return None if at is None else timestamp(signal.at_ms - round((signal.sample.at - at) * 1000))
