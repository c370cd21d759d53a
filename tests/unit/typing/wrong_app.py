"""What a type checker has to find in a user's code: on each line that ends with `# wrong`, an error, and on no other."""

import meshq
from meshq import Context, Mesh, Operation, Service, SyncMesh, batch

orders = Service("orders", version=2)  # wrong


async def calls(mesh: Mesh) -> None:
    await mesh.call("orders")  # wrong
    await mesh.call("orders", "/a", timeout=[2])  # wrong
    total = await mesh.call("orders", "/a", returns=str)
    print(total.ready)  # wrong
    await mesh.publish("a.b", key=7)  # wrong
    print(mesh.watch("orders").ready)  # wrong
    await mesh.call("orders", "/a", priority="urgent")  # wrong
    await mesh.call("orders", "/a", prioritty="high")  # wrong
    await mesh.stream("orders", "/a")  # wrong
    mesh.stream("orders", "/a", returns=str)  # wrong
    meshq.SyncMesh().stream("orders", "/a", timeout=[2])  # wrong


@orders.get("/a")
async def handler(ctx: Context) -> None:
    if ctx.attempt == 1:
        ctx.retry([1])  # wrong


async def charge(cents: int) -> int:
    return cents


@orders.post("/review")
async def review(ctx: Context) -> None:
    await ctx.step("a", charge, "450")  # wrong
    await ctx.step("b", charge)  # wrong
    await ctx.step("c", charge(450))  # wrong
    ctx.step("d", charge, 450)  # wrong
    await ctx.wait("approval")  # wrong
    print((await ctx.wait("approval", 5, returns=str)).upper())  # wrong
    await ctx.wait_any(["approval"])  # wrong
    await (await ctx.mesh.find_job("POST /review", "7")).signal("approval")  # wrong


orders.on("a.b", mode="sometimes")  # wrong
meshq.run("orders:app")  # wrong
meshq.Servcie("orders")  # wrong
print(handler())  # wrong

EMBED = Operation("orders", "POST /embed", body=str, returns=list[float])
COUNT = Operation("orders", "GET /count", returns=int)


async def typed_calls(mesh: Mesh, sync_mesh: SyncMesh) -> None:
    await mesh.call(EMBED, 7)  # wrong
    await mesh.send(EMBED, 7)  # wrong
    await mesh.call(EMBED)  # wrong
    await mesh.call(COUNT, "a")  # wrong
    sync_mesh.call(EMBED, 7)  # wrong
    sync_mesh.send(EMBED, 7)  # wrong
    job = await mesh.send(EMBED, "a")
    results: list[str] = []
    results.append(await mesh.call(EMBED, "a"))  # wrong
    results.append(await job.result())  # wrong
    results.append(sync_mesh.call(EMBED, "a"))  # wrong
    results.append(await measure("a"))  # wrong
    await measure(["a"])  # wrong


@orders.implement(EMBED)  # wrong
async def takes_another_body(text: int) -> list[float]:
    return []


@orders.implement(EMBED)  # wrong
async def takes_no_body() -> list[float]:
    return []


@orders.implement(EMBED)  # wrong
async def returns_another_result(text: str) -> str:
    return text


@orders.implement(COUNT)  # wrong
def returns_no_result() -> None: ...


@batch(max_size=8)
def measure(texts: list[str]) -> list[int]:
    return [len(text) for text in texts]
