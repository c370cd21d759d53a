"""A `Service` that runs under uvicorn, and receives its calls and events at the port."""

import asyncio

from meshq import Context, Problem, Service

app = Service("orders")


@app.get("/nested")
async def nested(ctx: Context) -> dict[str, object]:
    return {"caller": ctx.caller, "echo": await ctx.mesh.call("echo", "GET /", returns=dict, timeout=10)}


@app.post("/convert")
async def convert(document: dict[str, str], ctx: Context) -> None:
    ctx.progress(40, document["name"])
    try:
        await asyncio.Event().wait()
    finally:
        print("the conversion has stopped", flush=True)


@app.on("stock.counted@1")
async def counted(event: dict[str, str], ctx: Context) -> None:
    if ctx.attempt == 1:
        raise Problem("not-yet", status=503, retry_after=0)
    print(f"{event['item']} counted, attempt {ctx.attempt}", flush=True)
