"""Keeps a program running: starts it, restarts it with backoff when it exits, and ends it with all its children."""

import asyncio
import contextlib
import signal
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from pathlib import Path

from meshq.dev import reaper as guard
from meshq.dev.output import read_lines
from meshq.interfaces import Clock
from meshq.tasks import Tasks, happens

FIRST_DELAY = 0.5
LONGEST_DELAY = 10.0
STEADY_SECONDS = 30.0
"""A run this long resets the restart delay to FIRST_DELAY."""
LEFTOVER_SECONDS = 1.0
"""Seconds for which the output of an exited program is still read: one of its children may hold the pipe."""
GROUP_SECONDS = 10.0
"""Seconds that a program's children get to end after the program has ended on SIGTERM."""
ENDED_BY_US = frozenset({0, -signal.SIGTERM, 128 + signal.SIGTERM})
"""Exit codes of a program that obeyed SIGTERM."""


def next_delay(before: float, lived: float) -> float:
    """Seconds until the next start. `before`: the last delay, 0 for none; `lived`: seconds from start to exit."""
    return FIRST_DELAY if not before or lived >= STEADY_SECONDS else min(LONGEST_DELAY, 2 * before)


class Restart(Enum):
    """When to restart a program that has ended by itself."""

    ALWAYS = "always"
    ON_FAILURE = "on-failure"
    NEVER = "never"


class Guard:
    """Tells guard.py which process groups run."""

    def __init__(self) -> None:
        self._process: asyncio.subprocess.Process | None = None

    async def start(self) -> None:
        # -I -S: without the environment and without site packages, because guard.py needs only the standard library.
        self._process = await asyncio.create_subprocess_exec(
            sys.executable, "-I", "-S", guard.__file__, stdin=asyncio.subprocess.PIPE, start_new_session=True
        )

    def started(self, group: int) -> None:
        self._tell(f"+{group}\n")

    def ended(self, group: int) -> None:
        self._tell(f"-{group}\n")

    def _tell(self, line: str) -> None:
        if self._process is not None and self._process.stdin is not None and not self._process.stdin.is_closing():
            self._process.stdin.write(line.encode())

    async def close(self) -> None:
        if self._process is not None and self._process.stdin is not None:
            self._process.stdin.close()
            await self._process.wait()


@dataclass(eq=False, repr=False)  # the environment may have secrets
class KeptRunning:
    """Keeps a command running from `start` until `terminate` or `kill`."""

    arguments: Sequence[str]
    directory: Path
    environment: Mapping[str, str]
    on_line: Callable[[str], None]
    """Gets each line of the command's output."""
    say: Callable[[str, bool], None]
    """Receives a message for each exit or failed start, and whether it is an error."""
    guard: Guard
    clock: Clock
    restart: Restart

    def __post_init__(self) -> None:
        # Over all starts:
        self.starts = 0
        self.started = asyncio.Event()
        """Set at each start; a task that waits for the next start clears it."""
        self.exit_code: int | None = None
        """The last exit code; None before the first exit."""
        self.done = False
        """Whether it ended by itself and is not started again."""
        self._tasks = Tasks()
        self._stopping = asyncio.Event()
        self._keeping: asyncio.Task[None] | None = None
        # The current run:
        self.pid: int | None = None
        """None while it does not run."""
        self._started_at = 0.0

    @property
    def uptime(self) -> float:
        """Seconds since the last start; 0 while it does not run."""
        return 0.0 if self.pid is None else self.clock.monotonic() - self._started_at

    def start(self) -> None:
        self._keeping = self._tasks.start(self._keep(), "keep a program running")

    async def terminate(self) -> None:
        """Send SIGTERM and wait for the end. The caller limits the time."""
        await self._stop(signal.SIGTERM)

    async def kill(self) -> None:
        await self._stop(signal.SIGKILL)

    async def close(self) -> None:
        await self._tasks.close()

    async def _stop(self, number: signal.Signals) -> None:
        self._stopping.set()
        if self.pid is not None:
            guard.signal_group(self.pid, number)
        if self._keeping is not None:
            await asyncio.wait([self._keeping])

    async def _keep(self) -> None:
        delay = 0.0
        while not self._stopping.is_set():
            lived = await self._run()
            if self._stopping.is_set():
                return
            if self.restart is Restart.NEVER or (self.restart is Restart.ON_FAILURE and self.exit_code == 0):
                self.done = True
                self.say(f"ended {_how(self.exit_code)} after {lived:.1f} s", self.exit_code != 0)
                return
            delay = next_delay(delay, lived)
            self.say(f"exited {_how(self.exit_code)} after {lived:.1f} s; starting again in {delay:g} s", True)
            await happens(self._stopping, delay)

    async def _run(self) -> float:
        """Run the command once. Returns the seconds that it lived."""
        self.starts += 1
        self._started_at = self.clock.monotonic()
        try:
            process = await asyncio.create_subprocess_exec(
                *self.arguments,
                cwd=self.directory,
                env=dict(self.environment),
                stdin=asyncio.subprocess.DEVNULL,
                stdout=asyncio.subprocess.PIPE,
                stderr=asyncio.subprocess.STDOUT,
                start_new_session=True,  # with its own group, so that the terminal's Ctrl-C does not reach it
            )
        except OSError as error:
            self.say(f"cannot be started: {error}", True)
            self.exit_code = 127
            return 0.0
        self.guard.started(process.pid)
        self.pid = process.pid
        self.started.set()
        if self._stopping.is_set():  # it was told to end while it was being started
            guard.signal_group(process.pid, signal.SIGKILL)
        assert process.stdout is not None
        reading = Tasks()
        read = reading.start(read_lines(process.stdout, self.on_line), "read a program's output")
        try:
            self.exit_code = await process.wait()
        finally:
            # After SIGTERM a shell may exit before its program, so wait for as long as the program holds the pipe.
            if self._stopping.is_set():
                await asyncio.wait([read], timeout=GROUP_SECONDS)
            guard.signal_group(process.pid, signal.SIGKILL)  # children that are left
            self.pid = None
            self.guard.ended(process.pid)
            await asyncio.wait([read], timeout=LEFTOVER_SECONDS)
            await reading.close()
        return self.clock.monotonic() - self._started_at


def _how(code: int | None) -> str:
    if code is not None and code < 0:
        with contextlib.suppress(ValueError):
            return f"by {signal.Signals(-code).name}"
    return f"with code {code}"
