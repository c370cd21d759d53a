"""Finds out which of meshq's protections against a full Redis cannot work, from the fields that INFO reports."""

from collections.abc import Iterator, Mapping
from typing import Any

_SIZE_ADVICE = "give it at least 512 MiB, and watch its memory"
_POLICY_ADVICE = "set maxmemory-policy to noeviction"


def find_memory_warnings(info: Mapping[str, Any]) -> Iterator[str]:
    """Yield warnings about a server, each without its subject.

    Args:
        info: The sections `memory` and `stats` of INFO. Managed servers omit fields, or deny the command.
    """
    if not info:
        yield (
            "denies INFO, so meshq can neither shrink its data before Redis is full, nor detect evicted idempotency "
            f"keys: allow the command for this user, or else {_POLICY_ADVICE}, {_SIZE_ADVICE}"
        )
        return
    if info.get("maxmemory") == 0:  # unlimited
        return
    if "maxmemory" not in info:
        yield (
            "does not report its maxmemory, so meshq cannot shrink its data before Redis is full, and uses the quotas "
            f"for 512 MiB: {_SIZE_ADVICE}"
        )
    elif "used_memory" not in info:
        yield "does not report its used_memory, so meshq cannot shrink its data before Redis is full: watch its memory"
    policy = info.get("maxmemory_policy")
    if policy == "noeviction":
        return
    cause = (
        f"evicts keys when it is full (maxmemory-policy={policy})" if policy else "does not report its maxmemory-policy"
    )
    if "evicted_keys" in info:
        effect = "calls with an idempotency key are rejected, because duplicates can no longer be detected"
    else:
        effect = "duplicates can run, because it does not report evicted_keys"
    yield f"{cause}. After the first eviction, {effect}: {_POLICY_ADVICE}"
