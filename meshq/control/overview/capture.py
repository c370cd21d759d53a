"""Describes transparent capture: which calls are captured or fail closed, and which have not used the mesh.

With capture, a sidecar intercepts its app's connections to a Kubernetes Service port and carries the calls through the
mesh. A call that the mesh cannot carry either passes through to the Service or is rejected (fails closed). A strict
caller is configured to fail closed.

In this module, `reason` is why calls are not captured (a key of `REASONS`), and `mesh_only` is why they must fail
closed (a key of `MESH_ONLY_REASONS`). Each is "" if it does not apply.
"""

from collections.abc import Iterator
from typing import Any

from meshq.control.overview.stats import CaptureKey, GoldenMetrics, Traffic
from meshq.core import names
from meshq.core.registry.capture import (
    FAILURE_REASONS,
    MESH_ONLY_REASONS,
    PASSTHROUGH_REASONS,
    REASONS,
    CaptureCaller,
    ServicePort,
)
from meshq.core.registry.instances import Snapshot
from meshq.core.traffic.capture import describe_destination

Record = dict[str, Any]


def build_capture_records(snapshot: Snapshot, stats: GoldenMetrics) -> dict[str, Record]:
    """Return a record for each Service port, and one without `port` for each caller that is strict or has a problem.

    The `state` of a record is `captured`, `partly captured`, `not captured` or `failing`.
    """
    bypassed = {key.destination for key in stats.capture_totals if key.is_passthrough}
    records: dict[str, Record] = {}
    for namespace, port in _iter_ports(snapshot):
        name = port.format_name(namespace)
        records[name] = {
            "namespace": namespace,
            "port": port.port,
            "service": names.format_service(port.service) if port.service else None,
            **_describe_port(snapshot, port, is_bypassed=name in bypassed),
        }
    for service in filter(snapshot.get_instances, snapshot.services):
        caller = snapshot.get_capture_caller(service)
        problem = stats.capture_problems.get(service, "")
        if caller is not None and (caller.reason or caller.is_strict or problem):
            name = names.format_service(service)
            records[name] = {
                **names.namespace_as_field(service),
                "port": None,
                "service": name,
                **_describe_caller(caller, problem),
            }
    return records


def build_capture_rows(snapshot: Snapshot, stats: GoldenMetrics) -> dict[str, Record]:
    """Return the rows of `GET /v1/stats` for captured calls outside the mesh: one per destination and reason."""
    services = {
        port.format_name(namespace): port.service or names.qualify(port.name, namespace)
        for namespace, port in _iter_ports(snapshot)
    }
    return {
        " ".join(map(str, key)): _build_row(key, services.get(key.destination, "unknown"), stats)
        for key in sorted(stats.capture_totals)
    }


def _iter_ports(snapshot: Snapshot) -> Iterator[tuple[str, ServicePort]]:
    """Yield each Service port with its namespace."""
    for name, table in snapshot.capture_tables.items():
        for port in table.ports:
            yield names.get_namespace(name), port


def _describe_port(snapshot: Snapshot, port: ServicePort, *, is_bypassed: bool) -> Record:
    """Return a port's state for a caller with default settings. `is_bypassed` is set if calls have passed through.

    A port without pods is not reported as `failing`, because its calls would fail without the mesh too.
    """
    destination = describe_destination(snapshot, port, CaptureCaller())
    reason = destination.obstacle
    if reason:
        state = "failing" if destination.mesh_only and port.reason != "no-pods" else "not captured"
    elif not snapshot.has_queues(port.service):
        state = "failing" if destination.mesh_only and port.ready else "not captured"
        reason = "unregistered"
    elif is_bypassed:
        state = "partly captured"
        reason = "passthrough"
    else:
        state = "captured"
    return _describe_state(state, reason, destination.mesh_only)


def _describe_caller(caller: CaptureCaller, problem: str) -> Record:
    """Return a calling service's state. `problem` is why one of its pods cannot intercept connections, if any."""
    mesh_only = "strict" if caller.is_strict and caller.reason != "opted-out" else ""
    if caller.reason:
        return _describe_state("failing" if mesh_only else "not captured", caller.reason, mesh_only)
    if problem:  # the sidecar does not see these connections, so they cannot fail closed
        state = "partly captured" if problem == "early-connections" else "not captured"
        return _describe_state(state, problem, mesh_only="")
    return _describe_state(state="captured", reason="", mesh_only=mesh_only)


def _describe_state(state: str, reason: str, mesh_only: str) -> Record:
    return {
        "state": state,
        "reason": reason or None,
        "detail": REASONS.get(reason, reason) or None,
        "failsClosed": MESH_ONLY_REASONS.get(mesh_only, mesh_only) or None,
    }


def _build_row(key: CaptureKey, service: str, stats: GoldenMetrics) -> Record:
    details = PASSTHROUGH_REASONS if key.is_passthrough else FAILURE_REASONS
    return {
        **names.service_as_fields(service),
        "topic": None,
        "version": None,
        "destination": key.destination,
        "passthrough": key.is_passthrough,
        "reason": key.reason,
        "detail": details.get(key.reason, key.reason),
        **_traffic_as_json(stats.capture_totals[key]),
        "callers": [
            {"caller": names.format_service(caller), "event": None, **_traffic_as_json(traffic)}
            for caller, traffic in sorted(stats.capture_by_caller[key].items())
        ],
    }


def _traffic_as_json(traffic: Traffic) -> Record:
    record = traffic.as_json()
    if not traffic.stats.latency:  # relayed connections, whose responses the sidecar does not examine
        record["successRate"] = None
    return record
