"""A job's output: the JSON values that its handler appends while it runs (docs/internals/job-output.md).

The output is a list of entries. Each belongs to a part, which a later attempt replaces by writing to it again.
"""

import re
from collections.abc import Sequence
from enum import StrEnum
from typing import NamedTuple, Self

MAX_OUTPUT_BYTES = 1024 * 1024
MAX_PART_LENGTH = 200
OUTPUT_BATCH_CONTENT_TYPE = "application/x-ndjson"
RESET_ALL_JSON = b'{"part":null,"reset":true}'
"""The entry for a reader that has entries of an output that no longer exists."""

_POSITION_REGEX = re.compile(r"([0-9]{1,15})-([0-9]{1,9})-([0-9]{1,9})")


class OutputPosition(NamedTuple):
    """The place after an entry. Its text is the entry's event ID. The default is the start of any output."""

    started_ms: int = 0
    """When the first entry was written. It tells the outputs of a restarted job apart."""
    page: int = 1
    line: int = 0
    """The number of the page's entries up to this place."""

    def __str__(self) -> str:
        return f"{self.started_ms}-{self.page}-{self.line}"

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse an event ID, or return the start for "". Raises `ValueError`."""
        if not text:
            return cls()
        if (match := _POSITION_REGEX.fullmatch(text)) is None:
            raise ValueError(f"{text[:64]!r} is not the ID of an output event")
        return cls(*map(int, match.groups()))


class OutputEntry(NamedTuple):
    """An entry as its readers get it."""

    position: OutputPosition
    json: bytes
    """One line of UTF-8: `{"part", "data"}`, or `{"part", "reset": true}`."""


class OutputSlice(NamedTuple):
    """Consecutive entries of a job's output."""

    entries: list[OutputEntry]
    has_more: bool
    """Whether further entries are stored already."""


class OutputBatch(NamedTuple):
    """The entries of one append, and the attempt that writes them."""

    entries: Sequence[tuple[str, str]]
    """The part and the data of each entry, as JSON without line breaks. Empty data stands for a reset."""
    key: str
    """Hexadecimal. A batch with the same key as the previous one is a repetition, and is not appended."""
    acquired_ms: int
    """Identifies the attempt, as in the job's record."""
    fresh_replay_ms: int = 0


class AppendOutcome(StrEnum):
    """The reply of store/lua/append_job_output.lua."""

    APPENDED = "appended"
    TOO_LARGE = "too-large"  # the output would exceed MAX_OUTPUT_BYTES
    NO_ROOM = "no-room"  # the storage quota or Redis's memory is used up
    NOT_HOLDER = "not-holder"  # the job's record is missing, or shows another attempt
