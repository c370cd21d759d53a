"""The settings of each app's sidecar: the app's `sidecar:` block over the environment of `meshq dev`."""

import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from meshq.dev.meshfile import APP_KEYS, NOT_HERE, SHARED_KEYS, App, MeshFile, place
from meshq.settings import SettingFault, Settings
from meshq.settings.ignored import TLS, ineffective_settings, misplaced_variables, unknown_variables
from meshq.settings.loader import VARIABLES, camel_case, conflicts, meshq_variables, read_values, variable_of

FOR_ALL_SIDECARS = (
    "access_log", "app_concurrency", "app_host", "app_timeout", "drain_timeout", "log_events", "log_format",
    "log_level", "max_body", "max_header", "max_memory", "ordered", "origins", "passthrough", "retry", *TLS,
)  # fmt: skip
"""The settings that every sidecar inherits from the environment of `meshq dev`. The others describe one app, or are
often exported for the `meshq` command and another mesh."""


def inherited_settings(environment: Mapping[str, str], faults: list[SettingFault]) -> dict[str, Any]:
    """Field of Settings -> its value for all sidecars. Appends the errors to `faults`."""
    faults += [
        SettingFault(name, f"{NOT_HERE}; unset it")
        for name in ("MESHQ_HOST_PORTS", "MESHQ_DNS_CAPTURE")
        if environment.get(name, "").lower() not in ("", "0", "false", "off", "no")
    ]
    values = read_values({name: environment.get(variable_of(name)) for name in FOR_ALL_SIDECARS}, faults)
    return {"origins": "local", "log_level": "warning", "log_format": "text"} | values


def configured_settings(app: App, inherited: Mapping[str, Any], folder: Path, replica: int) -> dict[str, Any]:
    """The configured settings of one replica, counted from 0. Paths in the file are relative to `folder`."""
    own = {name: folder / value if isinstance(value, Path) else value for name, value in app.sidecar.values.items()}
    if replica:
        # All replicas share one localhost and one file system.
        own.pop("host_ports", None)
        if "spool_dir" in own:
            own["spool_dir"] /= f"replica-{replica + 1}"
    values = {**inherited, **own}
    if app.scale is not None and "drain_timeout" not in values:
        # A replica that is no longer needed may finish its messages, however long they take.
        values["drain_timeout"] = values.get("app_timeout", Settings.__dataclass_fields__["app_timeout"].default)
    return values


def setting_faults(app: App, index: int, settings: Settings) -> Iterator[SettingFault]:
    """The conflicts among the settings of the app at position `index` in the file."""
    return (_locate(app, index, fault) for fault in conflicts(settings))


def app_warnings(mesh: MeshFile, app: App, index: int, settings: Settings) -> Iterator[SettingFault]:
    yield from (_locate(app, index, fault) for fault in ineffective_settings(settings))
    for variable, name in misplaced_variables(app.env):
        yield SettingFault(
            place(app, index, f"env.{variable}"),
            f"has no effect on the sidecar, because `env:` is the app's environment: {_remedy(name)}",
        )
    if "MESHQ_CONFIG" in app.env:
        yield SettingFault(place(app, index, "env.MESHQ_CONFIG"), _NO_CONFIG)
    for name in ("publish", "call"):
        if getattr(settings, name) and mesh.broker == "embedded:":
            message = "the embedded broker has no external queues or exchanges: set broker: amqp://host (or --broker)"
            yield _locate(app, index, SettingFault(variable_of(name), message))


def environment_warnings(environment: Mapping[str, str]) -> Iterator[SettingFault]:
    """The `MESHQ_*` variables of `meshq dev` that reach no sidecar."""
    yield from unknown_variables(environment)
    for variable, text in meshq_variables(environment).items():
        if text and variable == "MESHQ_CONFIG":
            yield SettingFault(variable, _NO_CONFIG)
        elif text and variable in VARIABLES and VARIABLES[variable] not in FOR_ALL_SIDECARS:
            yield SettingFault(variable, f"`meshq dev` ignores it in its environment: {_remedy(VARIABLES[variable])}")


_NO_CONFIG = "`meshq dev` does not read this file: move its settings to the app's `sidecar:` block"


def _remedy(name: str) -> str:
    if name in SHARED_KEYS:
        return f"set `{SHARED_KEYS[name]}:` at the top of the file; it cannot differ in an app's `sidecar:` block"
    in_block = f"{camel_case(name)} in the app's `sidecar:` block"
    return f"set the app's `{APP_KEYS[name]}:`, or {in_block}" if name in APP_KEYS else f"set {in_block}"


def _locate(app: App, index: int, fault: SettingFault) -> SettingFault:
    """Rewrites an error about a `MESHQ_*` variable in the terms of the file, unless its value was inherited."""
    name = VARIABLES[fault.place]
    if name not in app.sidecar.lines and name not in APP_KEYS:
        return fault
    key = f"sidecar.{camel_case(name)}" if name in app.sidecar.lines else APP_KEYS[name]
    message = re.sub(r"MESHQ_([A-Z_]+)", lambda match: f"sidecar.{camel_case(match[1].lower())}", fault.message)
    return SettingFault(place(app, index, key), message.replace("=1", ": true"), app.sidecar.lines.get(name))
