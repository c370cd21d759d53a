"""Runs CLI commands against one mesh, and polls their output."""

import json
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.support.processes.dev_mesh import WAIT_TIMEOUT_SECONDS, environment, meshq_command, run_meshq

POLL_INTERVAL_SECONDS = 0.2


def until(condition: Callable[[], Any], seconds: float = 2 * WAIT_TIMEOUT_SECONDS) -> Any:
    """Poll `condition` until it returns a true value, and return that value."""
    deadline = time.monotonic() + seconds
    never = threading.Event()
    while not (result := condition()):
        assert time.monotonic() < deadline, f"{condition} did not come true"
        never.wait(POLL_INTERVAL_SECONDS)
    return result


@contextmanager
def running_dashboard(**env: str) -> Iterator[str]:
    """Run `meshq dashboard`, yield the URL that it prints, and assert that Ctrl-C ends it with 0."""
    command = meshq_command("dashboard", "--no-open")
    with subprocess.Popen(command, env=environment(**env), stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        try:
            yield process.stdout.readline().strip()
        finally:
            process.send_signal(signal.SIGINT)
    assert process.returncode == 0


class CliDriver:
    def __init__(self, folder: Path, **env: str) -> None:
        self._folder = folder
        self._env = env

    def run(self, *arguments: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        return run_meshq(*arguments, cwd=self._folder, stdin=stdin, **self._env)

    def run_ok(self, *arguments: str, stdin: str = "") -> str:
        """Run a command, assert that it succeeds, and return its output."""
        result = self.run(*arguments, stdin=stdin)
        assert result.returncode == 0, result.stderr
        return result.stdout

    def json(self, *arguments: str) -> Any:
        return json.loads(self.run_ok(*arguments, "-o", "json"))

    def until(self, condition: Callable[[Any], bool], *arguments: str) -> Any:
        """Repeat a command until its output meets `condition`, and return that output."""
        outputs: list[Any] = []

        def poll() -> bool:
            outputs.append(self.json(*arguments))
            return condition(outputs[-1])

        until(poll)
        return outputs[-1]
