"""Translates Kubernetes Ingresses into listeners and routes of this gateway: HTTP on port 80, HTTPS on port 443."""

import re
from collections.abc import Iterator, Sequence

from meshq.gateway.config import Certificate, Filter, HttpRoute, Listener, RejectingRule, Rule
from meshq.gateway.kube.annotations import AnnotationReview, describe_unsupported, review_annotations
from meshq.gateway.kube.gateways import NO_PARAMETERS, Front, Keep, PortOwners, certificate_of, listener
from meshq.gateway.kube.httproutes import REGEX, Backends, read_rules, rejecting_rule
from meshq.gateway.kube.objects import (
    CLASS,
    CONTROLLER,
    Kind,
    NewStatus,
    Object,
    Objects,
    Warned,
    annotations_of,
    name_of,
    unknown_fields,
)

HTTP, HTTPS = 80, 443
OWNER = "ingress"
"""All Ingresses count as one owner of ports and hostnames."""
CLASS_ANNOTATION = "kubernetes.io/ingress.class"
"""The predecessor of `ingressClassName`."""
_HOST_WIDE = re.compile(r"auth-tls|client-ca|mtls|mutual|tls\.options|passthrough|server-snippet|mergeable")
"""Annotations that other controllers apply to every Ingress of the host."""
_PATTERN_SYNTAX = re.compile(r"[*?+|^$\\()\[\]{}]")
_TO_HTTPS = Filter.model_validate({"requestRedirect": {"scheme": "https", "statusCode": 308}})


def our_ingresses(objects: Objects) -> Sequence[Object]:
    classes = objects.all(Kind.INGRESS_CLASS)
    names = {CLASS, *(name_of(each)[1] for each in classes if each["spec"].get("controller") == CONTROLLER)}
    return [each for each in objects.all(Kind.INGRESS) if _class_name(each) in names]


def _class_name(ingress: Object) -> str:
    return ingress["spec"].get("ingressClassName") or annotations_of(ingress).get(CLASS_ANNOTATION, "")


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
        self.default_routes: list[HttpRoute] = []
        """The default backends. They must follow `routes`, or they would win against another Ingress's path `/`."""
        self.statuses: list[NewStatus] = []
        self.warned: list[Warned] = []
        self._host_errors = {
            host: f"requests for host {host or '*'} are rejected, because annotation {key} of Ingress "
            f"{'/'.join(name_of(ingress))} applies to the whole host"
            for ingress in our_ingresses(objects)
            for key in self._review(ingress).unsupported
            if _HOST_WIDE.search(key)
            for host in _paths_by_host(ingress["spec"])
        }

    def add(self, given: Object) -> None:
        spec, review = given["spec"], self._review(given)
        errors = [*map(describe_unsupported, review.unsupported), *self._class_errors(given)]
        errors += unknown_fields(spec, "ingressClassName defaultBackend tls rules", "spec")
        faults = [*errors, *review.warnings, *_unused_tls(spec)]
        for host, paths in _paths_by_host(spec).items():
            tls = _tls_entry(spec, host)
            host_errors = [self._host_errors[host]] if host in self._host_errors else []
            if tls is None:
                host_errors += [
                    f"annotation {key} requires HTTPS, so requests are rejected: add host {host or '*'} to tls"
                    for key in review.https_only
                ]
            faults += host_errors
            self._listen(HTTP, host, None, faults)
            is_secure = tls is not None and self._listen_with_tls(given, host, tls, faults)
            default = [{"path": "/", "backend": spec["defaultBackend"]}] if spec.get("defaultBackend") else []
            for routes, group in ((self.routes, paths), (self.default_routes, default)):
                rules = [self._read_path(given, path, bool(errors or host_errors), faults) for path in group]
                routes += _routes(given, host, rules, is_secure, bool(review.https_only))
        addresses = [{"ip" if kind == "IPAddress" else "hostname": value} for kind, value in self._front.addresses]
        status = {"loadBalancer": {"ingress": addresses} if addresses else None}
        self.statuses.append(NewStatus(Kind.INGRESS, given, status))
        self.warned += [Warned(given, each) for each in dict.fromkeys(faults)]

    def _review(self, ingress: Object) -> AnnotationReview:
        annotations = dict(annotations_of(ingress))
        if annotations.get(CLASS_ANNOTATION) == _class_name(ingress):
            del annotations[CLASS_ANNOTATION]
        return review_annotations(annotations, self._backends.ignored_annotations)

    def _class_errors(self, ingress: Object) -> Iterator[str]:
        name = _class_name(ingress)
        ingress_class = self._objects.get(Kind.INGRESS_CLASS, "", name)
        if ingress_class is not None and ingress_class["spec"].get("parameters"):
            yield "requests are rejected: " + NO_PARAMETERS.format(f"the parameters of IngressClass {name}")

    def _read_path(self, ingress: Object, path: Object, is_rejected: bool, faults: list[str]) -> Rule:
        text, rule = path.get("path") or "/", _rule(path)
        # Unsupported annotations can turn a path of any type into a regular expression.
        is_literal = path.get("pathType") in ("Exact", "Prefix")
        if _PATTERN_SYNTAX.search(text) and (is_rejected or not is_literal or "*" in text):
            faults.append(
                f"path {text} is a pattern, which is not supported, so its requests are rejected: "
                "use a plain path with the pathType Prefix or Exact"
            )
            # Controllers read it as a regular expression or as a glob.
            glob = re.escape(text).replace(r"\*", ".*").replace(r"\?", ".")
            return rejecting_rule([_regex_match(text), _regex_match(f"^{glob}")])
        if not is_rejected:
            rules = read_rules([rule], name_of(ingress)[0], self._backends)
            faults += [f"requests for path {text} are rejected: {each}" for each in rules.bad]
            faults += [*(each.message for each in rules.faults), *rules.warnings]
            if rules.good:
                return rules.served[0]
        has_regex = any(key.endswith(("/use-regex", "/rewrite-target")) for key in annotations_of(ingress))
        if (has_regex or not is_literal) and not text.endswith("/"):
            # To most controllers this is a string prefix: `/admin` also covers `/admin.php`.
            return rejecting_rule([*rule["matches"], _regex_match(f"^{re.escape(text)}[^/]")])
        return rejecting_rule(rule["matches"])

    def _listen_with_tls(self, ingress: Object, host: str, tls: Object, faults: list[str]) -> bool:
        """Returns whether the entry of `tls` has a valid certificate."""
        certificate, fault = None, f"host {host or '*'} is not served over HTTPS: give its tls entry a secretName"
        if tls.get("secretName"):
            certificate, fault = certificate_of(self._objects, name_of(ingress)[0], tls["secretName"], self._keep)
        if certificate is not None:
            self._listen(HTTPS, host, certificate, faults)
            return True
        faults.append(fault)
        if HTTPS in self._front.ports:
            self._ports.reserve(self._front.ports[HTTPS], host, OWNER)
        return False

    def _listen(self, port: int, host: str, certificate: Certificate | None, faults: list[str]) -> None:
        """Adds the listener if there can be one. A host's first certificate serves all its Ingresses."""
        name = _listener_name(port, host)
        if port in self._front.closed:
            faults.append(f"port {port}: {self._front.closed[port]}")
        if name in self.listeners:
            if self.listeners[name].tls != certificate:
                faults.append(f"the certificate for host {host or '*'} is ignored: an older Ingress provides another")
        elif port not in self._front.ports:
            faults.append(f"Service {self._front.name}, which is before the gateway, has no port {port}")
        elif conflict := self._ports.take(self._front.ports[port], host, certificate is not None, OWNER):
            faults.append(f"port {port}: {conflict.message}")
        else:
            self.listeners[name] = listener(name, self._front.ports[port], host, certificate)


def _listener_name(port: int, host: str) -> str:
    return f"{OWNER}:{port}:{host}"


def _routes(
    ingress: Object, host: str, rules: Sequence[Rule], is_secure: bool, https_only: bool
) -> Iterator[HttpRoute]:
    """The routes for one host's rules. They may name listeners that do not exist."""
    plain, secure = _listener_name(HTTP, host), _listener_name(HTTPS, host)
    rejecting = [rule for rule in rules if isinstance(rule, RejectingRule)]
    served = [rule for rule in rules if not isinstance(rule, RejectingRule)]
    redirects = [Rule(matches=rule.matches, filters=(_TO_HTTPS,)) for rule in served]
    # Another Ingress may serve this host over HTTPS, also by a wildcard, even if this one does not.
    wildcards = [f"*{host[dot.start() :]}" for dot in re.finditer(r"\.", host)]
    broader = [_listener_name(HTTPS, each) for each in (*wildcards, "")]
    for group, listeners in (
        (rejecting, (plain, secure, *broader)),
        (redirects if https_only else served, (plain,)),
        (served if is_secure else (), (secure,)),
    ):
        if group:
            name = "/".join(name_of(ingress))
            yield HttpRoute(name=name, hostnames=(host,) if host else (), listeners=listeners, rules=tuple(group))


def _paths_by_host(spec: Object) -> dict[str, list[Object]]:
    """A default backend adds the host "", which stands for all other hosts."""
    paths: dict[str, list[Object]] = {"": []} if spec.get("defaultBackend") else {}
    for rule in spec.get("rules") or ():
        paths.setdefault(rule.get("host") or "", []).extend((rule.get("http") or {}).get("paths") or ())
    return paths


def _regex_match(expression: str) -> Object:
    return {"path": {"type": REGEX, "value": expression}}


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


def _tls_entry(spec: Object, host: str) -> Object | None:
    """The entry of `tls` for this host. One with a Secret is preferred."""
    names = (host, f"*.{host.partition('.')[2]}")
    entries = [each for name in names for each in spec.get("tls") or () if name in (each.get("hosts") or [name])]
    return min(entries, key=lambda each: not each.get("secretName"), default=None)


def _unused_tls(spec: Object) -> Iterator[str]:
    used = {name for host in _paths_by_host(spec) for name in (host, f"*.{host.partition('.')[2]}")}
    for entry in spec.get("tls") or ():
        for host in entry.get("hosts") or ():
            if host not in used:
                yield f"tls host {host} is ignored: add a rule for this host"
