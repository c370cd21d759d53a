"""Records what an operator would find in Redis after a run."""

from meshq.core.delivery.retention import DAY_SECONDS
from meshq.redis.embedded.server import EmbeddedRedis
from meshq.registry.redis.registry import RedisRegistry
from meshq.runtime.clock import ManualClock
from meshq_sidecar.api.jobs.sent_jobs import SIGNING_KEY_TTL_SECONDS
from tests.simulation.cluster import Cluster
from tests.support.harness.redis import copy_redis

MAX_RETENTION_SECONDS = 31 * DAY_SECONDS
"""Exceeds the retention time of an operator's pause, which is the longest except for that of a signing key."""


async def record_keys(cluster: Cluster) -> None:
    """Record the keys of the idle mesh, and those that remain long after all its pods have vanished.

    The second part runs on a copy with its own clock, because the sidecars' timers make a month too slow.
    """
    clock = ManualClock(mesh_ms=cluster.harness.now_ms)
    redis = copy_redis(cluster.harness.redis, clock)
    cluster.history.idle_keys = _list_keys(redis)

    control_plane = RedisRegistry(redis, mesh="default")
    for _ in range(3):  # the sweeps see the expired leases, evict the instances, and delete them
        clock.advance(MAX_RETENTION_SECONDS)
        await control_plane.snapshot()
    late_keys = {key: members for key, members in _list_keys(redis).items() if ":signing:" not in key}
    clock.advance(SIGNING_KEY_TTL_SECONDS)  # it outlasts the longest wait of a job
    await control_plane.snapshot()
    cluster.history.permanent_keys = late_keys | _list_keys(redis)


def _list_keys(redis: EmbeddedRedis) -> dict[str, list[str]]:
    return {
        key.decode(): [name.decode(errors="replace") for name in value] if isinstance(value, dict) else []
        for key, value in redis.keyspace.values.items()
    }
