"""Runs changes to dead letters in the background, reports their progress, and stops them on request.

An operation continues if its client goes away. Any replica of the control API can be asked about it, so one that lasts
writes its progress to Redis every second, and looks there for a request to stop. Without Redis, only its own replica
knows it.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Literal

import msgspec

from meshq.core.names import OPERATOR_NAME
from meshq.interfaces import Clock, NamedValueStore, StoreUnavailableError
from meshq.runtime.tasks import BackgroundTasks, wait_for_event

REPORT_INTERVAL_SECONDS = 1.0
LOST_AFTER_MS = 30_000
"""A running operation without a report for this long has ended with its process."""
RETENTION_SECONDS = 600.0
MAX_LISTED_OPERATIONS = 20
CLOSE_TIMEOUT_SECONDS = 10.0

Action = Literal["replay", "return", "drop"]


class Progress(msgspec.Struct, kw_only=True):
    """The state of one operation."""

    id: str
    topic: str
    action: Action
    dry_run: bool
    state: Literal["running", "finished", "stopped", "failed"] = "running"
    total: int = 0
    """The number of dead letters in the topic's queues at the start."""
    examined: int = 0
    done: int = 0
    skipped: int = 0
    error: str = ""
    started_ms: int
    updated_ms: int


class Operation:
    """An operation of this process. Its work updates `progress`, and ends soon after `stop_event` is set."""

    def __init__(self, progress: Progress) -> None:
        self.progress = progress
        self.stop_event = asyncio.Event()


class DeadLetterOperations:
    """The operations of all replicas. `store` is None if there is no registry."""

    def __init__(self, store: NamedValueStore | None, clock: Clock) -> None:
        self._store = store
        self._clock = clock
        self._running: dict[asyncio.Task[object], Operation] = {}
        self._tasks = BackgroundTasks()

    async def run[T](
        self, operation_id: str, topic: str, action: Action, work: Callable[[Operation], Awaitable[T]], *, dry_run: bool
    ) -> T:
        """Run `work` to its end, even if this coroutine is cancelled."""
        now_ms = self._clock.mesh_ms()
        operation = Operation(
            Progress(id=operation_id, topic=topic, action=action, dry_run=dry_run, started_ms=now_ms, updated_ms=now_ms)
        )
        task = asyncio.ensure_future(self._track(operation, work))
        self._running[task] = operation
        task.add_done_callback(self._forget)
        return await asyncio.shield(task)

    def _forget(self, task: asyncio.Task[object]) -> None:
        del self._running[task]
        if not task.cancelled():
            task.exception()  # its client may be gone, and `progress` has the error

    async def _track[T](self, operation: Operation, work: Callable[[Operation], Awaitable[T]]) -> T:
        progress = operation.progress
        end_event = asyncio.Event()
        self._tasks.start(self._report(operation, end_event), "report a change to dead letters")
        try:
            return await work(operation)
        except BaseException as error:
            progress.error = str(error) or "the control API has stopped"
            raise
        finally:
            progress.state = "finished"
            if progress.error:
                progress.state = "stopped" if operation.stop_event.is_set() else "failed"
            end_event.set()

    async def _report(self, operation: Operation, end_event: asyncio.Event) -> None:
        store = self._store
        progress = operation.progress
        if store is None or await wait_for_event(end_event, REPORT_INTERVAL_SECONDS):
            return
        while True:
            is_last = end_event.is_set()
            progress.updated_ms = self._clock.mesh_ms()
            with suppress(StoreUnavailableError):
                others = [each for each in await self._load(progress.topic) if each.id != progress.id]
                # A concurrent report can overwrite this one, until the next.
                content = msgspec.json.encode([progress, *others][:MAX_LISTED_OPERATIONS])
                await store.put_value(_format_name(progress.topic), content, RETENTION_SECONDS)
                if not is_last and await store.get_value(_format_stop_name(progress)):
                    operation.stop_event.set()
            if is_last:
                return
            await wait_for_event(end_event, REPORT_INTERVAL_SECONDS)

    async def _load(self, topic: str) -> list[Progress]:
        content = None if self._store is None else await self._store.get_value(_format_name(topic))
        with suppress(msgspec.DecodeError):  # another release's, during an upgrade
            return msgspec.json.decode(content or b"[]", type=list[Progress])
        return []

    async def list_recent(self, topic: str) -> list[Progress]:
        """Return the topic's running operations, and those of the last minutes that took a while, newest first."""
        now_ms = self._clock.mesh_ms()
        by_id = {}
        with suppress(StoreUnavailableError):
            by_id = {
                each.id: each for each in await self._load(topic) if now_ms - each.updated_ms < RETENTION_SECONDS * 1000
            }
        for progress in by_id.values():
            if progress.state == "running" and now_ms - progress.updated_ms > LOST_AFTER_MS:
                progress.state = "failed"
                progress.error = "its process no longer reports, so the counts may be too low"
        by_id |= {each.progress.id: each.progress for each in self._running.values() if each.progress.topic == topic}
        return sorted(by_id.values(), key=lambda progress: -progress.started_ms)

    async def stop(self, topic: str, operation_id: str) -> bool:
        """Ask an operation to stop. Return whether it is running. Raises `StoreUnavailableError`."""
        for operation in self._running.values():
            if (operation.progress.topic, operation.progress.id) == (topic, operation_id):
                operation.stop_event.set()
                return True
        for progress in await self.list_recent(topic):
            if progress.id == operation_id and progress.state == "running" and self._store is not None:
                await self._store.put_value(_format_stop_name(progress), b"1", RETENTION_SECONDS)
                return True
        return False

    async def close(self) -> None:
        """Stop this process's operations, and let each finish its batch."""
        tasks = list(self._running)
        for operation in self._running.values():
            operation.stop_event.set()
        with suppress(TimeoutError):
            async with asyncio.timeout(CLOSE_TIMEOUT_SECONDS):
                await asyncio.gather(*tasks, return_exceptions=True)
                await self._tasks.join()
        await self._tasks.close()


def _format_name(topic: str) -> str:
    return f"operations:meshq.{OPERATOR_NAME}.{topic}"


def _format_stop_name(progress: Progress) -> str:
    return f"{_format_name(progress.topic)}.stop.{progress.id}.{progress.started_ms}"
