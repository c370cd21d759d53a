"""Per-client rate limits, shared by all gateways of a service.

No request waits for the store. A gateway decides locally, then reports its clients' usage and learns their totals. So a
client that hits several gateways at once gets a few extra requests. While the store is unreachable, each gateway counts
alone.
"""

import asyncio
import logging
import math
from collections.abc import Callable, Mapping
from hashlib import blake2b
from itertools import islice

from meshq.core.errors import Code, Problem
from meshq.core.http import HttpResponse
from meshq.core.units import counted, show_duration_ms
from meshq.gateway.config import RateLimit
from meshq.interfaces import Store, StoreAway
from meshq.tasks import Tasks

logger = logging.getLogger(__name__)

MOST_CLIENTS = 100_000
"""The most clients tracked per limit. Beyond that, the least recently seen is forgotten."""
MOST_TOLD = 1000
"""The most clients in one call to the store."""
PAUSE = 0.01
"""Seconds between calls to the store."""


class ClientRate:
    """Allows each client `limit.requests` per `limit.per`, in a burst or spread out. `place` is the limit's location in
    the file, and `name` appears in refusals.
    """

    def __init__(self, limit: RateLimit, place: str, name: str, shared: "SharedRates | None" = None) -> None:
        self._whole = limit.per / 1000
        self._each = self._whole / limit.requests
        self._rule = f"{name} allows {counted(limit.requests, 'request')} in {show_duration_ms(limit.per)}"
        self._place = f"{place} {limit}"
        self._shared = shared
        self._due: dict[str, float] = {}
        """Client -> when its full burst is available again; least recently seen first."""

    def refusal(self, client: str, now: float, takes: bool = True) -> HttpResponse | None:
        """Counts one request, or returns a refusal with Retry-After. With `takes=False` it only checks."""
        late = self._take(client, now) if takes else self._late(client, now)
        if not late:
            return None
        seconds = math.ceil(late)
        return Problem(Code.OVERLOADED, f"{self._rule}: come again in {seconds} s", retry_after=seconds).as_response()

    def _late(self, client: str, now: float) -> float:
        """Seconds until the client's next request is allowed."""
        late = max(self._due.get(client, now), now) + self._each - now - self._whole
        return late if late > 1e-9 else 0.0

    def _take(self, client: str, now: float) -> float:
        late = self._late(client, now)
        due = max(self._due.pop(client, now), now)
        if not late:
            due += self._each
            if self._shared is not None:
                self._shared.spend(self, client, self._each)
        self._due[client] = due
        while self._due and (len(self._due) > MOST_CLIENTS or next(iter(self._due.values())) <= now):
            del self._due[next(iter(self._due))]
        return late

    def account(self, client: str) -> str:
        """The client's key in the store, hashed so that it does not reveal the client."""
        return blake2b(f"{self._place} {client}".encode(), digest_size=16).hexdigest()

    def learn(self, client: str, due: float) -> None:
        """Merges in the client's usage at all gateways."""
        if client in self._due:
            self._due[client] = max(self._due[client], due)


class SharedRates:
    """`clock` returns seconds."""

    def __init__(self, store: Store, service: str, clock: Callable[[], float]) -> None:
        self._store = store
        self._service = service
        self._clock = clock
        self._spent: dict[tuple[ClientRate, str], float] = {}
        """The usage not yet reported to the store, in seconds."""
        self._telling = False
        self._fault = ""
        self._tasks = Tasks()

    def spend(self, rate: ClientRate, client: str, seconds: float) -> None:
        self._spent[rate, client] = self._spent.get((rate, client), 0.0) + seconds
        if not self._telling:
            self._telling = True
            self._tasks.start(self._tell(), "count the requests of clients with other gateways")

    async def close(self) -> None:
        await self._tasks.close()

    async def _tell(self) -> None:
        try:
            while self._spent:
                told = dict(islice(self._spent.items(), MOST_TOLD))
                for each in told:
                    del self._spent[each]
                await self._share(told)
                await asyncio.sleep(PAUSE)
        finally:
            self._telling = False

    async def _share(self, told: Mapping[tuple[ClientRate, str], float]) -> None:
        accounts = {rate.account(client): (rate, client) for rate, client in told}
        try:
            spent = await self._store.spend(self._service, {name: told[each] for name, each in accounts.items()})
        except StoreAway as away:
            if not self._fault:
                logger.warning("each gateway counts alone how often clients come, until the store answers: %s", away)
            self._fault = str(away)
            return
        if self._fault:
            logger.info("gateways count together again how often clients come")
            self._fault = ""
        now = self._clock()
        for name, (rate, client) in accounts.items():
            rate.learn(client, now + spent[name] + self._spent.get((rate, client), 0.0))
