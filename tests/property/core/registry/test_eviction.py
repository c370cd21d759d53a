"""Self-preservation: the eviction rules, and how the registry applies them to arbitrary failures."""

from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshq.core.registry.instances import (
    EVICTION_GRACE_MS,
    LEASE_TTL_MS,
    MAX_EVICTED_FRACTION_PER_SECOND,
    MAX_SELF_PRESERVATION_MS,
    MAX_TOLERATED_EXPIRED_LEASES,
    SECOND_MS,
    SELF_PRESERVATION_FRACTION,
    InstanceLoad,
    InstanceState,
    eviction_limit,
    eviction_time_ms,
    should_self_preserve,
)
from meshq.runtime.clock import ManualClock
from tests.contract.registry.backends import make_instance
from tests.support.registries import create_registry

COUNTS = st.integers(0, 10_000)


@given(COUNTS, COUNTS)
def test_self_preservation_starts_only_if_expired_leases_exceed_count_and_fraction_limits(
    leases: int, expired: int
) -> None:
    expired = min(expired, leases)
    assert should_self_preserve(leases, expired) is (
        expired > MAX_TOLERATED_EXPIRED_LEASES and expired / max(leases, 1) > SELF_PRESERVATION_FRACTION
    )


@given(COUNTS, COUNTS, COUNTS)
def test_more_expired_leases_never_end_self_preservation(leases: int, expired: int, fewer: int) -> None:
    expired = min(expired, leases)
    if should_self_preserve(leases, min(fewer, expired)):
        assert should_self_preserve(leases, expired)
    if not should_self_preserve(leases, expired) and expired > 0:
        assert not should_self_preserve(leases - 1, expired - 1), (
            "giving one up does not stop the others from being given up"
        )


@given(st.integers(1, 10_000))
def test_evictions_per_second_are_limited_to_a_fraction_of_instances_but_at_least_one(leases: int) -> None:
    assert 1 <= eviction_limit(leases) <= max(1, MAX_EVICTED_FRACTION_PER_SECOND * leases)
    assert eviction_limit(leases) <= eviction_limit(leases + 1)


@given(COUNTS, COUNTS)
def test_self_preservation_bounds_total_evictions(leases: int, expired: int) -> None:
    expired = min(expired, leases)
    remaining = leases - expired if not should_self_preserve(leases, expired) else leases
    assert remaining >= leases - max(MAX_TOLERATED_EXPIRED_LEASES, SELF_PRESERVATION_FRACTION * leases)


@given(st.integers(0, 10**6), st.integers(1, 10**6), st.booleans())
def test_instance_is_not_evicted_before_two_lease_periods(renewed: int, ttl: int, self_preservation: bool) -> None:
    at = eviction_time_ms(renewed, renewed + ttl, ttl, self_preservation=self_preservation)
    assert at == (
        max(renewed + 2 * ttl, renewed + MAX_SELF_PRESERVATION_MS) if self_preservation else renewed + 2 * ttl
    )


# --- the registry --------------------------------------------------------------------------------------------------------

STEP_MS = 500
GRACE_PERIOD_SPACING_FACTOR = 4


class RegistryModel:
    """A registry with some instances that send no heartbeats, observed twice per second."""

    def __init__(self, seed: int) -> None:
        self.clock = ManualClock()
        self.registry = create_registry(self.clock)
        self.random = Random(seed + 1)
        self.heartbeating: dict[str, int] = {}
        self.silent: dict[str, int] = {}
        self.last_seen: dict[str, int] = {}
        self.last_recovery_ms = 0
        """When the renewal of an expired lease last started a grace period."""
        self.evictions: list[tuple[int, int, int]] = []
        """(time, instances evicted, instances that were not yet down)"""

    @property
    def now(self) -> int:
        return self.clock.mesh_ms()

    async def register(self, count: int) -> None:
        self.heartbeating = {f"i-{n}": await self.registry.register(make_instance(f"i-{n}")) for n in range(count)}
        self.last_seen = dict.fromkeys(self.heartbeating, self.now)

    def silence(self, count: int) -> None:
        for instance_id in self.random.sample(sorted(self.heartbeating), min(count, len(self.heartbeating))):
            self.silent[instance_id] = self.heartbeating.pop(instance_id)

    def speak(self, count: int) -> None:
        for instance_id in self.random.sample(sorted(self.silent), min(count, len(self.silent))):
            self.heartbeating[instance_id] = self.silent.pop(instance_id)

    async def advance(self, milliseconds: int) -> None:
        """Advance the clock. Live instances send a heartbeat about every third of a lease."""
        end = self.now + milliseconds
        down = await self.down_ids()
        while self.now < end:
            self.clock.advance(STEP_MS / 1000)
            for instance_id, generation in self.heartbeating.items():
                if self.now - self.last_seen[instance_id] >= LEASE_TTL_MS / 3:
                    assert await self.registry.heartbeat("orders", instance_id, generation, InstanceLoad()) is not None
                    counts = self.now >= self.last_recovery_ms + GRACE_PERIOD_SPACING_FACTOR * EVICTION_GRACE_MS
                    if counts and self.now >= self.last_seen[instance_id] + LEASE_TTL_MS:
                        self.last_recovery_ms = self.now
                    self.last_seen[instance_id] = self.now
            before, down = down, await self.down_ids()
            self.check(before, down)

    async def down_ids(self) -> set[str]:
        snapshot = await self.registry.snapshot()
        return {i.id for i in snapshot.services["orders"].instances if i.state is InstanceState.DOWN}

    def check(self, before: set[str], down: set[str]) -> None:
        evicted, still_down = down - before, down & before
        lease_count = len(self.last_seen) - len(still_down)
        expired = sum(
            self.now >= at + LEASE_TTL_MS for instance_id, at in self.last_seen.items() if instance_id not in still_down
        )
        for instance_id in evicted:
            silent_ms = self.now - self.last_seen[instance_id]
            assert silent_ms >= 2 * LEASE_TTL_MS
            assert self.now >= self.last_recovery_ms + EVICTION_GRACE_MS
            assert silent_ms >= MAX_SELF_PRESERVATION_MS or not should_self_preserve(lease_count, expired)
        if evicted:
            self.evictions.append((self.now, len(evicted), lease_count))
        last_second = [(count, size) for at, count, size in self.evictions if at > self.now - SECOND_MS]
        if last_second:
            assert sum(count for count, _ in last_second) <= eviction_limit(max(size for _, size in last_second))


STEPS = st.lists(
    st.tuples(st.sampled_from(["silence", "speak"]), st.integers(1, 25), st.integers(0, 40)), min_size=1, max_size=4
)


@pytest.mark.slow
@given(st.integers(1, 25), STEPS, st.integers(0, 1000))
async def test_registry_obeys_eviction_limits_and_recovers_when_heartbeats_resume(
    size: int, steps: list[tuple[str, int, int]], seed: int
) -> None:
    mesh = RegistryModel(seed)
    await mesh.register(size)
    for action, count, seconds in steps:
        getattr(mesh, action)(count)
        await mesh.advance(seconds * 1000)
    mesh.speak(size)
    await mesh.advance(LEASE_TTL_MS)
    assert await mesh.down_ids() == set()
    assert not (await mesh.registry.snapshot()).self_preservation
