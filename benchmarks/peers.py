"""Measures more frameworks (peers) with their own harness, a directory that contains `run_peers.py`.

The harness writes next to itself, so it runs from a temporary copy. Its results are printed, but not published: nobody
could reproduce them from this repository.
"""

import json
import os
import shutil
import subprocess
import sys
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.measure import Sample
from benchmarks.rounds import BenchEnvironment, Case, Measurement, Workload
from benchmarks.vhosts import set_client_local_leaders

VHOST = "/"
"""The only virtual host that the harness supports."""

# Moleculer supports neither publisher confirms nor durable consumption, so its underlying library (amqplib) is measured
# instead.
HARNESS_CASES = {
    "sequential": ("w1", "c1", ("aiopika_plain", "nameko_rpc", "faststream_rabbit", "moleculer")),
    "concurrent": ("w1", "c32", ("aiopika_plain", "nameko_rpc", "faststream_rabbit", "moleculer")),
    "durable": ("w2", "c32", ("aiopika_plain", "nameko_rpc", "faststream_rabbit", "amqplib")),
    "batch": ("w2", "bulk100", ("aiopika_plain", "faststream_rabbit", "amqplib")),
    "drain": ("w3", "drain", ("aiopika_plain", "nameko_rpc", "faststream_rabbit", "amqplib")),
}
"""The harness's workload, case and peers for each of our workloads."""


def add_cases(workload: Workload, source: Path) -> Workload:
    """Return the workload with a case for each peer of the harness in `source`."""
    name, case, peers = HARNESS_CASES.get(workload.name, ("", "", ()))
    cases = {
        f"{peer}-quorum": Case(f"{peer} on quorum queues", partial(_prepare, source, name, case, peer))
        for peer in peers
    }
    return replace(workload, cases={**workload.cases, **cases})


@cache
def _install(source: Path, bench: BenchEnvironment) -> Path:
    """Copy the harness to a temporary directory, install its dependencies, and return the directory."""
    folder = Path(bench.stack.enter_context(TemporaryDirectory(prefix="meshq-peers-")))
    shutil.copytree(source, folder, dirs_exist_ok=True, copy_function=shutil.copyfile)
    for directory in (folder, *(path for path in folder.rglob("*") if path.is_dir())):
        directory.chmod(0o755)
    print("installing the peers", file=sys.stderr)
    run = partial(subprocess.run, cwd=folder, check=True)
    run([sys.executable, "-m", "venv", "venv"])
    run(["venv/bin/python", "-m", "pip", "install", "--quiet", "--disable-pip-version-check", "-r", "requirements.txt"])
    run(["npm", "install", "--silent", "--no-audit", "--no-fund", "--prefix", "node"])
    set_client_local_leaders(bench.cluster, VHOST)
    return folder


def _prepare(source: Path, workload: str, case: str, peer: str, bench: BenchEnvironment) -> Measurement:
    folder = _install(source, bench)
    python = str(folder / "venv" / "bin" / "python")
    env = {**os.environ, "BENCH_PY": python, "BENCH_AMQP_PORT": str(bench.cluster.nodes[0].amqp_port)}
    command = [python, "run_peers.py", workload, f"--cases={case}", f"--only={peer}:quorum", "--rounds=1", "--pause=0"]
    command += [f"--secs={bench.seconds}", f"--n={bench.count}"]

    def measure() -> Sample:
        subprocess.run(command, cwd=folder, env=env, stdout=subprocess.DEVNULL, check=True)
        row = json.loads((folder / "results" / f"{workload}.jsonl").read_text().splitlines()[-1])
        if "rate" not in row:
            log = Path(row["log"]).read_text() if "log" in row else ""
            raise RuntimeError(f"the harness failed to measure {peer}: {row['error']}\n{log}")
        cpu_us = {"broker": row["broker_cpu_s_per_1k"] * 1000, "apps": row["cpu_s_per_1k"] * 1000}
        return Sample(row["n"], row["rate"], row.get("p50_ms"), row.get("p99_ms"), cpu_us, row["host_steal_pct"])

    return measure
