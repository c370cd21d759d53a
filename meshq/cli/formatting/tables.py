"""Converts control API responses to tables, and formats their values. Does no I/O.

Each `*_table` function takes the JSON body of one endpoint, and declares its columns for `build_table`. In those
bodies:

- A `topic` is one major version of a service or event, such as `orders.v2`.
- `weights` divide the calls that name no version between major versions. Without weights, the `current` one gets all.
- A `split` divides one major version's traffic between subsets of its instances, selected by release or by labels. A
  version's `share` is its part of that split.
- `ready` counts a version's ready instances, but a queue's waiting messages, as in RabbitMQ.
"""

import re
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from datetime import UTC, datetime
from typing import Any, NamedTuple

from meshq.core.names import (
    format_service,
    format_topic,
    parse_service,
    service_as_fields,
    service_from_fields,
)
from meshq.core.parsing.exact_numbers import dump_json
from meshq.core.parsing.units import pluralize
from meshq.core.registry.route_policy import Subset
from meshq.core.traffic.admission import ORDINARY_REASONS, AdmissionReason, describe_reasons

UNKNOWN_PLACEHOLDER = "-"
COLUMN_GAP = "  "
MAX_PATH_CHARS = 48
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
        widest_cell = max((len(cell.text) for cell in self.cells), default=0)
        return max(len(self.heading), widest_cell)


class Table(NamedTuple):
    """A table that is ready to be rendered."""

    columns: Sequence[Column]
    empty_message: str
    """The message to print instead of the table if there are no rows."""
    drop_order: Sequence[str] = ()
    """The headings of the columns that a narrow terminal may omit, least important first."""
    caption: str = ""
    """Text to print above the headings."""

    @property
    def rows(self) -> list[tuple[Cell, ...]]:
        cells_by_column = [column.cells for column in self.columns]
        return list(zip(*cells_by_column, strict=True))

    def fit(self, width: int) -> Table:
        """Return the table without as many of its optional columns as necessary to fit `width` characters.

        The NOTE column does not count, because a note that does not fit is printed below its row.
        """
        columns = self.columns
        for heading in self.drop_order:
            widths = [column.width for column in columns if column.heading != "NOTE"]
            if sum(widths) + len(COLUMN_GAP) * (len(widths) - 1) <= width:
                break
            columns = [column for column in columns if column.heading != heading]
        return self._replace(columns=columns)


Columns = Mapping[str, str | Callable[[Any], object]]
"""Maps each heading to a row key, or to a function of the row. A heading that starts with `>` is right-aligned."""


NAMESPACE_COLUMN: Columns = {"NAMESPACE": lambda row: sanitize_line(row.get("namespace") or "") or None}


def format_service_field(row: Mapping[str, Any], key: str = "service") -> str:
    """Return the service of a control API record as a command takes it: `orders` or `orders.shop`."""
    return format_service(service_from_fields(row, key))


def build_table(body: Iterable[Any], empty_message: str, columns: Columns, drop_order: Sequence[str] = ()) -> Table:
    """Build a table with one row per item of `body`.

    Args:
        body: The rows.
        empty_message: The message to print if there are no rows.
        columns: The columns. A NOTE column comes last. It, NAMESPACE, WEIGHT, PEER and CHILDREN P95 are omitted if
            entirely empty.
        drop_order: The headings (without `>`) of the columns that a narrow terminal may omit, least important first.
            The other columns are always shown.
    """
    rows = list(body)
    built_columns = []
    for heading, source in columns.items():
        cells = [_build_cell(row, source) for row in rows]
        column = Column(heading.removeprefix(">"), cells, align_right=heading.startswith(">"))
        if not _is_omitted(column):
            built_columns.append(column)
    return Table(built_columns, empty_message, drop_order)


def _is_omitted(column: Column) -> bool:
    if column.heading == "NOTE":
        return not any(cell.text for cell in column.cells)
    if column.heading in ("NAMESPACE", "WEIGHT", "PEER", "CHILDREN P95"):
        return all(cell.text == UNKNOWN_PLACEHOLDER for cell in column.cells)
    return False


def _build_cell(row: Any, column: str | Callable[[Any], object]) -> Cell:
    value = row[column] if isinstance(column, str) else column(row)
    return value if isinstance(value, Cell) else Cell(format_value(value))


def services_table(body: list[dict[str, Any]], major: int | None = None) -> Table:
    """Return one row per version, or only per version with this major version."""
    versions = [
        {**version, "service": service, "namespace": service.get("namespace")}
        for service in body
        for version in service["versions"]
        if major is None or version["version"].startswith(f"{major}.")
    ]
    columns: Columns = {
        **NAMESPACE_COLUMN,
        "SERVICE": lambda row: row["service"]["name"],
        "VERSION": "version",
        "TOPIC": topic_cell,
        ">READY": _version_ready_cell,
        ">WEIGHT": lambda row: format_share(_get_topic_share(row) * row.get("share", 1)) if row["topic"] else None,
        "STATES": lambda row: _states_cell(row["states"]),
        "NOTE": _format_version_note,
    }
    return build_table(versions, "no services", columns, drop_order=("TOPIC", "STATES"))


def topic_cell(row: Mapping[str, Any]) -> Cell:
    topic = row["topic"]
    return Cell(UNKNOWN_PLACEHOLDER if topic is None else format_topic(topic))


def _version_ready_cell(row: Mapping[str, Any]) -> Cell:
    cell = ready_cell(row["ready"], row["instances"], row.get("scaledToZero", False))
    may_only_make_calls = row["states"].keys() == {"no-app"}
    return Cell(cell.text) if may_only_make_calls else cell


def ready_cell(ready_count: int | None, instance_count: int | None, is_scaled_to_zero: bool) -> Cell:
    """Return the READY cell, such as `2/3`. It is red if there are instances, but none is ready."""
    if is_scaled_to_zero:
        return Cell("scaled to zero")
    if ready_count is None or instance_count is None:
        return Cell(UNKNOWN_PLACEHOLDER)
    return Cell(f"{ready_count}/{instance_count}", "red" if instance_count and not ready_count else "")


def _get_topic_share(version: dict[str, Any]) -> float:
    """Return the topic's share of the unversioned calls. As in routing, weights of unknown versions are ignored."""
    service = version["service"]
    major_by_topic = {row["topic"]: row["topic"].rpartition(".v")[2] for row in service["versions"] if row["topic"]}
    if service.get("weights"):
        weights = service["weights"]
    elif "current" in service:
        weights = {str(service["current"]): 1}
    else:
        weights = dict.fromkeys(major_by_topic.values(), 1)
    weight_by_topic = {topic: weights.get(major, 0) for topic, major in major_by_topic.items()}
    total = sum(weight_by_topic.values())
    return weight_by_topic[version["topic"]] / total if total else 0.0


def format_share(share: float | None) -> str:
    return UNKNOWN_PLACEHOLDER if share is None else f"{100 * share:.3g}%"


def format_subsets_note(version: Mapping[str, Any]) -> str:
    """Name the subsets of a split that a version's instances count toward, unless that is just the version itself."""
    subsets = version.get("subsets") or [version["version"]]
    if len(subsets) > 1:
        return sanitize_line(f"combines the subsets {' and '.join(subsets)}")
    return "" if subsets == [version["version"]] else sanitize_line(f"the weight is for the subset {subsets[0]}")


def _format_version_note(row: dict[str, Any]) -> str:
    service = row["service"]
    topic = row["topic"]
    notes = [_format_pause(pause, now=None) for pause in _select_pauses(service, row["version"])]
    current_topic = f"{service_from_fields(service, 'name')}.v{service.get('current')}"
    if topic == current_topic and "weights" not in service:
        notes.append("current")
    release_count = sum(other["topic"] == topic for other in service["versions"])
    if topic and release_count > 1 and "share" not in row:
        notes.append(f"the weight is for all of {format_topic(topic)}")
    if subsets_note := format_subsets_note(row):
        notes.append(subsets_note)
    return "; ".join(notes)


def _select_pauses(service: dict[str, Any], version: str) -> list[dict[str, Any]]:
    """Return the service's pauses that apply to this version."""
    name = format_service_field(service, "name")
    major, _, _ = version.partition(".")
    release, _, _ = version.partition("+")
    addresses = (name, f"{name}@{major}", f"{name}@{release}", f"{name}@{version}")
    return [pause for pause in service.get("pauses", ()) if pause["address"] in addresses]


def instances_table(body: list[dict[str, Any]], now: datetime | None = None) -> Table:
    current_time = now or datetime.now(UTC)
    columns: Columns = {
        **NAMESPACE_COLUMN,
        "SERVICE": "service",
        "VERSION": "version",
        "INSTANCE": "id",
        "STATE": lambda row: Cell(row["state"], STATE_STYLES.get(row["state"], "")),
        ">LAST SEEN": lambda row: format_time_ago(row["lastSeen"], current_time),
        ">IN FLIGHT": lambda row: f"{row['inFlight']}/{row['capacity']}" if row["capacity"] else None,
        "ADDRESS": lambda row: row["address"] or None,
        "NOTE": lambda row: format_instance_note(row, current_time),
    }
    return build_table(body, "no instances", columns, drop_order=("ADDRESS", "LAST SEEN", "IN FLIGHT", "SERVICE"))


def policies_table(body: list[dict[str, Any]]) -> Table:
    columns: Columns = {
        **NAMESPACE_COLUMN,
        "SERVICE": "service",
        "WEIGHT": _format_policy_weights,
        "OPTIONS": _format_policy_options,
    }
    rows = [row | service_as_fields(parse_service(row["service"])) for row in body]
    return build_table(rows, "no route policies: unversioned calls go to the current major version", columns)


def _format_policy_options(policy: Mapping[str, Any]) -> str:
    keys_with_own_column = ("service", "namespace", "weights", "split")
    return "; ".join(f"{key}: {format_policy_value(policy, key)}" for key in policy if key not in keys_with_own_column)


def _format_policy_weights(policy: Mapping[str, Any]) -> str | None:
    majors = _format_weights([(f"v{major}", weight) for major, weight in policy.get("weights", {}).items()])
    split = _format_split(policy.get("split", ()))
    return "; ".join(part for part in (majors, split) if part) or None


def _format_split(split: Iterable[Mapping[str, Any]]) -> str:
    """Format a split as `1.4.2 90%, 1.4.3 10%`, or `track=stable 90%, track=canary 10%`, and then its conditions."""
    weights = []
    previews = []
    for row in split:
        labels = tuple(row["match"].get("labels", {}).items())
        subset = Subset(version=row["match"].get("version"), labels=labels, weight=row["weight"])
        weights.append((str(subset), subset.weight))
        if "when" in row:
            previews.append(f"{subset} when {format_policy_value(row, 'when')}")
    return sanitize_line(", ".join([_format_weights(weights), *previews]))


def _format_weights(weights: Sequence[tuple[str, int]]) -> str:
    total = sum(weight for _, weight in weights)
    return ", ".join(f"{name} {format_share(weight / total)}" for name, weight in weights)


def retire_blockers_table(body: dict[str, Any]) -> Table:
    columns: Columns = {
        "USED BY": "kind",
        "OVERRIDE": lambda row: "--force" if row["forcible"] else "none",
        "NOTE": lambda row: sanitize_line(row["detail"]),
    }
    return build_table(body["reasons"], "the version is not in use", columns)


def subscriptions_table(body: list[dict[str, Any]]) -> Table:
    columns: Columns = {
        **NAMESPACE_COLUMN,
        "EVENT": "event",
        "SERVICE": "service",
        "NAME": "name",
        "MODE": "mode",
        "VERSION": _format_event_shares,
        "PATH": lambda row: sanitize_line(row["path"] or UNKNOWN_PLACEHOLDER),
        ">QUEUED": "ready",
        ">CONSUMERS": lambda row: Cell(format_value(row["consumers"]), "" if row["consumers"] else "red"),
        "NOTE": _subscription_note_cell,
    }
    return build_table(body, "no subscriptions", columns, drop_order=("PATH", "MODE", "VERSION", "CONSUMERS"))


def _format_event_shares(row: dict[str, Any]) -> str:
    """Format each version's share of the events, as `v1 90%, v2 10%`. Omit the percentages if all are 100%."""
    has_traffic_split = any(version["share"] < 1 for version in row["versions"])
    shares = (
        f"v{version['major']} {version['share']:.0%}" if has_traffic_split else f"v{version['major']}"
        for version in row["versions"]
    )
    return ", ".join(shares) or UNKNOWN_PLACEHOLDER


def _subscription_note_cell(row: dict[str, Any]) -> Cell:
    service = format_service_field(row)
    if row["state"] == "orphaned":
        return Cell(f"no consumers; remove it with: meshq subscriptions remove {service} {row['id']}", "red")
    if row["state"] != "active":
        return Cell(f"no instance is consuming now: see meshq instances {service}", "yellow")
    unused_filters = [each for each in row.get("filters", ()) if not each["instances"]]
    return Cell(sanitize_line("; ".join(map(_describe_unused_filter, unused_filters))), "yellow")


def _describe_unused_filter(row: dict[str, Any]) -> str:
    headers = ", ".join(f"{name}={value}" for name, value in row["headers"].items()) or "all events"
    workloads = f" of {', '.join(row['workloads'])}" if row["workloads"] else ""
    return f"filter {row['id']} ({headers}){workloads} has no instance"


def topics_table(body: list[dict[str, Any]]) -> Table:
    """Return one row per topic, which adds up the topic's queues as the dashboard and `meshq top` do."""
    from meshq.control.overview.state import build_topic_records
    from meshq.core.registry.instances import EMPTY_SNAPSHOT

    notes_by_topic: defaultdict[str, list[str]] = defaultdict(list)
    consumed_topics = _get_consumed_topics(body)
    for queue in body:
        notes = notes_by_topic[queue["topic"] or queue["queue"]]
        note = _format_queue_note(queue, consumed_topics)
        if note and note not in notes:
            notes.append(note)
    topics = [
        {**record, "topic": name}
        for name, record in build_topic_records(EMPTY_SNAPSHOT, body).items()
        if not is_idle_internal_topic(record["queues"])
    ]
    columns: Columns = {
        **NAMESPACE_COLUMN,
        "TOPIC": topic_cell,
        ">QUEUED": "waiting",
        ">LIMITED": "limited",
        ">DELAYED": "delayed",
        ">IN FLIGHT": "inFlight",
        ">RETRYING": lambda row: Cell(format_value(row["retrying"]), "yellow" if row["retrying"] else ""),
        ">DEAD": lambda row: error_count_cell(row["dead"]),
        ">CONSUMERS": _topic_consumers_cell,
        **_TRAFFIC_COLUMNS,
        "NOTE": lambda row: Cell("; ".join(notes_by_topic[row["topic"]]), "red"),
    }
    drop_order = ("NAMESPACE", "OUT/S", "IN/S", "CONSUMERS", "IN FLIGHT", "OLDEST")
    return build_table(topics, "no topics", columns, drop_order)


def _topic_consumers_cell(topic: dict[str, Any]) -> Cell:
    is_stalled = topic["consumers"] == 0 and topic["waiting"] and not topic["inFlight"]
    return Cell(format_value(topic["consumers"]), "red" if is_stalled else "")


def is_idle_internal_topic(queues: Sequence[Mapping[str, Any]]) -> bool:
    """Return whether a topic's row can be omitted: its queues are empty, and none of them is for calls or events."""
    from meshq.control.overview.state import WORK_QUEUE_KINDS

    if not queues or any(queue["kind"] in WORK_QUEUE_KINDS for queue in queues):
        return False
    return all(queue["ready"] == 0 and not queue["inFlight"] for queue in queues)


def queues_table(body: list[dict[str, Any]]) -> Table:
    consumed_topics = _get_consumed_topics(body)
    columns: Columns = {
        **NAMESPACE_COLUMN,
        "TOPIC": topic_cell,
        "QUEUE": "queue",
        "KIND": "kind",
        ">QUEUED": "ready",
        ">IN FLIGHT": "inFlight",
        ">DEAD": lambda row: error_count_cell(row["dead"]),
        ">CONSUMERS": lambda row: Cell(format_value(row["consumers"]), "red" if _has_unconsumed_backlog(row) else ""),
        **_TRAFFIC_COLUMNS,
        "NOTE": lambda row: Cell(_format_queue_note(row, consumed_topics), "red"),
    }
    drop_order = ("NAMESPACE", "DEAD", "KIND", "TOPIC", "OUT/S", "IN/S", "OLDEST", "IN FLIGHT", "CONSUMERS")
    return build_table(body, "no queues", columns, drop_order)


_TRAFFIC_COLUMNS: Columns = {
    ">OLDEST": lambda row: format_estimate(row["oldestAgeSeconds"], format_duration),
    ">IN/S": lambda row: format_rate(row["inRate"]),
    ">OUT/S": lambda row: format_rate(row["outRate"]),
}


def error_count_cell(count: int | None) -> Cell:
    return Cell(format_value(count), "red" if count else "")


def _get_consumed_topics(queues: list[dict[str, Any]]) -> set[str]:
    return {queue["topic"] for queue in queues if queue["consumers"] and queue["kind"] == "work"}


def _format_queue_note(queue: dict[str, Any], consumed_topics: Collection[str]) -> str:
    """Return the NOTE cell text of a queue. `consumed_topics` are the topics that have consumers."""
    if failures := queue.get("failures"):
        return f"messages await a retry; the last attempt failed with {sanitize_line(', '.join(failures))}"
    # `limitedBy` lists why instances accept no more messages. The ordinary reasons only mean that they are busy.
    if reasons := queue.get("limitedBy"):
        return sanitize_line(describe_reasons(set(reasons) - ORDINARY_REASONS))
    # The service is running, since its work queue has consumers, but it no longer consumes this event queue.
    is_orphaned = queue["kind"] == "event" and queue["consumers"] == 0 and queue["topic"] in consumed_topics
    return "a subscription has no consumers: see meshq subscriptions" if is_orphaned else ""


def accepted_call_table(body: dict[str, Any]) -> Table:
    return build_table([body], empty_message="", columns={"ID": "id", "STATUS": "status", "TOPIC": topic_cell})


def published_events_table(body: dict[str, Any] | list[dict[str, Any]]) -> Table:
    columns: Columns = {
        "ID": "id",
        "STATUS": lambda row: Cell(row["status"], "red" if row["status"] == "rejected" else ""),
        "TOPIC": topic_cell,
        "NOTE": lambda row: "no subscribers" if row.get("subscribers") == 0 else row.get("detail", ""),
    }
    return build_table(body if isinstance(body, list) else [body], "no events: the batch is empty", columns)


def format_policy_value(policy: Mapping[str, Any], key: str) -> str:
    """Format a value of a route policy on one line, in the style of YAML."""
    value = policy.get(key)
    if value is None:
        return "not set"
    if key == "split":
        return _format_split(value)
    return sanitize_line(value if isinstance(value, str) else dump_json(value, ensure_ascii=False).replace('"', ""))


def format_pause_duration(pause: dict[str, Any], now: datetime | None = None) -> str:
    """Format the remaining time of a pause, such as `for 4m10s` or `until it is resumed`."""
    if pause["until"] is None:
        return "until it is resumed" if pause["by"] == "operator" else "until it resumes"
    now = now or datetime.now(UTC)
    remaining_seconds = (datetime.fromisoformat(pause["until"]) - now).total_seconds()
    return f"for {format_duration(max(0.0, remaining_seconds))}"


def format_instance_note(instance: dict[str, Any], now: datetime) -> str:
    """Return the NOTE text of an instance: its pause or health error, else its ejection, limit and reported error."""
    if pause := instance.get("pause"):
        return _format_pause(pause, now)
    if error := instance.get("error"):
        duration_text = f" for {_format_age(error['since'], now)}" if error["since"] else ""
        return f"{instance['state']}{duration_text}: {sanitize_line(error['reason'])}"
    notes = ["no app with handlers has connected"] if instance.get("noApp") else []
    if caller_count := instance.get("ejectedBy"):
        notes.append(f"ejected as an outlier by {pluralize(caller_count, 'caller')}")
    admission = instance.get("admission")
    if admission and instance["state"] == "ready":
        prefix = "" if admission["reason"] == AdmissionReason.HUNG else f"limit {admission['limit']}, because "
        notes.append(prefix + admission["detail"])
    metadata = instance.get("metadata") or {}
    if metadata.get("error"):
        notes.append(metadata["error"])
    return sanitize_line("; ".join(notes))


def _format_pause(pause: dict[str, Any], now: datetime | None) -> str:
    paused_by = "by an operator" if pause["by"] == "operator" else "by its app"
    reason = f": {sanitize_line(pause['reason'])}" if pause["reason"] else ""
    scope = f"{pause['address']} is " if "address" in pause else ""
    return f"{scope}paused {paused_by} {format_pause_duration(pause, now)}{reason}"


def sanitize_line(text: str) -> str:
    """Replace control characters, which a terminal would interpret, with `?`."""
    return "".join(character if character.isprintable() else "?" for character in text)


_CONTROL_CHARS = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u061c\u200e\u200f\u202a-\u202e\u2066-\u2069]")


def sanitize_text(text: str) -> str:
    """Like `sanitize_line`, but keep newlines and tabs."""
    return _CONTROL_CHARS.sub("?", text)


def format_path(path: str | None) -> str:
    if path is None:
        return UNKNOWN_PLACEHOLDER
    text = sanitize_line(path)
    return text if len(text) <= MAX_PATH_CHARS else f"{text[: MAX_PATH_CHARS - 1]}…"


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
    if queue["inFlight"]:  # an instance cancels its consumers while it is at capacity
        return False
    return queue["consumers"] == 0 and bool(queue["ready"]) and queue["kind"] not in ("dead", "lost", "delay")


def _states_cell(states: dict[str, int]) -> Cell:
    text = ", ".join(f"{count} {state}" for state, count in states.items()) or UNKNOWN_PLACEHOLDER
    style = STATE_STYLES.get(next(iter(states)), "") if len(states) == 1 else ""
    return Cell(text, style)


def format_value(value: Any) -> str:
    return UNKNOWN_PLACEHOLDER if value is None else str(value)


def format_estimate(value: float | None, formatter: Callable[[float | None], str]) -> str:
    """Format an estimated value with the prefix `~`, unless it is 0 or unknown."""
    return f"~{formatter(value)}" if value else formatter(value)


def format_rate(value: float | None) -> str:
    return UNKNOWN_PLACEHOLDER if value is None else f"{value:.1f}"


def format_success_rate(ratio: float | None) -> str:
    """Format a ratio as a percentage, rounded down so that only a run without failures shows 100%."""
    if ratio is None:
        return UNKNOWN_PLACEHOLDER
    per_mille = int(ratio * 1000 + 1e-9)  # the addition keeps a floating-point error from lowering an exact value
    return f"{per_mille / 10:.1f}%"


def format_time_ago(timestamp: str | None, now: datetime) -> str:
    return UNKNOWN_PLACEHOLDER if timestamp is None else f"{_format_age(timestamp, now)} ago"


def _format_age(timestamp: str, now: datetime) -> str:
    return format_duration(max(0.0, (now - datetime.fromisoformat(timestamp)).total_seconds()))


def format_duration(seconds: float | None) -> str:
    """Format a duration with at most two units: 1.3s, 42s, 5m10s, 3h05m, 6d23h."""
    if seconds is None:
        return UNKNOWN_PLACEHOLDER
    if seconds < 10:
        return f"{seconds:.1f}s"
    if seconds < 60:
        return f"{seconds:.0f}s"
    minutes, remainder = divmod(round(seconds), 60)
    if minutes < 60:
        return f"{minutes}m{remainder:02}s"
    hours = minutes // 60
    return f"{hours}h{minutes % 60:02}m" if hours < 100 else f"{hours // 24}d{hours % 24:02}h"
