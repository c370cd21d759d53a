"""What a cloud does for a cluster: it gives Services of the type LoadBalancer an address, and leads it to their pods. Here these
are processes of this machine."""

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Any

from meshq.adapters.kubernetes import Kubernetes
from meshq.gateway.kube.objects import Kind, Name, name_of
from tests.support.servers.processes import LOOPBACK

Place = tuple[str, int]
"""An address and its port."""


class Cloud:
    """The addresses are 127.1.0.1 and so on, which only Linux has without being told. Ports below 1024 need root."""

    def __init__(self, cluster: Kubernetes) -> None:
        self._cluster = cluster
        self._numbers = count(1)
        self._addresses: dict[Name, str] = {}
        self._targets: dict[Place, int] = {}
        self._servers: dict[Place, asyncio.Server] = {}

    async def run(self) -> None:
        while True:
            found, version = await self._cluster.objects(Kind.SERVICE.value)
            for each in found:
                await self._lead(each)
            async for change, each in self._cluster.changes(Kind.SERVICE.value, version):
                await self._lead(each, gone=change == "DELETED")

    async def _lead(self, service: Mapping[str, Any], gone: bool = False) -> None:
        if service["spec"].get("type") != "LoadBalancer":
            return
        name = name_of(service)
        if name not in self._addresses:
            self._addresses[name] = f"127.1.0.{next(self._numbers)}"
        address = self._addresses[name]
        wanted = {} if gone else {(address, each["port"]): each["targetPort"] for each in service["spec"]["ports"]}
        self._targets.update(wanted)
        for place in wanted.keys() - self._servers.keys():
            self._servers[place] = await asyncio.start_server(partial(self._serve, place), *place)
        for place in [each for each in self._servers if each[0] == address and each not in wanted]:
            self._servers.pop(place).close()
        shown = ((service.get("status") or {}).get("loadBalancer") or {}).get("ingress")
        if not gone and not shown:
            status = {"loadBalancer": {"ingress": [{"ip": address}]}}
            await self._cluster.set_status(Kind.SERVICE.path(name), service["metadata"]["resourceVersion"], status)

    async def _serve(self, place: Place, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            there, back = await asyncio.open_connection(LOOPBACK, self._targets[place])
        except OSError:
            writer.close()
            return
        await asyncio.gather(_carry(reader, back), _carry(there, writer))


async def _carry(source: asyncio.StreamReader, to: asyncio.StreamWriter) -> None:
    with suppress(OSError):
        while data := await source.read(65536):
            to.write(data)
            await to.drain()
    to.close()
