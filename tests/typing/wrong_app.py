"""What a type checker has to find in a user's code: on each line that ends with `# wrong`, an error, and on no other."""

import meshq
from meshq import Context, Mesh, Service

orders = Service("orders", version=2)  # wrong


async def calls(mesh: Mesh) -> None:
    await mesh.call("orders")  # wrong
    await mesh.call("orders", "/a", timeout="2s")  # wrong
    total = await mesh.call("orders", "/a", returns=str)
    print(total.ready)  # wrong
    await mesh.publish("a.b", key=7)  # wrong
    print(mesh.watch("orders").ready)  # wrong
    await mesh.call("orders", "/a", priority="urgent")  # wrong
    await mesh.call("orders", "/a", prioritty="high")  # wrong
    await mesh.stream("orders", "/a")  # wrong
    mesh.stream("orders", "/a", returns=str)  # wrong
    meshq.SyncMesh().stream("orders", "/a", timeout="2s")  # wrong


@orders.get("/a")
async def handler(ctx: Context) -> None:
    if ctx.attempt == 1:
        ctx.retry("soon")  # wrong


orders.on("a.b", mode="sometimes")  # wrong
meshq.run("orders:app")  # wrong
meshq.Servcie("orders")  # wrong
print(handler())  # wrong
