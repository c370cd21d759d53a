"""A trace: when messages came and how long each took, as a value and as a CSV file.

A file begins with lines `# key: value` (KEYS), then `at,service`, then a line for each message: the second at which it
came, from the start of the trace, and the seconds that an app worked on it. Lines that begin with `# note:` are for
people."""

import math
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

from meshq.core.scaling import policy as scaling_policy
from meshq.core.scaling.model import MAX_REPLICAS, ScalingPolicy
from meshq.formats.scaling_policy import parse_text_settings

COLUMNS = ("at", "service")
HEADING = ",".join(COLUMNS)
MOST = 1_000_000
"""The most messages in one trace."""
TAIL = 60.0
"""Seconds that are replayed after the last message, if the file does not say how long the trace lasts."""


class BadTrace(ValueError):
    """The message names the file, the line and the expected form."""


class Span(NamedTuple):
    """A half-open interval of trace time, in seconds."""

    begins: float
    ends: float

    def holds(self, at: float) -> bool:
        return self.begins <= at < self.ends


class Outage(NamedTuple):
    span: Span
    missing: bool = False
    """True: the broker answers, but without the figures (keda#7180). False: the request fails."""


@dataclass(frozen=True, slots=True)
class Trace:
    name: str
    arrivals: tuple[tuple[float, float], ...]
    """Each message's arrival time and service time in seconds, sorted by arrival."""
    lasts: float
    """Seconds that are replayed. At the end, waiting messages count with the time that they have waited."""
    slots: int = 1
    """Messages that one instance works on at once."""
    replicas: int = 0
    """Instances that are ready at the start."""
    policy: ScalingPolicy = field(default_factory=ScalingPolicy)
    startup: float = 12.0
    """Median seconds from the order of a replica to its first message."""
    grace: float = 30.0
    """Seconds after which Kubernetes kills a replica that does not end, where meshq does not scale by itself."""
    outages: tuple[Outage, ...] = ()

    @property
    def work(self) -> float:
        """Seconds of work in all messages."""
        return math.fsum(service for _, service in self.arrivals)

    @property
    def service(self) -> float:
        """Mean seconds of work in a message."""
        return self.work / len(self.arrivals) if self.arrivals else 1.0


def read(file: Path) -> Trace:
    try:
        with file.open(encoding="utf-8", newline="") as lines:
            return parse(lines, file.stem, str(file))
    except OSError as error:
        raise BadTrace(f"{file} cannot be read: {error.strerror}") from error
    except UnicodeDecodeError as error:
        raise BadTrace(f"{file} is not a text file in UTF-8: byte {error.start} is invalid") from error


def parse(lines: Iterable[str], name: str, source: str) -> Trace:
    """`name` is the trace's name if the text gives none. Errors name `source`. Raises BadTrace."""
    number = 0

    def counted() -> Iterator[str]:
        nonlocal number
        for line in lines:
            number += 1
            if line.strip():
                yield line.strip()

    try:
        return _parsed(counted(), name)
    except UnicodeDecodeError:  # also a ValueError; `read` explains it
        raise
    except ValueError as error:
        raise BadTrace(f"{source}, line {number}: {error}") from error


def _parsed(lines: Iterator[str], name: str) -> Trace:
    fields: dict[str, Any] = {"name": name}
    policy: dict[str, str] = {}
    outages: list[Outage] = []
    while (line := next(lines, "")).startswith("#"):
        key, colon, text = (part.strip() for part in line.lstrip("# ").partition(":"))
        if not colon:
            raise ValueError(NO_KEY.format(line[:40]))
        if key in scaling_policy.KEYS:
            policy[key] = text
            parse_text_settings({key: text}, ScalingPolicy(max=MAX_REPLICAS))  # reports the line; `max` may follow
        elif key == "outage":
            outages.append(_outage(text))
        elif key in _FIELDS:
            fields[key] = _FIELDS[key](text)
        elif key != "note":
            raise ValueError(f"{key[:40]!r} is not known here; known are {', '.join(KEYS)}")
    if not line:
        raise ValueError(f"the heading {HEADING!r} is missing")
    if tuple(part.strip() for part in line.split(",")) != COLUMNS:
        raise ValueError(f"{line[:40]!r} is not the heading {HEADING!r}")
    arrivals = _arrivals(lines)
    last = arrivals[-1][0] if arrivals else 0.0
    lasts = fields.setdefault("lasts", last + TAIL)
    if lasts <= 0 or lasts < last:
        raise ValueError(f"the trace lasts {lasts:g} s, but its last message comes at {last:g}")
    return Trace(arrivals=tuple(arrivals), policy=parse_text_settings(policy), outages=tuple(outages), **fields)


def _arrivals(lines: Iterable[str]) -> list[tuple[float, float]]:
    found: list[tuple[float, float]] = []
    for line in lines:
        if line.startswith("#"):
            raise ValueError(NO_KEY.format(line[:40]))
        parts = line.split(",")
        if len(parts) != len(COLUMNS):
            raise ValueError(f"{line[:40]!r} has {len(parts)} columns, not {len(COLUMNS)}")
        at, service = seconds(parts[0]), seconds(parts[1])
        if found and at < found[-1][0]:
            raise ValueError(f"{at:g} comes before {found[-1][0]:g} of the line above: sort the lines by time")
        if len(found) == MOST:
            raise ValueError(f"there are more than {MOST} messages: cut the trace into several")
        found.append((at, service))
    return found


NO_KEY = "{!r} is not a line `# key: value` above the heading"


def seconds(text: str) -> float:
    try:
        value = float(text)
    except ValueError:
        value = math.nan
    if not (0 <= value < math.inf):
        raise ValueError(f"{text.strip()[:40]!r} is not a number of seconds from 0 on")
    return value


def count(text: str) -> int:
    if not (text.isascii() and text.isdigit() and len(text) < 7):
        raise ValueError(f"{text[:40]!r} is not a whole number below a million")
    return int(text)


def at_least_one(text: str) -> int:
    if (value := count(text)) < 1:
        raise ValueError(f"{text!r} is below 1")
    return value


def above_zero(text: str) -> float:
    if (value := seconds(text)) == 0:
        raise ValueError(f"{text!r} is not above 0")
    return value


def _name(text: str) -> str:
    if not text or not all(each.isalnum() or each in "-_." for each in text) or text.startswith(".") or len(text) > 80:
        raise ValueError(f"{text[:40]!r} is not a name of letters, digits, `-`, `_` and `.`")
    return text


def _outage(text: str) -> Outage:
    span, _, kind = text.partition(" ")
    first, dash, second = span.partition("-")
    if not dash:
        raise ValueError(f"{span[:40]!r} is not a span of seconds such as 600-660")
    if (begins := seconds(first)) >= (ends := seconds(second)):
        raise ValueError(f"{span[:40]!r} ends before it begins")
    if kind not in ("", "missing"):
        raise ValueError(f"{kind[:40]!r} is not `missing`, which is all that may follow an outage's span")
    return Outage(Span(begins, ends), missing=bool(kind))


_FIELDS: dict[str, Callable[[str], Any]] = {
    "name": _name,
    "lasts": above_zero,
    "slots": at_least_one,
    "replicas": count,
    "startup": above_zero,
    "grace": seconds,
}
KEYS = (*_FIELDS, *scaling_policy.KEYS, "outage", "note")
"""`outage` and `note` may occur several times. The keys of the scaling policy are written as in a route policy: `wait:
10s`."""
