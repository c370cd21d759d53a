"""Direct scaling for MeshServices: finds the workloads of each service with a `scale` block, and reports the outcome.

Workloads are identified by their pod templates, so they are found at zero replicas too. They are polled in the
namespaces that need it, because a watch would keep every workload of the cluster in memory.

A MeshService is meshq's custom resource for a service, and "direct" means that meshq sets the replica counts itself,
without KEDA or an HPA. A workload is a Deployment, a StatefulSet or an Argo Rollout.

A release declares its subscriptions and filters only by running. So a workload whose pod template has changed is
activated, as if a message had arrived, whichever autoscaler scales it. The status records the template that last ran.
"""

import asyncio
import json
import logging
from collections import defaultdict
from collections.abc import Container, Mapping, Sequence
from hashlib import sha256
from typing import Any, NamedTuple, Protocol

from meshq.core.names import format_topic, qualify, topic_name
from meshq.core.registry.instances import Instance, InstanceState
from meshq.core.scaling.deployment import SCALABLE_KINDS, ScaleTarget, get_workloads_path
from meshq.core.traffic.eligibility import get_side, order_by_weight
from meshq.interfaces import BroadcastChannel, RegistryUnavailableError
from meshq.kube.api.errors import KubernetesApiError
from meshq.kube.api.watch import KubeObject, ObjectCache, ObjectSource
from meshq.kube.injection.detect import Workload
from meshq.kube.injection.pod import identify_service, is_injected
from meshq.kube.injection.sidecar_config import INJECT_METADATA_KEY
from meshq.kube.quota import MAX_MESH_SERVICE_BYTES, MIB, limit_total, select_mesh_service
from meshq.runtime.tasks import wait_for_event
from meshq.scaling.direct.scaler import DirectScaler, Outcome, ScalingState
from meshq.scaling.sampling.sampler import Sampler

logger = logging.getLogger(__name__)

POLL_INTERVAL_SECONDS = 10.0
"""Interval at which workloads are listed, unless a MeshService changes sooner."""
MIN_INTERVAL_SECONDS = 1.0
"""The shortest time between two passes, which limits the load that frequent changes can cause."""
MAX_WORKLOAD_BYTES = 64 * MIB
"""The limit for the Services and workloads of a namespace. One namespace at a time is in memory."""
_API_PATH = "/apis/meshq.io/v1alpha1"


class ClusterApi(ObjectSource, Protocol):
    """The Kubernetes operations that `MeshServiceScaling` needs. Every method can raise `KubernetesApiError`."""

    async def send(self, method: str, path: str, body: object = None, ignored_statuses: Container[int] = ()) -> Any: ...


class _Template(NamedTuple):
    """A workload's pod template."""

    instance: Instance
    """The instance that it would start, which determines the workload's side of a split."""
    hash: str
    is_started: bool
    """Whether the workload has replicas, and is not in a rollout."""


class MeshServiceScaling:
    """Gives a `DirectScaler` the workloads of accepted MeshServices, and writes their `status.scaling`.

    Only the leader runs it. A MeshService selects workloads in its own namespace only.
    """

    def __init__(self, cluster: ClusterApi, sampler: Sampler, scaler: DirectScaler) -> None:
        self._cluster = cluster
        self._sampler = sampler
        self._scaler = scaler
        self._changed = asyncio.Event()
        self._mesh_services = ObjectCache(
            cluster,
            f"{_API_PATH}/meshservices",
            lambda _: self._changed.set(),
            select_mesh_service,
            MAX_MESH_SERVICE_BYTES,
        )
        self._workloads: dict[str, Mapping[str, Mapping[ScaleTarget, _Template]]] = {}
        """By namespace and service name: the last known workloads."""
        self._started_hashes: dict[str, str] = {}
        """By workload description: the hash of the template that last ran. The status may lag behind, or be rejected."""
        self._is_status_failing = False

    async def run(self) -> None:
        """Follow the MeshServices and their workloads until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._mesh_services.run())
            while True:
                self._changed.clear()
                await self._reconcile()
                await wait_for_event(self._changed, POLL_INTERVAL_SECONDS - MIN_INTERVAL_SECONDS)
                await asyncio.sleep(MIN_INTERVAL_SECONDS)

    async def _reconcile(self) -> None:
        scaled_services = [key for key, item in self._mesh_services.objects.items() if _asks_for_scaling(item)]
        errors = await self._refresh_workloads({namespace for namespace, _ in scaled_services})
        targets = []
        statuses = {}
        started_hashes = {}
        for namespace, service in scaled_services:
            service_targets, service_outcomes = self._choose_targets(namespace, service)
            targets += service_targets
            for target in service_targets:
                started_hashes[target.description] = await self._start_if_changed(service, target)
            outcomes = [errors[namespace]] if namespace in errors else service_outcomes
            statuses[namespace, service] = _build_status(outcomes, service_targets, started_hashes)
        self._started_hashes = started_hashes
        self._scaler.set_discovered_targets(targets)
        for (namespace, service), resource in list(self._mesh_services.objects.items()):
            status = statuses.get((namespace, service))
            if status != resource.get("status", {}).get("scaling"):
                await self._set_status(namespace, service, status)

    async def _start_if_changed(self, service: str, target: ScaleTarget) -> str:
        """Activate a workload until its template has run. Return the hash of the template that last ran, or ""."""
        template = self._workloads[target.namespace][service][target._replace(share=1.0, reserved_replicas=0)]
        mesh_service = self._mesh_services.objects.get((target.namespace, service), {})
        started_hash = self._started_hashes.get(target.description) or _get_started_hash(mesh_service, target)
        if started_hash == template.hash:
            return started_hash
        if self._sampler.registry_available_seconds is None:  # a timeout for each workload would delay the pass
            return started_hash
        try:
            await self._sampler.registry.broadcasts.broadcast(BroadcastChannel.ACTIVATIONS, [target.topic])
        except RegistryUnavailableError:  # the next pass tries again
            return started_hash
        return template.hash if template.is_started else started_hash

    async def _refresh_workloads(self, namespaces: set[str]) -> dict[str, Outcome]:
        """List the workloads, and return the errors by namespace. A namespace that fails keeps its known workloads."""
        self._workloads = {namespace: self._workloads.get(namespace, {}) for namespace in namespaces}
        errors = {}
        for namespace in namespaces:
            try:
                self._workloads[namespace] = await self._find_workloads(namespace)
            except KubernetesApiError as error:
                errors[namespace] = Outcome(ScalingState.FAILED, f"failed to list the workloads: {error}")
            except Exception as error:  # noqa: BLE001 - one tenant's workload must not stop the scaling of all others
                message = f"a workload in this namespace has an invalid pod template: {error!r:.200}"
                errors[namespace] = Outcome(ScalingState.FAILED, message)
        return errors

    def _choose_targets(self, namespace: str, service: str) -> tuple[list[ScaleTarget], list[Outcome]]:
        """Return those of a service's workloads that can be scaled, and the outcomes to report.

        meshq computes one replica count per major version (topic). Two workloads can share that count only if the route
        policy splits the traffic between them, as for a canary. Each then gets the share of its side of the split.
        """
        if not (workloads := self._workloads[namespace].get(service)):
            message = (
                f"no Deployment, StatefulSet or Rollout in this namespace runs {service}: enable injection for the "
                "workload, and set the annotation meshq.io/service on its pods if they get another name"
            )
            return [], [Outcome(ScalingState.PENDING, message)]
        snapshot = self._sampler.snapshot
        service_id = qualify(service, namespace)
        if service_id in snapshot.services and snapshot.get_policy(service_id).scale is None:
            # The decisions still follow the default policy, which could scale below this service's minimum.
            return [], [Outcome(ScalingState.PENDING, "waiting for the scaling policy to reach the registry")]
        targets = []
        outcomes = []
        split = snapshot.get_policy(service_id).split
        # A side is an index into `order_by_weight(split)`. Without a split, all workloads are on the same side.
        sides = {target: get_side(split, template.instance) for target, template in workloads.items()}
        for target, side in sides.items():
            same_topic = [other for other in workloads if other.topic == target.topic]
            same_side = [other.description for other in same_topic if sides[other] == side]
            share = 1.0
            reserved = 0
            if split:
                subset = order_by_weight(split)[side]
                share = subset.weight / sum(entry.weight for entry in split)
                reserved = self._sampler.reservations.get_replicas(target.topic, str(subset))
            if len(same_side) > 1:
                message = (
                    f"{' and '.join(same_side)} run {format_topic(target.topic)}, but meshq computes one replica count "
                    "for each major version: remove all but one of them, or set a split between them"
                )
                outcomes.append(Outcome(ScalingState.FAILED, message))
            elif not (share or reserved):  # whoever deploys the canary decides whether it runs
                outcomes.append(Outcome(ScalingState.ACTIVE, f"{target.description} has weight 0, and is not scaled"))
            else:
                targets.append(
                    target._replace(share=share, reserved_replicas=reserved) if len(same_topic) > 1 else target
                )
                waiting = Outcome(ScalingState.PENDING, f"{target.description} has no scaling decision yet")
                outcomes.append(self._scaler.get_outcome(target) or waiting)
        return targets, outcomes

    async def _find_workloads(self, namespace: str) -> dict[str, dict[ScaleTarget, _Template]]:
        """Return the namespace's workloads whose pods get a sidecar, by service name. Raises KubernetesApiError."""
        path = f"/api/v1/namespaces/{namespace}"
        injects_all = _has_inject_label(await self._cluster.send("GET", path))
        enforce_size_limit = limit_total(MAX_WORKLOAD_BYTES)
        kubernetes_services, _ = await self._cluster.list_objects(f"{path}/services", enforce_size_limit)
        resources: dict[Workload, KubeObject] = {}
        for kind in SCALABLE_KINDS:
            listed, _ = await self._cluster.list_objects(get_workloads_path(kind, namespace), enforce_size_limit)
            resources |= {Workload(kind, resource["metadata"]["name"]): resource for resource in listed}
        workloads_by_service = defaultdict[str, dict[ScaleTarget, _Template]](dict)
        for workload, template in _get_templates(resources).items():
            is_meshed = injects_all or is_injected(template) or _has_inject_label(template)
            identity = identify_service(workload, template, kubernetes_services) if is_meshed else None
            if identity:
                service, version = identity
                labels = template.get("metadata", {}).get("labels") or {}
                topic = topic_name(qualify(service, namespace), version.major)
                instance = Instance(
                    service, id="", version=version, majors=(), state=InstanceState.STARTING, metadata=labels
                )
                template_hash = sha256(json.dumps(template, sort_keys=True).encode()).hexdigest()[:16]
                resource = resources[workload]
                is_started = resource["spec"].get("replicas") != 0 and not _is_rolling_out(resource)
                target = ScaleTarget(namespace, workload.name, topic, workload.kind)
                workloads_by_service[service][target] = _Template(instance, template_hash, is_started)
            await asyncio.sleep(0)  # a large namespace must not delay the servers
        for service, template_by_target in workloads_by_service.items():
            target, *others = template_by_target
            # During a rollout to the next major version, most of the load may still be on the previous one.
            # A service's only workload then follows the decision for the whole service, which covers both versions.
            if not others and _is_rolling_out(resources[Workload(target.kind, target.name)]):
                workloads_by_service[service] = {
                    target._replace(topic=qualify(service, namespace)): template_by_target[target]
                }
        return dict(workloads_by_service)

    async def _set_status(self, namespace: str, service: str, status: Mapping[str, Any] | None) -> None:
        path = f"{_API_PATH}/namespaces/{namespace}/meshservices/{service}/status"
        try:
            await self._cluster.send("PATCH", path, {"status": {"scaling": status}}, ignored_statuses={404, 409})
            self._is_status_failing = False
        except KubernetesApiError as error:
            if not self._is_status_failing:
                logger.warning("failed to update the status of MeshService %s/%s: %s", namespace, service, error)
            self._is_status_failing = True


async def list_scaled_workloads(cluster: ObjectSource) -> list[ScaleTarget]:
    """Return the workloads in the `status.scaling` of all MeshServices. Raises KubernetesApiError."""
    target_lists, _ = await cluster.list_objects(f"{_API_PATH}/meshservices", _get_scaled_workloads)
    return [target for targets in target_lists for target in targets]


def _get_scaled_workloads(mesh_service: KubeObject) -> list[ScaleTarget]:
    namespace = mesh_service["metadata"]["namespace"]
    workloads = mesh_service.get("status", {}).get("scaling", {}).get("workloads", ())
    # The status does not record the topics.
    return [ScaleTarget(namespace, workload["name"], topic="", kind=workload["kind"]) for workload in workloads]


def _get_started_hash(mesh_service: KubeObject, target: ScaleTarget) -> str:
    workloads = mesh_service.get("status", {}).get("scaling", {}).get("workloads", ())
    hashes = {(each["kind"], each["name"]): each.get("startedTemplate") for each in workloads}
    return hashes.get((target.kind, target.name)) or ""


def _asks_for_scaling(mesh_service: KubeObject) -> bool:
    """Return whether the resource has a `scale` block that is accepted, or was in use before the spec became invalid.

    The last accepted policy then stays in effect. Otherwise a typo would leave a service stuck at zero replicas.
    """
    status = mesh_service.get("status", {})
    is_accepted = any((item["type"], item["status"]) == ("Accepted", "True") for item in status.get("conditions", ()))
    return mesh_service.get("spec", {}).get("scale") is not None and (is_accepted or "scaling" in status)


def _has_inject_label(resource: KubeObject) -> bool:
    return bool(resource.get("metadata", {}).get("labels", {}).get(INJECT_METADATA_KEY) == "enabled")


def _get_templates(resources: Mapping[Workload, KubeObject]) -> dict[Workload, dict[str, Any]]:
    """Return each workload's pod template. A Rollout with a `workloadRef` takes the place of that workload."""
    templates = {workload: resource.get("spec", {}).get("template") for workload, resource in resources.items()}
    for workload, resource in resources.items():
        if reference := resource.get("spec", {}).get("workloadRef"):
            templates[workload] = templates.pop(Workload(reference.get("kind"), reference.get("name")), None)
    return {workload: template for workload, template in templates.items() if template}


def _is_rolling_out(resource: KubeObject) -> bool:
    status = resource.get("status", {})
    return bool(status.get("updatedReplicas", 0) < status.get("replicas", 0))


def _build_status(
    outcomes: Sequence[Outcome], targets: Sequence[ScaleTarget], started_hashes: Mapping[str, str]
) -> dict[str, Any]:
    """Combine the outcomes of a service's workloads into its `status.scaling`."""
    states = {outcome.state for outcome in outcomes}
    most_urgent_state = next(state for state in ScalingState if state in states)
    message = "; ".join(dict.fromkeys(outcome.message for outcome in outcomes))
    workloads = [
        {"kind": target.kind, "name": target.name, "startedTemplate": started_hashes[target.description]}
        for target in targets
    ]
    return {"state": most_urgent_state.value, "message": message, "workloads": workloads}
