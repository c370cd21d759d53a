"""Starting a server's process, and waiting for what it promises."""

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
    """A server that the tests need cannot be had here; the message is one sentence on what to do."""


def wait_for(predicate: Callable[[], object], timeout: float, description: str, poll: float = 0.1) -> None:
    """Return once `predicate()` is true. Raises TimeoutError, naming `description` was waited for, after `timeout` seconds."""
    deadline = time.monotonic() + timeout
    pause = threading.Event()  # never set: its wait is the poll interval
    while not predicate():
        if time.monotonic() > deadline:
            raise TimeoutError(f"{description}: not within {timeout:g} s")
        pause.wait(poll)


_recent_ports = deque[int](maxlen=1000)
"""Ports that `find_free_port` gave last: whoever has one may not listen on it yet."""
_port_rng = random.Random()
"""Not the global generator: the tests seed it, and two test runs on one machine would choose the same ports."""
PORT_SHARDS = 8
PORT_SHARD = int(os.environ.get("PYTEST_XDIST_WORKER", "gw7").removeprefix("gw")) % PORT_SHARDS
"""Processes of one test run are given different ports, for the same reason."""


def free_port() -> int:
    """A free loopback port below the range that systems hand out for port 0 and outgoing connections (32768 and up), so
    that nobody is given it by chance while its server is down between a kill and a start."""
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
        self._folder = folder  # where it runs, and would leave a dump of itself
        self._env = dict(os.environ if env is None else env)
        self._process: subprocess.Popen[bytes] | None = None
        self._log_start = 0

    @property
    def running(self) -> bool:
        return self._process is not None and self._process.poll() is None

    @property
    def exit_code(self) -> int | None:
        """None while it runs and before it was started; negative: the signal that ended it."""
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
        """SIGKILL, and gone when this returns; a stopped (paused) process too."""
        self.send_signal(signal.SIGKILL)
        if self._process is not None:
            self._process.wait(60)

    def stop(self, timeout: float = 30) -> None:
        """SIGTERM, and gone when this returns."""
        self.send_signal(signal.SIGCONT)
        self.send_signal(signal.SIGTERM)
        if self._process is not None:
            try:
                self._process.wait(timeout)
            except subprocess.TimeoutExpired:
                self.kill()

    def pause(self) -> None:
        """Freeze it: connections stay open, nothing answers."""
        self.send_signal(signal.SIGSTOP)

    def resume(self) -> None:
        self.send_signal(signal.SIGCONT)

    def has_logged(self, text: str) -> bool:
        """Whether its output since the last start contains `text`."""
        with self.log.open("rb") as log:
            log.seek(self._log_start)
            return text.encode() in log.read()

    def tail(self, lines: int = 15) -> str:
        """The end of its output, for a failure's message."""
        text = self.log.read_text(errors="replace") if self.log.exists() else ""
        return "\n".join(text.splitlines()[-lines:])


def _die_with_parent_prefix() -> list[str]:
    setpriv = shutil.which("setpriv")
    return [setpriv, "--pdeathsig", "KILL", "--"] if setpriv else []
