"""The shares of a memory budget, and their clients."""

from meshq.core.traffic.memory_budget import MemoryBudget, MemoryReservation, MemoryShare


def test_share_counts_reservation_until_last_reference_is_dropped() -> None:
    memory, notified = MemoryShare(MemoryBudget(200)), list[int]()
    assert memory.has_capacity(1000), "an oversized body fits if nothing else is held"
    first, second = MemoryReservation(memory, 60), MemoryReservation(memory, 40)
    assert not memory.has_capacity(1)
    memory.call_when_available(50, lambda: notified.append(memory.reserved_bytes))

    del second
    assert (memory.reserved_bytes, notified) == (60, [])
    del first
    assert (memory.reserved_bytes, notified) == (0, [0])


def test_share_limits_each_client_to_half_of_the_available_bytes() -> None:
    memory, reservations, notified = MemoryShare(MemoryBudget(200)), list[MemoryReservation](), list[str]()

    def fill(client: str) -> int:
        before = memory.reserved_bytes
        while memory.has_capacity(1, client):
            reservations.append(MemoryReservation(memory, 1, client))
        return memory.reserved_bytes - before

    assert memory.has_capacity(1000, "ann")
    assert [fill(client) for client in ("ann", "bob", "eve")] == [50, 25, 12]
    assert (memory.has_capacity(13, "joe"), memory.has_capacity(14, "joe")) == (True, False)
    memory.call_when_available(1, lambda: notified.append("ann"), "ann")
    memory.call_when_available(14, lambda: notified.append("joe"), "joe")
    del reservations[0]
    assert notified == ["joe"]
    del reservations[:30]
    assert notified == ["joe", "ann"]
    reservations.clear()
    assert not memory.bytes_by_client, "clients without reservations are forgotten"


def test_share_gets_half_of_what_the_others_leave_and_grows_when_they_shrink() -> None:
    budget = MemoryBudget(100)
    notified: list[int] = []
    budget.outbound.reserve(60)
    budget.requests.reserve(10)
    assert budget.requests.has_capacity(10)
    assert not budget.requests.has_capacity(11)
    budget.requests.call_when_available(20, lambda: notified.append(budget.outbound.reserved_bytes))

    for _ in range(60):
        budget.outbound.release(1)

    assert notified == [40]


def test_exhausted_share_leaves_others_one_large_body_and_room_for_small_calls() -> None:
    budget = MemoryBudget(80)
    inbound = MemoryShare(budget)
    inbound.reserve(80)
    budget.outbound.reserve(10)

    assert inbound.is_exhausted
    assert budget.requests.has_capacity(50)
    assert not budget.outbound.is_exhausted
    budget.outbound.reserve(1)
    assert budget.outbound.is_exhausted


def test_client_can_release_a_reservation_that_has_shrunk_to_nothing() -> None:
    memory = MemoryShare(MemoryBudget())
    reservation = MemoryReservation(memory, 10, "ann")
    reservation.resize(0)

    del reservation

    assert not memory.bytes_by_client
