"""index: adds documents to the store, searches them, and deletes old ones."""

import asyncio
import re
import textwrap
from datetime import UTC, datetime, timedelta

import store
from operations import ADD_DOCUMENT, EMBED, SEARCH, Document, Match, Query

from meshq import Context, Service

RETENTION = timedelta(days=30)

app = Service("index")


def split_passages(text: str) -> list[str]:
    paragraphs = re.split(r"\n\s*\n", text)
    passages = {passage for paragraph in paragraphs for passage in textwrap.wrap(paragraph, width=400)}
    return sorted(passages, key=len)  # a batch is padded to its longest text, so keep similar lengths together


@app.implement(ADD_DOCUMENT)
async def add_document(document: Document, ctx: Context) -> None:
    passages = split_passages(document.text)
    jobs = await asyncio.gather(*(ctx.mesh.send(EMBED, passage) for passage in passages))
    vectors: dict[str, list[float]] = {}
    for passage, job in zip(passages, jobs, strict=True):
        ctx.progress(100 * len(vectors) / len(jobs), f"{len(vectors)} of {len(jobs)} passages")
        vectors[passage] = await job.result()
    await asyncio.to_thread(store.replace_document, ctx.labels["tenant"], document.name, vectors)


@app.implement(SEARCH)
async def search(query: Query, ctx: Context) -> list[Match]:
    vector = await ctx.mesh.call(EMBED, query.text)
    return await asyncio.to_thread(store.find_nearest, query.tenant, vector)


@app.post("/expire")
def expire() -> None:
    count = store.delete_before(datetime.now(UTC) - RETENTION)
    print(f"deleted {count} expired passages", flush=True)


if __name__ == "__main__":
    app.run()
