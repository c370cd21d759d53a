"""One Service for each Gateway if `servicePerGateway` is set, so that each has its own address.

These Services copy the operator's Service, share its namespace and select the same pods. Each Gateway port maps to a
pod port of its own, which tells the gateway which Gateway a request is for. The mapping is stored in the Services'
`targetPort`, so all replicas agree on it.
"""

import json
import re
from collections.abc import Mapping, Sequence
from hashlib import sha256

from meshq.gateway.kube.gateways import Front, front, has_parameters
from meshq.gateway.kube.objects import CONTROLLER, Kind, Name, Object, Objects, annotations_of, name_of

PORTS = range(10_000, 32_768)
"""The pod ports for Gateways, below the ephemeral range."""
LABELS = {"app.kubernetes.io/managed-by": "meshq-gateway"}
GATEWAY_NAME = "gateway.networking.k8s.io/gateway-name"
"""A label that the Gateway API demands."""
OWNER = "meshq.io/gateway"
"""The annotation that marks such a Service. Its value is the Gateway's `namespace/name`."""
DIGEST = "meshq.io/digest"
"""The annotation with a digest of the last applied Service. A Service is written only when the digest changes: other
controllers add to it, and they and this one would overwrite each other forever.
"""
_ITS_OWN = frozenset({"clusterIP", "clusterIPs", "externalIPs", "healthCheckNodePort", "loadBalancerIP", "ports"})
"""The fields that cannot be copied from one Service to another."""


class Services:
    """`pattern` is the operator's Service, as `namespace/name`. `closed` are the ports that the gateway cannot open, and why."""

    def __init__(self, objects: Objects, pattern: str, closed: Mapping[int, str]) -> None:
        self._objects = objects
        self._name = pattern
        self._namespace, self._prefix = pattern.split("/")
        self._pattern = objects.get(Kind.SERVICE, self._namespace, self._prefix)
        self._closed = closed
        beside = (each for each in objects.all(Kind.SERVICE) if name_of(each)[0] == self._namespace)
        self._present = [each for each in beside if OWNER in annotations_of(each)]
        self._names = {annotations_of(each)[OWNER]: name_of(each)[1] for each in self._present}
        """Gateway -> the name of its Service, which keeps its name and address even if the operator's is renamed."""
        self._taken = set(front(pattern, self._pattern, {}).ports.values())
        """The pod ports assigned so far."""
        self._used = self._taken.union(*(_targets(each).values() for each in self._present))
        """`_taken` plus the ports of existing Services, which their Gateways may still claim."""
        self.changed: list[Object] = []
        """Services that have to be made or changed."""

    def front(self, gateway: Object) -> Front:
        """Call for the oldest Gateway first: it keeps its pod ports in a conflict."""
        listeners = () if has_parameters(gateway) else gateway["spec"]["listeners"]
        ports = {each["port"] for each in listeners if each["protocol"] in ("HTTP", "HTTPS")}
        name = self._names.get("/".join(name_of(gateway))) or _service_name(self._prefix, name_of(gateway))
        present = self._objects.get(Kind.SERVICE, self._namespace, name)
        if self._pattern is None or not ports:
            return front(self._name, present, self._closed)
        present = present or {"metadata": {}, "spec": {}}
        made = self._made(gateway, name, self._lead(ports, _targets(present)), self._pattern["spec"])
        if annotations_of(present).get(DIGEST) != annotations_of(made)[DIGEST]:
            self.changed.append(made)
        shown = {**present, "spec": {**present["spec"], **made["spec"]}}
        return front(f"{self._namespace}/{name}", shown, self._closed)

    def _lead(self, ports: set[int], before: Mapping[int, int]) -> Mapping[int, int]:
        """Gateway port -> pod port. A port is left out if no pod port is free."""
        found = {}
        for port in sorted(ports):
            target = before.get(port)
            if target is None or target in self._taken:
                target = next((each for each in PORTS if each not in self._used), None)
            if target is not None:
                self._taken.add(target)
                self._used.add(target)
                found[port] = target
        return found

    def _made(self, gateway: Object, name: str, ports: Mapping[int, int], pattern: Object) -> Object:
        infrastructure = gateway["spec"].get("infrastructure") or {}
        namespace, own = name_of(gateway)
        labels = {**(infrastructure.get("labels") or {}), **LABELS, GATEWAY_NAME: own[:63].rstrip("-.")}
        annotations = {**(infrastructure.get("annotations") or {}), OWNER: f"{namespace}/{own}"}
        leading = [
            {"name": f"port-{port}", "port": port, "targetPort": target, "protocol": "TCP"}
            for port, target in ports.items()
        ]
        made = {
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": {"namespace": self._namespace, "name": name, "labels": labels, "annotations": annotations},
            "spec": {**{key: value for key, value in pattern.items() if key not in _ITS_OWN}, "ports": leading},
        }
        annotations[DIGEST] = sha256(json.dumps(made, sort_keys=True).encode()).hexdigest()
        return made

    @property
    def needless(self) -> Sequence[Name]:
        """Services whose Gateway is gone or now belongs to another controller. Empty while the Gateway kind is not
        installed, because deleting a Service loses its address.
        """
        if not self._objects.know(Kind.GATEWAY):
            return []
        return [name_of(each) for each in self._present if not self._is_needed(each)]

    def _is_needed(self, service: Object) -> bool:
        namespace, _, name = annotations_of(service)[OWNER].partition("/")
        gateway = self._objects.get(Kind.GATEWAY, namespace, name)
        if gateway is None:
            return False
        found = self._objects.get(Kind.GATEWAY_CLASS, "", gateway["spec"]["gatewayClassName"])
        return found is None or found["spec"]["controllerName"] == CONTROLLER


def _targets(service: Object) -> Mapping[int, int]:
    return front("", service, {}).ports


def _service_name(prefix: str, gateway: Name) -> str:
    """A name of at most 63 characters that is unique to the Gateway."""
    digest = sha256("/".join(gateway).encode()).hexdigest()[:10]
    readable = re.sub("[^a-z0-9-]", "-", f"{prefix}-{gateway[1]}")[:52].rstrip("-")
    return f"{readable}-{digest}"
