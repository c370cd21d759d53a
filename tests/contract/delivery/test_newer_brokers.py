"""Sidecars on RabbitMQ, behind a proxy that adds the rules of releases that are newer than the pinned one."""

import re
import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from socketserver import BaseRequestHandler, ThreadingTCPServer
from threading import Thread
from typing import Any

import pytest
from pika import frame, spec

from tests.contract.delivery.brokers import rabbitmq_only, rabbitmq_only_extended
from tests.contract.delivery.helpers import pause, start_subscriber, subscription, wait_for_requests
from tests.support.harness import Harness
from tests.support.users import create_broker_users

ASYNC = {"Meshq-Async": "1"}


@contextmanager
def rewriting_proxy(harness: Harness, rewrite: Callable[[str, Any], None]) -> Iterator[None]:
    """Connect later pods through a proxy that lets `rewrite(user, method)` change greetings and declarations."""

    class Relay(BaseRequestHandler):
        user = ""

        def handle(self) -> None:
            with socket.create_connection(harness.rabbitmq.addresses[0]) as broker:
                broker.sendall(self.request.recv(8, socket.MSG_WAITALL))
                Thread(target=self.relay, args=(broker, self.request), daemon=True).start()
                self.relay(self.request, broker)

        def relay(self, source: socket.socket, target: socket.socket) -> None:
            with suppress(OSError), source.makefile("rb") as reader:
                target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                while head := reader.read(7):
                    data = head + reader.read(int.from_bytes(head[3:]) + 1)
                    decoded = frame.decode_frame(data)[1]
                    match method := getattr(decoded, "method", None):
                        case spec.Connection.StartOk(response=login):
                            self.user = (login.decode() if isinstance(login, bytes) else login).split("\0")[1]
                        case spec.Connection.Start() | spec.Queue.Declare() | spec.Exchange.Declare():
                            rewrite(self.user, method)
                            data = decoded.marshal()
                    target.sendall(data)
                target.shutdown(socket.SHUT_RDWR)

    with ThreadingTCPServer(("127.0.0.1", 0), Relay) as server:
        server.daemon_threads = True  # the connections end when the harness stops its pods
        Thread(target=server.serve_forever, args=(0.01,)).start()
        harness.broker_address = f"127.0.0.1:{server.server_address[1]}"
        try:
            yield
        finally:
            server.shutdown()


@rabbitmq_only
@pytest.mark.parametrize(
    "sufficient",
    [("configure", "write", "read"), pytest.param(("configure",), marks=pytest.mark.long)],
    ids=["4.2.7", "4.2.6"],
)
async def test_service_users_work_if_passive_declarations_need_a_permission(
    harness: Harness, sufficient: tuple[str, ...]
) -> None:
    harness.logins = create_broker_users(harness.rabbitmq, harness.vhost, {"shop": {"calls": ["orders"]}, "orders": {}})
    entries = harness.rabbitmq.management.request("GET", f"vhosts/{harness.vhost}/permissions")
    permitted = {entry["user"]: "|".join(entry[kind] for kind in sufficient) for entry in entries}

    def require_permission(user: str, method: Any) -> None:
        name = getattr(method, "queue", "") or getattr(method, "exchange", "")
        if name and not re.search(permitted[user], name):
            method.passive = False  # so that the broker itself denies it

    async def is_overloaded() -> bool:
        return (await shop.call("orders", headers=ASYNC)).error == "overloaded"

    with rewriting_proxy(harness, require_permission):
        orders, shop = await harness.start("orders"), await harness.start_client("shop")
        orders.app.respond_with(200)
        assert (await shop.call("orders")).status == 200

        await pause(orders)
        await harness.set_route("orders", backlogLimit=1)
        await harness.until(is_overloaded)
        assert (
            await shop.call("orders", headers=ASYNC | {"Meshq-Key": "k", "Meshq-Delay": "1h"})
        ).error == "bad-header"


@rabbitmq_only
@pytest.mark.parametrize(("version", "has_timeout"), [("4.2.5", True), ("4.3.2", False)])
async def test_broadcast_queue_has_a_consumer_timeout_only_where_classic_queues_do(
    harness: Harness, version: str, has_timeout: bool
) -> None:
    timeouts = []

    def report_version(_: str, method: Any) -> None:
        if isinstance(method, spec.Connection.Start):
            method.server_properties["version"] = version
        elif getattr(method, "exclusive", False):
            timeouts.append(method.arguments.pop("x-consumer-timeout", None))

    with rewriting_proxy(harness, report_version):
        await start_subscriber(harness, subscription(mode="broadcast"))

    assert any(timeouts) == has_timeout


@rabbitmq_only_extended
async def test_delay_passes_through_five_levels(harness: Harness) -> None:
    """Each level dead-letters the message into an internal exchange, and newer releases restrict dead-lettering."""
    orders = await harness.start("orders")

    await orders.send("orders", headers={"Meshq-Delay": "31s"})

    assert len(await wait_for_requests(harness, 1, orders)) == 1
