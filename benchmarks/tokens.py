"""Token streams, as from a language model: an app that writes them as server-sent events, and a client that reads them.

Usage: `python -m benchmarks.tokens serve PORT` or `read PORT HOST`. Each token holds the time at which it was written.
"""

import asyncio
import os
import sys
import time
from contextlib import suppress
from statistics import median

import uvloop

from benchmarks.measure import print_latencies
from benchmarks.network import APP_HOST_VARIABLE

STREAMS = 200
TOKENS_PER_SECOND = 20
TOKENS_PER_STREAM = 60
RAMP_SECONDS = 1.0
"""The time over which the streams start."""
_REQUEST = b"GET /tokens HTTP/1.1\r\nHost: localhost\r\n\r\n"
_HEAD = b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nTransfer-Encoding: chunked\r\n\r\n"
_LAST_CHUNK = b"0\r\n\r\n"


async def _write_streams(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with suppress(asyncio.IncompleteReadError, ConnectionError):
        while await reader.readuntil(b"\r\n\r\n"):
            writer.write(_HEAD)
            for _ in range(TOKENS_PER_STREAM):
                await writer.drain()  # raises if the client has disconnected
                event = (b"data: %.6f" % time.monotonic()).ljust(198) + b"\n\n"
                writer.write(b"%x\r\n%b\r\n" % (len(event), event))
                await asyncio.sleep(1 / TOKENS_PER_SECOND)
            await writer.drain()
            writer.write(_LAST_CHUNK)
    writer.close()


async def serve(port: int) -> None:
    server = await asyncio.start_server(_write_streams, os.environ[APP_HOST_VARIABLE], port, backlog=4096)
    await server.serve_forever()


async def _read_stream(host: str, port: int, delay_seconds: float) -> tuple[float, list[float]]:
    """Return the seconds from the request to its first token, and from the writing of each token to its arrival."""
    reader, writer = await asyncio.open_connection(host, port)
    await asyncio.sleep(delay_seconds)
    sent_at = time.monotonic()
    writer.write(_REQUEST)
    head = await reader.readuntil(b"\r\n\r\n")
    if not head.startswith(b"HTTP/1.1 200"):
        raise RuntimeError(f"unexpected response: {head[:300]!r}")
    arrivals = []
    latencies = []
    unparsed = b""
    while size := int(await reader.readline(), 16):
        chunk = await reader.readexactly(size + 2)
        now = time.monotonic()
        *events, unparsed = (unparsed + chunk[:-2]).split(b"\n\n")
        arrivals += [now] * len(events)
        latencies += [now - float(event.removeprefix(b"data:")) for event in events]
    writer.close()
    if len(latencies) != TOKENS_PER_STREAM:
        raise RuntimeError(f"a stream has ended after {len(latencies)} of {TOKENS_PER_STREAM} tokens")
    return arrivals[0] - sent_at, latencies


async def read(host: str, port: int) -> None:
    print("measuring", flush=True)
    cpu = time.process_time()
    started_at = time.perf_counter()
    delays = [RAMP_SECONDS * number / STREAMS for number in range(STREAMS)]
    streams = await asyncio.gather(*[_read_stream(host, port, delay) for delay in delays])
    print_latencies(
        [latency for _, latencies in streams for latency in latencies],
        warm_up_calls=0,
        seconds=time.perf_counter() - started_at,
        cpu=time.process_time() - cpu,
        first_token_ms=1000 * median(seconds for seconds, _ in streams),
    )


if __name__ == "__main__":
    uvloop.run(serve(int(sys.argv[2])) if sys.argv[1] == "serve" else read(sys.argv[3], int(sys.argv[2])))
