"""An in-cluster client for the Kubernetes API operations that direct scaling, the webhook and the gateway use.

It sends plain JSON requests, because a client library would cost more than it saves. The official client uses over
three times the memory. lightkube 1.0 does not detect a dead watch connection, reads a rotated token only after a 401,
and cannot be configured to accept the CA certificates that Python rejects by default.
"""

import asyncio
import ssl
import sys
from base64 import b64decode, b64encode
from collections.abc import AsyncIterator, Callable, Container, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from hashlib import sha256
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import quote

import httpx2

from meshq.core.parsing.nested_json import parse_truncated_json
from meshq.core.scaling.deployment import DeploymentScale, Pod, ScaleTarget, get_workloads_path
from meshq.kube.api.errors import KubernetesApiError

SERVICE_ACCOUNT_DIR = Path("/var/run/secrets/kubernetes.io/serviceaccount")
HOST_ENV_VAR = "KUBERNETES_SERVICE_HOST"
PORT_ENV_VAR = "KUBERNETES_SERVICE_PORT"


class ServiceAccount(NamedTuple):
    """The address of the API server and the pod's credentials for it."""

    url: str
    """The API server's URL, as `https://host:port`."""
    token_path: Path
    """The token file, which the kubelet rotates while this process runs."""
    ca_path: Path
    """The CA certificate of the API server."""


def load_service_account(environment: Mapping[str, str], folder: Path = SERVICE_ACCOUNT_DIR) -> ServiceAccount:
    """Locate the service account of this process's pod.

    Raises:
        KubernetesApiError: The process is not running in a pod, or the token is not mounted.
    """
    host = environment.get(HOST_ENV_VAR)
    port = environment.get(PORT_ENV_VAR)
    if not host or not port:
        raise KubernetesApiError(
            f"this process does not run in a Kubernetes pod: {HOST_ENV_VAR} and {PORT_ENV_VAR} are not set"
        )
    if ":" in host:  # an IPv6 address
        host = f"[{host}]"
    account = ServiceAccount(url=f"https://{host}:{port}", token_path=folder / "token", ca_path=folder / "ca.crt")
    for file in (account.token_path, account.ca_path):
        if not file.is_file():
            raise KubernetesApiError(
                f"{file} does not exist: set the pod's serviceAccountName and automountServiceAccountToken"
            )
    return account


REQUEST_TIMEOUT_SECONDS = 5.0
"""The timeout of one Kubernetes API request."""
DELETION_COST_ANNOTATION = "controller.kubernetes.io/pod-deletion-cost"
AUTOSCALER_APIS = {"HorizontalPodAutoscaler": "autoscaling/v2", "ScaledObject": "keda.sh/v1alpha1"}
"""The API group and version of each autoscaler kind. ScaledObject exists only if KEDA is installed."""
_SECRET_PATH = "/api/v1/namespaces/{}/secrets/{}"
JSON_MEDIA_TYPE = "application/json"
MERGE_PATCH_MEDIA_TYPE = "application/merge-patch+json"
APPLY_PATCH_MEDIA_TYPE = "application/apply-patch+yaml"
_METADATA_MEDIA_TYPE = "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1"
_METADATA_LIST_MEDIA_TYPE = "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1"
LIST_PAGE_SIZE = 500
"""The number of objects per list request, as in kubectl."""
MAX_PAGE_BYTES = 2 * 2**20
"""The size above which a page of several objects is requested again with fewer. Tenants control object sizes."""
LIST_TIMEOUT_SECONDS = 30.0
"""The timeout for one page of a list."""
WATCH_TIMEOUT_SECONDS = 300
"""Time after which the API server ends a watch request."""
WATCH_READ_TIMEOUT_SECONDS = 90.0
"""Time without data after which a watch connection is considered dead. Kubernetes sends a bookmark about once a minute.
"""
MAX_EVENT_MESSAGE_CHARS = 1000
"""Maximum length of an Event's message. Kubernetes accepts 1024 characters."""
STRATEGIC_MERGE_PATCH_MEDIA_TYPE = "application/strategic-merge-patch+json"
"""The media type of a Kubernetes strategic merge patch, which merges list items by name."""


class Secret(NamedTuple):
    """The decoded data of a Kubernetes Secret, and its `resourceVersion`."""

    values: Mapping[str, bytes]
    resource_version: str


class KubernetesClient:
    """An asynchronous Kubernetes API client.

    Every method may raise `KubernetesApiError`, whose message states the cause and the fix.

    Args:
        account: The API server's address and the credentials.
        metadata_only: Whether `list_objects` and `watch` return only the `metadata` of objects.
    """

    def __init__(self, account: ServiceAccount, *, metadata_only: bool = False) -> None:
        self._account = account
        self._list_media_type = _METADATA_LIST_MEDIA_TYPE if metadata_only else JSON_MEDIA_TYPE
        self._watch_media_type = _METADATA_MEDIA_TYPE if metadata_only else JSON_MEDIA_TYPE
        with self._translate_errors("the service account"):
            tls = ssl.create_default_context(cafile=account.ca_path)
        # The CA certificates of many clusters lack extensions that Python requires by default. The chain and the
        # host name are still verified.
        tls.verify_flags &= ~ssl.VERIFY_X509_STRICT
        self._client = httpx2.AsyncClient(
            base_url=account.url,
            verify=tls,
            auth=self._authenticate,
            headers={"Accept": "application/json", "User-Agent": "meshq"},
            timeout=httpx2.Timeout(REQUEST_TIMEOUT_SECONDS, read=WATCH_READ_TIMEOUT_SECONDS),
            trust_env=False,  # the API server is not reachable through the proxies that the environment names
        )

    def read_own_namespace(self) -> str:
        """Return the namespace of this process's pod, which Kubernetes mounts beside the token."""
        with self._translate_errors("the service account"):
            return self._account.token_path.with_name("namespace").read_text().strip()

    async def close(self) -> None:
        await self._client.aclose()

    async def get_scale(self, target: ScaleTarget) -> DeploymentScale:
        with self._translate_errors(target.description):
            resource = await self._request("GET", _get_scale_path(target))
            replicas = int(resource.get("spec", {}).get("replicas", 0))  # the response omits a count of 0
            selector = resource.get("status", {}).get("selector", "")
            return DeploymentScale(replicas, selector, resource["metadata"]["resourceVersion"])

    async def set_replicas(
        self, target: ScaleTarget, replicas: int, resource_version: str, *, dry_run: bool = False
    ) -> None:
        """Set a workload's replica count. This fails if the workload was modified since `resource_version`."""
        patch = {"metadata": {"resourceVersion": resource_version}, "spec": {"replicas": replicas}}
        path = _get_scale_path(target) + ("?dryRun=All" if dry_run else "")
        with self._translate_errors(target.description):
            await self._request("PATCH", path, patch, MERGE_PATCH_MEDIA_TYPE)

    async def list_pods(self, namespace: str, selector: str) -> Sequence[Pod]:
        """Return the pods that match the label selector, except for those that have succeeded or failed."""

        def select(item: Any) -> Pod | None:
            has_finished = item["status"].get("phase") in ("Succeeded", "Failed")
            return None if has_finished else _parse_pod(item)

        path = f"/api/v1/namespaces/{namespace}/pods?labelSelector={quote(selector)}"
        pods, _ = await self.list_objects(path, select)
        return [pod for pod in pods if pod is not None]

    async def set_deletion_cost(self, namespace: str, pod: str, cost: int) -> None:
        patch = {"metadata": {"annotations": {DELETION_COST_ANNOTATION: str(cost)}}}
        with self._translate_errors(f"Pod {namespace}/{pod}"):
            # The status subresource accepts annotations, and permission to patch it does not allow changing images.
            await self._request(
                "PATCH", f"/api/v1/namespaces/{namespace}/pods/{pod}/status", patch, MERGE_PATCH_MEDIA_TYPE
            )

    async def list_autoscalers(self, target: ScaleTarget) -> Sequence[str]:
        """Return the autoscalers that target the workload, such as `HorizontalPodAutoscaler orders`."""

        def select_name(item: Any) -> str:
            reference = item["spec"]["scaleTargetRef"]
            is_match = reference.get("kind", "Deployment") == target.kind and reference.get("name") == target.name
            return item["metadata"]["name"] if is_match else ""

        autoscalers: list[str] = []
        for kind, api_version in AUTOSCALER_APIS.items():
            path = f"/apis/{api_version}/namespaces/{target.namespace}/{kind.lower()}s"
            names, _ = await self.list_objects(path, select_name)
            autoscalers += (f"{kind} {name}" for name in names if name)
        return autoscalers

    async def get_secret(self, namespace: str, name: str) -> Secret:
        with self._translate_errors(f"Secret {namespace}/{name}"):
            resource = await self._request("GET", _SECRET_PATH.format(namespace, name))
            values = {key: b64decode(value) for key, value in resource.get("data", {}).items()}
            return Secret(values, resource["metadata"]["resourceVersion"])

    async def set_secret(self, namespace: str, name: str, secret: Secret) -> None:
        """Update a Secret's data. This fails if the Secret was modified since `secret.resource_version`."""
        data = {key: b64encode(value).decode() for key, value in secret.values.items()}
        patch = {"metadata": {"resourceVersion": secret.resource_version}, "data": data}
        with self._translate_errors(f"Secret {namespace}/{name}"):
            await self._request("PATCH", _SECRET_PATH.format(namespace, name), patch, MERGE_PATCH_MEDIA_TYPE)

    async def set_webhook_ca_bundle(self, name: str, ca_pem: bytes) -> None:
        """Set `ca_pem` (PEM) as the CA bundle of every webhook in a MutatingWebhookConfiguration."""
        path = f"/apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations/{name}"
        bundle = b64encode(ca_pem).decode()
        with self._translate_errors(f"MutatingWebhookConfiguration {name}"):
            configuration = await self._request("GET", path)
            updates = [
                {"name": webhook["name"], "clientConfig": {"caBundle": bundle}}
                for webhook in configuration.get("webhooks", ())
                if webhook["clientConfig"].get("caBundle") != bundle
            ]
            if updates:
                await self._request("PATCH", path, {"webhooks": updates}, STRATEGIC_MERGE_PATCH_MEDIA_TYPE)

    async def send(self, method: str, path: str, body: object = None, ignored_statuses: Container[int] = ()) -> Any:
        """Send a request and return the JSON response, or None for an ignored status. PATCH is a merge patch."""
        media_type = MERGE_PATCH_MEDIA_TYPE if method == "PATCH" else JSON_MEDIA_TYPE
        with self._translate_errors(path, ignored_statuses):
            return await self._request(method, path, body, media_type)
        return None  # `_translate_errors` suppressed an ignored status

    # The following methods implement meshq.gateway.kube.controller.KubernetesApi.

    async def list_objects(self, path: str, select: Callable[[Any], Any] = dict) -> tuple[Sequence[Any], str]:
        """Return `select(obj)` for each object at `path`, and the list's resource version, which is "" after a 404.

        The page size adapts to the size of the objects: it shrinks sharply after a page above `MAX_PAGE_BYTES`, and
        doubles after a page well below it.
        """
        with self._translate_errors(path, ignored_statuses={404}):
            url = httpx2.URL(path)
            max_count = int(url.params.get("limit", sys.maxsize))
            page_size = min(max_count, LIST_PAGE_SIZE)
            objects: list[Any] = []
            while True:
                text = await self._read_page(url, page_size)
                if text is None:
                    page_size = max(1, page_size // 8)
                    continue
                items, metadata = _parse_page(text, select)
                objects += items
                if not metadata.get("continue") or len(objects) >= max_count:
                    return objects, metadata.get("resourceVersion", "")
                url = url.copy_set_param("continue", metadata["continue"])
                if len(text) < MAX_PAGE_BYTES // 4:
                    page_size = min(2 * page_size, LIST_PAGE_SIZE)
        return [], ""  # `_translate_errors` suppressed a 404

    async def _read_page(self, url: httpx2.URL, page_size: int) -> bytes | None:
        """Return one page of a list, or None if it is too large. Kubernetes itself limits the size of one object."""
        # Without compression, because one compressed chunk can expand a thousandfold.
        headers = {"Accept": self._list_media_type, "Accept-Encoding": "identity"}
        text = bytearray()
        async with (
            asyncio.timeout(LIST_TIMEOUT_SECONDS),
            self._client.stream("GET", url.copy_set_param("limit", page_size), headers=headers) as response,
        ):
            await _raise_for_status(response)
            async for chunk in response.aiter_bytes():
                text += chunk
                if len(text) > MAX_PAGE_BYTES and page_size > 1:
                    return None
        return bytes(text)

    async def watch(self, path: str, version: str) -> AsyncIterator[tuple[str, Any]]:
        """Yield (event type, object) for each change and bookmark after a resource version, until the watch ends."""
        url = httpx2.URL(path).copy_merge_params(
            {"watch": 1, "allowWatchBookmarks": 1, "resourceVersion": version, "timeoutSeconds": WATCH_TIMEOUT_SECONDS}
        )
        with self._translate_errors(path):
            async with self._client.stream("GET", url, headers={"Accept": self._watch_media_type}) as response:
                await _raise_for_status(response)
                with suppress(httpx2.ReadTimeout):  # the caller resumes the watch on a new connection
                    async for line in _iter_lines(response):
                        event = parse_truncated_json(line)
                        if event["type"] == "ERROR":  # for instance 410 Gone: the version is too old
                            message = event["object"]["message"]
                            raise KubernetesApiError(f"the Kubernetes API ended the watch: {message}")
                        yield event["type"], _strip_unused_fields(event["object"])

    async def apply(self, path: str, manifest: Mapping[str, Any]) -> None:
        """Create or update an object by server-side apply, as the gateway's field manager."""
        with self._translate_errors(path):
            await self._request(
                "PATCH", f"{path}?fieldManager=meshq-gateway&force=true", manifest, APPLY_PATCH_MEDIA_TYPE
            )

    async def delete(self, path: str) -> None:
        with self._translate_errors(path, ignored_statuses={404}):
            await self._request("DELETE", path)

    async def set_status(self, path: str, version: str, status: Mapping[str, Any]) -> None:
        """Set an object's status, unless the object is gone or its resource version is no longer `version`."""
        patch = {"metadata": {"resourceVersion": version}, "status": status}
        with self._translate_errors(path, ignored_statuses={404, 409}):
            await self._request("PATCH", f"{path}/status", patch, MERGE_PATCH_MEDIA_TYPE)

    async def create_warning_event(self, obj: Mapping[str, Any], message: str) -> None:
        metadata = obj["metadata"]
        now = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
        # The same warning gets the same name, so a repetition is an ignored conflict. Names are limited to 253 bytes.
        digest = sha256(f"{metadata['uid']} {message}".encode()).hexdigest()[:16]
        name_prefix = metadata["name"][:200].rstrip("-.")
        object_ref = {key: metadata[key] for key in ("namespace", "name", "uid")}
        event = {
            "metadata": {"namespace": metadata["namespace"], "name": f"{name_prefix}.{digest}"},
            "involvedObject": {"apiVersion": obj["apiVersion"], "kind": obj["kind"], **object_ref},
            "type": "Warning",
            "reason": "NotApplied",
            "message": message[:MAX_EVENT_MESSAGE_CHARS],
            "source": {"component": "meshq gateway"},
            "firstTimestamp": now,
            "lastTimestamp": now,
            "count": 1,
        }
        path = f"/api/v1/namespaces/{metadata['namespace']}/events"
        with self._translate_errors(path, ignored_statuses={409}):
            await self._request("POST", path, event)

    async def _request(self, method: str, path: str, body: object = None, media_type: str = JSON_MEDIA_TYPE) -> Any:
        """Send a request and return the decoded JSON response."""
        async with asyncio.timeout(REQUEST_TIMEOUT_SECONDS):  # the HTTP client's timeouts apply to each read or write
            response = await self._client.request(method, path, json=body, headers={"Content-Type": media_type})
        return parse_truncated_json(response.raise_for_status().content)

    def _authenticate(self, request: httpx2.Request) -> httpx2.Request:
        """Add the service account's bearer token to a request. The token is read each time: the kubelet rotates it."""
        request.headers["Authorization"] = f"Bearer {self._account.token_path.read_text('ascii').strip()}"
        return request

    @contextmanager
    def _translate_errors(self, subject: str, ignored_statuses: Container[int] = ()) -> Iterator[None]:
        """Convert errors to KubernetesApiError.

        Args:
            subject: The object's name in messages, such as `Deployment shop/orders`.
            ignored_statuses: HTTP status codes that end the block without an error.
        """
        api_label = f"the Kubernetes API at {self._account.url}"
        try:
            yield
        except httpx2.HTTPStatusError as error:
            if error.response.status_code not in ignored_statuses:
                rejection = KubernetesApiError(_describe_rejection(error.response, subject))
                with suppress(ValueError):  # the API server sends seconds, never a date
                    rejection.retry_after_seconds = int(error.response.headers.get("Retry-After", "0"))
                raise rejection from error
        except (httpx2.TimeoutException, TimeoutError) as error:
            raise KubernetesApiError(f"{api_label} did not respond in time") from error
        except httpx2.ConnectError as error:  # includes an untrusted certificate
            raise KubernetesApiError(f"{api_label} cannot be reached: {error}") from error
        except (httpx2.HTTPError, httpx2.InvalidURL, OSError) as error:
            raise KubernetesApiError(f"{api_label} cannot be used: {str(error) or type(error).__name__}") from error
        except (ValueError, LookupError, TypeError, AttributeError) as error:
            raise KubernetesApiError(f"{api_label} returned an invalid response for {subject}: {error}") from error


async def _raise_for_status(response: httpx2.Response) -> None:
    if not response.is_success:
        await response.aread()  # for the error's message
        response.raise_for_status()


async def _iter_lines(response: httpx2.Response) -> AsyncIterator[bytes]:
    """Yield the lines of a response. `aiter_lines` would also split at U+0085 inside a JSON string."""
    partial_line = b""
    async for chunk in response.aiter_bytes():
        *lines, partial_line = (partial_line + chunk).split(b"\n")
        for line in lines:
            yield line


def _parse_page(text: bytes, select: Callable[[Any], Any]) -> tuple[list[Any], Any]:
    """Return the selected parts of a page's objects, and the list's metadata. The rest is freed on return."""
    page = parse_truncated_json(text)
    objects = [select(_strip_unused_fields(item)) for item in page["items"] or ()]
    return objects, page["metadata"]


def _strip_unused_fields(resource: Any) -> Any:
    """Return a copy of a Kubernetes object without `apiVersion`, `kind` and `metadata.managedFields`.

    Items in list responses lack the first two fields anyway, and `managedFields` often makes up most of an object's
    size.
    """
    stripped = {key: value for key, value in resource.items() if key not in ("apiVersion", "kind")}
    stripped["metadata"] = {key: value for key, value in resource["metadata"].items() if key != "managedFields"}
    return stripped


def _get_scale_path(target: ScaleTarget) -> str:
    return f"{get_workloads_path(target.kind, target.namespace)}/{target.name}/scale"


def _parse_pod(resource: Any) -> Pod:
    metadata = resource["metadata"]
    status = resource["status"]
    conditions = status.get("conditions", ())
    return Pod(
        name=metadata["name"],
        address=status.get("podIP", ""),
        ready=any(item["type"] == "Ready" and item["status"] == "True" for item in conditions),
        terminating="deletionTimestamp" in metadata,
        deletion_cost=_parse_deletion_cost(metadata.get("annotations", {}).get(DELETION_COST_ANNOTATION)),
        pending=status.get("phase") == "Pending",
        unschedulable=any(
            item["type"] == "PodScheduled" and item.get("reason") == "Unschedulable" for item in conditions
        ),
    )


def _parse_deletion_cost(text: str | None) -> int | None:
    try:
        return None if text is None else int(text)
    except ValueError:
        return None


RBAC_HINT = (
    "`meshq install` grants the RBAC permissions for `meshq webhook`; `meshq scale manifest SERVICE --for direct` "
    "prints the RBAC rules for `meshq signals`; "
    'docs/reference/gateway-api.md, "Deploy without the chart", lists the rules for `meshq gateway`'
)


def _describe_rejection(response: httpx2.Response, subject: str) -> str:
    try:
        message = str(response.json()["message"])
    except ValueError, KeyError, TypeError:  # a proxy's response is not a Status object
        message = response.reason_phrase
    _, denial_marker, permission = message.partition(" is forbidden: User ")
    match response.status_code:
        case 401:
            return "the Kubernetes API does not accept the pod's token: does its service account still exist?"
        case 403 if denial_marker:  # other 403s mean a full quota or a terminating namespace
            return f"the service account lacks a permission: {permission}; {RBAC_HINT}"
        case 404:
            return f"{subject} does not exist"
        case 409:
            return f"{subject} was modified concurrently"
        case status:
            return f"the Kubernetes API rejected the request: {message} ({status}, {subject})"
