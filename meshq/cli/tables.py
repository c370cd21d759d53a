"""The control API's answers as tables, without I/O."""

import re
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from datetime import UTC, datetime
from typing import Any, NamedTuple

UNKNOWN = "-"
STATE_STYLES = {
    "ready": "green",
    "starting": "yellow",
    "paused": "yellow",
    "draining": "yellow",
    "suspect": "yellow",
    "unhealthy": "red",
    "down": "red",
}


class Cell(NamedTuple):
    text: str
    style: str = ""


class Table(NamedTuple):
    headings: tuple[str, ...]
    rows: Sequence[tuple[Cell, ...]]
    empty: str
    """Shown instead of a table without rows."""
    right: frozenset[int] = frozenset()
    """The columns that are aligned to the right."""


Columns = Mapping[str, str | Callable[[Any], object]]
"""Heading -> a key of the row, or a function of the row. A `>` before the heading aligns the column to the right."""


def table(body: Iterable[Any], empty: str, columns: Columns) -> Table:
    """The column NOTE is left out if no row has a note."""
    rows = [tuple(_cell(row, column) for column in columns.values()) for row in body]
    count = len(columns) - ("NOTE" in columns and not any(row[-1].text for row in rows))
    headings = tuple(columns)[:count]
    right = frozenset(number for number, heading in enumerate(headings) if heading.startswith(">"))
    return Table(tuple(each.lstrip(">") for each in headings), [row[:count] for row in rows], empty, right)


def _cell(row: Any, column: str | Callable[[Any], object]) -> Cell:
    value = row[column] if isinstance(column, str) else column(row)
    return value if isinstance(value, Cell) else Cell(shown(value))


def services(body: list[dict[str, Any]]) -> Table:
    versions = [{**version, "service": service} for service in body for version in service["versions"]]
    columns: Columns = {
        "SERVICE": lambda row: row["service"]["name"],
        "VERSION": "version",
        "TOPIC": "topic",
        ">INSTANCES": "instances",
        ">READY": lambda row: Cell(str(row["ready"]), "red" if row["instances"] and not row["ready"] else ""),
        "STATES": lambda row: _states(row["states"]),
        "NOTE": lambda row: (
            "current" if row["topic"] == f"{row['service']['name']}.v{row['service'].get('current')}" else ""
        ),
    }
    return table(versions, "no services: none has registered yet", columns)


def instances(body: list[dict[str, Any]], now: datetime | None = None) -> Table:
    at = now or datetime.now(UTC)
    columns: Columns = {
        "SERVICE": "service",
        "VERSION": "version",
        "INSTANCE": "id",
        "STATE": lambda row: Cell(row["state"], STATE_STYLES.get(row["state"], "")),
        ">LAST SEEN": lambda row: ago(row["lastSeen"], at),
        ">IN FLIGHT": lambda row: f"{row['inFlight']}/{row['capacity']}" if row["capacity"] else None,
        "ADDRESS": lambda row: row["address"] or None,
        "NOTE": lambda row: note(row, at),
    }
    return table(body, "no instances", columns)


def policies(body: list[dict[str, Any]]) -> Table:
    columns: Columns = {
        "SERVICE": "service",
        "WEIGHTS": lambda row: ", ".join(f"v{v} {weight}" for v, weight in row.get("weights", {}).items()) or None,
        "ELSE": lambda row: ", ".join(_short(*part) for part in row.items() if part[0] not in _OF_POLICY),
    }
    return table(body, "no route policies: calls without a version go to the current major version", columns)


def reasons(body: dict[str, Any]) -> Table:
    columns: Columns = {
        "USED BY": "kind",
        "HOW": lambda row: clean(row["detail"]),
        "PASSED OVER WITH": lambda row: "--force" if row["forcible"] else "",
    }
    return table(body["reasons"], "nothing uses it", columns)


def subscriptions(body: list[dict[str, Any]]) -> Table:
    columns: Columns = {
        "EVENT": "event",
        "SERVICE": "service",
        "NAME": "name",
        "MODE": "mode",
        "VERSIONS": _event_shares,
        "PATH": lambda row: clean(row["path"] or UNKNOWN),
        ">READY": "ready",
        ">CONSUMERS": lambda row: Cell(shown(row["consumers"]), "" if row["consumers"] else "red"),
        "NOTE": _unheard,
    }
    return table(body, "no subscriptions: no service gets events", columns)


def _event_shares(row: dict[str, Any]) -> str:
    """`v1 90%, v2 10%`, without percentages if every version gets all events."""
    is_split = any(each["share"] < 1 for each in row["versions"])
    shares = (f"v{each['major']} {each['share']:.0%}" if is_split else f"v{each['major']}" for each in row["versions"])
    return ", ".join(shares) or UNKNOWN


def _unheard(row: dict[str, Any]) -> Cell:
    if row["state"] == "abandoned":
        return Cell(f"no service consumes it: meshq subscriptions remove {row['service']} {row['name']}", "red")
    return Cell("" if row["state"] == "active" else "waits until an instance is ready", "yellow")


def queues(body: list[dict[str, Any]]) -> Table:
    at_work = {queue["topic"] for queue in body if queue["consumers"] and queue["kind"] in ("call", "work")}
    columns: Columns = {
        "TOPIC": "topic",
        "QUEUE": "queue",
        "KIND": "kind",
        ">READY": "ready",
        ">IN FLIGHT": "inFlight",
        ">CONSUMERS": lambda row: Cell(shown(row["consumers"]), "red" if _abandoned(row) else ""),
        ">OLDEST": lambda row: duration(row["oldestAgeSeconds"]),
        ">IN/S": lambda row: rate(row["inRate"]),
        ">OUT/S": lambda row: rate(row["outRate"]),
        ">DEAD": lambda row: Cell(shown(row["dead"]), "red" if row["dead"] else ""),
        "NOTE": lambda row: Cell(_of_queue(row, at_work), "red"),
    }
    return table(body, "no queues: no service has declared one yet", columns)


def _of_queue(queue: dict[str, Any], at_work: Collection[str]) -> str:
    """The note of a queue. `at_work`: the topics that have consumers."""
    if failures := queue.get("failures"):
        return f"wait for another attempt: the last one failed with {clean(', '.join(failures))}"
    left = queue["kind"] == "event" and queue["consumers"] == 0 and queue["topic"] in at_work
    return "no service consumes it: see meshq subscriptions" if left else ""


def accepted(body: dict[str, Any]) -> Table:
    return table([body], "", {"ID": "id", "STATUS": "status", "TOPIC": "topic"})


def published(body: dict[str, Any] | list[dict[str, Any]]) -> Table:
    columns: Columns = {
        "ID": "id",
        "STATUS": lambda row: Cell(row["status"], "red" if row["status"] == "refused" else ""),
        "TOPIC": "topic",
        "DETAIL": lambda row: "nobody subscribes to it" if row.get("subscribers") == 0 else row.get("detail", ""),
    }
    return table(body if isinstance(body, list) else [body], "no events: the batch is empty", columns)


_OF_POLICY = ("service", "weights")


def _short(name: str, value: Any) -> str:
    """One key of a policy, short enough for a cell."""
    if isinstance(value, dict):
        return f"{name} {'/'.join(shown(part) for part in value)}"
    return f"{name} {'/'.join(map(shown, value)) if isinstance(value, list) else value}"


def paused_for(pause: dict[str, Any], now: datetime | None = None) -> str:
    """`for 4m10s`, `until it is resumed`"""
    if pause["until"] is None:
        return "until it is resumed" if pause["by"] == "operator" else "until it resumes"
    left = (datetime.fromisoformat(pause["until"]) - (now or datetime.now(UTC))).total_seconds()
    return f"for {duration(max(0.0, left))}"


def note(instance: dict[str, Any], now: datetime) -> str:
    """Why the instance takes no messages, or the fault in its metadata."""
    if pause := instance.get("pause"):
        return _paused(pause, now)
    if fault := instance.get("fault"):
        lasting = f" for {_age(fault['since'], now)}" if fault["since"] else ""
        return f"{instance['state']}{lasting}: {clean(fault['reason'])}"
    return clean((instance.get("metadata") or {}).get("fault", ""))


def _paused(pause: dict[str, Any], now: datetime) -> str:
    whose = "by an operator" if pause["by"] == "operator" else "by itself"
    reason = f": {clean(pause['reason'])}" if pause["reason"] else ""
    return f"paused {whose} {paused_for(pause, now)}{reason}"


def clean(text: str) -> str:
    """Replaces control characters, which a terminal would obey."""
    return "".join(character if character.isprintable() else "?" for character in text)


_CONTROL_IN_TEXT = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]")


def clean_text(text: str) -> str:
    """Like `clean`, but keeps newlines and tabs."""
    return _CONTROL_IN_TEXT.sub("?", text)


def clock_time(stamp: str | None) -> str:
    """Local time, with the date unless it is today."""
    if stamp is None:
        return UNKNOWN
    at = datetime.fromisoformat(stamp).astimezone()
    day = "" if at.date() == datetime.now(at.tzinfo).date() else f"{at:%Y-%m-%d} "
    return f"{day}{at:%H:%M:%S}.{at.microsecond // 1000:03}"


def took(seconds: float) -> str:
    return f"{seconds * 1000:.1f}ms" if seconds < 1 else duration(seconds)


def _abandoned(queue: dict[str, Any]) -> bool:
    """Whether the queue has messages but no consumer. That is normal for dead letters and delays."""
    return queue["consumers"] == 0 and bool(queue["ready"]) and queue["kind"] not in ("dead", "lost", "delay")


def _states(states: dict[str, int]) -> Cell:
    text = ", ".join(f"{count} {state}" for state, count in states.items()) or UNKNOWN
    style = STATE_STYLES.get(next(iter(states)), "") if len(states) == 1 else ""
    return Cell(text, style)


def shown(value: Any) -> str:
    return UNKNOWN if value is None else str(value)


def rate(value: float | None) -> str:
    return UNKNOWN if value is None else f"{value:.1f}"


def ago(stamp: str | None, now: datetime) -> str:
    return UNKNOWN if stamp is None else f"{_age(stamp, now)} ago"


def _age(stamp: str, now: datetime) -> str:
    return duration(max(0.0, (now - datetime.fromisoformat(stamp)).total_seconds()))


def duration(seconds: float | None) -> str:
    """At most two units: 1.3s, 42s, 5m10s, 3h05m."""
    if seconds is None:
        return UNKNOWN
    if seconds < 10:
        return f"{seconds:.1f}s"
    if seconds < 60:
        return f"{seconds:.0f}s"
    minutes, rest = divmod(round(seconds), 60)
    if minutes < 60:
        return f"{minutes}m{rest:02}s"
    return f"{minutes // 60}h{minutes % 60:02}m"
