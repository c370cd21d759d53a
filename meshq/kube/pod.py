"""Adds a sidecar to a pod template, or removes it. Templates are plain dicts.

`uninject` recognises injected parts by name. The annotation `meshq.io/kept` lists the parts that look injected but were
in the original (mostly empty fields), and the original value of a raised grace period, so that `uninject`
restores the original manifest exactly.
"""

import json
from collections.abc import Iterator, Mapping, Sequence
from copy import deepcopy
from typing import Any, NamedTuple

from meshq import __version__
from meshq.core.blobs import parse_blob_url
from meshq.core.names import Version
from meshq.kube.detect import JOB_KINDS, NO_CONTEXT, DetectionContext, PreviousInjection, Workload
from meshq.kube.sidecar_config import (
    INJECT_METADATA_KEY,
    INJECTED_ANNOTATION,
    PRESERVED_ANNOTATION,
    SERVICE_METADATA_KEY,
    WARNINGS_ANNOTATION,
    InjectionError,
    SidecarConfig,
    env_var_name,
    find_ignored_config,
    get_capture_choice,
    get_mapping,
    resolve_sidecar_config,
)
from meshq.settings import Settings

DEFAULT_CONTAINER_ANNOTATION = "kubectl.kubernetes.io/default-container"
SIDECAR_CONTAINER = "meshq"
CAPTURE_CONTAINER = "meshq-init"
CAPTURE_COMMAND = "nft -f /usr/share/meshq/capture.nft || echo 'the pod starts without capturing calls' >&2"
SETTINGS_VOLUME = "meshq-settings"
SPOOL_VOLUME = "meshq-spool"
EPHEMERAL_SPOOL_VOLUME = "meshq-spool-of-pod"
BLOB_VOLUME = "meshq-blobs"
CACHE_VOLUME = "meshq-cache"
CACHE_DIR = "/var/cache/meshq"
CACHE_EMPTY_DIR = {"medium": "Memory", "sizeLimit": "64Mi"}
"""The volume for the snapshot cache. It holds the largest snapshot twice, because the file is replaced atomically.

It is in memory, because the cluster autoscaler does not evict a pod that has an emptyDir on disk.
"""
LABELS_VOLUME = "meshq-labels"
LABELS_DIR = "/etc/meshq-pod"
LABELS_FILE = "labels"
INJECTED_VOLUMES = (SETTINGS_VOLUME, EPHEMERAL_SPOOL_VOLUME, CACHE_VOLUME, LABELS_VOLUME)
SETTINGS_DIR = "/etc/meshq"
SETTINGS_FILE = "sidecar.yaml"
UNPRIVILEGED_PORT_SYSCTL = "net.ipv4.ip_unprivileged_port_start"
NULL_SUFFIX = "=null"
"""Marks a field whose original value was null in the `meshq.io/kept` annotation, which `uninject` reads."""
DRAINED_PATH_PREFIX = "/drained?timeout="

GRACE_PERIOD_FIELD = "terminationGracePeriodSeconds"
DEFAULT_GRACE_PERIOD_SECONDS = 30
"""The default `terminationGracePeriodSeconds`."""
PROBE_TIMEOUT_SECONDS = 5
"""The timeout of the sidecar's own probes. With the default of 1 s, a busy sidecar would make its pod unready."""
SIDECAR_UID = 65532
"""The user and group of the sidecar's image."""
DEFAULT_RESOURCES = {"sidecar-cpu-request": "50m", "sidecar-memory-request": "64Mi", "sidecar-memory-limit": "256Mi"}
"""The CPU request covers 20 calls a second with a margin (docs/how-to/production-checklist.md#size-the-sidecars)."""


class SidecarDefaults(NamedTuple):
    """Injection options that apply to all pods."""

    image: str = f"meshq-sidecar:{__version__}"
    native: bool = True
    """Whether the sidecar is a restartable init container, which needs Kubernetes 1.29 or later."""
    requires_secret: bool = True
    """Whether the pod waits for the sidecar's Secret. If not, the app starts and only the sidecar waits."""
    installs_capture_rules: bool = False
    """Whether an init container installs the rules of transparent capture, for which it needs NET_ADMIN."""
    is_strict: bool = False
    """Whether the namespace has `meshq.io/capture: strict`."""


class InjectedPod(NamedTuple):
    """A pod template with its sidecar, and a summary and warnings for the user."""

    template: dict[str, Any]
    service: str
    version: Version
    summary: str
    warnings: list[str]
    lacks_service: bool
    """Whether the app has a port and takes its name from its labels, because no Kubernetes Service selects it."""


def is_injected(template: dict[str, Any]) -> bool:
    return INJECTED_ANNOTATION in get_mapping(get_mapping(template, "metadata"), "annotations")


def is_disabled(template: dict[str, Any]) -> bool:
    """Return whether an annotation or a label disables injection."""
    metadata = get_mapping(template, "metadata")
    return any(
        str(get_mapping(metadata, field).get(INJECT_METADATA_KEY)).lower() in ("disabled", "false")
        for field in ("labels", "annotations")
    )


def get_sidecar_environment(template: Mapping[str, Any]) -> dict[str, str]:
    """Return the variables of the pod's sidecar, if it has one. A variable with `valueFrom` has the value ""."""
    spec = template.get("spec") or {}
    for container in (*(spec.get("initContainers") or ()), *(spec.get("containers") or ())):
        if container.get("name") == SIDECAR_CONTAINER:
            return {entry.get("name"): str(entry.get("value") or "") for entry in container.get("env") or ()}
    return {}


def get_previous_injection(template: dict[str, Any]) -> PreviousInjection | None:
    """Return the service name and app ports of the pod's sidecar, or None if it has no sidecar."""
    environment = get_sidecar_environment(template)
    if "MESHQ_SERVICE" not in environment:
        return None
    texts = (environment.get(name, "") for name in ("MESHQ_APP_PORT", "MESHQ_APP_GRPC_PORT"))
    port, grpc_port = (int(text) if text.isdecimal() and len(text) <= 5 else None for text in texts)
    return PreviousInjection(environment["MESHQ_SERVICE"], port, grpc_port)


def identify_service(
    workload: Workload, template: dict[str, Any], services: Sequence[Mapping[str, Any]]
) -> tuple[str, Version] | None:
    """Return the service name and version that the workload's next pod gets, even if it has no pods now.

    The caller must check that injection is enabled for the pod or its namespace, unless `is_injected(template)`.

    Args:
        workload: The workload's kind and name.
        template: Its pod template, with or without a sidecar from `meshq inject`.
        services: The Kubernetes Services in its namespace.

    Returns:
        The name and the version, or None if the pod would get no sidecar.
    """
    context = DetectionContext(services)
    if is_injected(template):
        context = DetectionContext(previous=get_previous_injection(template))
        template = uninject(template)
    elif is_disabled(template):
        return None
    try:
        injected_pod = inject(template, workload, SidecarDefaults(), context)
    except InjectionError:
        return None
    return injected_pod.service, injected_pod.version


# --- Injection --------------------------------------------------------------------------------------------------------


def inject(
    template: dict[str, Any], workload: Workload, defaults: SidecarDefaults, context: DetectionContext = NO_CONTEXT
) -> InjectedPod:
    """Return a copy of a pod template with a sidecar added. The template must not have one already.

    Raises:
        UnsuitablePodError: The pod did not ask for a sidecar, and is unlikely to have a use for one.
        InjectionError: The pod cannot have a sidecar, or its meshq annotations are invalid.
    """
    _validate_structure(template)
    _check_injectable(get_mapping(template, "spec"), workload, defaults)
    original_grace_seconds = _get_grace_seconds(template["spec"])
    sidecar_config = resolve_sidecar_config(template, workload, original_grace_seconds, context)
    grace_seconds = sidecar_config.grace_seconds
    new_template, warnings = _with_sidecar(template, sidecar_config, defaults)
    warnings += [*sidecar_config.warnings, *find_ignored_config(template, sidecar_config)]
    if grace_seconds <= sidecar_config.settings.drain_timeout:
        warnings.append(f"terminationGracePeriodSeconds of {grace_seconds} leaves in-flight requests no time to finish")
    summary = (
        f"service {sidecar_config.service}, version {sidecar_config.version}, {sidecar_config.port_description}, "
        f"settings from Secret {sidecar_config.secret_name}"
    )
    if grace_seconds > original_grace_seconds:
        summary += f", {GRACE_PERIOD_FIELD} raised to {grace_seconds}"
    return InjectedPod(
        template=new_template,
        service=sidecar_config.service.value,
        version=sidecar_config.settings.service_version,
        summary=summary,
        warnings=warnings,
        lacks_service=sidecar_config.lacks_service,
    )


def _with_sidecar(
    template: dict[str, Any], sidecar_config: SidecarConfig, defaults: SidecarDefaults
) -> tuple[dict[str, Any], list[str]]:
    """Return a copy of the template with the sidecar added, and a list of warnings."""
    new_template = deepcopy(template)
    settings = sidecar_config.settings
    preserved_fields = (
        [SERVICE_METADATA_KEY]
        if SERVICE_METADATA_KEY in get_mapping(get_mapping(template, "metadata"), "labels")
        else []
    )
    metadata = _ensure_field(
        new_template, "metadata", empty_value={}, preserved_fields=preserved_fields, before_field="spec"
    )
    _ensure_field(metadata, "labels", empty_value={}, preserved_fields=preserved_fields)[SERVICE_METADATA_KEY] = (
        sidecar_config.service.value
    )
    annotations = _ensure_field(metadata, "annotations", empty_value={}, preserved_fields=preserved_fields)
    spec = new_template["spec"]
    warnings = _add_pre_stop_hooks(spec["containers"], settings, preserved_fields)
    _allow_privileged_ports(spec, settings, preserved_fields)
    container = _build_sidecar_container(sidecar_config, defaults, spec)
    volumes: list[dict[str, Any]] = [{"name": SETTINGS_VOLUME, "secret": {"secretName": sidecar_config.secret_name}}]
    if not defaults.requires_secret:
        volumes[0]["secret"]["optional"] = True
        container["env"].append({"name": env_var_name("wait_for_config"), "value": "true"})
    # Otherwise the sidecar runs as the pod's user, the user that OpenShift assigns, or the image's user.
    if get_mapping(spec, "securityContext").get("runAsUser") == 0:
        container["securityContext"] |= {"runAsUser": SIDECAR_UID, "runAsGroup": SIDECAR_UID}
    if blob_secret := sidecar_config.injection_options.get("blob-secret"):
        container["envFrom"] = [{"secretRef": {"name": blob_secret}}]
    own_volumes = {volume.get("name") for volume in spec.get("volumes") or ()}
    if settings.blob_url and not (location := parse_blob_url(settings.blob_url)).bucket:
        if BLOB_VOLUME not in own_volumes:
            raise InjectionError(
                f"the object store is the directory {location.path}, but the pod has no volume for it: "
                f"add a ReadWriteMany volume named {BLOB_VOLUME}, or use an s3:// URL"
            )
        container["volumeMounts"].append({"name": BLOB_VOLUME, "mountPath": location.path})
    if settings.spool_dir is not None:
        spool_volume_name = SPOOL_VOLUME
        if SPOOL_VOLUME not in own_volumes:
            spool_volume_name = EPHEMERAL_SPOOL_VOLUME
            volumes.append({"name": spool_volume_name, "emptyDir": {}})
        container["volumeMounts"].append({"name": spool_volume_name, "mountPath": str(settings.spool_dir)})
    else:  # a spool directory also holds the snapshot cache
        volumes.append({"name": CACHE_VOLUME, "emptyDir": dict(CACHE_EMPTY_DIR)})
        container["volumeMounts"].append({"name": CACHE_VOLUME, "mountPath": CACHE_DIR})
        container["env"].append({"name": "XDG_CACHE_HOME", "value": CACHE_DIR})
    labels_item = {"path": LABELS_FILE, "fieldRef": {"fieldPath": "metadata.labels"}}
    volumes.append({"name": LABELS_VOLUME, "downwardAPI": {"items": [labels_item]}})
    container["volumeMounts"].append({"name": LABELS_VOLUME, "mountPath": LABELS_DIR, "readOnly": True})
    container["env"].append({"name": env_var_name("labels"), "value": f"{LABELS_DIR}/{LABELS_FILE}"})
    if defaults.native:
        _ensure_field(
            spec, "initContainers", empty_value=[], preserved_fields=preserved_fields, before_field="containers"
        ).insert(0, container)
    else:
        if DEFAULT_CONTAINER_ANNOTATION in annotations:
            preserved_fields.append(DEFAULT_CONTAINER_ANNOTATION)
        annotations.setdefault(DEFAULT_CONTAINER_ANNOTATION, str(spec["containers"][0].get("name")))
        spec["containers"].insert(0, container)
    capture = get_capture_choice(metadata)
    if defaults.is_strict and capture != "disabled":
        capture = "strict"
    if capture in ("strict", "disabled"):
        container["env"].append({"name": env_var_name("capture"), "value": capture})
    if defaults.installs_capture_rules and capture != "disabled":
        init_containers = _ensure_field(
            spec, "initContainers", empty_value=[], preserved_fields=preserved_fields, before_field="containers"
        )
        init_containers.insert(0, _build_capture_container(container))
    _ensure_field(spec, "volumes", empty_value=[], preserved_fields=preserved_fields).extend(volumes)
    if sidecar_config.grace_seconds > _get_grace_seconds(spec):
        _raise_grace_period(spec, sidecar_config.grace_seconds, preserved_fields)
    annotations[INJECTED_ANNOTATION] = __version__
    if preserved_fields:
        annotations[PRESERVED_ANNOTATION] = " ".join(preserved_fields)
    return new_template, warnings


def _get_grace_seconds(spec: dict[str, Any]) -> int:
    grace_seconds = spec.get(GRACE_PERIOD_FIELD)
    return grace_seconds if isinstance(grace_seconds, int) else DEFAULT_GRACE_PERIOD_SECONDS


def _raise_grace_period(spec: dict[str, Any], grace_seconds: int, preserved_fields: list[str]) -> None:
    """Raise the pod's grace period, but keep the original one for restarts after a failed probe."""
    probe_seconds = max(1, _get_grace_seconds(spec))  # Kubernetes rejects 0 for a probe
    for key, probe in _iter_restarting_probes(spec):
        if GRACE_PERIOD_FIELD in probe:
            preserved_fields.append(key)
        else:
            probe[GRACE_PERIOD_FIELD] = probe_seconds
    original = json.dumps(spec[GRACE_PERIOD_FIELD]) if GRACE_PERIOD_FIELD in spec else ""
    preserved_fields.append(f"{GRACE_PERIOD_FIELD}={original}")
    spec[GRACE_PERIOD_FIELD] = grace_seconds


def _iter_restarting_probes(spec: dict[str, Any]) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield each probe whose failure restarts a container, with its key for the `meshq.io/kept` annotation."""
    for container in (*(spec.get("initContainers") or ()), *spec["containers"]):
        for name in ("livenessProbe", "startupProbe"):
            if isinstance(probe := container.get(name), dict):
                yield f"{name}/{container.get('name')}", probe


def _validate_structure(template: dict[str, Any]) -> None:
    """Check the types of the fields that this module reads. Kubernetes validates the rest."""
    spec = template.get("spec")
    metadata = template.get("metadata")
    for parent, names, expected_type in (
        (template, ("metadata", "spec"), dict),
        (metadata, ("labels", "annotations"), dict),
        (spec, ("securityContext", "dnsConfig", "os", "nodeSelector"), dict),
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
            f"remove hostNetwork, or exclude the pod from the mesh with the annotation {INJECT_METADATA_KEY}: disabled"
        )
    if "windows" in (get_mapping(spec, "os").get("name"), get_mapping(spec, "nodeSelector").get("kubernetes.io/os")):
        raise InjectionError(
            f"the sidecar does not run on Windows: exclude the pod with the annotation {INJECT_METADATA_KEY}: disabled"
        )
    existing_names = {
        (kind, str(item.get("name")))
        for field, kind in (("initContainers", "container"), ("containers", "container"), ("volumes", "volume"))
        for item in spec.get(field) or ()
    }
    for kind, name in sorted(
        existing_names
        & {
            ("container", SIDECAR_CONTAINER),
            ("container", CAPTURE_CONTAINER),
            *(("volume", name) for name in INJECTED_VOLUMES),
        }
    ):
        raise InjectionError(f"the pod has a {kind} named {name} that `meshq inject` did not add: remove it")
    if not defaults.native and workload.kind in JOB_KINDS:
        raise InjectionError("a Job with a classic sidecar never completes: use Kubernetes 1.29+ without --classic")


def _add_pre_stop_hooks(containers: list[dict[str, Any]], settings: Settings, preserved_fields: list[str]) -> list[str]:
    """Add preStop hooks that keep the app containers running until the sidecar has drained. Return any warnings."""
    path = f"{DRAINED_PATH_PREFIX}{settings.drain_timeout:g}s"
    port = settings.admin_port
    warnings = []
    for container in containers:
        name = str(container.get("name"))
        existing_hook = get_mapping(get_mapping(container, "lifecycle"), "preStop")
        if not existing_hook:
            lifecycle = _ensure_field(
                container,
                "lifecycle",
                empty_value={},
                preserved_fields=preserved_fields,
                preserved_key=f"lifecycle/{name}",
            )
            lifecycle["preStop"] = {"httpGet": {"path": path, "port": port}}
        elif _is_drain_hook(existing_hook):
            preserved_fields.append(f"preStop/{name}")
        else:
            warnings.append(
                f"container {name} keeps its own preStop hook; "
                f"the hook should wait for the response to GET {path} on port {port}"
            )
    return warnings


def _allow_privileged_ports(spec: dict[str, Any], settings: Settings, preserved_fields: list[str]) -> None:
    """Allow the non-root sidecar to bind ports below 1024, using a sysctl that Kubernetes considers safe."""
    lowest_port = min(settings.port, settings.admin_port, settings.dns_port, *settings.intercept, *settings.host_ports)
    existing_sysctls = [
        item
        for item in get_mapping(spec, "securityContext").get("sysctls") or ()
        if item.get("name") == UNPRIVILEGED_PORT_SYSCTL
    ]
    for sysctl in existing_sysctls:
        preserved_fields.append(UNPRIVILEGED_PORT_SYSCTL)
        value = str(sysctl.get("value"))
        if value.isdecimal() and int(value) > lowest_port:
            raise InjectionError(
                f"sysctl {UNPRIVILEGED_PORT_SYSCTL} is {value}, but the sidecar listens on port {lowest_port}: "
                f"set it to {lowest_port}"
            )
    if not existing_sysctls and lowest_port < 1024:
        sysctls = _ensure_field(
            _ensure_field(spec, "securityContext", empty_value={}, preserved_fields=preserved_fields),
            "sysctls",
            empty_value=[],
            preserved_fields=preserved_fields,
        )
        sysctls.append({"name": UNPRIVILEGED_PORT_SYSCTL, "value": str(lowest_port)})


def _build_sidecar_container(
    sidecar_config: SidecarConfig, defaults: SidecarDefaults, spec: dict[str, Any]
) -> dict[str, Any]:
    values = sidecar_config.raw_settings
    settings = sidecar_config.settings
    options = sidecar_config.injection_options
    resources: dict[str, dict[str, str]] = {"requests": {}, "limits": {}}
    for name, amount in (DEFAULT_RESOURCES | options).items():
        if name.endswith(("-request", "-limit")):
            _, resource, kind = name.split("-")
            resources[f"{kind}s"][resource] = amount
    # The app's hook waits only briefly for the drain to begin. On a saturated node, starting Python takes longer than
    # that, so a signal is used wherever the sidecar is process 1.
    is_process_1 = not (spec.get("shareProcessNamespace") or spec.get("hostPID"))
    drain_command = ["sh", "-c", "kill -USR1 1"] if is_process_1 else ["meshq-sidecar", "drain"]
    lifecycle: dict[str, Any] = {"preStop": {"exec": {"command": drain_command}}}
    if not defaults.native:  # the kubelet starts the next container only after this hook completes
        lifecycle = {"postStart": {"exec": {"command": ["meshq-sidecar", "wait"]}}, **lifecycle}
    env: list[dict[str, Any]] = [{"name": env_var_name(name), "value": value} for name, value in values.items()]
    env.append({"name": "MESHQ_NAMESPACE", "valueFrom": {"fieldRef": {"fieldPath": "metadata.namespace"}}})
    if "app_port" in values and "pod_ips" not in values:
        env.append({"name": "MESHQ_POD_IPS", "valueFrom": {"fieldRef": {"fieldPath": "status.podIPs"}}})
    if "instance" not in values:
        env.append({"name": "MESHQ_INSTANCE", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}})
    return {
        "name": SIDECAR_CONTAINER,
        "image": options.get("sidecar-image", defaults.image),
        **({"restartPolicy": "Always"} if defaults.native else {}),
        "env": [*env, {"name": "MESHQ_CONFIG", "value": f"{SETTINGS_DIR}/{SETTINGS_FILE}"}],
        "ports": [{"name": "meshq-admin", "containerPort": settings.admin_port}],
        # The sidecar delays the app by up to 40 s: 20 s for its settings, and 20 s for the broker and the registry.
        "startupProbe": {**_build_probe("/startupz", period_seconds=1), "failureThreshold": 120},
        "livenessProbe": _build_probe("/livez", period_seconds=10),
        "readinessProbe": _build_probe("/readyz/pod", period_seconds=5),
        "lifecycle": lifecycle,
        "securityContext": {
            "runAsNonRoot": True,
            "allowPrivilegeEscalation": False,
            "readOnlyRootFilesystem": True,
            "capabilities": {"drop": ["ALL"]},
            "seccompProfile": {"type": "RuntimeDefault"},
        },
        "resources": resources,
        "volumeMounts": [{"name": SETTINGS_VOLUME, "mountPath": SETTINGS_DIR, "readOnly": True}],
    }


def _build_capture_container(sidecar: dict[str, Any]) -> dict[str, Any]:
    """It has the sidecar's resources, which a ResourceQuota may demand, and which add nothing to the pod's total."""
    privileges = {"runAsNonRoot": False, "runAsUser": 0, "capabilities": {"drop": ["ALL"], "add": ["NET_ADMIN"]}}
    return {
        "name": CAPTURE_CONTAINER,
        "image": sidecar["image"],
        "command": ["sh", "-c", CAPTURE_COMMAND],
        "securityContext": deepcopy(sidecar["securityContext"]) | privileges,
        "resources": deepcopy(sidecar["resources"]),
    }


def _build_probe(path: str, period_seconds: int) -> dict[str, Any]:
    return {
        "httpGet": {"path": path, "port": "meshq-admin"},
        "periodSeconds": period_seconds,
        "timeoutSeconds": PROBE_TIMEOUT_SECONDS,
    }


# --- Removal ----------------------------------------------------------------------------------------------------------


def uninject(template: dict[str, Any]) -> dict[str, Any]:
    """Return a copy of a pod template without the parts that `inject` added."""
    new_template = deepcopy(template)
    metadata = new_template["metadata"]
    spec = new_template["spec"]
    annotations = metadata["annotations"]
    security_context = get_mapping(spec, "securityContext")
    fields = (
        *((security_context, "sysctls"), (spec, "securityContext"), (spec, "initContainers"), (spec, "volumes")),
        *((metadata, "labels"), (metadata, "annotations"), (new_template, "metadata")),
    )
    preserved_fields = str(annotations.pop(PRESERVED_ANNOTATION, "")).split()
    preserved_fields += [name for parent, name in fields if name in parent and not parent[name]]
    del annotations[INJECTED_ANNOTATION]
    annotations.pop(WARNINGS_ANNOTATION, None)
    if SERVICE_METADATA_KEY not in preserved_fields:
        get_mapping(metadata, "labels").pop(SERVICE_METADATA_KEY, None)
    if (
        any(container.get("name") == SIDECAR_CONTAINER for container in spec["containers"])
        and DEFAULT_CONTAINER_ANNOTATION not in preserved_fields
    ):
        annotations.pop(DEFAULT_CONTAINER_ANNOTATION, None)
    _remove_items(spec, "initContainers", SIDECAR_CONTAINER, CAPTURE_CONTAINER)
    _remove_items(spec, "containers", SIDECAR_CONTAINER)
    _remove_items(spec, "volumes", *INJECTED_VOLUMES)
    _restore_grace_period(spec, preserved_fields)
    if UNPRIVILEGED_PORT_SYSCTL not in preserved_fields:
        _remove_items(security_context, "sysctls", UNPRIVILEGED_PORT_SYSCTL)
    for container in spec["containers"]:
        lifecycle = get_mapping(container, "lifecycle")
        if (
            _is_drain_hook(get_mapping(lifecycle, "preStop"))
            and f"preStop/{container.get('name')}" not in preserved_fields
        ):
            del lifecycle["preStop"]
            _drop_empty_field(container, "lifecycle", f"lifecycle/{container.get('name')}", preserved_fields)
    for parent, name in fields:
        _drop_empty_field(parent, name, name, preserved_fields)
    return new_template


def _restore_grace_period(spec: dict[str, Any], preserved_fields: list[str]) -> None:
    """Undo `_raise_grace_period`, if the injection called it."""
    for entry in preserved_fields:
        name, _, original = entry.partition("=")
        if name != GRACE_PERIOD_FIELD:
            continue
        if original:
            spec[name] = int(original) if original.isdecimal() else None
        else:
            spec.pop(name, None)
        for key, probe in _iter_restarting_probes(spec):
            if key not in preserved_fields:
                probe.pop(name, None)


def _is_drain_hook(hook: dict[str, Any]) -> bool:
    """Return whether this is the preStop hook that `inject` adds to app containers."""
    return str(get_mapping(hook, "httpGet").get("path")).startswith(DRAINED_PATH_PREFIX)


def _remove_items(parent: dict[str, Any], name: str, *item_names: str) -> None:
    if parent.get(name):
        parent[name] = [item for item in parent[name] if item.get("name") not in item_names]


def _drop_empty_field(parent: dict[str, Any], name: str, preserved_key: str, preserved_fields: list[str]) -> None:
    if name in parent and not parent[name]:
        if preserved_key + NULL_SUFFIX in preserved_fields:
            parent[name] = None
        elif preserved_key not in preserved_fields:
            del parent[name]


# --- Helpers ----------------------------------------------------------------------------------------------------------


def _ensure_field(
    parent: dict[str, Any],
    name: str,
    empty_value: Any,
    preserved_fields: list[str],
    preserved_key: str = "",
    before_field: str = "",
) -> Any:
    """Return `parent[name]` for modification, setting it to `empty_value` if it is missing or empty.

    A missing field is inserted before the field `before_field`, or at the end. An existing empty field is recorded in
    `preserved_fields`, so that `uninject` keeps it.
    """
    if not parent.get(name):
        if name in parent:
            preserved_fields.append((preserved_key or name) + (NULL_SUFFIX if parent[name] is None else ""))
        following_fields = (
            {key: parent.pop(key) for key in list(parent)[list(parent).index(before_field) :]}
            if before_field in parent
            else {}
        )
        if name in following_fields:  # the field already follows `before_field`, so keep its position
            following_fields[name] = empty_value
        else:
            parent[name] = empty_value
        parent.update(following_fields)
    return parent[name]
