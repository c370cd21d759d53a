"""Whatever only an instance of a workload can do keeps one awake, or wakes one; whose it is decides which."""

from collections.abc import Mapping, Sequence

import pytest

from meshq.core.names import parse_version
from meshq.core.protocol import topology
from meshq.core.registry.instances import Instance, Load, ServiceRecord, Snapshot, State
from meshq.core.registry.load_reports import Report
from meshq.interfaces import QueueStats
from meshq.scaling.backlog import MeshFigures, besides, messages
from meshq.scaling.subscriptions import SubscriptionBacklogs
from meshq.scaling.workloads import topics

NEW, OLD = "orders.v2", "orders.v1"
ASLEEP: Sequence[Instance] = ()


def instance(version: str, *majors: int, in_flight: int = 0, state: State = State.READY) -> Instance:
    known = parse_version(version)
    return Instance("orders", f"orders-{known.major}", known, majors or (known.major,), state, load=Load(in_flight))


def waiting(name: str, count: int | None = 1) -> list[QueueStats]:
    """Messages in this queue, and all others empty."""
    names = [f"meshq.{topic}.{kind}" for topic in (NEW, OLD) for kind in ("call", "work")]
    return [*(QueueStats(each, 0, 0, done=0.0) for each in names if each != name), QueueStats(name, count, 0, done=0.0)]


def work(
    there: Sequence[Instance],
    queues: Sequence[QueueStats] | None,
    reports: Mapping[tuple[str, str], Report] | None = {},
    served_last: Mapping[int, str] = {1: "1.4.0", 2: "2.0.0"},
) -> dict[str, tuple[int | None, str | None]]:
    """Topic -> messages that its replicas share, and what else there is to do."""
    majors = {major: parse_version(version) for major, version in served_last.items()}
    picture = Snapshot(1, {"orders": ServiceRecord("orders", majors, tuple(there))})
    mesh = MeshFigures(queues, reports, SubscriptionBacklogs().attribute(queues or (), picture, 0.0))
    found = {}
    for topic in topics(picture):
        found[topic.name] = (messages(topic, mesh).waiting, besides(topic, mesh))
    return found


def test_messages_are_the_work_of_who_takes_them() -> None:
    old = waiting(f"meshq.{OLD}.work")
    both, new = [instance("1.4.0"), instance("2.0.0", 1, 2)], [instance("2.0.0", 1, 2)]
    assert work(both, old) == {OLD: (1, ""), NEW: (0, "")}
    assert work(new, old) == {OLD: (0, ""), NEW: (1, "")}, "MESHQ_SERVES"
    assert work(ASLEEP, old) == {OLD: (1, ""), NEW: (0, "")}
    assert work(ASLEEP, old, served_last={1: "2.0.0", 2: "2.0.0"}) == {OLD: (0, ""), NEW: (1, "")}, "who took them last"


@pytest.mark.parametrize(
    ("there", "whose"), [(ASLEEP, NEW), ([instance("1.4.0")], OLD), ([instance("1.4.0"), instance("2.0.0")], NEW)]
)
def test_results_are_the_work_of_one_version(there: Sequence[Instance], whose: str) -> None:
    found = work(there, waiting("meshq.orders.results"))
    assert {topic for topic, (_, other) in found.items() if other == "results of its calls wait"} == {whose}


def test_others_that_wait_for_it_before_they_begin() -> None:
    reports = {("shop", "shop-1"): Report(awaits=(OLD,))}
    assert work(ASLEEP, waiting("q"), reports)[OLD] == (0, "shop waits for it before it begins")
    assert work(ASLEEP, waiting("q"), reports)[NEW] == (0, "")
    assert work(ASLEEP, waiting("q"), reports, {1: "2.0.0", 2: "2.0.0"})[NEW][1], "who served it last"


@pytest.mark.parametrize(("there", "said"), [(7, ""), (8, "has events"), (3, "has events"), (None, None)])
def test_a_log_that_has_more_than_was_copied(there: int | None, said: str | None) -> None:
    log, again = "meshq.log.paid.v1", topology.subscription_queue("orders", "again", "paid.v1")
    reports = {("orders", f":{again}"): Report(copied={log: 7})}
    queues = [*waiting(log, there), QueueStats(again, 0, 0, done=0.0)]
    found = work(ASLEEP, queues, reports)
    assert found[OLD][1] == ""
    assert found[NEW][1] is None if said is None else said in (found[NEW][1] or "")
    assert work(ASLEEP, waiting(log, there), reports)[NEW][1] == "", "the subscription is gone"
    assert work(ASLEEP, queues[-1:], reports)[NEW][1] == "", "the log is gone"


def test_what_an_instance_has_for_itself() -> None:
    there = [instance("2.0.0")]
    assert work(there, waiting(f"meshq.{NEW}.on.audit.orders-2"))[NEW][1] == "events for each of its instances wait"
    spool = {("orders", "orders-2"): Report(spooled={"billing.v1": 3})}
    assert work(there, waiting("q"), spool)[NEW][1] == "its instances have messages to send"
    failed = {("orders", "orders-2"): Report(retrying={NEW: 1})}
    assert work(there, waiting("q"), failed)[NEW][1] == "messages wait for another attempt"
    assert work([instance("2.0.0", in_flight=1)], waiting("q"))[NEW][1] == "its instances are at work"


def test_an_existing_stream_that_has_more_than_was_copied() -> None:
    again = topology.subscription_queue("orders", "audit", "stream audit")
    queues = [*waiting("audit", 8), QueueStats(again, 0, 0, done=0.0)]
    reports = {("orders", f":{again}"): Report(copied={"audit": 7})}
    assert work(ASLEEP, queues, reports)[NEW][1] == "audit has events that were not replayed"


def test_what_is_not_known_is_not_nothing() -> None:
    assert work([instance("2.0.0")], None)[NEW] == (None, None)
    assert work([instance("2.0.0")], waiting("q"), None)[NEW] == (0, None)
    assert work(ASLEEP, waiting("meshq.orders.results", None))[NEW] == (0, None)


@pytest.mark.parametrize("queue", [f"meshq.{NEW}.dead", "meshq.delay.3", "meshq.lost", "meshq.log.paid.v1"])
def test_what_waits_for_people_or_for_its_time_keeps_nobody_awake(queue: str) -> None:
    assert work(ASLEEP, waiting(queue)) == {OLD: (0, ""), NEW: (0, "")}
