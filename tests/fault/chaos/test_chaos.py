"""Chaos test: random faults of nodes, the broker, Redis, sidecars and apps, under load. Its parts are in chaos/.

`make soak SUITE=chaos SECONDS=600 SEED=7` is the long run, and the extended suite does a short one. A run prints the seed
that selects its faults.
"""

import os
import pickle
import random
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from meshq.core.registry.route_policy import Policy
from tests.fault.chaos.checks import DETECTION_SECONDS, RECOVERY_SECONDS, check_final_states, check_losses
from tests.fault.chaos.history import History
from tests.fault.chaos.monkey import ChaosMonkey
from tests.fault.chaos.report import report_violations
from tests.fault.chaos.workload import CALLER_POD, Workload, build_settings
from tests.fault.peer_to_peer.faults import wait_for_peer_connection
from tests.fault.support.call_paths import call_path, wait_for_call_path
from tests.fault.support.deployment import Deployment, deploy, list_dead_letters, wait_seconds
from tests.support.registries import put_policies
from tests.support.servers.processes import wait_for
from tests.support.servers.rabbitmq import Cluster
from tests.support.servers.redis_sets import SentinelDeployment, redis_sentinel

DURATION_SECONDS = float(os.environ.get("SOAK_SECONDS") or 20)
SEED = int(os.environ.get("SOAK_SEED") or random.randrange(10**6))
SINGLE_FAULT_SHARE = 0.65
"""Single faults come first, because a worse fault would excuse most failures in the three minutes after it."""
HEALTHY_SECONDS = 10

pytestmark = [
    pytest.mark.rabbitmq,
    pytest.mark.redis,
    pytest.mark.needs_program("ss"),
    pytest.mark.timeout(DURATION_SECONDS * 3 + 900),
]


@pytest.fixture
def redis() -> Iterator[SentinelDeployment]:
    """Three servers and three Sentinels, with the chart's detection time."""
    with redis_sentinel(replica_count=2, down_after_ms=3000) as deployment:
        yield deployment


def wait_for_recovery(workload: Workload) -> None:
    """Wait for a period in which every sender succeeds, and only the failing instance returns errors."""

    def has_recovered() -> bool:
        since = time.monotonic() - HEALTHY_SECONDS
        recent = [request for request in workload.requests if request.ended_at > since and request.error != "500"]
        senders = {request.sender for request in recent}
        return senders == set(workload.senders) and not any(request.error for request in recent)

    wait_seconds(HEALTHY_SECONDS)
    wait_for(has_recovered, RECOVERY_SECONDS, description="the recovery of every sender", poll=1)


def collect_history(deployment: Deployment, workload: Workload, monkey: ChaosMonkey) -> History:
    """Wait for the accepted work to end. Whatever is left after the recovery time counts as lost or stuck."""
    requests = sorted(workload.requests, key=lambda request: request.sent_at)

    def read_history() -> History:
        workload.collect_results()
        workload.poll_unfinished_jobs()
        dead_letters = {str(row["id"]) for row in list_dead_letters(deployment)}
        return History(monkey.faults, requests, workload.read_attempts(), workload.job_states, dead_letters)

    def has_ended() -> bool:
        history = read_history()
        return all(finding.excuse for finding in (*check_losses(history), *check_final_states(history)))

    with suppress(TimeoutError):
        wait_for(has_ended, RECOVERY_SECONDS, description="the end of all work", poll=3)
    return read_history()


@pytest.mark.long
def test_no_message_is_lost_under_random_overlapping_failures(
    fault_cluster: Cluster, vhost: str, redis: SentinelDeployment, tmp_path: Path
) -> None:
    history_file = tmp_path / "history.pickle"
    print(f"chaos: SEED={SEED} SECONDS={DURATION_SECONDS:g}; the history will be in {history_file}")
    settings = build_settings("orders") | {"app_concurrency": "16"}
    with deploy(fault_cluster.url(vhost), redis.url, tmp_path / "mesh", settings=settings) as deployment:
        workload = Workload(deployment, redis)
        monkey = ChaosMonkey(workload, fault_cluster, redis, SEED)
        caller = workload.sidecars[CALLER_POD]
        put_policies(redis.url, "default", Policy("shared", fast_path=False))
        wait_for_call_path(caller, "shared", fast_path=False)
        try:
            with (
                call_path(deployment.mesh, caller, "fast", fast_path=True),
                call_path(deployment.mesh, caller, "peers", fast_path=True, peer_to_peer=True),
                workload.running(),
            ):
                started_at = time.monotonic()
                monkey.break_failing_instance()
                wait_seconds(DETECTION_SECONDS)
                monkey.run_single_faults(until=started_at + DURATION_SECONDS * SINGLE_FAULT_SHARE)
                monkey.run_overlapping_faults(until=started_at + DURATION_SECONDS)
                wait_for_recovery(workload)
        finally:
            history = collect_history(deployment, workload, monkey)
            history_file.write_bytes(pickle.dumps(history))
            violations = report_violations(history)

        assert violations == {}
        wait_for_call_path(caller, "fast", fast_path=True)  # the caller has recovered
        wait_for_call_path(caller, "shared", fast_path=False)  # the policy has outlasted the faults
        wait_for_peer_connection(caller, "peers")
