"""A gateway whose routes are objects of a real Kubernetes API server, with the rights of docs/gateway-kubernetes.md."""

import asyncio
import json
import ssl
from base64 import b64encode
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
import trustme
import yaml

from meshq.adapters.kubernetes import ServiceAccount
from meshq.gateway.kube.gateways import FEATURES
from meshq.gateway.kube.objects import CLASSES
from tests.support.documents import code_blocks
from tests.support.gateway import RunningGateway, becomes, run
from tests.support.http_tools import connected, within
from tests.support.processes.pods import PATIENCE, ROOT
from tests.support.servers.kubernetes import GATEWAY_API, Cluster
from tests.support.servers.processes import LOOPBACK, free_port, wait_for

pytestmark = pytest.mark.kubernetes

GATEWAY = yaml.safe_load("""
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: edge, namespace: infra}
spec:
  gatewayClassName: meshq
  listeners:
    - {name: http, port: 80, protocol: HTTP, allowedRoutes: {namespaces: {from: All}}}
    - {name: https, port: 443, protocol: HTTPS, tls: {certificateRefs: [{name: shop}]}, allowedRoutes: {namespaces: {from: All}}}
""")
INGRESS = yaml.safe_load("""
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: old, namespace: web}
spec:
  ingressClassName: meshq
  rules:
    - host: old.example
      http:
        paths:
          - {path: /, pathType: Prefix, backend: {resource: {apiGroup: meshq.io, kind: Service, name: orders}}}
          - {path: /db, pathType: Prefix, backend: {service: {name: database, port: {number: 80}}}}
""")


def route(path: str, backend: str, name: str = "orders", gateway: str = "edge") -> dict[str, Any]:
    rule = {"matches": [{"path": {"value": path}}], "backendRefs": [{"name": backend, "port": 80}]}
    return {
        "apiVersion": "gateway.networking.k8s.io/v1",
        "kind": "HTTPRoute",
        "metadata": {"name": name, "namespace": "web"},
        "spec": {"parentRefs": [{"name": gateway, "namespace": "infra"}], "rules": [rule]},
    }


def service(namespace: str, name: str, ports: dict[int, int]) -> dict[str, Any]:
    found = [{"name": f"p{port}", "port": port, "targetPort": target} for port, target in ports.items()]
    metadata = {"name": name, "namespace": namespace}
    return {"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": {"ports": found}}


def secret(authority: trustme.CA, name: str, days: int = 365) -> dict[str, Any]:
    end = datetime.now(UTC) + timedelta(days=days)
    issued = authority.issue_cert("shop.example", common_name=name, not_after=end)
    pair = {"tls.crt": issued.cert_chain_pems[0], "tls.key": issued.private_key_pem}
    return {
        "apiVersion": "v1",
        "kind": "Secret",
        "type": "kubernetes.io/tls",
        "metadata": {"name": "shop", "namespace": "infra"},
        "data": {key: b64encode(value.bytes()).decode() for key, value in pair.items()},
    }


def may_list(kube: Cluster) -> bool:
    """The API server learns of new rights a moment later."""
    asked = ("auth", "can-i", "list", "httproutes", "--all-namespaces", "--as=system:serviceaccount:infra:gateway")
    try:
        return kube.kubectl(*asked).strip() == "yes"
    except AssertionError:
        return False


def conditions(found: list[dict[str, str]]) -> dict[str, str]:
    return {each["type"]: each["reason"] for each in found}


async def does(work: Callable[..., Any], *arguments: Any) -> Any:
    """In a thread: the gateway runs here."""
    return await asyncio.to_thread(work, *arguments)


@pytest.fixture(scope="module")
def account(kube: Cluster, tmp_path_factory: pytest.TempPathFactory) -> ServiceAccount:
    """With the rights of docs/gateway-kubernetes.md, in a cluster that knows Gateways of our class."""
    kube.install_gateway_api()
    kube.make_namespaces("infra", "web")
    files = {each.file: each.text for each in code_blocks(ROOT / "docs" / "gateway-kubernetes.md")}
    kube.apply(*yaml.safe_load_all(files["access.yaml"]), *yaml.safe_load_all(files["services.yaml"]))
    wait_for(lambda: may_list(kube), PATIENCE, "the rights of the gateway")
    kube.apply(
        {
            "apiVersion": "gateway.networking.k8s.io/v1",
            "kind": "GatewayClass",
            "metadata": {"name": "meshq"},
            "spec": {"controllerName": "meshq.io/gateway"},
        },
        service("web", "orders", {80: 80}),
    )
    token = tmp_path_factory.mktemp("account") / "token"
    token.write_text(kube.kubectl("create", "token", "gateway", "--namespace=infra"))
    return ServiceAccount(kube.url, token, kube.ca)


def test_objects_lead_requests_and_learn_in_their_status_what_became_of_them(
    kube: Cluster, account: ServiceAccount, tmp_path: Path
) -> None:
    authority, trust = trustme.CA(), ssl.create_default_context()
    authority.configure_trust(trust)
    world = RunningGateway(tmp_path, "kubernetes: {service: infra/gateway}", account)
    secure = free_port()
    front = service("infra", "gateway", {80: world.port, 443: secure})
    front["spec"]["externalIPs"] = [f"203.0.113.{number}" for number in range(1, 21)]  # more than a status may have
    kube.apply(front)
    kube.apply(service("web", "database", {80: 80}), secret(authority, "first"), GATEWAY)
    kube.apply(route("/orders", "orders"))

    async def shown() -> str:
        _, writer = await within(asyncio.open_connection(LOOPBACK, secure, ssl=trust, server_hostname="shop.example"))
        found = writer.get_extra_info("peercert")
        writer.transport.abort()  # `close` would leave a TLS goodbye to wait for
        return str(dict(pair for (pair,) in found["subject"])["commonName"])

    async def scene() -> None:
        async with world:
            await world.service("orders")
            async with connected(world.port) as peer:

                async def status(path: str, host: str = "shop.example") -> int:
                    peer.send(f"GET {path} HTTP/1.1\r\nHost: {host}\r\n\r\n".encode())
                    return (await peer.answer()).status

                # What there was is used from the first moment. Each change comes to the same connection.
                assert await status("/orders/7") == 200
                assert await shown() == "first"
                await does(kube.apply, route("/parts", "orders"), secret(authority, "second", days=9), INGRESS)

                async def changed() -> bool:
                    return await status("/parts") == 200 and await shown() == "second"

                await becomes(changed)
                assert await status("/orders/7") == 404

                async def late() -> bool:
                    fault = world.gateway.sidecar.registration.instance.metadata.get("fault", "")
                    return f"renew the certificates of port {secure} (until " in fault

                await becomes(late)

                async def told() -> bool:
                    found = await does(kube.get, "ingress", "old", "--namespace=web")
                    return bool(found["status"]["loadBalancer"].get("ingress"))

                await becomes(told)
                assert await status("/", "old.example") == 200

                async def attached() -> bool:
                    found = (await does(kube.get, "gateway", "edge", "--namespace=infra"))["status"]
                    good = conditions(found["conditions"]) == {"Accepted": "Accepted", "Programmed": "Programmed"}
                    return good and [each["attachedRoutes"] for each in found["listeners"]] == [1, 1]

                await becomes(attached)
                await does(kube.apply, route("/", "database"))

                async def refused() -> bool:
                    (parent,) = (await does(kube.get, "httproute", "orders", "--namespace=web"))["status"]["parents"]
                    found = {each["type"]: each for each in parent["conditions"]}["ResolvedRefs"]
                    return found["reason"] == "BackendNotFound" and "outside the mesh" in found["message"]

                await becomes(refused)

                async def warned() -> bool:
                    events = (await does(kube.get, "events", "--namespace=web"))["items"]
                    return any("database is outside the mesh" in each["message"] for each in events)

                await becomes(warned)

    run(scene())


def test_each_gateway_may_have_an_address_of_its_own(kube: Cluster, account: ServiceAccount, tmp_path: Path) -> None:
    text = "kubernetes: {service: infra/gateway, servicePerGateway: true}"
    world = RunningGateway(tmp_path, text, account)
    kube.apply(service("infra", "gateway", {80: world.port}))
    names = ("first", "second")
    spec = {**GATEWAY["spec"], "listeners": GATEWAY["spec"]["listeners"][:1]}
    kube.apply(*({**GATEWAY, "metadata": {"name": name, "namespace": "infra"}, "spec": spec} for name in names))
    kube.apply(*(route(f"/{name}", "orders", name, name) for name in names))

    def services(name: str) -> list[Any]:
        selector = f"--selector=gateway.networking.k8s.io/gateway-name={name}"
        found: list[Any] = kube.get("services", "--namespace=infra", selector)["items"]
        return found

    def port(name: str) -> int | None:
        """Of the gateway, once the status has the address that leads there."""
        told = kube.get("gateway", name, "--namespace=infra")["status"].get("addresses")
        found = [each["spec"] for each in services(name)]
        if not found or told != [{"type": "IPAddress", "value": found[0]["clusterIP"]}]:
            return None
        return int(found[0]["ports"][0]["targetPort"])

    async def scene() -> None:
        async with world:
            await world.service("orders")

            async def told() -> bool:
                return None not in [await does(port, name) for name in names]

            await becomes(told)
            first, second = [await does(port, name) for name in names]
            asked = [(await world.ask(f"GET /{path}", port=to)).status for path in names for to in (first, second)]
            assert asked == [200, 404, 404, 200]
            await does(kube.kubectl, "delete", "gateway", "first", "--namespace=infra")
            await becomes(lambda: gone("first"))
            assert (await world.ask("GET /second", port=second)).status == 200
        await does(kube.kubectl, "delete", "gateway", "second", "--namespace=infra")
        async with RunningGateway(tmp_path, text, account):
            await becomes(lambda: gone("second"))

    async def gone(name: str) -> bool:
        return not await does(services, name)

    run(scene())


def test_a_class_says_what_there_is_in_the_words_of_the_installed_gateway_api(
    kube: Cluster, account: ServiceAccount, tmp_path: Path
) -> None:
    world = RunningGateway(tmp_path, "kubernetes: {service: infra/gateway}", account)
    definition = next(each for each in json.loads(GATEWAY_API.read_text()) if each["metadata"]["name"] == CLASSES)
    schema = definition["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["status"]["properties"]
    texts = {"type": "array", "x-kubernetes-list-type": "set"}
    releases = (
        # 1.0 and 1.1, each in its experimental channel
        ({**texts, "items": {"type": "string", "enum": ["HTTPRoute", "Mesh"]}}, ["HTTPRoute"]),
        ({**texts, "items": {"type": "string"}}, list(FEATURES)),
        (schema["supportedFeatures"], [{"name": each} for each in FEATURES]),
    )

    async def scene() -> None:
        async with world:
            for field, expected in releases:
                schema["supportedFeatures"] = field
                await does(kube.apply, definition)

                async def told(expected: list[Any] = expected) -> bool:
                    found = await does(kube.get, "gatewayclass", "meshq")
                    return bool(found["status"].get("supportedFeatures") == expected)

                await becomes(told)

    run(scene())
