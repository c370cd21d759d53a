"""Finds out whether a Redis deployment can lose acknowledged writes, for `meshq check`."""

from collections.abc import Mapping
from typing import Any

from meshq.core.diagnostics.findings import CheckStatus, Finding, ok_finding
from meshq.core.parsing.units import pluralize
from meshq.redis.remote import RemoteRedis
from meshq.redis.sentinel import MIN_REPLICAS_FOR_WAIT
from meshq.redis.url import RedisKind
from meshq.registry.redis.administration import RedisServerAdmin, RedisUserAdmin

_CONSEQUENCE = "A job's result can then be lost, and a finished or cancelled job can run"
_USE_SENTINEL = "Use Sentinel with two replicas, and a redis+sentinel:// URL (docs/operate/redis.md)"


async def check_durability(redis: RemoteRedis, primary_info: Mapping[str, Any]) -> list[Finding]:
    """Return a warning for each reason why the loss of one server could lose acknowledged writes, or one OK finding.

    Args:
        redis: The deployment.
        primary_info: The output of INFO on a primary.

    Raises:
        OSError: The Sentinels do not list the servers, or no server responds.
    """
    if redis.url.kind is RedisKind.SENTINEL:
        return await _check_sentinel_servers(RedisUserAdmin(redis))
    if redis.url.kind is RedisKind.CLUSTER:
        return [_warn("meshq does not wait for the replicas of a Redis Cluster", _USE_SENTINEL)]
    if primary_info.get("connected_slaves"):
        return [_warn("meshq does not wait for replicas behind a redis:// URL", _USE_SENTINEL)]
    return [_warn("the server reports no replica", _USE_SENTINEL)]


async def _check_sentinel_servers(admin: RedisUserAdmin) -> list[Finding]:
    await admin.discover_servers()
    info_by_server = await admin.run_on_servers(RedisServerAdmin.get_info)
    replica_count = len(info_by_server) + len(admin.missed_servers) - 1
    if replica_count < MIN_REPLICAS_FOR_WAIT:
        cause = f"the Sentinels know {pluralize(replica_count, 'replica')}"
        return [_warn(cause, f"Run {MIN_REPLICAS_FOR_WAIT} replicas: with fewer, meshq does not wait for one")]

    findings = []
    replicas = {name: info for name, info in info_by_server.items() if info.get("role") != "master"}
    outages = [*admin.missed_servers.values()]
    outages += [
        f"Redis at {name} is not replicating: see its log"
        for name, info in replicas.items()
        if info.get("master_link_status") != "up"
    ]
    primaries = sorted(info_by_server.keys() - replicas.keys())
    if len(primaries) > 1:
        outages.append(f"{' and '.join(primaries)} are all primaries: see the Sentinels' log")
    if outages:
        message = f"another failure can stop Redis or lose writes: {pluralize(len(outages), 'server')} unavailable"
        findings.append(Finding(CheckStatus.WARNING, message, "\n".join([*outages, admin.removal_hint])))

    # Sentinel compares priorities before offsets, so it can promote a replica that lacks what the other one confirmed.
    priorities = {name: info.get("slave_priority") for name, info in replicas.items()}
    if None in priorities.values():
        hint = "INFO has no slave_priority: give all servers the same replica-priority, other than 0"
        findings.append(Finding(CheckStatus.WARNING, "cannot check the replicas' priorities", hint))
    elif len(set(priorities.values())) > 1 or 0 in priorities.values():
        values = ", ".join(f"{priority} on {name}" for name, priority in priorities.items())
        fix = f"Give all servers the same replica-priority, other than 0; it is {values}"
        findings.append(_warn("the Sentinels may not promote the replica with the newest data", fix))
    return findings or [ok_finding(f"meshq waits until one of {replica_count} replicas has each write")]


def _warn(cause: str, fix: str) -> Finding:
    return Finding(CheckStatus.WARNING, f"a failure can lose acknowledged writes: {cause}", f"{_CONSEQUENCE}.\n{fix}.")
