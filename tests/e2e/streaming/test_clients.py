"""Real streaming clients (curl, Chromium, the MCP SDK and Socket.IO) behave the same through the mesh as they do directly.

Each test runs once without the mesh, which validates its expectations, and once for each way into the mesh.
"""

import hashlib
import random
import signal
import subprocess
import sys
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import pytest
import trustme

from meshq.core.registry.route_policy import Policy
from tests.support import ROOT
from tests.support.browser import browser_page
from tests.support.processes.pods import WAIT_TIMEOUT_SECONDS, environment, http_request, running_process_mesh
from tests.support.registries import put_policies
from tests.support.servers.processes import LOOPBACK, ServerProcess, free_port
from tests.support.servers.rabbitmq import Cluster
from tests.support.servers.redis import RedisDatabases
from tests.support.servers.requirements import MissingRequirementError, require_program

if TYPE_CHECKING:
    from playwright.sync_api import Page

pytestmark = [pytest.mark.long, pytest.mark.rabbitmq, pytest.mark.redis]

HERE = Path(__file__).parent
MCP_DIR = ROOT / ".venv" / "mcp"
MODES = ["direct", "path", "host", "proxy", "port", "name", "gateway", "http2"]
TRANSPORTS = ["direct", "path", "gateway", "http2"]
"""The other modes differ from `path` only in how they name the service, which one test covers."""
UPLOAD_BYTES = 20 * 2**20
CURL_PARTIAL_BODY_EXIT_CODES = (18, 56, 92)
"""The connection was closed or reset, or the HTTP/2 stream was reset, before the end of the body."""


class Route(NamedTuple):
    url: str
    proxy: str = ""

    def environment(self, **variables: str) -> dict[str, str]:
        return environment({"http_proxy": self.proxy, "no_proxy": "", "NO_PROXY": "", **variables})


class Deployment(NamedTuple):
    app_port: int
    routes: dict[str, Route]

    def exchange_value(self, name: str, method: str = "GET") -> str:
        """Wait for one of the app's values, or set it with PUT."""
        return http_request(self.app_port, f"/values/{name}", method).body.decode()


@contextmanager
def deployed(
    request: pytest.FixtureRequest, service: str, *arguments: str | Path, replicas: int = 1, **variables: str
) -> Iterator[Deployment]:
    """Run a Python app with its sidecar, a calling sidecar and a gateway. The port is the app's last argument.

    Several replicas get `affinity: client`.
    """
    cluster: Cluster = request.getfixturevalue("rabbitmq")
    databases: RedisDatabases = request.getfixturevalue("redis_server")
    folder = request.getfixturevalue("tmp_path_factory").mktemp(service)
    vhost, pem = cluster.new_vhost(), folder / "tls.pem"
    intercepted, host_port, tls_port, *app_ports = (free_port() for _ in range(3 + replicas))
    trustme.CA().issue_cert(LOOPBACK).private_key_and_cert_chain_pem.write_to_path(pem)
    with ExitStack() as stack:
        stack.callback(cluster.delete_vhost, vhost)
        mesh = stack.enter_context(running_process_mesh(cluster.url(vhost), databases.new_database(), folder))
        if replicas > 1:
            put_policies(mesh.registry_url, "default", Policy(service, affinity="client"))
        for port in app_ports:
            command = [sys.executable, *map(str, arguments), str(port)]
            app = ServerProcess(command, folder / f"app-{port}.log", environment(variables))
            app.start()
            stack.callback(app.kill)
        callees = [mesh.sidecar(service, app_port=str(port)) for port in app_ports]
        caller = mesh.sidecar("caller", intercept=f"{intercepted}={service}", host_ports=str(host_port))
        gateway = mesh.gateway(
            f"routes: [{{rules: [{{maxBody: 1GiB, backendRefs: [{service}]}}]}}]",
            f"{{port: {tls_port}, tls: {{cert: {pem}, key: {pem}}}}}",
        )
        for process in (*callees, caller, gateway):
            process.wait_ready()
        caller.wait_for_instances(service, replicas)
        routes = {
            "direct": Route(f"http://{LOOPBACK}:{app_ports[0]}"),
            "path": Route(f"http://{LOOPBACK}:{caller.port}/v1/call/{service}"),
            "host": Route(f"http://{service}.localhost:{caller.port}"),
            "proxy": Route(f"http://{service}.mesh", f"http://{LOOPBACK}:{caller.port}"),
            "port": Route(f"http://{LOOPBACK}:{intercepted}"),
            "name": Route(f"http://{service}.localhost:{host_port}"),  # test_dns.py covers the name resolution
            "gateway": Route(f"http://{LOOPBACK}:{gateway.port}"),
            "http2": Route(f"https://{LOOPBACK}:{tls_port}"),
        }
        yield Deployment(app_ports[0], routes)
        for process, gauge in (
            (caller, "outbound"),
            (gateway, "outbound"),
            *[(callee, "inbound") for callee in callees],
        ):
            process.wait(lambda: process.metric(f"{gauge}_in_flight") == 0, "the end of all calls")  # noqa: B023


@pytest.fixture(scope="module")
def app(request: pytest.FixtureRequest) -> Iterator[Deployment]:
    with deployed(request, "app", HERE / "app.py") as deployment:
        yield deployment


@pytest.fixture
def name() -> str:
    return uuid.uuid4().hex


# --- curl -------------------------------------------------------------------------------------------------------------


@contextmanager
def curl(route: Route, path: str, *options: str | Path) -> Iterator[subprocess.Popen[str]]:
    command = [require_program("curl"), "-ksSN", "--max-time", str(WAIT_TIMEOUT_SECONDS), *options, route.url + path]
    with subprocess.Popen(command, env=route.environment(), stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def read_event(process: subprocess.Popen[str]) -> str:
    assert process.stdout is not None
    return process.stdout.readline() + process.stdout.readline()


@pytest.fixture(scope="module")
def large_file(tmp_path_factory: pytest.TempPathFactory) -> Path:
    file = tmp_path_factory.mktemp("upload") / "large"
    file.write_bytes(random.randbytes(UPLOAD_BYTES))
    return file


@pytest.mark.parametrize("mode", MODES)
def test_curl_prints_each_event_before_the_app_sends_the_next(app: Deployment, mode: str, name: str) -> None:
    with curl(app.routes[mode], f"/events/{name}", "-w", "%{http_version}\n") as process:
        assert read_event(process) == "data: first\n\n"
        app.exchange_value(name, "PUT")
        assert (read_event(process), process.wait()) == ("data: second\n\n", 0)
        assert read_event(process) == ("2\n" if mode == "http2" else "1.1\n")


@pytest.mark.parametrize("mode", TRANSPORTS)
def test_curl_fails_if_the_stream_breaks(app: Deployment, mode: str, name: str) -> None:
    with curl(app.routes[mode], f"/events/{name}?break") as process:
        assert read_event(process) == "data: first\n\n"
        app.exchange_value(name, "PUT")
        assert process.wait() in CURL_PARTIAL_BODY_EXIT_CODES


@pytest.mark.parametrize("mode", TRANSPORTS)
def test_interrupting_curl_cancels_the_handler(app: Deployment, mode: str, name: str) -> None:
    with curl(app.routes[mode], f"/events/{name}") as process:
        read_event(process)
        process.send_signal(signal.SIGINT)
        assert app.exchange_value(name) == "cancelled"


@pytest.mark.parametrize("header", ["Expect: 100-continue", "Expect:", "Transfer-Encoding: chunked"])
@pytest.mark.parametrize("mode", TRANSPORTS)
def test_curl_uploads_a_large_file(app: Deployment, mode: str, header: str, large_file: Path) -> None:
    # With this option, curl would time out if the 100 response were missing.
    options = ("-H", header, "-H", "Authorization: Bearer x", "--expect100-timeout", "1000")
    with curl(app.routes[mode], "/upload", "-T", large_file, *options) as process:
        assert process.communicate()[0] == hashlib.sha256(large_file.read_bytes()).hexdigest()


@pytest.mark.parametrize("header", ["Expect: 100-continue", "Expect:"])
@pytest.mark.parametrize("mode", TRANSPORTS)
def test_curl_receives_an_early_rejection_of_its_upload(
    app: Deployment, mode: str, header: str, large_file: Path
) -> None:
    options = ("-H", header, "--expect100-timeout", "1000", "-w", " %{http_code} %{size_upload}")
    with curl(app.routes[mode], "/upload", "-T", large_file, *options) as process:
        response, _, uploaded_bytes = process.communicate()[0].rpartition(" ")
        assert (response, process.returncode) == ("no token 401", 0)
        # Over HTTP/2, curl may already have sent the initial flow-control window (RFC 9113 section 6.9.2).
        assert int(uploaded_bytes) <= (65_535 if mode == "http2" else 0) or header == "Expect:"


# --- Chromium ---------------------------------------------------------------------------------------------------------

READ_NUMBERS = """() => new Promise((resolve) => {
  const source = new EventSource("numbers"), events = [];
  source.onmessage = (event) => events.push([event.lastEventId, event.data]);
  source.onerror = () => source.readyState === EventSource.CLOSED && resolve(events);
})"""
CLOSE_AFTER_FIRST_EVENT = """(name) => new Promise((resolve) => {
  const source = new EventSource(`events/${name}`);
  source.onmessage = (event) => { source.close(); resolve(event.data); };
})"""
USE_WEBSOCKET = """async ([name, ending]) => {
  const socket = new WebSocket(`socket/${name}`, ["chat.v1", "chat.v2"]);
  socket.binaryType = "arraybuffer";
  const closed = new Promise((resolve) => (socket.onclose = resolve));
  const next = (type) => Promise.race([closed, new Promise((resolve) => (socket[`on${type}`] = resolve))]);
  const echo = async (message) => (socket.send(message), (await next("message")).data);
  await next("open");
  const text = await echo("grüße 🌍");
  const binaryMatches = [];
  for (const length of ending === "client" ? [0, 3, 1_100_000] : []) {
    const sent = Uint32Array.from({ length }, () => Math.random() * 2 ** 32);
    const received = new Uint32Array(await echo(sent));
    binaryMatches.push(received.length === length && sent.every((value, index) => value === received[index]));
  }
  if (ending === "client") socket.close(4000, "from the browser");
  else socket.send(ending);
  const { code, reason, wasClean } = await closed;
  return { protocol: socket.protocol, text, binaryMatches, close: [code, reason, wasClean] };
}"""


@pytest.fixture(scope="module")
def blank_page() -> Iterator[Page]:
    with browser_page(ignore_https_errors=True) as page:
        yield page


@pytest.fixture(params=TRANSPORTS)
def page(request: pytest.FixtureRequest, app: Deployment, blank_page: Page) -> Page:
    blank_page.goto(f"{app.routes[request.param].url}/")
    return blank_page


@pytest.mark.browser
def test_event_source_reconnects_with_last_event_id(page: Page) -> None:
    assert page.evaluate(READ_NUMBERS) == [[f"{number}", f"{number}\né"] for number in range(1, 7)]


@pytest.mark.browser
def test_closing_an_event_source_cancels_the_handler(app: Deployment, page: Page, name: str) -> None:
    assert page.evaluate(CLOSE_AFTER_FIRST_EVENT, name) == "first"
    assert app.exchange_value(name) == "cancelled"


@pytest.mark.browser
def test_websocket_carries_subprotocol_messages_and_close_codes(app: Deployment, page: Page, name: str) -> None:
    result = page.evaluate(USE_WEBSOCKET, [name, "client"])
    assert (result["protocol"], result["text"], result["binaryMatches"]) == ("chat.v2", "grüße 🌍", [True] * 3)
    assert result["close"][2], "the closing handshake is incomplete"
    assert app.exchange_value(name) == "4000 from the browser"
    assert page.evaluate(USE_WEBSOCKET, [f"{name}-2", "close"])["close"] == [4001, "from the app", True]
    assert page.evaluate(USE_WEBSOCKET, [f"{name}-3", "crash"])["close"] == [1006, "", False]


# --- MCP --------------------------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def mcp_server(request: pytest.FixtureRequest) -> Iterator[Deployment]:
    if not MCP_DIR.exists():
        raise MissingRequirementError("needs the MCP SDK (make .venv/mcp)")
    with deployed(request, "mcp", HERE / "mcp_peer.py", "serve", replicas=3, PYTHONPATH=str(MCP_DIR)) as deployment:
        yield deployment


@pytest.mark.parametrize(
    ("mode", "protocol"),
    # A `legacy` session holds an event stream open. With `auto`, the SDK selects the newer, stateless protocol.
    [("direct", "legacy"), ("path", "legacy"), ("gateway", "legacy"), ("port", "auto"), ("proxy", "auto")],
)
def test_mcp_sdk_runs_100_sequential_and_100_concurrent_sessions_on_three_replicas(
    mcp_server: Deployment, mode: str, protocol: str
) -> None:
    route = mcp_server.routes[mode]
    command = [sys.executable, str(HERE / "mcp_peer.py"), "call", f"{route.url}/mcp", protocol]
    done = subprocess.run(
        command,
        env=route.environment(PYTHONPATH=str(MCP_DIR)),
        capture_output=True,
        text=True,
        timeout=600,
        check=False,
    )
    assert (done.returncode, done.stderr) == (0, "")


# --- Socket.IO --------------------------------------------------------------------------------------------------------


def test_polling_socketio_clients_keep_their_sessions_on_three_replicas(request: pytest.FixtureRequest) -> None:
    if not MCP_DIR.exists():
        raise MissingRequirementError("needs python-socketio (make .venv/mcp)")
    peer = HERE / "socketio_peer.py"
    with deployed(request, "chat", peer, "serve", replicas=3, PYTHONPATH=str(MCP_DIR)) as deployment:
        for route in (deployment.routes["port"], deployment.routes["gateway"]):
            env = route.environment(PYTHONPATH=str(MCP_DIR))
            subprocess.run([sys.executable, peer, "call", route.url], env=env, timeout=120, check=True)
