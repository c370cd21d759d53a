"""An app that converts a document by sending one child job for each page, and reports its progress."""

import asyncio

from meshq import Context, Service

SECONDS_PER_PAGE = 0.5

documents = Service("documents", version="1.0.0")


@documents.get("/convert/{name}")
@documents.post("/convert/{name}")
async def convert(name: str, pages: int, ctx: Context) -> dict[str, object]:
    try:
        jobs = [
            await ctx.mesh.send("documents", "POST /page/{number}", params={"number": number}, returns=int)
            for number in range(1, pages + 1)
        ]
        words = 0
        for done, job in enumerate(jobs):
            ctx.progress(100 * done / pages, f"page {done + 1} of {pages}")
            words += await job.result()  # waiting uses neither a slot nor this job's timeout
        return {"name": name, "pages": pages, "words": words}
    finally:
        print(f"closed {name}", flush=True)


@documents.post("/page/{number}")
async def read_page(number: int) -> int:
    await asyncio.sleep(SECONDS_PER_PAGE)
    return 100 * number


if __name__ == "__main__":
    documents.run()
