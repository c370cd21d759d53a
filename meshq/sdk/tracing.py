"""Makes a call a child of the current OpenTelemetry span, without importing OpenTelemetry in apps that do not use it."""

import sys
from importlib import import_module

from meshq.core.http import Headers

_API = "opentelemetry.trace"


def current_span() -> Headers:
    """`traceparent`, `tracestate` and `baggage` of the current span; [] without one."""
    if _API not in sys.modules or not sys.modules[_API].get_current_span().get_span_context().is_valid:
        return []
    carrier: dict[str, str] = {}
    import_module("opentelemetry.propagate").inject(carrier)
    return [(name.encode(), value.encode()) for name, value in carrier.items()]
