"""Queries the admin ports of many sidecars concurrently.

Responses are untrusted and must be validated: any service can register an address and return anything from it.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from typing import Any
from urllib.parse import urlsplit

from meshq.core.http.messages import Headers, HttpRequest, HttpResponse, RequestFailure
from meshq.core.names import format_service
from meshq.core.parsing.nested_json import parse_json
from meshq.core.registry.instances import ADMIN_ENDPOINT, Instance, InstanceState, Snapshot

AdminRequestSender = Callable[[str, int, HttpRequest, float], Awaitable[HttpResponse | RequestFailure]]
"""Sends one HTTP request. The arguments are the host, the port, the request and the timeout in seconds."""
MAX_CONCURRENT_QUERIES = 100
QUERY_TIMEOUT_SECONDS = 5.0
"""The timeout for the request to one sidecar."""
TOTAL_TIMEOUT_SECONDS = 15.0
"""The overall timeout for querying all sidecars."""
MAX_JSON_NUMBER = 1e15
"""The limit above which a number in a sidecar's response is rejected. In milliseconds, it is about 30,000 years."""


def get_queryable_instances(snapshot: Snapshot) -> list[Instance]:
    """Return the instances that are not down and have an admin endpoint."""
    return [
        instance
        for service in snapshot.services.values()
        for instance in service.instances
        if instance.state is not InstanceState.DOWN and ADMIN_ENDPOINT in instance.endpoints
    ]


def format_instance_name(instance: Instance) -> str:
    return f"{format_service(instance.service)}/{instance.version}/{instance.id}"


async def query_sidecars(
    send_request: AdminRequestSender,
    instances: Iterable[Instance],
    target: str,
    get_headers: Callable[[Instance], Headers] = lambda _: [],
) -> dict[str, Any]:
    """Send a GET for `target` to each instance's admin port.

    Returns:
        The parsed JSON responses, keyed by `format_instance_name`. Instances that failed or timed out are omitted.
    """
    responses: dict[str, Any] = {}
    semaphore = asyncio.Semaphore(MAX_CONCURRENT_QUERIES)

    async def query_instance(instance: Instance) -> None:
        endpoint = instance.endpoints[ADMIN_ENDPOINT]
        with suppress(Exception):  # one failing instance must not fail the other queries
            url = urlsplit(f"//{endpoint}")
            headers = [(b"Host", endpoint.encode()), *get_headers(instance)]
            request = HttpRequest(b"GET", target.encode(), headers, body=None)
            async with semaphore:
                response = await send_request(url.hostname or "", url.port or 0, request, QUERY_TIMEOUT_SECONDS)
            if isinstance(response, HttpResponse) and response.status == 200:
                responses[format_instance_name(instance)] = parse_json(response.body)

    with suppress(TimeoutError):
        async with asyncio.timeout(TOTAL_TIMEOUT_SECONDS), asyncio.TaskGroup() as group:
            for instance in instances:
                group.create_task(query_instance(instance))
    return responses


def has_fields(record: Any, fields: Mapping[str, tuple[type, ...]]) -> bool:
    """Return whether `record` is a JSON object that has all `fields`, each with one of its allowed types."""
    return isinstance(record, dict) and all(
        name in record and _has_valid_type(record[name], types) for name, types in fields.items()
    )


def _has_valid_type(value: Any, types: tuple[type, ...]) -> bool:
    """Return whether `value` has one of `types`. NaN, infinities and huge numbers, which `json.loads` accepts, fail."""
    if type(value) in (int, float):
        return type(value) in types and abs(value) < MAX_JSON_NUMBER
    return type(value) in types
