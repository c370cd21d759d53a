"""Runs `meshq dev` as a subprocess, collects its output, and sends requests to its apps."""

import http.client
import itertools
import json
import os
import re
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import chdir, closing, contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from typer.testing import CliRunner

from meshq.cli.main import app
from tests.support import ROOT
from tests.support.servers.processes import PORT_SHARD, PORT_SHARDS

WAIT_TIMEOUT_SECONDS = 90
PORTS_PER_MESH = 100

ECHO_APP_SOURCE = """
import http.server, json, os, signal, sys, threading, time
class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    def do_GET(self):
        if self.path == "/slow":
            print("slow begins", flush=True)
            time.sleep(1.5)
        length = int(self.headers.get("Content-Length") or 0)
        body = json.dumps({"path": self.path, "method": self.command, "pid": os.getpid(), "body": self.rfile.read(length).decode(),
                           "type": self.headers.get("Content-Type"), "caller": self.headers.get("Meshq-Caller"),
                           "host": self.headers.get("Host"), "extra": self.headers.get("X-Extra"), "trace": self.headers.get("traceparent")}).encode()
        self.send_response({"/missing": 404, "/broken": 500}.get(self.path, 200))
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)
    do_POST = do_PUT = do_GET
    def log_message(self, *args): pass
server = http.server.ThreadingHTTPServer(("127.0.0.1", int(os.environ["PORT"])), Handler)
server.daemon_threads = False
signal.signal(signal.SIGTERM, lambda *_: threading.Thread(target=server.shutdown).start())
print("serving", flush=True)
server.serve_forever()
server.server_close()
print("done", flush=True)
"""
"""The source of an app that echoes each request."""


class TextResponse(NamedTuple):
    status: int
    headers: dict[str, str]
    text: str

    @property
    def body(self) -> Any:
        return json.loads(self.text)


def write_mesh(folder: Path, *apps: dict[str, Any], **top_level: Any) -> Path:
    folder.mkdir(exist_ok=True)
    (folder / "app.py").write_text(ECHO_APP_SOURCE)
    file = folder / "mesh.yaml"
    file.write_text(json.dumps({**top_level, "apps": list(apps)}))  # JSON is YAML
    return file


def echo_app(service: str, sidecar_port: int, **overrides: Any) -> dict[str, Any]:
    return {
        "service": service,
        "version": "1.0.0",
        "command": f"{sys.executable} app.py",
        "sidecarPort": sidecar_port,
        **overrides,
    }


def pipeline_apps(sidecar_port: int, worker_concurrency: int) -> list[dict[str, Any]]:
    """Return the services `pipeline` and `worker` of tests/support/pipeline_app.py."""
    command = f"{sys.executable} {ROOT / 'tests' / 'support' / 'pipeline_app.py'}"
    worker_settings = {"appConcurrency": worker_concurrency, "retry": "3:1s"}
    return [
        echo_app("pipeline", sidecar_port, command=f"{command} pipeline", sidecar={"appConcurrency": 4}),
        echo_app("worker", sidecar_port + 10, command=f"{command} worker", sidecar=worker_settings),
    ]


def environment(**overrides: str) -> dict[str, str]:
    """Return the current environment without the variables that configure meshq or HTTP clients."""
    clean = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith("MESHQ_") and not name.lower().endswith("_proxy") and name != "NO_COLOR"
    }
    return {**clean, "PYTHONPATH": f"{ROOT}{os.pathsep}{ROOT / 'sidecar'}", **overrides}


def meshq_command(*arguments: str) -> list[str]:
    return [sys.executable, "-m", "meshq", *arguments]


def run_meshq(*arguments: str, cwd: Path, stdin: str = "", **env: str) -> subprocess.CompletedProcess[str]:
    """Run a command to completion.

    It runs in this process, because starting Python costs half a second of CPU time. Commands that handle signals get a
    subprocess.
    """
    if arguments[0] not in ("control", "dev"):
        command_env = environment(**env)
        with chdir(cwd):
            runner = CliRunner(env={name: command_env.get(name) for name in {*os.environ, *command_env}})
            result = runner.invoke(app, arguments, stdin, prog_name="meshq")
        if result.exception is not None and not isinstance(result.exception, SystemExit):
            raise result.exception
        return subprocess.CompletedProcess(arguments, result.exit_code, result.stdout, result.stderr)
    return subprocess.run(
        meshq_command(*arguments),
        cwd=cwd,
        env=environment(**env),
        input=stdin,
        capture_output=True,
        text=True,
        timeout=WAIT_TIMEOUT_SECONDS,
        check=False,
    )


_block_starts = range(10_000 + PORT_SHARD * PORTS_PER_MESH, 20_000, PORT_SHARDS * PORTS_PER_MESH)
_block_cycle = itertools.cycle(_block_starts)


def free_port_block() -> int:
    """Return the first of `PORTS_PER_MESH` consecutive free ports, below the range of `free_port`.

    Each test worker gets different ports. An app whose port is taken would appear ready, because another server
    responds.
    """
    for first in itertools.islice(_block_cycle, len(_block_starts)):
        if all(_is_free(port) for port in range(first, first + PORTS_PER_MESH)):
            return first
    raise AssertionError("no hundred free ports in a row")


def _is_free(port: int) -> bool:
    with closing(socket.socket()) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("0.0.0.0", port))
        except OSError:
            return False
    return True


class DevProcess:
    """A running `meshq dev` process."""

    def __init__(self, folder: Path, *arguments: str, python: str = sys.executable, **env: str) -> None:
        self.folder = folder
        self.lines: list[str] = []
        self._output_changed = threading.Condition()
        self.process = subprocess.Popen(
            [python, "-m", "meshq", "dev", *arguments],
            cwd=folder,
            env=environment(**env),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def wait_for(self, pattern: str, after: int = 0) -> str:
        """Wait for the first output line, from index `after`, that matches `pattern`, and return it."""
        deadline = time.monotonic() + WAIT_TIMEOUT_SECONDS
        with self._output_changed:
            while True:
                for line in self.lines[after:]:
                    if re.search(pattern, line):
                        return line
                after = len(self.lines)
                assert self._reader.is_alive(), f"{pattern!r} never came:\n{self.output}"
                assert self._output_changed.wait(deadline - time.monotonic()), (
                    f"{pattern!r} did not come:\n{self.output}"
                )

    def stop(self, signum: signal.Signals = signal.SIGTERM) -> int:
        self.process.send_signal(signum)
        return self.wait_exit()

    def wait_exit(self) -> int:
        code = self.process.wait(WAIT_TIMEOUT_SECONDS)
        self._reader.join(WAIT_TIMEOUT_SECONDS)
        return code

    @property
    def output(self) -> str:
        return "\n".join(self.lines)

    @property
    def control_url(self) -> str:
        state = json.loads((self.folder / ".meshq" / "dev.json").read_text())
        assert state["pid"] == self.process.pid
        url: str = state["control"]
        return url

    def status(self) -> dict[str, Any]:
        status: dict[str, Any] = http_request(self.control_url, "GET", "/v1/status").body
        return status

    def pids(self) -> dict[str, int]:
        """Return the PID of each app, by name."""
        return {app["name"]: app["pid"] for app in self.status()["apps"]}

    def _read(self) -> None:
        assert self.process.stdout is not None
        for line in self.process.stdout:
            with self._output_changed:
                self.lines.append(line.rstrip("\n"))
                self._output_changed.notify_all()
        with self._output_changed:
            self._output_changed.notify_all()


@contextmanager
def running_dev(folder: Path, *arguments: str, **env: str) -> Iterator[DevProcess]:
    dev = DevProcess(folder, *arguments, **env)
    try:
        yield dev
    finally:
        if dev.process.poll() is None:
            dev.process.send_signal(signal.SIGTERM)
            try:
                dev.process.wait(WAIT_TIMEOUT_SECONDS)
            except subprocess.TimeoutExpired:
                dev.process.kill()
        dev.process.wait()
        assert dev.process.stdout is not None
        dev._reader.join(WAIT_TIMEOUT_SECONDS)
        dev.process.stdout.close()
        print(dev.output)  # pytest shows it if the test fails


def http_request(url: str, method: str, path: str, body: str | None = None, **headers: str) -> TextResponse:
    """`path` may be absolute-form, for a proxy."""
    connection = http.client.HTTPConnection(url.removeprefix("http://"), timeout=WAIT_TIMEOUT_SECONDS)
    try:
        connection.request(method, path, body, {name.replace("_", "-"): value for name, value in headers.items()})
        response = connection.getresponse()
        return TextResponse(response.status, dict(response.getheaders()), response.read().decode())
    finally:
        connection.close()


def wait_for_exit(pids: list[int]) -> None:
    """Wait until all these processes have exited."""
    deadline = time.monotonic() + WAIT_TIMEOUT_SECONDS
    never = threading.Event()
    while remaining := [pid for pid in pids if _is_alive(pid)]:
        assert time.monotonic() < deadline, f"still there: {remaining}"
        never.wait(0.02)


def _is_alive(pid: int) -> bool:
    """Return whether a process is running. A zombie counts as exited: without an init process, it is never reaped."""
    if sys.platform != "linux":
        state = subprocess.run(["ps", "-o", "stat=", "-p", str(pid)], capture_output=True, text=True, check=False)
        return state.stdout.strip()[:1] not in ("", "Z")
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except FileNotFoundError, ProcessLookupError:
        return False
