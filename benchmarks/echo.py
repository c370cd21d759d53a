"""The echo app behind the second sidecar. It does as little as possible, so that the benchmark measures the mesh.

Usage: `python -m benchmarks.echo PORT [SECONDS_PER_CALL [SLOTS [MAX_REQUESTS]]]`
"""

import asyncio
import os
import sys
from functools import partial
from typing import cast

import httptools
import uvloop


class Echo(asyncio.Protocol):
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._parser = httptools.HttpRequestParser(self)
        self._chunks: list[bytes] = []

    def data_received(self, data: bytes) -> None:
        self._parser.feed_data(data)

    def on_body(self, body: bytes) -> None:
        self._chunks.append(body)

    def on_message_complete(self) -> None:
        chunks, self._chunks = self._chunks, []
        size = sum(map(len, chunks))
        head = b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nContent-Length: %d\r\n\r\n" % size
        self._transport.writelines([head, *chunks])


class Worker(Echo):
    """An echo app that takes `seconds` for each call, in order of arrival. Without room in `requests`, it returns 503."""

    def __init__(
        self, seconds: float, slots: asyncio.Semaphore, requests: asyncio.Semaphore, tasks: asyncio.TaskGroup
    ) -> None:
        self._seconds, self._slots, self._requests, self._tasks = seconds, slots, requests, tasks

    def on_message_complete(self) -> None:
        self._tasks.create_task(self._work())

    async def _work(self) -> None:
        if self._requests.locked():
            self._chunks.clear()
            self._transport.write(b"HTTP/1.1 503 Service Unavailable\r\nContent-Length: 0\r\n\r\n")
            return
        async with self._requests, self._slots:
            await asyncio.sleep(self._seconds)
        if not self._transport.is_closing():
            super().on_message_complete()


async def serve(port: int, seconds: float = 0, slot_count: float = 1, max_requests: float = 10**9) -> None:
    slots, requests = asyncio.Semaphore(int(slot_count)), asyncio.Semaphore(int(max_requests))
    host = os.environ.get("BENCH_APP_HOST", "127.0.0.1")  # see network.py, which would be slow to import
    async with asyncio.TaskGroup() as tasks:
        create_app = partial(Worker, seconds, slots, requests, tasks) if seconds else Echo
        await asyncio.get_running_loop().create_server(create_app, host, port, backlog=4096)
        await asyncio.Event().wait()


if __name__ == "__main__":
    uvloop.run(serve(int(sys.argv[1]), *map(float, sys.argv[2:])))
