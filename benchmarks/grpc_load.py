"""A front end that builds each page from sequential unary gRPC calls on one channel. Its result counts pages.

Usage: `python -m benchmarks.grpc_load PORT SERVICE CONCURRENCY SECONDS [CALLS_PER_PAGE]`
"""

import sys

import grpc
import uvloop

from benchmarks.measure import BODY, run_closed_loop
from tests.support.processes.grpc_app import OPTIONS


async def main(port: str, service: str, concurrency: str, seconds: str, calls_per_page: str = "1") -> None:
    options = [*OPTIONS, ("grpc.default_authority", f"v1.{service}.mesh")]
    async with grpc.aio.insecure_channel(f"127.0.0.1:{port}", options) as channel:
        echo = channel.unary_unary("/t.T/Echo")

        async def build_page() -> None:
            for _ in range(int(calls_per_page)):
                if await echo(BODY, timeout=30) != BODY:
                    raise RuntimeError("the response differs from the request")

        await run_closed_loop([build_page] * int(concurrency), float(seconds))


if __name__ == "__main__":
    uvloop.run(main(*sys.argv[1:]))
