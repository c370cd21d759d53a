"""The JSON views of the registry snapshot, whose keys are a public contract."""

from meshq.core.names import parse_version
from meshq.core.registry import views
from meshq.core.registry.instances import EMPTY_SNAPSHOT, Instance, InstanceLoad, InstanceState, ServiceRecord, Snapshot


def make_instance(
    instance_id: str, version: str, state: InstanceState = InstanceState.READY, **more: object
) -> Instance:
    parsed = parse_version(version)
    fields: dict[str, object] = {"majors": (parsed.major,), "last_seen_ms": 1_700_000_000_123}
    return Instance("orders", instance_id, parsed, state=state, **(fields | more))  # type: ignore[arg-type]


ORDERS = ServiceRecord(
    "orders",
    {1: parse_version("1.0.0"), 2: parse_version("2.0.0"), 3: parse_version("3.0.0-rc.1")},
    (
        make_instance("c", "2.10.0", InstanceState.DRAINING),
        make_instance("b", "2.9.0"),
        make_instance(
            "a", "2.9.0", InstanceState.SUSPECT, address="10.0.0.7", metadata={"zone": "a"}, load=InstanceLoad(3, 16)
        ),
    ),
)
SNAPSHOT = Snapshot(7, {"orders": ORDERS, "batch": ServiceRecord("batch", {}, ())})


def test_services_view_lists_versions_in_semver_order() -> None:
    assert [s["name"] for s in views.services_as_json(SNAPSHOT)] == ["batch", "orders"]
    assert views.services_as_json(SNAPSHOT)[1]["versions"] == [
        {"version": "1.0.0", "topic": "orders.v1", "instances": 0, "ready": 0, "states": {}},
        {"version": "2.9.0", "topic": "orders.v2", "instances": 2, "ready": 1, "states": {"ready": 1, "suspect": 1}},
        {"version": "2.10.0", "topic": "orders.v2", "instances": 1, "ready": 0, "states": {"draining": 1}},
        {"version": "3.0.0-rc.1", "topic": "orders.v3", "instances": 0, "ready": 0, "states": {}},
    ]


def test_client_only_service_has_no_topic() -> None:
    caller = ServiceRecord("batch", {}, (make_instance("x", "1.0.0", majors=()),))
    assert views.versions_as_json(caller) == [
        {"version": "1.0.0", "topic": None, "instances": 1, "ready": 1, "states": {"ready": 1}}
    ]


def test_instances_view_is_sorted_and_filtered_by_service() -> None:
    assert [i["id"] for i in views.instances_as_json(SNAPSHOT)] == ["a", "b", "c"]
    assert views.instances_as_json(SNAPSHOT, "batch") == []
    assert views.instances_as_json(SNAPSHOT, "orders")[0] == {
        "id": "a",
        "service": "orders",
        "version": "2.9.0",
        "state": "suspect",
        "lastSeen": "2023-11-14T22:13:20.123Z",
        "address": "10.0.0.7",
        "inFlight": 3,
        "capacity": 16,
        "metadata": {"zone": "a"},
    }


def test_service_view_flags_panic_when_all_instances_are_unhealthy() -> None:
    unhealthy = ServiceRecord("orders", {}, (make_instance("a", "1.0.0", InstanceState.UNHEALTHY),))
    assert views.service_as_json(unhealthy, EMPTY_SNAPSHOT)["panic"] is True
    assert "panic" not in views.service_as_json(ORDERS, EMPTY_SNAPSHOT)


def test_unknown_timestamp_is_null() -> None:
    assert views.format_unix_ms(0) is None
    assert views.format_unix_ms(1) == "1970-01-01T00:00:00.001Z"
