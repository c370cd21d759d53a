"""Registries for tests that are outside of an event loop."""

import asyncio
from collections.abc import Callable, Coroutine
from inspect import iscoroutinefunction
from typing import Any, TypeVar

from meshq.adapters.embedded.registry import EmbeddedRegistry
from meshq.adapters.redis.registry import RedisRegistry
from meshq.core.registry.route_policy import Policy
from meshq.interfaces import RegistryAway
from tests.support.servers.processes import wait_for

T = TypeVar("T")
WAITING = ("changed", "announced")
"""Its methods that wait for something."""


def at_once(work: Coroutine[Any, Any, T]) -> T:
    """The result of work that never waits."""
    try:
        work.send(None)
    except StopIteration as end:
        return end.value
    work.close()
    raise AssertionError("it waits for something")


def put_policies(url: str, mesh: str, *policies: Policy) -> None:
    """As an operator, who tries again if Redis is late, for example on a busy machine."""

    async def put() -> None:
        registry = RedisRegistry(url, mesh)
        try:
            for policy in policies:
                await registry.put_policy(policy.service, policy)
        finally:
            await registry.close()

    def are_put() -> bool:
        try:
            asyncio.run(put())
        except RegistryAway:
            return False
        return True

    wait_for(are_put, 60, "the route policies are put")


class EmbeddedRegistryHub:
    """An EmbeddedRegistry whose methods return at once, but for those that wait."""

    def __init__(self, *args: Any, **options: Any) -> None:
        self._registry = EmbeddedRegistry(*args, **options)

    def connect(self) -> EmbeddedRegistry:
        return self._registry

    def clear(self) -> None:
        """Lose everything, like a Redis without persistence that restarts."""
        old = self._registry
        empty = EmbeddedRegistry(old._clock, ttl_ms=old._leases._ttl_ms, chance=old._leases._chance)
        stays = ("_path", "_written", "_generation", "_changed", "_announced", "_announcements")
        vars(old).update({name: value for name, value in vars(empty).items() if name not in stays})
        old.tick()

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        found: Callable[..., Any] = getattr(self._registry, name)
        if name in WAITING or not iscoroutinefunction(found):
            return found
        return lambda *args, **options: at_once(found(*args, **options))
