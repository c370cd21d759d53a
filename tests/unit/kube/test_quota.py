"""The limits that keep one namespace's Kubernetes objects from exhausting a component's memory."""

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import Any

import pytest

from meshq.core.parsing.nested_json import MAX_DEPTH
from meshq.kube import quota
from meshq.kube.api import watch
from meshq.kube.api.watch import ObjectCache
from tests.support.virtual_time import pass_time

pytestmark = pytest.mark.virtual_time


def make_object(namespace: str, name: str, spec: object = "x" * 3000) -> dict[str, Any]:
    return {"metadata": {"namespace": namespace, "name": name, "resourceVersion": "1"}, "spec": spec}


class Source:
    def __init__(self, *objects: Any) -> None:
        self.objects = list(objects)
        self.events = asyncio.Queue[tuple[str, Any]]()

    async def list_objects(self, path: str, select: Callable[[Any], Any] = dict) -> tuple[list[Any], str]:
        return list(map(select, self.objects)), "1"

    async def watch(self, path: str, version: str) -> AsyncIterator[tuple[str, Any]]:
        while True:
            yield await self.events.get()


@pytest.fixture(autouse=True)
def room_for_two_objects(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(quota, "MAX_NAMESPACE_BYTES", 9000)
    monkeypatch.setattr(watch, "MAX_REJECTIONS_PER_NAMESPACE", 2)


async def test_full_namespace_keeps_its_earlier_objects_and_does_not_affect_others() -> None:
    source = Source(make_object("evil", "y"), make_object("evil", "z"))
    cache = ObjectCache(source, "")
    await cache.refresh()
    source.objects = [*(make_object("evil", name) for name in "abcyz"), make_object("shop", "a")]
    await cache.refresh()
    assert list(cache.objects) == [("evil", "y"), ("evil", "z"), ("shop", "a")]
    assert list(cache.rejected) == [("evil", "a"), ("evil", "b")]
    assert "spec" not in cache.rejected["evil", "a"].stub

    task = asyncio.ensure_future(cache.run())
    source.events.put_nowait(("DELETED", make_object("evil", "y")))
    source.events.put_nowait(("MODIFIED", make_object("evil", "a") | {"status": {"message": "x" * 3000}}))
    await pass_time(1)
    task.cancel()
    assert (("evil", "a") in cache.objects, list(cache.rejected)) == (True, [("evil", "b")])


async def test_object_size_counts_values_and_not_only_text() -> None:
    nested: list[Any] = []
    for _ in range(MAX_DEPTH):
        nested = [nested]
    source = Source(make_object("a", "text"), make_object("a", "values", [0] * 100), make_object("a", "deep", nested))
    cache = ObjectCache(source, "", max_object_bytes=5000)
    await cache.refresh()
    assert list(cache.rejected) == [("a", "values"), ("a", "deep")]


async def test_unreadable_object_is_rejected_and_does_not_end_the_listing() -> None:
    source = Source(make_object("evil", "a", "x"), make_object("shop", "a", "8080"))
    cache = ObjectCache(source, "", select=lambda obj: {"port": int(obj["spec"])})
    await cache.refresh()
    assert (list(cache.rejected), cache.objects) == ([("evil", "a")], {("shop", "a"): {"port": 8080}})
