"""Cluster names and the clean-up of namespaces, with real controllers, sidecars and servers, but without Kubernetes."""

import asyncio
import json
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
import yaml
from redis import Redis
from typer.testing import CliRunner

from meshq.cli.main import app
from meshq.core.registry.instances import Snapshot
from meshq.kube.controller import cleanup, name_lease, provisioner
from meshq.kube.controller.app import Controller
from meshq.redis.remote import RemoteRedis
from meshq.registry.redis.registry import RedisRegistry
from tests.support.event_loops import in_thread
from tests.support.fakes.kube_cluster import FakeCluster
from tests.support.processes.pods import ProcessMesh, ProcessPod, SidecarProcess, http_request, running_process_mesh
from tests.support.servers import find
from tests.support.servers.processes import wait_for
from tests.support.servers.rabbitmq import Cluster

pytestmark = [pytest.mark.long, pytest.mark.rabbitmq, pytest.mark.redis]

SUBSCRIPTION = json.dumps([{"name": "placed", "event": "orders.placed", "namespace": "shop", "path": "/placed"}])
DELETIONS = ("configmaps", "meshq", "meshq-deleted-namespaces")


def until(condition: Callable[[], object]) -> None:
    wait_for(condition, 120, "the controller", poll=0.3)


class World:
    def __init__(self, rabbitmq: Cluster, vhost: str, processes: ProcessMesh) -> None:
        self.management = rabbitmq.management
        self.vhost = vhost
        self.processes = processes
        self.controllers: dict[FakeCluster, ExitStack] = {}
        self.environment = {
            "MESHQ_BROKER_URL": processes.broker_url,
            "MESHQ_MANAGEMENT_URL": rabbitmq.management_url,
            "MESHQ_REGISTRY_URL": processes.registry_url,
            "MESHQ_CONTROL_SECRET": "s" * 64,
        }

    def start(self, cluster: Any, name: str, retention: str = "0s") -> Any:
        """Start or restart the cluster's controller, and return the cluster."""
        stack = self.controllers.setdefault(cluster, ExitStack())
        stack.close()
        environment = self.environment | {"MESHQ_CLUSTER": name, "MESHQ_NAMESPACE_RETENTION": retention}
        options = provisioner.ControllerOptions("meshq", default_allow=True, gateway=False)
        stack.enter_context(in_thread(Controller(environment, cluster, options).run))
        return cluster

    def deploy(self, cluster: FakeCluster, namespace: str, service: str, **settings: str) -> ProcessPod:
        cluster.add_pod(namespace, service)
        secret = read_secret(cluster, namespace, service)
        settings |= {"broker_url": secret["brokerUrl"], "registry_url": secret["registryUrl"]}
        pod = self.processes.pod(service, namespace=namespace, cluster=secret["cluster"], **settings)
        pod.sidecar.wait_ready()
        return pod

    def meshq(self, command: str) -> str:
        return CliRunner().invoke(app, command.split(), env=self.environment).output

    def snapshot(self) -> Snapshot:
        async def read() -> Snapshot:
            registry = RedisRegistry(RemoteRedis(self.processes.registry_url), mesh="default")
            try:
                return await registry.snapshot()
            finally:
                await registry.close()

        return asyncio.run(read())

    def call_redis(self, *command: str) -> Any:
        with Redis.from_url(self.processes.registry_url) as client:
            return client.execute_command(*command)

    def list_users(self) -> set[str]:
        permissions = self.management.request("GET", f"vhosts/{self.vhost}/permissions")
        return {item["user"] for item in permissions if "_" in item["user"]}

    def list_queues(self, part: str = "") -> set[str]:
        return {queue["name"] for queue in self.management.queues(self.vhost) if part in queue["name"]}

    def list_bindings(self) -> list[tuple[str, str]]:
        bindings = self.management.request("GET", f"bindings/{self.vhost}")
        return sorted((binding["destination"], binding["routing_key"]) for binding in bindings)

    def close(self) -> None:
        for stack in self.controllers.values():
            stack.close()
        for user in self.list_users():
            self.management.delete_user(user)


@pytest.fixture
def world(rabbitmq: Cluster, vhost: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[World]:
    monkeypatch.setattr("meshq.kube.controller.app.KubernetesClient", lambda cluster, **_: cluster)
    monkeypatch.setattr(provisioner, "RESYNC_INTERVAL_SECONDS", 1.0)
    monkeypatch.setattr(provisioner, "RECHECK_AFTER_SECONDS", 0.0)
    monkeypatch.setattr(provisioner, "UNBIND_AFTER_SECONDS", 0.0)
    monkeypatch.setattr(cleanup, "RESYNC_INTERVAL_SECONDS", 2.0)
    for name, seconds in {"NAME_LEASE_SECONDS": 5, "RENEW_INTERVAL_SECONDS": 0.5, "VACANCY_SECONDS": 2}.items():
        monkeypatch.setattr(name_lease, name, seconds)
    with (
        find.dedicated_redis() as redis,
        running_process_mesh(rabbitmq.url(vhost), f"redis://{redis.host}:{redis.port}", tmp_path / "mesh") as processes,
    ):
        world = World(rabbitmq, vhost, processes)
        yield world
        processes.close()
        world.close()


def read_secret(cluster: FakeCluster, namespace: str, service: str) -> Any:
    key = "secrets", namespace, f"meshq-{service}"
    until(lambda: key in cluster.objects)
    return yaml.safe_load(cluster.objects[key]["stringData"]["sidecar.yaml"])


def list_warnings(cluster: FakeCluster) -> set[str]:
    return {obj["reason"] for key, obj in cluster.objects.copy().items() if key[0] == "events"}


def list_deletions(cluster: FakeCluster) -> set[str]:
    entries = cluster.objects.get(DELETIONS, {}).get("data", {})
    return {name for name in entries if ("namespaces", "", name) not in cluster.objects} - {"cluster.id"}


def share_events(cluster: FakeCluster, *namespaces: str, resource: str = "shared") -> None:
    cluster.add_namespace("shop")
    cluster.put("meshservices", "shop", resource, spec={"share": {name: ["orders.placed"] for name in namespaces}})


def publish(sidecar: SidecarProcess) -> None:
    assert http_request(sidecar.port, "/v1/publish/orders.placed", "POST", {"Meshq-Api": "1"}, b"{}").status < 300


def send_job(sidecar: SidecarProcess, service: str, delay: str = "") -> None:
    headers = {"Meshq-Async": "1"} | ({"Meshq-Delay": delay} if delay else {})
    assert sidecar.call(service, "/job", "POST", headers).status == 202


def stop(pod: ProcessPod) -> None:
    pod.sidecar.stop()
    pod.app.kill()


def test_calls_jobs_and_events_cross_clusters_and_follow_a_moved_service(world: World) -> None:
    blue = world.start(FakeCluster(), "prod")
    green = world.start(FakeCluster(), "prod-2")
    blue.add_namespace("tools")
    share_events(green, "tools")
    mail = world.deploy(green, "tools", "mail", subscribe=SUBSCRIPTION)
    orders = world.deploy(blue, "shop", "orders").sidecar

    assert orders.call("mail.tools").status == 200
    send_job(orders, "mail.tools")
    publish(orders)
    mail.app.wait_handled("/job")
    mail.app.wait_handled("/placed")
    # Green's MeshService in `shop` has a user, so that namespace has a table too.
    tables = {"meshq-capture-prod_shop", "meshq-capture-prod-2_shop", "meshq-capture-prod-2_tools"}
    until(lambda: set(world.snapshot().capture_tables) == tables)

    # The steps of docs/operate/move-services.md.
    share_events(blue, "tools", resource="orders")
    blue.add_pod("tools", "mail")
    until(lambda: list_warnings(blue) == {"UserConflict"})
    stop(mail)
    green.delete("pods", "tools", "mail")
    green.add_pod("tools", "wiki")
    read_secret(green, "tools", "wiki")
    send_job(orders, "mail.tools")
    world.management.delete_user("mail_tools")
    read_secret(blue, "tools", "mail")

    green.delete_namespace("tools")
    until(lambda: "wiki_tools" not in world.list_users() and not list_deletions(green))
    publish(orders)
    mail = world.deploy(blue, "tools", "mail", subscribe=SUBSCRIPTION)
    mail.app.wait_handled("/job", times=2)
    mail.app.wait_handled("/placed", times=2)


def test_cluster_adopts_its_services_when_it_is_named_and_when_it_is_rebuilt(world: World) -> None:
    old = world.start(FakeCluster(), name="")
    old.put("meshservices", "shop", "orders", spec={"route": {"current": 1}})
    stop(world.deploy(old, "shop", "orders"))
    unnamed = read_secret(old, "shop", "orders")

    world.start(old, "prod")
    until(lambda: read_secret(old, "shop", "orders") == unnamed | {"cluster": "prod"})
    until(lambda: world.snapshot().policies["orders_shop"].owners[0].cluster == "prod")
    until(lambda: len(world.snapshot().capture_tables) == 2)
    old.put("pods", "shop", "orders", {"creationTimestamp": "9999-01-01T00:00:00Z"})
    until(lambda: set(world.snapshot().capture_tables) == {"meshq-capture-prod_shop"})
    queues = world.list_queues()

    new = FakeCluster()
    new.put(*DELETIONS, data={"cluster.id": unnamed["cluster"], "shop": "1"})
    new.add_pod("tools", "wiki")
    world.start(new, "prod")
    until(lambda: list_warnings(new) == {"ClusterNameInUse"})
    assert world.list_users() == set(world.snapshot().policies) == {"orders_shop"}

    world.controllers[old].close()
    wiki = world.deploy(new, "tools", "wiki").sidecar
    assert world.list_users() == {"orders_shop", "wiki_tools"}
    assert world.list_queues() > queues
    send_job(wiki, "orders.shop")
    world.deploy(new, "shop", "orders").app.wait_handled("/job")


def test_twenty_deleted_namespaces_leave_nothing(world: World) -> None:
    def list_resources() -> object:
        snapshot = world.snapshot()
        names = {*snapshot.services, *snapshot.policies, *snapshot.capture_tables}
        return names, snapshot.epoch, world.list_users(), world.list_queues(), world.list_bindings()

    namespaces = [f"preview-{number}" for number in range(20)]
    cluster = world.start(FakeCluster(), "prod")
    share_events(cluster, *namespaces[:10], resource="orders")
    share_events(cluster, *namespaces[10:])
    world.deploy(cluster, "shop", "orders")
    resources = list_resources()
    for namespace in namespaces:
        cluster.put("meshservices", namespace, "web", spec={"route": {"current": 1}})
        stop(world.deploy(cluster, namespace, "web", subscribe=SUBSCRIPTION))
        cluster.delete_namespace(namespace)
    until(lambda: "_preview" not in str(world.list_users()) and not list_deletions(cluster))
    assert list_resources() == resources


def test_schedules_stop_when_their_namespace_is_deleted(world: World, tmp_path: Path) -> None:
    cluster = world.start(FakeCluster(), "prod", retention="1h")
    policy_file = tmp_path / "route.yaml"
    policy_file.write_text('schedules: [{name: compact, cron: "0 3 * * *", path: /compact, body: {all: []}}]')
    for namespace in ("preview", "shop"):
        cluster.add_pod(namespace, "web")
        read_secret(cluster, namespace, "web")
        assert "compact" in world.meshq(f"route set web.{namespace} --file {policy_file}")

    cluster.delete_namespace("preview")

    until(lambda: not world.snapshot().policies["web_preview"].schedules)
    assert [row["namespace"] for row in json.loads(world.meshq("jobs schedules -A -o json"))] == ["shop"]


def test_clean_up_spares_messages_delayed_jobs_and_recreated_namespaces(
    world: World, caplog: pytest.LogCaptureFixture
) -> None:
    cluster = world.start(FakeCluster(), "prod", retention="1h")
    share_events(cluster, "preview")
    cluster.put("meshservices", "preview", "web", spec={"access": {"subscribes": "*", "logs": ["web.opened"]}})
    stop(world.deploy(cluster, "preview", "web", subscribe=SUBSCRIPTION, log_events="web.opened@1"))
    for namespace in ("delayed", "recreated"):
        stop(world.deploy(cluster, namespace, "web"))
    orders = world.deploy(cluster, "shop", "orders").sidecar
    publish(orders)
    send_job(orders, "web.preview")
    send_job(orders, "web.delayed", delay="1h")
    queues = world.list_queues()
    other_queues = queues - world.list_queues("_preview")
    (subscription,) = world.list_queues(".on.placed.")

    cluster.forbidden_kinds.add("configmaps")
    for namespace in ("preview", "delayed", "recreated"):
        cluster.delete_namespace(namespace)
    until(lambda: "cannot record a namespace" in caplog.text)
    cluster.forbidden_kinds.clear()
    until(lambda: world.list_users() == {"orders_shop", "shared_shop"})
    assert world.list_queues() == queues

    cluster.add_namespace("recreated")
    world.start(cluster, "prod", retention="0s")
    until(lambda: list_deletions(cluster) == {"delayed"} and "it has delayed jobs" in caplog.text)
    remains = {subscription, "meshq.web_preview.v1.work", "meshq.log._preview.web.opened.v1"}
    assert world.list_queues() == other_queues | remains
    assert not any("orders.placed" in key for _, key in world.list_bindings())
    assert set(world.snapshot().services) == {"orders_shop", "web_delayed", "web_recreated"}

    assert "meshq gc -n preview --delete-messages" in world.meshq("check")
    world.meshq("gc -n preview --delete-messages --yes")
    assert world.list_queues() == other_queues

    cluster.delete_namespace("recreated")
    until(lambda: not world.list_queues("_recreated"))


def test_free_name_is_not_taken_from_a_cluster_whose_sidecars_run(world: World) -> None:
    old = world.start(FakeCluster(), "prod")
    orders = world.deploy(old, "shop", "orders")
    world.controllers[old].close()
    until(lambda: not world.call_redis("KEYS", "*cluster:prod*"))

    new = world.start(FakeCluster(), "prod")
    new.add_pod("shop", "orders")
    until(lambda: list_warnings(new) == {"ClusterNameInUse"})
    assert orders.sidecar.call("orders").status == 200

    stop(orders)
    read_secret(new, "shop", "orders")


def test_namespace_that_is_disabled_and_then_deleted_leaves_no_queues_or_keys(world: World) -> None:
    def find_keys() -> list[Any]:
        return [world.call_redis("KEYS", pattern) for pattern in ("*:offset:*replay:*", "*:signing:*")]

    cluster = world.start(FakeCluster(), "prod")
    access = {"calls": "*", "subscribes": "*", "logs": ["web.opened"]}
    cluster.put("meshservices", "preview", "web", spec={"access": access})
    replay = json.dumps([{"name": "opened", "event": "web.opened@1", "mode": "replay", "path": "/opened"}])
    web = world.deploy(cluster, "preview", "web", subscribe=replay, log_events="web.opened@1")
    send_job(web.sidecar, "web")
    until(lambda: all(find_keys()) and world.call_redis("KEYS", "*:result"))
    stop(web)

    cluster.put("namespaces", "", "preview", {"labels": {"meshq.io/inject": "disabled"}})
    until(lambda: not world.list_users())
    cluster.delete_namespace("preview")

    until(lambda: not world.list_queues("web_preview"))
    assert find_keys() == [[], []]


def test_clean_up_spares_a_subscriber_that_the_registry_lacks(world: World, caplog: pytest.LogCaptureFixture) -> None:
    cluster = world.start(FakeCluster(), "prod")
    cluster.add_pod("shop", "orders")
    read_secret(cluster, "shop", "orders")
    # Under another mesh name, its registration is as invisible as one that Redis has lost.
    world.processes.pod("mail", namespace="shop", subscribe=SUBSCRIPTION, mesh="other").sidecar.wait_ready()
    bindings = world.list_bindings()

    cluster.delete_namespace("shop")

    until(lambda: "has a consumer" in caplog.text)
    assert world.list_bindings() == bindings


def test_secret_is_written_again_only_for_a_new_pod(world: World) -> None:
    cluster = world.start(FakeCluster(), "prod")
    cluster.add_pod("shop", "orders")
    read_secret(cluster, "shop", "orders")
    cluster.delete("secrets", "shop", "meshq-orders")
    for service in ("mail", "wiki"):
        cluster.add_pod("shop", service)
        read_secret(cluster, "shop", service)
    assert ("secrets", "shop", "meshq-orders") not in cluster.objects

    cluster.put("pods", "shop", "another", {"labels": {"meshq.io/service": "orders"}}, spec={"containers": []})
    read_secret(cluster, "shop", "orders")
