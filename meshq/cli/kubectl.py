"""The Kubernetes queries of `meshq check`. They go through kubectl, which can authenticate to any cluster."""

import json
import shutil
import ssl
import subprocess
from base64 import b64decode
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any
from urllib.parse import quote

from meshq.core.diagnostics.findings import Finding
from meshq.kube import checks
from meshq.kube.checks import ClusterFacts, DryRunResult
from meshq.kube.sidecar_config import INJECT_METADATA_KEY, INJECTED_ANNOTATION, SERVICE_METADATA_KEY

REQUEST_TIMEOUT_SECONDS = 5
"""Timeout for one kubectl request."""
MAX_CONCURRENT_REQUESTS = 4
DEFAULT_NAMESPACE = "meshq"
"""The default namespace of `meshq install`."""
WEBHOOK_PATH = "/apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations/meshq-webhook"
ACCESS_REVIEWS_PATH = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews"
PRIVILEGED_RESOURCES = (
    "deployments.apps",
    "secrets",
    "poddisruptionbudgets.policy",
    "networkpolicies.networking.k8s.io",
    "roles.rbac.authorization.k8s.io",
    "clusterroles.rbac.authorization.k8s.io",
    "mutatingwebhookconfigurations.admissionregistration.k8s.io",
)
"""The resource types that `meshq install` creates and that an ordinary Kubernetes user may not be allowed to create."""
DRY_RUN_POD = {
    "apiVersion": "v1",
    "kind": "Pod",
    "metadata": {"generateName": "meshq-check-", "labels": {INJECT_METADATA_KEY: "enabled", "app": "meshq-check"}},
    "spec": {
        "securityContext": {"runAsNonRoot": True, "runAsUser": 65532, "seccompProfile": {"type": "RuntimeDefault"}},
        "containers": [
            {
                "name": "app",
                "image": "app",
                "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
            }
        ],
    },
}
"""The pod that `meshq check` creates in a dry run to test sidecar injection. It passes every Pod Security level."""


class KubectlError(OSError):
    """A kubectl command failed. The message is kubectl's error output."""


def has_cluster() -> bool:
    """Return whether kubectl is installed and has a current context."""
    return shutil.which("kubectl") is not None and bool(_run_kubectl("config", "current-context").stdout.strip())


def run_pre_install_checks() -> Iterable[Finding]:
    """Check whether meshq can be installed in the cluster.

    Raises:
        KubectlError: A query failed.
    """
    with ThreadPoolExecutor(MAX_CONCURRENT_REQUESTS) as executor:
        version_future = executor.submit(_get, "/version")
        dns_services_future = executor.submit(
            _list_items, "/api/v1/namespaces/kube-system/services", "k8s-app=kube-dns"
        )
        can_create_by_resource = dict(
            zip(PRIVILEGED_RESOURCES, executor.map(_can_create, PRIVILEGED_RESOURCES), strict=True)
        )
        findings = [checks.check_version(version_future.result()), checks.check_rbac(can_create_by_resource)]
        with suppress(KubectlError):  # not every user may read kube-system
            findings.append(checks.check_dns(dns_services_future.result()))
        return findings


def run_post_install_checks() -> Iterable[Finding]:
    """Check whether the meshq installation in the cluster works.

    Raises:
        KubectlError: A query failed.
    """
    with ThreadPoolExecutor(MAX_CONCURRENT_REQUESTS) as executor:
        submit: Callable[..., Future[Any]] = executor.submit
        version_future, webhook_future = submit(_get, "/version"), submit(_get, WEBHOOK_PATH, missing_ok=True)
        namespaces_future = submit(_list_items, "/api/v1/namespaces", f"{INJECT_METADATA_KEY}=enabled")
        component_pods_future = submit(_list_items, "/api/v1/pods", "app.kubernetes.io/part-of=meshq")
        injected_pods_future = submit(_list_items, "/api/v1/pods", SERVICE_METADATA_KEY)
        opted_in_pods_future = submit(
            _list_items, "/api/v1/pods", f"{INJECT_METADATA_KEY}=enabled,!{SERVICE_METADATA_KEY}"
        )
        dry_run_future = submit(_dry_run_injection) if webhook_future.result() else None
        excluded_namespaces = checks.get_excluded_namespaces(webhook_future.result())
        enabled_namespaces = [
            name
            for namespace in namespaces_future.result()
            if (name := namespace["metadata"]["name"]) not in excluded_namespaces
        ]
        unlabeled_pod_futures = [
            submit(
                _list_items, f"/api/v1/namespaces/{namespace}/pods", f"!{INJECT_METADATA_KEY},!{SERVICE_METADATA_KEY}"
            )
            for namespace in enabled_namespaces
        ]
        facts = ClusterFacts(
            version_future.result(),
            enabled_namespaces,
            webhook_future.result(),
            dry_run_future.result() if dry_run_future else None,
            _get_ca_bundle_expiry(webhook_future.result()),
            component_pods_future.result(),
            injected_pods_future.result(),
            [pod for future in (opted_in_pods_future, *unlabeled_pod_futures) for pod in future.result()],
        )
    return checks.check_cluster(facts, datetime.now(UTC))


def _can_create(resource: str) -> bool:
    name, _, group = resource.partition(".")
    attributes = {"verb": "create", "resource": name, "group": group, "namespace": DEFAULT_NAMESPACE}
    return bool(_create(ACCESS_REVIEWS_PATH, {"spec": {"resourceAttributes": attributes}})["status"].get("allowed"))


def _dry_run_injection() -> DryRunResult:
    """Create a pod in a dry run, to test whether the webhook injects a sidecar."""
    try:
        pod = _create("/api/v1/namespaces/default/pods?dryRun=All", DRY_RUN_POD)
    except KubectlError as error:
        return DryRunResult("", str(error))
    return DryRunResult((pod["metadata"].get("annotations") or {}).get(INJECTED_ANNOTATION, ""), "")


def _get_ca_bundle_expiry(webhook: Mapping[str, Any] | None) -> datetime | None:
    """Return the expiry time of the webhook's `caBundle`, or None if there is none."""
    bundle = webhook["webhooks"][0]["clientConfig"].get("caBundle") if webhook else None
    if not bundle:
        return None
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(cadata=b64decode(bundle).decode("ascii"))
    expiry_times = [ssl.cert_time_to_seconds(str(certificate["notAfter"])) for certificate in context.get_ca_certs()]
    return datetime.fromtimestamp(max(expiry_times), UTC) if expiry_times else None


def _list_items(path: str, selector: str) -> list[Mapping[str, Any]]:
    items: list[Mapping[str, Any]] = _get(f"{path}?labelSelector={quote(selector)}")["items"]
    return items


def _get(path: str, *, missing_ok: bool = False) -> Any:
    """GET an API path and return the parsed JSON. With `missing_ok`, return None for a missing object."""
    process = _run_kubectl("get", "--raw", path)
    if missing_ok and "(NotFound)" in process.stderr:
        return None
    return _parse_output(process)


def _create(path: str, body: Mapping[str, Any]) -> Any:
    return _parse_output(_run_kubectl("create", "--raw", path, "-f", "-", stdin=json.dumps(body)))


def _parse_output(process: "subprocess.CompletedProcess[str]") -> Any:
    if process.returncode:
        error_lines = process.stderr.strip().removeprefix("Error from server ").splitlines()
        raise KubectlError(
            error_lines[-1] if error_lines else f"kubectl exited with code {process.returncode} and no message"
        )
    return json.loads(process.stdout)


def _run_kubectl(*args: str, stdin: str = "") -> "subprocess.CompletedProcess[str]":
    command = ["kubectl", f"--request-timeout={REQUEST_TIMEOUT_SECONDS}s", *args]
    return subprocess.run(command, check=False, input=stdin, capture_output=True, text=True)
