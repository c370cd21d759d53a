"""Assembles a gateway: a sidecar without an app that listens on the ports in the file. A gateway is thus an ordinary
service instance, with the same health, metrics, traces, rights and drain, and its calls count for scaling.
"""

import asyncio
import logging
import ssl
from base64 import b64encode
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from meshq.adapters.http.http2 import Http2Connection
from meshq.adapters.http.server import Crowd, Guest, Server
from meshq.adapters.http.server import Limits as HttpLimits
from meshq.adapters.tls import ServerFiles, load_server_files, server_context, stamp
from meshq.core.diagnostics.findings import is_late, some
from meshq.core.ip import client_of
from meshq.core.scaling.deployment import ClusterFault
from meshq.core.traffic.limits import Memory, Unread
from meshq.gateway import config
from meshq.gateway.access import AccessGuards
from meshq.gateway.async_results import Later
from meshq.gateway.config import Sources
from meshq.gateway.forwarded_headers import Peer, within
from meshq.gateway.kube.controller import Follower, ReplicaState
from meshq.gateway.matching import ByHost
from meshq.gateway.proxy import Edge
from meshq.gateway.rate_limit import SharedRates
from meshq.gateway.rules import prepare
from meshq.interfaces import Broker, Clock, HttpHandler, HttpServer, Registry, Spans, Store
from meshq.settings import BadSettings, SettingFault, Settings
from meshq.settings.ignored import changed, log_warnings
from meshq.settings.loader import variable_of
from meshq.tasks import Tasks
from meshq_sidecar.api.listeners import PortTaken, listen_at, listen_for_admin
from meshq_sidecar.api.routes import Admin
from meshq_sidecar.app import ADMIN_LIMITS, Sidecar
from meshq_sidecar.outbound.proxy import Outbound

if TYPE_CHECKING:
    from meshq.adapters.kubernetes import Kubernetes, ServiceAccount

logger = logging.getLogger(__name__)

LOOK = 1.0
"""Seconds between checks for changes to the file and to the files that it names."""
LAST_ANSWERS = 30.0
"""Seconds that requests get to finish on a port that was removed from the file."""

UNUSED = 2.0
"""Seconds that idle connections stay open when a port closes."""
RESULT_CONCURRENCY = 512
"""Replaces MESHQ_APP_CONCURRENCY, from which the sidecar derives its prefetch for the results of `mode: async`."""
MOST_SAID = 1000
"""The longest fault text reported to the mesh, in characters."""

Greet = Callable[[int, Peer], HttpHandler]
Secure = dict[int, ssl.SSLContext]
"""Port -> the TLS context that picks a listener's certificate by SNI."""


class Place(NamedTuple):
    """A port and its protocols."""

    port: int
    secure: bool
    proxied: bool
    http2: bool = False


class Life(NamedTuple):
    """The validity period of a listener's certificate."""

    where: str
    begin: datetime
    end: datetime


class Listeners:
    """Listens on the file's ports at `addresses`; implements meshq_sidecar.api.listeners.SidecarPorts. `greet` returns
    the handler for a new connection to a port.
    """

    without_names = "a gateway answers no names"

    def __init__(
        self, addresses: Sequence[str], sources: Sources, limits: HttpLimits, memory: int, greet: Greet
    ) -> None:
        """`memory`: bytes for bodies. Raises BadSettings."""
        self._addresses = addresses
        self._wanted = _ports(sources)
        self._trusts = within(sources.config.trusted_proxies)
        self._certificates = certificates(sources)
        self._limits = limits
        # Half is for waiting requests (edge.py), a quarter for requests being read, a quarter for answers.
        self._bodies, self._unread = Memory(memory * 3 // 4), Unread(memory // 4)
        self._crowd = Crowd()
        self._greet = greet
        self._from_kubernetes = sources.config.kubernetes is not None
        self._changing = asyncio.Lock()
        self._started = False
        self._open: dict[Place, Server] = {}
        self.closed: Mapping[int, str] = {}
        """The ports that are wanted and cannot be opened, and why."""
        self._admin_server: HttpServer = Server(ADMIN_LIMITS)
        self._tasks = Tasks()

    async def open(self, settings: Settings, outbound: Outbound, admin: Admin) -> None:
        """Raises PortTaken, except for ports from Kubernetes: one team's wrong port must not stop everybody."""
        try:
            await listen_for_admin(
                self._admin_server, settings.admin_port, admin
            )  # first, so that no listener takes it
            self._started = True
            await self._listen()
            if self.closed and not self._from_kubernetes:
                raise PortTaken("; ".join(self.closed.values()))
        except PortTaken:
            await self.close(0)
            raise

    async def change(self, sources: Sources, loaded: Secure) -> None:
        """Leaves the connections to unchanged ports open."""
        async with self._changing:
            self._wanted, self._trusts = _ports(sources), within(sources.config.trusted_proxies)
            self._certificates |= loaded  # merge: a closing port still needs its certificate
            if not self._started:
                return
            for place in self._open.keys() - self._wanted:
                server = self._open.pop(place)
                server.stop_listening()  # now, because the port may be wanted with another protocol
                self._tasks.start(server.close(LAST_ANSWERS, UNUSED), f"close port {place.port}")
            await self._listen()

    async def try_again(self) -> None:
        """Retries the ports that could not be opened."""
        async with self._changing:
            if self._started and self.closed:
                await self._listen()

    async def _listen(self) -> None:
        closed = {}
        for place in sorted(self._wanted - self._open.keys()):
            try:
                await self._listen_at(place)
            except PortTaken as taken:
                closed[place.port] = str(taken)
        self.closed = closed

    async def _listen_at(self, place: Place) -> None:
        """Raises PortTaken."""
        http2 = Http2Connection if place.http2 else None
        server = self._open[place] = Server(self._limits, self._unread, self._crowd, http2)
        server.bodies = self._bodies
        tls = partial(self._certificates.__getitem__, place.port) if place.secure else None
        listen = partial(server.greet, greet=partial(self._meet, place), tls=tls, proxied=place.proxied)
        setting = "the Service's targetPort" if self._from_kubernetes else "the listener's port"
        try:
            for address in self._addresses:
                await listen_at(listen, address, place.port, setting)
        except PortTaken:
            await self._open.pop(place).close(0)
            raise

    def _meet(self, place: Place, transport: asyncio.Transport, source: str | None) -> Guest:
        """`source` is the client address from the PROXY protocol. It counts only if the peer is trusted."""
        peer = transport.get_extra_info("peername")  # None: the client has reset the connection already
        address = "" if peer is None else str(peer[0]).partition("%")[0]
        trusted = self._trusts(address)
        if source is not None and trusted:
            address = source
        # A load balancer has many clients, so the per-client connection limit does not apply to it.
        client = "" if source is None and trusted else client_of(address)
        tls = transport.get_extra_info("ssl_object")
        shown = () if tls is None else (_certificate(tls), tls.named)
        return Guest(self._greet(place.port, Peer(address, place.secure, *shown)), client)

    async def close_to_the_app(self, timeout: float) -> None:
        async with self._changing:
            self._started = False  # no port is opened any more
        await asyncio.gather(*(server.close(timeout, UNUSED) for server in self._open.values()))

    async def close(self, timeout: float) -> None:
        await asyncio.gather(self.close_to_the_app(timeout), self._admin_server.close(timeout))
        await self._tasks.close()


class _Handshake(ssl.SSLObject):
    """The server's end of a TLS connection."""

    named = ""
    """The SNI host, in lower case."""


def _certificate(tls: ssl.SSLObject) -> bytes:
    """The client's certificate as a `Client-Cert` value (RFC 9440)."""
    shown = tls.getpeercert(binary_form=True)
    return b"" if shown is None else b":%b:" % b64encode(shown)


def _ports(sources: Sources) -> set[Place]:
    return {
        Place(each.port, each.tls is not None, each.proxy_protocol, each.takes_http2)
        for each in sources.config.listeners
    }


def certificates(sources: Sources) -> Secure:
    """Raises BadSettings."""
    found: dict[int, dict[str, ssl.SSLContext]] = {}
    faults = []
    for index, listener in enumerate(sources.config.listeners):
        if listener.tls is not None:
            files = ServerFiles(*map(sources.beside, listener.tls.files))
            try:
                found.setdefault(listener.port, {})[listener.hostname] = load_server_files(files).context
            except OSError as error:
                faults.append(SettingFault(f"listeners[{index}].tls", str(error)))
    if faults:
        raise BadSettings(faults)
    newer = {listener.port for listener in sources.config.listeners if listener.takes_http2}
    return {port: _by_host(contexts, port in newer) for port, contexts in found.items()}


def lives(sources: Sources) -> list[Life]:
    """The validity periods of all listeners' certificates, earliest expiry first."""
    secure = [(each, each.tls.cert) for each in sources.config.listeners if each.tls is not None]
    if not secure:
        return []
    from meshq.kube.certificates import life  # lazy: only TLS gateways should pay for its memory

    found = []
    for listener, cert in secure:
        with suppress(OSError, ValueError):
            begin, end = life(sources.beside(cert).read_bytes())
            found.append(Life(listener.hostname or f"port {listener.port}", begin, end))
    return sorted(found, key=lambda each: each.end)


def _by_host(contexts: Mapping[str, ssl.SSLContext], http2: bool) -> ssl.SSLContext:
    """A context that picks one of `contexts` by SNI in each handshake. With `http2` it also offers h2 by ALPN."""
    hosts = ByHost(contexts)

    def choose(connection: ssl.SSLObject, name: str | None, _: ssl.SSLContext) -> int | None:
        assert isinstance(connection, _Handshake), "so says sslobject_class"
        connection.named = (name or "").lower()
        found = next(hosts.find(connection.named), None)
        if found is None:
            return ssl.ALERT_DESCRIPTION_UNRECOGNIZED_NAME
        connection.context = found
        return None

    made = server_context()
    for context in (made, *contexts.values()):
        context.set_alpn_protocols(["h2", "http/1.1"] if http2 else ["http/1.1"])
    made.sslobject_class = _Handshake
    made.sni_callback = choose
    # OpenSSL takes the CAs from the chosen context, but the verify mode from this one. All listeners of a port have the
    # same mode.
    made.verify_mode = next(iter(contexts.values())).verify_mode
    return made


def _is_pair(cert: Path, key: Path) -> bool:
    """Implements meshq.gateway.kube.controller.Fits."""
    try:
        load_server_files(ServerFiles(cert, key))
    except OSError:
        return False
    return True


SIDECAR_ONLY = (
    "api_token", "app_concurrency", "app_health", "app_host", "app_port", "app_timeout", "app_token", "dns_capture",
    "dns_port", "domain", "host_ports", "intercept", "origins", "passthrough", "port", "publish", "serves", "subscribe",
)  # fmt: skip
"""The settings that concern a sidecar's app or its loopback ports. A gateway has neither."""


class Gateway:
    """One replica. `settings` are a sidecar's, without an app; `addresses` are those to listen on. Raises BadSettings."""

    def __init__(
        self,
        sources: Sources,
        addresses: Sequence[str],
        settings: Settings,
        broker: Broker,
        registry: Registry,
        store: Store,
        clock: Clock,
        *,
        spans: Spans | None = None,
        account: "ServiceAccount | None" = None,
    ) -> None:
        """`account` is needed if the routes come from Kubernetes."""
        self._sources = sources
        # Now, and not when `_follow` begins: the file may change during the start, which takes seconds.
        self._seen = _stamps(sources.files)
        self._lives = lives(sources)
        self._account = account
        self._cluster: Kubernetes | None = None
        self._follower: Follower | None = None
        self._rates = SharedRates(store, settings.service, clock.monotonic)
        self._guards = AccessGuards(clock.monotonic, self._rates)
        self._clock = clock
        log_warnings(
            SettingFault(variable_of(name), "is ignored, because it configures a sidecar and not a gateway")
            for name in changed(settings, SIDECAR_ONLY)
        )
        self._settings = settings = replace(
            settings,
            app_port=None,
            subscribe=(),
            port=sources.config.listeners[0].port,
            app_concurrency=RESULT_CONCURRENCY,
        )
        self._memory = settings.max_memory // 2
        limits = HttpLimits(
            max_body=settings.max_body,
            max_header=settings.max_header,
            max_connections=2 * sources.config.limits.waiting,
            max_unfinished=settings.max_memory // 4,
        )
        self._listeners = Listeners(
            addresses, sources, limits, settings.max_memory, lambda port, peer: self._edge.handler(port, peer)
        )
        self.sidecar = Sidecar(settings, broker, registry, store, clock, listening=self._listeners, spans=spans)
        self._later = Later(self.sidecar.requests.outcome, broker.secret)
        self._edge = Edge(prepare(sources, self._guards), self.sidecar.caller, self._later, self._memory)
        self._allow(sources)
        self._tasks = Tasks()

    def _allow(self, sources: Sources) -> None:
        waiting = sources.config.limits.waiting
        self.sidecar.caller.waited.allow(waiting, self._memory)
        self._edge.allow(waiting)

    async def start(self) -> None:
        """Raises PortTaken, ClusterFault."""
        if self._account is not None:
            from meshq.adapters.kubernetes import Kubernetes  # saves other gateways 6 MB

            self._cluster = Kubernetes(self._account)
            self._follower = Follower(self._cluster, self._clock, self._sources, self._change, _is_pair)
            try:
                await self._follower.read()
            except ClusterFault:
                await self._cluster.close()
                raise
        await self.sidecar.start()
        if self._follower is not None:
            self._follower.start(self._mesh)
        self._tasks.start(self._follow(), "follow the file")

    async def drain(self) -> None:
        await self.sidecar.drain()

    async def stop(self) -> None:
        await self._tasks.close()
        if self._follower is not None:
            await self._follower.close()
        if self._cluster is not None:
            await self._cluster.close()
        await self.sidecar.stop()
        await self._rates.close()
        await self._later.close()

    async def _change(self, sources: Sources) -> None:
        """Applies a new configuration, with the slow parts in a thread. Raises BadSettings."""
        loaded = await asyncio.to_thread(certificates, sources)
        self._edge.rules = await asyncio.to_thread(prepare, sources, self._guards)
        self._lives = await asyncio.to_thread(lives, sources)
        self._allow(sources)
        await self._listeners.change(sources, loaded)

    def _mesh(self) -> ReplicaState:
        """The ready gateway with the lowest id writes statuses. One that is missing from its own picture never does,
        because that picture is wrong.
        """
        services, settings = self.sidecar.pictures.picture.services, self._settings
        own = services.get(settings.service)
        writes = own is not None and own.first_ready() == settings.instance
        return ReplicaState(frozenset(services), self._listeners.closed, writes)

    def _late(self) -> str:
        """A warning about the certificates that are overdue for renewal; "" for none."""
        now = datetime.fromtimestamp(self._clock.mesh_ms() / 1000, UTC)
        late = [f"{where} (until {end:%Y-%m-%d})" for where, begin, end in self._lives if is_late(begin, end, now)]
        return f"renew the certificates of {some(late)}" if late else ""

    def _tell(self, *given: str) -> None:
        """Reports this gateway's faults to the mesh, for `meshq check` and the dashboard."""
        faults, pictures = [*given, *self._listeners.closed.values()], self.sidecar.pictures
        if pictures.pictured and (unknown := self._edge.rules.services - pictures.picture.services.keys()):
            faults.append(f"routes lead to services that the mesh has never seen: {some(sorted(unknown))}")
        said = "; ".join(filter(None, faults))[:MOST_SAID]
        if said != self.sidecar.registration.instance.metadata.get("fault", ""):
            self.sidecar.registration.describe({"fault": said} if said else {})

    async def _follow(self) -> None:
        """Reloads the file when it changes. If the new file is faulty, reports why and keeps the old configuration."""
        file, files, seen, said = self._sources.file, self._sources.files, self._seen, ""
        closed: Mapping[int, str] = {}
        late = ""
        while True:
            await asyncio.sleep(LOOK)
            for keys in self._guards.due:
                await asyncio.to_thread(keys.renew)
            await self._listeners.try_again()
            for port, why in self._listeners.closed.items():
                if closed.get(port) != why:
                    logger.error("%s; trying again", why)
            closed = self._listeners.closed
            before, late = late, self._late()
            if late and late != before:
                logger.warning("%s", late)
            self._tell(said and f"{file} has changed and is not used: {said}", late)
            now = _stamps(files)
            if now == seen:
                continue
            try:
                sources = await asyncio.to_thread(config.read, file)
                files = sources.files
                fault = ""
                if (sources.config.kubernetes is None) is not (self._follower is None):
                    fault = "`kubernetes` was added or removed, which needs a restart"
                elif self._follower is not None:
                    self._follower.use_file(sources)
                else:
                    await self._change(sources)
            except BadSettings as bad:
                fault = "; ".join(map(str, bad.faults))
            seen = {each: now.get(each) or stamp(each) for each in files}
            if fault and fault != said:
                logger.error("%s has changed and is not used: %s", file, fault)
            elif not fault:
                logger.info("%s has changed and is used", file)
            said = fault


def _stamps(files: Sequence[Path]) -> dict[Path, object]:
    return {file: stamp(file) for file in files}
