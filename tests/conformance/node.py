"""What a node does for a cluster: it runs pods, and tells what they have written. Here pods are processes of this machine."""

import json
import os
import ssl
from pathlib import Path
from typing import Self

import trustme

from meshq.adapters.http.server import Server
from meshq.core.http import HttpResponse
from meshq.interfaces import Exchange
from tests.support.servers.kubernetes import Cluster
from tests.support.servers.processes import LOOPBACK, ServerProcess, free_port

NAME = "here"


class Node:
    """All pods have the same image, the program `image`, and one container, named like their Deployment."""

    def __init__(self, kube: Cluster, folder: Path, image: Path) -> None:
        self._kube = kube
        self._folder = folder
        self._image = image
        self._logs = Server()
        self._pods: dict[tuple[str, str], ServerProcess] = {}

    async def __aenter__(self) -> Self:
        tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        trustme.CA().issue_cert(LOOPBACK).configure_cert(tls)
        port = await self._logs.listen(LOOPBACK, 0, self._tell, tls)
        self._kube.apply({"apiVersion": "v1", "kind": "Node", "metadata": {"name": NAME}})
        addresses = [{"type": "InternalIP", "address": LOOPBACK}]
        endpoints = {"kubeletEndpoint": {"Port": port}}
        self._show(["node", NAME], {"addresses": addresses, "daemonEndpoints": endpoints})
        return self

    async def __aexit__(self, *error: object) -> None:
        for each in self._pods.values():
            each.kill()
        await self._logs.close(0)

    def run(self, deployment: str, namespace: str) -> int:
        """Start a pod of this Deployment; returns the port where it listens."""
        name, ports = f"{deployment}-0-0", [free_port(), free_port()]
        own = {"NAMESPACE": namespace, "POD_NAME": name, "HTTP_PORT": str(ports[0]), "H2C_PORT": str(ports[1])}
        process = ServerProcess([str(self._image)], self._folder / f"{namespace}-{name}.log", {**os.environ, **own})
        self._pods[namespace, name] = process
        process.start()
        self._kube.apply(
            {
                "apiVersion": "v1",
                "kind": "Pod",
                "metadata": {"namespace": namespace, "name": name, "labels": {"app": deployment}},
                "spec": {"nodeName": NAME, "containers": [{"name": deployment, "image": self._image.name}]},
            }
        )
        ready = {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}
        # An address that nobody asks: the way to the process leads through the mesh.
        address = f"10.1.0.{len(self._pods)}"
        self._show(["pod", name, f"--namespace={namespace}"], {**ready, "podIP": address, "podIPs": [{"ip": address}]})
        return ports[0]

    def _show(self, of: list[str], status: object) -> None:
        change = json.dumps({"status": status})
        self._kube.kubectl("patch", *of, "--subresource=status", "--type=merge", "-p", change)

    def _tell(self, exchange: Exchange) -> None:
        """The API server asks for `/containerLogs/NAMESPACE/POD/CONTAINER`, as it would ask a kubelet."""
        _, _, namespace, pod, _ = exchange.request.target.decode().split("/", 4)
        exchange.respond(HttpResponse(200, [], self._pods[namespace, pod].log.read_bytes()))
