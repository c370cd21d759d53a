"""Derives a sidecar's configuration from a pod's meshq annotations and manifest, and validates it."""

import math
import re
from collections.abc import Iterator, Mapping
from difflib import get_close_matches
from typing import Any, NamedTuple
from urllib.parse import quote

from meshq.core.grpc import HEALTH_PATH
from meshq.core.registry.capture import CAPTURE_PORT
from meshq.core.units import parse_size
from meshq.kube import detect, ports
from meshq.kube.detect import DetectionContext, Workload
from meshq.settings import InvalidSettingsError, SettingError, Settings, load_settings
from meshq.settings.ignored import find_ineffective_settings, find_misplaced_variables
from meshq.settings.loader import SETTING_RULES
from meshq.settings.model import find_longest_timeout

ANNOTATION_PREFIX = "meshq.io/"
INJECT_METADATA_KEY, INJECTED_ANNOTATION, PRESERVED_ANNOTATION, SERVICE_METADATA_KEY = (
    ANNOTATION_PREFIX + name for name in ("inject", "injected", "kept", "service")
)
SKIPPED_ANNOTATION, WARNINGS_ANNOTATION = ANNOTATION_PREFIX + "skipped", ANNOTATION_PREFIX + "warnings"
"""Annotations in which the webhook records why a pod has no sidecar, and its warnings (one per line).

Kubernetes shows a webhook's warnings only to the client that creates the pod, which is usually a controller.
"""
CAPTURE_METADATA_KEY = ANNOTATION_PREFIX + "capture"
ACME_SOLVER_LABEL = "acme.cert-manager.io/http01-solver"
EXIT_MARGIN_SECONDS = 5
"""Seconds of the pod's termination grace period reserved for exiting after the drain, but at most half of it."""
SETTLEMENT_MARGIN_SECONDS = 5
"""Seconds by which a raised drain timeout exceeds the app's longest timeout, to publish the last result."""

OPTION_ANNOTATIONS = {
    "inject": "`disabled` skips injection for this pod. `enabled` injects a pod that would be skipped, such as a TLS server.",
    "capture": "`disabled` turns off transparent capture, as on a namespace or a Service. `enabled` captures the pod's calls although an egress NetworkPolicy selects it. `strict` makes them fail instead of passing through.",
    "secret": "The Secret that holds the sidecar's settings. Default: `meshq-<service>`.",
    "blob-secret": "A Secret whose keys become environment variables of the sidecar: the `AWS_*` credentials for `MESHQ_BLOB_URL`.",
    "sidecar-image": "The sidecar's image. Default: `--image` of `meshq inject`, or the Helm value `sidecarImage`.",
    "sidecar-cpu-request": "The sidecar's CPU request. Default: `50m`.",
    "sidecar-cpu-limit": "The sidecar's CPU limit. Default: none, because throttling delays calls.",
    "sidecar-memory-request": "The sidecar's memory request. Default: `64Mi`.",
    "sidecar-memory-limit": "The sidecar's memory limit. Default: `256Mi`. `MESHQ_MAX_MEMORY` is set to half of it.",
}
"""The annotations that configure injection itself instead of a sidecar setting, with their descriptions."""


class InjectionError(ValueError):
    """A sidecar cannot be injected into the pod. The message gives the cause and the fix."""


class UnsuitablePodError(InjectionError):
    """The pod did not ask for a sidecar, and is unlikely to have a use for one."""

    def __init__(self, reason: str) -> None:
        super().__init__(f"{reason}; to inject it anyway, label the pod {INJECT_METADATA_KEY}=enabled")


class SidecarConfig(NamedTuple):
    """The sidecar's configuration, derived from the pod's annotations and the rest of its manifest."""

    service: detect.DetectedValue
    version: detect.DetectedValue
    port_description: str
    """Describes the app's port for the output of `meshq inject`, such as `port 8080 (http)`."""
    raw_settings: dict[str, str]
    """The settings as strings, by `Settings` field name."""
    settings: Settings
    injection_options: dict[str, str]
    """The values of the annotations in `OPTION_ANNOTATIONS`."""
    warnings: list[str]
    """Doubts about the detected service name and port."""
    lacks_service: bool
    """Whether a Kubernetes Service that selected the pod would determine its name, but there is none."""
    grace_seconds: int
    """The pod's termination grace period, raised if the annotations give the app more time for a message."""

    @property
    def secret_name(self) -> str:
        return self.injection_options.get("secret", f"meshq-{self.service.value}")


def asks_for_mesh(template: dict[str, Any]) -> bool:
    """Return whether the pod has meshq labels or annotations, and so depends on a sidecar.

    Other pods may merely share a namespace or a manifest file with mesh services.
    """
    metadata = get_mapping(template, "metadata")
    return any(
        key.startswith(ANNOTATION_PREFIX) and key not in (SKIPPED_ANNOTATION, WARNINGS_ANNOTATION, CAPTURE_METADATA_KEY)
        for field in ("labels", "annotations")
        for key in get_mapping(metadata, field)
    )


def get_capture_choice(metadata: Mapping[str, Any]) -> str:
    """Return an object's `meshq.io/capture`, or "" if it has none. An unknown value counts as `disabled`."""
    values = {(metadata.get(field) or {}).get(CAPTURE_METADATA_KEY) for field in ("labels", "annotations")} - {None}
    if "strict" in values:
        return "strict"
    return "enabled" if values == {"enabled"} else "disabled" if values else ""


def resolve_sidecar_config(
    template: dict[str, Any], workload: Workload, grace_seconds: int, context: DetectionContext
) -> SidecarConfig:
    """Combine the pod's annotations with the detected values, and validate them.

    Raises:
        UnsuitablePodError: The pod did not ask for a sidecar, and is unlikely to have a use for one.
        InjectionError: An annotation is invalid, or the service name cannot be detected.
    """
    metadata = get_mapping(template, "metadata")
    spec = template["spec"]
    labels = get_mapping(metadata, "labels")
    annotated_settings, options = _parse_annotations(get_mapping(metadata, "annotations"))
    app = detect.detect_app(template, workload, context)
    if not asks_for_mesh(template) and context.previous is None:
        _check_suitable(labels, app)
    service = app.service
    warnings = []
    if "service" in annotated_settings:
        service = detect.DetectedValue(annotated_settings["service"], source="")
    elif app.service_warning:
        warnings.append(f"{app.service_warning} with the annotation {SERVICE_METADATA_KEY}")
    if labels.get(SERVICE_METADATA_KEY, service.value) != service.value:
        raise InjectionError(
            f"label {SERVICE_METADATA_KEY} is {labels[SERVICE_METADATA_KEY]}, but the service is {service.value}: remove the label"
        )
    if not service.value:
        raise InjectionError(f"cannot detect the service name: set the annotation {SERVICE_METADATA_KEY}")
    version = detect.detect_version(labels, spec["containers"])
    if "service_version" in annotated_settings:
        version = detect.DetectedValue(annotated_settings["service_version"], source="")
    port, port_warnings = _resolve_app_port(app, spec["containers"], annotated_settings.get("app_port"))
    grpc_port, grpc_warnings = _resolve_grpc_port(app, port, annotated_settings.get("app_grpc_port"))
    port = port or grpc_port

    values = {"service": service.value, "service_version": version.value}
    if workload.kind != "Pod" and workload.name:
        values["workload"] = workload.name
    if port is not None:
        values["app_port"] = str(port.number)
        if grpc_port is not None and grpc_port.number != port.number:
            values["app_grpc_port"] = str(grpc_port.number)
        values |= _copy_readiness_probe(spec["containers"], port, grpc_port or port)
        if named_ports := ports.list_named_ports(spec["containers"]):
            values["pod_ports"] = ",".join(f"{name}={number}" for name, number in sorted(named_ports.items()))
        if annotated_settings.keys() & {"app_port", "app_grpc_port"}:
            values["app_loopback"] = "true"
    drain_seconds = max(1, grace_seconds - min(EXIT_MARGIN_SECONDS, grace_seconds // 2))
    values["drain_timeout"] = f"{drain_seconds}s"
    if "sidecar-memory-limit" in options:
        values["max_memory"] = str(_parse_quantity(options["sidecar-memory-limit"]) // 2)
    if "127.0.0.1" in (get_mapping(spec, "dnsConfig").get("nameservers") or ()):
        values["dns_port"] = "53"  # resolv.conf cannot specify a port
    values |= annotated_settings
    settings = _validate_settings(values)
    longest_timeout = find_longest_timeout(settings.app_timeout or 0.0, settings.path_timeouts, settings.subscribe)
    if longest_timeout > drain_seconds:
        if "drain_timeout" not in annotated_settings:
            values["drain_timeout"] = f"{math.ceil(longest_timeout) + SETTLEMENT_MARGIN_SECONDS}s"
            settings = _validate_settings(values)
        grace_seconds = max(grace_seconds, math.ceil(settings.drain_timeout) + EXIT_MARGIN_SECONDS)
    elif "drain_timeout" in annotated_settings and settings.drain_timeout >= grace_seconds:
        raise InjectionError(
            f"grace period is {grace_seconds} s, but the sidecar takes up to {settings.drain_timeout:g} s to drain: "
            f"set terminationGracePeriodSeconds to {settings.drain_timeout + EXIT_MARGIN_SECONDS:g}"
        )
    _check_port_conflicts(app, settings)
    port_description = str(port or "no port (outbound calls only)")
    if "app_grpc_port" in values and grpc_port != port:
        port_description += f", gRPC {grpc_port}"
    lacks_service = bool(port and service.source) and not app.has_service and workload.kind not in detect.JOB_KINDS
    return SidecarConfig(
        service=service,
        version=version,
        port_description=port_description,
        raw_settings=values,
        settings=settings,
        injection_options=options,
        warnings=warnings + port_warnings + grpc_warnings,
        lacks_service=lacks_service,
        grace_seconds=grace_seconds,
    )


def _check_suitable(labels: dict[str, Any], app: detect.DetectedApp) -> None:
    if ACME_SOLVER_LABEL in labels:
        raise UnsuitablePodError("the pod is a temporary ACME challenge solver")
    unsupported_port = next((port for port in app.ports if port.is_unsupported), None)
    if unsupported_port and not app.app_ports:
        raise UnsuitablePodError(
            f"the pod has no HTTP or gRPC port, and {_describe_unsupported_port(unsupported_port)}"
        )


def _resolve_app_port(
    app: detect.DetectedApp, containers: list[dict[str, Any]], annotation: str | None
) -> tuple[ports.Port | None, list[str]]:
    """Return the app's port and any warnings. An annotation settles all doubts about the pod's other ports."""
    if annotation is not None:
        number = _parse_port_annotation("app_port", annotation)
        port = next(
            (port for port in app.ports if port.number == number),
            ports.describe_port(containers, number, service_port={}),
        )
        return port, [f"{_describe_unsupported_port(port)}: calls to it will fail"] if port.is_unsupported else []
    unsupported_ports = {port.number: port for port in app.ports if port.is_unsupported and not port.is_internal}
    warnings = [
        f"{_describe_unsupported_port(port)}: its clients must connect directly" for port in unsupported_ports.values()
    ]
    return next(iter(app.app_ports), None), warnings + _describe_choice("calls", app.app_ports, "app_port")


def _resolve_grpc_port(
    app: detect.DetectedApp, app_port: ports.Port | None, annotation: str | None
) -> tuple[ports.Port | None, list[str]]:
    if annotation is not None:
        number = _parse_port_annotation("app_grpc_port", annotation)
        return next(
            (port for port in app.ports if port.number == number),
            ports.Port(number, name="", protocol=ports.GRPC, is_internal=False),
        ), []
    if app_port is None or app_port.protocol == ports.GRPC:
        return app_port, []
    grpc_port = next(iter(app.grpc_ports), None)
    may_be_health_port = grpc_port is not None and grpc_port.name != "grpc" and not app_port.protocol
    candidates = [*app.grpc_ports, app_port] if may_be_health_port else app.grpc_ports
    return grpc_port, _describe_choice("gRPC calls", candidates, "app_grpc_port")


def _parse_port_annotation(name: str, annotation: str) -> int:
    number = _validate_settings({"service": "app", "service_version": "1.0.0", name: annotation}).app_port
    assert number is not None
    return number


def _describe_choice(subject: str, candidates: list[ports.Port], setting: str) -> list[str]:
    if len(candidates) < 2:
        return []
    choice = f"explicit {subject} go to {candidates[0]}, not to {' or '.join(map(str, candidates[1:]))}"
    return [f"{choice}: confirm the port with the annotation {_annotation_key(setting)}"]


def _describe_unsupported_port(port: ports.Port) -> str:
    return f"{port} uses {port.protocol}, which meshq cannot carry"


def _copy_readiness_probe(containers: list[dict[str, Any]], port: ports.Port, grpc_port: ports.Port) -> dict[str, str]:
    """Return the settings that make the sidecar repeat the pod's readiness probe."""
    values = {}
    if probe := ports.find_readiness_probe(containers, port.number, "httpGet"):
        values["app_health"] = "/" + str(probe["httpGet"].get("path") or "").removeprefix("/")
        if headers := probe["httpGet"].get("httpHeaders"):
            lines = [f"{header.get('name')}: {header.get('value') or ''}" for header in headers]
            values["app_health_headers"] = "\n".join(lines)
    elif probe := ports.find_readiness_probe(containers, grpc_port.number, "grpc"):
        service = quote(str(probe["grpc"].get("service") or ""), safe="")
        values["app_health"] = HEALTH_PATH + (service and f"?service={service}")
    elif not (probe := ports.find_readiness_probe(containers, port.number, "tcpSocket")):
        return {}
    # The defaults are those of Kubernetes.
    return values | {
        "app_health_timeout": f"{probe.get('timeoutSeconds') or 1}s",
        "app_health_interval": f"{probe.get('periodSeconds') or 10}s",
        "app_health_failures": str(probe.get("failureThreshold") or 3),
        "app_health_successes": str(probe.get("successThreshold") or 1),
    }


def _check_port_conflicts(app: detect.DetectedApp, settings: Settings) -> None:
    if CAPTURE_PORT in (port.number for port in app.ports):
        raise InjectionError(f"the pod uses port {CAPTURE_PORT}, on which the sidecar receives captured calls")
    for name in ("port", "admin_port"):
        if getattr(settings, name) in (port.number for port in app.ports):
            raise InjectionError(
                f"the pod uses port {getattr(settings, name)}, which the sidecar needs: "
                f"move the sidecar's port with the annotation {_annotation_key(name)}"
            )


def find_ignored_config(template: dict[str, Any], sidecar_config: SidecarConfig) -> Iterator[str]:
    """Yield a warning for each part of the pod that looks like sidecar configuration but has no effect."""
    yield from map(_format_annotation_error, find_ineffective_settings(sidecar_config.settings))
    otel_settings = [name for name in sidecar_config.raw_settings if name.startswith("otel_")]
    if otel_settings and not any(name.endswith("_endpoint") for name in otel_settings):
        yield (
            f"annotation {_annotation_key(otel_settings[0])} has no effect "
            f"without {ANNOTATION_PREFIX}otel-exporter-otlp-endpoint"
        )
    metadata = get_mapping(template, "metadata")
    if sidecar_config.injection_options.get("capture", "enabled") not in ("enabled", "strict", "disabled"):
        yield f"annotation {CAPTURE_METADATA_KEY} is not enabled, strict or disabled, so the pod captures no calls"
    for key in map(str, get_mapping(metadata, "labels")):
        if key.startswith(ANNOTATION_PREFIX) and key not in (
            INJECT_METADATA_KEY,
            SERVICE_METADATA_KEY,
            CAPTURE_METADATA_KEY,
        ):
            yield f"label {key} has no effect: the sidecar is configured by annotations"
    for key in map(str, get_mapping(metadata, "annotations")):
        prefix, slash, name = key.partition("/")
        if slash and "meshq" in prefix.split(".") and not key.startswith(ANNOTATION_PREFIX):
            yield f"annotation {key} has no effect; did you mean {ANNOTATION_PREFIX}{name}?"
    for container in template["spec"]["containers"]:
        env = container.get("env")
        values = (
            {str(entry.get("name")): entry.get("value") for entry in env if isinstance(entry, dict)}
            if isinstance(env, list)
            else {}
        )
        for variable, name in find_misplaced_variables(values):
            # No warning for MESHQ_APP_PORT, which the SDK also reads, or for a value that equals the sidecar's.
            if variable != "MESHQ_APP_PORT" and (
                name not in sidecar_config.raw_settings or sidecar_config.raw_settings[name] != values[variable]
            ):
                yield (
                    f"{variable} of container {container.get('name')} has no effect on the sidecar: "
                    f"use the annotation {_annotation_key(name)}"
                )


def _annotation_key(name: str) -> str:
    """Return the annotation key for a `Settings` field."""
    return ANNOTATION_PREFIX + name.replace("_", "-")


def _parse_annotations(annotations: dict[str, Any]) -> tuple[dict[str, str], dict[str, str]]:
    """Split the meshq annotations into sidecar settings (by field name) and injection options."""
    annotated_settings: dict[str, str] = {}
    options: dict[str, str] = {}
    for key, value in annotations.items():
        if not key.startswith(ANNOTATION_PREFIX) or key in (SKIPPED_ANNOTATION, WARNINGS_ANNOTATION):
            continue
        name = key.removeprefix(ANNOTATION_PREFIX)
        if not isinstance(value, str):
            raise InjectionError(f'annotation values must be strings: write {key}: "{value}"')
        if key == INJECT_METADATA_KEY and value.lower() not in ("enabled", "true", "disabled", "false"):
            raise InjectionError(f"annotation {key} is {value[:40]!r}: use enabled or disabled")
        if name == "namespace":
            raise InjectionError(f"remove the annotation {key}: a service always belongs to its pod's namespace")
        if name == "labels":
            raise InjectionError(f"remove the annotation {key}: the sidecar registers its pod's labels")
        if name in OPTION_ANNOTATIONS:
            options[name] = value
        elif name.replace("-", "_") in SETTING_RULES or name.startswith("otel-"):
            annotated_settings[name.replace("-", "_")] = value
        else:
            suggestions = get_close_matches(
                name, [*OPTION_ANNOTATIONS, *(rule.replace("_", "-") for rule in SETTING_RULES)], n=1
            )
            raise InjectionError(
                f"unknown annotation {key}"
                + (f"; did you mean {ANNOTATION_PREFIX}{suggestions[0]}?" if suggestions else "")
            )
    return annotated_settings, options


def _validate_settings(values: dict[str, str]) -> Settings:
    """Validate settings as the sidecar would at startup.

    TLS files, server URLs and the namespace are not checked, because they are available only inside the pod.
    """
    placeholders = {
        "broker_url": "embedded:",
        "registry_url": "embedded:",
        "blob_url": "s3://bucket",
        "namespace": "any",
    }
    checkable_values = {name: value for name, value in values.items() if not name.startswith("tls_")}
    try:
        return load_settings({env_var_name(name): value for name, value in (placeholders | checkable_values).items()})
    except InvalidSettingsError as error:
        raise InjectionError("; ".join(map(_format_annotation_error, error.errors))) from error


def _format_annotation_error(error: SettingError) -> str:
    return f"annotation {_annotation_key(error.location.removeprefix('MESHQ_').lower())}: {error.message}"


def env_var_name(name: str) -> str:
    """Return the environment variable for a setting. OpenTelemetry variables have no `MESHQ_` prefix."""
    return name.upper() if name.startswith("otel_") else f"MESHQ_{name.upper()}"


def _parse_quantity(quantity: str) -> int:
    """Parse a Kubernetes memory quantity such as `256Mi` into bytes."""
    if not re.fullmatch(r"[0-9]{1,12}([KMG]i|[kMG])?", quantity):
        raise InjectionError(f"annotation {ANNOTATION_PREFIX}sidecar-memory-limit: use a whole number such as 256Mi")
    return parse_size(f"{quantity}B")


def get_mapping(parent: dict[str, Any], name: str) -> dict[str, Any]:
    """Return a mapping field for reading, or an empty dict if it is missing or null."""
    mapping: dict[str, Any] = parent.get(name) or {}
    return mapping
