"""Measures other frameworks (peers) with their own harness, a directory that contains `run_peers.py`.

The harness is copied to a temporary directory and run against the benchmark's cluster, interleaved with meshq's cases.
"""

import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from benchmarks.measure import Sample
from tests.support.servers.rabbitmq import Cluster

QUEUE_TYPE = "quorum"
VHOST = "/"
"""The only virtual host that the harness supports."""


class Workload(NamedTuple):
    """The workload and case of the peer harness that correspond to one of meshq's case groups."""

    name: str
    peers: tuple[str, ...]
    case: str = ""
    concurrency: int | None = None
    """Number of messages in flight, or None to take it from the harness's result."""


# Moleculer supports neither publisher confirms nor durable consumption, so its underlying library (amqplib) is measured
# instead.
WORKLOADS = {
    "calls": Workload("w1", ("aiopika_plain", "nameko_rpc", "faststream_rabbit", "moleculer")),
    "durable": Workload("w2", ("aiopika_plain", "nameko_rpc", "faststream_rabbit", "amqplib"), "c32", 32),
    "batch": Workload("w2", ("aiopika_plain", "faststream_rabbit", "amqplib"), "bulk100", 100),
    "drain": Workload("w3", ("aiopika_plain", "nameko_rpc", "faststream_rabbit", "amqplib"), "drain", 1),
}
PEER_NAMES = frozenset(peer for workload in WORKLOADS.values() for peer in workload.peers)


class PeerHarness:
    def __init__(self, folder: Path, python: Path, cluster: Cluster) -> None:
        self._folder = folder
        self._env = {
            **os.environ,
            "BENCH_PY": str(python),
            "BENCH_AMQP_PORT": str(cluster.nodes[0].amqp_port),
        }
        self._rounds = 0

    def run(self, group: str, peer: str, seconds: float, count: int) -> Iterator[Sample]:
        """Run one round of a peer's workload. `count` is the number of messages for drain workloads."""
        workload = WORKLOADS[group]
        self._rounds += 1
        run_name = f"{peer}-{self._rounds}"
        command = [
            self._env["BENCH_PY"],
            "run_peers.py",
            workload.name,
            "--rounds",
            "1",
            "--only",
            f"{peer}:{QUEUE_TYPE}",
        ]
        command += ["--secs", str(seconds), "--n", str(count), "--out", run_name]
        command += ["--cases", workload.case] if workload.case else []
        log = self._folder / "logs" / f"{run_name}.log"
        log.parent.mkdir(exist_ok=True)
        with log.open("w") as output:
            subprocess.run(command, cwd=self._folder, env=self._env, stdout=output, stderr=output, check=False)
        results = self._folder / "results" / f"{run_name}.jsonl"
        for line in results.read_text().splitlines() if results.exists() else ():
            row = json.loads(line)
            # The harness queries the management API on a port of its own choosing, and records "? ..." if that fails.
            degraded_queues = [queue for queue in row.get("degraded", ()) if not queue.startswith("?")]
            if "rate" not in row or degraded_queues:
                print(
                    f"{peer}: no result ({row.get('error') or f'members missing in {degraded_queues}'})",
                    file=sys.stderr,
                )
                continue
            cpu = {**row["cpu_by_role"], "broker": row["broker_cpu_s_per_1k"]}
            yield Sample(
                peer,
                workload.concurrency or row["conc"],
                row["rate"],
                row.get("p50_ms"),
                row.get("p99_ms"),
                cpu,
                row["rss_mb"],
                row["host_steal_pct"],
                group,
            )


@contextmanager
def prepare_harness(source: Path, cluster: Cluster) -> Iterator[PeerHarness]:
    """Copy the harness to a temporary directory and install its dependencies."""
    folder = Path(tempfile.mkdtemp(prefix="meshq-peers-"))
    try:
        shutil.copytree(source, folder, dirs_exist_ok=True, copy_function=shutil.copyfile)
        for directory in (folder, *(p for p in folder.rglob("*") if p.is_dir())):
            directory.chmod(0o755)
        print("installing the peers", file=sys.stderr)
        subprocess.run([sys.executable, "-m", "venv", folder / "venv"], check=True)
        python = folder / "venv" / "bin" / "python"
        requirements = folder / "requirements.txt"
        subprocess.run([python, "-m", "pip", "install", "--quiet", "-r", requirements], check=True)
        subprocess.run(["npm", "install", "--silent", "--no-audit", "--no-fund"], cwd=folder / "node", check=True)
        yield PeerHarness(folder, python, cluster)
    finally:
        shutil.rmtree(folder, ignore_errors=True)
