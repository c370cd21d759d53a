"""Turns mesh.yaml into a plan: each app's ports, environment and terminal label. Only checks.py probes the machine."""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path
from typing import Any, NamedTuple

from meshq.core import names
from meshq.core.names import EventAddress
from meshq.core.registry.instances import Current
from meshq.core.scaling.model import ScalingPolicy
from meshq.core.selectors import Address, major_selector
from meshq.core.subscriptions.model import Existing, Mode, Pattern
from meshq.dev import sidecars
from meshq.dev.meshfile import App, MeshFile, place
from meshq.dev.process import Restart
from meshq.settings import BadSettings, SettingFault, Settings
from meshq.settings.loader import camel_case

FIRST_PORT = 3600
STEP = 10
APP_OFFSET = 5
"""An app without a `port` gets its sidecar's port plus this offset, if that is free. The port is then the same in each
run, and below the ephemeral range, so no outgoing connection takes it during a restart.
"""
MAX_PORT = 65535

NO_PROXY = "localhost,127.0.0.1"
FOR_ALL_APPS = ("MESHQ_HEALTH_TIMEOUT", "MESHQ_TOKEN")
"""The only `MESHQ_*` variables that apps inherit from `meshq dev`."""

FreePort = Callable[[int, frozenset[int]], int]
"""Returns a free port outside the given set, the preferred one if possible."""


@dataclass(frozen=True, slots=True)
class PlannedReplica:
    label: str
    """The unique prefix of the replica's lines on the terminal."""
    name: str
    """The name of its app: the label without the number of the replica."""
    app: App
    index: int
    replica: int
    """Counted from 0."""
    directory: Path
    port: int | None
    """None for an app that only calls out."""
    sidecar_port: int
    intercept: Mapping[int, Address]
    """The sidecar's extra ports: those that the file names, and those in `urls`."""
    urls: Mapping[str, str]
    """Variable -> the URL of another service."""
    environment: Mapping[str, str]
    settings: Settings

    @property
    def shared_ports(self) -> Mapping[int, Address]:
        """The intercepted ports that this replica's sidecar serves for all replicas of its app."""
        return self.app.intercept if self.replica == 0 else {}

    @property
    def admin_port(self) -> int:
        return self.settings.admin_port

    @property
    def dns_port(self) -> int:
        return self.settings.dns_port

    @property
    def at_start(self) -> bool:
        """Whether it runs from the start, whatever the scaling signal says."""
        return self.replica < self.app.at_start

    @property
    def starts_to_subscribe(self) -> bool:
        """Whether it runs briefly at the start, because its app has `min: 0` and could not subscribe otherwise.

        This happens in every run, since the app's code may have changed.
        """
        return self.replica == self.app.at_start == 0


class Scaled(NamedTuple):
    """An app whose number of replicas follows the scaling signal of its topic."""

    name: str
    topic: str
    policy: ScalingPolicy
    units: tuple[PlannedReplica, ...]


@dataclass(frozen=True, slots=True)
class Plan:
    mesh: str
    broker: str
    registry: str
    control_port: int
    """0 for a free one."""
    units: tuple[PlannedReplica, ...]
    warnings: tuple[str, ...]
    drain_seconds: float
    """The longest drain timeout that the user configured; 0 if there is none."""

    @property
    def by_app(self) -> list[tuple[PlannedReplica, ...]]:
        """The replicas of each app, in the order of the file."""
        return [tuple(units) for _, units in groupby(self.units, key=lambda unit: unit.index)]

    @property
    def scaled(self) -> tuple[Scaled, ...]:
        return tuple(
            Scaled(units[0].name, names.topic(app.service, app.version.major), app.scale, units)
            for units in self.by_app
            if (app := units[0].app).scale is not None
        )

    @property
    def current(self) -> dict[str, Current]:
        """The current major version of each service, for a registry that has none: the highest in the file. It is
        asleep if it has no replica at the start."""
        units = sorted(self.units, key=lambda each: (each.app.version.major, each.at_start))
        return {each.app.service: Current(1, each.app.version.major, asleep=not each.at_start) for each in units}


def make_plan(
    mesh: MeshFile, folder: Path, environment: Mapping[str, str], control_port: int, free_port: FreePort
) -> Plan:
    """`folder` holds the mesh file. Raises BadSettings with every contradiction in the file."""
    sidecar_ports = _sidecar_ports(mesh.apps)
    claims = _claims(mesh.apps, sidecar_ports, control_port)
    faults = _port_faults(mesh.apps, claims)
    inherited = sidecars.inherited_settings(environment, faults)
    faults += _instance_faults(mesh.apps)
    faults += _subscription_faults(mesh)
    faults += _scale_faults(mesh.apps)
    if faults:
        raise BadSettings(faults)
    taken = {port for _, port in claims}
    labels = iter(_labels(mesh.apps))
    units: list[PlannedReplica] = []
    warnings = [*map(str, sidecars.environment_warnings(environment)), *_warnings(mesh)]
    for index, app in enumerate(mesh.apps):
        for replica, sidecar_port in enumerate(sidecar_ports[index]):
            own = app.port if replica == 0 else None
            port = None if not app.serves else own or free_port(sidecar_port + APP_OFFSET, frozenset(taken))
            taken.add(port or 0)
            # All replicas share one localhost, so the first replica's sidecar serves these ports for all.
            intercept = dict(app.intercept) if replica == 0 else {}
            urls, opened = _ways_to_others(mesh.apps, app, sidecar_port, free_port, taken)
            intercept |= opened
            configured = sidecars.configured_settings(app, inherited, folder, replica) | {"intercept": intercept}
            settings = _settings(mesh, app, configured, _own_ports(app, replica, sidecar_port), port)
            if replica == 0:
                faults += sidecars.setting_faults(app, index, settings)
                warnings += map(str, sidecars.app_warnings(mesh, app, index, settings))
            units.append(
                PlannedReplica(
                    *next(labels),
                    app,
                    index,
                    replica,
                    (folder / app.directory).resolve(),
                    port,
                    sidecar_port,
                    intercept,
                    urls,
                    _app_environment(app, environment, port, sidecar_port, urls),
                    settings,
                )
            )
    if faults:
        raise BadSettings(list(dict.fromkeys(faults)))  # an inherited setting has the same error for every app
    drain = max(values.get("drain_timeout", 0) for values in (inherited, *(app.sidecar.values for app in mesh.apps)))
    return Plan(
        mesh.mesh, mesh.broker, mesh.registry, control_port, tuple(units), tuple(dict.fromkeys(warnings)), drain
    )


def _own_ports(app: App, replica: int, sidecar_port: int) -> dict[str, int]:
    """Field of Settings -> port. The admin and DNS ports follow the sidecar's port, unless `sidecar:` sets them."""
    ports = {"port": sidecar_port}
    for offset, name in enumerate(("admin_port", "dns_port"), 1):
        first = app.sidecar.values.get(name)
        ports[name] = sidecar_port + offset if first is None else first + STEP * replica
    return ports


def _sidecar_ports(apps: tuple[App, ...]) -> list[list[int]]:
    """The ports for each app and replica: 3600 + 10 n for the n-th sidecar, unless its app has `sidecarPort`."""
    ports: list[list[int]] = []
    counted = 0
    for app in apps:
        first = FIRST_PORT + STEP * counted if app.sidecar_port is None else app.sidecar_port
        ports.append([first + STEP * replica for replica in range(app.at_most)])
        counted += app.at_most
    return ports


def _labels(apps: tuple[App, ...]) -> Iterable[tuple[str, str]]:
    """The label and the name for each replica: `billing`, with its version if the service has several, and with a
    number if that is not enough."""
    bases: list[str] = []
    for app in apps:
        same = [each.version for each in apps if each.service == app.service]
        versions, majors = set(map(str, same)), {version.major for version in same}
        if len(versions) == 1:
            base = app.service
        elif len(majors) == len(versions):
            base = f"{app.service}@{app.version.major}"
        else:
            base = f"{app.service}@{app.version}"
        bases += [base] * app.at_most
    total, seen = Counter(bases), Counter[str]()
    for base in bases:
        seen[base] += 1
        yield f"{base}/{seen[base]}" if total[base] > 1 else base, base


def _claims(apps: tuple[App, ...], sidecar_ports: list[list[int]], control_port: int) -> list[tuple[str, int]]:
    """Every port that is known before anything runs, and its owner."""
    claims = [("the control API (--control-port)", control_port)] if control_port else []
    for index, app in enumerate(apps):
        at = place(app, index, "sidecarPort")
        for replica, sidecar_port in enumerate(sidecar_ports[index]):
            for name, port in _own_ports(app, replica, sidecar_port).items():
                if name in app.sidecar.values:
                    claims.append((place(app, index, f"sidecar.{camel_case(name)}"), port))
                else:
                    claims.append((at if name == "port" else f"{at} + {port - sidecar_port}", port))
        claims += [(place(app, index, "sidecar.hostPorts"), port) for port in app.sidecar.values.get("host_ports", ())]
        claims += [(place(app, index, f"intercept.{port}"), port) for port in app.intercept]
        if app.port:
            claims.append((place(app, index, "port"), app.port))
    return claims


def _port_faults(apps: tuple[App, ...], claims: list[tuple[str, int]]) -> list[SettingFault]:
    faults = [
        SettingFault(
            place(app, index, "port"),
            f"{app.port} can be used by one replica only, and there are {app.replicas}: leave port out, and each replica gets its own in $PORT",
        )
        for index, app in enumerate(apps)
        if app.port and app.scale is None and app.replicas > 1
    ]
    holders: dict[int, list[str]] = defaultdict(list)
    for holder, port in claims:
        holders[port].append(holder)
    for port, claimed in sorted(holders.items()):
        if port > MAX_PORT:
            faults.append(SettingFault(claimed[0], f"{port} is above 65535, the last port"))
        elif len(claimed) > 1:
            faults.append(
                SettingFault(claimed[-1], f"port {port} is also {', '.join(claimed[:-1])}: give each its own")
            )
    return faults


def _instance_faults(apps: tuple[App, ...]) -> Iterable[SettingFault]:
    ids = [(app.service, app.sidecar.values.get("instance")) for app in apps]
    for index, app in enumerate(apps):
        if ids[index][1] is not None and ids[index] in ids[:index]:
            message = f"another app of {app.service} has this instance id: give each its own"
            yield SettingFault(place(app, index, "sidecar.instance"), message, app.sidecar.lines["instance"])


def _subscription_faults(mesh: MeshFile) -> Iterable[SettingFault]:
    modes: dict[tuple[str, str, str], Mode] = {}
    for index, app in enumerate(mesh.apps):
        at = place(app, index, "subscribe")
        if app.subscribe and not app.serves:
            yield SettingFault(at, "events are posted to the app, but port: 0 means that it has no port")
        for each in app.subscribe:
            if each.mode is not Mode.BROADCAST:
                first = modes.setdefault((app.service, each.name, each.source), each.mode)
                if first is not each.mode:
                    hint = "use the same mode or another name"
                    yield SettingFault(at, f"{each.name} is {first.value} in another version of {app.service}: {hint}")
            if isinstance(each.events, Existing) and mesh.broker == "embedded:":
                hint = "name the RabbitMQ that has it, broker: amqp://host (or --broker)"
                yield SettingFault(at, f"the embedded broker has no {each.events}: {hint}")


def _scale_faults(apps: tuple[App, ...]) -> Iterable[SettingFault]:
    topics = [names.topic(app.service, app.version.major) for app in apps]
    for index, app in enumerate(apps):
        if app.scale is None:
            continue
        at = place(app, index, "scale")
        other = next((i for i, topic in enumerate(topics) if topic == topics[index] and i != index), None)
        if not app.serves:
            yield SettingFault(
                at,
                "an app that only calls out gets no messages to scale by, and port: 0 makes it such an app: give replicas",
            )
        elif other is not None:
            yield SettingFault(
                at,
                f"the signal is that of {topics[index]}, and {place(apps[other], other, 'version')} serves it too: "
                "only a topic with a single app can be scaled",
            )
        elif not app.scale.min and any(each.mode is Mode.REPLAY for each in app.subscribe):
            yield SettingFault(
                at, "a replay needs a running replica, and min 0 may leave none: give a min of 1 or more"
            )


def _warnings(mesh: MeshFile) -> Iterable[str]:
    services = {app.service for app in mesh.apps}
    for app in mesh.apps:
        if app.scale is not None and "replicas" in app.model_fields_set:
            yield f"replicas of {app.service}: scale decides how many there are, so it has no effect"
        if app.scale is not None and "restart" in app.model_fields_set and app.restart is not Restart.ALWAYS:
            yield f"restart of {app.service}: replicas of an app with scale are always restarted, so it has no effect"
        if app.health and not app.serves:
            yield f"health of {app.service}: with port: 0 there is no port to probe, so it has no effect"
        for port, address in app.intercept.items():
            if address.service not in services:
                yield f"intercept {port} of {app.service}: no app in this file is called {address.service}"


def _app_environment(
    app: App, environment: Mapping[str, str], port: int | None, sidecar_port: int, urls: dict[str, str]
) -> dict[str, str]:
    made = {name: value for name, value in environment.items() if not name.startswith("MESHQ_") and name != "PORT"}
    made |= {name: environment[name] for name in FOR_ALL_APPS if name in environment}
    # The SDK needs both tokens of its sidecar.
    for variable, name in (("MESHQ_TOKEN", "api_token"), ("MESHQ_APP_TOKEN", "app_token")):
        if name in app.sidecar.values:
            made[variable] = app.sidecar.values[name]
    url = f"http://127.0.0.1:{sidecar_port}"
    made |= {"PYTHONUNBUFFERED": "1", "MESHQ_URL": url}
    if port is not None:
        made["PORT"] = str(port)
    past = NO_PROXY
    if app.proxy:
        made |= {"HTTP_PROXY": url, "http_proxy": url}
    elif before := environment.get("no_proxy") or environment.get("NO_PROXY"):
        past = f"{before},{NO_PROXY}"
    # A corporate proxy cannot reach this machine's ports.
    made |= {"NO_PROXY": past, "no_proxy": past}
    return made | urls | app.env


def _settings(
    mesh: MeshFile, app: App, configured: dict[str, Any], own_ports: dict[str, int], port: int | None
) -> Settings:
    # Every sidecar declares the logs, because a log holds only the events published after its creation.
    logged = [*_logged_events(mesh), *configured.get("log_events", ())]
    planned = {
        "service": app.service,
        "service_version": app.version,
        "mesh": mesh.mesh,
        "broker_url": mesh.broker,
        "registry_url": mesh.registry,
        "app_port": port,
        "app_health": app.health,
        "subscribe": app.subscribe,
        "log_events": tuple(dict.fromkeys(logged)),
    }
    return Settings(**configured | planned | own_ports)


def _logged_events(mesh: MeshFile) -> Iterable[EventAddress]:
    for app in mesh.apps:
        yield from app.sidecar.values.get("log_events", ())
        for each in app.subscribe:
            if each.mode is Mode.REPLAY and isinstance(each.events, Pattern):
                yield names.parse_event(str(each.events))


# --- how an app finds other services ----------------------------------------------------------------------------------
# By `ORDERS_URL=http://127.0.0.1:3606` in its environment. At that port its own sidecar listens for calls to orders.
# This works with every client in every language. Names under localhost are resolved only by curl and browsers, only some
# libraries read HTTP_PROXY, and clients that join URLs lose a path in front of the app's own.

FIRST, IN_A_ROW, FURTHER = 6, 4, 10_000


def _ways_to_others(
    apps: tuple[App, ...], app: App, sidecar_port: int, free_port: FreePort, taken: set[int]
) -> tuple[dict[str, str], dict[int, Address]]:
    """Variable -> URL for each other service, and the ports on which the sidecar listens for them."""
    urls: dict[str, str] = {}
    opened: dict[int, Address] = {}
    for variable, address in _others(apps, app).items():
        port = _port_in_file(address, app.intercept)
        if port is None:
            port = free_port(_preferred_port(sidecar_port, len(opened)), frozenset(taken))
            opened[port] = address
            taken.add(port)
        urls[variable] = f"http://127.0.0.1:{port}"
    return urls, opened


def _preferred_port(sidecar_port: int, number: int) -> int:
    """The port for the `number`-th address, counted from 0. It lies in the sidecar's own block of ten or, when that is
    full, 10,000 higher, which is still below the ephemeral range.

    >>> [_preferred_port(3600, number) for number in (0, 3, 4)]
    [3606, 3609, 13606]
    """
    row, place = divmod(number, IN_A_ROW)
    return sidecar_port + FIRST + place + FURTHER * row


def _others(apps: Iterable[App], own: App) -> dict[str, Address]:
    """Variable -> address. A service with several major versions has ORDERS_V1_URL for each, and ORDERS_URL."""
    majors: dict[str, set[int]] = defaultdict(set)
    for app in apps:
        if app.serves and app.service != own.service:
            majors[app.service].add(app.version.major)
    found: dict[str, Address] = {}
    for service, versions in majors.items():
        if len(versions) > 1:
            for major in sorted(versions):
                found.setdefault(_variable(f"{service}-v{major}"), Address(service, major_selector(major)))
        found[_variable(service)] = Address(service)
    # Variables that the file sets win, and MESHQ_* are settings.
    return {name: to for name, to in found.items() if name not in own.env and not name.startswith("MESHQ_")}


def _port_in_file(address: Address, intercept: Mapping[int, Address]) -> int | None:
    """The port that the file already intercepts for `address`. A port for one version also serves calls without a
    version.
    """
    exact = [port for port, listed in intercept.items() if listed == address]
    same = [
        port for port, listed in intercept.items() if listed.service == address.service and address.selector is None
    ]
    return next(iter(exact + same), None)


def _variable(service: str) -> str:
    return f"{service.upper().replace('-', '_')}_URL"
