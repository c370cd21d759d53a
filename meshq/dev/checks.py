"""Checks that the directories, commands and ports that `meshq dev` needs are available on this machine."""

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

from meshq.core.diagnostics.findings import abbreviate_list
from meshq.dev.meshfile import format_location
from meshq.dev.plan import GATEWAY_HOST, MAX_PORT, Plan, PlannedGateway, PlannedReplica
from meshq.settings import SettingError

SHELL = "/bin/sh"
_ENV_ASSIGNMENT = re.compile(r"[A-Za-z_][A-Za-z0-9_]*=")
_SHELL_OPERATOR = re.compile(r"[;&|<>()\n`]")
_SHELL_METACHARACTER = re.compile(r"[$`()&;|<>{}*?\[\]]")
_TCP_LISTEN_STATE = "0A"
MAX_LISTED_PORTS = 6
"""Maximum number of ports listed in one message."""


class _RequiredPort(NamedTuple):
    host: str
    number: int
    needed_by: str
    setting: str
    """The setting with which the user can choose another port."""


def find_free_port(preferred_port: int, taken_ports: frozenset[int]) -> int:
    if preferred_port not in taken_ports and preferred_port <= MAX_PORT and _can_listen("127.0.0.1", preferred_port):
        return preferred_port
    while True:
        with socket.create_server(("127.0.0.1", 0)) as temporary_socket:
            port: int = temporary_socket.getsockname()[1]
        if port not in taken_ports:
            return port


def check_directories_and_commands(plan: Plan) -> list[SettingError]:
    errors: list[SettingError] = []
    for index, (replica, *_) in enumerate(plan.replicas_by_app):
        executable = parse_executable(replica.app.command)
        if not replica.directory.is_dir():
            message = f"{replica.directory} is not a directory"
            errors.append(SettingError(format_location(replica.app, index, "directory"), message))
        elif executable and not _is_on_path(executable, replica):
            message = f"{executable!r} was not found: install it, or add its directory to PATH"
            errors.append(SettingError(format_location(replica.app, index, "command"), message))
    return errors


def check_ports(
    replicas: Iterable[PlannedReplica], control_port: int = 0, gateway: PlannedGateway | None = None
) -> list[str]:
    """Return one error message per process that occupies a port needed by these components.

    A `control_port` of 0 is not checked, because it stands for any free port.
    """
    ports_by_process: dict[str, list[_RequiredPort]] = {}
    for port in _iter_required_ports(replicas, control_port, gateway):
        if not _can_listen(port.host, port.number):
            ports_by_process.setdefault(_describe_listening_process(port.number), []).append(port)
    return [_format_port_conflict(process, ports) for process, ports in ports_by_process.items()]


def _format_port_conflict(process_description: str, ports: list[_RequiredPort]) -> str:
    port_list = abbreviate_list((f"{port.number} ({port.needed_by})" for port in ports), MAX_LISTED_PORTS)
    summary = f"ports {port_list} are in use" if len(ports) > 1 else f"port {port_list} is in use"
    settings = ", ".join(dict.fromkeys(port.setting for port in ports))
    return f"{summary} by {process_description or 'another process'}: stop that process, or change {settings}"


def build_command_line(command: str, path: str | None = None) -> str:
    """Prefix a simple command with `exec`, so that it receives signals and reports its exit code directly.

    `path` is the app's PATH. Shell built-ins are not on it, and cannot be run with `exec`.
    """
    executable = parse_executable(command)
    if not executable or _SHELL_OPERATOR.search(command):
        return command
    if command.lstrip().startswith(executable) and shutil.which(executable, path=path):
        return f"exec {command.lstrip()}"
    return command


def parse_executable(command: str) -> str:
    """Return the executable that a shell command starts, or "" if only a shell could determine its name."""
    try:
        tokens = shlex.split(command)
    except ValueError:
        return ""
    for token in tokens:
        if token == "exec" or _ENV_ASSIGNMENT.match(token):
            continue
        return "" if _SHELL_METACHARACTER.search(token) else token
    return ""


def _is_on_path(executable: str, replica: PlannedReplica) -> bool:
    result = subprocess.run(
        [SHELL, "-c", 'command -v -- "$1"', SHELL, executable],
        cwd=replica.directory,
        env=dict(replica.environment),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        check=False,
    )
    return result.returncode == 0


def _iter_required_ports(
    replicas: Iterable[PlannedReplica], control_port: int, gateway: PlannedGateway | None
) -> Iterator[_RequiredPort]:
    if gateway is not None:
        for port in gateway.urls_by_port:
            yield _RequiredPort(GATEWAY_HOST, port, "the gateway", f"listeners in {gateway.loaded_config.file.name}")
        yield _RequiredPort(
            "0.0.0.0", gateway.settings.admin_port, "the gateway's admin port", "the highest sidecarPort"
        )
    if control_port:
        yield _RequiredPort("127.0.0.1", control_port, "the control API", "--control-port")
    for replica in replicas:
        service = replica.app.service
        yield _RequiredPort(
            "127.0.0.1", replica.sidecar_port, f"the sidecar of {replica.label}", f"sidecarPort of {service}"
        )
        yield _RequiredPort(
            "0.0.0.0", replica.admin_port, f"the admin port of {replica.label}", f"sidecarPort of {service}"
        )
        yield _RequiredPort(
            "127.0.0.1", replica.dns_port, f"the mesh DNS of {replica.label}", f"sidecarPort of {service}"
        )
        for port in replica.intercept:
            yield _RequiredPort("127.0.0.1", port, f"intercepted for {replica.label}", f"intercept of {service}")
        for port in replica.settings.host_ports:
            yield _RequiredPort("127.0.0.1", port, f"a host port of {replica.label}", f"sidecar.hostPorts of {service}")
        if replica.app_port is not None and replica.app.command:
            yield _RequiredPort("127.0.0.1", replica.app_port, f"the app {replica.label}", f"port of {service}")


def _can_listen(host: str, port: int) -> bool:
    try:
        socket.create_server((host, port)).close()
    except OSError:
        return False
    return True


def _describe_listening_process(port: int) -> str:
    """Describe the process that listens on `port`, as in `python3 (process 4711)`; return "" if it is unknown."""
    sockets = {socket for socket, listening_port in _read_listening_sockets().items() if listening_port == port}
    if not sockets:
        return ""
    for process in _list_processes():
        if sockets & _read_open_sockets(process):
            with suppress(OSError):
                return f"{(process / 'comm').read_text().strip()} (process {process.name})"
    return ""


def get_listening_ports(session_id: int) -> list[int] | None:
    """Return the ports on which the processes of a POSIX session listen, or None on a system without /proc."""
    if not Path("/proc/net/tcp").exists():
        return None
    session_sockets: set[str] = set()
    for process in _list_processes():
        if _read_session_id(process) == session_id:
            session_sockets |= _read_open_sockets(process)
    return sorted({port for name, port in _read_listening_sockets().items() if name in session_sockets})


def _read_listening_sockets() -> dict[str, int]:
    """Return the port of every listening TCP socket on this machine, keyed by `socket:[inode]`."""
    lines: list[str] = []
    for table_path in ("/proc/net/tcp", "/proc/net/tcp6"):
        with suppress(OSError):
            lines += Path(table_path).read_text().splitlines()[1:]  # without the heading
    ports_by_socket = {}
    for line in lines:
        columns = line.split()  # see proc_net(5)
        local_address = columns[1]
        state = columns[3]
        inode = columns[9]
        if state == _TCP_LISTEN_STATE:
            _, _, hex_port = local_address.rpartition(":")
            ports_by_socket[f"socket:[{inode}]"] = int(hex_port, 16)
    return ports_by_socket


def _list_processes() -> Iterator[Path]:
    return (process for process in Path("/proc").iterdir() if process.name.isdigit())


def _read_open_sockets(process_dir: Path) -> set[str]:
    """Return the targets of a process's file descriptors, skipping those that this user cannot read."""
    sockets = set()
    with suppress(OSError):
        for descriptor in (process_dir / "fd").iterdir():
            with suppress(OSError):  # the descriptor has been closed
                sockets.add(os.readlink(descriptor))
    return sockets


def _read_session_id(process_dir: Path) -> int | None:
    try:
        stat = (process_dir / "stat").read_text()
    except OSError:
        return None
    # The fields follow the command name, which is in parentheses and may contain spaces. See proc_pid_stat(5).
    _, _, fields = stat.rpartition(")")
    _state, _parent_id, _group_id, session_id, *_ = fields.split()
    return int(session_id)
