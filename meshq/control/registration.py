"""Registration of containers without a sidecar: a container says where it is, and repeats that to renew its
registration.

Such an instance has no queues (it serves no major version), so it never gets calls. It exists only to be looked up,
here and by DNS. Nothing is kept here between two requests: the registry knows which instances are registered and under
which generation, so any replica of the control API can take the next request.

The next PUT is due within the answer's `renewWithin`; after `ttl` without one the instance is `suspect`. `orders` holds
the operators' commands to the instance, which reports in `state` that it obeys.
"""

import re
from contextlib import suppress
from dataclasses import replace
from typing import Any, NamedTuple
from urllib.parse import unquote

from meshq.control import bodies
from meshq.control.errors import InTheWay, NotThere
from meshq.control.pictures import CurrentPicture
from meshq.control.routes import checked
from meshq.control.tokens import Tokens
from meshq.core import names, views
from meshq.core.errors import Code, refuse
from meshq.core.http import HttpRequest, HttpResponse, as_json, header, method_not_allowed
from meshq.core.instances import TTL_MS, Instance, Load, Snapshot, State, visible_state
from meshq.core.maps import BadMap, MapReader
from meshq.core.names import BadName, Version
from meshq.core.self_requests import patched, read_duration_ms
from meshq.ports import Fenced

MAX_INSTANCES = 5000
"""Per service. This limits the harm that a stolen token can do."""


class Registered(NamedTuple):
    instance: Instance
    """With its visible state."""
    now_ms: int
    created: bool


async def register(pictures: CurrentPicture, wanted: Instance) -> Registered:
    """Register or renew `wanted`, with the state that the container reported."""
    picture = await pictures.current()
    known = _find(picture, wanted.service, wanted.id)
    if known is not None and known.state is not State.DOWN:
        _check_no_sidecar(known)
        if _is_same(known, wanted) and (renewed := await _renew(pictures, known, wanted)) is not None:
            return renewed
    elif known is None:
        there = picture.services.get(wanted.service)
        if there is not None and len(there.instances) >= MAX_INSTANCES:
            raise refuse(
                Code.OVERLOADED,
                f"{wanted.service} has {len(there.instances):,} instances already, which is the limit",
            )
    await pictures.registry.register(wanted)
    found = _find(await pictures.now(), wanted.service, wanted.id) or wanted
    return Registered(found, found.last_seen_ms, created=known is None or known.state is State.DOWN)


async def deregister(pictures: CurrentPicture, service: str, ident: str) -> None:
    for take in (pictures.current, pictures.now):
        known = _find(await take(), service, ident)
        if known is None:
            break
        _check_no_sidecar(known)
        with suppress(Fenced):  # it was registered again after the picture was taken
            await pictures.registry.deregister(service, ident, known.generation)
            return
    raise NotThere(f"{service} has no instance {ident[:80]!r}")


async def _renew(pictures: CurrentPicture, known: Instance, wanted: Instance) -> Registered | None:
    """None if the instance must register again, because the registry lost it or another request was faster."""
    registry, generation = pictures.registry, known.generation
    try:
        renewal = await registry.renew(wanted.service, wanted.id, generation, wanted.load)
        if renewal is None:
            return None
        if dict(known.metadata) != dict(wanted.metadata):
            await registry.describe(wanted.service, wanted.id, generation, wanted.metadata)
        # Only an instance that reported `ready` becomes a suspect. For a paused instance, the picture hides the
        # reported state.
        told = State.READY if known.state is State.SUSPECT else known.state
        if told is not wanted.state or told is State.PAUSED:
            await registry.set_state(wanted.service, wanted.id, generation, wanted.state)
    except Fenced:
        return None
    now_ms = renewal.now_ms
    state = visible_state(wanted.state, known.pause, known.commands, now_ms, expired=False, evicted=False)
    return Registered(replace(wanted, state=state, pause=known.pause, commands=known.commands), now_ms, created=False)


def _find(picture: Snapshot, service: str, ident: str) -> Instance | None:
    there = picture.services.get(service)
    return None if there is None else next((i for i in there.instances if i.id == ident), None)


def _is_same(known: Instance, wanted: Instance) -> bool:
    """Whether only those fields differ that a renewal can update."""
    return (
        known.version == wanted.version
        and dict(known.endpoints) == dict(wanted.endpoints)
        and (known.ttl_ms or TTL_MS) == wanted.ttl_ms
    )


def _check_no_sidecar(known: Instance) -> None:
    if known.majors:
        raise InTheWay(
            f"{known.service}/{known.id} has a sidecar, which registers it: give this container another id, such as its host name"
        )


RENEWALS_A_TTL = 3
"""Renewals per TTL, so that one may be lost."""

_PATH = re.compile(r"/v1/services/([^/]+)/instances/([^/]+)")


class Named(NamedTuple):
    service: str
    id: str


def named(path: str) -> Named | None:
    match = _PATH.fullmatch(path)
    return None if match is None else Named(unquote(match[1]), unquote(match[2]))


async def answer(pictures: CurrentPicture, tokens: Tokens, request: HttpRequest, which: Named) -> HttpResponse:
    if request.method not in (b"PUT", b"DELETE"):
        return method_not_allowed(b"GET, HEAD, PUT, DELETE", "send GET, PUT or DELETE for an instance")
    _check_token(tokens, checked(which.service), request)
    if request.method == b"DELETE":
        await deregister(pictures, which.service, which.id)
        return HttpResponse(204, [], b"")
    wanted = _read(which.service, which.id, bodies.read_map(request, KEYS))
    registered = await register(pictures, wanted)
    return as_json(_body(registered, wanted.ttl_ms), 201 if registered.created else 200)


def _check_token(tokens: Tokens, service: str, request: HttpRequest) -> None:
    if not tokens.secrets:
        raise refuse(
            Code.DENIED,
            "this control API accepts no registrations, because MESHQ_CONTROL_SECRET is not set",
        )
    given = header(request.headers, b"meshq-token")
    if given is None:
        scheme, _, rest = (header(request.headers, b"authorization") or b"").partition(b" ")
        given = rest.strip() if scheme.lower() == b"bearer" else b""
    if not tokens.is_good(service, given):
        raise refuse(
            Code.DENIED,
            f"registering an instance of {service} needs its token in Meshq-Token or Authorization: Bearer; "
            f"`meshq control token {service}` makes it",
        )


def _body(registered: Registered, ttl_ms: int) -> dict[str, Any]:
    instance = registered.instance
    pause = instance.commands.pause
    holds = pause is not None and pause.holds(registered.now_ms)
    return {
        "id": instance.id,
        "service": instance.service,
        "version": str(instance.version),
        "state": instance.state.value,
        "ttl": _seconds(ttl_ms),
        "renewWithin": _seconds(ttl_ms / RENEWALS_A_TTL),
        "orders": {
            "pause": views.pause(pause) if pause and holds else None,
            "drain": instance.commands.drain,
        },
    }


def _seconds(milliseconds: float) -> float:
    seconds = round(milliseconds / 1000, 3)
    return int(seconds) if seconds == int(seconds) else seconds


KEYS = ("version", "endpoints", "ttl", "metadata", "capacity", "inFlight", "state")
MIN_TTL_MS, MAX_TTL_MS = 1000, 600_000
MAX_ENDPOINTS = 16
MAX_ENDPOINT = 300
MAX_LOAD = 1_000_000
STATES = (State.READY, State.STARTING, State.UNHEALTHY, State.PAUSED, State.DRAINING)

_NAME = re.compile(r"[a-z][a-z0-9-]{0,14}", re.ASCII)  # like a service name in an SRV record (RFC 6335 5.1)
_ENDPOINT = re.compile(
    r"(?:(?P<scheme>[a-z][a-z0-9-]{0,14})://)?(?P<host>\[[0-9a-fA-F:.]+\]|[A-Za-z0-9._-]+)(?::(?P<port>[0-9]{1,5}))?(?:/[!-~]*)?",
    re.ASCII,
)
_USUAL = "http"
"""The name of a listed endpoint that has no scheme."""


def _read(service: str, ident: str, said: dict[str, Any]) -> Instance:
    """Parses the JSON of a PUT. bodies.read_map has checked that its strings are valid Unicode. Raises Refused with
    every fault."""
    reading = MapReader(said, KEYS, '{"version": "2.3.1"}')
    take = reading.take
    try:
        names.check_instance(ident)
    except BadName as error:
        reading.faults.append(("", str(error)))
    if said.get("version") is None:
        reading.faults.append(("version", "is required, such as 2.3.1"))
    no_endpoints: dict[str, str] = {}
    endpoints = take("endpoints", _endpoints, no_endpoints)
    instance = Instance(
        service,
        ident,
        take("version", lambda value: names.parse_version(str(value)), Version(0, 0, 0)),
        (),
        take("state", _state, State.READY),
        address=_address(endpoints),
        metadata=take("metadata", _metadata, {}),
        load=Load(take("inFlight", _count, 0), take("capacity", _count, 0)),
        endpoints=endpoints,
        ttl_ms=take("ttl", _ttl_ms, TTL_MS),
    )
    if reading.faults:
        raise refuse(Code.BAD_REQUEST, str(BadMap(reading.faults)))
    return instance


def _state(value: Any) -> State:
    for state in STATES:
        if value == state.value:
            return state
    raise ValueError(f"{str(value)[:40]!r} is not one of {', '.join(state.value for state in STATES)}")


def _ttl_ms(value: Any) -> int:
    ttl_ms = read_duration_ms(value)
    if not MIN_TTL_MS <= ttl_ms <= MAX_TTL_MS:
        raise ValueError(f"{value} is not between 1s and 10m")
    return ttl_ms


def _count(value: Any) -> int:
    if not isinstance(value, int) or isinstance(value, bool) or not 0 <= value <= MAX_LOAD:
        raise ValueError(f"{str(value)[:40]} is not a number between 0 and {MAX_LOAD:,}")
    return value


def _metadata(value: Any) -> dict[str, str]:
    if not isinstance(value, dict):
        raise ValueError('give an object such as {"zone": "a"}')  # noqa: TRY004
    for name, text in value.items():
        if not name or not name.isprintable():
            raise ValueError(f"{name[:40]!r} is not a printable name")
        if not isinstance(text, str):
            raise ValueError(f"{name[:40]!r} is not a text")  # noqa: TRY004
    return patched({}, value)


def _endpoints(value: Any) -> dict[str, str]:
    """`{"http": "10.0.0.7:8080"}`, or `["http://10.0.0.7:8080"]`, whose names are the schemes."""
    if isinstance(value, str):
        value = [value]
    if isinstance(value, dict):
        named = list(value.items())
    elif isinstance(value, list):
        named = [(_matched(each)["scheme"] or _USUAL, each) for each in value]
    else:
        raise ValueError('give a map such as {"http": "10.0.0.7:8080"}, or a list of URLs')  # noqa: TRY004
    if len(named) > MAX_ENDPOINTS:
        raise ValueError(f"there are more than {MAX_ENDPOINTS}")
    found: dict[str, str] = {}
    for name, endpoint in named:
        if not _NAME.fullmatch(name):
            raise ValueError(
                f"{name[:40]!r} is not the name of a protocol: up to 15 lower-case letters, digits and hyphens"
            )
        if name in found:
            raise ValueError(f"two endpoints are called {name}: give a map, with a name for each")
        match = _matched(endpoint)
        if match["port"] is None and match["scheme"] is None:
            raise ValueError(f"{endpoint!r} has no port")
        found[name] = endpoint
    return found


def _matched(endpoint: Any) -> re.Match[str]:
    match = _ENDPOINT.fullmatch(endpoint) if isinstance(endpoint, str) and len(endpoint) <= MAX_ENDPOINT else None
    if match is None or (match["port"] is not None and not 0 < int(match["port"]) <= 65535):
        raise ValueError(f"{str(endpoint)[:80]!r} is not an endpoint such as 10.0.0.7:8080 or http://10.0.0.7:8080")
    return match


def _address(endpoints: dict[str, str]) -> str:
    """The host and port of the first endpoint, for display."""
    if not endpoints:
        return ""
    match = _matched(next(iter(endpoints.values())))
    return match["host"] if match["port"] is None else f"{match['host']}:{match['port']}"
