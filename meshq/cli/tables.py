"""Converts control API responses to tables, and formats their values. Does no I/O."""

import re
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from datetime import UTC, datetime
from typing import Any, NamedTuple

UNKNOWN_PLACEHOLDER = "-"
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
    """A table cell: its text and an optional rich style."""

    text: str
    style: str = ""


class Column(NamedTuple):
    """One column of a table, with a cell for each row."""

    heading: str
    cells: Sequence[Cell]
    align_right: bool = False

    @property
    def width(self) -> int:
        return max([len(self.heading), *(len(cell.text) for cell in self.cells)])


class Table(NamedTuple):
    """A table that is ready to be rendered."""

    columns: Sequence[Column]
    empty_message: str
    """The message to print instead of the table if there are no rows."""
    drop_order: Sequence[str] = ()
    """The headings of the columns that a narrow terminal may omit, least important first."""

    @property
    def rows(self) -> list[tuple[Cell, ...]]:
        return list(zip(*(column.cells for column in self.columns), strict=True))

    def fit(self, width: int, gap_width: int) -> "Table":
        """Return the table without as many of its optional columns as necessary to fit `width` characters.

        The NOTE column does not count, because a note that does not fit is printed below its row.
        """
        columns = self.columns
        for heading in self.drop_order:
            if sum(column.width + gap_width for column in columns if column.heading != "NOTE") - gap_width > width:
                columns = [column for column in columns if column.heading != heading]
        return self._replace(columns=columns)


Columns = Mapping[str, str | Callable[[Any], object]]
"""Maps each heading to a row key, or to a function of the row. A heading that starts with `>` is right-aligned."""


def build_table(body: Iterable[Any], empty_message: str, columns: Columns, drop_order: Sequence[str] = ()) -> Table:
    """Build a table with one row per item of `body`.

    Args:
        body: The rows.
        empty_message: The message to print if there are no rows.
        columns: The columns. A NOTE column comes last, and is omitted if it is empty in every row.
        drop_order: The headings (without `>`) of the columns that a narrow terminal may omit, least important first.
            The other columns are always shown.
    """
    rows = list(body)
    built_columns = [
        Column(heading.lstrip(">"), [_build_cell(row, source) for row in rows], heading.startswith(">"))
        for heading, source in columns.items()
    ]
    return Table(
        [column for column in built_columns if column.heading != "NOTE" or any(cell.text for cell in column.cells)],
        empty_message,
        drop_order,
    )


def _build_cell(row: Any, column: str | Callable[[Any], object]) -> Cell:
    value = row[column] if isinstance(column, str) else column(row)
    return value if isinstance(value, Cell) else Cell(format_value(value))


def services_table(body: list[dict[str, Any]]) -> Table:
    versions = [{**version, "service": service} for service in body for version in service["versions"]]
    columns: Columns = {
        "SERVICE": lambda row: row["service"]["name"],
        "VERSION": "version",
        "TOPIC": "topic",
        ">INSTANCES": "instances",
        ">READY": lambda row: Cell(str(row["ready"]), "red" if row["instances"] and not row["ready"] else ""),
        "STATES": lambda row: _states_cell(row["states"]),
        "NOTE": lambda row: (
            "current" if row["topic"] == f"{row['service']['name']}.v{row['service'].get('current')}" else ""
        ),
    }
    return build_table(versions, "no services: none has registered yet", columns)


def instances_table(body: list[dict[str, Any]], now: datetime | None = None) -> Table:
    current_time = now or datetime.now(UTC)
    columns: Columns = {
        "SERVICE": "service",
        "VERSION": "version",
        "INSTANCE": "id",
        "STATE": lambda row: Cell(row["state"], STATE_STYLES.get(row["state"], "")),
        ">LAST SEEN": lambda row: format_time_ago(row["lastSeen"], current_time),
        ">IN FLIGHT": lambda row: f"{row['inFlight']}/{row['capacity']}" if row["capacity"] else None,
        "ADDRESS": lambda row: row["address"] or None,
        "NOTE": lambda row: format_instance_note(row, current_time),
    }
    return build_table(body, "no instances", columns)


def policies_table(body: list[dict[str, Any]]) -> Table:
    columns: Columns = {
        "SERVICE": "service",
        "WEIGHTS": lambda row: ", ".join(f"v{v} {weight}" for v, weight in row.get("weights", {}).items()) or None,
        "OPTIONS": lambda row: ", ".join(
            _format_policy_option(*part) for part in row.items() if part[0] not in _POLICY_COLUMN_KEYS
        ),
    }
    return build_table(body, "no route policies: unversioned calls go to the current major version", columns)


def retire_blockers_table(body: dict[str, Any]) -> Table:
    columns: Columns = {
        "USED BY": "kind",
        "DETAIL": lambda row: sanitize_line(row["detail"]),
        "OVERRIDE": lambda row: "--force" if row["forcible"] else "",
    }
    return build_table(body["reasons"], "the version is not in use", columns)


def subscriptions_table(body: list[dict[str, Any]]) -> Table:
    columns: Columns = {
        "EVENT": "event",
        "SERVICE": "service",
        "NAME": "name",
        "MODE": "mode",
        "VERSIONS": _format_event_shares,
        "PATH": lambda row: sanitize_line(row["path"] or UNKNOWN_PLACEHOLDER),
        ">READY": "ready",
        ">CONSUMERS": lambda row: Cell(format_value(row["consumers"]), "" if row["consumers"] else "red"),
        "NOTE": _subscription_note_cell,
    }
    return build_table(body, "no subscriptions", columns)


def _format_event_shares(row: dict[str, Any]) -> str:
    """Format each version's share of the events, as `v1 90%, v2 10%`. Omit the percentages if all are 100%."""
    has_traffic_split = any(version["share"] < 1 for version in row["versions"])
    shares = (
        f"v{version['major']} {version['share']:.0%}" if has_traffic_split else f"v{version['major']}"
        for version in row["versions"]
    )
    return ", ".join(shares) or UNKNOWN_PLACEHOLDER


def _subscription_note_cell(row: dict[str, Any]) -> Cell:
    if row["state"] == "abandoned":
        return Cell(f"no consumers; remove it with: meshq subscriptions remove {row['service']} {row['name']}", "red")
    return Cell("" if row["state"] == "active" else "waiting for a ready instance", "yellow")


def queues_table(body: list[dict[str, Any]]) -> Table:
    consumed_topics = {queue["topic"] for queue in body if queue["consumers"] and queue["kind"] in ("call", "work")}
    columns: Columns = {
        "TOPIC": "topic",
        "QUEUE": "queue",
        "KIND": "kind",
        ">READY": "ready",
        ">IN FLIGHT": "inFlight",
        ">CONSUMERS": lambda row: Cell(format_value(row["consumers"]), "red" if _has_unconsumed_backlog(row) else ""),
        ">OLDEST": lambda row: format_duration(row["oldestAgeSeconds"]),
        ">IN/S": lambda row: format_rate(row["inRate"]),
        ">OUT/S": lambda row: format_rate(row["outRate"]),
        ">DEAD": lambda row: Cell(format_value(row["dead"]), "red" if row["dead"] else ""),
        "NOTE": lambda row: Cell(_format_queue_note(row, consumed_topics), "red"),
    }
    return build_table(body, "no queues: no service has declared one yet", columns)


def _format_queue_note(queue: dict[str, Any], consumed_topics: Collection[str]) -> str:
    """Return the NOTE cell text of a queue. `consumed_topics` are the topics that have consumers."""
    if failures := queue.get("failures"):
        return f"messages await a retry; the last attempt failed with {sanitize_line(', '.join(failures))}"
    is_orphaned = queue["kind"] == "event" and queue["consumers"] == 0 and queue["topic"] in consumed_topics
    return "no consumers: see meshq subscriptions" if is_orphaned else ""


def accepted_call_table(body: dict[str, Any]) -> Table:
    return build_table([body], "", {"ID": "id", "STATUS": "status", "TOPIC": "topic"})


def published_events_table(body: dict[str, Any] | list[dict[str, Any]]) -> Table:
    columns: Columns = {
        "ID": "id",
        "STATUS": lambda row: Cell(row["status"], "red" if row["status"] == "refused" else ""),
        "TOPIC": "topic",
        "DETAIL": lambda row: "no subscribers" if row.get("subscribers") == 0 else row.get("detail", ""),
    }
    return build_table(body if isinstance(body, list) else [body], "no events: the batch is empty", columns)


_POLICY_COLUMN_KEYS = ("service", "weights")


def _format_policy_option(name: str, value: Any) -> str:
    """Format one key of a route policy and its value, briefly enough for a table cell."""
    if isinstance(value, dict):
        return f"{name} {'/'.join(format_value(part) for part in value)}"
    return f"{name} {'/'.join(map(format_value, value)) if isinstance(value, list) else value}"


def format_pause_duration(pause: dict[str, Any], now: datetime | None = None) -> str:
    """Format the remaining time of a pause, such as `for 4m10s` or `until it is resumed`."""
    if pause["until"] is None:
        return "until it is resumed" if pause["by"] == "operator" else "until it resumes"
    remaining_seconds = (datetime.fromisoformat(pause["until"]) - (now or datetime.now(UTC))).total_seconds()
    return f"for {format_duration(max(0.0, remaining_seconds))}"


def format_instance_note(instance: dict[str, Any], now: datetime) -> str:
    """Return the NOTE text of an instance: its pause or health error if it has one, else its metadata's `error`."""
    if pause := instance.get("pause"):
        return _format_pause(pause, now)
    if error := instance.get("error"):
        duration_text = f" for {_format_age(error['since'], now)}" if error["since"] else ""
        return f"{instance['state']}{duration_text}: {sanitize_line(error['reason'])}"
    return sanitize_line((instance.get("metadata") or {}).get("error", ""))


def _format_pause(pause: dict[str, Any], now: datetime) -> str:
    paused_by = "by an operator" if pause["by"] == "operator" else "by its app"
    reason = f": {sanitize_line(pause['reason'])}" if pause["reason"] else ""
    return f"paused {paused_by} {format_pause_duration(pause, now)}{reason}"


def sanitize_line(text: str) -> str:
    """Replace control characters, which a terminal would interpret, with `?`."""
    return "".join(character if character.isprintable() else "?" for character in text)


_CONTROL_CHARS = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]")


def sanitize_text(text: str) -> str:
    """Like `sanitize_line`, but keep newlines and tabs."""
    return _CONTROL_CHARS.sub("?", text)


def format_local_time(timestamp: str | None) -> str:
    """Format an ISO 8601 timestamp as local time, including the date unless it is today."""
    if timestamp is None:
        return UNKNOWN_PLACEHOLDER
    local_time = datetime.fromisoformat(timestamp).astimezone()
    day = "" if local_time.date() == datetime.now(local_time.tzinfo).date() else f"{local_time:%Y-%m-%d} "
    return f"{day}{local_time:%H:%M:%S}.{local_time.microsecond // 1000:03}"


def format_latency(seconds: float) -> str:
    return f"{seconds * 1000:.1f}ms" if seconds < 1 else format_duration(seconds)


def _has_unconsumed_backlog(queue: dict[str, Any]) -> bool:
    """Return whether the queue has messages but no consumer. Dead-letter and delay queues are exempt."""
    return queue["consumers"] == 0 and bool(queue["ready"]) and queue["kind"] not in ("dead", "lost", "delay")


def _states_cell(states: dict[str, int]) -> Cell:
    text = ", ".join(f"{count} {state}" for state, count in states.items()) or UNKNOWN_PLACEHOLDER
    style = STATE_STYLES.get(next(iter(states)), "") if len(states) == 1 else ""
    return Cell(text, style)


def format_value(value: Any) -> str:
    return UNKNOWN_PLACEHOLDER if value is None else str(value)


def format_rate(value: float | None) -> str:
    return UNKNOWN_PLACEHOLDER if value is None else f"{value:.1f}"


def format_time_ago(timestamp: str | None, now: datetime) -> str:
    return UNKNOWN_PLACEHOLDER if timestamp is None else f"{_format_age(timestamp, now)} ago"


def _format_age(timestamp: str, now: datetime) -> str:
    return format_duration(max(0.0, (now - datetime.fromisoformat(timestamp)).total_seconds()))


def format_duration(seconds: float | None) -> str:
    """Format a duration with at most two units: 1.3s, 42s, 5m10s, 3h05m."""
    if seconds is None:
        return UNKNOWN_PLACEHOLDER
    if seconds < 10:
        return f"{seconds:.1f}s"
    if seconds < 60:
        return f"{seconds:.0f}s"
    minutes, remainder = divmod(round(seconds), 60)
    if minutes < 60:
        return f"{minutes}m{remainder:02}s"
    return f"{minutes // 60}h{minutes % 60:02}m"
