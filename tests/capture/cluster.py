"""Runs a scenario against one server from four client pods, and compares the results.

The sidecars are real processes without capabilities, with the environment that injection writes and the real nftables
rules. `Cluster` stands in for the kubelet, and publishes the capture table as the controller does. The servers have a
scaling policy, so their sidecars admit the requests of `ingress_client`. `plain_client` uses their admin ports, as a
monitoring host does. It therefore meets no sidecar at all, and is the control.

Each comparison runs on a node with kube-proxy's translation, and on one with a socket-level load balancer and eBPF capture.
"""

import asyncio
import json
import re
import sys
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import ExitStack, asynccontextmanager
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import trustme
import yaml

from meshq.backends import create_registry
from meshq.core.registry.instances import InstanceState
from meshq.core.registry.route_policy import Policy
from meshq.core.scaling.model import ScalingPolicies
from meshq.http.sockets import SIDECAR_PRIORITY
from meshq.interfaces.registry import BROADCAST_START, BroadcastChannel, Registry
from meshq.kube.capture import Namespace, build_table, select_service, to_pod
from meshq.kube.injection.inject import inject
from meshq.kube.injection.pod import SIDECAR_CONTAINER, SidecarDefaults
from meshq.runtime.clock import SystemClock
from meshq.settings.model import DEFAULT_ADMIN_PORT
from tests.capture.network import TIMEOUT_SECONDS, Host, Node, format_host
from tests.support import ROOT
from tests.support.servers.processes import ServerProcess, wait_for

MESH = "capture"
NAMESPACE = "shop"
TABLE_NAME = f"meshq-capture-test_{NAMESPACE}"
BROKER_PORT = 5672
REGISTRY_PORT = 6379
CLOSED_PORT = 1
DELIVERED_METRIC = "meshq_inbound_requests_total"
PASSTHROUGH_COUNTER_RULES = f"""
    add table inet test
    add counter inet test passthrough
    add chain inet test output {{ type filter hook output priority filter; }}
    add rule inet test output oif != lo meta priority 0:{SIDECAR_PRIORITY} tcp flags psh counter name passthrough
"""
WITHOUT_CAPABILITIES = ("setpriv", "--bounding-set=-all", "--inh-caps=-all", "--no-new-privs")


class Response(NamedTuple):
    """The parts of a response that must not depend on its path."""

    status: int
    version: str
    headers: dict[str, list[str]]
    body: bytes


class Pod(Host):
    """A host whose folder contains ca.crt and, if it has a Service, tls.crt and tls.key for the cluster IP."""

    sidecar: ServerProcess

    @property
    def name(self) -> str:
        return self.folder.name

    def curl(self, url: str, *options: str) -> Response:
        body_file = self.folder / "body"
        body_file.write_bytes(b"")
        head = self.run("curl", "-sS", "--cacert", "ca.crt", "--dump-header", "-", "--output", "body", *options, url)
        final_head = head[head.rfind("\nHTTP/") + 1 :]
        status_line, *lines = filter(None, final_head.splitlines())
        version, status, *_ = status_line.split()
        headers: dict[str, list[str]] = {}
        for line in lines:
            name, _, value = line.partition(":")
            if not name.lower().startswith(("date", "connection", "meshq-")):
                headers.setdefault(name.lower(), []).append(value.strip())
        return Response(int(status), version, headers, b"" if "--head" in options else body_file.read_bytes())

    def count_passthrough_packets(self) -> int:
        """Return how many data packets the sidecar has sent to original destinations, as the kernel counts them."""
        listing = json.loads(self.run("nft", "--json", "list counter inet test passthrough"))
        return listing["nftables"][-1]["counter"]["packets"]

    def count_deliveries(self) -> float:
        """Return how many requests the pod's app has received through the mesh."""
        lines = self.run("curl", "-sSf", f"http://127.0.0.1:{DEFAULT_ADMIN_PORT}/metrics").splitlines()
        return sum(float(line.split()[-1]) for line in lines if line.startswith(DELIVERED_METRIC))

    def wait_for_redirect(self, ip: str, port: int) -> None:
        # Not preceded by a source port, as in the set of the sidecar's own connections.
        entry = re.compile(rf"[{{,]\s+{re.escape(ip)} \. {port}\b")
        wait_for(
            lambda: entry.search(self.run("nft", "-n", "list", "ruleset")),
            TIMEOUT_SECONDS,
            f"{self.name} redirects {ip}",
        )


class Service(NamedTuple):
    """A Kubernetes Service with one meshed pod."""

    cluster: Cluster
    ip: str
    pod: Pod
    admits_direct_requests: bool

    def compare[Result](self, scenario: Callable[[Pod], Result], *, uses_mesh: bool = True) -> Result:
        """Assert that `scenario` returns the same result in every client pod, and return it.

        Args:
            scenario: Calls this Service from the given pod.
            uses_mesh: Whether the mesh must carry all its requests. Otherwise some must pass through.
        """
        self.cluster.plain_client.curl(f"http://{format_host(self.pod.ip)}:{DEFAULT_ADMIN_PORT}/livez")
        expected = scenario(self.cluster.plain_client)
        delivered = self.pod.count_deliveries()
        assert scenario(self.cluster.ingress_client) == expected
        if uses_mesh and self.admits_direct_requests:
            wait_for(lambda: self.pod.count_deliveries() > delivered, TIMEOUT_SECONDS, "an admitted request")
        assert self._run(scenario, self.cluster.meshed_client, uses_mesh=uses_mesh) == expected
        assert self._run(scenario, self.cluster.brokerless_client, uses_mesh=False) == expected
        return expected

    def _run[Result](self, scenario: Callable[[Pod], Result], client: Pod, *, uses_mesh: bool) -> Result:
        delivered = self.pod.count_deliveries()
        passed = client.count_passthrough_packets()
        result = scenario(client)
        if uses_mesh:
            assert client.count_passthrough_packets() == passed, "a request bypassed the mesh"
            wait_for(lambda: self.pod.count_deliveries() > delivered, TIMEOUT_SECONDS, "a mesh delivery")
        else:
            assert client.count_passthrough_packets() > passed, "nothing passed through the sidecar"
        return result


class Cluster:
    """One node with the four client pods. Closing `stack` stops everything."""

    def __init__(self, stack: ExitStack, node: Node, broker_url: str, registry_url: str) -> None:
        self._stack = stack
        self.node = node
        self._broker_url = broker_url
        self._registry_url = registry_url
        self._authority = trustme.CA()
        self._pod_count = 0
        self._pod_objects: dict[str, dict[str, Any]] = {}
        self._service_objects: list[dict[str, Any]] = []
        self._annotations: dict[str, dict[str, str]] = {}
        node.expose(BROKER_PORT, _get_address(broker_url))
        node.expose(REGISTRY_PORT, _get_address(registry_url))
        self.plain_client = self._add_pod("plain")
        self.ingress_client = self._add_pod("ingress")
        self.meshed_client = self.start_client("meshed")
        self.brokerless_client = self._add_pod("brokerless")
        self._start_sidecar(self.brokerless_client, CLOSED_PORT)

    def start_client(self, name: str) -> Pod:
        """Start a meshed pod without a Service, and wait until its app would be allowed to start."""
        pod = self._add_pod(name)
        self._start_sidecar(pod, BROKER_PORT)
        self._wait_until_ready(pod, is_scaled=False)
        url = f"http://127.0.0.1:{DEFAULT_ADMIN_PORT}/startupz"
        wait_for(lambda: pod.curl(url).status == 200, TIMEOUT_SECONDS, f"the startup probe of {name}")
        return pod

    def deploy(
        self,
        name: str,
        ports: Mapping[str, int],
        start_app: Callable[[Pod], object],
        *,
        is_scaled: bool = True,
        is_strict: bool = False,
        annotations: Mapping[str, str] | None = None,
    ) -> Service:
        """Create a Service with these named ports and its pod, and wait until the clients capture all of them."""
        cluster_ip = f"{self.node.addresses.service_prefix}{len(self._service_objects) + 1}"
        entries = [{"name": port_name, "port": port} for port_name, port in ports.items()]
        spec = {"clusterIP": cluster_ip, "selector": {"app": name}, "ports": entries}
        labels = {"meshq.io/capture": "strict"} if is_strict else {}
        metadata = {"name": name, "namespace": NAMESPACE, "labels": labels}
        self._service_objects.append({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec})
        self._annotations[name] = dict(annotations or {})
        pod = self.start_pod(name, cluster_ip, start_app, is_scaled=is_scaled)
        for port in ports.values():
            pod.wait_for_port(port)
            if is_scaled:
                pod.wait_for_redirect(pod.ip, port)
            for client in (self.meshed_client, self.brokerless_client, pod):
                client.wait_for_redirect(cluster_ip, port)
        return Service(self, cluster_ip, pod, admits_direct_requests=is_scaled)

    def start_pod(self, name: str, cluster_ip: str, start_app: Callable[[Pod], object], *, is_scaled: bool) -> Pod:
        """Start the only pod of a Service, and wait until it is Ready."""
        pod = self._add_pod(name)
        certificate = self._authority.issue_cert(cluster_ip, pod.ip)
        certificate.cert_chain_pems[0].write_to_path(pod.folder / "tls.crt")
        certificate.private_key_pem.write_to_path(pod.folder / "tls.key")
        self._start_sidecar(pod, BROKER_PORT)
        start_app(pod)
        self._wait_until_ready(pod, is_scaled=is_scaled)
        self.node.set_backend(cluster_ip, pod)
        return pod

    def scale_to_zero(self, service: Service) -> None:
        service.pod.sidecar.stop()
        self.node.set_backend(service.ip, None)
        del self._pod_objects[service.pod.name]
        asyncio.run(self._publish_table())

    async def read_activations(self) -> list[str]:
        """Return the topics that sidecars have asked the autoscaler to wake."""
        async with self._open_registry() as registry:
            _, topics = await registry.broadcasts.read_broadcasts(
                BroadcastChannel.ACTIVATIONS, BROADCAST_START, timeout=1
            )
        return list(topics)

    def _add_pod(self, name: str) -> Pod:
        self._pod_count += 1
        ip = f"{self.node.addresses.pod_prefix}{self._pod_count}"
        parent_folder = self.node.folder / f"pod{self._pod_count}"
        parent_folder.mkdir()
        pod = self._stack.enter_context(Pod(ip, parent_folder / name, self.node.create_container_cgroup()))
        self.node.attach(pod)
        self._authority.cert_pem.write_to_path(pod.folder / "ca.crt")
        return pod

    def _inject(self, name: str) -> dict[str, Any]:
        """Return the injected pod of a minimal Deployment."""
        metadata = {"name": name, "namespace": NAMESPACE}
        container = {"name": "app", "image": f"{name}:1.0.0"}
        template_metadata = {"labels": {"app": name}, "annotations": self._annotations.get(name, {})}
        template = {"metadata": template_metadata, "spec": {"containers": [container]}}
        workload = {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": metadata, "spec": {"template": template}}
        manifest = yaml.safe_dump_all([workload, *self._service_objects])
        injected = inject(manifest, SidecarDefaults(installs_capture_rules=True))
        pod_object = next(yaml.safe_load_all(injected.text))["spec"]["template"]
        pod_object["metadata"] |= metadata
        return pod_object

    def _start_sidecar(self, pod: Pod, broker_port: int) -> None:
        pod_object = self._inject(pod.name)
        pod_object["status"] = {"phase": "Running", "conditions": []}
        self._pod_objects[pod.name] = pod_object
        asyncio.run(self._publish_table())
        labels = pod_object["metadata"]["labels"]
        (pod.folder / "labels").write_text("\n".join(f'{key}="{value}"' for key, value in labels.items()))
        env = _resolve_sidecar_environment(pod, pod_object, self.node.ip)
        del env["MESHQ_CONFIG"]  # the mounted Secret, which the following settings replace
        env["MESHQ_MESH"] = MESH
        env["MESHQ_BROKER_URL"] = _point_at(self._broker_url, self.node.ip, broker_port)
        env["MESHQ_REGISTRY_URL"] = _point_at(self._registry_url, self.node.ip, REGISTRY_PORT)
        env["MESHQ_LABELS"] = str(pod.folder / "labels")
        env["XDG_CACHE_HOME"] = str(pod.folder)
        pod.run("nft", "--file", str(ROOT / "sidecar" / "capture.nft"))
        pod.run("nft", "--file", "-", stdin=PASSTHROUGH_COUNTER_RULES)
        pod.sidecar = pod.start(
            *WITHOUT_CAPABILITIES, sys.executable, "-m", "meshq_sidecar", log="sidecar.log", env=env
        )

    def _wait_until_ready(self, pod: Pod, *, is_scaled: bool) -> None:
        """Wait until the pod's sidecar has registered as ready, and then mark the pod as Ready."""
        service = f"{pod.name}_{NAMESPACE}"

        async def is_registered() -> bool:
            async with self._open_registry() as registry:
                instances = (await registry.snapshot()).get_instances(service)
            return any(instance.state is InstanceState.READY for instance in instances)

        async def put_scaling_policy() -> None:
            async with self._open_registry() as registry:
                await registry.put_policy(service, Policy(service=service, scale=ScalingPolicies()))

        wait_for(lambda: asyncio.run(is_registered()), TIMEOUT_SECONDS, f"{pod.folder} is ready")
        if is_scaled:
            asyncio.run(put_scaling_policy())
        self._pod_objects[pod.name]["status"]["conditions"] = [{"type": "Ready", "status": "True"}]
        asyncio.run(self._publish_table())

    async def _publish_table(self) -> None:
        services = [select_service(service) for service in self._service_objects]
        pods = [to_pod(pod) for pod in self._pod_objects.values()]
        async with self._open_registry() as registry:
            snapshot = await registry.snapshot()
            previous = snapshot.capture_tables.get(TABLE_NAME)
            table = build_table(Namespace(services, pods, policies=[]), snapshot, previous)
            await registry.put_capture_table(TABLE_NAME, table)

    @asynccontextmanager
    async def _open_registry(self) -> AsyncIterator[Registry]:
        registry = create_registry(self._registry_url, MESH, SystemClock())
        try:
            yield registry
        finally:
            await registry.close()


def _resolve_sidecar_environment(pod: Pod, pod_object: dict[str, Any], node_ip: str) -> dict[str, str]:
    """Return the sidecar's environment, with the values of the Downward API."""
    fields = {
        "metadata.name": pod.name,
        "metadata.namespace": NAMESPACE,
        "status.hostIP": node_ip,
        "status.podIP": pod.ip,
        "status.podIPs": pod.ip,
    }
    containers = {container["name"]: container for container in pod_object["spec"]["initContainers"]}
    return {
        entry["name"]: entry["value"] if "value" in entry else fields[entry["valueFrom"]["fieldRef"]["fieldPath"]]
        for entry in containers[SIDECAR_CONTAINER]["env"]
    }


def _get_address(url: str) -> tuple[str, int]:
    """Return the first of the URL's servers."""
    parts = urlsplit(url.partition(",")[0])
    return parts.hostname, parts.port


def _point_at(url: str, ip: str, port: int) -> str:
    parts = urlsplit(url)
    credentials, separator, _ = parts.netloc.rpartition("@")
    return parts._replace(netloc=f"{credentials}{separator}{format_host(ip)}:{port}").geturl()
