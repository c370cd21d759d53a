"""web: serves the page and its API. A real app would take the tenant from the user's login, not from the URL."""

from typing import Literal

from fastapi import Depends, HTTPException
from fastapi.staticfiles import StaticFiles
from operations import ADD_DOCUMENT, SEARCH, Document, Match, Query

from meshq import CallError, JobStatus, Service

Tenant = Literal["acme", "globex"]

app = Service("web")


@app.post("/{tenant}/uploads", status_code=202)
async def upload(tenant: Tenant, document: Document) -> dict[str, str]:
    job = await app.mesh.send(ADD_DOCUMENT, document, labels={"tenant": tenant})
    return {"url": f"/{tenant}/uploads/{job.id}"}


@app.get("/{tenant}/uploads/{job_id}")
async def get_status(tenant: Tenant, job_id: str) -> JobStatus:
    try:
        status = await app.mesh.job(job_id).status()
    except CallError as error:  # 404 for an unknown job
        raise HTTPException(error.status) from error
    if status.labels.get("tenant") != tenant:
        raise HTTPException(status_code=404)
    return status


@app.delete("/{tenant}/uploads/{job_id}", dependencies=[Depends(get_status)])  # which checks the tenant
async def cancel(job_id: str) -> None:
    await app.mesh.job(job_id).cancel()


@app.get("/{tenant}/search")
async def search(tenant: Tenant, q: str) -> list[Match]:
    return await app.mesh.call(SEARCH, Query(tenant=tenant, text=q), timeout=60)  # the model may have to start


app.mount("/", StaticFiles(directory="static", html=True))
