"""The kubelet's startup and readiness probes: `/startupz` and `/readyz/pod`.

`/readyz` reports whether the sidecar can use the mesh. A pod must not depend on that, or an outage of the broker would
remove every meshed pod from its Kubernetes Services, although the app can still serve their requests. Nor must
it depend on the sidecar's probe of an app that the kubelet can probe itself.
"""

import logging
from collections.abc import Callable

from meshq.interfaces import Broker, Clock
from meshq_sidecar.local_app import LocalApp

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
        check_capture: Returns why the app must not start yet, or "".
        app: The local app.
        broker: The broker connection.
        clock: Source of monotonic time.
        is_mesh_optional: Whether the pod has a sidecar only because of its namespace, and so works without the broker.
        has_started: Whether the app had already started before the sidecar had its settings.
    """

    def __init__(
        self,
        run_readiness_checks: Checks,
        check_capture: Callable[[], str],
        app: LocalApp,
        broker: Broker,
        clock: Clock,
        *,
        is_mesh_optional: bool,
        has_started: bool,
    ) -> None:
        self._run_sidecar_checks = run_readiness_checks
        self._check_capture = check_capture
        self._app = app
        self._broker = broker
        self._clock = clock
        self._startup_deadline = clock.monotonic() + STARTUP_WAIT_SECONDS
        self._is_mesh_optional = is_mesh_optional
        self._has_started = has_started
        self._was_ready = False

    def run_startup_checks(self) -> dict[str, str]:
        """Fail until the app's first call can succeed, but wait at most `STARTUP_WAIT_SECONDS` for the servers."""
        if self._has_started:
            return {}
        all_checks = self._run_sidecar_checks()
        checks = {name: all_checks[name] for name in ("broker", "registry")}
        errors = "; ".join(filter(None, checks.values()))
        if errors and self._clock.monotonic() < self._startup_deadline:
            return checks
        if error := self._check_capture():
            return {"capture": error}
        if errors:
            logger.warning(
                "letting the app start after %g s, although calls may fail: %s", STARTUP_WAIT_SECONDS, errors
            )
        self._has_started = True
        return {}

    def run_readiness_checks(self) -> dict[str, str]:
        """Run the `/readyz` checks, except those that an outage causes to fail.

        A pod that has asked for the mesh, and has never been ready, also stays unready while the broker rejects its
        credentials or its queues. That stops the rollout of a misconfigured sidecar.
        """
        if failed_startup_checks := self.run_startup_checks():  # for a pod whose startup probe uses another path
            return failed_startup_checks
        checks = self._run_sidecar_checks()
        if not self._app.is_reachable_only_through_mesh:
            checks.pop("app", None)
        has_server_error = bool(checks["broker"] or checks["registry"])
        is_outage = has_server_error and not self._broker.state.is_rejected
        ignores_server_errors = self._was_ready or self._is_mesh_optional or is_outage
        if ignores_server_errors:
            checks = {name: error for name, error in checks.items() if name not in SERVER_CHECKS}
        if not any(checks.values()):
            self._was_ready = True
        return checks
