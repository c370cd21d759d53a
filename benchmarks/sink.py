"""A no-op app that returns an empty 200 response to every request.

Usage: `python -m benchmarks.sink PORT COUNT [ROUNDS]`. In each round, it prints its result after COUNT messages, measured
from the first to the last.
"""

import asyncio
import sys
from typing import cast

import httptools
import uvloop

from benchmarks.measure import DrainMeter

DRAIN_TIMEOUT_SECONDS = 300.0
OK_RESPONSE = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n"


class Sink(asyncio.Protocol):
    def __init__(self, meter: DrainMeter) -> None:
        self._meter = meter

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._parser = httptools.HttpRequestParser(self)

    def data_received(self, data: bytes) -> None:
        self._parser.feed_data(data)

    def on_message_complete(self) -> None:
        self._transport.write(OK_RESPONSE)
        self._meter.add()


async def serve(port: int, count: int, rounds: int = 1) -> None:
    meter = DrainMeter(count)
    await asyncio.get_running_loop().create_server(lambda: Sink(meter), "127.0.0.1", port)
    print("ready", flush=True)
    for number in range(rounds):
        if number:
            meter.reset()
        await meter.started.wait()
        async with asyncio.timeout(DRAIN_TIMEOUT_SECONDS):
            await meter.finished.wait()
    # Keep running while the sidecar settles the last messages. The parent process terminates this app.
    await asyncio.Event().wait()


if __name__ == "__main__":
    uvloop.run(serve(*map(int, sys.argv[1:])))
