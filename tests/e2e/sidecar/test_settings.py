"""The effect of the settings that select servers or configure the process, on real sidecar processes.

All other settings are in tests/unit/sidecar/test_settings.py.
"""

import json
import select
import socket
import socketserver
import ssl
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from urllib.parse import urlsplit

import pytest
import redis
import trustme

from tests.support.processes.pods import SidecarProcess, http_request
from tests.support.servers.processes import LOOPBACK

Start = Callable[..., SidecarProcess]


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    """Start sidecars without an application. They use embedded servers unless the settings name others."""
    with ExitStack() as running:

        def start(**settings: str) -> SidecarProcess:
            embedded = {"MESHQ_BROKER_URL": "embedded:", "MESHQ_REGISTRY_URL": "embedded:"}
            sidecar = SidecarProcess(
                "checkout", embedded | {"XDG_CACHE_HOME": str(tmp_path)} | settings, tmp_path / "log"
            )
            running.callback(sidecar.kill)
            return sidecar.start()

        yield start


@pytest.fixture
def authority() -> trustme.CA:
    return trustme.CA()


@pytest.fixture
def tls_settings(authority: trustme.CA, tmp_path: Path) -> dict[str, str]:
    client = authority.issue_cert("checkout")
    files = {"CA": authority.cert_pem, "CERT": client.cert_chain_pems[0], "KEY": client.private_key_pem}
    for name, pem in files.items():
        pem.write_to_path(tmp_path / name)
    return {f"MESHQ_TLS_{name}": str(tmp_path / name) for name in files}


@contextmanager
def behind_tls(url: str, authority: trustme.CA) -> Iterator[str]:
    """Put a TLS proxy that requires a client certificate in front of a server, and yield its amqps or rediss URL."""
    parts = urlsplit(url)
    credentials, at, hosts = parts.netloc.rpartition("@")
    host, _, port = hosts.split(",")[0].rpartition(":")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.verify_mode = ssl.CERT_REQUIRED
    authority.issue_cert(LOOPBACK).configure_cert(context)
    authority.configure_trust(context)

    def relay(connection: socket.socket, *_: object) -> None:
        with (
            suppress(OSError),
            context.wrap_socket(connection, server_side=True) as client,
            socket.create_connection((host, int(port))) as server,
        ):
            while True:
                source = select.select([client, server], [], [])[0][0]
                if not (data := source.recv(2**16)):
                    return
                (server if source is client else client).sendall(data)

    with socketserver.ThreadingTCPServer((LOOPBACK, 0), relay) as proxy:  # type: ignore[arg-type]
        proxy.daemon_threads = True
        threading.Thread(target=proxy.serve_forever, args=(0.01,)).start()
        try:
            netloc = f"{credentials}{at}{LOOPBACK}:{proxy.server_address[1]}"
            yield parts._replace(scheme=f"{parts.scheme}s", netloc=netloc).geturl()
        finally:
            proxy.shutdown()


@pytest.mark.rabbitmq
def test_broker_url_selects_the_broker_and_its_virtual_host(start: Start, broker_url: str) -> None:
    sidecar = start(MESHQ_BROKER_URL=f"{broker_url}-missing")
    sidecar.wait(lambda: "-missing" in sidecar.checks().get("broker", ""), "the broker's rejection")


@pytest.mark.redis
def test_registry_url_selects_the_database(start: Start, redis_url: str) -> None:
    start(MESHQ_REGISTRY_URL=redis_url).wait_ready()
    with redis.Redis.from_url(redis_url) as client:
        assert client.keys("*default*checkout*")


@pytest.mark.redis
def test_mesh_name_appears_in_every_registry_key(start: Start, redis_url: str) -> None:
    start(MESHQ_REGISTRY_URL=redis_url, MESHQ_MESH="blue").wait_ready()
    with redis.Redis.from_url(redis_url) as client:
        assert client.keys("*") == client.keys("*blue*") != []


@pytest.mark.rabbitmq
@pytest.mark.redis
def test_tls_cert_authenticates_to_the_broker_and_the_registry(
    start: Start, broker_url: str, redis_url: str, authority: trustme.CA, tls_settings: dict[str, str]
) -> None:
    with behind_tls(broker_url, authority) as broker, behind_tls(redis_url, authority) as registry:
        sidecar = start(MESHQ_BROKER_URL=broker, MESHQ_REGISTRY_URL=registry, **tls_settings).wait_ready()
        # The store has a connection of its own. Without it, this would be 503.
        assert http_request(sidecar.port, f"/v1/jobs/{'0' * 48}/result").status == 404


def test_tls_ca_rejects_servers_with_certificates_of_another_authority(
    start: Start, authority: trustme.CA, tls_settings: dict[str, str]
) -> None:
    trustme.CA().cert_pem.write_to_path(tls_settings["MESHQ_TLS_CA"])
    with behind_tls("amqp://nowhere:1/", authority) as broker, behind_tls("redis://nowhere:1", authority) as registry:
        sidecar = start(MESHQ_BROKER_URL=broker, MESHQ_REGISTRY_URL=registry, **tls_settings)
        sidecar.wait(
            lambda: all("MESHQ_TLS_CA" in sidecar.checks().get(server, "") for server in ("broker", "registry")),
            "both certificates rejected",
        )


def test_tls_key_that_does_not_match_the_certificate_is_a_configuration_error(
    start: Start, authority: trustme.CA, tls_settings: dict[str, str]
) -> None:
    authority.issue_cert("other").private_key_pem.write_to_path(tls_settings["MESHQ_TLS_KEY"])
    assert start(MESHQ_BROKER_URL="amqps://localhost/", **tls_settings).wait_exit() == 64


def test_log_level_hides_less_severe_lines(start: Start) -> None:
    sidecar = start(MESHQ_LOG_LEVEL="warning", MESHQ_SPOOL_LIMIT="2GiB").wait_ready()  # warns that there is no spool
    sidecar.stop()
    assert {json.loads(line)["level"] for line in sidecar.output.splitlines()} == {"warning"}


def test_log_format_setting_switches_logs_from_json_to_text(start: Start) -> None:
    sidecar = start(MESHQ_LOG_FORMAT="text").wait_ready()
    sidecar.stop()
    assert "INFO" in {line.split()[2] for line in sidecar.output.splitlines()}
    assert sidecar.wait_exit() == 0


def test_wait_for_config_keeps_the_sidecar_alive_until_its_settings_file_appears(start: Start, tmp_path: Path) -> None:
    file = tmp_path / "sidecar.yaml"
    sidecar = start(MESHQ_WAIT_FOR_CONFIG="true", MESHQ_CONFIG=str(file), MESHQ_BROKER_URL="", MESHQ_REGISTRY_URL="")
    sidecar.wait(lambda: "settings" in sidecar.checks(), "standby")

    response = sidecar.call("orders")
    assert (response.status, response.code) == (503, "unavailable")
    assert "kubectl describe pod" in response.detail
    assert [http_request(sidecar.admin_port, path).status for path in ("/livez", "/drained")] == [200, 200]

    (tmp_path / "new").write_text("brokerUrl: 'embedded:'\nregistryUrl: 'embedded:'\n")
    (tmp_path / "new").rename(file)
    sidecar.wait_ready()
    assert http_request(sidecar.admin_port, "/readyz/pod").status == 200
    sidecar.terminate()
    assert sidecar.wait_exit() == 0
