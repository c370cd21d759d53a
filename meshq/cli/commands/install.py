"""The Kubernetes commands.

`meshq install` and `meshq uninstall` print the manifests of meshq itself. `meshq webhook` injects sidecars into new
pods. `meshq inject` and `meshq uninject` add and remove sidecars in a manifest.
"""

import json
import os
import sys
import time
from collections.abc import Callable, Sequence
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from meshq.cli.exit_codes import EXIT_FAILURE, EXIT_INVALID_SETTINGS, exit_on_invalid_settings, exit_with_error
from meshq.cli.options import listen_option, port_option, read_file
from meshq.runtime.extras import describe_missing_package
from meshq.runtime.startup import pause_gc

if TYPE_CHECKING:
    from meshq.kube.injection.inject import InjectionResult
    from meshq.kube.injection.pod import SidecarDefaults

UNINSTALL_HOOK = "meshq-uninstall"
"""The name of the chart's pre-delete Job."""
HOOK_POLL_INTERVAL_SECONDS = 1.0


class Profile(StrEnum):
    """The files in the chart's directory `profiles`."""

    DEV = "dev"
    PRODUCTION = "production"


ProfileOption = Annotated[
    Profile | None,
    typer.Option(
        help="Preset values, which --values and --set override. dev: one small replica of each component. "
        "production: resources for thousands of pods, and a priority class."
    ),
]
NamespaceOption = Annotated[
    str, typer.Option("-n", "--namespace", metavar="NAME", help="Namespace of meshq's own components.")
]
ValuesFilesOption = Annotated[
    list[str] | None,
    typer.Option(
        "-f", "--values", metavar="FILE", help="YAML file with chart values, or - for stdin. Can be repeated."
    ),
]
SetValuesOption = Annotated[
    list[str] | None,
    typer.Option(
        "--set",
        metavar="NAME=VALUE",
        help="Set a chart value in Helm's syntax, such as webhook.replicas=3. Can be repeated.",
    ),
]
FileArgument = Annotated[str, typer.Argument(metavar="FILE", help="YAML or JSON manifests, or - for stdin.")]
ImageOption = Annotated[
    str | None, typer.Option(metavar="IMAGE", help="Sidecar image. The cluster's nodes must be able to pull it.")
]
CaptureOption = Annotated[
    bool,
    typer.Option("--capture", help="Add the init container that enables transparent capture. It needs NET_ADMIN."),
]
ClassicOption = Annotated[
    bool, typer.Option("--classic", help="Use a regular container instead of a native sidecar (Kubernetes < 1.29).")
]


def install(
    namespace: NamespaceOption = "meshq",
    profile: ProfileOption = None,
    files: ValuesFilesOption = None,
    settings: SetValuesOption = None,
) -> None:
    """Print the Kubernetes manifests that install meshq.

    The manifests deploy the control plane and, unless the values name existing servers, RabbitMQ and Redis. Passwords,
    tokens and certificates are generated in the cluster, so the same command also upgrades an installation.

    Needs Helm: the command runs `helm template` on the chart in deploy/helm, and passes --values and --set to it.
    """
    manifests_yaml = _render_manifests(namespace, profile, files, settings, options=["--include-crds", "--no-hooks"])
    typer.echo(f"---\napiVersion: v1\nkind: Namespace\nmetadata:\n  name: {namespace}\n{manifests_yaml}", nl=False)


def uninstall(
    namespace: NamespaceOption = "meshq",
    profile: ProfileOption = None,
    files: ValuesFilesOption = None,
    settings: SetValuesOption = None,
    prepare: Annotated[
        bool,
        typer.Option(
            "--prepare",
            help="First run the chart's uninstall hook in kubectl's current context. It stops autoscaling, restores "
            "the workloads that meshq has scaled to zero, and names the NetworkPolicies that are deleted and the "
            "Services that fail closed.",
        ),
    ] = False,
) -> None:
    """Print the Kubernetes resources to delete to remove meshq.

    Pass the same values as to `meshq install`, and pipe the output to `kubectl delete --ignore-not-found -f -`.
    Resources that must be removed manually are listed on stderr. Needs Helm.

    Without --prepare, the command does not access the cluster. With it, the command exits with 1 and prints no
    resources if the hook cannot run.
    """
    from meshq.kube.access.network_policy import LIST_COMMAND

    resources = [item for item in render_objects(namespace, profile, files, settings) if not _outlives_release(item)]
    hook = next(resource for resource in resources if resource["metadata"]["name"] == UNINSTALL_HOOK)
    if prepare:
        _run_uninstall_hook(hook)
    else:
        typer.echo(
            "meshq: warning: without --prepare, workloads that meshq has scaled to zero stay at zero, and the "
            "Services that fail closed are not listed",
            err=True,
        )
        typer.echo(
            f"meshq: warning: the NetworkPolicies that protect your apps are deleted too; list them: {LIST_COMMAND}",
            err=True,
        )
    for resource in sorted(resources, key=_get_deletion_order):
        typer.echo(_format_reference(resource))
    for note in UNINSTALL_NOTES:
        typer.echo(f"meshq: {note.format(namespace=namespace)}", err=True)


def _outlives_release(resource: dict[str, Any]) -> bool:
    annotations: dict[str, str] = resource["metadata"].get("annotations", {})
    return annotations.get("helm.sh/resource-policy") == "keep"


def _get_deletion_order(resource: dict[str, Any]) -> int:
    # The APIService precedes the ClusterRole that owns it, or Kubernetes could delete it before kubectl does.
    # The eBPF agent needs its permissions to see that its DaemonSet is deleted.
    if resource["kind"] in ("APIService", "DaemonSet"):
        return 0
    # Cluster-scoped resources come next: without its server, a webhook would block the creation of pods.
    if "namespace" not in resource["metadata"]:
        return 1
    return 2


def _format_reference(resource: dict[str, Any]) -> str:
    """Return a YAML document with only the fields that `kubectl delete` needs."""
    metadata = resource["metadata"]
    lines = ["---", f"apiVersion: {resource['apiVersion']}", f"kind: {resource['kind']}", "metadata:"]
    lines += [f"  {key}: {metadata[key]}" for key in ("name", "namespace") if key in metadata]
    return "\n".join(lines)


UNINSTALL_NOTES = (
    "the following are kept, so that a new installation finds its data; remove them manually:",
    (
        "- the namespace {namespace}, with the RabbitMQ and Redis volumes, their passwords and the Gateway Services: "
        "kubectl delete namespace {namespace}"
    ),
    (
        "- the MeshServices, the GatewayPolicies, the ownership of service names and the services' Secrets: "
        "kubectl delete crd meshservices.meshq.io gatewaypolicies.meshq.io"
    ),
    "- sidecars in running pods: remove the label meshq.io/inject from their namespaces, and restart their Deployments",
    "- the Secrets and NetworkPolicies that `meshq policy render` generated for services",
    "- in your own RabbitMQ and Redis: the mesh's users, queues, messages and keys",
)


def _run_uninstall_hook(job: dict[str, Any]) -> None:
    """Run the Job as `helm uninstall` does, and copy its log to stderr. Exit with 1 unless it succeeds."""
    from meshq.cli.clients.kubectl import Kubectl, KubectlError, get_current_kube_context

    context = get_current_kube_context()
    if not context:
        exit_with_error(EXIT_FAILURE, "--prepare needs kubectl on the PATH, with a current context")
    kubectl = Kubectl(context)
    reference = (f"--namespace={job['metadata']['namespace']}", f"job/{UNINSTALL_HOOK}")
    advice = "pass the same values as to `meshq install`, or omit --prepare to skip the hook"
    typer.echo(f"meshq: running the Job {UNINSTALL_HOOK} in Kubernetes context {context}", err=True)
    try:
        kubectl.run("delete", "--ignore-not-found", *reference)
        kubectl.run("create", "--filename=-", stdin=json.dumps(job))
        conditions: set[str] = set()
        while conditions.isdisjoint({"Complete", "Failed"}):  # the Job has a deadline
            time.sleep(HOOK_POLL_INTERVAL_SECONDS)
            status = json.loads(kubectl.run("get", "--output=json", *reference))["status"]
            conditions = {condition["type"] for condition in status.get("conditions", ())}
        typer.echo(kubectl.run("logs", *reference), err=True, nl=False)
    except KubectlError as error:
        exit_with_error(EXIT_FAILURE, f"failed to run the Job {UNINSTALL_HOOK}: {error}", advice)
    if "Failed" in conditions:
        exit_with_error(EXIT_FAILURE, f"the Job did not succeed: see `kubectl describe {' '.join(reference)}`", advice)


def uninstall_hook() -> None:
    """Prepare the cluster for the removal of meshq. The chart runs this in its pre-delete Job."""
    import asyncio

    from meshq.cli.uninstall.hook import run

    asyncio.run(run(os.environ, report=lambda line: typer.echo(f"meshq: {line}")))


def generate_secrets(names: Annotated[list[str], typer.Argument(metavar="SECRET")]) -> None:
    """Create the installation's Secrets if they do not exist. The chart runs this in an init container."""
    import asyncio

    from meshq.kube.api.errors import KubernetesApiError
    from meshq.kube.secrets import generate as generated_secrets

    try:
        created_names = asyncio.run(generated_secrets.run(names))
    except KubernetesApiError as error:
        exit_with_error(EXIT_FAILURE, f"cannot generate the Secrets: {error}")
    for name in names:
        typer.echo(f"Secret {name} {'created' if name in created_names else 'already exists'}")


def ebpf_agent(pod_uid: Annotated[str, typer.Argument(metavar="POD_UID")]) -> None:
    """Attach the eBPF capture programs to this node's pods. The chart runs this in a DaemonSet."""
    import asyncio

    from meshq.kube.api.errors import KubernetesApiError
    from meshq.kube.ebpf import agent
    from meshq.kube.ebpf.programs import UnsuitableNodeError
    from meshq.runtime.logs import configure_logging

    configure_logging(level="info", log_format="")
    try:
        asyncio.run(agent.run(pod_uid))
    except (UnsuitableNodeError, KubernetesApiError) as error:
        exit_with_error(
            EXIT_FAILURE,
            f"cannot capture with eBPF: {error}",
            "or set capture.ebpf=false, and turn off the network plugin's socket-level load balancing for pods",
        )


def render_objects(
    namespace: str, profile: Profile | None, files: list[str] | None, settings: list[str] | None
) -> list[dict[str, Any]]:
    """Return the chart's objects, without the CRDs. Exit if Helm is missing or rejects the values."""
    from meshq.kube.install import parse_objects

    return parse_objects(_render_manifests(namespace, profile, files, settings))


def _render_manifests(
    namespace: str,
    profile: Profile | None,
    files: list[str] | None,
    settings: list[str] | None,
    options: Sequence[str] = (),
) -> str:
    from meshq.kube.install import HelmError, HelmNotFoundError, get_profile_path, render_chart

    values = [f"--values={get_profile_path(profile)}"] if profile else []
    values += [f"--values={file}" for file in files or ()]
    values += [f"--set={setting}" for setting in settings or ()]
    stdin = sys.stdin.buffer.read() if "--values=-" in values else b""
    try:
        return render_chart(namespace, *options, *values, stdin=stdin)
    except HelmNotFoundError as error:
        exit_with_error(EXIT_FAILURE, str(error))
    except HelmError as error:
        exit_with_error(EXIT_INVALID_SETTINGS, f"helm template failed: {error}")


def webhook(
    port: Annotated[int, port_option()] = 9443,
    listen: Annotated[str, listen_option("Address to listen on. :: accepts IPv4 and IPv6.")] = "::",
    sidecar_image: ImageOption = None,
    sidecar_resources: Annotated[
        str | None, typer.Option(metavar="JSON", help="The `resources` field of the injected containers.")
    ] = None,
    classic: ClassicOption = False,
    capture: CaptureOption = False,
    tls_cert: Annotated[
        Path | None, typer.Option(metavar="FILE", help="PEM certificate. Default: meshq generates and renews its own.")
    ] = None,
    tls_key: Annotated[Path | None, typer.Option(metavar="FILE", help="Private key for --tls-cert.")] = None,
) -> None:
    """Run the sidecar injection webhook.

    `meshq install` deploys this mutating admission webhook. The Kubernetes API server calls it when a pod is created,
    if the pod or its namespace has the label meshq.io/inject=enabled. It makes the same changes as `meshq inject`. The
    server stops on SIGTERM.
    """
    from meshq.kube.injection.resources import parse_resources

    defaults = _build_sidecar_options(sidecar_image, classic, capture)
    if sidecar_resources is not None:
        try:
            defaults = defaults._replace(resources=parse_resources(sidecar_resources))
        except ValueError as error:
            raise typer.BadParameter(str(error), param_hint="--sidecar-resources") from error
    if (tls_cert is None) != (tls_key is None):
        raise typer.BadParameter("pass both --tls-cert and --tls-key, or neither", param_hint="--tls-cert")
    try:
        from meshq.kube.injection import webhook
        from meshq.kube.secrets import serving_certificate

        files = None if tls_cert is None or tls_key is None else serving_certificate.CertificateFiles(tls_cert, tls_key)
        with exit_on_invalid_settings():
            webhook.run(listen, port, defaults, files)
    except ModuleNotFoundError as error:
        exit_with_error(EXIT_INVALID_SETTINGS, describe_missing_package(error))


def inject(
    file: FileArgument, image: ImageOption = None, classic: ClassicOption = False, capture: CaptureOption = False
) -> None:
    """Add the sidecar to every pod spec in a manifest.

    Prints the modified manifest, preserving comments, key order and quoting. A report of the injected and skipped
    workloads is printed to stderr.

    Exits with 1 if a sidecar cannot be injected into a pod.
    """
    with pause_gc():
        from meshq.kube.injection.inject import inject as inject_sidecars

        _transform_file(file, lambda text: inject_sidecars(text, _build_sidecar_options(image, classic, capture)))


def uninject(file: FileArgument) -> None:
    """Remove an injected sidecar from a manifest."""
    with pause_gc():
        from meshq.kube.injection.inject import uninject as remove_sidecars

        _transform_file(file, remove_sidecars)


def _build_sidecar_options(image: str | None, use_regular_container: bool, capture: bool) -> SidecarDefaults:
    from meshq.kube.injection.pod import SidecarDefaults

    options = SidecarDefaults(native=not use_regular_container, installs_capture_rules=capture)
    return options if image is None else options._replace(image=image)


def _transform_file(file: str, transform: Callable[[bytes], InjectionResult]) -> None:
    from meshq.settings.yaml_parser import MANIFEST_LIMITS, YamlError

    try:
        result = transform(read_file(file, "FILE", MANIFEST_LIMITS.max_bytes + 1))
    except YamlError as error:
        raise typer.BadParameter(f"{file}: {error}", param_hint="FILE") from error
    sys.stdout.buffer.write(result.text.encode())
    for report in result.reports:
        typer.echo(f"{report.name} {report.message}", err=True)
    if not result.reports:
        typer.echo("meshq: the file contains no pods or pod templates", err=True)
    if any(report.failed for report in result.reports):
        raise typer.Exit(EXIT_FAILURE)
