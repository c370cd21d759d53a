"""Limits the registry data that a reader loads for one namespace.

A service's Redis user can write anything to the service's keys, and every sidecar and component reads them.

A read therefore takes up to two rounds. In the first, Redis returns small replies in full, and only the size of large
ones. The second fetches the large replies that fit the quota.
"""

from collections import Counter
from collections.abc import Container, Mapping
from types import MappingProxyType

from meshq.core.names import get_namespace
from meshq.redis.function_calls import FunctionCall
from meshq.registry.redis.scripts import ScriptRunner

MAX_NAMESPACE_BYTES = 4 * 2**20
"""The limit for the services of one namespace together, or for one service without a namespace, as stored in Redis."""
FIRST_READ_BYTES = 4096
"""The largest reply for a service of unknown size that Redis sends before the reader has checked the quota."""


async def read_within_quota(
    scripts: ScriptRunner,
    calls: Mapping[str, FunctionCall],
    *,
    max_bytes: int = MAX_NAMESPACE_BYTES,
    held_bytes: Mapping[str, int] = MappingProxyType({}),
    incremental: Container[str] = (),
) -> dict[str, bytes]:
    """Run one function for each service, and return the replies that fit their namespace's quota, by service.

    The largest services of a namespace are left out first, as are services whose keys hold invalid data.

    Args:
        scripts: Runs the calls.
        calls: The call for each service. The function gets a size limit as an additional argument, for `pack_reply` in
            lua/service/common.lua. It must be idempotent, because it is called again if its reply was above that limit.
        max_bytes: The quota.
        held_bytes: The size of the data that the reader already holds, by service.
        incremental: The services whose reply adds to that data, instead of replacing it.
    """

    async def read_up_to(limits: Mapping[str, int]) -> dict[str, bytes | int]:
        """Return each service's reply, or only its size if that exceeds the service's limit."""
        limited_calls = [calls[name]._replace(args=(*calls[name].args, limit)) for name, limit in limits.items()]
        replies = zip(limits, await scripts.run_skipping_corrupt_data(limited_calls), strict=True)
        return {name: reply for name, reply in replies if reply is not None}

    replies = await read_up_to({name: FIRST_READ_BYTES + _add_margin(held_bytes.get(name, 0)) for name in calls})
    sizes = {name: reply if isinstance(reply, int) else len(reply) for name, reply in replies.items()}
    for name in _find_services_over_quota(sizes, held_bytes, incremental, max_bytes):
        del replies[name]
        owner = get_quota_owner(name)
        scripts.warn_once(
            f"ignoring the registry data of {name}, because {owner} has more than {max_bytes} bytes of it"
        )
    second_round_limits = {name: _add_margin(size) for name, size in replies.items() if isinstance(size, int)}
    replies |= await read_up_to(second_round_limits)
    return {name: reply for name, reply in replies.items() if isinstance(reply, bytes)}


def _find_services_over_quota(
    reply_bytes: Mapping[str, int], held_bytes: Mapping[str, int], incremental: Container[str], max_bytes: int
) -> list[str]:
    """Charge the replies to their quotas, smallest first, and return the services whose replies do not fit."""
    used_bytes = Counter[str]()
    for service, size in held_bytes.items():
        used_bytes[get_quota_owner(service)] += size
    over_quota = []
    for service in sorted(reply_bytes, key=lambda name: reply_bytes[name]):
        owner = get_quota_owner(service)
        replaced_bytes = 0 if service in incremental else held_bytes.get(service, 0)
        size_change = reply_bytes[service] - replaced_bytes
        if size_change > 0 and used_bytes[owner] + size_change > max_bytes:
            over_quota.append(service)
        else:
            used_bytes[owner] += size_change
    return over_quota


def get_quota_owner(service: str) -> str:
    """Return the service's namespace, in the words of a log message, or the service itself if it has none."""
    namespace = get_namespace(service)
    return f"the namespace {namespace}" if namespace else service


def _add_margin(size: int) -> int:
    """Leave room for the data to grow until it is read."""
    return size + size // 2
