"""Writes the route policies that MeshServices and HTTPRoutes define to the registry, and reports their status.

A route policy holds one service's routing and scaling rules, and its `owners` name the resources that define it. Each
run starts from the stored policies, takes out the parts from this cluster's HTTPRoutes and deleted MeshServices,
applies the current resources, and writes the differences. In `desired_policies`, None marks a policy that is to be
removed. An `allow` list is the exception: it stays until a MeshService sets that key.

A MeshService's change that moves traffic is held back until the replicas for it are ready. Its other keys apply at once.
"""

import json
import logging
from collections.abc import Callable, Mapping
from dataclasses import replace

from meshq.core.names import format_service
from meshq.core.parsing.exact_numbers import dump_json
from meshq.core.registry.instances import EMPTY_SNAPSHOT, Snapshot
from meshq.core.registry.route_policy import Owner, Policy, format_owners
from meshq.core.registry.route_policy_codec import copy_allow_list, write_policy
from meshq.core.scaling.broadcasts import RENEWAL_INTERVAL_SECONDS
from meshq.interfaces import Clock, RegistryUnavailableError
from meshq.kube.api.watch import KubeObject, get_namespaced_name
from meshq.kube.controller.access import format_accepted_access
from meshq.kube.controller.cluster import (
    API_VERSION,
    RETRY_INTERVAL_SECONDS,
    Cluster,
    Condition,
    ErrorLog,
    describe_disabled_namespace,
    get_service_id,
)
from meshq.kube.controller.events import create_warning_event
from meshq.kube.controller.provisioner import EXTERNAL_CREDENTIALS_REASONS
from meshq.kube.controller.shared_snapshot import SharedSnapshot
from meshq.kube.controller.splits import RouteSplits
from meshq.policies.mesh_service import MeshServiceSpec
from meshq.policies.route_policy import RoutePolicy
from meshq.policies.route_policy_json import POLICY_KEYS, policy_as_json
from meshq.policies.route_policy_secrets import find_replaced_values
from meshq.registry.policy_writer import replace_policy
from meshq.registry.prescaler import prescale

logger = logging.getLogger(__name__)

ACCEPTED = Condition(is_true=True, reason="Accepted", message="the spec is valid")
APPLIED = Condition(is_true=True, reason="Applied", message="the spec is in effect")


class ServiceReconciler:
    """Reconciles MeshServices. It does not need the broker, or permission to administer Redis.

    Args:
        cluster: The watched objects.
        splits: The HTTPRoutes of Services.
        shared_snapshot: The mesh's registry.
        clock: Provides the start time of a new deprecation.
        get_provisioning: Returns the state of a MeshService's users and Secret.
    """

    def __init__(
        self,
        cluster: Cluster,
        splits: RouteSplits,
        shared_snapshot: SharedSnapshot,
        clock: Clock,
        get_provisioning: Callable[[KubeObject], Condition],
    ) -> None:
        self._cluster = cluster
        self._shared_snapshot = shared_snapshot
        self._registry = shared_snapshot.registry
        self._clock = clock
        self._get_provisioning = get_provisioning
        self._splits = splits
        self._errors = ErrorLog()
        self._registry_failure: Condition | None = None
        """Set once the current run cannot write to the registry. It then skips its remaining policy writes."""
        self._services_setting_allow: set[str] = set()
        """The services whose MeshService sets `allow` in the current run."""
        self._services_to_prescale: set[str] = set()
        """The services whose MeshService defines the policy in the current run, and does not turn `prescale` off."""
        self._postponed_services: set[str] = set()
        """The services whose policy the current run has not written, because another writer was faster."""

    async def reconcile(self) -> float:
        """Run once, and return the time in seconds after which to run again even if no object has changed."""
        if not all(cache.has_synced for cache in self._splits.caches):
            return RETRY_INTERVAL_SECONDS
        self._registry_failure = self._cluster.name_failure
        self._services_setting_allow = set()
        self._services_to_prescale = set()
        self._postponed_services = set()
        try:
            snapshot = await self._shared_snapshot.read()
        except RegistryUnavailableError as error:
            snapshot = EMPTY_SNAPSHOT
            self._report_unavailable(error)

        desired_policies = {
            service_id: self._splits.remove_from(policy) for service_id, policy in snapshot.policies.items()
        }
        mesh_services = self._cluster.list_mesh_services()
        for service_id in desired_policies.keys() - map(get_service_id, mesh_services):
            if self._cluster.owns(desired_policies[service_id]):
                desired_policies[service_id] = copy_allow_list(desired_policies[service_id], target=None)
        results = []
        for mesh_service in mesh_services:
            with self._errors.isolate(_describe(mesh_service)):
                results.append((mesh_service, self._apply(mesh_service, desired_policies)))
        route_updates = self._splits.apply(desired_policies, snapshot, self._errors)
        waiting = await self._hold_back_traffic(desired_policies, snapshot)

        written_policies = await self._write_changed_policies(desired_policies, snapshot)
        for mesh_service, (accepted, ready) in results:
            service_id = get_service_id(mesh_service)
            if service_id in self._postponed_services:
                continue
            if policy := written_policies.get(service_id):
                with self._errors.isolate(_describe(mesh_service)):
                    await self._report_replaced_values(mesh_service, snapshot.get_policy(service_id), policy)
            with self._errors.isolate(_describe(mesh_service)):
                await self._write_status(
                    mesh_service, accepted, waiting.get(service_id, ready) if ready.is_true else ready
                )
        # After a registry failure, the HTTPRoutes keep their old status. Its outdated `observedGeneration` shows that
        # the weights are not in effect yet.
        if self._registry_failure is None and not self._postponed_services:
            for update in route_updates:
                with self._errors.isolate(update.path):
                    await self._cluster.api.set_status(update.path, update.resource_version, update.status)
        self._errors.flush()
        delay = self._errors.get_next_delay()
        return min(delay, RENEWAL_INTERVAL_SECONDS) if waiting else delay

    async def _hold_back_traffic(self, desired: dict[str, Policy | None], snapshot: Snapshot) -> dict[str, Condition]:
        """Keep the present shares in each policy that lacks replicas, and return those services' `Ready` conditions."""
        waiting = {}
        for service_id in sorted(self._services_to_prescale):
            policy, old_policy = desired[service_id], snapshot.get_policy(service_id)
            if policy is None or self._registry_failure is not None:
                continue
            # The split of an HTTPRoute or a Rollout is never held back, because their controllers set the pace.
            has_own_split = all(owner.kind == "MeshService" for owner in (*policy.owners, *old_policy.owners))
            own_change = policy if has_own_split else replace(policy, split=old_policy.split)
            try:
                shortages = await prescale(self._registry, snapshot, own_change, self._clock.mesh_ms())
            except RegistryUnavailableError as error:
                self._report_unavailable(error)
                continue
            if shortages:
                split = old_policy.split if has_own_split else policy.split
                desired[service_id] = replace(
                    policy, current=old_policy.current, weights=old_policy.weights, split=split
                )
                message = f"{', and '.join(map(str, shortages))}: to move the traffic now, set `prescale: false`"
                waiting[service_id] = Condition(is_true=False, reason="WaitingForReplicas", message=message)
        return waiting

    async def _write_changed_policies(
        self, desired: Mapping[str, Policy | None], snapshot: Snapshot
    ) -> dict[str, Policy | None]:
        """Return the policies that have been written."""
        written = {}
        for service_id, policy in desired.items():
            sets_allow = service_id in self._services_setting_allow
            # Even a policy that seems unchanged must override a list that only the service's instances still have.
            is_allow_outdated = sets_allow and service_id in snapshot.kept_allow_ms
            if is_allow_outdated or not _is_same_policy(policy, snapshot.policies.get(service_id)):
                with self._errors.isolate(f"the route policy of {format_service(service_id)}"):
                    if await self._put_policy(snapshot, service_id, policy, sets_allow=sets_allow):
                        written[service_id] = policy
        return written

    async def _report_replaced_values(self, mesh_service: KubeObject, old_policy: Policy, policy: Policy) -> None:
        """Warn if a MeshService has just taken over a policy that an operator had set."""
        if _is_from_mesh_service(old_policy) or not _is_from_mesh_service(policy):
            return
        operator_policy = self._splits.remove_from(old_policy)
        if operator_policy and (values := find_replaced_values(operator_policy, policy)):
            message = f"these values of the service's previous route policy were replaced: {dump_json(values)}"
            logger.warning("%s: %s", _describe(mesh_service), message)
            namespace, name = get_namespaced_name(mesh_service)
            uid = mesh_service["metadata"]["uid"]
            subject = {
                "apiVersion": API_VERSION,
                "kind": "MeshService",
                "namespace": namespace,
                "name": name,
                "uid": uid,
            }
            await create_warning_event(self._cluster.api, subject, "PolicyReplaced", message, occurrence=message)

    async def _write_status(self, mesh_service: KubeObject, accepted: Condition, ready: Condition) -> None:
        if accepted.is_true and self._registry_failure is not None:
            ready = self._registry_failure
        access = format_accepted_access(self._cluster, mesh_service)
        await self._cluster.set_status(mesh_service, {"Accepted": accepted, "Ready": ready}, acceptedAccess=access)

    def _apply(
        self, mesh_service: KubeObject, desired_policies: dict[str, Policy | None]
    ) -> tuple[Condition, Condition]:
        """Update a MeshService's entry in `desired_policies`, and return its `Accepted` and `Ready` conditions."""
        service_id = get_service_id(mesh_service)
        namespace, resource_name = get_namespaced_name(mesh_service)
        spec = self._cluster.get_spec_or_rejection(mesh_service)
        if not self._cluster.is_enabled(namespace) and not self._get_provisioning(mesh_service).is_true:
            spec = describe_disabled_namespace(namespace)
        if isinstance(spec, Condition):  # the last accepted policy stays in effect
            return spec, spec
        old_policy = desired_policies.get(service_id)
        is_ours = self._cluster.owns(old_policy)
        if spec.route is None and spec.scale is None:
            desired_policies[service_id] = copy_allow_list(old_policy, target=None) if is_ours else old_policy
        elif old_policy is not None and old_policy.check_readable("owners"):
            return ACCEPTED, Condition(is_true=False, reason="RouteConflict", message=old_policy.describe_unreadable())
        elif old_policy is not None and old_policy.owners and not is_ours:
            return ACCEPTED, Condition(
                is_true=False,
                reason="RouteConflict",
                message=f"the route policy is managed by {format_owners(old_policy.owners)}: remove `route` and "
                "`scale` from one of the two resources or, if that one no longer exists, run "
                f"`meshq route clear {format_service(service_id)} --force`",
            )
        else:
            route = (spec.route or RoutePolicy()).model_copy(update={"scale": spec.scale})
            policy = route.to_policy(
                service_id, now_ms=self._clock.mesh_ms(), previous_policy=old_policy, discarded_keys=POLICY_KEYS
            )
            owner = Owner(kind="MeshService", namespace=namespace, name=resource_name, cluster=self._cluster.name)
            desired_policies[service_id] = replace(policy, owners=(owner,))
            if spec.prescale is not False:
                self._services_to_prescale.add(service_id)
            if route.sets_allow:
                self._services_setting_allow.add(service_id)
        ready = self._get_ready_condition(mesh_service, spec)
        if ready.is_true and service_id not in self._services_setting_allow:
            ready = ready._replace(message=ready.message + _describe_kept_allow_list(desired_policies[service_id]))
        return ACCEPTED, ready

    def _get_ready_condition(self, mesh_service: KubeObject, spec: MeshServiceSpec) -> Condition:
        """Return the `Ready` condition of an accepted MeshService, which depends on the state of its credentials."""
        provisioning = self._get_provisioning(mesh_service)
        if provisioning.is_true:
            return APPLIED
        if provisioning.reason not in EXTERNAL_CREDENTIALS_REASONS:
            return provisioning
        if spec.access is None:
            return APPLIED._replace(message=f"{APPLIED.message}; {provisioning.message}")
        return provisioning._replace(message=f"spec.access has no effect, so remove it; {provisioning.message}")

    async def _put_policy(
        self, snapshot: Snapshot, service_id: str, policy: Policy | None, *, sets_allow: bool
    ) -> bool:
        if self._registry_failure is not None:
            return False
        try:
            is_written = await replace_policy(self._registry, snapshot, service_id, policy, sets_allow=sets_allow)
        except RegistryUnavailableError as error:
            self._report_unavailable(error)
            return False
        if is_written:
            logger.info("%s the route policy of %s", "removed" if policy is None else "set", format_service(service_id))
        else:
            self._errors.add(f"the route policy of {format_service(service_id)} has changed meanwhile; retrying")
            self._postponed_services.add(service_id)
        return is_written

    def _report_unavailable(self, error: RegistryUnavailableError) -> None:
        self._registry_failure = Condition(
            is_true=False, reason="ServerUnavailable", message=f"waiting for the registry: {error}", is_transient=True
        )
        self._errors.add(self._registry_failure.message)


def _is_same_policy(first: Policy | None, second: Policy | None) -> bool:
    """Compare the stored forms, because `==` ignores whether a scaling policy's `min` is explicit."""
    if first is second:
        return True
    return first is not None and second is not None and write_policy(first) == write_policy(second)


def _describe_kept_allow_list(policy: Policy | None) -> str:
    if policy is None or policy.allow is None:
        return ""
    return (
        '; the service keeps an allow list that the spec does not have: copy it to route.allow, or set that to "*" to '
        f"allow all callers (allow: {json.dumps(policy_as_json(policy)['allow'])})"
    )


def _is_from_mesh_service(policy: Policy) -> bool:
    return any(owner.kind == "MeshService" for owner in policy.owners)


def _describe(mesh_service: KubeObject) -> str:
    return f"MeshService {'/'.join(get_namespaced_name(mesh_service))}"
