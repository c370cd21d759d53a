"""The kubelet's startup and readiness probes: `/startupz` and `/readyz/pod`.

`/readyz` reports whether the sidecar can use the mesh. A pod must not depend on that, or an outage of the broker would
remove every meshed pod from its Kubernetes Services, although the app can still serve their requests.
"""

import logging
from collections.abc import Callable

from meshq.interfaces import Broker, Clock

logger = logging.getLogger(__name__)

STARTUP_WAIT_SECONDS = 20.0
"""Maximum time for which the sidecar delays the app's start.

It allows for three connection attempts to an unresponsive broker node, at 5 s each, before one succeeds.
"""
SERVER_CHECKS = ("broker", "registry", "subscriptions")
"""The `/readyz` checks that can fail because of a broker or registry outage."""

Checks = Callable[[], dict[str, str]]
"""Function that returns each check's name and error, where "" means that the check passed."""


class PodProbes:
    """Derives the results of the pod's probes from the `/readyz` checks.

    Args:
        run_readiness_checks: Runs the `/readyz` checks.
        broker: The broker connection.
        clock: Source of monotonic time.
        was_ready: Whether the pod was already ready before the sidecar had its settings.
    """

    def __init__(self, run_readiness_checks: Checks, broker: Broker, clock: Clock, *, was_ready: bool) -> None:
        self._run_readiness_checks = run_readiness_checks
        self._broker = broker
        self._clock = clock
        self._startup_deadline = clock.monotonic() + STARTUP_WAIT_SECONDS
        self._has_started = self._was_ready = was_ready

    def run_startup_checks(self) -> dict[str, str]:
        """Fail until the app's first call can succeed, but for no longer than `STARTUP_WAIT_SECONDS`."""
        if self._has_started:
            return {}
        all_checks = self._run_readiness_checks()
        checks = {name: all_checks[name] for name in ("broker", "registry")}
        errors = "; ".join(filter(None, checks.values()))
        if errors and self._clock.monotonic() < self._startup_deadline:
            return checks
        if errors:
            logger.warning(
                "letting the app start after %g s, although calls may fail: %s", STARTUP_WAIT_SECONDS, errors
            )
        self._has_started = True
        return {}

    def run_readiness_checks(self) -> dict[str, str]:
        """Run the `/readyz` checks, except those that an outage causes to fail.

        A pod that has never been ready also stays unready while the broker rejects its credentials or its queues. That
        stops the rollout of a misconfigured sidecar.
        """
        if startup_checks := self.run_startup_checks():  # for a pod whose startup probe uses another path
            return startup_checks
        checks = self._run_readiness_checks()
        is_outage = bool(checks["broker"] or checks["registry"]) and not self._broker.state.is_rejected
        if self._was_ready or is_outage:
            checks = {name: error for name, error in checks.items() if name not in SERVER_CHECKS}
        self._was_ready = self._was_ready or not any(checks.values())
        return checks
