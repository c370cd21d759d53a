"""Registry helpers for tests that run outside an event loop."""

import asyncio
from collections.abc import Callable, Coroutine
from inspect import iscoroutinefunction
from typing import Any, TypeVar

from meshq.core.registry.route_policy import Policy
from meshq.interfaces import RegistryUnavailableError
from meshq.registry.embedded.registry import EmbeddedRegistry
from meshq.registry.redis.registry import RedisRegistry
from tests.support.servers.processes import wait_for

T = TypeVar("T")
BLOCKING_METHODS = ("wait_for_change", "read_broadcasts")
"""The registry methods that block."""


def run_sync(coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that never suspends, and return its result."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return stop.value
    coroutine.close()
    raise AssertionError("it waits for something")


def put_policies(url: str, mesh: str, *policies: Policy) -> None:
    """Store route policies as an operator would, retrying if Redis times out, for example on a busy machine."""

    async def put() -> None:
        registry = RedisRegistry(url, mesh)
        try:
            for policy in policies:
                await registry.put_policy(policy.service, policy)
        finally:
            await registry.close()

    def try_put() -> bool:
        try:
            asyncio.run(put())
        except RegistryUnavailableError:
            return False
        return True

    wait_for(try_put, 60, "the route policies are put")


class EmbeddedRegistryHub:
    """An EmbeddedRegistry whose methods return immediately, except for the blocking ones."""

    def __init__(self, *args: Any, **options: Any) -> None:
        self._registry = EmbeddedRegistry(*args, **options)

    def connect(self) -> EmbeddedRegistry:
        return self._registry

    def clear(self) -> None:
        """Lose everything, like a Redis without persistence that restarts."""
        old = self._registry
        empty = EmbeddedRegistry(old._clock, ttl_ms=old._leases._ttl_ms, rng=old._leases._rng)
        preserved = ("_path", "_saved_content", "_generation", "_changed", "_broadcasts", "_broadcast_count")
        vars(old).update({name: value for name, value in vars(empty).items() if name not in preserved})
        old.tick()

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        attribute: Callable[..., Any] = getattr(self._registry, name)
        if name in BLOCKING_METHODS or not iscoroutinefunction(attribute):
            return attribute
        return lambda *args, **options: run_sync(attribute(*args, **options))
