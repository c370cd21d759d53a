"""Starts server processes, allocates ports, and polls for conditions."""

import os
import random
import shutil
import signal
import socket
import subprocess
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

LOOPBACK = "127.0.0.1"


class ServerUnavailableError(RuntimeError):
    """A server that the tests need is not available. The message explains how to get it."""


def wait_for(predicate: Callable[[], object], timeout: float, description: str, poll: float = 0.1) -> None:
    """Poll until `predicate()` is true. After `timeout` seconds, raise a TimeoutError that names `description`."""
    deadline = time.monotonic() + timeout
    pause = threading.Event()  # never set: its wait is the poll interval
    while not predicate():
        if time.monotonic() > deadline:
            raise TimeoutError(f"{description}: not within {timeout:g} s")
        pause.wait(poll)


_recent_ports = deque[int](maxlen=1000)
"""The ports that `free_port` returned most recently. Their users may not be listening yet."""
_port_rng = random.Random()
"""Not the global generator: the tests seed it, and two test runs on one machine would choose the same ports."""
PORT_SHARDS = 8
PORT_SHARD = int(os.environ.get("PYTEST_XDIST_WORKER", "gw7").removeprefix("gw")) % PORT_SHARDS
"""Gives each test worker its own ports, for the same reason."""


def free_port() -> int:
    """Return a free loopback port below the ephemeral range (32768 and up).

    The system therefore never assigns it to another socket while its server is down between a kill and a restart.
    """
    for _ in range(10_000):
        port = _port_rng.randrange(20_000 + PORT_SHARD, 32_000, PORT_SHARDS)
        if port in _recent_ports:
            continue
        with socket.socket() as probe:
            # As servers do: an address in TIME_WAIT is free.
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind((LOOPBACK, port))
            except OSError:
                continue
            _recent_ports.append(port)
            return port
    raise ServerUnavailableError("there is no free port between 20000 and 32000 on the loopback address")


def is_listening(port: int, host: str = LOOPBACK) -> bool:
    try:
        socket.create_connection((host, port), timeout=1).close()
    except OSError:
        return False
    return True


# With `setpriv` a server dies with the thread that started it, however that ends (pytest-timeout and an out-of-memory
# kill run no finalizer). This thread lives as long as the process; a test's own, asyncio's for instance, would not.
_launcher = ThreadPoolExecutor(1, thread_name_prefix="server-launcher")


class ServerProcess:
    """One server in its own process group, output to a file. It does not outlive this process."""

    def __init__(
        self, command: Sequence[str], log: Path, env: Mapping[str, str] | None = None, folder: Path | None = None
    ) -> None:
        self.log = log
        self._command = [*_die_with_parent_prefix(), *command]
        self._folder = folder  # the working directory, which receives any crash dump
        self._env = dict(os.environ if env is None else env)
        self._process: subprocess.Popen[bytes] | None = None
        self._log_start = 0

    @property
    def running(self) -> bool:
        return self._process is not None and self._process.poll() is None

    @property
    def exit_code(self) -> int | None:
        """None before the start and while the process runs. A negative value is the signal that ended it."""
        return None if self._process is None else self._process.poll()

    @property
    def pid(self) -> int:
        if self._process is None:
            raise ServerUnavailableError(f"{self._command[-1]} was not started")
        return self._process.pid

    def start(self) -> None:
        if not self.running:
            self._process = _launcher.submit(self._spawn).result()

    def _spawn(self) -> subprocess.Popen[bytes]:
        with self.log.open("ab") as log:
            self._log_start = log.tell()
            return subprocess.Popen(
                self._command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=self._env,
                cwd=self._folder,
                start_new_session=True,
            )

    def send_signal(self, signum: signal.Signals) -> None:
        if self.running:
            os.killpg(self.pid, signum)

    def kill(self) -> None:
        """Send SIGKILL, and wait for the process to exit. Also works on a paused process."""
        self.send_signal(signal.SIGKILL)
        if self._process is not None:
            self._process.wait(60)

    def stop(self, timeout: float = 30) -> None:
        """Send SIGTERM, and wait for the process to exit."""
        self.send_signal(signal.SIGCONT)
        self.send_signal(signal.SIGTERM)
        if self._process is not None:
            try:
                self._process.wait(timeout)
            except subprocess.TimeoutExpired:
                self.kill()

    def pause(self) -> None:
        """Freeze the process: its connections stay open, but it does not respond."""
        self.send_signal(signal.SIGSTOP)

    def resume(self) -> None:
        self.send_signal(signal.SIGCONT)

    def has_logged(self, text: str) -> bool:
        """Whether its output since the last start contains `text`."""
        with self.log.open("rb") as log:
            log.seek(self._log_start)
            return text.encode() in log.read()

    def tail(self, lines: int = 15) -> str:
        """Return the last lines of the output, for a failure message."""
        text = self.log.read_text(errors="replace") if self.log.exists() else ""
        return "\n".join(text.splitlines()[-lines:])


def _die_with_parent_prefix() -> list[str]:
    setpriv = shutil.which("setpriv")
    return [setpriv, "--pdeathsig", "KILL", "--"] if setpriv else []
