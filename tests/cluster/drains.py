"""Drains nodes under the load of `app.py traffic`, and reads what has happened from the pods' logs.

An evicted pod takes its logs with it, so they are copied while it runs. Times are Unix seconds, on which the nodes and
this machine must agree.
"""

import json
import math
import subprocess
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from datetime import datetime
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from tests.cluster.app import CANCELLED_JOB_DELAY_SECONDS, JOB_SECONDS
from tests.cluster.commands import TIMEOUT_SECONDS, get_name, kubectl, list_pods, meshq, wait_for, wait_for_rollouts
from tests.cluster.installations import MESHQ, NAMESPACES
from tests.cluster.workloads import SHOP

EXPECTED_STATUSES = {"call": 200, "keyed call": 200, "job": 202, "delayed job": 202, "cancellation": 204}
MAX_EXAMPLES = 10


class Event(NamedTuple):
    """The outcome of a request, or the start or end of a job's attempt."""

    kind: str
    key: str
    pod: str
    at: float
    status: int = 0
    """0 if the request got no response."""
    seconds: float = 0.0
    body: str = ""

    def __repr__(self) -> str:
        outcome = f"{self.status} after {self.seconds:.1f} s {self.body}" if self.seconds else ""
        return f"{_format_time(self.at)} {self.pod} {self.kind} {self.key} {outcome}"


class RedisFailover(NamedTuple):
    at: float
    running_count: int
    """The jobs that were running then, in pods that were not evicted with the primary."""
    cancelled_count: int
    """The jobs whose cancellation the old primary had stored, and that became due under the new one."""


class DrainHistory:
    """Copies the log of every pod to `directory` until `undo` closes."""

    def __init__(self, directory: Path, undo: ExitStack) -> None:
        self._directory = directory
        self._undo = undo
        self._evicted_at: dict[str, float] = {}
        self._started_at = time.time()
        self._follow_new_pods()

    def drain(self, node: str) -> str:
        """Drain a node, wait until all its pods are replaced, and return a description."""
        pods = [get_name(pod) for pod in list_pods(MESHQ) + list_pods(SHOP) if pod["spec"]["nodeName"] == node]
        started_at = time.time()
        self._evicted_at |= dict.fromkeys(pods, started_at)
        try:
            kubectl("drain", node, "--ignore-daemonsets", "--delete-emptydir-data", f"--timeout={TIMEOUT_SECONDS}s")
        finally:
            kubectl("uncordon", node)
        wait_for_rollouts(*NAMESPACES)
        self._follow_new_pods()
        return f"{_format_time(started_at)} {node}: replaced {', '.join(pods)} in {time.time() - started_at:.0f} s"

    def wait_for_cancelled_jobs(self) -> None:
        """Wait until cancelled jobs are becoming due."""
        wait_for(lambda: self._count_cancelled_jobs_due(time.time(), time.time() + 1), "cancelled jobs to become due")

    # --- logs ---------------------------------------------------------------------------------------------------------

    def _follow_new_pods(self) -> None:
        for namespace in (MESHQ, SHOP):
            for pod in list_pods(namespace):
                path = self._directory / f"{get_name(pod)}.{pod['metadata']['uid'][:8]}.log"
                if path.exists():
                    continue
                options = ("--follow", "--timestamps", "--all-containers")
                with path.open("w") as output:
                    process = subprocess.Popen(
                        ("kubectl", "logs", "-n", namespace, get_name(pod), *options), stdout=output
                    )
                self._undo.callback(process.wait)
                self._undo.callback(process.terminate)

    def _find_lines(self, pod_prefix: str, text: str) -> list[tuple[float, str]]:
        """Return the time and the message of each complete line that contains `text`, oldest first."""
        found = []
        for path in self._directory.glob(f"{pod_prefix}*.log"):
            for line in path.read_text().split("\n")[:-1]:
                if text in line:
                    timestamp, _, message = line.partition(" ")
                    found.append((datetime.fromisoformat(timestamp).timestamp(), message))
        return sorted(found)

    def _list_events(self, pod_prefix: str, kind: str) -> list[Event]:
        return [Event(**json.loads(message)) for _, message in self._find_lines(pod_prefix, f'{{"kind": "{kind}"')]

    def _get_requests(self, kind: str) -> dict[str, Event]:
        """Return the last event of each request, by key."""
        return {event.key: event for event in self._list_events("traffic", kind)}

    def _list_starts(self) -> list[Event]:
        submitted = self._get_requests("job") | self._get_requests("delayed job")  # `orders` may predate this test
        return [start for start in self._list_events("orders", "start") if start.key in submitted]

    def _get_cancelled_jobs(self) -> dict[str, Event]:
        return {key: event for key, event in self._get_requests("cancellation").items() if event.status == 204}

    def _count_cancelled_jobs_due(self, since: float, until: float) -> int:
        jobs = self._get_requests("delayed job")
        keys = [key for key, event in self._get_cancelled_jobs().items() if event.at < since and key in jobs]
        return sum(since < jobs[key].at + CANCELLED_JOB_DELAY_SECONDS < until for key in keys)

    # --- findings -----------------------------------------------------------------------------------------------------

    def list_failed_requests(self) -> list[Event]:
        requests = [event for kind in EXPECTED_STATUSES for event in self._get_requests(kind).values()]
        return [event for event in requests if event.status != EXPECTED_STATUSES[event.kind]]

    def list_unfinished_jobs(self) -> list[Event]:
        finished = {end.key for end in self._list_events("orders", "end")}
        return [job for job in self._get_requests("job").values() if job.status == 202 and job.key not in finished]

    def list_cancelled_starts(self) -> list[Event]:
        cancelled = self._get_cancelled_jobs()
        return [start for start in self._list_starts() if start.key in cancelled]

    def list_stale_instances(self) -> list[str]:
        """Return the registered instances of evicted pods. A sidecar that stops in time deregisters."""
        instances = json.loads(meshq("instances", "--all-namespaces", "--output=json"))
        return [instance["id"] for instance in instances if instance["id"].startswith(tuple(self._evicted_at))]

    def _list_repeats(self) -> list[tuple[Event, Event]]:
        starts = sorted(self._list_starts(), key=lambda start: (start.key, start.at))
        return [(earlier, later) for earlier, later in pairwise(starts) if earlier.key == later.key]

    def list_needless_repeats(self) -> list[tuple[Event, Event]]:
        """Return the consecutive starts of a job, unless the first one's pod was evicted during its attempt."""
        ended_at = {(end.key, end.pod): end.at for end in self._list_events("orders", "end")}
        needless = []
        for earlier, later in self._list_repeats():
            ran_alone_until = min(later.at, ended_at.get((earlier.key, earlier.pod), math.inf))
            if self._evicted_at.get(earlier.pod, math.inf) > ran_alone_until:
                needless.append((earlier, later))
        return needless

    def list_redis_failovers(self) -> list[RedisFailover]:
        jobs = self._get_requests("job")
        starts = [start for start in self._list_starts() if start.key in jobs]
        failovers = []
        for at, _ in self._find_lines("meshq-redis", "+promoted-slave"):
            if at < self._started_at:  # the pods may predate this test
                continue
            surviving = [start for start in starts if self._evicted_at.get(start.pod, math.inf) > at]
            running_count = sum(start.at < at < start.at + JOB_SECONDS for start in surviving)
            cancelled_count = self._count_cancelled_jobs_due(at, math.inf)
            failovers.append(RedisFailover(at, running_count, cancelled_count))
        return failovers

    def summarize(self) -> Iterator[str]:
        for failover in self.list_redis_failovers():
            yield (
                f"{_format_time(failover.at)} Redis failed over while {failover.running_count} jobs ran on other "
                f"nodes and {failover.cancelled_count} cancelled jobs were not due yet"
            )
        for kind in EXPECTED_STATUSES:
            requests = self._get_requests(kind).values()
            statuses = dict(Counter(request.status for request in requests))
            slowest = max([request.seconds for request in requests], default=0.0)
            yield f"{kind}s by status: {statuses}; the slowest took {slowest:.1f} s"
        yield f"job starts: {len(self._list_starts())}, of which {len(self._list_repeats())} were repeats"
        for title, findings in (
            ("failed requests", self.list_failed_requests()),
            ("starts of cancelled jobs", self.list_cancelled_starts()),
            ("repeats without an eviction", self.list_needless_repeats()),
        ):
            yield "\n  ".join([f"{title}: {len(findings)}", *map(repr, findings[:MAX_EXAMPLES])])


def _format_time(at: float) -> str:
    return time.strftime("%H:%M:%S", time.gmtime(at))
