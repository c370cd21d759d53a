"""Progress, status, labels and cancellation of jobs, from the handler to the caller."""

import asyncio
import threading
from collections.abc import Iterator
from typing import Annotated, Any

import pytest
from fastapi import Depends, FastAPI
from flask import Flask, request

from meshq import CallError, Context, JobStatus, Mesh, MeshError, Problem, Service, SyncContext, SyncMesh
from meshq.testing import SyncTestMesh, TestMesh


def record_reports(monkeypatch: pytest.MonkeyPatch, mesh: Mesh) -> list[Any]:
    reports, api_request = list[Any](), mesh.api_request

    async def record(method: str, path: str, body: Any = None) -> Any:
        response = await api_request(method, path, body)
        reports.append(body)
        return response

    monkeypatch.setattr(mesh, "api_request", record)
    return reports


async def test_watch_yields_each_state_and_progress_report_until_the_job_finishes() -> None:
    documents = Service("documents")

    @documents.post("/")
    async def convert(ctx: Context) -> None:
        ctx.progress(40 * ctx.attempt, "page 8")
        await asyncio.sleep(5)
        if ctx.attempt == 1:
            ctx.retry(after=5)
        ctx.progress(message="saving")
        await asyncio.sleep(5)

    async with TestMesh() as mesh:
        await mesh.serve(documents)
        job = await mesh.client("shop").send("documents", "POST /", delay=5)
        statuses = [status async for status in job.watch()]
    expected = [
        JobStatus("scheduled", 0),
        JobStatus("running", 1, 40, "page 8"),
        JobStatus("retrying", 1, 40, "page 8"),
        JobStatus("running", 2, 80, "page 8"),
        JobStatus("running", 2, None, "saving"),
        JobStatus("succeeded", 2, None, "saving"),
    ]
    assert [status for status in statuses if status in expected] == expected


@pytest.mark.slow
async def test_reports_in_a_tight_loop_are_merged_and_the_last_one_is_sent(monkeypatch: pytest.MonkeyPatch) -> None:
    documents = Service("documents")

    @documents.post("/")
    def convert(ctx: SyncContext) -> None:
        for row in range(100_001):
            ctx.progress(row / 999, f"row {row}")

    async with TestMesh() as mesh:
        await mesh.serve(documents)
        reports = record_reports(monkeypatch, documents.mesh)
        await mesh.client("shop").send("documents", "POST /")
        await mesh.settle()
    assert len(reports) <= 2
    assert reports[-1] == {"percent": 100, "message": "row 100000"}


async def test_failed_reports_are_logged_once_and_do_not_fail_the_job(caplog: pytest.LogCaptureFixture) -> None:
    documents = Service("documents")

    @documents.post("/")
    async def convert(ctx: Context) -> str:
        for _ in range(3):
            ctx.progress("half")  # type: ignore[arg-type]
            await asyncio.sleep(1)
        return "text"

    async with TestMesh() as mesh:
        await mesh.serve(documents)
        job = await mesh.client("shop").send("documents", "POST /")
        await mesh.advance(5)
        assert await job.result() == "text"
    assert caplog.text.count("failed to report the progress of a job") == 1


@pytest.mark.parametrize("app_type", [Service, FastAPI])
async def test_cancellation_stops_an_async_handler_without_retry_or_dead_letter(app_type: Any) -> None:
    app, stopped_attempts = Service("documents") if app_type is Service else FastAPI(), list[int]()

    @app.post("/")
    async def convert(ctx: Context) -> None:
        try:
            while True:
                await asyncio.sleep(3600 if app_type is Service else 1)  # only a Service is cancelled while it waits
                ctx.progress(1)
        finally:
            stopped_attempts.append(ctx.attempt)

    async with TestMesh() as mesh:
        await mesh.serve(app, name="documents")
        job = await mesh.client("shop").send("documents", "POST /")
        await mesh.advance(2)
        assert await job.cancel() is True
        await mesh.advance(5)
        assert stopped_attempts == [1]
        await mesh.advance(600)
        assert ((await job.status()).state, stopped_attempts) == ("cancelled", [1])
        assert mesh.dead_letters("documents") == []
        with pytest.raises(MeshError, match="cancelled"):
            await job.result()


async def test_progress_stops_a_cancelled_sync_handler_and_its_dependency_can_roll_back() -> None:
    documents, errors = Service("documents"), list[str]()

    def open_session() -> Iterator[None]:
        try:
            yield
        except Problem as error:
            errors.append(error.code)
            raise

    @documents.post("/")
    def convert(ctx: SyncContext, session: Annotated[None, Depends(open_session)]) -> None:
        while True:
            ctx.progress(1)
            ctx.mesh.call("ocr", "GET /")  # the clock advances only while a thread waits for the mesh

    async with TestMesh() as mesh:
        await mesh.serve(documents)
        await mesh.serve(build_slow_ocr())
        job = await mesh.client("shop").send("documents", "POST /")
        await mesh.advance(2)
        await job.cancel()
        await mesh.advance(5)
        assert errors == ["cancelled"]


@pytest.mark.slow
async def test_cancelled_sync_handler_keeps_its_slot_until_it_returns() -> None:
    documents, steps = Service("documents"), list[str]()

    @documents.post("/")
    def convert(ctx: SyncContext) -> None:
        steps.append("start")
        for _ in range(10):
            ctx.mesh.call("ocr", "GET /")
        steps.append("end")

    async with TestMesh() as mesh:
        await mesh.serve(documents, settings={"MESHQ_APP_CONCURRENCY": "1"})
        await mesh.serve(build_slow_ocr())
        shop = mesh.client("shop")
        job = await shop.send("documents", "POST /")
        await shop.send("documents", "POST /")
        await mesh.advance(2)
        await job.cancel()
        await mesh.advance(30)
        assert steps == ["start", "end", "start", "end"]


def build_slow_ocr() -> Service:
    ocr = Service("ocr")

    @ocr.get("/")
    async def read() -> None:
        await asyncio.sleep(1)

    return ocr


def test_flask_app_reports_progress_until_its_job_is_cancelled() -> None:
    app, own_mesh, stopped = Flask(__name__), SyncMesh(), threading.Event()

    @app.post("/")
    def convert() -> str:
        while own_mesh.progress(request.headers["Meshq-Message-Id"], 40, "page 8"):
            own_mesh.call("ocr", "GET /")
        stopped.set()
        return ""

    with SyncTestMesh() as mesh:
        mesh.serve(build_slow_ocr())
        mesh.serve(app, name="documents")
        mesh.client("documents", mesh=own_mesh)
        job = mesh.client("shop").send("documents", "POST /")
        mesh.advance(2)
        assert job.status() == JobStatus("running", 1, 40, "page 8")
        job.cancel()
        mesh.advance(5)
        assert stopped.is_set()


async def test_unicode_labels_reach_limits_child_handlers_and_the_status_in_every_state() -> None:
    documents = Service("documents")

    @documents.post("/convert")
    async def convert(ctx: Context) -> Any:
        await ctx.mesh.call("documents", "POST /page", headers=ctx.headers)  # forwarded labels are ignored
        child = await ctx.mesh.send("documents", "POST /page", labels={"page": 1})
        return await child.result()

    @documents.post("/page")
    async def read_page(ctx: Context) -> dict[str, str]:
        return dict(ctx.labels)

    async with TestMesh() as mesh:
        await mesh.serve(documents)
        await mesh.set_route("documents", limits=[{"path": "/convert", "label": "file", "rate": "1/h"}])
        shop = mesh.client("shop")
        labels = [{"file": name} for name in ("Résumé.pdf", "Résumé.pdf", '履歴書 "100%".pdf')]
        jobs = [await shop.send("documents", "POST /convert", labels=item) for item in labels]
        for index in (0, 2):
            assert await jobs[index].result() == labels[index] | {"page": "1"}
        statuses = [await shop.job(job.id).status() for job in jobs]
        assert [status.state for status in statuses] == ["succeeded", "queued", "succeeded"]
        assert [status.labels for status in statuses] == labels


@pytest.mark.parametrize("labels", [{"user": "a, tenant=acme"}, {"tenant=a": "b"}, {"name": "a\nb"}, {"name": ""}])
async def test_invalid_labels_are_rejected_before_the_call_is_sent(labels: dict[str, str]) -> None:
    with pytest.raises(ValueError, match="label"):
        await Mesh().send("documents", "POST /", labels=labels)


async def test_settle_finishes_a_burst_of_jobs() -> None:
    documents = Service("documents")

    @documents.post("/")
    async def convert() -> None:
        pass

    async with TestMesh() as mesh:
        await mesh.serve(documents)
        jobs = await asyncio.gather(*[mesh.client("shop").send("documents", "POST /") for _ in range(40)])
        await mesh.settle()
        assert [await job.done() for job in jobs] == [True] * 40


async def test_unknown_job_raises_404_without_stalling_a_test_mesh() -> None:
    async with TestMesh() as mesh:
        job = mesh.client("shop").job("0" * 32)
        for method in (job.status, job.done, job.cancel, job.result):
            with pytest.raises(CallError) as raised:
                await method()
            assert raised.value.status == 404
