"""The command line at one mesh, and waiting for what it says."""

import json
import subprocess
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from tests.support.processes.dev_mesh import WAIT_TIMEOUT_SECONDS, run_meshq

POLL_INTERVAL_SECONDS = 0.2
"""Seconds between two looks."""


def until(condition: Callable[[], Any], seconds: float = 2 * WAIT_TIMEOUT_SECONDS) -> Any:
    """The first of what `good` returns that is true."""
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
        """What it prints, once it ended well."""
        result = self.run(*arguments, stdin=stdin)
        assert result.returncode == 0, result.stderr
        return result.stdout

    def json(self, *arguments: str) -> Any:
        return json.loads(self.run_ok(*arguments, "-o", "json"))

    def until(self, condition: Callable[[Any], bool], *arguments: str) -> Any:
        """What a command says, once it is good."""
        outputs: list[Any] = []

        def poll() -> bool:
            outputs.append(self.json(*arguments))
            return condition(outputs[-1])

        until(poll)
        return outputs[-1]
