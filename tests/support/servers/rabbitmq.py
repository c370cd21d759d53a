"""A local three-node RabbitMQ cluster for the tests, with separate node names, ports and data directories.

It is isolated from any RabbitMQ that the machine already runs: the nodes have their own port mapper (epmd), HOME and
Erlang cookie, and read only the settings in broker-config/.
"""

import shutil
import subprocess
import tempfile
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from os import environ
from pathlib import Path
from signal import SIGCONT, SIGSTOP
from typing import Protocol
from urllib.parse import quote, unquote, urlsplit

from tests.support import ROOT
from tests.support.servers.management import ManagementApiError, ManagementClient, unique_name
from tests.support.servers.processes import (
    LOOPBACK,
    ServerProcess,
    ServerUnavailableError,
    free_port,
    is_listening,
    wait_for,
)
from tests.support.servers.wire import ProcessFirewall

BROKER_CONFIG = ROOT / "broker-config"

START_TIMEOUT = 300
"""In seconds. A node starts in about ten if it has a core to itself."""

STARTUP_COMPLETE_LOG = "Server startup complete"

TEST_SETTINGS = """\
# Tests that read queue depths wait for the statistics.
collect_statistics_interval = 1000
disk_free_limit.absolute = 50MB
raft.wal_max_size_bytes = 16777216
"""
"""Lines that the tests add to broker-config/rabbitmq.conf."""

ERLANG_OPTIONS = {
    # No busy waiting, also in rabbitmqctl and the start-up helpers: on a busy machine it turns seconds into minutes.
    "ERL_AFLAGS": "+sbwt none +sbwtdcpu none +sbwtdio none",
}

SELF_HEAL_TIMEOUT_SECONDS = 40
"""Time within which a cluster recovers by itself, if it recovers at all."""


class Node(Protocol):
    """A node of a cluster that the tests started, and may therefore stop or partition."""

    @property
    def name(self) -> str:
        """The RabbitMQ node name, such as `meshq1@localhost`."""

    amqp_port: int
    management_port: int
    prometheus_port: int

    def kill(self) -> None:
        """Simulate a power loss: send SIGKILL and wait for the exit. The data is kept."""

    def stop(self) -> None:
        """Shut the node down gracefully, and wait for the exit."""

    def start(self) -> None:
        """Restart the node with its data and ports, without waiting. Does nothing if it is running."""

    def force_boot(self) -> None:
        """Start the node without waiting for its peers, after all nodes were killed together.

        Nodes with Mnesia (before 4.2) cannot always determine that no peer has newer data, and then wait for each
        other.
        """

    def pause(self) -> None:
        """Freeze the node with SIGSTOP: its connections stay open, but it does not respond."""

    def resume(self) -> None: ...
    def isolate(self) -> None:
        """Drop all traffic between the node and its peers and clients, as if its network switch had failed."""

    def reconnect(self) -> None:
        """Undo `isolate`. Does nothing if the node is not isolated."""

    def rabbitmqctl(self, *arguments: str) -> str:
        """Run `rabbitmqctl` on the node, and return its output. Raises RuntimeError."""

    def has_persisted_queue(self, vhost: str, queue: str) -> bool:
        """Return whether the node has recorded on disk that it holds a replica of this quorum queue.

        The list of replicas is written a few seconds after the declaration. A queue whose nodes are all killed before
        that never elects a leader again (rabbitmq/rabbitmq-server#15725).
        """

    def wait_ready(self, timeout: float = START_TIMEOUT) -> None:
        """Wait until the node accepts AMQP connections. Raises TimeoutError."""


class Cluster:
    """A RabbitMQ cluster and its management API. `nodes` is empty for an external cluster."""

    def __init__(
        self,
        nodes: Sequence[Node],
        addresses: Sequence[tuple[str, int]],
        management: ManagementClient,
        user: str = "guest",
        password: str = "guest",
        prometheus_urls: str = "",
    ) -> None:
        self.nodes = tuple(nodes)
        self.addresses = tuple(addresses)
        self.management = management
        self.user = user
        self.password = password
        self.prometheus_urls = prometheus_urls or ",".join(f"http://{LOOPBACK}:{n.prometheus_port}" for n in nodes)
        """The comma-separated Prometheus URLs of all nodes."""
        self.users = defaultdict[str, list[str]](list)
        """The users to delete together with each virtual host."""

    @property
    def management_url(self) -> str:
        """The first node's management URL with credentials, such as `http://guest:guest@127.0.0.1:25001`."""
        host, port = self.management.addresses[0]
        return f"http://{_credentials(self.user, self.password)}@{host}:{port}"

    def url(self, vhost: str, user: str | None = None, password: str | None = None) -> str:
        """`amqp://guest:guest@127.0.0.1:p1,127.0.0.1:p2,127.0.0.1:p3/vhost`."""
        hosts = ",".join(f"{host}:{port}" for host, port in self.addresses)
        credentials = _credentials(user or self.user, self.password if password is None else password)
        return f"amqp://{credentials}@{hosts}/{quote(vhost, safe='')}"

    def new_vhost(self) -> str:
        """Create an empty virtual host on every node, with full permissions for the cluster's user."""
        name = unique_name("t")
        self.management.create_vhost(name, self.user)
        wait_for(lambda: self._is_vhost_running(name), 60, f"virtual host {name} on every node")
        return name

    def _is_vhost_running(self, name: str) -> bool:
        states = self.management.request("GET", f"vhosts/{name}")["cluster_state"]
        return len(states) >= len(self.addresses) and all(state == "running" for state in states.values())

    def delete_vhost(self, vhost: str) -> None:
        """Delete a virtual host with its contents and users."""
        self.management.delete_vhost(vhost)
        for user in self.users.pop(vhost, []):
            self.management.delete_user(user)

    def add_user(
        self,
        name: str,
        password: str,
        vhost: str,
        permissions: tuple[str, str, str],
        topic_permissions: Mapping[str, tuple[str, str]] | None = None,
    ) -> None:
        """Add a user of `vhost`, with (configure, write, read) patterns and (write, read) patterns per topic exchange."""
        self.management.create_user(name, password)
        self.users[vhost].append(name)
        self.management.set_permissions(vhost, name, permissions)
        for exchange, (write, read) in (topic_permissions or {}).items():
            self.management.set_topic_permissions(vhost, name, exchange, write, read)

    def wait_healthy(self, timeout: float = START_TIMEOUT) -> None:
        """Wait until all nodes are clustered and accept connections, and every quorum queue can survive losing one."""
        for node in self.nodes:
            node.wait_ready(timeout)
        try:
            wait_for(self._is_healthy, min(timeout, SELF_HEAL_TIMEOUT_SECONDS), "a healthy RabbitMQ cluster", poll=0.25)
        except TimeoutError:
            self._restart_minority()
            wait_for(self._is_healthy, timeout, "a healthy RabbitMQ cluster", poll=0.25)

    def _restart_minority(self) -> None:
        """Restart minority nodes that did not pause because a partition ended too soon, as an operator would."""
        partitions = {entry["name"]: entry.get("partitions") or [] for entry in self.management.request("GET", "nodes")}
        for node in self.nodes:
            if len(partitions.get(node.name, ())) > len(self.nodes) // 2:  # it has lost the majority
                node.kill()
                node.start()
                node.wait_ready()

    def _is_healthy(self) -> bool:
        try:
            nodes = self.management.request("GET", "nodes", timeout=5)
        except OSError, ManagementApiError:
            return False
        all_running = len(nodes) >= len(self.nodes) and all(n.get("running") and not n.get("partitions") for n in nodes)
        return all_running and all(
            self.management.for_node(LOOPBACK, node.management_port).responds_ok(
                "health/checks/node-is-quorum-critical"
            )
            for node in self.nodes
        )

    def kill_all(self) -> None:
        """Kill all nodes together."""
        for node in self.nodes:
            node.kill()

    def start(self) -> None:
        """Start all nodes after `kill_all`, without waiting."""
        first, *other_nodes = self.nodes
        first.force_boot()
        for node in other_nodes:
            node.start()

    def restore(self) -> None:
        """Undo what a test did to the nodes, and wait until the cluster is healthy again."""
        for node in self.nodes:
            node.reconnect()
            node.resume()
            node.start()
        self.wait_healthy()


def _credentials(user: str, password: str) -> str:
    return f"{quote(user, safe='')}:{quote(password, safe='')}"


# --- an external cluster ---


def external_cluster(url: str, management_url: str = "", prometheus_urls: str = "") -> Cluster:
    """Return the cluster at an `amqp://user:password@host[:port],host[:port]` URL.

    `management_url` defaults to port 15672 of the same hosts with the same user, who must be an administrator.
    """
    hosts, user, password = _parse_url(url, 5672)
    api, api_user, api_password = _parse_url(management_url, 15672) if management_url else ([], user, password)
    management = ManagementClient(api or [(host, 15672) for host, _ in hosts], api_user, api_password)
    return Cluster((), hosts, management, user, password, prometheus_urls)


def _parse_url(url: str, default_port: int) -> tuple[list[tuple[str, int]], str, str]:
    credentials, at, hosts = urlsplit(url).netloc.rpartition("@")
    user, _, password = credentials.partition(":") if at else ("guest", "", "guest")
    addresses = []
    for address in hosts.split(","):
        host, _, port = address.partition(":")
        addresses.append((host, int(port or default_port)))
    return addresses, unquote(user), unquote(password)


# --- a local cluster, from an installed RabbitMQ ---


def find_installed() -> Path | None:
    """Return the RabbitMQ start script on the PATH, or else Debian's, which is not on every user's PATH."""
    executable = shutil.which("rabbitmq-server") or shutil.which("/usr/sbin/rabbitmq-server")
    if not executable or not shutil.which("epmd") or not shutil.which("erl"):
        return None
    # Debian and conda-forge link to a wrapper that changes the user or the directory. The real script is next to it.
    target = Path(executable).resolve()
    return target.with_name("rabbitmq-server") if target.name == "rabbitmq-script-wrapper" else Path(executable)


class LocalNode:
    """One node from an installed RabbitMQ."""

    def __init__(self, name: str, script: Path, folder: Path, epmd_port: int, is_tuned: bool, tls: Path | None) -> None:
        self._is_tuned = is_tuned
        self._tls = tls
        self.tls_port = 0 if tls is None else free_port()
        self.name = name
        self._script = script
        self.amqp_port = free_port()
        self.management_port = free_port()
        self.prometheus_port = free_port()
        self.folder = folder
        folder.mkdir()
        self._env = self._environment(epmd_port, free_port())
        self._firewall = ProcessFirewall(self.amqp_port)
        self._process = ServerProcess(
            [*self._firewall.command_prefix, str(script)], folder / "output", self._env, folder
        )

    def configure(self, seed: LocalNode, settings: str) -> None:
        """Write the node's configuration, including the lines in `settings`.

        `seed` forms the cluster alone, and the others join it. With the usual full peer list, nodes that start together
        wait for a lock whose holder is waiting for them, which takes 25 s instead of 12 s.
        """
        peers = "".join(
            f"cluster_formation.classic_config.nodes.{i} = {name}\n"
            for i, name in enumerate(dict.fromkeys([seed.name, self.name]), 1)
        )
        overrides = self.folder / "conf.d"
        overrides.mkdir()
        if (tls := self._tls) is not None:
            (overrides / "tls.conf").write_text(
                f"listeners.ssl.1 = {LOOPBACK}:{self.tls_port}\n"
                f"ssl_options.certfile = {tls}/tls.crt\nssl_options.keyfile = {tls}/tls.key\n"
            )
            (self.folder / "inter-node.config").write_text(
                f'[{{server, [{{certfile, "{tls}/tls.crt"}}, {{keyfile, "{tls}/tls.key"}}]}},\n'
                f' {{client, [{{cacertfile, "{tls}/ca.crt"}}, {{verify, verify_peer}}]}}].\n'
            )
        (overrides / "tests.conf").write_text(f"""\
cluster_formation.peer_discovery_backend = classic_config
{peers}listeners.tcp.1 = {LOOPBACK}:{self.amqp_port}
management.tcp.ip = {LOOPBACK}
management.tcp.port = {self.management_port}
prometheus.tcp.ip = {LOOPBACK}
prometheus.tcp.port = {self.prometheus_port}
# Small: three of these share a machine with the tests.
vm_memory_high_watermark.relative = 0.1
{TEST_SETTINGS if self._is_tuned else ""}{settings}
""")
        shutil.copy(BROKER_CONFIG / "enabled_plugins", self.folder)

    def _environment(self, epmd_port: int, distribution_port: int) -> dict[str, str]:
        inherited = {name: value for name, value in environ.items() if not name.startswith(("RABBITMQ_", "ERL_"))}
        return inherited | {
            "HOME": str(self.folder.parent),  # the Erlang cookie, one for the cluster
            "ERL_EPMD_PORT": str(epmd_port),
            "ERL_EPMD_ADDRESS": LOOPBACK,
            **ERLANG_OPTIONS,
            "RABBITMQ_NODENAME": self.name,
            "RABBITMQ_DIST_PORT": str(distribution_port),
            "RABBITMQ_CONF_ENV_FILE": "/dev/null",
            "RABBITMQ_CONFIG_FILE": str(BROKER_CONFIG / "rabbitmq.conf"),
            "RABBITMQ_CONFIG_FILES": str(self.folder / "conf.d"),
            "RABBITMQ_ADVANCED_CONFIG_FILE": str(BROKER_CONFIG / "advanced.config"),
            "RABBITMQ_ENABLED_PLUGINS_FILE": str(self.folder / "enabled_plugins"),
            "RABBITMQ_MNESIA_BASE": str(self.folder / "data"),
            "RABBITMQ_LOG_BASE": str(self.folder / "log"),
            "RABBITMQ_GENERATED_CONFIG_DIR": str(self.folder / "config"),
            "RABBITMQ_PID_FILE": str(self.folder / "pid"),
            # Expire the statistics of a queue's previous leader after 5 s instead of 2 min, because tests wait for the
            # new leader's.
            "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": "+S 2:2 +A 8 -kernel inet_dist_use_interface {127,0,0,1}"
            + (" -rabbit core_metrics_gc_interval 5000" if self._is_tuned else "")
            + (f" -proto_dist inet_tls -ssl_dist_optfile {self.folder}/inter-node.config" if self._tls else ""),
            # The script then execs the server, so that signals reach it directly.
            "RUNNING_UNDER_SYSTEMD": "true",
        }

    def kill(self) -> None:
        self._process.kill()

    def stop(self) -> None:
        self._process.stop()

    def start(self) -> None:
        self._process.start()

    def force_boot(self) -> None:
        self.rabbitmqctl("force_boot")
        self.start()

    def pause(self) -> None:
        self._process.send_signal(SIGSTOP)

    def resume(self) -> None:
        self._process.send_signal(SIGCONT)

    def isolate(self) -> None:
        self._firewall.block()

    def reconnect(self) -> None:
        self._firewall.unblock()

    def rabbitmqctl(self, *arguments: str) -> str:
        command = [str(self._script.with_name("rabbitmqctl")), "--node", self.name, *arguments]
        result = subprocess.run(
            command, env=self._env, capture_output=True, text=True, timeout=START_TIMEOUT, check=False
        )
        if result.returncode:
            raise RuntimeError(f"rabbitmqctl {' '.join(arguments)}: {result.stdout}{result.stderr}")
        return result.stdout

    def has_persisted_queue(self, vhost: str, queue: str) -> bool:
        name_files = [*(self.folder / "data").glob("*/quorum/*/names.dets")]
        return bool(name_files) and all(f"{vhost}_{queue}".encode() in file.read_bytes() for file in name_files)

    def wait_ready(self, timeout: float = START_TIMEOUT) -> None:
        try:
            wait_for(self._is_ready_or_exited, timeout, f"{self.name} ready")
        except TimeoutError as error:
            raise TimeoutError(f"{error}; the end of its log:\n{self._process.tail()}") from None
        if not self._process.running and "incompatible_feature_flags" in self._process.tail():
            # RabbitMQ 3.10 exits if it queries a peer that is also starting. Restart it, as a supervisor would.
            self._process.start()
            wait_for(self._is_ready_or_exited, timeout, f"{self.name} ready")
        if not self._process.running:
            raise ServerUnavailableError(f"{self.name} stopped; the end of its log:\n{self._process.tail()}")

    def _is_ready_or_exited(self) -> bool:
        if not self._process.running:
            return True
        # The ports open slightly earlier, but a virtual host created in that window never starts on this node.
        return self._process.has_logged(STARTUP_COMPLETE_LOG) and is_listening(self.amqp_port)


@contextmanager
def local_cluster(
    script: Path, size: int = 3, settings: str = "", *, is_tuned: bool = True, tls: Path | None = None
) -> Iterator[Cluster]:
    """Run a cluster of `size` nodes, and wait until it is healthy. Its data is deleted on exit.

    `settings` are extra rabbitmq.conf lines. Without `is_tuned`, the nodes omit `TEST_SETTINGS`, and handle statistics
    as in production. `tls` is a folder with ca.crt, tls.crt and tls.key for `localhost`. With it, the nodes encrypt their
    own traffic and have a `tls_port`, but `rabbitmqctl` does not work.
    """
    folder = Path(tempfile.mkdtemp(prefix="meshq-rabbitmq-"))
    epmd_port = free_port()
    epmd = ServerProcess(["epmd", "-address", LOOPBACK, "-port", str(epmd_port)], folder / "epmd.log")
    nodes = [
        LocalNode(f"meshq{i}@localhost", script, folder / f"node{i}", epmd_port, is_tuned, tls)
        for i in range(1, size + 1)
    ]
    try:
        epmd.start()
        wait_for(lambda: is_listening(epmd_port), 60, "epmd")
        for node in nodes:
            node.configure(nodes[0], settings)
        nodes[0].start()
        nodes[0].wait_ready()
        for node in nodes[1:]:
            node.start()
        addresses = [(LOOPBACK, node.amqp_port) for node in nodes]
        cluster = Cluster(nodes, addresses, ManagementClient([(LOOPBACK, node.management_port) for node in nodes]))
        cluster.wait_healthy()
        yield cluster
    finally:
        for node in nodes:
            node.reconnect()
            node.kill()
        epmd.kill()
        shutil.rmtree(folder, ignore_errors=True)
