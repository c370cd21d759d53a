"""The apps that the feature benchmark calls: a FastAPI app, and an SDK `Service` with the same routes and those for jobs.

Usage: `python -m benchmarks.features.apps PORT` for the first, and without arguments for the second.
"""

import asyncio
import sys
from collections import Counter, defaultdict
from collections.abc import AsyncIterator
from typing import Any

import uvicorn
from fastapi import FastAPI, Request, Response, WebSocket
from fastapi.responses import StreamingResponse

from meshq import Context, Service, batch

Body = dict[str, Any]
TOKEN = "x" * 8
FILTER = {"x-region": "eu"}


class Tally:
    """Counts the messages with each tag, so that a client can wait until the app has handled its own."""

    def __init__(self) -> None:
        self._counts = Counter[str]()
        self._changes = defaultdict[str, asyncio.Event](asyncio.Event)

    def add(self, tag: str) -> None:
        self._counts[tag] += 1
        self._changes[tag].set()

    async def wait(self, tag: str, count: int) -> None:
        while self._counts[tag] < count:
            self._changes[tag].clear()
            await self._changes[tag].wait()


tally = Tally()


async def count_message(body: Body) -> None:
    tally.add(body["tag"])


def add_http_routes(app: FastAPI) -> None:
    app.post("/tally")(count_message)
    app.get("/tally")(tally.wait)

    @app.post("/echo")
    async def echo(body: Body) -> Body:
        return body

    @app.post("/bytes")
    async def echo_bytes(request: Request) -> Response:
        return Response(await request.body(), media_type="application/octet-stream")

    @app.post("/tokens")
    async def tokens(count: int) -> StreamingResponse:
        async def generate() -> AsyncIterator[str]:
            for _ in range(count):
                yield f"data: {TOKEN}\n\n"
                await asyncio.sleep(0)

        return StreamingResponse(generate(), media_type="text/event-stream")

    @app.post("/held")
    async def held(body: Body) -> Body:
        await tally.wait(body["tag"], 1)
        return body

    @app.websocket("/socket")
    async def socket(connection: WebSocket) -> None:
        await connection.accept()
        async for text in connection.iter_text():
            await connection.send_text(text)


def add_job_routes(app: Service) -> None:
    """Each handler returns its body. One with a `count` uses its feature that many times."""
    rejected_ids = set[str]()

    @app.post("/blocking")
    def blocking(body: Body) -> Body:
        return body

    @batch(max_size=16)
    async def in_batches(bodies: list[Body]) -> list[Body]:
        return bodies

    @app.post("/batched")
    async def batched(body: Body) -> Body:
        return await in_batches(body)

    @app.post("/progress")
    async def progress(body: Body, ctx: Context) -> Body:
        ctx.progress(50, "half")
        await asyncio.sleep(0)
        return body

    @app.post("/checkpoints")
    async def checkpoints(body: Body, ctx: Context, count: int = 1) -> Body:
        await ctx.load_checkpoint()
        for number in range(count):
            await ctx.save_checkpoint(number)
        return body

    @app.post("/steps")
    async def steps(body: Body, ctx: Context, count: int = 1) -> Body:
        for number in range(count):
            await ctx.step(f"step-{number}", asyncio.sleep, 0, number)
        return body

    @app.post("/output")
    async def output(body: Body, ctx: Context, count: int = 1) -> Body:
        for _ in range(count):
            await ctx.emit(TOKEN)
            await asyncio.sleep(0)
        return body

    @app.post("/approval")
    async def approval(body: Body, ctx: Context) -> Body:
        await ctx.wait("approval", "1h")
        return body

    @app.post("/approve")
    async def approve(job_id: str) -> bool:
        return await app.mesh.job(job_id).signal("approval")

    @app.post("/rejected")
    async def rejected_once(body: Body, ctx: Context) -> Body:
        if ctx.message_id not in rejected_ids:
            rejected_ids.add(ctx.message_id)
            ctx.reject("the benchmark needs a dead letter")
        await count_message(body)
        return body

    @app.post("/parent")
    async def parent(body: Body, ctx: Context, count: int) -> Body:
        async def run_child(number: int) -> None:
            await (await ctx.mesh.send("sdk", "POST /echo", body | {"id": number})).result()

        await asyncio.gather(*map(run_child, range(count)))
        return body


def build_app() -> FastAPI:
    add_http_routes(app := FastAPI())
    return app


def build_service(name: str) -> Service:
    add_http_routes(service := Service(name))
    return service


def main() -> None:
    if sys.argv[1:]:
        # The app is idle between its measurements, and must not close a connection just as the next one starts.
        uvicorn.run(build_app(), port=int(sys.argv[1]), log_level="warning", timeout_keep_alive=3600)
        return
    add_job_routes(service := build_service("sdk"))
    for mode in ("shared", "ordered", "broadcast"):
        service.on(f"sdk.{mode}", mode=mode, name=mode)(count_message)
    service.on("sdk.filtered", name="filtered", filter=FILTER)(count_message)
    service.run()


if __name__ == "__main__":
    main()
