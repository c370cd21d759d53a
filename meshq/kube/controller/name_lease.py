"""Guards the cluster's name with a lease in Redis. Two clusters with one name would overwrite each other's passwords.

The lease belongs to the cluster and not to a replica. It is never released, so a restart of the controller does not
hand the name to another cluster. A free lease does not prove that its holder is gone, because Redis may have lost it, or
only the controller may have stopped. So a new cluster also waits until its predecessor's sidecars have left the broker.
"""

import math
from collections.abc import Callable
from contextlib import suppress

from meshq.interfaces import Clock, LeaseStore, StoreUnavailableError
from meshq.kube.controller.cluster import Cluster, Condition, ErrorLog
from meshq.kube.controller.users import ServerUsers

NAME_LEASE_SECONDS = 40.0
RENEW_INTERVAL_SECONDS = 5.0
RETRY_DELAY_SECONDS = 1.0
VACANCY_SECONDS = 15.0
"""How long a refused cluster must see the lease free before taking it, so that the holder wins after a Redis outage."""
PROBE_SECONDS = 0.001
"""The duration of a lease that only tests whether the name is free."""


class NameLease:
    """Keeps `Cluster.name_failure` up to date, and calls `on_change` when it changes."""

    def __init__(
        self, cluster: Cluster, store: LeaseStore, users: ServerUsers, clock: Clock, on_change: Callable[[object], None]
    ) -> None:
        self._cluster = cluster
        self._store = store
        self._users = users
        self._clock = clock
        self._on_change = on_change
        self._errors = ErrorLog()
        self._first_refused_at: float | None = None
        self._probe_until = -math.inf
        self._has_live_predecessor = False

    async def reconcile(self) -> float:
        """Acquire or renew the lease, and return the time in seconds after which to do so again."""
        delay = RENEW_INTERVAL_SECONDS
        failure = self._cluster.name_failure
        try:
            failure = await self._acquire()
        except StoreUnavailableError as error:
            delay = RETRY_DELAY_SECONDS
            if self._first_refused_at is not None:
                self._probe_until = self._clock.monotonic() + VACANCY_SECONDS
            elif failure:  # a holder keeps the name during an outage
                message = f"waiting for the registry: {error}"
                failure = Condition(is_true=False, reason="ServerUnavailable", message=message, is_transient=True)
        if failure:
            self._errors.add(failure.message)
        self._errors.flush()
        if failure != self._cluster.name_failure:
            self._cluster.name_failure = failure
            self._on_change(())
        return delay

    async def _acquire(self) -> Condition | None:
        name = self._cluster.name
        now = self._clock.monotonic()
        is_probe = now < self._probe_until
        duration = PROBE_SECONDS if is_probe else NAME_LEASE_SECONDS
        if self._cluster.name_failure and (self._has_live_predecessor or not is_probe):
            with suppress(OSError):  # the last result stands, because route policies must not depend on the broker
                self._has_live_predecessor = await self._users.has_live_predecessor(name, self._cluster.id)
        if not self._has_live_predecessor and await self._store.acquire_lease(
            f"cluster:{name}", self._cluster.id, duration
        ):
            if is_probe:
                return self._cluster.name_failure
            self._first_refused_at = None
            return None
        self._probe_until = now + VACANCY_SECONDS
        if self._first_refused_at is None:
            self._first_refused_at = now
        return Condition(
            is_true=False,
            reason="ClusterNameInUse",
            message=f"another cluster of this mesh is named {name}: change the Helm value `cluster`, or stop the other "
            "cluster's controller and sidecars, and wait for a minute",
            is_transient=now <= self._first_refused_at + NAME_LEASE_SECONDS,  # until then, the holder may be gone
        )
