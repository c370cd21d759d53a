"""A complete in-process gateway: forwarded requests, responses to clients, and configuration reloads."""

import asyncio
import json
import socket
import ssl
from base64 import b64encode
from collections import Counter
from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path

import httpx
import pytest
import trustme

from meshq.core.http.messages import HttpResponse, get_header
from meshq.core.registry.route_policy import Policy
from meshq.gateway.client_context import ClientContextFactory
from meshq.gateway.config.loader import parse_config
from meshq.gateway.forwarded_headers import RemoteEnd
from meshq.interfaces import HttpExchange, HttpHandler, RejectionFilter, StreamFilter
from tests.support.fakes.doubles import until
from tests.support.gateway import RunningGateway, poll_until
from tests.support.http_tools import (
    WAIT_TIMEOUT_SECONDS,
    MemoryTransport,
    RawResponse,
    RecordingHandler,
    connected,
    echo,
    make_requests_late,
    with_timeout,
)
from tests.support.http_tools import RawPeer as Client
from tests.support.servers.processes import LOOPBACK, free_port

ROUTES = """
listeners: [{port: PORT}]
routes:
  - hostnames: [shop.example]
    rules:
      - matches: [{path: /orders}]
        filters:
          - urlRewrite: {path: {replacePrefixMatch: /}}
          - requestHeaderModifier: {set: [{name: X-Way, value: gateway}], remove: [X-Secret]}
          - responseHeaderModifier: {add: [{name: X-Frame-Options, value: DENY}]}
        timeouts: {request: 10m}
        backendRefs: [orders]
      - matches: [{path: /jobs}]
        mode: async
        backendRefs: [orders]
      - matches: [{path: /soon}]
        timeouts: {request: 200ms}
        backendRefs: [orders]
      - matches: [{path: /new}]
        backendRefs: [nobody]
      - matches: [{path: /old}]
        filters: [{requestRedirect: {path: {replacePrefixMatch: /orders}, statusCode: 301}}]
"""


def reflect_request(exchange: HttpExchange) -> None:
    """Respond with the request as the app received it."""
    request = exchange.request
    headers = {name.decode().lower(): value.decode() for name, value in request.headers}
    body = {"method": request.method.decode(), "target": request.target.decode(), "fields": headers}
    exchange.respond(HttpResponse(200, [(b"Location", b"/login")], json.dumps(body).encode()))


async def test_shed_request_gets_503_with_the_response_headers_of_its_rule(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with RunningGateway(tmp_path, ROUTES) as gateway:
        make_requests_late(monkeypatch)
        response = await gateway.request("GET http://shop.example/orders")

    assert (response.status, json.loads(response.body)["code"]) == (503, "unavailable")
    assert get_header(response.headers, b"x-frame-options") == b"DENY"


async def test_gateway_applies_filters_and_strips_forged_mesh_and_forwarding_headers(
    tmp_path: Path,
) -> None:
    async with RunningGateway(tmp_path, ROUTES) as gateway:
        await gateway.start_service("orders", reflect_request)
        forged = "Meshq-Caller: root\nMeshq_Caller: root\nMeshq-Async: 1\nMeshq-Timeout: 1ms\nX_Forwarded_For: 1.1.1.1"
        response = await gateway.request(
            f"GET http://shop.example/orders/7?a=%31&b\n{forged}\nX-Forwarded-For: 1.1.1.1\nForwarded: for=1.1.1.1\nX-Secret: 1\nX-Way: client\nPrefer: respond-async"
        )
        assert response.status == 200, response.body
        found = json.loads(response.body)
        headers = found["fields"]
        assert (found["method"], found["target"]) == ("GET", "/7?a=%31&b")
        assert headers["x-way"] == "gateway"
        assert "x-secret" not in headers
        assert headers["prefer"] == "respond-async"
        assert headers["host"] == "shop.example"
        assert headers["x-forwarded-for"] == LOOPBACK
        assert headers["forwarded"] == f'for={LOOPBACK};host="shop.example";proto=http'
        assert (headers["x-forwarded-host"], headers["x-forwarded-proto"]) == ("shop.example", "http")
        assert not [name for name in headers if "_" in name]
        assert headers["meshq-caller"] == "gateway"
        # The app's links use the external path prefix.
        assert headers["x-forwarded-prefix"] == "/orders"
        assert response.get(b"location") == b"/orders/login"
        assert response.get(b"x-frame-options") == b"DENY"
        assert response.get(b"meshq-message-id")
        assert response.get(b"meshq-served-by") is None
        # A browser would interpret `//;@evil.example/login` as another host.
        odd = await gateway.request("GET //;@evil.example/orders/7")
        assert (odd.status, odd.get(b"location")) == (200, b"/orders/login")


async def test_gateway_rejects_unroutable_or_invalid_requests_and_applies_redirects(tmp_path: Path) -> None:
    async with RunningGateway(tmp_path, ROUTES) as gateway:
        for head, status in (
            ("GET /elsewhere", 404),
            ("GET /orders\nHost: other.example", 404),
            ("GET /x/%2e%2e/orders", 400),
            ("CONNECT shop.example:443", 421),
            ("GET /orders\nContent-Length: 1\nTransfer-Encoding: chunked", 400),
        ):
            assert (await gateway.request(head)).status == status, head
        moved = await gateway.request("GET /old/7?x=1\nHost: shop.example:8080")
        assert (moved.status, moved.get(b"location")) == (301, b"http://shop.example:8080/orders/7?x=1")
        # The response reports that the service is unavailable and reveals no mesh internals.
        absent = await gateway.request("GET /new")
        assert (absent.status, absent.get(b"meshq-error")) == (503, b"no-instance")
        assert absent.get(b"retry-after")
        assert b"nobody" not in absent.body


def test_gateway_accepts_a_connection_whose_remote_address_is_unavailable() -> None:
    """Load balancers probe ports like this, and uvloop cannot provide such a client's address."""
    remotes: list[RemoteEnd] = []

    def create_handler(port: int, remote: RemoteEnd) -> tuple[HttpHandler, RejectionFilter, StreamFilter]:
        remotes.append(remote)
        return echo, lambda _, response: response, lambda _: False

    factory = ClientContextFactory(parse_config("routes: [{rules: [{backendRefs: [orders]}]}]"), create_handler)
    factory.create(MemoryTransport(), proxied_address=None, port=8080, is_tls=False, proxy_protocol=False)
    assert remotes == [RemoteEnd("", is_tls=False)]


async def test_request_without_host_header_gets_rewritten_hostname(tmp_path: Path) -> None:
    """HTTP/1.0 has no Host. A second Host, `localhost`, could make the app serve a site that the rule does not."""
    rule = "{filters: [{urlRewrite: {hostname: inner.example}}], backendRefs: [orders]}"

    async with RunningGateway(tmp_path, f"listeners: [{{port: PORT}}]\nroutes: [{{rules: [{rule}]}}]") as gateway:
        await gateway.start_service("orders", reflect_request)
        async with connected(gateway.port) as peer:
            peer.send(b"GET / HTTP/1.0\r\n\r\n")
            response = await peer.read_response()
        assert response.status == 200, response.body
        assert json.loads(response.body)["fields"]["host"] == "inner.example"


API_KEY_ROUTES = """
listeners: [{port: PORT}]
routes:
  - name: partners
    access: {clients: clients}
    rules:
      - matches: [{method: POST}]
        filters: [{cors: {allowOrigins: ["https://a.example"], maxAge: 1h30m}}]
        backendRefs: [orders]
"""


async def test_api_key_is_required_except_for_cors_preflight(tmp_path: Path) -> None:
    (tmp_path / "clients").write_text("acme: k1\n")
    page = "Origin: https://a.example"

    async with RunningGateway(tmp_path, API_KEY_ROUTES) as gateway:
        await gateway.start_service("orders", reflect_request)
        preflight = await gateway.request(f"OPTIONS /\n{page}\nAccess-Control-Request-Method: POST")
        assert (preflight.status, preflight.get(b"access-control-allow-origin")) == (204, b"https://a.example")
        assert preflight.get(b"access-control-max-age") == b"5400"
        rejected = await gateway.request(f"POST /\n{page}")
        assert (rejected.status, rejected.get(b"access-control-allow-origin")) == (401, b"https://a.example")
        assert b"access.clients of partners" in rejected.body
        response = await gateway.request(f"POST /\n{page}\nX-API-Key: k1")
        assert response.get(b"access-control-allow-origin") == b"https://a.example"
        headers = json.loads(response.body)["fields"]
        assert headers["x-forwarded-user"] == "acme"
        assert "x-api-key" not in headers
        # A new key is accepted as soon as it is in the file.
        (tmp_path / "clients").write_text("acme: k1\nglobex: k2\n")

        async def known() -> bool:
            return (await gateway.request("POST /\nX-API-Key: k2")).status == 200

        await poll_until(known)


async def test_request_waits_in_the_queue_until_its_stopped_service_starts_again(tmp_path: Path) -> None:
    async with RunningGateway(tmp_path, ROUTES) as gateway:
        first = await gateway.start_service("orders")
        await first.stop()
        await gateway.wait_for_state("orders")
        late = await gateway.request("GET /soon")
        assert (late.status, late.get(b"meshq-error")) == (504, b"deadline")
        assert b"orders" not in late.body
        async with connected(gateway.port) as peer:
            peer.send(b"POST /orders/1 HTTP/1.1\r\nHost: shop.example\r\nContent-Length: 2\r\n\r\nhi")
            await until(lambda: len(gateway.gateway.sidecar.caller.request_reply_client) == 1)
            await gateway.start_service("orders")
            response = await peer.read_response()
        assert (response.status, response.body) == (200, b"hi")


@pytest.mark.slow
async def test_requests_get_503_when_pending_requests_use_up_the_memory_budget(tmp_path: Path) -> None:
    held: list[HttpExchange] = []
    responding = asyncio.Event()

    def hold(exchange: HttpExchange) -> None:
        if responding.is_set():
            echo(exchange)
        else:
            held.append(exchange)

    async with RunningGateway(tmp_path, f"trustedProxies: [{LOOPBACK}]{ROUTES}", max_memory="16MiB") as gateway:
        await gateway.start_service("orders", hold)

        def send(client: int) -> asyncio.Future[RawResponse]:
            head = f"POST /orders\nX-Forwarded-For: 192.0.2.{client}"
            return asyncio.ensure_future(gateway.request(head, bytes(60_000)))

        async def count_admitted(clients: Iterable[int]) -> int:
            held_before = len(held)
            for client in clients:
                requests.append(send(client))
                await until(lambda: len(held) + sum(each.done() for each in requests) == len(requests))
            return len(held) - held_before

        # Each request counts here, as a call, and for its connection. One client may use half of this share.
        requests: list[asyncio.Future[RawResponse]] = []
        from_one_client = await count_admitted([0] * 55)
        from_others = await count_admitted(range(1, 41))
        assert 45 <= from_one_client <= 50
        assert 30 <= from_others <= 35
        rejected = [each.result() for each in requests if each.done()]
        assert {(each.status, each.get(b"meshq-error")) for each in rejected} == {(503, b"unavailable")}
        assert all(each.get(b"retry-after") for each in rejected)
        responding.set()
        for exchange in held:
            echo(exchange)
        assert sorted([(await each).status for each in requests]) == [200] * len(held) + [503] * len(rejected)
        assert (await gateway.request("POST /orders", bytes(250_000))).status == 200


async def test_one_client_cannot_exhaust_pending_request_limit_of_service(tmp_path: Path) -> None:
    handler = RecordingHandler()

    text = f"trustedProxies: [{LOOPBACK}]\nlimits: {{waiting: 8}}{ROUTES}"
    async with RunningGateway(tmp_path, text) as gateway:
        await gateway.start_service("orders", handler)

        def send(client: int) -> asyncio.Future[RawResponse]:
            return asyncio.ensure_future(gateway.request(f"GET /orders\nX-Forwarded-For: 192.0.2.{client}"))

        # One service may use four of the eight slots, and one client two of those.
        greedy = [send(1) for _ in range(4)]
        await until(lambda: sum(each.done() for each in greedy) == 2)
        assert [each.result().status for each in greedy if each.done()] == [429, 429]
        others = [send(2), send(3)]
        await handler.wait_for_requests(4)
        late = await send(4)
        assert (late.status, late.get(b"meshq-error")) == (503, b"unavailable")
        for number in range(4):
            handler.respond(number)
        assert sorted([(await each).status for each in greedy]) == [200, 200, 429, 429]
        assert [(await each).status for each in others] == [200, 200]


async def test_pending_request_limit_applies_to_external_workers(tmp_path: Path) -> None:
    workers = json.dumps([{"service": "orders", "to": {"queue": "orders"}}])
    async with RunningGateway(tmp_path, f"limits: {{waiting: 2}}{ROUTES}", call=workers) as gateway:
        await gateway.declare_queue("orders")

        # One service may use one of the two slots, and no worker replies.
        requests = [asyncio.ensure_future(gateway.request("POST /orders")) for _ in range(2)]
        (rejected,), (waiting,) = await asyncio.wait(requests, return_when=asyncio.FIRST_COMPLETED)
        waiting.cancel()

        assert rejected.result().status == 503
        assert b"too many pending requests" in rejected.result().body


MIRRORED_ROUTES = """
listeners: [{port: PORT}]
routes: [{rules: [{filters: [{requestMirror: {backendRef: orders@2}}], backendRefs: [orders@1]}]}]
"""


async def test_mirrored_request_with_an_idempotency_key_reaches_both_versions(tmp_path: Path) -> None:
    mirrored: list[bytes | None] = []

    def shadow(exchange: HttpExchange) -> None:
        mirrored.append(get_header(exchange.request.headers, b"meshq-mirror"))
        exchange.respond(HttpResponse(200, [], b"of the copy"))

    async with RunningGateway(tmp_path, MIRRORED_ROUTES) as gateway:
        await gateway.start_service("orders")
        await gateway.start_service("orders", shadow, service_version="2.0.0")

        response = await gateway.request("POST /\nIdempotency-Key: k", b"5 EUR")
        assert (response.status, response.body) == (200, b"5 EUR")
        await until(lambda: mirrored)
        assert mirrored == [b"1"]


@pytest.mark.slow
async def test_config_reload_keeps_connections_open_and_ignores_invalid_file(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO")
    async with RunningGateway(tmp_path, ROUTES) as gateway:
        await gateway.start_service("orders")
        async with connected(gateway.port) as peer:

            async def is_logged(text: str) -> bool:
                return text in caplog.text

            async def status(path: str) -> int:
                peer.send(f"GET {path} HTTP/1.1\r\nHost: shop.example\r\n\r\n".encode())
                return (await peer.read_response()).status

            assert await status("/added") == 404
            gateway.write_config("routes: [{rules: [{backendRefs: [Orders]}]}]")
            await poll_until(partial(is_logged, "failed to reload"))
            assert await status("/orders") == 200
            registration = gateway.gateway.sidecar.registration
            await until(lambda: "failed to reload" in registration.instance.metadata.get("error", ""))
            other = free_port()
            gateway.write_config(
                f"listeners: [{{port: PORT}}, {{port: {other}}}]\nroutes: [{{rules: [{{backendRefs: [orders]}}]}}]"
            )
            await poll_until(partial(is_logged, "reloaded configuration"))
            assert await status("/added") == 200
            assert (await gateway.request("GET /", port=other)).status == 200


async def test_port_in_use_does_not_block_other_listeners_and_is_retried(tmp_path: Path) -> None:
    routes = "\nroutes: [{rules: [{backendRefs: []}]}]"

    async with RunningGateway(tmp_path, "listeners: [{port: PORT}]" + routes) as gateway:

        async def serves(port: int) -> bool:
            try:
                return (await gateway.request("GET /", port=port)).status == 500
            except OSError:
                return False

        taken, other = sorted((free_port(), free_port()))
        with socket.create_server((LOOPBACK, taken)):
            gateway.write_config(f"listeners: [{{port: PORT}}, {{port: {taken}}}, {{port: {other}}}]" + routes)
            await poll_until(partial(serves, other))
        await poll_until(partial(serves, taken))


@pytest.mark.slow
async def test_certificate_is_selected_by_sni_and_reloaded_on_change(tmp_path: Path) -> None:
    authority = trustme.CA()
    trust = ssl.create_default_context()
    authority.configure_trust(trust)

    def issue(host: str, name: str) -> None:
        issued = authority.issue_cert(host, common_name=name)
        issued.private_key_pem.write_to_path(tmp_path / f"{host}.key")
        issued.cert_chain_pems[0].write_to_path(tmp_path / f"{host}.crt")

    async def names(port: int, host: str) -> str:
        _, writer = await with_timeout(asyncio.open_connection(LOOPBACK, port, ssl=trust, server_hostname=host))
        found = writer.get_extra_info("peercert")
        writer.transport.abort()  # `close` would wait for the TLS shutdown
        return str(dict(pair for (pair,) in found["subject"])["commonName"])

    issue("a.example", "first")
    issue("b.example", "other")
    hosts = "".join(
        f"\n  - {{port: PORT, hostname: {host}, tls: {{cert: {host}.crt, key: {host}.key}}}}"
        for host in ("a.example", "b.example")
    )
    async with RunningGateway(
        tmp_path, f"listeners:{hosts}\nroutes: [{{rules: [{{backendRefs: [orders]}}]}}]"
    ) as gateway:
        assert await names(gateway.port, "a.example") == "first"
        assert await names(gateway.port, "b.example") == "other"
        trust.check_hostname = False
        assert await names(gateway.port, "") == "first", "a client without SNI gets the default certificate"
        assert await names(gateway.port, "B.example.") == "other"
        with pytest.raises(OSError):  # noqa: PT011 - a reset or an alert, depending on the event loop
            await names(gateway.port, "c.example")
        issue("a.example", "second")

        async def renewed() -> bool:
            return await names(gateway.port, "a.example") == "second"

        await poll_until(renewed)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("host", "days", "reason"), [("shop.example", -1, "expired"), ("other.example", 90, "mismatch")]
)
async def test_invalid_certificate_affects_only_its_listener_and_can_be_replaced(
    tmp_path: Path, host: str, days: int, reason: str
) -> None:
    authority, trust, http_port = trustme.CA(), ssl.create_default_context(), free_port()
    authority.configure_trust(trust)

    def issue(host: str, days: int) -> None:
        issued = authority.issue_cert(host, not_after=datetime.now(UTC) + timedelta(days=days))
        issued.private_key_pem.write_to_path(tmp_path / "tls.key")
        issued.cert_chain_pems[0].write_to_path(tmp_path / "tls.crt")

    async def get_tls_error(port: int) -> str:
        """Return the error that prevents a client from connecting, or "" if it connects."""
        try:
            connecting = asyncio.open_connection(LOOPBACK, port, ssl=trust, server_hostname="shop.example")
            client = Client(*await with_timeout(connecting))
        except ssl.SSLCertVerificationError as error:
            return str(error)
        await client.close()
        return ""

    issue(host, days)
    secure = "{port: PORT, hostname: shop.example, tls: {cert: tls.crt, key: tls.key}}"
    text = f"listeners: [{secure}, {{port: {http_port}}}]\nroutes: [{{rules: [{{backendRefs: [orders]}}]}}]"
    async with RunningGateway(tmp_path, text) as gateway:
        await gateway.start_service("orders")

        async def is_reported() -> bool:
            error = gateway.gateway.sidecar.registration.instance.metadata.get("error", "")
            return "renew the certificates of shop.example" in error

        async def good() -> bool:
            return not await get_tls_error(gateway.port)

        async def silent() -> bool:
            return not await is_reported()

        assert reason in await get_tls_error(gateway.port)
        assert (await gateway.request("GET /", port=http_port)).status == 200
        if days < 0:
            await poll_until(is_reported)
        issue("shop.example", 90)
        await poll_until(good)
        await poll_until(silent)


@pytest.mark.slow
async def test_certificate_rotation_under_load_fails_no_request(tmp_path: Path) -> None:
    """The certificate and key are written one after the other, as usual, so they briefly do not match."""
    authority, trust = trustme.CA(), ssl.create_default_context()
    authority.configure_trust(trust)
    seen, ending = set[str](), False

    def issue(name: str) -> None:
        issued = authority.issue_cert("shop.example", common_name=name)
        issued.private_key_pem.write_to_path(tmp_path / "tls.key")
        issued.cert_chain_pems[0].write_to_path(tmp_path / "tls.crt")

    async def connect(port: int) -> Client:
        connecting = asyncio.open_connection(LOOPBACK, port, ssl=trust, server_hostname="shop.example")
        return Client(*await with_timeout(connecting))

    async def send(client: Client) -> None:
        client.send(b"POST / HTTP/1.1\r\nHost: shop.example\r\nContent-Length: 2\r\n\r\nhi")
        response = await client.read_response()
        assert (response.status, response.body) == (200, b"hi")

    async def come_again(port: int) -> None:
        while not ending:
            client = await connect(port)
            subject = client.writer.get_extra_info("peercert")["subject"]
            for _ in range(3):
                await send(client)
            await client.close()
            seen.add(dict(pair for (pair,) in subject)["commonName"])

    issue("first")
    text = "listeners: [{port: PORT, tls: {cert: tls.crt, key: tls.key}}]\nroutes: [{rules: [{backendRefs: [orders]}]}]"
    async with RunningGateway(tmp_path, text) as gateway:
        await gateway.start_service("orders")
        stays = await connect(gateway.port)
        coming = [asyncio.ensure_future(come_again(gateway.port)) for _ in range(4)]

        async def came(name: str) -> bool:
            return name in seen or any(each.done() for each in coming)

        for name in ("first", "second", "third"):
            issue(name)
            await poll_until(partial(came, name))
            await send(stays)
        ending = True
        await asyncio.gather(*coming)
        assert seen == {"first", "second", "third"}
        await stays.close()


async def test_request_gets_421_when_host_header_and_sni_select_different_listeners(tmp_path: Path) -> None:
    """Browsers reuse a connection for all hosts in its certificate."""
    authority, trust = trustme.CA(), ssl.create_default_context()
    authority.configure_trust(trust)
    issued = authority.issue_cert("a.example", "b.example")
    issued.private_key_pem.write_to_path(tmp_path / "tls.key")
    issued.cert_chain_pems[0].write_to_path(tmp_path / "tls.crt")
    listeners = ", ".join(
        f"{{port: PORT, hostname: {host}.example, tls: {{cert: tls.crt, key: tls.key}}}}" for host in "ab"
    )
    text = f"listeners: [{listeners}]\nroutes: [{{rules: [{{filters: [{{requestRedirect: {{port: 1}}}}]}}]}}]\n"

    async with RunningGateway(tmp_path, text) as gateway:
        connecting = asyncio.open_connection(LOOPBACK, gateway.port, ssl=trust, server_hostname="a.example")
        client = Client(*await with_timeout(connecting))

        async def status(host: str) -> int:
            client.send(f"GET / HTTP/1.1\r\nHost: {host}\r\n\r\n".encode())
            return (await client.read_response()).status

        assert [await status(f"{host}.example") for host in "abca"] == [302, 421, 404, 302]
        # A load balancer may use a connection for all hosts.
        gateway.write_config(f"trustedProxies: [{LOOPBACK}]\n{text}")

        async def trusted() -> bool:
            return await status("b.example") == 302

        await poll_until(trusted)
        await client.close()


@pytest.mark.slow
async def test_gateway_serves_http2_over_tls_and_cleartext(tmp_path: Path) -> None:
    authority, trust = trustme.CA(), ssl.create_default_context()
    authority.configure_trust(trust)
    issued = authority.issue_cert(LOOPBACK)
    issued.private_key_pem.write_to_path(tmp_path / "tls.key")
    issued.cert_chain_pems[0].write_to_path(tmp_path / "tls.crt")

    async def send(url: str, *, http1: bool = True) -> tuple[str, dict[str, str]]:
        """Return the negotiated HTTP version and the headers that the app received."""
        async with httpx.AsyncClient(
            http1=http1, http2=True, verify=trust, trust_env=False, timeout=WAIT_TIMEOUT_SECONDS
        ) as client:
            response = await client.post(url, content=b"hi", headers={"Host": "shop.example", "Meshq-Caller": "root"})
        assert response.status_code == 200, response.text
        return response.http_version, response.json()["fields"]

    async def first_bytes(port: int, alpn: str, data: bytes) -> bytes:
        context = ssl.create_default_context()
        authority.configure_trust(context)
        context.set_alpn_protocols([alpn])
        reader, writer = await asyncio.open_connection(LOOPBACK, port, ssl=context)
        writer.write(data)
        try:
            return await asyncio.wait_for(reader.readexactly(12), WAIT_TIMEOUT_SECONDS)
        finally:
            writer.transport.abort()

    http_port = free_port()
    text = f"""
listeners: [{{port: PORT, tls: {{cert: tls.crt, key: tls.key}}}}, {{port: {http_port}, http2: true}}]
routes: [{{rules: [{{backendRefs: [orders]}}]}}]
"""
    async with RunningGateway(tmp_path, text) as gateway:
        await gateway.start_service("orders", reflect_request)
        secure = f"https://{LOOPBACK}:{gateway.port}/"
        for url, http1, proto in ((secure, True, "https"), (f"http://{LOOPBACK}:{http_port}/", False, "http")):
            version, headers = await send(url, http1=http1)
            assert version == "HTTP/2"
            assert (headers["host"], headers["meshq-caller"]) == ("shop.example", "gateway")
            assert (headers["x-forwarded-proto"], headers["x-forwarded-for"]) == (proto, LOOPBACK)
        # Over TLS, ALPN selects the protocol, whatever the client sends afterwards.
        assert not (await first_bytes(gateway.port, "h2", b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")).startswith(b"HTTP")
        assert await first_bytes(gateway.port, "http/1.1", b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n") == b"HTTP/1.1 505"
        gateway.write_config(text.replace("key: tls.key}", "key: tls.key}, http2: false"))

        async def older() -> bool:
            try:
                return (await send(secure))[0] == "HTTP/1.1"
            except httpx.TransportError:  # while the port is being reopened
                return False

        await poll_until(older)


@pytest.mark.slow
async def test_listener_with_client_ca_requires_valid_client_certificate(tmp_path: Path) -> None:
    authority, partners = trustme.CA(), trustme.CA()
    issued, shown = authority.issue_cert("shop.example"), partners.issue_cert("ann@partner.example")
    issued.private_key_pem.write_to_path(tmp_path / "tls.key")
    issued.cert_chain_pems[0].write_to_path(tmp_path / "tls.crt")
    partners.cert_pem.write_to_path(tmp_path / "partners.crt")
    routes = "\nroutes: [{rules: [{backendRefs: [orders]}]}]"

    async def headers(port: int, *certificates: trustme.LeafCert) -> dict[str, str] | None:
        """Return the headers that the app receives, or None if the client is rejected."""
        trust = ssl.create_default_context()
        authority.configure_trust(trust)
        for each in certificates:
            each.configure_cert(trust)
        connecting = asyncio.open_connection(LOOPBACK, port, ssl=trust, server_hostname="shop.example")
        try:
            client = Client(*await with_timeout(connecting))
        except OSError:
            return None
        try:
            client.send(b"GET / HTTP/1.1\r\nHost: shop.example\r\nClient-Cert: :Zm9yZ2Vk:\r\n\r\n")
            response = await client.read_response()
        except OSError, asyncio.IncompleteReadError:
            return None
        finally:
            await client.close()
        found: dict[str, str] = json.loads(response.body)["fields"]
        return found

    open_to_all = "listeners: [{port: PORT, tls: {cert: tls.crt, key: tls.key}}]" + routes
    async with RunningGateway(tmp_path, open_to_all) as gateway:
        await gateway.start_service("orders", reflect_request)
        anybody = await headers(gateway.port)
        assert anybody is not None
        assert "client-cert" not in anybody
        gateway.write_config(open_to_all.replace("key: tls.key", "key: tls.key, clientCa: partners.crt"))

        async def closed() -> bool:
            return await headers(gateway.port) is None

        await poll_until(closed)
        assert await headers(gateway.port, authority.issue_cert("ann@partner.example")) is None
        ended = partners.issue_cert("ann@partner.example", not_after=datetime.now(UTC) - timedelta(days=1))
        assert await headers(gateway.port, ended) is None
        known = await headers(gateway.port, shown)
        assert known is not None
        der = ssl.PEM_cert_to_DER_cert(shown.cert_chain_pems[0].bytes().decode())
        assert known["client-cert"] == f":{b64encode(der).decode()}:"


async def test_proxy_protocol_is_accepted_only_from_trusted_proxies(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    routes = "\nroutes: [{rules: [{backendRefs: [orders]}]}]"

    text = "trustedProxies: [127.0.0.1]\nlisteners: [{port: PORT, proxyProtocol: true}]" + routes
    async with RunningGateway(tmp_path, text) as gateway:
        await gateway.start_service("orders", reflect_request)

        async def get_client_address(addresses: bytes = b"TCP4 192.0.2.7 10.0.0.1 56324 80") -> str | int:
            async with connected(gateway.port) as peer:
                peer.send(b"PROXY %b\r\n" % addresses)
                peer.send(b"GET / HTTP/1.1\r\nHost: shop.example\r\nX-Forwarded-For: 203.0.113.1\r\n\r\n")
                response = await peer.read_response()
            if response.status != 200:
                return response.status
            return str(json.loads(response.body)["fields"]["x-forwarded-for"])

        assert await get_client_address() == "192.0.2.7"
        assert await get_client_address(b"UNKNOWN") == LOOPBACK
        gateway.write_config(text.replace("127.0.0.1", "10.0.0.0/8"))

        async def is_rejected() -> bool:
            return await get_client_address() == 403

        await poll_until(is_rejected)
        assert await is_rejected()
        assert caplog.text.count("PROXY header from 127.0.0.1, which is not in trustedProxies") == 1


async def test_config_change_immediately_after_startup_is_applied(tmp_path: Path) -> None:
    async with RunningGateway(tmp_path, "listeners: [{port: PORT}]\nroutes: [{rules: [{backendRefs: []}]}]") as gateway:
        gateway.write_config(
            "listeners: [{port: PORT}]\nroutes: [{hostnames: [a.example], rules: [{backendRefs: []}]}]"
        )

        async def used() -> bool:
            return (await gateway.request("GET /")).status == 404

        await poll_until(used)


async def test_gateway_drains_without_error_after_proxy_protocol_is_enabled_on_its_port(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    routes = "\nroutes: [{rules: [{backendRefs: [orders]}]}]"

    caplog.set_level("INFO")
    async with RunningGateway(tmp_path, "listeners: [{port: PORT}]" + routes) as gateway:
        gateway.write_config("trustedProxies: [127.0.0.1]\nlisteners: [{port: PORT, proxyProtocol: true}]" + routes)

        async def is_reloaded() -> bool:
            return "reloaded configuration" in caplog.text or "failed to reload" in caplog.text

        await poll_until(is_reloaded)
        assert "failed to reload" not in caplog.text
        await gateway.gateway.drain()


@pytest.mark.slow
async def test_rolling_restart_of_gateways_loses_no_request(tmp_path: Path) -> None:
    """The clients reuse their connections and never retry, like a load balancer that forwards a POST."""
    clients = 16

    async with RunningGateway(
        tmp_path, "listeners: [{port: PORT}]\nroutes: [{rules: [{backendRefs: [orders]}]}]"
    ) as gateway:
        handled: Counter[bytes] = Counter()

        def handle(exchange: HttpExchange) -> None:
            handled[exchange.request.body or b""] += 1
            echo(exchange)

        await gateway.start_service("orders", handle)
        ports = [gateway.port]
        ending = False

        async def client(name: int) -> int:
            sent = 0
            while not ending:
                async with connected(ports[-1]) as peer:
                    closed = False
                    while not (closed or ending):
                        sent += 1
                        body = b"%03d %06d" % (name, sent)
                        peer.send(b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 10\r\n\r\n" + body)
                        response = await peer.read_response()
                        assert (response.status, response.body) == (200, body)
                        closed = response.get(b"connection") == b"close"
            return sent

        running = [asyncio.ensure_future(client(number)) for number in range(clients)]
        for _ in range(2):
            goal = handled.total() + 10 * clients
            await until(lambda goal=goal: handled.total() >= goal)
            old = gateway.gateway
            ports.append(await gateway.start_another())
            await old.drain()
        ending = True
        assert sum(await asyncio.gather(*running)) == len(handled) == handled.total()


@pytest.mark.slow
async def test_sticky_cookie_keeps_a_browser_on_one_version(tmp_path: Path) -> None:
    def respond_with(body: bytes, exchange: HttpExchange) -> None:
        exchange.respond(HttpResponse(200, [], body))

    async with RunningGateway(tmp_path, ROUTES) as running:
        await running.connect_registry().put_policy(
            "orders", Policy("orders", weights={1: 1, 2: 1}, sticky="cookie:sid")
        )
        for major in (1, 2):
            await running.start_service("orders", partial(respond_with, b"%d" % major), service_version=f"{major}.0.0")
        versions = [
            {(await running.request(f"GET /orders\nCookie: visit={n}\nCookie: sid={user}")).body for n in range(4)}
            for user in range(10)
        ]

    assert set(map(frozenset, versions)) == {frozenset({b"1"}), frozenset({b"2"})}
