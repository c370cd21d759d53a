"""Only a majority of the Sentinels confirms a primary. tests/fault/redis has the failovers themselves."""

from collections.abc import Iterator

import pytest

from meshq.redis import sentinel
from meshq.redis.url import parse_redis_url
from tests.support.servers.find import redis_host
from tests.support.servers.processes import LOOPBACK, free_port
from tests.support.servers.redis_sets import MASTER, RedisNode

pytestmark = [pytest.mark.redis, pytest.mark.smoke]


@pytest.fixture(scope="module")
def sentinel_ports() -> Iterator[list[int]]:
    """The ports of two Sentinels. Their primary need not run, because they lack the quorum to declare it down."""
    ports = [free_port(), free_port()]
    options = {"sentinel monitor": f"{MASTER} {LOOPBACK} {free_port()} 3"}
    with redis_host(ports) as host:
        for port in ports:
            RedisNode(host, port, options, sentinel=True).start()
        yield ports


@pytest.mark.parametrize(("running", "stopped", "needs_replicas"), [(1, 2, True), (2, 2, True), (2, 1, False)])
async def test_primary_needs_proof_from_its_replicas_unless_a_majority_of_the_sentinels_responds(
    sentinel_ports: list[int], monkeypatch: pytest.MonkeyPatch, running: int, stopped: int, needs_replicas: bool
) -> None:
    monkeypatch.setattr(sentinel, "SLOW_SENTINEL_WAIT_SECONDS", 60.0)  # the machine may be busy
    ports = sentinel_ports[:running] + [free_port() for _ in range(stopped)]
    hosts = ",".join(f"{LOOPBACK}:{port}" for port in ports)
    has_asked_replicas = False

    async def prove_by_replicas() -> None:
        nonlocal has_asked_replicas
        has_asked_replicas = True

    async with sentinel.SentinelClient(parse_redis_url(f"redis+sentinel://{hosts}/{MASTER}"), tls=None) as client:
        await client.confirm_primary((await client.get_primary()).address, prove_by_replicas)

    assert has_asked_replicas is needs_replicas
