"""A contract review with model calls, an approval, an e-signature and weekly digests. It needs no database.

The example authenticates nobody. In production, put it behind a gateway that does, and that does not expose /jobs.
"""

from datetime import datetime
from typing import Annotated, Literal
from zoneinfo import ZoneInfo

import vendors
from cronsim import CronSim
from fastapi import Header, HTTPException
from fastapi.responses import StreamingResponse
from pydantic import BaseModel, Field

from meshq import Context, Service

app = Service("reviews")


class Contract(BaseModel):
    id: str
    text: str
    approver: str


class Schedule(BaseModel):
    weekday: Literal["mon", "tue", "wed", "thu", "fri", "sat", "sun"]
    hour: int = Field(ge=0, le=23)
    zone: ZoneInfo


async def ask_model(ctx: Context, prompt: str) -> str:
    answer = ""
    async for token in vendors.stream_model(prompt):
        await ctx.emit(token)
        answer += token
    return answer


@app.post("/jobs/review")
async def review(contract: Contract, ctx: Context) -> str:
    risks = await ctx.step("risks", ask_model, ctx, f"List the risks: {contract.text}")
    summary = await ctx.step("summary", ask_model, ctx, f"Summarize: {risks}")
    await ctx.step("request", vendors.mail, contract.approver, f"Please approve: {summary}")
    if await ctx.wait_any({"approval": "7d", "reminder": "1d"}) == "reminder":
        await ctx.step("remind", vendors.mail, contract.approver, "Reminder")
    decision = await ctx.wait("approval", "7d", returns=str)
    if decision != "approved":
        return decision or "expired"
    await ctx.step("envelope", vendors.request_signature, contract.id)
    return await ctx.wait("signature", "30d", returns=str) or "unsigned"


@app.post("/tenants/{tenant}/contracts")
async def submit(tenant: str, contract: Contract) -> str:
    labels = {"tenant": tenant}
    job = await app.mesh.send("reviews", "POST /jobs/review", contract, unique_key=contract.id, labels=labels)
    return job.id


async def signal_review(contract_id: str, name: str, value: str) -> None:
    job = await app.mesh.find_job("POST /jobs/review", contract_id)
    if job is None or not await job.signal(name, value):
        raise HTTPException(409, "this review is unknown, or has already been decided")


@app.post("/contracts/{contract_id}/approval", status_code=204)
async def decide(contract_id: str, decision: Literal["approved", "rejected"]) -> None:
    await signal_review(contract_id, "approval", decision)


@app.post("/webhooks/signature", status_code=204)
async def on_signature(event: vendors.SignatureEvent) -> None:
    await signal_review(event.reference, "signature", event.status)


@app.get("/tokens/{job_id}")
async def stream_tokens(job_id: str, last_event_id: Annotated[str, Header()] = "") -> StreamingResponse:
    return StreamingResponse(app.mesh.job(job_id).output(last_event_id), media_type="text/event-stream")


@app.post("/jobs/digests")
async def send_digests(schedule: Schedule, ctx: Context) -> None:
    start = await ctx.step("start", lambda: ctx.now, returns=datetime)
    for due in CronSim(f"0 {schedule.hour} * * {schedule.weekday}", start.astimezone(schedule.zone)):
        await ctx.wait(f"due-{due:%F}", due - ctx.now)
        await ctx.step(f"sent-{due:%F}", ctx.mesh.send, "reviews", "POST /jobs/digest")


@app.post("/jobs/digest")
async def send_digest(ctx: Context) -> None:
    await vendors.mail(ctx.labels["tenant"], "Your weekly digest")


@app.put("/tenants/{tenant}/digest", status_code=204)
async def set_schedule(tenant: str, schedule: Schedule) -> None:
    await app.mesh.send("reviews", "POST /jobs/digests", schedule, unique_key=tenant, labels={"tenant": tenant})


@app.delete("/tenants/{tenant}")
async def delete_tenant(tenant: str) -> int:
    return await app.mesh.cancel_jobs("reviews", labels={"tenant": tenant})


if __name__ == "__main__":
    app.run()
