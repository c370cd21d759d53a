"""The state of the mesh as records by name, so that a watcher can be sent only those that changed. Unknown figures are
None, never 0."""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from meshq.control.overview.rates import MOST_FAULTS, Flow, Rates, Throughput
from meshq.core import names
from meshq.core.registry import views
from meshq.core.registry.instances import ServiceRecord, Snapshot
from meshq.core.registry.route_policy import Policy
from meshq.core.units import rounded

Records = dict[str, dict[str, Any]]
Overview = dict[str, Records]
"""Kind of record -> its name -> the record."""

WORK = ("call", "work", "key", "event")
"""Kinds of queues whose messages a service has to handle."""
_WAITING = (*WORK, "results", "log")


def overview(
    mesh: dict[str, Any], picture: Snapshot, rows: Iterable[dict[str, Any]], rates: Rates, callers: Iterable[str]
) -> Overview:
    """The overview without `problems`. `rows`: the JSON of `meshq queues`; `callers`: every known `caller>topic`."""
    throughputs = rates.throughputs(picture)
    return {
        "mesh": {"mesh": mesh},
        "services": {
            name: _service(found, picture.policies.get(name), throughputs, rates.faults(found))
            for name, found in picture.services.items()
        },
        "topics": topics(picture, rows),
        "calls": calls(rates.flows(), callers),
    }


def changes(before: Overview, after: Overview) -> dict[str, dict[str, dict[str, Any] | None]]:
    """The records that are new or changed; None for those that are gone."""
    found: dict[str, dict[str, dict[str, Any] | None]] = {}
    for kind, records in after.items():
        known = before.get(kind, {})
        changed: dict[str, dict[str, Any] | None] = {
            name: record for name, record in records.items() if known.get(name) != record
        }
        changed.update(dict.fromkeys(known.keys() - records.keys()))
        if changed:
            found[kind] = changed
    return found


def _service(
    found: ServiceRecord,
    policy: Policy | None,
    throughputs: Mapping[tuple[str, str], Throughput],
    faults: Mapping[str, list[str]],
) -> dict[str, Any]:
    shown = views.service(found, policy)
    for version in shown["versions"]:
        known = throughputs.get((version["topic"] or "", version["version"]), Throughput())
        version["rate"] = rounded(known.rate, 2)
        version["failedRate"] = rounded(known.failed_rate, 2)
        version["seconds"] = rounded(known.seconds, 4)
        if known.failures:
            version["failures"] = sorted(known.failures)[:MOST_FAULTS]
        if version["version"] in faults:
            version["faults"] = faults[version["version"]]
    if reported := sorted({each.metadata["fault"] for each in found.instances if each.metadata.get("fault")}):
        shown["faults"] = reported
    if policy is not None and policy.weights:
        shown["weights"] = {str(major): weight for major, weight in policy.weights.items()}
    return shown


def topics(picture: Snapshot, rows: Iterable[dict[str, Any]]) -> Records:
    """Keyed by topic; a queue without a topic is keyed by its own name."""
    of: defaultdict[str, list[dict[str, Any]]] = defaultdict(list)
    for service in picture.services.values():
        for major in service.majors:
            of[names.topic(service.name, major)] = []
    for row in rows:
        of[row["topic"] or row["queue"]].append(row)
    return {name: _topic(name, queues, picture) for name, queues in sorted(of.items())}


def _topic(name: str, queues: Sequence[dict[str, Any]], picture: Snapshot) -> dict[str, Any]:
    waiting = [row for row in queues if row["kind"] in _WAITING]
    ages = [row["oldestAgeSeconds"] for row in waiting if row["oldestAgeSeconds"] is not None]
    service = name.rpartition(".v")[0]
    return {
        "service": service if service in picture.services else None,
        "waiting": _all_of(waiting, "ready") if waiting or not queues else 0,
        "inFlight": _all_of(waiting, "inFlight"),
        "consumers": max((row["consumers"] for row in waiting if row["consumers"] is not None), default=None),
        "oldestAgeSeconds": max(ages, default=None),
        "inRate": _known_of(waiting, "inRate"),
        "outRate": _known_of(waiting, "outRate"),
        "retrying": sum(row["ready"] or 0 for row in queues if row["kind"] == "delay"),
        "failures": [failure for row in queues for failure in row.get("failures", ())],
        "dead": _dead(queues),
        "queues": [{key: row[key] for key in _OF_QUEUE} for row in queues],
    }


_OF_QUEUE = ("queue", "kind", "ready", "inFlight", "consumers", "oldestAgeSeconds", "inRate", "outRate")


def _all_of(rows: Sequence[dict[str, Any]], figure: str) -> int | None:
    """The sum of `figure`; None if there are no rows, or any row lacks it."""
    figures = [row[figure] for row in rows]
    return None if not figures or None in figures else sum(figures)


def _dead(rows: Sequence[dict[str, Any]]) -> int | None:
    """Includes letters in flight, which an operator is reading."""
    dead = [row for row in rows if row["kind"] in ("dead", "lost")]
    there = _all_of(dead, "ready")
    return None if there is None else there + sum(row["inFlight"] or 0 for row in dead)


def _known_of(rows: Sequence[dict[str, Any]], figure: str) -> float | None:
    """The sum of the known figures: the broker has no rate for a queue that was never used."""
    figures = [row[figure] for row in rows if row[figure] is not None]
    return round(sum(figures), 3) if figures else None


def calls(flows: Mapping[tuple[str, str], Flow], callers: Iterable[str]) -> Records:
    """Keyed by `caller>topic`. A caller that sends only durable calls has no rate."""
    found = {f"{caller}>{topic}": flow for (caller, topic), flow in flows.items()}
    return {name: _call(name, found.get(name, Flow())) for name in sorted({*found, *callers})}


def _call(name: str, flow: Flow) -> dict[str, Any]:
    caller, _, topic = name.partition(">")
    return {
        "from": caller,
        "to": topic,
        "rate": rounded(flow.rate, 2),
        "lateRate": rounded(flow.late_rate, 2),
        "open": flow.open,
    }
