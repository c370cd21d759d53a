"""The current major over any life of a service: what callers work out from the registry's data, and what its instances write down."""

from dataclasses import replace

from hypothesis import given
from hypothesis import strategies as st

from meshq.core.names import parse_version
from meshq.core.registry.current_version import current_major, record_due, record_of_call, shares
from meshq.core.registry.instances import Current, Instance, ServiceRecord, State

MAJORS = st.integers(1, 4)
STATES = st.sampled_from(State)
WORKLOADS = st.sampled_from(["", "orders", "orders-v2"])


def instance(number: int, major: int, state: State, workload: str = "") -> Instance:
    return Instance("orders", f"i{number}", parse_version(f"{major}.0.0"), (major,), state, workload=workload)


@st.composite
def services(draw: st.DrawFn) -> ServiceRecord:
    there = draw(st.lists(st.tuples(MAJORS, STATES, WORKLOADS), max_size=6))
    majors = {major for major, _, _ in there} | draw(st.sets(MAJORS, min_size=1))
    current = draw(st.none() | st.builds(Current, st.integers(0, 99), MAJORS, WORKLOADS, st.booleans(), st.booleans()))
    instances = tuple(instance(number, *each) for number, each in enumerate(there))
    return ServiceRecord(
        "orders", {major: parse_version(f"{major}.0.0") for major in sorted(majors)}, instances, current
    )


CHOICES = st.none() | MAJORS


def ready(service: ServiceRecord) -> set[int]:
    return {major for each in service.instances if each.state is State.READY for major in each.majors}


@given(services(), CHOICES)
def test_calls_go_to_who_is_ready_unless_the_current_major_comes_back_in_a_moment(
    service: ServiceRecord, chosen: int | None
) -> None:
    current = current_major(service, chosen)
    going = shares(service, chosen)
    assert current in service.majors
    assert all(weight > 0 for weight in going.values())
    if current in ready(service):
        assert current in going
    if not going.keys() <= ready(service):
        assert going.keys() == {current}
        states = {each.state for each in service.of_major(current)}
        kept = service.current
        asleep = kept is not None and kept.asleep and kept.major == current
        assert not ready(service) or states & {State.STARTING, State.PAUSED, State.UNHEALTHY} or (asleep and not states)


@given(services(), CHOICES)
def test_writing_it_down_changes_nothing_for_callers_and_settles_it(service: ServiceRecord, chosen: int | None) -> None:
    due = record_due(service, chosen)
    if due is None:
        return
    assert service.current is None or due.revision > service.current.revision, "the later record holds"
    after = replace(service, current=due)
    assert current_major(after, chosen) == current_major(service, chosen)
    assert shares(after, chosen) == shares(service, chosen)
    assert record_due(after, chosen) is None


@given(services(), MAJORS, STATES, WORKLOADS)
def test_a_major_that_merely_starts_becomes_current_only_where_the_current_one_has_ended(
    service: ServiceRecord, major: int, state: State, workload: str
) -> None:
    kept = service.current
    if kept is None or kept.chosen or kept.major not in service.majors or major in service.majors:
        return
    before = current_major(service)
    more = replace(
        service,
        majors={**service.majors, major: parse_version(f"{major}.0.0")},
        instances=(*service.instances, instance(99, major, state, workload)),
    )
    if service.of_major(before) or (kept.asleep and workload != kept.workload):
        assert current_major(more) == before


@given(services(), MAJORS)
def test_the_first_call_settles_it_and_no_later_one(service: ServiceRecord, major: int) -> None:
    if major not in service.majors:
        return
    first = record_of_call(replace(service, current=None), None, major)
    assert first is not None
    assert first.major == major
    assert record_of_call(replace(service, current=first), None, 3) is None


def at(*instances: Instance, current: Current | None = None) -> ServiceRecord:
    majors = {major for each in instances for major in each.majors} | ({current.major} if current else set())
    return ServiceRecord("orders", {major: parse_version(f"{major}.0.0") for major in majors}, instances, current)


def test_a_rollout_and_the_way_back() -> None:
    """One Deployment: calls follow its ready instances, and what is left of it is current. Another Deployment gets nothing."""
    canary = instance(9, 3, State.READY, "orders-canary")
    old = [instance(number, 1, State.READY, "orders") for number in range(3)]
    new = [instance(number + 3, 2, State.READY, "orders") for number in range(3)]
    current = Current(10, 1, "orders")
    for n in range(3):
        service = at(*old[n:], *new[:n], canary, current=current)
        assert shares(service) == {major: count for major, count in ((1, 3 - n), (2, n)) if count}
        assert record_due(service, None) is None
    done = at(*new, canary, current=current)
    assert shares(done) == {2: 3}
    after = record_due(done, None)
    assert after == Current(11, 2, "orders")
    back = record_due(at(*old, canary, current=after), None)
    assert back == Current(12, 1, "orders")
    asleep = Current(12, 1, "orders", asleep=True)
    woken = at(instance(8, 2, State.READY, "orders"), canary, current=asleep)
    assert shares(woken) == {2: 1}, "it was rolled out while it was at zero"
    night = at(instance(8, 2, State.DOWN, "orders"), current=back)
    assert shares(night) == {1: 1}, "not the highest that ever was"


def test_an_operators_choice_holds_until_it_is_taken_back() -> None:
    both = at(instance(1, 1, State.READY), instance(2, 2, State.READY), current=Current(10, 1))
    assert (current_major(both), current_major(both, 2)) == (1, 2)
    mirrored = record_due(both, 2)
    assert mirrored == Current(11, 2, chosen=True)
    taken_back = replace(both, current=mirrored)
    assert current_major(taken_back) == 2, "as for a service without a record: the highest that is ready"
    assert record_due(taken_back, None) == Current(12, 2)
    assert record_of_call(taken_back, None, 1) is None, "it was on its way while 1 was the choice"
    assert current_major(both, 7) == 1, "one that never was there"
