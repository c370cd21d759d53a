"""Translates a snapshot of all objects into this gateway's listeners and routes, and into the objects' statuses."""

import logging
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import NamedTuple

from meshq.gateway.config import FromKubernetes, HttpRoute, Listener
from meshq.gateway.kube import gateways, httproutes, ingresses
from meshq.gateway.kube.gateways import Front, Keep, PortOwners, Section, front
from meshq.gateway.kube.httproutes import Backends
from meshq.gateway.kube.objects import Condition, Kind, Name, NewStatus, Object, Objects, Warned, age, name_of
from meshq.gateway.kube.services import Services

logger = logging.getLogger(__name__)


class Translated(NamedTuple):
    listeners: Sequence[Listener] = ()
    routes: Sequence[HttpRoute] = ()
    statuses: Sequence[NewStatus] = ()
    """Only the statuses that change."""
    warned: Sequence[Warned] = ()
    services: Sequence[Object] = ()
    """Services to create or update."""
    needless: Sequence[Name] = ()
    """Services to be deleted."""
    reserved_hosts: frozenset[tuple[int, str]] = frozenset()
    """The port and hostname of each listener, including the invalid ones."""


def translate(
    objects: Objects,
    settings: FromKubernetes,
    services: frozenset[str],
    closed: Mapping[int, str],
    keep: Keep,
    now: str,
) -> Translated:
    """`services` names the mesh's services, `closed` maps the ports that cannot be opened to the reason, and `now` is
    an RFC 3339 timestamp.
    """
    service, ports = settings.service, PortOwners()
    common = front(service, objects.get(Kind.SERVICE, *service.split("/")), closed)
    own = Services(objects, service, closed) if settings.service_per_gateway else None
    fronts: dict[Name, Front] = {}
    reviews: dict[Name, Condition] = {}
    backends = Backends(objects, services, settings.ignored_annotations)
    sections: dict[Name, Sequence[Section]] = {}
    shared = ingresses.Ingresses(objects, common, ports, keep, backends)
    # Oldest first, so that a newer object cannot take over a port and hostname.
    for each in sorted([*gateways.our_gateways(objects), *ingresses.our_ingresses(objects)], key=age):
        with _apart(each):
            if "gatewayClassName" in each["spec"]:
                name = name_of(each)
                fronts[name] = common if own is None else own.front(each)
                reviews[name] = gateways.review_gateway(each, objects, settings)
                sections[name] = gateways.sections(each, reviews[name], objects, fronts[name], ports, keep)
            else:
                shared.add(each)
    routes: list[tuple[HttpRoute | None, NewStatus]] = []
    for each in objects.all(Kind.HTTP_ROUTE):
        with _apart(each):
            routes.append(httproutes.translate(each, sections, objects, backends, now))

    statuses: list[NewStatus] = []
    for each in gateways.our_classes(objects):
        with _apart(each):
            statuses.append(gateways.class_status(each, objects, now))
    for each in gateways.our_gateways(objects):
        name = name_of(each)
        if name in sections:
            statuses.append(gateways.gateway_status(each, reviews[name], sections[name], fronts[name], now))
    statuses += [*(status for _, status in routes), *shared.statuses]

    served = (section.served for each in sections.values() for section in each)
    return Translated(
        [*(each for each in served if each is not None), *shared.listeners.values()],
        [*(route for route, _ in routes if route is not None), *shared.routes, *shared.default_routes],
        [each for each in statuses if each.is_new],
        shared.warned,
        () if own is None else own.changed,
        () if own is None else own.needless,
        ports.hosts,
    )


@contextmanager
def _apart(each: Object) -> Iterator[None]:
    """Logs and skips an unreadable object, so that the others are still served. Other Gateway API releases may allow
    forms that this code does not know.
    """
    try:
        yield
    except Exception:
        logger.exception("%s is left out, because it cannot be read", "/".join(name_of(each)))
