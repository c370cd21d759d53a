"""`make bench SUITE=bodies`: stored bodies against plain obstore, on an S3 server with added latency."""

import argparse
import asyncio
import os
import signal
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from urllib.parse import urlsplit

import uvloop
from aiohttp import web
from obstore.store import S3Store

from benchmarks import page, report
from benchmarks.measure import Host, python_command
from meshq.backends import create_blob_store
from meshq.core.http.streams import HIGH_WATER_BYTES, BodyStream
from meshq.runtime.streams import fill_stream, iterate_stream
from tests.support.processes.pods import SidecarProcess, running_process_mesh
from tests.support.servers import find, seaweedfs
from tests.support.servers.processes import LOOPBACK, free_port

MEGABYTES = (10, 200)
BLOB_URL = f"s3://{seaweedfs.BUCKET}"
REQUEST_STARTS = (b"GET /", b"PUT /", b"POST /", b"DELETE /")


async def run_proxy(port: int, server_port: int, delay_seconds: float) -> None:
    """Delay each request, as the distance to a cloud's object store does."""

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            while data := await reader.read(2**20):
                if data.startswith(REQUEST_STARTS):
                    await asyncio.sleep(delay_seconds)
                writer.write(data)
                await writer.drain()

    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        server_reader, server_writer = await asyncio.open_connection(LOOPBACK, server_port, limit=2**20)
        await asyncio.gather(copy(reader, server_writer), copy(server_reader, writer), return_exceptions=True)

    server = await asyncio.start_server(forward, LOOPBACK, port, limit=2**20)
    print("ready", flush=True)
    await server.serve_forever()


async def run_app(port: int) -> None:
    """Respond to each request with the size of its body."""

    async def count_bytes(request: web.BaseRequest) -> web.Response:
        return web.Response(text=str(sum([len(chunk) async for chunk in request.content.iter_any()])))

    server = await asyncio.get_running_loop().create_server(web.Server(count_bytes), LOOPBACK, port)
    print("ready", flush=True)
    await server.serve_forever()


@contextmanager
def start_sidecars(folder: Path) -> Iterator[SidecarProcess]:
    """Start a worker and a sender, with their servers, and yield the sender's sidecar."""
    app_port = free_port()
    with (
        find.any_rabbitmq(nodes=1) as cluster,
        find.any_redis() as redis,
        Host.start_process(python_command("benchmarks.bodies", "--app", str(app_port)), "ready"),
        running_process_mesh(cluster.url(cluster.new_vhost()), redis.new_database(), folder) as mesh,
    ):
        mesh.sidecar("worker", blob_url=BLOB_URL, app_port=str(app_port)).wait_ready()
        sender = mesh.sidecar("sender", blob_url=BLOB_URL)
        sender.wait_ready().wait_for_instances("worker", 1)
        yield sender


async def measure(megabytes: int, rounds: int, sender: SidecarProcess) -> list[str]:
    """Upload and download one body in each way in turn, and return the rows of the table."""
    body = os.urandom(megabytes * 10**6)
    plain_store = S3Store(seaweedfs.BUCKET, client_options={"allow_http": True})
    blob_store = create_blob_store(BLOB_URL, "client")
    assert blob_store is not None

    async def transfer_directly() -> int:
        await plain_store.put_async("plain", body)
        return sum([len(chunk) async for chunk in await plain_store.get_async("plain")])

    async def split_body() -> AsyncIterator[bytes]:
        for offset in range(0, len(body), HIGH_WATER_BYTES):
            yield body[offset : offset + HIGH_WATER_BYTES]

    async def transfer_with_meshq() -> int:
        stream = BodyStream(len(body))
        ref, _ = await asyncio.gather(blob_store.put("body", stream), fill_stream(stream, split_body()))
        return sum([len(chunk) async for chunk in iterate_stream(await blob_store.open(ref))])

    async def transfer_as_job() -> int:
        headers = {"Prefer": "respond-async, wait=60"}
        return int((await asyncio.to_thread(sender.call, "worker", "/", "POST", headers, body)).body)

    async def get_rate(transfer: Callable[[], Awaitable[int]]) -> float:
        started_at = time.monotonic()
        if await transfer() != len(body):
            raise RuntimeError("the downloaded body is incomplete")
        return megabytes / (time.monotonic() - started_at)

    transfers = (transfer_directly, transfer_with_meshq, transfer_as_job)
    _warm_up, *rates_by_round = [[await get_rate(transfer) for transfer in transfers] for _ in range(rounds + 1)]
    await blob_store.close()
    plain_rates, client_rates, job_rates = zip(*rates_by_round, strict=True)
    rows = []
    for name, rates in (("client", client_rates), ("whole job", job_rates)):
        ratio = report.format_spread([rate / baseline for rate, baseline in zip(rates, plain_rates, strict=True)])
        rows.append(f"| {megabytes} MB, {name} | {median(rates):.1f} | {median(plain_rates):.1f} | {ratio} |")
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.bodies", description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--delay-ms", type=float, default=20, help="latency that is added to each request")
    parser.add_argument("--publish", action="store_true", help="update the table on the benchmarks page")
    parser.add_argument("--proxy", type=int, nargs=2, help=argparse.SUPPRESS)
    parser.add_argument("--app", type=int, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.app:
        uvloop.run(run_app(arguments.app))
        return
    if arguments.proxy:
        port, server_port = arguments.proxy
        uvloop.run(run_proxy(port, server_port, arguments.delay_ms / 1000))
        return
    # Exit normally, to stop child processes and remove temporary directories.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    with TemporaryDirectory() as folder, seaweedfs.running_server(Path(folder)) as server:
        port = free_port()
        options = (f"--delay-ms={arguments.delay_ms}", "--proxy", str(port), str(urlsplit(server.endpoint).port))
        os.environ.update(server.environment, AWS_ENDPOINT_URL=f"http://{LOOPBACK}:{port}")
        with (
            Host.start_process(python_command("benchmarks.bodies", *options), "ready"),
            start_sidecars(Path(folder, "mesh")) as sender,
        ):
            rows = [row for megabytes in MEGABYTES for row in uvloop.run(measure(megabytes, arguments.rounds, sender))]
    table = "\n".join(["| Body | meshq (MB/s) | Baseline (MB/s) | Ratio to baseline |", "|---|--:|--:|--:|", *rows])
    text = (
        f"{table}\n\nMeasured on {time.strftime('%Y-%m-%d')}, on {page.describe_hardware()}, "
        f"in {arguments.rounds} rounds with {arguments.delay_ms:g} ms for each request."
    )
    print(text)
    if arguments.publish:
        page.replace_blocks(page.PAGE, {"bodies": f"\n{text}\n"})


if __name__ == "__main__":
    main()
