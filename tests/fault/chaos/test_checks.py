"""The checks of the chaos test can fail, and a fault excuses a finding only where and when it was in effect."""

from collections.abc import Iterable

import pytest

from tests.fault.chaos.checks import (
    Finding,
    check_cancellations,
    check_failures,
    check_final_states,
    check_losses,
    check_order,
    check_repeats,
    check_resumptions,
    check_signals,
    check_values,
    check_waits,
)
from tests.fault.chaos.history import Attempt, Cancellation, Fault, History, Level, Request, Sender, Signal

CALLER = Sender(name="call", kind="call", pod="shop-1", service="orders", path="/", interval=1)
CALL = Request(id="a", sender=CALLER, sent_at=100, ended_at=101, error="bad-gateway")
JOB = Request(id="a", sender=CALLER._replace(kind="job"), sent_at=100, ended_at=100, message_id="m", accepted_count=1)
SUCCESS = Attempt(request_id="a", message_id="m", pod="orders-1", started_at=100, ended_at=145, has_succeeded=True)


def make_fault(kind: str, *, since: float, level: Level = "one fault", pod: str = "orders-1") -> Fault:
    return Fault(kind, level, since, until=since + 60, pods=[pod])


def list_verdicts(findings: Iterable[Finding]) -> list[str]:
    return ["excused" if finding.excuse else "violation" for finding in findings]


@pytest.mark.parametrize(
    ("fault", "verdict"),
    [
        (make_fault("pod-kill", since=90), "excused"),
        (make_fault("pod-kill", since=60), "violation"),
        (make_fault("pod-kill", since=110), "violation"),
        (make_fault("pod-kill", since=90, pod="reports-1"), "violation"),
        (make_fault("pod-drain", since=90, level="planned"), "violation"),
        (make_fault("broker-kill", since=90, pod="shop-1"), "excused"),
        (make_fault("broker-kill", since=90, pod="shop-2"), "violation"),
        (make_fault("broker-alarm", since=0, level="worse"), "excused"),
        (make_fault("broker-alarm", since=-150, level="worse"), "violation"),
    ],
)
def test_failed_call_needs_an_undetected_fault_on_its_path(fault: Fault, verdict: str) -> None:
    assert list_verdicts(check_failures(History([fault], [CALL], attempts=[]))) == [verdict]


@pytest.mark.parametrize(
    ("fault", "verdict"),
    [
        (make_fault("sidecar-kill", since=110), "excused"),
        (make_fault("sidecar-kill", since=110, pod="orders-2"), "violation"),
        (make_fault("sidecar-kill", since=150), "violation"),
        (make_fault("pod-drain", since=110, level="planned"), "excused"),
        (make_fault("pod-drain", since=130, level="planned"), "violation"),
        (make_fault("redis-kill", since=110), "violation"),
        (make_fault("redis-flush", since=110, level="worse"), "excused"),
    ],
)
def test_repeated_job_needs_the_loss_of_its_pod_or_its_record(fault: Fault, verdict: str) -> None:
    repeat = SUCCESS._replace(pod="orders-2", started_at=160, ended_at=205)
    assert list_verdicts(check_repeats(History([fault], [JOB], [SUCCESS, repeat]))) == [verdict]


@pytest.mark.parametrize(("started_at", "verdict"), [(135, "excused"), (150, "violation")])
def test_simultaneous_faults_excuse_one_detection_time_of_a_wait(started_at: float, verdict: str) -> None:
    faults = [make_fault("pod-kill", since=100), make_fault("broker-power-loss", since=100)]
    attempt = SUCCESS._replace(pod="orders-2", started_at=started_at, ended_at=started_at + 1)
    assert list_verdicts(check_waits(History(faults, [JOB], [attempt]))) == [verdict]


@pytest.mark.parametrize(
    ("fault", "request_", "verdict"),
    [
        (make_fault("redis-power-loss", since=100), JOB, "excused"),
        (make_fault("redis-power-loss", since=75), JOB, "violation"),
        (make_fault("redis-power-loss", since=100), JOB._replace(sender=CALLER._replace(kind="event")), "violation"),
        (make_fault("redis-replica-loss", since=100), JOB, "violation"),
        (make_fault("redis-drain", since=100, level="planned"), JOB, "violation"),
    ],
)
def test_work_that_needs_redis_may_wait_only_until_a_lost_primary_is_replaced(
    fault: Fault, request_: Request, verdict: str
) -> None:
    attempt = SUCCESS._replace(started_at=130, ended_at=131)
    assert list_verdicts(check_waits(History([fault._replace(pods=())], [request_], [attempt]))) == [verdict]


@pytest.mark.parametrize(
    ("fault", "verdict"),
    [
        (make_fault("redis-power-loss", since=101), "violation"),
        (make_fault("redis-outage", since=101, level="worse"), "violation"),
        (make_fault("redis-flush", since=101, level="worse"), "excused"),
    ],
)
def test_cancelled_job_may_start_only_if_redis_has_lost_its_data(fault: Fault, verdict: str) -> None:
    job = JOB._replace(cancellation=Cancellation(sent_at=100, ended_at=101, status=204))
    attempt = SUCCESS._replace(started_at=115)
    assert list_verdicts(check_cancellations(History([fault], [job], [attempt]))) == [verdict]


@pytest.mark.parametrize(("pause_seconds", "verdict"), [(2.5, "excused"), (0.5, "violation")])
def test_call_to_a_hanging_app_may_fail_after_the_detection_time_only_as_a_probe(
    pause_seconds: float, verdict: str
) -> None:
    sent_at = [103, 108.5, 114, 119.5, 125, 130 + pause_seconds]
    calls = [CALL._replace(id=str(at), sent_at=at, ended_at=at + 5, error="deadline") for at in sent_at]
    attempts = [SUCCESS._replace(request_id=call.id, started_at=call.sent_at) for call in calls]
    history = History([make_fault("app-hang", since=100)], calls, attempts)
    assert list_verdicts(check_failures(history)) == ["excused"] * 5 + [verdict]


@pytest.mark.parametrize(
    ("fault", "verdict"),
    [
        (make_fault("channel-kill", since=101), "violation"),
        (make_fault("channel-kill", since=101, level="worse"), "excused"),
        (make_fault("redis-flush", since=101, level="worse"), "violation"),
    ],
)
def test_key_order_may_break_only_if_the_broker_fails_beside_another_fault(fault: Fault, verdict: str) -> None:
    first = JOB._replace(sender=JOB.sender._replace(headers=(("Meshq-Key", "k"),)))
    attempts = [SUCCESS._replace(request_id="b", started_at=105), SUCCESS._replace(started_at=106)]
    assert list_verdicts(check_order(History([fault], [first, first._replace(id="b")], attempts))) == [verdict]


@pytest.mark.parametrize(
    ("full_since", "status", "state", "verdict"),
    [
        (90, 204, "404", "excused"),
        (0, 204, "404", "violation"),
        (200, 204, "404", "violation"),
        (90, 409, "404", "violation"),
        (90, 204, "pending", "violation"),
    ],
)
def test_full_redis_may_forget_only_a_job_that_is_cancelled_meanwhile(
    full_since: float, status: int, state: str, verdict: str
) -> None:
    job = JOB._replace(cancellation=Cancellation(sent_at=100, ended_at=101, status=status))
    fault = make_fault("redis-full", since=full_since, level="worse")
    assert list_verdicts(check_final_states(History([fault], [job], [], {job.message_id: state}))) == [verdict]


@pytest.mark.parametrize(
    ("full_since", "body", "verdict"), [(144, b"", "excused"), (144, b"result", "violation"), (200, b"", "violation")]
)
def test_full_redis_may_forget_only_a_success_without_content(full_since: float, body: bytes, verdict: str) -> None:
    job = JOB._replace(sender=JOB.sender._replace(body=body))
    fault = make_fault("redis-full", since=full_since, level="worse")
    assert list_verdicts(check_final_states(History([fault], [job], [SUCCESS], {job.message_id: "404"}))) == [verdict]


SIGNALLED = JOB._replace(sender=JOB.sender._replace(wait_seconds=90), signal=Signal(110, 111, statuses=(0, 204)))
WAIT = SUCCESS._replace(ended_at=101, has_succeeded=False, values={}, saved_payment="p", has_waited=True)
RESUMPTION = SUCCESS._replace(started_at=112, ended_at=113, values={"payment": "p", "approval": JOB.id})


@pytest.mark.parametrize("values", [{"payment": "p"}, {"payment": "p", "approval": None}, {"approval": JOB.id}])
@pytest.mark.parametrize(
    ("fault", "verdict"),
    [
        (make_fault("redis-kill", since=105), "violation"),
        (make_fault("redis-flush", since=111, level="worse"), "excused"),
        (make_fault("redis-flush", since=0, level="worse"), "violation"),
    ],
)
def test_step_or_signal_may_be_missing_only_if_redis_has_lost_its_data(
    values: dict[str, str | None], fault: Fault, verdict: str
) -> None:
    history = History([fault], [SIGNALLED], [WAIT, RESUMPTION._replace(values=values)])
    assert list_verdicts(check_values(history)) == [verdict]


@pytest.mark.parametrize(
    ("started_at", "values", "problems"),
    [
        (112, RESUMPTION.values, []),
        (105, {"payment": "p"}, ["job resumed early"]),
        (112, {"payment": "p", "approval": None}, ["wait timed out early"]),
        (191, RESUMPTION.values, ["job waited"]),
    ],
)
def test_waiting_job_resumes_soon_after_its_signal_and_not_before(
    started_at: float, values: dict[str, str | None], problems: list[str]
) -> None:
    resumption = RESUMPTION._replace(started_at=started_at, ended_at=started_at + 1, values=values)
    history = History([], [SIGNALLED], [WAIT, resumption])
    assert [each.problem for each in (*check_resumptions(history), *check_waits(history))] == problems


@pytest.mark.parametrize(("level", "verdict"), [("one fault", "violation"), ("worse", "excused")])
def test_signal_for_a_waiting_job_may_fail_only_under_worse_faults(level: Level, verdict: str) -> None:
    job = SIGNALLED._replace(signal=Signal(110, 111, statuses=(503, 404)))
    history = History([make_fault("redis-kill", since=100, level=level)], [job], [WAIT])
    assert list_verdicts(check_signals(history)) == [verdict]


def test_no_fault_excuses_a_loss() -> None:
    history = History([make_fault("redis-kill", since=90, level="worse")], [JOB], attempts=[])
    (loss,) = check_losses(history)
    assert not loss.excuse
