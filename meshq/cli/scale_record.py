"""The work of `meshq scale record`: it counts the messages to a live service, and keeps the file of their trace."""

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import typer

from meshq.adapters.clock import SystemClock
from meshq.cli import reach, tables
from meshq.cli.asking import decisions, major_of
from meshq.cli.exits import FAILED, leave
from meshq.cli.show import Progress
from meshq.core.maps import BadMap
from meshq.scaling.simulate.recording import Look, Recording, empty_trace, look_of, usual_takes
from meshq.scaling.simulate.traces import Trace

EVERY_SECONDS = 1.0
"""The polling interval. An embedded mesh counts messages every second, other meshes every five."""
SAY_EVERY = 60.0
ROOM = 4096
"""Bytes that must fit on the disk before the recording begins."""


class TraceRecorder:
    """The constructor makes the first request. Raises reach.MeshAway, reach.RequestFailed."""

    def __init__(self, way: reach.Reach, service: str) -> None:
        self._way = way
        self._service, _, self._major = service.partition("@")
        self._clock = SystemClock()
        self._recording = Recording()
        self._told_at = self._at = 0.0
        """When the latest counts arrived, by this machine's clock and by the server's."""
        self._said = ""
        self._first = self._last = self._row()
        self._major = major_of(self._first)
        self.topic: str = self._first["topic"]
        self._take(self._first)

    def go_on(self, seconds: float, show: Progress) -> None:
        """Record for `seconds`, or until the trace is full."""
        begun = said = self._clock.monotonic()
        while (now := self._clock.monotonic()) - begun < seconds:
            self._way.wait(min(EVERY_SECONDS, seconds - (now - begun)))
            self._look()
            if self._recording.is_full:
                typer.echo("the recording ends here: a trace holds no more messages", err=True)
                return
            show(now - begun, f"{self._recording.messages:,} messages")
            if self._clock.monotonic() - said >= SAY_EVERY and not sys.stderr.isatty():
                said = self._clock.monotonic()
                typer.echo(self._progress(), err=True)

    def trace(self) -> Trace:
        """Exits with 1 if there is nothing to replay."""
        recording = self._recording
        if not recording.known:
            leave(FAILED, f"nothing is written: the number of messages to {self.topic} is unknown: {self._said}")
        if not recording.messages:
            spent = tables.duration(recording.seconds)
            leave(FAILED, f"nothing is written: no message came to {self.topic} in {spent}")
        try:
            trace = recording.trace(empty_trace(self._first, self._last), usual_takes(self._last))
        except BadMap as error:
            leave(FAILED, f"nothing is written: the scaling policy of {self.topic} cannot be used for a trace: {error}")
        if trace is None:
            leave(
                FAILED,
                f"{recording.messages} messages came to {self.topic}, but nothing is written: no app has finished one yet, "
                "so the time that one takes is unknown. Record until some are finished",
            )
        return trace

    def _look(self) -> None:
        try:
            self._take(self._row())
        except (reach.MeshAway, reach.RequestFailed) as error:
            self._say(str(error))
            self._recording.take(Look(self._at + self._clock.monotonic() - self._told_at, None, None))

    def _take(self, row: dict[str, Any]) -> None:
        try:
            look = look_of(row)
        except ValueError as error:
            raise reach.RequestFailed(f"{self.topic}: {error}") from error
        if self._recording.take(look):
            self._told_at, self._at = self._clock.monotonic(), look.at
        if row["terms"].get("slots") is not None:
            self._last = row
        if look.counts is None:
            self._say(row["reason"])

    def _row(self) -> dict[str, Any]:
        found = decisions(self._way, self._service, self._major)
        if len(found) > 1:
            choices = ", ".join(f"{self._service}@{major_of(row)}" for row in found)
            raise typer.BadParameter(
                f"{self._service} has several versions: give one of {choices}", param_hint="SERVICE"
            )
        return found[0]

    def _say(self, sentence: str) -> None:
        """Prints `sentence`, unless it repeats the previous one."""
        if sentence != self._said:
            typer.echo(f"meshq: the number of new messages is unknown now: {sentence}", err=True)
        self._said = sentence

    def _progress(self) -> str:
        recording = self._recording
        unknown = recording.unknown_seconds
        gaps = f", not known for {tables.duration(unknown)} of it" if unknown else ""
        return f"{tables.duration(recording.seconds)}: {recording.messages} messages{gaps}"


@contextmanager
def draft_of(out: Path) -> Iterator[Path]:
    """A temporary file that replaces `out` once the trace is complete, so that a full disk does not destroy an older
    trace. Exits with 1 if it cannot be written."""
    file = Path(os.path.realpath(out))
    draft = file.with_name(f"{file.name}.{os.getpid()}.part")
    try:
        if file.exists():
            if not file.is_file():
                leave(FAILED, f"{out} is not a regular file, or cannot be overwritten: give another file with --out")
            file.open("ab").close()
        draft.write_bytes(b"\n" * ROOM)
        yield draft
        draft.replace(file)
    except OSError as error:
        leave(
            FAILED,
            f"{out} cannot be written ({error.strerror}), so the trace is lost: give another file with --out",
        )
    finally:
        with suppress(OSError):
            draft.unlink()
