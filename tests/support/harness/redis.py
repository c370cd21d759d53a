"""The proxies through which faults act on a process's Redis connections, and on its registry and store clients."""

import asyncio
import inspect
import random
from collections.abc import Sequence
from contextlib import nullcontext
from copy import copy
from typing import TYPE_CHECKING, Any, Literal

from meshq.interfaces import Clock, RegistryUnavailableError, StoreUnavailableError
from meshq.redis.connection import RedisCommand
from meshq.redis.embedded.server import EmbeddedRedis
from meshq.registry.redis.broadcasts import RedisBroadcasts
from meshq.registry.redis.reports import RedisReports
from meshq.registry.redis.subscriptions import RedisSubscriptions
from meshq.store.client import RedisStore

if TYPE_CHECKING:
    from tests.support.harness.faults import FaultInjector
    from tests.support.harness.mesh import Harness
    from tests.support.harness.pod import Pod

Client = Literal["registry", "store"]


def copy_redis(redis: EmbeddedRedis, clock: Clock) -> EmbeddedRedis:
    duplicate = EmbeddedRedis(clock)
    duplicate.keyspace.values = {key: copy(value) for key, value in redis.keyspace.values.items()}
    duplicate.keyspace.expiries_ms = copy(redis.keyspace.expiries_ms)
    return duplicate


class LostPrimary:
    """The primary that a failover replaces. The harness's Redis stands for the replica that is promoted.

    See `FaultInjector.lose_redis_primary` for the arguments.
    """

    def __init__(
        self,
        harness: Harness,
        rng: random.Random,
        *,
        election_seconds: float,
        max_lag_seconds: float,
        is_silent: bool,
    ) -> None:
        self._server = copy_redis(harness.redis, harness.clock)
        self._harness = harness
        self._rng = rng
        self._promoted_at = harness.now + election_seconds
        self._max_lag_seconds = max_lag_seconds
        self._is_silent = is_silent
        self._lag_seconds: dict[Pod | None, float] = {}

    def is_used_by(self, pod: Pod | None) -> bool:
        if pod not in self._lag_seconds:
            self._lag_seconds[pod] = self._rng.uniform(0, self._max_lag_seconds)
        return self._harness.now < self._promoted_at + self._lag_seconds[pod]

    async def execute(self, commands: Sequence[RedisCommand]) -> list[Any]:
        """Run a round trip, which is a health check if it has no commands. It never succeeds."""
        if not self._is_silent:
            raise ConnectionRefusedError("injected loss of the Redis primary")
        replies = await self._server.execute(commands) if commands else []
        await self.wait_for_replica(commands)
        return replies

    async def wait_for_replica(self, commands: Sequence[RedisCommand]) -> None:
        """Stand in for the client's `WAIT`. Until its promotion, the replica may get commands without confirming them."""
        is_replicating = self._harness.now < self._promoted_at
        if is_replicating and (replicated := commands[: self._rng.randint(0, len(commands))]):
            await self._harness.redis.execute(replicated)
        await asyncio.Event().wait()  # until the client's timeout


class EndpointProxy:
    """The harness's Redis, as one client of one process reaches it. A `pod` of None stands for the control plane."""

    def __init__(self, harness: Harness, client: Client, pod: Pod | None) -> None:
        self.server = harness.redis
        self.faults = harness.faults
        self.client = client
        self.pod = pod
        self.location = self.server.location
        self.is_remote = harness.simulates_remote_redis

    def connect(self, timeout: float, *, single_connection: bool = False) -> ConnectionProxy:
        return ConnectionProxy(self, timeout, single_connection=single_connection)

    def describe_error(self, error: BaseException, timeout: float) -> str:
        return str(error) or f"Redis did not respond within {timeout:g} s"


class ConnectionProxy:
    """A `RedisConnection` that can fail before a round trip, between two of its commands, or before its replies."""

    def __init__(self, endpoint: EndpointProxy, timeout: float, *, single_connection: bool) -> None:
        self._connection = endpoint.server.connect(timeout, single_connection=single_connection)
        self._faults = endpoint.faults
        self._client = endpoint.client
        self._pod = endpoint.pod
        self._lock = asyncio.Lock() if single_connection and endpoint.is_remote else nullcontext()
        self.execute_on_masters = self._connection.execute_on_masters
        self.close = self._connection.close

    async def execute(self, commands: Sequence[RedisCommand]) -> list[Any]:
        async with self._lock:
            await self._transmit("request")
            if lost_primary := self._find_lost_primary():
                return await lost_primary.execute(commands)
            resets = self._faults.hit("redis resets", self._pod)
            if resets and resets.value.random() < 1 / 3:
                if received := commands[: resets.value.randint(0, len(commands))]:
                    await self._connection.execute(received)
                raise ConnectionResetError("injected reset of a Redis connection")
            restart_count = self._faults.redis_restart_count
            replies = await self._connection.execute(commands)
            if self._faults.redis_restart_count != restart_count:
                raise ConnectionResetError("injected Redis restart")
            if seconds := self._faults.get_latency("redis", self._pod):
                await asyncio.sleep(seconds)
            await self._transmit("reply")
            if lost_primary := self._find_lost_primary():  # it has replicated the commands, but sends no replies
                await lost_primary.execute([])
            return replies

    async def check_health(self) -> None:
        await self._transmit("ping")
        if lost_primary := self._find_lost_primary():
            await lost_primary.execute([])
        await self._connection.check_health()

    def _find_lost_primary(self) -> LostPrimary | None:
        loss = self._faults.hit("lost primary", self._pod)
        return loss.value if loss and loss.value.is_used_by(self._pod) else None

    async def _transmit(self, direction: str) -> None:
        has_crashed = self._client == "store" and not self._faults.survives(self._pod, f"store {direction}")
        if has_crashed or self._faults.hit(f"{self._client} outage", self._pod):
            raise ConnectionRefusedError(f"injected {self._client} outage")
        if self._faults.hit("redis partition", self._pod):
            await asyncio.Event().wait()  # until the client's timeout
        if pause := self._faults.hit("redis pause", self._pod):
            has_ended = asyncio.Event()
            pause.on_end.append(has_ended.set)
            await has_ended.wait()
            raise ConnectionResetError("injected handover of the Redis primary")


class ClientProxy:
    """A registry or store client that records its operations, and lets a test fail or delay them one by one."""

    def __init__(self, name: Client, client: Any, faults: FaultInjector, pod: Pod | None) -> None:
        self.calls: list[str] = []
        """The names of all operations so far, including failed ones."""
        self._name = name
        self._client = client
        self._faults = faults
        self._pod = pod

    def open_watch(self) -> ClientProxy:
        return self._wrap(self._client.open_watch())

    def _wrap(self, part: Any) -> ClientProxy:
        """Return a proxy for a part of the client, whose operations count as the client's own."""
        proxy = ClientProxy(self._name, part, self._faults, self._pod)
        proxy.calls = self.calls
        return proxy

    def __getattr__(self, method: str) -> Any:
        operation = getattr(self._client, method)
        is_store_part = isinstance(self._client, RedisStore) and not callable(operation)
        if is_store_part or isinstance(operation, RedisSubscriptions | RedisReports | RedisBroadcasts):
            setattr(self, method, self._wrap(operation))  # so that a test can patch the part that components hold
            return getattr(self, method)
        if method in ("open", "close") or not inspect.iscoroutinefunction(operation):
            return operation

        async def call(*args: Any, **kwargs: Any) -> Any:
            self.calls.append(method)
            self._check(method)
            result = await operation(*args, **kwargs)
            if seconds := self._faults.get_latency(self._name, self._pod):
                await asyncio.sleep(seconds)
            self._check(method)  # a blocking query may have started before the fault
            return result

        return call

    def _check(self, method: str) -> None:
        if fault := self._faults.hit(f"{self._name} error", self._pod, method):
            error_type = RegistryUnavailableError if self._name == "registry" else StoreUnavailableError
            raise fault.value or error_type(f"injected {self._name} outage")
