"""Multiplexes the output of all apps to one terminal, prefixing each line with its app's coloured label.

    orders@1    │ output of the app
    orders@1    ┆ a message from its sidecar, or from the runner

A separate thread writes the lines, so a stalled terminal does not block calls. When the line queue is full, lines are
dropped and counted.
"""

import asyncio
import contextlib
import contextvars
import logging
import os
import queue
import re
import sys
import threading
from collections import defaultdict, deque
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from dataclasses import dataclass
from itertools import cycle
from typing import TextIO

from meshq.core.diagnostics.findings import CONCURRENCY_MESH_FILE_KEY, CONCURRENCY_VARIABLE
from meshq.runtime import access_log
from meshq.runtime.logs import JsonLinesFormatter
from meshq.runtime.tasks import BackgroundTasks, run_periodically
from meshq.settings import Settings

MAX_QUEUED_LINES = 10_000
"""Capacity of the queue of lines waiting to be written."""
MAX_RECENT_LINES = 12
"""Number of recent lines retained per app, to show if the app fails."""
MAX_LINE_BYTES = 64 * 1024
"""Output lines longer than this many bytes are split."""
FLUSH_TIMEOUT_SECONDS = 2.0
SUMMARY_INTERVAL_SECONDS = 10.0
"""Interval at which repeated warnings are summarised."""
RUNNER_LABEL = "meshq"

_NUMBER_OR_ID = re.compile(r"\b[0-9a-f-]{16,}\b|(?<!status )(?<![\w@])\d+(\.\d+)?")
"""Matches the parts in which repeats of a warning differ: IDs, and numbers other than a status or a version."""
_COLOURS = tuple(f"\033[{code}m" for code in (36, 33, 35, 32, 34, 96, 93, 95, 92, 94))
"""Cyan, yellow, magenta, green and blue, and then their bright variants."""
_DIM = "\033[2m"
_RED = "\033[31m"
_BOLD = "\033[1m"
_RESET = "\033[0m"

current_label: contextvars.ContextVar[str] = contextvars.ContextVar("current_label", default=RUNNER_LABEL)
"""The prefix for the current task's log lines, which identifies its sidecar among all in this process."""


class TerminalOutput:
    """Writes labelled lines to the terminal from a background thread.

    Args:
        stream: The stream to write to.
        labels: The labels of all replicas, which determine the prefix width and colours.
        use_colour: Whether to use ANSI colours.
        on_closed: Called from the writer thread when the stream has been closed.
    """

    def __init__(
        self, stream: TextIO, labels: Iterable[str], use_colour: bool, on_closed: Callable[[], object]
    ) -> None:
        self._stream = stream
        self._use_colour = use_colour
        self._on_closed = on_closed
        self._colours_by_label = dict(zip(labels, cycle(_COLOURS)))
        self._label_width = max(len(label) for label in (*self._colours_by_label, RUNNER_LABEL))
        has_box_chars = _can_encode_box_chars(stream)
        self._app_separator = "│" if has_box_chars else "|"
        self._mesh_separator = "┆" if has_box_chars else ":"
        self._recent_lines_by_label: defaultdict[str, deque[str]] = defaultdict(lambda: deque(maxlen=MAX_RECENT_LINES))
        self._line_queue: queue.Queue[str | None] = queue.Queue(MAX_QUEUED_LINES)
        """The lines for the writer thread. None makes the thread exit."""
        self._dropped_line_count = 0
        self._writer_thread = threading.Thread(target=self._write_loop, name="terminal", daemon=True)
        self._writer_thread.start()

    def write_app_line(self, label: str, line: str) -> None:
        self._recent_lines_by_label[label].append(line)
        self.write_line(f"{self._format_prefix(label, self._app_separator)} {line}")

    def write_mesh_line(self, label: str, line: str, is_error: bool = False) -> None:
        """Write a message from a sidecar or `meshq dev` under a replica's label (`RUNNER_LABEL` if it is general)."""
        text = self._apply_style(line, _RED if is_error else _DIM)
        self.write_line(f"{self._format_prefix(label, self._mesh_separator)} {text}")

    def write_line(self, line: str) -> None:
        try:
            if self._dropped_line_count:
                self._line_queue.put_nowait(f"({self._dropped_line_count} lines dropped: the terminal was too slow)")
                self._dropped_line_count = 0
            self._line_queue.put_nowait(line)
        except queue.Full:
            self._dropped_line_count += 1

    def bold(self, text: str) -> str:
        return self._apply_style(text, _BOLD)

    def tail(self, label: str) -> list[str]:
        return list(self._recent_lines_by_label[label])

    def close(self) -> None:
        """Flush the queued lines and stop the writer thread, waiting at most twice `FLUSH_TIMEOUT_SECONDS`."""
        with contextlib.suppress(queue.Full):
            self._line_queue.put(None, timeout=FLUSH_TIMEOUT_SECONDS)
            self._writer_thread.join(FLUSH_TIMEOUT_SECONDS)

    def _format_prefix(self, label: str, separator: str) -> str:
        text = f"{label:{self._label_width}} {separator}"
        return self._apply_style(text, self._colours_by_label.get(label, _BOLD))

    def _apply_style(self, text: str, style: str) -> str:
        return f"{style}{text}{_RESET}" if self._use_colour else text

    def _write_loop(self) -> None:
        try:
            while (line := self._line_queue.get()) is not None:
                self._stream.write(line + "\n")
                if self._line_queue.empty():
                    self._stream.flush()
        except OSError, ValueError:  # the terminal was closed
            self._on_closed()
            while self._line_queue.get() is not None:  # discard the lines, so that `close` does not block
                pass


@dataclass
class _Repeats:
    """The repeats of a warning that have not been written yet."""

    count: int = 0
    last_message: str = ""


class TerminalLogHandler(logging.Handler):
    """Writes the log records of the in-process sidecars to the terminal, under the label of their app.

    A warning that differs from a recent one only in numbers and IDs is counted, and summarised by `flush`.

    Args:
        output: The terminal.
        settings_by_label: The settings of each sidecar by label, for its log level and format.
        level: The log level of the runner itself.
    """

    def __init__(self, output: TerminalOutput, settings_by_label: Mapping[str, Settings], level: str) -> None:
        super().__init__()
        self._output = output
        levels = logging.getLevelNamesMapping()
        self.levels_by_label = {
            label: levels[settings.log_level.upper()] for label, settings in settings_by_label.items()
        }
        self.levels_by_label[RUNNER_LABEL] = levels[level.upper()]
        self._json_labels = {label for label, settings in settings_by_label.items() if settings.log_format == "json"}
        self._repeats: dict[tuple[str, str], _Repeats] = {}
        """The recent warnings, by label and by text without its numbers."""

    def flush(self) -> None:
        """Write one line for each repeated warning, and forget those that were not repeated."""
        assert self.lock is not None
        with self.lock:
            repeated = {key: repeats for key, repeats in self._repeats.items() if repeats.count}
            for (label, _), repeats in repeated.items():
                line = f"{repeats.count} more in the last {SUMMARY_INTERVAL_SECONDS:g} s like: {repeats.last_message}"
                self._output.write_mesh_line(label, line, is_error=True)
            self._repeats = {key: _Repeats() for key in repeated}

    async def flush_periodically(self) -> None:
        await run_periodically(self.flush, SUMMARY_INTERVAL_SECONDS)

    def emit(self, record: logging.LogRecord) -> None:
        label = current_label.get()
        min_level = self.levels_by_label.get(label, self.levels_by_label[RUNNER_LABEL])
        # The access log has its own setting, and is written whatever the log level.
        if record.levelno < min_level and record.name != access_log.logger.name:
            return
        is_error = record.levelno >= logging.WARNING
        if label in self._json_labels:
            self._output.write_mesh_line(label, JsonLinesFormatter().format(record), is_error)
            return
        # A sidecar does not know that its settings come from mesh.yaml.
        message = record.getMessage().replace(CONCURRENCY_VARIABLE, CONCURRENCY_MESH_FILE_KEY)
        if is_error:
            message = f"{record.levelname.lower()}: {message}"
            key = (label, _NUMBER_OR_ID.sub("", message))
            repeats = self._repeats.get(key)
            if repeats is None:
                self._repeats[key] = _Repeats()
            elif not record.exc_info:
                repeats.count += 1
                repeats.last_message = message
                return
        self._output.write_mesh_line(label, message, is_error)
        if record.exc_info:
            for line in logging.Formatter().formatException(record.exc_info).splitlines():
                self._output.write_mesh_line(label, line, is_error=True)


@contextlib.asynccontextmanager
async def open_terminal(
    settings_by_label: Mapping[str, Settings], on_closed: Callable[[], object]
) -> AsyncIterator[TerminalOutput]:
    """Open a `TerminalOutput` on stdout, and redirect this process's logging to it until the context exits."""
    use_colour = sys.stdout.isatty() and not os.environ.get("NO_COLOR") and os.environ.get("TERM") != "dumb"
    output = TerminalOutput(sys.stdout, settings_by_label, use_colour, on_closed)
    root_logger = logging.getLogger()
    saved_handlers = list(root_logger.handlers)
    saved_level = root_logger.level
    handler = TerminalLogHandler(output, settings_by_label, os.environ.get("MESHQ_LOG_LEVEL") or "warning")
    root_logger.handlers = [handler]
    root_logger.setLevel(min(handler.levels_by_label.values()))
    logging.getLogger("pika").setLevel(logging.CRITICAL)
    logging.getLogger("asyncio").setLevel(logging.WARNING)
    tasks = BackgroundTasks()
    tasks.start(handler.flush_periodically(), "summarise repeated warnings")
    try:
        yield output
    finally:
        await tasks.close()
        handler.flush()
        root_logger.handlers = saved_handlers
        root_logger.level = saved_level
        await asyncio.to_thread(output.close)


async def read_lines(reader: asyncio.StreamReader, on_line: Callable[[str], None]) -> None:
    """Call `on_line` for each line until end of file. Lines longer than `MAX_LINE_BYTES` are split."""
    partial_line = b""
    while chunk := await reader.read(MAX_LINE_BYTES):
        *lines, partial_line = (partial_line + chunk).split(b"\n")
        for line in lines:
            on_line(_decode_line(line))
        if len(partial_line) >= MAX_LINE_BYTES:
            on_line(_decode_line(partial_line))
            partial_line = b""
    if partial_line:
        on_line(_decode_line(partial_line))


def _decode_line(line: bytes) -> str:
    """Decode a line, dropping any text that a carriage return would overwrite (as in a progress bar)."""
    text = line.decode(errors="replace").rstrip("\r")
    return text.split("\r")[-1]


def _can_encode_box_chars(stream: TextIO) -> bool:
    try:
        "│┆".encode(stream.encoding or "ascii")
    except UnicodeEncodeError, LookupError:
        return False
    return True
