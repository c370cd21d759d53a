"""Limits the registry data that a reader loads for one namespace.

A service's Redis user can write anything to the service's keys, and every sidecar and component reads them.

A read therefore takes up to two rounds. In the first, Redis returns small replies in full, and only the size of large
ones. The second fetches the large replies that fit the quota.
"""

from collections import Counter
from collections.abc import Container, Mapping
from types import MappingProxyType

from meshq.core.names import get_namespace
from meshq.registry.redis.scripts import FunctionCall, ScriptRunner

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
        limited_calls = [calls[name]._replace(args=(*calls[name].args, limit)) for name, limit in limits.items()]
        replies = zip(limits, await scripts.run_skipping_corrupt_data(limited_calls), strict=True)
        return {name: reply for name, reply in replies if reply is not None}

    replies = await read_up_to({name: FIRST_READ_BYTES + _add_margin(held_bytes.get(name, 0)) for name in calls})
    # A function whose reply exceeds its limit returns only the size.
    sizes = {name: reply if isinstance(reply, int) else len(reply) for name, reply in replies.items()}
    used = Counter[str]()
    for name, size in held_bytes.items():
        used[get_tenant(name)] += size
    for name in sorted(sizes, key=lambda name: sizes[name]):
        growth = sizes[name] - (0 if name in incremental else held_bytes.get(name, 0))
        if growth > 0 and used[get_tenant(name)] + growth > max_bytes:
            del replies[name]
            scripts.warn_once(
                f"ignoring the registry data of {name}, because {get_tenant(name)} has more than {max_bytes} bytes of it"
            )
        else:
            used[get_tenant(name)] += growth
    second_round_limits = {name: _add_margin(size) for name, size in replies.items() if isinstance(size, int)}
    replies |= await read_up_to(second_round_limits)
    return {name: reply for name, reply in replies.items() if isinstance(reply, bytes)}


def get_tenant(service: str) -> str:
    """Describe the unit that has a quota."""
    namespace = get_namespace(service)
    return f"the namespace {namespace}" if namespace else service


def _add_margin(size: int) -> int:
    """Leave room for the data to grow until it is read."""
    return size + size // 2
