"""The golden metrics as table columns, for `meshq stat` and `meshq top`."""

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any

from meshq.cli import tables
from meshq.cli.tables import Cell, Table
from meshq.core.names import format_topic
from meshq.core.units import pluralize

Row = Mapping[str, Any]


def _success_cell(success_rate: float | None) -> Cell:
    return Cell(tables.format_success_rate(success_rate), "" if success_rate in (None, 1) else "red")


def _format_rate(rate: float | None) -> str:
    return "<0.1" if rate and rate < 0.1 else tables.format_rate(rate)


def _format_percentile(seconds: float | None) -> str:
    """Format a percentile with two significant digits, because it is only accurate to 9 %."""
    if seconds is None or seconds >= 0.995:
        return tables.format_duration(seconds)
    return f"{seconds * 1000:.1f}ms" if seconds < 0.00995 else f"{float(f'{seconds * 1000:.2g}'):.0f}ms"


def _get_percentile(metric: str, percentile: str, row: Row) -> Any:
    return (row.get(metric) or {}).get(percentile)


METRIC_COLUMNS: dict[str, tuple[Callable[[Row], Any], Callable[[Any], object]]] = {
    "SUCCESS": (lambda row: row.get("successRate"), _success_cell),
    "RPS": (lambda row: row.get("requestsPerSecond"), _format_rate),
    **{
        f"{prefix}{percentile.upper()}": (partial(_get_percentile, metric, percentile), _format_percentile)
        for prefix, metric in (("", "latencySeconds"), ("WAIT ", "queueWaitSeconds"), ("PROC ", "processingSeconds"))
        for percentile in ("p50", "p95", "p99")
    },
}
"""Maps each heading to a function that reads its value from a row of `GET /v1/stats`, and one that formats it."""
DROP_ORDER = ("WAIT P99", "PROC P99", "WAIT P50", "PROC P50", "P50", "P99", "WAIT P95", "PROC P95")


def _format_metric(heading: str, row: Row) -> object:
    get_value, format_value = METRIC_COLUMNS[heading]
    return format_value(get_value(row))


def _build_table(rows: Iterable[Row], key_columns: tables.Columns) -> Table:
    metric_columns = {f">{heading}": partial(_format_metric, heading) for heading in METRIC_COLUMNS}
    columns: tables.Columns = {
        **tables.NAMESPACE_COLUMN,
        **key_columns,
        ">READY": lambda row: tables.ready_cell(row.get("ready"), row.get("instances"), is_scaled_to_zero=False),
        ">WEIGHT": lambda row: tables.format_share(row.get("share")),
        **metric_columns,
        "NOTE": _format_note,
    }
    return tables.build_table(rows, "no running instances", columns, DROP_ORDER)


def _format_note(row: Row) -> str:
    if row.get("destination"):
        outcome = "bypassed the mesh" if row["passthrough"] else "failed"
        return tables.sanitize_line(f"calls to {row['destination']} {outcome}: {row['detail']}")
    if row.get("event"):
        return f"event {tables.sanitize_line(format_topic(row['event']))}"
    if row["version"] is None:
        return f"calls to {format_topic(row['topic'])} that got no reply"
    notes = (
        "no recent report from its instances" if row["requestsPerSecond"] is None else "",
        f"{pluralize(row['ejected'], 'instance')} ejected" if row.get("ejected") else "",
        tables.format_subsets_note(row),
    )
    return "; ".join(filter(None, notes))


def versions_table(body: list[dict[str, Any]]) -> Table:
    """Return one row per service version."""
    return _build_table(body, {"SERVICE": "service", "VERSION": "version"})


def callers_table(body: list[dict[str, Any]]) -> Table:
    """Return the totals of all versions, followed by one row per version and caller."""
    rows = [{**version, "caller": "(all)"} for version in body]
    rows += [
        {key: version.get(key) for key in ("namespace", "topic", "version", "destination", "passthrough", "detail")}
        | caller
        for version in body
        for caller in version["callers"]
    ]
    return _build_table(
        rows, {"VERSION": "version", "CALLER": lambda row: tables.sanitize_line(row["caller"] or "(unknown)")}
    )
