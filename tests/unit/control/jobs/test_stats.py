"""Job statistics: what `GET /v1/job-stats` and `meshq stat` report from the job history."""

import asyncio
from collections.abc import Iterable
from itertools import product
from typing import Any

import pytest

from meshq.control.api.authorization import ApiAccessRules
from meshq.control.jobs import stats as job_stats
from meshq.core.delivery.retention import RetentionLimits
from meshq.core.jobs.record import JobRecord, JobState
from meshq.core.jobs.stats import JobStats, StatsByPattern, sample_job
from meshq.core.jobs.updates import Accept, Report
from meshq.core.protocol import dead_letters
from tests.support.harness import Harness


def about(seconds: float) -> Any:
    return pytest.approx(seconds, rel=0.1, abs=0.05)


async def get_stats(harness: Harness, query: str = "") -> Any:
    return (await harness.control(f"GET /v1/job-stats?{query}")).json()


async def add_succeeded_job(harness: Harness, service: str = "ocr", major: int = 1) -> None:
    report = Report(state=JobState.SUCCEEDED, created_ms=harness.now_ms, path="/scan", major=major)
    await harness.store.jobs.update_jobs(service, "shop", {f"{harness.now_ms}-{major}": report})


def count_by_pattern(paths: Iterable[str]) -> dict[str, int]:
    groups = StatsByPattern()
    groups.add((sample_job(JobRecord(path=path)), 1) for path in paths)
    return {pattern: stats.states.total() for pattern, _, stats in groups.list_busiest_first()}


async def test_stat_shows_the_jobs_of_a_service_that_has_been_quiet_for_over_a_minute(harness: Harness) -> None:
    ocr, shop = await harness.start("ocr", MESHQ_APP_CONCURRENCY="1"), await harness.start_client("shop")
    ocr.app.respond_with(200, after=2)
    for number in range(3):
        await shop.send("ocr", f"POST /scan/{number}")
    await asyncio.sleep(10)
    ocr.app.respond_with(422, after=2)
    await shop.send("ocr", "POST /scan/3")
    await shop.send("ocr", "POST /scan/4", headers={"Meshq-Delay": "1h"})
    await asyncio.sleep(80)

    *_, caption, _, cells = (await harness.cli("stat", "ocr")).out.splitlines()
    (row,) = (await harness.cli("stat", "ocr", "--since=1h", "-o", "json")).json()["paths"]

    assert caption.startswith("Jobs created in the last 24h.")
    assert cells.split()[:8] == ["ocr", "/scan/*", "5", "1", "3", "1", "0", "75.0%"]
    assert (row["waitSeconds"]["p95"], row["durationSeconds"]["p50"]) == (about(4), about(2))
    assert "found no jobs created in the last 1m" in (await harness.cli("stat", "--since=1m")).err
    assert "found no jobs created in the last 61s" in (await harness.cli("stat", "--since=1m1s")).err


async def test_job_counts_once_and_its_wait_excludes_its_delay_retries_and_replay(harness: Harness) -> None:
    ocr, shop = await harness.start("ocr", MESHQ_RETRY="2:10s"), await harness.start_client("shop")
    ocr.app.respond_with(500)
    await ocr.api("POST /v1/self/pause", json={})
    await shop.send("ocr", headers={"Meshq-Delay": "20s"})
    await asyncio.sleep(25)
    await ocr.api("POST /v1/self/resume", json={})
    await asyncio.sleep(30)
    (failed,) = (await get_stats(harness))["paths"]
    ocr.app.respond_with(200, after=1)
    await harness.control("POST /v1/dead/ocr.v1/replay", json={"all": True})
    await asyncio.sleep(5)

    (row,) = (await get_stats(harness))["paths"]

    assert (failed["jobs"], failed["successRate"], row["jobs"], row["successRate"]) == (1, 0, 1, 1)
    assert (row["waitSeconds"]["p99"], row["durationSeconds"]["p99"]) == (about(5), about(1))


async def test_stat_selects_jobs_by_service_namespace_and_major_version(harness: Harness) -> None:
    for service, major in (("ocr_shop", 1), ("ocr_shop", 2), ("mail_shop", 1), ("ocr_staging", 1)):
        await add_succeeded_job(harness, service, major)

    for words, count in {"": 4, "-n shop": 3, "ocr.shop": 2, "ocr.shop@2": 1, "ocr -A": 3, "ocr@1 -A": 2}.items():
        body = (await harness.cli("stat", *words.split(), "--since=1h", "-o", "json")).json()
        assert sum(row["jobs"] for row in body["paths"]) == count, words


async def test_statistics_report_a_history_that_covers_less_than_the_period(harness: Harness) -> None:
    harness.retention = RetentionLimits(max_finished_jobs=1, min_finished_jobs=1)
    harness.store = harness.connect_store()
    await get_stats(harness)
    for _ in range(2):
        await asyncio.sleep(60)
        await add_succeeded_job(harness)

    complete, partial = await get_stats(harness, "since=30s"), await get_stats(harness, "since=1h")

    assert (complete["incomplete"], complete["completeSince"]) == ([], complete["since"])
    assert partial["since"] < partial["completeSince"] < complete["since"]
    assert partial["incomplete"] == [
        "The job history covers only the last 2m: the mesh started then, or Redis lost data.",
        "The statistics of ocr are complete only for the last 1m: older finished jobs were evicted to make room.",
    ]
    assert "evicted" in (await harness.cli("stat")).out


async def test_backlog_beyond_the_scan_limit_is_reported_and_hides_no_finished_job(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(job_stats, "MAX_SCANNED_JOBS", 1000)
    await add_succeeded_job(harness)
    backlog = {f"j{number}": Accept(created_ms=harness.now_ms, path="/scan") for number in range(1001)}
    await harness.store.jobs.update_jobs("ocr", "shop", backlog)

    body = await get_stats(harness)

    assert [(row["pending"], row["succeeded"]) for row in body["paths"]] == [(1000, 1)]
    assert "too many" in body["incomplete"][-1]


async def test_stat_without_the_operator_token_shows_no_paths(harness: Harness) -> None:
    harness.control_options["access"] = ApiAccessRules("mesh", operator_token="operators")
    await harness.start("ocr")
    await add_succeeded_job(harness)

    result = await harness.cli("stat")

    assert (result.code, "ocr" in result.out, "/scan" in result.out) == (0, True, False)
    assert "job statistics are not shown" in result.err
    assert (await harness.cli("stat", "--since=1h")).code != 0


def test_job_that_has_crashed_its_instances_has_no_duration() -> None:
    stats = JobStats()
    # The last holder has taken the lease only to dead-letter the job.
    record = JobRecord(
        state=JobState.FAILED, reason=dead_letters.DELIVERY_LIMIT, attempt=1, past_attempts="1000 1 5 60000 lost 0 ;",
        started_ms=70_000, acquired_ms=70_000, finished_ms=70_001,
    )  # fmt: skip

    stats.add(sample_job(record), count=1)

    assert (sum(stats.wait.values()), stats.duration) == (1, {})


def test_ids_and_file_names_are_variable_but_versions_and_formats_are_not() -> None:
    values = ("7", "ORD-2026", "a3f0cbde", "0b54c1de-aaaa-4bbb-8ccc-ddddeeeeffff", "Book.PDF")
    literal_paths = ["/", "", "/v2/mp3/sha256", "/tasks/billing.charge"]

    counts = count_by_pattern([*(f"/v2/files/{value}/scan" for value in values), *literal_paths])

    assert counts == {"/v2/files/*/scan": 5} | dict.fromkeys(literal_paths, 1)


@pytest.mark.parametrize("length", [3, 6])
def test_segment_with_many_names_is_merged_without_hiding_other_paths(length: int) -> None:
    paths = [f"/users/{''.join(letters)}/sync" for letters in product("xyz", repeat=length)]

    assert count_by_pattern(["/first", *paths, "/last"]) == {"/users/*/sync": 3**length, "/first": 1, "/last": 1}


def test_busiest_paths_keep_their_rows_among_many_siblings() -> None:
    paths = [f"/tasks/t{number}" for number in range(100)]

    assert count_by_pattern([*paths, "/tasks/t7"]) == {"/tasks/*": 99, "/tasks/t7": 2}


def test_rows_are_bounded_and_count_every_job_for_paths_of_any_shape() -> None:
    paths = ["/" + "/".join(segments) for depth in range(11) for segments in product("xy", repeat=depth)]

    counts = count_by_pattern(["", *paths])

    assert len(counts) <= 50
    assert sum(counts.values()) == 1 + len(paths)
