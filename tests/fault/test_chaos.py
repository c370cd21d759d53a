"""Chaos test: random overlapping failures of the broker, sidecars, apps and registry, under load.

`make chaos SECONDS=600 SEED=7` is the long run; CI does a short one. A failure prints the seed that reproduces it.
"""

import os
import random
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.fault.deployment import Deployment, deploy, wait_seconds
from tests.support.processes.pods import SidecarProcess
from tests.support.servers.rabbitmq import Cluster, Node
from tests.support.servers.redis import RedisServer

DURATION_SECONDS = float(os.environ.get("CHAOS_SECONDS") or 20)
MAX_SUCCESS_GAP_SECONDS = 15.0
"""The longest time that a sender may go without a success, whatever fails."""
SEED = int(os.environ.get("CHAOS_SEED") or random.randrange(10**6))

pytestmark = [pytest.mark.rabbitmq, pytest.mark.redis, pytest.mark.timeout(DURATION_SECONDS * 3 + 900)]

FailureInjector = Callable[[], Callable[[], None]]
"""Injects a failure and returns a function that undoes it."""


class ChaosMonkey:
    """Injects and undoes failures. Broker failures never overlap, because a quorum needs two of three nodes."""

    def __init__(self, deployment: Deployment, cluster: Cluster, redis: RedisServer, seed: int) -> None:
        self._deployment = deployment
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
                self._deployment.wait_ready()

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
        pod = self._random.choice(self._deployment.pods)
        mode = self._random.choice(("garbage", "half", "slow", "503"))
        return {
            "nothing": lambda: _noop,
            "receiving sidecar killed": lambda: _inject(pod.sidecar.kill, lambda: pod.sidecar.start()),
            "receiving sidecar told to stop": lambda: _inject(pod.sidecar.terminate, lambda: _restart(pod.sidecar)),
            "sending sidecar killed": lambda: _inject(
                self._deployment.shop.kill, lambda: self._deployment.shop.start()
            ),
            "app killed": lambda: _inject(pod.app.kill, lambda: pod.app.start().wait_ready()),
            "app unwell": lambda: _inject(lambda: pod.app.set_mode(mode), lambda: pod.app.set_mode("well")),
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


def _restart(sidecar: SidecarProcess) -> None:
    sidecar.wait_exit()
    sidecar.start()


def _noop() -> None:
    """Undo a failure that needs no cleanup."""


@pytest.mark.long
def test_no_message_is_lost_under_random_overlapping_failures(
    fault_cluster: Cluster, vhost: str, fault_redis: RedisServer, tmp_path: Path
) -> None:
    print(f"chaos: SEED={SEED} SECONDS={DURATION_SECONDS:g}")
    with deploy(
        fault_cluster.url(vhost), fault_redis.url, tmp_path / "mesh", settings={"retry": "50:1s"}
    ) as deployment:
        monkey = ChaosMonkey(deployment, fault_cluster, fault_redis, SEED)
        with deployment.load(extra_senders=deployment.start_extra_senders()) as history:
            history.wait_for_each_sender(1, timeout=90)
            print(f"chaos: seconds until the first success: {history.reset_gaps()}")
            monkey.run(DURATION_SECONDS)
            history.wait_for_each_sender(10, timeout=MAX_SUCCESS_GAP_SECONDS)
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
