"""The other processes of the streaming benchmark. The arguments select one of them:

- `PORT`: the app behind the second sidecar.
- `URL SIZE`: the baseline's publisher, which sends a body of SIZE bytes to a classic queue with plain pika.
"""

import asyncio
import hashlib
import random
import sys
import time
from collections.abc import AsyncIterator
from contextlib import suppress

import pika
import uvloop
from aiohttp import web

from benchmarks.baseline import open_channel
from benchmarks.baseline_durable import ConfirmingPublisher

BLOCK_BYTES = 256 * 1024
BASELINE_QUEUE = "bench.bulk"
BASELINE_WINDOW = 32
"""The baseline's confirm window and prefetch count, in blocks."""


async def generate_body(size: int) -> AsyncIterator[bytes]:
    """Yield a reproducible body. Its blocks are numbered, so that the checksum also detects a wrong order."""
    filler = random.Random(0).randbytes(BLOCK_BYTES - 8)
    for offset in range(0, size, BLOCK_BYTES):
        yield (offset.to_bytes(8) + filler)[: size - offset]


async def compute_checksum(body: AsyncIterator[bytes]) -> str:
    digest = hashlib.sha256()
    async for chunk in body:
        digest.update(chunk)
    return digest.hexdigest()


async def _generate_events(interval: float) -> AsyncIterator[bytes]:
    """Yield events that hold their own send time. All processes of a machine share the monotonic clock."""
    while True:
        yield b"data: %f\n\n" % time.monotonic()
        await asyncio.sleep(interval * random.uniform(0.5, 1.5))


async def _handle(request: web.Request) -> web.StreamResponse:
    match request.path.split("/")[1:]:
        case ["events", interval]:
            content_type, body = "text/event-stream", _generate_events(float(interval))
        case ["download", size]:
            content_type, body = "application/octet-stream", generate_body(int(size))
        case ["upload"]:
            return web.Response(text=await compute_checksum(request.content.iter_any()))
        case _:
            return web.Response(body=await request.read())
    response = web.StreamResponse(headers={"Content-Type": content_type})
    with suppress(ConnectionError):  # the client ends endless streams by disconnecting
        await response.prepare(request)
        async for chunk in body:
            await response.write(chunk)
    return response


async def serve(port: int) -> None:
    await asyncio.get_running_loop().create_server(web.Server(_handle), "127.0.0.1", port, backlog=1024)
    print("ready", flush=True)
    await asyncio.Event().wait()


async def publish(url: str, size: int) -> None:
    publisher = await ConfirmingPublisher(await open_channel(url), BASELINE_QUEUE).open()
    window, transient = asyncio.Semaphore(BASELINE_WINDOW), pika.BasicProperties()
    async for block in generate_body(size):
        await window.acquire()
        publisher.publish(window.release, block, transient)
    await asyncio.Event().wait()


if __name__ == "__main__":
    uvloop.run(serve(int(sys.argv[1])) if len(sys.argv) == 2 else publish(sys.argv[1], int(sys.argv[2])))
