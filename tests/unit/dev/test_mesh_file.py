"""mesh.yaml: what is taken, what is refused, where a fault is said to be; and what is made of a good file."""

from pathlib import Path

import pytest

from meshq.core.names import EventAddress
from meshq.core.registry.route_policy import RetryPolicy
from meshq.core.scaling.model import ScalingPolicy
from meshq.core.selectors import parse_address
from meshq.core.subscriptions.model import Mode, Pattern, Subscription
from meshq.dev import banner, meshfile
from meshq.dev.meshfile import MeshFile
from meshq.dev.plan import Plan, make_plan
from meshq.settings import BadSettings, load
from tests.support import ROOT

EXAMPLES = ROOT / "examples"

APP = "  - {service: orders, version: 1.0.0, command: run"


def faults(text: str) -> list[str]:
    with pytest.raises(BadSettings) as bad:
        meshfile.parse(text)
    return [str(fault) for fault in bad.value.faults]


def app(more: str) -> str:
    return f"apps:\n{APP}, {more}}}\n"


def plan(text: str, environment: dict[str, str] | None = None, control_port: int = 3590) -> Plan:
    return make_plan(
        meshfile.parse(text), Path("/shop"), environment or {}, control_port, lambda preferred, taken: preferred
    )


def plan_faults(text: str) -> list[str]:
    with pytest.raises(BadSettings) as bad:
        plan(text)
    return [str(fault) for fault in bad.value.faults]


@pytest.mark.parametrize("example", ["shop", "httpbin", "scaling"])
def test_the_examples_are_good(example: str) -> None:
    file = EXAMPLES / example / "mesh.yaml"
    made = make_plan(meshfile.read(file), file.parent, {}, 3590, lambda preferred, taken: preferred)
    assert made.warnings == ()
    assert made.mesh == example


def test_what_is_left_out_has_its_default() -> None:
    mesh = meshfile.parse(f"apps:\n{APP}}}\n")
    assert (mesh.mesh, mesh.broker, mesh.registry) == ("default", "embedded:", "embedded:")
    only = mesh.apps[0]
    assert (only.directory, only.port, only.replicas, only.health, only.proxy) == (".", None, 1, "", False)
    assert (dict(only.intercept), dict(only.env), only.sidecar_port, only.serves) == ({}, {}, None, True)


def test_every_key_is_read() -> None:
    mesh = meshfile.parse(
        """
        mesh: shop
        broker: amqp://u:p@h1,h2/shop
        registry: redis://r
        apps:
          - service: orders
            version: 2.0.0-rc.1
            command: python orders.py
            directory: ./orders
            port: 8001
            replicas: 1
            health: /healthz
            intercept: {8081: billing@^1.2}
            subscribe:
              - {event: payments.settled@1, path: /on/settled}
              - {name: audit, events: payments.*@2, path: /audit, mode: exclusive, filter: {X-Shop: berlin}}
              - {name: again, event: payments.settled, path: /x, mode: replay, from: 2026-11-01T00:00:00Z}
              - short:orders.placed=/on/placed:broadcast
            env: {LOG: debug, N: 5, ON: true, EMPTY: ""}
            proxy: true
            sidecarPort: 4000
        """
    )
    only = mesh.apps[0]
    assert mesh.broker == "amqp://u:p@h1,h2/shop"
    assert str(only.version) == "2.0.0-rc.1"
    assert only.intercept == {8081: parse_address("billing@^1.2")}
    assert only.env == {"LOG": "debug", "N": "5", "ON": "true", "EMPTY": ""}
    assert (only.port, only.sidecar_port, only.proxy, only.health) == (8001, 4000, True, "/healthz")
    assert only.subscribe == (
        Subscription("payments-settled-v1", Pattern("payments.settled"), "/on/settled"),
        Subscription("audit", Pattern("payments.*", 2), "/audit", Mode.EXCLUSIVE, (("x-shop", "berlin"),)),
        Subscription("again", Pattern("payments.settled"), "/x", Mode.REPLAY, start="2026-11-01T00:00:00Z"),
        Subscription("short", Pattern("orders.placed"), "/on/placed", Mode.BROADCAST),
    )


@pytest.mark.parametrize(
    ("text", "fault"),
    [
        ("", "the file must hold a map with mesh:, broker: and apps:"),
        ("- a\n", "the file must hold a map with mesh:, broker: and apps:"),
        ("mesh: shop\n", "apps: is required"),
        ("apps: []\n", "line 1: apps: is empty"),
        ("apps: {}\n", "line 1: apps: give a list"),
        ("apps:\n  - 5\n", "line 2: apps[0]: is not a map with service, version and command"),
        ("mesh: a\nmesh: b\n", 'line 2: not YAML: found duplicate key "mesh" with value "b" (original value: "a")'),
        (f"mesh: No_\napps:\n{APP}}}\n", "line 1: mesh: 'No_' is not a name of up to 40 lower-case letters, digits and hyphens"),
        (f"brocker: embedded\napps:\n{APP}}}\n", "line 1: brocker: no such key; did you mean broker?"),
        (
            f"zzz: 1\napps:\n{APP}}}\n",
            "line 1: zzz: no such key; choose from mesh, broker, registry, apps",
        ),
        (
            f"broker: http://h\napps:\n{APP}}}\n",
            "line 1: broker: is embedded, or a URL such as amqp://user:password@host/vhost",
        ),
        (f"registry: h\napps:\n{APP}}}\n", "line 1: registry: is embedded, or a URL such as redis://host:6379/0"),
        (
            app("hostPorts: [80]"),
            ("line 2: apps[0] (orders).hostPorts: works only in pods: here all apps share one localhost, so name a port in intercept, "
            "or use the URL in $ORDERS_URL"),
        ),
        (app("comand: x"), "line 2: apps[0] (orders).comand: no such key; did you mean command?"),
        (app("sidecar_port: 1"), "line 2: apps[0] (orders).sidecar_port: no such key; did you mean sidecarPort?"),
        (app("port: 70000"), "line 2: apps[0] (orders).port: must be less than or equal to 65535"),
        (app("port: -1"), "line 2: apps[0] (orders).port: must be greater than or equal to 0"),
        (app("port: http"), "line 2: apps[0] (orders).port: give a whole number"),
        (app("replicas: 0"), "line 2: apps[0] (orders).replicas: must be greater than or equal to 1"),
        (app("replicas: 1.5"), "line 2: apps[0] (orders).replicas: give a whole number"),
        (app("health: healthz"), "line 2: apps[0] (orders).health: 'healthz' is not a path such as /healthz"),
        (app("proxy: maybe"), "line 2: apps[0] (orders).proxy: give true or false"),
        (app("env: [A]"), "line 2: apps[0] (orders).env: give a map"),
        (app("env: {A: }"), 'line 2: apps[0] (orders).env.A: has no value: write "" for an empty one'),
        (app("env: {A: [1]}"), "line 2: apps[0] (orders).env.A: give text or a number"),
        (app("env: {A-B: x}"), "line 2: apps[0] (orders).env.A-B: 'A-B' is not the name of an environment variable"),
        (app("intercept: {web: billing}"), "line 2: apps[0] (orders).intercept.web: give a whole number"),
        (app("intercept: {0: billing}"), "line 2: apps[0] (orders).intercept.0: must be greater than or equal to 1"),
        (app("scale: 5"), "line 2: apps[0] (orders).scale: give a map"),
        (app("scale: {mim: 0}"), "line 2: apps[0] (orders).scale.mim: no such key; did you mean min?"),
        (app("scale: {min: 21}"), "line 2: apps[0] (orders).scale.min: 21 is above max, which is 20"),
        (app("scale: {max: 0}"), "line 2: apps[0] (orders).scale.max: must be greater than or equal to 1 (given: 0)"),
        (app("scale: {max: 51}"), "line 2: apps[0] (orders).scale.max: must be less than or equal to 50 (given: 51)"),
        (app("scale: {wait: 10}"), "line 2: apps[0] (orders).scale.wait: 10 has no unit: write 10s or 500ms"),
        (app("subscribe: [{event: x, pth: /a, path: /b}]"), "line 2: apps[0] (orders).subscribe[0].pth: no such key; did you mean path?"),
        (app("subscribe: [{event: x}]"), "line 2: apps[0] (orders).subscribe[0].path: is required"),
        (app("subscribe: x"), "line 2: apps[0] (orders).subscribe: give a list"),
        (app("subscribe: [5]"), "line 2: apps[0] (orders).subscribe[0]: give a map such as {event: payments.settled@1, path: /on/settled}"),
        (app("subscribe: [x]"), "line 2: apps[0] (orders).subscribe[0]: is not of the form name:event@1=/path[:mode]"),
        (
            app("subscribe: [{event: x, path: /a}, {event: x, path: /b}]"),
            "line 2: apps[0] (orders).subscribe: 2 subscriptions are called 'x-v1': give each a name of its own",
        ),
        ("apps:\n  - {service: a, command: x}\n", "line 2: apps[0] (a).version: is required"),
        ("apps:\n  - {service: a, version: 1.0.0}\n", "line 2: apps[0] (a).command: is required"),
        ("apps:\n  - {service: a, version: 1.0.0, command: ''}\n", "line 2: apps[0] (a).command: is empty"),
        (
            "apps:\n  - {service: meshq-control, version: 1.0.0, command: x}\n",
            "line 2: apps[0] (meshq-control).service: 'meshq-control' is the name of the control API: choose another one",
        ),
    ],
)  # fmt: skip
def test_a_fault_is_told_with_its_place(text: str, fault: str) -> None:
    (found,) = faults(text)
    assert found.startswith(fault)


@pytest.mark.parametrize("name", ["Orders", "dead", "-a", "a" * 41])
def test_a_service_that_cannot_be_is_refused(name: str) -> None:
    (fault,) = faults(f"apps:\n  - {{service: {name}, version: 1.0.0, command: x}}\n")
    assert fault.startswith(f"line 2: apps[0] ({name}).service: {name!r}")


def test_a_version_that_yaml_reads_as_a_number_is_explained() -> None:
    (fault,) = faults("apps:\n  - service: a\n    version: 1.0\n    command: x\n")
    assert fault.startswith("line 3: apps[0] (a).version: '1.0' is not a SemVer version")
    assert 'write it in full, as "1.0.0"' in fault


def test_a_scale_is_a_policy_with_the_usual_values_for_what_is_left_out() -> None:
    assert meshfile.parse(app("scale: {}")).apps[0].scale == ScalingPolicy()
    written = app("scale: {min: 1, max: 5, wait: 500ms, quantile: 0.9, lead: 2s, idle: 1m}")
    only = meshfile.parse(written).apps[0]
    assert only.scale == ScalingPolicy(wait=0.5, quantile=0.9, min=1, max=5, lead=2.0, idle=60.0)
    assert (only.at_start, only.at_most) == (1, 5)


def test_broken_yaml_is_told_with_its_line() -> None:
    (fault,) = faults("mesh: shop\napps: [\n")
    assert fault.startswith("line 3: not YAML: ")


def test_impossible_date_is_reported_with_its_line_and_the_other_errors() -> None:
    date, port = faults(app("subscribe: [{event: a, path: /a, mode: replay, from: 2026-02-30}],\n     port: true"))
    assert date.startswith("line 2: apps[0] (orders).subscribe[0].from: '2026-02-30' is not")
    assert port.startswith("line 3: apps[0] (orders).port: give a whole number")


def test_quoted_numbers_and_yaml_1_1_booleans_are_accepted() -> None:
    (only,) = meshfile.parse(app("port: '8080', proxy: yes, scale: {max: '5', quantile: '0.9'}")).apps
    assert (only.port, only.proxy, only.scale) == (8080, True, ScalingPolicy(max=5, quantile=0.9))


def test_json_escapes_and_explicit_string_tags_are_text() -> None:
    (only,) = meshfile.parse(app(r'env: {A: "\ud83d\ude00", B: !!str 1.10}')).apps
    assert only.env == {"A": "\N{GRINNING FACE}", "B": "1.10"}


def test_every_fault_is_told_at_once_in_the_order_of_the_file() -> None:
    found = faults(
        "meh: x\napps:\n  - {service: A, version: 1.0.0, command: x}\n  - {service: b, version: x, command: x, prt: 1}\n"
    )
    assert [fault.partition(": ")[0] for fault in found] == ["line 1", "line 3", "line 4", "line 4"]


def test_a_file_that_is_not_there_or_not_text(tmp_path: Path) -> None:
    with pytest.raises(BadSettings, match="there is no such file"):
        meshfile.read(tmp_path / "none.yaml")
    (tmp_path / "mesh.yaml").write_bytes(b"\xff\xfe")
    with pytest.raises(BadSettings, match="is not UTF-8"):
        meshfile.read(tmp_path / "mesh.yaml")


def test_the_command_line_overrules_the_servers() -> None:
    mesh = meshfile.parse(f"apps:\n{APP}}}\n")
    assert mesh.with_servers("amqp://h/v", "redis://r") == MeshFile(
        mesh="default", broker="amqp://h/v", registry="redis://r", apps=mesh.apps
    )
    assert mesh.with_servers(None, "embedded") == mesh
    with pytest.raises(BadSettings) as bad:
        mesh.with_servers("h", "r")
    assert [fault.place for fault in bad.value.faults] == ["--broker", "--registry"]


# --- the plan -----------------------------------------------------------------------------------------------------------------

TWO_AND_A_CALLER = """
mesh: shop
apps:
  - {service: a, version: 1.0.0, command: x, replicas: 2, intercept: {8081: b@1}, proxy: true, env: {LOG: debug}}
  - {service: b, version: 1.2.3, command: y, directory: sub, port: 9000, health: /h}
  - {service: c, version: 1.0.0, command: z, port: 0}
"""


def test_sidecars_get_ports_in_the_order_of_the_file_and_of_replicas() -> None:
    units = plan(TWO_AND_A_CALLER).units
    assert [(u.label, u.sidecar_port, u.admin_port, u.port) for u in units] == [
        ("a/1", 3600, 3601, 3605),
        ("a/2", 3610, 3611, 3615),
        ("b", 3620, 3621, 9000),
        ("c", 3630, 3631, None),
    ]
    assert units[2].directory == Path("/shop/sub")


@pytest.mark.parametrize("variable", ["MESHQ_HOST_PORTS", "MESHQ_DNS_CAPTURE"])
def test_what_is_for_pods_is_refused_here(variable: str) -> None:
    with pytest.raises(BadSettings, match=f"{variable}: works only in pods.*name a port in intercept.*unset it"):
        plan(TWO_AND_A_CALLER, {variable: "80"})
    assert plan(TWO_AND_A_CALLER, {"MESHQ_DNS_CAPTURE": "0"})


def test_a_sidecar_port_of_its_own_counts_all_the_same() -> None:
    units = plan(
        "apps:\n"
        "  - {service: a, version: 1.0.0, command: x, replicas: 2, sidecarPort: 5000}\n"
        "  - {service: b, version: 1.0.0, command: x}\n"
    ).units
    assert [u.sidecar_port for u in units] == [5000, 5010, 3620]


def test_the_first_replica_listens_for_all() -> None:
    units = plan(TWO_AND_A_CALLER).units
    assert [dict(u.intercept) for u in units] == [
        {8081: parse_address("b@1")},
        {},
        {3626: parse_address("a")},
        {3636: parse_address("a"), 3637: parse_address("b")},
    ]


def test_an_app_finds_each_other_service_at_a_port_of_its_own_sidecar() -> None:
    assert [dict(u.urls) for u in plan(TWO_AND_A_CALLER).units] == [
        {"B_URL": "http://127.0.0.1:8081"},  # where the file has it listen already, also of the second replica
        {"B_URL": "http://127.0.0.1:8081"},
        {"A_URL": "http://127.0.0.1:3626"},
        {"A_URL": "http://127.0.0.1:3636", "B_URL": "http://127.0.0.1:3637"},
    ]


def test_what_the_file_says_of_an_address_holds() -> None:
    first, *_ = plan(
        "apps:\n"
        "  - {service: web, version: 1.0.0, command: x, env: {ORDER_ITEMS_URL: mine}, intercept: {81: stock@2}}\n"
        "  - {service: order-items, version: 1.0.0, command: x}\n"
        "  - {service: meshq-orders, version: 1.0.0, command: x}\n"  # MESHQ_ORDERS_URL would be a setting
        "  - {service: stock, version: 1.0.0, command: x}\n"
        "  - {service: stock, version: 2.0.0, command: x}\n"
    ).units
    assert {name: value for name, value in first.environment.items() if name.endswith("_URL")} == {
        "MESHQ_URL": "http://127.0.0.1:3600",
        "ORDER_ITEMS_URL": "mine",
        "STOCK_URL": "http://127.0.0.1:81",
        "STOCK_V1_URL": "http://127.0.0.1:3606",
        "STOCK_V2_URL": "http://127.0.0.1:81",
    }
    assert first.intercept == {81: parse_address("stock@2"), 3606: parse_address("stock@1")}


def test_ports_for_many_addresses_are_no_others() -> None:
    apps = "".join(f"  - {{service: s{i}, version: 1.0.0, command: x, replicas: 3}}\n" for i in range(11))
    units = plan("apps:\n" + apps).units
    ports = [
        port
        for unit in units
        for port in (*unit.intercept, unit.port, *range(unit.sidecar_port, unit.sidecar_port + 3))
    ]
    assert len(set(ports)) == len(ports) == 33 * 14


def test_the_environment_of_an_app() -> None:
    outside = {"PATH": "/bin", "PORT": "1", "MESHQ_BROKER_URL": "amqp://h", "HTTP_PROXY": "http://corporate"}
    first, _, second, caller = plan(TWO_AND_A_CALLER, outside).units
    url = "http://127.0.0.1:3600"
    assert first.environment == {
        "PATH": "/bin",
        "PYTHONUNBUFFERED": "1",
        "MESHQ_URL": url,
        "PORT": "3605",
        "HTTP_PROXY": url,
        "http_proxy": url,
        "NO_PROXY": "localhost,127.0.0.1",
        "no_proxy": "localhost,127.0.0.1",
        "B_URL": "http://127.0.0.1:8081",
        "LOG": "debug",
    }
    assert second.environment["PORT"] == "9000"
    assert second.environment["HTTP_PROXY"] == "http://corporate"
    assert second.environment["NO_PROXY"] == second.environment["no_proxy"] == "localhost,127.0.0.1"
    assert "PORT" not in caller.environment


def test_what_goes_past_a_proxy_of_the_company_still_does() -> None:
    (unit,) = plan("apps: [{service: a, version: 1.0.0, command: x}]", {"no_proxy": "intranet,.corp"}).units
    assert unit.environment["NO_PROXY"] == unit.environment["no_proxy"] == "intranet,.corp,localhost,127.0.0.1"


def test_the_settings_of_a_sidecar() -> None:
    first, _, second, caller = plan(TWO_AND_A_CALLER, {"MESHQ_LOG_LEVEL": "debug", "MESHQ_PORT": "9"}).units
    assert first.settings == load(
        {
            "MESHQ_LOG_LEVEL": "debug",
            "MESHQ_LOG_FORMAT": "text",
            "MESHQ_ORIGINS": "local",
            "MESHQ_SERVICE": "a",
            "MESHQ_SERVICE_VERSION": "1.0.0",
            "MESHQ_MESH": "shop",
            "MESHQ_BROKER_URL": "embedded:",
            "MESHQ_REGISTRY_URL": "embedded:",
            "MESHQ_APP_PORT": "3605",
            "MESHQ_INTERCEPT": "8081=b@1",
        }
    )
    assert (second.settings.app_health, second.settings.app_port, caller.settings.app_port) == ("/h", 9000, None)


def test_apps_on_one_machine_can_take_keys_and_fail_fast() -> None:
    (unit,) = plan(app("replicas: 1"), {"MESHQ_ORDERED": "1", "MESHQ_RETRY": "2:100ms"}).units
    settings = unit.settings
    assert (settings.ordered, settings.retry) == (True, RetryPolicy(2, (0.1,)))


@pytest.mark.parametrize(
    ("apps", "labels"),
    [
        ([("a", "1.0.0", 1), ("b", "1.0.0", 1)], ["a", "b"]),
        ([("a", "1.0.0", 3)], ["a/1", "a/2", "a/3"]),
        ([("a", "1.4.2", 1), ("a", "2.0.0", 2)], ["a@1", "a@2/1", "a@2/2"]),
        ([("a", "1.4.2", 1), ("a", "1.5.0", 1)], ["a@1.4.2", "a@1.5.0"]),
        ([("a", "1.0.0", 1), ("a", "1.0.0", 1)], ["a/1", "a/2"]),
    ],
)
def test_labels_tell_all_units_apart(apps: list[tuple[str, str, int]], labels: list[str]) -> None:
    text = "apps:\n" + "".join(
        f"  - {{service: {service}, version: {version}, command: x, replicas: {replicas}}}\n"
        for service, version, replicas in apps
    )
    assert [unit.label for unit in plan(text).units] == labels


def test_a_port_is_used_once() -> None:
    found = plan_faults(
        "apps:\n"
        "  - {service: a, version: 1.0.0, command: x, port: 8001, intercept: {8081: b}}\n"
        "  - {service: b, version: 1.0.0, command: x, port: 8081, sidecarPort: 3590}\n"
        "  - {service: c, version: 1.0.0, command: x, port: 3601}\n"
    )
    assert found == [
        "apps[1] (b).sidecarPort: port 3590 is also the control API (--control-port): give each its own",
        "apps[2] (c).port: port 3601 is also apps[0] (a).sidecarPort + 1: give each its own",
        "apps[1] (b).port: port 8081 is also apps[0] (a).intercept.8081: give each its own",
    ]


def test_a_fixed_port_and_replicas_do_not_go_together() -> None:
    (fault,) = plan_faults(app("port: 8001, replicas: 2"))
    assert fault.startswith(
        "apps[0] (orders).port: 8001 can be used by one replica only, and there are 2: leave port out"
    )


def test_an_embedded_registry_goes_with_a_broker_of_its_own() -> None:
    made = plan(f"broker: amqp://h/v\napps:\n{APP}, intercept: {{8081: 'b@>=1,<3'}}}}\n")
    assert (made.broker, made.registry) == ("amqp://h/v", "embedded:")


def test_a_queue_of_others_needs_the_broker_that_has_it() -> None:
    subscribed = app("subscribe: [{from: {queue: invoices}, path: /invoices}]")
    (fault,) = plan_faults(subscribed)
    assert fault.startswith("apps[0] (orders).subscribe: the embedded broker has no queue invoices: name the RabbitMQ")


def test_versions_of_a_service_must_agree_on_the_mode_of_a_subscription() -> None:
    def mesh_file(second: str) -> str:
        subscriptions = ("{name: paid, event: paid, path: /x}", second)
        return "apps:\n" + "".join(
            f"  - {{service: orders, version: {major}.0.0, command: run, subscribe: [{each}]}}\n"
            for major, each in enumerate(subscriptions, 1)
        )

    (fault,) = plan_faults(mesh_file("{name: paid, event: paid, path: /x, mode: ordered}"))

    assert "subscribe: paid is shared in another version of orders" in fault
    for allowed in ("event: paid", "event: paid, mode: broadcast", "event: paid@2, mode: ordered"):
        plan(mesh_file(f"{{name: paid, path: /y, {allowed}}}"))


def test_what_leads_nowhere_is_warned_of() -> None:
    made = plan(app("intercept: {8081: billing}"))
    assert made.warnings == ("intercept 8081 of orders: no app in this file is called billing",)


def test_a_sidecar_is_told_of_its_subscriptions_whatever_they_have() -> None:
    written = (
        "subscribe: [{event: x, path: '/a,b'}, {name: r, event: x.y, path: /r, mode: replay, filter: {A: b}, from: 5}]"
    )
    (unit,) = plan(app(written)).units
    settings = unit.settings
    assert settings.subscribe == unit.app.subscribe
    assert settings.log_events == (EventAddress("x.y"),), "what is replayed has to be logged"


def test_an_app_without_a_port_gets_no_events() -> None:
    (fault,) = plan_faults(app("port: 0, subscribe: [{event: x, path: /x}]"))
    assert fault.startswith("apps[0] (orders).subscribe: events are posted to the app")


# --- sidecar settings ---------------------------------------------------------------------------------------------------------


def test_sidecar_block_applies_to_its_app_and_overrides_the_environment() -> None:
    text = app("sidecar: {appTimeout: 10m, retry: {attempts: 2}, drainTimeout: 2m}")
    text += "  - {service: other, version: 1.0.0, command: x}\n"

    made = plan(text, {"MESHQ_APP_TIMEOUT": "5s", "MESHQ_APP_CONCURRENCY": "3"})

    values = [
        (each.settings.app_timeout, each.settings.app_concurrency, each.settings.retry.attempts) for each in made.units
    ]
    assert (values, made.drain_seconds, made.warnings) == ([(600, 3, 2), (5, 3, 5)], 120, ())


def test_sidecar_block_sets_the_equivalent_keys_of_the_app() -> None:
    block = "service: orders, port: 4000, appPort: 8001, appHealth: /h, intercept: {81: orders}, subscribe: ['s:x=/x']"
    keys = "sidecarPort: 4000, port: 8001, health: /h, intercept: {81: orders}, subscribe: ['s:x=/x']"

    assert plan(app(f"sidecar: {{{block}}}")).units[0].settings == plan(app(keys)).units[0].settings


def test_replicas_do_not_share_ports_or_spool_directory() -> None:
    units = plan(app("replicas: 2, sidecar: {adminPort: 9100, hostPorts: [8080], spoolDir: spool}")).units

    assert [(unit.admin_port, unit.settings.host_ports, unit.settings.spool_dir) for unit in units] == [
        (9100, (8080,), Path("/shop/spool")),
        (9110, (), Path("/shop/spool/replica-2")),
    ]


def test_app_gets_the_tokens_of_its_sidecar_and_the_sdk_variables_of_the_environment() -> None:
    (unit,) = plan(app("sidecar: {apiToken: a, appToken: b}"), {"MESHQ_HEALTH_TIMEOUT": "5s"}).units

    assert [unit.environment[f"MESHQ_{name}"] for name in ("TOKEN", "APP_TOKEN", "HEALTH_TIMEOUT")] == ["a", "b", "5s"]


def test_sidecar_block_accepts_the_shared_settings_of_the_file() -> None:
    (unit,) = plan(app("sidecar: {mesh: default, brokerUrl: 'embedded:', registryUrl: embedded}")).units

    assert (unit.settings.mesh, unit.settings.broker_url) == ("default", "embedded:")


@pytest.mark.parametrize(
    ("key", "value", "hint"),
    [
        ("appTimeout", "soon", "soon"),
        ("appTimeot", "1m", "did you mean appTimeout?"),
        ("MESHQ_APP_TIMEOUT", "1m", "did you mean appTimeout?"),
        ("brokerUrl", "amqp://h", "`broker:`"),
        ("serviceVersion", "2.0.0", "`version:`"),
        ("appHealth", "/other", "`health:`"),
        ("adminPort", "0", "above 0"),
        ("instance", "one", "replica"),
        ("ordered", "true", "sidecar.durable: true"),
        ("tlsCa", "missing.pem", "/shop/missing.pem"),
    ],
)
def test_invalid_sidecar_setting_is_reported_with_its_line(key: str, value: str, hint: str) -> None:
    text = "apps:\n- service: a\n  version: 1.0.0\n  command: x\n  health: /h\n  replicas: 2\n"

    (fault,) = plan_faults(f"{text}  sidecar:\n    durable: false\n    {key}: {value}\n")

    assert fault.startswith(f"line 9: apps[0] (a).sidecar.{key}: ")
    assert hint in fault


@pytest.mark.parametrize(
    ("more", "environment", "named"),
    [
        ("env: {MESHQ_APP_TIMEOUT: 10m}", {}, ["MESHQ_APP_TIMEOUT", "appTimeout", "`sidecar:`"]),
        ("env: {MESHQ_APP_TIMOUT: 10m}", {}, ["MESHQ_APP_TIMOUT", "appTimeout"]),
        ("env: {MESHQ_CONFIG: a.yaml}", {}, ["MESHQ_CONFIG", "`sidecar:`"]),
        ("env: {}", {"MESHQ_WAIT_FOR": "billing"}, ["MESHQ_WAIT_FOR", "waitFor"]),
        ("env: {}", {"MESHQ_BROKER_URL": "amqp://h"}, ["MESHQ_BROKER_URL", "`broker:`"]),
        ("env: {}", {"MESHQ_APP_TIMOUT": "1m"}, ["MESHQ_APP_TIMOUT", "MESHQ_APP_TIMEOUT"]),
        ("sidecar: {ack: spool}", {}, ["sidecar.ack", "sidecar.spoolDir"]),
        ("sidecar: {call: [{service: a, to: {queue: a}}]}", {}, ["sidecar.call", "embedded"]),
        ("scale: {}, restart: never", {}, ["restart"]),
        ("port: 0, health: /h", {}, ["health"]),
    ],
)
def test_setting_without_effect_causes_a_warning(more: str, environment: dict[str, str], named: list[str]) -> None:
    (warning,) = plan(app(more), environment).warnings

    assert [name for name in named if name not in warning] == []


def test_variables_of_the_app_itself_cause_no_warning() -> None:
    env = "env: {MESHQ_URL: a, MESHQ_TOKEN: b, MESHQ_APP_TOKEN: c, MESHQ_HEALTH_TIMEOUT: 1s, MESHQ_APP_MODE: d, MESHQ_BOT_URL: e}"

    assert plan(app(env), {"MESHQ_CONTROL_URL": "http://h"}).warnings == ()


def test_broker_url_with_options_is_rejected() -> None:
    (fault,) = faults(f"broker: amqp://h/v?heartbeat=5\napps:\n{APP}}}\n")

    assert fault.startswith("line 1: broker: ")


# --- apps that are scaled -----------------------------------------------------------------------------------------------------

SCALED_AND_A_CALLER = """
apps:
  - {service: a, version: 2.0.0, command: x, scale: {min: 1, max: 3}, intercept: {8081: c@1}}
  - {service: b, version: 1.0.0, command: y, scale: {max: 1}}
  - {service: c, version: 1.0.0, command: z}
"""


def test_a_scaled_app_has_the_ports_of_all_the_replicas_that_it_may_have() -> None:
    made = plan(SCALED_AND_A_CALLER)
    assert [(unit.label, unit.sidecar_port, unit.port, unit.at_start) for unit in made.units] == [
        ("a/1", 3600, 3605, True),
        ("a/2", 3610, 3615, False),
        ("a/3", 3620, 3625, False),
        ("b", 3630, 3635, False),
        ("c", 3640, 3645, True),
    ]
    first, second = made.scaled
    assert (first.name, first.topic, first.policy) == ("a", "a.v2", ScalingPolicy(min=1, max=3))
    assert [unit.label for unit in first.units] == ["a/1", "a/2", "a/3"]
    assert (second.name, second.topic, [unit.label for unit in second.units]) == ("b", "b.v1", ["b"])


def test_what_is_scaled_is_shown_in_one_line() -> None:
    made = plan(SCALED_AND_A_CALLER)
    assert [line.split("  ")[1:] for line in map(_squeezed, banner.table(made))][1:] == [
        ["a, 1..3 replicas", "2.0.0", "3600..3620", "3605..3625", "8081 for c@1"],
        ["b, 0..1 replicas", "1.0.0", "3630", "3635"],
        ["c", "1.0.0", "3640", "3645"],
    ]
    assert banner.summary(made) == "3 apps in 2 to 5 replicas"


def _squeezed(line: str) -> str:
    while "   " in line:
        line = line.replace("   ", "  ")
    return line


def test_who_calls_is_told_of_a_sidecar_that_runs() -> None:
    def how(text: str) -> list[str]:
        lines = banner.lines(plan(text), Path("/shop/mesh.yaml"), "http://127.0.0.1:9", str)
        return [line for line in lines if line.startswith("call one:")]

    asleep = "  - {service: a, version: 1.0.0, command: x, scale: {max: 2}}\n"
    assert how(f"apps:\n{asleep}") == ["call one:  meshq call a / --control http://127.0.0.1:9"]
    (both,) = how(f"apps:\n{asleep}{APP}}}\n")
    assert both.startswith("call one:  curl http://localhost:3620/v1/call/a/")


def test_a_replica_that_goes_has_all_the_time_of_a_message() -> None:
    def drain(more: str, environment: dict[str, str]) -> float:
        return plan(app(more), environment).units[0].settings.drain_timeout

    assert drain("scale: {}", {}) == 60
    assert drain("scale: {}", {"MESHQ_APP_TIMEOUT": "5m"}) == 300
    assert drain("scale: {}, sidecar: {appTimeout: 5m}", {}) == 300
    assert drain("scale: {}", {"MESHQ_APP_TIMEOUT": "5m", "MESHQ_DRAIN_TIMEOUT": "1s"}) == 1
    assert drain("replicas: 2", {}) == 25


@pytest.mark.parametrize(
    ("more", "fault"),
    [
        ("port: 0, scale: {}", "scale: an app that only calls out gets no messages"),
        ("scale: {}, subscribe: [{event: x, path: /x, mode: replay}]", "scale: a replay needs a running replica, and min 0"),
    ],
)  # fmt: skip
def test_what_does_not_go_with_scaling(more: str, fault: str) -> None:
    (found,) = plan_faults(app(more))
    assert found.startswith(f"apps[0] (orders).{fault}")


def test_scale_goes_before_replicas_and_the_first_replica_has_the_port() -> None:
    made = plan(app("port: 8001, replicas: 1, scale: {min: 0, max: 3, wait: 10s}"))
    assert [(unit.port, unit.environment["PORT"], unit.at_start) for unit in made.units] == [
        (8001, "8001", False), (3615, "3615", False), (3625, "3625", False),
    ]  # fmt: skip
    assert made.warnings == ("replicas of orders: scale decides how many there are, so it has no effect",)


def test_one_app_follows_the_signal_of_a_topic() -> None:
    (found,) = plan_faults(f"apps:\n{APP}, scale: {{}}}}\n  - {{service: orders, version: 1.2.0, command: run}}\n")
    assert found.startswith(
        "apps[0] (orders).scale: the signal is that of orders.v1, and apps[1] (orders).version serves"
    )
    assert plan(f"apps:\n{APP}, scale: {{}}}}\n  - {{service: orders, version: 2.0.0, command: run}}\n").scaled
    assert plan(app("port: 8001, scale: {max: 1}")).scaled
    assert plan(app("scale: {min: 1}, subscribe: [{event: x, path: /x, mode: replay}]")).scaled
