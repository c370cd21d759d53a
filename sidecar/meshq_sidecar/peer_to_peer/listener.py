"""The called instance's end of peer connections: it invites callers, and accepts their connections."""

import asyncio
import errno
import logging
import math
import secrets
from contextlib import ExitStack, suppress
from functools import partial

from meshq.core.protocol.introductions import KEY_BYTES, ConnectionRequest, Invitation
from meshq.core.protocol.topology import REPLIES_EXCHANGE, parse_reply_service, results_routing_key
from meshq.core.registry.peer_problems import PeerProblem
from meshq.http.acceptor import PendingHandshakes
from meshq.http.sockets import ALL_ADDRESSES, list_bind_addresses
from meshq.interfaces import Delivery
from meshq.runtime.tasks import BackgroundTasks
from meshq.settings import Settings
from meshq_sidecar.peer_to_peer import tls
from meshq_sidecar.peer_to_peer.connection import PeerConnection
from meshq_sidecar.peer_to_peer.session import BUSY_SECONDS, HANDSHAKE_SECONDS, Peer, Session
from meshq_sidecar.peer_to_peer.table import SessionTable

logger = logging.getLogger(__name__)

MAX_ANONYMOUS_CONNECTIONS = 64
"""The limit for connections that have not sent their connection ID yet. No TLS handshake starts without a valid one."""


class PeerListener:
    """Keeps the peer port open while it is enabled. Its sessions run in `tasks`."""

    def __init__(self, settings: Settings, sessions: SessionTable, tasks: BackgroundTasks) -> None:
        self.problem: PeerProblem | None = None
        """Why the port is closed although it is enabled."""
        self.last_session_ended_at = -math.inf
        """The event loop's time at which a caller's connection was last closed."""
        self._settings = settings
        self._sessions = sessions
        self._tasks = tasks
        self._listen_task: asyncio.Task[None] | None = None
        self._open_port: int | None = None
        self._anonymous_connections = PendingHandshakes(MAX_ANONYMOUS_CONNECTIONS)
        self._expected_connections: dict[bytes, asyncio.Future[PeerConnection]] = {}
        """By connection ID."""

    def set_enabled(self, is_enabled: bool) -> None:
        if is_enabled and self._listen_task is None:
            self._listen_task = self._tasks.start(self._keep_listening(), "listen for peer connections")
        elif not is_enabled and self._listen_task is not None:
            self._listen_task.cancel()
            self._listen_task = None
            self._open_port = None
            self.problem = None

    async def _keep_listening(self) -> None:
        if not tls.IS_SUPPORTED:
            logger.warning("the TLS library lacks pre-shared keys; calls to this instance cross the broker")
            self.problem = PeerProblem.UNSUPPORTED
            return
        while True:
            try:
                await self._listen()
            except OSError as error:
                if self.problem is None:
                    logger.warning(
                        "cannot listen for peer connections on port %d: %s; calls to this instance cross the broker. "
                        "Set MESHQ_PEER_PORT to a free port",
                        self._settings.peer_port,
                        error.strerror or error,
                    )
                self.problem = PeerProblem.PORT_UNAVAILABLE
            await asyncio.sleep(BUSY_SECONDS)

    async def _listen(self) -> None:
        """Listen until this task is cancelled. Raise `OSError` if the port cannot be opened."""
        settings = self._settings
        port = settings.peer_port
        if port in (settings.app_port, settings.app_grpc_port, *settings.pod_ports.values()):
            raise OSError(errno.EADDRINUSE, "the app uses that port")  # it may not have bound it yet
        loop = asyncio.get_running_loop()
        create_connection = partial(PeerConnection, self._sessions.buffers, self._on_connection)
        with ExitStack() as servers:
            for host in list_bind_addresses(ALL_ADDRESSES):
                server = await loop.create_server(create_connection, host, port)
                servers.callback(server.close)
                port = server.sockets[0].getsockname()[1]
            logger.info("listening for peer connections on port %d", port)
            self._open_port = port
            self.problem = None
            await loop.create_future()

    def on_request(self, request: ConnectionRequest, delivery: Delivery) -> None:
        """Invite the caller, if the broker has vouched for its reply address."""
        connection_id = request.connection_id
        reply_to = delivery.reply_to
        service = parse_reply_service(reply_to)
        is_instance_address = service != "" and reply_to != results_routing_key(service)
        if self._open_port is None or not is_instance_address or connection_id in self._expected_connections:
            return
        peer = Peer(
            service=service,
            user=self._sessions.get_user(service),
            reply_to=reply_to,
            destination=(REPLIES_EXCHANGE, reply_to),
        )
        if peer.has_sent(delivery) and (session := self._sessions.try_add(connection_id, peer)):
            session.peer_challenge = request.challenge
            self._expected_connections[connection_id] = asyncio.get_running_loop().create_future()
            self._tasks.start(self._run_session(session, self._open_port), "serve a peer connection")

    async def _run_session(self, session: Session, port: int) -> None:
        key = secrets.token_bytes(KEY_BYTES)
        arrival = self._expected_connections[session.connection_id]
        try:
            invitation = Invitation(
                connection_id=session.connection_id, challenge=session.create_challenge(), port=port, key=key
            )
            session.send_through_broker(invitation)
            async with asyncio.timeout(HANDSHAKE_SECONDS):
                connection = await arrival
                await connection.shake_hands(key, is_server=True)
            await session.run(connection)
            self.last_session_ended_at = asyncio.get_running_loop().time()
        except OSError as error:  # the caller reports it
            logger.debug("failed to accept a peer connection from %s: %r", session.peer.service, error)
        finally:
            del self._expected_connections[session.connection_id]
            self._sessions.remove(session)
            if arrival.done() and not arrival.cancelled():
                arrival.result().abort()

    def _on_connection(self, connection: PeerConnection) -> None:
        if not connection.peer_host:  # it was reset before it was accepted, and could not be evicted by its address
            connection.abort()
            return
        task = self._tasks.start(self._identify(connection), "identify a peer connection")
        # The task can be cancelled before it starts, and then could not close the connection itself.
        task.add_done_callback(lambda task: connection.abort() if task.cancelled() else None)
        self._anonymous_connections.add(task, connection.peer_host)

    async def _identify(self, connection: PeerConnection) -> None:
        """Pass a connection to the session that awaits its connection ID. A connection ID works only once."""
        arrival = None
        with suppress(OSError):
            async with asyncio.timeout(HANDSHAKE_SECONDS):
                arrival = self._expected_connections.get(await connection.read_connection_id())
        if arrival is None or arrival.done():
            connection.abort()
        else:
            arrival.set_result(connection)
