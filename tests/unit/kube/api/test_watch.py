"""An object cache resumes its watch, and lists again only if it may have missed something."""

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import Any

import pytest

from meshq.kube.api.errors import KubernetesApiError
from meshq.kube.api.watch import ObjectCache

pytestmark = pytest.mark.virtual_time

ADDED = ("ADDED", {"metadata": {"namespace": "shop", "name": "orders", "resourceVersion": "2"}})
OVERSIZED = ("ADDED", ADDED[1] | {"spec": "x" * 2000})
BOOKMARK = ("BOOKMARK", {"metadata": {"resourceVersion": "3"}})
GONE = ("ERROR", {"code": 410})


class Source:
    """Its first watch delivers one event per minute, and then ends."""

    def __init__(self, events: list[tuple[str, Any]]) -> None:
        self.requests: list[str] = []
        self._watches = asyncio.Queue[list[tuple[str, Any]]]()
        self._watches.put_nowait(events)

    async def list_objects(self, path: str, select: Callable[[Any], Any] = dict) -> tuple[list[Any], str]:
        self.requests.append("list")
        return [], "1"

    async def watch(self, path: str, version: str) -> AsyncIterator[tuple[str, Any]]:
        self.requests.append(f"watch {version}")
        for event in await self._watches.get():
            await asyncio.sleep(60)
            if event == GONE:
                raise KubernetesApiError("too old resource version")
            yield event


@pytest.mark.parametrize(
    ("events", "next_requests", "object_count"),
    [
        ([ADDED], ["watch 2"], 1),
        ([ADDED, BOOKMARK], ["watch 3"], 1),
        ([ADDED, GONE], ["list", "watch 1"], 0),
        ([OVERSIZED], ["list", "watch 1"], 0),
        ([], ["list", "watch 1"], 0),
    ],
)
async def test_watch_resumes_unless_it_has_failed_or_an_object_was_rejected(
    events: list[tuple[str, Any]], next_requests: list[str], object_count: int
) -> None:
    source = Source(events)
    cache = ObjectCache(source, "", max_object_bytes=1000)
    task = asyncio.create_task(cache.run())
    await asyncio.sleep(180)
    task.cancel()

    assert source.requests == ["list", "watch 1", *next_requests]
    assert (len(cache.objects), cache.is_failing) == (object_count, False)


async def test_cache_waits_as_long_as_an_overloaded_server_asks() -> None:
    class OverloadedSource(Source):
        async def list_objects(self, path: str, select: Callable[[Any], Any] = dict) -> tuple[list[Any], str]:
            self.requests.append("list")
            error = KubernetesApiError("too many requests")
            error.retry_after_seconds = 8
            raise error

    source = OverloadedSource([])
    task = asyncio.create_task(ObjectCache(source, "").run())
    await asyncio.sleep(20)
    task.cancel()

    assert source.requests == ["list"] * 3
