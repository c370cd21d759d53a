"""Traces of an app that uses OpenTelemetry: a handler's work belongs to the caller's trace, and a call to the current
span.

Other apps pay only for the check whether OpenTelemetry is loaded.
"""

import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from importlib import import_module

from meshq.core.http import Headers

_API = "opentelemetry.trace"


def is_used() -> bool:
    return _API in sys.modules


def current_span() -> Headers:
    """`traceparent`, `tracestate` and `baggage` of the current span; [] without one."""
    if not is_used() or not sys.modules[_API].get_current_span().get_span_context().is_valid:
        return []
    carrier: dict[str, str] = {}
    import_module("opentelemetry.propagate").inject(carrier)
    return [(name.encode(), value.encode()) for name, value in carrier.items()]


@contextmanager
def parent(headers: Mapping[str, str]) -> Iterator[None]:
    """Spans that begin inside are children of the caller's."""
    context = import_module("opentelemetry.context")
    token = context.attach(import_module("opentelemetry.propagate").extract(headers))
    try:
        yield
    finally:
        context.detach(token)
