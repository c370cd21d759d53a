"""Special Redis deployments: a cluster, replicated servers with Sentinels, a persistent server and a TLS server."""

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import redis
import trustme
from redis.crc import key_slot

from tests.support.servers.find import redis_host
from tests.support.servers.processes import LOOPBACK, free_port, wait_for
from tests.support.servers.redis import START_TIMEOUT, RedisHost, build_config

MASTER = "mesh"
PASSWORD = "of-redis"
SENTINEL_PASSWORD = "of-sentinel"
SLOTS = 16384


class RedisNode:
    """One server on loopback."""

    def __init__(
        self,
        host: RedisHost,
        port: int,
        options: dict[str, str],
        *,
        sentinel: bool = False,
        authority: trustme.CA | None = None,
    ) -> None:
        """With `authority`, the server accepts only TLS, with a certificate from it."""
        self.port = port
        self.uses_tls = authority is not None
        self._password = options.get("requirepass")
        files = {} if authority is None else _issue_server_files(authority)
        if self.uses_tls:
            options = options | {"port": "0", "tls-port": str(port), "tls-auth-clients": "no", "tls-replication": "yes"}
        config = build_config(options | {name: name for name in files}, sentinel=sentinel)
        self.process = host.process(port, config, files, ["--sentinel"] if sentinel else [])

    @property
    def url(self) -> str:
        password = f":{self._password}@" if self._password else ""
        return f"{'rediss' if self.uses_tls else 'redis'}://{password}{LOOPBACK}:{self.port}"

    def client(self) -> Any:
        tls_options = {"ssl_cert_reqs": "none", "ssl_check_hostname": False} if self.uses_tls else {}
        return redis.Redis.from_url(self.url, protocol=2, socket_timeout=5, **tls_options)

    def start(self) -> None:
        self.process.start()
        try:
            wait_for(self.responds_to_ping, START_TIMEOUT, f"Redis on port {self.port}", poll=0.02)
        except TimeoutError as error:
            raise TimeoutError(f"{error}; the end of its log:\n{self.process.tail()}") from None

    def responds_to_ping(self) -> bool:
        with suppress(redis.RedisError), self.client() as client:
            return bool(client.ping())
        return False

    def kill(self) -> None:
        self.process.kill()

    def count_clients(self, last_command: str) -> int:
        with self.client() as client:
            return sum(each["cmd"] == last_command for each in client.client_list())


def _issue_server_files(authority: trustme.CA, not_after: datetime | None = None) -> dict[str, bytes]:
    """Return the contents of a server's TLS files, by the redis.conf option that names each."""
    certificate = authority.issue_cert(LOOPBACK, not_after=not_after)
    return {
        "tls-cert-file": certificate.cert_chain_pems[0].bytes(),
        "tls-key-file": certificate.private_key_pem.bytes(),
        "tls-ca-cert-file": authority.cert_pem.bytes(),
    }


@contextmanager
def persistent_redis() -> Iterator[RedisNode]:
    """Run a Redis that keeps its data when it is killed."""
    port = free_port()
    with redis_host([port]) as host:
        node = RedisNode(host, port, {"appendonly": "yes", "appendfsync": "always"})
        node.start()
        yield node


# --- a cluster ----------------------------------------------------------------------------------------------------------------


class RedisCluster:
    """Three masters without replicas."""

    def __init__(self, nodes: list[RedisNode]) -> None:
        self.nodes = nodes
        self.url = "redis+cluster://" + ",".join(f"{LOOPBACK}:{node.port}" for node in nodes)

    def flush(self) -> None:
        for node in self.nodes:
            with node.client() as client:
                client.flushall()

    def wait_healthy(self) -> None:
        wait_for(
            lambda: all(_is_cluster_healthy(node) for node in self.nodes), START_TIMEOUT, "the cluster whole", poll=0.05
        )

    @contextmanager
    def migrating_slot(self, key: str) -> Iterator[None]:
        """Move the keys of `key`'s slot to another node, and complete the slot migration on exit."""
        slot = key_slot(key.encode())
        source = self.owner(key)
        target = next(node for node in self.nodes if node is not source)
        with source.client() as source_client, target.client() as target_client:
            source_id, target_id = (
                node_client.execute_command("CLUSTER", "MYID").decode()
                for node_client in (source_client, target_client)
            )
            target_client.execute_command("CLUSTER", "SETSLOT", slot, "IMPORTING", source_id)
            source_client.execute_command("CLUSTER", "SETSLOT", slot, "MIGRATING", target_id)
            yield
            keys = source_client.execute_command("CLUSTER", "GETKEYSINSLOT", slot, 1000)
            if keys:
                source_client.execute_command("MIGRATE", LOOPBACK, target.port, "", 0, 5000, "KEYS", *keys)
        for node in (target, source, *self.nodes):
            with node.client() as client:
                client.execute_command("CLUSTER", "SETSLOT", slot, "NODE", target_id)

    def owner(self, key: str) -> RedisNode:
        """The node that has `key`."""
        slot = key_slot(key.encode())
        with self.nodes[0].client() as client:
            ranges = client.execute_command("CLUSTER", "SLOTS")
        (port,) = (port for first, last, (_, port, *_), *_ in ranges if first <= slot <= last)
        return next(node for node in self.nodes if node.port == port)


@contextmanager
def redis_cluster() -> Iterator[RedisCluster]:
    bus_ports = {free_port(): free_port() for _ in range(3)}
    options = {"cluster-enabled": "yes", "cluster-node-timeout": "2000", "appendonly": "no"}
    with redis_host(list(bus_ports)) as host:
        nodes = [RedisNode(host, port, options | {"cluster-port": str(bus)}) for port, bus in bus_ports.items()]
        for n, node in enumerate(nodes):
            node.start()
            with node.client() as client:
                client.execute_command("CLUSTER", "ADDSLOTSRANGE", SLOTS * n // 3, SLOTS * (n + 1) // 3 - 1)
                client.execute_command("CLUSTER", "SET-CONFIG-EPOCH", n + 1)
        with nodes[0].client() as client:
            for node in nodes[1:]:
                client.execute_command("CLUSTER", "MEET", LOOPBACK, node.port, bus_ports[node.port])
        cluster = RedisCluster(nodes)
        cluster.wait_healthy()
        yield cluster


def _is_cluster_healthy(node: RedisNode) -> bool:
    with node.client() as client:
        info: bytes = client.execute_command("CLUSTER", "INFO")
    return b"cluster_state:ok" in info and b"cluster_known_nodes:3" in info


# --- Sentinel -----------------------------------------------------------------------------------------------------------------


class SentinelDeployment:
    """A password-protected primary and its replicas, and three Sentinels with a separate password."""

    def __init__(self, servers: list[RedisNode], sentinels: list[RedisNode], host: RedisHost, spare_port: int) -> None:
        self._host = host
        self._spare_port = spare_port
        self.servers = servers
        self.sentinels = sentinels
        hosts = ",".join(f"{LOOPBACK}:{node.port}" for node in sentinels)
        scheme = "rediss" if servers[0].uses_tls else "redis"
        self.url = f"{scheme}+sentinel://:{PASSWORD}@{hosts}/{MASTER}?sentinel_password={SENTINEL_PASSWORD}"

    @property
    def master(self) -> RedisNode:
        """The primary according to the first Sentinel that responds."""
        for sentinel in self.sentinels:
            with suppress(redis.ConnectionError, redis.TimeoutError), sentinel.client() as client:
                _, port = client.execute_command("SENTINEL", "GET-MASTER-ADDR-BY-NAME", MASTER)
                return next(node for node in self.servers if node.port == int(port))
        raise redis.ConnectionError("no Sentinel responds")

    @property
    def replicas(self) -> list[RedisNode]:
        master = self.master
        return [node for node in self.servers if node is not master]

    @property
    def replica(self) -> RedisNode:
        return self.replicas[0]

    def flush(self) -> None:
        with self.master.client() as client:
            client.flushall()

    def extra_sentinel(self, options: dict[str, str]) -> RedisNode:
        """Prepare one more Sentinel that can reach these servers. Only one can run at a time."""
        return RedisNode(self._host, self._spare_port, options, sentinel=True)

    def wait_replicated(self) -> None:
        """Wait until every replica has caught up with the primary."""

        def is_replicated() -> bool:
            with self.master.client() as client:
                # WAIT covers only the writes up to this connection's last one. PUBLISH is replicated and stores nothing.
                client.publish("replicated", "")
                return bool(client.wait(len(self.replicas), 100) == len(self.replicas))

        wait_for(is_replicated, START_TIMEOUT, "the replica to have everything", poll=0.05)

    def wait_failed_over(self, old_master: RedisNode) -> None:
        wait_for(
            lambda: self.master is not old_master and self.is_master(self.master),
            START_TIMEOUT,
            "a new master",
            poll=0.05,
        )

    def hand_over(self) -> None:
        """Replace the primary without losing a write, as the chart's preStop hook does."""
        old_master = self.master
        with old_master.client() as client:
            client.execute_command("CLIENT", "PAUSE", 15_000, "WRITE")
        self.request_failover()
        self.wait_failed_over(old_master)

    def request_failover(self) -> None:
        """Run `SENTINEL FAILOVER` on a Sentinel that is not beside the primary."""
        with self.get_sentinel(self.replica).client() as client:
            client.execute_command("SENTINEL", "FAILOVER", MASTER)

    def kill_all(self) -> None:
        for node in (*self.sentinels, *self.servers):
            node.kill()

    def get_sentinel(self, server: RedisNode) -> RedisNode:
        """Return the Sentinel that would be in the same pod as a server."""
        return self.sentinels[self.servers.index(server)]

    def restore(self) -> None:
        """Restart stopped servers, and wait until every Sentinel sees one primary with all replicas."""
        for node in (*self.servers, *self.sentinels):
            node.start()
        wait_for(self._is_healthy, START_TIMEOUT, "master, replica and Sentinels", poll=0.05)

    def _is_healthy(self) -> bool:
        with suppress(redis.RedisError, StopIteration):
            states = []
            for sentinel in self.sentinels:
                with sentinel.client() as client:
                    states.append(client.sentinel_master(MASTER))
            agreed = len({(state["ip"], state["port"]) for state in states}) == 1
            healthy = all(
                state["num-slaves"] == len(self.servers) - 1
                and state["num-other-sentinels"] == 2
                and not state["is_sdown"]
                for state in states
            )
            return agreed and healthy and self.is_master(self.master) and all(map(self._is_replicating, self.replicas))
        return False

    @staticmethod
    def is_master(node: RedisNode) -> bool:
        with suppress(redis.RedisError), node.client() as client:
            return bool(client.role()[0] == b"master")
        return False

    @staticmethod
    def _is_replicating(node: RedisNode) -> bool:
        with node.client() as client:
            role = client.role()
        return bool(role[0] == b"slave" and role[3] == b"connected")


@contextmanager
def redis_sentinel(
    replica_count: int = 1, down_after_ms: int = 1000, authority: trustme.CA | None = None
) -> Iterator[SentinelDeployment]:
    """Run a primary, its replicas and three Sentinels. With two replicas, meshq waits for one in every round trip."""
    master_port = free_port()
    replica_ports = [free_port() for _ in range(replica_count)]
    sentinel_ports = [free_port() for _ in range(3)]
    spare_port = free_port()
    with redis_host([master_port, *replica_ports, *sentinel_ports, spare_port]) as host:
        options = {"requirepass": PASSWORD, "masterauth": PASSWORD, "appendonly": "yes", "appendfsync": "no"}
        options |= {"repl-diskless-sync-delay": "0", "repl-timeout": "5", "repl-ping-replica-period": "2"}
        if replica_count > 1:  # as in the chart
            options |= {"min-replicas-to-write": "1", "min-replicas-max-lag": "2"}
        replica_options = options | {"replicaof": f"{LOOPBACK} {master_port}"}
        servers = [RedisNode(host, master_port, options, authority=authority)]
        servers += [RedisNode(host, port, replica_options, authority=authority) for port in replica_ports]
        sentinel_options = {
            "requirepass": SENTINEL_PASSWORD,
            "sentinel monitor": f"{MASTER} {LOOPBACK} {master_port} 2",
            "sentinel auth-pass": f"{MASTER} {PASSWORD}",
            "sentinel sentinel-pass": SENTINEL_PASSWORD,
            "sentinel down-after-milliseconds": f"{MASTER} {down_after_ms}",
            "sentinel failover-timeout": f"{MASTER} 5000",
        }
        sentinels = [
            RedisNode(host, port, sentinel_options, sentinel=True, authority=authority) for port in sentinel_ports
        ]
        deployment = SentinelDeployment(servers, sentinels, host, spare_port)
        deployment.restore()
        yield deployment


# --- TLS ----------------------------------------------------------------------------------------------------------------------


class TlsRedis:
    """A Redis that requires a client certificate. All certificates expire after one day."""

    def __init__(self, host: RedisHost, port: int, folder: Path) -> None:
        self.url = f"rediss://{LOOPBACK}:{port}"
        self.ca, self.cert, self.key = (folder / name for name in ("ca.crt", "client.crt", "client.key"))
        self._host = host
        self._port = port
        self._start()

    def rotate_certificates(self) -> None:
        """Replace the authority and all certificates, and restart the server without its data."""
        self._process.kill()
        self._start()

    def _start(self) -> None:
        authority = trustme.CA()
        expiry = datetime.now(UTC) + timedelta(days=1)
        client = authority.issue_cert("client", not_after=expiry)
        authority.cert_pem.write_to_path(self.ca)
        client.cert_chain_pems[0].write_to_path(self.cert)
        client.private_key_pem.write_to_path(self.key)
        files = _issue_server_files(authority, not_after=expiry)
        options = {"port": "0", "tls-port": str(self._port), "appendonly": "no"} | {name: name for name in files}
        self._process = self._host.process(self._port, build_config(options), files)
        self._process.start()
        wait_for(self._responds_to_ping, START_TIMEOUT, "Redis over TLS", poll=0.02)

    def _responds_to_ping(self) -> bool:
        files = {"ssl_ca_certs": str(self.ca), "ssl_certfile": str(self.cert), "ssl_keyfile": str(self.key)}
        with suppress(redis.RedisError), redis.Redis.from_url(self.url, socket_timeout=5, **files) as client:
            return bool(client.ping())
        return False


@contextmanager
def tls_redis() -> Iterator[TlsRedis]:
    port = free_port()
    with tempfile.TemporaryDirectory(prefix="meshq-redis-tls-") as folder, redis_host([port]) as host:
        yield TlsRedis(host, port, Path(folder))
