"""Detects a broker node that has lost the cluster's majority, and finds a connection to another node.

With Khepri, the default metadata store since RabbitMQ 4.2, such a node keeps its clients, and responds to heartbeats and
queries. All of its quorum queues have stopped, but to a consumer they only look empty. Only a write reveals this, so
the node check deletes an exchange that does not exist, which needs a majority and changes nothing.

Bindings are cheaper writes, but if a leader change loses one, RabbitMQ closes the connection. It ignores the loss of a
deletion's first write. A publisher confirm is no alternative, because an alarm blocks any connection that publishes.

A connection is given up only for one that has passed the check, so a cluster that is slow as a whole keeps its clients.
"""

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable
from typing import Any

import pika.exceptions

from meshq.broker.rabbitmq.channel import Channel, ChannelClosedError
from meshq.broker.rabbitmq.connection import FastConnection
from meshq.broker.rabbitmq.topology import parse_rabbitmq_version
from meshq.core.backoff import iter_backoff
from meshq.core.protocol.topology import NAME_PREFIX
from meshq.runtime.tasks import wait_for_event

logger = logging.getLogger(__name__)

FIRST_VERSION_WITH_KHEPRI = (4, 0)
CHECK_INTERVAL_SECONDS = 20.0
"""The longest interval that keeps detection, which takes two timeouts, within 30 s.

A check costs a three-node cluster 6 to 12 ms of CPU time.
"""
CHECK_TIMEOUT_SECONDS = 3.0
INITIAL_BACKOFF_SECONDS = 0.25
"""Start of the exponential backoff between the attempts to find another node."""


class NodeCheck:
    """Checks the node of one connection.

    Args:
        connection: A connection that has not published yet.
        user: The broker user. A service's user may configure only names with its own prefix.
        connect: Opens a connection to the next host. Behind a load balancer, that may be the same node.
    """

    def __init__(self, connection: FastConnection, user: str, connect: Callable[[], Awaitable[FastConnection]]) -> None:
        self._connection = connection
        self._exchange = f"{NAME_PREFIX}{user}.node-check"
        self._connect = connect
        self._response_event = asyncio.Event()
        """Set once the node has responded to a check of the current round, however late."""
        self._is_blocked = False
        """Whether the broker has stopped reading the connection because of an alarm, which applies to all nodes."""
        self._is_permitted = True
        connection.add_on_connection_blocked_callback(self._on_alarm)
        connection.add_on_connection_unblocked_callback(self._on_alarm)

    async def wait_for_replacement(self, checks_at_once: bool) -> FastConnection:
        """Wait until this node fails the check while another passes it, and return a connection to the other one.

        Raises:
            ChannelClosedError: The connection closed.
        """
        may_use_khepri = parse_rabbitmq_version(self._connection.server_properties) >= FIRST_VERSION_WITH_KHEPRI
        delay = 0.0 if checks_at_once else CHECK_INTERVAL_SECONDS
        while True:
            await asyncio.sleep(delay * random.uniform(0.9, 1.0))
            delay = CHECK_INTERVAL_SECONDS
            self._response_event.clear()
            if may_use_khepri and self._is_permitted and await self._is_failing():
                replacement = await self._find_replacement()
                if replacement is not None:
                    return replacement

    async def _find_replacement(self) -> FastConnection | None:
        """Return a connection to a working node, or None if the current node works after all."""
        delays = iter_backoff(INITIAL_BACKOFF_SECONDS, CHECK_INTERVAL_SECONDS)
        while (candidate := await self._try_next_host()) is None:
            if await wait_for_event(self._response_event, next(delays)):
                return None
        is_needed = False
        try:
            is_needed = await self._is_failing()  # the first check may have gone to a leader that was just lost
        finally:
            if not is_needed and candidate.is_open:
                candidate.close()
        return candidate if is_needed else None

    async def _try_next_host(self) -> FastConnection | None:
        """Return a new connection if it passes the check."""
        candidate = None
        try:
            async with asyncio.timeout(CHECK_TIMEOUT_SECONDS):
                candidate = await self._connect()
                channel = await Channel.open(candidate)
                await channel.call(channel.pika_channel.exchange_delete, exchange=self._exchange)
        except BaseException as error:
            if candidate is not None:
                candidate.abort()
            if isinstance(error, OSError | ChannelClosedError | pika.exceptions.AMQPError):
                return None
            raise
        channel.close()
        return candidate

    async def _is_failing(self) -> bool:
        if self._is_blocked:
            return False
        try:
            # The check's timeout starts afterwards, so that a backlog of published messages does not count as a failure.
            channel = await Channel.open(self._connection)
        except TimeoutError:
            return not self._response_event.is_set()

        def on_response(_: object) -> None:
            self._response_event.set()
            channel.close()

        channel.on_closed_by_broker = self._on_denied
        if channel.pika_channel.is_open:
            channel.pika_channel.exchange_delete(self._exchange, callback=on_response)
        return not await wait_for_event(self._response_event, CHECK_TIMEOUT_SECONDS)

    def _on_alarm(self, _: object, frame: Any) -> None:
        self._is_blocked = isinstance(frame.method, pika.spec.Connection.Blocked)
        self._response_event.set()

    def _on_denied(self) -> None:
        logger.warning(
            "cannot detect a broker node without a majority: grant the broker user the configure permission on %s",
            self._exchange,
        )
        self._is_permitted = False
        self._response_event.set()
