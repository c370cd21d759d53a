"""Tests whether the network would carry a captured call, whatever kind of policy decides that.

A call through the mesh is invisible to a network plugin's own policies and to security groups. So the sidecar opens and
closes a direct connection to the Service, and a call starts only if this test has succeeded.

A connection also fails if a pod is lost, restarting or scaled to zero, which is when the mesh is most useful. A failure
therefore denies calls only while all of the Service's Ready pods are known to be healthy. Otherwise they wait for a success.
"""

import asyncio
import logging
import math
import random
from collections.abc import Callable

from meshq.core.backoff import iter_backoff
from meshq.core.registry.capture import FAILURE_REASONS, Endpoint
from meshq.core.registry.instances import Snapshot
from meshq.core.traffic.capture import CapturedDestination, are_ready_pods_healthy, list_healthy_pod_addresses
from meshq.messaging.sender import Sender
from meshq.runtime.tasks import BackgroundTasks
from meshq_sidecar.capture import rules

logger = logging.getLogger(__name__)

RETEST_SECONDS = 30.0
"""The age from which a call repeats a successful test in the background. From twice that age, it awaits the test."""
TEST_SECONDS = 20.0
"""How long a test keeps trying. It exceeds the default lease of a lost pod, but not the default timeout of a call."""
TRY_SECONDS = 0.25
"""The first timeout of a connection, and the pause between two tries."""
MAX_TRY_SECONDS = 1.0
"""The timeout doubles up to this, for distant pods."""
PODS_PER_TRY = 2
"""If one of them has just been lost, the other responds."""


class Reachability:
    """The test results of one pod, by destination."""

    def __init__(
        self, sender: Sender, get_destination: Callable[[Endpoint], CapturedDestination], tasks: BackgroundTasks
    ) -> None:
        self._clock = sender.clock
        self._snapshots = sender.snapshots
        self._get_destination = get_destination
        self._tasks = tasks
        self._connected_at: dict[Endpoint, float] = {}
        self._failing: set[Endpoint] = set()
        """The destinations whose latest connection has failed."""
        self._refused: set[Endpoint] = set()
        self._tests: dict[Endpoint, asyncio.Task[None]] = {}

    def check(self, endpoint: Endpoint) -> bool:
        """Return whether a call may start, and begin a test if one is due."""
        age = self._get_age(endpoint)
        if age < RETEST_SECONDS or not self._get_destination(endpoint).needs_test:
            return True
        if endpoint not in self._tests:
            self._tests[endpoint] = self._tasks.start(self._test(endpoint), "test a destination")
        return age < 2 * RETEST_SECONDS

    async def wait_for_test(self, endpoint: Endpoint, timeout: float) -> None:
        """Give a test that is due the time for its next connection, so that a call can still take the fast path."""
        if not self.check(endpoint) and self._get_destination(endpoint).port.ready:
            await asyncio.wait([self._tests[endpoint]], timeout=min(timeout, 2 * TRY_SECONDS))

    def lacks_success(self, endpoint: Endpoint) -> bool:
        """Return whether the Service has Ready pods, but its calls are waiting for a successful test."""
        destination = self._get_destination(endpoint)
        is_waiting = endpoint in self._failing and self._get_age(endpoint) >= 2 * RETEST_SECONDS
        return is_waiting and destination.needs_test and bool(destination.port.ready)

    def is_refused(self, endpoint: Endpoint) -> bool:
        return endpoint in self._refused and self._get_destination(endpoint).needs_test and self._is_healthy(endpoint)

    def _get_age(self, endpoint: Endpoint) -> float:
        """Return the seconds since the last successful test."""
        return self._clock.monotonic() - self._connected_at.get(endpoint, -math.inf)

    def _is_healthy(self, endpoint: Endpoint) -> bool:
        return are_ready_pods_healthy(self._snapshots.snapshot, self._get_destination(endpoint).port)

    async def _test(self, endpoint: Endpoint) -> None:
        ends_at = self._clock.monotonic() + TEST_SECONDS
        is_conclusive = True
        timeouts = iter_backoff(TRY_SECONDS, MAX_TRY_SECONDS)
        try:
            while self._clock.monotonic() < ends_at:
                if await self._try_connect(endpoint, next(timeouts)):
                    self._connected_at[endpoint] = self._clock.monotonic()
                    self._failing.discard(endpoint)
                    self._refused.discard(endpoint)
                    return
                self._failing.add(endpoint)
                if not self._is_healthy(endpoint):
                    is_conclusive = False
                    self._refused.discard(endpoint)
                await asyncio.sleep(TRY_SECONDS)
            if is_conclusive:
                self._record_refusal(endpoint)
        finally:
            del self._tests[endpoint]

    async def _try_connect(self, endpoint: Endpoint, timeout: float) -> bool:
        """Try pods' own addresses too, because session affinity or a zone can tie the cluster IP to a lost pod."""
        pods = list_healthy_pod_addresses(self._snapshots.snapshot, self._get_destination(endpoint).port)
        for address in (endpoint, *random.sample(pods, min(PODS_PER_TRY, len(pods)))):
            if await rules.can_connect(address, timeout):
                return True
        return False

    def _record_refusal(self, endpoint: Endpoint) -> None:
        if endpoint not in self._refused:
            name = self._snapshots.snapshot.captured_port_names.get(endpoint)
            logger.warning("calls to %s fail: %s", name, FAILURE_REASONS["denied"])
        self._refused.add(endpoint)
        self._connected_at.pop(endpoint, None)

    def forget_deleted(self, snapshot: Snapshot) -> None:
        """Drop the results for deleted Services, whose addresses Kubernetes reuses."""
        ports = snapshot.captured_ports
        self._connected_at = {endpoint: at for endpoint, at in self._connected_at.items() if endpoint in ports}
        self._failing = {endpoint for endpoint in self._failing if endpoint in ports}
        self._refused = {endpoint for endpoint in self._refused if endpoint in ports}
