"""Helpers that open a disk spool as successive processes would, and inspect its contents."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

from meshq.broker.spool.disk import DiskSpool
from meshq.core.protocol.topology import CALLS_EXCHANGE
from meshq.interfaces import Publication, SpoolOutcome, SpoolRecord
from tests.contract.broker.backends import Recorder

MAX_SPOOL_BYTES = 15 * 2**20
"""At this limit the file uses small pages, so that tests can fill a disk with a few bytes."""
NOW_MS = 1_790_000_000_000


@asynccontextmanager
async def open_spool(directory: Path, limit: int = MAX_SPOOL_BYTES) -> AsyncIterator[DiskSpool]:
    """Simulate one process lifetime: open the spool, and close it when the block ends."""
    spool = DiskSpool(directory, limit)
    try:
        async with asyncio.timeout(60):
            yield spool
    finally:
        await spool.close()


def make_publication(number: int, body: bytes = b"") -> Publication:
    return Publication(
        exchange=CALLS_EXCHANGE,
        routing_key="orders.v1.work",
        body=body or b"body %d" % number,
        message_id=f"m{number}",
        kind="call",
        reply_to="shop.results",
    )


async def append_all(spool: DiskSpool, *publications: Publication) -> list[SpoolOutcome]:
    """Append publications in one event-loop iteration, and return their outcomes in order."""
    outcomes: list[SpoolOutcome | None] = [None] * len(publications)
    recorder = Recorder[int]()

    def done(index: int, outcome: SpoolOutcome) -> None:
        assert outcomes[index] is None, "the outcome was reported twice"
        outcomes[index] = outcome
        recorder(index)

    for index, publication in enumerate(publications):
        spool.append(publication, partial(done, index))
    await recorder.wait_for_count(len(publications))
    return [outcome for outcome in outcomes if outcome is not None]


async def fill(spool: DiskSpool, *numbers: int) -> None:
    assert await append_all(spool, *map(make_publication, numbers)) == [SpoolOutcome.WRITTEN] * len(numbers)


def take_all(spool: DiskSpool) -> list[SpoolRecord]:
    """Take all records that are currently available."""
    records = []
    while (record := spool.read_next()) is not None:
        records.append(record)
    return records


def record_numbers(records: list[SpoolRecord]) -> list[int]:
    """Return the number with which each record's publication was created."""
    return [int(record.publication.message_id[1:]) for record in records]


async def read_remaining(directory: Path) -> list[int]:
    """Reopen the spool, and return the numbers of the remaining records."""
    async with open_spool(directory) as spool:
        numbers = record_numbers(take_all(spool))
        assert spool.message_count == len(numbers)
        return numbers
