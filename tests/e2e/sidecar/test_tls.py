"""`meshq-sidecar` connects to RabbitMQ and Redis over mutual TLS with `MESHQ_TLS_*`."""

import asyncio
import ssl
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from urllib.parse import urlsplit

import pytest
import trustme

from tests.support.processes.pods import ask, mesh
from tests.support.servers.processes import LOOPBACK
from tests.support.servers.rabbitmq import Cluster

pytestmark = [pytest.mark.rabbitmq, pytest.mark.redis]


@contextmanager
def tls_proxy(target: tuple[str, int], context: ssl.SSLContext) -> Iterator[str]:
    """Terminate TLS in front of `target`, so that any test server will do. Yields the proxy's `host:port`."""

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while data := await reader.read(65536):
                writer.write(data)
        finally:
            writer.transport.abort()

    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(asyncio.CancelledError):  # asyncio would log the cancellation as an error
            target_reader, target_writer = await asyncio.open_connection(*target)
            await asyncio.gather(copy(reader, target_writer), copy(target_reader, writer), return_exceptions=True)

    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        server = runner.run(asyncio.start_server(relay, LOOPBACK, 0, ssl=context))
        loop = runner.get_loop()
        thread = threading.Thread(target=loop.run_forever)
        thread.start()
        try:
            yield f"{LOOPBACK}:{server.sockets[0].getsockname()[1]}"
        finally:
            loop.call_soon_threadsafe(loop.stop)
            thread.join()
            server.close()


def test_sidecar_connects_only_to_servers_that_its_ca_signed(
    rabbitmq: Cluster, broker_url: str, redis_url: str, tmp_path: Path
) -> None:
    authority, context = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert(LOOPBACK).configure_cert(context)
    authority.configure_trust(context)
    context.verify_mode = ssl.CERT_REQUIRED
    client = authority.issue_cert("orders")
    files = {"tls_ca": authority.cert_pem, "tls_cert": client.cert_chain_pems[0], "tls_key": client.private_key_pem}
    for name, pem in {**files, "other_ca": trustme.CA().cert_pem}.items():
        pem.write_to_path(str(tmp_path / name))
    settings = {name: str(tmp_path / name) for name in files}

    def through(proxy: str, url: str) -> str:
        parts = urlsplit(url)
        user, at, _ = parts.netloc.rpartition("@")
        return f"{parts.scheme}s://{user}{at}{proxy}{parts.path}"

    redis = urlsplit(redis_url)
    with (
        tls_proxy(rabbitmq.addresses[0], context) as broker,
        tls_proxy((str(redis.hostname), redis.port or 6379), context) as registry,
        mesh(through(broker, broker_url), through(registry, redis_url), tmp_path / "mesh") as processes,
    ):
        orders = processes.pod("orders", **settings).sidecar
        wary = processes.sidecar("wary", **settings | {"tls_ca": str(tmp_path / "other_ca")})

        orders.wait_ready().wait_for_instances("orders", 1)
        assert orders.call("orders", "/", "POST", body=b"secure").body == b"secure"
        assert ask(orders.port, "/v1/requests/unknown").status == 404, "the store is reachable too"

        wary.wait(lambda: "MESHQ_TLS_CA" in wary.checks().get("broker", ""), "the rejection of the broker")
        wary.wait(lambda: "MESHQ_TLS_CA" in wary.checks()["registry"], "the rejection of the registry")
