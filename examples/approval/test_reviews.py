"""Run with `pytest` in this directory. The weeks pass in virtual time."""

from datetime import datetime
from zoneinfo import ZoneInfo

import pytest
import vendors
from reviews import app

from meshq import AppError


async def submit(mesh, contract_id="c7", tenant="acme"):
    contract = {"id": contract_id, "text": "No refunds", "approver": "ann"}
    job_id = await mesh.client("web").call("reviews", f"POST /tenants/{tenant}/contracts", contract)
    await mesh.advance(10)
    return app.mesh.job(job_id)


async def decide(mesh, decision):
    await mesh.client("web").call("reviews", "POST /contracts/c7/approval", params={"decision": decision})


async def sign(mesh, reference="c7"):
    await mesh.client("web").call("reviews", "POST /webhooks/signature", {"reference": reference, "status": "signed"})


async def set_schedule(mesh, tenant, weekday, hour, zone="Europe/Paris"):
    schedule = {"weekday": weekday, "hour": hour, "zone": zone}
    await mesh.client("web").call("reviews", f"PUT /tenants/{tenant}/digest", schedule)


async def test_each_step_runs_once_although_the_review_takes_days(mesh, capsys):
    await mesh.serve(app)
    job = await submit(mesh)
    await mesh.advance("3d")
    await decide(mesh, "approved")
    await mesh.advance("2d")
    assert (await job.status()).waiting_for == ("signature",)
    await sign(mesh)

    assert await job.result(timeout=5) == "signed"
    assert capsys.readouterr().out.splitlines() == [
        "mail to ann: Please approve: No refunds ",
        "mail to ann: Reminder",
        "signature requested for c7",
    ]


async def test_webhook_can_arrive_before_the_job_waits_for_it(mesh, monkeypatch):
    await mesh.serve(app, settings={"MESHQ_APP_CONCURRENCY": "4"})
    monkeypatch.setattr(vendors, "request_signature", lambda reference: sign(mesh, reference))
    job = await submit(mesh)
    await decide(mesh, "approved")

    assert await job.result(timeout=5) == "signed"


async def test_approval_after_the_timeout_is_rejected(mesh):
    await mesh.serve(app)
    job = await submit(mesh)
    await mesh.advance("7d")

    assert await job.result(timeout=5) == "expired"
    with pytest.raises(AppError, match="409"):
        await decide(mesh, "approved")


async def test_late_reader_gets_every_token(mesh):
    await mesh.serve(app)
    job = await submit(mesh)
    await decide(mesh, "rejected")
    assert await job.result(timeout=5) == "rejected"

    events = mesh.client("web").stream("reviews", f"GET /tokens/{job.id}").aiter_sse()
    assert [event.json() async for event in events if event.event == "output"] == [
        {"part": part, "data": token} for part in ("risks", "summary") for token in ("No ", "refunds ")
    ]


async def test_each_tenant_has_a_schedule_and_can_replace_it(mesh, monkeypatch):
    sent = []

    async def mail(to, text):
        sent.append(f"{to} {datetime.fromtimestamp(mesh.now + 1, ZoneInfo('Europe/Paris')):%a %R}")

    monkeypatch.setattr(vendors, "mail", mail)
    await mesh.serve(app)
    await set_schedule(mesh, "acme", "mon", 9)
    await set_schedule(mesh, "zen", "fri", 7)
    await mesh.advance("7d2h")
    await set_schedule(mesh, "acme", "wed", 18)
    first_week = set(sent)
    sent.clear()
    await mesh.advance("7d2h")

    assert first_week == {"acme Mon 09:00", "zen Fri 07:00"}
    assert set(sent) == {"acme Wed 18:00", "zen Fri 07:00"}


async def test_deleting_a_tenant_cancels_only_its_jobs(mesh):
    await mesh.serve(app)
    jobs = [await submit(mesh), await submit(mesh, "c8", "zen")]
    await set_schedule(mesh, "acme", "mon", 9)

    assert await mesh.client("web").call("reviews", "DELETE /tenants/acme") == 2
    assert [(await job.status()).state for job in jobs] == ["cancelled", "waiting"]
