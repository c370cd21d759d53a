"""Submits succeeded jobs again, with a delay that outlasts their idempotency keys and their records.

The sidecars' timers make days too slow, so the clock jumps, as if all machines had been suspended. Such a jump would
disturb the other checks, so this follows everything else in a run.
"""

import asyncio

from tests.simulation.clients import submit
from tests.simulation.cluster import Cluster
from tests.simulation.history import NEVER, Message

JUMP_SECONDS = (2**19, 2**18)
"""Nine days in all. A delayed message passes through one delay queue for each power of two, starting with the largest."""
MAX_DUPLICATES = 4
START_SECONDS = 30
"""The time in which a job runs, even if its service has scaled to zero."""


async def deliver_duplicates(cluster: Cluster) -> None:
    """Return when the duplicates are due. One is the first submission of a job that a later one has started early."""
    keyed = [job for job in cluster.history.select("job") if job.has_idempotency_key and job.final_state == "succeeded"]
    nested = {child.name for message in cluster.history.messages.values() for child in message.children}
    jobs = [job for job in keyed if job.timeout == NEVER and not (job.parent or job.version or job.name in nested)]
    jobs = cluster.scenario.get_random("late duplicates").sample(jobs, min(MAX_DUPLICATES, len(jobs)))
    reminder = Message(name="reminder", kind="job", seconds=0.05, has_idempotency_key=True)
    senders = await cluster.wait_for_ready("front")
    for job in [*jobs, reminder]:
        await submit(cluster, senders[-1], job, delay=sum(JUMP_SECONDS))
    await submit(cluster, senders[-1], reminder)
    await asyncio.sleep(START_SECONDS)
    for seconds in JUMP_SECONDS:
        cluster.history.log(f"* the clock jumps by {seconds} s")
        cluster.harness.clock.advance(seconds)
        await asyncio.sleep(1)
