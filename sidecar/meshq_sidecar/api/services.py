"""`GET /v1/services[/<service>]`: the registry snapshot, immediately or after its next change.

With `?index=<n>&wait=<duration>`, the request blocks until the snapshot's revision differs from `n`, like a Consul
blocking query. A blocked request uses a timer, not a task.
"""

import asyncio
from typing import NamedTuple
from urllib.parse import parse_qsl

from meshq.core.errors import Code, Problem, ProblemError, as_problem_error, problem_error
from meshq.core.http import HttpResponse, SplitHeaders, json_response
from meshq.core.names import get_namespace, qualify_name
from meshq.core.registry import views
from meshq.core.registry.instances import EMPTY_SNAPSHOT, Snapshot
from meshq.interfaces import HttpExchange

PATH = b"/v1/services"
DEFAULT_WAIT_SECONDS = 300.0
"""Default timeout of a blocking query, the same as Consul's."""
MAX_BLOCKING_QUERIES = 200
"""Maximum number of `/v1/services` requests that can wait for a registry change at the same time.

Each of them holds a connection to the sidecar, and the app needs connections for its calls.
"""


class _BlockingQuery(NamedTuple):
    service_name: str
    timeout_timer: asyncio.TimerHandle


class ServicesApi:
    """Handles `/v1/services`. Every new registry snapshot must be passed to `on_snapshot`.

    The list has the services of `namespace`. Those of other namespaces can be read by their qualified names.
    """

    def __init__(self, namespace: str = "") -> None:
        self._namespace = namespace
        self._snapshot = EMPTY_SNAPSHOT
        self._response_cache: dict[str, HttpResponse] = {}
        """Responses built from the current snapshot, by service name. The empty name stands for the list."""
        self._blocking_queries: dict[HttpExchange, _BlockingQuery] = {}
        self._closed = False

    @property
    def blocking_query_count(self) -> int:
        return len(self._blocking_queries)

    def on_snapshot(self, snapshot: Snapshot) -> None:
        changed = snapshot.revision != self._snapshot.revision
        self._snapshot = snapshot
        self._response_cache = {}
        if changed:
            self._respond_to_blocking_queries()

    def close(self) -> None:
        self._closed = True
        self._respond_to_blocking_queries()

    def handle(self, exchange: HttpExchange, parsed_headers: SplitHeaders, target: bytes) -> None:
        """Respond to `GET /v1/services` immediately or, for a blocking query, once the registry snapshot changes.

        Raises:
            ProblemError: The query string is invalid, or there are too many blocking queries.
        """
        path, _, query = target.partition(b"?")
        service_name = path.removeprefix(PATH).removeprefix(b"/").decode("latin-1")
        wait_seconds = self._get_wait_seconds(query.decode("latin-1"))
        if wait_seconds <= 0 or self._closed:
            exchange.respond(self._get_response(service_name))
        elif len(self._blocking_queries) >= MAX_BLOCKING_QUERIES:
            raise problem_error(
                Code.OVERLOADED, f"{MAX_BLOCKING_QUERIES} blocking queries are already waiting: retry without ?wait"
            )
        else:
            timer = asyncio.get_running_loop().call_later(wait_seconds, self._respond, exchange)
            self._blocking_queries[exchange] = _BlockingQuery(service_name, timer)
            exchange.on_disconnect(lambda: self._remove_query(exchange))

    def _get_wait_seconds(self, query: str) -> float:
        """Return how long the request may block, in seconds.

        The result is 0 if the snapshot's revision differs from the client's. That includes a lower revision, because
        the registry may have lost data.

        Raises:
            ProblemError: The query string is invalid.
        """
        index, wait_seconds = views.parse_blocking_query(dict(parse_qsl(query)), DEFAULT_WAIT_SECONDS)
        if index is not None and index < 0:
            raise problem_error(
                Code.BAD_REQUEST, f"index: {index} is not a valid revision; use the value of Meshq-Index"
            )
        revision = self._snapshot.revision
        is_up_to_date = revision > 0 and index == revision
        return wait_seconds if is_up_to_date else 0.0

    def _respond_to_blocking_queries(self) -> None:
        for exchange in list(self._blocking_queries):
            self._respond(exchange)

    def _respond(self, exchange: HttpExchange) -> None:
        service_name = self._remove_query(exchange)
        if service_name is not None:
            exchange.respond(self._get_response(service_name))

    def _remove_query(self, exchange: HttpExchange) -> str | None:
        """Remove a blocking query and return the service name that it requested, or None if it was already removed."""
        query = self._blocking_queries.pop(exchange, None)
        if query is None:
            return None
        query.timeout_timer.cancel()
        return query.service_name

    def _get_response(self, service_name: str) -> HttpResponse:
        snapshot = self._snapshot
        if snapshot is EMPTY_SNAPSHOT:
            return Problem(Code.UNAVAILABLE, "no registry snapshot has been received yet").as_response()
        response = self._response_cache.get(service_name)
        if response is None:
            response = _build_response(snapshot, service_name, self._namespace)
            if response.status == 200:  # unknown names would grow the cache without bound
                self._response_cache[service_name] = response
        return response._replace(headers=list(response.headers))


def _build_response(snapshot: Snapshot, service_name: str, namespace: str) -> HttpResponse:
    body: object
    try:
        if service_name:
            with as_problem_error(Code.UNKNOWN_SERVICE):
                body = views.service_detail_as_json(snapshot, qualify_name(service_name, namespace))
        else:
            names = sorted(name for name in snapshot.services if get_namespace(name) == namespace)
            body = [views.service_as_json(snapshot.services[name], snapshot) for name in names]
    except ProblemError as error:
        response = error.problem.as_response()
    else:
        response = json_response(body)
    response.headers.append((b"Meshq-Index", b"%d" % snapshot.revision))
    response.headers.append((b"Meshq-Stale", b"true" if snapshot.stale else b"false"))
    return response
