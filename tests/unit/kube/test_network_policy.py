"""The NetworkPolicy for a service with an `allow` list. tests/e2e/kubernetes/test_controller.py covers its life cycle."""

from typing import Any

import pytest

from meshq.kube.network_policy import MANAGED_BY_LABEL, AppPod, build_spec, check_app_ports, to_app_pod

POD = {
    "metadata": {"namespace": "shop", "name": "a", "labels": {"meshq.io/service": "ledger", "app": "ledger"}},
    "spec": {
        "initContainers": [
            {
                "name": "meshq",
                "env": [{"name": "MESHQ_SERVICE", "value": "ledger"}, {"name": "MESHQ_APP_PORT", "value": "80"}],
            }
        ]
    },
}
MESH_SERVICE = {"metadata": {"namespace": "shop", "name": "ledger"}, "spec": {"route": {"allow": []}}}
OWN_POLICY = {
    "metadata": {"namespace": "shop", "name": "meshq-allow-ledger", "labels": MANAGED_BY_LABEL},
    "spec": build_spec([AppPod("shop", "ledger", (80,), {})]),
}


def user_policy(namespace: str = "shop", app: str = "ledger", policy_type: str = "Ingress") -> dict[str, Any]:
    spec = {"podSelector": {"matchLabels": {"app": app}}, "policyTypes": [policy_type]}
    return {"metadata": {"namespace": namespace, "name": "custom"}, "spec": spec}


def test_policy_admits_every_port_except_those_of_the_apps() -> None:
    (rule,) = build_spec([AppPod("shop", "ledger", (port,), {}) for port in (8081, 1, 8080, 65535)])["ingress"]
    assert [tuple(port.values()) for port in rule.pop("ports")] == [
        ("TCP", 2, 8079),
        ("TCP", 8082, 65534),
        ("UDP",),
        ("SCTP",),
    ]
    assert not rule


@pytest.mark.parametrize(
    ("policies", "expected"),
    [
        ([OWN_POLICY, user_policy("other"), user_policy(app="other"), user_policy(policy_type="Egress")], "protects"),
        ([user_policy()], "make sure that custom does not admit port 80"),
        ([], "meshq-allow-ledger is missing"),
        (None, "you lack permission"),
    ],
)
def test_check_reports_whether_the_app_port_is_protected(policies: Any, expected: str) -> None:
    (finding,) = check_app_ports([MESH_SERVICE], [POD], policies)
    assert expected in finding.message + finding.hint


def test_policy_also_closes_a_separate_grpc_port() -> None:
    (sidecar,) = POD["spec"]["initContainers"]
    env = [*sidecar["env"], {"name": "MESHQ_APP_GRPC_PORT", "value": "82"}]
    pod = to_app_pod(POD | {"spec": {"initContainers": [sidecar | {"env": env}]}})
    assert pod is not None
    (rule,) = build_spec([pod])["ingress"]
    assert [(each["port"], each["endPort"]) for each in rule["ports"][:3]] == [(1, 79), (81, 81), (83, 65535)]
