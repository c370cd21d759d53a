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
from meshq.kube import checks as checkup
from meshq.kube.checks import ClusterFacts, Trial
from meshq.kube.pod import INJECT, INJECTED, SERVICE

SECONDS = 5
"""Timeout of one request."""
AT_ONCE = 4
NAMESPACE = "meshq"
"""The default namespace of `meshq install`."""
WEBHOOK = "/apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations/meshq-webhook"
REVIEWS = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews"
INSTALLED = (
    "deployments.apps",
    "secrets",
    "poddisruptionbudgets.policy",
    "networkpolicies.networking.k8s.io",
    "roles.rbac.authorization.k8s.io",
    "clusterroles.rbac.authorization.k8s.io",
    "mutatingwebhookconfigurations.admissionregistration.k8s.io",
)
"""The resources of `meshq install` that not every user may create."""
TRIED = {
    "apiVersion": "v1",
    "kind": "Pod",
    "metadata": {"generateName": "meshq-check-", "labels": {INJECT: "enabled", "app": "meshq-check"}},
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
"""A pod that every namespace admits. It is created only in a dry run."""


class KubernetesAway(OSError):
    """kubectl failed; the message is its own."""


def has_cluster() -> bool:
    """Whether kubectl is installed and has a current context."""
    return shutil.which("kubectl") is not None and bool(_run("config", "current-context").stdout.strip())


def before() -> Iterable[Finding]:
    """Checks whether meshq can be installed. Raises KubernetesAway."""
    with ThreadPoolExecutor(AT_ONCE) as together:
        version = together.submit(_get, "/version")
        dns = together.submit(_items, "/api/v1/namespaces/kube-system/services", "k8s-app=kube-dns")
        allowed = dict(zip(INSTALLED, together.map(_may_create, INSTALLED), strict=True))
        found = [checkup.of_version(version.result()), checkup.of_rights(allowed)]
        with suppress(KubernetesAway):  # not every user may read kube-system
            found.append(checkup.of_dns(dns.result()))
        return found


def after() -> Iterable[Finding]:
    """Checks whether the installed meshq works. Raises KubernetesAway."""
    with ThreadPoolExecutor(AT_ONCE) as together:
        ask: Callable[..., Future[Any]] = together.submit
        version, webhook = ask(_get, "/version"), ask(_get, WEBHOOK, missing=True)
        namespaces = ask(_items, "/api/v1/namespaces", f"{INJECT}=enabled")
        programs = ask(_items, "/api/v1/pods", "app.kubernetes.io/part-of=meshq")
        members = ask(_items, "/api/v1/pods", SERVICE)
        asking = ask(_items, "/api/v1/pods", f"{INJECT}=enabled,!{SERVICE}")
        trial = ask(_try) if webhook.result() else None
        left_out = checkup.left_out(webhook.result())
        marked = [name for each in namespaces.result() if (name := each["metadata"]["name"]) not in left_out]
        silent = [ask(_items, f"/api/v1/namespaces/{each}/pods", f"!{INJECT},!{SERVICE}") for each in marked]
        facts = ClusterFacts(
            version.result(),
            marked,
            webhook.result(),
            trial.result() if trial else None,
            _trusted_until(webhook.result()),
            programs.result(),
            members.result(),
            [pod for found in (asking, *silent) for pod in found.result()],
        )
    return checkup.of_cluster(facts, datetime.now(UTC))


def _may_create(resource: str) -> bool:
    name, _, group = resource.partition(".")
    wanted = {"verb": "create", "resource": name, "group": group, "namespace": NAMESPACE}
    return bool(_create(REVIEWS, {"spec": {"resourceAttributes": wanted}})["status"].get("allowed"))


def _try() -> Trial:
    """Whether the webhook gives a pod a sidecar."""
    try:
        made = _create("/api/v1/namespaces/default/pods?dryRun=All", TRIED)
    except KubernetesAway as error:
        return Trial("", str(error))
    return Trial((made["metadata"].get("annotations") or {}).get(INJECTED, ""), "")


def _trusted_until(webhook: Mapping[str, Any] | None) -> datetime | None:
    """When the webhook's `caBundle` expires; None if there is none."""
    bundle = webhook["webhooks"][0]["clientConfig"].get("caBundle") if webhook else None
    if not bundle:
        return None
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(cadata=b64decode(bundle).decode("ascii"))
    ends = [ssl.cert_time_to_seconds(str(each["notAfter"])) for each in context.get_ca_certs()]
    return datetime.fromtimestamp(max(ends), UTC) if ends else None


def _items(path: str, selector: str) -> list[Mapping[str, Any]]:
    found: list[Mapping[str, Any]] = _get(f"{path}?labelSelector={quote(selector)}")["items"]
    return found


def _get(path: str, *, missing: bool = False) -> Any:
    """With `missing`, returns None for an object that does not exist."""
    done = _run("get", "--raw", path)
    if missing and "(NotFound)" in done.stderr:
        return None
    return _answer(done)


def _create(path: str, body: Mapping[str, Any]) -> Any:
    return _answer(_run("create", "--raw", path, "-f", "-", given=json.dumps(body)))


def _answer(done: "subprocess.CompletedProcess[str]") -> Any:
    if done.returncode:
        said = done.stderr.strip().removeprefix("Error from server ").splitlines()
        raise KubernetesAway(said[-1] if said else f"kubectl ended with {done.returncode} and no message")
    return json.loads(done.stdout)


def _run(*words: str, given: str = "") -> "subprocess.CompletedProcess[str]":
    command = ["kubectl", f"--request-timeout={SECONDS}s", *words]
    return subprocess.run(command, check=False, input=given, capture_output=True, text=True)
