"""Which Service ports and callers the controller marks as captured."""

import json
from collections.abc import Mapping, Sequence
from typing import Any

import pytest

from meshq.core.registry.capture import TABLE_PREFIX, CaptureTable
from meshq.core.registry.instances import Snapshot
from meshq.core.registry.route_policy import Policy
from meshq.core.registry.route_policy_codec import decode_policy, policy_as_json
from meshq.kube.capture import MAX_ROWS, Namespace, build_table, select_service, to_pod

Object = dict[str, Any]
DISABLED = {"annotations": {"meshq.io/capture": "disabled"}}
ALLOW = Policy("orders_shop", allow=frozenset())


def pod(service: str = "orders", port: int = 9898, metadata: Mapping[str, Any] = {}, **container: Any) -> Object:
    env = [{"name": "MESHQ_SERVICE", "value": service}, {"name": "MESHQ_APP_PORT", "value": str(port)}]
    return {
        "metadata": {"name": "orders-1", "namespace": "shop", "labels": {"app": "orders", "tier": "back"}}
        | dict(metadata),
        "spec": {
            "initContainers": [{"name": "meshq", "env": env}] * bool(service),
            "containers": [{"name": "app"} | container],
        },
    }


def service(port: Mapping[str, Any] = {}, metadata: Mapping[str, Any] = {}, **spec: Any) -> Object:
    ports = [{"name": "http", "port": 9898, "targetPort": 9898, "protocol": "TCP", **port}]
    defaults = {"clusterIP": "10.96.0.7", "selector": {"app": "orders"}, "ports": ports}
    return {"metadata": {"name": "orders", **metadata}, "spec": defaults | spec}


def network_policy(direction: str, tier: str = "back", **metadata: Any) -> Object:
    spec = {"podSelector": {"matchLabels": {"tier": tier}}, "policyTypes": [direction]}
    return {"metadata": {"name": "deny"} | metadata, "spec": spec}


def build(
    kube_service: Object,
    pods: Sequence[Object],
    policies: Sequence[Object] = (),
    previous: CaptureTable | None = None,
    route: Policy = Policy("orders_shop"),  # noqa: B008 - immutable
) -> CaptureTable:
    namespace = Namespace([select_service(kube_service)], list(filter(None, map(to_pod, pods))), policies)
    return build_table(namespace, Snapshot(0, {}, policies={route.service: route}), previous)


@pytest.mark.parametrize(
    ("kube_service", "pods", "reason"),
    [
        (service(), [pod()], ""),
        (service({"name": "", "port": 80}), [pod()], ""),
        (service({"name": "", "targetPort": "web"}), [pod(ports=[{"name": "web", "containerPort": 9898}])], ""),
        (service({"name": ""}), [pod(readinessProbe={"httpGet": {"port": 9898}})], ""),
        (service({"name": ""}), [pod(metadata={"annotations": {"meshq.io/app-port": "9898"}})], ""),
        (service(), [pod(), pod("", metadata={"deletionTimestamp": "2026-01-01T00:00:00Z"})], ""),
        (service({"name": "grpc"}), [pod()], ""),
        (service({"name": "", "port": 80}), [pod(readinessProbe={"grpc": {"port": 9898}})], ""),
        (service({"name": "grpc", "appProtocol": "kubernetes.io/h2c"}), [pod()], ""),
        (service({"name": "grpc-tls"}), [pod()], "not-http"),
        (service({"name": ""}), [pod()], "not-http"),
        (service({"name": "tcp-admin", "targetPort": 8080}), [pod(port=8080)], "not-http"),
        (service({"appProtocol": "kubernetes.io/h2c"}), [pod()], "not-http"),
        (service(), [pod(readinessProbe={"httpGet": {"port": 9898, "scheme": "HTTPS"}})], "not-http"),
        (service({"targetPort": 9797}), [pod()], "other-port"),
        (service({"protocol": "UDP"}), [pod()], "not-tcp"),
        (service(clusterIP="None"), [pod()], "headless"),
        (service(selector=None), [pod()], "no-selector"),
        (service(internalTrafficPolicy="Local"), [pod()], "special-routing"),
        (service(publishNotReadyAddresses=True), [pod()], "special-routing"),
        (service(), [], "no-pods"),
        (service(), [pod(), pod("")], "unmeshed-pods"),
        (service(), [pod("x" * 1000)], "unmeshed-pods"),
        (service(), [pod(), pod("billing")], "several-services"),
        (service(metadata=DISABLED), [pod()], "opted-out"),
        (service(metadata={"labels": DISABLED["annotations"]}), [pod()], "opted-out"),
        (service(), [pod(metadata=DISABLED)], "opted-out"),
        (
            service(),
            [pod(metadata={"labels": {"app": "orders"} | dict.fromkeys(map(str, range(64)), "")})],
            "too-large",
        ),
    ],
)
def test_port_is_captured_only_if_the_mesh_can_carry_it(kube_service: Object, pods: list[Object], reason: str) -> None:
    assert [port.reason for port in build(kube_service, pods).ports] == [reason]


@pytest.mark.parametrize(("target_port", "is_grpc"), [(9898, False), (9999, True)])
def test_table_tells_the_http_port_from_a_separate_grpc_port_even_without_pods(target_port: int, is_grpc: bool) -> None:
    target, both = (
        service({"name": "", "port": 80, "targetPort": target_port}),
        pod(readinessProbe={"grpc": {"port": 9999}}),
    )
    both["spec"]["initContainers"][0]["env"].append({"name": "MESHQ_APP_GRPC_PORT", "value": "9999"})
    table = build(target, [both])
    assert [(port.reason, port.is_grpc, port.unready) for port in table.ports] == [("", is_grpc, ())]
    assert build(target, [], previous=table).ports == table.ports


@pytest.mark.parametrize("has_pods", [True, False])
def test_ingress_policy_prevents_capture_until_the_target_sets_allow(has_pods: bool) -> None:
    previous, pods = build(service(), [pod()]), [pod()] * has_pods
    own = network_policy(
        "Ingress", name="meshq-allow-orders", labels={"app.kubernetes.io/managed-by": "meshq-controller"}
    )
    assert build(service(), pods, [network_policy("Ingress")], previous).ports[0].reason == "ingress-policy"
    assert build(service(), pods, [network_policy("Ingress")], previous, ALLOW).ports[0].reason == ""
    assert build(service(), pods, [network_policy("Ingress", "front"), own], previous).ports[0].reason == ""


@pytest.mark.parametrize(("choice", "reason"), [("", "egress-policy"), ("enabled", ""), ("off", "opted-out")])
def test_egress_policy_prevents_capture_until_the_caller_opts_in(choice: str, reason: str) -> None:
    caller = pod(metadata={"annotations": {"meshq.io/capture": choice}} if choice else {})
    assert build(service(), [caller], [network_policy("Egress")]).callers == (("orders_shop", reason),)


def test_service_without_pods_stays_captured_until_its_target_changes() -> None:
    previous = build(service(), [pod()])
    assert build(service(), [], previous=previous).ports == previous.ports
    assert build(service(clusterIP="10.96.0.8"), [], previous=previous).ports[0].addresses == ("10.96.0.8",)
    assert build(service(selector={"app": "billing"}), [], previous=previous).ports[0].reason == "no-pods"
    assert build(service({"targetPort": 5432}), [], previous=previous).ports[0].reason == "no-pods"
    assert build(service(), [], previous=build(service(), [pod("")], previous=previous)).ports[0].reason == "no-pods"


def test_pod_is_unready_only_by_a_probe_that_its_sidecar_does_not_repeat() -> None:
    probed = pod(readinessProbe={"exec": {"command": ["check"]}})
    ready = probed | {"status": {"containerStatuses": [{"name": "app", "ready": True}]}}
    repeated = pod(readinessProbe={"tcpSocket": {"port": 9898}})
    assert [build(service(), [each]).ports[0].unready for each in (probed, ready, repeated)] == [("orders-1",), (), ()]


def test_parent_of_an_http_route_leaves_the_choice_of_pods_to_the_split() -> None:
    route = Policy("orders_shop", managed_by="HTTPRoute shop/orders in cluster a")
    assert build(service(), [pod()], route=route).ports[0].selector == ()
    canary, policies = pod(metadata={"labels": {"tier": "canary"}}), [network_policy("Ingress", "canary")]
    assert build(service(), [pod(), canary], policies, route=route).ports[0].reason == "ingress-policy"
    assert build(service(metadata={"name": "orders-canary"}), [pod()], route=route).ports[0].selector == (
        ("app", "orders"),
    )


def test_table_size_is_bounded() -> None:
    ports = build(
        service(ports=[{"name": "http", "port": port, "targetPort": 9898} for port in range(1, 5000)]), [pod()]
    ).ports
    assert (len(ports) <= MAX_ROWS + 1, ports[-1].reason) == (True, "too-large")


def test_namespace_that_would_stall_the_controller_is_not_captured() -> None:
    pods = [pod(metadata={"labels": {"app": "orders", "number": str(number)}}) for number in range(1000)]
    assert build(service(), pods, [network_policy("Ingress")] * 1000) == ((), (("orders_shop", "too-large"),))


def test_stored_table_is_read_only_under_the_reserved_name() -> None:
    table = build(service(), [pod()])
    stored = json.loads(json.dumps(policy_as_json(Policy("any", capture=table))))
    assert decode_policy(f"{TABLE_PREFIX}a_shop", stored)[0].capture == table
    assert decode_policy("orders_shop", stored)[0].capture is None
