"""The delivery guarantees (docs/concepts/delivery-guarantees.md) hold wherever a sidecar is killed.

Each scenario runs repeatedly. Run n kills the victim just before its n-th operation, starts a replacement, waits until
the mesh is idle and checks what happened. The first run in which the victim survives is the last.
"""

import asyncio
import shutil
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from typing import NamedTuple

import pytest

from meshq.core.jobs.record import JobQuery
from meshq.core.protocol import topology
from meshq.core.protocol.message import DeadLetter
from meshq.core.protocol.message_codec import decode
from meshq.core.registry.route_policy import Policy
from meshq.interfaces import Delivery, Publication
from tests.support.harness import AppRequest, Harness, Pod, Response

SENDER, RECEIVER = "checkout", "orders"
VICTIMS = {"sender": [SENDER], "receiver": [RECEIVER], "everything": [SENDER, RECEIVER]}
"""`everything` includes the broker and the store, as when `meshq dev` is killed: only their files remain."""
ATTEMPTS = 3
SETTINGS = {"MESHQ_RETRY": f"{ATTEMPTS}:1s,2s", "MESHQ_APP_TIMEOUT": "1s", "MESHQ_ORDERED": "1"}
CALL, EVENT = "POST /v1/call/orders@1/", "POST /v1/publish/settled"
ASYNC = {"Prefer": "respond-async"}
POLL_SECONDS = 0.73
"""Chosen never to coincide with the end of a delay, when a message is in no queue."""


class Message(NamedTuple):
    name: str
    """The message's name, which is also its body."""
    headers: Mapping[str, str] = ASYNC
    operation: str = CALL
    statuses: Sequence[int] = (200,)
    """The application's response each time it gets the message. The last one repeats."""


@dataclass
class History:
    """What happened in one run."""

    victim: str
    crashed: bool = False
    responses: list[Response | None] = field(default_factory=list)
    """For each message, what the sending application got; None if its pod died first."""
    processed: list[tuple[AppRequest, int]] = field(default_factory=list)
    """The receiver's requests, and the status that it responded with."""
    callbacks: list[AppRequest] = field(default_factory=list)
    dead: list[DeadLetter] = field(default_factory=list)
    results: dict[str, Response] = field(default_factory=dict)
    """The result of each accepted job, by message ID."""

    @property
    def accepted(self) -> list[str]:
        return [sent.headers["Meshq-Message-Id"] for sent in self.responses if sent and sent.status == 202]

    def is_within(self, items: Sequence[object], normal: int, after_crash: int) -> bool:
        """Whether there are exactly `normal` items or, if there was a crash, up to `after_crash`."""
        return normal <= len(items) <= (after_crash if self.crashed else normal)


class Scenario(NamedTuple):
    messages: Sequence[Message]
    check: Callable[[History], None] = lambda history: None
    """Checks in addition to those of every scenario."""
    dead_reasons: Sequence[str] = ()
    spooled: bool = False
    """The sender has a spool, and no broker for the first two seconds."""
    undecodable: bool = False
    """Another client publishes bytes that are not a message."""
    receiver_in_gate: bool = True
    """False if shorter scenarios take the receiver through the same kinds of step."""
    sender_in_gate: bool = False
    """Most scenarios are alike for the sender, so the main suite kills it only in these."""
    fast_path: bool = False


# --- scenarios --------------------------------------------------------------------------------------------------------


def succeeds_after(attempts: int) -> Callable[[History], None]:
    def check(history: History) -> None:
        if history.accepted:
            assert history.is_within(history.processed, attempts, attempts + 1)
        for result in history.results.values():
            assert (result.status, result.headers["Meshq-Request-Status"]) == (200, "done")

    return check


def is_dead_after(attempts: int) -> Callable[[History], None]:
    def check(history: History) -> None:
        for call_id, result in history.results.items():
            # A start that ends with the pod's death is an attempt, even if the app has not received it yet.
            assert history.is_within(history.processed, max(1, attempts - history.crashed), attempts + 1)
            assert history.is_within(history.dead, 1, 2)
            assert {dead_letter.id for dead_letter in history.dead} == {call_id}
            assert {dead_letter.attempts for dead_letter in history.dead} <= {attempts, attempts + history.crashed}
            assert result.headers["Meshq-Request-Status"] == "failed"

    return check


def callback_arrives(history: History) -> None:
    for call_id in history.accepted:
        assert history.is_within(history.callbacks, 1, 3)
        assert {request.headers["Meshq-Request-Id"] for request in history.callbacks} == {call_id}
        assert len({request.id for request in history.callbacks}) == 1, "the application can recognise a duplicate"


def duplicates_get_one_response(history: History) -> None:
    """Invariant 2. A request that ran during the crash runs again, but nobody has seen its first response."""
    assert len({(result.status, result.body) for result in history.results.values()}) <= 1
    assert len(history.processed) <= 1 + history.crashed


def is_processed_at_most_once(history: History) -> None:
    """Invariant 2."""
    (response,) = history.responses
    assert len(history.processed) in ((1,) if response and response.status == 200 else (0, 1))


def another_instance_responds(history: History) -> None:
    if history.victim == "receiver":
        assert [response and response.status for response in history.responses] == [200]


def is_completed_or_accepted(history: History) -> None:
    for response in filter(None, history.responses):
        assert response.status in (200, 202)
        assert history.processed


def garbage_is_dead_lettered(history: History) -> None:
    assert {dead_letter.body for dead_letter in history.dead} == {b"garbage"} or history.victim == "everything"
    assert len(history.dead) <= 1 + history.crashed


def ordered(*names: str, **statuses: Sequence[int]) -> list[Message]:
    """Return jobs whose ordering key is the first letter of their name."""
    return [Message(name, ASYNC | {"Meshq-Key": name[0]}, statuses=statuses.get(name, [200])) for name in names]


SCENARIOS = {
    "job": Scenario([Message("call")], succeeds_after(1), sender_in_gate=True),
    "callback": Scenario([Message("call", ASYNC | {"Meshq-Callback": "/done"})], callback_arrives, sender_in_gate=True),
    "retry": Scenario([Message("call", statuses=[500, 200])], succeeds_after(2)),
    "rejected": Scenario([Message("call", statuses=[422])], is_dead_after(1), ["rejected"]),
    "poison": Scenario([Message("call", statuses=[500])], is_dead_after(ATTEMPTS), ["attempts"]),
    "idempotency key": Scenario(
        [Message("call", ASYNC | {"Idempotency-Key": "{run}"})] * 2, duplicates_get_one_response
    ),
    "ordered with retries": Scenario(ordered("a1", "b1", "a2", a1=[500, 200])),
    "ordered with poison": Scenario(
        ordered("a1", "b1", "a2", "b2", a1=[500], b1=[404]),
        dead_reasons=["attempts", "rejected"],
        receiver_in_gate=False,
    ),
    "delayed call": Scenario([Message("call", ASYNC | {"Meshq-Delay": "3s"})], succeeds_after(1)),
    "event": Scenario([Message("event", {}, EVENT)], succeeds_after(1), sender_in_gate=True),
    "event with a retry": Scenario([Message("event", {}, EVENT, [500, 200])], succeeds_after(2)),
    "request-reply POST": Scenario([Message("call", {"Meshq-Timeout": "5s"})], is_processed_at_most_once),
    "request-reply PUT": Scenario([Message("call", {}, CALL.replace("POST", "PUT"))], another_instance_responds),
    "job with a wait": Scenario([Message("call", {"Prefer": "respond-async, wait=5"})], is_completed_or_accepted),
    "undecodable": Scenario([], garbage_is_dead_lettered, ["undecodable"], undecodable=True),
    "spooled": Scenario(
        [*ordered("a1", "a2"), Message("call")], spooled=True, receiver_in_gate=False, sender_in_gate=True
    ),
}
SCENARIOS |= {
    f"fast-path {method}": SCENARIOS[f"request-reply {method}"]._replace(fast_path=True) for method in ("POST", "PUT")
}


# --- checks of every scenario -----------------------------------------------------------------------------------------


def check_nothing_is_lost(history: History, scenario: Scenario) -> None:
    """Invariants 1 and 3: every accepted message ends, its sender can find out how, and a crash is never the reason."""
    ended = {request.id for request, status in history.processed if status == 200} | {dead.id for dead in history.dead}
    for message_id in history.accepted:
        assert message_id in ended or history.results[message_id].status == 200  # a duplicate gets the stored response
    for result in history.results.values():
        assert result.headers.get("Meshq-Request-Status") in ("done", "failed")
    may_die_in_last_attempt = history.crashed and "attempts" in scenario.dead_reasons
    reasons = {*scenario.dead_reasons, *(["delivery-limit"] if may_die_in_last_attempt else [])}
    assert {dead_letter.reason for dead_letter in history.dead} <= reasons
    if not history.crashed or history.victim == "receiver":
        assert all(history.responses)


def check_order(history: History, scenario: Scenario) -> None:
    """Invariant 4: a message starts only after its predecessor with the same key has ended.

    A crash can lose the last acknowledgements on the broker's disk, and the last removals from the spool. Each loss
    may rewind the sequence once.
    """
    max_rewinds = (history.victim == "everything") + (scenario.spooled and history.victim != "receiver")
    died_in_last_attempt = {dead_letter.id for dead_letter in history.dead if dead_letter.reason == "delivery-limit"}
    for key in "ab":
        deliveries = [entry for entry in history.processed if entry[0].headers.get("Meshq-Key") == key]
        names = sorted({request.body for request, _ in deliveries})
        position, has_ended, rewinds = 0, False, 0
        for request, status in deliveries:
            if (index := names.index(request.body)) != position:
                assert index < position or (has_ended and index == position + 1), deliveries
                position, has_ended, rewinds = index, False, rewinds + (index < position)
            has_ended |= status < 500 or request.attempt >= ATTEMPTS - (request.id in died_in_last_attempt)
        assert rewinds <= max_rewinds, deliveries


# --- running a scenario -----------------------------------------------------------------------------------------------


class CrashRunner:
    """Runs a scenario repeatedly on one mesh, and replaces the pods that crash."""

    def __init__(self, harness: Harness, scenario: Scenario, victim: str, directory: Path) -> None:
        self._harness = harness
        self._scenario = scenario
        self._victim = victim
        self._directory = directory / "0"
        self._directory.mkdir()
        self._pods: dict[str, Pod] = {}
        self._history = History(victim)
        self.operations: list[str] = []
        """The victim's operations in the last run."""

    async def start_missing(self) -> None:
        if self._victim == "everything":
            await self._harness.use_files(self._directory)
        for service, handler in ((RECEIVER, self._process), (SENDER, self._take_callback)):
            if service not in self._pods or not self._pods[service].running:
                settings = dict(SETTINGS)
                if service == RECEIVER:
                    settings["MESHQ_SUBSCRIBE"] = "settled:settled@1=/settled"
                elif self._scenario.spooled:
                    settings["MESHQ_SPOOL_DIR"] = str(self._directory / "spool")
                pod = self._pods[service] = self._harness.create(service, **settings)
                pod.app.handler = handler
                await pod.app.start()
                await pod.start()
                await self._harness.until(pod.is_ready)
        await self._harness.sync()

    async def run(self, crash_at: int) -> History:
        history = self._history = History(self._victim)
        await self._harness.registry.put_policy(RECEIVER, Policy(RECEIVER, fast_path=self._scenario.fast_path))
        await self._harness.sync()
        if self._scenario.fast_path:
            await asyncio.sleep(1)  # an instance that has just begun to consume returns fast-path calls
        victims = [self._pods[service] for service in VICTIMS[self._victim]]
        with self._harness.faults.crash(*victims, at=crash_at, on_crash=self._preserve_files) as crash:
            self.operations = crash.operations
            requests = await self._send(crash_at)
            idle_polls = 0
            while idle_polls < 2:
                await asyncio.sleep(POLL_SECONDS)
                if crash.exits and not history.crashed:
                    history.crashed, idle_polls = True, 0
                    await asyncio.gather(*crash.exits)
                    await self.start_missing()
                is_idle = all(request.done() for request in requests) and await self._is_idle()
                idle_polls = idle_polls + 1 if is_idle and bool(crash.exits) == history.crashed else 0
        history.responses = [None if request.exception() else request.result() for request in requests]
        if all(message.operation != EVENT for message in self._scenario.messages):
            history.results = {call_id: await self._pods[SENDER].result(call_id) for call_id in history.accepted}
        await self._collect_dead_letters()
        jobs = (await self._harness.store.jobs.list_jobs(JobQuery(), self._harness.now_ms)).jobs
        assert [job for job in jobs if not job.record.is_finished] == [], "its message is gone"
        return history

    async def has_used_fast_path(self) -> bool:
        sender = self._pods[SENDER]
        return await sender.metric("meshq_fast_path_sent_total") > await sender.metric(
            "meshq_fast_path_fallbacks_total"
        )

    async def _send(self, run: int) -> list[asyncio.Task[Response]]:
        sender = self._pods[SENDER]
        if self._scenario.spooled:
            asyncio.get_running_loop().call_later(2, self._harness.faults.outage("broker", sender).end)
        if self._scenario.undecodable:
            garbage = Publication(
                exchange=topology.CALLS_EXCHANGE,
                routing_key=topology.work_routing_key("orders.v1"),
                body=b"garbage",
                message_id="g1",
                kind="call",
            )
            await self._harness.publish_raw(garbage, "stranger")
        return [
            sender.request(
                message.operation,
                body=message.name.encode(),
                headers={name: value.format(run=run) for name, value in message.headers.items()},
            )
            for message in self._scenario.messages
        ]

    def _process(self, request: AppRequest) -> None:
        processed = self._history.processed
        statuses = {message.name.encode(): message.statuses for message in self._scenario.messages}[request.body]
        earlier = sum(other.body == request.body for other, _ in processed)
        status = statuses[min(earlier, len(statuses) - 1)]
        processed.append((request, status))
        if self._harness.faults.survives(self._pods[RECEIVER], "response of the application"):
            request.respond(status, b"response %d" % len(processed))

    def _take_callback(self, request: AppRequest) -> None:
        self._history.callbacks.append(request)
        if self._harness.faults.survives(self._pods[SENDER], "response of the application"):
            request.respond(200)

    def _preserve_files(self) -> None:
        """Continue with a copy, because stopping a sidecar in this process still commits its pending changes."""
        if self._victim != "receiver":
            copy = self._directory.with_name(str(int(self._directory.name) + 1))
            self._directory = shutil.copytree(self._directory, copy, ignore=shutil.ignore_patterns("*-shm"))

    async def _is_idle(self) -> bool:
        queues = await self._harness.list_queues()
        if any(stats.ready or stats.in_flight for stats in queues if not stats.queue.endswith((".dead", ".lost"))):
            return False
        if not (self._scenario.spooled and self._pods[SENDER].running):
            return True
        return not (await self._pods[SENDER].status())["spool"]["waiting"]

    async def _collect_dead_letters(self) -> None:
        def take(delivery: Delivery) -> None:
            (dead_letter,) = decode(delivery.body)
            assert isinstance(dead_letter, DeadLetter)
            self._history.dead.append(dead_letter)
            delivery.ack()

        client = await self._harness.broker_client()
        queues = ["meshq.checkout.v1.dead", "meshq.orders.v1.dead", topology.LOST_QUEUE]
        consumers = [client.subscribe(queue, 100, take) for queue in queues]
        await self._harness.settle()
        for consumer in consumers:
            consumer.cancel()


@pytest.mark.parametrize(
    ("name", "victim"),
    [
        pytest.param(name, victim, marks=[] if in_gate else [pytest.mark.long])
        for name, scenario in SCENARIOS.items()
        for victim, in_gate in (
            ("receiver", scenario.receiver_in_gate),
            ("sender", scenario.sender_in_gate),
            ("everything", False),
        )
    ],
)
async def test_delivery_guarantees_hold_when_a_sidecar_is_killed_at_any_step(
    harness: Harness, tmp_path: Path, name: str, victim: str
) -> None:
    scenario = SCENARIOS[name]
    runner = CrashRunner(harness, scenario, victim, tmp_path)
    await runner.start_missing()

    for crash_at in count(1):
        try:
            async with asyncio.timeout(600):
                history = await runner.run(crash_at)
            check_nothing_is_lost(history, scenario)
            check_order(history, scenario)
            scenario.check(history)
        except Exception as error:
            error.add_note(f"killed before operation {crash_at} of {runner.operations}")
            raise
        if not history.crashed:
            break
    assert await runner.has_used_fast_path() == scenario.fast_path
    assert crash_at > 1 or (scenario.undecodable and victim == "sender"), "the victim never took part"


# --- a job that saves a step, waits and is signalled ------------------------------------------------------------------

WAIT_SECONDS = 40
"""Longer than the recovery from a crash, so that a lost wake shows."""
MAX_RESUMPTION_SECONDS = 20


class Approval:
    """One job that pays, waits for `approval`, and returns both values. A pod that crashes is replaced."""

    def __init__(self, harness: Harness, pods: dict[str, Pod]) -> None:
        self._harness = harness
        self._pods = pods
        self.starts: list[float] = []
        self.payment_count = 0
        self.saved_payment: int | None = None
        """The number of the payment whose step was acknowledged."""

    async def start_missing(self) -> None:
        if not self._is_running("signaller"):
            self._pods["signaller"] = await self._harness.start_client(RECEIVER)
        if not self._is_running("worker"):
            self._pods["worker"] = self._harness.create(RECEIVER)
        worker = self._pods["worker"]
        worker.app.handler = lambda request: self._harness.spawn(self._handle(worker, request))
        if not worker.running:
            await worker.app.start()
            await worker.start()

    def _is_running(self, role: str) -> bool:
        return role in self._pods and self._pods[role].running

    async def signal(self, job_id: str) -> None:
        """Repeat the request until it has a response. The job can end before that, if only the response was lost."""
        for lost_count in count():
            with suppress(ConnectionError):
                response = await self._pods["signaller"].api(f"PUT /v1/jobs/{job_id}/values/approval", json="yes")
                assert response.status in ((201, 204, 410) if lost_count else (201,))
                return
            await asyncio.sleep(POLL_SECONDS)

    async def _handle(self, pod: Pod, request: AppRequest) -> None:
        self.starts.append(self._harness.now)
        path = f"/v1/jobs/{request.id}/values"
        with suppress(ConnectionError):
            values = (await pod.api(f"GET {path}")).json()
            if "payment" not in values:
                self.payment_count += 1
                values["payment"] = self.payment_count
                if (await pod.api(f"PUT {path}/payment", json=values["payment"])).status == 201:
                    self.saved_payment = values["payment"]
            if not self._harness.faults.survives(pod, "response of the application"):
                return
            if "approval" in values:
                request.respond(200, json=values)
            else:
                request.respond(429, headers={"Meshq-Wait": f"approval={WAIT_SECONDS}s"})


async def check_approval(harness: Harness, approval: Approval, sender: Pod, signal_delay: float) -> str:
    """Run the job until its timer has arrived, and return its ID."""
    job_id = await sender.send(RECEIVER)
    await asyncio.sleep(signal_delay)
    await approval.signal(job_id)
    result = await sender.api(f"GET /v1/jobs/{job_id}/result", headers={"Prefer": f"wait={MAX_RESUMPTION_SECONDS}"})
    assert result.status == 200, "an acknowledged signal ends the wait"
    assert result.json() == {"payment": approval.payment_count, "approval": "yes"}
    assert approval.saved_payment in (None, approval.payment_count), "a saved step is not repeated"
    finished_at = harness.now
    await asyncio.sleep(WAIT_SECONDS + 1)
    assert max(approval.starts) <= finished_at, "no leftover message runs the job again"
    return job_id


@pytest.mark.slow
@pytest.mark.parametrize(
    ("victim", "signal_delay"),
    [("worker", 0.3), ("signaller", 0.3), pytest.param("worker", 18, marks=pytest.mark.long)],
    ids=["worker", "signaller", "worker that is replaced before the signal"],
)
async def test_signal_resumes_a_job_with_its_step_when_a_sidecar_is_killed_at_any_step(
    harness: Harness, victim: str, signal_delay: float
) -> None:
    sender = await harness.start_client(SENDER)
    pods: dict[str, Pod] = {}

    async def replace_victim() -> None:
        await asyncio.sleep(POLL_SECONDS)
        await approval.start_missing()

    for crash_at in count(1):
        approval = Approval(harness, pods)
        await approval.start_missing()
        await harness.sync()
        with harness.faults.crash(pods[victim], at=crash_at, on_crash=lambda: harness.spawn(replace_victim())) as crash:
            try:
                job_id = await check_approval(harness, approval, sender, signal_delay)
                assert approval.payment_count <= 1 + (victim == "worker" and bool(crash.exits))
            except Exception as error:
                error.add_note(f"killed before operation {crash_at} of {crash.operations}")
                raise
        if not crash.exits:
            break
        await asyncio.sleep(2 * POLL_SECONDS)
    assert crash_at > 1, "the victim never took part"
    assert (len(approval.starts), (await sender.job(job_id))["attempt"]) == (2, 1)
