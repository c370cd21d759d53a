"""Assigns the environment variables that give an app the URLs of the other services.

An app finds another service through a variable such as `ORDERS_URL=http://127.0.0.1:3606`, where its own sidecar
listens for calls to orders. This works with every HTTP client, unlike the alternatives: only curl and browsers resolve
names under localhost, only some libraries read HTTP_PROXY, and clients that join URLs drop a path prefix.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping

from meshq.core.selectors import Address, major_selector
from meshq.dev.meshfile import App

FreePortFinder = Callable[[int, frozenset[int]], int]
"""Takes a preferred port and a set of ports to avoid. Returns a free port, the preferred one if possible."""


URL_PORT_OFFSET = 6
URL_PORTS_PER_BLOCK = 4
URL_PORT_BLOCK_STEP = 10_000


def assign_service_urls(
    apps: tuple[App, ...], app: App, sidecar_port: int, find_free_port: FreePortFinder, taken_ports: set[int]
) -> tuple[dict[str, str], dict[int, Address]]:
    """Return the other services' URLs by environment variable, and the extra ports that the sidecar must open.

    Such an intercept port forwards every request to one service. The chosen ports are added to `taken_ports`.
    """
    urls: dict[str, str] = {}
    extra_intercepts: dict[int, Address] = {}
    for variable, address in _get_callee_addresses(apps, app).items():
        port = _find_intercept_port(address, app.intercept)
        if port is None:
            port = find_free_port(_preferred_port(sidecar_port, len(extra_intercepts)), frozenset(taken_ports))
            extra_intercepts[port] = address
            taken_ports.add(port)
        urls[variable] = f"http://127.0.0.1:{port}"
    return urls, extra_intercepts


def _preferred_port(sidecar_port: int, url_index: int) -> int:
    """Return the preferred port for the sidecar's `url_index`-th service URL, counting from 0.

    It is in the sidecar's own block of ten ports or, once that is full, 10,000 higher, which is still below the
    ephemeral range.

    >>> [_preferred_port(3600, number) for number in (0, 3, 4)]
    [3606, 3609, 13606]
    """
    block, offset = divmod(url_index, URL_PORTS_PER_BLOCK)
    return sidecar_port + URL_PORT_OFFSET + offset + URL_PORT_BLOCK_STEP * block


def _get_callee_addresses(apps: Iterable[App], caller: App) -> dict[str, Address]:
    """Return the mesh address of every service except the caller's, by environment variable name.

    A service with several major versions gets a variable like ORDERS_V1_URL for each, in addition to ORDERS_URL.
    """
    majors_by_service: dict[str, set[int]] = defaultdict(set)
    for app in apps:
        if app.is_server and app.service != caller.service:
            majors_by_service[app.service].add(app.version.major)
    addresses: dict[str, Address] = {}
    for service, versions in majors_by_service.items():
        if len(versions) > 1:
            for major in sorted(versions):
                addresses.setdefault(_url_variable_name(f"{service}-v{major}"), Address(service, major_selector(major)))
        addresses[_url_variable_name(service)] = Address(service)
    # Variables set in the file take precedence, and MESHQ_* is reserved for settings.
    return {
        name: address for name, address in addresses.items() if name not in caller.env and not name.startswith("MESHQ_")
    }


def _find_intercept_port(address: Address, intercepted_ports: Mapping[int, Address]) -> int | None:
    """Return a port that mesh.yaml already intercepts for `address`, if any.

    A port for a specific version also matches an address without a version.
    """
    ports = [port for port, target in intercepted_ports.items() if target == address]
    if not ports and address.selector is None:
        ports = [port for port, target in intercepted_ports.items() if target.service == address.service]
    return ports[0] if ports else None


def _url_variable_name(service: str) -> str:
    return f"{service.upper().replace('-', '_')}_URL"
