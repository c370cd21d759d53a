"""Maintains a NetworkPolicy for each service that restricts its callers.

A service is restricted if its MeshService or its route policy in the registry has an `allow` list. The NetworkPolicy
closes the app's ports, so that callers must go through the mesh. It is removed if a user's ingress policy may select
the same pods: policies are additive, so meshq's would open the ports that the user's closes.
"""

import logging
from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import cache

from meshq.core.names import split_namespace
from meshq.core.registry.instances import EMPTY_SNAPSHOT, Snapshot
from meshq.interfaces import RegistryUnavailableError
from meshq.kube.capture import Template, find_exposed_ports, select_service, to_pod
from meshq.kube.controller.cluster import RETRY_INTERVAL_SECONDS, Cluster, ErrorLog, group_by_namespace, join_service
from meshq.kube.controller.shared_snapshot import SharedSnapshot
from meshq.kube.network_policy import (
    MANAGED_BY_LABEL,
    NAME_PREFIX,
    NETWORK_POLICIES_PATH,
    AppPod,
    build_spec,
    find_user_policies,
    is_managed,
    restricts_callers,
    to_app_pod,
)
from meshq.kube.sidecar_config import SERVICE_METADATA_KEY
from meshq.kube.watch import KubeObject, NamespacedName, ObjectCache, get_namespaced_name

logger = logging.getLogger(__name__)

OWNER = {"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRole", "name": "meshq-controller"}
"""Kubernetes deletes the policies with this object, so that they do not block the apps once meshq is uninstalled."""
OWNER_PATH = f"/apis/{OWNER['apiVersion']}/clusterroles/{OWNER['name']}"


class NetworkPolicyReconciler:
    """Reconciles the NetworkPolicies of meshq/kube/network_policy.py.

    Args:
        cluster: The watched objects.
        shared_snapshot: The mesh's registry.
        on_change: Called when an object in `caches` has changed.
    """

    def __init__(self, cluster: Cluster, shared_snapshot: SharedSnapshot, on_change: Callable[[object], None]) -> None:
        self._cluster = cluster
        self._api = cluster.api
        self._shared_snapshot = shared_snapshot
        self.policies = ObjectCache(self._api, NETWORK_POLICIES_PATH, on_change)
        # `CaptureReconciler` shares these caches, so each pod is stored in its form too, under "capture".
        self.pods = ObjectCache(
            self._api,
            f"/api/v1/pods?labelSelector={SERVICE_METADATA_KEY}",
            on_change,
            lambda pod: {"pod": to_app_pod(pod), "capture": to_pod(pod)},
        )
        self.services = ObjectCache(self._api, "/api/v1/services", on_change, select_service)
        self.caches = (self.policies, self.pods, self.services)
        self._errors = ErrorLog()

    async def reconcile(self) -> float:
        """Run once, and return the time in seconds after which to run again even if no object has changed."""
        if not all(objects.is_listed for objects in self.caches):
            return RETRY_INTERVAL_SECONDS
        try:
            snapshot = await self._shared_snapshot.read()
        except RegistryUnavailableError as error:
            self._errors.add(f"waiting for the registry to update the NetworkPolicies: {error}")
            snapshot = EMPTY_SNAPSHOT
        policies_by_namespace = group_by_namespace(self.policies)
        own_policies = {
            (namespace, name.removeprefix(NAME_PREFIX)): policy
            for (namespace, name), policy in self.policies.objects.items()
            if is_managed(policy)
        }
        restricted = _list_restricted_services(snapshot)
        # Keep an existing NetworkPolicy until the registry confirms that the service is unrestricted, so that neither a
        # registry outage nor a data loss opens a port.
        restricted |= {service for service in own_policies if not _is_route_policy_known(snapshot, service)}
        restricted |= {get_namespaced_name(obj) for obj in self._cluster.list_mesh_services() if restricts_callers(obj)}
        pods = self._list_pods(restricted)
        # A NetworkPolicy that the cache has rejected may select any pod of its namespace.
        unread_policies = {namespace: [name] for namespace, name in self.policies.rejected}

        for service in restricted | own_policies.keys():
            namespace, name = service
            subject = f"the NetworkPolicy of {name} in {namespace}"
            user_policies = unread_policies.get(namespace) or find_user_policies(
                pods[service], policies_by_namespace[namespace]
            )
            with self._errors.isolate(subject):
                if service not in restricted:
                    await self._remove(own_policies.get(service), subject)
                elif user_policies:
                    self._errors.add(
                        f"not maintaining {subject}, because NetworkPolicy {user_policies[0]} may select its pods"
                    )
                    await self._remove(own_policies.get(service), subject)
                elif pods[service]:  # without pods, the policy stays, and protects the next pod from its start
                    await self._write(pods[service], own_policies.get(service))
        self._errors.flush()
        return self._errors.get_next_delay()

    def _list_pods(self, restricted: set[NamespacedName]) -> defaultdict[NamespacedName, list[AppPod]]:
        """Return the pods of these services, each with all ports to which the mesh delivers calls."""
        services = group_by_namespace(self.services)

        @cache
        def list_ports(namespace: str, template: Template) -> set[int]:
            return find_exposed_ports(template, services[namespace])

        pods = defaultdict[NamespacedName, list[AppPod]](list)
        for obj in self.pods.objects.values():
            pod: AppPod | None = obj["pod"]
            if pod is not None and (pod.namespace, pod.service) in restricted:
                ports = {*pod.ports, *list_ports(pod.namespace, obj["capture"].template)}
                pods[pod.namespace, pod.service].append(pod._replace(ports=tuple(ports)))
        return pods

    async def _remove(self, existing: KubeObject | None, subject: str) -> None:
        if existing is not None:
            namespace, name = get_namespaced_name(existing)
            await self._api.send("DELETE", f"{_get_path(namespace)}/{name}", ignored_statuses={404})
            logger.info("removed %s", subject)

    async def _write(self, pods: Sequence[AppPod], existing: KubeObject | None) -> None:
        spec = build_spec(pods)
        path = _get_path(pods[0].namespace)
        name = f"{NAME_PREFIX}{pods[0].service}"
        if existing is None:
            role = await self._api.send("GET", OWNER_PATH)
            owner = OWNER | {"uid": role["metadata"]["uid"]}
            metadata = {"name": name, "labels": MANAGED_BY_LABEL, "ownerReferences": [owner]}
            if await self._api.send("POST", path, {"metadata": metadata, "spec": spec}, ignored_statuses={409}):
                logger.info("created the NetworkPolicy %s/%s", pods[0].namespace, name)
        elif existing["spec"] != spec:
            await self._api.send(
                "PUT", f"{path}/{name}", {"metadata": existing["metadata"], "spec": spec}, ignored_statuses={404, 409}
            )


def _list_restricted_services(snapshot: Snapshot) -> set[NamespacedName]:
    names = (split_namespace(service) for service, policy in snapshot.policies.items() if policy.allow is not None)
    return {(namespace, name) for name, namespace in names}


def _is_route_policy_known(snapshot: Snapshot, key: NamespacedName) -> bool:
    """Return whether the registry has the service's route policy or its removal, or its instances report having none."""
    namespace, name = key
    service = join_service(name, namespace)
    instances = snapshot.get_instances(service)
    has_no_policy = bool(instances) and not any(instance.holds_policy for instance in instances)
    return service in snapshot.policy_updated_ms or has_no_policy


def _get_path(namespace: str) -> str:
    return f"/apis/networking.k8s.io/v1/namespaces/{namespace}/networkpolicies"
