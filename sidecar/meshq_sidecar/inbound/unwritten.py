"""Passes the writes that a stopping sidecar could not make to another instance of its service.

A node drain stops pods while Redis is moving. Their finished jobs would then look abandoned, and their idempotency keys
unused. So such a sidecar publishes its remaining writes to the service's results queue, whose consumer makes them once
Redis is back. That is within the recovery, in which nobody takes a job over (see `outages`).
"""

import asyncio
import logging
from collections.abc import Sequence

import msgspec

from meshq.core.delivery.results import PENDING_CALL_TTL_SECONDS
from meshq.core.job_updates import Accept
from meshq.core.protocol import topology
from meshq.core.registry.retries import RetryBatch
from meshq.core.traffic.limits import split_into_batches
from meshq.interfaces import (
    Delivery,
    Publication,
    PublishOutcome,
    RegistryUnavailableError,
    StoreFullError,
    StoreUnavailableError,
)
from meshq.messaging.jobs import MAX_UPDATES_PER_WRITE, JobWrite
from meshq.messaging.sender import Sender
from meshq_sidecar.inbound.checkpoints import CheckpointWrite
from meshq_sidecar.inbound.context import InboundContext
from meshq_sidecar.inbound.idempotency import KeyWrite
from meshq_sidecar.inbound.results import RETRY_INTERVAL_SECONDS
from meshq_sidecar.inbound.settlement import UNTIL_ANSWERED

logger = logging.getLogger(__name__)

MESSAGE_ID = "unwritten-records"
PUBLISH_TIMEOUT_SECONDS = 2.0
"""Time allowed at shutdown. It fits between the default MESHQ_DRAIN_TIMEOUT and a pod's default grace period."""

Write = JobWrite | KeyWrite | CheckpointWrite | RetryBatch


async def publish_unwritten(sender: Sender, writes: Sequence[Write]) -> None:
    """Publish the writes, or log that they are lost."""
    if not writes or not sender.has_durable_queues():
        return
    encoded_writes = [msgspec.Raw(msgspec.msgpack.encode(write)) for write in writes]
    batches = split_into_batches(encoded_writes, len, MAX_UPDATES_PER_WRITE)
    if all(await asyncio.gather(*[_try_publish(sender, batch) for batch in batches])):
        logger.info("Redis is unavailable; left %d writes to another instance", len(writes))
    else:
        logger.warning("neither Redis nor the broker accepted the last %d writes; jobs may run again", len(writes))


async def _try_publish(sender: Sender, batch: Sequence[msgspec.Raw]) -> bool:
    publication = Publication(
        exchange=topology.REPLIES_EXCHANGE,
        routing_key=topology.results_routing_key(sender.service),
        body=msgspec.msgpack.encode(batch),
        message_id=MESSAGE_ID,
        kind="records",
    )
    try:
        async with asyncio.timeout(PUBLISH_TIMEOUT_SECONDS):
            outcomes = await sender.publisher.publish(publication, UNTIL_ANSWERED)
    except TimeoutError:
        return False
    return outcomes[-1] is PublishOutcome.CONFIRMED


def holds_unwritten(context: InboundContext, delivery: Delivery) -> bool:
    """Return whether a delivery is from `publish_unwritten`. Other services can publish to the results queue too."""
    return delivery.message_id == MESSAGE_ID and delivery.user_id == context.broker.user


async def store_unwritten(context: InboundContext, delivery: Delivery) -> None:
    """Make a stopped instance's writes, however long Redis is unavailable, and settle their delivery."""
    try:
        writes = msgspec.msgpack.decode(delivery.body, type=list[Write])
        await asyncio.gather(*[_write_with_retries(context, write) for write in writes])
    except asyncio.CancelledError:
        delivery.requeue()
        raise
    except Exception:  # the delivery would otherwise occupy the prefetch
        logger.exception("failed to store the last writes of a stopped instance")
    delivery.ack()


async def _write_with_retries(context: InboundContext, write: Write) -> None:
    store = context.store
    while True:
        try:
            if isinstance(write, RetryBatch):
                await context.registry.add_retries(context.identity.service, write)
            else:
                await write.apply(store)
            if isinstance(write, JobWrite) and isinstance(write.update, Accept):  # its result URL needs this record
                await store.record_accepted(write.caller, write.service, [write.job_id], PENDING_CALL_TTL_SECONDS)
            return
        except StoreFullError:  # waiting would block the results, and only they free that space
            return
        except (StoreUnavailableError, RegistryUnavailableError):
            await asyncio.sleep(RETRY_INTERVAL_SECONDS)
