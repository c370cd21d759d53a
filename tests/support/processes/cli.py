"""Runs CLI commands against one mesh, and polls their output."""

import json
import subprocess
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from tests.support.processes.dev_mesh import WAIT_TIMEOUT_SECONDS, run_meshq

POLL_INTERVAL_SECONDS = 0.2


def until(condition: Callable[[], Any], seconds: float = 2 * WAIT_TIMEOUT_SECONDS) -> Any:
    """Poll `condition` until it returns a true value, and return that value."""
    deadline = time.monotonic() + seconds
    never = threading.Event()
    while not (result := condition()):
        assert time.monotonic() < deadline, f"{condition} did not come true"
        never.wait(POLL_INTERVAL_SECONDS)
    return result


class CliDriver:
    def __init__(self, folder: Path, **env: str) -> None:
        self._folder = folder
        self._env = env

    def run(self, *arguments: str, stdin: str = "") -> "subprocess.CompletedProcess[str]":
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
