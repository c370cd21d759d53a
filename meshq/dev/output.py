"""One terminal for all apps: each line begins with the name of its app, in its colour.

    orders@1    │ a line of the app
    orders@1    ┆ a line of its sidecar, or of the runner about it

A thread writes the lines, so a stalled terminal blocks no calls. Lines that do not fit into the queue are
dropped and counted."""

import asyncio
import contextlib
import contextvars
import logging
import os
import queue
import sys
import threading
from collections import defaultdict, deque
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from typing import TextIO

from meshq.logs import JsonLines
from meshq.settings import Settings
from meshq_sidecar.api import access_log

WAITING = 10_000
"""Lines that may wait to be written."""
TAIL = 12
"""Lines kept per app, to show if it fails."""
MAX_LINE = 64 * 1024
"""Bytes after which a line is split."""
FLUSH_SECONDS = 2.0
RUNNER = "meshq"

_COLOURS = ("36", "33", "35", "32", "34", "96", "93", "95", "92", "94")
_DIM, _RED, _BOLD, _RESET = "\033[2m", "\033[31m", "\033[1m", "\033[0m"

speaker: contextvars.ContextVar[str] = contextvars.ContextVar("speaker", default=RUNNER)
"""The label for log lines of the current task, needed because all sidecars share this process."""


class Output:
    """`on_closed` is called, in another thread, when the terminal is gone."""

    def __init__(self, stream: TextIO, labels: Iterable[str], colour: bool, on_closed: Callable[[], object]) -> None:
        self._stream = stream
        self._colour = colour
        self._on_closed = on_closed
        names = [*labels, RUNNER]
        self._width = max(map(len, names))
        self._colours = {label: _COLOURS[i % len(_COLOURS)] for i, label in enumerate(names[:-1])}
        self._app_bar, self._mesh_bar = ("│", "┆") if _can_draw(stream) else ("|", ":")
        self._tails: defaultdict[str, deque[str]] = defaultdict(lambda: deque(maxlen=TAIL))
        self._lines: queue.Queue[str | None] = queue.Queue(WAITING)
        self._left_out = 0
        self._writer = threading.Thread(target=self._write, name="terminal", daemon=True)
        self._writer.start()

    def app(self, label: str, line: str) -> None:
        self._tails[label].append(line)
        self.plain(f"{self._prefix(label, self._app_bar)} {line}")

    def said(self, label: str, line: str, wrong: bool = False) -> None:
        """Writes a sidecar's or the runner's line about `label`; RUNNER stands for the whole mesh."""
        start, end = ((_RED if wrong else _DIM), _RESET) if self._colour else ("", "")
        self.plain(f"{self._prefix(label, self._mesh_bar)} {start}{line}{end}")

    def plain(self, line: str) -> None:
        try:
            if self._left_out:
                self._lines.put_nowait(f"({self._left_out} lines left out: the terminal was too slow)")
                self._left_out = 0
            self._lines.put_nowait(line)
        except queue.Full:
            self._left_out += 1

    def bold(self, text: str) -> str:
        return f"{_BOLD}{text}{_RESET}" if self._colour else text

    def tail(self, label: str) -> list[str]:
        return list(self._tails[label])

    def close(self) -> None:
        """Flushes the queued lines. Waits up to FLUSH_SECONDS for room in the queue, then as long for the writer."""
        with contextlib.suppress(queue.Full):
            self._lines.put(None, timeout=FLUSH_SECONDS)
            self._writer.join(FLUSH_SECONDS)

    def _prefix(self, label: str, bar: str) -> str:
        text = f"{label:{self._width}} {bar}"
        colour = self._colours.get(label, "1")
        return f"\033[{colour}m{text}{_RESET}" if self._colour else text

    def _write(self) -> None:
        try:
            while (line := self._lines.get()) is not None:
                self._stream.write(line + "\n")
                if self._lines.empty():
                    self._stream.flush()
        except (OSError, ValueError):  # the terminal is gone
            self._on_closed()
            while self._lines.get() is not None:
                pass


class ToOutput(logging.Handler):
    """Logs of the sidecars in this process, under the name of their app.

    Args:
        output: The terminal.
        sidecars: Label -> the settings of that sidecar, for its log level and format.
        level: The log level of the runner itself.
    """

    def __init__(self, output: Output, sidecars: Mapping[str, Settings], level: str) -> None:
        super().__init__()
        self._output = output
        names = {label: settings.log_level for label, settings in sidecars.items()} | {RUNNER: level}
        self.levels = {label: logging.getLevelNamesMapping()[name.upper()] for label, name in names.items()}
        self._json = {label for label, settings in sidecars.items() if settings.log_format == "json"}

    def emit(self, record: logging.LogRecord) -> None:
        label = speaker.get()
        if record.levelno < self.levels.get(label, self.levels[RUNNER]) and record.name != access_log.logger.name:
            return
        if label in self._json:
            self._output.said(label, JsonLines().format(record), record.levelno >= logging.WARNING)
            return
        said = record.getMessage()
        if is_wrong := record.levelno >= logging.WARNING:
            said = f"{record.levelname.lower()}: {said}"
        self._output.said(label, said, is_wrong)
        if record.exc_info:
            for line in logging.Formatter().formatException(record.exc_info).splitlines():
                self._output.said(label, line, True)


@contextlib.asynccontextmanager
async def terminal(sidecars: Mapping[str, Settings], on_closed: Callable[[], object]) -> AsyncIterator[Output]:
    """The Output on standard output. It gets the log of this process too, until the block ends."""
    colour = sys.stdout.isatty() and not os.environ.get("NO_COLOR") and os.environ.get("TERM") != "dumb"
    output = Output(sys.stdout, sidecars, colour, on_closed)
    root = logging.getLogger()
    before = root.handlers[:], root.level
    handler = ToOutput(output, sidecars, os.environ.get("MESHQ_LOG_LEVEL") or "warning")
    root.handlers = [handler]
    root.setLevel(min(handler.levels.values()))
    logging.getLogger("pika").setLevel(logging.CRITICAL)
    logging.getLogger("asyncio").setLevel(logging.WARNING)
    try:
        yield output
    finally:
        root.handlers, root.level = before
        await asyncio.to_thread(output.close)


async def read_lines(reader: asyncio.StreamReader, on_line: Callable[[str], None]) -> None:
    """Calls `on_line` for each line until the end. A line that is too long is split."""
    rest = b""
    while piece := await reader.read(MAX_LINE):
        *whole, rest = (rest + piece).split(b"\n")
        for line in whole:
            on_line(_readable(line))
        if len(rest) >= MAX_LINE:
            on_line(_readable(rest))
            rest = b""
    if rest:
        on_line(_readable(rest))


def _readable(line: bytes) -> str:
    """Shows the last state of a line that overwrote itself, like a progress bar."""
    return line.decode("utf-8", "replace").rstrip("\r").rpartition("\r")[2]


def _can_draw(stream: TextIO) -> bool:
    try:
        "│┆".encode(stream.encoding or "ascii")
    except (UnicodeEncodeError, LookupError):
        return False
    return True
