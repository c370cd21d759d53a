"""Stores operators' pauses of schedules (docs/internals/jobs.md).

A pause is not part of the route policy, because a MeshService or mesh.yaml would overwrite it there. Its name omits the
schedule's timing, so it also outlasts an edit of `cron`. Every function may raise `StoreUnavailableError`.
"""

import msgspec

from meshq.core.delivery.retention import DAY_SECONDS
from meshq.core.formats import StoredFormat
from meshq.interfaces import NamedValueStore

PAUSE_TTL_SECONDS = 100 * 365 * DAY_SECONDS
"""A pause does not expire. The scheduler deletes its record together with the schedule."""


class SchedulePause(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    """The latest pause or resumption of a schedule. The default stands for a schedule that was never paused."""

    changed_ms: int = 0
    """When the operator paused or resumed the schedule, in Unix milliseconds."""
    is_paused: bool = False
    reason: str = ""

    def get_skipped_until_ms(self, now_ms: int) -> int:
        """Return the time up to which no run is due, so that the runs missed during a pause are not made up."""
        return now_ms if self.is_paused else self.changed_ms


async def sync_pause(
    store: NamedValueStore, service: str, schedule_name: str, known: SchedulePause | None
) -> SchedulePause:
    """Return the later of the stored record and `known`. Write `known` back if the store has lost it."""
    name = _get_name(service, schedule_name)
    content = await store.get_value(name) or b""
    stored = _decode(content)
    is_unreadable = stored.is_paused and not stored.changed_ms
    if known is None or is_unreadable or stored.changed_ms >= known.changed_ms:
        return stored
    await store.replace_value(name, content, msgspec.json.encode(known), PAUSE_TTL_SECONDS)
    return known


async def write_pause(store: NamedValueStore, service: str, schedule_name: str, pause: SchedulePause) -> None:
    """Pause or resume a schedule. A resumption changes nothing unless it is paused, so it discards no overdue run."""
    name = _get_name(service, schedule_name)
    while True:  # `replace_value` works in a full Redis too, but does not report a concurrent change
        content = await store.get_value(name) or b""
        stored = _decode(content)
        if (stored.is_paused, stored.reason) == (pause.is_paused, pause.reason):
            return
        later = msgspec.structs.replace(pause, changed_ms=max(pause.changed_ms, stored.changed_ms + 1))
        await store.replace_value(name, content, msgspec.json.encode(later), PAUSE_TTL_SECONDS)


async def delete_pause(store: NamedValueStore, service: str, schedule_name: str) -> None:
    name = _get_name(service, schedule_name)
    if content := await store.get_value(name):
        await store.replace_value(name, expected=content, content=b"", ttl_seconds=PAUSE_TTL_SECONDS)


def _get_name(service: str, schedule_name: str) -> str:
    return f"schedule-pause:{service}:{schedule_name}"


def _decode(content: bytes) -> SchedulePause:
    """An unreadable record counts as a pause without a time, and its reason is the error."""
    try:
        return msgspec.json.decode(content, type=SchedulePause) if content else SchedulePause()
    except ValueError:
        return SchedulePause(is_paused=True, reason=StoredFormat.SCHEDULE_PAUSE.explain(content))
