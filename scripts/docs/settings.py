"""Generates the reference of environment variables.

A setting's description is its field's docstring, and its type and bounds come from the validation rules. A component
counts as reading a variable if its source contains the variable's name as a string literal.
"""

import ast
import inspect
import re
from collections import defaultdict
from dataclasses import MISSING, fields
from enum import Enum
from functools import cache
from typing import Any

from meshq.core.parsing.units import format_duration_ms
from meshq.core.registry.route_policy import RetryPolicy
from meshq.dev.sidecars import INHERITED_SETTINGS
from meshq.settings.loader import SETTING_RULES, variable_name
from meshq.settings.model import Settings
from meshq.settings.servers import ServerSettings
from scripts import ROOT
from scripts.docs.markdown import escape, format_names, format_table
from scripts.docs.schema_reference import Schema, SchemaReference
from scripts.docs.variables import NON_SIDECAR_VARIABLES

COMPONENTS_BY_PATH = {
    "meshq/settings/servers.py": ("control", "controller", "signals"),
    "meshq/settings/control.py": ("control",),
    "meshq/kube/controller/": ("controller",),
    "meshq/redis/url.py": ("controller", "CLI"),
    "meshq/control/": ("control",),
    "meshq/cli/commands/control.py": ("control",),
    "meshq/cli/commands/serve.py": (),  # a gateway reads all settings of a sidecar
    "meshq/scaling/": ("signals",),
    "meshq/sdk/": ("SDK",),
    "meshq/cli/": ("CLI",),
}
"""The components that each source path belongs to. The first matching prefix applies."""
COMPONENT_ORDER = ("sidecar", "control", "controller", "signals", "CLI", "SDK")
COMMON_SETTINGS = (
    "service",
    "service_version",
    "broker_url",
    "registry_url",
    "app_port",
    "app_health",
    "app_concurrency",
    "app_timeout",
    "retry",
    "subscribe",
)
"""The settings that the page lists first, in this order."""
INJECTED_SETTINGS = ("app_loopback", "pod_ips", "pod_ports", "capture", "cluster", "workload", "wait_for_config")
"""The settings that only injection and the controller write."""
LIST_ENTRY_LINKS = {
    "Subscription": "sidecar-api.md#subscriptions",
    "ExternalEvent": "amqp-mapping.md#events-for-amqp-consumers",
    "ExternalWorker": "amqp-mapping.md#calls-to-amqp-workers",
}
"""The types of sidecar.yaml that other pages describe."""


# --- types, defaults and descriptions ---


def read_field_docstrings(definition: type) -> dict[str, str]:
    """Return the docstring of each field of a class, by field name."""
    (tree,) = ast.parse(inspect.getsource(definition)).body
    assert isinstance(tree, ast.ClassDef)
    docstrings = {}
    for field, next_node in zip(tree.body, tree.body[1:], strict=False):
        if (
            isinstance(field, ast.AnnAssign)
            and isinstance(field.target, ast.Name)
            and isinstance(next_node, ast.Expr)
            and isinstance(next_node.value, ast.Constant)
        ):
            docstrings[field.target.id] = " ".join(str(next_node.value.value).split())
    return docstrings


def _format_duration(seconds: float) -> str:
    return format_duration_ms(round(seconds * 1000))


def _format_size(number: int) -> str:
    unit, divisor = ("MiB", 2**20) if number % 2**20 == 0 else ("KiB", 2**10)
    return f"{number // divisor}{unit}"


def format_default(value: Any, type_name: str) -> str:
    """Format a default value as it would be written in an environment variable."""
    if value is MISSING:
        return "required"
    if isinstance(value, Enum):
        value = value.value
    if isinstance(value, bool):
        return f"`{int(value)}`"
    if isinstance(value, RetryPolicy):
        return f"`{value.attempts}:{','.join(map(_format_duration, value.delays))}`"
    if value in (None, "", (), {}):
        return ""
    if type_name.startswith("duration"):
        return f"`{_format_duration(value)}`"
    if type_name.startswith("size"):
        return f"`{_format_size(value)}`"
    return f"`{value}`"


# --- components that read each variable ---


@cache
def find_variable_readers() -> dict[str, list[str]]:
    """Return the components that read each environment variable."""
    readers: dict[str, set[str]] = defaultdict(set)
    for name in Settings.__dataclass_fields__:
        readers[f"MESHQ_{name.upper()}"].add("sidecar")
    for name in ServerSettings.__dataclass_fields__:
        readers[f"MESHQ_{name.upper()}"].update(("control", "signals"))
    for name in ("MESH", "BROKER_URL", "REGISTRY_URL", "CONTROL_SECRET", "LOG_LEVEL", "LOG_FORMAT"):
        readers[f"MESHQ_{name}"].add("controller")  # through the control API's settings loader
    for source in sorted((ROOT / "meshq").rglob("*.py")):
        relative_path = source.relative_to(ROOT).as_posix()
        components = next(
            (components for prefix, components in COMPONENTS_BY_PATH.items() if relative_path.startswith(prefix)), ()
        )
        if relative_path != "meshq/settings/loader.py":
            for variable in re.findall(r'"(MESHQ_[A-Z_]*[A-Z])"', source.read_text()):
                readers[variable].update(components)
    readers["MESHQ_CONFIG"].add("sidecar")  # read by loader.py, which the scan above skips
    return {
        variable: [component for component in COMPONENT_ORDER if component in readers[variable]] for variable in readers
    }


# --- the page ---


def render_parts(sidecar_schema: Schema) -> dict[str, str]:
    readers, docstrings = find_variable_readers(), read_field_docstrings(Settings)
    rows_by_setting = {}
    for field in fields(Settings):
        variable, type_name = variable_name(field.name), SETTING_RULES[field.name].type_description
        default = field.default if field.default_factory is MISSING else field.default_factory()
        description = escape(docstrings[field.name])
        if others := [component for component in readers[variable] if component != "sidecar"]:
            description += f" Also read by: {', '.join(others)}."
        rows_by_setting[field.name] = [f"`{variable}`", type_name, format_default(default, type_name), description]
    common_rows = [rows_by_setting.pop(name) for name in COMMON_SETTINGS]
    injected_rows = [rows_by_setting.pop(name) for name in INJECTED_SETTINGS]
    other_rows = [
        [f"`{name}`", variable.kind, variable.default, f"{variable.description} Read by: {', '.join(readers[name])}."]
        for name, variable in NON_SIDECAR_VARIABLES.items()
    ]
    types = SchemaReference(sidecar_schema, LIST_ENTRY_LINKS)
    list_rows = [
        [f"`{key}`", types.describe(schema["items"])]
        for key, schema in sidecar_schema["properties"].items()
        if schema.get("items", {}).keys() & {"$ref", "properties"}
    ]
    head = ["Variable", "Type", "Default", "Description"]
    return {
        "common": format_table(head, common_rows),
        "sidecar": format_table(head, list(rows_by_setting.values())),
        "injected": format_table(head, injected_rows),
        "others": format_table(head, other_rows),
        "lists": format_table(["Key", "Type of each entry"], list_rows),
    }


def format_inherited_variables() -> str:
    """List the variables that `meshq dev` passes from its own environment to the sidecars."""
    return format_names(map(variable_name, sorted(INHERITED_SETTINGS)))
