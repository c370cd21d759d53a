"""Queries the admin ports of many sidecars at once. Answers must be validated: any service can register an address, and
answer there whatever it likes."""

import asyncio
import json
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from typing import Any
from urllib.parse import urlsplit

from meshq.core.http import Failed, Headers, HttpRequest, HttpResponse
from meshq.core.registry.instances import ADMIN, Instance, Snapshot, State

AskHost = Callable[[str, int, HttpRequest, float], Awaitable[HttpResponse | Failed]]
"""Host, port, request, seconds."""
AT_ONCE = 100
ANSWER_SECONDS = 5.0
ALL_SECONDS = 15.0
"""The timeouts for one sidecar, and for all of them together."""
LARGEST_FIGURE = 1e15
"""About 30,000 years in milliseconds."""


def reachable(picture: Snapshot) -> list[Instance]:
    """The instances whose sidecars can be queried."""
    return [
        instance
        for service in picture.services.values()
        for instance in service.instances
        if instance.state is not State.DOWN and ADMIN in instance.endpoints
    ]


def name_of(instance: Instance) -> str:
    return f"{instance.service}/{instance.version}/{instance.id}"


async def ask_all(
    ask: AskHost, instances: Iterable[Instance], target: str, headers: Callable[[Instance], Headers] = lambda _: []
) -> dict[str, Any]:
    """Instance name -> the JSON of its answer. Instances that did not answer are left out."""
    found: dict[str, Any] = {}
    room = asyncio.Semaphore(AT_ONCE)

    async def ask_one(instance: Instance) -> None:
        endpoint = instance.endpoints[ADMIN]
        with suppress(Exception):  # one bad instance must not spoil the other answers
            place = urlsplit(f"//{endpoint}")
            fields = [(b"Host", endpoint.encode()), *headers(instance)]
            request = HttpRequest(b"GET", target.encode(), fields, None)
            async with room:
                answer = await ask(place.hostname or "", place.port or 0, request, ANSWER_SECONDS)
            if isinstance(answer, HttpResponse) and answer.status == 200:
                found[name_of(instance)] = json.loads(answer.body)

    with suppress(TimeoutError):
        async with asyncio.timeout(ALL_SECONDS), asyncio.TaskGroup() as group:
            for instance in instances:
                group.create_task(ask_one(instance))
    return found


def has_fields(record: Any, fields: Mapping[str, tuple[type, ...]]) -> bool:
    """Whether `record` is a JSON object whose `fields` have one of their types."""
    return isinstance(record, dict) and all(
        name in record and _is_of(record[name], types) for name, types in fields.items()
    )


def _is_of(value: Any, types: tuple[type, ...]) -> bool:
    """Also rejects NaN, infinities and huge numbers, all of which json.loads accepts."""
    return type(value) in types and (type(value) not in (int, float) or abs(value) < LARGEST_FIGURE)
