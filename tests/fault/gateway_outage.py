"""The only service behind a gateway goes away under load and comes back: `make outage`. nginx gets the same requests before an app that is
away for the same time, and the figures of both are printed."""

import asyncio
import os
import resource
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import pytest

from meshq.messaging.request_reply import MAX_WAITING
from tests.support.http_tools import connected
from tests.support.processes.pods import PATIENCE, ask, mesh
from tests.support.servers.nginx import nginx
from tests.support.servers.processes import wait_for

pytestmark = [pytest.mark.rabbitmq, pytest.mark.redis]

SECONDS = int(os.environ["OUTAGE_SECONDS"])
RATE = 200
"""Requests a second."""
AWAY = RATE * SECONDS
"""So many come while the service is away."""
WAITING = min(3 * AWAY // 4, MAX_WAITING // 2)
"""So many of them may wait: for a long outage as many as the defaults allow for one service."""
ROUTES = f"""
trustedProxies: [127.0.0.1]
limits: {{waiting: {2 * WAITING}}}
routes: [{{rules: [{{timeouts: {{request: 15m}}, backendRefs: [orders]}}]}}]
"""
WARM = 20 * RATE
"""So many answers come before the outage: then the gateway has remembered as many messages as it ever will."""
MEGABYTE = 2**20


class Fate(NamedTuple):
    path: str
    status: int
    seconds: float


class Rush:
    """POSTs at a steady rate until `enough`, whatever becomes of those before. Each has a connection of its own."""

    def __init__(self, port: int) -> None:
        self._port = port
        self.enough = threading.Event()
        self.fates: list[Fate] = []

    def run(self) -> None:
        asyncio.run(self._run())

    async def _run(self) -> None:
        clock = asyncio.get_running_loop().time
        start, number = clock(), 0
        async with asyncio.TaskGroup() as asked:
            while not self.enough.is_set():
                asked.create_task(self._ask(number))
                number += 1
                await asyncio.sleep(start + number / RATE - clock())

    async def _ask(self, number: int) -> None:
        """By a client of its own, as a load balancer says."""
        path, client = f"/orders/{number}", f"10.{number >> 16}.{number >> 8 & 255}.{number & 255}"
        clock = asyncio.get_running_loop().time
        sent = clock()
        async with connected(self._port) as peer:
            fields = f"Host: a\r\nX-Forwarded-For: {client}\r\nConnection: close\r\nContent-Length: 0"
            peer.send(f"POST {path} HTTP/1.1\r\n{fields}\r\n\r\n".encode())
            answer = await peer.reader.read()
        self.fates.append(Fate(path, int(answer.split(b" ", 2)[1]), clock() - sent))

    def count(self, status: int) -> int:
        return sum(fate.status == status for fate in self.fates)

    def __str__(self) -> str:
        statuses = ", ".join(
            f"{count:,} x {status}" for status, count in sorted(Counter(f.status for f in self.fates).items())
        )
        refused = max((fate.seconds for fate in self.fates if fate.status != 200), default=0.0)
        return f"{statuses}; the longest took {max(f.seconds for f in self.fates):.1f} s, the longest refusal {refused:.2f} s"


def test_each_request_is_answered_once_or_refused(broker_url: str, redis_url: str, tmp_path: Path) -> None:
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    with mesh(broker_url, redis_url, tmp_path / "mesh") as found, ExitStack() as stack:
        pod = found.pod("orders")
        gateway = found.gateway(ROUTES).wait_ready()
        pod.sidecar.wait_ready()
        wait_for(lambda: ask(gateway.port, "/").status == 200, PATIENCE, "the first answer")
        rush = Rush(gateway.port)
        rushes, direct = [rush], found.app("direct").wait_ready()
        rushes.append(Rush(stack.enter_context(nginx(direct.port, tmp_path)).port))
        threads = stack.enter_context(ThreadPoolExecutor(len(rushes)))
        running = [threads.submit(each.run) for each in rushes]
        try:
            wait_for(lambda: rush.count(200) >= WARM, PATIENCE + 2 * WARM // RATE, "answers before the outage")
            before = gateway.memory()
            pod.sidecar.stop()
            direct.kill()
            wait_for(lambda: rush.count(503) >= AWAY - WAITING, PATIENCE + 2 * SECONDS, "more than may wait")
            there = gateway.memory()
            found.pod("orders")
            direct.start()
            wait_for(lambda: rush.count(200) >= WARM + WAITING, PATIENCE + 10 * SECONDS, "the answers")
        finally:
            for each in rushes:
                each.enough.set()
        for each in running:
            each.result()
        handled = Counter(record.path for record in pod.app.handled() if record.path != "/")  # of both apps
        answered = {fate.path for fate in rush.fates if fate.status == 200}
        for name, each in zip(("gateway", "nginx"), rushes, strict=True):
            print(f"\n{name}: {each}", end="")
        print(f"\nmemory of the gateway: {before // MEGABYTE} MB before, {there // MEGABYTE} MB while {WAITING:,} wait")
        assert {fate.status for fate in rush.fates} == {200, 503}
        assert handled == dict.fromkeys(answered, 1)
        wait_for(lambda: gateway.memory() < before + 20 * MEGABYTE, 60, "the memory given back")
        print(f"{gateway.memory() // MEGABYTE} MB at most a minute later")
