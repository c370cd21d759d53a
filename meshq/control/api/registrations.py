"""Endpoints with which a container without a sidecar registers itself. control/registration.py has the logic."""

import re
from typing import Annotated, Any, Literal

from fastapi import Response
from pydantic import AfterValidator, Field

from meshq.control import registration
from meshq.control.api import models
from meshq.control.api.context import Mesh
from meshq.control.api.parameters import SEMVER, ServiceName, parsed, seconds_or_duration, text
from meshq.control.api.routers import errors, registrations
from meshq.core import names
from meshq.core.registry import views
from meshq.core.registry.instance_updates import MAX_METADATA, MAX_PAIRS, patched
from meshq.core.registry.instances import TTL_MS, Instance, Load, State
from meshq.formats.model import StrictModel
from meshq.formats.types import digits_up_to, integer

PATH = "/v1/services/{service}/instances/{instance}"
RENEWALS_PER_TTL = 3
"""So that one renewal may be lost."""
MAX_ENDPOINTS = 16
MAX_ENDPOINT_LENGTH = 300
MAX_LOAD = 1_000_000

_PROTOCOL = "[a-z][a-z0-9-]{0,14}"  # like a service name in an SRV record (RFC 6335 section 5.1)
_HOST = r"(?:\[[0-9a-fA-F:.]+\]|[A-Za-z0-9._-]+)"
_PORT = f":(?!0){digits_up_to(65535)}"
_ENDPOINT = f"(?:({_PROTOCOL})://({_HOST}(?:{_PORT})?)|({_HOST}{_PORT}))(?:/[!-~]*)?"
_ENDPOINT_SCHEMA = {"type": "string", "pattern": f"^{_ENDPOINT}$", "maxLength": MAX_ENDPOINT_LENGTH}


def _split_endpoint(endpoint: Any) -> tuple[str, str]:
    """Return the scheme, which is `http` by default, and the host with its port."""
    is_text = isinstance(endpoint, str) and len(endpoint) <= MAX_ENDPOINT_LENGTH
    match = re.fullmatch(_ENDPOINT, endpoint) if is_text else None
    if match is None:
        raise ValueError(f"{str(endpoint)[:80]!r} is not an endpoint such as 10.0.0.7:8080 or http://10.0.0.7")
    return match[1] or "http", match[2] or match[3]


def _parse_endpoints(value: Any) -> dict[str, str]:
    if isinstance(value, dict):
        named = list(value.items())
    elif isinstance(value, list | str):
        named = [(_split_endpoint(each)[0], each) for each in ([value] if isinstance(value, str) else value)]
    else:
        raise ValueError('give a map such as {"http": "10.0.0.7:8080"}, or a list of URLs')  # noqa: TRY004
    if len(named) > MAX_ENDPOINTS:
        raise ValueError(f"there are more than {MAX_ENDPOINTS}")
    endpoints: dict[str, str] = {}
    for name, endpoint in named:
        if not re.fullmatch(_PROTOCOL, name):
            raise ValueError(f"{name[:40]!r} is not a protocol name: up to 15 lower-case letters, digits and hyphens")
        if name in endpoints:
            raise ValueError(f"two endpoints are called {name}: give a map, with a name for each")
        _split_endpoint(endpoint)
        endpoints[name] = endpoint
    return endpoints


def _check_metadata(metadata: dict[str, str]) -> dict[str, str]:
    for name in metadata:
        if not name or not name.isprintable():
            raise ValueError(f"{name[:40]!r} is not a printable name")
    return patched({}, metadata)


Endpoints = Annotated[
    dict[str, str],
    parsed(
        _parse_endpoints,
        anyOf=[
            {
                "type": "object",
                "propertyNames": {"pattern": f"^{_PROTOCOL}$"},
                "additionalProperties": _ENDPOINT_SCHEMA,
                "maxProperties": MAX_ENDPOINTS,
            },
            {"type": "array", "items": _ENDPOINT_SCHEMA, "maxItems": MAX_ENDPOINTS},
            _ENDPOINT_SCHEMA,
        ],
    ),
]
InstanceId = Annotated[
    str, text(f"(?!v[0-9]+$)[a-z0-9-]{{1,{names.MAX_INSTANCE}}}", names.check_instance, examples=["pod-7"])
]


class Registration(StrictModel):
    version: Annotated[
        names.Version,
        text(SEMVER, lambda value: names.parse_version(str(value)), maxLength=128, examples=["2.3.1"]),
    ]
    endpoints: Endpoints | None = None
    """`{"http": "10.0.0.7:8080"}`, or URLs, which are named by their schemes. An endpoint needs a scheme or a port."""
    ttl: Annotated[int, seconds_or_duration(1000, 600_000, "1s and 10m")] | None = None
    """The time without a renewal after which the instance is `suspect`. Default: 15s."""
    metadata: Annotated[dict[str, str], AfterValidator(_check_metadata)] | None = Field(
        None, description=f"At most {MAX_PAIRS} printable names, and {MAX_METADATA} bytes in total."
    )
    capacity: Annotated[int, integer(0, MAX_LOAD)] | None = None
    in_flight: Annotated[int, integer(0, MAX_LOAD)] | None = None
    state: Literal["ready", "starting", "unhealthy", "paused", "draining"] | None = None


@registrations.put(
    PATH,
    response_model=models.Registered,
    responses={201: {"model": models.Registered, "description": "The instance is new."}, **errors(409, 429)},
)
async def register_instance(
    service: ServiceName, instance: InstanceId, body: Registration, mesh: Mesh, response: Response
) -> Any:
    """Register or renew a container that has no sidecar. The token may also be sent as `Authorization: Bearer`."""
    endpoints, ttl_ms = body.endpoints or {}, body.ttl or TTL_MS
    requested = Instance(
        service,
        instance,
        body.version,
        (),
        State(body.state or "ready"),
        address=_split_endpoint(next(iter(endpoints.values())))[1] if endpoints else "",
        metadata=body.metadata or {},
        load=Load(body.in_flight or 0, body.capacity or 0),
        endpoints=endpoints,
        ttl_ms=ttl_ms,
    )
    registered, now_ms, is_new = await registration.register(mesh.pictures, requested)
    response.status_code = 201 if is_new else 200
    pause = registered.commands.pause
    return {
        "id": instance,
        "service": service,
        "version": str(registered.version),
        "state": registered.state,
        "ttl": _seconds(ttl_ms),
        "renewWithin": _seconds(ttl_ms / RENEWALS_PER_TTL),
        "orders": {
            "pause": views.pause(pause) if pause and pause.holds(now_ms) else None,
            "drain": registered.commands.drain,
        },
    }


@registrations.delete(PATH, status_code=204, response_class=Response, responses=errors(404, 409))
async def deregister_instance(service: ServiceName, instance: str, mesh: Mesh) -> None:
    await registration.deregister(mesh.pictures, service, instance)


def _seconds(milliseconds: float) -> float:
    """Whole seconds are integers, so that a shell script can use them."""
    seconds = round(milliseconds / 1000, 3)
    return int(seconds) if seconds == int(seconds) else seconds
