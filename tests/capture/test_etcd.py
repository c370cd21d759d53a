"""etcdctl, curl and etcd, which serves gRPC and HTTP/1.1 on the same port, and binds only its pod's IP."""

import hashlib

import pytest

from tests.capture.cluster import Cluster, Pod, Service
from tests.capture.network import TIMEOUT_SECONDS
from tests.support.servers.processes import wait_for

pytestmark = [pytest.mark.long, pytest.mark.needs_program("etcd", "etcdctl")]

PORTS = {"http": 2379, "https": 2479}


def start_etcd(pod: Pod) -> None:
    urls = ",".join(f"{scheme}://{pod.ip}:{port}" for scheme, port in PORTS.items())
    options = (f"--listen-client-urls={urls}", f"--advertise-client-urls={urls}")
    process = pod.start("etcd", *options, "--cert-file=tls.crt", "--key-file=tls.key", log="etcd.log")
    wait_for(lambda: process.has_logged("ready to serve client requests"), TIMEOUT_SECONDS, "etcd is ready")


@pytest.fixture(scope="module")
def etcd(cluster: Cluster) -> Service:
    return cluster.deploy("etcd", {"http": PORTS["http"], "http-secure": PORTS["https"]}, start_etcd)


@pytest.fixture
def url(etcd: Service, scheme: str) -> str:
    return f"{scheme}://{etcd.ip}:{PORTS[scheme]}"


@pytest.fixture
def etcdctl(url: str) -> list[str]:
    timeouts = [f"--{name}-timeout={TIMEOUT_SECONDS}s" for name in ("dial", "command", "keepalive")]
    return ["etcdctl", f"--endpoints={url}", "--cacert=ca.crt", *timeouts]


def test_grpc_and_http_share_a_port(etcd: Service, scheme: str, url: str, etcdctl: list[str]) -> None:
    value = "x" * 1_000_000

    def use_both_protocols(pod: Pod) -> object:
        pod.run(*etcdctl, "put", "large", stdin=value)
        version = pod.curl(f"{url}/version", "--http1.1")
        stored = pod.run(*etcdctl, "get", "large", "--print-value-only")
        return version.status, stored.strip() == value, pod.run(*etcdctl, "del", "large")

    assert etcd.compare(use_both_protocols, uses_mesh=scheme == "http") == (200, True, "1\n")


def test_grpc_error_is_unchanged(etcd: Service, scheme: str, etcdctl: list[str]) -> None:
    def read_future_revision(pod: Pod) -> str:
        process = pod.start(*etcdctl, "get", "key", "--rev=1000000", log="error.log")
        wait_for(lambda: not process.running, TIMEOUT_SECONDS, "etcdctl exits")
        return process.tail(lines=1)

    assert "future revision" in etcd.compare(read_future_revision, uses_mesh=scheme == "http")


def test_watch_delivers_each_change_before_the_next(etcd: Service, scheme: str, etcdctl: list[str]) -> None:
    def watch(pod: Pod) -> list[str]:
        key = f"{scheme}/{pod.name}"
        watcher = pod.start(*etcdctl, "watch", key, "--rev=1", log=f"watch-{scheme}.log")
        try:
            etcd.cluster.plain_client.run(*etcdctl, "put", key, "first")
            wait_for(lambda: watcher.has_logged("first"), TIMEOUT_SECONDS, "the first event")
            etcd.cluster.plain_client.run(*etcdctl, "put", key, "second")
            wait_for(lambda: watcher.has_logged("second"), TIMEOUT_SECONDS, "the second event")
        finally:
            watcher.kill()
        return watcher.tail().replace(key, "").split()

    assert etcd.compare(watch, uses_mesh=scheme == "http") == ["PUT", "first", "PUT", "second"]


def test_snapshot_is_streamed_completely(etcd: Service, scheme: str, etcdctl: list[str]) -> None:
    def save_snapshot(pod: Pod) -> None:
        pod.run(*etcdctl, "snapshot", "save", "snapshot.db")
        snapshot = (pod.folder / "snapshot.db").read_bytes()
        assert hashlib.sha256(snapshot[:-32]).digest() == snapshot[-32:]  # etcd appends this checksum

    etcd.compare(save_snapshot, uses_mesh=scheme == "http")
