"""Translates Kubernetes Ingresses into listeners and routes of this gateway: HTTP on port 80, HTTPS on port 443."""

from collections.abc import Sequence

from meshq.gateway.config import Certificate, HttpRoute, Listener
from meshq.gateway.kube.gateways import Front, Keep, PortOwners, certificate_of, listener
from meshq.gateway.kube.httproutes import Backends, read_rules
from meshq.gateway.kube.objects import CLASS, Kind, NewStatus, Object, Objects, Warned, name_of

HTTP, HTTPS = 80, 443
OWNER = "ingress"
"""All Ingresses count as one owner of ports and hostnames."""


def our_ingresses(objects: Objects) -> Sequence[Object]:
    return [each for each in objects.all(Kind.INGRESS) if each["spec"].get("ingressClassName") == CLASS]


class Ingresses:
    """`ports` is shared with the Gateways, so that the older object wins a conflict."""

    def __init__(self, objects: Objects, front: Front, ports: PortOwners, keep: Keep, backends: Backends) -> None:
        self._objects = objects
        self._front = front
        self._ports = ports
        self._keep = keep
        self._backends = backends
        self.listeners: dict[str, Listener] = {}
        """By name. Ingresses share them."""
        self.routes: list[HttpRoute] = []
        self.statuses: list[NewStatus] = []
        self.warned: list[Warned] = []

    def add(self, given: Object) -> None:
        namespace, name = name_of(given)
        spec, faults = given["spec"], list[str]()
        paths: dict[str, list[Object]] = {}
        for each in spec.get("rules") or ():
            paths.setdefault(each.get("host") or "", []).extend((each.get("http") or {}).get("paths") or ())
        if spec.get("defaultBackend"):
            # The default backend also gets the requests for named hosts that match no path.
            last = {"path": "/", "backend": spec["defaultBackend"]}
            paths = {host: [*found, last] for host, found in {"": [], **paths}.items()}
        routes = []
        for host, found in paths.items():
            rules = read_rules([_rule(each) for each in found], namespace, self._backends)
            faults += [*rules.bad, *(each.message for each in rules.faults)]
            names = [self._listen(HTTP, host, None, faults)]
            if secret := _secret(spec, host):
                certificate, fault = certificate_of(self._objects, namespace, secret, self._keep)
                faults += [fault] if fault else []
                names += [self._listen(HTTPS, host, certificate, faults)] if certificate else []
            listeners = tuple(each for each in names if each)
            if listeners and rules.served:
                hosts = (host,) if host else ()
                made = HttpRoute(
                    name=f"{namespace}/{name}", hostnames=hosts, listeners=listeners, rules=tuple(rules.served)
                )
                routes.append(made)
        addresses = [{"ip" if kind == "IPAddress" else "hostname": value} for kind, value in self._front.addresses]
        status = {"loadBalancer": {"ingress": addresses} if addresses else None}
        self.routes += routes
        self.statuses.append(NewStatus(Kind.INGRESS, given, status))
        self.warned += [Warned(given, each) for each in dict.fromkeys(faults)]

    def _listen(self, port: int, host: str, certificate: Certificate | None, faults: list[str]) -> str:
        """The listener's name; "" if there can be none. A host's first certificate serves all its Ingresses."""
        name = f"{OWNER}:{port}:{host}"
        if port in self._front.closed:
            faults.append(f"port {port}: {self._front.closed[port]}")
        if name in self.listeners:
            return name
        if port not in self._front.ports:
            faults.append(f"Service {self._front.name}, which is before the gateway, has no port {port}")
            return ""
        conflict = self._ports.take(self._front.ports[port], host, certificate is not None, OWNER)
        if conflict is not None:
            faults.append(f"port {port}: {conflict.message}")
            return ""
        self.listeners[name] = listener(name, self._front.ports[port], host, certificate)
        return name


def _rule(path: Object) -> Object:
    """An Ingress path as an HTTPRoute rule. `ImplementationSpecific` is treated as a prefix."""
    kind = "Exact" if path.get("pathType") == "Exact" else "PathPrefix"
    backend = path["backend"]
    resource = backend.get("resource")
    ref = backend["service"] if resource is None else {**resource, "group": resource.get("apiGroup")}
    return {
        "matches": [{"path": {"type": kind, "value": path.get("path") or "/"}}],
        "backendRefs": [{key: ref.get(key) for key in ("group", "kind", "name")}],
    }


def _secret(spec: Object, host: str) -> str:
    """The name of the Secret with the certificate for this host; "" without one."""
    for wanted in (host, f"*.{host.partition('.')[2]}"):
        for each in spec.get("tls") or ():
            if each.get("secretName") and wanted in (each.get("hosts") or [wanted]):
                return str(each["secretName"])
    return ""
