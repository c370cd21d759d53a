"""Derives from the access policy the RabbitMQ and Redis users with their permissions and passwords, and the pods'
Secrets and NetworkPolicies."""

import hmac
import re
from collections.abc import Sequence
from hashlib import sha256
from typing import Any
from urllib.parse import quote

from meshq.core import names
from meshq.core.acl import definitions
from meshq.core.acl.definitions import OURS, Definitions
from meshq.core.acl.permissions import mesh_rules, service_rules
from meshq.core.names import OPERATOR
from meshq.core.protocol import topology
from meshq.formats.access_policy import AccessPolicy, Network
from meshq.kube.pod import FILE, SERVICE
from meshq.settings import BadSettings, SettingFault

DNS = [{"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "kube-system"}}}]
PORTS = {"amqp": 5672, "amqps": 5671, "redis": 6379, "rediss": 6379}
SENTINEL = 26379


class Passwords:
    """Derives passwords from secrets, so none has to be stored and every run yields the same ones. The first secret
    gives the current password; where a user can have several, those from the other secrets are valid too.
    """

    def __init__(self, secrets: Sequence[str]) -> None:
        self._secrets = secrets

    def of(self, user: str) -> str:
        return self.all(user)[0]

    def all(self, user: str) -> list[str]:
        return [_follows(secret, f"meshq user\0{user}") for secret in self._secrets]

    def of_control(self) -> dict[str, str]:
        """The control API's settings: the operator token, and the secrets that sign registration tokens."""
        token = _follows(self._secrets[0], "meshq operators")
        return {"MESHQ_API_TOKEN": token, "MESHQ_CONTROL_SECRET": ",".join(self._secrets)}


def _follows(secret: str, what: str) -> str:
    return hmac.new(secret.encode(), what.encode(), sha256).hexdigest()


def on_broker(access: AccessPolicy, passwords: Passwords) -> Definitions:
    """The definitions that the broker needs before the first sidecar starts."""
    vhost = access.vhost
    found = definitions.objects(topology.shared(), vhost) | definitions.permissions(access.rights(), vhost)
    found["permissions"].append({"user": OPERATOR, "vhost": vhost, "configure": ".*", "write": ".*", "read": ".*"})
    users = [definitions.user(name, passwords.of(name)) for name in access.services]
    return found | {"users": [*users, definitions.user(OPERATOR, passwords.of(OPERATOR), "management")]}


def redis_user(access: AccessPolicy, name: str) -> str:
    """Redis has no virtual hosts, so user names are prefixed with the mesh."""
    return f"{access.mesh}.{name}"


def on_redis(access: AccessPolicy, passwords: Passwords, *, cluster: bool) -> dict[str, tuple[str, ...]]:
    """User -> the arguments of `ACL SETUSER <name>`. They replace all earlier rights of the user."""
    found = {name: service_rules(access.mesh, name, cluster=cluster) for name in access.services}
    found[OPERATOR] = mesh_rules(access.mesh, cluster=cluster)
    users = {redis_user(access, name): rules for name, rules in found.items()}
    return {
        name: ("reset", "on", *(f"#{sha256(word.encode()).hexdigest()}" for word in passwords.all(name)), *rules)
        for name, rules in users.items()
    }


def in_cluster(access: AccessPolicy, passwords: Passwords, control_namespace: str) -> list[dict[str, Any]]:
    """A Secret for each service, one for `meshq control`, and the NetworkPolicies. `access` must have both URLs."""
    found = []
    for name, service in access.services.items():
        broker, registry = _urls(access, name, passwords)
        settings = f"mesh: {access.mesh}\nbrokerUrl: {broker}\nregistryUrl: {registry}\n"
        found.append(_secret(f"meshq-{name}", service.namespace or access.namespace, {FILE: settings}))
    broker, registry = _urls(access, OPERATOR, passwords)
    control = {"MESHQ_MESH": access.mesh, "MESHQ_BROKER_URL": broker, "MESHQ_REGISTRY_URL": registry}
    found.append(_secret(OPERATOR, control_namespace, control | passwords.of_control()))
    if access.network:
        namespaces = dict.fromkeys(service.namespace or access.namespace for service in access.services.values())
        found += [_network_policy(access, access.network, namespace) for namespace in namespaces]
    return found


def _urls(access: AccessPolicy, name: str, passwords: Passwords) -> tuple[str, str]:
    scheme, _, rest = access.broker.partition("://")
    broker = f"{scheme}://{name}:{passwords.of(name)}@{rest.partition('/')[0]}/{quote(access.vhost, safe='')}"
    scheme, _, rest = access.registry.partition("://")
    user = redis_user(access, name)
    return broker, f"{scheme}://{user}:{passwords.of(user)}@{rest}"


def _secret(name: str, namespace: str, values: dict[str, str]) -> dict[str, Any]:
    return {
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": {"name": name, "namespace": namespace},
        "stringData": values,
    }


def _network_policy(access: AccessPolicy, network: Network, namespace: str) -> dict[str, Any]:
    """Selects every pod with a sidecar. Limits only egress: callers from outside are not meshq's business."""
    dns = [{"port": 53, "protocol": protocol} for protocol in ("UDP", "TCP")]
    return {
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": {"name": "meshq", "namespace": namespace},
        "spec": {
            "podSelector": {"matchExpressions": [{"key": SERVICE, "operator": "Exists"}]},
            "policyTypes": ["Egress"],
            "egress": [
                {"to": network.broker, "ports": _ports(access.broker)},
                {"to": network.registry, "ports": _ports(access.registry)},
                {"to": DNS if network.dns is None else network.dns, "ports": dns},
            ],
        },
    }


def _ports(url: str) -> list[dict[str, Any]]:
    scheme, _, rest = url.partition("://")
    base, _, kind = scheme.partition("+")
    otherwise = SENTINEL if kind == "sentinel" else PORTS[base]
    ports = {names.parse_server(host, otherwise)[1] for host in rest.partition("/")[0].split(",")}
    if kind == "sentinel":
        ports.add(PORTS[base])  # for the master that the sentinels name
    return [{"port": port, "protocol": "TCP"} for port in sorted(ports)]


# --- RabbitMQ's messaging topology operator ---------------------------------------------------------------------------

BROUGHT_ALONG = "meshq-rabbitmq"
"""The RabbitmqCluster of meshq's chart. Its administrator is the control API's user and must keep that role."""

_SERVICE = re.compile(r"amqps?://([a-z][a-z0-9-]*)(?:\.([a-z0-9-]+)(?:\.svc(?:\.[^:/]+)?)?)?(?::\d+)?(?:/.*)?")


def for_topology_operator(access: AccessPolicy, passwords: Passwords) -> list[dict[str, Any]]:
    """The virtual host, users and permissions as resources of the operator, in the namespace of the RabbitmqCluster.
    Raises BadSettings unless `broker` names that cluster's Service.

    The shared exchanges and queues are left out, because the operator cannot create internal exchanges. `meshq control`
    declares them when it starts.
    """
    service = _SERVICE.fullmatch(access.broker)
    if service is None:
        fault = "name the Service of a RabbitmqCluster and its namespace, such as amqp://rabbitmq.infra"
        raise BadSettings([SettingFault("broker", fault)])
    cluster, namespace = service[1], service[2] or access.namespace

    def metadata(*names: str) -> dict[str, str]:
        return {"name": ".".join(("meshq", *names)), "namespace": namespace}

    def made(kind: str, *names: str, **spec: object) -> dict[str, Any]:
        spec["rabbitmqClusterReference"] = {"name": cluster}
        return {"apiVersion": "rabbitmq.com/v1beta1", "kind": kind, "metadata": metadata(*names), "spec": spec}

    wanted = on_broker(access, passwords)
    # Deleting the resource must not delete all messages with it.
    found = [made("Vhost", access.mesh, name=access.vhost, deletionPolicy="retain")]
    users = {each["name"]: each["tags"] for each in wanted["users"]}
    if cluster == BROUGHT_ALONG:
        del users[OPERATOR]
    for user, tags in users.items():
        login = {"username": user, "password": passwords.of(user)}
        found.append(_secret(metadata(user)["name"], namespace, login))
        secret = {"name": metadata(user)["name"]}
        found.append(made("User", user, importCredentialsSecret=secret, tags=[tag for tag in tags if tag != OURS]))
    for kind, key in (("Permission", "permissions"), ("TopicPermission", "topic_permissions")):
        for each in wanted[key]:
            given = {name: value for name, value in each.items() if name not in ("user", "vhost")}
            if each["user"] in users:
                names = [access.mesh, each["user"]]
                if "exchange" in each:  # hashed, because its name may not be a valid resource name
                    names.append(sha256(each["exchange"].encode()).hexdigest()[:8])
                of_user = {"name": metadata(each["user"])["name"]}
                found.append(made(kind, *names, vhost=access.vhost, userReference=of_user, permissions=given))
    return found
