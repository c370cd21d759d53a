"""An SDK worker that journals when each job starts and ends. Usage: pipeline_app.py SIDECAR_PORT JOURNAL."""

import asyncio
import json
import os
import sys
import time
from pathlib import Path

from meshq import Context, Mesh, Service

worker = Service("worker", mesh=Mesh(f"http://127.0.0.1:{sys.argv[1]}"))
journal = Path(sys.argv[2]).open("a", buffering=1)  # noqa: SIM115


def record(event: str, name: str) -> None:
    journal.write(json.dumps([event, name, time.monotonic(), os.getpid()]) + "\n")


@worker.post("/work/{name}")
async def work(name: str, seconds: float = 0) -> None:
    record("start", name)
    await asyncio.sleep(seconds)
    record("end", name)


@worker.post("/parent/{name}")
async def parent(name: str, ctx: Context) -> None:
    record("start", name)
    for job in [await ctx.mesh.send("worker@1", f"POST /work/{name}.{n}?seconds=0.2") for n in range(20)]:
        await job.result()
    record("end", name)


worker.run()
