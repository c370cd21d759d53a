"""Messages that go on in the background while a test breaks something: calls and events, each with an id of its own, and what its
sender was told. `settled` waits for the full drain and has the checker judge the history."""

import http.client
import threading
import time
import uuid
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import NamedTuple

from tests.fault.checker import Report, check
from tests.support.processes.pods import App, Connection, Sidecar
from tests.support.servers.processes import wait_for

BETWEEN = 0.05
"""Seconds between two messages of one sender: the load is to be there, not to take the machine."""
SELDOM = 0.25
"""The same of one among many."""
DRAINED_WITHIN = 120.0


class Target(NamedTuple):
    path: str
    """On the sidecar's port."""
    fields: Mapping[str, str]
    body: bytes = b"x"
    between: float = BETWEEN


def call(address: str, key: str = "") -> Target:
    ordered = {"Meshq-Key": key} if key else {}
    return Target(f"/v1/call/{address}/work", {"Prefer": "respond-async", **ordered})


def waited(address: str) -> Target:
    return Target(f"/v1/call/{address}/work", {"Meshq-Timeout": "2s"})


def event(name: str, key: str = "") -> Target:
    return Target(f"/v1/publish/{name}", {"Meshq-Key": key} if key else {})


def batch(name: str, size: int) -> Target:
    """Events that have one id."""
    events = f"[{','.join(['{}'] * size)}]".encode()
    return Target(f"/v1/publish/{name}", {"Content-Type": "application/cloudevents-batch+json"}, events)


class Silence(NamedTuple):
    seconds: float
    since: float
    """Of time.monotonic()."""


class History:
    """Ids are `<sender>-<hex>`; the app finds them in the field X-Id."""

    def __init__(self, senders: Collection[str]) -> None:
        self.attempted: set[str] = set()
        self.acknowledged: set[str] = set()
        self.order: dict[str, list[str]] = {}
        """Sender -> what it was acknowledged, in order."""
        self.idents: dict[str, str] = {}
        """Message id -> id"""
        self.requests: list[str] = []
        """Message ids of the calls that were accepted."""
        self.answers: Counter[str] = Counter()
        """Status and code, or the error."""
        self.successes = Counter(dict.fromkeys(senders, 0))
        """Sender -> how often it was told that all is well."""
        self.silences = dict.fromkeys(senders, Silence(0.0, 0.0))
        """Sender -> the longest time between two of them while its sidecar was there."""
        self._stop = threading.Event()

    def run(self, name: str, sidecar: Sidecar, target: Target) -> None:
        path, fields, body, between = target
        connection: Connection | None = None
        last = time.monotonic()
        while not self._stop.wait(between):
            ident = f"{name}-{uuid.uuid4().hex[:12]}"
            self.attempted.add(ident)
            try:
                connection = connection or Connection(sidecar.port, timeout=60)
                answer = connection.ask("POST", path, {"X-Id": ident, **fields}, body)
            except (OSError, http.client.HTTPException) as error:
                self.answers[type(error).__name__] += 1
                if isinstance(error, ConnectionRefusedError):
                    last = time.monotonic()
                if connection is not None:
                    connection.close()
                connection = None
                continue
            self.silences[name] = max(self.silences[name], Silence(time.monotonic() - last, last))
            self.answers[f"{answer.status} {answer.code}".strip()] += 1
            if answer.status in (200, 202) and b'"refused"' not in answer.body:
                self.successes[name] += 1
                last = time.monotonic()
            if answer.status == 202:
                self.acknowledged.add(ident)
                self.order.setdefault(name, []).append(ident)
                if "Meshq-Message-Id" in answer.headers:  # a batch has none
                    self.idents[answer.headers["Meshq-Message-Id"]] = ident
                if "Location" in answer.headers:
                    self.requests.append(answer.headers["Meshq-Message-Id"])
        if connection is not None:
            connection.close()

    def begin_silences(self) -> dict[str, float]:
        """Measure them anew, because starting is no fault. Returns the longest of each sender so far, in seconds."""
        before, self.silences = self.silences, dict.fromkeys(self.silences, Silence(0.0, 0.0))
        return {name: round(silence.seconds, 1) for name, silence in before.items()}

    def stop(self) -> None:
        self._stop.set()

    def wait_for_more(self, count: int, within: float = 90.0) -> None:
        """Until `count` more messages were accepted."""
        wanted = len(self.acknowledged) + count
        try:
            wait_for(lambda: len(self.acknowledged) >= wanted, within, f"{count} more messages accepted", poll=0.05)
        except TimeoutError as error:
            raise TimeoutError(f"{error}; so far {dict(self.answers)}") from None

    def wait_for_each(self, count: int, within: float) -> None:
        """Until every sender has `count` more successes."""
        before = Counter(self.successes)

        def behind() -> dict[str, int]:
            return {name: more for name in self.silences if (more := self.successes[name] - before[name]) < count}

        try:
            wait_for(lambda: not behind(), within, f"{count} successes of every sender", poll=0.05)
        except TimeoutError as error:
            raise TimeoutError(f"{error}; behind are {behind()}; answers {dict(self.answers)}") from None


@contextmanager
def durable_load(senders: Mapping[str, tuple[Sidecar, Target]]) -> Iterator[History]:
    """Each sends while the body runs."""
    history = History(senders)
    threads = [
        threading.Thread(target=history.run, args=(name, sidecar, target))
        for name, (sidecar, target) in senders.items()
    ]
    for thread in threads:
        thread.start()
    try:
        yield history
    finally:
        history.stop()
        for thread in threads:
            thread.join()


def delivered(*apps: App) -> list[str]:
    """The ids that the apps began with, one for each time. Apps that share a journal are named once."""
    return [record.headers["x-id"] for app in apps for record in app.handled() if "x-id" in record.headers]


def settled(
    history: History, app: App, dead: Callable[[], Collection[str]] = set, within: float = DRAINED_WITHIN
) -> Report:
    """Wait until all that was acknowledged was delivered or is dead, then judge. What is missing after `within` seconds is lost."""

    def drained() -> bool:
        return history.acknowledged <= {*delivered(app), *dead()}

    with suppress(TimeoutError):  # the report says what is missing
        wait_for(drained, within, "the full drain", poll=0.25)
    return check(history.attempted, history.acknowledged, delivered(app), dead())
