"""A service that runs as if only the SDK's dependencies were installed, which do not include msgspec."""

import pkgutil
import sys
from importlib import import_module

sys.modules["msgspec"] = None  # makes its import fail

from meshq import Context, Service, link, sdk

service = Service("orders")


@service.post("/order")
async def order(ctx: Context) -> str:
    return await ctx.mesh.call("orders", "POST /reserve")


@service.post("/reserve")
async def reserve() -> str:
    return "reserved"


if __name__ == "__main__":
    for package in (sdk, link):  # some modules are imported only when they are used
        for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            import_module(module.name)
    service.run()
