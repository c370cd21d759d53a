"""Composition root of `meshq controller`.

The replicas elect a leader. The leader watches the cluster and runs reconcilers for the lease on its name, credentials,
route policies, NetworkPolicies, capture tables and deleted namespaces. A `*_due` event is set when an input changes.
"""

import asyncio
import logging
import os
from collections.abc import Awaitable, Callable, Mapping
from contextlib import AsyncExitStack
from functools import partial
from typing import Any

from meshq import __version__, backends
from meshq.broker.rabbitmq.administration import BrokerAdmin
from meshq.broker.rabbitmq.url import parse_amqp_url
from meshq.core.names import OPERATOR_NAME
from meshq.core.parsing.units import parse_duration_ms
from meshq.http.asgi import READ_ONLY_LIMITS, AsgiServer
from meshq.kube.access.policy import PasswordDeriver
from meshq.kube.api.client import KubernetesClient, ServiceAccount
from meshq.kube.api.election import LeaderElection
from meshq.kube.controller.capture import CaptureReconciler
from meshq.kube.controller.cleanup import NamespaceCleaner
from meshq.kube.controller.cluster import Cluster, ErrorLog
from meshq.kube.controller.deletions import DeletionLog
from meshq.kube.controller.name_lease import NameLease
from meshq.kube.controller.network_policies import NetworkPolicyReconciler
from meshq.kube.controller.provisioner import ControllerOptions, Provisioner
from meshq.kube.controller.redis_users import RedisUsers
from meshq.kube.controller.services import ServiceReconciler
from meshq.kube.controller.shared_snapshot import SharedSnapshot
from meshq.kube.controller.splits import RouteSplits
from meshq.kube.controller.users import ServerUsers
from meshq.redis.url import SHARED_LOGIN_VARIABLE, read_shared_login
from meshq.registry.redis.administration import RedisUserAdmin
from meshq.registry.redis.registry import RedisRegistry
from meshq.runtime import logs
from meshq.runtime.clock import SystemClock
from meshq.runtime.metrics import METRICS_CONTENT_TYPE, ComponentMetrics
from meshq.runtime.tasks import BackgroundTasks, create_shutdown_event, wait_for_event
from meshq.settings import InvalidSettingsError, SettingError, collect_errors, servers
from meshq.settings.control import load_control_settings
from meshq.settings.loader import parse_values
from meshq.store.client import RedisStore

logger = logging.getLogger(__name__)

LEASE_NAME = "meshq-controller"
DEFAULT_NAMESPACE_RETENTION = "1h"
DEBOUNCE_SECONDS = 0.1
"""Time to wait for further changes before reconciling."""
LIST_POLL_INTERVAL_SECONDS = 0.5
MISSING_OBJECTS_WARNING_SECONDS = 10.0
SHUTDOWN_TIMEOUT_SECONDS = 0.5


class Controller:
    """One replica of the controller.

    Raises:
        InvalidSettingsError: Lists every invalid setting in `environment`.
    """

    def __init__(self, environment: Mapping[str, str], account: ServiceAccount, options: ControllerOptions) -> None:
        control_settings = load_control_settings(environment)
        settings = control_settings.server
        self.settings = settings
        self._account = account
        self._options = options
        self._clock = SystemClock()
        tls_files = servers.tls_files(environment)
        errors: list[SettingError] = []
        self._cluster_name = parse_values({"cluster": environment.get("MESHQ_CLUSTER")}, errors).get("cluster", "")
        with collect_errors(errors, "MESHQ_NAMESPACE_RETENTION"):
            self._retention_ms = parse_duration_ms(
                environment.get("MESHQ_NAMESPACE_RETENTION") or DEFAULT_NAMESPACE_RETENTION
            )
        with collect_errors(errors, "MESHQ_BROKER_URL or MESHQ_MANAGEMENT_URL"):
            broker = BrokerAdmin(
                settings.broker_url, environment.get("MESHQ_MANAGEMENT_URL", ""), self._clock, tls_files
            )
        with collect_errors(errors, "MESHQ_REGISTRY_URL"):
            redis_endpoint = backends.create_remote_redis(settings.registry_url, tls_files)
        with collect_errors(errors, SHARED_LOGIN_VARIABLE):
            shared_login = read_shared_login(environment)
        if errors:
            raise InvalidSettingsError(errors)
        self._redis_users = RedisUsers(RedisUserAdmin(redis_endpoint))
        self._registry = RedisRegistry(redis_endpoint, settings.mesh)
        self._store = RedisStore(redis_endpoint, settings.mesh)
        self._broker_admin = broker
        self._create_broker = partial(
            backends.create_broker,
            settings.broker_url,
            name="meshq controller",
            service=OPERATOR_NAME,
            clock=self._clock,
            tls_files=tls_files,
        )
        passwords = PasswordDeriver(control_settings.secrets) if control_settings.secrets else None
        self._users = ServerUsers(
            settings, broker, self._redis_users, passwords, ca=tls_files[0], shared_login=shared_login
        )

    async def run(self) -> None:
        """Take part in the leader election, and reconcile while this replica is the leader, until cancelled."""
        async with AsyncExitStack() as stack:
            stack.push_async_callback(self._registry.close)
            stack.push_async_callback(self._store.close)
            api = KubernetesClient(self._account)
            metadata_api = KubernetesClient(self._account, metadata_only=True)
            stack.push_async_callback(api.close)
            stack.push_async_callback(metadata_api.close)
            election = LeaderElection(api, self._options.namespace, LEASE_NAME)
            await election.run(lambda: self._lead(api, metadata_api))

    async def _lead(self, api: KubernetesClient, metadata_api: KubernetesClient) -> None:
        """Reconcile until cancelled. Each term lists all objects afresh, so it sees the previous leader's writes."""
        provisioning_due = asyncio.Event()
        services_due = asyncio.Event()
        network_due = asyncio.Event()
        capture_due = asyncio.Event()
        cleanup_due = asyncio.Event()

        def on_network_change(_: object) -> None:
            network_due.set()
            capture_due.set()

        def on_change(names: object) -> None:
            provisioning_due.set()
            services_due.set()
            on_network_change(names)

        def on_registry_change() -> None:
            services_due.set()
            network_due.set()
            capture_due.set()

        shared_snapshot = SharedSnapshot(self._registry)
        cluster = Cluster(api, metadata_api, on_change, self._cluster_name)
        name_lease = NameLease(cluster, self._store.leases, self._users, self._clock, on_change)
        deletions = DeletionLog(cluster, self._options.namespace, cleanup_due.set)
        provisioner = Provisioner(cluster, self._users, deletions, self._options, self._clock)
        splits = RouteSplits(cluster, lambda _: services_due.set())
        services = ServiceReconciler(cluster, splits, shared_snapshot, self._clock, provisioner.get_result)
        network_policies = NetworkPolicyReconciler(cluster, shared_snapshot, on_network_change)
        capture = CaptureReconciler(
            cluster=cluster,
            network_policies=network_policies,
            provisioner=provisioner,
            shared_snapshot=shared_snapshot,
            clock=self._clock,
            on_change=lambda _: capture_due.set(),
        )
        cleaner = NamespaceCleaner(
            cluster=cluster,
            deletions=deletions,
            retention_ms=self._retention_ms,
            shared_snapshot=shared_snapshot,
            store=self._store,
            broker_admin=self._broker_admin,
            vhost=parse_amqp_url(self.settings.broker_url).vhost,
            create_broker=self._create_broker,
            users=self._users,
            clock=self._clock,
        )

        async def provision() -> float:
            previous_outcome = provisioner.get_outcome()
            delay = await provisioner.reconcile()
            if provisioner.get_outcome() != previous_outcome:
                services_due.set()
                capture_due.set()
            return delay

        retry_redis_servers = partial(self._redis_users.retry_missed_servers, on_return=provisioning_due.set)

        async with asyncio.TaskGroup() as tasks:
            for cache in (*cluster.caches, *splits.caches, *network_policies.caches, *capture.caches):
                tasks.create_task(cache.run())
            tasks.create_task(shared_snapshot.run(on_registry_change))
            # Separate tasks, so that an unresponsive broker does not delay route policies.
            tasks.create_task(_repeat(cluster, provision, provisioning_due))
            tasks.create_task(_repeat(cluster, retry_redis_servers, asyncio.Event()))
            tasks.create_task(_repeat(cluster, services.reconcile, services_due))
            tasks.create_task(_repeat(cluster, network_policies.reconcile, network_due))
            tasks.create_task(_repeat(cluster, capture.reconcile, capture_due))
            tasks.create_task(_repeat(cluster, cleaner.reconcile, cleanup_due))
            tasks.create_task(_repeat(cluster, name_lease.reconcile, asyncio.Event()))
            await asyncio.sleep(MISSING_OBJECTS_WARNING_SECONDS)
            if not cluster.is_complete:
                logger.warning("waiting for the Kubernetes API, or for meshq's CRDs, which `meshq install` prints")


async def _repeat(cluster: Cluster, reconcile: Callable[[], Awaitable[float]], is_due: asyncio.Event) -> None:
    """Call `reconcile` whenever `is_due` is set, or the delay that it returned (in seconds) has passed."""
    errors = ErrorLog()
    while True:
        is_due.clear()
        delay = LIST_POLL_INTERVAL_SECONDS
        if cluster.is_complete:
            with errors.isolate("reconciliation"):
                delay = await reconcile()
            errors.flush()
        await wait_for_event(is_due, delay)
        await asyncio.sleep(DEBOUNCE_SECONDS)


async def _serve_health(scope: Any, receive: Any, send: Any) -> None:
    """Report health as long as the event loop runs. A restart would not repair the servers or the Kubernetes API."""
    status = 200 if scope["path"] in ("/livez", "/readyz", "/metrics") else 404
    body = ComponentMetrics("controller", __version__).render() if scope["path"] == "/metrics" else b""
    headers = [(b"content-type", METRICS_CONTENT_TYPE.encode()), (b"content-length", b"%d" % len(body))]
    await send({"type": "http.response.start", "status": status, "headers": headers})
    await send({"type": "http.response.body", "body": body})


async def run(account: ServiceAccount, options: ControllerOptions, listen_address: str, port: int) -> None:
    """Run the controller until SIGTERM.

    Raises:
        InvalidSettingsError: A setting is invalid, or the port cannot be opened.
    """
    controller = Controller(os.environ, account, options)
    logs.configure_logging(controller.settings.log_level, controller.settings.log_format)
    servers.warn_about_unused(os.environ, "meshq controller", extra_fields=["cluster"])
    shutdown_event = create_shutdown_event()
    health_server = AsgiServer(READ_ONLY_LIMITS)
    tasks = BackgroundTasks()
    try:
        await health_server.listen(listen_address, port, _serve_health)
    except OSError as error:
        raise InvalidSettingsError(
            [SettingError("--port", f"{listen_address} port {port}: {error.strerror or error}")]
        ) from error
    logger.info("controller for mesh %s started", controller.settings.mesh)
    tasks.start(controller.run(), "run the controller").add_done_callback(lambda _: shutdown_event.set())
    await shutdown_event.wait()
    await tasks.close()
    await health_server.close(SHUTDOWN_TIMEOUT_SECONDS)
