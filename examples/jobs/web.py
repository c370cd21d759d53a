"""web: a front end that starts conversions, and looks them up by ID. It keeps no state, so any replica can respond."""

from meshq import Context, Service

web = Service("web", version="1.0.0")


@web.post("/documents/{name}", status_code=202)
async def start_conversion(name: str, pages: int, tenant: str, ctx: Context) -> dict[str, str]:
    job = await ctx.mesh.send(
        "documents", "POST /convert/{name}", params={"name": name, "pages": pages}, labels={"tenant": tenant}
    )
    return {"url": f"/conversions/{job.id}"}


@web.get("/conversions/{job_id}")
async def get_conversion(job_id: str, ctx: Context) -> dict[str, object]:
    job = ctx.mesh.job(job_id)  # a real app would first check that the job belongs to the user
    status = await job.status()
    result = await job.result() if status.state == "succeeded" else None
    return {"state": status.state, "progress": status.message, "result": result}
