"""Records failed attempts at durable messages: in the log, and in the store, where the sender can ask for the result.

The store also counts the attempts at ordered messages, for an instance that takes over their queue. An ordered message
keeps its place while it is tried again, so no copy carries the count. The broker's own count will not do: it includes
returns of messages that never started."""

import logging
from contextlib import suppress
from dataclasses import dataclass

from meshq.core.delivery.decisions import MAX_RETRY_AFTER, Again
from meshq.core.http import Failed, Failure, HttpResponse
from meshq.interfaces import Clock, LastTry, Store, StoreAway
from meshq.tasks import Tasks
from meshq_sidecar.inbound.consumers import DurableJob

KEPT = 2.0 * MAX_RETRY_AFTER
"""Seconds: longer than any delay between two attempts."""
TRY_KEPT = 3600.0
"""Seconds that a failed attempt is remembered after the next one is due, because the message may have to wait for an
app."""

logger = logging.getLogger(__name__)


@dataclass(eq=False)
class Attempts:
    store: Store
    tasks: Tasks
    clock: Clock
    service: str

    def failed(self, job: DurableJob, outcome: HttpResponse | Failed, again: Again, at_once: int) -> None:
        """`at_once` is the number of durable messages that the app gets at once from now on."""
        request = job.request
        status = outcome.status
        said = f"was answered {status}"
        if isinstance(outcome, Failed) and status is None:
            said = f"failed: {outcome.detail}"
        if isinstance(outcome, Failed) and outcome.failure is Failure.TIMEOUT:
            said = (
                "had no answer within MESHQ_APP_TIMEOUT and is tried again, although the app may still finish it; the app gets at "
                f"most {at_once} durable messages at once now"
            )
        logger.warning(
            "%s (%s) %s; attempt %d follows in %d s",
            request.event or f"{request.method} {request.target.decode('latin-1')}",
            request.id, said, again.request.attempt, again.delay,
        )  # fmt: skip
        if again.delay and job.asks_for_result:
            tried = LastTry(request.attempt, status, self.clock.mesh_ms() + again.delay * 1000)
            self.tasks.start(self._tell(request.id, tried, again.delay + TRY_KEPT), "tell of a failed attempt")

    async def _tell(self, ident: str, tried: LastTry, keep: float) -> None:
        with suppress(StoreAway):  # the sender then only hears that the call is pending
            await self.store.tried(self.service, ident, tried, keep)

    async def begun(self, job: DurableJob) -> int:
        """The number of attempts that began, here or elsewhere; 0 if the store is away, rather than wait for it."""
        try:
            return await self.store.offset(_name(job)) or 0
        except StoreAway:
            return 0

    def note(self, job: DurableJob, begun: int) -> None:
        """Record that `begun` attempts at an ordered message have begun."""
        if job.delivery.redelivered or job.request.attempt > 1:
            self.tasks.start(self._note(_name(job), begun), "note an attempt")

    async def _note(self, name: str, begun: int) -> None:
        with suppress(StoreAway):  # the next instance then counts too few
            await self.store.put_offset(name, begun, KEPT)


def _name(job: DurableJob) -> str:
    return ":".join(("attempts", job.delivery.queue, *map(str, job.which)))
