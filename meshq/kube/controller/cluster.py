"""The Kubernetes objects that the controller watches, and status conditions.

`Cluster` is the view that all reconcilers share: MeshServices (meshq's custom resource for one service's routing,
scaling and access), namespaces, and pods with a sidecar. A `check_*` function returns None if the check passes.
Otherwise it returns the rejection, as a `Condition` with `is_true=False` for an object's status.
"""

import logging
from collections import Counter, defaultdict
from collections.abc import Callable, Container, Iterator, Mapping
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from hashlib import sha256
from typing import Any, NamedTuple, Protocol

from pydantic import ValidationError

from meshq.core.acl.permissions import PermissionTooLongError
from meshq.core.names import OPERATOR_NAME, InvalidNameError, validate_service_name
from meshq.core.registry.capture import is_table_name
from meshq.core.registry.route_policy import Policy
from meshq.kube.api.errors import KubernetesApiError
from meshq.kube.api.watch import KubeObject, ObjectCache, ObjectSource, get_namespaced_name
from meshq.kube.injection.sidecar_config import (
    ANNOTATION_PREFIX,
    INJECT_METADATA_KEY,
    SERVICE_METADATA_KEY,
    get_capture_choice,
)
from meshq.kube.quota import MAX_MESH_SERVICE_BYTES, select_mesh_service
from meshq.policies.mesh_service import MeshServiceSpec
from meshq.policies.model import did_you_mean

logger = logging.getLogger(__name__)

API_VERSION = "meshq.io/v1alpha1"
CREDENTIALS_ANNOTATION = f"{ANNOTATION_PREFIX}credentials"
PRIVILEGED_LABEL = f"{ANNOTATION_PREFIX}privileged"
MAX_MESSAGE_CHARS = 1000
"""Maximum length of the message of a condition or Event. Kubernetes accepts 1024 characters in an Event."""
MAX_SERVICES_PER_NAMESPACE = 200
"""Each service has users on both servers, and a route policy in every sidecar."""
RETRY_INTERVAL_SECONDS = 2.0
"""Interval between the runs of a reconciler that could not finish its work."""
RESYNC_INTERVAL_SECONDS = 60.0
"""Interval between the runs of a reconciler whose inputs do not change."""


class KubernetesApi(ObjectSource, Protocol):
    """The Kubernetes API operations that the controller uses. Every method may raise KubernetesApiError."""

    async def send(self, method: str, path: str, body: object = None, ignored_statuses: Container[int] = ()) -> Any:
        """Send a request and return the JSON response, or None for an ignored status. PATCH is a merge patch."""

    async def set_status(self, path: str, version: str, status: KubeObject) -> None:
        """Set the object's status, unless its resource version has changed from `version`."""


class Condition(NamedTuple):
    """The value of a status condition."""

    is_true: bool
    reason: str
    message: str
    is_transient: bool = False
    """Whether the state is only unknown for now. A true condition then stays true, so that it does not flap."""


PENDING = Condition(is_true=False, reason="Pending", message="waiting for the controller", is_transient=True)


class Pod(NamedTuple):
    """The parts of a pod that the controller needs."""

    namespace: str
    name: str
    uid: str
    created: str
    """The creation time in RFC 3339, which sorts chronologically."""
    service: str
    announced_secret_uid: str
    """The UID of the last Secret that the controller announced to this pod."""


class ErrorLog:
    """Logs the errors of a repeated operation, except those that its previous run had too."""

    def __init__(self) -> None:
        self._previous: set[str] = set()
        self._current: set[str] = set()

    def add(self, message: str) -> None:
        if message not in self._previous and message not in self._current:
            logger.warning("%s", message)
        self._current.add(message)

    @contextmanager
    def isolate(self, subject: str) -> Iterator[None]:
        """Log an error in the block instead of raising it, so that one object cannot block the others."""
        try:
            yield
        except (KubernetesApiError, OSError) as error:
            self.add(f"{subject}: {error}; retrying")
        except Exception as error:  # noqa: BLE001 - logged
            self.add(f"{subject}: unexpected error, which is a bug in meshq: {error!r}")

    def flush(self) -> None:
        """End one run of the operation."""
        self._previous = self._current
        self._current = set()

    def get_next_delay(self) -> float:
        """Return the seconds from the run that has just ended to the next one."""
        return RETRY_INTERVAL_SECONDS if self._previous else RESYNC_INTERVAL_SECONDS


def check_name(name: str) -> Condition | None:
    """Return the reason why no service may have this name, if there is one."""
    try:
        validate_service_name(name)
    except InvalidNameError as error:
        return Condition(is_true=False, reason="InvalidName", message=str(error))
    # The registry stores capture tables (the addresses whose traffic sidecars intercept) under service names.
    if name == OPERATOR_NAME or is_table_name(name):
        return Condition(
            is_true=False,
            reason="NameReserved",
            message=f"the name {name} is reserved for meshq itself: choose another",
        )
    return None


class Cluster:
    """The watched objects.

    Args:
        api: The Kubernetes API client.
        metadata_source: A client that returns only the metadata of objects.
        on_change: Called when an object has changed.
        name: MESHQ_CLUSTER, or "".
    """

    def __init__(
        self, api: KubernetesApi, metadata_source: ObjectSource, on_change: Callable[[object], None], name: str = ""
    ) -> None:
        self.api = api
        self._name = name
        self.name_failure: Condition | None = PENDING if name else None
        """Why this cluster may not write to the servers under its name, if it may not (see `name_lease`)."""
        self._excess_services: set[tuple[str, str]] | None = None
        """The (namespace, name) of each service beyond its namespace's limit; None when it must be recomputed."""

        def on_service_change(names: object) -> None:
            self._excess_services = None
            on_change(names)

        self._mesh_services = ObjectCache(
            api, f"/apis/{API_VERSION}/meshservices", on_service_change, select_mesh_service, MAX_MESH_SERVICE_BYTES
        )
        self._namespaces = ObjectCache(metadata_source, "/api/v1/namespaces", on_change)
        self._pods = ObjectCache(
            metadata_source, f"/api/v1/pods?labelSelector={SERVICE_METADATA_KEY}", on_service_change, _select_pod_fields
        )
        self.caches = (self._mesh_services, self._namespaces, self._pods)
        self._specs: dict[tuple[str, int], MeshServiceSpec | Condition] = {}
        """The parsed MeshServices, by (UID, generation)."""

    @property
    def is_complete(self) -> bool:
        """Whether all kinds have been listed. Until then, a missing object may not have been deleted."""
        return all(cache.is_listed for cache in self.caches)

    @property
    def id(self) -> str:
        """Differs even between a cluster and its rebuilt successor. `kube-system` lives as long as its cluster."""
        return sha256(self._namespaces.objects["", "kube-system"]["metadata"]["uid"].encode()).hexdigest()[:12]

    @property
    def name(self) -> str:
        """The owner of this cluster's users, route policies and capture tables."""
        return self._name or self.id

    def owns(self, policy: Policy | None) -> bool:
        """Return whether a resource in this cluster defines the route policy, or did before it had a name."""
        return policy is not None and any(owner.cluster in (self.name, self.id) for owner in policy.owners)

    def list_mesh_services(self) -> list[KubeObject]:
        """Return all MeshServices, and evict the parsed specs of those that have changed or gone.

        A MeshService that is too large to cache is returned as a stub without `spec`.
        """
        services = [
            *self._mesh_services.objects.values(),
            *(item.stub for item in self._mesh_services.rejected.values()),
        ]
        self._specs = {key: self._specs[key] for key in map(get_revision, services) if key in self._specs}
        return services

    def list_pods(self) -> list[Pod]:
        """Return the pods that expect their credentials from the controller."""
        return [obj["pod"] for obj in self._pods.objects.values() if obj["pod"]]

    def get_namespace_uid(self, namespace: str) -> str:
        """Return the namespace's UID, or "" if it does not exist."""
        return str(self._get_namespace(namespace).get("uid", ""))

    def is_deleted(self, namespace: str) -> bool:
        """Return whether the namespace is known not to exist, and is not merely missing from the cache."""
        is_unknown = self._namespaces.is_failing or ("", namespace) in self._namespaces.rejected
        return not is_unknown and not self._get_namespace(namespace)

    def is_active(self, namespace: str) -> bool:
        """Return whether the namespace exists and is not being deleted."""
        metadata = self._get_namespace(namespace)
        return bool(metadata) and "deletionTimestamp" not in metadata

    def is_enabled(self, namespace: str) -> bool:
        """Return whether the namespace's services get credentials. Only a cluster operator can label a namespace."""
        return self._get_label(namespace, INJECT_METADATA_KEY) in ("enabled", "manual")

    def check_quota(self, namespace: str, name: str) -> Condition | None:
        """Return the reason if the namespace has too many services, and this is not among the oldest."""
        if self._excess_services is None:
            self._excess_services = self._find_excess_services()
        if (namespace, name) not in self._excess_services:
            return None
        message = f"a namespace can have {MAX_SERVICES_PER_NAMESPACE} services: move some to another namespace"
        return Condition(is_true=False, reason="TooManyServices", message=message)

    def _find_excess_services(self) -> set[tuple[str, str]]:
        uses = [(pod.created, (pod.namespace, pod.service)) for pod in self.list_pods()]
        uses += [(obj["metadata"]["creationTimestamp"], get_namespaced_name(obj)) for obj in self.list_mesh_services()]
        oldest_first = dict.fromkeys(service for _, service in sorted(uses))
        counts = Counter[str]()
        excess = set()
        for namespace, name in oldest_first:
            counts[namespace] += 1
            if counts[namespace] > MAX_SERVICES_PER_NAMESPACE:
                excess.add((namespace, name))
        return excess

    def has_opted_out(self, namespace: str) -> bool:
        """Return whether the namespace is labelled `disabled`, which removes its services' users.

        A namespace without the label is neither enabled nor opted out: it keeps its users, but gets no new ones.
        """
        return self._get_label(namespace, INJECT_METADATA_KEY) == "disabled"

    def get_capture_choice(self, namespace: str) -> str:
        """Return the namespace's setting for capture: the transparent interception of its pods' outbound traffic."""
        return get_capture_choice(self._get_namespace(namespace))

    def is_privileged(self, namespace: str) -> bool:
        """Return whether the namespace's services may ask for access that reaches other services' messages."""
        return self._get_label(namespace, PRIVILEGED_LABEL) == "true"

    def _get_label(self, namespace: str, key: str) -> str:
        return str((self._get_namespace(namespace).get("labels") or {}).get(key, ""))

    def _get_namespace(self, namespace: str) -> KubeObject:
        metadata: KubeObject = self._namespaces.objects.get(("", namespace), {}).get("metadata", {})
        return metadata

    def get_spec_or_rejection(self, mesh_service: KubeObject) -> MeshServiceSpec | Condition:
        """Return the spec of a MeshService, or the reason why it is not accepted."""
        namespace, name = get_namespaced_name(mesh_service)
        revision = get_revision(mesh_service)
        if rejected := self._mesh_services.rejected.get((namespace, name)):
            return Condition(
                is_true=False, reason="TooLarge", message=f"the MeshService is ignored, because {rejected.reason}"
            )
        if excess := self.check_quota(namespace, name):
            return excess
        if revision not in self._specs:
            self._specs[revision] = check_name(name) or _parse_spec(mesh_service)
        spec = self._specs[revision]
        privileged_keys = (
            spec.access.list_privileged_keys() if isinstance(spec, MeshServiceSpec) and spec.access else ()
        )
        if privileged_keys and not self.is_privileged(namespace):
            return Condition(
                is_true=False,
                reason="PrivilegeRequired",
                message=f"spec.access: {', '.join(privileged_keys)} can reach other services' messages: remove "
                f"that, or ask an operator to label the namespace {PRIVILEGED_LABEL}=true",
            )
        return spec

    async def set_status(self, mesh_service: KubeObject, conditions: Mapping[str, Condition], **fields: object) -> None:
        """Write the conditions and other status fields of a MeshService, if they have changed."""
        metadata = mesh_service["metadata"]
        old_status = mesh_service.get("status") or {}
        old_conditions = {item["type"]: item for item in old_status.get("conditions") or ()}
        status = {
            "conditions": [
                _build_condition(kind, condition, metadata["generation"], old_conditions.get(kind, {}))
                for kind, condition in conditions.items()
            ],
            **fields,
        }
        if any(old_status.get(key) != value for key, value in status.items()):
            path = f"/apis/{API_VERSION}/namespaces/{metadata['namespace']}/meshservices/{metadata['name']}"
            await self.api.set_status(path, metadata["resourceVersion"], status)


def describe_disabled_namespace(namespace: str) -> Condition:
    return Condition(
        is_true=False,
        reason="NamespaceNotEnabled",
        message=f"the namespace {namespace} is not part of the mesh: label it {INJECT_METADATA_KEY}=enabled, or "
        f"{INJECT_METADATA_KEY}=manual to inject only the pods that ask for it",
    )


def group_by_namespace(cache: ObjectCache) -> defaultdict[str, list[KubeObject]]:
    groups = defaultdict[str, list[KubeObject]](list)
    for (namespace, _), obj in cache.objects.items():
        groups[namespace].append(obj)
    return groups


def join_service(name: str, namespace: str) -> str:
    """Return the service identifier `<name>_<namespace>`, without validating the name."""
    return f"{name}_{namespace}"


def get_service_id(mesh_service: KubeObject) -> str:
    """Return the identifier of a MeshService's service."""
    return join_service(mesh_service["metadata"]["name"], mesh_service["metadata"]["namespace"])


def get_revision(obj: KubeObject) -> tuple[str, int]:
    """Return a value that changes whenever the object's spec changes, or the object is replaced."""
    return obj["metadata"]["uid"], obj["metadata"]["generation"]


def _select_pod_fields(obj: KubeObject) -> KubeObject:
    """Reduce a pod to `{"pod": Pod}`. The value is None if the pod names its own Secret or is terminating."""
    metadata = obj["metadata"]
    annotations = metadata.get("annotations") or {}
    if f"{ANNOTATION_PREFIX}secret" in annotations or "deletionTimestamp" in metadata:
        return {"pod": None}
    pod = Pod(
        namespace=metadata["namespace"],
        name=metadata["name"],
        uid=metadata["uid"],
        created=metadata["creationTimestamp"],
        service=(metadata.get("labels") or {}).get(SERVICE_METADATA_KEY, ""),
        announced_secret_uid=annotations.get(CREDENTIALS_ANNOTATION, ""),
    )
    return {"pod": pod}


def _parse_spec(mesh_service: KubeObject) -> MeshServiceSpec | Condition:
    errors = [
        f"{key}: no such key{did_you_mean(key, ['spec'])}"
        for key in mesh_service
        if key not in ("metadata", "spec", "status")
    ]
    try:
        spec = MeshServiceSpec.model_validate(mesh_service.get("spec") or {})
        if spec.access:
            spec.access.to_permissions(get_service_id(mesh_service), called_by=None)  # checks their length
        if not errors:
            return spec
    except PermissionTooLongError as error:
        errors.append(f"spec.access: {error}")
    except ValidationError as error:
        errors += [f"{'.'.join(map(str, ('spec', *item['loc'])))}: {item['msg']}" for item in error.errors()]
    except TypeError as error:
        errors.append(f"spec: {error}")
    return Condition(is_true=False, reason="InvalidSpec", message="; ".join(errors))


def _build_condition(kind: str, condition: Condition, generation: int, old: KubeObject) -> KubeObject:
    if condition.is_transient and (old.get("status"), old.get("observedGeneration")) == ("True", generation):
        return old
    status = str(condition.is_true)
    unchanged_since = old.get("lastTransitionTime") if old.get("status") == status else None
    return {
        "type": kind,
        "status": status,
        "reason": condition.reason,
        "message": condition.message[:MAX_MESSAGE_CHARS],
        "observedGeneration": generation,
        "lastTransitionTime": unchanged_since or format_now(),
    }


def format_now(offset_seconds: float = 0.0) -> str:
    return (datetime.now(UTC) + timedelta(seconds=offset_seconds)).strftime("%Y-%m-%dT%H:%M:%SZ")
