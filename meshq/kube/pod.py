"""Adds a sidecar to a pod template, or removes it. Templates are plain dicts.

`uninject` recognises injected parts by name. The annotation `meshq.io/kept` lists the parts that look injected but were
in the original (mostly empty fields), so that `uninject` restores the original manifest exactly.
"""

import re
from collections.abc import Iterator
from copy import deepcopy
from difflib import get_close_matches
from typing import Any, NamedTuple

from meshq import __version__
from meshq.core.units import parse_size
from meshq.kube import detect
from meshq.settings import InvalidSettingsError, SettingError, Settings, load_settings
from meshq.settings.ignored import find_ineffective_settings, find_misplaced_variables
from meshq.settings.loader import RULES

ANNOTATION_PREFIX = "meshq.io/"
INJECT_KEY, INJECTED_ANNOTATION, PRESERVED_ANNOTATION, SERVICE_KEY = (
    ANNOTATION_PREFIX + name for name in ("inject", "injected", "kept", "service")
)
DEFAULT_CONTAINER_ANNOTATION = "kubectl.kubernetes.io/default-container"
SIDECAR_CONTAINER = "meshq"
SETTINGS_VOLUME, SPOOL_VOLUME, EPHEMERAL_SPOOL_VOLUME = "meshq-settings", "meshq-spool", "meshq-spool-of-pod"
SETTINGS_DIR = "/etc/meshq"
SETTINGS_FILE = "sidecar.yaml"
UNPRIVILEGED_PORT_SYSCTL = "net.ipv4.ip_unprivileged_port_start"
NULL_SUFFIX = "=null"
"""Suffix in `meshq.io/kept` that marks a field whose original value was null."""
DRAINED_PATH_PREFIX = "/drained?timeout="

DEFAULT_GRACE_PERIOD_SECONDS = 30
"""The default `terminationGracePeriodSeconds`."""
EXIT_MARGIN_SECONDS = 5
"""Seconds of the grace period reserved for the app and the sidecar to exit after draining."""
SIDECAR_UID = 65532

OPTION_ANNOTATIONS = {
    "inject": "`disabled` skips injection for this pod",
    "secret": "the Secret with the sidecar's settings; by default `meshq-<service>`",
    "sidecar-image": "the sidecar's image",
    "sidecar-cpu-request": "by default `50m`",
    "sidecar-cpu-limit": "by default none: a limit throttles calls long before the node is busy",
    "sidecar-memory-request": "by default `64Mi`",
    "sidecar-memory-limit": "by default `256Mi`; `MESHQ_MAX_MEMORY` is set to half of it",
}
"""The annotations that configure injection itself instead of a sidecar setting, with their descriptions."""
DEFAULT_RESOURCES = {"sidecar-cpu-request": "50m", "sidecar-memory-request": "64Mi", "sidecar-memory-limit": "256Mi"}


class InjectionError(ValueError):
    """A sidecar cannot be injected into the pod. The message gives the cause and the fix."""


class SidecarDefaults(NamedTuple):
    """Injection options that apply to all pods."""

    image: str = f"meshq-sidecar:{__version__}"
    native: bool = True
    """Whether the sidecar is a restartable init container, which needs Kubernetes 1.29 or later."""


class Workload(NamedTuple):
    """The resource that owns a pod, such as a Deployment."""

    kind: str
    name: str
    """Empty if Kubernetes generates the name."""


class InjectedPod(NamedTuple):
    """A pod template with its sidecar, and a summary and warnings for the user."""

    template: dict[str, Any]
    service: str
    major: int
    summary: str
    warnings: list[str]


def is_injected(template: dict[str, Any]) -> bool:
    return INJECTED_ANNOTATION in _get_mapping(_get_mapping(template, "metadata"), "annotations")


def is_disabled(template: dict[str, Any]) -> bool:
    """Return whether an annotation or a label disables injection."""
    metadata = _get_mapping(template, "metadata")
    return any(
        str(_get_mapping(metadata, field).get(INJECT_KEY)).lower() in ("disabled", "false")
        for field in ("labels", "annotations")
    )


# --- Injection --------------------------------------------------------------------------------------------------------


def inject(template: dict[str, Any], workload: Workload, defaults: SidecarDefaults) -> InjectedPod:
    """Return a copy of a pod template with a sidecar added. The template must not have one already.

    Raises:
        InjectionError: The pod cannot have a sidecar, or its meshq annotations are invalid.
    """
    _validate_structure(template)
    _check_injectable(_get_mapping(template, "spec"), workload, defaults)
    grace_seconds = template["spec"].get("terminationGracePeriodSeconds")
    if not isinstance(grace_seconds, int):
        grace_seconds = DEFAULT_GRACE_PERIOD_SECONDS
    sidecar_config = _resolve_sidecar_config(template, workload, grace_seconds)
    new_template, warnings = _with_sidecar(template, sidecar_config, defaults)
    warnings += _find_ignored_config(template, sidecar_config)
    if grace_seconds <= EXIT_MARGIN_SECONDS:
        warnings.append(f"terminationGracePeriodSeconds of {grace_seconds} leaves in-flight requests no time to finish")
    summary = (
        f"service {sidecar_config.service}, version {sidecar_config.version}, {sidecar_config.port_description}, "
        f"settings from Secret {sidecar_config.secret}"
    )
    return InjectedPod(
        new_template, sidecar_config.service.value, sidecar_config.settings.service_version.major, summary, warnings
    )


class _SidecarConfig(NamedTuple):
    """The sidecar's configuration, derived from the pod's annotations and the rest of its manifest."""

    service: detect.DetectedValue
    version: detect.DetectedValue
    port_description: str
    """The app port as shown in the summary."""
    values: dict[str, str]
    """The settings as strings, by `Settings` field name."""
    settings: Settings
    options: dict[str, str]
    """The values of the annotations in `OPTION_ANNOTATIONS`."""

    @property
    def secret(self) -> str:
        return self.options.get("secret", f"meshq-{self.service.value}")


def _resolve_sidecar_config(template: dict[str, Any], workload: Workload, grace_seconds: int) -> _SidecarConfig:
    """Combine the pod's annotations with the detected values, and validate them. Raises InjectionError."""
    metadata, spec = _get_mapping(template, "metadata"), template["spec"]
    labels = _get_mapping(metadata, "labels")
    annotated, options = _parse_annotations(_get_mapping(metadata, "annotations"))
    name = (
        detect.DetectedValue(annotated["service"], "")
        if "service" in annotated
        else detect.detect_service(labels, workload.name)
    )
    if labels.get(SERVICE_KEY, name.value) != name.value:
        raise InjectionError(
            f"label {SERVICE_KEY} is {labels[SERVICE_KEY]}, but the service is {name.value}: remove the label"
        )
    if not name.value:
        raise InjectionError(f"cannot detect the service name: set the annotation {SERVICE_KEY}")
    version = detect.detect_version(labels, spec["containers"])
    if "service_version" in annotated:
        version = detect.DetectedValue(annotated["service_version"], "")
    port = None if "app_port" in annotated else detect.detect_port(spec["containers"])

    values = {"service": name.value, "service_version": version.value}
    if workload.kind != "Pod" and workload.name:
        values["workload"] = workload.name
    if port is not None:
        values["app_port"] = str(port.number)
        if health := detect.detect_health_path(port):
            values["app_health"] = health
    values["drain_timeout"] = f"{max(1, grace_seconds - EXIT_MARGIN_SECONDS)}s"
    if "sidecar-memory-limit" in options:
        values["max_memory"] = str(_parse_quantity(options["sidecar-memory-limit"]) // 2)
    if "127.0.0.1" in (_get_mapping(spec, "dnsConfig").get("nameservers") or ()):
        values["dns_port"] = "53"  # resolv.conf cannot specify a port
    values |= annotated
    settings = _validate_settings(values)
    if "drain_timeout" in annotated and settings.drain_timeout >= grace_seconds:
        raise InjectionError(
            f"grace period is {grace_seconds} s, but the sidecar takes up to {settings.drain_timeout:g} s to drain: "
            f"set terminationGracePeriodSeconds to {settings.drain_timeout + EXIT_MARGIN_SECONDS:g}"
        )
    if port is not None:
        port_description = f"port {port.number}" + (f" ({port.name})" if port.name else "")
    else:
        port_description = "no port (outbound calls only)" if settings.app_port is None else f"port {settings.app_port}"
    return _SidecarConfig(name, version, port_description, values, settings, options)


def _find_ignored_config(template: dict[str, Any], sidecar_config: _SidecarConfig) -> Iterator[str]:
    """Yield a warning for each part of the pod that looks like sidecar configuration but has no effect."""
    yield from map(_format_annotation_error, find_ineffective_settings(sidecar_config.settings))
    otel = [name for name in sidecar_config.values if name.startswith("otel_")]
    if otel and not any(name.endswith("_endpoint") for name in otel):
        yield (
            f"annotation {_annotation_key(otel[0])} has no effect "
            f"without {ANNOTATION_PREFIX}otel-exporter-otlp-endpoint"
        )
    metadata = _get_mapping(template, "metadata")
    for key in map(str, _get_mapping(metadata, "labels")):
        if key.startswith(ANNOTATION_PREFIX) and key not in (INJECT_KEY, SERVICE_KEY):
            yield f"label {key} has no effect: the sidecar is configured by annotations"
    for key in map(str, _get_mapping(metadata, "annotations")):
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
                name not in sidecar_config.values or sidecar_config.values[name] != values[variable]
            ):
                yield (
                    f"{variable} of container {container.get('name')} has no effect on the sidecar: "
                    f"use the annotation {_annotation_key(name)}"
                )


def _annotation_key(name: str) -> str:
    """Return the annotation key for a `Settings` field."""
    return ANNOTATION_PREFIX + name.replace("_", "-")


def _with_sidecar(
    template: dict[str, Any], sidecar_config: _SidecarConfig, defaults: SidecarDefaults
) -> tuple[dict[str, Any], list[str]]:
    """Return a copy of the template with the sidecar added, and a list of warnings."""
    new_template, settings = deepcopy(template), sidecar_config.settings
    preserved = [SERVICE_KEY] if SERVICE_KEY in _get_mapping(_get_mapping(template, "metadata"), "labels") else []
    metadata = _ensure_field(new_template, "metadata", {}, preserved, before="spec")
    _ensure_field(metadata, "labels", {}, preserved)[SERVICE_KEY] = sidecar_config.service.value
    annotations = _ensure_field(metadata, "annotations", {}, preserved)
    spec = new_template["spec"]
    warnings = _add_pre_stop_hooks(spec["containers"], settings, preserved)
    _allow_privileged_ports(spec, settings, preserved)
    container = _build_sidecar_container(sidecar_config, defaults)
    volumes = [{"name": SETTINGS_VOLUME, "secret": {"secretName": sidecar_config.secret}}]
    if settings.spool_dir is not None:
        spool = SPOOL_VOLUME
        if SPOOL_VOLUME not in {volume.get("name") for volume in spec.get("volumes") or ()}:
            spool = EPHEMERAL_SPOOL_VOLUME
            volumes.append({"name": spool, "emptyDir": {}})
        container["volumeMounts"].append({"name": spool, "mountPath": str(settings.spool_dir)})
    if defaults.native:
        _ensure_field(spec, "initContainers", [], preserved, before="containers").insert(0, container)
    else:
        if DEFAULT_CONTAINER_ANNOTATION in annotations:
            preserved.append(DEFAULT_CONTAINER_ANNOTATION)
        annotations.setdefault(DEFAULT_CONTAINER_ANNOTATION, str(spec["containers"][0].get("name")))
        spec["containers"].insert(0, container)
    _ensure_field(spec, "volumes", [], preserved).extend(volumes)
    annotations[INJECTED_ANNOTATION] = __version__
    if preserved:
        annotations[PRESERVED_ANNOTATION] = " ".join(preserved)
    return new_template, warnings


def _validate_structure(template: dict[str, Any]) -> None:
    """Check the types of the fields that this module reads. Kubernetes validates the rest."""
    spec, metadata = template.get("spec"), template.get("metadata")
    for parent, names, expected_type in (
        (template, ("metadata", "spec"), dict),
        (metadata, ("labels", "annotations"), dict),
        (spec, ("securityContext", "dnsConfig"), dict),
        (spec, ("containers", "initContainers", "volumes"), list),
    ):
        for name in names:
            value = (parent or {}).get(name)
            if value and not (
                isinstance(value, expected_type)
                and (expected_type is dict or all(isinstance(item, dict) for item in value))
            ):
                raise InjectionError(f"the pod's {name} field does not have the structure that Kubernetes expects")


def _check_injectable(spec: dict[str, Any], workload: Workload, defaults: SidecarDefaults) -> None:
    if not spec.get("containers"):
        raise InjectionError("the pod has no containers")
    if spec.get("hostNetwork"):
        raise InjectionError(
            "the pod uses hostNetwork, so other pods on the node could use its sidecar and their ports would collide: "
            f"remove hostNetwork, or exclude the pod from the mesh with the annotation {INJECT_KEY}: disabled"
        )
    existing_names = {
        (kind, str(item.get("name")))
        for field, kind in (("initContainers", "container"), ("containers", "container"), ("volumes", "volume"))
        for item in spec.get(field) or ()
    }
    for kind, name in sorted(
        existing_names
        & {("container", SIDECAR_CONTAINER), ("volume", SETTINGS_VOLUME), ("volume", EPHEMERAL_SPOOL_VOLUME)}
    ):
        raise InjectionError(f"the pod has a {kind} named {name} that `meshq inject` did not add: remove it")
    if not defaults.native and workload.kind in ("Job", "CronJob"):
        raise InjectionError("a Job with a classic sidecar never completes: use Kubernetes 1.29+ without --classic")


def _parse_annotations(annotations: dict[str, Any]) -> tuple[dict[str, str], dict[str, str]]:
    """Split the meshq annotations into sidecar settings (by field name) and injection options."""
    annotated: dict[str, str] = {}
    options: dict[str, str] = {}
    for key, value in annotations.items():
        if not key.startswith(ANNOTATION_PREFIX):
            continue
        name = key.removeprefix(ANNOTATION_PREFIX)
        if not isinstance(value, str):
            raise InjectionError(f'annotation values must be strings: write {key}: "{value}"')
        if key == INJECT_KEY and value.lower() not in ("enabled", "true", "disabled", "false"):
            raise InjectionError(f"annotation {key} is {value[:40]!r}: use enabled or disabled")
        if name in OPTION_ANNOTATIONS:
            options[name] = value
        elif name.replace("-", "_") in RULES or name.startswith("otel-"):
            annotated[name.replace("-", "_")] = value
        else:
            suggestions = get_close_matches(
                name, [*OPTION_ANNOTATIONS, *(rule.replace("_", "-") for rule in RULES)], n=1
            )
            raise InjectionError(
                f"unknown annotation {key}"
                + (f"; did you mean {ANNOTATION_PREFIX}{suggestions[0]}?" if suggestions else "")
            )
    return annotated, options


def _validate_settings(values: dict[str, str]) -> Settings:
    """Validate settings as the sidecar would, except TLS files (in the pod) and server URLs (in the Secret)."""
    placeholders = {"broker_url": "embedded:", "registry_url": "embedded:"}
    checkable = {name: value for name, value in values.items() if not name.startswith("tls_")}
    try:
        return load_settings({_env_var_name(name): value for name, value in (placeholders | checkable).items()})
    except InvalidSettingsError as error:
        raise InjectionError("; ".join(map(_format_annotation_error, error.errors))) from error


def _format_annotation_error(error: SettingError) -> str:
    return f"annotation {_annotation_key(error.location.removeprefix('MESHQ_').lower())}: {error.message}"


def _env_var_name(name: str) -> str:
    """Return the environment variable for a setting. OpenTelemetry variables have no `MESHQ_` prefix."""
    return name.upper() if name.startswith("otel_") else f"MESHQ_{name.upper()}"


def _add_pre_stop_hooks(containers: list[dict[str, Any]], settings: Settings, preserved: list[str]) -> list[str]:
    """Add preStop hooks that keep the app containers running until the sidecar has drained. Return warnings."""
    path, port = f"{DRAINED_PATH_PREFIX}{settings.drain_timeout:g}s", settings.admin_port
    warnings = []
    for container in containers:
        name = str(container.get("name"))
        existing_hook = _get_mapping(_get_mapping(container, "lifecycle"), "preStop")
        if not existing_hook:
            lifecycle = _ensure_field(container, "lifecycle", {}, preserved, f"lifecycle/{name}")
            lifecycle["preStop"] = {"httpGet": {"path": path, "port": port}}
        elif _is_drain_hook(existing_hook):
            preserved.append(f"preStop/{name}")
        else:
            warnings.append(
                f"container {name} keeps its own preStop hook; "
                f"the hook should wait for the response to GET {path} on port {port}"
            )
    return warnings


def _allow_privileged_ports(spec: dict[str, Any], settings: Settings, preserved: list[str]) -> None:
    """Allow the non-root sidecar to bind ports below 1024, using a sysctl that Kubernetes considers safe."""
    lowest_port = min(settings.port, settings.admin_port, settings.dns_port, *settings.intercept, *settings.host_ports)
    existing_sysctls = [
        item
        for item in _get_mapping(spec, "securityContext").get("sysctls") or ()
        if item.get("name") == UNPRIVILEGED_PORT_SYSCTL
    ]
    for sysctl in existing_sysctls:
        preserved.append(UNPRIVILEGED_PORT_SYSCTL)
        value = str(sysctl.get("value"))
        if value.isdecimal() and int(value) > lowest_port:
            raise InjectionError(
                f"sysctl {UNPRIVILEGED_PORT_SYSCTL} is {value}, but the sidecar listens on port {lowest_port}: "
                f"set it to {lowest_port}"
            )
    if not existing_sysctls and lowest_port < 1024:
        sysctls = _ensure_field(_ensure_field(spec, "securityContext", {}, preserved), "sysctls", [], preserved)
        sysctls.append({"name": UNPRIVILEGED_PORT_SYSCTL, "value": str(lowest_port)})


def _build_sidecar_container(sidecar_config: _SidecarConfig, defaults: SidecarDefaults) -> dict[str, Any]:
    values, settings, options = sidecar_config.values, sidecar_config.settings, sidecar_config.options
    resources: dict[str, dict[str, str]] = {"requests": {}, "limits": {}}
    for name, amount in (DEFAULT_RESOURCES | options).items():
        if name.endswith(("-request", "-limit")):
            _, resource, kind = name.split("-")
            resources[f"{kind}s"][resource] = amount
    liveness = {"httpGet": {"path": "/livez", "port": "meshq-admin"}}
    lifecycle: dict[str, Any] = {"preStop": {"exec": {"command": ["meshq-sidecar", "drain"]}}}
    if not defaults.native:  # the kubelet starts the next container only after this hook completes
        lifecycle = {"postStart": {"exec": {"command": ["meshq-sidecar", "wait"]}}, **lifecycle}
    env: list[dict[str, Any]] = [{"name": _env_var_name(name), "value": value} for name, value in values.items()]
    if "instance" not in values:
        env.append({"name": "MESHQ_INSTANCE", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}})
    return {
        "name": SIDECAR_CONTAINER,
        "image": options.get("sidecar-image", defaults.image),
        **({"restartPolicy": "Always"} if defaults.native else {}),
        "env": [*env, {"name": "MESHQ_CONFIG", "value": f"{SETTINGS_DIR}/{SETTINGS_FILE}"}],
        "ports": [{"name": "meshq-admin", "containerPort": settings.admin_port}],
        # Liveness, not readiness: the sidecar is ready only once the app is, and the app waits for this probe.
        "startupProbe": {**liveness, "periodSeconds": 1, "failureThreshold": 60},
        "livenessProbe": {**liveness, "periodSeconds": 10},
        "readinessProbe": {"httpGet": {"path": "/readyz", "port": "meshq-admin"}, "periodSeconds": 5},
        "lifecycle": lifecycle,
        "securityContext": {
            "runAsNonRoot": True,
            "runAsUser": SIDECAR_UID,
            "runAsGroup": SIDECAR_UID,
            "allowPrivilegeEscalation": False,
            "readOnlyRootFilesystem": True,
            "capabilities": {"drop": ["ALL"]},
            "seccompProfile": {"type": "RuntimeDefault"},
        },
        "resources": resources,
        "volumeMounts": [{"name": SETTINGS_VOLUME, "mountPath": SETTINGS_DIR, "readOnly": True}],
    }


def _parse_quantity(quantity: str) -> int:
    """Parse a Kubernetes memory quantity such as `256Mi` into bytes."""
    if not re.fullmatch(r"[0-9]{1,12}([KMG]i|[kMG])?", quantity):
        raise InjectionError(f"annotation {ANNOTATION_PREFIX}sidecar-memory-limit: use a whole number such as 256Mi")
    return parse_size(f"{quantity}B")


# --- Removal ----------------------------------------------------------------------------------------------------------


def uninject(template: dict[str, Any]) -> dict[str, Any]:
    """Return a copy of a pod template without the parts that `inject` added."""
    new_template = deepcopy(template)
    metadata, spec = new_template["metadata"], new_template["spec"]
    annotations, security = metadata["annotations"], _get_mapping(spec, "securityContext")
    fields = (
        *((security, "sysctls"), (spec, "securityContext"), (spec, "initContainers"), (spec, "volumes")),
        *((metadata, "labels"), (metadata, "annotations"), (new_template, "metadata")),
    )
    preserved = str(annotations.pop(PRESERVED_ANNOTATION, "")).split()
    preserved += [name for parent, name in fields if name in parent and not parent[name]]
    del annotations[INJECTED_ANNOTATION]
    if SERVICE_KEY not in preserved:
        _get_mapping(metadata, "labels").pop(SERVICE_KEY, None)
    if (
        any(container.get("name") == SIDECAR_CONTAINER for container in spec["containers"])
        and DEFAULT_CONTAINER_ANNOTATION not in preserved
    ):
        annotations.pop(DEFAULT_CONTAINER_ANNOTATION, None)
    _remove_items(spec, "initContainers", SIDECAR_CONTAINER)
    _remove_items(spec, "containers", SIDECAR_CONTAINER)
    _remove_items(spec, "volumes", SETTINGS_VOLUME, EPHEMERAL_SPOOL_VOLUME)
    if UNPRIVILEGED_PORT_SYSCTL not in preserved:
        _remove_items(security, "sysctls", UNPRIVILEGED_PORT_SYSCTL)
    for container in spec["containers"]:
        lifecycle = _get_mapping(container, "lifecycle")
        if _is_drain_hook(_get_mapping(lifecycle, "preStop")) and f"preStop/{container.get('name')}" not in preserved:
            del lifecycle["preStop"]
            _drop_empty(container, "lifecycle", f"lifecycle/{container.get('name')}", preserved)
    for parent, name in fields:
        _drop_empty(parent, name, name, preserved)
    return new_template


def _is_drain_hook(hook: dict[str, Any]) -> bool:
    """Return whether this is the preStop hook that `inject` adds to app containers."""
    return str(_get_mapping(hook, "httpGet").get("path")).startswith(DRAINED_PATH_PREFIX)


def _remove_items(parent: dict[str, Any], name: str, *item_names: str) -> None:
    if parent.get(name):
        parent[name] = [item for item in parent[name] if item.get("name") not in item_names]


def _drop_empty(parent: dict[str, Any], name: str, preserved_key: str, preserved: list[str]) -> None:
    if name in parent and not parent[name]:
        if preserved_key + NULL_SUFFIX in preserved:
            parent[name] = None
        elif preserved_key not in preserved:
            del parent[name]


# --- Helpers ----------------------------------------------------------------------------------------------------------


def _get_mapping(parent: dict[str, Any], name: str) -> dict[str, Any]:
    """Return a mapping field for reading, or an empty dict if it is missing or null."""
    mapping: dict[str, Any] = parent.get(name) or {}
    return mapping


def _ensure_field(
    parent: dict[str, Any], name: str, empty: Any, preserved: list[str], preserved_key: str = "", before: str = ""
) -> Any:
    """Return `parent[name]` for modification, setting it to `empty` if it is missing or empty.

    A missing field is inserted before the field `before`, or at the end. An existing empty field is recorded in
    `preserved`, so that `uninject` keeps it.
    """
    if not parent.get(name):
        if name in parent:
            preserved.append((preserved_key or name) + (NULL_SUFFIX if parent[name] is None else ""))
        following = (
            {key: parent.pop(key) for key in list(parent)[list(parent).index(before) :]} if before in parent else {}
        )
        if name in following:  # the field already follows `before`, so keep its position
            following[name] = empty
        else:
            parent[name] = empty
        parent.update(following)
    return parent[name]
