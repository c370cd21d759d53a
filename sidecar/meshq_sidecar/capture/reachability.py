"""Tests whether the network would carry a captured call, whatever kind of policy decides that.

A call through the mesh is invisible to a network plugin's own policies and to security groups. So the sidecar opens and
closes a direct connection to the Service, and a call starts only if such a *test* has succeeded.

A connection also fails if a pod is lost, restarting or scaled to zero, which is when the mesh is most useful. A failure
therefore counts only while all of the Service's Ready pods are healthy. Otherwise the last result stands.
"""

import asyncio
import logging
import math
from collections.abc import Callable

from meshq.core.registry.capture import FAILURE_REASONS, Endpoint
from meshq.core.registry.instances import Snapshot
from meshq.core.traffic.capture import Destination, are_ready_pods_healthy
from meshq.messaging.sender import Sender
from meshq.runtime.tasks import BackgroundTasks
from meshq_sidecar.capture import rules

logger = logging.getLogger(__name__)

RETEST_SECONDS = 30.0
"""The age from which a call repeats a successful test in the background. From twice that age, it awaits the test."""
TEST_SECONDS = 20.0
"""How long a test keeps trying. It exceeds the default lease of a lost pod, but not the default timeout of a call."""
TRY_SECONDS = 0.25
"""The timeout of one connection, and the pause before the next, which may reach another pod."""


class Reachability:
    """The test results of one pod, by destination."""

    def __init__(
        self, sender: Sender, get_destination: Callable[[Endpoint], Destination], tasks: BackgroundTasks
    ) -> None:
        self._clock = sender.clock
        self._snapshots = sender.snapshots
        self._get_destination = get_destination
        self._tasks = tasks
        self._connected_at: dict[Endpoint, float] = {}
        self._refused: set[Endpoint] = set()
        self._tests: dict[Endpoint, asyncio.Task[None]] = {}

    def check(self, endpoint: Endpoint) -> bool:
        """Return whether a call may start, and begin a test if one is due."""
        age = self._clock.monotonic() - self._connected_at.get(endpoint, -math.inf)
        if age < RETEST_SECONDS or not self._get_destination(endpoint).needs_test:
            return True
        if endpoint not in self._tests:
            self._tests[endpoint] = self._tasks.start(self._test(endpoint), "test a destination")
        return age < 2 * RETEST_SECONDS or (endpoint in self._connected_at and not self._is_healthy(endpoint))

    async def wait_for_test(self, endpoint: Endpoint) -> None:
        """Give a test that is due the time for its next connection, so that a call can still take the fast path."""
        if not self.check(endpoint) and self._get_destination(endpoint).port.ready:
            await asyncio.wait([self._tests[endpoint]], timeout=2 * TRY_SECONDS)

    def is_refused(self, endpoint: Endpoint) -> bool:
        return endpoint in self._refused and self._get_destination(endpoint).needs_test and self._is_healthy(endpoint)

    def _is_healthy(self, endpoint: Endpoint) -> bool:
        return are_ready_pods_healthy(self._snapshots.snapshot, self._get_destination(endpoint).port)

    async def _test(self, endpoint: Endpoint) -> None:
        ends_at = self._clock.monotonic() + TEST_SECONDS
        is_conclusive = True
        try:
            while self._clock.monotonic() < ends_at:
                if await rules.can_connect(endpoint, TRY_SECONDS):
                    self._connected_at[endpoint] = self._clock.monotonic()
                    self._refused.discard(endpoint)
                    return
                if not self._is_healthy(endpoint):
                    is_conclusive = False
                    self._refused.discard(endpoint)
                await asyncio.sleep(TRY_SECONDS)
            if is_conclusive:
                self._record_refusal(endpoint)
        finally:
            del self._tests[endpoint]

    def _record_refusal(self, endpoint: Endpoint) -> None:
        if endpoint not in self._refused:
            name = self._snapshots.snapshot.captured_port_names.get(endpoint)
            logger.warning("calls to %s fail: %s", name, FAILURE_REASONS["denied"])
        self._refused.add(endpoint)
        self._connected_at.pop(endpoint, None)

    def forget_released(self, snapshot: Snapshot) -> None:
        """Drop the results for deleted Services, whose addresses Kubernetes reuses."""
        ports = snapshot.captured_ports
        self._connected_at = {endpoint: at for endpoint, at in self._connected_at.items() if endpoint in ports}
        self._refused = {endpoint for endpoint in self._refused if endpoint in ports}
