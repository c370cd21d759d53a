"""Claims service names for namespaces, and provisions each claimed name's users and Secret.

The controller cannot read Secrets. It records the UID of each Secret that it creates in the claim's status, and sends
that UID as a precondition with every update. So it never writes to another Secret, whatever that looks like.
"""

import json
import logging
from collections import defaultdict
from collections.abc import Awaitable, Callable, Hashable, Mapping, Sequence
from functools import partial
from hashlib import sha256
from itertools import islice
from typing import Any, NamedTuple, TypeVar

from meshq.core.names import GATEWAY_NAME
from meshq.core.scaling.deployment import KubernetesApiError
from meshq.formats.mesh_service import MeshServiceAccess, MeshServiceSpec
from meshq.interfaces import Clock
from meshq.kube.access_policy import build_secret
from meshq.kube.controller.cluster import (
    API_VERSION,
    CLAIMS_PATH,
    CREDENTIALS_ANNOTATION,
    MAX_MESSAGE_CHARS,
    PENDING,
    Cluster,
    Condition,
    ErrorLog,
    Pod,
    check_name,
    format_now,
    get_revision,
)
from meshq.kube.controller.users import ServerUsers
from meshq.kube.sidecar_config import INJECT_METADATA_KEY
from meshq.kube.watch import KubeObject, NamespacedName, get_namespaced_name

logger = logging.getLogger(__name__)

RESYNC_INTERVAL_SECONDS = 5.0
"""Interval between checks for users that a server has lost."""
RETRY_DELAY_SECONDS = 1.0
"""Delay before a retry while a server is unavailable."""
MAX_DENIED_DELAY_SECONDS = 60.0
"""Maximum delay before a retry while meshq may not administer a server, which may log every attempt."""
RECHECK_AFTER_SECONDS = 10.0
"""Minimum time after which a Secret or Event is written again, in case it was deleted."""
MAX_RECHECKS_PER_RUN = 20
"""Limits the load of those writes in a large mesh, and the time by which they delay a new service."""
MAX_WARNED_PODS = 5
"""The number of a service's newest pods that get a warning Event."""
MANAGED_BY_LABEL = {"app.kubernetes.io/managed-by": "meshq-controller"}

ALLOW_ALL = MeshServiceAccess.model_validate(dict.fromkeys(("calls", "publishes", "subscribes"), "*"))
DENY_ALL = MeshServiceAccess.model_validate({})
PROVISIONED = Condition(True, "Provisioned", "the service's users and Secret exist")
_UNAVAILABLE, _MANAGED_BY_POLICY, _USER_CONFLICT = "ProvisioningUnavailable", "ManagedByPolicy", "UserConflict"
EXTERNAL_CREDENTIALS_REASONS = (_UNAVAILABLE, _MANAGED_BY_POLICY, _USER_CONFLICT)
"""The reasons that mean that something other than the controller manages a service's users."""
_SECRET_CONFLICT = "SecretConflict"

_T = TypeVar("_T")


class ControllerOptions(NamedTuple):
    """The options of `meshq controller`."""

    namespace: str
    """meshq's own namespace."""
    default_allow: bool
    """Whether a service without an `access` block may call, publish and subscribe."""
    gateway: bool
    """Whether to provision the chart's gateway."""


class Provisioner:
    """Reconciles claims, users and Secrets."""

    def __init__(self, cluster: Cluster, users: ServerUsers, options: ControllerOptions, clock: Clock) -> None:
        self._cluster, self._api, self._users, self._options = cluster, cluster.api, users, options
        self._clock = clock
        self._errors = ErrorLog()
        self._results: dict[NamespacedName, tuple[object, Condition]] = {}
        """The result for each requested or claimed name, with the revision of the MeshService that it reflects."""
        self._secrets: dict[str, KubeObject] = {}
        """The Secrets that this process created, by claim UID. The claim's status may not have them yet."""
        self._recent_calls: dict[Hashable, tuple[float, object, Any]] = {}
        """The time, input and result of recent Kubernetes API calls, oldest first. See `_call_once`."""
        self._denial: PermissionError | None = None
        self._denial_delay = RETRY_DELAY_SECONDS
        self._denied_until = 0.0

    def get_result(self, service: KubeObject) -> Condition:
        """Return the state of provisioning for the current generation of a MeshService."""
        revision, condition = self._results.get(get_namespaced_name(service), (None, PENDING))
        return condition if revision == get_revision(service) else PENDING

    async def reconcile(self) -> float:
        """Run once, and return the time in seconds after which to run again even if no object has changed."""
        self._expire_recent_calls()
        unavailable = await self._read_users()
        # Read only now, and without waiting in between, so that they are recent and consistent with each other.
        claims, requests = self._cluster.list_claims(), self._list_requests()
        services = {get_namespaced_name(service): service for service in self._cluster.list_services()}
        uids = {name: claim["metadata"]["uid"] for name, claim in claims.items()}
        self._secrets = {uid: self._secrets[uid] for uid in uids.values() if uid in self._secrets}
        unavailable = unavailable or await self._write_users(uids)

        results: dict[NamespacedName, Condition] = {}
        policy_services = self._users.list_policy_services()
        for name, claim in sorted(claims.items(), key=lambda item: "status" in item[1]):  # new claims first
            key = (claim["spec"]["namespace"], name)
            with self._errors.isolate(f"MeshServiceClaim {name}"):
                access, accepted_access = self._select_access(claim, services.get(key))
                result = check_name(name) or unavailable or self._check_users(name)
                if result is None:
                    try:
                        # The access policy lists the callers of its services, and they cannot reply to any other.
                        permissions = access.to_permissions(name, called_by=None, may_not_call=policy_services)
                        await self._users.put_broker_user(name, uids[name], permissions)
                        result = await self._provide_secret(claim, requests.get(key, ()))
                    except (OSError, KubernetesApiError) as error:
                        self._errors.add(f"cannot provision {name}: {error}; retrying")
                        # If the server has gone, do not wait for a timeout for each remaining claim.
                        unavailable = await self._read_users() if isinstance(error, OSError) else None
                        result = unavailable or Condition(False, "ProvisioningFailed", str(error))
                results[key] = result
                secret = self._get_secret_record(claim)
                await self._cluster.set_status(claim, {"Ready": result}, secret=secret, acceptedAccess=accepted_access)
        claimed_names = set(claims)
        for key, pods in requests.items():
            with self._errors.isolate(f"the service {key[1]} in {key[0]}"):
                if key not in results:
                    result = self._cluster.check_conflict(*key) or unavailable
                    results[key] = result or (PENDING if key[1] in claimed_names else await self._claim(*key))
                    if results[key] is PENDING:
                        claimed_names.add(key[1])
                await self._warn(key, pods, results[key])
        self._results = {
            key: (get_revision(services[key]), result) for key, result in results.items() if key in services
        }
        self._errors.flush()
        return RETRY_DELAY_SECONDS if unavailable and not self._denial else RESYNC_INTERVAL_SECONDS

    def _list_requests(self) -> dict[NamespacedName, list[Pod]]:
        """Return the names that pods and MeshServices use, with their pods. The oldest come first."""
        requests = [(pod.created, (pod.namespace, pod.service), [pod]) for pod in self._cluster.list_pods()]
        requests += [
            (service["metadata"]["creationTimestamp"], get_namespaced_name(service), [])
            for service in self._cluster.list_services()
        ]
        if self._options.gateway:
            requests.append(("", (self._options.namespace, GATEWAY_NAME), []))
        pods_by_name: dict[NamespacedName, list[Pod]] = defaultdict(list)
        for _, key, pods in sorted(requests):
            pods_by_name[key] += pods
        return pods_by_name

    # --- Users --------------------------------------------------------------------------------------------------------

    async def _read_users(self) -> Condition | None:
        """Read the users from the servers. Return the reason if that is not possible."""
        if self._denial and self._clock.monotonic() < self._denied_until:
            return self._report_unavailable(self._denial)
        self._denial = None
        try:
            await self._users.refresh(self._cluster.id)
        except OSError as error:
            if isinstance(error, PermissionError):
                self._denial, self._denied_until = error, self._clock.monotonic() + self._denial_delay
                self._denial_delay = min(2 * self._denial_delay, MAX_DENIED_DELAY_SECONDS)
            return self._report_unavailable(error)
        self._denial_delay = RETRY_DELAY_SECONDS
        return None

    async def _write_users(self, claim_uids: Mapping[str, str]) -> Condition | None:
        """Remove released users, and write all Redis users at once. Return the reason if that is not possible."""
        try:
            await self._users.remove_released(claim_uids)
            await self._users.put_redis_users(
                {name: uid for name, uid in claim_uids.items() if not (check_name(name) or self._check_users(name))}
            )
        except OSError as error:
            return self._report_unavailable(error)
        return None

    def _report_unavailable(self, error: OSError) -> Condition:
        if isinstance(error, PermissionError):
            message = f"the controller cannot provision credentials, so manage them with `meshq policy`: {error}"
            condition = Condition(False, _UNAVAILABLE, message)
        else:
            condition = Condition(False, "ServerUnavailable", f"waiting for the servers: {error}", is_transient=True)
        self._errors.add(condition.message)
        return condition

    def _check_users(self, name: str) -> Condition | None:
        """Return the reason why the controller may not manage the users with this name, if there is one."""
        user = self._users.find_foreign_user(name)
        if not user:
            return None
        if name in self._users.list_policy_services():
            return Condition(
                False,
                _MANAGED_BY_POLICY,
                f"`meshq policy` manages the credentials and permissions of {name}: its Secret comes from `meshq policy "
                "render`, and a MeshService can set `route` and `scale` once an operator has created a MeshServiceClaim",
            )
        return Condition(
            False,
            _USER_CONFLICT,
            f"{user} exists, and this controller did not create it: choose another name, or have that user deleted",
        )

    def _select_access(self, claim: KubeObject, service: KubeObject | None) -> tuple[MeshServiceAccess, str]:
        """Return the service's access, and the JSON from which it came, for the claim's `status.acceptedAccess`.

        While the MeshService is not accepted, the last accepted access applies, so that a typo neither stops the
        service nor lifts its restrictions. Without one, or if it needs a withdrawn privilege, everything is denied.
        """
        if service is not None and isinstance(self._cluster.get_spec(service, claim), Condition):
            text = (claim.get("status") or {}).get("acceptedAccess") or '{"access": {}}'
        else:
            spec = (service or {}).get("spec") or {}
            text = json.dumps({"access": spec["access"]} if "access" in spec else {})
        access = MeshServiceSpec.model_validate(json.loads(text)).access
        if access is None:
            return ALLOW_ALL if self._options.default_allow else DENY_ALL, text
        return DENY_ALL if access.list_privileged_keys() and not claim["spec"].get("privileged") else access, text

    # --- Claims and Secrets -------------------------------------------------------------------------------------------

    async def _claim(self, namespace: str, name: str) -> Condition:
        """Create the claim for an unclaimed name and return PENDING, or return the reason why that is not allowed."""
        if conflict := self._check_users(name):
            return conflict
        assign_hint = f"ask an operator to assign the name {name} with a MeshServiceClaim"
        if name == GATEWAY_NAME:
            if namespace != self._options.namespace:
                return Condition(
                    False, "NameReserved", f"the name is reserved for meshq's gateway: choose another, or {assign_hint}"
                )
        elif not self._cluster.is_enabled(namespace):
            return Condition(
                False,
                "NamespaceNotEnabled",
                f"the namespace {namespace} cannot claim service names: label it {INJECT_METADATA_KEY}=enabled, or "
                f"{assign_hint}",
            )
        if await self._secret_exists(namespace, name):
            return _secret_conflict(namespace, name)
        claim = {
            "apiVersion": API_VERSION,
            "kind": "MeshServiceClaim",
            "metadata": {"name": name, "labels": MANAGED_BY_LABEL},
            "spec": {"namespace": namespace},
        }
        if await self._api.send("POST", CLAIMS_PATH, claim, {409}):
            logger.info("assigned the service name %s to the namespace %s", name, namespace)
        return PENDING

    def _get_secret_record(self, claim: KubeObject) -> KubeObject | None:
        return self._secrets.get(claim["metadata"]["uid"]) or (claim.get("status") or {}).get("secret")

    async def _provide_secret(self, claim: KubeObject, pods: Sequence[Pod]) -> Condition:
        namespace, name = claim["spec"]["namespace"], claim["metadata"]["name"]
        if not self._cluster.is_active(namespace):
            return Condition(False, "NamespaceMissing", f"the namespace {namespace} does not exist, but owns the name")
        # A new pod triggers a check, because it cannot start if the Secret was deleted.
        state = (claim["metadata"]["uid"], pods[-1].uid if pods else "")
        secret = await self._call_once(("write", name), state, partial(self._write_secret, claim))
        if secret is None:
            return _secret_conflict(namespace, name)
        # A kubelet refreshes a pod's volumes at once when the pod changes, and otherwise only about once a minute. The
        # status subresource accepts annotations, and permission to patch it does not allow changing the pod's images.
        patch = {"metadata": {"annotations": {CREDENTIALS_ANNOTATION: secret["uid"]}}}
        for pod in pods:
            if pod.created <= secret["creationTimestamp"] and pod.credentials != secret["uid"]:
                with self._errors.isolate(f"Pod {namespace}/{pod.name}"):
                    await self._api.send(
                        "PATCH", f"/api/v1/namespaces/{namespace}/pods/{pod.name}/status", patch, {404}
                    )
        return PROVISIONED

    async def _write_secret(self, claim: KubeObject) -> KubeObject | None:
        """Update or create the claim's Secret, and return its record. Return None if another Secret has its name."""
        namespace, name, uid = claim["spec"]["namespace"], claim["metadata"]["name"], claim["metadata"]["uid"]
        secret = build_secret(f"meshq-{name}", namespace, self._users.build_secret_files(name, uid))
        # Kubernetes deletes the Secret with its claim, even while the controller is down.
        owner = {"apiVersion": API_VERSION, "kind": "MeshServiceClaim", "name": name, "uid": uid}
        secret["metadata"] |= {"labels": MANAGED_BY_LABEL, "ownerReferences": [owner]}
        path = f"/api/v1/namespaces/{namespace}/secrets"
        if record := self._get_secret_record(claim):
            update = secret | {"metadata": secret["metadata"] | {"uid": record["uid"]}}
            if await self._api.send("PUT", f"{path}/meshq-{name}", update, {404, 409}):
                return record
        created = await self._api.send("POST", path, secret, {409})
        if created is None:
            return None
        self._secrets[uid] = {key: created["metadata"][key] for key in ("uid", "creationTimestamp")}
        logger.info("created the Secret %s/meshq-%s", namespace, name)
        return self._secrets[uid]

    async def _secret_exists(self, namespace: str, name: str) -> bool:
        """Return whether the service's Secret exists, by a dry run of creating it."""
        secret = build_secret(f"meshq-{name}", namespace, {})
        return await self._api.send("POST", f"/api/v1/namespaces/{namespace}/secrets?dryRun=All", secret, {409}) is None

    # --- Events -------------------------------------------------------------------------------------------------------

    async def _warn(self, key: NamespacedName, pods: Sequence[Pod], result: Condition) -> None:
        """Explain to a service's pods why they get no credentials, unless they have them from another source."""
        if not pods or result.is_true or result.is_transient:
            return
        may_have_own_secret = result.reason not in ("NameTaken", "InvalidName", _SECRET_CONFLICT)
        if may_have_own_secret and await self._call_once(("exists", key), None, partial(self._secret_exists, *key)):
            return
        warned_pods = pods[-MAX_WARNED_PODS:]
        await self._call_once(("warn", key), (warned_pods, result), partial(self._create_events, warned_pods, result))

    async def _create_events(self, pods: Sequence[Pod], result: Condition) -> None:
        now = format_now()
        for pod in pods:
            digest = sha256(f"{pod.uid} {result.reason}".encode()).hexdigest()[:16]
            event = {
                "metadata": {"name": f"{pod.name[:200].rstrip('-.')}.{digest}"},
                "involvedObject": {
                    "apiVersion": "v1",
                    "kind": "Pod",
                    "namespace": pod.namespace,
                    "name": pod.name,
                    "uid": pod.uid,
                },
                "type": "Warning",
                "reason": result.reason,
                "message": result.message[:MAX_MESSAGE_CHARS],
                "source": {"component": "meshq-controller"},
                "firstTimestamp": now,
                "lastTimestamp": now,
                "count": 1,
            }
            await self._api.send("POST", f"/api/v1/namespaces/{pod.namespace}/events", event, {409})

    async def _call_once(self, key: Hashable, state: object, call: Callable[[], Awaitable[_T]]) -> _T:
        """Return the result of `call`, or that of a recent call with the same key and state."""
        if key not in self._recent_calls or self._recent_calls[key][1] != state:
            self._recent_calls.pop(key, None)
            result = await call()
            self._recent_calls[key] = (self._clock.monotonic(), state, result)
        recent_result: _T = self._recent_calls[key][2]
        return recent_result

    def _expire_recent_calls(self) -> None:
        for key, (called_at, _, _) in list(islice(self._recent_calls.items(), MAX_RECHECKS_PER_RUN)):
            if self._clock.monotonic() - called_at >= RECHECK_AFTER_SECONDS:
                del self._recent_calls[key]


def _secret_conflict(namespace: str, name: str) -> Condition:
    return Condition(
        False,
        _SECRET_CONFLICT,
        f"the Secret {namespace}/meshq-{name} exists, and the controller did not create it for the current claim: "
        f"delete it, or use it on purpose with the pod annotation meshq.io/secret: meshq-{name}",
    )
