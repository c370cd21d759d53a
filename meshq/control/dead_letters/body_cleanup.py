"""Deletes the stored bodies of the dead letters that a change has removed, unless another dead letter refers to them.

A job can have several dead letters, in its service's queues and among the unroutable messages. Deleting the body with
the first would make the others impossible to replay. If in doubt, a body is left to the sweep.
"""

from collections import Counter
from contextlib import suppress

from meshq.control.dead_letters.queues import DeadLetterQueues
from meshq.control.dead_letters.stored_bodies import DeadLetterBodies
from meshq.control.errors import UnavailableError
from meshq.core.delivery.blob_keys import BlobKey
from meshq.core.protocol.dead_letters import DeadLetterEntry
from meshq.interfaces import BrokerUnavailableError
from meshq.messaging.durable.dead_letters import decode_dead_letter
from meshq.messaging.durable.queue_scan import QueueScan


class BodyCleanup:
    """Counts the users of each body during the scans of one change, so that no long queue is read twice."""

    def __init__(self, queues: DeadLetterQueues, bodies: DeadLetterBodies) -> None:
        self._queues = queues
        self._bodies = bodies
        self._freed_keys: set[str] = set()
        self._user_counts = Counter[str]()
        """By a body's key, the dead letters that refer to it, and that the present scan has read and left."""
        self._used_keys_by_queue: dict[str, set[str]] = {}
        """For each queue that has been read to its end."""

    def begin_scan(self) -> None:
        self._user_counts.clear()

    def note_read(self, dead_letter: DeadLetterEntry) -> None:
        if dead_letter.request is not None and dead_letter.request.blob is not None:
            self._user_counts[dead_letter.request.blob.key] += 1

    def note_removed(self, dead_letter: DeadLetterEntry) -> None:
        """Record that a dead letter has gone, and that no message has taken over its body."""
        if key := self._bodies.get_deletable_key(dead_letter):
            self._freed_keys.add(key)
            self._user_counts[key] -= 1

    async def finish_scan(self, scan: QueueScan, queue: str) -> None:
        """Read the rest of the queue, if a body may be deleted."""
        if self._freed_keys:
            await scan.read_rest(lambda delivery: self.note_read(decode_dead_letter(delivery)))
            self._used_keys_by_queue[queue] = set(+self._user_counts)

    async def delete_unused(self) -> None:
        if not self._freed_keys:
            return
        with suppress(BrokerUnavailableError, UnavailableError):
            for queue in await self._queues.list_for({BlobKey.parse(key).recipient for key in self._freed_keys}):
                if queue not in self._used_keys_by_queue:
                    async with self._queues.scan(queue) as scan:
                        self.begin_scan()
                        await self.finish_scan(scan, queue)
            for key in self._freed_keys.difference(*self._used_keys_by_queue.values()):
                await self._bodies.body_store.delete(key)
