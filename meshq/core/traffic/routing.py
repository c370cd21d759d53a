"""Routing: from an address, the picture of the mesh and the service's route policy to a topic.

Routing may only refuse what it knows to be wrong; the broker has the last word, because it returns a message to a topic
without a queue. So a call that names a major version is sent even if the registry does not know that version, and works
even if the registry has lost all its data.

The effect of a policy is computed once per picture and address. For each call there is one look-up and, if several
versions share the calls, one choice among prepared routes.

Callers of a deprecated version see that in fields of its answers: Deprecation (RFC 9745), Sunset (RFC 8594), Link.

Calls are split among versions by weight: at random, or so that equal values go to the same version. The second way is
weighted rendezvous hashing (Thaler and Ravishankar 1998 for the highest random weight; Schindelhauer and Schomaker 2005
for -ln(u)/w). Each version draws a number u in (0, 1) from the value and its own major, and the smallest -ln(u)/weight
gets the call. So a version with twice the weight gets twice as many calls, and all sidecars agree without talking. If
the weight of a version grows, values move only to it; if it shrinks, only away from it."""

from bisect import bisect_right
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from hashlib import blake2b
from itertools import accumulate
from math import log
from typing import NamedTuple

from meshq.core.errors import Code, Problem
from meshq.core.http import Headers, header
from meshq.core.names import parse_topic, topic
from meshq.core.protocol.call import Call
from meshq.core.registry.current_version import current_major, highest, shares
from meshq.core.registry.instances import EMPTY, LIVE, Instance, ServiceRecord, Snapshot, State, panics
from meshq.core.registry.route_policy import Deprecation, Policy, WhenAbsent
from meshq.core.selectors import Address, Selector
from meshq.core.traffic.sinks import Worker

Fields = tuple[tuple[bytes, bytes], ...]


def deprecation_fields(told: Deprecation) -> Fields:
    """`Deprecation: @1688169599`, `Sunset: Sun, 31 Jan 2027 00:00:00 GMT`, `Link: <...>; rel="deprecation"`."""
    from email.utils import format_datetime  # imported only if a version is deprecated

    fields = [(b"Deprecation", b"@%d" % (told.since_ms // 1000))]
    if told.sunset_ms is not None:
        sunset = datetime.fromtimestamp(told.sunset_ms // 1000, UTC)
        fields.append((b"Sunset", format_datetime(sunset, usegmt=True).encode()))
    if told.link:
        fields.append((b"Link", b'<%b>; rel="deprecation"' % told.link.encode()))
    return tuple(fields)


def tell(headers: Headers, fields: Fields) -> None:
    """Add `fields` to an answer. The app's own Deprecation and Sunset stay, because the app knows the resource, while
    the policy knows only the version. There may be many links."""
    if not fields:
        return
    said = {name.lower() for name, _ in headers}
    headers += [field for field in fields if field[0] == b"Link" or field[0].lower() not in said]


MAX_ROUTES = 10_000
GOING = frozenset({State.DRAINING, State.DOWN})
"""States of instances that will take no more messages."""
READY = frozenset({State.READY})
"""Preferred instances. LIVE are the usable ones."""
MAX_MISSES = 3
"""How often receivers outside the selector may put a message back."""


class Copies(NamedTuple):
    """A policy's `mirror`."""

    topic: str
    below: int

    def take(self, random: bytes) -> bool:
        """Whether to copy the call with these 16 random bytes. The choice of a version uses other bytes."""
        return int.from_bytes(random[8:12], "big") < self.below


class Route(NamedTuple):
    topic: str
    selector: str
    """The selector for the receiver; "" if the topic is enough."""
    event: str = ""
    """A metric that counts these calls: `fallback`, `panic`."""
    told: Fields = ()
    """Fields that tell callers that the version is deprecated."""
    timeout_ms: int | None = None
    copies: Copies | None = None
    wakes: str = ""
    """The wanted topic, if no instance is there or starting. Each such call is reported to `meshq signals`."""
    worker: Worker | None = None
    """The client without meshq that gets these calls. `topic` is then the name of the service."""


@dataclass(frozen=True, slots=True)
class Absent(Problem):
    """No instance is ready, and the route policy says whenAbsent: fail."""

    wakes: str = ""


class WeightedRoutes:
    """Several versions share the calls of an address."""

    __slots__ = ("_outcomes", "_shares", "_sticky", "most")

    def __init__(self, weights: Mapping[int, int], outcomes: Mapping[int, Route | Problem], sticky: str) -> None:
        self._shares = Shares(weights)
        self._outcomes = outcomes
        self._sticky = sticky.encode()
        self.most = outcomes[max(weights, key=lambda major: (weights[major], major))]
        """The route with the largest weight."""

    def pick(self, call: Call, random: bytes) -> Route | Problem:
        value = header(call.headers, self._sticky) if self._sticky else None
        if not value and call.key:  # messages with one key stay in order, so they stay with one version
            value = call.key.encode()
        if not value:  # a repeat must reach the version that handled the first request
            value = header(call.headers, b"idempotency-key")
        if value:
            return self._outcomes[self._shares.of(value)]
        return self._outcomes[self._shares.at(int.from_bytes(random[:4], "big"))]


class Routes:
    """The routes for all calls of one service, computed once for each picture. Calls to a worker's service go to the
    worker, unless they name a version: workers have no versions."""

    def __init__(self, caller: str, workers: Iterable[Worker] = ()) -> None:
        self._caller = caller
        self._to_workers = {Address(each.service): Route(each.service, "", worker=each) for each in workers}
        self._picture: Snapshot | None = None
        self._known: dict[Address, Route | Problem | WeightedRoutes] = {}

    def find(self, call: Call, picture: Snapshot, random: bytes) -> Route | Problem:
        """The route of `call`, or why there is none. `random` is the 16 random bytes of the message id."""
        if picture is not self._picture:
            self._picture, self._known = picture, {**self._to_workers}
        found = self._known.get(call.address)
        if found is None:
            found = _denial(call.address, picture, self._caller) or _routes(call.address, picture)
            if len(self._known) < MAX_ROUTES:
                self._known[call.address] = found
        return found.pick(call, random) if type(found) is WeightedRoutes else found  # type: ignore[return-value]


def route(address: Address, snapshot: Snapshot) -> Route | Problem:
    """The route of an operator's message: to the version with the largest weight, ignoring the policy's `allow`."""
    found = _routes(address, snapshot)
    return found.most if isinstance(found, WeightedRoutes) else found


def unroutable(address: Address, snapshot: Snapshot, key: str = "", *, durable: bool = False) -> Problem:
    """Why no queue took a call. `key` is its ordering key."""
    service = snapshot.services.get(address.service)
    if key and (snapshot is EMPTY or (service is not None and _has(service, address.selector))):
        return Problem(
            Code.BAD_HEADER,
            f"Meshq-Key: {address.service} accepts no messages with an ordering key: set MESHQ_ORDERED=1 at that service",
        )
    if service is None or not service.majors:
        return _unknown(address, snapshot)
    queue = "queue for durable calls (MESHQ_DURABLE)" if durable else "queue"
    return Problem(Code.NO_SUCH_VERSION, f"{address} has no {queue}; {_there(service)}")


def is_starting(called: str, snapshot: Snapshot) -> bool:
    """Whether an instance for this topic is starting, and may not have declared its queue yet."""
    name, major = parse_topic(called)
    service = snapshot.services.get(name)
    return service is not None and any(each.state is State.STARTING for each in service.of_major(major))


def unheard_of(address: Address, snapshot: Snapshot) -> Problem | None:
    """Why to refuse a message that reaches its queue only later, judging by the registry; None: no reason."""
    service = snapshot.services.get(address.service)
    if snapshot is EMPTY or (service is not None and service.majors and _has(service, address.selector)):
        return None
    return unroutable(address, snapshot)


def _denial(address: Address, snapshot: Snapshot, caller: str) -> Problem | None:
    if snapshot.policy_of(address.service).allows(caller):
        return None
    return Problem(
        Code.DENIED, f"the route policy of {address.service} does not allow {caller or 'this caller'} (its key `allow`)"
    )


def _routes(address: Address, snapshot: Snapshot) -> Route | Problem | WeightedRoutes:
    service = snapshot.services.get(address.service)
    policy = snapshot.policy_of(address.service)
    selector = address.selector
    if selector is not None and selector.major is not None:
        return _to(service or ServiceRecord(address.service, {}), policy, selector.major)
    if service is None or not service.majors:
        return _unknown(address, snapshot)
    if selector is None:
        return _shared_out(service, policy)
    if selector.latest:
        return _to_or_instead(service, policy, highest(service))
    major = _satisfying(service, selector)
    if major is None:
        return Problem(
            Code.NO_SUCH_VERSION, f"no live version of {service.name} satisfies {selector.text!r}; {_there(service)}"
        )
    return _to(service, policy, major, selector.text)


def _shared_out(service: ServiceRecord, policy: Policy) -> Route | Problem | WeightedRoutes:
    """The route of calls without a version. A version that never existed gets none; the others share its weight."""
    if not policy.weights:
        return _to_current(service, policy)
    weights = {major: weight for major, weight in policy.weights.items() if weight and major in service.majors}
    if not weights:
        named = ", ".join(f"v{major}" for major, weight in policy.weights.items() if weight)
        return Problem(
            Code.NO_SUCH_VERSION,
            f"the route policy of {service.name} sends its calls to {named}, which never existed; {_there(service)}",
        )
    return _by_weight(service, policy, weights)


def _by_weight(service: ServiceRecord, policy: Policy, weights: Mapping[int, int]) -> Route | Problem | WeightedRoutes:
    outcomes = {major: _to_or_instead(service, policy, major) for major in weights}
    return WeightedRoutes(weights, outcomes, policy.sticky) if len(outcomes) > 1 else next(iter(outcomes.values()))


def _to_current(service: ServiceRecord, policy: Policy) -> Route | Problem | WeightedRoutes:
    """To the current major, and to others while they replace it or while it takes no calls."""
    current = current_major(service, policy.current)
    weights = shares(service, policy.current)
    found = _by_weight(service, policy, weights)
    if isinstance(found, Route) and current not in weights:
        return found._replace(wakes=_wakes(service, current))
    return found


def _to_or_instead(service: ServiceRecord, policy: Policy, major: int) -> Route | Problem:
    """To a version that the caller did not choose, so that a fallback is allowed. Ready instances come before
    suspects."""
    if policy.when_absent is WhenAbsent.FALLBACK:
        choices = (major, *policy.fallback)
        there = (other for states in (READY, LIVE) for other in choices if _has_any(service, other, states))
        instead = next(there, major)
        if instead != major:
            return _way(service, policy, instead, event="fallback")._replace(wakes=_wakes(service, major))
    return _to(service, policy, major)


def _to(service: ServiceRecord, policy: Policy, major: int, selector: str = "") -> Route | Problem:
    if _has_any(service, major, LIVE):
        return _way(service, policy, major, selector)
    if policy.when_absent is WhenAbsent.FAIL and major in service.majors:
        return Absent(
            Code.NO_INSTANCE,
            f"no instance of {topic(service.name, major)} is ready ({_states(service, major)}), and its route policy says "
            "whenAbsent: fail",
            wakes=_wakes(service, major),
        )
    return _way(service, policy, major, selector, event="panic" if panics(service) else "")


def _way(service: ServiceRecord, policy: Policy, major: int, selector: str = "", event: str = "") -> Route:
    deprecation = policy.deprecated.get(major)
    return Route(
        topic(service.name, major),
        selector,
        event,
        () if deprecation is None else deprecation_fields(deprecation),
        policy.timeout_ms,
        _copies(service, policy, major),
        _wakes(service, major),
    )


def _wakes(service: ServiceRecord, major: int) -> str:
    there = any(i.state not in GOING for i in service.of_major(major))
    return "" if there else topic(service.name, major)


def _copies(service: ServiceRecord, policy: Policy, major: int) -> Copies | None:
    mirror = policy.mirror
    if mirror is None or mirror.to == major or not mirror.percent:
        return None
    if not _has_any(service, mirror.to, READY):  # copies would pile up, and be stale when an instance starts
        return None
    return Copies(topic(service.name, mirror.to), round(mirror.percent / 100 * DRAWS))


def _has_any(service: ServiceRecord, major: int, states: frozenset[State]) -> bool:
    return any(i.state in states for i in service.of_major(major))


def _has(service: ServiceRecord, selector: Selector | None) -> bool:
    """Whether the addressed major exists or existed. All other addresses were routed to an existing one."""
    return selector is None or selector.major is None or selector.major in service.majors


def _unknown(address: Address, snapshot: Snapshot) -> Problem:
    if snapshot is EMPTY:
        return Problem(
            Code.UNAVAILABLE,
            f"the registry has not answered yet, so the version for {address} is unknown; an address with a major version "
            f"({address.service}@1) needs no registry",
        )
    if address.service in snapshot.services:
        return Problem(
            Code.UNKNOWN_SERVICE, f"{address.service!r} is registered, but serves no version: it only calls out"
        )
    known = ", ".join(sorted(snapshot.services)[:10]) or "none yet"
    return Problem(
        Code.UNKNOWN_SERVICE, f"{address.service!r} was never registered and has no queue; services known: {known}"
    )


def _satisfying(service: ServiceRecord, selector: Selector) -> int | None:
    """The highest major whose ready instances all satisfy the selector. Without ready instances suspects count, then
    the version in ServiceRecord.majors."""
    for states in (READY, LIVE):
        for major in sorted(service.majors, reverse=True):
            there = [i.version for i in service.of_major(major) if i.state in states]
            if there and all(selector.admits(version) for version in there):
                return major
    asleep = (major for major in service.majors if not _has_any(service, major, LIVE))
    return max((major for major in asleep if selector.admits(service.majors[major])), default=None)


def _there(service: ServiceRecord) -> str:
    versions = sorted({str(i.version) for i in service.instances if i.state in LIVE})
    majors = ", ".join(f"v{major}" for major in sorted(service.majors))
    return f"it has {majors} (ready now: {', '.join(versions) or 'none'})"


def _states(service: ServiceRecord, major: int) -> str:
    """`2 paused, 1 starting`"""
    states = [i.state.value for i in service.of_major(major)]
    return ", ".join(f"{states.count(state)} {state}" for state in sorted(set(states))) or "there is none"


DRAWS = 2**32
"""The range of a random draw."""


class Shares:
    """`weights`: major -> its weight, above 0. There is at least one."""

    def __init__(self, weights: Mapping[int, int]) -> None:
        total = sum(weights.values())
        self._majors = tuple(weights)
        self._ends = tuple(end * DRAWS // total for end in accumulate(weights.values()))
        self._lots = tuple((major, major.to_bytes(8, "big"), -1 / weight) for major, weight in weights.items())

    def at(self, draw: int) -> int:
        """The major with this draw: a random number below DRAWS."""
        return self._majors[bisect_right(self._ends, draw)]

    def of(self, value: bytes) -> int:
        best, least = self._majors[0], float("inf")
        for major, salt, slowness in self._lots:
            drawn = int.from_bytes(blake2b(value, digest_size=8, salt=salt).digest(), "big")
            score = log((drawn + 0.5) / 2**64) * slowness
            if score < least:
                best, least = major, score
        return best


def missing(wanted: Iterable[Address], picture: Snapshot) -> tuple[Address, ...]:
    """The addresses without a ready instance in the picture. An old picture counts too, so that an app can start
    while the registry is away."""
    services = picture.services
    return tuple(
        address
        for address in wanted
        if address.service not in services
        or not any(_accepts(address, instance) for instance in services[address.service].instances)
    )


def awaited(missing: Iterable[Address], picture: Snapshot) -> tuple[str, ...]:
    """The topics that need an instance for calls to these addresses. An unknown service has none."""
    ways = (route(address, picture) for address in missing)
    topics = (way.topic if isinstance(way, Route) else way.wakes for way in ways if isinstance(way, Route | Absent))
    return tuple(dict.fromkeys(filter(None, topics)))


def _accepts(address: Address, instance: Instance) -> bool:
    if instance.state is not State.READY or not instance.majors:
        return False
    selector = address.selector
    if selector is None:
        return True
    if selector.major is not None:  # by topic, so an instance that also serves an older major counts
        return selector.major in instance.majors
    return selector.admits(instance.version)
