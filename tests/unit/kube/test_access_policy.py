"""The file of `meshq policy`: what follows from it, and what is said of a wrong one."""

import json
import re
from hashlib import sha256
from typing import Any

import pytest
import yaml
from typer.testing import CliRunner

from meshq.cli.main import app
from meshq.control.app import read_settings
from meshq.core.acl.definitions import differences, user
from meshq.core.acl.permissions import mesh_rules, service_rules
from meshq.core.protocol.topology import REPLIES
from meshq.formats.access_policy import AccessPolicy
from meshq.kube.access_policy import Passwords, for_topology_operator, in_cluster, on_broker, on_redis
from meshq.settings import BadSettings
from tests.support.kube_schema import faults
from tests.support.policies import parse_access

FILE: dict[str, Any] = {
    "mesh": "shop",
    "namespace": "web",
    "broker": "amqp://rabbit-0,rabbit-1:5673",
    "registry": "redis+sentinel://redis-0,redis-1/main",
    "services": {
        "store": {"calls": ["orders"], "subscribes": "*"},
        "orders": {"publishes": ["orders.placed"], "namespace": "back"},
    },
    "network": {"broker": [{"podSelector": {}}], "registry": [{"ipBlock": {"cidr": "10.0.0.1/32"}}]},
}
PASSWORDS = Passwords(["0123456789abcdef"])


def access(**other: Any) -> AccessPolicy:
    return parse_access({**FILE, **other})


def test_each_service_gets_a_secret_in_its_namespace() -> None:
    secrets = {
        each["metadata"]["name"]: each for each in in_cluster(access(), PASSWORDS, "meshq") if each["kind"] == "Secret"
    }
    assert {name: each["metadata"]["namespace"] for name, each in secrets.items()} == {
        "meshq-store": "web",
        "meshq-orders": "back",
        "meshq-control": "meshq",
    }
    settings = yaml.safe_load(secrets["meshq-orders"]["stringData"]["sidecar.yaml"])
    assert settings == {
        "mesh": "shop",
        "brokerUrl": f"amqp://orders:{PASSWORDS.of('orders')}@rabbit-0,rabbit-1:5673/shop",
        "registryUrl": f"redis+sentinel://shop.orders:{PASSWORDS.of('shop.orders')}@redis-0,redis-1/main",
    }


def test_a_mesh_may_be_beside_the_queues_of_others_in_the_usual_virtual_host() -> None:
    given = access(broker="amqp://rabbit-0/%2f")
    assert on_broker(given, PASSWORDS)["vhosts"] == [{"name": "/"}]
    secrets = {each["metadata"]["name"]: each.get("stringData", {}) for each in in_cluster(given, PASSWORDS, "meshq")}
    settings = yaml.safe_load(secrets["meshq-orders"]["sidecar.yaml"])
    assert settings["brokerUrl"] == f"amqp://orders:{PASSWORDS.of('orders')}@rabbit-0/%2F"


def test_the_control_api_has_all_its_settings_from_its_secret() -> None:
    (given,) = (
        each["stringData"]
        for each in yaml.safe_load_all(render("--control-namespace", "infra").stdout)
        if each["metadata"] == {"name": "meshq-control", "namespace": "infra"}
    )
    settings = read_settings(given)
    assert (
        settings.server.broker_url
        == f"amqp://meshq-control:{PASSWORDS.of('meshq-control')}@rabbit-0,rabbit-1:5673/shop"
    )
    assert settings.secrets == ("0123456789abcdef",)
    assert len(settings.server.api_token) == 64


def test_pods_reach_broker_registry_and_names_alone() -> None:
    policies = [each for each in in_cluster(access(), PASSWORDS, "meshq") if each["kind"] == "NetworkPolicy"]
    assert [each["metadata"]["namespace"] for each in policies] == ["web", "back"]
    spec = policies[0]["spec"]
    assert spec["podSelector"] == {"matchExpressions": [{"key": "meshq.io/service", "operator": "Exists"}]}
    assert [[port["port"] for port in rule["ports"]] for rule in spec["egress"]] == [
        [5672, 5673],
        [6379, 26379],
        [53, 53],
    ]
    dns = [{"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "kube-system"}}}]
    assert [rule["to"] for rule in spec["egress"]] == [FILE["network"]["broker"], FILE["network"]["registry"], dns]
    assert spec["policyTypes"] == ["Egress"]


def test_kubernetes_knows_every_field() -> None:
    assert [fault for manifest in in_cluster(access(), PASSWORDS, "meshq") for fault in faults(manifest)] == []


def test_what_is_not_named_is_not_allowed() -> None:
    store, orders = access().rights()
    calls = {rights.service: rights.topics[0].write for rights in (store, orders)}
    assert calls == {"store": r"^(orders|store)\.v[0-9]+\.(call|(work|key\.[0-9]+))$", "orders": calls["orders"]}
    assert calls["orders"].startswith(r"^(orders)\.")
    answers = {rights.service: rights.topics[2].write for rights in (store, orders)}
    assert answers["orders"].startswith(r"^(meshq-control|orders|store)\.")


def test_a_broker_that_has_it_all_differs_in_nothing() -> None:
    wanted = on_broker(access(), PASSWORDS)
    others = {"vhosts": [{"name": "/"}], "users": [{"name": "admin", "tags": "administrator"}]}
    has = {kind: [*items, *others.get(kind, [])] for kind, items in wanted.items()}
    has["permissions"] = [*has["permissions"], {"user": "admin", "vhost": "shop", "read": ".*"}]
    assert list(differences(wanted, has)) == []
    has["users"] = [*has["users"], user("old", "x")]
    has["permissions"].append({"user": "old", "vhost": "shop", "read": ".*"})
    assert [(each.change, each.kind, each.item["user"]) for each in differences(wanted, has)] == [
        ("remove", "permissions", "old")
    ]


def test_a_service_may_read_the_queue_and_the_exchange_that_it_names() -> None:
    taken = [{"queue": "invoices"}, {"exchange": "shop", "key": "order.#"}]
    rights = on_broker(access(services={"orders": {"from": taken}}), PASSWORDS)
    assert re.search(rights["permissions"][0]["read"], "invoices")
    assert not re.search(rights["permissions"][0]["write"], "invoices")
    assert not re.search(rights["permissions"][0]["write"], "amq.default")
    answering = on_broker(access(services={"orders": {"answers": True}}), PASSWORDS)
    assert re.search(answering["permissions"][0]["write"], "amq.default")
    topics = {each["exchange"]: each for each in rights["topic_permissions"]}
    shop, invoices = topics["shop"], topics["invoices"]
    assert [bool(re.search(shop["read"], key)) for key in ("order.#", "#", "order.x")] == [True, False, False]
    assert not any(re.search(invoices["read"], key) for key in ("", "#")), (
        "nor an exchange that is called like the queue"
    )


def test_redis_takes_the_passwords_of_both_secrets_while_one_follows_the_other() -> None:
    two = Passwords(["the new secret ..", "0123456789abcdef"])
    rules = on_redis(access(), two, cluster=False)["shop.orders"]
    old = on_redis(access(), PASSWORDS, cluster=False)["shop.orders"]
    assert rules[:2] == ("reset", "on")
    assert len([rule for rule in rules if rule.startswith("#")]) == 2
    assert set(old) < set(rules)


@pytest.mark.parametrize(
    ("other", "said"),
    [
        ({"services": {}}, "services: is empty"),
        (
            {"services": {"a": {"calls": ["ordres"]}, "orders": {}}},
            "services.a.calls[0]: there is no service 'ordres' here; did you mean orders?",
        ),
        (
            {"services": {"a": {"calls": "orders"}, "orders": {}}},
            'services.a.calls: give a list such as [billing], or "*" for all',
        ),
        ({"services": {"a": {"call": []}}}, "services.a.call: no such key; did you mean calls?"),
        ({"services": {"A": {}}}, "services.A: 'A' is not a service name"),
        ({"services": {"a": {"publishes": ["a..b"]}}}, "neither an event nor a pattern"),
        ({"services": {"a": {"answers": "yes"}}}, "services.a.answers: give true or false"),
        ({"services": {"a": {"from": [{"queue": "meshq.x"}]}}}, "services.a.from[0]: meshq.x belongs to the mesh"),
        ({"services": {"a": {"to": {"stream": "x"}}}}, "give a queue or an exchange"),
        ({"services": {"meshq-control": {}}}, "is the user of the control API"),
        ({"broker": "amqp://ada:secret@rabbit"}, "broker: leave user and password out"),
        ({"registry": "http://x"}, "registry: give a URL that begins with redis://"),
        ({"network": {"broker": []}}, "network.registry: is required"),
        ({"services": {"a": {"namespace": "Back"}}}, "services.a.namespace: 'Back' is not a name"),
        ({"mesh": "My mesh"}, "mesh: 'My mesh' is not a name"),
    ],
)
def test_what_is_wrong_is_said_with_its_place(other: dict[str, Any], said: str) -> None:
    with pytest.raises(BadSettings) as bad:
        access(**other)
    assert any(said in str(fault) for fault in bad.value.faults), bad.value.faults
    assert "secret" not in str(bad.value)


def render(*arguments: str, secret: str = "0123456789abcdef", **other: Any) -> Any:
    runner = CliRunner(env={"MESHQ_CONTROL_SECRET": secret})
    return runner.invoke(app, ["policy", "render", "-", *arguments], input=json.dumps({**FILE, **other}))


def test_every_error_in_the_file_is_reported_with_its_line() -> None:
    text = "services:\n  orders:\n    calls: [biling]\n    publishes: [a..b]\n  billing: {answer: true}\nbroker: x\n"
    result = CliRunner(env={"MESHQ_CONTROL_SECRET": "0123456789abcdef"}).invoke(
        app, ["policy", "render", "-"], input=text
    )
    assert (result.exit_code, re.findall(r"line (\d+)", result.stderr)) == (64, ["3", "4", "5", "6"])


@pytest.mark.parametrize("empty", [None, []])
def test_empty_key_allows_nothing(empty: object) -> None:
    explicit = access(services={"orders": dict.fromkeys(["calls", "publishes", "subscribes", "logs", "from"], empty)})
    assert list(explicit.rights()) == list(access(services={"orders": None}).rights())


def test_render_prints_for_each_who_reads_it() -> None:
    assert [each["kind"] for each in yaml.safe_load_all(render().stdout)] == ["Secret"] * 3 + ["NetworkPolicy"] * 2
    assert json.loads(render("--for", "rabbitmq").stdout) == on_broker(access(), PASSWORDS)
    lines = render("--for", "redis").stdout.splitlines()
    assert [line.split()[:3] for line in lines] == [
        ["ACL", "SETUSER", f"shop.{name}"] for name in ("store", "orders", "meshq-control")
    ]


def test_the_topology_operator_makes_the_same_users_with_the_same_rights() -> None:
    """tests/e2e/kubernetes/test_kubernetes.py shows that Kubernetes takes them."""
    made = for_topology_operator(access(broker="amqp://rabbit.infra.svc.cluster.local:5672"), PASSWORDS)
    assert {each["metadata"]["namespace"] for each in made} == {"infra"}
    specs = [(each["kind"], each["spec"]) for each in made if each["kind"] != "Secret"]
    assert {spec["rabbitmqClusterReference"]["name"] for _, spec in specs} == {"rabbit"}
    logins = {each["metadata"]["name"]: each["stringData"] for each in made if each["kind"] == "Secret"}
    assert logins["meshq.orders"] == {"username": "orders", "password": PASSWORDS.of("orders")}
    wanted = on_broker(access(), PASSWORDS)
    for kind, key in (("Permission", "permissions"), ("TopicPermission", "topic_permissions")):
        assert [
            {"user": logins[spec["userReference"]["name"]]["username"], "vhost": spec["vhost"], **spec["permissions"]}
            for found, spec in specs
            if found == kind
        ] == wanted[key]


def test_the_topology_operator_leaves_the_administrator_of_our_own_rabbitmq_alone() -> None:
    made = json.dumps(for_topology_operator(access(broker="amqp://meshq-rabbitmq.meshq"), PASSWORDS))
    assert "meshq.orders" in made
    assert "meshq.meshq-control" not in made


def test_render_says_what_it_needs() -> None:
    unset = render(secret="")
    assert (unset.exit_code, unset.stdout) == (64, "")
    assert "MESHQ_CONTROL_SECRET: the passwords are made from this secret" in unset.stderr
    away = render(broker="")
    assert (away.exit_code, away.stdout) == (64, "")
    assert "broker: say where pods find it, such as amqp://rabbitmq.infra" in away.stderr
    for broker in ("", "amqp://10.0.0.7", "amqp://rabbit-0,rabbit-1", "amqp://rabbitmq.example.com"):
        elsewhere = render("--for", "topology-operator", broker=broker)
        assert (elsewhere.exit_code, elsewhere.stdout) == (64, "")
        assert "broker: name the Service of a RabbitmqCluster" in elsewhere.stderr


def test_passwords_differ_by_user_and_come_from_the_first_secret() -> None:
    new = Passwords(["the new secret .."])
    both = Passwords(["the new secret ..", "0123456789abcdef"])
    token = both.of_control()["MESHQ_API_TOKEN"]
    assert (both.of("orders"), token) == (new.of("orders"), new.of_control()["MESHQ_API_TOKEN"])
    others = PASSWORDS.of("orders"), PASSWORDS.of_control()["MESHQ_API_TOKEN"], both.of("store")
    assert len({both.of("orders"), token, *others}) == 5
    assert both.of_control()["MESHQ_CONTROL_SECRET"] == "the new secret ..,0123456789abcdef"


def test_only_the_control_api_has_the_management_tag_and_all_permissions() -> None:
    wanted = on_broker(access(), PASSWORDS)
    assert [each["name"] for each in wanted["users"] if "management" in each["tags"]] == ["meshq-control"]
    assert not any("administrator" in each["tags"] for each in wanted["users"])
    assert [each["user"] for each in wanted["permissions"] if re.search(each["read"], "other")] == ["meshq-control"]


@pytest.mark.parametrize("cluster", [False, True])
def test_each_redis_user_has_its_own_password_and_rules(cluster: bool) -> None:
    rules = {f"shop.{name}": service_rules("shop", name, cluster=cluster) for name in ("store", "orders")}
    rules["shop.meshq-control"] = mesh_rules("shop", cluster=cluster)
    assert on_redis(access(), PASSWORDS, cluster=cluster) == {
        name: ("reset", "on", f"#{sha256(PASSWORDS.of(name).encode()).hexdigest()}", *each)
        for name, each in rules.items()
    }


def test_service_may_reply_only_to_the_services_that_may_call_it() -> None:
    services = {"orders": {}, "store": {"calls": ["orders"]}, "gateway": {"calls": "*"}, "mail": {"calls": ["store"]}}
    orders, *_ = access(services=services).rights()
    replies = {each.exchange: each.write for each in orders.topics}[REPLIES]
    assert [name for name in services if re.search(replies, f"{name}.results")] == ["orders", "store", "gateway"]
