"""A collector of traces: it reads what is sent to it with OpenTelemetry's own types."""

import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, NamedTuple

from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import (
    ExportTraceServiceRequest,
    ExportTraceServiceResponse,
)

PATIENCE = 60.0
KINDS = ("", "internal", "server", "client", "producer", "consumer")


class Told(NamedTuple):
    """A span."""

    service: str
    name: str
    kind: str
    trace: str
    ident: str
    parent: str
    began: int
    ended: int
    failed: bool
    attributes: Mapping[str, Any]


class Collector:
    def __init__(self, port: int) -> None:
        self.url = f"http://127.0.0.1:{port}"
        self._spans: list[Told] = []
        self._more = threading.Condition()

    def take(self, request: ExportTraceServiceRequest) -> None:
        with self._more:
            for resource in request.resource_spans:
                service = _values(resource.resource.attributes)["service.name"]
                self._spans += [_told(service, span) for scope in resource.scope_spans for span in scope.spans]
            self._more.notify_all()

    def spans(self, trace: str, good: Callable[[list[Told]], bool] = lambda spans: True) -> list[Told]:
        """Those of a trace, by their beginning, once they are good."""
        found: list[Told] = []

        def there() -> bool:
            found[:] = sorted((span for span in self._spans if span.trace == trace), key=lambda span: span.began)
            return good(found)

        with self._more:
            assert self._more.wait_for(there, PATIENCE), found
        return found


def _told(service: str, span: Any) -> Told:
    return Told(
        service,
        span.name,
        KINDS[span.kind],
        span.trace_id.hex(),
        span.span_id.hex(),
        span.parent_span_id.hex(),
        span.start_time_unix_nano,
        span.end_time_unix_nano,
        span.status.code == span.status.STATUS_CODE_ERROR,
        _values(span.attributes),
    )


def _values(attributes: Any) -> dict[str, Any]:
    return {each.key: getattr(each.value, each.value.WhichOneof("value")) for each in attributes}


@contextmanager
def collecting() -> Iterator[Collector]:
    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            assert (self.path, self.headers["Content-Type"]) == ("/v1/traces", "application/x-protobuf")
            body = self.rfile.read(int(self.headers["Content-Length"]))
            collector.take(ExportTraceServiceRequest.FromString(body))
            answer = ExportTraceServiceResponse().SerializeToString()
            self.send_response(200)
            self.send_header("Content-Type", "application/x-protobuf")
            self.send_header("Content-Length", str(len(answer)))
            self.end_headers()
            self.wfile.write(answer)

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
