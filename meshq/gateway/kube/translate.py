"""Translates Kubernetes objects into the gateway's listeners and routes, and computes the objects' statuses.

The order matters. Gateways and Ingresses first claim their ports and hostnames, HTTPRoutes then attach to the Gateways'
listeners, and the statuses report the outcome of both. The controller applies and writes the result.
"""

import logging
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from types import MappingProxyType
from typing import NamedTuple

from meshq.gateway.backend_client import EndpointTable
from meshq.gateway.config.model import KubernetesSettings, Listener
from meshq.gateway.config.routes import HttpRoute
from meshq.gateway.kube import gateways, httproutes, ingresses
from meshq.gateway.kube.backends import BackendResolver
from meshq.gateway.kube.frontend import FrontendService, PortOwners, build_frontend
from meshq.gateway.kube.gateways import CertificateWriter, GatewayListener
from meshq.gateway.kube.objects import OBJECT_TYPES, Kind, ObjectSnapshot, ObjectWarning, StatusUpdate
from meshq.gateway.kube.policies import PolicyIndex
from meshq.gateway.kube.services import ServiceProvisioner
from meshq.kube.gateway_api import Condition, creation_order_key
from meshq.kube.watch import KubeObject, NamespacedName, get_namespaced_name

logger = logging.getLogger(__name__)


class Translation(NamedTuple):
    """The listeners and routes derived from Kubernetes objects, and the changes to write back to the cluster."""

    listeners: Sequence[Listener] = ()
    routes: Sequence[HttpRoute] = ()
    statuses: Sequence[StatusUpdate] = ()
    """The object statuses that must be written, because they differ from those in the cluster."""
    warnings: Sequence[ObjectWarning] = ()
    services_to_apply: Sequence[KubeObject] = ()
    """Services to create or update."""
    services_to_delete: Sequence[NamespacedName] = ()
    """Services to delete."""
    reserved_hosts: frozenset[tuple[int, str]] = frozenset()
    """The port and hostname of each listener, including the invalid ones."""
    endpoints: EndpointTable = MappingProxyType({})
    """The ready endpoints of each backend outside the mesh."""
    identity_headers: frozenset[tuple[str, bytes]] = frozenset()
    """(namespace, lower-case name) of the headers that tell apps who the client is, and that clients must not set."""


def translate_objects(
    objects: ObjectSnapshot,
    settings: KubernetesSettings,
    mesh_services: frozenset[str],
    port_errors: Mapping[int, str],
    store_certificate: CertificateWriter,
    now: str,
    max_body_bytes: int = sys.maxsize,
    has_namespaces: bool = False,
) -> Translation:
    """Translate Gateways, HTTPRoutes and Ingresses into listeners, routes and statuses.

    Args:
        objects: The cluster's objects.
        settings: The `kubernetes` section of the gateway configuration.
        mesh_services: Identifiers of the services in the registry.
        port_errors: Port number to error message, for each port that the gateway cannot open.
        store_certificate: Stores a TLS Secret's certificate where a listener can load it.
        now: RFC 3339 timestamp for conditions that change.
        max_body_bytes: The highest `maxBody` that a policy may set.
        has_namespaces: Whether the mesh's services have namespaces.
    """
    service_name = settings.service
    port_owners = PortOwners()
    shared_frontend = build_frontend(service_name, objects.get(Kind.SERVICE, *service_name.split("/")), port_errors)
    provisioner = ServiceProvisioner(objects, service_name, port_errors) if settings.service_per_gateway else None
    frontends: dict[NamespacedName, FrontendService] = {}
    accepted_conditions: dict[NamespacedName, Condition] = {}
    backend_resolver = BackendResolver(objects, mesh_services, settings, has_namespaces)
    policies = PolicyIndex(objects, backend_resolver, settings, max_body_bytes)
    gateway_listeners: dict[NamespacedName, Sequence[GatewayListener]] = {}
    ingress_translator = ingresses.IngressTranslator(
        objects=objects,
        frontend=shared_frontend,
        port_owners=port_owners,
        store_certificate=store_certificate,
        backend_resolver=backend_resolver,
        policies=policies,
    )

    # Oldest first, so that a newer object cannot take over a port and hostname.
    listener_owners = [*gateways.list_managed_gateways(objects), *ingresses.list_managed_ingresses(objects)]
    for item in sorted(listener_owners, key=creation_order_key):
        with _skip_on_error(item):
            is_gateway = "gatewayClassName" in item["spec"]  # cached objects have no `kind`
            if is_gateway:
                name = get_namespaced_name(item)
                frontends[name] = shared_frontend if provisioner is None else provisioner.provision(item)
                accepted_conditions[name] = gateways.review_gateway(item, objects, settings)
                gateway_listeners[name] = gateways.translate_listeners(
                    gateway=item,
                    gateway_accepted=accepted_conditions[name],
                    objects=objects,
                    frontend=frontends[name],
                    port_owners=port_owners,
                    store_certificate=store_certificate,
                )
            else:
                ingress_translator.add(item)

    routes: list[HttpRoute] = []
    route_statuses: list[StatusUpdate] = []
    for item in objects.list_objects(Kind.HTTP_ROUTE):
        with _skip_on_error(item):
            route, status = httproutes.translate_route(
                route_object=item,
                gateways=gateway_listeners,
                objects=objects,
                backend_resolver=backend_resolver,
                policies=policies.get("HTTPRoute", item),
                now=now,
            )
            route_statuses.append(status)
            if route is not None:
                routes.append(route)

    # The statuses of Gateways and policies depend on the routes that were attached above.
    statuses: list[StatusUpdate] = []
    for item in gateways.list_managed_gateway_classes(objects):
        with _skip_on_error(item):
            statuses.append(gateways.build_class_status(item, objects, now))
    for item in gateways.list_managed_gateways(objects):
        name = get_namespaced_name(item)
        if name in gateway_listeners:
            statuses.append(
                gateways.build_gateway_status(
                    item, accepted_conditions[name], gateway_listeners[name], frontends[name], now
                )
            )
    statuses += [*route_statuses, *ingress_translator.statuses, *policies.build_statuses(now)]

    listeners = [listener.config for group in gateway_listeners.values() for listener in group if listener.config]
    listeners += ingress_translator.listeners.values()
    return Translation(
        listeners=[listener.model_copy(update={"proxy_protocol": settings.proxy_protocol}) for listener in listeners],
        routes=routes + ingress_translator.routes + ingress_translator.default_routes,
        statuses=[item for item in statuses if item.has_changes],
        warnings=[*ingress_translator.warnings, *_iter_rejections(objects)],
        services_to_apply=() if provisioner is None else provisioner.services_to_apply,
        services_to_delete=() if provisioner is None else provisioner.orphaned_services,
        reserved_hosts=port_owners.owned_hosts,
        endpoints=backend_resolver.endpoints,
        identity_headers=frozenset(policies.identity_headers),
    )


def _iter_rejections(objects: ObjectSnapshot) -> Iterator[ObjectWarning]:
    for kind in OBJECT_TYPES:
        for stub, reason in objects.rejected_by_kind.get(kind, {}).values():
            yield ObjectWarning(kind, stub, f"the gateway ignores this object, because {reason}")


@contextmanager
def _skip_on_error(obj: KubeObject) -> Iterator[None]:
    """Log and skip an object that fails to translate, so that the others are still served.

    Other Gateway API releases may allow forms that this code does not handle.
    """
    try:
        yield
    except Exception:
        logger.exception("failed to translate Kubernetes object %s; skipping it", "/".join(get_namespaced_name(obj)))
