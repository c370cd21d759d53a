"""Keeps a shared concurrency limit intact while one instance cannot reach Redis.

That instance's jobs keep running. It sends their permits through the broker, and the control plane writes them.
"""

from contextlib import suppress

from meshq.core.jobs.allowances import Allowance, AllowanceAction
from meshq.core.protocol import frames
from meshq.interfaces import LimitStore, StoreUnavailableError


async def write_permit(store: LimitStore, permit: frames.Permit) -> None:
    """Apply an authenticated sidecar's update. If Redis is down, the sidecar repeats it."""
    allowances = [
        Allowance(name, interval_ms=0, concurrency=concurrency, description="")
        for name, concurrency in permit.allowances.items()
    ]
    with suppress(StoreUnavailableError):
        await store.use_allowances(permit.service, AllowanceAction(permit.action), allowances, permit.id, permit.depth)
