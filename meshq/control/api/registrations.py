"""Endpoints for the self-registration of containers without a sidecar. The logic is in control/registration.py."""

import re
from typing import Annotated, Any, Literal

from fastapi import Response
from pydantic import AfterValidator, Field

from meshq.control import registration
from meshq.control.api import models
from meshq.control.api.context import Mesh
from meshq.control.api.parameters import (
    SEMVER_PATTERN,
    ServiceName,
    seconds_or_duration_field,
    string_param,
    validated_with,
)
from meshq.control.api.routers import error_responses, registration_router
from meshq.core import names
from meshq.core.registry import views
from meshq.core.registry.instance_updates import MAX_METADATA_BYTES, MAX_METADATA_ENTRIES, merge_metadata
from meshq.core.registry.instances import (
    LEASE_TTL_MS,
    Instance,
    InstanceLoad,
    InstanceState,
    last_ending_pause,
)
from meshq.policies.model import StrictModel
from meshq.policies.types import integer, number_range_pattern

INSTANCE_PATH = "/v1/services/{service}/instances/{instance}"
HEARTBEATS_PER_TTL = 3
"""The number of heartbeats that an instance sends per lease TTL. With three, the lease survives one lost heartbeat."""
MAX_ENDPOINTS = 16
MAX_ENDPOINT_LENGTH = 300
MAX_REPORTED_LOAD = 1_000_000

_PROTOCOL_PATTERN = "[a-z][a-z0-9-]{0,14}"  # like a service name in an SRV record (RFC 6335 section 5.1)
_HOST_PATTERN = r"(?:\[[0-9a-fA-F:.]+\]|[A-Za-z0-9._-]+)"
_PORT_PATTERN = f":(?!0){number_range_pattern(65535)}"
_ENDPOINT_PATTERN = (
    f"(?:({_PROTOCOL_PATTERN})://({_HOST_PATTERN}(?:{_PORT_PATTERN})?)|({_HOST_PATTERN}{_PORT_PATTERN}))(?:/[!-~]*)?"
)
_ENDPOINT_SCHEMA = {"type": "string", "pattern": f"^{_ENDPOINT_PATTERN}$", "maxLength": MAX_ENDPOINT_LENGTH}


def _split_endpoint(endpoint: Any) -> tuple[str, str]:
    """Return the scheme, which is `http` by default, and the host with its port."""
    is_text = isinstance(endpoint, str) and len(endpoint) <= MAX_ENDPOINT_LENGTH
    match = re.fullmatch(_ENDPOINT_PATTERN, endpoint) if is_text else None
    if match is None:
        raise ValueError(f"{str(endpoint)[:80]!r} is not an endpoint such as 10.0.0.7:8080 or http://10.0.0.7")
    scheme, host_in_url, bare_host = match.groups()
    return scheme or "http", host_in_url or bare_host


def _parse_endpoints(value: Any) -> dict[str, str]:
    if isinstance(value, dict):
        named_endpoints = list(value.items())
    elif isinstance(value, list | str):
        urls = [value] if isinstance(value, str) else value
        named_endpoints = [(_split_endpoint(url)[0], url) for url in urls]
    else:
        raise ValueError('expected a map such as {"http": "10.0.0.7:8080"}, or a list of URLs')  # noqa: TRY004
    if len(named_endpoints) > MAX_ENDPOINTS:
        raise ValueError(f"at most {MAX_ENDPOINTS} endpoints are allowed")
    endpoints: dict[str, str] = {}
    for name, endpoint in named_endpoints:
        if not re.fullmatch(_PROTOCOL_PATTERN, name):
            raise ValueError(f"{name[:40]!r} is not a protocol name: up to 15 lower-case letters, digits and hyphens")
        if name in endpoints:
            raise ValueError(f"two endpoints are named {name}: use a map with a distinct name for each")
        _split_endpoint(endpoint)  # validates it
        endpoints[name] = endpoint
    return endpoints


def _check_metadata(metadata: dict[str, str]) -> dict[str, str]:
    for name in metadata:
        if not name or not name.isprintable():
            raise ValueError(f"{name[:40]!r} is not a printable name")
    return merge_metadata(metadata={}, changes=metadata)  # enforces the size limits


Endpoints = Annotated[
    dict[str, str],
    validated_with(
        _parse_endpoints,
        anyOf=[
            {
                "type": "object",
                "propertyNames": {"pattern": f"^{_PROTOCOL_PATTERN}$"},
                "additionalProperties": _ENDPOINT_SCHEMA,
                "maxProperties": MAX_ENDPOINTS,
            },
            {"type": "array", "items": _ENDPOINT_SCHEMA, "maxItems": MAX_ENDPOINTS},
            _ENDPOINT_SCHEMA,
        ],
    ),
]
InstanceId = Annotated[
    str,
    string_param(
        f"(?!v[0-9]+$)[a-z0-9-]{{1,{names.MAX_INSTANCE_ID_LENGTH}}}", names.validate_instance_id, examples=["pod-7"]
    ),
]


class Registration(StrictModel):
    """The details that a container without a sidecar sends with its registration and with every heartbeat."""

    version: Annotated[
        names.Version,
        string_param(SEMVER_PATTERN, lambda value: names.parse_version(str(value)), maxLength=128, examples=["2.3.1"]),
    ]
    endpoints: Endpoints | None = None
    """The instance's addresses: a map from protocol name to endpoint, or a list of URLs.

    An example map is `{"http": "10.0.0.7:8080"}`. In a list, each URL's scheme is its protocol name. Every endpoint
    needs a scheme or a port.
    """
    ttl: Annotated[int, seconds_or_duration_field(1000, 600_000, "1s and 10m")] | None = None
    """The time without a heartbeat after which the instance becomes `suspect`. Default: 15s."""
    metadata: Annotated[dict[str, str], AfterValidator(_check_metadata)] | None = Field(
        None, description=f"At most {MAX_METADATA_ENTRIES} printable names, and {MAX_METADATA_BYTES} bytes in total."
    )
    capacity: Annotated[int, integer(0, MAX_REPORTED_LOAD)] | None = None
    in_flight: Annotated[int, integer(0, MAX_REPORTED_LOAD)] | None = None
    state: Literal["ready", "starting", "unhealthy", "paused", "draining"] | None = None


@registration_router.put(
    INSTANCE_PATH,
    response_model=models.RegistrationResponse,
    responses={
        201: {"model": models.RegistrationResponse, "description": "The instance is new."},
        **error_responses(409, 429),
    },
)
async def register_instance(
    service: ServiceName, instance: InstanceId, body: Registration, mesh: Mesh, response: Response
) -> Any:
    """Register a container that has no sidecar, or renew its lease.

    The token may also be sent as `Authorization: Bearer`.
    """
    endpoints = body.endpoints or {}
    address = ""
    if endpoints:
        first_endpoint = next(iter(endpoints.values()))
        _, address = _split_endpoint(first_endpoint)
    ttl_ms = body.ttl or LEASE_TTL_MS
    requested_instance = Instance(
        service,
        instance,
        body.version,
        majors=(),  # without a sidecar, it consumes the queues of no major version
        state=InstanceState(body.state or "ready"),
        address=address,
        metadata=body.metadata or {},
        load=InstanceLoad(body.in_flight or 0, body.capacity or 0),
        endpoints=endpoints,
        ttl_ms=ttl_ms,
    )
    registered_instance, now_ms, is_new = await registration.register(mesh.registry_cache, requested_instance)
    response.status_code = 201 if is_new else 200
    service_pauses = registered_instance.select_pauses(mesh.registry_cache.snapshot.pauses.get(service, ()))
    pause = last_ending_pause((registered_instance.commands.pause, *service_pauses.values()))
    return {
        "id": instance,
        **names.service_as_fields(service),
        "version": str(registered_instance.version),
        "state": registered_instance.state,
        "ttl": _to_seconds(ttl_ms),
        "renewWithin": _to_seconds(ttl_ms / HEARTBEATS_PER_TTL),
        "commands": {
            "pause": views.pause_as_json(pause) if pause and pause.is_active(now_ms) else None,
            "drain": registered_instance.commands.drain,
        },
    }


@registration_router.delete(
    INSTANCE_PATH, status_code=204, response_class=Response, responses=error_responses(404, 409)
)
async def deregister_instance(service: ServiceName, instance: str, mesh: Mesh) -> None:
    await registration.deregister(mesh.registry_cache, service, instance)


def _to_seconds(milliseconds: float) -> float:
    """Convert to seconds. Whole seconds become an int, so that shell scripts can use the value."""
    seconds = round(milliseconds / 1000, 3)
    return int(seconds) if seconds == int(seconds) else seconds
