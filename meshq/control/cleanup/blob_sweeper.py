"""Sweeps the object store for services that cannot do so themselves: they are stopped or deleted, or lack a permission."""

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass, replace

from meshq.core.delivery.blob_keys import BlobKey
from meshq.core.names import get_namespace
from meshq.core.protocol.topology import get_queue_namespace
from meshq.interfaces import BlobInfo, QueueStats
from meshq.messaging.durable.blob_sweeper import BlobSweeper, format_sweep_request_name, is_plain_result


@dataclass(eq=False, kw_only=True)
class OperatorBlobSweeper(BlobSweeper):
    """Also sweeps all expired results, for each service that asks, and for namespaces without a queue or a service.

    Attributes:
        list_queues: Returns all of the mesh's queues, or None if the broker cannot list them.
    """

    list_queues: Callable[[], Awaitable[Sequence[QueueStats] | None]]

    async def _sweep_all(self) -> None:
        await self.sweep()
        writers = set()

        async def list_results() -> AsyncIterator[BlobInfo]:
            async for info in self.sources.blob_store.list(prefix=""):
                key = BlobKey.parse(info.key)
                writers.add(key.writer)
                if is_plain_result(key):
                    yield info

        await self._sweep_objects(list_results())
        for writer in sorted(writers):
            if retention := await self.sources.store.named_values.get_offset(format_sweep_request_name(writer)):
                await replace(self, service=writer, retention=retention).sweep()
        all_queues = await self.list_queues()
        if not all_queues:
            return
        snapshot = await self.sources.read_snapshot()
        used_namespaces = {"", *map(get_namespace, snapshot.services)}
        used_namespaces.update(get_queue_namespace(stats.queue) for stats in all_queues)

        def is_removed(service: str) -> bool:
            return get_namespace(service) not in used_namespaces

        for writer in filter(is_removed, writers):
            await replace(self, service=writer, is_removed=is_removed).sweep()
