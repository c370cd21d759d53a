"""What a trigger without a version scales: the current major, with those that replace it in one Deployment."""

from dataclasses import replace

from meshq.core.names import parse_version
from meshq.core.registry.instances import Current, Instance, ServiceRecord, Snapshot, State
from meshq.core.scaling.model import EVERY, Sample, ScalingPolicy
from meshq.scaling.decision_table import SignalTable
from meshq.scaling.sampler import COMES_WITHIN, Sleeping
from meshq.scaling.workloads import Wholes, topics, wholes
from tests.support.scaling_group import NOTHING


def instance(major: int, number: int = 0, workload: str = "orders", state: State = State.READY) -> Instance:
    version = parse_version(f"{major}.0.0")
    return Instance("orders", f"i{major}-{number}", version, (major,), state, workload=workload)


def service(*instances: Instance, current: Current | None = None, majors: tuple[int, ...] = (1, 2)) -> ServiceRecord:
    return ServiceRecord("orders", {major: parse_version(f"{major}.0.0") for major in majors}, instances, current)


def sample(done: float, waiting: int | None = 0, replicas: int = 1) -> Sample:
    return replace(NOTHING, at=5.0, counted_at=5.0, done=done, handled=done, waiting=waiting, replicas=replicas)


def takes(found: ServiceRecord) -> tuple[str, ...]:
    picture = Snapshot(1, {"orders": found})
    ((whole, _),) = wholes(picture, topics(picture))
    assert whole.name == "orders"
    return whole.takes


def test_a_deployment_is_one_while_its_majors_replace_each_other() -> None:
    current = Current(10, 1, "orders")
    assert takes(service(instance(1), instance(2), current=current)) == ("orders.v1", "orders.v2")
    assert takes(service(instance(1), instance(2, workload="orders-v2"), current=current)) == ("orders.v1",)
    assert takes(service(instance(2), current=current)) == ("orders.v2",)
    assert takes(service(current=current)) == ("orders.v1",), "not the highest that ever was"


def test_its_counters_go_on_while_majors_come_and_go() -> None:
    """What a major had counted before it came is not taken for what came at once."""
    together = Wholes()

    def look(found: ServiceRecord, *done: float) -> Sample:
        picture = Snapshot(1, {"orders": found})
        samples = {f"orders.v{major}": sample(count, waiting=major) for major, count in enumerate(done, 1)}
        return together.samples(wholes(picture, topics(picture)), samples)["orders"]

    old, new = service(instance(1)), service(instance(2))
    both = service(instance(1), instance(2))
    assert look(old, 5000.0, 900.0).done == 0
    assert look(old, 5100.0, 900.0).done == 100
    mixed = look(both, 5150.0, 950.0)
    assert (mixed.done, mixed.handled, mixed.waiting, mixed.replicas) == (200, 200, 3, 2)
    assert look(new, 5150.0, 1050.0).done == 300
    assert look(old, 5250.0, 1050.0).done == 400


def test_what_is_not_known_of_one_major_is_not_known() -> None:
    picture = Snapshot(1, {"orders": service(instance(1), instance(2))})
    samples = {"orders.v1": sample(1.0), "orders.v2": sample(1.0, waiting=None)}
    assert Wholes().samples(wholes(picture, topics(picture)), samples)["orders"].waiting is None


def test_a_major_at_zero_has_not_ended_until_nobody_comes_for_a_minute() -> None:
    sleeping, awake = Sleeping(), Current(10, 1, "orders")
    idle = service(instance(1), instance(2, workload="orders-v2"), current=awake)
    asleep = sleeping.record_due(idle, 0, 100.0)
    assert asleep == Current(11, 1, "orders", asleep=True), "said before its last replica goes"
    gone = service(instance(2, workload="orders-v2"), current=asleep)
    assert sleeping.record_due(gone, 0, 200.0) is None
    assert sleeping.record_due(gone, 1, 300.0) is None
    assert sleeping.record_due(gone, None, 310.0) is None
    assert sleeping.record_due(gone, 1, 300.0 + COMES_WITHIN) == Current(12, 1, "orders")
    back = service(instance(1, state=State.STARTING), current=asleep)
    assert sleeping.record_due(back, 1, 400.0) == Current(12, 1, "orders")
    alone = service(current=asleep, majors=(1,))
    assert sleeping.record_due(alone, 1, 500.0) is None
    assert sleeping.record_due(alone, 1, 900.0) is None, "there is no other"


def test_a_rollout_to_the_next_major_needs_as_many_replicas_as_before() -> None:
    """160 calls a second, each of half a second, at replicas that take 10 at once: they move over to the new major within a minute."""
    table, together = SignalTable(lambda topic: ScalingPolicy(quantile=0.5)), Wholes()
    done, wanted = {1: 0.0, 2: 0.0}, set()
    for look in range(200):
        new = min(1.0, max(0.0, (look - 120) / 12))
        there = {1: round(8 * (1 - new)), 2: round(8 * new)}
        found = service(*(instance(major, number) for major, count in there.items() for number in range(count)))
        picture, at = Snapshot(1, {"orders": found}), EVERY * look
        samples = {}
        for major, share in ((1, 1 - new), (2, new)):
            done[major] += 160 * share * EVERY
            samples[f"orders.v{major}"] = replace(
                NOTHING, at=at, counted_at=at, reported_at=at, done=done[major], handled=done[major], busy=done[major] / 2,
                busy_squares=done[major] / 4, in_flight=round(80 * share), replicas=there[major], ready=there[major], slots=10.0,
            )  # fmt: skip
        whole = wholes(picture, topics(picture))
        table.take([topic for topic, _ in whole], together.samples(whole, samples), round(at * 1000))
        if look > 60:
            signal = table.signal("orders")
            assert signal is not None
            wanted.add(signal.decision.desired)
    assert wanted <= {8, 9, 10}
