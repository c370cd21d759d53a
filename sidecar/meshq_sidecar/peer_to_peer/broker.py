"""A wrapper around the broker that sends messages between two sidecars' reply queues over a peer connection.

A connection is only a shortcut. Without one, the same message crosses the broker. Nothing is retried here, because the
call protocol already recovers from the loss of any message except a cancellation, which therefore crosses the broker.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from meshq.core.protocol.introductions import (
    CORRELATION_ID,
    ConnectionRequest,
    Invitation,
    Renewal,
    decode_introduction,
)
from meshq.core.protocol.message_codec import CONTENT_TYPE
from meshq.core.protocol.topology import (
    CALLS_EXCHANGE,
    REPLIES_EXCHANGE,
    inbox_routing_key,
    parse_instance_routing_key,
)
from meshq.core.protocol.wire import DecodeError
from meshq.core.registry.instances import EMPTY_SNAPSHOT, Snapshot
from meshq.core.registry.peer_problems import PeerProblem
from meshq.interfaces import Broker, BrokerState, Delivery, Metrics, Publication, ReplyHandler
from meshq.runtime.tasks import BackgroundTasks, run_with_timeout
from meshq.settings import Settings
from meshq_sidecar.peer_to_peer.connector import PeerConnector
from meshq_sidecar.peer_to_peer.listener import PeerListener
from meshq_sidecar.peer_to_peer.session import Session
from meshq_sidecar.peer_to_peer.table import SessionTable

CLOSE_TIMEOUT_SECONDS = 1.0
FALLBACK_SECONDS = 5.0
"""The time in which a caller gives up a silent connection (3 s), and probes its calls through the broker."""


class PeerBroker:
    """A `Broker`, and the `ReplyHandler` of the broker that it wraps. Only `send` ever bypasses that broker.

    Args:
        broker: The broker to wrap.
        settings: The sidecar's configuration.
        metrics: Exports the number of connections and of their messages.
        accepts_caller: Returns whether this instance may serve, and reply to, the sender of a delivery.
    """

    def __init__(
        self, broker: Broker, settings: Settings, metrics: Metrics, accepts_caller: Callable[[Delivery], bool]
    ) -> None:
        self.user = broker.user
        self._broker = broker
        self._service = settings.service
        self._metrics = metrics
        self._accepts_caller = accepts_caller
        self._handler: ReplyHandler
        self._tasks = BackgroundTasks()
        self._sessions = SessionTable(settings.service, broker, self._on_peer_delivery)
        self._listener = PeerListener(settings, self._sessions, self._tasks)
        self._connector = PeerConnector(self._sessions, self._tasks)
        self._message_counts = {"sent": 0, "received": 0}
        self._fallback_ends_at: float | None = None
        """The event loop's time by which all callers use the broker again; None until the drain begins."""
        broker.on_state_change(self._on_broker_state)
        metrics.register_gauge(
            "peer_connections",
            "Open connections to and from other sidecars (peerToPeer)",
            lambda: sum(session.is_open for session in self._sessions),
        )
        metrics.register_counters(
            "peer_messages",
            "Messages that bypassed the broker on a peer connection, by direction: sent or received",
            "direction",
            lambda: self._message_counts,
        )

    @property
    def listener_problem(self) -> PeerProblem | None:
        """Why this instance accepts no peer connections, although its service has `peerToPeer`."""
        return self._listener.problem

    @property
    def caller_problems(self) -> Mapping[str, PeerProblem]:
        """For each called service with `peerToPeer`, why a recent attempt to connect has failed, if one has."""
        return self._connector.failures.get_problems()

    def on_snapshot(self, snapshot: Snapshot) -> None:
        """Follow the route policies."""
        self._connector.on_snapshot(snapshot)
        enabled_services = self._connector.enabled_services
        self._listener.set_enabled(self._service in enabled_services and self._fallback_ends_at is None)
        for session in self._sessions:
            called_service = self._service if session.peer.is_caller else session.peer.service
            if called_service not in enabled_services:
                session.end()

    def begin_drain(self) -> None:
        """Move this instance's callers to the broker. Its own calls keep their connections."""
        self._listener.set_enabled(False)
        ended_at = self._listener.last_session_ended_at
        for session in self._sessions:
            if session.peer.is_caller:
                session.end()
                ended_at = asyncio.get_running_loop().time()
        self._fallback_ends_at = ended_at + FALLBACK_SECONDS

    async def wait_for_fallback(self, deadline: float) -> None:
        """After `begin_drain`, give callers time to recover what a connection has lost, until the loop time `deadline`.

        Only this instance knows whether such a call has started. Even an orderly close does not prove that its replies
        have arrived, because a caller also closes a connection that has become silent.
        """
        assert self._fallback_ends_at is not None
        remaining_seconds = min(self._fallback_ends_at, deadline) - asyncio.get_running_loop().time()
        if remaining_seconds > 0:
            await asyncio.sleep(remaining_seconds)

    def _on_broker_state(self, state: BrokerState) -> None:
        # Callers fail over or pass through when the broker is lost, and must not find that only some calls work.
        if not state.can_publish:
            self._end_sessions()

    def _end_sessions(self) -> None:
        for session in self._sessions:
            session.end()

    # --- the broker ---------------------------------------------------------------------------------------------------

    def __getattr__(self, name: str) -> Any:
        return getattr(self._broker, name)

    @property
    def reply_to(self) -> str:  # `__getattr__` would be slow for every call
        return self._broker.reply_to

    @property
    def max_message_bytes(self) -> int | None:
        return self._broker.max_message_bytes

    def accepts_size(self, size: int) -> bool:
        return self._broker.accepts_size(size)

    def open_reply_queue(
        self, service: str, instance: str, handler: ReplyHandler, call_keys: Sequence[str] = ()
    ) -> None:
        self._handler = handler
        self._broker.open_reply_queue(service, instance, self, call_keys)

    def send(self, publication: Publication) -> bool:
        if self._connector.enabled_services and publication.native_properties is None and not publication.needs_broker:
            session = self._select_session(publication)
            if session is not None and session.try_send(publication):
                self._message_counts["sent"] += 1
                return True
        return self._broker.send(publication)

    def _select_session(self, publication: Publication) -> Session | None:
        """Return the session with the message's recipient. Without one, count the message toward opening one."""
        if publication.exchange == REPLIES_EXCHANGE:
            return self._sessions.by_destination.get(publication.destination)
        recipient = parse_instance_routing_key(publication.routing_key)
        if publication.exchange != CALLS_EXCHANGE or recipient is None:
            return None
        session = self._sessions.by_destination.get((CALLS_EXCHANGE, inbox_routing_key(*recipient)))
        if session is None:
            self._connector.count_message(*recipient)
        return session

    async def close(self) -> None:
        """Read the connections to their end first, so that the calls in transit are returned through the broker."""
        self.on_snapshot(EMPTY_SNAPSHOT)
        await run_with_timeout(self._tasks.join(), CLOSE_TIMEOUT_SECONDS)
        await self._tasks.close()
        await self._broker.close()

    # --- the reply handler --------------------------------------------------------------------------------------------

    def on_reply(self, delivery: Delivery) -> None:
        if delivery.correlation_id == CORRELATION_ID and delivery.content_type == CONTENT_TYPE:
            self._on_introduction(delivery)
        else:
            self._handler.on_reply(delivery)

    def _on_introduction(self, delivery: Delivery) -> None:
        try:
            frame = decode_introduction(delivery.body)
        except DecodeError:
            self._metrics.count("undecodable")
            return
        exchange, routing_key = delivery.published_to
        if exchange == CALLS_EXCHANGE:
            # A route lookup reaches this queue too, with a key that does not show the permission to call.
            is_call_key = parse_instance_routing_key(routing_key) is not None
            if not (is_call_key and self._accepts_caller(delivery)):
                return
        match frame:
            case ConnectionRequest():
                self._listener.on_request(frame, delivery)
            case Invitation() if session := self._sessions.find(frame.connection_id, delivery):
                self._connector.on_invitation(session, frame)
            case Renewal() if session := self._sessions.find(frame.connection_id, delivery):
                session.on_renewal(frame)

    def _on_peer_delivery(self, delivery: Delivery) -> None:
        self._message_counts["received"] += 1
        self._handler.on_reply(delivery)

    def on_replies_lost(self) -> None:
        self._end_sessions()  # they stand for the old reply address
        self._handler.on_replies_lost()

    def on_sends_lost(self) -> None:
        self._handler.on_sends_lost()

    def on_unroutable(self, message_id: str) -> None:
        self._handler.on_unroutable(message_id)

    def on_unconfirmed(self, message_id: str) -> None:
        self._handler.on_unconfirmed(message_id)

    def on_rejected(self, exchange: str, routing_key: str, reason: str) -> None:
        self._handler.on_rejected(exchange, routing_key, reason)
