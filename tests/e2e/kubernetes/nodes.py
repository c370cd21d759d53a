"""Fake nodes for a Kubernetes cluster that has none. They start containers according to the pod specs."""

import sys
from base64 import b64decode
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import docker
from docker.models.containers import Container

from tests.support.processes.pods import environment
from tests.support.servers.docker import docker_run_options
from tests.support.servers.kubernetes import KubernetesCluster
from tests.support.servers.processes import ServerProcess, wait_for

TIMEOUT_SECONDS = 300.0
FETCH_SCRIPT = "import sys, urllib.request as r; print(r.urlopen(sys.argv[1], timeout=60).read().decode())"


class Node:
    def __init__(self, kube: KubernetesCluster, folder: Path, stack: ExitStack) -> None:
        self._kube = kube
        self._folder = folder
        self._stack = stack

    def _prepare_container(
        self, pod: dict[str, Any], container: dict[str, Any]
    ) -> tuple[dict[str, str], dict[str, Path]]:
        """Return a container's environment variables, and its mounted Secret directories by mount path."""
        metadata = pod["metadata"]
        variables = {
            each["name"]: each["value"] if "value" in each else metadata["name"] for each in container.get("env", ())
        }
        for source in container.get("envFrom", ()):
            variables |= self._secret(metadata["namespace"], source["secretRef"]["name"])
        secrets = {
            each["name"]: each["secret"]["secretName"] for each in pod["spec"].get("volumes", ()) if "secret" in each
        }
        folders = {}
        for mount in container.get("volumeMounts", ()):
            folder = folders[mount["mountPath"]] = self._folder / metadata["name"] / mount["name"]
            folder.mkdir(parents=True)
            for name, text in self._secret(metadata["namespace"], secrets[mount["name"]]).items():
                (folder / name).write_text(text)
        return variables, folders

    def _secret(self, namespace: str, name: str) -> dict[str, str]:
        data = self._kube.get("secret", name, "--namespace", namespace)["data"]
        return {key: b64decode(value).decode() for key, value in data.items()}


class ProcessNode(Node):
    """Runs containers as local processes. They share the host network, so each needs its own ports."""

    def run(self, pod: dict[str, Any], container: dict[str, Any], *extra_args: str) -> ServerProcess:
        variables, folders = self._prepare_container(pod, container)
        for path, folder in folders.items():
            variables = {name: value.replace(path, str(folder)) for name, value in variables.items()}
        command = [*container.get("command", ["meshq-sidecar"]), *container.get("args", ()), *extra_args]
        command[0] = str(Path(sys.executable).parent / command[0])
        log = self._folder / f"{pod['metadata']['name']}-{container['name']}.log"
        process = ServerProcess(command, log, environment({"MESHQ_LOG_FORMAT": "text", **variables}))
        self._stack.callback(process.stop)
        process.start()
        return process


class DockerNode(Node):
    """Runs containers in Docker. The containers of a pod share a network namespace."""

    def __init__(self, kube: KubernetesCluster, folder: Path, stack: ExitStack, network: str) -> None:
        super().__init__(kube, folder, stack)
        self._network = network
        self._client = docker.from_env(timeout=TIMEOUT_SECONDS)
        stack.callback(self._client.close)
        self._started: list[Container] = []

    def run(self, pod: dict[str, Any]) -> list[Container]:
        """Start all containers of the pod, the sidecar first."""
        containers: list[Container] = []
        for container in (*pod["spec"].get("initContainers", ()), *pod["spec"]["containers"]):
            variables, folders = self._prepare_container(pod, container)
            created = self._client.containers.create(
                **docker_run_options(pod["spec"], container),
                environment=variables,
                volumes=[f"{folder}:{path}:ro" for path, folder in folders.items()],
                network_mode=f"container:{containers[0].id}" if containers else self._network,
            )
            self._stack.callback(created.remove, force=True, v=True)
            created.start()
            containers.append(created)
        self._started += containers
        return containers

    def wait_for_response(self, text: str, container: Container, port: int, path: str) -> None:
        """Wait until a GET request from inside the pod returns `text`."""

        def has_responded() -> bool:
            code, output = container.exec_run(["python3", "-c", FETCH_SCRIPT, f"http://127.0.0.1:{port}{path}"])
            return code == 0 and text in output.decode()

        try:
            wait_for(has_responded, TIMEOUT_SECONDS, f"{text} at {path}")
        except TimeoutError as error:
            logs = [each.logs(tail=30).decode(errors="replace") for each in self._started]
            raise TimeoutError("\n---\n".join([str(error), *logs])) from None
