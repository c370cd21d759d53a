"""The picture of the mesh as JSON, for `meshq services`, `meshq instances`, the sidecar's `/v1/services` and the
control API. Unknown values are None, never 0."""

from collections import Counter
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime
from math import inf
from typing import Any

from meshq.core.errors import Code, refuse, refusing
from meshq.core.http import HttpResponse, as_json
from meshq.core.names import Version, topic
from meshq.core.registry.current_version import current_major
from meshq.core.registry.instances import Instance, Pause, ServiceRecord, Snapshot, State, panics
from meshq.core.registry.load_reports import Reported
from meshq.core.registry.route_policy import Policy
from meshq.core.units import parse_duration_ms

LONGEST_WAIT = 600.0
"""Seconds that a request may wait for a change, as in Consul."""

LAST_MS = int(datetime(9999, 12, 31, tzinfo=UTC).timestamp() * 1000)

UNREADY = frozenset({State.STARTING, State.UNHEALTHY})
"""States for which the sidecar reports a reason."""


def services_answer(snapshot: Snapshot, body: object) -> HttpResponse:
    """The response, with the revision for the next request's `?index=`."""
    response = body if isinstance(body, HttpResponse) else as_json(body)
    response.headers.append((b"Meshq-Index", b"%d" % snapshot.revision))
    response.headers.append((b"Meshq-Stale", b"true" if snapshot.stale else b"false"))
    return response


def read_wait(query: Mapping[str, str], usual: float) -> tuple[int | None, float]:
    """`index=7&wait=30s`: returns the revision that the client knows (None: it does not wait) and the seconds to wait.
    Raises Refused."""
    index, wait = query.get("index"), query.get("wait")
    if index not in (None, "-1") and not (index.isascii() and index.isdigit() and len(index) < 19):
        raise refuse(Code.BAD_REQUEST, f"index: {index[:40]!r} is not a number; give that of Meshq-Index")
    with refusing(Code.BAD_REQUEST, "wait"):
        seconds = usual if wait is None else parse_duration_ms(wait) / 1000
    return None if index is None else int(index), min(seconds, LONGEST_WAIT)


def services(snapshot: Snapshot) -> list[dict[str, Any]]:
    return [service(snapshot.services[name], snapshot.policies.get(name)) for name in sorted(snapshot.services)]


def service_alone(snapshot: Snapshot, name: str) -> dict[str, Any]:
    """One service with its instances. Raises Refused."""
    found = snapshot.services.get(name)
    if found is None:
        raise refuse(Code.UNKNOWN_SERVICE, f"{name[:60]!r} was never registered")
    return {**service(found, snapshot.policies.get(name)), "instances": instances(snapshot, name)}


def service(found: ServiceRecord, policy: Policy | None) -> dict[str, Any]:
    """Includes `current` if there are several majors, and `panic` if all instances are unhealthy."""
    shown: dict[str, Any] = {"name": found.name, "versions": versions(found)}
    if len(found.majors) > 1:
        shown["current"] = current_major(found, None if policy is None else policy.current)
    return {**shown, "panic": True} if panics(found) else shown


def versions(found: ServiceRecord) -> list[dict[str, Any]]:
    """A row for each version with instances, and for each major without any: its topic may still have messages."""
    by_version: dict[Version, list[Instance]] = {}
    for instance in found.instances:
        by_version.setdefault(instance.version, []).append(instance)
    rows = [(version.key(), _version(found.name, version, members)) for version, members in by_version.items()]
    served = {major for instance in found.instances for major in instance.majors}
    rows += [
        (last.key(), _row(found.name, str(last), major, []))
        for major, last in found.majors.items()
        if major not in served
    ]
    return [row for _, row in sorted(rows, key=lambda pair: pair[0])]


def instances(snapshot: Snapshot, only: str | None = None) -> list[dict[str, Any]]:
    return [
        instance(member)
        for name in sorted(snapshot.services)
        if only is None or name == only
        for member in sorted(snapshot.services[name].instances, key=lambda i: i.id)
    ]


def instance(member: Instance) -> dict[str, Any]:
    """`endpoints` and `pause` are optional; so is the `fault` that `explain` adds."""
    said: dict[str, Any] = {
        "id": member.id,
        "service": member.service,
        "version": str(member.version),
        "state": member.state.value,
        "lastSeen": timestamp(member.last_seen_ms),
        "address": member.address,
        "inFlight": member.load.in_flight,
        "capacity": member.load.capacity,
        "metadata": dict(member.metadata),
    }
    if member.endpoints:
        said["endpoints"] = dict(member.endpoints)
    if member.state is State.PAUSED and (held := _pause(member)):
        said["pause"] = held
    return said


def explain(instances: Iterable[dict[str, Any]], reports: Iterable[Reported]) -> None:
    """Add a `fault` to each unready instance: why it is not ready, and since when."""
    unready = {(each["service"], each["id"]): each for each in instances if State(each["state"]) in UNREADY}
    for service, ident, at_ms, report in reports:
        found, told = unready.get((service, ident)), report.unready
        if found is not None and told is not None:
            # A service can report any number of seconds.
            since_ms = at_ms - round(1000 * min(told.seconds, at_ms / 1000))
            found["fault"] = {"reason": told.line, "since": timestamp(since_ms)}


def _pause(member: Instance) -> dict[str, Any] | None:
    """The pause that ends last."""
    pauses = [("operator", member.commands.pause), ("self", member.pause)]
    there = [(inf if held.until_ms is None else held.until_ms, by, held) for by, held in pauses if held is not None]
    if not there:
        return None
    _, by, last = max(there, key=lambda each: each[0])
    return {**pause(last), "by": by}


def pause(held: Pause) -> dict[str, Any]:
    """`until` None: until resumed."""
    return {"reason": held.reason, "until": timestamp(held.until_ms)}


def timestamp(unix_ms: int | None) -> str | None:
    """RFC 3339 with milliseconds, in UTC. None for no time, for 0 and for times beyond the calendar."""
    if unix_ms is None or not 0 < unix_ms < LAST_MS:
        return None
    return datetime.fromtimestamp(unix_ms / 1000, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def _version(name: str, version: Version, members: list[Instance]) -> dict[str, Any]:
    serves = {major for member in members for major in member.majors}
    return _row(name, str(version), version.major if serves else None, members)


def _row(name: str, version: str, major: int | None, members: list[Instance]) -> dict[str, Any]:
    states = Counter(member.state for member in members)
    return {
        "version": version,
        "topic": None if major is None else topic(name, major),
        "instances": len(members),
        "ready": states[State.READY],
        "states": {state.value: count for state, count in states.items()},
    }
