"""A trace collector that decodes exports with OpenTelemetry's own protobuf types."""

import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, NamedTuple

from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import (
    ExportTraceServiceRequest,
    ExportTraceServiceResponse,
)

WAIT_TIMEOUT_SECONDS = 60.0
SPAN_KINDS = ("", "internal", "server", "client", "producer", "consumer")


class CollectedSpan(NamedTuple):
    service: str
    name: str
    kind: str
    trace_id: str
    span_id: str
    parent_id: str
    start_ns: int
    end_ns: int
    failed: bool
    attributes: Mapping[str, Any]


class Collector:
    def __init__(self, port: int) -> None:
        self.url = f"http://127.0.0.1:{port}"
        self._spans: list[CollectedSpan] = []
        self._spans_added = threading.Condition()

    def add_spans(self, request: ExportTraceServiceRequest) -> None:
        with self._spans_added:
            for resource in request.resource_spans:
                service = _parse_attributes(resource.resource.attributes)["service.name"]
                self._spans += [_parse_span(service, span) for scope in resource.scope_spans for span in scope.spans]
            self._spans_added.notify_all()

    def wait_for_spans(
        self, trace_id: str, condition: Callable[[list[CollectedSpan]], bool] = lambda spans: True
    ) -> list[CollectedSpan]:
        """Wait until the spans of a trace meet the condition, and return them sorted by start time."""
        matching: list[CollectedSpan] = []

        def is_satisfied() -> bool:
            matching[:] = sorted(
                (span for span in self._spans if span.trace_id == trace_id), key=lambda span: span.start_ns
            )
            return condition(matching)

        with self._spans_added:
            assert self._spans_added.wait_for(is_satisfied, WAIT_TIMEOUT_SECONDS), matching
        return matching


def _parse_span(service: str, span: Any) -> CollectedSpan:
    return CollectedSpan(
        service,
        span.name,
        SPAN_KINDS[span.kind],
        span.trace_id.hex(),
        span.span_id.hex(),
        span.parent_span_id.hex(),
        span.start_time_unix_nano,
        span.end_time_unix_nano,
        span.status.code == span.status.STATUS_CODE_ERROR,
        _parse_attributes(span.attributes),
    )


def _parse_attributes(attributes: Any) -> dict[str, Any]:
    return {attribute.key: getattr(attribute.value, attribute.value.WhichOneof("value")) for attribute in attributes}


@contextmanager
def running_collector() -> Iterator[Collector]:
    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            assert (self.path, self.headers["Content-Type"]) == ("/v1/traces", "application/x-protobuf")
            body = self.rfile.read(int(self.headers["Content-Length"]))
            collector.add_spans(ExportTraceServiceRequest.FromString(body))
            response_body = ExportTraceServiceResponse().SerializeToString()
            self.send_response(200)
            self.send_header("Content-Type", "application/x-protobuf")
            self.send_header("Content-Length", str(len(response_body)))
            self.end_headers()
            self.wfile.write(response_body)

        def log_message(self, *_: object) -> None: ...

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    collector = Collector(server.server_address[1])
    thread = threading.Thread(target=server.serve_forever, daemon=True)
    thread.start()
    try:
        yield collector
    finally:
        server.shutdown()
        server.server_close()
        thread.join()
