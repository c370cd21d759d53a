"""The caller's end of peer connections: it finds the instances that it calls often, and connects to them."""

import asyncio
import logging
import math
import secrets
from collections import Counter
from contextlib import ExitStack, suppress
from functools import partial

from meshq.core.http.ip import is_forbidden_backend_address, parse_ip_address
from meshq.core.names import format_service
from meshq.core.protocol.introductions import CONNECTION_ID_BYTES, ConnectionRequest, Invitation
from meshq.core.protocol.topology import CALLS_EXCHANGE, inbox_routing_key
from meshq.core.registry.instances import EMPTY_SNAPSHOT, Instance, InstanceState, Snapshot
from meshq.core.registry.peer_problems import PeerProblem
from meshq.runtime.tasks import BackgroundTasks, resolve_future
from meshq_sidecar.peer_to_peer import tls
from meshq_sidecar.peer_to_peer.connection import PeerConnection
from meshq_sidecar.peer_to_peer.failures import ConnectionFailures
from meshq_sidecar.peer_to_peer.session import BUSY_MESSAGES, BUSY_SECONDS, HANDSHAKE_SECONDS, Peer, Session
from meshq_sidecar.peer_to_peer.table import SessionTable

logger = logging.getLogger(__name__)


class PeerConnector:
    """Opens a connection to each busy instance of the services with `peerToPeer`. Its sessions run in `tasks`."""

    def __init__(self, sessions: SessionTable, tasks: BackgroundTasks) -> None:
        self.enabled_services: frozenset[str] = frozenset()
        self.failures = ConnectionFailures()
        self._sessions = sessions
        self._tasks = tasks
        self._snapshot = EMPTY_SNAPSHOT
        self._message_counts: Counter[tuple[str, int]] = Counter()
        self._counts_expire_at = -math.inf
        self._invitations: dict[Session, asyncio.Future[Invitation]] = {}

    def on_snapshot(self, snapshot: Snapshot) -> None:
        self._snapshot = snapshot
        self.enabled_services = frozenset(name for name, policy in snapshot.policies.items() if policy.peer_to_peer)
        self.failures.on_snapshot(snapshot)

    def count_message(self, service: str, inbox: int) -> None:
        """Count a message to an instance that has no session. This connects at most once per `BUSY_SECONDS`."""
        if service not in self.enabled_services:
            return
        now = asyncio.get_running_loop().time()
        if now >= self._counts_expire_at:
            self._message_counts.clear()
            self._counts_expire_at = now + BUSY_SECONDS
        self._message_counts[service, inbox] += 1
        if self._message_counts[service, inbox] == BUSY_MESSAGES and service in self._snapshot.services:
            for instance in self._snapshot.services[service].instances:
                if instance.inbox == inbox and instance.state is InstanceState.READY:
                    self._start_session(instance)

    def on_invitation(self, session: Session, invitation: Invitation) -> None:
        if session in self._invitations:
            session.peer_challenge = invitation.challenge
            resolve_future(self._invitations[session], invitation)

    def _start_session(self, instance: Instance) -> None:
        service = instance.service
        if not tls.IS_SUPPORTED:
            self._report(instance, PeerProblem.UNSUPPORTED, "this sidecar's TLS library lacks pre-shared keys")
            return
        peer = Peer(
            service=service,
            user=self._sessions.get_user(service),
            reply_to="",
            destination=(CALLS_EXCHANGE, inbox_routing_key(service, instance.inbox)),
        )
        session = self._sessions.try_add(secrets.token_bytes(CONNECTION_ID_BYTES), peer)
        if session is None:
            self._report(instance, PeerProblem.CONNECTION_LIMIT, "this sidecar has too many peer connections")
        else:
            self._tasks.start(self._run_session(session, instance), "use a peer connection")

    async def _run_session(self, session: Session, instance: Instance) -> None:
        loop = asyncio.get_running_loop()
        with ExitStack() as cleanup:
            cleanup.callback(self._sessions.remove, session)
            invitation = await self._request_invitation(session)
            if invitation is None:
                self._report(instance, PeerProblem.NOT_INVITED, f"instance {instance.id} sent no invitation")
                return
            try:
                async with asyncio.timeout(HANDSHAKE_SECONDS):
                    create_connection = partial(PeerConnection, self._sessions.buffers)
                    _, connection = await loop.create_connection(
                        create_connection, _get_host(instance), invitation.port
                    )
                    cleanup.callback(connection.abort)
                    connection.send_connection_id(session.connection_id)
                    await connection.shake_hands(invitation.key, is_server=False)
            except OSError as error:
                cause = f"port {invitation.port} of instance {instance.id} is unreachable ({str(error) or 'timed out'})"
                self._report(instance, PeerProblem.UNREACHABLE, cause)
                return
            self.failures.discard(instance)
            await session.run(connection)

    async def _request_invitation(self, session: Session) -> Invitation | None:
        self._invitations[session] = asyncio.get_running_loop().create_future()
        try:
            session.send_through_broker(
                ConnectionRequest(connection_id=session.connection_id, challenge=session.create_challenge())
            )
            async with asyncio.timeout(HANDSHAKE_SECONDS):
                return await self._invitations[session]
        except TimeoutError:
            return None
        finally:
            del self._invitations[session]

    def _report(self, instance: Instance, problem: PeerProblem, cause: str) -> None:
        service = instance.service
        if service in self.enabled_services and self.failures.add(instance, problem):
            logger.warning(
                "failed to open a peer connection to %s: %s; using the broker", format_service(service), cause
            )


def _get_host(instance: Instance) -> str:
    """Return the instance's registered IP address. Raise `OSError` if it is one that no sidecar can have."""
    with suppress(ValueError):
        host = str(parse_ip_address(instance.address))
        if not is_forbidden_backend_address(host):
            return host
    raise OSError(f"its registered address {instance.address!r} is invalid")
