"""Writes the route policies that MeshServices define to the registry, and reports each MeshService's status."""

import logging
from collections.abc import Callable
from dataclasses import replace

from meshq.core.names import format_service
from meshq.core.registry.route_policy import Policy
from meshq.core.registry.route_policy_codec import policy_as_json
from meshq.formats.mesh_service import MeshServiceSpec
from meshq.formats.route_policy import RoutePolicy
from meshq.interfaces import Clock, Registry, RegistryUnavailableError
from meshq.kube.controller.access import get_accepted_access
from meshq.kube.controller.cluster import (
    Cluster,
    Condition,
    ErrorLog,
    describe_disabled_namespace,
    get_service_id,
)
from meshq.kube.controller.provisioner import EXTERNAL_CREDENTIALS_REASONS
from meshq.kube.watch import KubeObject, get_namespaced_name

logger = logging.getLogger(__name__)

RESYNC_INTERVAL_SECONDS = 2.0
"""Interval between checks for route policies that the registry has lost."""
ACCEPTED = Condition(True, "Accepted", "the spec is valid")
APPLIED = Condition(True, "Applied", "the spec is in effect")


class ServiceReconciler:
    """Reconciles MeshServices. It does not need the broker, or permission to administer Redis.

    Args:
        cluster: The watched objects.
        registry: The mesh's registry.
        clock: Provides the start time of a new deprecation.
        get_provisioning: Returns the state of a MeshService's users and Secret.
    """

    def __init__(
        self, cluster: Cluster, registry: Registry, clock: Clock, get_provisioning: Callable[[KubeObject], Condition]
    ) -> None:
        self._cluster, self._registry, self._clock, self._get_provisioning = cluster, registry, clock, get_provisioning
        self._errors = ErrorLog()
        self._unavailable: Condition | None = None

    async def reconcile(self) -> float:
        """Run once, and return the time in seconds after which to run again even if no object has changed."""
        self._unavailable = None
        try:
            policies = dict((await self._registry.snapshot()).policies)
        except RegistryUnavailableError as error:
            policies = {}
            self._report_unavailable(error)
        for service in self._cluster.list_services():
            namespace, name = get_namespaced_name(service)
            with self._errors.isolate(f"MeshService {namespace}/{name}"):
                spec = self._cluster.get_spec(service)
                if not self._cluster.is_enabled(namespace) and not self._get_provisioning(service).is_true:
                    spec = describe_disabled_namespace(namespace)
                policy = policies.pop(get_service_id(service), None)  # it stays in effect while the spec is invalid
                if isinstance(spec, Condition):
                    accepted = ready = spec
                else:
                    accepted = ACCEPTED
                    ready = await self._apply_route(service, spec, policy) or self._get_ready(service, spec)
                access = get_accepted_access(self._cluster, service)
                await self._cluster.set_status(service, {"Accepted": accepted, "Ready": ready}, acceptedAccess=access)
        for name, orphan in policies.items():
            if self._is_from_this_cluster(orphan):
                await self._put_policy(name, None)
        self._errors.flush()
        return RESYNC_INTERVAL_SECONDS

    async def _apply_route(
        self, service: KubeObject, spec: MeshServiceSpec, old_policy: Policy | None
    ) -> Condition | None:
        """Write or remove the service's route policy. Return the reason if that is not possible."""
        name = get_service_id(service)
        is_ours = old_policy is not None and self._is_from_this_cluster(old_policy)
        if spec.route is None and spec.scale is None:
            if is_ours:
                await self._put_policy(name, None)
            return self._unavailable
        if old_policy is not None and old_policy.managed_by and not is_ours:
            return Condition(
                False,
                "RouteConflict",
                f"the route policy is managed by {old_policy.managed_by}: remove `route` and `scale` from one of the "
                f"two resources or, if that one no longer exists, run `meshq route clear {format_service(name)} --force`",
            )
        route = (spec.route or RoutePolicy()).model_copy(update={"scale": spec.scale})
        policy = route.to_policy(name, now_ms=self._clock.mesh_ms(), previous_policy=old_policy)
        policy = replace(
            policy, managed_by=f"MeshService {'/'.join(get_namespaced_name(service))} in cluster {self._cluster.id}"
        )
        if old_policy is None or policy_as_json(policy) != policy_as_json(old_policy):
            await self._put_policy(name, policy)
        return self._unavailable

    def _get_ready(self, service: KubeObject, spec: MeshServiceSpec) -> Condition:
        provisioning = self._get_provisioning(service)
        if provisioning.is_true:
            return APPLIED
        if provisioning.reason not in EXTERNAL_CREDENTIALS_REASONS:
            return provisioning
        if spec.access is None:
            return APPLIED._replace(message=f"{APPLIED.message}; {provisioning.message}")
        return provisioning._replace(message=f"spec.access has no effect, so remove it; {provisioning.message}")

    async def _put_policy(self, name: str, policy: Policy | None) -> None:
        if self._unavailable is None:
            try:
                await self._registry.put_policy(name, policy)
                logger.info("%s the route policy of %s", "removed" if policy is None else "set", format_service(name))
            except RegistryUnavailableError as error:
                self._report_unavailable(error)

    def _report_unavailable(self, error: RegistryUnavailableError) -> None:
        self._unavailable = Condition(False, "ServerUnavailable", f"waiting for the registry: {error}", True)
        self._errors.add(self._unavailable.message)

    def _is_from_this_cluster(self, policy: Policy) -> bool:
        return policy.managed_by.endswith(f" in cluster {self._cluster.id}")
