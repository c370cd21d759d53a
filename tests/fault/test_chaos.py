"""Chaos test: random overlapping failures of the broker, sidecars, apps and registry, under load.

The durable load includes limited jobs and child jobs. Its service has a traffic split: the stable release has two healthy
instances and one that always returns 500, and the canary has one instance.

Besides the durable load, three identical services receive request-reply calls and suffer the same failures. One of them
has `fastPath: false`, and the test prints the failed calls of each. Another has `peerToPeer`, and its peer connections
are also cut and blocked at random. That needs Python 3.13, which `make soak` uses.

`make soak SUITE=chaos SECONDS=600 SEED=7` is the long run; CI does a short one. A failure prints the seed that reproduces it.
"""

import json
import os
import random
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import TypeVar

import pytest
from redis import OutOfMemoryError, Redis

from meshq.core.job_limits import JobLimit
from meshq.core.names import Version
from meshq.core.registry.route_policy import Policy, RetryPolicy, Subset
from meshq_sidecar.peer_to_peer import tls
from tests.fault.call_paths import call_path, wait_for_call_path
from tests.fault.deployment import (
    ORDERED_SENDERS,
    TARGETS,
    Deployment,
    assert_in_order,
    deploy,
    list_dead_letters,
    wait_seconds,
)
from tests.fault.durable_load import DRAIN_TIMEOUT_SECONDS, History, SuccessGap, Target, list_delivered_ids
from tests.fault.lifecycle import (
    Exemption,
    FinalStates,
    count_outcomes,
    find_drain_timeouts,
    find_excess_runs,
    find_fault,
    find_missing_confirms,
    find_repeated_event,
    find_repeated_runs,
    find_store_outages,
    group_runs,
)
from tests.fault.peer_faults import count_peer_messages, random_peer_faults, wait_for_peer_connection
from tests.support.processes.held_app import CHILD_PREFIX
from tests.support.processes.load import BackgroundLoad, assert_no_duplicate_posts, background_load
from tests.support.processes.pods import AppProcess, ProcessPod, Run, SidecarProcess
from tests.support.registries import put_policies
from tests.support.servers.processes import LOOPBACK, wait_for
from tests.support.servers.rabbitmq import Cluster, Node
from tests.support.servers.redis import RedisServer

DURATION_SECONDS = float(os.environ.get("SOAK_SECONDS") or 20)
MAX_SUCCESS_GAP_SECONDS = 15.0
"""The longest time that a sender may go without a success, apart from what `count_silence` leaves out."""
HUNG_CALL_SECONDS = 3.0
"""What one call to a hung app costs a request-reply sender: its timeout of 2 s, and its interval of 1 s."""
SEED = int(os.environ.get("SOAK_SEED") or random.randrange(10**6))
APP_TIMEOUT_SECONDS = 5
REDIS_RECONNECT_SECONDS = 5.0
REDIS_MEMORY_BYTES, BALLAST_BYTES = 128 * 2**20, 40 * 2**20
LOAD = [target._replace(interval=0.5 if "Meshq-Key" in target.headers else 0.15) for target in TARGETS]
"""Two cores must keep up with the load, or the run measures a backlog. One key carries only one job at a time."""
SLOW_JOBS = Target("/v1/call/orders/sleep/1", {"Prefer": "respond-async"}, interval=0.5)
"""Jobs that run for long enough to be interrupted, or to overlap with a copy."""
LIMITED_JOBS = Target("/v1/call/orders/sleep/0.2", {"Prefer": "respond-async"}, interval=2)
"""Two senders compete for one permit. They leave it idle for long enough to clear the backlog after a failure."""
LIMITS = {"limited": JobLimit(path="/sleep/0.2", concurrency=1), "parent": JobLimit(path="/parent", concurrency=2)}
"""By the prefix of their senders' names."""
STABLE = Subset(Version(1, 0, 0), labels=(), weight=90)
CANARY = Subset(Version(1, 0, 1), labels=(), weight=10)
SPLIT_SENDERS = {"jobs": ("0", "1", "durable"), "events": ("2", "batch")}
"""Name prefixes of senders without an ordering key. Ordered messages stay with the stable release."""
EVENT_SENDERS = ("2", "4", "batch")
HARMLESS_BROKER_FAILURES = ("nothing", "broker alarm")
"""These lose no confirm and no acknowledgement, so they must not repeat an event."""

pytestmark = [pytest.mark.rabbitmq, pytest.mark.redis, pytest.mark.timeout(DURATION_SECONDS * 3 + 900)]

T = TypeVar("T")
FailureInjector = Callable[[], Callable[[], None]]
"""Injects a failure and returns a function that undoes it."""


class ChaosMonkey:
    """Injects and undoes failures. Broker failures never overlap, because a quorum needs two of three nodes.

    A pod failure hits all pods in one of the `pod_groups`.
    """

    def __init__(
        self,
        shop: SidecarProcess,
        pod_groups: Sequence[Sequence[ProcessPod]],
        cluster: Cluster,
        redis: RedisServer,
        final_states: FinalStates,
        seed: int,
    ) -> None:
        self._shop = shop
        self._pod_groups = pod_groups
        self._cluster = cluster
        self._redis = redis
        self._final_states = final_states
        self._random = random.Random(seed)
        self._until = 0.0
        self.exemptions: list[Exemption] = []
        self.broker_faults: list[Exemption] = []
        """Each lasts until the mesh has recovered. They permit an event to run again, but not a job."""
        self.injected: list[tuple[float, float, str]] = []
        """(start, end, name) of each failure, with times from `time.monotonic()`."""

    def run(self, seconds: float) -> None:
        self._until = time.monotonic() + seconds
        while time.monotonic() < self._until:
            broker, pod = self._inject_random(self._broker_failures()), self._inject_random(self._pod_failures())
            try:
                # The broker recovers first, because a stopping sidecar waits for it.
                with pod, broker as (name, since):
                    wait_seconds(self._random.uniform(1, 5))
            finally:
                self._cluster.restore()
                for sidecar in (*(pod.sidecar for pods in self._pod_groups for pod in pods), self._shop):
                    sidecar.wait_ready(60)
            if name not in HARMLESS_BROKER_FAILURES:
                self.broker_faults.append(Exemption(name, since, time.monotonic()))

    @contextmanager
    def _inject_random(self, injectors: dict[str, FailureInjector]) -> Iterator[tuple[str, float]]:
        """Yield the failure's name and start time."""
        unused = injectors.keys() - {
            "nothing",
            *(name for _, _, name in self.injected),
        }  # each occurs before any repeats
        name, since = self._random.choice(sorted(unused or injectors)), time.monotonic()
        restore = injectors[name]()
        try:
            yield name, since
        finally:
            restore()
            self.injected.append((since, time.monotonic(), name))

    def _broker_failures(self) -> dict[str, FailureInjector]:
        node = self._random.choice(self._cluster.nodes)
        return {
            "nothing": lambda: _noop,
            "node killed": lambda: _inject(node.kill, node.start),
            "node stopped": lambda: _inject(node.stop, node.start),
            "node frozen": lambda: _inject(node.pause, node.resume),
            "node cut off": lambda: _inject(node.isolate, node.reconnect),
            "majority frozen": self._freeze_majority,
            "channels closed": lambda: self._close_channels(node),
            "slow confirms": lambda: self._delay_confirms(node),
            "broker alarm": lambda: self._raise_alarm(node),
        }

    def _pod_failures(self) -> dict[str, FailureInjector]:
        pods = self._random.choice(self._pod_groups)
        sidecars, apps = [pod.sidecar for pod in pods], [pod.app for pod in pods]
        mode = self._random.choice(("garbage", "half", "slow", "503"))
        return {
            "nothing": lambda: _noop,
            "receiving sidecar killed": lambda: _inject_each(
                pods, lambda pod: self._kill(pod, pod.sidecar), lambda pod: pod.sidecar.start()
            ),
            "receiving sidecar told to stop": lambda: _inject_each(sidecars, SidecarProcess.terminate, _restart),
            "sending sidecar killed": lambda: _inject(self._shop.kill, self._shop.start),
            "app killed": lambda: _inject_each(
                pods, lambda pod: self._kill(pod, pod.app), lambda pod: pod.app.start().wait_ready()
            ),
            "app unhealthy": lambda: _inject_each(
                apps, lambda app: app.set_mode(mode), lambda app: app.set_mode("healthy")
            ),
            "redis killed": lambda: self._lose_redis_data(self._redis.kill, REDIS_RECONNECT_SECONDS),
            "redis flushed": self._flush_redis,
            "redis full": self._fill_redis,
        }

    def _kill(self, pod: ProcessPod, process: AppProcess | SidecarProcess) -> None:
        since = time.monotonic()
        process.kill()
        # The app may still read a request that its killed sidecar has sent.
        self.exemptions.append(Exemption("holder killed", since, time.monotonic() + 0.5, pod.app.port))

    def _lose_redis_data(self, lose: Callable[[], object], recovery_seconds: float) -> Callable[[], None]:
        """Collect the jobs' final states first, or the loss would hide every job that an earlier failure left stuck."""
        paused_at = time.monotonic()
        self._final_states.collect()
        self._final_states.collect()  # the jobs that were accepted in the meantime
        since = time.monotonic()
        self._until += since - paused_at
        lose()

        def restore() -> None:
            self._redis.start()
            self._final_states.exempt()
            self.exemptions.append(Exemption("redis data lost", since, time.monotonic() + recovery_seconds))

        return restore

    def _flush_redis(self) -> Callable[[], None]:
        restore = self._lose_redis_data(lambda: self._execute("FLUSHALL"), 0.0)
        wait_seconds(1)  # for the senders to record the jobs that were accepted before the flush
        restore()
        return _noop

    def _fill_redis(self) -> Callable[[], None]:
        since = time.monotonic()
        self._execute("CONFIG", "SET", "maxmemory", REDIS_MEMORY_BYTES)  # less to fill
        keys = [f"ballast:{number}" for number in range(REDIS_MEMORY_BYTES // BALLAST_BYTES + 1)]
        with suppress(OutOfMemoryError):
            for key in keys:
                self._execute("SETRANGE", key, BALLAST_BYTES, "x")

        def restore() -> None:
            self._execute("DEL", *keys)
            self.exemptions.append(Exemption("redis full", since, time.monotonic()))

        return restore

    def _execute(self, *command: object) -> None:
        with Redis.from_url(self._redis.url, socket_timeout=60) as client:
            client.execute_command(*command)

    def _raise_alarm(self, node: Node) -> Callable[[], None]:
        """The node ends the alarm itself, because starting `rabbitmqctl` again can take long on a busy machine."""
        node.rabbitmqctl(
            "eval",
            "Limit = rabbit_disk_monitor:get_disk_free_limit(), rabbit_disk_monitor:set_disk_free_limit(1 bsl 60), "
            "timer:sleep(6000), rabbit_disk_monitor:set_disk_free_limit(Limit).",
        )
        return _noop

    def _delay_confirms(self, node: Node) -> Callable[[], None]:
        """Suspend the cluster's channels for longer than the confirm timeout. Connections and heartbeats continue."""
        node.rabbitmqctl(
            "eval",
            "Channels = rabbit_channel:list(), [catch sys:suspend(P) || P <- Channels], timer:sleep(5500), "
            "[catch sys:resume(P) || P <- Channels].",
        )
        return _noop

    def _freeze_majority(self) -> Callable[[], None]:
        for node in self._cluster.nodes[:2]:
            node.pause()

        def restore() -> None:
            for node in self._cluster.nodes[:2]:
                node.resume()

        return restore

    def _close_channels(self, node: Node) -> Callable[[], None]:
        node.rabbitmqctl("eval", "[exit(P, kill) || P <- rabbit_channel:list_local()].")
        return _noop


def _inject(inject: Callable[[], object], restore: Callable[[], object]) -> Callable[[], None]:
    inject()

    def undo() -> None:
        restore()

    return undo


def _inject_each(
    victims: Sequence[T], inject: Callable[[T], object], undo: Callable[[T], object]
) -> Callable[[], None]:
    return _inject(lambda: list(map(inject, victims)), lambda: list(map(undo, victims)))


def _restart(sidecar: SidecarProcess) -> None:
    sidecar.wait_exit()
    sidecar.start()


def _noop() -> None:
    """Undo a failure that needs no cleanup."""


def print_side_by_side(loads: dict[str, BackgroundLoad]) -> None:
    failures = [load.count_failures() for load in loads.values()]
    rows = [("request-reply", *loads), ("calls", *(len(load.calls) for load in loads.values()))]
    rows += [(error, *(counts[error] for counts in failures)) for error in sorted(sum(failures, Counter[str]()))]
    for title, *cells in rows:
        print(f"chaos: {title:<24}" + "".join(f"{cell:>14}" for cell in cells))


def parent_target(pods: Sequence[ProcessPod]) -> Target:
    """Return a target whose jobs each send a child through their own sidecar, and wait for it."""
    urls = {pod.app.port: f"http://{LOOPBACK}:{pod.sidecar.port}/v1/call/orders/work" for pod in pods}
    return Target("/v1/call/orders/parent", {"Prefer": "respond-async"}, json.dumps(urls).encode(), interval=2)


def check_limits(runs: Sequence[Run], exemptions: Sequence[Exemption]) -> dict[str, object]:
    violations: dict[str, object] = {}
    for sender, limit in LIMITS.items():
        limited = [run for run in runs if run.x_id.startswith(sender)]
        print(f"chaos: {len(limited)} runs under the limit of {limit.path}")
        violations[f"over the limit of {limit.path}"] = find_excess_runs(limited, limit.concurrency, exemptions)[:5]
    return violations


def check_children(runs: Sequence[Run], exemptions: Sequence[Exemption]) -> dict[str, object]:
    """Group the children by parent instead of message ID, because each attempt of a parent sends its child again."""
    children = defaultdict[str, list[Run]](list)
    for run in sorted(runs, key=lambda run: run.started_at):
        if run.x_id.startswith(CHILD_PREFIX):
            children[run.x_id.removeprefix(CHILD_PREFIX)].append(run)
    print(f"chaos: {len(children)} children")
    parents = [run for run in runs if run.x_id.startswith("parent") and run.has_succeeded]
    premature = [
        parent
        for parent in parents
        if not any(child.has_succeeded and child.ended_at < parent.ended_at for child in children[parent.x_id])
    ]
    repeated = [runs for runs in children.values() for _, fault in find_repeated_runs(runs, exemptions) if not fault]
    return {"succeeded before its child": premature[:5], "child ran again": repeated[:5]}


def check_events(runs: Sequence[Run], history: History, faults: Sequence[Exemption]) -> dict[str, object]:
    events = group_runs((run for run in runs if run.x_id.startswith(EVENT_SENDERS)), APP_TIMEOUT_SECONDS)
    causes = Counter[str]()
    unexplained = []
    undisturbed_count = 0
    for event_runs in events.values():
        sent_at = history.sent_at[event_runs[0].x_id]
        names = find_repeated_event(event_runs, sent_at, faults)
        causes.update(name or "VIOLATION" for name in names)
        if "" in names:
            unexplained.append(event_runs)
        if not find_fault(faults, sent_at, event_runs[-1].started_at):
            undisturbed_count += 1
    print(f"chaos: events that ran again: {dict(causes)}; {undisturbed_count} of {len(events)} met no such fault")
    return {"event ran again": unexplained[:5]} if unexplained else {}


def list_event_faults(
    monkey: ChaosMonkey, pods: Sequence[ProcessPod], senders: Iterable[SidecarProcess]
) -> list[Exemption]:
    """Return the faults that can lose a confirm or an acknowledgement. Those of Redis cannot."""
    faults = [*(each for each in monkey.exemptions if each.app_port), *monkey.broker_faults]
    for pod in pods:
        faults += find_drain_timeouts(pod.sidecar, pod.app.port)
        faults += find_missing_confirms(pod.sidecar)
    for sender in senders:
        faults += find_missing_confirms(sender)
    return faults


def check_split(canary: AppProcess) -> dict[str, object]:
    """The bounds are wide, because the stable release takes the canary's share while that is down."""
    successes = [run for run in canary.runs() if run.has_succeeded]
    violations: dict[str, object] = {}
    for kind, senders in SPLIT_SENDERS.items():
        ports = [run.app_port for run in successes if run.x_id.startswith(senders)]
        percent = 100 * ports.count(canary.port) / len(ports)
        print(f"chaos: the canary handled {percent:.1f}% of {len(ports)} {kind}, at weight {CANARY.weight}")
        if not CANARY.weight / 5 <= percent <= CANARY.weight * 2:
            violations[f"the canary's percentage of {kind}"] = percent
    return violations


def check_failing_instance(failing: AppProcess) -> dict[str, object]:
    """This test's many attempts would hide dead letters, so count the messages that used up the default number."""
    runs = failing.runs()
    failures = Counter(run.message_id for run in runs if run.app_port == failing.port)
    exhausted_count = sum(count >= RetryPolicy().attempts for count in failures.values())
    report = f"{failures.total()} of {len(runs)} runs, and the default attempts of {exhausted_count} messages"
    print(f"chaos: the failing instance took {report}")
    # It takes its full share, about 30%, while neither of its peers is known to be healthy.
    is_contained = 0 < failures.total() < 0.15 * len(runs) and exhausted_count < 0.005 * len(runs)
    return {} if is_contained else {"the failing instance took": report}


def check_lifecycles(
    deployment: Deployment,
    pods: Sequence[ProcessPod],
    history: History,
    final_states: FinalStates,
    exemptions: Sequence[Exemption],
) -> dict[str, object]:
    """Drain the queues, print the report, and return the violations by kind."""
    app, dead_ids, dead = deployment.one.app, list[str](), list[str]()

    def count_lost() -> int:
        outcomes = count_outcomes(history, group_runs(app.runs(), APP_TIMEOUT_SECONDS), dead)
        return sum(counts["lost"] for counts in outcomes.values())

    try:
        final_states.collect()
        with suppress(TimeoutError):
            wait_for(lambda: not count_lost(), DRAIN_TIMEOUT_SECONDS, "the full drain", poll=2)
        dead_ids += [str(row["id"]) for row in list_dead_letters(deployment)]
        dead += [history.ids_by_message_id.get(key, "") for key in dead_ids]
    finally:
        for pod in pods:
            exemptions = [
                *exemptions,
                *find_store_outages(pod.sidecar),
                *find_drain_timeouts(pod.sidecar, pod.app.port),
            ]
        runs = group_runs(app.runs(), APP_TIMEOUT_SECONDS)
        jobs = {key: runs[key] for key in history.requests}
        repeats = [(key, *repeat) for key, group in jobs.items() for repeat in find_repeated_runs(group, exemptions)]
        for kind, counts in count_outcomes(history, runs, dead).items():
            print(f"chaos: {kind}: {', '.join(f'{count} {name}' for name, count in counts.items())}")
        causes = Counter(f"{how} ({fault or 'VIOLATION'})" for _, how, fault in repeats)
        print(f"chaos: jobs that ran again: {dict(causes)}")
        print(f"chaos: last job states: {dict(Counter(final_states.states.values()))}")

    def count_kills(key: str) -> int:
        return sum(each.covers(run, run.ended_at) for run in jobs.get(key, ()) for each in exemptions if each.app_port)

    all_runs = [run for group in runs.values() for run in group]
    violations = {
        "lost": count_lost(),
        "never sent": {x_id.removeprefix(CHILD_PREFIX) for x_id in list_delivered_ids(app)} - history.attempted,
        "ran again": [jobs[key] for key, _, fault in repeats if not fault][:5],
        "no final state": [(state, jobs[key]) for key, state in final_states.unfinished.items()][:5],
        "dead-lettered without repeated kills": [key for key in dead_ids if count_kills(key) < 2][:5],
        **check_limits(all_runs, exemptions),
        **check_children(all_runs, exemptions),
    }
    return {kind: examples for kind, examples in violations.items() if examples}


@pytest.mark.long
def test_no_message_is_lost_under_random_overlapping_failures(
    fault_cluster: Cluster, vhost: str, fault_redis: RedisServer, tmp_path: Path
) -> None:
    print(f"chaos: SEED={SEED} SECONDS={DURATION_SECONDS:g}")
    with deploy(
        fault_cluster.url(vhost),
        fault_redis.url,
        tmp_path / "mesh",
        settings={"retry": "50:1s", "app_timeout": f"{APP_TIMEOUT_SECONDS}s"},
    ) as deployment:
        mesh, extra_senders = deployment.mesh, deployment.start_extra_senders()
        policy = Policy("orders", split=(STABLE, CANARY), limits=tuple(LIMITS.values()))
        put_policies(mesh.registry_url, "default", policy)
        canary = deployment.start_pod(instance="canary", service_version=str(CANARY.version))
        failing = deployment.start_pod(instance="failing")
        failing.app.wait_ready().set_mode("500")
        orders = [*deployment.pods, canary, failing]
        twins = {
            name: [mesh.pod(name, app_timeout="5s") for _ in deployment.pods] for name in ("shared", "fast", "peers")
        }
        caller = mesh.sidecar("caller").wait_ready()
        deployment.shop.wait_for_instances("orders", len(orders))
        for name, pods in twins.items():
            caller.wait_for_instances(name, len(pods))
        put_policies(mesh.registry_url, "default", Policy("shared", fast_path=False))
        wait_for_call_path(caller, "shared", fast_path=False)
        with (
            call_path(mesh, caller, "fast", fast_path=True),
            call_path(mesh, caller, "peers", fast_path=True, peer_to_peer=tls.IS_SUPPORTED),
            ExitStack() as load,
        ):
            calls = {name: load.enter_context(background_load(caller, name, fixed_rate=True)) for name in twins}
            extra_senders = {name: (shop, each._replace(interval=1)) for name, (shop, each) in extra_senders.items()}
            extra_senders["slow"] = deployment.shop, SLOW_JOBS
            extra_senders["limited 0"] = deployment.shop, LIMITED_JOBS
            extra_senders["limited 1"] = deployment.shop, LIMITED_JOBS
            extra_senders["parent"] = deployment.shop, parent_target(orders)
            history = load.enter_context(deployment.load(*LOAD, extra_senders=extra_senders))
            final_states = FinalStates(history, deployment.shop, fault_redis.url)
            pod_groups = [*zip(deployment.pods, *twins.values(), strict=True), (canary,)]
            monkey = ChaosMonkey(deployment.shop, pod_groups, fault_cluster, fault_redis, final_states, SEED)
            try:
                history.wait_for_each_sender(1, timeout=90)
                print(f"chaos: seconds until the first success: {history.reset_gaps()}")
                peer_count = count_peer_messages(caller, "sent")
                with random_peer_faults(
                    [pod.sidecar for pod in twins["peers"]], is_enabled=tls.IS_SUPPORTED, seed=SEED
                ):
                    monkey.run(DURATION_SECONDS)
                peer_count = count_peer_messages(caller, "sent") - peer_count
                print(f"chaos: the caller sent {peer_count:.0f} messages on peer connections during the failures")
                history.wait_for_each_sender(3, timeout=MAX_SUCCESS_GAP_SECONDS)
            finally:
                load.close()
                for since, until, name in monkey.injected:
                    print(f"chaos fault: {since:.1f} to {until:.1f}: {name}")
                print(f"chaos: responses: {dict(history.responses)}")
                print_side_by_side(calls)
                violations = check_lifecycles(deployment, orders, history, final_states, monkey.exemptions)
        event_faults = list_event_faults(monkey, orders, senders={shop for shop, _ in extra_senders.values()})
        violations |= check_events(canary.app.runs(), history, event_faults)
        violations |= check_split(canary.app) | check_failing_instance(failing.app)
        assert not violations, str(violations)
        for sender in ORDERED_SENDERS:
            assert_in_order(history.order[sender], list_delivered_ids(deployment.one.app))
        wait_for_call_path(caller, "fast", fast_path=True)  # the caller has recovered
        wait_for_call_path(caller, "shared", fast_path=False)  # the policy has outlasted the failures
        if tls.IS_SUPPORTED:
            assert peer_count > 0
            wait_for_peer_connection(caller, "peers")
        for pods in twins.values():
            assert_no_duplicate_posts(pods[0].app)
        assert [call for each in calls.values() for call in each.calls if call.error] == []
        delivered_ids = {record.headers.get("x-id", "") for record in deployment.one.app.handled()}
    gaps = {sender: round(gap.seconds, 1) for sender, gap in history.longest_gaps.items()}
    print(f"chaos: seconds without a success, at most: {gaps}")

    def count_silence(sender: str, gap: SuccessGap) -> float:
        """Return the seconds of a gap, without broker alarms and the calls that an unhealthy app has failed.

        An alarm blocks all publishers, and clearing it can take long on a busy machine. An unhealthy app can fail
        several calls in a row, as invariant 6 allows: a caller ejects it only after five failures, and not at all
        while the failing instance is ejected, because that would be more than half of the stable release.
        """
        gap_end = gap.since + gap.seconds
        alarms = [(since, until) for since, until, name in monkey.injected if name == "broker alarm"]
        seconds = gap.seconds - sum(max(0, min(until, gap_end) - max(since, gap.since)) for since, until in alarms)
        if not sender.startswith("waited"):
            return seconds
        sent_times = sorted(history.sent_at[key] for key in delivered_ids if key.startswith(f"{sender}-"))
        failure_times = [at for at in sent_times if gap.since < at < gap_end][:-1]  # the last call ends the gap
        for since, until, name in monkey.injected:
            if name == "app unhealthy":
                seconds -= HUNG_CALL_SECONDS * sum(since < at < until for at in failure_times)
        return seconds

    too_long = {
        sender: [f"{since - gap.since:+.1f} to {until - gap.since:+.1f} s: {name}" for since, until, name in monkey.injected
                 if gap.since - MAX_SUCCESS_GAP_SECONDS < until and since < gap.since + gap.seconds]
        for sender, gap in history.longest_gaps.items() if count_silence(sender, gap) > MAX_SUCCESS_GAP_SECONDS
    }  # fmt: skip
    assert too_long == {}, f"silent for too long, and the faults around its beginning: {too_long}"
