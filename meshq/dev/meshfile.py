"""Parses mesh.yaml and reports all errors together, each with its location in the file.

`make docs` copies the docstring of each model field into docs/reference/mesh-yaml.md.

pydantic validates the models, except for an app's `sidecar:` and `subscribe:` keys, which the sidecar's own parsers
handle. The parsing functions append to a shared `errors` list instead of raising.
"""

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Any

from pydantic import (
    AfterValidator,
    BeforeValidator,
    Field,
    SkipValidation,
    ValidateAs,
    ValidationError,
    WithJsonSchema,
)
from pydantic.json_schema import SkipJsonSchema

from meshq.control import SERVICE as CONTROL_SERVICE
from meshq.core import names
from meshq.core.names import Version
from meshq.core.parsing.validation import MappingValidationError
from meshq.core.scaling.model import ScalingPolicy
from meshq.core.subscriptions.model import Subscription
from meshq.core.subscriptions.parser import find_duplicates, parse_short_form, parse_subscription
from meshq.dev.process import RestartPolicy
from meshq.policies import yaml_file
from meshq.policies.model import StrictModel, did_you_mean
from meshq.policies.route_policy import RoutePolicy
from meshq.policies.route_policy_secrets import check_not_redacted
from meshq.policies.scaling_policy import ScalingTargets
from meshq.policies.types import MeshName, Port, ServiceAddress, ServiceName, Text, as_text, integer, matching_pattern
from meshq.policies.yaml_file import YamlDocument
from meshq.settings import InvalidSettingsError, SettingError
from meshq.settings.loader import BROKER_SCHEMES, REGISTRY_SCHEMES, SETTING_RULES, camel_case, parse_values

MAX_REPLICAS = 50
"""Maximum number of replicas of one app."""

MINIMAL_EXAMPLE = """\
apps:
  - service: orders
    version: 1.0.0
    command: python3 orders.py    # it listens on $PORT
"""

APP_KEYS_BY_SETTING = {
    "service": "service",
    "service_version": "version",
    "app_port": "port",
    "app_health": "health",
    "port": "sidecarPort",
    "intercept": "intercept",
    "subscribe": "subscribe",
}
"""Maps each `Settings` field that has an equivalent key in an app's entry in mesh.yaml to that key."""
PROCESS_KEYS = ("directory", "env", "proxy", "replicas", "restart", "scale", "watch")
"""The keys of an app that apply only if `meshq dev` starts its processes."""
TOP_LEVEL_KEYS_BY_SETTING = {"mesh": "mesh", "broker_url": "broker", "registry_url": "registry"}
"""Maps a `Settings` field to the top-level key that sets it for all sidecars."""


def _validate_service(text: str) -> str:
    if text == CONTROL_SERVICE:
        raise ValueError(f"{text!r} is the name of the control API: choose another service name")
    return text


def _parse_version(value: Any) -> Version:
    return names.parse_version(as_text(value))


def _parse_env_value(value: Any) -> str:
    if value is None:
        raise ValueError('has no value: write "" for an empty string')
    if isinstance(value, dict | list):
        raise ValueError("must be text or a number")  # noqa: TRY004 - pydantic reports only ValueError
    return as_text(value)


def _validate_env_name(name: str) -> str:
    if not re.fullmatch(r"[A-Za-z_][A-Za-z0-9_]*", name, re.ASCII):
        raise ValueError(f"{name!r} is not a valid environment variable name")
    return name


POD_ONLY_MESSAGE = (
    "works only in pods, because under `meshq dev` all apps share one localhost: "
    "list a port under `intercept:`, or use the service's URL variable, such as $ORDERS_URL"
)


def _reject_pod_only(_: Any) -> Any:
    raise ValueError(POD_ONLY_MESSAGE)


def _url_validator(schemes: tuple[str, ...], example: str) -> AfterValidator:
    def check(text: str) -> str:
        if text.removesuffix(":") == "embedded":
            return "embedded:"
        scheme, separator, _ = text.partition("://")
        if not separator or scheme not in schemes:
            raise ValueError(f"must be embedded, or a URL such as {example}")
        # Imported lazily, because the parsers load the client libraries.
        if schemes is BROKER_SCHEMES:
            from meshq.broker.rabbitmq import url as amqp_url

            amqp_url.parse_amqp_url(text)
        else:
            from meshq.redis import url as redis_url

            redis_url.parse_redis_url(text)
        return text

    return AfterValidator(check)


BrokerUrl = Annotated[str, _url_validator(BROKER_SCHEMES, "amqp://user:password@host/vhost")]
RegistryUrl = Annotated[str, _url_validator(REGISTRY_SCHEMES, "redis://host:6379/0")]
EnvValue = Annotated[str, BeforeValidator(_parse_env_value), WithJsonSchema({"type": ["string", "number", "boolean"]})]
_UNCONSTRAINED_SCHEMA = WithJsonSchema({})
"""Marks values that the sidecar's own parsers validate. scripts/docs/schemas.py adds their schemas."""
PodOnlySetting = SkipJsonSchema[Annotated[Any, BeforeValidator(_reject_pod_only)]]
"""A key that is always rejected, with an explanation instead of the error for an unknown key."""


@dataclass(frozen=True, slots=True)
class SidecarBlock:
    """The `sidecar:` block of an app. Both mappings are keyed by `Settings` field name."""

    values: Mapping[str, Any] = field(default_factory=dict)
    """The parsed value of each setting in the block."""
    line_numbers: Mapping[str, int | None] = field(default_factory=dict)
    """The line number of each setting in mesh.yaml."""


class AppScaling(ScalingTargets):
    """The autoscaling targets of one app."""

    max: Annotated[int, integer(1, MAX_REPLICAS)] | None = None
    """The maximum number of replicas, at most 50. Default: 20."""


class App(StrictModel):
    """One app in mesh.yaml: the service that it provides, and how to run it and its sidecar."""

    service: Annotated[ServiceName, AfterValidator(_validate_service)]
    """The service name: a DNS label such as `orders`. To run two versions, list two apps with the same name."""
    version: Annotated[
        Version, BeforeValidator(_parse_version), WithJsonSchema({"type": "string", "examples": ["1.0.0"]})
    ]
    """The app's full SemVer version: `1.0.0`."""
    command: Annotated[Text, Field(min_length=1)] = ""
    """The shell command that starts the app. Omit it, and set `port`, for a server that you run yourself.

    `python3` is the interpreter that runs meshq, unless you have activated a different virtual environment.
    """
    directory: Text = "."
    """The command's working directory, relative to the directory of mesh.yaml."""
    port: Annotated[int, integer(0, 65535)] | None = None
    """The port on which the app listens; 0 for a client-only app, for which calls and jobs are rejected.

    By default, the app is given a free port in `$PORT`, as is each additional replica with `scale`. An SDK service
    needs no `port`.
    """
    replicas: Annotated[int, integer(1, MAX_REPLICAS)] = 1
    """The number of replicas, each with its own sidecar. Ignored if `scale` is set."""
    health: Annotated[str, matching_pattern(r"(/\S*)?", "a path such as /healthz")] = ""
    """The path of the app's HTTP health probe. By default, the probe is a TCP connect."""
    intercept: dict[Port, ServiceAddress] = Field(default_factory=dict)
    """Maps localhost ports to the services that they forward to: `{8081: billing@1}`. Ports must be unique."""
    subscribe: Annotated[tuple[Subscription, ...], _UNCONSTRAINED_SCHEMA] = ()
    """Events to post to the app: `{event: orders.placed, path: /on/placed}`.

    The keys `name`, `mode`, `filter` and `from` work as in `/v1/subscriptions`. If `broker` is RabbitMQ, you can also
    consume an existing queue: `{from: {queue: invoices}, path: /invoices}`.
    """
    env: dict[Annotated[str, AfterValidator(_validate_env_name)], EnvValue] = Field(default_factory=dict)
    """Environment variables for the app, in addition to those of `meshq dev`. They do not apply to the sidecar."""
    sidecar: Annotated[SkipValidation[SidecarBlock], _UNCONSTRAINED_SCHEMA] = SidecarBlock()
    """The settings of this app's sidecar: `{appTimeout: 10m, appConcurrency: 1}`."""
    restart: RestartPolicy = RestartPolicy.ON_FAILURE
    """When to restart the command after it exits. Replicas of an app with `scale` are always restarted."""
    watch: tuple[Annotated[Text, Field(min_length=1)], ...] | None = None
    """The files whose changes restart the app under `meshq dev --reload`: `[src, "*.html", ../lib]`.

    Each entry is a file, a directory or a pattern, relative to `directory`; `*` also matches `/`. `[]` disables
    reloading. Default: the app's source files in `directory`.
    """
    scale: Annotated[ScalingPolicy | None, ValidateAs(AppScaling, AppScaling.to_policy)] = None
    """The autoscaling policy, used instead of `replicas`: `{min: 0, max: 5, wait: 10s}`."""
    route: Annotated[RoutePolicy, AfterValidator(check_not_redacted)] | None = None
    """The service's route policy, which is set at startup: `{limits: [{label: tenant, rate: 2/s}]}`."""
    host_ports: PodOnlySetting = None
    proxy: bool = False
    """Whether to set `HTTP_PROXY` for the app, so that it can reach `http://orders.mesh/` through its sidecar."""
    sidecar_port: Annotated[int, integer(1, 65533)] | None = None
    """The port of the first replica's sidecar (default: from 3600). Each further replica uses a port 10 higher."""

    @property
    def is_server(self) -> bool:
        return self.port != 0

    @property
    def initial_replicas(self) -> int:
        """The number of replicas that `meshq dev` starts with."""
        return self.replicas if self.scale is None else self.scale.min

    @property
    def max_replicas(self) -> int:
        """The maximum number of replicas. Ports are reserved for all of them at startup."""
        return self.replicas if self.scale is None else self.scale.max


class MeshFile(StrictModel):
    """The apps that `meshq dev` runs on one machine, each with its own sidecar."""

    mesh: MeshName = "default"
    """The name of the mesh."""
    broker: BrokerUrl = "embedded:"
    """The URL of a RabbitMQ broker, or `embedded` to store the queues in `.meshq/` next to this file."""
    registry: RegistryUrl = "embedded:"
    """The URL of a Redis server, or `embedded` to run the service registry inside `meshq dev`."""
    gateway: Annotated[Text, Field(min_length=1)] | None = None
    """The path of a gateway configuration, relative to this file: `gateway.yaml`. The gateway listens on 127.0.0.1."""
    # `parse_mesh_file` validates each app separately, so that one error does not hide another.
    apps: Annotated[tuple[SkipValidation[App], ...], Field(min_length=1)]
    """The apps to run. Sidecar ports are assigned in the order of this list."""

    def with_servers(self, broker: str | None, registry: str | None) -> MeshFile:
        """Return a copy with the broker and registry URLs replaced. A None argument keeps the file's URL.

        Raises:
            InvalidSettingsError: A URL is invalid.
        """
        broker = self.broker if broker is None else broker
        registry = self.registry if registry is None else registry
        try:
            return MeshFile(mesh=self.mesh, broker=broker, registry=registry, gateway=self.gateway, apps=self.apps)
        except ValidationError as error:
            messages = {f"--{detail['loc'][0]}": detail["msg"] for detail in error.errors()}
            errors = [SettingError(option, message) for option, message in messages.items()]
            raise InvalidSettingsError(errors) from error


def read_mesh_file(path: Path) -> MeshFile:
    return parse_mesh_file(yaml_file.read_config_file(path, MINIMAL_EXAMPLE))


def parse_mesh_file(text: str | bytes) -> MeshFile:
    """Parse the text of a mesh.yaml.

    Raises:
        InvalidSettingsError: The file is invalid. The error lists every problem, sorted by line.
    """
    document = YamlDocument(text, "mesh:, broker: and apps:")
    errors: list[SettingError] = []
    try:
        mesh_file = document.validate(MeshFile, document.get())
    except InvalidSettingsError as error:
        errors = error.errors
    apps = tuple(_parse_apps(document, errors))
    if errors:
        raise InvalidSettingsError(sorted(errors, key=lambda error: error.line or 0))
    return mesh_file.model_copy(update={"apps": apps})


def format_location(app: App, index: int, key: str) -> str:
    """Format the location of an error found after parsing. `index` is the app's position in the file."""
    return f"apps[{index}] ({app.service}).{key}"


def _parse_apps(document: YamlDocument, errors: list[SettingError]) -> Iterator[App]:
    entries = document.get("apps")
    if not isinstance(entries, list):  # the validation of `MeshFile` has reported it
        return
    for index, entry in enumerate(entries):
        if not isinstance(entry, dict):
            errors.append(document.error_at(("apps", index), "is not a map with service, version and command"))
            continue
        written_keys = {key for key, value in entry.items() if value is not None}
        entry["subscribe"] = _parse_subscriptions(entry.get("subscribe"), document, index, errors)
        entry["sidecar"] = _parse_sidecar_block(entry.get("sidecar"), document, index, errors)
        try:
            app = document.validate(App, entry, ("apps", index), strict=False)
        except InvalidSettingsError as error:
            errors += error.errors
        else:
            app = _merge_sidecar_block(app, index, written_keys, errors)
            if not app.command:
                errors += _check_app_without_command(app, document, index, written_keys)
            yield app


def _check_app_without_command(
    app: App, document: YamlDocument, index: int, written_keys: set[str]
) -> Iterator[SettingError]:
    if app.port is None:
        message = "needs a `command` that starts the app, or the `port` of a server that you run yourself"
        yield document.error_at(("apps", index), message)
        return
    for key in PROCESS_KEYS:
        if key in written_keys:
            yield document.error_at(("apps", index, key), "applies only to an app with a `command`: remove it")


def _parse_sidecar_block(
    block: Any, document: YamlDocument, app_index: int, errors: list[SettingError]
) -> SidecarBlock:
    """Parse an app's `sidecar:` block with the rules of the sidecar's own settings file."""
    base_location = ("apps", app_index, "sidecar")
    if block is not None and not isinstance(block, dict):
        errors.append(document.error_at(base_location, "must be a map such as {appTimeout: 10m, appConcurrency: 1}"))
        return SidecarBlock()
    names_by_key = {camel_case(name): name for name in SETTING_RULES}
    values: dict[str, Any] = {}
    line_numbers = {}
    for key, raw_value in (block or {}).items():
        location = (*base_location, key)
        name = names_by_key.get(key)
        if name is None:
            hint = did_you_mean(str(key).removeprefix("MESHQ_"), list(names_by_key))
            errors.append(document.error_at(location, f"no such setting{hint}"))
        elif name == "namespace":
            errors.append(document.error_at(location, "`meshq dev` has no namespaces: remove this key"))
        elif name in TOP_LEVEL_KEYS_BY_SETTING:
            shared_key = TOP_LEVEL_KEYS_BY_SETTING[name]
            if not _matches_top_level_value(document, shared_key, raw_value):
                message = f"differs from `{shared_key}:` at the top of the file, which all apps share: set it there"
                errors.append(document.error_at(location, message))
        else:
            value_errors: list[SettingError] = []
            values |= parse_values({name: raw_value}, value_errors)
            line_numbers[name] = document.find_line(location)
            errors += [document.error_at(location, error.message) for error in value_errors]
            if name in ("port", "admin_port", "dns_port") and values.get(name) == 0:
                errors.append(document.error_at(location, "`meshq dev` needs a fixed port: use a number above 0"))
    return SidecarBlock(values, line_numbers)


def _matches_top_level_value(document: YamlDocument, key: str, value: Any) -> bool:
    top_level_value = document.get(key) or MeshFile.model_fields[key].default
    return str(value).removesuffix(":") == str(top_level_value).removesuffix(":")  # `embedded` has two spellings


def _merge_sidecar_block(app: App, index: int, written_keys: set[str], errors: list[SettingError]) -> App:
    """Copy `sidecar:` settings such as `appPort` to the equivalent app keys (`port`), and report conflicts.

    `written_keys` are the app's keys that the file sets explicitly. A default value never conflicts.
    """
    field_names_by_key = {info.alias: name for name, info in App.model_fields.items()}
    field_updates = {}
    for name, value in app.sidecar.values.items():
        key = APP_KEYS_BY_SETTING.get(name)
        message = ""
        if key in written_keys and getattr(app, field_names_by_key[key]) != value:
            message = f"conflicts with the app's `{key}:`, which sets the same thing: remove it from `sidecar:`"
        elif key is not None:
            field_updates[field_names_by_key[key]] = value
        elif name == "instance" and app.max_replicas > 1:
            message = "each replica needs its own instance id: remove this setting, or run one replica"
        if message:
            location = format_location(app, index, f"sidecar.{camel_case(name)}")
            errors.append(SettingError(location, message, app.sidecar.line_numbers[name]))
    return app.model_copy(update=field_updates)


def _parse_subscriptions(
    entries: Any, document: YamlDocument, app_index: int, errors: list[SettingError]
) -> tuple[Subscription, ...]:
    """Parse an app's `subscribe:` list with the same rules as the sidecar's settings and API."""
    base_location = ("apps", app_index, "subscribe")
    if entries is None:
        return ()
    if not isinstance(entries, list):
        errors.append(document.error_at(base_location, "must be a list"))
        return ()
    subscriptions = []
    for index, entry in enumerate(entries):
        try:
            subscriptions.append(parse_short_form(entry) if isinstance(entry, str) else parse_subscription(entry))
        except MappingValidationError as error:
            for key, message in error.errors:
                location = (*base_location, index, key) if key else (*base_location, index)
                errors.append(document.error_at(location, message))
    errors += [document.error_at(base_location, message) for message in find_duplicates(subscriptions)]
    return tuple(subscriptions)
