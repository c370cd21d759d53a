"""Benchmark apps that use the SDK over the link: a server and a client.

- `serve`: echoes calls and jobs, and discards events, until it is terminated. With `--count`, it prints its result after
  that many jobs or events, measured from the first to the last.
- `call`: a closed loop of request-reply calls.
- `send`: sends one job at a time, and awaits its result.

Bodies are Python values rather than bytes, so they are encoded and decoded at both ends, as in a real app.
"""

import argparse
import asyncio
import json
from typing import Any

import uvloop

from benchmarks.fastapi_app import JOB_PATH, add_job
from benchmarks.measure import BODY, DrainMeter, run_closed_loop
from meshq import Mesh, Service

VALUE = json.loads(BODY)
OPERATION = "POST /echo"
EVENT = "bench.happened"
DRAIN_TIMEOUT_SECONDS = 300.0


def build_app(url: str, name: str, meter: DrainMeter | None) -> Service:
    service = Service(name, version="1.0.0", mesh=Mesh(url))

    @service.post("/echo")
    async def echo(body: dict[str, Any]) -> dict[str, Any]:
        return body

    add_job(service, meter)
    if meter is not None:

        @service.on(EVENT, name="bench")
        async def on_event(event: dict[str, Any]) -> None:
            meter.add()

    return service


async def serve(url: str, name: str, count: int) -> None:
    meter = DrainMeter(count) if count else None
    print("ready", flush=True)
    async with build_app(url, name, meter).serving():
        if meter is not None:
            async with asyncio.timeout(DRAIN_TIMEOUT_SECONDS):
                await meter.finished.wait()
        # Keep running while the sidecar settles the last messages. The parent process terminates this app.
        await asyncio.Event().wait()


async def call(url: str, name: str, concurrency: int, seconds: float) -> None:
    address = f"{name}@1"
    async with Mesh(url) as mesh:

        async def call_once() -> None:
            if await mesh.call(address, OPERATION, VALUE, returns=dict) != VALUE:
                raise RuntimeError("the response differs from the request")

        await run_closed_loop([call_once] * concurrency, seconds)


async def send(url: str, name: str, seconds: float) -> None:
    async with Mesh(url) as mesh:

        async def send_once() -> None:
            job = await mesh.send(f"{name}@1", f"POST {JOB_PATH}", VALUE, returns=dict)
            if await job.result() != VALUE:
                raise RuntimeError("the result differs from the request")

        await send_once()  # waits for the worker to start
        await run_closed_loop([send_once], seconds)


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("role", choices=["serve", "call", "send"])
    parser.add_argument("url")
    parser.add_argument("service", help="the service to run or to call")
    parser.add_argument("--concurrency", type=int, default=1)
    parser.add_argument("--seconds", type=float, default=5.0)
    parser.add_argument("--count", type=int, default=0)
    arguments = parser.parse_args()
    if arguments.role == "serve":
        uvloop.run(serve(arguments.url, arguments.service, arguments.count))
    elif arguments.role == "send":
        uvloop.run(send(arguments.url, arguments.service, arguments.seconds))
    else:
        uvloop.run(call(arguments.url, arguments.service, arguments.concurrency, arguments.seconds))


if __name__ == "__main__":
    main()
