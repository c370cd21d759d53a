"""Renders an access policy as RabbitMQ and Redis users, and as Kubernetes Secrets and NetworkPolicies.

The access policy is the file, read by `meshq policy`, that lists what each service may call, publish and subscribe to.
Each service gets one user on RabbitMQ (the broker) and one on Redis (the registry). `OPERATOR_NAME` is the additional
user of `meshq control`, which has access to the whole mesh.

A *shared login* is a Redis URL that replaces all of those Redis users (MESHQ_SERVICE_REGISTRY_URL).
"""

import hmac
import json
from collections.abc import Collection, Sequence
from hashlib import sha256
from typing import Any
from urllib.parse import quote

from meshq.core import names
from meshq.core.acl import definitions
from meshq.core.acl.definitions import Definitions
from meshq.core.acl.permissions import mesh_acl_rules, service_acl_rules
from meshq.core.names import OPERATOR_NAME
from meshq.core.protocol.declarations import shared_topology
from meshq.kube.injection.pod import SETTINGS_DIR, SETTINGS_FILE
from meshq.kube.injection.sidecar_config import SERVICE_METADATA_KEY
from meshq.policies.access_policy import AccessPolicy, Network

DEFAULT_DNS_PEERS = [{"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "kube-system"}}}]
DEFAULT_PORTS = {"amqp": 5672, "amqps": 5671, "redis": 6379, "rediss": 6379}
SENTINEL_PORT = 26379
CA_FILE = "ca.crt"


class PasswordDeriver:
    """Derives user passwords deterministically from root secrets, so that no password has to be stored.

    Args:
        secrets: The root secrets. The first yields the current password. For users that can have several passwords
            (Redis), those derived from the other secrets are valid too.
    """

    def __init__(self, secrets: Sequence[str]) -> None:
        self._root_secrets = secrets

    def derive(self, user: str) -> str:
        """Return the user's current password."""
        return self.derive_all(user)[0]

    def derive_all(self, user: str) -> list[str]:
        """Return one password for each root secret, the current one first."""
        return [_derive_secret(secret, f"meshq user\0{user}") for secret in self._root_secrets]

    def for_namespace(self, uid: str) -> PasswordDeriver:
        """Return the deriver for the namespace with this UID. A namespace that is recreated has other passwords."""
        return PasswordDeriver([_derive_secret(secret, f"meshq namespace\0{uid}") for secret in self._root_secrets])

    def derive_control_settings(self) -> dict[str, str]:
        """Return the control API's settings: the operator token and the secrets that sign registration tokens."""
        token = _derive_secret(self._root_secrets[0], "meshq operators")
        return {"MESHQ_API_TOKEN": token, "MESHQ_CONTROL_SECRET": ",".join(self._root_secrets)}


def _derive_secret(secret: str, purpose: str) -> str:
    return hmac.new(secret.encode(), purpose.encode(), sha256).hexdigest()


def build_broker_definitions(
    access_policy: AccessPolicy, password_deriver: PasswordDeriver, existing_exchanges: Collection[str] = ()
) -> Definitions:
    """Build the RabbitMQ definitions (shared topology, users, permissions) needed before any sidecar starts."""
    vhost = access_policy.vhost
    result = definitions.topology_definitions(shared_topology(), vhost)
    result |= definitions.permission_definitions(access_policy.iter_permissions(existing_exchanges), vhost)
    operator_permissions = {"user": OPERATOR_NAME, "vhost": vhost, "configure": ".*", "write": ".*", "read": ".*"}
    result["permissions"].append(operator_permissions)

    services = access_policy.access_by_service
    users = [definitions.user_definition(name, password_deriver.derive(name)) for name in services]
    users.append(definitions.user_definition(OPERATOR_NAME, password_deriver.derive(OPERATOR_NAME), "management"))
    result["users"] = users
    return result


def redis_user(access_policy: AccessPolicy, name: str) -> str:
    """Return the Redis user name. It is prefixed with the mesh name, because Redis has no virtual hosts."""
    return f"{access_policy.mesh}.{name}"


def build_redis_acls(
    access_policy: AccessPolicy, password_deriver: PasswordDeriver, *, cluster: bool
) -> dict[str, tuple[str, ...]]:
    """Return the arguments of `ACL SETUSER <name>` for each Redis user. They replace the user's previous ACL."""
    rules_by_name = {
        name: service_acl_rules(access_policy.mesh, name, cluster=cluster) for name in access_policy.access_by_service
    }
    rules_by_name[OPERATOR_NAME] = mesh_acl_rules(access_policy.mesh, cluster=cluster)
    users = {redis_user(access_policy, name): rules for name, rules in rules_by_name.items()}
    return {name: build_redis_user_rules(name, password_deriver, rules) for name, rules in users.items()}


def build_redis_user_rules(user: str, password_deriver: PasswordDeriver, rules: Sequence[str]) -> tuple[str, ...]:
    """Return the arguments of `ACL SETUSER <user>` that replace the user's passwords and rules."""
    password_hashes = (f"#{sha256(password.encode()).hexdigest()}" for password in password_deriver.derive_all(user))
    return ("reset", "on", *password_hashes, *rules)


def build_sidecar_settings(
    access_policy: AccessPolicy, name: str, password_deriver: PasswordDeriver, shared_login: str = ""
) -> str:
    """Return the settings file in a service's Secret."""
    broker_url, registry_url = _build_server_urls(access_policy, name, password_deriver, shared_login)
    settings = f"mesh: {access_policy.mesh}\nbrokerUrl: {broker_url}\nregistryUrl: {registry_url}\n"
    if namespace := names.get_namespace(name):
        settings += f"namespace: {json.dumps(namespace)}\n"
    if access_policy.blobs:
        settings += f"blobUrl: {json.dumps(access_policy.blobs)}\n"
    return settings


def build_sidecar_files(access_policy: AccessPolicy, settings: str, ca: str) -> dict[str, str]:
    """Return the files of a service's Secret: its settings and, if a server uses TLS, the PEM certificates in `ca`."""
    uses_tls = access_policy.broker.startswith("amqps") or access_policy.registry.startswith("rediss")
    if ca and uses_tls:
        return {SETTINGS_FILE: f"{settings}tlsCa: {SETTINGS_DIR}/{CA_FILE}\n", CA_FILE: ca}
    return {SETTINGS_FILE: settings}


def build_cluster_resources(
    access_policy: AccessPolicy,
    password_deriver: PasswordDeriver,
    control_namespace: str,
    ca: str = "",
    shared_login: str = "",
) -> list[dict[str, Any]]:
    """Build a Secret for each service, a Secret for `meshq control`, and the NetworkPolicies.

    `access_policy` must specify both the broker URL and the registry URL.
    """
    resources = []
    for service in access_policy.access_by_service:
        name, namespace = names.split_namespace(service)
        settings = build_sidecar_settings(access_policy, service, password_deriver, shared_login)
        files = build_sidecar_files(access_policy, settings, ca)
        resources.append(build_secret(f"meshq-{name}", namespace or "default", files))

    broker_url, registry_url = _build_server_urls(access_policy, OPERATOR_NAME, password_deriver, shared_login)
    control_settings = {
        "MESHQ_MESH": access_policy.mesh,
        "MESHQ_BROKER_URL": broker_url,
        "MESHQ_REGISTRY_URL": registry_url,
    }
    if access_policy.blobs:
        control_settings["MESHQ_BLOB_URL"] = access_policy.blobs
    if shared_login:
        control_settings["MESHQ_SERVICE_REGISTRY_URL"] = shared_login  # turns schedules off by default
    control_settings |= password_deriver.derive_control_settings()
    resources.append(build_secret(OPERATOR_NAME, control_namespace, control_settings))

    if access_policy.network:
        namespaces = dict.fromkeys(names.get_namespace(name) or "default" for name in access_policy.access_by_service)
        resources += [
            _build_network_policy(access_policy, access_policy.network, namespace) for namespace in namespaces
        ]
    return resources


def _build_server_urls(
    access_policy: AccessPolicy, name: str, password_deriver: PasswordDeriver, shared_login: str
) -> tuple[str, str]:
    """Return the broker URL and the registry URL, with the credentials of the user `name`."""
    scheme, _, rest = access_policy.broker.partition("://")
    hosts, _, _ = rest.partition("/")
    vhost = quote(access_policy.vhost, safe="")
    broker_url = f"{scheme}://{name}:{password_deriver.derive(name)}@{hosts}/{vhost}"
    if shared_login:
        return broker_url, shared_login

    scheme, _, rest = access_policy.registry.partition("://")
    user = redis_user(access_policy, name)
    registry_url = f"{scheme}://{user}:{password_deriver.derive(user)}@{rest}"
    return broker_url, registry_url


def build_secret(name: str, namespace: str, values: dict[str, str]) -> dict[str, Any]:
    return {
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": {"name": name, "namespace": namespace},
        "stringData": values,
    }


def _build_network_policy(access_policy: AccessPolicy, network: Network, namespace: str) -> dict[str, Any]:
    """Build the NetworkPolicy for all pods with a sidecar. It restricts only egress; ingress is out of scope."""
    egress = [
        {"to": network.broker, "ports": _build_egress_ports(access_policy.broker)},
        {"to": network.registry, "ports": _build_egress_ports(access_policy.registry)},
    ]
    if network.blobs:
        egress.append({"to": network.blobs})  # any port: the URL need not name the endpoint
    dns_peers = DEFAULT_DNS_PEERS if network.dns is None else network.dns
    dns_ports = [{"port": 53, "protocol": protocol} for protocol in ("UDP", "TCP")]
    egress.append({"to": dns_peers, "ports": dns_ports})
    return {
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": {"name": "meshq", "namespace": namespace},
        "spec": {
            "podSelector": {"matchExpressions": [{"key": SERVICE_METADATA_KEY, "operator": "Exists"}]},
            "policyTypes": ["Egress"],
            "egress": egress,
        },
    }


def _build_egress_ports(url: str) -> list[dict[str, Any]]:
    scheme, _, rest = url.partition("://")
    base_scheme, _, scheme_variant = scheme.partition("+")
    default_port = SENTINEL_PORT if scheme_variant == "sentinel" else DEFAULT_PORTS[base_scheme]
    hosts, _, _ = rest.partition("/")
    addresses = [names.parse_host_port(host, default_port) for host in hosts.split(",")]
    ports = {port for _, port in addresses}
    if scheme_variant == "sentinel":
        ports.add(DEFAULT_PORTS[base_scheme])  # for the master that Sentinel points to
    return [{"port": port, "protocol": "TCP"} for port in sorted(ports)]
