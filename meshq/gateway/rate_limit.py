"""Per-client rate limits, shared by all replicas of a gateway through the store (Redis).

Requests never wait for the store. Each replica decides locally, then reports its clients' usage to the store and
receives their totals. A client that uses several replicas concurrently can therefore exceed its limit by a few
requests. While the store is unavailable, each replica enforces the limits on its own.
"""

import asyncio
import logging
import math
from collections.abc import Callable, Mapping
from hashlib import blake2b
from itertools import islice
from weakref import WeakValueDictionary

from meshq.core.errors import Code, Problem
from meshq.core.http.messages import HttpResponse
from meshq.core.parsing.units import format_duration_ms, pluralize
from meshq.gateway.config.access import RateLimit
from meshq.interfaces import LimitStore, StoreUnavailableError
from meshq.runtime.tasks import BackgroundTasks

logger = logging.getLogger(__name__)

MAX_TRACKED_CLIENTS = 100_000
"""Maximum number of clients tracked per limiter. Beyond that, the least recently seen client is evicted."""
MAX_SYNC_BATCH_CLIENTS = 1000
"""Maximum number of clients in one request to the store."""
SYNC_INTERVAL_SECONDS = 0.01
"""Delay between reports of rate limit usage to the shared store."""


class RateLimiter:
    """A token bucket rate limiter with one bucket per client.

    A bucket is stored as one number, the time at which it is full again. Each allowed request moves that time forward
    by `period / requests`, and a request is rejected if it would move it more than one period ahead.

    A client may send `limit.requests` requests in each period of `limit.per` milliseconds, in a burst or spread out.

    Args:
        limit: The rate limit.
        location: Position of the limit in the configuration file. It is part of the store key.
        name: Name of the limit in rejection responses.
        shared_limits: Shares usage between replicas. If None, only this replica's requests are counted.
    """

    def __init__(
        self, limit: RateLimit, location: str, name: str, shared_limits: SharedRateLimits | None = None
    ) -> None:
        self._period_seconds = limit.per / 1000
        self._seconds_per_request = self._period_seconds / limit.requests
        self._description = f"{name} allows {pluralize(limit.requests, 'request')} in {format_duration_ms(limit.per)}"
        self._key_prefix = f"{location} {limit}"
        self._shared_limits = shared_limits
        self._full_at_by_client: dict[str, float] = {}
        """The time at which each client's token bucket is full again. The least recently seen client comes first."""

    def check(self, client: str, now: float, consume: bool = True) -> HttpResponse | None:
        """Check a request against the limit.

        Args:
            client: The client's identity or address.
            now: The current time, in seconds.
            consume: Whether an allowed request counts against the limit.

        Returns:
            A 429 response with `Retry-After`, or None if the request is allowed.
        """
        wait_seconds = self._consume(client, now) if consume else self._get_wait_seconds(client, now)
        if not wait_seconds:
            return None
        retry_after_seconds = math.ceil(wait_seconds)
        detail = f"{self._description}: retry in {retry_after_seconds} s"
        return Problem(Code.OVERLOADED, detail, retry_after=retry_after_seconds).as_response()

    def _get_wait_seconds(self, client: str, now: float) -> float:
        """Return the time until the client's next request is allowed; 0 if it is allowed now."""
        full_at = max(self._full_at_by_client.get(client, now), now) + self._seconds_per_request
        # An empty bucket takes one period to refill. Any longer means that this request would overdraw it.
        wait_seconds = full_at - now - self._period_seconds
        return wait_seconds if wait_seconds > 1e-9 else 0.0  # ignore floating-point error

    def _consume(self, client: str, now: float) -> float:
        """Count the request if it is allowed, and return 0. Otherwise return the seconds until it would be allowed."""
        wait_seconds = self._get_wait_seconds(client, now)
        full_at = max(self._full_at_by_client.pop(client, now), now)
        if not wait_seconds:
            full_at += self._seconds_per_request
            if self._shared_limits is not None:
                self._shared_limits.record_usage(self, client, self._seconds_per_request)
        self._full_at_by_client[client] = full_at
        while self._full_at_by_client:  # evict clients whose bucket is full, and those beyond the limit
            oldest_client = next(iter(self._full_at_by_client))
            is_refilling = self._full_at_by_client[oldest_client] > now
            if is_refilling and len(self._full_at_by_client) <= MAX_TRACKED_CLIENTS:
                break
            del self._full_at_by_client[oldest_client]
        return wait_seconds

    def store_key(self, client: str) -> str:
        """Return the client's key in the store, hashed so that it does not reveal the client's identity."""
        return blake2b(f"{self._key_prefix} {client}".encode(), digest_size=16).hexdigest()

    def merge_usage(self, client: str, full_at: float) -> None:
        """Update a client's token bucket with its usage across all replicas.

        Args:
            client: The client's identity or address.
            full_at: The time at which the bucket is full again, given that usage.
        """
        if client in self._full_at_by_client:
            self._full_at_by_client[client] = max(self._full_at_by_client[client], full_at)


class SharedRateLimits:
    """Synchronises rate limit usage between gateway replicas through the store, in the background.

    Args:
        store: Holds the total usage of each client.
        service: The gateway's service name.
        clock: Returns the current time in seconds.
    """

    def __init__(self, store: LimitStore, service: str, clock: Callable[[], float]) -> None:
        self._store = store
        self._service = service
        self._clock = clock
        self._unsynced_usage: dict[tuple[RateLimiter, str], float] = {}
        """Usage not yet reported to the store, by (limiter, client), as the seconds needed to refill its tokens."""
        self._limiters: WeakValueDictionary[tuple[str, str, str], RateLimiter] = WeakValueDictionary()
        self._is_syncing = False
        self._last_error = ""
        self._tasks = BackgroundTasks()

    def get_limiter(self, limit: RateLimit, location: str, name: str) -> RateLimiter:
        """Return a shared `RateLimiter`. An unchanged limit keeps its limiter, and so its usage, across reloads."""
        return self._limiters.setdefault((str(limit), location, name), RateLimiter(limit, location, name, self))

    def record_usage(self, limiter: RateLimiter, client: str, seconds: float) -> None:
        """Queue a client's usage for the next report to the store. `seconds` is the time to refill the used tokens."""
        self._unsynced_usage[limiter, client] = self._unsynced_usage.get((limiter, client), 0.0) + seconds
        if not self._is_syncing:
            self._is_syncing = True
            self._tasks.start(self._sync_loop(), "synchronise rate limit usage")

    async def close(self) -> None:
        await self._tasks.close()

    async def _sync_loop(self) -> None:
        try:
            while self._unsynced_usage:
                batch = dict(islice(self._unsynced_usage.items(), MAX_SYNC_BATCH_CLIENTS))
                for key in batch:
                    del self._unsynced_usage[key]
                await self._sync_batch(batch)
                await asyncio.sleep(SYNC_INTERVAL_SECONDS)
        finally:
            self._is_syncing = False

    async def _sync_batch(self, batch: Mapping[tuple[RateLimiter, str], float]) -> None:
        clients_by_store_key = {limiter.store_key(client): (limiter, client) for limiter, client in batch}
        try:
            usage_totals = await self._store.add_usage(
                self._service, {store_key: batch[key] for store_key, key in clients_by_store_key.items()}
            )
        except StoreUnavailableError as error:
            if not self._last_error:
                logger.warning("failed to synchronise rate limits: %s; each replica enforces them separately", error)
            self._last_error = str(error)
            return
        if self._last_error:
            logger.info("rate limits are synchronised between replicas again")
            self._last_error = ""
        now = self._clock()
        for store_key, (limiter, client) in clients_by_store_key.items():
            usage_since_batch = self._unsynced_usage.get((limiter, client), 0.0)
            limiter.merge_usage(client, full_at=now + usage_totals[store_key] + usage_since_batch)
