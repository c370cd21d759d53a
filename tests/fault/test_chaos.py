"""All of it at once, at random: faults of the broker, the sidecars, the apps and the registry overlap, drawn from a seed, under load.
`make chaos SECONDS=600 SEED=7` is the long run; CI makes a short one. A failure prints the seed, which draws the same faults."""

import os
import random
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.fault.deployment import Deployment, deploy, lasting
from tests.support.processes.pods import Sidecar
from tests.support.servers.rabbitmq import Cluster, Node
from tests.support.servers.redis import RedisServer

SECONDS = float(os.environ.get("CHAOS_SECONDS") or 20)
MOST_SILENT = 15.0
"""Seconds in which a sender may have no success, whatever breaks meanwhile."""
SEED = int(os.environ.get("CHAOS_SEED") or random.randrange(10**6))

pytestmark = [pytest.mark.rabbitmq, pytest.mark.redis, pytest.mark.timeout(SECONDS * 3 + 900)]

Fault = Callable[[], Callable[[], None]]
"""Breaks something; what it returns mends it."""


class Monkey:
    """Breaks things and mends them: of the broker one at a time, because two of three nodes are what it promises to need."""

    def __init__(self, deployment: Deployment, cluster: Cluster, redis: RedisServer, seed: int) -> None:
        self._deployment = deployment
        self._cluster = cluster
        self._redis = redis
        self._random = random.Random(seed)
        self.faults: list[tuple[float, float, str]] = []
        """From when, until when, and which; of time.monotonic()."""

    def run(self, seconds: float) -> None:
        until = time.monotonic() + seconds
        while time.monotonic() < until:
            broker, pod = self._draw(self._of_the_broker()), self._draw(self._of_the_pods())
            try:
                with pod, broker:  # which is mended first: a sidecar that is told to stop waits for it
                    lasting(self._random.uniform(1, 5))
            finally:
                self._cluster.restore()
                self._deployment.wait_ready()

    @contextmanager
    def _draw(self, faults: dict[str, Fault]) -> Iterator[None]:
        name, since = self._random.choice(sorted(faults)), time.monotonic()
        mend = faults[name]()
        try:
            yield
        finally:
            mend()
            self.faults.append((since, time.monotonic(), name))

    def _of_the_broker(self) -> dict[str, Fault]:
        node = self._random.choice(self._cluster.nodes)
        return {
            "nothing": lambda: _nothing,
            "node killed": lambda: _then(node.kill, node.start),
            "node stopped": lambda: _then(node.stop, node.start),
            "node frozen": lambda: _then(node.pause, node.resume),
            "node cut off": lambda: _then(node.cut, node.mend),
            "majority frozen": self._freeze_most,
            "channels closed": lambda: self._close_channels(node),
        }

    def _of_the_pods(self) -> dict[str, Fault]:
        pod = self._random.choice(self._deployment.pods)
        mode = self._random.choice(("garbage", "half", "slow", "503"))
        return {
            "nothing": lambda: _nothing,
            "receiving sidecar killed": lambda: _then(pod.sidecar.kill, lambda: pod.sidecar.start()),
            "receiving sidecar told to stop": lambda: _then(pod.sidecar.terminate, lambda: _again(pod.sidecar)),
            "sending sidecar killed": lambda: _then(self._deployment.shop.kill, lambda: self._deployment.shop.start()),
            "app killed": lambda: _then(pod.app.kill, lambda: pod.app.start().wait_ready()),
            "app unwell": lambda: _then(lambda: pod.app.mode(mode), lambda: pod.app.mode("well")),
            "redis killed": lambda: _then(self._redis.kill, self._redis.start),
        }

    def _freeze_most(self) -> Callable[[], None]:
        for node in self._cluster.nodes[:2]:
            node.pause()

        def mend() -> None:
            for node in self._cluster.nodes[:2]:
                node.resume()

        return mend

    def _close_channels(self, node: Node) -> Callable[[], None]:
        node.ctl("eval", "[exit(P, kill) || P <- rabbit_channel:list_local()].")
        return _nothing


def _then(fault: Callable[[], object], mend: Callable[[], object]) -> Callable[[], None]:
    fault()

    def mended() -> None:
        mend()

    return mended


def _again(sidecar: Sidecar) -> None:
    sidecar.wait_exit()
    sidecar.start()


def _nothing() -> None:
    """There is nothing to mend."""


@pytest.mark.long
def test_everything_at_once_at_random(
    fault_cluster: Cluster, vhost: str, fault_redis: RedisServer, tmp_path: Path
) -> None:
    print(f"chaos: SEED={SEED} SECONDS={SECONDS:g}")
    with deploy(
        fault_cluster.url(vhost), fault_redis.url, tmp_path / "mesh", settings={"retry": "50:1s"}
    ) as deployment:
        monkey = Monkey(deployment, fault_cluster, fault_redis, SEED)
        with deployment.load(crowd=deployment.crowd()) as history:
            history.wait_for_each(1, within=90)
            print(f"chaos: seconds until the first success: {history.begin_silences()}")
            monkey.run(SECONDS)
            history.wait_for_each(10, within=MOST_SILENT)
        report = deployment.judge(history, duplicates=True, results=False)
    print(f"chaos: {len(monkey.faults)} faults {dict(Counter(name for _, _, name in monkey.faults))}; {report}")
    silences = {sender: round(silence.seconds, 1) for sender, silence in history.silences.items()}
    print(f"chaos: seconds without a success, at most: {silences}")
    too_long = {
        sender: [f"{since - silence.since:+.1f} to {until - silence.since:+.1f} s: {name}" for since, until, name in monkey.faults
                 if silence.since - MOST_SILENT < until and since < silence.since + silence.seconds]
        for sender, silence in history.silences.items() if silence.seconds > MOST_SILENT
    }  # fmt: skip
    assert too_long == {}, f"silent for too long, and the faults around its beginning: {too_long}"
