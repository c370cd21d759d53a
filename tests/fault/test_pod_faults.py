"""Nothing is lost while an app, a sidecar, the registry, a clock or a disk fails: each test is one fault, under load."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.fault.deployment import TARGETS, Deployment, deploy, wait_kept
from tests.fault.durable_load import SELDOM
from tests.support.servers.faketime import SteppedClock
from tests.support.servers.processes import wait_for
from tests.support.servers.rabbitmq import Cluster
from tests.support.servers.redis import RedisServer

pytestmark = [pytest.mark.rabbitmq, pytest.mark.redis, pytest.mark.long]


@pytest.fixture
def deployment(broker_url: str, redis_url: str, tmp_path: Path) -> Iterator[Deployment]:
    with deploy(broker_url, redis_url, tmp_path / "mesh") as found:
        yield found


# --- sidecars -------------------------------------------------------------------------------------------------------------


def test_the_receiving_sidecars_killed_again_and_again(deployment: Deployment) -> None:
    """Before and after the app has answered, before and after the acknowledgement: wherever it happens to be."""
    with deployment.load() as history:
        for _ in range(3):
            for pod in deployment.pods:
                pod.sidecar.kill()
                history.wait_for_more(15)
                pod.sidecar.start().wait_ready()
                deployment.wait_delivered(15)
    deployment.judge(history, duplicates=True)


def test_the_sending_sidecar_killed_again_and_again(deployment: Deployment) -> None:
    """Before and after the confirm: a message whose sender got no answer may have been sent, one that was accepted is."""
    with deployment.load() as history:
        for _ in range(5):
            deployment.shop.kill()
            deployment.shop.start().wait_ready()
            history.wait_for_more(25)
    report = deployment.judge(history, duplicates=False)
    assert report.attempted > report.acknowledged


def test_sidecars_told_to_stop_under_load(deployment: Deployment) -> None:
    """SIGTERM loses nothing, gives nothing twice, burns no attempt, buries nothing, and ends in time."""
    with deployment.load() as history:
        for _ in range(3):
            for pod in deployment.pods:
                pod.sidecar.terminate()
                assert pod.sidecar.wait_exit() == 0
                pod.sidecar.start().wait_ready()
                deployment.wait_delivered(15)
    deployment.judge(history, duplicates=False)
    assert {record.headers["meshq-attempt"] for record in deployment.one.app.handled()} == {"1"}


# --- apps -----------------------------------------------------------------------------------------------------------------


def test_apps_killed(deployment: Deployment) -> None:
    with deployment.load() as history:
        for _ in range(2):
            for pod in deployment.pods:
                pod.app.kill()
                history.wait_for_more(40)
                pod.app.start().wait_ready()
                deployment.wait_delivered(30)
    deployment.judge(history, duplicates=True)


@pytest.mark.parametrize("mode", ["503", "garbage", "slow", "half", "500"])
def test_apps_that_do_not_answer_well(deployment: Deployment, mode: str) -> None:
    """What they fail is tried again, in the broker; the circuit opens where the app itself is unwell."""
    with deployment.load() as history:
        for app in deployment.apps:
            app.mode(mode)
        history.wait_for_more(40)
        for app in deployment.apps:
            app.mode("well")
        deployment.wait_delivered(40)
    deployment.judge(history, duplicates=True)


def test_pods_lost_with_their_nodes(deployment: Deployment) -> None:
    """App and sidecar at once, until there is a pod in their place."""
    with deployment.load() as history:
        for _ in range(2):
            for pod in deployment.pods:
                pod.kill()
                history.wait_for_more(40)
                pod.app.start().wait_ready()
                pod.sidecar.start().wait_ready()
                deployment.wait_delivered(30)
    deployment.judge(history, duplicates=True)


# --- what they stand on ---------------------------------------------------------------------------------------------------


def test_redis_killed_for_some_seconds(broker_url: str, fault_redis: RedisServer, tmp_path: Path) -> None:
    """Nothing waits for it; it comes back empty, and results that came meanwhile are there."""
    with deploy(broker_url, fault_redis.url, tmp_path / "mesh") as deployment:
        with deployment.load() as history:
            fault_redis.kill()
            deployment.shop.wait(lambda: deployment.shop.metric("registry_stale") == 1, "the registry missed")
            history.wait_for_more(200)
            deployment.wait_delivered(100)
            fault_redis.start()
            deployment.shop.wait(lambda: deployment.shop.metric("registry_stale") == 0, "the registry found again", 60)
            history.wait_for_more(50)
        deployment.judge(history, duplicates=False)


def test_the_clocks_of_pods_stepped_by_an_hour(broker_url: str, redis_url: str, tmp_path: Path) -> None:
    """Forwards in one, backwards in the other, and back."""
    clocks = [SteppedClock(tmp_path / name) for name in ("orders.clock", "shop.clock")]
    with deploy(
        broker_url,
        redis_url,
        tmp_path / "mesh",
        environment=clocks[0].environment,
        shop_environment=clocks[1].environment,
    ) as deployment:
        with deployment.load() as history:
            for hour in (3600, -3600, 0):
                clocks[0].step(hour)
                clocks[1].step(-hour)
                history.wait_for_more(60)
                answer = deployment.shop.call("orders@1", "/work", "POST", {"Meshq-Timeout": "5s"}, b"x")
                assert answer.status == 200, answer
        deployment.judge(history, duplicates=False)


# --- the spool ------------------------------------------------------------------------------------------------------------


def test_what_the_spool_took_while_the_broker_was_away_arrives_in_order(
    fault_cluster: Cluster, vhost: str, redis_url: str, tmp_path: Path
) -> None:
    """Through a restart of the sidecar that holds it."""
    spool = {"spool_dir": str(tmp_path / "spool")}
    seldom = [
        target._replace(between=SELDOM) for target in TARGETS
    ]  # or what comes could be more than the spool gives away
    with deploy(fault_cluster.url(vhost), redis_url, tmp_path / "mesh", shop=spool) as deployment:
        with deployment.load(*seldom) as history:
            wait_kept(fault_cluster, vhost)
            fault_cluster.lose_power()
            deployment.shop.wait(lambda: deployment.shop.metric("spool_messages") >= 50, "50 messages in the spool", 90)
            deployment.shop.kill()
            deployment.shop.start()
            wait_for(lambda: deployment.shop.checks(), 60, "the shop's sidecar")
            assert deployment.shop.metric("spool_messages") >= 50
            history.wait_for_more(20)
            fault_cluster.start()
            fault_cluster.wait_healthy()
            deployment.shop.wait(lambda: deployment.shop.metric("spool_messages") == 0, "the spool empty", 90)
            history.wait_for_more(20)
        deployment.judge(history, duplicates=True)
