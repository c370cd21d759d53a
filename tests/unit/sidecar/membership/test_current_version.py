"""The current major version, which receives unversioned calls, as a service's instances record it."""

from tests.support.harness import Harness, Pod


async def start(harness: Harness, version: str) -> Pod:
    orders = await harness.start("orders", version)
    orders.app.respond_with(200)
    return orders


async def call(harness: Harness, caller: Pod) -> None:
    assert (await caller.call("orders")).status == 200
    await harness.sync()


async def get_current_version(harness: Harness, caller: Pod) -> int:
    await harness.sync()
    await harness.sync()  # the instances update the record in response to the first snapshot
    return int((await caller.request("GET /v1/services/orders")).json()["current"])


async def test_first_unversioned_call_pins_the_current_version(harness: Harness) -> None:
    checkout = await harness.start_client("checkout")
    await start(harness, "1.0.0")
    assert (await checkout.call("orders@1")).status == 200
    second = await start(harness, "2.0.0")
    assert await get_current_version(harness, checkout) == 2

    await call(harness, checkout)
    third = await start(harness, "3.0.0")
    await call(harness, checkout)

    assert await get_current_version(harness, checkout) == 2
    assert (len(second.app.requests), len(third.app.requests)) == (2, 0)


async def test_current_version_changes_permanently_when_its_last_instance_exits(harness: Harness) -> None:
    checkout = await harness.start_client("checkout")
    second = await start(harness, "2.0.0")
    await call(harness, checkout)
    first = await start(harness, "1.0.0")

    await second.terminate()
    assert await get_current_version(harness, checkout) == 1
    second = await start(harness, "2.0.0")
    assert await get_current_version(harness, checkout) == 1
    await second.terminate()
    await first.terminate()
    assert await get_current_version(harness, checkout) == 1


async def test_version_chosen_by_an_operator_stays_current_after_the_override_is_removed(harness: Harness) -> None:
    checkout = await harness.start_client("checkout")
    await start(harness, "1.0.0")
    await call(harness, checkout)
    await start(harness, "2.0.0")

    await harness.set_route("orders", current=2)
    assert await get_current_version(harness, checkout) == 2
    await harness.control("DELETE /v1/routes/orders")
    assert await get_current_version(harness, checkout) == 2
    await start(harness, "3.0.0")
    assert await get_current_version(harness, checkout) == 2
