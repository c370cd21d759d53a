"""`python -m benchmarks.spool`: compare the disk spool with raw file writes.

The `spool` case runs a closed loop on meshq.adapters.spool.disk with a fixed number of appends in flight. The `raw`
case is a minimal single-threaded loop: it writes records of the same size with one write each, and calls fsync after as
many records as the spool grouped into one sync in its last run. The `joined` case uses one write for the whole group,
which is not possible when records arrive one at a time.

A rate is only meaningful relative to the raw rate of the same round, so the case order is shuffled in each round and
the report shows medians of ratios.
"""

import argparse
import asyncio
import json
import os
import random
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import median
from typing import Any

import uvloop

from benchmarks.measure import BODY
from meshq.adapters.spool.disk import DiskSpool, pack_publication
from meshq.core.protocol.topology import CALLS_EXCHANGE
from meshq.interfaces import Publication, SpoolOutcome

RESULTS_DIR = Path(__file__).parent / "results"
CONCURRENCIES = (1, 8, 32, 100, 256)
WARM_UP_SECONDS = 0.2
TARGET_RATIO = 0.5
SPOOL_LIMIT_BYTES = 8 * 2**30
PUBLICATION = Publication(
    CALLS_EXCHANGE, "orders.v1.work", BODY, "0123456789abcdef0123456789abcdef", "call", "shop.results"
)


@dataclass
class Sample:
    case: str
    concurrency: int
    rate: float
    """Records per second."""
    group: float
    """Mean number of records per fsync."""
    cpu_us: float
    """CPU time per record, in microseconds, for both threads together."""
    round: int = 0


def measure_spool(directory: Path, concurrency: int, seconds: float) -> Sample:
    return uvloop.run(_measure_spool(directory, concurrency, seconds))


async def _measure_spool(directory: Path, concurrency: int, seconds: float) -> Sample:
    disk_spool = DiskSpool(directory, SPOOL_LIMIT_BYTES)
    loop = asyncio.get_running_loop()
    written, groups, in_flight, keep_running = 0, 0, 0, True
    finished = asyncio.Event()

    def on_done(result: SpoolOutcome) -> None:
        nonlocal written, in_flight
        assert result is SpoolOutcome.WRITTEN, result
        written += 1
        if keep_running:
            disk_spool.append(PUBLICATION, on_done)
        else:
            in_flight -= 1
            if not in_flight:
                finished.set()

    def stop() -> None:
        nonlocal keep_running
        keep_running = False

    on_written = disk_spool._on_written

    def count_sync(*outcome: Any) -> None:
        nonlocal groups
        groups += 1
        on_written(*outcome)

    disk_spool._on_written = count_sync  # type: ignore[method-assign]
    try:
        for duration in (WARM_UP_SECONDS, seconds):
            finished.clear()
            in_flight, written, groups, keep_running = concurrency, 0, 0, True
            loop.call_later(duration, stop)
            started_at, cpu = time.perf_counter(), time.process_time()
            for _ in range(concurrency):
                disk_spool.append(PUBLICATION, on_done)
            await finished.wait()
            elapsed, cpu_used = time.perf_counter() - started_at, time.process_time() - cpu
    finally:
        await disk_spool.close()
    return Sample("spool", concurrency, written / elapsed, written / groups, cpu_used * 1e6 / written)


def measure_raw_writes(directory: Path, group: int, seconds: float) -> Sample:
    return _measure_writes(
        "raw", directory, group, seconds, lambda fd, records: [os.write(fd, record) for record in records]
    )


def measure_joined_writes(directory: Path, group: int, seconds: float) -> Sample:
    return _measure_writes("joined", directory, group, seconds, lambda fd, records: os.write(fd, b"".join(records)))


def _measure_writes(
    case: str, directory: Path, group: int, seconds: float, write: Callable[[int, list[bytes]], object]
) -> Sample:
    records = [pack_publication(PUBLICATION)] * group
    fd = os.open(directory / "raw", os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
    try:
        for duration in (WARM_UP_SECONDS, seconds):
            written = 0
            started_at, cpu = time.perf_counter(), time.process_time()
            end = started_at + duration
            while (now := time.perf_counter()) < end:
                write(fd, records)
                os.fsync(fd)
                written += group
            elapsed, cpu_used = now - started_at, time.process_time() - cpu
    finally:
        os.close(fd)
    return Sample(case, 0, written / elapsed, group, cpu_used * 1e6 / written)


def run_rounds(round_count: int, seconds: float, folder: Path | None, seed: int = 7) -> list[Sample]:
    """Run every case at every concurrency, in a different order each round.

    The cases of one concurrency run back to back. `folder` selects the disk.
    """
    samples: list[Sample] = []
    groups = {concurrency: concurrency for concurrency in CONCURRENCIES}
    for round_index in range(round_count):
        rng = random.Random(seed + round_index)
        pairs = [
            (case, concurrency)
            for concurrency in rng.sample(CONCURRENCIES, len(CONCURRENCIES))
            for case in rng.sample((measure_spool, measure_raw_writes, measure_joined_writes), 3)
        ]
        for case, concurrency in pairs:
            with tempfile.TemporaryDirectory(dir=folder) as directory:
                sample = case(Path(directory), concurrency if case is measure_spool else groups[concurrency], seconds)
            if case is measure_spool:
                groups[concurrency] = round(sample.group)
            sample.concurrency, sample.round = concurrency, round_index
            samples.append(sample)
            print(
                f"round {round_index + 1}/{round_count}  {sample.case} at {concurrency}: {sample.rate:,.0f}/s",
                file=sys.stderr, flush=True,
            )  # fmt: skip
    return samples


def format_table(samples: list[Sample]) -> str:
    baseline_rates = {(s.case, s.round, s.concurrency): s.rate for s in samples}
    rows = [
        "| concurrency | spool/s | × raw (range) | × joined | records per sync | raw/s | joined/s | CPU µs: spool, raw |",
        "|---|---|---|---|---|---|---|---|",
    ]
    for concurrency in CONCURRENCIES:
        spool_samples = [s for s in samples if (s.case, s.concurrency) == ("spool", concurrency)]
        ratios = [s.rate / baseline_rates["raw", s.round, concurrency] for s in spool_samples]
        joined_ratios = [s.rate / baseline_rates["joined", s.round, concurrency] for s in spool_samples]
        rates = {
            case: median(s.rate for s in samples if (s.case, s.concurrency) == (case, concurrency)) for case in CASES
        }
        cpu = {
            case: median(s.cpu_us for s in samples if (s.case, s.concurrency) == (case, concurrency)) for case in CASES
        }
        rows.append(
            f"| {concurrency} | {rates['spool']:,.0f} | {median(ratios):.2f} ({min(ratios):.2f}-{max(ratios):.2f}) "
            f"| {median(joined_ratios):.2f} | {median(s.group for s in spool_samples):.0f} | {rates['raw']:,.0f} | {rates['joined']:,.0f} "
            f"| {cpu['spool']:.1f}, {cpu['raw']:.1f} |"
        )
    return "\n".join(rows)


CASES = ("spool", "raw", "joined")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.spool", description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=1.0)
    parser.add_argument(
        "--folder", type=Path, help="a directory on the disk to measure (default: the temporary directory)"
    )
    parser.add_argument("--seed", type=int, default=7)
    arguments = parser.parse_args()
    samples = run_rounds(arguments.rounds, arguments.seconds, arguments.folder, arguments.seed)
    RESULTS_DIR.mkdir(exist_ok=True)
    file = RESULTS_DIR / f"spool-{time.strftime('%Y%m%d-%H%M%S')}.json"
    file.write_text(json.dumps([asdict(sample) for sample in samples], indent=1))
    print(f"{format_table(samples)}\n\ntarget: {TARGET_RATIO} × raw")
    print(f"\nwritten to {file.relative_to(Path.cwd()) if file.is_relative_to(Path.cwd()) else file}")


if __name__ == "__main__":
    main()
