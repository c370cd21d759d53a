"""Adds a sidecar to a pod template, and removes it again. Templates are plain dicts.

`uninject` recognises the added parts by name. The annotation `meshq.io/kept` lists the parts that look added but were
there before, mostly empty fields, so that `uninject` restores exactly the original manifest.
"""

import re
from collections.abc import Iterator
from copy import deepcopy
from difflib import get_close_matches
from typing import Any, NamedTuple

from meshq import __version__
from meshq.core.units import parse_size
from meshq.kube import detect as found
from meshq.settings import BadSettings, SettingFault, Settings, load
from meshq.settings.ignored import ineffective_settings, misplaced_variables
from meshq.settings.loader import RULES

PREFIX = "meshq.io/"
INJECT, INJECTED, KEPT, SERVICE = (PREFIX + name for name in ("inject", "injected", "kept", "service"))
DEFAULT_CONTAINER = "kubectl.kubernetes.io/default-container"
CONTAINER = "meshq"
VOLUME, SPOOL, OWN_SPOOL = "meshq-settings", "meshq-spool", "meshq-spool-of-pod"
SETTINGS = "/etc/meshq"
FILE = "sidecar.yaml"
UNPRIVILEGED = "net.ipv4.ip_unprivileged_port_start"
NULL = "=null"
"""In `meshq.io/kept`, the suffix of a field that was null."""
DRAINED = "/drained?timeout="

USUAL_GRACE = 30
"""The default `terminationGracePeriodSeconds`."""
AFTER_DRAIN = 5
"""Seconds of the grace period reserved for the app and the sidecar to exit after draining."""
USER = 65532

OPTIONS = {
    "inject": "`disabled` leaves the pod as it is",
    "secret": "the Secret with the sidecar's settings; by default `meshq-` and the service",
    "sidecar-image": "the sidecar's image",
    "sidecar-cpu-request": "by default `50m`",
    "sidecar-cpu-limit": "by default none: a limit slows calls down long before the node is busy",
    "sidecar-memory-request": "by default `64Mi`",
    "sidecar-memory-limit": "by default `256Mi`; half of it is `MESHQ_MAX_MEMORY`",
}
"""Annotations besides those of the settings."""
DEFAULTS = {"sidecar-cpu-request": "50m", "sidecar-memory-request": "64Mi", "sidecar-memory-limit": "256Mi"}


class NotInjected(ValueError):
    """The pod cannot have a sidecar as it is; the message says why and what to do."""


class SidecarChoice(NamedTuple):
    """The defaults for all pods."""

    image: str = f"meshq-sidecar:{__version__}"
    native: bool = True
    """Whether the sidecar is a restartable init container, which needs Kubernetes 1.29 or later."""


class Workload(NamedTuple):
    """The owner of pods."""

    kind: str
    name: str
    """Empty if Kubernetes generates the name."""


class Injected(NamedTuple):
    template: dict[str, Any]
    service: str
    major: int
    summary: str
    warnings: list[str]


def is_injected(template: dict[str, Any]) -> bool:
    return INJECTED in _map(_map(template, "metadata"), "annotations")


def is_disabled(template: dict[str, Any]) -> bool:
    """Whether an annotation or a label disables injection."""
    metadata = _map(template, "metadata")
    return any(
        str(_map(metadata, field).get(INJECT)).lower() in ("disabled", "false") for field in ("labels", "annotations")
    )


# --- in ---------------------------------------------------------------------------------------------------------------------


def inject(template: dict[str, Any], workload: Workload, choice: SidecarChoice) -> Injected:
    """`template` must not have a sidecar yet. Raises NotInjected."""
    _check_form(template)
    _check(_map(template, "spec"), workload, choice)
    grace = template["spec"].get("terminationGracePeriodSeconds")
    if not isinstance(grace, int):
        grace = USUAL_GRACE
    wanted = _wanted(template, workload, grace)
    new, warnings = _with_sidecar(template, wanted, choice)
    warnings += _ignored(template, wanted)
    if grace <= AFTER_DRAIN:
        warnings.append(f"terminationGracePeriodSeconds of {grace} leaves running requests no time to finish")
    said = f"service {wanted.service}, version {wanted.version}, {wanted.port}, settings from Secret {wanted.secret}"
    return Injected(new, wanted.service.value, wanted.settings.service_version.major, said, warnings)


class _Wanted(NamedTuple):
    """The sidecar that the pod should have, by its annotations and the rest of its manifest."""

    service: found.Found
    version: found.Found
    port: str
    """A description for the summary."""
    values: dict[str, str]
    """The settings, by field name."""
    settings: Settings
    options: dict[str, str]
    """The annotations that are not settings."""

    @property
    def secret(self) -> str:
        return self.options.get("secret", f"meshq-{self.service.value}")


def _wanted(template: dict[str, Any], workload: Workload, grace: int) -> _Wanted:
    """Raises NotInjected."""
    metadata, spec = _map(template, "metadata"), template["spec"]
    labels = _map(metadata, "labels")
    given, options = _annotations(_map(metadata, "annotations"))
    name = found.Found(given["service"], "") if "service" in given else found.service(labels, workload.name)
    if labels.get(SERVICE, name.value) != name.value:
        raise NotInjected(
            f"its label {SERVICE} is {labels[SERVICE]}, which should be {name.value}: leave the label out"
        )
    if not name.value:
        raise NotInjected(f"its service has no name: give it the annotation {SERVICE}")
    version = found.version(labels, spec["containers"])
    if "service_version" in given:
        version = found.Found(given["service_version"], "")
    port = None if "app_port" in given else found.port(spec["containers"])

    values = {"service": name.value, "service_version": version.value}
    if workload.kind != "Pod" and workload.name:
        values["workload"] = workload.name
    if port is not None:
        values["app_port"] = str(port.number)
        if health := found.health(port):
            values["app_health"] = health
    values["drain_timeout"] = f"{max(1, grace - AFTER_DRAIN)}s"
    if "sidecar-memory-limit" in options:
        values["max_memory"] = str(_bytes(options["sidecar-memory-limit"]) // 2)
    if "127.0.0.1" in (_map(spec, "dnsConfig").get("nameservers") or ()):
        values["dns_port"] = "53"  # resolv.conf cannot name another port
    values |= given
    settings = _checked(values)
    if "drain_timeout" in given and settings.drain_timeout >= grace:
        raise NotInjected(
            f"it has {grace} s to end, and its sidecar takes up to {settings.drain_timeout:g} s to drain: "
            f"set terminationGracePeriodSeconds to {settings.drain_timeout + AFTER_DRAIN:g}"
        )
    if port is not None:
        at = f"port {port.number}" + (f" ({port.name})" if port.name else "")
    else:
        at = "no port: it only calls out" if settings.app_port is None else f"port {settings.app_port}"
    return _Wanted(name, version, at, values, settings, options)


def _ignored(template: dict[str, Any], wanted: _Wanted) -> Iterator[str]:
    """A warning for each part of the pod that looks like sidecar configuration but has no effect."""
    yield from map(_as_annotation, ineffective_settings(wanted.settings))
    otel = [name for name in wanted.values if name.startswith("otel_")]
    if otel and not any(name.endswith("_endpoint") for name in otel):
        yield f"annotation {_annotation(otel[0])} has no effect without {PREFIX}otel-exporter-otlp-endpoint"
    metadata = _map(template, "metadata")
    for key in map(str, _map(metadata, "labels")):
        if key.startswith(PREFIX) and key not in (INJECT, SERVICE):
            yield f"label {key} has no effect: the sidecar is configured by annotations"
    for key in map(str, _map(metadata, "annotations")):
        prefix, slash, name = key.partition("/")
        if slash and "meshq" in prefix.split(".") and not key.startswith(PREFIX):
            yield f"annotation {key} has no effect; did you mean {PREFIX}{name}?"
    for container in template["spec"]["containers"]:
        env = container.get("env")
        values = (
            {str(each.get("name")): each.get("value") for each in env if isinstance(each, dict)}
            if isinstance(env, list)
            else {}
        )
        for variable, name in misplaced_variables(values):
            # The SDK reads MESHQ_APP_PORT too, and a value that the sidecar has anyway misleads nobody.
            if variable != "MESHQ_APP_PORT" and (name not in wanted.values or wanted.values[name] != values[variable]):
                yield (
                    f"{variable} of container {container.get('name')} has no effect on the sidecar: "
                    f"use the annotation {_annotation(name)}"
                )


def _annotation(name: str) -> str:
    """The annotation for a field of Settings."""
    return PREFIX + name.replace("_", "-")


def _with_sidecar(template: dict[str, Any], wanted: _Wanted, choice: SidecarChoice) -> tuple[dict[str, Any], list[str]]:
    """Returns the new template, and warnings."""
    new, settings = deepcopy(template), wanted.settings
    kept = [SERVICE] if SERVICE in _map(_map(template, "metadata"), "labels") else []
    metadata = _field(new, "metadata", {}, kept, before="spec")
    _field(metadata, "labels", {}, kept)[SERVICE] = wanted.service.value
    annotations = _field(metadata, "annotations", {}, kept)
    spec = new["spec"]
    warnings = _hooks(spec["containers"], settings, kept)
    _ports(spec, settings, kept)
    container = _sidecar(wanted, choice)
    volumes = [{"name": VOLUME, "secret": {"secretName": wanted.secret}}]
    if settings.spool_dir is not None:
        spool = SPOOL
        if SPOOL not in {volume.get("name") for volume in spec.get("volumes") or ()}:
            spool = OWN_SPOOL
            volumes.append({"name": spool, "emptyDir": {}})
        container["volumeMounts"].append({"name": spool, "mountPath": str(settings.spool_dir)})
    if choice.native:
        _field(spec, "initContainers", [], kept, before="containers").insert(0, container)
    else:
        if DEFAULT_CONTAINER in annotations:
            kept.append(DEFAULT_CONTAINER)
        annotations.setdefault(DEFAULT_CONTAINER, str(spec["containers"][0].get("name")))
        spec["containers"].insert(0, container)
    _field(spec, "volumes", [], kept).extend(volumes)
    annotations[INJECTED] = __version__
    if kept:
        annotations[KEPT] = " ".join(kept)
    return new, warnings


def _check_form(template: dict[str, Any]) -> None:
    """Checks only the fields that are read here; Kubernetes checks the rest."""
    spec, metadata = template.get("spec"), template.get("metadata")
    for owner, names, kind in (
        (template, ("metadata", "spec"), dict),
        (metadata, ("labels", "annotations"), dict),
        (spec, ("securityContext", "dnsConfig"), dict),
        (spec, ("containers", "initContainers", "volumes"), list),
    ):
        for name in names:
            value = (owner or {}).get(name)
            if value and not (
                isinstance(value, kind) and (kind is dict or all(isinstance(each, dict) for each in value))
            ):
                raise NotInjected(f"its {name} does not have the form that Kubernetes expects")


def _check(spec: dict[str, Any], workload: Workload, choice: SidecarChoice) -> None:
    if not spec.get("containers"):
        raise NotInjected("it has no containers")
    if spec.get("hostNetwork"):
        raise NotInjected(
            "it has the node's network (hostNetwork), where every pod of the node could use its sidecar, and their ports would "
            f"collide. Take hostNetwork out, or leave the pod out of the mesh: annotation {INJECT}: disabled"
        )
    named = {
        (kind, str(each.get("name")))
        for field, kind in (("initContainers", "container"), ("containers", "container"), ("volumes", "volume"))
        for each in spec.get(field) or ()
    }
    for kind, name in sorted(named & {("container", CONTAINER), ("volume", VOLUME), ("volume", OWN_SPOOL)}):
        raise NotInjected(f"it has a {kind} {name} that `meshq inject` did not make: take that one out")
    if not choice.native and workload.kind in ("Job", "CronJob"):
        raise NotInjected("a Job with a classic sidecar never ends: it needs Kubernetes 1.29 and no --classic")


def _annotations(annotations: dict[str, Any]) -> tuple[dict[str, str], dict[str, str]]:
    """Returns the settings by field name, and the other options."""
    given: dict[str, str] = {}
    options: dict[str, str] = {}
    for key, value in annotations.items():
        if not key.startswith(PREFIX):
            continue
        name = key.removeprefix(PREFIX)
        if not isinstance(value, str):
            raise NotInjected(f'annotations are text: write {key}: "{value}"')
        if key == INJECT and value.lower() not in ("enabled", "true", "disabled", "false"):
            raise NotInjected(f"annotation {key} is {value[:40]!r}: give enabled or disabled")
        if name in OPTIONS:
            options[name] = value
        elif name.replace("-", "_") in RULES or name.startswith("otel-"):
            given[name.replace("-", "_")] = value
        else:
            close = get_close_matches(name, [*OPTIONS, *(rule.replace("_", "-") for rule in RULES)], n=1)
            raise NotInjected(
                f"there is no annotation {key}" + (f"; did you mean {PREFIX}{close[0]}?" if close else "")
            )
    return given, options


def _checked(values: dict[str, str]) -> Settings:
    """Validates by the sidecar's own rules, except for TLS files (in the pod) and server URLs (in the Secret)."""
    stand_in = {"broker_url": "embedded:", "registry_url": "embedded:"}
    here = {name: value for name, value in values.items() if not name.startswith("tls_")}
    try:
        return load({_variable(name): value for name, value in (stand_in | here).items()})
    except BadSettings as bad:
        raise NotInjected("; ".join(map(_as_annotation, bad.faults))) from bad


def _as_annotation(fault: SettingFault) -> str:
    return f"annotation {_annotation(fault.place.removeprefix('MESHQ_').lower())}: {fault.message}"


def _variable(name: str) -> str:
    """OpenTelemetry's variables have no `MESHQ_` prefix."""
    return name.upper() if name.startswith("otel_") else f"MESHQ_{name.upper()}"


def _hooks(containers: list[dict[str, Any]], settings: Settings, kept: list[str]) -> list[str]:
    """Adds preStop hooks that keep every app container running until the last request is answered. Returns warnings."""
    path, port = f"{DRAINED}{settings.drain_timeout:g}s", settings.admin_port
    warnings = []
    for container in containers:
        name = str(container.get("name"))
        own = _map(_map(container, "lifecycle"), "preStop")
        if not own:
            lifecycle = _field(container, "lifecycle", {}, kept, f"lifecycle/{name}")
            lifecycle["preStop"] = {"httpGet": {"path": path, "port": port}}
        elif _waits(own):
            kept.append(f"preStop/{name}")
        else:
            warnings.append(
                f"container {name} keeps its own preStop hook; it should end only once port {port} has answered GET {path}"
            )
    return warnings


def _ports(spec: dict[str, Any], settings: Settings, kept: list[str]) -> None:
    """Lets the non-root sidecar bind ports below 1024, through a sysctl that Kubernetes considers safe."""
    least = min(settings.port, settings.admin_port, settings.dns_port, *settings.intercept, *settings.host_ports)
    own = [each for each in _map(spec, "securityContext").get("sysctls") or () if each.get("name") == UNPRIVILEGED]
    for sysctl in own:
        kept.append(UNPRIVILEGED)
        value = str(sysctl.get("value"))
        if value.isdecimal() and int(value) > least:
            raise NotInjected(
                f"its sysctl {UNPRIVILEGED} is {value}, and its sidecar has port {least}: set it to {least}"
            )
    if not own and least < 1024:
        sysctls = _field(_field(spec, "securityContext", {}, kept), "sysctls", [], kept)
        sysctls.append({"name": UNPRIVILEGED, "value": str(least)})


def _sidecar(wanted: _Wanted, choice: SidecarChoice) -> dict[str, Any]:
    values, settings, options = wanted.values, wanted.settings, wanted.options
    resources: dict[str, dict[str, str]] = {"requests": {}, "limits": {}}
    for name, amount in (DEFAULTS | options).items():
        if name.endswith(("-request", "-limit")):
            _, what, kind = name.split("-")
            resources[f"{kind}s"][what] = amount
    alive = {"httpGet": {"path": "/livez", "port": "meshq-admin"}}
    lifecycle: dict[str, Any] = {"preStop": {"exec": {"command": ["meshq-sidecar", "drain"]}}}
    if not choice.native:  # the kubelet starts the next container once this hook has ended
        lifecycle = {"postStart": {"exec": {"command": ["meshq-sidecar", "wait"]}}, **lifecycle}
    env: list[dict[str, Any]] = [{"name": _variable(name), "value": value} for name, value in values.items()]
    if "instance" not in values:
        env.append({"name": "MESHQ_INSTANCE", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}})
    return {
        "name": CONTAINER,
        "image": options.get("sidecar-image", choice.image),
        **({"restartPolicy": "Always"} if choice.native else {}),
        "env": [*env, {"name": "MESHQ_CONFIG", "value": f"{SETTINGS}/{FILE}"}],
        "ports": [{"name": "meshq-admin", "containerPort": settings.admin_port}],
        # Liveness, not readiness: the sidecar is ready only once the app is, and the app waits for this probe.
        "startupProbe": {**alive, "periodSeconds": 1, "failureThreshold": 60},
        "livenessProbe": {**alive, "periodSeconds": 10},
        "readinessProbe": {"httpGet": {"path": "/readyz", "port": "meshq-admin"}, "periodSeconds": 5},
        "lifecycle": lifecycle,
        "securityContext": {
            "runAsNonRoot": True,
            "runAsUser": USER,
            "runAsGroup": USER,
            "allowPrivilegeEscalation": False,
            "readOnlyRootFilesystem": True,
            "capabilities": {"drop": ["ALL"]},
            "seccompProfile": {"type": "RuntimeDefault"},
        },
        "resources": resources,
        "volumeMounts": [{"name": VOLUME, "mountPath": SETTINGS, "readOnly": True}],
    }


def _bytes(quantity: str) -> int:
    """Parses a Kubernetes quantity such as `256Mi`."""
    if not re.fullmatch(r"[0-9]{1,12}([KMG]i|[kMG])?", quantity):
        raise NotInjected(f"annotation {PREFIX}sidecar-memory-limit: give a whole amount such as 256Mi")
    return parse_size(f"{quantity}B")


# --- out --------------------------------------------------------------------------------------------------------------------


def uninject(template: dict[str, Any]) -> dict[str, Any]:
    """`template` without the sidecar that `inject` put in."""
    new = deepcopy(template)
    metadata, spec = new["metadata"], new["spec"]
    annotations, security = metadata["annotations"], _map(spec, "securityContext")
    fields = (
        *((security, "sysctls"), (spec, "securityContext"), (spec, "initContainers"), (spec, "volumes")),
        *((metadata, "labels"), (metadata, "annotations"), (new, "metadata")),
    )
    kept = str(annotations.pop(KEPT, "")).split()
    kept += [name for owner, name in fields if name in owner and not owner[name]]
    del annotations[INJECTED]
    if SERVICE not in kept:
        _map(metadata, "labels").pop(SERVICE, None)
    if any(container.get("name") == CONTAINER for container in spec["containers"]) and DEFAULT_CONTAINER not in kept:
        annotations.pop(DEFAULT_CONTAINER, None)
    _without(spec, "initContainers", CONTAINER)
    _without(spec, "containers", CONTAINER)
    _without(spec, "volumes", VOLUME, OWN_SPOOL)
    if UNPRIVILEGED not in kept:
        _without(security, "sysctls", UNPRIVILEGED)
    for container in spec["containers"]:
        lifecycle = _map(container, "lifecycle")
        if _waits(_map(lifecycle, "preStop")) and f"preStop/{container.get('name')}" not in kept:
            del lifecycle["preStop"]
            _drop_empty(container, "lifecycle", f"lifecycle/{container.get('name')}", kept)
    for owner, name in fields:
        _drop_empty(owner, name, name, kept)
    return new


def _waits(hook: dict[str, Any]) -> bool:
    """Whether this is the hook that `inject` gives the app's containers."""
    return str(_map(hook, "httpGet").get("path")).startswith(DRAINED)


def _without(owner: dict[str, Any], name: str, *gone: str) -> None:
    if owner.get(name):
        owner[name] = [item for item in owner[name] if item.get("name") not in gone]


def _drop_empty(owner: dict[str, Any], name: str, called: str, kept: list[str]) -> None:
    if name in owner and not owner[name]:
        if called + NULL in kept:
            owner[name] = None
        elif called not in kept:
            del owner[name]


# --- both -------------------------------------------------------------------------------------------------------------------


def _map(owner: dict[str, Any], name: str) -> dict[str, Any]:
    """A field to read; {} if it is missing or empty."""
    found: dict[str, Any] = owner.get(name) or {}
    return found


def _field(owner: dict[str, Any], name: str, empty: Any, kept: list[str], called: str = "", before: str = "") -> Any:
    """Returns a field to add to. A missing field is created before the field `before`, or at the end."""
    if not owner.get(name):
        if name in owner:
            kept.append((called or name) + (NULL if owner[name] is None else ""))
        following = {key: owner.pop(key) for key in list(owner)[list(owner).index(before) :]} if before in owner else {}
        if name in following:  # it already came after `before`, and keeps its place
            following[name] = empty
        else:
            owner[name] = empty
        owner.update(following)
    return owner[name]
