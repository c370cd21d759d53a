"""Commands for Kubernetes. `meshq install` and `meshq uninstall` print the manifests of meshq itself. `meshq webhook` gives
new pods a sidecar; `meshq inject` and `meshq uninject` add and remove it in a manifest."""

import json
import re
import sys
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, cast

import typer

from meshq.cli.exit_codes import EXIT_FAILURE, EXIT_INVALID_SETTINGS, exit_on_invalid_settings, exit_with_error
from meshq.cli.options import listen_option, port_option, read_document, read_file

if TYPE_CHECKING:
    from meshq.kube.inject import InjectionResult
    from meshq.kube.pod import SidecarDefaults

Namespace = Annotated[str, typer.Option("-n", "--namespace", metavar="NAME", help="Where meshq itself runs.")]
ValuesFiles = Annotated[
    list[str] | None,
    typer.Option("-f", "--values", metavar="FILE", help="Values in YAML; - for standard input. May be repeated."),
]
SetValues = Annotated[
    list[str] | None,
    typer.Option("--set", metavar="NAME=VALUE", help="One value, such as webhook.replicas=3. May be repeated."),
]
File = Annotated[str, typer.Argument(metavar="FILE", help="Manifests in YAML or JSON; - for standard input.")]
Image = Annotated[
    str | None, typer.Option(metavar="IMAGE", help="The sidecar's image, as the nodes of the cluster can pull it.")
]
Classic = Annotated[
    bool, typer.Option("--classic", help="For Kubernetes before 1.29: the sidecar is a container like others.")
]


def install(namespace: Namespace = "meshq", files: ValuesFiles = None, settings: SetValues = None) -> None:
    """Print the manifests that run meshq in Kubernetes.

    They run the control API, the server of scaling signals, the webhook that puts sidecars into pods, and a gateway if
    the values say so. Values are those of the Helm chart in deploy/helm, which renders the same manifests.
    """
    manifests_yaml = _render_manifests(namespace, files, settings)
    typer.echo(f"---\napiVersion: v1\nkind: Namespace\nmetadata:\n  name: {namespace}\n---\n{manifests_yaml}", nl=False)


def uninstall(namespace: Namespace = "meshq", files: ValuesFiles = None, settings: SetValues = None) -> None:
    """Print what `meshq install` created, for deletion.

    Give the same values as to `meshq install`, and pipe the output to `kubectl delete --ignore-not-found -f -`.
    Standard error lists what stays.
    """
    from ruamel.yaml import YAML

    resources = list(YAML(typ="safe").load_all(_render_manifests(namespace, files, settings, names_only=True)))
    # The webhook's configuration goes first: without its server it would block new pods.
    for resource in sorted(resources, key=lambda resource: resource["kind"] != "MutatingWebhookConfiguration"):
        metadata = {name: resource["metadata"][name] for name in ("name", "namespace") if name in resource["metadata"]}
        lines = "".join(f"  {name}: {value}\n" for name, value in metadata.items())
        typer.echo(f"---\napiVersion: {resource['apiVersion']}\nkind: {resource['kind']}\nmetadata:\n{lines}", nl=False)
    for note in UNINSTALL_NOTES:
        typer.echo(f"meshq: {note.format(namespace=namespace)}", err=True)


UNINSTALL_NOTES = (
    "these stay, for you to take away:",
    "- the namespace {namespace}, and in it volumes of RabbitMQ and Redis, and Services of Gateways: kubectl delete namespace {namespace}",
    "- sidecars in pods that run: take the label meshq.io/inject off their namespaces, and restart their Deployments",
    "- the Secrets and the NetworkPolicies that `meshq policy render` made for services",
    "- users, queues and messages in RabbitMQ, and the keys of the mesh in Redis",
)


def _render_manifests(
    namespace: str, files: list[str] | None, settings: list[str] | None, *, names_only: bool = False
) -> str:
    from meshq.kube.install import render_manifests

    values = [read_document(file, "--values", "brokerUrl: amqp://rabbitmq.infra").as_json() for file in files or ()]
    with exit_on_invalid_settings():
        return render_manifests(namespace, *values, *map(_parse_set_option, settings or ()), names_only=names_only)


def _parse_set_option(setting: str) -> dict[str, Any]:
    """Parses NAME=VALUE as Helm's --set does."""
    path, equals, text = setting.partition("=")
    if not path or not equals:
        raise typer.BadParameter(f"{setting!r} is not of the form NAME=VALUE", param_hint="--set")
    is_json_literal = re.fullmatch(r"true|false|null|0|-?[1-9]\d*", text)
    value = json.loads(text) if is_json_literal else text
    for name in reversed(path.split(".")):
        value = {name: value}
    return cast(dict[str, Any], value)


def webhook(
    port: Annotated[int, port_option()] = 9443,
    listen: Annotated[str, listen_option("The address to listen on.")] = "0.0.0.0",
    sidecar_image: Image = None,
    classic: Classic = False,
    tls_cert: Annotated[
        Path | None, typer.Option(metavar="FILE", help="A certificate in PEM. Default: meshq makes and renews its own.")
    ] = None,
    tls_key: Annotated[Path | None, typer.Option(metavar="FILE", help="The key of --tls-cert.")] = None,
) -> None:
    """Run the webhook that gives new pods their sidecar.

    `meshq install` sets it up. The Kubernetes API server asks it when a pod is made, if the namespace or the pod has the label
    meshq.io/inject=enabled. The pod gets what `meshq inject` would write into its manifest. SIGTERM ends the webhook.
    """
    if (tls_cert is None) != (tls_key is None):
        raise typer.BadParameter("give both --tls-cert and --tls-key, or neither", param_hint="--tls-cert")
    try:
        from meshq.kube import webhook

        files = None if tls_cert is None or tls_key is None else webhook.CertificateFiles(tls_cert, tls_key)
        with exit_on_invalid_settings():
            webhook.run(listen, port, _build_sidecar_options(sidecar_image, classic), files)
    except ModuleNotFoundError as error:
        exit_with_error(
            EXIT_INVALID_SETTINGS, f"{str(error.name).partition('.')[0]} is not installed: pip install 'meshq[webhook]'"
        )


def inject(file: File, image: Image = None, classic: Classic = False) -> None:
    """Put a sidecar into every pod of a manifest.

    `meshq inject app.yaml | kubectl apply -f -`. Comments, order and quotes stay as they are. Standard error says what
    was done, and why a pod was left out. Exits with 1 if a pod cannot have a sidecar.
    """
    from meshq.kube.inject import inject as inject_sidecars

    _transform_file(file, lambda text: inject_sidecars(text, _build_sidecar_options(image, classic)))


def uninject(file: File) -> None:
    """Remove from a manifest what `meshq inject` added."""
    from meshq.kube.inject import uninject as remove_sidecars

    _transform_file(file, remove_sidecars)


def _build_sidecar_options(image: str | None, classic: bool) -> "SidecarDefaults":
    from meshq.kube.pod import SidecarDefaults

    options = SidecarDefaults(native=not classic)
    return options if image is None else options._replace(image=image)


def _transform_file(file: str, transform: "Callable[[str], InjectionResult]") -> None:
    from meshq.kube.manifest import InvalidYamlError

    try:
        result = transform(read_file(file, "FILE").decode())
    except (InvalidYamlError, UnicodeDecodeError) as error:
        raise typer.BadParameter(f"{file} is not YAML: {error}", param_hint="FILE") from error
    sys.stdout.buffer.write(result.text.encode())
    for report in result.reports:
        typer.echo(f"{report.name} {report.message}", err=True)
    if not result.reports:
        typer.echo("meshq: the file has nothing that makes pods", err=True)
    if any(report.failed for report in result.reports):
        raise typer.Exit(EXIT_FAILURE)
