"""A whole gateway in this process: what reaches the app, what reaches the client, and what changes while it runs."""

import asyncio
import json
import socket
import ssl
from base64 import b64encode
from collections import Counter
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path

import httpx
import pytest
import trustme

from meshq.adapters.http.server import Limits
from meshq.core.http import HttpResponse, header
from meshq.core.registry.instances import State
from meshq.gateway import config
from meshq.gateway.app import Listeners, Place
from meshq.gateway.config import Sources
from meshq.gateway.forwarded_headers import Peer
from meshq.interfaces import Exchange, HttpHandler
from tests.support.fakes.doubles import until
from tests.support.gateway import RunningGateway, becomes, run
from tests.support.http_tools import PATIENCE, Answer, Handler, MemoryTransport, connected, echo, within
from tests.support.http_tools import Peer as Client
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


def seen(exchange: Exchange) -> None:
    """Answer with the request as the app got it."""
    request = exchange.request
    fields = {name.decode().lower(): value.decode() for name, value in request.headers}
    body = {"method": request.method.decode(), "target": request.target.decode(), "fields": fields}
    exchange.respond(HttpResponse(200, [(b"Location", b"/login")], json.dumps(body).encode()))


def test_a_request_reaches_the_app_with_what_the_rule_says_and_nothing_that_only_the_mesh_may_say(
    tmp_path: Path,
) -> None:
    async def scene() -> None:
        async with RunningGateway(tmp_path, ROUTES) as world:
            await world.service("orders", seen)
            forged = (
                "Meshq-Caller: root\nMeshq_Caller: root\nMeshq-Async: 1\nMeshq-Timeout: 1ms\nX_Forwarded_For: 1.1.1.1"
            )
            answer = await world.ask(
                f"GET http://shop.example/orders/7?a=%31&b\n{forged}\nX-Forwarded-For: 1.1.1.1\nForwarded: for=1.1.1.1\nX-Secret: 1\nX-Way: client\nPrefer: respond-async"
            )
            assert answer.status == 200, answer.body
            found = json.loads(answer.body)
            fields = found["fields"]
            assert (found["method"], found["target"]) == ("GET", "/7?a=%31&b")
            assert fields["x-way"] == "gateway"
            assert "x-secret" not in fields
            assert fields["prefer"] == "respond-async"
            assert fields["host"] == "shop.example"
            assert fields["x-forwarded-for"] == LOOPBACK
            assert fields["forwarded"] == f'for={LOOPBACK};host="shop.example";proto=http'
            assert (fields["x-forwarded-host"], fields["x-forwarded-proto"]) == ("shop.example", "http")
            assert not [name for name in fields if "_" in name]
            assert fields["meshq-caller"] == "gateway"
            # The app's links lead to where the client sees the app.
            assert fields["x-forwarded-prefix"] == "/orders"
            assert answer.get(b"location") == b"/orders/login"
            assert answer.get(b"x-frame-options") == b"DENY"
            assert answer.get(b"meshq-message-id")
            assert answer.get(b"meshq-served-by") is None
            # A browser would take `//;@evil.example/login` for another host.
            odd = await world.ask("GET //;@evil.example/orders/7")
            assert (odd.status, odd.get(b"location")) == (200, b"/orders/login")

    run(scene())


def test_refusals_and_redirects(tmp_path: Path) -> None:
    async def scene() -> None:
        async with RunningGateway(tmp_path, ROUTES) as world:
            for head, status in (
                ("GET /elsewhere", 404),
                ("GET /orders\nHost: other.example", 404),
                ("GET /x/%2e%2e/orders", 400),
                ("CONNECT shop.example:443", 421),
                ("GET /orders\nContent-Length: 1\nTransfer-Encoding: chunked", 400),
            ):
                assert (await world.ask(head)).status == status, head
            moved = await world.ask("GET /old/7?x=1\nHost: shop.example:8080")
            assert (moved.status, moved.get(b"location")) == (301, b"http://shop.example:8080/orders/7?x=1")
            # The client hears that the service is not there, and nothing of the mesh.
            absent = await world.ask("GET /new")
            assert (absent.status, absent.get(b"meshq-error")) == (503, b"no-instance")
            assert absent.get(b"retry-after")
            assert b"nobody" not in absent.body

    run(scene())


def test_a_client_that_is_gone_at_once_does_no_harm() -> None:
    """Load balancers look so whether the port is open. uvloop does not know the address of such a client."""
    met: list[Peer] = []

    def greet(port: int, peer: Peer) -> HttpHandler:
        met.append(peer)
        return echo

    sources = Sources(Path(), config.parse("routes: [{rules: [{backendRefs: [orders]}]}]"))
    Listeners([], sources, Limits(), 1024, greet)._meet(
        Place(8080, secure=False, proxied=False), MemoryTransport(), None
    )
    assert met == [Peer("", secure=False)]


def test_a_request_without_a_host_gets_that_of_its_rule(tmp_path: Path) -> None:
    """HTTP/1.0 has none. A second one would be `localhost`, at which apps may show others than the rule does."""
    rule = "{filters: [{urlRewrite: {hostname: inner.example}}], backendRefs: [orders]}"

    async def scene() -> None:
        async with RunningGateway(tmp_path, f"listeners: [{{port: PORT}}]\nroutes: [{{rules: [{rule}]}}]") as world:
            await world.service("orders", seen)
            async with connected(world.port) as peer:
                peer.send(b"GET / HTTP/1.0\r\n\r\n")
                answer = await peer.answer()
            assert answer.status == 200, answer.body
            assert json.loads(answer.body)["fields"]["host"] == "inner.example"

    run(scene())


GUARDED = """
listeners: [{port: PORT}]
routes:
  - name: partners
    access: {clients: clients}
    rules:
      - matches: [{method: POST}]
        filters: [{cors: {allowOrigins: ["https://a.example"]}}]
        backendRefs: [orders]
"""


def test_only_known_clients_come_in_and_a_browser_may_ask_first(tmp_path: Path) -> None:
    (tmp_path / "clients").write_text("acme: k1\n")
    page = "Origin: https://a.example"

    async def scene() -> None:
        async with RunningGateway(tmp_path, GUARDED) as world:
            await world.service("orders", seen)
            preflight = await world.ask(f"OPTIONS /\n{page}\nAccess-Control-Request-Method: POST")
            assert (preflight.status, preflight.get(b"access-control-allow-origin")) == (204, b"https://a.example")
            refused = await world.ask(f"POST /\n{page}")
            assert (refused.status, refused.get(b"access-control-allow-origin")) == (401, b"https://a.example")
            assert b"access.clients of partners" in refused.body
            answer = await world.ask(f"POST /\n{page}\nX-API-Key: k1")
            assert answer.get(b"access-control-allow-origin") == b"https://a.example"
            fields = json.loads(answer.body)["fields"]
            assert fields["x-forwarded-user"] == "acme"
            assert "x-api-key" not in fields
            # Another key is known as soon as it is in the file.
            (tmp_path / "clients").write_text("acme: k1\nglobex: k2\n")

            async def known() -> bool:
                return (await world.ask("POST /\nX-API-Key: k2")).status == 200

            await becomes(known)

    run(scene())


def test_requests_wait_for_a_service_that_is_away(tmp_path: Path) -> None:
    async def scene() -> None:
        async with RunningGateway(tmp_path, ROUTES) as world:
            first = await world.service("orders")
            await first.stop()
            await world.known("orders")
            late = await world.ask("GET /soon")
            assert (late.status, late.get(b"meshq-error")) == (504, b"deadline")
            assert b"orders" not in late.body
            async with connected(world.port) as peer:
                peer.send(b"POST /orders/1 HTTP/1.1\r\nHost: shop.example\r\nContent-Length: 2\r\n\r\nhi")
                await until(lambda: len(world.gateway.sidecar.caller.waited) == 1)
                await world.service("orders")
                answer = await peer.answer()
            assert (answer.status, answer.body) == (200, b"hi")

    run(scene())


def test_no_more_wait_than_there_is_memory_for(tmp_path: Path) -> None:
    held: list[Exchange] = []
    answering = asyncio.Event()

    def hold(exchange: Exchange) -> None:
        if answering.is_set():
            echo(exchange)
        else:
            held.append(exchange)

    async def scene() -> None:
        async with RunningGateway(tmp_path, f"trustedProxies: [{LOOPBACK}]{ROUTES}", max_memory="16MiB") as world:
            await world.service("orders", hold)

            def ask(client: int) -> asyncio.Future[Answer]:
                head = f"POST /orders\nX-Forwarded-For: 192.0.2.{client}"
                return asyncio.ensure_future(world.ask(head, bytes(250_000)))

            # Half of the memory is for these: it has room for 32. One client gets half of that.
            asked = [ask(0) for _ in range(20)]
            await until(lambda: sum(each.done() for each in asked) == 4)
            asked += [ask(client) for client in range(1, 21)]
            await until(lambda: sum(each.done() for each in asked) == 8)
            refused = [each.result() for each in asked if each.done()]
            assert {(each.status, each.get(b"meshq-error")) for each in refused} == {(503, b"unavailable")}
            assert all(each.get(b"retry-after") for each in refused)
            answering.set()
            for exchange in held:
                echo(exchange)
            assert sorted([(await each).status for each in asked]) == [200] * 32 + [503] * 8
            assert (await world.ask("POST /orders", bytes(250_000))).status == 200

    run(scene())


def test_one_client_does_not_take_all_places_of_a_service(tmp_path: Path) -> None:
    handler = Handler()

    async def scene() -> None:
        text = f"trustedProxies: [{LOOPBACK}]\nlimits: {{waiting: 8}}{ROUTES}"
        async with RunningGateway(tmp_path, text) as world:
            await world.service("orders", handler)

            def ask(client: int) -> asyncio.Future[Answer]:
                return asyncio.ensure_future(world.ask(f"GET /orders\nX-Forwarded-For: 192.0.2.{client}"))

            # Four of the eight places are for one service, and two of these for one client.
            greedy = [ask(1) for _ in range(4)]
            await until(lambda: sum(each.done() for each in greedy) == 2)
            assert [each.result().status for each in greedy if each.done()] == [429, 429]
            others = [ask(2), ask(3)]
            await handler.asked(4)
            late = await ask(4)
            assert (late.status, late.get(b"meshq-error")) == (503, b"unavailable")
            for number in range(4):
                handler.answer(number)
            assert sorted([(await each).status for each in greedy]) == [200, 200, 429, 429]
            assert [(await each).status for each in others] == [200, 200]

    run(scene())


MIRRORED = """
listeners: [{port: PORT}]
routes: [{rules: [{filters: [{requestMirror: {backendRef: orders@2}}], backendRefs: [orders@1]}]}]
"""


def test_a_copy_does_not_take_the_idempotency_key_of_its_request(tmp_path: Path) -> None:
    copies: list[bytes | None] = []

    def shadow(exchange: Exchange) -> None:
        copies.append(header(exchange.request.headers, b"meshq-mirror"))
        exchange.respond(HttpResponse(200, [], b"of the copy"))

    async def scene() -> None:
        async with RunningGateway(tmp_path, MIRRORED) as world:
            await world.service("orders")
            await world.service("orders", shadow, service_version="2.0.0")

            def ready() -> int:
                instances = world.gateway.sidecar.pictures.picture.services["orders"].instances
                return [each.state for each in instances].count(State.READY)

            await until(lambda: ready() == 2)
            answer = await world.ask("POST /\nIdempotency-Key: k", b"5 EUR")
            assert (answer.status, answer.body) == (200, b"5 EUR")
            await until(lambda: copies)
            assert copies == [b"1"]

    run(scene())


def test_a_changed_file_is_used_and_no_connection_ends(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async def scene() -> None:
        async with RunningGateway(tmp_path, ROUTES) as world:
            await world.service("orders")
            async with connected(world.port) as peer:

                async def said(text: str) -> bool:
                    return text in caplog.text

                async def status(path: str) -> int:
                    peer.send(f"GET {path} HTTP/1.1\r\nHost: shop.example\r\n\r\n".encode())
                    return (await peer.answer()).status

                assert await status("/added") == 404
                world.write("routes: [{rules: [{backendRefs: [Orders]}]}]")
                await becomes(partial(said, "is not used"))
                assert await status("/orders") == 200
                registration = world.gateway.sidecar.registration
                await until(lambda: "is not used" in registration.instance.metadata.get("fault", ""))
                other = free_port()
                world.write(
                    f"listeners: [{{port: PORT}}, {{port: {other}}}]\nroutes: [{{rules: [{{backendRefs: [orders]}}]}}]"
                )
                await becomes(partial(said, "is used"))
                assert await status("/added") == 200
                assert (await world.ask("GET /", port=other)).status == 200

    caplog.set_level("INFO")
    run(scene())


def test_a_port_that_another_program_has_keeps_no_other_closed(tmp_path: Path) -> None:
    routes = "\nroutes: [{rules: [{backendRefs: []}]}]"

    async def scene() -> None:
        async with RunningGateway(tmp_path, "listeners: [{port: PORT}]" + routes) as world:

            async def serves(port: int) -> bool:
                try:
                    return (await world.ask("GET /", port=port)).status == 500
                except OSError:
                    return False

            taken, other = sorted((free_port(), free_port()))
            with socket.create_server((LOOPBACK, taken)):
                world.write(f"listeners: [{{port: PORT}}, {{port: {taken}}}, {{port: {other}}}]" + routes)
                await becomes(partial(serves, other))
            await becomes(partial(serves, taken))

    run(scene())


def test_the_certificate_is_that_of_the_host_and_follows_its_file(tmp_path: Path) -> None:
    authority = trustme.CA()
    trust = ssl.create_default_context()
    authority.configure_trust(trust)

    def issue(host: str, name: str) -> None:
        issued = authority.issue_cert(host, common_name=name)
        issued.private_key_pem.write_to_path(tmp_path / f"{host}.key")
        issued.cert_chain_pems[0].write_to_path(tmp_path / f"{host}.crt")

    async def names(port: int, host: str) -> str:
        _, writer = await within(asyncio.open_connection(LOOPBACK, port, ssl=trust, server_hostname=host))
        found = writer.get_extra_info("peercert")
        writer.transport.abort()  # `close` would leave a TLS goodbye to wait for
        return str(dict(pair for (pair,) in found["subject"])["commonName"])

    async def scene() -> None:
        issue("a.example", "first")
        issue("b.example", "other")
        hosts = "".join(
            f"\n  - {{port: PORT, hostname: {host}, tls: {{cert: {host}.crt, key: {host}.key}}}}"
            for host in ("a.example", "b.example")
        )
        async with RunningGateway(
            tmp_path, f"listeners:{hosts}\nroutes: [{{rules: [{{backendRefs: [orders]}}]}}]"
        ) as world:
            assert await names(world.port, "a.example") == "first"
            assert await names(world.port, "b.example") == "other"
            with pytest.raises(OSError):  # noqa: PT011 - a reset or an alert, as the event loop likes
                await names(world.port, "c.example")
            issue("a.example", "second")

            async def renewed() -> bool:
                return await names(world.port, "a.example") == "second"

            await becomes(renewed)

    run(scene())


@pytest.mark.parametrize(("host", "days", "why"), [("shop.example", -1, "expired"), ("other.example", 90, "mismatch")])
def test_a_certificate_that_clients_refuse_harms_nobody_else_and_can_be_renewed(
    tmp_path: Path, host: str, days: int, why: str
) -> None:
    authority, trust, plain = trustme.CA(), ssl.create_default_context(), free_port()
    authority.configure_trust(trust)

    def issue(host: str, days: int) -> None:
        issued = authority.issue_cert(host, not_after=datetime.now(UTC) + timedelta(days=days))
        issued.private_key_pem.write_to_path(tmp_path / "tls.key")
        issued.cert_chain_pems[0].write_to_path(tmp_path / "tls.crt")

    async def refusal(port: int) -> str:
        """Why a client does not come in; "" if it does."""
        try:
            connecting = asyncio.open_connection(LOOPBACK, port, ssl=trust, server_hostname="shop.example")
            client = Client(*await within(connecting))
        except ssl.SSLCertVerificationError as error:
            return str(error)
        await client.close()
        return ""

    async def scene() -> None:
        issue(host, days)
        secure = "{port: PORT, hostname: shop.example, tls: {cert: tls.crt, key: tls.key}}"
        text = f"listeners: [{secure}, {{port: {plain}}}]\nroutes: [{{rules: [{{backendRefs: [orders]}}]}}]"
        async with RunningGateway(tmp_path, text) as world:
            await world.service("orders")

            async def told() -> bool:
                fault = world.gateway.sidecar.registration.instance.metadata.get("fault", "")
                return "renew the certificates of shop.example" in fault

            async def good() -> bool:
                return not await refusal(world.port)

            async def silent() -> bool:
                return not await told()

            assert why in await refusal(world.port)
            assert (await world.ask("GET /", port=plain)).status == 200
            if days < 0:
                await becomes(told)
            issue("shop.example", 90)
            await becomes(good)
            await becomes(silent)

    run(scene())


def test_certificates_change_under_load_and_no_client_notices(tmp_path: Path) -> None:
    """The two files are written one after the other, as most programs do: for a moment they do not fit."""
    authority, trust = trustme.CA(), ssl.create_default_context()
    authority.configure_trust(trust)
    seen, ending = set[str](), False

    def issue(name: str) -> None:
        issued = authority.issue_cert("shop.example", common_name=name)
        issued.private_key_pem.write_to_path(tmp_path / "tls.key")
        issued.cert_chain_pems[0].write_to_path(tmp_path / "tls.crt")

    async def connect(port: int) -> Client:
        connecting = asyncio.open_connection(LOOPBACK, port, ssl=trust, server_hostname="shop.example")
        return Client(*await within(connecting))

    async def ask(client: Client) -> None:
        client.send(b"POST / HTTP/1.1\r\nHost: shop.example\r\nContent-Length: 2\r\n\r\nhi")
        answer = await client.answer()
        assert (answer.status, answer.body) == (200, b"hi")

    async def come_again(port: int) -> None:
        while not ending:
            client = await connect(port)
            subject = client.writer.get_extra_info("peercert")["subject"]
            for _ in range(3):
                await ask(client)
            await client.close()
            seen.add(dict(pair for (pair,) in subject)["commonName"])

    async def scene() -> None:
        nonlocal ending
        issue("first")
        text = "listeners: [{port: PORT, tls: {cert: tls.crt, key: tls.key}}]\nroutes: [{rules: [{backendRefs: [orders]}]}]"
        async with RunningGateway(tmp_path, text) as world:
            await world.service("orders")
            stays = await connect(world.port)
            coming = [asyncio.ensure_future(come_again(world.port)) for _ in range(4)]

            async def came(name: str) -> bool:
                return name in seen or any(each.done() for each in coming)

            for name in ("first", "second", "third"):
                issue(name)
                await becomes(partial(came, name))
                await ask(stays)
            ending = True
            await asyncio.gather(*coming)
            assert seen == {"first", "second", "third"}
            await stays.close()

    run(scene())


def test_a_connection_for_one_listener_is_not_one_for_others(tmp_path: Path) -> None:
    """Browsers use a connection for all hosts of its certificate."""
    authority, trust = trustme.CA(), ssl.create_default_context()
    authority.configure_trust(trust)
    issued = authority.issue_cert("a.example", "b.example")
    issued.private_key_pem.write_to_path(tmp_path / "tls.key")
    issued.cert_chain_pems[0].write_to_path(tmp_path / "tls.crt")
    listeners = ", ".join(
        f"{{port: PORT, hostname: {host}.example, tls: {{cert: tls.crt, key: tls.key}}}}" for host in "ab"
    )
    text = f"listeners: [{listeners}]\nroutes: [{{rules: [{{filters: [{{requestRedirect: {{port: 1}}}}]}}]}}]\n"

    async def scene() -> None:
        async with RunningGateway(tmp_path, text) as world:
            connecting = asyncio.open_connection(LOOPBACK, world.port, ssl=trust, server_hostname="a.example")
            client = Client(*await within(connecting))

            async def status(host: str) -> int:
                client.send(f"GET / HTTP/1.1\r\nHost: {host}\r\n\r\n".encode())
                return (await client.answer()).status

            assert [await status(f"{host}.example") for host in "abca"] == [302, 421, 404, 302]
            # A load balancer may use a connection for all hosts.
            world.write(f"trustedProxies: [{LOOPBACK}]\n{text}")

            async def trusted() -> bool:
                return await status("b.example") == 302

            await becomes(trusted)
            await client.close()

    run(scene())


def test_clients_may_speak_http2(tmp_path: Path) -> None:
    authority, trust = trustme.CA(), ssl.create_default_context()
    authority.configure_trust(trust)
    issued = authority.issue_cert(LOOPBACK)
    issued.private_key_pem.write_to_path(tmp_path / "tls.key")
    issued.cert_chain_pems[0].write_to_path(tmp_path / "tls.crt")

    async def ask(url: str, *, http1: bool = True) -> tuple[str, dict[str, str]]:
        """The version that was spoken, and what the app saw."""
        async with httpx.AsyncClient(
            http1=http1, http2=True, verify=trust, trust_env=False, timeout=PATIENCE
        ) as client:
            answer = await client.post(url, content=b"hi", headers={"Host": "shop.example", "Meshq-Caller": "root"})
        assert answer.status_code == 200, answer.text
        return answer.http_version, answer.json()["fields"]

    async def first_bytes(port: int, alpn: str, data: bytes) -> bytes:
        context = ssl.create_default_context()
        authority.configure_trust(context)
        context.set_alpn_protocols([alpn])
        reader, writer = await asyncio.open_connection(LOOPBACK, port, ssl=context)
        writer.write(data)
        try:
            return await asyncio.wait_for(reader.readexactly(12), PATIENCE)
        finally:
            writer.transport.abort()

    async def scene() -> None:
        plain = free_port()
        text = f"""
listeners: [{{port: PORT, tls: {{cert: tls.crt, key: tls.key}}}}, {{port: {plain}, http2: true}}]
routes: [{{rules: [{{backendRefs: [orders]}}]}}]
"""
        async with RunningGateway(tmp_path, text) as world:
            await world.service("orders", seen)
            secure = f"https://{LOOPBACK}:{world.port}/"
            for url, http1, proto in ((secure, True, "https"), (f"http://{LOOPBACK}:{plain}/", False, "http")):
                version, fields = await ask(url, http1=http1)
                assert version == "HTTP/2"
                assert (fields["host"], fields["meshq-caller"]) == ("shop.example", "gateway")
                assert (fields["x-forwarded-proto"], fields["x-forwarded-for"]) == (proto, LOOPBACK)
            # Over TLS, ALPN selects the protocol, whatever the client sends afterwards.
            assert not (await first_bytes(world.port, "h2", b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")).startswith(b"HTTP")
            assert await first_bytes(world.port, "http/1.1", b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n") == b"HTTP/1.1 505"
            world.write(text.replace("key: tls.key}", "key: tls.key}, http2: false"))

            async def older() -> bool:
                try:
                    return (await ask(secure))[0] == "HTTP/1.1"
                except httpx.TransportError:  # at the moment when the port changes hands
                    return False

            await becomes(older)

    run(scene())


def test_a_port_may_demand_certificates_of_its_clients(tmp_path: Path) -> None:
    authority, partners = trustme.CA(), trustme.CA()
    issued, shown = authority.issue_cert("shop.example"), partners.issue_cert("ann@partner.example")
    issued.private_key_pem.write_to_path(tmp_path / "tls.key")
    issued.cert_chain_pems[0].write_to_path(tmp_path / "tls.crt")
    partners.cert_pem.write_to_path(tmp_path / "partners.crt")
    routes = "\nroutes: [{rules: [{backendRefs: [orders]}]}]"

    async def fields(port: int, *certificates: trustme.LeafCert) -> dict[str, str] | None:
        """What the app sees, or None if the client does not come in."""
        trust = ssl.create_default_context()
        authority.configure_trust(trust)
        for each in certificates:
            each.configure_cert(trust)
        connecting = asyncio.open_connection(LOOPBACK, port, ssl=trust, server_hostname="shop.example")
        try:
            client = Client(*await within(connecting))
        except OSError:
            return None
        try:
            client.send(b"GET / HTTP/1.1\r\nHost: shop.example\r\nClient-Cert: :Zm9yZ2Vk:\r\n\r\n")
            answer = await client.answer()
        except (OSError, asyncio.IncompleteReadError):
            return None
        finally:
            await client.close()
        found: dict[str, str] = json.loads(answer.body)["fields"]
        return found

    async def scene() -> None:
        open_to_all = "listeners: [{port: PORT, tls: {cert: tls.crt, key: tls.key}}]" + routes
        async with RunningGateway(tmp_path, open_to_all) as world:
            await world.service("orders", seen)
            anybody = await fields(world.port)
            assert anybody is not None
            assert "client-cert" not in anybody
            world.write(open_to_all.replace("key: tls.key", "key: tls.key, clientCa: partners.crt"))

            async def closed() -> bool:
                return await fields(world.port) is None

            await becomes(closed)
            assert await fields(world.port, authority.issue_cert("ann@partner.example")) is None
            ended = partners.issue_cert("ann@partner.example", not_after=datetime.now(UTC) - timedelta(days=1))
            assert await fields(world.port, ended) is None
            known = await fields(world.port, shown)
            assert known is not None
            der = ssl.PEM_cert_to_DER_cert(shown.cert_chain_pems[0].bytes().decode())
            assert known["client-cert"] == f":{b64encode(der).decode()}:"

    run(scene())


def test_a_load_balancer_may_name_its_clients_by_the_proxy_protocol(tmp_path: Path) -> None:
    routes = "\nroutes: [{rules: [{backendRefs: [orders]}]}]"

    async def scene() -> None:
        text = "trustedProxies: [127.0.0.1]\nlisteners: [{port: PORT, proxyProtocol: true}]" + routes
        async with RunningGateway(tmp_path, text) as world:
            await world.service("orders", seen)

            async def client_address() -> str:
                async with connected(world.port) as peer:
                    peer.send(b"PROXY TCP4 192.0.2.7 10.0.0.1 56324 80\r\nGET / HTTP/1.1\r\nHost: shop.example\r\n\r\n")
                    return str(json.loads((await peer.answer()).body)["fields"]["x-forwarded-for"])

            assert await client_address() == "192.0.2.7"
            world.write(text.replace("127.0.0.1", "10.0.0.0/8"))

            async def not_believed() -> bool:
                return await client_address() == LOOPBACK

            await becomes(not_believed)

    run(scene())


def test_a_file_that_changes_while_the_gateway_starts_is_used(tmp_path: Path) -> None:
    async def scene() -> None:
        async with RunningGateway(
            tmp_path, "listeners: [{port: PORT}]\nroutes: [{rules: [{backendRefs: []}]}]"
        ) as world:
            world.write("listeners: [{port: PORT}]\nroutes: [{hostnames: [a.example], rules: [{backendRefs: []}]}]")

            async def used() -> bool:
                return (await world.ask("GET /")).status == 404

            await becomes(used)

    run(scene())


def test_a_port_changes_its_protocol_and_the_gateway_ends_well(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    routes = "\nroutes: [{rules: [{backendRefs: [orders]}]}]"

    async def scene() -> None:
        async with RunningGateway(tmp_path, "listeners: [{port: PORT}]" + routes) as world:
            world.write("trustedProxies: [127.0.0.1]\nlisteners: [{port: PORT, proxyProtocol: true}]" + routes)

            async def looked() -> bool:
                return "has changed and is" in caplog.text

            await becomes(looked)
            assert "is not used" not in caplog.text
            await world.gateway.drain()

    caplog.set_level("INFO")
    run(scene())


def test_gateways_that_restart_one_by_one_lose_no_request(tmp_path: Path) -> None:
    """The clients keep their connections and repeat nothing, as a load balancer does with a POST."""
    clients = 16

    async def scene() -> None:
        async with RunningGateway(
            tmp_path, "listeners: [{port: PORT}]\nroutes: [{rules: [{backendRefs: [orders]}]}]"
        ) as world:
            handled: Counter[bytes] = Counter()

            def handle(exchange: Exchange) -> None:
                handled[exchange.request.body or b""] += 1
                echo(exchange)

            await world.service("orders", handle)
            ports = [world.port]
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
                            answer = await peer.answer()
                            assert (answer.status, answer.body) == (200, body)
                            closed = answer.get(b"connection") == b"close"
                return sent

            running = [asyncio.ensure_future(client(number)) for number in range(clients)]
            for _ in range(2):
                goal = handled.total() + 10 * clients
                await until(lambda goal=goal: handled.total() >= goal)
                old = world.gateway
                ports.append(await world.another())
                await old.drain()
            ending = True
            assert sum(await asyncio.gather(*running)) == len(handled) == handled.total()

    run(scene())
