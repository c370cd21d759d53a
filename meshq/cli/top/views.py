"""The tables of `meshq top`, without a terminal: which rows there are, their order, their columns."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import UTC, datetime
from functools import partial
from typing import Any, NamedTuple

from meshq.cli import tables
from meshq.cli.tables import Cell, Table, duration, rate, shown
from meshq.cli.top.feed import Overview, Record, records
from meshq.core.diagnostics.findings import Health

BARS = "▁▂▃▄▅▆▇█"
SPARK = 10


class Column(NamedTuple):
    value: Callable[[Record], Any]
    """The sort key."""
    show: Callable[[Any], object] = shown
    right: bool = True


class View(NamedTuple):
    name: str
    rows: Callable[[Overview], Iterable[Record]]
    """Each row has a stable `key`."""
    columns: Mapping[str, Column]
    empty: str


class Chosen(NamedTuple):
    """How the user has filtered and sorted a view."""

    filter: str = ""
    sort: int = 0
    """The index of a column."""
    only: str = ""
    """The service or topic whose row was opened."""


def rows(view: View, overview: Overview, chosen: Chosen) -> list[Record]:
    """The filtered rows, sorted: text ascending, numbers descending, unknown values last."""
    found = [row for row in view.rows(overview) if chosen.only in ("", row.get("of"))]
    if words := chosen.filter.lower().split():
        found = [row for row in found if all(word in _text(view, row) for word in words)]
    value = list(view.columns.values())[chosen.sort].value
    found.sort(key=lambda row: row["key"])
    known = [row for row in found if value(row) is not None]
    known.sort(key=value, reverse=any(isinstance(value(row), int | float) for row in known[:1]))
    return known + [row for row in found if value(row) is None]


def why_empty(view: View, overview: Overview, chosen: Chosen) -> str:
    if not overview.known or (view is INSTANCES and "instances" not in overview.known):
        return "asking the control API"
    return f"nothing here has {chosen.filter!r} in it" if chosen.filter else view.empty


def _text(view: View, row: Record) -> str:
    return " ".join(str(column.value(row)) for column in view.columns.values()).lower()


def as_table(view: View, found: Sequence[Record], sort: int) -> Table:
    headings = [f"{name}{'▾' if number == sort else ''}" for number, name in enumerate(view.columns)]
    columns = {
        f"{'>' if column.right else ''}{heading}": partial(_cell, column)
        for heading, column in zip(headings, view.columns.values(), strict=True)
    }
    return tables.table(found, view.empty, columns)


def _cell(column: Column, row: Record) -> object:
    return column.show(column.value(row))


# --- columns ------------------------------------------------------------------------------------------------------------------


def text(name: str) -> Column:
    return Column(lambda row: row[name], lambda value: tables.clean(shown(value)), right=False)


def figure(name: str, show: Callable[[Any], object] = shown) -> Column:
    return Column(lambda row: row[name], show)


def _bad(value: int | None) -> Cell:
    return Cell(shown(value), "red" if value else "")


def _marked(text: str, health: Health) -> Cell:
    """Adds a symbol, so that the severity shows without colour too."""
    return Cell(f"{health.value} {text}", "red" if health is Health.BAD else "yellow")


def spark(values: Sequence[int | None]) -> str:
    """A sparkline of the last SPARK values; an unknown value is a space."""
    last = list(values)[-SPARK:]
    most = max((value for value in last if value), default=0)
    bars = [" " if value is None else BARS[round(value / most * (len(BARS) - 1)) if most else 0] for value in last]
    return "".join(bars).rjust(SPARK)


# --- what is shown ------------------------------------------------------------------------------------------------------------


def _versions(overview: Overview) -> Iterable[Record]:
    for name, service in overview.of("services").items():
        for version in records(service["versions"]):
            rate, failed = version["rate"], version["failedRate"]
            share = failed / rate if rate and failed is not None else None
            waiting = overview.of("topics").get(version["topic"] or "", Record())["waiting"]
            yield Record(version, key=f"{name} {version['version']}", of=name, failed=share, waiting=waiting)


def _topics(overview: Overview) -> Iterable[Record]:
    for name, topic in overview.of("topics").items():
        yield Record(topic, key=name, of=name, spark=spark(overview.waiting.get(name, ())))


def _queues(overview: Overview) -> Iterable[Record]:
    for name, topic in overview.of("topics").items():
        yield from (Record(queue, key=queue["queue"] or "", of=name) for queue in records(topic["queues"]))


def _problems(overview: Overview) -> Iterable[Record]:
    for name, problem in overview.of("problems").items():
        yield Record(problem, key=name, bad=problem["severity"] == "bad", what=problem["what"] or name)


def _age(stamp: str | None) -> float | None:
    return None if stamp is None else max(0.0, (datetime.now(UTC) - datetime.fromisoformat(stamp)).total_seconds())


_FLOW = {
    "IN/S": figure("inRate", rate),
    "OUT/S": figure("outRate", rate),
    "OLDEST": figure("oldestAgeSeconds", duration),
    "BUSY": figure("inFlight"),
}
SERVICES = View(
    "services",
    _versions,
    {
        "SERVICE": text("of"),
        "VERSION": text("version"),
        "READY": figure("ready"),
        "OF": figure("instances"),
        "WAITING": figure("waiting"),
        "CALLS/S": figure("rate", rate),
        "FAILED": figure(
            "failed", lambda part: Cell(tables.UNKNOWN if part is None else f"{part:.0%}", "red" if part else "")
        ),
        "TIME": figure("seconds", lambda seconds: tables.UNKNOWN if seconds is None else tables.took(seconds)),
    },
    "no services: none has registered yet",
)
TOPICS = View(
    "queues",
    _topics,
    {
        "TOPIC": text("key"),
        "WAITING": figure("waiting"),
        "LATELY": Column(lambda row: row["spark"], right=False),
        **_FLOW,
        "CONSUMERS": figure("consumers"),
        "DEAD": figure("dead", _bad),
    },
    "no queues: no service has declared one yet",
)
QUEUES = View(
    "of a topic",
    _queues,
    {
        "QUEUE": text("queue"),
        "KIND": text("kind"),
        "WAITING": figure("ready"),
        **_FLOW,
        "CONSUMERS": figure("consumers"),
    },
    "it has no queues",
)
INSTANCES = View(
    "instances",
    lambda overview: overview.of("instances").values(),
    {
        "INSTANCE": text("id"),
        "STATE": Column(
            lambda row: row["state"], lambda state: Cell(shown(state), tables.STATE_STYLES.get(state, "")), right=False
        ),
        "SEEN": Column(lambda row: _age(row["lastSeen"]), duration),
        "BUSY": figure("inFlight"),
        "OF": figure("capacity"),
        "VERSION": text("version"),
        "SERVICE": text("service"),
    },
    "no instances",
)
PROBLEMS = View(
    "problems",
    _problems,
    {
        "SINCE": Column(lambda row: _age(row["since"]), duration),
        "WHAT": Column(
            lambda row: (not row["bad"], row["what"]),
            lambda what: _marked(tables.clean(what[1]), Health.WARNING if what[0] else Health.BAD),
            right=False,
        ),
    },
    "nothing is wrong",
)
VIEWS = (SERVICES, TOPICS, INSTANCES, PROBLEMS)
"""Selected with the keys 1 to 4."""
