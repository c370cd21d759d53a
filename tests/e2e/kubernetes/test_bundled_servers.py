"""The chart's bundled RabbitMQ and Redis, run in containers as their StatefulSets specify."""

import re
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import docker
import pytest
import redis
import yaml
from docker.errors import ImageNotFound
from docker.models.containers import Container
from docker.models.images import Image

from meshq.kube.install import render_manifests
from tests.support.processes.pods import running_process_mesh
from tests.support.servers.docker import docker_run_options
from tests.support.servers.management import ManagementClient, unique_name
from tests.support.servers.processes import wait_for

pytestmark = [pytest.mark.docker, pytest.mark.timeout(900)]

PASSWORD = "0123456789abcdef"
VALUES = {"password": PASSWORD, "rabbitmq": {"create": True}, "redis": {"create": True}}
RABBITMQ, REDIS = "meshq-rabbitmq", "meshq-redis"
DEBIAN_RABBITMQ_BIN = "/usr/lib/rabbitmq/bin"
"""The real RabbitMQ executables in an image built from Debian's package. The public image lacks this directory.

Debian's wrappers on the PATH run only as Debian's RabbitMQ user.
"""
TIMEOUT_SECONDS = 300.0


class StatefulSetRunner:
    """Runs the pods of StatefulSets as a kubelet does, with their files, volumes, users and hostnames."""

    def __init__(self, text: str, folder: Path, stack: ExitStack) -> None:
        found = [each for each in yaml.safe_load_all(text) if each]
        self._objects = {(each["kind"], each["metadata"]["name"]): each for each in found}
        self._hooks: dict[str, list[str] | None] = {}
        self._folder = folder
        self._stack = stack
        self._client = docker.from_env(timeout=TIMEOUT_SECONDS)
        stack.callback(self._client.close)
        self._network = self._client.networks.create(unique_name("meshq"))
        stack.callback(self._network.remove)

    def start(self, name: str) -> list[Container]:
        """Start the pods of a StatefulSet, reusing their existing volumes."""
        spec = self._objects["StatefulSet", name]["spec"]
        return [self._start(f"{name}-{number}", spec) for number in range(spec["replicas"])]

    def terminate(self, pod: Container) -> None:
        """Terminate a pod as Kubernetes does."""
        if hook := self._hooks[pod.attrs["Config"]["Hostname"]]:
            code, output = pod.exec_run(hook)
            assert code == 0, output
        pod.stop(timeout=60)

    def address(self, pod: Container) -> str:
        pod.reload()
        return str(pod.attrs["NetworkSettings"]["Networks"][self._network.name]["IPAddress"])

    def _start(self, name: str, spec: dict[str, Any]) -> Container:
        pod, labels = spec["template"]["spec"], spec["template"]["metadata"]["labels"]
        disks = [{"name": each["metadata"]["name"]} for each in spec["volumeClaimTemplates"]]
        folders = {
            each["name"]: self._volume(self._folder / name / each["name"], each) for each in (*disks, *pod["volumes"])
        }
        for first in pod["initContainers"]:
            self._client.containers.run(**self._options(name, pod, first, folders), network_mode="none", remove=True)
        services = [each for (kind, _), each in self._objects.items() if kind == "Service"]
        names = [each["metadata"]["name"] for each in services if each["spec"]["selector"].items() <= labels.items()]
        aliases = self._client.api.create_endpoint_config(aliases=[f"{name}.{spec['serviceName']}", *names])
        (container,) = pod["containers"]
        created = self._client.containers.create(
            **self._options(name, pod, container, folders),
            hostname=name,
            network=self._network.name,
            networking_config={self._network.name: aliases},
        )
        self._stack.callback(created.remove, force=True, v=True)
        created.start()
        self._hooks[name] = container.get("lifecycle", {}).get("preStop", {}).get("exec", {}).get("command")
        return created

    def _volume(self, folder: Path, volume: dict[str, Any]) -> Path:
        """Create a volume: the files of a Secret or ConfigMap, or a directory that the pod's group can write to."""
        folder.mkdir(parents=True, exist_ok=True)
        if "secret" in volume:
            files = self._objects["Secret", volume["secret"]["secretName"]]["stringData"]
        elif "configMap" in volume:
            files = self._objects["ConfigMap", volume["configMap"]["name"]]["data"]
        else:
            folder.chmod(0o777)
            return folder
        for name, text in files.items():
            (folder / name).write_text(text)
        return folder

    def _options(
        self, name: str, pod: dict[str, Any], container: dict[str, Any], folders: dict[str, Path]
    ) -> dict[str, Any]:
        specified = docker_run_options(pod, container)
        (path,) = [each for each in self._image(specified["image"]).attrs["Config"]["Env"] if each.startswith("PATH=")]
        mounts = [
            f"{folders[each['name']] / each.get('subPath', '')}:{each['mountPath']}:{'ro' if each.get('readOnly') else 'rw'}"
            for each in container["volumeMounts"]
        ]
        variables = [path.replace("=", f"={DEBIAN_RABBITMQ_BIN}:"), *self._variables(name, container)]
        return {**specified, "environment": variables, "volumes": mounts}

    def _image(self, name: str) -> Image:
        try:
            return self._client.images.get(name)
        except ImageNotFound:
            return self._client.images.pull(name)

    def _variables(self, pod: str, container: dict[str, Any]) -> Iterator[str]:
        resolved: dict[str, str] = {}
        for each in container.get("env", ()):
            source = each.get("valueFrom", {})
            if "fieldRef" in source:
                value = pod
            elif "secretKeyRef" in source:
                value = self._objects["Secret", source["secretKeyRef"]["name"]]["stringData"][
                    source["secretKeyRef"]["key"]
                ]
            else:
                value = re.sub(r"\$\((\w+)\)", lambda match: resolved[match[1]], each["value"])
            resolved[each["name"]] = value
            yield f"{each['name']}={value}"


def format_logs(pod: Container) -> str:
    return f"{pod.name}:\n{pod.logs(tail=40).decode(errors='replace')}"


def test_bundled_rabbitmq_and_redis_serve_calls_after_one_broker_node_stops(tmp_path: Path) -> None:
    with ExitStack() as stack:
        pods = StatefulSetRunner(render_manifests("infra", VALUES), tmp_path / "pods", stack)
        nodes, (store,) = pods.start(RABBITMQ), pods.start(REDIS)
        addresses = [pods.address(node) for node in nodes]
        management = ManagementClient([(address, 15672) for address in reversed(addresses)], "meshq-control", PASSWORD)

        def is_cluster_formed() -> bool:
            try:
                found = management.request("GET", "nodes")
            except (OSError, RuntimeError):
                return False
            return [each["name"] for each in found if each["running"]] == [
                f"rabbit@{RABBITMQ}-{number}.{RABBITMQ}-nodes" for number in range(3)
            ]

        try:
            wait_for(is_cluster_formed, TIMEOUT_SECONDS, "three nodes in one cluster", poll=0.5)
        except TimeoutError as error:
            raise TimeoutError("\n".join([str(error), *map(format_logs, nodes)])) from None
        broker = f"amqp://meshq-control:{PASSWORD}@{','.join(addresses)}/default"
        with running_process_mesh(broker, f"redis://:{PASSWORD}@{pods.address(store)}", tmp_path / "mesh") as found:
            found.pod("orders").sidecar.wait_ready(TIMEOUT_SECONDS)
            shop = found.sidecar("shop").wait_ready(TIMEOUT_SECONDS)
            shop.wait(lambda: shop.call("orders").status == 200, "a call", TIMEOUT_SECONDS)
            queues = management.request("GET", "queues/default")
            assert {len(each["members"]) for each in queues if each["type"] == "quorum"} == {3}

            pods.terminate(nodes[0])
            shop.wait(lambda: shop.call("orders").status == 200, "a call without the first node", TIMEOUT_SECONDS)


def test_bundled_redis_keeps_acl_users_when_pod_is_recreated(tmp_path: Path) -> None:
    with ExitStack() as stack:
        pods = StatefulSetRunner(render_manifests("infra", VALUES), tmp_path, stack)
        for is_recreated in (False, True):
            (store,) = pods.start(REDIS)
            address = pods.address(store)
            with redis.Redis(address, password=PASSWORD) as client, redis.Redis(address) as stranger:
                wait_for(lambda client=client: _responds_to_ping(client), TIMEOUT_SECONDS, "Redis")
                with pytest.raises(redis.exceptions.AuthenticationError):
                    stranger.ping()
                assert ("default.orders" in client.acl_users()) is is_recreated
                client.acl_setuser("default.orders", enabled=True, passwords=["+secret"])
                client.acl_save()
            pods.terminate(store)


def _responds_to_ping(client: "redis.Redis") -> bool:
    try:
        return bool(client.ping())
    except redis.exceptions.ConnectionError:
        return False
