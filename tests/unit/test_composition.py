"""Tests that each component passes its settings to the right adapters, using recording adapter classes."""

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import ANY, AsyncMock, Mock, call
from urllib.request import Request

import pytest
from httpx2 import ASGITransport, AsyncClient

from meshq import backends
from meshq.control import app as control
from meshq.control.tokens import RegistrationTokens
from meshq.core.protocol.declarations import shared_topology
from meshq.kube.api.errors import KubernetesApiError
from meshq.runtime.tls import ServerTlsFiles
from meshq.scaling import app as signals
from meshq.settings import InvalidSettingsError, Settings, load_settings, with_instance_defaults
from meshq.settings.control import load_control_settings
from meshq_sidecar import hooks, runner
from meshq_sidecar.app import Sidecar
from tests.support.harness import Harness
from tests.support.harness.http import fetch

BROKER, REGISTRY = "amqps://orders:b1@127.0.0.1/shop", "rediss://orders:r1@127.0.0.1"
MANAGEMENT = "http://rabbit:15672"
SERVERS = {"MESHQ_BROKER_URL": BROKER, "MESHQ_REGISTRY_URL": REGISTRY, "MESHQ_MESH": "shop"}
ORDERS = {"MESHQ_SERVICE": "orders", "MESHQ_SERVICE_VERSION": "1.2.3", "MESHQ_INSTANCE": "orders-1"}
SECRET = "0123456789abcdef"


@pytest.fixture
def adapters(harness: Harness, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Mock:
    """Replace the adapters for real servers with those of the harness. Setting `sigterm` stops the program."""
    mock = Mock(sigterm=asyncio.Event(), files=tuple(tmp_path / name for name in ("CA", "CERT", "KEY")))
    mock.broker.side_effect = lambda *_, **__: harness.connect_broker("orders")
    mock.registry.side_effect = lambda *_, **__: harness.connect_registry()
    mock.store.side_effect = lambda *_, **__: harness.connect_store()
    mock.management.return_value.queues = mock.prometheus.return_value.queues = harness.list_queues
    mock.prometheus.return_value.error = ""
    mock.spans.return_value, mock.keda.return_value, mock.http.return_value = AsyncMock(), AsyncMock(), AsyncMock()
    mock.http.return_value.listen.side_effect = lambda host, port, *_: port
    for target, replacement in {
        "meshq.broker.rabbitmq.broker.AmqpBroker": mock.broker,
        "meshq.registry.redis.registry.RedisRegistry": lambda redis, mesh: mock.registry(
            *redis.args, mesh, **redis.kwargs
        ),
        "meshq.store.client.RedisStore": lambda redis, mesh: mock.store(*redis.args, mesh, **redis.kwargs),
        "meshq.redis.remote.RemoteRedis": call,
        "meshq.broker.rabbitmq.management.ManagementQueueStats": mock.management,
        "meshq.backends.ReloadingTlsContext": lambda files: files,
        "meshq.backends.create_tracer": mock.spans,
        "meshq.scaling.app.ManagementQueueStats": mock.management,
        "meshq.scaling.app.PrometheusQueueStats": mock.prometheus,
        "meshq.scaling.app.KedaServer": mock.keda,
        "meshq.scaling.app.AsgiServer": mock.http,
        "meshq.scaling.app.load_server_files": mock.server_files,
        "meshq.runtime.logs.configure_logging": mock.logs,
        "meshq_sidecar.runner._freeze_and_tune_gc": mock.tune,
        "meshq_sidecar.runner.discard_annotations": mock.tune,
        "meshq_sidecar.runner._trim_heap_periodically": mock.tune,
    }.items():
        monkeypatch.setattr(target, replacement)
    for module in (runner, control):
        monkeypatch.setattr(module, "create_shutdown_event", lambda: mock.sigterm)
        monkeypatch.setattr(module, "SystemClock", lambda: harness.clock)
    mock.environment = {f"MESHQ_TLS_{file.name}": str(file) for file in mock.files}
    for file in mock.files:
        file.touch()
    return mock


def set_environment(monkeypatch: pytest.MonkeyPatch, environment: dict[str, str]) -> None:
    for name, value in environment.items():
        monkeypatch.setenv(name, value)


async def test_sidecar_connects_with_the_current_passwords_of_its_config_file(
    harness: Harness, adapters: Mock, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    file = tmp_path / "sidecar.yaml"
    file.write_text(f"mesh: shop\nbrokerUrl: {BROKER}\nregistryUrl: {REGISTRY}\n")
    environment = ORDERS | adapters.environment | {"MESHQ_CONFIG": str(file), "XDG_CACHE_HOME": str(tmp_path)}
    set_environment(monkeypatch, environment)

    running = harness.spawn(
        runner._run(with_instance_defaults(load_settings(environment)), Sidecar, "meshq-sidecar", adapters.sigterm)
    )
    await asyncio.sleep(1)
    file.write_text(file.read_text().replace("b1", "b2").replace("r1", "r2"))

    tls = adapters.files
    adapters.broker.assert_called_once_with(BROKER, name=ANY, clock=harness.clock, tls=tls, password=ANY)
    assert adapters.broker.call_args.kwargs["password"]() == "b2"
    for adapter in (adapters.registry, adapters.store):
        adapter.assert_called_once_with(REGISTRY, "shop", tls=tls, password=ANY)
        assert adapter.call_args.kwargs["password"]() == "r2"
    resource = {"service.name": "orders", "service.version": "1.2.3", "service.instance.id": "orders-1"}
    adapters.spans.assert_called_once_with(ANY, resource, harness.clock, "rabbitmq")

    assert not running.done()
    adapters.sigterm.set()
    assert await running == 0
    adapters.spans.return_value.close.assert_awaited_once()
    assert not harness.network.listening


def test_tls_files_are_used_only_for_urls_with_a_tls_scheme(harness: Harness, adapters: Mock) -> None:
    adapters.broker.side_effect = adapters.registry.side_effect = adapters.store.side_effect = None
    backends.create_broker("amqp://rabbit", "name", "orders", harness.clock, adapters.files)
    backends.create_registry("redis+sentinel://redis/main", "shop", harness.clock, adapters.files)
    backends.create_registry_and_store("rediss+sentinel://redis/main", "shop", harness.clock, adapters.files)
    calls = (adapters.broker.call_args, *adapters.registry.call_args_list)
    chosen = [each.kwargs["tls"] for each in calls]
    assert chosen == [None, None, adapters.files]


# --- meshq control ----------------------------------------------------------------------------------------------------


async def test_control_api_uses_configured_broker_registry_tokens_and_host_names(
    harness: Harness, adapters: Mock, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_environment(monkeypatch, adapters.environment | {"MESHQ_MANAGEMENT_URL": MANAGEMENT})
    tokens = {"MESHQ_API_TOKEN": "operator", "MESHQ_API_READ_TOKEN": "reader", "MESHQ_CONTROL_SECRET": SECRET}
    settings = load_control_settings(SERVERS | tokens | {"MESHQ_LOG_LEVEL": "debug", "MESHQ_LOG_FORMAT": "text"})
    running = harness.spawn(control.run(settings, "0.0.0.0", 3590, ["Control.Shop"]))
    await asyncio.sleep(0.1)

    adapters.broker.assert_called_once_with(BROKER, name=ANY, clock=harness.clock, tls=adapters.files, password=None)
    adapters.registry.assert_called_once_with(REGISTRY, "shop", tls=adapters.files, password=None)
    adapters.management.assert_called_once_with(BROKER, MANAGEMENT, harness.clock, adapters.files)
    adapters.logs.assert_called_once_with(settings.server.log_level, settings.server.log_format)
    assert {queue.name for queue in shared_topology().queues} <= set(harness.hub.queue_names)
    assert harness.network.listening == {("0.0.0.0", 3590)}

    async def status(operation: str, token: str, host: str = "control.shop", **options: Any) -> int:
        return (await fetch(3590, operation, headers={"Host": host, "Meshq-Token": token}, **options)).status

    assert [await status("GET /v1/services", token) for token in ("", "reader", "operator")] == [403, 200, 200]
    assert [await status("PUT /v1/routes/orders", token, json={}) for token in ("reader", "operator")] == [403, 200]
    assert [await status("GET /v1/services", "reader", host) for host in ("10.0.0.5", "evil.example")] == [200, 421]
    for mesh, expected in (("default", 403), ("shop", 201)):
        token = RegistrationTokens(mesh, [SECRET]).issue("mailer")
        assert await status("PUT /v1/services/mailer/instances/a", token, json={"version": "1.0.0"}) == expected

    adapters.sigterm.set()
    await running
    adapters.spans.return_value.close.assert_awaited_once()
    assert not harness.network.listening


@pytest.mark.parametrize(("listen", "status"), [("localhost", 200), ("::1", 200), ("::", 403), ("10.0.0.5", 403)])
async def test_control_api_without_token_accepts_writes_only_when_listening_on_loopback(
    harness: Harness, adapters: Mock, listen: str, status: int
) -> None:
    running = harness.spawn(control.run(load_control_settings(SERVERS), listen, 3590, []))
    await asyncio.sleep(0.1)
    assert (await fetch(3590, "PUT /v1/routes/orders", json={}, host=listen)).status == status
    adapters.sigterm.set()
    await running


@pytest.mark.parametrize(
    ("listen", "variables", "status"),
    [
        ("10.0.0.5", {}, 200),
        ("10.0.0.5", {"MESHQ_API_TOKEN": "operator"}, 403),
        ("10.0.0.5", {"MESHQ_API_TOKEN": "operator", "MESHQ_REQUIRE_READ_TOKEN": "0"}, 200),
        ("10.0.0.5", {"MESHQ_API_READ_TOKEN": "reader", "MESHQ_REQUIRE_READ_TOKEN": "0"}, 403),
        ("10.0.0.5", {"MESHQ_REQUIRE_READ_TOKEN": "1"}, 403),
        ("::1", {"MESHQ_API_TOKEN": "operator"}, 200),
    ],
)
async def test_control_api_with_a_token_rejects_anonymous_reads_from_other_machines(
    harness: Harness, adapters: Mock, listen: str, variables: dict[str, str], status: int
) -> None:
    running = harness.spawn(control.run(load_control_settings(SERVERS | variables), listen, 3590, []))
    await asyncio.sleep(0.1)
    assert (await fetch(3590, "GET /v1/routes", host=listen)).status == status
    assert (await fetch(3590, "GET /metrics", host=listen)).status == 200
    adapters.sigterm.set()
    await running


# --- meshq signals ----------------------------------------------------------------------------------------------------

PORTS = signals.SignalsPorts(grpc=9090, http=8080, https=8443)
SERVER_FILES = {"MESHQ_SIGNALS_CERT": "cert", "MESHQ_SIGNALS_KEY": "key", "MESHQ_SIGNALS_CLIENT_CA": "ca"}


@pytest.mark.parametrize("prometheus", ["", "http://rabbit:15692"])
async def test_signals_server_uses_configured_broker_registry_certificates_and_ports(
    harness: Harness, adapters: Mock, prometheus: str
) -> None:
    statistics = {"MESHQ_MANAGEMENT_URL": MANAGEMENT, "MESHQ_PROMETHEUS_URLS": prometheus}
    settings = signals.read_settings(SERVERS | SERVER_FILES | statistics)
    server = signals.SignalsServer(settings, harness.clock, adapters.environment)
    await server.start("10.0.0.5", PORTS)
    await server.close()

    for adapter in (adapters.registry, adapters.store):
        adapter.assert_called_once_with(REGISTRY, "shop", tls=adapters.files, password=None)
    source = adapters.prometheus if prometheus else adapters.management
    source.assert_called_once_with(BROKER, prometheus or MANAGEMENT, harness.clock, adapters.files)
    adapters.server_files.assert_called_once_with(ServerTlsFiles(Path("cert"), Path("key"), Path("ca")))
    keda, http, tls = adapters.keda.return_value, adapters.http.return_value, adapters.server_files.return_value
    assert keda.mock_calls == [call.start("10.0.0.5", 9090, tls), call.close()]
    listening = [call.listen("10.0.0.5", 8080, ANY), call.listen("10.0.0.5", 8443, ANY, tls.context)]
    assert http.mock_calls == [*listening, call.close(ANY)]


@pytest.mark.parametrize(
    ("variables", "https_status", "verifies_triggers"),
    [
        ({"MESHQ_SIGNALS_SERVICE": "meshq/meshq-signals"}, 200, True),
        (SERVER_FILES, 200, False),
        (SERVER_FILES | {"MESHQ_SIGNALS_CLIENT_CA": ""}, 403, False),
    ],
    ids=["chart", "client certificates", "only TLS"],
)
async def test_signals_server_needs_the_read_token_on_each_port_without_client_certificates(
    harness: Harness, adapters: Mock, variables: dict[str, str], https_status: int, verifies_triggers: bool
) -> None:
    cluster = AsyncMock()
    cluster.list_objects.return_value = [], ""
    cluster.get_secret.side_effect = KubernetesApiError("not found")
    settings = signals.read_settings(SERVERS | variables | {"MESHQ_API_READ_TOKEN": "reader"})
    server = signals.SignalsServer(settings, harness.clock, adapters.environment, lambda _: cluster)
    await server.start("10.0.0.5", PORTS)

    statuses = []
    for listener in adapters.http.return_value.listen.call_args_list:
        async with AsyncClient(transport=ASGITransport(listener.args[2]), base_url="http://signals") as client:
            statuses.append((await client.get("/apis/external.metrics.k8s.io/v1beta1")).status_code)

    await server.close()
    assert statuses == [403, https_status]
    _, authorize = adapters.keda.call_args.args
    assert (authorize is not None) == verifies_triggers


async def test_signals_server_sends_the_routes_of_a_stopped_service_while_redis_is_down(
    harness: Harness, adapters: Mock
) -> None:
    await (await harness.start("orders")).terminate()
    shop = await harness.start_client("shop")
    adapters.broker.side_effect = lambda *_, **__: harness.connect_broker("meshq-control")
    server = signals.SignalsServer(signals.read_settings(SERVERS), harness.clock, adapters.environment)
    await server.start("10.0.0.5", PORTS)
    await asyncio.sleep(1)
    harness.faults.outage("registry")
    await asyncio.sleep(30)

    await shop.send("orders")

    await server.close()
    assert await harness.depth("meshq.orders.v1.work") == (1, 0)


@pytest.mark.parametrize("kind", ["job", "event"])
async def test_signals_server_that_starts_while_redis_is_down_scales_from_zero(
    harness: Harness, adapters: Mock, kind: str
) -> None:
    await (await harness.start("orders", MESHQ_SUBSCRIBE="closed:cart.closed@1=/closed")).terminate()
    shop = await harness.start_client("shop")
    await harness.set_route("orders", scale={"min": 0})
    await asyncio.sleep(5)
    adapters.broker.side_effect = lambda *_, **__: harness.connect_broker("meshq-control")
    cluster = AsyncMock(read_own_namespace=lambda: "meshq")
    cluster.send.return_value = None
    cluster.get_scale.side_effect = KubernetesApiError("not found")
    settings = signals.read_settings(SERVERS | {"MESHQ_SIGNALS_DIRECT": "shop/orders=orders@1"})
    server = signals.SignalsServer(settings, harness.clock, adapters.environment, lambda _: cluster)
    trigger = {"service": "orders", "version": "1"}

    with harness.faults.outage("registry"):
        await server.start("10.0.0.5", PORTS)
        keda, _ = adapters.keda.call_args.args
        activation = harness.spawn(anext(keda.watch_activity(trigger)))
        await asyncio.sleep(35)
        assert not activation.done()
        await (shop.send("orders") if kind == "job" else shop.publish("cart.closed@1"))
        await asyncio.sleep(10)
        assert activation.result() is True
        cluster.send.assert_called()  # for the Lease

    await server.close()


async def test_signals_server_warns_if_callers_would_reject_its_broker_user(
    harness: Harness, adapters: Mock, caplog: pytest.LogCaptureFixture
) -> None:
    shop = await harness.start_client("shop")
    adapters.broker.side_effect = lambda *_, **__: harness.connect_broker("autoscaler")
    server = signals.SignalsServer(signals.read_settings(SERVERS), harness.clock, adapters.environment)
    await server.start("10.0.0.5", PORTS)
    await asyncio.sleep(1)
    harness.faults.outage("registry")

    await shop.call("orders")

    await server.close()
    assert "use the user meshq-control" in caplog.text
    assert "unexpected broker user" not in caplog.text


async def test_signals_server_that_knows_no_service_does_not_take_the_lease(harness: Harness, adapters: Mock) -> None:
    cluster = AsyncMock(read_own_namespace=lambda: "meshq")
    cluster.send.return_value = None
    settings = signals.read_settings(SERVERS | {"MESHQ_SIGNALS_DIRECT": "shop/orders=orders@1"})
    server = signals.SignalsServer(settings, harness.clock, adapters.environment, lambda _: cluster)
    with harness.faults.outage("registry"):
        await server.start("10.0.0.5", PORTS)
        await asyncio.sleep(60)
        cluster.send.assert_not_called()
    await asyncio.sleep(10)

    await server.close()
    cluster.send.assert_any_call(
        "GET", "/apis/coordination.k8s.io/v1/namespaces/meshq/leases/meshq-signals", ignored_statuses=ANY
    )


@pytest.mark.parametrize(
    ("setting", "value", "place"),
    [
        ("MESHQ_SIGNALS_CERT", "cert", "MESHQ_SIGNALS_CERT"),
        ("MESHQ_SIGNALS_KEY", "key", "MESHQ_SIGNALS_CERT"),
        ("MESHQ_SIGNALS_CLIENT_CA", "ca", "MESHQ_SIGNALS_CLIENT_CA"),
        ("MESHQ_SIGNALS_SERVICE", "signals", "MESHQ_SIGNALS_SERVICE"),
    ],
)
def test_signals_server_rejects_incomplete_settings(setting: str, value: str, place: str) -> None:
    with pytest.raises(InvalidSettingsError) as bad:
        signals.read_settings(SERVERS | {setting: value})
    assert [error.location for error in bad.value.errors] == [place]


@pytest.mark.parametrize(
    ("setting", "value"),
    [
        ("MESHQ_SIGNALS_DIRECT", "shop/orders=orders@1"),
        ("MESHQ_SIGNALS_MESH_SERVICES", "1"),
        ("MESHQ_SIGNALS_SERVICE", "meshq/signals"),
    ],
)
async def test_signals_server_names_the_setting_that_requires_a_cluster(
    harness: Harness, adapters: Mock, setting: str, value: str
) -> None:
    server = signals.SignalsServer(signals.read_settings(SERVERS | {setting: value}), harness.clock, {})
    with pytest.raises(InvalidSettingsError, match=f"{setting}.*does not run in a Kubernetes pod"):
        await server.start("127.0.0.1", PORTS)
    await server.close()


# --- the lifecycle hooks of a pod -------------------------------------------------------------------------------------


def hook_settings(**more: str) -> Settings:
    return load_settings(ORDERS | SERVERS | {"MESHQ_PORT": "4100", "MESHQ_ADMIN_PORT": "4101"} | more)


@pytest.mark.parametrize(("token", "header"), [("", ("Meshq-api", "1")), ("s3cret", ("Meshq-token", "s3cret"))])
def test_drain_hook_sends_its_auth_header_and_bypasses_the_http_proxy(
    monkeypatch: pytest.MonkeyPatch, token: str, header: tuple[str, str]
) -> None:
    set_environment(monkeypatch, {"http_proxy": "http://proxy:3128", "no_proxy": ""})
    monkeypatch.setattr("urllib.request.HTTPHandler.http_open", send := Mock(return_value=Mock(code=202)))

    hooks.drain(hook_settings(MESHQ_API_TOKEN=token))

    request: Request = send.call_args.args[0]
    assert (request.get_method(), request.host, request.selector) == ("POST", "127.0.0.1:4100", "/v1/self/drain")
    assert header in request.header_items()


def test_startup_hook_polls_sidecar_admin_port_for_two_minutes(monkeypatch: pytest.MonkeyPatch) -> None:
    delays: list[float] = []
    monkeypatch.setattr(hooks, "time", SimpleNamespace(monotonic=lambda: sum(delays), sleep=delays.append))
    monkeypatch.setattr(hooks, "_send", send := Mock(side_effect=[ConnectionRefusedError()] * 1300))

    with pytest.raises(ConnectionRefusedError):
        hooks.wait(hook_settings())

    assert sum(delays) == pytest.approx(120, abs=1)
    assert send.call_args.args[0].full_url == "http://127.0.0.1:4101/startupz"
