"""The parts of the Kubernetes API that meshq uses. For scaling: the /scale of Deployments, the deletion cost of their
pods, other programs that scale them, and the server of external metrics. For the webhook: a Secret, and the
certificates that the API trusts. For the gateway: all objects of some kinds as JSON, and their statuses. Errors say
what to do.

The official client carries the requests, and the answers are read as JSON: its typed APIs would take 3 s to load, most
of it for kinds that meshq does not use."""

import asyncio
import json
from base64 import b64decode, b64encode
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from functools import partial
from hashlib import sha256
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import quote

import aiohttp
from aiohttp.client_proto import ResponseHandler
from kubernetes.aio import client
from kubernetes.aio.client.exceptions import ApiException, ConflictException, NotFoundException
from kubernetes.aio.client.rest import RESTClientObject

from meshq.core.scaling.deployment import ClusterFault, Pod, Scale

FOLDER = Path("/var/run/secrets/kubernetes.io/serviceaccount")
HOST, PORT = "KUBERNETES_SERVICE_HOST", "KUBERNETES_SERVICE_PORT"


class ServiceAccount(NamedTuple):
    url: str
    """`https://host:port`"""
    token: Path
    """The file with the token. Kubernetes renews it while this process runs."""
    ca: Path
    """The CA certificate of the API server."""


def in_cluster(environment: Mapping[str, str], folder: Path = FOLDER) -> ServiceAccount:
    """The account of this process's pod. Raises ClusterFault outside of a pod."""
    host, port = environment.get(HOST), environment.get(PORT)
    if not host or not port:
        raise ClusterFault(f"this process does not run in a Kubernetes pod: {HOST} and {PORT} are not set")
    access = ServiceAccount(
        f"https://{f'[{host}]' if ':' in host else host}:{port}", folder / "token", folder / "ca.crt"
    )
    for file in (access.token, access.ca):
        if not file.is_file():
            raise ClusterFault(f"{file} does not exist: give the pod a serviceAccountName and let it mount the token")
    return access


def configuration(access: ServiceAccount) -> client.Configuration:
    """Raises OSError if a file cannot be read."""
    made = client.Configuration(
        host=access.url,
        api_key={"BearerToken": _header(access)},
        ssl_ca_cert=str(access.ca),
        # The API is not reachable through the proxies that the environment names.
        client_session_kwargs={"trust_env": False},
    )
    # The CA certificates of many clusters lack extensions that Python 3.13 and later demand. Chain and host name are
    # still checked.
    made.disable_strict_ssl_verification = True
    made.refresh_api_key_hook = lambda held: held.api_key.update(BearerToken=_header(access))  # type: ignore[assignment]
    return made


def _header(access: ServiceAccount) -> str:
    return f"Bearer {access.token.read_text('ascii').strip()}"


SECONDS = 5.0
"""The timeout of one request."""
COST = "controller.kubernetes.io/pod-deletion-cost"
EXTERNAL_METRICS = "v1beta1.external.metrics.k8s.io"
SCALERS = {"HorizontalPodAutoscaler": "autoscaling/v2", "ScaledObject": "keda.sh/v1alpha1"}
"""Kind -> its API. A cluster without KEDA does not know the second."""
_SCALE = "/apis/apps/v1/namespaces/{}/deployments/{}/scale"
_SECRET = "/api/v1/namespaces/{}/secrets/{}"
MERGE = "application/merge-patch+json"
APPLY = "application/apply-patch+yaml"
LIST_SECONDS = 30.0
"""The timeout for listing all objects of a kind."""
WATCH_SECONDS = 300
"""How long one watch lasts."""
SILENCE = 90.0
"""Seconds of silence after which a watch's connection counts as dead. Kubernetes sends a bookmark about once a
minute."""
MAX_EVENT = 1000
"""Most characters in an Event's message. Kubernetes accepts 1024."""
STRATEGIC = "application/strategic-merge-patch+json"
"""A patch that merges list items by name."""


class Secret(NamedTuple):
    values: Mapping[str, bytes]
    version: str


class _AbruptHandler(ResponseHandler):
    def close(self) -> None:
        self.abort()


class _RestClient(RESTClientObject):
    def _create_connector(self) -> aiohttp.TCPConnector:
        """Its connections end without waiting for the server's TLS goodbye. aiohttp forgets a connection that waits for
        it, such as that of a cancelled watch, and the socket would outlive `close`."""
        connector = super()._create_connector()
        handler: type[ResponseHandler] = _AbruptHandler
        connector._factory = partial(handler, loop=asyncio.get_running_loop())
        return connector


class Kubernetes:
    """Use it within a running event loop. Every method may raise ClusterFault, whose message says what to do."""

    def __init__(self, access: ServiceAccount) -> None:
        self._where = access.url
        with translated(self._where, "the service account"):
            self._api = client.ApiClient(configuration(access))
            self._api.rest_client = _RestClient(self._api.configuration)

    async def close(self) -> None:
        await self._api.rest_client.close()

    async def scale(self, namespace: str, deployment: str) -> Scale:
        with translated(self._where, f"Deployment {namespace}/{deployment}"):
            found = await self._read(_SCALE.format(namespace, deployment))
            replicas = int(found.get("spec", {}).get("replicas", 0))  # the answer leaves out a count of 0
            return Scale(replicas, found.get("status", {}).get("selector", ""), found["metadata"]["resourceVersion"])

    async def set_replicas(self, namespace: str, deployment: str, replicas: int, version: str) -> None:
        """Raises ClusterFault also if another client has changed the Deployment since `version`."""
        change = {"metadata": {"resourceVersion": version}, "spec": {"replicas": replicas}}
        with translated(self._where, f"Deployment {namespace}/{deployment}"):
            await self._ask("PATCH", _SCALE.format(namespace, deployment), change, MERGE)

    async def pods(self, namespace: str, selector: str) -> Sequence[Pod]:
        """The matching pods, except finished ones."""
        with translated(self._where, f"the pods {selector} of {namespace}"):
            found = await self._read(f"/api/v1/namespaces/{namespace}/pods?labelSelector={quote(selector)}")
            pods = found["items"] or ()
            return [_pod(each) for each in pods if each["status"].get("phase") not in ("Succeeded", "Failed")]

    async def set_deletion_cost(self, namespace: str, pod: str, cost: int) -> None:
        change = {"metadata": {"annotations": {COST: str(cost)}}}
        with translated(self._where, f"Pod {namespace}/{pod}"):
            await self._ask("PATCH", f"/api/v1/namespaces/{namespace}/pods/{pod}", change, MERGE)

    async def scalers(self, namespace: str, deployment: str) -> Sequence[str]:
        """Other programs that scale the Deployment: `HorizontalPodAutoscaler orders`, `ScaledObject orders`."""
        names = []
        for kind, api in SCALERS.items():
            with translated(self._where, f"the {kind}s of {namespace}"), suppress(NotFoundException):
                found = await self._read(f"/apis/{api}/namespaces/{namespace}/{kind.lower()}s")
                for each in found["items"] or ():
                    target = each["spec"]["scaleTargetRef"]
                    if target.get("kind", "Deployment") == "Deployment" and target.get("name") == deployment:
                        names.append(f"{kind} {each['metadata']['name']}")
        return names

    async def external_metrics(self) -> str | None:
        """`namespace/service` of the server of the external metrics API; None if there is none."""
        with translated(self._where, f"APIService {EXTERNAL_METRICS}"):
            try:
                found = await self._read(f"/apis/apiregistration.k8s.io/v1/apiservices/{EXTERNAL_METRICS}")
            except NotFoundException:
                return None
            service = found["spec"].get("service")
            return f"{service['namespace']}/{service['name']}" if service else "the Kubernetes API itself"

    async def secret(self, namespace: str, name: str) -> Secret:
        with translated(self._where, f"Secret {namespace}/{name}"):
            found = await self._read(_SECRET.format(namespace, name))
            values = {key: b64decode(value) for key, value in found.get("data", {}).items()}
            return Secret(values, found["metadata"]["resourceVersion"])

    async def set_secret(self, namespace: str, name: str, new: Secret) -> None:
        """Raises ClusterFault also if another client has changed the Secret since `new.version`."""
        data = {key: b64encode(value).decode() for key, value in new.values.items()}
        change = {"metadata": {"resourceVersion": new.version}, "data": data}
        with translated(self._where, f"Secret {namespace}/{name}"):
            await self._ask("PATCH", _SECRET.format(namespace, name), change, MERGE)

    async def trust(self, name: str, authorities: bytes) -> None:
        """Set `authorities` (PEM) as the CA bundle of every webhook in a MutatingWebhookConfiguration."""
        path = f"/apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations/{name}"
        bundle = b64encode(authorities).decode()
        with translated(self._where, f"MutatingWebhookConfiguration {name}"):
            webhooks = (await self._read(path)).get("webhooks", ())
            others = [each["name"] for each in webhooks if each["clientConfig"].get("caBundle") != bundle]
            if others:
                change = {"webhooks": [{"name": each, "clientConfig": {"caBundle": bundle}} for each in others]}
                await self._ask("PATCH", path, change, STRATEGIC)

    # --- meshq.gateway.kube.follow.KubernetesApi ----------------------------------------------------------------------

    async def objects(self, path: str) -> tuple[Sequence[Any], str]:
        with translated(self._where, path):
            try:
                found = await self._read(path, LIST_SECONDS)
            except NotFoundException:
                return [], ""
            return [_lean(each) for each in found["items"] or ()], found["metadata"]["resourceVersion"]

    async def changes(self, path: str, version: str) -> AsyncIterator[tuple[str, Any]]:
        more = "&" if "?" in path else "?"
        path = f"{path}{more}watch=1&allowWatchBookmarks=1&resourceVersion={version}&timeoutSeconds={WATCH_SECONDS}"
        limits = aiohttp.ClientTimeout(total=WATCH_SECONDS + SECONDS, sock_read=SILENCE)
        with translated(self._where, path):
            answer = await self._ask("GET", path, seconds=limits)
            async with answer:
                with suppress(TimeoutError):  # the caller lists everything again when the watch ends
                    async for line in answer.content:
                        found = json.loads(line)
                        if found["type"] == "ERROR":  # for instance because the version is too old
                            told = found["object"].get("message")
                            raise ClusterFault(f"the Kubernetes API ended the watch: {told}")
                        if found["type"] != "BOOKMARK":
                            yield found["type"], _lean(found["object"])

    async def apply(self, path: str, wanted: Mapping[str, Any]) -> None:
        with translated(self._where, path):
            await self._ask("PATCH", f"{path}?fieldManager=meshq-gateway&force=true", wanted, APPLY)

    async def delete(self, path: str) -> None:
        with translated(self._where, path), suppress(NotFoundException):
            await self._ask("DELETE", path)

    async def set_status(self, path: str, version: str, status: Mapping[str, Any]) -> None:
        change = {"metadata": {"resourceVersion": version}, "status": status}
        with translated(self._where, path), suppress(ConflictException, NotFoundException):
            await self._ask("PATCH", f"{path}/status", change, MERGE)

    async def warn(self, ingress: Mapping[str, Any], message: str) -> None:
        metadata = ingress["metadata"]
        now = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
        digest = sha256(f"{metadata['uid']} {message}".encode()).hexdigest()[:16]
        about = {key: metadata[key] for key in ("namespace", "name", "uid")}
        event = {
            "metadata": {"namespace": metadata["namespace"], "name": f"{metadata['name'][:200].rstrip('-.')}.{digest}"},
            "involvedObject": {"apiVersion": "networking.k8s.io/v1", "kind": "Ingress", **about},
            "type": "Warning",
            "reason": "NotApplied",
            "message": message[:MAX_EVENT],
            "source": {"component": "meshq gateway"},
            "firstTimestamp": now,
            "lastTimestamp": now,
            "count": 1,
        }
        path = f"/api/v1/namespaces/{metadata['namespace']}/events"
        with translated(self._where, path), suppress(ConflictException):
            await self._ask("POST", path, event)

    async def _read(self, path: str, seconds: float = SECONDS) -> Any:
        answer = await self._ask("GET", path, seconds=seconds)
        return json.loads(await answer.read())

    async def _ask(
        self,
        method: str,
        path: str,
        body: object = None,
        kind: str = "application/json",
        seconds: float | aiohttp.ClientTimeout = SECONDS,
    ) -> aiohttp.ClientResponse:
        """For GET, the caller must read the body. Raises ApiException."""
        headers = {"Accept": "application/json", "Content-Type": kind}
        made = await self._api.param_serialize(
            method, path, header_params=headers, body=body, auth_settings=["BearerToken"]
        )
        found = await self._api.call_api(*made, _request_timeout=seconds)
        answer: aiohttp.ClientResponse = found.response
        if method != "GET" or not answer.ok:
            text = await answer.text()
            if not answer.ok:
                raise ApiException.from_response(http_resp=found, body=text, data=None)
        return answer


def _lean(found: Any) -> Any:
    """Drop `apiVersion` and `kind`, which list items lack anyway, and `managedFields`, often most of an object."""
    metadata = {key: value for key, value in found["metadata"].items() if key != "managedFields"}
    return {**{key: value for key, value in found.items() if key not in ("apiVersion", "kind")}, "metadata": metadata}


def _pod(found: Any) -> Pod:
    metadata, status = found["metadata"], found["status"]
    conditions = status.get("conditions", ())
    return Pod(
        name=metadata["name"],
        address=status.get("podIP", ""),
        ready=any(each["type"] == "Ready" and each["status"] == "True" for each in conditions),
        going="deletionTimestamp" in metadata,
        cost=_cost(metadata.get("annotations", {}).get(COST)),
        pending=status.get("phase") == "Pending",
        unplaced=any(each["type"] == "PodScheduled" and each.get("reason") == "Unschedulable" for each in conditions),
    )


def _cost(text: str | None) -> int | None:
    try:
        return None if text is None else int(text)
    except ValueError:
        return None


RIGHTS = (
    "`meshq install` gives meshq webhook its rights, `meshq scale manifest SERVICE --for direct` those of meshq signals, and "
    "docs/gateway-kubernetes.md has those of meshq gateway"
)


@contextmanager
def translated(where: str, what: str) -> Iterator[None]:
    """Turns every error into ClusterFault. `where` is the API's URL. `what` names the object, such as `Deployment
    shop/orders`."""
    try:
        yield
    except ApiException as error:
        raise ClusterFault(_answered(error, what)) from error
    except (aiohttp.ClientError, TimeoutError, OSError) as error:
        raise ClusterFault(f"the Kubernetes API at {where} {_away(error)}") from error
    except (ValueError, LookupError, TypeError, AttributeError) as error:
        raise ClusterFault(
            f"the Kubernetes API at {where} gave an answer for {what} that meshq cannot read: {error}"
        ) from error


def _answered(error: ApiException, what: str) -> str:
    _, lacking, right = _said(error).partition(" is forbidden: User ")
    match error.status:
        case 401:
            return "the Kubernetes API does not accept the pod's token: does its service account still exist?"
        case 403 if lacking:  # other 403s mean a full quota or a terminating namespace
            return f"the service account lacks a right: {right}; {RIGHTS}"
        case 404:
            return f"{what} does not exist"
        case 409:
            return f"{what} changed at the same moment"
        case _:
            return f"the Kubernetes API refuses: {_said(error)} ({error.status}, {what})"


def _said(error: ApiException) -> str:
    """The message in the Status object of a refusal."""
    try:
        return str(json.loads(error.body or "")["message"])
    except (ValueError, KeyError, TypeError):
        return str(error.reason or "without a reason")


def _away(error: Exception) -> str:
    match error:
        case aiohttp.ClientConnectorCertificateError():
            return f"has a certificate that meshq does not trust: {getattr(error.certificate_error, 'verify_message', error.certificate_error)}"
        case TimeoutError():
            return "does not answer in time"
        case aiohttp.ClientConnectorError():
            return f"cannot be reached: {error.strerror or error}"
        case _:
            return f"cannot be used: {str(error) or type(error).__name__}"
