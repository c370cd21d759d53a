"""documents: converts a document page by page, and reports its progress."""

import time

from meshq import Service, SyncContext

SECONDS_PER_PAGE = 0.5

documents = Service("documents", version="1.0.0")


@documents.get("/convert/{name}")  # so that you can start a job from the browser's address bar
@documents.post("/convert/{name}")
def convert(name: str, pages: int, ctx: SyncContext) -> dict[str, object]:
    try:
        for page in range(1, pages + 1):
            # Raises an exception once the job is cancelled, which stops this thread.
            ctx.progress(100 * (page - 1) / pages, f"page {page} of {pages}")
            time.sleep(SECONDS_PER_PAGE)  # stands for the conversion
        return {"name": name, "pages": pages}
    finally:
        print(f"closed {name}", flush=True)


if __name__ == "__main__":
    documents.run()
