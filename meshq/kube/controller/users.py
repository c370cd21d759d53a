"""The RabbitMQ and Redis users of claimed service names.

Every user that the controller creates has a marker that names the mesh, the cluster and the claim: a tag in RabbitMQ,
and a Pub/Sub channel in Redis, which grants nothing because services have no Pub/Sub commands. The controller changes
and removes only users with its own marker, so it needs no other record of what it has created.
"""

import logging
import re
from collections import defaultdict
from collections.abc import Iterable, Mapping
from pathlib import Path
from urllib.parse import quote

from meshq.adapters.amqp.administration import BrokerAdmin
from meshq.adapters.amqp.http_endpoint import run_in_daemon_thread
from meshq.adapters.amqp.url import parse_amqp_url
from meshq.adapters.redis.administration import RedisUserAdmin
from meshq.core.acl import definitions
from meshq.core.acl.definitions import CLAIM_MARKER_PREFIX, MESHQ_USER_TAG, Definitions, get_tags
from meshq.core.acl.permissions import UserPermissions, service_acl_rules
from meshq.core.names import OPERATOR_NAME
from meshq.core.protocol.declarations import shared_topology
from meshq.formats.access_policy import AccessPolicy
from meshq.kube.access_policy import PasswordDeriver, build_redis_user_rules, build_sidecar_settings, redis_user
from meshq.kube.pod import SETTINGS_DIR, SETTINGS_FILE
from meshq.settings.servers import ServerSettings

logger = logging.getLogger(__name__)

CA_FILE = "ca.crt"
_CERTIFICATE = re.compile(r"-----BEGIN CERTIFICATE-----[^-]+-----END CERTIFICATE-----")


class ServerUsers:
    """Reads and writes the users of services. Call `refresh` first.

    Methods raise `OSError` if a server is unavailable, and `PermissionError` if meshq may not administer it.
    """

    def __init__(
        self,
        settings: ServerSettings,
        broker: BrokerAdmin,
        redis: RedisUserAdmin,
        passwords: PasswordDeriver | None,
        ca: Path | None,
    ) -> None:
        self._broker, self._redis, self._root_passwords = broker, redis, passwords
        uses_tls = settings.broker_url.startswith("amqps") or settings.registry_url.startswith("rediss")
        self._ca = ca if uses_tls else None
        self._vhost = parse_amqp_url(settings.broker_url).vhost
        self._addresses = AccessPolicy.model_construct(
            mesh=settings.mesh,
            broker=f"{_strip_credentials(settings.broker_url, keep_path=False)}/{quote(self._vhost, safe='')}",
            registry=_strip_credentials(settings.registry_url, keep_path=True),
            blobs=settings.blob_url,
            services={},
        )
        self._marker_prefix = ""
        self._broker_users: dict[str, Definitions] = {}
        """Each RabbitMQ user, with its permissions in the mesh's virtual host."""
        self._redis_users: Mapping[str, list[str]] = {}
        """The rules of each Redis user on each server; "" where it is missing."""
        self._written_rules: dict[str, tuple[tuple[str, ...], list[str] | None]] = {}
        """The rules last written for each Redis user, and the normalised form in which the servers then listed them."""
        self._users_to_disconnect: set[str] = set()
        """Users whose permissions changed. A busy channel caches the checks that it passed, so it must be closed."""
        self._has_topology = False

    async def refresh(self, cluster_id: str) -> None:
        """Read all users from both servers."""
        if self._root_passwords is None:
            raise PermissionError("passwords are derived from MESHQ_CONTROL_SECRET, which is not set")
        self._marker_prefix = f"{CLAIM_MARKER_PREFIX}{self._addresses.mesh}:{cluster_id}:"
        actual = await run_in_daemon_thread(lambda: self._broker.list_users(self._vhost))
        users: dict[str, Definitions] = defaultdict(lambda: defaultdict(list))
        for kind in ("users", "permissions", "topic_permissions"):
            for item in actual[kind]:
                users[item.get("user") or item["name"]][kind].append(item)
        if self._broker_users.keys() - users.keys() or not actual["vhosts"]:
            self._has_topology = False  # the broker may have lost its data
        self._broker_users = dict(users)
        self._redis_users = await self._redis.list_users()
        if not actual["vhosts"]:
            await self._declare_topology()

    def list_policy_services(self) -> list[str]:
        """Return the services whose users `meshq policy` manages."""
        return [
            name
            for name, user in self._broker_users.items()
            if MESHQ_USER_TAG in self._get_broker_tags(name) and user["permissions"] and name != OPERATOR_NAME
        ]

    def find_foreign_user(self, name: str) -> str:
        """Return a description of a user with this service's name that the controller did not create, or ""."""
        if name in self._broker_users and not self._find_claim(self._get_broker_tags(name)):
            return f"the RabbitMQ user {name}"
        user = redis_user(self._addresses, name)
        if any(rules and not self._find_redis_claim(rules) for rules in self._redis_users.get(user, ())):
            return f"the Redis user {user}"
        return ""

    async def remove_released(self, claim_uids: Mapping[str, str]) -> None:
        """Remove the controller's users whose claim is not in `claim_uids`. The servers close their connections."""
        prefix, released_users = redis_user(self._addresses, ""), []
        for user, rules_by_server in self._redis_users.items():
            uids = {self._find_redis_claim(rules) for rules in rules_by_server if rules}
            if "" not in uids and uids != {claim_uids.get(user.removeprefix(prefix))}:
                released_users.append(user)
        if released_users:
            await self._redis.remove_users(released_users)
        for name in list(self._broker_users):
            if self._find_claim(self._get_broker_tags(name)) not in ("", claim_uids.get(name)):
                await run_in_daemon_thread(lambda: self._broker.delete_user(name))  # noqa: B023 - awaited at once
                del self._broker_users[name]
                logger.info("removed the users of %s, because its claim was deleted", name)

    async def put_redis_users(self, claim_uids: Mapping[str, str]) -> None:
        """Create or repair the Redis users of these services, which must have no foreign user."""
        desired = {}
        for name, uid in claim_uids.items():
            user = redis_user(self._addresses, name)
            rules = service_acl_rules(self._addresses.mesh, name, cluster=self._redis.is_cluster)
            desired[user] = build_redis_user_rules(user, self._passwords(uid), (*rules, f"&{self._marker_prefix}{uid}"))
        outdated = {
            user: rules
            for user, rules in desired.items()
            if self._written_rules.get(user) != (rules, self._redis_users.get(user, []))
        }
        if outdated:
            await self._redis.put_users(outdated)
            self._redis_users = await self._redis.list_users()
        self._written_rules = {
            user: (rules, listed if all(listed := self._redis_users.get(user, [""])) else None)
            for user, rules in desired.items()
        }

    async def put_broker_user(self, name: str, claim_uid: str, permissions: UserPermissions) -> None:
        """Create or repair a service's RabbitMQ user."""
        user = definitions.user_definition(name, self._passwords(claim_uid).derive(name))
        desired: Definitions = defaultdict(list, vhosts=[{"name": self._vhost}])
        desired["users"] = [user | {"tags": [f"{self._marker_prefix}{claim_uid}"]}]
        desired.update(definitions.permission_definitions([permissions], self._vhost))
        actual = {**self._broker_users.get(name, {}), "vhosts": desired["vhosts"]}
        changes = list(definitions.diff_definitions(desired, actual))
        if any(change.change == "change" and change.kind != "users" for change in changes):
            self._users_to_disconnect.add(name)
        if changes:
            if not self._has_topology:
                await self._declare_topology()
            await run_in_daemon_thread(lambda: self._broker.update_user(name, changes))
            logger.info("updated the RabbitMQ user %s", name)
        if name in self._users_to_disconnect:
            await run_in_daemon_thread(lambda: self._broker.close_connections(name))
            self._users_to_disconnect.remove(name)

    def build_secret_files(self, name: str, claim_uid: str) -> dict[str, str]:
        """Return the files with which the service's sidecars log in: their settings, and the servers' private CA."""
        settings = build_sidecar_settings(self._addresses, name, self._passwords(claim_uid))
        if self._ca is None:
            return {SETTINGS_FILE: settings}
        certificates = _CERTIFICATE.findall(self._ca.read_text("latin-1"))  # a PEM file can also hold a private key
        return {SETTINGS_FILE: f"{settings}tlsCa: {SETTINGS_DIR}/{CA_FILE}\n", CA_FILE: "\n".join([*certificates, ""])}

    async def _declare_topology(self) -> None:
        desired: Definitions = defaultdict(list, definitions.topology_definitions(shared_topology(), self._vhost))

        def declare() -> None:
            if missing := [change for change in self._broker.diff(desired) if change.change == "add"]:
                self._broker.apply(missing)

        await run_in_daemon_thread(declare)
        self._has_topology = True

    def _passwords(self, claim_uid: str) -> PasswordDeriver:
        assert self._root_passwords is not None
        return self._root_passwords.for_claim(claim_uid)

    def _get_broker_tags(self, name: str) -> list[str]:
        return [tag for user in self._broker_users[name]["users"] for tag in get_tags(user)]

    def _find_redis_claim(self, rules: str) -> str:
        return self._find_claim(rule.removeprefix("&") for rule in rules.split())

    def _find_claim(self, markers: Iterable[str]) -> str:
        """Return the UID of the claim that this controller's marker names, or "" if there is no such marker."""
        prefix = self._marker_prefix
        return next((marker.removeprefix(prefix) for marker in markers if marker.startswith(prefix)), "")


def _strip_credentials(url: str, *, keep_path: bool) -> str:
    """Return a server's URL without the user, the password and the query, which holds Sentinel's password."""
    scheme, _, rest = url.partition("?")[0].partition("://")
    address = rest.rpartition("@")[2]
    return f"{scheme}://{address if keep_path else address.partition('/')[0]}"
