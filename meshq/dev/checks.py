"""Checks a plan against this machine (directories, programs, free ports), and finds the process that uses a port."""

import os
import re
import shlex
import shutil
import socket
import subprocess
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from meshq.core.diagnostics.findings import some
from meshq.dev.meshfile import place
from meshq.dev.plan import Plan, PlannedReplica
from meshq.settings import SettingFault

SHELL = "/bin/sh"
_ASSIGNMENT = re.compile(r"[A-Za-z_][A-Za-z0-9_]*=")
SHOWN = 6
"""The most ports that one message lists."""


class _Port(NamedTuple):
    host: str
    number: int
    whose: str
    setting: str


def free_port(preferred: int, taken: frozenset[int]) -> int:
    if preferred not in taken and preferred <= 65535 and _can_listen("127.0.0.1", preferred):
        return preferred
    while True:
        with socket.create_server(("127.0.0.1", 0)) as trial:
            port: int = trial.getsockname()[1]
        if port not in taken:
            return port


def missing(plan: Plan) -> list[SettingFault]:
    faults: list[SettingFault] = []
    for index, (unit, *_) in enumerate(plan.by_app):
        if not unit.directory.is_dir():
            faults.append(SettingFault(place(unit.app, index, "directory"), f"{unit.directory} is not a directory"))
        elif (program := first_word(unit.app.command)) and not _findable(program, unit):
            fault = f"{program!r} was not found: is it installed, and in PATH?"
            faults.append(SettingFault(place(unit.app, index, "command"), fault))
    return faults


def taken_ports(units: Iterable[PlannedReplica], control_port: int = 0) -> list[str]:
    """One message for each process that holds a port of these replicas or of the control API."""
    by_holder: dict[str, list[_Port]] = {}
    for port in _ports(units, control_port):
        if not _can_listen(port.host, port.number):
            by_holder.setdefault(_holder(port.number), []).append(port)
    return [_taken(holder, ports) for holder, ports in by_holder.items()]


def _taken(holder: str, ports: list[_Port]) -> str:
    shown = some((f"{port.number} ({port.whose})" for port in ports), SHOWN)
    what = f"ports {shown} are taken" if len(ports) > 1 else f"port {shown} is taken"
    ways = ", ".join(dict.fromkeys(port.setting for port in ports))
    return f"{what} by {holder or 'another process'}: stop that process, or change {ways}"


def command_line(command: str) -> str:
    """Prefixes a plain command with `exec`, so that it receives the signals and its exit code is seen."""
    program = first_word(command)
    plain = program and not re.search(r"[;&|<>()\n`]", command) and command.lstrip().startswith(program)
    return f"exec {command.lstrip()}" if plain and shutil.which(program) else command


def first_word(command: str) -> str:
    """The program that a command starts; "" if only the shell can tell."""
    try:
        words = shlex.split(command)
    except ValueError:
        return ""
    while words and (_ASSIGNMENT.match(words[0]) or words[0] == "exec"):
        words.pop(0)
    return words[0] if words and not re.search(r"[$`()&;|<>{}*?\[\]]", words[0]) else ""


def _findable(program: str, unit: PlannedReplica) -> bool:
    asked = subprocess.run(
        [SHELL, "-c", 'command -v -- "$1"', SHELL, program],
        cwd=unit.directory,
        env=dict(unit.environment),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        check=False,
    )
    return asked.returncode == 0


def _ports(units: Iterable[PlannedReplica], control_port: int) -> Iterator[_Port]:
    if control_port:
        yield _Port("127.0.0.1", control_port, "the control API", "--control-port")
    for unit in units:
        service = unit.app.service
        yield _Port("127.0.0.1", unit.sidecar_port, f"the sidecar of {unit.label}", f"sidecarPort of {service}")
        yield _Port("0.0.0.0", unit.admin_port, f"its admin port, {unit.label}", f"sidecarPort of {service}")
        yield _Port("127.0.0.1", unit.dns_port, f"its mesh DNS, {unit.label}", f"sidecarPort of {service}")
        for port in unit.intercept:
            yield _Port("127.0.0.1", port, f"intercepted for {unit.label}", f"intercept of {service}")
        for port in unit.settings.host_ports:
            yield _Port("127.0.0.1", port, f"a host port of {unit.label}", f"sidecar.hostPorts of {service}")
        if unit.port is not None:
            yield _Port("127.0.0.1", unit.port, f"the app {unit.label}", f"port of {service}")


def _can_listen(host: str, port: int) -> bool:
    try:
        socket.create_server((host, port)).close()
    except OSError:
        return False
    return True


def _holder(port: int) -> str:
    """`python3 (process 4711)`; "" if /proc does not tell."""
    sockets = {socket for socket, listens_on in _listeners().items() if listens_on == port}
    for process in _processes() if sockets else ():
        if sockets & _open_sockets(process):
            with suppress(OSError):
                return f"{(process / 'comm').read_text().strip()} (process {process.name})"
    return ""


def listens_on(session: int) -> list[int] | None:
    """The ports on which the processes of this session listen; None on a machine without /proc."""
    if not Path("/proc/net/tcp").exists():
        return None
    listeners = _listeners()
    found = {
        port
        for process in _processes()
        if _session(process) == session
        for port in map(listeners.get, _open_sockets(process))
        if port
    }
    return sorted(found)


def _listeners() -> dict[str, int]:
    """Socket -> its port, for all listening sockets of this machine."""
    rows: list[list[str]] = []
    for table in ("/proc/net/tcp", "/proc/net/tcp6"):
        with suppress(OSError):
            rows += map(str.split, Path(table).read_text().splitlines()[1:])
    return {f"socket:[{row[9]}]": int(row[1].rpartition(":")[2], 16) for row in rows if row[3] == "0A"}


def _processes() -> Iterator[Path]:
    return (process for process in Path("/proc").iterdir() if process.name.isdigit())


def _open_sockets(process: Path) -> set[str]:
    """Only the descriptors that this user may read."""
    found = set()
    with suppress(OSError):
        for descriptor in (process / "fd").iterdir():
            with suppress(OSError):  # the descriptor is closed already
                found.add(os.readlink(descriptor))
    return found


def _session(process: Path) -> int | None:
    try:
        return int((process / "stat").read_text().rpartition(")")[2].split()[3])
    except OSError:
        return None
