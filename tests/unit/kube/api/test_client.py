"""The Kubernetes client with responses and connection failures that a real API server does not produce on demand."""

import asyncio
import json
import socket
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest
import trustme

from meshq.kube.api import client as kubernetes
from meshq.kube.api.client import KubernetesClient, ServiceAccount
from meshq.kube.api.errors import KubernetesApiError
from tests.support.http_tools import WAIT_TIMEOUT_SECONDS, with_timeout
from tests.support.servers.processes import LOOPBACK

SERVICES = "/api/v1/services"


def create_account(folder: Path, port: int, server_tls: ssl.SSLContext) -> ServiceAccount:
    """Write a service account's files, and give `server_tls` a certificate that the account trusts."""
    authority = trustme.CA()
    authority.issue_cert(LOOPBACK).configure_cert(server_tls)
    authority.cert_pem.write_to_path(str(folder / "ca.crt"))
    (folder / "token").write_text("a-token")
    return ServiceAccount(f"https://{LOOPBACK}:{port}", folder / "token", folder / "ca.crt")


@asynccontextmanager
async def client_receiving(
    folder: Path, status: str, body: str, complete: bool = True
) -> AsyncIterator[KubernetesClient]:
    """A client whose server sends this response. Unless it is `complete`, the connection then stays open and silent."""

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError, asyncio.IncompleteReadError):
            await reader.readuntil(b"\r\n\r\n")
            length = f"Content-Length: {len(body.encode())}\r\n" if complete else ""
            writer.write(f"HTTP/1.1 {status}\r\n{length}\r\n{body}".encode())
            await reader.read()
        writer.close()

    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    async with await asyncio.start_server(respond, LOOPBACK, 0, ssl=tls) as server:
        client = KubernetesClient(create_account(folder, server.sockets[0].getsockname()[1], tls))
        try:
            yield client
        finally:
            await client.close()


def event(kind: str, **fields: object) -> str:
    return json.dumps({"type": kind, "object": fields}, ensure_ascii=False) + "\n"


@pytest.mark.parametrize(
    ("status", "body", "message"),
    [
        ("500 Internal Server Error", '{"message": "etcd is down"}', r"etcd is down \(500, Secret shop/a\)"),
        ("502 Bad Gateway", "<html>", r"Bad Gateway \(502, Secret shop/a\)"),
        ("200 OK", "<html>", "invalid response for Secret shop/a"),
        ("200 OK", "{}", "invalid response for Secret shop/a"),
        ("not HTTP", "", "cannot be used"),
    ],
)
async def test_failed_request_reports_its_cause(tmp_path: Path, status: str, body: str, message: str) -> None:
    async with client_receiving(tmp_path, status, body) as client:
        with pytest.raises(KubernetesApiError, match=message):
            await client.get_secret("shop", "a")


async def test_incomplete_response_times_out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kubernetes, "LIST_TIMEOUT_SECONDS", 0.05)
    async with client_receiving(tmp_path, "200 OK", "{", complete=False) as client:
        with pytest.raises(KubernetesApiError, match="did not respond in time"):
            await with_timeout(client.list_objects(SERVICES))


async def test_proxy_variables_are_ignored(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, free_port: int) -> None:
    monkeypatch.setenv("https_proxy", f"http://{LOOPBACK}:{free_port}")
    monkeypatch.setenv("no_proxy", "")
    async with client_receiving(tmp_path, "404 Not Found", "") as client:
        assert await client.list_objects(SERVICES) == ([], "")


@pytest.mark.parametrize(
    ("status", "body", "message"),
    [
        ("403 Forbidden", '{"message": "services is forbidden: User x cannot watch"}', "permission: x cannot watch"),
        ("200 OK", event("ERROR", code=410, message="too old resource version"), "too old resource version"),
    ],
)
async def test_failed_watch_reports_its_cause(tmp_path: Path, status: str, body: str, message: str) -> None:
    async with client_receiving(tmp_path, status, body) as client:
        with pytest.raises(KubernetesApiError, match=message):
            await anext(client.watch(SERVICES, "7"))


async def test_watch_yields_bookmarks_and_large_unicode_objects_intact(tmp_path: Path) -> None:
    metadata = {"name": "orders", "annotations": {"note": "a\x85b" * 50_000}}
    events = event("BOOKMARK", metadata={"resourceVersion": "8"}) + event("ADDED", metadata=metadata)
    async with client_receiving(tmp_path, "200 OK", events) as client:
        assert [change async for change in client.watch(SERVICES, "7")] == [
            ("BOOKMARK", {"metadata": {"resourceVersion": "8"}}),
            ("ADDED", {"metadata": metadata}),
        ]


@pytest.mark.long  # waits in real time
async def test_deeply_nested_object_does_not_hide_other_objects(tmp_path: Path) -> None:
    """Any tenant can store such a MeshService, and the controller and `meshq signals` list all of them."""
    deep = '{"metadata": {"name": "deep"}, "spec": ' + '{"[\\"": [' * 4990 + "]}" * 4990 + "}"
    plain = '{"metadata": {"name": "]plain"}}'
    page = f'{{"items": [{deep}, {plain}], "metadata": {{"resourceVersion": "1"}}}}'
    async with client_receiving(tmp_path, "200 OK", page) as client:
        listed, _ = await client.list_objects(SERVICES)
    async with client_receiving(tmp_path, "200 OK", f'{{"type": "ADDED", "object": {deep}}}\n') as client:
        watched = [obj async for _, obj in client.watch(SERVICES, "1")]
    assert [obj["metadata"]["name"] for obj in (*listed, *watched)] == ["deep", "]plain", "deep"]


async def test_watch_ends_when_its_connection_is_silent(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kubernetes, "WATCH_READ_TIMEOUT_SECONDS", 5.0)
    async with client_receiving(tmp_path, "200 OK", "", complete=False) as client:
        assert await with_timeout(anext(client.watch(SERVICES, "7"), None)) is None


async def test_cancelled_watch_closes_its_socket_without_waiting_for_tls_shutdown(tmp_path: Path) -> None:
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)

    def accept_request(listener: socket.socket) -> ssl.SSLSocket:
        peer = tls.wrap_socket(listener.accept()[0], server_side=True)
        peer.recv(4096)
        return peer

    async def cancel_watch(listener: socket.socket) -> ssl.SSLSocket:
        client = KubernetesClient(create_account(tmp_path, listener.getsockname()[1], tls))
        watch = asyncio.ensure_future(anext(client.watch(SERVICES, "7")))
        peer = await asyncio.to_thread(accept_request, listener)
        watch.cancel()
        await asyncio.wait({watch})
        await client.close()
        return peer

    with socket.create_server((LOOPBACK, 0)) as listener:
        listener.settimeout(WAIT_TIMEOUT_SECONDS)
        with socket.socket(fileno=(await cancel_watch(listener)).detach()) as tcp, suppress(ConnectionResetError):
            tcp.settimeout(WAIT_TIMEOUT_SECONDS)
            while tcp.recv(4096):  # TimeoutError if the client's socket is still open
                pass


@pytest.mark.parametrize(("header", "seconds"), [("8", 8), ("soon", 0)])
async def test_rejection_says_how_long_the_server_asks_to_wait(tmp_path: Path, header: str, seconds: int) -> None:
    async with client_receiving(tmp_path, f"429 Too Many Requests\r\nRetry-After: {header}", "{}") as client:
        with pytest.raises(KubernetesApiError) as raised:
            await client.list_objects(SERVICES)

    assert raised.value.retry_after_seconds == seconds
