"""The call protocol (docs/internals/calls.md) between real sidecars, on a broker that mistreats their records.

The checks use only what clients and apps observe. A test's ID determines its run, and a failure shows the call's records.
"""

import asyncio
import math
import random
from dataclasses import dataclass, field

import pytest

from tests.support.adversary import DELAYS_SECONDS, Adversary
from tests.support.harness import AppRequest, Harness, Pod, Response
from tests.support.harness.calls import LAST_CHUNK, chunk, stream_head
from tests.support.harness.protocol import limit_call_history

FAULT_SETS = [
    "forge",
    "delay repeat pause",
    "delay repeat drop forge reconnect",
    "delay repeat drop forget",
    "delay repeat drop reconnect pause kill reset",
]
"""`Adversary` and `Scenario.disturb` apply most of them. With `forget`, instances remember only their last two calls,
and with `reset`, apps reset some connections instead of responding."""
SEEDS = [*range(3), *(pytest.param(seed, marks=pytest.mark.long) for seed in range(3, 30))]

CALL_COUNT = 40
CONCURRENCY = 3
LONG_TIMEOUT_SECONDS = 60
"""It outlasts the faults, and the detection of a lost holder."""
ROUNDING_SECONDS = 0.002
IDLE_GAUGES = ("inbound_in_flight", "outbound_in_flight", "inbound_open_streams", "outbound_open_streams")


@dataclass
class Call:
    """What a client sends, how the app will treat it, and what both have observed."""

    target: str
    method: str
    address: str
    timeout: float
    disconnect_after: float | None
    """When the client disconnects, in seconds. The app then takes longer than any cancellation is delayed."""
    is_streamed: bool
    sent_at: float
    ended_at: float = math.inf
    response: Response | None = None
    """None if the client has disconnected, or the response broke off."""
    starts: list[AppRequest] = field(default_factory=list, repr=False)
    bodies: list[bytes] = field(default_factory=list)
    """The app's responses. Each start has a different one."""


class Scenario:
    """Two callers, and two instances of `orders`."""

    def __init__(self, harness: Harness, rng: random.Random, faults: set[str]) -> None:
        self.calls: dict[str, Call] = {}
        self.callers: list[Pod] = []
        self.instances: dict[str, Pod] = {}
        """By version."""
        self.max_in_flight = 0
        self._harness = harness
        self._rng = rng
        self._faults = faults

    async def start(self) -> None:
        self.callers = [await self._harness.start_client(name) for name in ("shop", "reports")]
        for version in ("1.0.0", "1.1.0"):
            await self._start_instance(version)
        await self._harness.sync()

    async def _start_instance(self, version: str) -> None:
        pod = self._harness.create("orders", version, MESHQ_APP_CONCURRENCY=str(CONCURRENCY))
        pod.app.handler = lambda request: self._harness.spawn(self._handle(pod, request))
        await pod.app.start()
        await pod.start()
        self.instances[version] = pod
        await self._harness.until(pod.is_ready)

    async def _handle(self, pod: Pod, request: AppRequest) -> None:
        call = self.calls[request.target]
        call.starts.append(request)
        body = f"{request.target} start {len(call.starts)}".encode()
        self.max_in_flight = max(self.max_in_flight, len(pod.app.in_flight))
        await asyncio.sleep(6 if call.disconnect_after else self._rng.choice([0, 0.02, 0.4, 1.2]))
        if request.disconnected:
            return
        if "reset" in self._faults and self._rng.random() < 0.2:
            request.reset()
            return
        call.bodies.append(body)
        if call.is_streamed:
            request.responded = True
            request.transport.write(stream_head() + chunk(body[:4]))
            await asyncio.sleep(0.2)
            request.respond_raw(chunk(body[4:]) + LAST_CHUNK)
        else:
            # The HTTP client itself resends a GET if a reused connection breaks, which is not part of the protocol.
            request.respond(200, body, headers={"Connection": "close"} if "reset" in self._faults else {})

    async def make_call(self) -> None:
        choose = self._rng.choice
        caller = choose(self.callers)
        # A call for one version waits at its caller.
        address = choose(["orders"] * 5 + ["orders@1.1.0"])
        call = Call(
            target=f"/{len(self.calls)}/",
            method=choose(["POST", "POST", "GET"]),
            address=address,
            timeout=choose([LONG_TIMEOUT_SECONDS] * 6 + [0.2, 1.0]),
            disconnect_after=choose([None] * 14 + [0.02, 0.7]),
            is_streamed=self._rng.random() < 0.15,
            sent_at=self._harness.now,
        )
        self.calls[call.target] = call
        headers = {"Meshq-Timeout": f"{call.timeout * 1000:.0f}ms"}
        pending = caller.call(address, f"{call.method} {call.target}", headers=headers)
        try:
            call.response = await asyncio.wait_for(pending, call.disconnect_after or 2 * LONG_TIMEOUT_SECONDS)
        except TimeoutError, ConnectionError:
            call.response = None
        call.ended_at = self._harness.now

    async def disturb(self) -> None:
        """Disconnect, pause and kill pods, one at a time."""
        choose = self._rng.choice
        faults = sorted(self._faults & {"reconnect", "pause", "kill"})
        for _ in range(5 if faults else 0):
            await asyncio.sleep(self._rng.random())
            version, instance = choose(list(self.instances.items()))
            match choose(faults):
                case "reconnect":
                    with self._harness.faults.outage("broker", choose([instance, choose(self.callers)])):
                        await asyncio.sleep(choose([0, 0.8]))
                case "pause":
                    await instance.api("POST /v1/self/pause")
                    await asyncio.sleep(0.4)
                    await instance.api("POST /v1/self/resume")
                case "kill":
                    await instance.kill()
                    await self._start_instance(version)


def check_safety(call: Call) -> None:
    """Check what holds under any fault."""
    deadline = call.sent_at + call.timeout + ROUNDING_SECONDS
    assert len(call.starts) <= (2 if call.method == "GET" else 1)
    assert all(start.received_at <= deadline for start in call.starts)
    assert call.ended_at <= (call.sent_at + LONG_TIMEOUT_SECONDS if call.is_streamed and call.bodies else deadline)
    if call.response is None:
        assert call.disconnect_after or call.is_streamed
    elif call.response.error is None:
        assert call.response.body in call.bodies
    else:
        assert b"forged" not in call.response.body
        if call.method == "POST" and call.starts:
            assert not call.response.json()["retryable"]


def check_progress(call: Call, faults: set[str]) -> None:
    """Check that a call fails, repeats or lingers only if one of the faults explains it."""
    if faults == {"forge"}:
        assert len(call.starts) <= 1
    if call.disconnect_after:
        if faults.isdisjoint({"drop", "reconnect"}):  # a cancellation is sent only once
            assert all(start.disconnected for start in call.starts)
    elif call.timeout == LONG_TIMEOUT_SECONDS:
        assert call.ended_at < call.sent_at + call.timeout - 1
        if faults.isdisjoint({"kill", "reset", "forget"}):
            assert call.response is not None
            assert call.response.status == 200


async def check_slots_are_free(harness: Harness, scenario: Scenario) -> None:
    instances = list(scenario.instances.values())
    for instance in instances:
        instance.app.handler = None
    await harness.set_route("orders", outlierDetection=False)  # an ejected instance would get only one probe
    await asyncio.sleep(12)  # the timeout of a stream whose remote end is silent
    for pod in scenario.callers + instances:
        assert [name for name in IDLE_GAUGES if await pod.metric(f"meshq_{name}")] == []
    for _ in range(len(instances) * CONCURRENCY + 1):
        scenario.callers[0].call("orders")
    await asyncio.sleep(5)
    assert [len(instance.app.in_flight) for instance in instances] == [CONCURRENCY] * len(instances)


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("fault_set", FAULT_SETS, ids=lambda names: names.replace(" ", "+"))
async def test_calls_keep_their_guarantees_despite_late_repeated_and_forged_records(
    harness: Harness, monkeypatch: pytest.MonkeyPatch, fault_set: str, seed: int
) -> None:
    faults = set(fault_set.split())
    rng = random.Random(f"{fault_set} {seed}")
    if "forget" in faults:
        limit_call_history(monkeypatch, count=2)
    scenario = Scenario(harness, rng, faults)
    await scenario.start()
    adversary = Adversary(harness, monkeypatch, rng, faults)

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(scenario.disturb())
        for _ in range(CALL_COUNT):
            tasks.create_task(scenario.make_call())
            await asyncio.sleep(rng.choice([0, 0.01, 0.1, 0.6]))
        adversary.faults = ()
    await asyncio.sleep(max(DELAYS_SECONDS) + 1)

    for call in scenario.calls.values():
        try:
            check_safety(call)
            check_progress(call, faults)
        except AssertionError as error:
            lines = next((lines for lines in adversary.timelines.values() if call.target in "".join(lines)), [])
            starts = [f"{start.received_at:.3f} the app starts the call" for start in call.starts]
            error.add_note("\n".join([repr(call), *sorted(lines + starts, key=lambda line: float(line.split()[0]))]))
            raise
    assert adversary.stolen == []
    assert scenario.max_in_flight <= CONCURRENCY
    await check_slots_are_free(harness, scenario)
