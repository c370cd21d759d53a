"""The request with which a caller has another service cancel its jobs' descendants.

Only the service that has run a job can access the records of its children. A *delegation* is stored in the history of the
two services, which no third one can write (docs/internals/job-record.md#delegations).
"""

import re
from typing import Literal

import msgspec

DELEGATION_PREFIX = "delegation:"
DELEGATION_NAME = re.compile(f"{DELEGATION_PREFIX}[0-9a-f]{{32}}")
DELEGATION_TTL_SECONDS = 600.0
"""How long a delegation is kept, and how long a cancellation is passed on from service to service."""
MAX_DELEGATED_JOBS = 10_000
"""The number of jobs in one delegation, which then has 1 MB at most."""


class Delegation(msgspec.Struct, frozen=True, kw_only=True):
    """A request, or the outcome with which the called service replaces it."""

    state: Literal["requested", "complete", "incomplete"]
    started_ms: int = 0
    """When the first service has begun the cancellation, in mesh time."""
    roots: dict[str, str] = {}
    """The `JobRecord.root` of each job whose descendants must be cancelled, by the job's ID."""


def encode_delegation(delegation: Delegation) -> bytes:
    return msgspec.json.encode(delegation)


def decode_delegation(content: bytes) -> Delegation | None:
    """Return None for unreadable content. Nobody acts on that, so its cancellation is reported as incomplete."""
    try:
        return msgspec.json.decode(content, type=Delegation)
    except ValueError, RecursionError:
        return None
