"""The data of `meshq top`: the control API's overview, kept up to date by its events."""

from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from meshq.cli.client import ControlApi, MeshAway, Reach, RequestFailed
from meshq.cli.connect import ask, request

PATH = "/v1/overview"
POINTS = 60
"""The most values kept for a sparkline."""
AGAIN = 2.0
"""Seconds until the next request, when polling and after a failure."""


class Record(dict[str, Any]):
    """A missing field reads as None, because a control API of another version may not send it."""

    def __missing__(self, name: str) -> None:
        return None


Told = tuple[str, Any]
"""An event's kind and JSON, or `away` and an error message while the mesh is unreachable."""


class Overview:
    def __init__(self) -> None:
        self.known: dict[str, dict[str, Record]] = {}
        """Kind -> name -> record, as in the overview; also `instances`, which the screen requests separately."""
        self.waiting: dict[str, deque[int | None]] = {}
        """Topic -> the number of waiting messages in each sample, oldest first."""
        self.away = ""

    def take(self, told: Told) -> None:
        kind, body = told
        self.away = body if kind == "away" else ""
        if kind == "overview":
            self.known |= {of: _by_name(found) for of, found in body.get("overview", {}).items()}
            past = body.get("history", {}).get("topics", {})
            self.waiting = {topic: deque(figures.get("waiting", ()), POINTS) for topic, figures in past.items()}
        elif kind == "change":
            for of, found in body.get("changes", {}).items():
                known, changed = self.known.setdefault(of, {}), _by_name(found)
                known.update(changed)
                for name in found.keys() - changed.keys():
                    known.pop(name, None)
            topics = self.of("topics")
            self.waiting = {topic: self.waiting.get(topic, deque(maxlen=POINTS)) for topic in topics}
            for topic, record in topics.items():
                self.waiting[topic].append(record["waiting"])

    def of(self, kind: str) -> dict[str, Record]:
        return self.known.get(kind, {})


def records(found: Iterable[Any] | None) -> list[Record]:
    return [Record(each) for each in found or ()]


def _by_name(found: Mapping[str, Any]) -> dict[str, Record]:
    """Leaves out deleted (null) records."""
    return {name: Record(record) for name, record in found.items() if record is not None}


def follow(way: Reach) -> Iterator[Told]:
    """Yields events for ever, and reconnects after a failure."""
    while True:
        try:
            if isinstance(way, ControlApi):
                yield from way.events(PATH)
            else:
                yield "overview", ask(way, request("GET", PATH))
        except (MeshAway, RequestFailed) as away:
            yield "away", str(away)
        way.wait(AGAIN)
