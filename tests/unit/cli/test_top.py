"""`meshq top` at a control API of this process, driven as somebody's keys would."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
from textual.pilot import Pilot

from meshq.adapters.clock import SystemClock
from meshq.adapters.embedded.broker import EmbeddedHub
from meshq.adapters.embedded.registry import EmbeddedRegistry
from meshq.cli.client import ControlApi
from meshq.cli.output import as_text
from meshq.cli.top import views
from meshq.cli.top.feed import Overview, Record
from meshq.cli.top.screen import Confirmation, Rows, Top
from meshq.control import SERVICE
from meshq.control.app import Control, mesh_on
from meshq.core.names import parse_version
from meshq.core.protocol import topology
from meshq.core.registry.instances import Instance, State
from meshq.interfaces import Publication, QueueStats

PATIENCE = 120.0
LOOK_EVERY = 0.5
"""Seconds between two looks of the control API. After each key textual waits until this process is idle, up to two seconds, and the
control API runs in it."""
Keys = Pilot[None]


def shown(keys: Keys) -> str:
    """The table as it stands on the screen."""
    return str(keys.app.query_one(Rows).render())


async def until(keys: Keys, good: Callable[[], bool]) -> None:
    async with asyncio.timeout(PATIENCE):
        while not good():
            await keys.pause(0.05)


class Servers:
    """A broker and a registry in real time. Textual's threads and timers cannot run on the harness."""

    def __init__(self) -> None:
        self.clock = SystemClock()
        self.hub = EmbeddedHub(None, self.clock)
        self.registry = EmbeddedRegistry(self.clock, ttl_ms=3_600_000)  # no sidecar sends heartbeats
        self.client = self.hub.connect("orders")

    async def list_queues(self) -> list[QueueStats]:
        return self.hub.stats(self.hub.queue_names)

    def publish(self, key: str) -> None:
        self.client.publish(Publication(topology.CALLS, key, b"x", "1", "call"), lambda _: None)

    async def orders_state(self) -> State:
        return (await self.registry.snapshot()).services["orders"].instances[0].state


def run_top(test: Callable[[Servers, Keys], Awaitable[None]]) -> None:
    async def run() -> None:
        servers = Servers()
        await servers.client.open()
        await servers.client.declare(topology.shared() + topology.service("orders.v2") + topology.service("billing.v1"))
        servers.publish("orders.v2.work")
        for service, name, version in (("orders", "host-a", "2.1.0"), ("billing", "host-b", "1.0.0")):
            parsed = parse_version(version)
            await servers.registry.register(Instance(service, name, parsed, (parsed.major,), State.READY))
        mesh = mesh_on(servers.hub.connect(SERVICE), servers.registry, servers.list_queues, servers.clock, LOOK_EVERY)
        control = Control(mesh, dict, look_every=LOOK_EVERY)
        try:
            api = ControlApi(f"http://127.0.0.1:{await control.start(0)}", "the control API")
            async with Top(api).run_test(size=(80, 24)) as keys:
                await until(keys, lambda: "orders" in shown(keys))
                await test(servers, keys)
        finally:
            await control.close()
            await servers.hub.close()

    asyncio.run(run())


def test_from_a_service_to_its_instance_to_a_pause() -> None:
    async def test(servers: Servers, keys: Keys) -> None:
        assert [line.split()[:2] for line in shown(keys).splitlines()[1:]] == [
            ["billing", "1.0.0"],
            ["orders", "2.1.0"],
        ]
        await keys.press("down", "enter")
        await until(keys, lambda: "host-a" in shown(keys) and "host-b" not in shown(keys))
        await keys.press("p")
        await until(keys, lambda: isinstance(keys.app.screen, Confirmation))
        await keys.press("n")
        await until(keys, lambda: not isinstance(keys.app.screen, Confirmation))
        assert await servers.orders_state() is State.READY
        await keys.press("p")
        await until(keys, lambda: isinstance(keys.app.screen, Confirmation))
        await keys.press("y")
        await until(keys, lambda: "paused" in shown(keys))
        assert await servers.orders_state() is State.PAUSED
        assert isinstance(keys.app, Top)
        assert str(keys.app._detail()) == "paused by an operator until it is resumed"

    run_top(test)


def test_queues_are_sorted_filtered_and_opened() -> None:
    async def test(servers: Servers, keys: Keys) -> None:
        await keys.press("2", "s")
        await until(keys, lambda: shown(keys).splitlines()[1].startswith("orders.v2"))
        servers.publish("billing.v1.work")
        servers.publish("billing.v1.work")
        await until(keys, lambda: shown(keys).splitlines()[1].startswith("billing.v1"))
        await keys.press("slash", *"ORD", "enter")
        await until(keys, lambda: "billing" not in shown(keys))
        await keys.press("slash", *"no", "enter")
        await until(keys, lambda: shown(keys) == "nothing here has 'no' in it")
        await keys.press("slash", *"ord", "enter")
        await until(keys, lambda: "orders.v2" in shown(keys))
        await keys.press("enter")
        await until(keys, lambda: "meshq.orders.v2.work" in shown(keys))
        await keys.press("escape")
        await until(keys, lambda: "billing" in shown(keys))
        assert max(map(len, shown(keys).splitlines())) <= 80

    run_top(test)


def test_without_colours_a_fault_can_be_told_from_a_warning(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("NO_COLOR", "1")

    async def test(servers: Servers, keys: Keys) -> None:
        await servers.client.declare(topology.service("mailer.v1"))
        servers.publish("mailer.v1.work")
        await keys.press("4")
        await until(keys, lambda: "× 1 message waits for mailer v1, and nothing takes it." in shown(keys))
        rows = keys.app.query_one(Rows)
        styles = [part.style for line in rows.render_lines(rows.size.region) for part in line if part.style]
        assert any(style.reverse for style in styles)
        assert all(colour is None or colour.is_default for style in styles for colour in (style.color, style.bgcolor))

    run_top(test)


@pytest.mark.parametrize("values", [(), (None, 0, 0), (1, 2, 4), tuple(range(100))])
def test_a_sparkline_has_always_the_same_width(values: tuple[int | None, ...]) -> None:
    assert len(views.spark(values)) == views.SPARK


def test_changes_are_applied_and_old_figures_are_said_to_be_old() -> None:
    overview = Overview()
    topics = {name: {"waiting": 1} for name in ("a", "b")}
    overview.take(("overview", {"overview": {"topics": topics}, "history": {"topics": {"a": {"waiting": [5, None]}}}}))
    overview.take(("change", {"changes": {"topics": {"a": {"waiting": 2}, "b": None}}}))
    assert overview.of("topics") == {"a": {"waiting": 2}}
    assert [list(values) for values in overview.waiting.values()] == [[5, None, 2]]
    overview.take(("away", "no answer"))
    assert (overview.away, list(overview.of("topics"))) == ("no answer", ["a"])


def test_what_a_control_api_of_another_version_does_not_tell_is_unknown() -> None:
    overview = Overview()
    known: dict[str, Any] = {
        "services": {"orders": {"versions": [{"version": "2.1.0"}]}, "shop": {}},
        "topics": {"orders.v2": {"queues": [{}]}, "shop.v1": {}},
        "problems": {"broker": {}},
    }
    overview.take(("overview", {"overview": known}))
    overview.take(("change", {}))
    overview.known["instances"] = {"orders/host-a": Record(key="orders/host-a")}

    def lines(view: views.View) -> list[str]:
        found = views.rows(view, overview, views.Chosen())
        return str(as_text(views.as_table(view, found, 0))).splitlines()[1:]

    assert [line.split() for line in lines(views.SERVICES)] == [["orders", "2.1.0", *["-"] * 6]]
    assert [len(lines(view)) for view in (views.TOPICS, views.QUEUES, views.INSTANCES, views.PROBLEMS)] == [2, 1, 1, 1]
