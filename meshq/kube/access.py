"""Reads the access file, which lists the calls, events and subscriptions allowed to each service. Derives from it the
RabbitMQ and Redis users with their permissions and passwords, and the pods' Secrets and NetworkPolicies.
"""

import hmac
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from difflib import get_close_matches
from hashlib import sha256
from typing import Any, NamedTuple, TypeVar
from urllib.parse import quote, unquote, urlsplit

from meshq.core import definitions, names, topology
from meshq.core.definitions import OURS, Definitions
from meshq.core.names import OPERATOR
from meshq.core.rights import Rights, mesh_rules, rights, service_rules
from meshq.core.subscription_parsing import parse_existing
from meshq.core.subscriptions import Existing
from meshq.kube.pod import FILE, SERVICE
from meshq.settings import BadSettings, SettingFault, noting
from meshq.settings.rules import RULES

T = TypeVar("T")
ALL = "*"
FIELDS = ("mesh", "namespace", "broker", "registry", "services", "network")
SERVICE_FIELDS = ("calls", "publishes", "subscribes", "logs", "from", "to", "answers", "namespace")
NETWORK_FIELDS = ("broker", "registry", "dns")
DNS = [{"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "kube-system"}}}]
PORTS = {"amqp": 5672, "amqps": 5671, "redis": 6379, "rediss": 6379}
SENTINEL = 26379


class ServiceAccess(NamedTuple):
    """None in one of the first three fields allows everything."""

    calls: tuple[str, ...] | None
    publishes: tuple[str, ...] | None
    subscribes: tuple[str, ...] | None
    logs: tuple[str, ...]
    takes: tuple[Existing, ...]
    """`from` in the file."""
    sends: tuple[Existing, ...]
    """`to` in the file."""
    answers: bool
    """Whether it answers clients without meshq."""
    namespace: str


@dataclass(frozen=True, slots=True)
class MeshAccess:
    mesh: str
    namespace: str
    """For services that name no namespace."""
    broker: str
    """`broker` and `registry` are the URLs for pods, without credentials; "" if the file has none."""
    registry: str
    services: Mapping[str, ServiceAccess]
    network: Mapping[str, list[dict[str, Any]]]
    """The NetworkPolicy peers that pods may reach; {} for no NetworkPolicy."""

    @property
    def vhost(self) -> str:
        return unquote(urlsplit(self.broker).path.strip("/")) or self.mesh

    def rights(self) -> Iterable[Rights]:
        for name, service in self.services.items():
            callers = [other for other, each in self.services.items() if each.calls is None or name in each.calls]
            yield rights(
                name,
                may_call=service.calls,
                called_by=[*callers, OPERATOR],
                may_publish=service.publishes,
                may_subscribe=service.subscribes,
                logs=service.logs,
                takes=service.takes,
                sends=service.sends,
                answers=service.answers,
            )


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


# --- the file ---------------------------------------------------------------------------------------------------------------


def parse(given: Mapping[str, Any]) -> MeshAccess:
    """Raises BadSettings with every fault of the file."""
    faults = _unknown(given, FIELDS, "")
    named = given.get("services")
    if not isinstance(named, dict) or not named:
        raise BadSettings(
            [*faults, SettingFault("services", "list the services, such as {orders: {calls: [billing]}}")]
        )
    namespace = _text(given, "namespace", "default", faults)
    mesh = _text(given, "mesh", "default", faults)
    with noting(faults, "mesh"):
        RULES["mesh"].read(mesh)
    services = {str(name): _service(str(name), fields or {}, namespace, faults) for name, fields in named.items()}
    for name, service in services.items():
        for called in service.calls or ():
            if called not in services:
                close = get_close_matches(called, services, n=1)
                hint = f"did you mean {close[0]}?" if close else "give it an entry of its own, as short as `{}`"
                faults.append(SettingFault(f"services.{name}.calls", f"there is no service {called!r} here; {hint}"))
    network = given.get("network") or {}
    if isinstance(network, dict):
        faults += _unknown(network, NETWORK_FIELDS, "network.")
    with noting(faults, "network"):
        if not isinstance(network, dict) or not all(isinstance(peers, list) for peers in network.values()):
            raise ValueError("give lists of peers as a NetworkPolicy has them, such as broker: [{podSelector: {}}]")
        if network and not {"broker", "registry"} <= network.keys():
            raise ValueError("give peers for both broker and registry, or pods cannot reach them")
    broker = _url(given, "broker", ("amqp", "amqps"), faults)
    registry = _url(given, "registry", ("redis", "rediss"), faults)
    access = MeshAccess(mesh, namespace, broker, registry, services, network)
    if not faults:
        with noting(faults, "services"):
            list(access.rights())
    if faults:
        raise BadSettings(faults)
    return access


def _service(name: str, given: Any, namespace: str, faults: list[SettingFault]) -> ServiceAccess:
    place = f"services.{name}"
    with noting(faults, place):
        names.check_service(name)
    if name == OPERATOR:
        faults.append(SettingFault(place, f"{OPERATOR} is the user of the control API, and is added for you"))
    if not isinstance(given, dict):
        faults.append(SettingFault(place, "give fields such as {calls: [billing]}"))
        given = {}
    faults += _unknown(given, SERVICE_FIELDS, f"{place}.")

    def take(field: str, read: Callable[[Any], T], absent: Any = None) -> T | tuple[()]:
        with noting(faults, f"{place}.{field}"):
            return read(given.get(field, absent))
        return ()

    return ServiceAccess(
        take("calls", _names_or_all),
        take("publishes", _names_or_all),
        take("subscribes", _names_or_all),
        take("logs", _names),
        take("from", _existing),
        take("to", _places),
        bool(take("answers", _answers, absent=False)),
        _text(given, "namespace", namespace, faults, f"{place}."),
    )


def _names_or_all(value: Any) -> tuple[str, ...] | None:
    return None if value == ALL else _names(value)


def _names(value: Any) -> tuple[str, ...]:
    """() for a missing field: the file allows only the names that it lists."""
    if value is not None and not (isinstance(value, list) and all(isinstance(item, str) for item in value)):
        raise ValueError('give a list such as [billing], or "*" for all')
    return tuple(value or ())


def _existing(value: Any) -> tuple[Existing, ...]:
    return tuple(parse_existing(each) for each in (value if isinstance(value, list) else [value] if value else []))


def _places(value: Any) -> tuple[Existing, ...]:
    found = _existing(value)
    if any(each.stream for each in found):
        raise ValueError('give a queue or an exchange, as in {exchange: shop, key: "order.*"}')
    return found


def _answers(value: Any) -> bool:
    if not isinstance(value, bool):
        raise ValueError("give true if it answers plain AMQP clients, which set reply_to")  # noqa: TRY004
    return value


def _text(given: Mapping[str, Any], field: str, otherwise: str, faults: list[SettingFault], place: str = "") -> str:
    value = given.get(field, otherwise)
    if isinstance(value, str) and re.fullmatch(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?", value):
        return value
    fault = f"{str(value)[:80]!r} is not a name of lower-case letters, digits and hyphens"
    faults.append(SettingFault(place + field, fault))
    return otherwise


def _url(given: Mapping[str, Any], field: str, schemes: tuple[str, ...], faults: list[SettingFault]) -> str:
    """Faults never quote the URL, which may contain a password."""
    url = given.get(field) or ""
    if not isinstance(url, str) or (url and url.partition("://")[0].partition("+")[0] not in schemes):
        faults.append(SettingFault(field, f"give a URL that begins with {schemes[0]}://"))
    elif "@" in url:
        faults.append(SettingFault(field, "leave user and password out, each service gets its own"))
    else:
        return url
    return ""


def _unknown(given: Mapping[str, Any], fields: Sequence[str], place: str) -> list[SettingFault]:
    fault = f"there is no such field; there are {', '.join(fields)}"
    return [SettingFault(f"{place}{name}", fault) for name in given if name not in fields]


# --- what follows from it ---------------------------------------------------------------------------------------------------


def on_broker(access: MeshAccess, passwords: Passwords) -> Definitions:
    """The definitions that the broker needs before the first sidecar starts."""
    vhost = access.vhost
    found = definitions.objects(topology.shared(), vhost) | definitions.permissions(access.rights(), vhost)
    found["permissions"].append({"user": OPERATOR, "vhost": vhost, "configure": ".*", "write": ".*", "read": ".*"})
    users = [definitions.user(name, passwords.of(name)) for name in access.services]
    return found | {"users": [*users, definitions.user(OPERATOR, passwords.of(OPERATOR), "management")]}


def redis_user(access: MeshAccess, name: str) -> str:
    """Redis has no virtual hosts, so user names are prefixed with the mesh."""
    return f"{access.mesh}.{name}"


def on_redis(access: MeshAccess, passwords: Passwords, *, cluster: bool) -> dict[str, tuple[str, ...]]:
    """User -> the arguments of `ACL SETUSER <name>`. They replace all earlier rights of the user."""
    found = {name: service_rules(access.mesh, name, cluster=cluster) for name in access.services}
    found[OPERATOR] = mesh_rules(access.mesh, cluster=cluster)
    users = {redis_user(access, name): rules for name, rules in found.items()}
    return {
        name: ("reset", "on", *(f"#{sha256(word.encode()).hexdigest()}" for word in passwords.all(name)), *rules)
        for name, rules in users.items()
    }


def in_cluster(access: MeshAccess, passwords: Passwords, control_namespace: str) -> list[dict[str, Any]]:
    """A Secret for each service, one for `meshq control`, and the NetworkPolicies. `access` must have both URLs."""
    found = []
    for name, service in access.services.items():
        broker, registry = _urls(access, name, passwords)
        settings = f"mesh: {access.mesh}\nbrokerUrl: {broker}\nregistryUrl: {registry}\n"
        found.append(_secret(f"meshq-{name}", service.namespace, {FILE: settings}))
    broker, registry = _urls(access, OPERATOR, passwords)
    control = {"MESHQ_MESH": access.mesh, "MESHQ_BROKER_URL": broker, "MESHQ_REGISTRY_URL": registry}
    found.append(_secret(OPERATOR, control_namespace, control | passwords.of_control()))
    if access.network:
        namespaces = dict.fromkeys(service.namespace for service in access.services.values())
        found += [_network_policy(access, namespace) for namespace in namespaces]
    return found


def _urls(access: MeshAccess, name: str, passwords: Passwords) -> tuple[str, str]:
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


def _network_policy(access: MeshAccess, namespace: str) -> dict[str, Any]:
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
                {"to": access.network["broker"], "ports": _ports(access.broker)},
                {"to": access.network["registry"], "ports": _ports(access.registry)},
                {"to": access.network.get("dns", DNS), "ports": dns},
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


def for_topology_operator(access: MeshAccess, passwords: Passwords) -> list[dict[str, Any]]:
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
