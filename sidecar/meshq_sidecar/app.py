"""Puts one sidecar together."""

import asyncio
import logging
import os
import random
from collections.abc import Callable
from functools import partial
from itertools import chain
from typing import Any

from meshq.adapters import factory as choose
from meshq.adapters.http.client import LOCALHOST, Client
from meshq.adapters.http.probe import probe
from meshq.adapters.http.server import Limits as HttpLimits
from meshq.adapters.http.server import Server
from meshq.adapters.metrics import CONTENT_TYPE, PrometheusMetrics
from meshq.adapters.snapshot_cache import PictureFile, cache_folder
from meshq.core import names
from meshq.core.protocol.topology import is_partition
from meshq.core.registry.instances import Load, Snapshot, State
from meshq.core.registry.load_reports import Report, Unready, bounded
from meshq.core.traffic.adaptive_concurrency import FIRST, Pace
from meshq.core.traffic.limits import Unread
from meshq.core.traffic.routing import awaited
from meshq.dns.resolv import DNS_PORT, upstream
from meshq.dns.server import DnsServer, system_resolv_conf
from meshq.interfaces import Broker, BrokerState, Clock, Registry, Spans, Store
from meshq.messaging.activator import Waking
from meshq.messaging.caller import Caller
from meshq.messaging.durable_publisher import Handover
from meshq.messaging.events import Publishing
from meshq.messaging.sender import Backlog, Sender
from meshq.settings import Settings
from meshq.tasks import Tasks, in_time
from meshq_sidecar.api import access_log
from meshq_sidecar.api.debug import Questions, TapApi, TraceApi
from meshq_sidecar.api.listeners import Listening, SidecarPorts, has_ipv6_loopback
from meshq_sidecar.api.requests import Requests
from meshq_sidecar.api.routes import Admin, OwnApi
from meshq_sidecar.api.services import ServicesApi
from meshq_sidecar.api.status import SelfApi, SidecarStatus
from meshq_sidecar.api.subscriptions import SubscriptionsApi
from meshq_sidecar.drain import Drain
from meshq_sidecar.inbound.app_client import LocalApp
from meshq_sidecar.inbound.capacity import CALLS_AHEAD, Capacity, Easing, prefetch_of
from meshq_sidecar.inbound.durable import DurableMessages
from meshq_sidecar.inbound.idempotency import LEASE_MARGIN, OncePerKey
from meshq_sidecar.inbound.job import Identity, Intake, OwnPolicy
from meshq_sidecar.inbound.links import Links
from meshq_sidecar.inbound.pipeline import Common
from meshq_sidecar.inbound.queues import OwnQueues
from meshq_sidecar.inbound.request_reply import IncomingCalls
from meshq_sidecar.inbound.results import Results
from meshq_sidecar.inbound.settlement import Settler
from meshq_sidecar.inbound.shovel import EndedMajors
from meshq_sidecar.membership.health import AppHealth, Probed
from meshq_sidecar.membership.membership import Membership
from meshq_sidecar.outbound.passthrough import PassThrough
from meshq_sidecar.outbound.proxy import Outbound
from meshq_sidecar.outbound.resolver import Naming, zone_of
from meshq_sidecar.outbound.spool_forwarder import SpoolForwarder
from meshq_sidecar.subscriptions.manager import Subscriptions
from meshq_sidecar.subscriptions.orphans import Leftovers

logger = logging.getLogger(__name__)

ADMIN_LIMITS = HttpLimits(max_body=1, body_grace=0.0, max_connections=64, max_pipelined=1, idle_timeout=5.0)
"""Every pod can reach the admin port, so it takes few connections, one request at a time on each and no bodies, and
closes unused connections soon."""
PROBE_TIMEOUT = 2.0
LAST_ANSWERS = 1.0
"""The least number of seconds that a stopping sidecar waits for answers to its app."""
LEAVE_TIMEOUT = 0.5
"""Seconds to deregister. If it takes longer, the mesh finds out when the lease ends."""
TOO_MANY_REQUESTS = 429


class Sidecar:
    """One sidecar. Use `start`, then `drain` and `stop`. `settings.instance` must be set. `listening` None: it opens
    its own ports. `chance` returns numbers from 0 to 1, which spread retries. Raises
    meshq.adapters.lock.Unusable."""

    def __init__(
        self,
        settings: Settings,
        broker: Broker,
        registry: Registry,
        store: Store,
        clock: Clock,
        *,
        listening: SidecarPorts | None = None,
        chance: Callable[[], float] = random.random,
        spans: Spans | None = None,
    ) -> None:
        self.settings = settings
        self._spans = spans
        self._broker = broker
        self._registry = registry
        self._store = store
        self._clock = clock
        self._chance = chance
        self.metrics = PrometheusMetrics()
        self._tasks = Tasks()
        self._identity = Identity(settings.service, settings.service_version, settings.instance)
        self._own_topic = names.topic(settings.service, settings.service_version.major)
        self._majors = settings.majors_of_link
        self._topics = tuple(names.topic(settings.service, major) for major in self._majors)
        self._serves = asyncio.Event()
        """Set once the app takes messages: from the start if it has a port, otherwise by its first link that serves."""
        if settings.app_port is not None:
            self._serves.set()
        self._proves = broker.user == settings.service

        self._membership = Membership(
            settings,
            registry,
            clock,
            _picture_file(settings),
            start=self._consume,
            stop=self._consume_none,
            drain=lambda: self._drain.begin(),
            load=self._load,
            report=self._report,
        )
        self.pictures = self._membership.pictures
        self._services = ServicesApi()
        self.pictures.on_change(self._services.see)
        self.registration = self._membership.registration
        self._make_naming()
        self._make_outgoing()
        self._make_incoming()
        self._make_subscriptions()
        self._make_status()
        self._make_interface(listening)

        self._was_publishing = False
        broker.on_state(self._count_reconnects)
        self._status.measure(self.metrics)

    def _make_naming(self) -> None:
        settings, resolv_conf = self.settings, system_resolv_conf()
        zone = zone_of(settings, resolv_conf.search, v6=has_ipv6_loopback())
        self._resolvers = upstream(resolv_conf.servers, settings.dns_port)
        resolvers = [(server, DNS_PORT) for server in self._resolvers]
        self._naming = Naming(zone, lambda: self.pictures.picture, settings.service)
        self._name_server = DnsServer(zone, lambda: self.pictures.picture, resolvers, self._clock)

    def _make_outgoing(self) -> None:
        settings, broker, clock, metrics = self.settings, self._broker, self._clock, self.metrics
        self._backlog = Backlog(broker, self.pictures)
        self.requests = Requests(self._store, settings.service)
        self.spool = choose.spool(settings.spool_dir, settings.spool_limit)
        self._forwarder = (
            None
            if self.spool is None
            else SpoolForwarder(self.spool, broker, clock, metrics, self._own_topic, str(self._identity))
        )
        wake = self._wake = Waking(self._registry, clock, self._tasks).wake
        self.pictures.on_change(self._wake_awaited)
        usage = self._membership.usage
        self._sender = sender = Sender(
            settings.service, settings.instance, broker, self.pictures, clock, metrics, self._backlog, usage
        )
        sender.spans = self._spans
        if settings.access_log:
            sender.journal.listeners.append(access_log.write)
        self._handover = Handover(broker, clock, sender.denials, self._forwarder, always_spool=settings.ack == "spool")
        self.caller = Caller(
            sender,
            self._handover,
            self._tasks,
            accepted=self.requests.accepted,
            wake=wake,
            has_app=settings.app_port is not None,
            workers=settings.call,
            max_answer=settings.max_body,
            durable=settings.durable,
        )

    def _make_local_app(self) -> None:
        settings, most, port = self.settings, self.settings.app_concurrency, self.settings.app_port
        client = (
            None
            if port is None
            else Client(
                LOCALHOST, port, max_response=settings.max_body, max_header=settings.max_header, max_connections=most
            )
        )
        self._unread = Unread(settings.max_memory // 4)
        self._client = client
        self._app = Links(client, settings.max_body, self._on_links, self._unread)
        self._local = LocalApp(
            self._app, self._clock, self.metrics, most, settings.app_timeout, settings.app_token, settings.app_host
        )
        self._local.on_unversioned = self._membership.current.called

    def _make_incoming(self) -> None:
        settings, broker, clock, metrics = self.settings, self._broker, self._clock, self.metrics
        most = settings.app_concurrency
        self._make_local_app()
        self._once = OncePerKey(self._store, clock, metrics, str(self._identity), settings.app_timeout + LEASE_MARGIN)
        self._intake = Intake(settings.max_memory // 2, settings.max_body)
        self._settler = Settler(broker, clock, metrics, str(self._identity), self._sender.denials.find)
        self._settler.buries = settings.durable
        common = Common(
            broker,
            clock,
            metrics,
            self._identity,
            OwnPolicy(settings.service, self.pictures, settings.retry, proves=self._proves),
            self._intake,
            self._local,
            self._once,
            self._settler,
            self._sender.journal,
            self._spans,
        )
        self.calls = IncomingCalls(common, self._topics, prefetch_of(most, 0.0, CALLS_AHEAD))
        self._results = Results(self._store, clock, metrics, settings.service, broker.secret, proves=self._proves)
        # The SDK says how many handlers it runs at once, so the pace need not be learned for it.
        pace = Pace(most, settings.app_timeout, first=most if self._client is None else FIRST)
        self.work = DurableMessages(
            common, self.calls, self._store, self._results.take, pace, prefetch_of(most, None), self._chance
        )
        self._queues = OwnQueues(
            broker,
            self.work.queues,
            settings.service,
            self._own_topic,
            self._topics,
            settings.durable,
            settings.ordered,
        )
        self._capacity = Capacity(self._local, self.calls, self.work.queues, most, clock, self._intake)
        if self._client is not None:
            self._client.on_serves = self._let_in
        self._easing = Easing(most, self._capacity.set)
        self.health = AppHealth(self._probe, self._on_health, self._easing.ease)
        self._local.on_refused = self.health.refused
        self._drain = Drain(self.calls, self.work, self._tasks, lambda: self._membership.duty.note(draining=True))

    def _make_subscriptions(self) -> None:
        broker, clock = self._broker, self._clock
        self._subscriptions = Subscriptions(
            broker,
            self._registry,
            self._store,
            clock,
            self.work.queues,
            self.pictures,
            self._identity,
            self._chance,
        )
        self.pictures.on_change(self._subscriptions.see)
        self._leftovers = Leftovers(
            broker, self._registry, clock, self._subscriptions, lambda: self._membership.duty.now.state is State.READY
        )
        self._ended_majors = EndedMajors(broker, clock, self._identity)
        self.pictures.on_change(self._ended_majors.see)

    def _make_status(self) -> None:
        self._status = SidecarStatus(
            settings=self.settings,
            topics=self._topics,
            serves=self._serves.is_set,
            links=lambda: len(self._app),
            broker=self._broker,
            waited=self.caller.waited,
            handover=self._handover,
            drain=self._drain,
            health=self.health,
            intake=self._intake,
            membership=self._membership,
            services=self._services,
            load=self._load,
            learned=self._learned,
            subscriptions=self._subscriptions,
            spool=self.spool,
            forwarder=self._forwarder,
            dns=self._about_names,
            dns_queries=lambda: self._name_server.counts,
        )

    def _make_interface(self, listening: SidecarPorts | None) -> None:
        settings = self.settings
        limits = HttpLimits(
            max_bodies=settings.max_memory // 4, max_body=settings.max_body, max_header=settings.max_header
        )
        self._listening = listening or Listening(Server(limits, self._unread), Server(ADMIN_LIMITS), self._name_server)
        self._subscriptions_api = SubscriptionsApi(
            self._subscriptions,
            self._leftovers,
            self._tasks,
            listens=settings.app_port is not None,
            durable=settings.durable,
        )
        pauses = self._membership.own_pause, self._membership.ordered_pause
        own = SelfApi(self._status.as_json, *pauses, self.registration, self._easing.limit)
        received = self._local.received
        api = OwnApi(
            has_token=bool(settings.api_token),
            requests=self.requests.handle,
            publish=Publishing(self._sender, self._handover, self._wake, received, settings.publish).handle,
            subscriptions=self._subscriptions_api.handle,
            services=self._services.handle,
            self_=own.handle,
            pause=own.handle_pause,
            resume=own.handle_resume,
            drain=self._drain.handle,
            drain_wait=self._drain.handle_wait,
            link=lambda exchange, carried, target: self._app.accept(exchange, self._outbound.handle),
        )
        self._passthrough = PassThrough(
            lambda ip, port: Client(ip, port, max_response=settings.max_body, max_header=settings.max_header),
            self._name_server.lookup,
        )
        self._outbound = Outbound(
            settings,
            self.caller,
            api.handle,
            self._naming,
            self._passthrough,
            received=received,
            at_hand=lambda: chain(self.calls.at_hand, self.work.at_hand),
        )
        trace = TraceApi(
            self._clock,
            self._sender.journal,
            self.caller.waited,
            (self.calls, self.work),
            self.requests,
            Questions(self._tasks, "tell the way of a message"),
        )
        tap = TapApi(self._clock, self._sender.journal, self._registry, self._identity, self._tasks)
        self._admin = Admin(
            self._status.checks, self.metrics.render, CONTENT_TYPE, self._drain.handle_hook, trace.handle, tap.handle
        )

    async def start(self) -> None:
        """The ports are opened first, so that a taken port is found before the mesh hears of this instance. Raises
        PortTaken."""
        settings = self.settings
        await self._listening.open(settings, self._outbound, self._admin)
        if not self._listening.without_names:
            self._naming.say_what_is_missing(settings, self._resolvers)
        await self._queues.open()  # before the broker, so that everything is declared on its first connection
        if settings.app_port is not None:
            await self._queues.serve()
        await self._store.open()
        await self._membership.open(self._tasks)
        self._tasks.start(self._backlog.watch(), "look at what waits")
        self._tasks.start(self._ended_majors.run(), "move what ended majors left behind")
        self._tasks.start(self._capacity.watch(), "see how long the app takes")
        await self._broker.open()
        if self._forwarder is not None:
            self._forwarder.start()
        if settings.subscribe:  # the snapshot decides whether this version consumes them
            await self._membership.look()
        await self._subscriptions.open(settings.subscribe, settings.log_events)
        self._tasks.start(self._subscriptions.run(), "route events among major versions")
        if not (settings.durable and settings.ordered):
            self._tasks.start(self._go_on_as_before(), "look for queues from before")
        self._tasks.start(self._leftovers.watch(), "look for subscriptions that nobody has")
        if settings.app_port is None:
            self._tasks.start(self._serve_links(), "serve the app's links")
        else:
            await self._membership.look()
            self._tasks.start(self.health.run(), "probe the app")
        logger.info(
            "%s %s as %s: port %d, admin on %d, %s",
            settings.service, settings.service_version, settings.instance, settings.port, settings.admin_port,
            "no mesh DNS" if self._listening.without_names else f"DNS on {settings.dns_port}",
        )  # fmt: skip

    async def _go_on_as_before(self) -> None:
        there = await self._queues.from_before()
        if not there:
            return
        self._queues.ordered = any(map(is_partition, there))
        logger.warning(
            "MESHQ_%s=0 has no effect yet: stop the service, delete %s if they are empty, and start it again",
            "ORDERED" if self._queues.durable else "DURABLE",
            ", ".join(f"{queue[:-1]}*" if is_partition(queue) else queue for queue in there),
        )
        self._queues.durable = self.caller.durable = self._settler.buries = True
        await self._queues.open()
        if self._serves.is_set():
            await self._queues.serve()

    @property
    def in_flight(self) -> int:
        return self._drain.in_flight

    @property
    def has_received_messages(self) -> bool:
        return bool(self.in_flight or self._local.counts.by_topic())

    @property
    def subscriptions_unchanged_for(self) -> float:
        """Seconds since the app last created, changed or deleted a subscription."""
        return self._subscriptions_api.unchanged_for

    async def finish(self) -> None:
        """Take no new messages, return those that have not started, and wait for those at the app, at most
        MESHQ_DRAIN_TIMEOUT. The app can still call others, because it may need them to finish."""
        self._drain.begin()
        if not await self._drain.wait(self.settings.drain_timeout):
            logger.warning("%d requests still at the app after MESHQ_DRAIN_TIMEOUT", self._drain.in_flight)

    async def drain(self) -> None:
        """`finish`, then answer the app's own calls and close its ports, all within MESHQ_DRAIN_TIMEOUT."""
        loop = asyncio.get_running_loop()
        until = loop.time() + self.settings.drain_timeout
        await self.finish()
        self._services.close()  # not earlier: a client that reads in a loop would be answered at once, again and again
        await self._listening.close_to_the_app(max(LAST_ANSWERS, until - loop.time()))
        if self._forwarder is not None:
            await self._forwarder.close(max(0.0, until - loop.time()))

    async def stop(self) -> None:
        await in_time(self.registration.leave(), LEAVE_TIMEOUT)
        await self._listening.close(LAST_ANSWERS if len(self.caller.waited) else 0.1)
        await self._tasks.close()  # first, so that no request changes a subscription meanwhile
        await self._subscriptions.close()
        await self._tasks.close()  # those that began meanwhile
        self._services.close()
        await self._membership.close()
        await self._passthrough.close()
        await self._app.close()
        await self.work.close()
        await self._once.close()
        await self._results.close()
        await self.requests.close()
        await self._broker.close()
        if self.spool is not None:
            await self.spool.close()
        await self._store.close()
        await self._registry.close()
        if self._spans is not None:
            await self._spans.close()

    def _let_in(self) -> None:
        self._capacity.serve(self._serves_at_once)

    @property
    def _serves_at_once(self) -> int | None:
        """The number of connections that the app was seen to serve at once. None if it takes messages over a link."""
        return None if self._client is None or self._app.serves else self._client.serves

    def _learned(self) -> int | None:
        """The learned limit of concurrent messages; None unless the app handles fewer at once than it may get."""
        return min((found for found in (self._serves_at_once, self.work.learned) if found is not None), default=None)

    def _on_links(self, serve: bool) -> None:
        """`serve`: the app opened its first link that takes messages. Otherwise it closed the last one."""
        self._let_in()
        if not serve:
            logger.info("the app has no open link that takes messages")
            if not self._drain.begun:  # during a drain the sidecar closes the links itself
                self.health.refused()
            return
        logger.info("the app takes messages over its link, as %s", ", ".join(self._topics))
        self.caller.has_app = self._subscriptions_api.listens = True
        self._serves.set()
        self.health.look()

    async def _serve_links(self) -> None:
        """An app without a port counts as one that only calls out, until it opens a link that takes messages."""
        await self._serves.wait()
        self.registration.serve(self._majors)
        self._membership.duty.note(serves=True)
        await self._queues.serve()
        await self._membership.look()
        await self.health.run()

    async def _probe(self) -> Probed:
        port = self.settings.app_port
        at_port = None if port is None else partial(self._probe_port, port)
        return await self._app.look(PROBE_TIMEOUT, at_port, expected=bool(self.settings.app_health))

    async def _probe_port(self, port: int) -> Probed:
        settings = self.settings
        found = await probe(
            port, settings.app_health, PROBE_TIMEOUT, settings.app_host, settings.app_token, self._client
        )
        return Probed(wants_less=True) if found.status == TOO_MANY_REQUESTS else Probed(found.detail)

    def _on_health(self, well: bool, reason: str) -> None:
        if well:
            logger.info(
                "the app is ready, %s", "over its link" if self._app.serves else f"on port {self.settings.app_port}"
            )
        elif not self._drain.begun:  # an app that ends during a drain is no fault
            logger.warning("the app is not ready: %s; its messages stay in the queue", reason)
        self._membership.duty.note(well=well, ever_well=self.health.ever_well)

    def _consume(self) -> None:
        self.calls.resume()
        self.work.queues.resume()

    def _consume_none(self) -> None:
        self.calls.pause()
        self.work.queues.pause()

    @property
    def _slots(self) -> int:
        return self._easing.now if self._serves.is_set() else 0

    def _load(self) -> Load:
        return Load(self._drain.in_flight, self._slots)

    def _wake_awaited(self, picture: Snapshot) -> None:
        """Wakes the services that this one waits for, even while `meshq signals` has no figures from the broker."""
        for topic in awaited(self._membership.missing, picture):
            self._wake(topic)

    def _report(self) -> Report:
        report = Report(
            work=self._local.counts.by_topic(),
            calls=self.caller.waited.by_topic(),
            spooled={} if self._forwarder is None else self._forwarder.counts.by_topic,
            slots=self._slots,
            retrying=self._local.counts.retrying(self._clock.monotonic()),
            awaits=awaited(self._membership.missing, self.pictures.picture),
            existing=tuple(self._subscriptions.existing),
            unready=self._unready(),
        )
        return bounded(report)

    def _unready(self) -> Unready | None:
        checks = self._status.checks()
        why = "; ".join(checks[name] for name in ("app", "waitFor") if checks.get(name))
        return Unready(why, self._clock.monotonic() - self.registration.state_since) if why else None

    def _about_names(self) -> dict[str, Any]:
        about = self._naming.as_json(self.settings.dns_port, self._resolvers)
        return {**about, "fault": self._listening.without_names or "ok"}

    @property
    def faults(self) -> dict[str, str]:
        """The checks of /readyz that fail."""
        return {name: fault for name, fault in self._status.checks().items() if fault}

    def _count_reconnects(self, state: BrokerState) -> None:
        if self._was_publishing and not state.publishing:
            self.metrics.count("broker_lost")
        self._was_publishing = state.publishing


def spans_of(settings: Settings, clock: Clock) -> Spans | None:
    """None where no collector is configured."""
    who = {
        "service.name": settings.service,
        "service.version": str(settings.service_version),
        "service.instance.id": settings.instance,
    }
    return choose.spans(os.environ, who, clock, "meshq" if settings.broker_url == "embedded:" else "rabbitmq")


def _picture_file(settings: Settings) -> PictureFile | None:
    """None for the embedded registry, which keeps its own picture, and if no folder is known."""
    folder = settings.spool_dir or cache_folder(os.environ)
    if settings.registry_url == "embedded:" or folder is None:
        return None
    return PictureFile(folder, settings.registry_url, settings.mesh, private=settings.spool_dir is None)
