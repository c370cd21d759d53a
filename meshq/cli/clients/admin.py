"""Administrator access to RabbitMQ and Redis, for `meshq check` (diagnostics) and `meshq policy` (user management)."""

import asyncio
import os
import signal
import socket
import ssl
from collections.abc import Coroutine, Iterable, Iterator, Sequence
from datetime import UTC, datetime
from typing import Any
from urllib.parse import quote

from meshq.backends import create_remote_redis
from meshq.broker.rabbitmq import url as amqp_url
from meshq.broker.rabbitmq.administration import BrokerAdmin, ExternalResourceError
from meshq.broker.rabbitmq.management import LISTING_TIMEOUT_SECONDS, ManagementQueueStats
from meshq.broker.rabbitmq.probe import ListQueues, probe_broker
from meshq.broker.rabbitmq.prometheus import PrometheusQueueStats
from meshq.cli.exit_codes import EXIT_INVALID_SETTINGS, exit_on_invalid_settings, exit_with_error
from meshq.control.checks.mesh import (
    BrokerInfo,
    MeshSize,
    ServerCertificate,
    check_broker,
    check_certificates,
    check_redis,
)
from meshq.core.acl.definitions import CONTROLLER_MARKER_PREFIX, as_object, get_tags
from meshq.core.diagnostics.findings import SHARED_LOGIN_WARNING, CheckStatus, Finding, ok_finding
from meshq.core.names import format_service
from meshq.core.protocol.existing_queues import describe_auto_delete
from meshq.kube.access.policy import PasswordDeriver, build_broker_definitions, build_redis_acls, redis_user
from meshq.policies.access_policy import AccessPolicy
from meshq.redis import url as redis_url
from meshq.redis.errors import URL_ENV_VAR
from meshq.registry.redis.administration import RedisServerAdmin, RedisUserAdmin, UserDifference
from meshq.registry.redis.durability import check_durability
from meshq.registry.redis.probe import probe_redis
from meshq.runtime.clock import SystemClock
from meshq.runtime.tls import create_client_context, fetch_certificate_expiry
from meshq.settings.servers import load_server_settings, tls_files

CONNECT_TIMEOUT_SECONDS = 2.0
"""Timeout for a test connection, such as the one that fetches a server's certificate."""


def load_shared_login() -> str:
    """Return MESHQ_SERVICE_REGISTRY_URL, or "" if it is not set. Exit with code 64 if it is invalid."""
    try:
        return redis_url.read_shared_login(os.environ)
    except ValueError as error:
        exit_with_error(EXIT_INVALID_SETTINGS, f"{redis_url.SHARED_LOGIN_VARIABLE}: {error}")


class ServerAdmin:
    """Administrator connections to the RabbitMQ and Redis servers configured in the environment.

    The constructor exits with code 64 if a setting is invalid. Methods raise OSError if a server is unreachable.
    """

    def __init__(self) -> None:
        self.shared_login = load_shared_login()
        try:
            with exit_on_invalid_settings():
                settings = load_server_settings(os.environ, extra_errors=[])
            self._broker_url = amqp_url.parse_amqp_url(settings.broker_url)
            clock = SystemClock()
            management_url = os.environ.get("MESHQ_MANAGEMENT_URL", "")
            files = tls_files(os.environ)
            self.broker = BrokerAdmin(settings.broker_url, management_url, clock, files)
            self._stats_sources: dict[str, ListQueues] = {}
            if urls := os.environ.get("MESHQ_PROMETHEUS_URLS"):
                prometheus_stats = PrometheusQueueStats(settings.broker_url, urls, clock, files)
                self._stats_sources["the Prometheus endpoints"] = prometheus_stats.queues
            management_stats = ManagementQueueStats(settings.broker_url, management_url, clock, files)
            self._stats_sources["the management API"] = management_stats.queues
            self._mesh_name = settings.mesh
            self._redis_endpoint = create_remote_redis(settings.registry_url, files)
            self.redis = RedisUserAdmin(self._redis_endpoint)
        except (ValueError, OSError) as error:
            exit_with_error(EXIT_INVALID_SETTINGS, str(error))

    def check_broker(self, mesh_size: MeshSize) -> Iterator[Finding]:
        """Check RabbitMQ's certificates and configuration, then test each broker operation that meshq needs."""
        url = self._broker_url
        yield from _check_certificates(url.hosts if url.tls else ())
        try:
            broker_info = self._fetch_broker_info()
        except OSError as error:
            yield Finding(CheckStatus.FAILED, "cannot read the broker's configuration", str(error))
        else:
            yield from check_broker(broker_info, url.vhost, mesh_size)
            has_alarm = any(node.get("mem_alarm") or node.get("disk_free_alarm") for node in broker_info.nodes)
            if has_alarm or url.vhost not in {vhost["name"] for vhost in broker_info.vhosts}:
                return  # already reported above; the test operations would only fail too
            if _is_closed_local_port(url.hosts):
                hint = (
                    "the management API responds, so forward the AMQP port too, as in `kubectl port-forward ... 5672`"
                )
                _, port = url.hosts[0]
                message = f"the broker operations were not tested: nothing listens on local port {port}"
                yield Finding(CheckStatus.WARNING, message, hint)
                return
        ssl_context = create_client_context(*tls_files(os.environ)) if url.tls else None
        yield from _run_operation_checks(probe_broker(url, ssl_context, self._stats_sources))

    def _fetch_broker_info(self) -> BrokerInfo:
        broker = self.broker
        vhost = self._broker_url.vhost
        vhosts = broker.get_json("vhosts?columns=name")
        overview = as_object(broker.get_json("overview?columns=rabbitmq_version,rates_mode,disable_stats"))
        queues = []
        stranded_queues = []
        if any(item["name"] == vhost for item in vhosts):
            columns = "name,members,online,arguments,effective_policy_definition"
            queues = broker.get_json(
                f"queues/{quote(vhost, safe='')}?columns={columns}", timeout=LISTING_TIMEOUT_SECONDS
            )
            stranded_queues = broker.find_stranded_queues(vhost, overview.get("rabbitmq_version", ""))
        operator_policies = [{**item, "operator": True} for item in broker.get_json("operator-policies")]
        return BrokerInfo(
            overview=overview,
            nodes=broker.get_json(
                "nodes?columns=name,running,mem_limit,mem_alarm,disk_free_alarm,partitions,net_ticktime"
            ),
            vhosts=vhosts,
            policies=[*broker.get_json("policies"), *operator_policies],
            limits=broker.get_json("vhost-limits"),
            queues=queues,
            stranded_queues=stranded_queues,
        )

    def check_redis(self, mesh_size: MeshSize, *, pre: bool, dev_registry: str) -> Iterator[Finding]:
        """Check Redis's certificates and configuration, then test each Redis command that meshq needs.

        Args:
            mesh_size: The size of the mesh.
            pre: Whether to also test that the services can get their own users.
            dev_registry: The location of the Redis that `meshq dev` uses, or "". That one need not be durable.
        """
        url = self._redis_endpoint.url
        yield from _check_certificates(url.hosts if url.tls else ())
        operation_findings = _run_operation_checks(probe_redis(self._redis_endpoint, self._mesh_name))
        try:
            info, allows_anonymous_access = asyncio.run(self.redis.get_info())
            yield from check_redis(info, allows_anonymous_access, mesh_size, datetime.now(UTC))
        except OSError as error:
            yield Finding(CheckStatus.FAILED, "cannot read the Redis server's configuration", str(error))
        else:
            if url.location != dev_registry:
                yield from self._check_durability(info)
        yield from operation_findings
        if self.shared_login:
            yield from self._check_shared_login()
            yield SHARED_LOGIN_WARNING
        elif pre:
            yield self._check_service_users()

    def _check_durability(self, primary_info: dict[str, Any]) -> list[Finding]:
        try:
            return asyncio.run(check_durability(self._redis_endpoint, primary_info))
        except OSError as error:
            return [Finding(CheckStatus.WARNING, "cannot check the replicas", str(error))]

    def _check_service_users(self) -> Finding:
        try:
            asyncio.run(self.redis.probe_users())
        except OSError as error:
            return Finding(CheckStatus.WARNING, "cannot give each service its own ACL user", str(error))
        return ok_finding("can give each service its own ACL user")

    def _check_shared_login(self) -> list[Finding]:
        redis = create_remote_redis(self.shared_login, tls_files(os.environ))
        try:
            # Only the commands matter, because the control plane loads the functions.
            findings = _run_operation_checks(probe_redis(redis, self._mesh_name, commands_only=True))
        except OSError as error:
            hint = str(error).replace(URL_ENV_VAR, redis_url.SHARED_LOGIN_VARIABLE)
            findings = [Finding(CheckStatus.FAILED, "cannot connect", hint)]
        return [finding._replace(message=f"the shared login {finding.message}") for finding in findings]


def _is_closed_local_port(hosts: Sequence[tuple[str, int]]) -> bool:
    """Return whether the only host is this machine, and it refuses connections on that port."""
    if len(hosts) != 1:
        return False
    host, port = hosts[0]
    if host not in ("localhost", "127.0.0.1", "::1"):
        return False
    try:
        socket.create_connection((host, port), CONNECT_TIMEOUT_SECONDS).close()
    except OSError as error:
        return isinstance(error, ConnectionRefusedError)
    return False


def _run_operation_checks(checks: Coroutine[None, None, list[Finding]]) -> list[Finding]:
    """Run a coroutine that tests a server's operations, and return its findings.

    SIGTERM is treated like Ctrl-C, so that the coroutine still deletes its temporary queues and keys.
    """
    previous_handler = signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        return asyncio.run(checks)
    finally:
        signal.signal(signal.SIGTERM, previous_handler)


def _check_certificates(hosts: Iterable[tuple[str, int]]) -> Iterator[Finding]:
    """Check the TLS certificate of each reachable host. Unreachable hosts are skipped: other checks report them."""
    ssl_context = create_client_context(*tls_files(os.environ))
    certificates = []
    for host, port in hosts:
        address = f"{host}:{port}"
        try:
            expires_at = fetch_certificate_expiry((host, port), ssl_context, CONNECT_TIMEOUT_SECONDS)
            certificates.append(ServerCertificate(address, expires_at))
        except ssl.SSLError as error:
            message = getattr(error, "verify_message", None) or error.reason or str(error)
            certificates.append(ServerCertificate(address, expires_at=None, error=message))
        except OSError:
            continue
    yield from check_certificates(certificates, datetime.now(UTC))


class AccessChanges:
    """The changes to RabbitMQ and Redis users and permissions that an access policy requires.

    Args:
        servers: The servers to compare the policy with.
        access_policy: The desired access policy.
        password_deriver: Derives the password of each user.

    Raises:
        OSError: RabbitMQ, or every Redis server, could not be queried.
        ExternalResourceError: The policy lists an external exchange that does not exist, or an auto-delete queue.
    """

    def __init__(self, servers: ServerAdmin, access_policy: AccessPolicy, password_deriver: PasswordDeriver) -> None:
        self._broker = servers.broker
        self._redis = servers.redis
        self._redis_acls = build_redis_acls(access_policy, password_deriver, cluster=self._redis.is_cluster)
        exchanges = self._broker.list_exchange_names(access_policy.vhost)
        self._broker_changes = self._broker.diff(build_broker_definitions(access_policy, password_deriver, exchanges))
        self._broker.check_external_exchanges(self._broker_changes)
        queues = {
            source.queue for access in access_policy.services.values() for source in access.sources if source.queue
        }
        if queues and (unsafe_queues := queues & self._broker.list_auto_delete_queues(access_policy.vhost)):
            raise ExternalResourceError(f"nothing was changed, because {describe_auto_delete(min(unsafe_queues))}")
        self._redis_prefix = redis_user(access_policy, name="")
        self._redis_changes: dict[str, list[UserDifference]] = {}
        """By server name."""
        if not servers.shared_login:
            self._redis_changes = asyncio.run(self._diff_redis_users())
        self._services = access_policy.access_by_service

    async def _diff_redis_users(self) -> dict[str, list[UserDifference]]:
        await self._redis.discover_servers()
        return await self._redis.run_on_servers(lambda server: server.diff_users(self._redis_acls, self._redis_prefix))

    def describe_missed_servers(self, outcome: str) -> list[str]:
        """Return error messages for the Redis servers whose users were not `outcome`, such as "updated"."""
        missed_servers = self._redis.missed_servers
        if not missed_servers:
            return []
        consequence = (
            f"the users on {', '.join(missed_servers)} were not {outcome}: run this command again when every server "
            "responds, because a failover to outdated users locks services out or restores revoked access"
        )
        return [*missed_servers.values(), consequence, self._redis.removal_hint]

    def list_controller_services(self) -> list[str]:
        """Return the policy's services whose users `meshq controller` manages. Raises OSError."""
        # The controller marks its users with a RabbitMQ tag and with a Redis ACL rule.
        names = {user["name"] for user in self._broker.get_json("users") if _has_controller_marker(get_tags(user))}
        for redis_users in asyncio.run(self._redis.run_on_servers(RedisServerAdmin.list_users)).values():
            for user, rules in redis_users.items():
                if user.startswith(self._redis_prefix) and _has_controller_marker([rules]):
                    names.add(user.removeprefix(self._redis_prefix))
        return sorted(format_service(name) for name in names if name in self._services)

    def to_rows(self) -> list[dict[str, str]]:
        """Return one output row per change, with the keys `change`, `server`, `kind` and `name`."""
        rows = []
        for difference in self._broker_changes:
            kind = difference.kind.replace("_", " ").rstrip("s")  # `topic_permissions` becomes `topic permission`
            name = _format_item_name(difference.item)
            rows.append({"change": difference.change, "server": "broker", "kind": kind, "name": name})
        for server, differences in self._redis_changes.items():
            if server not in self._redis.missed_servers:
                rows += [
                    {"change": change, "server": server, "kind": "user", "name": user} for change, user in differences
                ]
        return rows

    def apply(self, prune: bool) -> bool:
        """Apply the changes to the servers.

        Args:
            prune: Whether to also remove users and permissions that are not in the policy.

        Returns:
            False if Redis could not persist its users, so that they are lost when it restarts.

        Raises:
            OSError: RabbitMQ, or every Redis server, could not be updated.
        """
        broker_updates = [difference for difference in self._broker_changes if difference.change != "remove"]
        broker_removals = [difference for difference in self._broker_changes if difference.change == "remove"]

        async def update_server(server: RedisServerAdmin) -> bool:
            differences = self._redis_changes[server.name]
            users_to_put = {user: self._redis_acls[user] for change, user in differences if change != "remove"}
            users_to_remove = [user for change, user in differences if change == "remove" and prune]
            if not (users_to_put or users_to_remove):
                return True
            return await server.update_users(put=users_to_put, remove=users_to_remove)

        if broker_updates:
            self._broker.apply(broker_updates)
        is_saved_by_server = asyncio.run(self._redis.run_on_servers(update_server))
        if prune:
            self._broker.remove(broker_removals)
        return all(is_saved_by_server.values())


def _has_controller_marker(tags_or_rules: Iterable[str]) -> bool:
    return any(CONTROLLER_MARKER_PREFIX in text for text in tags_or_rules)


def _format_item_name(item: dict[str, Any]) -> str:
    if "source" in item:
        return f"{item['source']} -> {item['destination']}"
    parts = (item.get("name") or item.get("user"), item.get("exchange"))
    return " ".join(part for part in parts if part)
