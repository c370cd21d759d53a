"""Assembles a job's output for operators, with its credentials redacted as in a dead letter."""

from collections import defaultdict
from collections.abc import AsyncIterator
from typing import Any

import msgspec

from meshq.core.diagnostics.display import display_message
from meshq.core.formats import StoredFormat
from meshq.core.jobs.output import MAX_OUTPUT_BYTES, OutputPosition
from meshq.core.jobs.record import ListedJob
from meshq.interfaces import JobStore, StoreDataError

MAX_READ_BYTES = 2 * MAX_OUTPUT_BYTES
"""Only a forged output is larger, or one that restarts while it is read."""


class _Entry(msgspec.Struct, frozen=True, kw_only=True):
    part: str | None
    data: msgspec.Raw = msgspec.Raw(b"null")
    reset: bool = False


async def describe_output(store: JobStore, job: ListedJob, reveal: bool) -> list[dict[str, Any]]:
    """Return the JSON of each part, without what has been reset. Raises `StoreUnavailableError`."""
    parts = defaultdict[str, list[bytes]](list)
    async for entry in _read_entries(store, job):
        if entry.part is None:
            parts.clear()
        elif entry.reset:
            parts.pop(entry.part, None)
        else:
            parts[entry.part].append(bytes(entry.data))
    rows = []
    for part, json_texts in parts.items():
        message = display_message(body=_join(json_texts), reveal=reveal)
        rows.append({"part": part, **message.body_as_json(), **({"redacted": True} if message.is_redacted else {})})
    return rows


async def _read_entries(store: JobStore, job: ListedJob) -> AsyncIterator[_Entry]:
    position = OutputPosition()
    size = 0
    while size < MAX_READ_BYTES and (page := await store.read_job_output(job.service, job.caller, job.id, position)):
        for entry in page.entries:
            position = entry.position
            size += len(entry.json)
            try:
                yield msgspec.json.decode(entry.json, type=_Entry)
            except (ValueError, RecursionError) as error:
                raise StoreDataError(StoredFormat.JOB_OUTPUT.explain(entry.json)) from error
        if not (page.has_more and page.entries):
            return


def _join(json_texts: list[bytes]) -> bytes:
    """Return a part of only strings as one text, because a credential can span a model's tokens. Otherwise JSON Lines."""
    try:
        return "".join(msgspec.json.decode(text, type=str) for text in json_texts).encode()
    except ValueError:
        return b"\n".join(json_texts)
