"""Leader election among the replicas of `meshq signals`. Only the leader scales Deployments."""

import asyncio
import logging

from meshq.interfaces import Store, StoreUnavailableError

logger = logging.getLogger(__name__)

LEASE_SECONDS = 15.0
LEASE_RENEW_INTERVAL_SECONDS = 5.0
LEASE_NAME = "signals"


class LeaderElection:
    """Elects one leader among the server's replicas, using a lease in the store.

    Args:
        store: Holds the lease.
        owner: A unique name for this replica.
    """

    def __init__(self, store: Store, owner: str) -> None:
        self.is_leader = False
        self.owner = owner
        self._store = store

    async def run(self) -> None:
        """Acquire or renew the lease periodically, until cancelled.

        The replica steps down while the store is unreachable, because another replica may have acquired the lease.
        """
        while True:
            was_leader = self.is_leader
            try:
                self.is_leader = await self._store.acquire_lease(LEASE_NAME, self.owner, LEASE_SECONDS)
            except StoreUnavailableError as error:
                self.is_leader = False
                if was_leader:
                    logger.warning("failed to renew the leader lease: %s; stepping down", error)
            if self.is_leader != was_leader:
                logger.info("%s %s", self.owner, "is now the leader" if self.is_leader else "is no longer the leader")
            await asyncio.sleep(LEASE_RENEW_INTERVAL_SECONDS)
