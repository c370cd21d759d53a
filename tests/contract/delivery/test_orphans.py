"""Subscriptions that no instance has any more, over every broker."""

import json
from dataclasses import replace
from typing import Any

import pytest

from meshq.adapters.clock import ManualClock
from meshq.core.http import header
from meshq.core.known_subscriptions import UNWANTED_MS
from meshq.core.subscriptions import Subscription
from meshq.core.topology import subscription_queue
from meshq.tasks import Tasks
from meshq_sidecar.api.subscriptions import SubscriptionsApi
from meshq_sidecar.subscriptions.leftovers import APP_AGAIN_MS, Leftovers
from tests.contract.broker.backends import BrokerBackend, eventually, silent
from tests.contract.delivery.event_rigs import Member, Mesh, subscription
from tests.support.fakes.exchange import OneExchange
from tests.support.registries import EmbeddedRegistryHub

QUEUE = subscription_queue("shop.v1", "settled")
RENAMED = subscription("paid")


class Release:
    """A service whose instances end, and start with other subscriptions, while the registry's clock is turned."""

    def __init__(self, backend: BrokerBackend) -> None:
        self.mesh = Mesh(backend)
        self.clock = ManualClock()
        self.registry = EmbeddedRegistryHub(self.clock)
        self.ready = True

    async def start(self, instance: str, *subscriptions: Subscription) -> tuple[Member, Leftovers]:
        member = await self.mesh.member("shop", instance, *subscriptions)
        registry, held = self.registry.connect(), member.subscriptions
        leftovers = Leftovers(member.broker, registry, self.clock, held, lambda: self.ready)
        await leftovers.look()
        return member, leftovers

    async def renamed(self) -> tuple[Member, Leftovers]:
        """`settled` by one that has ended, then the same events as `paid`."""
        old, _ = await self.start("shop-a", subscription())
        new = await self.start("shop-b", RENAMED)
        await old.die()
        return new

    def later(self, ms: int = UNWANTED_MS) -> None:
        self.clock.advance(ms / 1000)

    def known(self) -> list[str]:
        return [known.subscription.name for known in self.registry.subscriptions("shop")]


async def there(member: Member, queue: str = QUEUE) -> bool:
    return bool(await member.broker.stats([queue]))


async def unused(member: Member) -> bool:
    return [figures.consumers for figures in await member.broker.stats([QUEUE])] == [0]


async def test_an_empty_one_is_taken_off_by_an_instance_that_is_ready(backend: BrokerBackend) -> None:
    release = Release(backend)
    async with release.mesh:
        new, leftovers = await release.renamed()
        await eventually(lambda: unused(new))
        await leftovers.look()
        assert await there(new), "another may come that has it"
        release.later()
        release.ready = False
        await leftovers.look()
        assert await there(new), "a version that does not work is rolled back"
        release.ready = True
        await leftovers.look()
        assert not await there(new)
        assert release.known() == ["paid"]
        assert header((await new.publish("payments.settled")).headers, b"meshq-subscribers") is None
        await release.mesh.posted.count(1)


async def test_one_stays_while_the_broker_does_not_say_what_is_in_it(
    backend: BrokerBackend, monkeypatch: pytest.MonkeyPatch
) -> None:
    release = Release(backend)
    async with release.mesh:
        new, leftovers = await release.renamed()
        await eventually(lambda: unused(new))
        release.later()
        with monkeypatch.context() as slow:
            slow.setattr(new.broker, "stats", silent)
            await leftovers.look()
        assert await there(new)


async def test_one_with_events_in_it_is_said_and_stays(
    backend: BrokerBackend, caplog: pytest.LogCaptureFixture
) -> None:
    release = Release(backend)
    async with release.mesh:
        new, leftovers = await release.renamed()
        await new.publish("payments.settled")
        release.later()
        for _ in range(2):
            await leftovers.look()
        (said,) = [message for message in caplog.messages if "subscription settled" in message]
        assert "`meshq subscriptions remove shop settled`" in said
        refused = await delete(new, leftovers)
        assert (refused["status"], "(1 so far)" in refused["detail"]) == (409, True)
        assert await there(new)


async def delete(member: Member, leftovers: Leftovers) -> dict[str, Any]:
    exchange = OneExchange("DELETE", "/v1/subscriptions/settled")
    api = SubscriptionsApi(member.subscriptions, leftovers, Tasks(), listens=True)
    api.handle(exchange, exchange.carried, exchange.request.target)
    answer = await exchange.answer()
    return {"status": answer.status, **(json.loads(answer.body) if answer.body else {})}


async def test_an_app_takes_off_what_an_earlier_one_left(backend: BrokerBackend) -> None:
    release = Release(backend)
    async with release.mesh:
        new, leftovers = await release.renamed()
        assert (await delete(new, leftovers))["status"] == 404, "an instance may have it"
        await eventually(lambda: unused(new))
        release.later()
        assert (await delete(new, leftovers))["status"] == 204
        assert not await there(new)
        assert (await delete(new, leftovers))["status"] == 404


async def test_what_an_app_made_waits_longer_for_it(backend: BrokerBackend) -> None:
    release = Release(backend)
    async with release.mesh:
        old, leftovers = await release.start("shop-a")
        await old.subscriptions.put(subscription())
        await leftovers.look()
        await old.die()
        new, leftovers = await release.start("shop-b")
        await eventually(lambda: unused(new))
        release.later()
        await leftovers.look()
        assert await there(new)
        release.later(APP_AGAIN_MS)
        await leftovers.look()
        assert not await there(new)


async def test_an_app_on_the_sdk_gets_what_its_earlier_release_left(backend: BrokerBackend) -> None:
    release = Release(backend)
    async with release.mesh:
        old, leftovers = await release.start("shop-a")
        await old.subscriptions.put(replace(subscription(), path="/.meshq/on/settled"))
        await leftovers.look()
        await old.die()
        new, leftovers = await release.start("shop-b")
        await new.publish("payments.settled", b"1")
        await new.subscriptions.put(replace(RENAMED, path="/.meshq/on/paid"))
        leftovers.changed()
        await eventually(lambda: unused(new))
        await leftovers.look()
        assert not release.mesh.posted.seen, "it may still make the other one"
        release.later()
        await leftovers.look()
        assert [each.body for each in await release.mesh.posted.count(1)] == [b"1"]
        await new.publish("payments.settled", b"2")
        assert [each.body for each in await release.mesh.posted.count(2)] == [b"1", b"2"], (
            "it comes by the new one alone"
        )

        async def taken_off() -> bool:
            await leftovers.look()
            return not await there(new)

        await eventually(taken_off)


async def test_what_an_app_deletes_is_forgotten_at_once(backend: BrokerBackend) -> None:
    release = Release(backend)
    async with release.mesh:
        shop, leftovers = await release.start("shop-a", subscription(), RENAMED)
        assert (await delete(shop, leftovers))["status"] == 204
        assert release.known() == ["paid"]


async def test_one_with_the_same_name_gets_only_its_new_events(backend: BrokerBackend) -> None:
    release = Release(backend)
    async with release.mesh:
        old, _ = await release.start("shop-a", subscription())
        new, leftovers = await release.start("shop-b", subscription(event="payments.refunded"))
        await old.die()
        release.later()
        await leftovers.look()
        assert header((await new.publish("payments.settled")).headers, b"meshq-subscribers") == b"0"
        await new.publish("payments.refunded", b"1")
        assert [each.body for each in await release.mesh.posted.count(1)] == [b"1"]
