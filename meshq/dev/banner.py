"""The summary of a plan for the terminal: which app runs where, and how to call it."""

import re
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

from meshq.control import USUAL
from meshq.dev.plan import STEP, Plan, PlannedReplica

Row = tuple[str, ...]

HEADINGS: Row = ("APP", "VERSION", "SIDECAR", "PORT", "LISTENS FOR IT")


def lines(plan: Plan, file: Path, control: str, bold: Callable[[str], str]) -> Iterable[str]:
    shown = file.relative_to(Path.cwd()) if file.is_relative_to(Path.cwd()) else file
    yield bold(f"mesh {plan.mesh}") + f": {summary(plan)}, from {shown}"
    yield f"broker {_server(plan.broker)}, registry {_server(plan.registry)}, control API {control}"
    yield ""
    yield from table(plan)
    yield ""
    where = "" if control == USUAL else f" --control {control}"
    serving = next((unit for unit in plan.units if unit.port is not None), None)
    through = next((unit.sidecar_port for unit in plan.units if unit.at_start), None)
    if serving is not None:
        yield f"call one:  {_how_to_call(serving.app.service, through, where)}"
    if variables := sorted({variable for unit in plan.units for variable in unit.urls}):
        yield f"from apps: ${', $'.join(variables)}"
    yield f"look:      {control}    or  meshq services{where}    or  meshq queues{where}"
    yield ""


def summary(plan: Plan) -> str:
    apps, most = len(plan.by_app), len(plan.units)
    least = sum(unit.at_start for unit in plan.units)
    text = "1 app" if apps == 1 else f"{apps} apps"
    if least < most:
        return f"{text} in {least} to {most} replicas"
    return text if apps == most else f"{text} in {most} replicas"


def table(plan: Plan) -> Iterable[str]:
    rows = [HEADINGS]
    for places in plan.by_app:
        rows += [_row(unit) for unit in places] if places[0].app.scale is None else [_scaled_row(places)]
    widths = [max(len(row[column]) for row in rows) for column in range(len(HEADINGS))]
    for row in rows:
        yield "  " + "  ".join(f"{cell:{width}}" for cell, width in zip(row, widths, strict=True)).rstrip()


def _how_to_call(service: str, through: int | None, where: str) -> str:
    """`through`: the port of a sidecar that runs from the start, if there is one."""
    if through is None:
        return f"meshq call {service} /{where}"
    return f"curl http://localhost:{through}/v1/call/{service}/    or  curl http://{service}.localhost:{through}/"


def _row(unit: PlannedReplica) -> Row:
    port = "only calls" if unit.port is None else str(unit.port)
    return unit.label, str(unit.app.version), str(unit.sidecar_port), port, _intercepted(unit)


def _scaled_row(places: Sequence[PlannedReplica]) -> Row:
    first = places[0]
    name = f"{first.name}, {first.app.at_start}..{len(places)} replicas"
    ports = _span([unit.port for unit in places if unit.port is not None])
    return name, str(first.app.version), _span([unit.sidecar_port for unit in places]), ports, _intercepted(first)


def _intercepted(unit: PlannedReplica) -> str:
    return ", ".join(f"{port} for {address}" for port, address in unit.shared_ports.items())


def _span(ports: Sequence[int]) -> str:
    """`3600..3640` for ports a step apart."""
    if len(ports) == 1:
        return str(ports[0])
    even = ports == list(range(ports[0], ports[-1] + 1, STEP))
    return f"{ports[0]}..{ports[-1]}" if even else "one each"


def _server(url: str) -> str:
    return "embedded" if url == "embedded:" else re.sub(r"(?<=:)[^:@/]*(?=@)", "***", url)
