"""Chaos test: random overlapping failures of the broker, sidecars, apps and registry, under load.

Besides the durable load, two identical services receive request-reply calls and suffer the same failures. One of them
has `fastPath`, and the test prints the failed calls of both.

`make soak SUITE=chaos SECONDS=600 SEED=7` is the long run; CI does a short one. A failure prints the seed that reproduces it.
"""

import os
import random
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TypeVar

import pytest

from tests.fault.call_paths import call_path, wait_for_fast_path
from tests.fault.deployment import deploy, wait_seconds
from tests.support.processes.load import BackgroundLoad, assert_no_duplicate_posts, background_load
from tests.support.processes.pods import ProcessPod, SidecarProcess
from tests.support.servers.rabbitmq import Cluster, Node
from tests.support.servers.redis import RedisServer

DURATION_SECONDS = float(os.environ.get("SOAK_SECONDS") or 20)
MAX_SUCCESS_GAP_SECONDS = 15.0
"""The longest time that a sender may go without a success, whatever fails."""
SEED = int(os.environ.get("SOAK_SEED") or random.randrange(10**6))

pytestmark = [pytest.mark.rabbitmq, pytest.mark.redis, pytest.mark.timeout(DURATION_SECONDS * 3 + 900)]

T = TypeVar("T")
FailureInjector = Callable[[], Callable[[], None]]
"""Injects a failure and returns a function that undoes it."""


class ChaosMonkey:
    """Injects and undoes failures. Broker failures never overlap, because a quorum needs two of three nodes.

    `services` holds the pods of each service. A pod failure hits the pod with the same index in all of them.
    """

    def __init__(
        self,
        shop: SidecarProcess,
        services: Sequence[Sequence[ProcessPod]],
        cluster: Cluster,
        redis: RedisServer,
        seed: int,
    ) -> None:
        self._shop = shop
        self._services = services
        self._cluster = cluster
        self._redis = redis
        self._random = random.Random(seed)
        self.injected: list[tuple[float, float, str]] = []
        """(start, end, name) of each failure, with times from `time.monotonic()`."""

    def run(self, seconds: float) -> None:
        until = time.monotonic() + seconds
        while time.monotonic() < until:
            broker, pod = self._inject_random(self._broker_failures()), self._inject_random(self._pod_failures())
            try:
                with pod, broker:  # the broker recovers first, because a stopping sidecar waits for it
                    wait_seconds(self._random.uniform(1, 5))
            finally:
                self._cluster.restore()
                for sidecar in (*(pod.sidecar for pods in self._services for pod in pods), self._shop):
                    sidecar.wait_ready(60)

    @contextmanager
    def _inject_random(self, injectors: dict[str, FailureInjector]) -> Iterator[None]:
        name, since = self._random.choice(sorted(injectors)), time.monotonic()
        restore = injectors[name]()
        try:
            yield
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
        }

    def _pod_failures(self) -> dict[str, FailureInjector]:
        pods = self._random.choice(list(zip(*self._services, strict=True)))
        sidecars, apps = [pod.sidecar for pod in pods], [pod.app for pod in pods]
        mode = self._random.choice(("garbage", "half", "slow", "503"))
        return {
            "nothing": lambda: _noop,
            "receiving sidecar killed": lambda: _inject_each(sidecars, SidecarProcess.kill, SidecarProcess.start),
            "receiving sidecar told to stop": lambda: _inject_each(sidecars, SidecarProcess.terminate, _restart),
            "sending sidecar killed": lambda: _inject(self._shop.kill, self._shop.start),
            "app killed": lambda: _inject_each(apps, lambda app: app.kill(), lambda app: app.start().wait_ready()),
            "app unhealthy": lambda: _inject_each(
                apps, lambda app: app.set_mode(mode), lambda app: app.set_mode("healthy")
            ),
            "redis killed": lambda: _inject(self._redis.kill, self._redis.start),
        }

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


def print_side_by_side(shared: BackgroundLoad, fast: BackgroundLoad) -> None:
    shared_failures, fast_failures = shared.count_failures(), fast.count_failures()
    rows = [("request-reply", "shared queue", "fast path"), ("calls", len(shared.calls), len(fast.calls))]
    rows += [(error, shared_failures[error], fast_failures[error]) for error in sorted(shared_failures + fast_failures)]
    for row in rows:
        print("chaos: {:<24}{:>14}{:>14}".format(*row))


@pytest.mark.long
def test_no_message_is_lost_under_random_overlapping_failures(
    fault_cluster: Cluster, vhost: str, fault_redis: RedisServer, tmp_path: Path
) -> None:
    print(f"chaos: SEED={SEED} SECONDS={DURATION_SECONDS:g}")
    with deploy(
        fault_cluster.url(vhost), fault_redis.url, tmp_path / "mesh", settings={"retry": "50:1s"}
    ) as deployment:
        mesh, extra_senders = deployment.mesh, deployment.start_extra_senders()
        twins = {name: [mesh.pod(name, app_timeout="5s") for _ in deployment.pods] for name in ("shared", "fast")}
        caller = mesh.sidecar("caller").wait_ready()
        for name, pods in twins.items():
            caller.wait_for_instances(name, len(pods))
        monkey = ChaosMonkey(deployment.shop, [deployment.pods, *twins.values()], fault_cluster, fault_redis, SEED)
        with (
            call_path(mesh, caller, "fast", fast_path=True),
            background_load(caller, "shared", fixed_rate=True) as shared_calls,
            background_load(caller, "fast", fixed_rate=True) as fast_calls,
            deployment.load(extra_senders=extra_senders) as history,
        ):
            history.wait_for_each_sender(1, timeout=90)
            print(f"chaos: seconds until the first success: {history.reset_gaps()}")
            monkey.run(DURATION_SECONDS)
            history.wait_for_each_sender(10, timeout=MAX_SUCCESS_GAP_SECONDS)
        print_side_by_side(shared_calls, fast_calls)
        wait_for_fast_path(caller, "fast")  # the policy has outlasted the failures, and the caller has recovered
        for pods in twins.values():
            assert_no_duplicate_posts(pods[0].app)
        assert [call for call in (*shared_calls.calls, *fast_calls.calls) if call.error] == []
        report = deployment.assert_guarantees(history, duplicates=True, results=False)
    print(f"chaos: {len(monkey.injected)} faults {dict(Counter(name for _, _, name in monkey.injected))}; {report}")
    gaps = {sender: round(gap.seconds, 1) for sender, gap in history.longest_gaps.items()}
    print(f"chaos: seconds without a success, at most: {gaps}")
    too_long = {
        sender: [f"{since - gap.since:+.1f} to {until - gap.since:+.1f} s: {name}" for since, until, name in monkey.injected
                 if gap.since - MAX_SUCCESS_GAP_SECONDS < until and since < gap.since + gap.seconds]
        for sender, gap in history.longest_gaps.items() if gap.seconds > MAX_SUCCESS_GAP_SECONDS
    }  # fmt: skip
    assert too_long == {}, f"silent for too long, and the faults around its beginning: {too_long}"
