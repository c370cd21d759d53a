"""Generates docs/settings.md and docs/mesh-yaml.md from the definitions in the code.

A setting's description is its field's docstring, and its type and bounds come from the validation rules. A component
counts as reading a variable if its source contains the variable's name as a string literal.
"""

import ast
import inspect
import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import MISSING, fields
from enum import Enum
from functools import cache
from pathlib import Path
from typing import Annotated, Any, Literal, get_args, get_origin

from pydantic import BaseModel, TypeAdapter
from pydantic_core import PydanticUndefined

from meshq.core.names import EventAddress, Version
from meshq.core.registry.route_policy import RetryPolicy
from meshq.core.scaling.model import DURATION_FIELDS, ScalingPolicy
from meshq.core.selectors import Address
from meshq.core.subscriptions.model import Subscription
from meshq.core.units import format_duration_ms
from meshq.dev import meshfile
from meshq.dev.sidecars import INHERITED_SETTINGS
from meshq.settings import loader
from meshq.settings.model import Settings
from meshq.settings.servers import ServerSettings
from scripts.docs.variables import NON_SIDECAR_VARIABLES

ROOT = Path(__file__).parents[2]
SETTINGS_PATH = ROOT / "docs" / "settings.md"
MESH_YAML_PATH = ROOT / "docs" / "mesh-yaml.md"

COMPONENTS_BY_PATH = {
    "meshq/settings/servers.py": ("control", "signals"),
    "meshq/control/": ("control",),
    "meshq/cli/commands/control.py": ("control",),
    "meshq/cli/commands/serve.py": (),  # a gateway reads all settings of a sidecar
    "meshq/scaling/": ("signals",),
    "meshq/sdk/": ("SDK",),
    "meshq/cli/": ("command line",),
}
"""The components that each source path belongs to. The first matching prefix applies."""
COMPONENT_ORDER = ("sidecar", "control", "signals", "command line", "SDK")

PORT_BOUND_SUFFIXES = ("to 65535", "to 65533")
"""How the description of a port's bounds ends. A sidecar's port stops at 65533, as the next two are used too."""
TYPE_NAMES = {
    str: "text",
    int: "number",
    bool: "`0` or `1`",
    Path: "path",
    Version: "version",
    RetryPolicy: "attempts and delays",
    Address: "service",
    EventAddress: "event",
    Subscription: "subscription",
    meshfile.App: "app",
    ScalingPolicy: "map, see below",
    meshfile.SidecarBlock: "map, see below",
}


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


def describe_type(annotation: Any, constraints: Sequence[Any] = ()) -> str:
    """Describe a type and its constraints for the reference, such as `number from 1 to 100`."""
    if hasattr(annotation, "__metadata__"):
        return describe_type(get_args(annotation)[0], (*annotation.__metadata__, *constraints))
    if get_origin(annotation) is Literal:
        return ", ".join(f"`{choice}`" for choice in get_args(annotation) if choice)
    if inspect.isclass(annotation) and issubclass(annotation, Enum):
        return ", ".join(f"`{choice.value}`" for choice in annotation)
    arguments = [argument for argument in get_args(annotation) if argument not in (type(None), Ellipsis)]
    if get_origin(annotation) in (tuple, list):
        return "list" if arguments[0] in (str, Any) else f"list of {describe_type(arguments[0])}s"
    if len(arguments) == 2:
        return f"map of {describe_type(arguments[0])} to {describe_type(arguments[1])}"
    if arguments:  # a value or None
        return describe_type(arguments[0], constraints)
    bounds = _describe_bounds(constraints) if annotation is int else ""
    return "port" if bounds.endswith(PORT_BOUND_SUFFIXES) else TYPE_NAMES[annotation] + bounds


def _describe_bounds(constraints: Sequence[Any]) -> str:
    schema = TypeAdapter(Annotated[int, None, *constraints]).json_schema()
    minimum, maximum = schema.get("minimum"), schema.get("maximum")
    if maximum is None:
        return f" from {minimum}" if minimum else ""
    return f" up to {maximum}" if not minimum else f" from {minimum} to {maximum}"


def _format_duration(seconds: float) -> str:
    return format_duration_ms(round(seconds * 1000))


def _format_size(number: int) -> str:
    unit, divisor = ("MiB", 2**20) if number % 2**20 == 0 else ("KiB", 2**10)
    return f"{number // divisor} {unit}"


def format_default(value: Any, type_name: str) -> str:
    """Format a default value as it would be written in an environment variable."""
    if value in (MISSING, PydanticUndefined):
        return "required"
    if isinstance(value, Enum):
        value = value.value
    if isinstance(value, bool):
        return f"`{int(value)}`" if "`0`" in type_name else f"`{str(value).lower()}`"
    if isinstance(value, RetryPolicy):
        return f"`{value.attempts}:{','.join(map(_format_duration, value.delays))}`"
    if value in (None, "", (), {}, meshfile.SidecarBlock()):
        return ""
    if type_name.startswith("duration"):
        return f"`{_format_duration(value)}`"
    if type_name.startswith("size"):
        return f"`{_format_size(value).replace(' ', '')}`"
    return f"`{str(value).removesuffix(':')}`"


# --- components that read each variable ---


@cache
def find_variable_readers() -> dict[str, list[str]]:
    """Return the components that read each environment variable."""
    readers: dict[str, set[str]] = defaultdict(set)
    for name in Settings.__dataclass_fields__:
        readers[f"MESHQ_{name.upper()}"].add("sidecar")
    for name in ServerSettings.__dataclass_fields__:
        readers[f"MESHQ_{name.upper()}"].update(("control",) if name == "api_token" else ("control", "signals"))
    for source in sorted((ROOT / "meshq").rglob("*.py")):
        relative_path = source.relative_to(ROOT).as_posix()
        components = next(
            (components for prefix, components in COMPONENTS_BY_PATH.items() if relative_path.startswith(prefix)), ()
        )
        if relative_path != "meshq/settings/loader.py":
            for variable in _find_variable_names(source):
                readers[variable].update(components)
    readers["MESHQ_CONFIG"].add("sidecar")  # read by loader.py, which the scan above skips
    return {
        variable: [component for component in COMPONENT_ORDER if component in readers[variable]] for variable in readers
    }


def _find_variable_names(source: Path) -> Iterator[str]:
    for node in ast.walk(ast.parse(source.read_text())):
        if (
            isinstance(node, ast.Constant)
            and isinstance(node.value, str)
            and re.fullmatch("MESHQ_[A-Z_]*[A-Z]", node.value)
        ):
            yield node.value


# --- the pages --------------------------------------------------------------------------------------------------------


def format_table(head: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    lines = [head, ["---"] * len(head), *rows]
    return "\n".join("| " + " | ".join(cell.replace("|", "\\|") for cell in line) + " |" for line in lines)


def render_settings_page() -> str:
    read_by, docstrings = find_variable_readers(), read_field_docstrings(Settings)
    sidecar_rows = []
    for field in fields(Settings):
        variable = f"MESHQ_{field.name.upper()}"
        type_name = loader.SETTING_RULES[field.name].type_description
        default_value = field.default if field.default_factory is MISSING else field.default_factory()
        other_readers = ", ".join(component for component in read_by[variable] if component != "sidecar")
        sidecar_rows.append(
            [
                f"`{variable}`",
                type_name,
                format_default(default_value, type_name),
                docstrings[field.name],
                other_readers,
            ]
        )
    other_rows = [
        [f"`{name}`", variable.kind, variable.default, variable.description, ", ".join(read_by[name])]
        for name, variable in NON_SIDECAR_VARIABLES.items()
    ]
    return SETTINGS_TEMPLATE.format(
        own=format_table(["variable", "type", "default", "meaning", "also read by"], sidecar_rows),
        besides=format_table(["variable", "type", "default", "meaning", "read by"], other_rows),
    )


def render_mesh_yaml_page() -> str:
    return MESH_YAML_TEMPLATE.format(
        head=_format_keys_table(meshfile.MeshFile),
        app=_format_keys_table(meshfile.App),
        scale=_format_scale_table(),
        least=meshfile.MINIMAL_EXAMPLE.rstrip(),
        passed=", ".join(f"`{loader.variable_name(name)}`" for name in sorted(INHERITED_SETTINGS)),
    )


def _format_keys_table(model: type[BaseModel]) -> str:
    docstrings, rows = read_field_docstrings(model), []
    for name, field in model.model_fields.items():
        if name in docstrings:  # keys without a docstring exist only to be rejected with an explanation
            type_name = describe_type(field.annotation, field.metadata).replace("`0` or `1`", "`true` or `false`")
            default_value = field.get_default(call_default_factory=True)
            rows.append([f"`{field.alias}`", type_name, format_default(default_value, type_name), docstrings[name]])
    return format_table(["key", "type", "default", "meaning"], rows)


def _format_scale_table() -> str:
    rows = [
        [f"`{name}`", "duration" if name in DURATION_FIELDS else "number", " ".join(str(field.description).split())]
        for name, field in meshfile.AppScaling.model_fields.items()
    ]
    return format_table(["key", "type", "meaning"], rows)


SETTINGS_TEMPLATE = """\
For operators of the sidecar, the control API or `meshq signals`: a reference of all environment variables.

<!-- Generated by `make docs` from meshq/settings/. Edit the descriptions there. -->

# Settings

If any setting is invalid, the component reports all errors together and exits with code 64. It logs a warning for a
`MESHQ_*` variable that it does not use, and for a setting that has no effect without another one.

- A duration is `250ms`, `2s`, `1m`, `1h` or `1d`. A size is `64KiB`, `4MiB` or a number of bytes. Lists are
  comma-separated.
- A service is written as in a call: `orders`, `orders@2`, `orders@^2.1`. An event is `payments.settled` or
  `payments.settled@2`.
- An empty variable is treated as unset.
- The last column lists the components that read a variable: the sidecar, `meshq control`, `meshq signals`, other
  `meshq` commands, or an app that uses the SDK.
- Tracing is configured with the standard OpenTelemetry variables: see [Operating](operating.md#traces).

## The sidecar

The sidecar also reads these settings from the YAML file named by `MESHQ_CONFIG`. Keys in the file are in camelCase and
have no prefix: `MESHQ_APP_PORT` is `appPort`. Environment variables take precedence over the file. The file has a
[JSON Schema](schemas/README.md).

{own}

## Other components

{besides}
"""

MESH_YAML_TEMPLATE = """\
For developers who run several apps on one machine: a reference of `mesh.yaml`, the file that `meshq dev` reads.

<!-- Generated by `make docs` from meshq/dev/meshfile.py. Edit the descriptions there. -->

# mesh.yaml

A minimal file:

```yaml
{least}
```

[examples/shop/mesh.yaml](../examples/shop/mesh.yaml) is a longer example with comments. `meshq dev` reports all errors
in the file together, with line numbers. For completion in an editor, use the [JSON Schema](schemas/README.md).

{head}

## An app

{app}

Each app receives `$PORT` and the URL of every other service, such as `$ORDERS_URL`, and `$ORDERS_V1_URL` if a service
has several major versions. Variables in `env` take precedence. `$MESHQ_URL` is the URL of the app's own sidecar.

On shutdown, `meshq dev` first stops the apps that serve no requests, and then the others in file order. An app can
still call the remaining apps while it stops. Messages stored in `.meshq/` are kept for the next start.

## scale

{scale}

## Settings of the sidecars

An app's `sidecar:` block takes the [sidecar's settings](settings.md), in camelCase and without the prefix:

```yaml
apps:
  - service: ocr
    version: 1.0.0
    command: python3 ocr.py
    sidecar: {{appTimeout: 10m, appConcurrency: 1}}
```

- `mesh`, `brokerUrl` and `registryUrl` are the same as `mesh`, `broker` and `registry` at the top of the file. All
  apps share them, so a different value is an error.
- `service`, `serviceVersion`, `appPort`, `appHealth`, `port`, `intercept` and `subscribe` are the same as the app's
  `service`, `version`, `port`, `health`, `sidecarPort`, `intercept` and `subscribe`. Two different values are an error.
- Paths are relative to the directory of the file.
- Each further replica adds 10 to `adminPort` and `dnsPort`, and has its own directory inside `spoolDir`. Only the first
  replica listens on `hostPorts`. `instance` requires a single replica.
- `apiToken` and `appToken` are also passed to the app, as `MESHQ_TOKEN` and `MESHQ_APP_TOKEN`.
- Tracing is not configured here: all sidecars use the `OTEL_*` variables of `meshq dev`, and those under `env:` apply
  to the app.
- Three defaults differ from a standalone sidecar: `origins: local`, `logLevel: warning` and `logFormat: text`.

These variables in the environment of `meshq dev` are the defaults for all sidecars: {passed}.

`meshq dev` and `meshq dev --check` warn about any other sidecar setting in that environment, and about a sidecar
setting under an app's `env:`. Neither has an effect.
"""


def render_pages() -> dict[Path, str]:
    """Return the content of each generated file, by path."""
    return {SETTINGS_PATH: render_settings_page(), MESH_YAML_PATH: render_mesh_yaml_page()}
