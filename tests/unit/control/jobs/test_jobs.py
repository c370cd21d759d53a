"""The job endpoints of the control API, and `meshq jobs`."""

import asyncio
import logging
import time
from typing import Any
from urllib.parse import urlencode

import pytest

from meshq.control.api.authorization import ApiAccessRules
from meshq.control.jobs.history import TRIM_INTERVAL_SECONDS
from meshq.core.delivery.retention import RetentionLimits
from meshq.core.jobs.record import JobState
from meshq.core.jobs.updates import ARRIVAL_MS, Accept, Report
from tests.support.harness import Harness

RUNNING: dict[str, Any] = {"state": JobState.RUNNING, "instance": "ocr-1", "version": "1.2.0", "attempt": 1}
SUCCEEDED = RUNNING | {"state": JobState.SUCCEEDED, "status": 200}


async def add_job(harness: Harness, name: str, service: str = "ocr", age_ms: int = 0, **fields: Any) -> str:
    """Record a job whose ID starts with the hexadecimal digits `name`, and return that ID."""
    job_id = name.ljust(48, "0")
    accepted_fields = {"path": "/scan"} | {
        key: fields.pop(key) for key in ("path", "labels", "due_ms") if key in fields
    }
    acceptance = Accept(created_ms=harness.now_ms - age_ms, **accepted_fields)
    await harness.store.jobs.update_jobs(service, "shop", {job_id: acceptance})
    if fields:
        await harness.store.jobs.update_jobs(service, "shop", {job_id: Report(**fields)})
    return job_id


async def list_names(harness: Harness, query: str) -> str:
    return "".join(job["id"][0] for job in (await harness.control(f"GET /v1/jobs?{query}")).json()["jobs"])


async def test_listing_filters_by_service_state_label_path_and_time(harness: Harness) -> None:
    await add_job(harness, "a", age_ms=7_200_000, labels=",order=7,tenant=acme,", **SUCCEEDED)
    await add_job(harness, "b", age_ms=2000, path="/print/7", labels=",tenant=acme,")
    await add_job(harness, "c", "mail", due_ms=harness.now_ms + 60_000)

    for query, names in {
        "": "cba",
        "service=ocr": "ba",
        "state=scheduled&state=succeeded": "ca",
        "label=tenant=acme": "ba",
        "label=tenant=acme&label=order=7": "a",
        "path=/print": "b",
        "since=1h": "cb",
        "since=1900-01-01": "cba",
    }.items():
        assert await list_names(harness, query) == names, query
    for query in ("service=ocr@1", "state=done", "label=order", "label=", "since=soon", "limit=0", "labels=order=7"):
        assert (await harness.control(f"GET /v1/jobs?{query}")).status == 400, query


async def test_path_filter_ignores_percent_encoding_in_lists_and_counts(harness: Harness) -> None:
    paths = (
        "/files/r%C3%A9sum%C3%A9%20final.pdf",
        "/files/r%c3%a9sumÃ©%20final.pdf/2",
        "/files/other",
        "/files%2Fother",
    )
    for name, path in zip("abcd", paths, strict=True):
        await add_job(harness, name, path=path)

    for path, names in {"/files/résumé final.pdf": "ba", paths[0]: "ba", "/files/other": "c", "/files/*": ""}.items():
        query = urlencode({"path": path})
        assert await list_names(harness, query) == names, path
        assert (await harness.control(f"GET /v1/job-counts?{query}")).json()["queued"] == len(names), path


async def test_filters_from_a_row_of_the_statistics_select_exactly_its_jobs(harness: Harness) -> None:
    paths = [
        "/",
        "/users",
        "/users/",
        "/users/7",
        "/users/7/avatar",
        "/users/8/avatar",
        "/users/me/avatar",
        "/7/me/avatar",
    ]
    for number, path in enumerate([*paths, *(f"/t{number}/x" for number in range(25)), "/a/7", "/a/8", "/a/x"]):
        await add_job(harness, f"{number:03d}", path=path)

    rows = (await harness.control("GET /v1/job-stats")).json()["paths"]

    assert any(row["exclude"] for row in rows)
    for row in rows:
        query = urlencode({"pattern": row["path"], "exclude": row["exclude"]}, doseq=True)
        count = (await harness.control(f"GET /v1/job-counts?{query}")).json()["queued"]
        assert len(await list_names(harness, query)) == count == row["jobs"], row


async def test_flat_listing_has_children_among_the_top_level_jobs(harness: Harness) -> None:
    await add_job(harness, "a", age_ms=3)
    await harness.store.jobs.update_jobs(
        "ocr", "ocr", {"b" * 48: Accept(created_ms=harness.now_ms - 2, parent="a" * 48)}
    )
    await add_job(harness, "c")

    first = (await harness.control("GET /v1/jobs?flat=true&limit=2")).json()

    assert [job["id"][0] for job in first["jobs"]] == ["c", "b"]
    assert await list_names(harness, f"flat=true&before={first['next']}") == "a"


@pytest.mark.usefixtures("in_new_york")
@pytest.mark.parametrize(("zone", "minutes", "count"), [("", -2, 1), ("", 2, 0), ("Z", 2, 1)])
async def test_since_option_without_a_zone_is_local_time(harness: Harness, zone: str, minutes: int, count: int) -> None:
    await add_job(harness, "a")
    since = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(harness.now_ms / 1000 + 60 * minutes))

    result = await harness.cli("jobs", "list", "--since", since + zone, "-o", "json")

    assert result.out.count('"state"') == count


async def test_listing_has_a_cursor_only_if_more_jobs_exist(harness: Harness) -> None:
    for name in "abcd":
        await add_job(harness, name)

    first = (await harness.control("GET /v1/jobs?limit=2")).json()
    second = (await harness.control(f"GET /v1/jobs?limit=2&before={first['next']}")).json()

    assert [job["id"][0] for job in first["jobs"] + second["jobs"]] == list("dcba")
    assert (second["next"], second["incomplete"]) == (None, [])


async def test_job_is_found_by_a_unique_id_prefix(harness: Harness) -> None:
    job_id = await add_job(
        harness, "abcd1", labels=",order=7,", progress_percent=40, progress_message="page 8", **SUCCEEDED
    )
    await add_job(harness, "abcd2", "mail")

    job = (await harness.control("GET /v1/jobs/abcd1")).json()

    assert job == {
        "id": job_id, "service": "ocr", "version": "1.2.0", "caller": "shop", "path": "/scan", "state": "succeeded",
        "attempt": 1, "progress": {"percent": 40, "message": "page 8"}, "labels": {"order": "7"}, "instance": "ocr-1",
        "createdAt": job["finishedAt"], "startedAt": None, "finishedAt": job["createdAt"], "status": 200,
        "parent": None, "timeline": [],
    }  # fmt: skip
    assert [(await harness.control(f"GET /v1/jobs/{prefix}")).status for prefix in ("abcd", "abc", "ffff")] == [
        400,
        404,
        404,
    ]


async def test_cancel_reports_its_outcome_and_is_audited(harness: Harness, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    await add_job(harness, "aaaa")
    await add_job(harness, "bbbb", lease_until_ms=harness.now_ms + 60_000, **RUNNING)
    await add_job(harness, "cccc", **SUCCEEDED)

    responses = [await harness.control(f"DELETE /v1/jobs/{name * 4}") for name in "aabcd"]

    assert [response.status for response in responses] == [204, 204, 202, 409, 404]
    assert responses[2].json()["cancelRequested"]
    assert await list_names(harness, "state=cancelled") == "a"
    assert "operator: DELETE /v1/jobs/aaaa : 204" in caplog.messages


async def test_listing_explains_evicted_jobs_and_missed_updates(harness: Harness) -> None:
    harness.retention = RetentionLimits(max_finished_jobs=1, min_finished_jobs=1)
    harness.store = harness.connect_store()
    for name in "ab":
        await add_job(harness, name, **SUCCEEDED)
    with harness.faults.fill_redis(0.86):
        await add_job(harness, "c", "mail")

    evicted, missed = (await harness.control("GET /v1/jobs")).json()["incomplete"]

    assert ("evicted" in evicted, "no room for their records" in missed) == (True, True)
    assert evicted in (await harness.control("GET /v1/jobs/a000")).json()["detail"]


async def test_job_whose_lease_has_expired_is_listed_as_stale(harness: Harness) -> None:
    await add_job(harness, "a", lease_until_ms=1, **RUNNING)

    page = (await harness.control("GET /v1/jobs")).json()

    assert [(job["state"], job["stale"]) for job in page["jobs"]] == [("queued", True)]
    assert "1 stale job is unconfirmed" in page["incomplete"][0]
    assert await list_names(harness, "state=queued") == "a"


async def test_cli_lists_jobs_as_json_and_reports_older_ones_on_stderr(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshq.cli.commands.jobs.MAX_JOBS_PER_PAGE", 2)
    for name in "abcd":
        await add_job(harness, name, labels=",order=7,", lease_until_ms=1, **RUNNING)

    result = await harness.cli("jobs", "list", "ocr", "--state=queued", "--label=order=7", "--limit=3", "-o", "json")

    assert [job["id"][0] for job in result.json()] == list("dcb")
    assert ("older jobs exist" in result.err, "the list is incomplete" in result.err) == (True, True)


async def test_cli_explains_a_version_selector_and_an_unknown_service(harness: Harness) -> None:
    await harness.start("orders")

    assert "specify only orders" in (await harness.cli("jobs", "list", "orders@^2")).err
    assert "did you mean" in (await harness.cli("jobs", "list", "order")).err


async def test_cli_does_not_print_control_characters_from_a_record(harness: Harness) -> None:
    text = "\x1b[2J\x9b"
    fields = RUNNING | {"instance": text, "version": text, "path": text, "labels": f",{text}={text},"}
    await add_job(harness, f"aaaa{text}", progress_percent=40, progress_message=text, **fields)

    for arguments in (["list"], ["show", "aaaa"], ["cancel", "aaaa"]):
        output = (await harness.cli("jobs", *arguments)).out
        assert ("aaaa" in output, "\x1b" in output, "\x9b" in output) == (True, False, False)


async def test_cli_says_that_the_history_is_unavailable_during_a_store_outage(harness: Harness) -> None:
    harness.faults.outage("store")

    result = await harness.cli("jobs", "list", "-o", "json")

    assert (result.code, result.out) == (69, "")
    assert "the job history is unavailable, so any listing would be incomplete" in result.err


async def test_operator_finds_and_cancels_a_call_that_it_sent_and_that_no_instance_has_received(
    harness: Harness,
) -> None:
    orders = await harness.start("orders")
    await orders.api("POST /v1/self/pause", json={})
    receipt = (await harness.cli("call", "orders", "/a", "--async", "--label", "file=Résumé.pdf", "-o", "json")).json()

    (job,) = (await harness.cli("jobs", "list", "--label", "file=Résumé.pdf", "-o", "json")).json()
    assert "file=Résumé.pdf" in (await harness.cli("jobs", "show", job["id"])).out
    cancellation = await harness.cli("jobs", "cancel", job["id"][:12])

    assert (job["id"], job["state"], job["caller"]) == (receipt["id"], "queued", "meshq-control")
    assert cancellation.out == f"job {job['id'][:12]} is cancelled\n"


async def test_cancellation_by_filter_covers_all_pages_but_no_job_created_after_its_preview(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshq.messaging.jobs.bulk.MAX_JOBS_PER_PAGE", 1)
    await add_job(harness, "a", age_ms=9)
    await add_job(harness, "bbbb", age_ms=5, lease_until_ms=harness.now_ms + 60_000, **RUNNING)
    await add_job(harness, "c", age_ms=9, **SUCCEEDED)
    await add_job(harness, "d", age_ms=9, path="/print")
    await add_job(harness, "e", "mail", age_ms=9)
    target = "/v1/job-cancellation?service=ocr&path=/scan"

    preview = (await harness.control(f"GET {target}")).json()
    await add_job(harness, "f")
    result = (await harness.control(f"POST {target}&before={preview['before']}")).json()

    assert preview["states"] == result["states"] == {"queued": 1, "running": 1}
    assert await list_names(harness, "state=cancelled") == "a"
    assert (await harness.control("GET /v1/jobs/bbbb")).json()["cancelRequested"]


async def test_cancellation_by_filter_needs_a_scope_and_consent(harness: Harness) -> None:
    await add_job(harness, "aaaa")

    for query, status in {"": 409, "path=/&state=queued": 409, "service=ocr&labels=a=b": 400}.items():
        assert (await harness.control(f"POST /v1/job-cancellation?{query}")).status == status
    assert (await harness.control("POST /v1/job-cancellation?service=ocr", json={"dryRun": True})).status == 400
    for arguments in ("--yes", "--path=/scan", "aaaa --dry-run"):
        assert (await harness.cli("jobs", "cancel", *arguments.split())).code == 2
    assert "no unfinished" in (await harness.cli("jobs", "cancel", "--path=/scan", "-n", "other", "--yes")).out
    assert "would cancel 1 job" in (await harness.cli("jobs", "cancel", "--path=/scan", "--dry-run", "--yes")).out

    assert "cancelled 1 job (1 queued)" in (await harness.cli("jobs", "cancel", "--service=ocr", "--yes")).out


async def test_cancellation_preview_names_the_namespaces_of_its_jobs(harness: Harness) -> None:
    for name, service in {"a": "ocr_staging", "b": "ocr_prod", "c": "mail_prod"}.items():
        await add_job(harness, name, service)

    preview = await harness.cli("jobs", "cancel", "--path=/scan", "--dry-run")

    assert "in namespaces prod, staging" in preview.out


async def test_cancellation_fails_while_jobs_without_a_record_may_be_waiting(harness: Harness) -> None:
    await (await harness.start("ocr")).terminate()
    shop = await harness.start_client("shop")
    with harness.faults.fill_redis(0.86):
        await shop.send("ocr@1")
        await asyncio.sleep(1)
    await shop.terminate()
    await harness.control_port()
    await asyncio.sleep(ARRIVAL_MS / 1000 + TRIM_INTERVAL_SECONDS)
    arguments = ("jobs", "cancel", "--service=ocr", "--yes")

    incomplete = await harness.cli(*arguments)
    assert (incomplete.code, "`meshq queues purge SERVICE`" in incomplete.out) == (1, True)
    assert (await harness.cli(*arguments, "--dry-run")).code == 0

    assert (await harness.control("POST /v1/purge/ocr")).json()["messages"] == 1
    await asyncio.sleep(2 * TRIM_INTERVAL_SECONDS + 1)
    assert (await harness.cli(*arguments)).code == 0


async def test_cancellation_fails_while_a_job_without_a_record_is_prefetched(harness: Harness) -> None:
    ocr = await harness.start("ocr", MESHQ_ORDERED="1")
    shop = await harness.start_client("shop")
    await harness.control_port()
    with harness.faults.fill_redis(0.86):
        for _ in range(2):  # the second job waits in the sidecar, behind the first
            await shop.send("ocr", headers={"Meshq-Key": "document-7"})
        await asyncio.sleep(ARRIVAL_MS / 1000 + 3 * TRIM_INTERVAL_SECONDS)

    assert len(ocr.app.requests) == 1
    assert (await harness.cli("jobs", "cancel", "--service=ocr", "--yes")).code == 1


async def lose_redis_data(harness: Harness) -> None:
    """Lose the data, and wait until the gap of a service without waiting jobs has closed."""
    await harness.control_port()
    await asyncio.sleep(5)
    harness.faults.lose_store_data()
    harness.faults.lose_registry_data()
    await asyncio.sleep(ARRIVAL_MS / 1000 + 3 * TRIM_INTERVAL_SECONDS)


@pytest.mark.parametrize(
    ("is_paused", "headers", "exit_code"),
    [(True, {}, 1), (False, {"Meshq-Key": "document-7"}, 1), (False, {"Meshq-Delay": "1h"}, 1), (False, {}, 0)],
    ids=["queued", "prefetched", "delayed", "running"],
)
async def test_cancellation_fails_after_redis_has_lost_the_record_of_a_waiting_job(
    harness: Harness, is_paused: bool, headers: dict[str, str], exit_code: int
) -> None:
    ocr = await harness.start("ocr", MESHQ_ORDERED="1", MESHQ_APP_CONCURRENCY="2")
    shop = await harness.start_client("shop")
    if is_paused:
        await ocr.api("POST /v1/self/pause", json={})
    for _ in range(2):
        await shop.send("ocr", headers=headers)

    await lose_redis_data(harness)

    assert (await harness.cli("jobs", "cancel", "--service=ocr", "--yes")).code == exit_code


async def test_cancellation_succeeds_again_after_a_data_loss_beside_a_service_without_job_queues(
    harness: Harness,
) -> None:
    await harness.start("web", MESHQ_DURABLE="0")

    await lose_redis_data(harness)

    assert (await harness.cli("jobs", "cancel", "--path=/scan", "--yes")).code == 0


async def test_cancellation_of_a_tree_fails_after_redis_has_lost_the_record_of_a_child(harness: Harness) -> None:
    await (await harness.start("ocr")).api("POST /v1/self/pause", json={})
    book = await harness.start("book")
    parent_id = await (await harness.start_client("shop")).send("book")
    await book.app.next_request()
    await book.send("ocr", headers={"Meshq-Parent": parent_id})

    await lose_redis_data(harness)

    assert (await harness.cli("jobs", "cancel", f"--parent={parent_id}", "--yes")).code == 1
    assert (await harness.cli("jobs", "cancel", "--service=book", "--yes")).code == 1


async def test_cancellation_rejects_a_cutoff_that_is_not_from_a_preview(harness: Harness) -> None:
    await add_job(harness, "a")

    assert (await harness.control("POST /v1/job-cancellation?service=ocr&before=2020-01-01")).status == 400
    assert await list_names(harness, "state=queued") == "a"


async def test_show_prints_attempts_dead_letter_and_result_only_for_an_operator(harness: Harness) -> None:
    harness.control_options["access"] = ApiAccessRules("mesh", operator_token="operators", read_token="readers")
    ocr, shop = await harness.start("ocr"), await harness.start("shop")
    ocr.app.respond_with(422, body=b"no text", headers={"Set-Cookie": "session=secret"})
    await shop.send("ocr")
    await asyncio.sleep(1)
    (job,) = (await harness.control("GET /v1/jobs", headers={"Meshq-Token": "operators"})).json()["jobs"]

    output = (await harness.cli("jobs", "show", job["id"], MESHQ_API_TOKEN="operators")).out

    for text in ("attempt 1: the app returned 422", "DEAD LETTER\nrejected", "RESULT\nstatus 422", "\nno text\n"):
        assert text in output
    for token, status in {"readers": 403, "operators": 200}.items():
        response = await harness.control(f"GET /v1/jobs/{job['id']}/result", headers={"Meshq-Token": token})
        assert (response.status, b"secret" in response.body) == (status, False)


async def test_show_prints_the_result_of_an_operators_job_even_after_its_eviction(harness: Harness) -> None:
    harness.retention = RetentionLimits(max_finished_jobs=1, min_finished_jobs=1, evicted_job_ttl=0.1)
    (await harness.start("ocr")).app.respond_with(200, b"page 1")
    job_id = (await harness.cli("call", "ocr", "/scan", "--async", "-o", "json")).json()["id"]
    await asyncio.sleep(1)
    assert "\npage 1\n" in (await harness.cli("jobs", "show", job_id[:12])).out

    await harness.cli("call", "ocr", "/print", "--async")
    await asyncio.sleep(1)

    assert await list_names(harness, "path=/scan") == ""
    assert "\npage 1\n" in (await harness.cli("jobs", "show", job_id)).out


@pytest.mark.parametrize(("result", "reason"), [(None, "too large to store"), (b"corrupt", "cannot be decoded")])
async def test_show_explains_an_unreadable_result(harness: Harness, result: bytes | None, reason: str) -> None:
    await add_job(harness, "aaaa", result=result, **SUCCEEDED)

    output = await harness.cli("jobs", "show", "aaaa")

    assert (output.code, reason in output.out) == (0, True)


async def test_full_redis_is_protected_although_it_omits_its_eviction_policy(harness: Harness) -> None:
    harness.redis.keyspace.memory_info = f"maxmemory:{2**29}\r\nused_memory:{int(0.86 * 2**29)}"

    await add_job(harness, "c", "mail")

    (missed,) = (await harness.control("GET /v1/jobs")).json()["incomplete"]
    assert "no room for their records" in missed
