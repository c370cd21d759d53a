"""The `Sidecar` class, which wires the components together and controls their lifecycle."""

import asyncio
import logging
import os
import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import chain
from typing import Any

from meshq.adapters import factory
from meshq.adapters.http.address import LOCALHOST
from meshq.adapters.http.client import Client
from meshq.adapters.http.probe import probe
from meshq.adapters.http.server import Limits as HttpLimits
from meshq.adapters.http.server import Server
from meshq.adapters.metrics import CONTENT_TYPE, PrometheusMetrics
from meshq.adapters.snapshot_cache import SnapshotCache, get_cache_dir
from meshq.core import names
from meshq.core.delivery.timeouts import DEFAULT_APP_TIMEOUT_SECONDS, AppTimeouts
from meshq.core.protocol.declarations import log_topology
from meshq.core.protocol.topology import is_partition_queue
from meshq.core.registry.instances import InstanceLoad, InstanceState, Snapshot
from meshq.core.traffic.adaptive_concurrency import INITIAL_LIMIT, AdaptiveConcurrencyLimit
from meshq.core.traffic.limits import CALL_PREFETCH_FACTOR
from meshq.core.traffic.memory_budget import ResponseBufferBudget
from meshq.core.traffic.routing import get_awaited_topics
from meshq.dns.resolv import DNS_PORT, filter_upstream_servers
from meshq.dns.server import DnsServer, read_system_resolv_conf
from meshq.interfaces import Broker, BrokerState, Clock, Registry, Store, Tracer
from meshq.interop.workers import DivertToSinks, DivertToWorkers
from meshq.messaging.activator import Activator
from meshq.messaging.backlog_limiter import BacklogLimiter
from meshq.messaging.blob_sweeper import BlobSweeper
from meshq.messaging.durable.claim_check import ClaimCheck
from meshq.messaging.durable.events import EventPublisher
from meshq.messaging.durable.send import DurableSender
from meshq.messaging.outbound import Caller
from meshq.messaging.queue_depths import QueueDepths
from meshq.messaging.request_reply import RequestReplyClient
from meshq.messaging.sender import Sender
from meshq.messaging.stacks import build_call_stack, build_event_stack
from meshq.settings import Settings
from meshq.settings.model import DEFAULT_APP_CONCURRENCY
from meshq.tasks import BackgroundTasks, run_with_timeout
from meshq_sidecar.api import access_log
from meshq_sidecar.api.debug import DebugRequestLimiter, TapApi, TraceApi
from meshq_sidecar.api.listeners import SidecarListeners, SidecarPorts, has_ipv6_loopback
from meshq_sidecar.api.probes import PodProbes
from meshq_sidecar.api.progress import ProgressApi
from meshq_sidecar.api.requests import RequestsApi
from meshq_sidecar.api.routes import AdminApi, ApiRouter
from meshq_sidecar.api.services import ServicesApi
from meshq_sidecar.api.status import SelfApi, SidecarStatus
from meshq_sidecar.api.subscriptions import SubscriptionsApi
from meshq_sidecar.drain import DrainController
from meshq_sidecar.inbound.app_client import AppClient
from meshq_sidecar.inbound.capacity import CapacityController, CapacityThrottle, compute_prefetch
from meshq_sidecar.inbound.durable.consumer_timeout import ConsumerTimeoutCheck
from meshq_sidecar.inbound.durable.pipeline import DurablePipeline
from meshq_sidecar.inbound.durable.result_writer import ResultWriter
from meshq_sidecar.inbound.durable.stored_bodies import StoredBodies
from meshq_sidecar.inbound.idempotency import LEASE_MARGIN_SECONDS, IdempotencyGuard
from meshq_sidecar.inbound.identity import InstanceIdentity
from meshq_sidecar.inbound.intake_budget import IntakeBudget
from meshq_sidecar.inbound.links import LinkPool
from meshq_sidecar.inbound.pipeline import InboundContext
from meshq_sidecar.inbound.request_reply import RequestReplyPipeline
from meshq_sidecar.inbound.route_policy import InboundPolicy
from meshq_sidecar.inbound.service_queues import ServiceQueues
from meshq_sidecar.inbound.settlement import Settler
from meshq_sidecar.inbound.shovel import StoppedVersionShovel
from meshq_sidecar.load_report import LoadReporter
from meshq_sidecar.membership.health import AppHealthMonitor, HealthCheckResult
from meshq_sidecar.membership.membership import Membership
from meshq_sidecar.outbound.passthrough import PassthroughProxy
from meshq_sidecar.outbound.proxy import OutboundProxy
from meshq_sidecar.outbound.resolver import HostResolver, build_zone
from meshq_sidecar.outbound.spool_forwarder import SpoolForwarder
from meshq_sidecar.route_responder import RouteResponder
from meshq_sidecar.subscriptions.manager import SubscriptionManager
from meshq_sidecar.subscriptions.orphans import OrphanCleaner

logger = logging.getLogger(__name__)

ADMIN_LIMITS = HttpLimits(
    max_body=1, body_grace_period=0.0, max_connections=64, max_pipelined_requests=1, idle_timeout=5.0
)
"""Strict limits for the admin port, which any pod can reach: few connections, no pipelining and no bodies."""
PROBE_TIMEOUT_SECONDS = 2.0
MIN_SHUTDOWN_GRACE_SECONDS = 1.0
"""Minimum time that a stopping sidecar waits for the app's outbound calls to complete."""
DEREGISTER_TIMEOUT_SECONDS = 0.5
"""Time allowed for deregistering at shutdown. If it is exceeded, the registry removes the instance by lease expiry."""
TOO_MANY_REQUESTS = 429


class Sidecar:
    """A sidecar with all its components. Call `start`, and at shutdown `drain` followed by `stop`.

    Args:
        settings: The configuration. `settings.instance` must be set.
        broker: The message broker, which the sidecar opens and closes.
        registry: The service registry.
        store: The store for results, idempotency keys and leases.
        clock: Source of monotonic time and mesh time.
        listeners: The ports to listen on; None for the standard sidecar ports.
        rng: Returns a random number between 0 and 1, for retry jitter and event splitting.
        tracer: Records spans; None disables tracing.
        was_pod_ready: Whether the pod was already ready while the sidecar waited for its settings.

    Raises:
        StorageUnavailableError: The spool directory cannot be used.
    """

    def __init__(
        self,
        settings: Settings,
        broker: Broker,
        registry: Registry,
        store: Store,
        clock: Clock,
        *,
        listeners: SidecarPorts | None = None,
        rng: Callable[[], float] = random.random,
        tracer: Tracer | None = None,
        was_pod_ready: bool = False,
    ) -> None:
        self.settings = settings
        self._tracer = tracer
        self._broker = broker
        self._registry = registry
        self._store = store
        self._clock = clock
        self._rng = rng
        self.metrics = PrometheusMetrics()
        self._tasks = BackgroundTasks()
        self._identity = InstanceIdentity(settings.service, settings.service_version, settings.instance)
        self._own_topic = names.topic_name(settings.service, settings.service_version.major)
        self._served_majors = settings.served_majors
        self._served_topics = tuple(names.topic_name(settings.service, major) for major in self._served_majors)
        self._serving_event = asyncio.Event()
        """Event that is set once the app can receive messages.

        That is at startup if the app has an HTTP port, and otherwise when it first opens a link that has handlers.
        """
        if settings.app_port is not None:
            self._serving_event.set()
        self._verifies_callers = broker.user == settings.service

        self._membership = Membership(
            settings,
            registry,
            clock,
            _create_snapshot_cache(settings),
            start_consuming=self._resume_consuming,
            stop_consuming=self._pause_consuming,
            begin_drain=lambda: self._drain_controller.begin(),
            get_load=self._get_load,
            build_load_report=lambda: self._load_reporter.build_report(),
        )
        self.watcher = self._membership.watcher
        self._services_api = ServicesApi()
        self.watcher.on_change(self._services_api.on_snapshot)
        self.registration = self._membership.registration
        self._init_dns()
        self._init_outbound()
        self._init_inbound()
        self._init_subscriptions()
        self._init_status()
        self._pod_probes = PodProbes(self._status.run_readiness_checks, broker, clock, was_ready=was_pod_ready)
        self._init_api(listeners)

        self._was_publishing = False
        broker.on_state_change(self._count_disconnects)
        self._status.register_gauges(self.metrics)

    def _init_dns(self) -> None:
        settings, resolv_conf = self.settings, read_system_resolv_conf()
        zone = build_zone(settings, resolv_conf.search_domains, ipv6=has_ipv6_loopback())
        self._upstream_resolvers = filter_upstream_servers(resolv_conf.servers, settings.dns_port)
        resolvers = [(server, DNS_PORT) for server in self._upstream_resolvers]
        self._host_resolver = HostResolver(zone, lambda: self.watcher.snapshot, settings.service)
        self._dns_server = DnsServer(zone, lambda: self.watcher.snapshot, resolvers, self._clock)

    def _init_outbound(self) -> None:
        settings, broker, clock, metrics = self.settings, self._broker, self._clock, self.metrics
        self._queue_depths = QueueDepths(broker, self._registry)
        self._backlog_limiter = BacklogLimiter(self._queue_depths.get, self.watcher)
        self._blob_store = blob_store = factory.create_blob_store(settings.blob_url, settings.mesh)
        self._claim_check = ClaimCheck(settings.service, blob_store, settings.stream_idle_timeout, settings.result_ttl)
        self.requests_api = RequestsApi(self._store, clock, settings.service, self._claim_check, broker.secret)
        self.spool = factory.create_spool(settings.spool_dir, settings.spool_limit)
        activate_topic = self._activate_topic = Activator(self._registry, clock, self._tasks).activate
        self.watcher.on_change(self._activate_dependencies)
        topic_usage = self._membership.topic_usage
        self._sender = sender = Sender(
            settings.service,
            settings.instance,
            broker,
            self.watcher,
            clock,
            metrics,
            self._backlog_limiter,
            topic_usage,
            inbox=self._membership.inbox,
            served_topics=self._served_topics,
            claim_check=self._claim_check,
            activate=activate_topic,
            has_app=self._serving_event.is_set,
            has_results_queue=lambda: self._service_queues.has_durable_queues,
        )
        sender.tracer = self._tracer
        if settings.access_log:
            sender.journal.listeners.append(access_log.log_entry)
        self._spool_forwarder = (
            None
            if self.spool is None
            else SpoolForwarder(self.spool, sender.publisher, clock, metrics, self._own_topic, str(self._identity))
        )
        self._durable_publisher = DurableSender(
            sender.publisher, self._spool_forwarder, always_spool=settings.ack == "spool"
        )
        client, durable_sender = RequestReplyClient(sender), self._durable_publisher
        workers = DivertToWorkers(sender, client, durable_sender, settings.max_body) if settings.call else None
        sinks = DivertToSinks(durable_sender, settings.publish) if settings.publish else None
        send_call = build_call_stack(
            sender, client, durable_sender, self._tasks, self._queue_depths.get, self.requests_api.on_accepted, workers
        )
        self._send_event = build_event_stack(sender, durable_sender, sinks)
        self.caller = Caller(sender, client, send_call, self._tasks, settings.call)

    def _init_app_client(self) -> None:
        settings, max_concurrency, port = self.settings, self.settings.app_concurrency, self.settings.app_port
        client = (
            None
            if port is None
            else Client(
                LOCALHOST,
                port,
                max_response=settings.max_body,
                max_header=settings.max_header,
                max_connections=settings.app_max_open,
                max_concurrency=max_concurrency,
            )
        )
        self._response_budget = ResponseBufferBudget(settings.max_memory // 4)
        self._http_client = client
        self._link_pool = LinkPool(
            client,
            settings.max_body,
            self._on_serving_over_link_changed,
            self._response_budget,
            settings.max_stream_body,
        )
        self._app_client = AppClient(
            self._link_pool,
            self._clock,
            self.metrics,
            max_concurrency,
            AppTimeouts(settings.app_timeout, settings.path_timeouts),
            settings.app_token,
            settings.app_host,
            settings.app_max_open,
        )
        self._app_client.on_unversioned_call = self._membership.current_version_writer.on_unversioned_call

    def _init_inbound(self) -> None:
        settings, broker, clock, metrics = self.settings, self._broker, self._clock, self.metrics
        max_concurrency = settings.app_concurrency
        self._init_app_client()
        self._idempotency_guard = IdempotencyGuard(
            self._store, clock, metrics, str(self._identity), settings.app_timeout + LEASE_MARGIN_SECONDS
        )
        self._intake_budget = IntakeBudget(settings.max_memory // 2, settings.max_body)
        self._settler = Settler(broker, clock, metrics, str(self._identity), self._sender.denials.find)
        self._settler.has_dead_letter_queue = settings.durable
        context = InboundContext(
            broker,
            self._sender.publisher,
            clock,
            metrics,
            self._identity,
            InboundPolicy(settings.service, self.watcher, settings.retry, verifies_callers=self._verifies_callers),
            self._intake_budget,
            self._app_client,
            self._idempotency_guard,
            self._settler,
            self._sender.journal,
            self._sender.stats_recorder,
            self._tracer,
            self.watcher,
            self._membership.inbox,
        )
        self.request_reply_pipeline = RequestReplyPipeline(
            context,
            self._served_topics,
            compute_prefetch(max_concurrency, 0.0, CALL_PREFETCH_FACTOR),
            settings.max_stream_body,
        )
        client, pipeline = self.caller.request_reply_client, self.request_reply_pipeline
        client.on_caller_records, client.on_caller_frame = pipeline.on_caller_records, pipeline.caller_monitor.on_frame
        client.on_fast_path_calls = pipeline.on_fast_path_calls
        client.streams.endpoint.idle_timeout = pipeline.stream_endpoint.idle_timeout = settings.stream_idle_timeout
        self._result_writer = ResultWriter(
            self._store,
            self._claim_check,
            clock,
            metrics,
            settings.service,
            broker.secret,
            verifies_callers=self._verifies_callers,
            result_ttl=settings.result_ttl,
        )
        # The SDK declares its concurrency, so an app without a port starts at the maximum limit. So does an app with
        # long jobs whose concurrency is configured, because its first measurement could take hours.
        app_timeouts = self._app_client.timeouts
        is_concurrency_known = self._http_client is None or (
            app_timeouts.longest > DEFAULT_APP_TIMEOUT_SECONDS and max_concurrency != DEFAULT_APP_CONCURRENCY
        )
        concurrency_limit = AdaptiveConcurrencyLimit(
            max_concurrency,
            settings.app_timeout,
            initial_limit=max_concurrency if is_concurrency_known else INITIAL_LIMIT,
        )
        self.durable_pipeline = DurablePipeline(
            context,
            self.request_reply_pipeline,
            self._store,
            self._result_writer.submit,
            StoredBodies(context, self._claim_check, self._store, settings.max_stream_body),
            concurrency_limit,
            compute_prefetch(max_concurrency, None),
            self._rng,
            ConsumerTimeoutCheck(broker, app_timeouts, settings.broker_consumer_timeout),
        )
        self._service_queues = ServiceQueues(
            broker,
            self.durable_pipeline.consumers,
            settings.service,
            self._own_topic,
            self._served_topics,
            settings.durable,
            settings.ordered,
        )
        self._capacity_controller = CapacityController(
            self._app_client,
            self.request_reply_pipeline,
            self.durable_pipeline.consumers,
            max_concurrency,
            clock,
            self._intake_budget,
            self.durable_pipeline.long_jobs,
        )
        if self._http_client is not None:
            self._http_client.on_limit_change = self._update_connection_limit
        self._capacity_throttle = CapacityThrottle(max_concurrency, self._capacity_controller.set_capacity)
        self.health_monitor = AppHealthMonitor(self._probe_app, self._on_health_change, self._capacity_throttle.adjust)
        self._app_client.on_connection_refused = self.health_monitor.on_connection_refused
        self._drain_controller = DrainController(
            self.request_reply_pipeline,
            self.durable_pipeline,
            self._tasks,
            lambda: self._membership.state_machine.update(draining=True),
            lambda: self.health_monitor.is_healthy,
        )

    def _init_subscriptions(self) -> None:
        broker, clock = self._broker, self._clock
        self._subscription_manager = SubscriptionManager(
            broker,
            self._sender.publisher,
            self._registry,
            self._store,
            clock,
            self.durable_pipeline.consumers,
            self.watcher,
            self._identity,
            self._rng,
        )
        self.watcher.on_change(self._subscription_manager.on_snapshot)
        self._orphan_cleaner = OrphanCleaner(
            broker,
            self._registry,
            clock,
            self._subscription_manager,
            lambda: self._membership.state_machine.status.state is InstanceState.READY,
        )
        self._shovel = StoppedVersionShovel(self._sender.publisher, clock, self._identity)
        self.watcher.on_change(self._shovel.on_snapshot)

    def _init_status(self) -> None:
        self._status = SidecarStatus(
            settings=self.settings,
            topics=self._served_topics,
            is_serving=self._serving_event.is_set,
            get_link_count=lambda: len(self._link_pool),
            broker=self._broker,
            request_reply_client=self.caller.request_reply_client,
            durable_publisher=self._durable_publisher,
            drain_controller=self._drain_controller,
            health_monitor=self.health_monitor,
            intake_budget=self._intake_budget,
            membership=self._membership,
            services_api=self._services_api,
            get_load=self._get_load,
            get_learned_capacity=self._get_learned_capacity,
            subscription_manager=self._subscription_manager,
            blob_store=self._blob_store,
            spool=self.spool,
            spool_forwarder=self._spool_forwarder,
            get_dns_status=self._get_dns_status,
            get_dns_query_counts=lambda: self._dns_server.counts,
        )
        self._load_reporter = LoadReporter(
            self._status, self._app_client.inbound_counters, self._sender.stats_recorder, self._clock
        )

    def _init_api(self, listeners: SidecarPorts | None) -> None:
        settings = self.settings
        limits = HttpLimits(
            max_buffered_bytes=settings.max_memory // 4,
            max_body=settings.max_body,
            max_stream_body=settings.max_stream_body,
            stream_write_timeout=settings.stream_idle_timeout,
            max_header_bytes=settings.max_header,
        )
        self._listeners = listeners or SidecarListeners(
            Server(limits, self._response_budget), Server(ADMIN_LIMITS), self._dns_server
        )
        self._subscriptions_api = SubscriptionsApi(
            self._subscription_manager,
            self._orphan_cleaner,
            self._tasks,
            receives_events=settings.app_port is not None,
            durable_enabled=settings.durable,
            drain_timeout=settings.drain_timeout,
        )
        pause_states = self._membership.app_pause, self._membership.operator_pause
        self_api = SelfApi(self._status.as_json, *pause_states, self.registration, self._capacity_throttle.set_limit)
        has_received_key = self._app_client.has_received_key
        api_router = ApiRouter(
            has_api_token=bool(settings.api_token),
            requests_handler=self.requests_api.handle,
            progress_handler=ProgressApi(
                (self.durable_pipeline, self.request_reply_pipeline), self.durable_pipeline.job_tracker.on_progress
            ).handle,
            publish_handler=EventPublisher(self._sender, self._send_event, self._tasks, has_received_key).handle,
            subscriptions_handler=self._subscriptions_api.handle,
            services_handler=self._services_api.handle,
            self_handler=self_api.handle,
            pause_handler=self_api.handle_pause,
            resume_handler=self_api.handle_resume,
            drain_handler=self._drain_controller.handle,
            drain_wait_handler=self._drain_controller.handle_wait,
            link_handler=lambda exchange, parsed_headers, target: self._link_pool.accept(
                exchange, self._outbound_proxy.handle
            ),
        )
        self._passthrough_proxy = PassthroughProxy(
            lambda ip, port: Client(
                ip,
                port,
                max_response=settings.max_body,
                max_header=settings.max_header,
                stream_idle_timeout=settings.stream_idle_timeout,
                is_local=False,
            ),
            self._dns_server.lookup,
        )
        self._outbound_proxy = OutboundProxy(
            settings,
            self.caller,
            api_router.handle,
            self._host_resolver,
            self._passthrough_proxy,
            has_received_key=has_received_key,
            get_in_flight_requests=lambda: chain(
                self.request_reply_pipeline.in_flight_requests, self.durable_pipeline.in_flight_requests
            ),
        )
        trace_api = TraceApi(
            self._clock,
            self._sender.journal,
            self.caller.request_reply_client,
            (self.request_reply_pipeline, self.durable_pipeline),
            DebugRequestLimiter(self._tasks, "trace a message"),
        )
        tap_api = TapApi(self._clock, self._sender.journal, self._registry, self._identity, self._tasks)
        self._admin_api = AdminApi(
            self._status.run_readiness_checks,
            self._pod_probes.run_startup_checks,
            self._pod_probes.run_readiness_checks,
            self.metrics.render,
            CONTENT_TYPE,
            self._drain_controller.handle_prestop_hook,
            trace_api.handle,
            tap_api.handle,
        )

    async def start(self) -> None:
        """Open the ports, connect to the broker and the registry, and start the background tasks.

        The ports are opened first, so that a port conflict is detected before the instance registers.

        Raises:
            PortUnavailableError: A port cannot be opened.
        """
        settings = self.settings
        await self._listeners.open(settings, self._outbound_proxy, self._admin_api)
        if not self._listeners.dns_error:
            self._host_resolver.log_config_warnings(settings, self._upstream_resolvers)
        await self._service_queues.open()  # before opening the broker, so that its first connection declares everything
        if settings.app_port is not None:
            await self._service_queues.serve()
        for event in settings.log_events:
            await self._broker.declare(log_topology(event.topic))
        await self._store.open()
        await self._membership.open(self._tasks)
        self._tasks.start(self._backlog_limiter.watch(), "monitor queue backlogs")
        self._tasks.start(self._shovel.run(), "move messages from stopped versions")
        self._tasks.start(self._capacity_controller.run(), "measure the app's service time")
        route_responder = RouteResponder(self._sender, self.watcher, self._identity)
        self._tasks.start(route_responder.run(self._serving_event), "reply to route lookups")
        await self._broker.open()
        self._tasks.start(
            self._service_queues.report_depths(self._registry, self._store, settings.instance, self._serving_event),
            "report queue depths",
        )
        if self._spool_forwarder is not None:
            self._tasks.start(self._spool_forwarder.run(), "forward spooled messages")
        if settings.subscribe:  # the snapshot decides whether this version consumes them
            await self._membership.wait_for_first_snapshot()
        await self._subscription_manager.open(settings.subscribe)
        self._tasks.start(self._subscription_manager.run(), "route events among major versions")
        if not (settings.durable and settings.ordered):
            self._tasks.start(self._adopt_existing_queues(), "adopt queues from an earlier run")
        self._tasks.start(self._orphan_cleaner.run(), "clean up orphaned subscriptions")
        if self._blob_store is not None:
            sweeper = BlobSweeper(
                service=settings.service,
                blob_store=self._blob_store,
                get_queue_stats=self._queue_depths.get,
                store=self._store,
                clock=self._clock,
                get_snapshot=lambda: self.watcher.snapshot,
                retention=settings.blob_retention,
                has_spooled_messages=lambda: self.spool is not None and self.spool.message_count > 0,
            )
            self._tasks.start(sweeper.run(), "delete expired objects")
        if settings.app_port is None:
            self._tasks.start(self._serve_over_links(), "serve the app's links")
        else:
            await self._membership.wait_for_first_snapshot()
            self._tasks.start(self.health_monitor.run(), "probe the app")
        logger.info(
            "started %s %s as instance %s: listening on port %d, admin port %d, %s",
            settings.service, settings.service_version, settings.instance, settings.port, settings.admin_port,
            "no mesh DNS" if self._listeners.dns_error else f"DNS port {settings.dns_port}",
        )  # fmt: skip

    async def _adopt_existing_queues(self) -> None:
        existing_queues = await self._service_queues.find_existing_queues()
        if not existing_queues:
            return
        self._service_queues.has_ordered_queues = any(map(is_partition_queue, existing_queues))
        logger.warning(
            "MESHQ_%s=0 has no effect yet, because queues from an earlier run exist: "
            "stop the service, delete %s if they are empty, and start it again",
            "ORDERED" if self._service_queues.has_durable_queues else "DURABLE",
            ", ".join(f"{queue[:-1]}*" if is_partition_queue(queue) else queue for queue in existing_queues),
        )
        self._service_queues.has_durable_queues = self._settler.has_dead_letter_queue = True
        await self._service_queues.open()
        if self._serving_event.is_set():
            await self._service_queues.serve()

    @property
    def in_flight(self) -> int:
        return self._drain_controller.in_flight

    @property
    def is_draining(self) -> bool:
        return self._drain_controller.is_draining

    @contextmanager
    def replacing_app(self) -> Iterator[None]:
        """Keep messages in their queues while the block stops the app, and afterwards until a new process is healthy.

        In-flight messages and outbound calls continue. Unlike a drain, this is reversible.
        """
        self.health_monitor.suspend()
        try:
            yield
        finally:
            self._membership.app_pause.resume()  # the new process does not know that the old one paused
            self.health_monitor.resume()

    @property
    def has_received_messages(self) -> bool:
        return bool(self.in_flight or self._app_client.inbound_counters.get_stats_by_topic(self._clock.monotonic()))

    @property
    def seconds_since_subscription_change(self) -> float:
        """Seconds since the app last created, changed or deleted a subscription."""
        return self._subscriptions_api.seconds_since_change

    def begin_drain(self) -> None:
        """Start to drain inbound messages, as `POST /v1/self/drain` does."""
        self._drain_controller.begin()

    async def drain_inbound(self) -> None:
        """Stop consuming, requeue unstarted messages, and wait up to MESHQ_DRAIN_TIMEOUT for in-flight ones.

        The app can still make outbound calls, which it may need in order to finish.
        """
        self._drain_controller.begin()
        if not await self._drain_controller.wait(self.settings.drain_timeout):
            logger.warning(
                "%d requests are still in flight after MESHQ_DRAIN_TIMEOUT", self._drain_controller.in_flight
            )

    async def drain(self) -> None:
        """Drain inbound messages, then complete the app's outbound calls and flush the spool.

        The app-facing ports are closed. All steps share MESHQ_DRAIN_TIMEOUT.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self.settings.drain_timeout
        await self.drain_inbound()
        self._services_api.close()  # not earlier: a client that long-polls in a loop would start to spin
        self.requests_api.abort_event_streams()
        await self._listeners.close_app_ports(max(MIN_SHUTDOWN_GRACE_SECONDS, deadline - loop.time()))
        if self._spool_forwarder is not None:
            await self._spool_forwarder.drain(max(0.0, deadline - loop.time()))

    async def stop(self) -> None:
        await run_with_timeout(self.registration.deregister(), DEREGISTER_TIMEOUT_SECONDS)
        await self._listeners.close(MIN_SHUTDOWN_GRACE_SECONDS if len(self.caller.request_reply_client) else 0.1)
        await self._tasks.close()  # first, so that no request changes a subscription during shutdown
        await self._subscription_manager.close()
        await self._tasks.close()  # tasks that were started in the meantime
        self._services_api.close()
        await self._membership.close()
        await self._passthrough_proxy.close()
        self.request_reply_pipeline.stream_endpoint.reset_all("the instance stopped before the call had finished")
        await self._link_pool.close()
        await self.request_reply_pipeline.close()
        await self.durable_pipeline.close()
        await self._idempotency_guard.close()
        await self._result_writer.close()
        await self.requests_api.close()
        self.caller.request_reply_client.streams.endpoint.reset_all("the calling sidecar is stopping")
        await self._claim_check.close()
        await self._broker.close()
        if self.spool is not None:
            await self.spool.close()
        await self._store.close()
        await self._registry.close()
        if self._tracer is not None:
            await self._tracer.close()

    def _update_connection_limit(self) -> None:
        self._capacity_controller.set_connection_limit(self._app_connection_limit)

    @property
    def _app_connection_limit(self) -> int | None:
        """The observed number of HTTP connections that the app serves concurrently.

        None if the number is unknown, or if the app receives its messages over links instead of HTTP.
        """
        return (
            None if self._http_client is None or self._link_pool.is_serving else self._http_client.app_connection_limit
        )

    def _get_learned_capacity(self) -> int | None:
        """Return the concurrency limit measured from the app's behaviour, or None if it is not below the setting."""
        return min(
            (
                limit
                for limit in (self._app_connection_limit, self.durable_pipeline.learned_concurrency_limit)
                if limit is not None
            ),
            default=None,
        )

    def _on_serving_over_link_changed(self, serving: bool) -> None:
        """Handle the app opening its first link with handlers (`serving` is True), or closing its last one."""
        self._update_connection_limit()
        if not serving:
            logger.info("the app closed the last link over which it received messages")
            if not self._drain_controller.is_draining:  # during a drain the sidecar closes the links itself
                self.health_monitor.on_connection_refused()
            return
        logger.info(
            "the app is receiving messages over its link (topics: %s)",
            ", ".join(map(names.format_topic, self._served_topics)),
        )
        self._subscriptions_api.receives_events = True
        self._serving_event.set()
        self.health_monitor.request_probe()

    async def _serve_over_links(self) -> None:
        """Start consuming messages once an app without an HTTP port opens a link with handlers.

        Until then, the app only makes outbound calls.
        """
        await self._serving_event.wait()
        self.registration.set_majors(self._served_majors)
        self._membership.state_machine.update(serves=True)
        await self._service_queues.serve()
        await self._membership.wait_for_first_snapshot()
        await self.health_monitor.run()

    async def _probe_app(self) -> HealthCheckResult:
        port = self.settings.app_port
        port_probe = None if port is None else partial(self._probe_port, port)
        return await self._link_pool.check_health(
            PROBE_TIMEOUT_SECONDS, port_probe, port_expected=bool(self.settings.app_health)
        )

    async def _probe_port(self, port: int) -> HealthCheckResult:
        settings = self.settings
        result = await probe(
            port,
            settings.app_health,
            PROBE_TIMEOUT_SECONDS,
            settings.app_host,
            settings.app_token,
            self._http_client,
            settings.app_health_headers,
        )
        return (
            HealthCheckResult(overloaded=True)
            if result.status == TOO_MANY_REQUESTS
            else HealthCheckResult(result.detail)
        )

    def _on_health_change(self, healthy: bool, reason: str) -> None:
        if healthy:
            logger.info(
                "the app is ready, %s",
                "over its link" if self._link_pool.is_serving else f"on port {self.settings.app_port}",
            )
        elif self.health_monitor.was_ever_healthy and not self.is_draining:  # drains and restarts are expected
            logger.warning("the app is not ready: %s; its messages stay in the queue", reason)
        self._membership.state_machine.update(healthy=healthy, ever_healthy=self.health_monitor.was_ever_healthy)

    def _resume_consuming(self) -> None:
        self.request_reply_pipeline.resume()
        self.durable_pipeline.consumers.resume()

    def _pause_consuming(self) -> None:
        self.request_reply_pipeline.pause()
        self.durable_pipeline.consumers.pause()

    @property
    def _effective_capacity(self) -> int:
        capacity = min(self._capacity_throttle.current_capacity, self.settings.app_max_open)
        return capacity if self._serving_event.is_set() else 0

    def _get_load(self) -> InstanceLoad:
        return InstanceLoad(self._drain_controller.in_flight, self._effective_capacity)

    def _activate_dependencies(self, snapshot: Snapshot) -> None:
        """Signal scale from zero for the services in MESHQ_WAIT_FOR that this instance is still waiting for.

        The signal works even if the autoscaler has no queue statistics from the broker.
        """
        for topic in get_awaited_topics(self._membership.missing_dependencies, snapshot):
            self._activate_topic(topic)

    def _get_dns_status(self) -> dict[str, Any]:
        status = self._host_resolver.as_json(self.settings.dns_port, self._upstream_resolvers)
        return {**status, "error": self._listeners.dns_error or "ok"}

    @property
    def failed_checks(self) -> dict[str, str]:
        """The failing `/readyz` checks, as a mapping from check name to error."""
        return {name: error for name, error in self._status.run_readiness_checks().items() if error}

    def _count_disconnects(self, state: BrokerState) -> None:
        if self._was_publishing and not state.can_publish:
            self.metrics.count("broker_lost")
        self._was_publishing = state.can_publish


def create_tracer(settings: Settings, clock: Clock) -> Tracer | None:
    """Return a tracer, or None if no OpenTelemetry collector is configured."""
    resource_attributes = {
        "service.name": settings.service,
        "service.version": str(settings.service_version),
        "service.instance.id": settings.instance,
    }
    return factory.create_tracer(
        os.environ, resource_attributes, clock, "meshq" if settings.broker_url == "embedded:" else "rabbitmq"
    )


def _create_snapshot_cache(settings: Settings) -> SnapshotCache | None:
    """Return the on-disk snapshot cache, or None if the registry is embedded or there is no cache directory."""
    cache_dir = settings.spool_dir or get_cache_dir(os.environ)
    if settings.registry_url == "embedded:" or cache_dir is None:
        return None
    return SnapshotCache(cache_dir, settings.registry_url, settings.mesh, private=settings.spool_dir is None)
