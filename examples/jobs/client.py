"""client: starts two jobs every 30 seconds. It follows one to its result, and cancels the other while it is running."""

import time

from meshq import SyncJob, SyncMesh

mesh = SyncMesh()


def convert(name: str, pages: int) -> SyncJob:
    labels = {"document": name, "tenant": "acme"}
    return mesh.send("documents", "POST /convert/{name}", params={"name": name, "pages": pages}, labels=labels)


while True:
    report = convert("report.pdf", pages=6)
    for status in report.watch():
        print(f"report.pdf   {status.state} {status.message}".strip(), flush=True)
    print(f"report.pdf   {report.result()}", flush=True)

    archive = convert("archive.pdf", pages=100)
    for status in archive.watch():
        print(f"archive.pdf  {status.state} {status.message}".strip(), flush=True)
        if status.percent:
            archive.cancel()
    time.sleep(30)
