"""Jobs that save steps and wait, and the app code that signals and wakes them from any instance of `work`."""

import asyncio
from contextlib import suppress
from itertools import count
from random import Random
from typing import Any

from tests.simulation.clients import submit
from tests.simulation.cluster import Cluster, Member
from tests.simulation.history import STEP_PREFIX, Attempt, Message, Submission, Write

TIMEOUTS = (3, 20, 45, 90)
RETRY_SECONDS = 2.0
MAX_RETRY_SECONDS = 90.0
"""How long a signal is repeated. After a loss of Redis's data, one for a finished job fails for a day."""


def plan_waits(rng: Random) -> tuple[dict[str, int], ...]:
    """Return up to three waits. The first can have a second name, for which the last can wait again."""
    waits = [{f"approval{number}": rng.choice(TIMEOUTS)} for number in range(rng.choice((1, 1, 2, 3)))]
    if rng.random() < 0.3:
        waits[0]["reminder"] = rng.choice(TIMEOUTS)
    if len(waits) > 1 and "reminder" in waits[0]:
        waits[-1] = {"approval0": rng.choice(TIMEOUTS)}
    return tuple(waits)


# --- the handler ------------------------------------------------------------------------------------------------------


async def load_values(member: Member, attempt: Attempt) -> None:
    history = member.deployment.cluster.history
    while attempt.values is None:
        read = Submission(member.replica, history.now)
        attempt.reads.append(read)
        values = await _request(member, read, f"GET /v1/jobs/{attempt.message_id}/values")
        if read.status == 200:
            attempt.values = values
            history.log(f"{attempt.message.name} reads {values}")
        else:
            await asyncio.sleep(RETRY_SECONDS)


async def save_step(member: Member, attempt: Attempt, number: int) -> None:
    """Save a result that names this attempt, unless the job has one."""
    history = member.deployment.cluster.history
    name = f"{STEP_PREFIX}{number}"
    value = f"the result of attempt {history.attempts.index(attempt)} of this run"
    while name not in attempt.values:
        attempt.has_sent_step = True
        if await _put(member, attempt.message, attempt.message_id, name, value) in (201, 204, 409):
            return
        await asyncio.sleep(RETRY_SECONDS)


async def run_steps(member: Member, attempt: Attempt) -> dict[str, int]:
    """Save a step after each wait that has ended. Return the first wait that has not, if there is one."""
    cluster = member.deployment.cluster
    job = attempt.message
    for number, wait in enumerate(job.waits, start=1):
        if attempt.values.keys().isdisjoint(wait):
            for name, timeout in wait.items():
                if not (job.is_sleeper or any(name in earlier.awaited for earlier in job.attempts)):
                    cluster.spawn(_signal_during_wait(cluster, job, attempt.message_id, name, timeout))
            return wait
        await save_step(member, attempt, number)
    return {}


# --- signals and wakes ------------------------------------------------------------------------------------------------


async def signal_early(cluster: Cluster, job: Message) -> None:
    """Send some of a job's signals just after its submission."""
    rng = cluster.scenario.get_random(job.name, "early signals")
    for name in [name for wait in job.waits for name in wait if rng.random() < 0.2]:
        await asyncio.sleep(rng.choice((0, 0.1, 1)))
        await _signal(cluster, rng, job, job.id, name, value="early")


async def _signal_during_wait(cluster: Cluster, job: Message, job_id: str, name: str, timeout: int) -> None:
    """Send up to three equal or different signals. Many race with the start of the wait, its timeout or each other."""
    rng = cluster.scenario.get_random(job.name, name, "signals")
    await asyncio.sleep(rng.choice((0, 0.01, 0.05, 1, 2, timeout / 2, timeout / 2, timeout, timeout + 2)))
    async with asyncio.TaskGroup() as signals:
        for _ in range(rng.choice((0, 1, 1, 2, 3))):
            signals.create_task(_signal(cluster, rng, job, job_id, name, value=rng.choice(("yes", "no"))))
            await asyncio.sleep(rng.choice((0, 0.05, 1, 4)))


async def _signal(cluster: Cluster, rng: Random, job: Message, job_id: str, name: str, *, value: str) -> None:
    until = cluster.history.now + MAX_RETRY_SECONDS
    while cluster.history.now < until:
        member = await _choose_instance(cluster, rng, job)
        if member is not None and await _put(member, job, job_id, name, value) not in (0, 503):
            return
        await asyncio.sleep(RETRY_SECONDS)


async def wake_sometimes(cluster: Cluster, attempt: Attempt) -> None:
    """Try to wake a job after one of its attempts, whatever it is doing by then."""
    job = attempt.message
    rng = cluster.scenario.get_random(job.name, job.attempts.index(attempt), "wakes")
    for _ in range(rng.choice((0, 0, 1, 1, 2))):
        await asyncio.sleep(rng.choice((0, 0.05, 2, 2, 7)))
        if member := await _choose_instance(cluster, rng, job):
            wake = Submission(member.replica, cluster.history.now)
            job.wakes.append(wake)
            await _request(member, wake, f"POST /v1/jobs/{attempt.message_id}/wake")
            cluster.history.log(f"{job.name} is woken by {member.replica.name}: {wake.status}")


async def _choose_instance(cluster: Cluster, rng: Random, job: Message) -> Member | None:
    """A real signal comes from the handler of a call, which starts a service that has scaled to zero."""
    if not cluster.deployments["work"].desired:
        sender = (await cluster.wait_for_ready("front"))[-1]
        names = (f"{job.name}-webhook{number}" for number in count())
        name = next(name for name in names if name not in cluster.history.messages)
        await submit(cluster, sender, Message(name=name, kind="call", seconds=0.01, timeout=45))
    members = cluster.list_ready("work")
    return rng.choice(members) if members else None


async def _put(member: Member, job: Message, job_id: str, name: str, value: str) -> int:
    history = member.deployment.cluster.history
    write = Write(member.replica, history.now, name=name, value=value)
    job.writes.append(write)
    await _request(member, write, f"PUT /v1/jobs/{job_id}/values/{name}", json=value)
    history.log(f"{job.name} gets {name}={value!r} from {member.replica.name}: {write.status}")
    return write.status


async def _request(member: Member, request: Submission, operation: str, **options: Any) -> Any:
    """Record a request's outcome, and return the JSON of a 200."""
    try:
        with suppress(ConnectionError):
            response = await member.pod.api(operation, **options)
            request.status = response.status
    finally:
        request.ended_at = member.deployment.cluster.history.now
    return response.json() if request.status == 200 else None
