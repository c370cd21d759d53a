"""Routing: selects the topic for an address, from the registry snapshot and the service's route policy.

An *address* is what the caller names, such as `orders` or `orders@^2.1`. A *topic* is one major version of a service,
such as `orders.v2`, and has its own queues. The entry point for calls is `RouteTable.find`.

Routing rejects a call only if it is certain to fail. The broker is the final authority, because it returns a message
that no queue is bound to. So a call that names a major version is sent even if the registry does not list that version,
and works even if the registry has lost all its data.

A policy is evaluated once per snapshot and address. Each call then costs one lookup and, if traffic is split, one
choice among precomputed routes.

Responses of a deprecated version get the headers Deprecation (RFC 9745), Sunset (RFC 8594) and Link.

Traffic is split among versions by weight, either at random or sticky, so that equal values go to the same version.
Sticky routing uses weighted rendezvous hashing (Thaler and Ravishankar 1998 for the highest random weight;
Schindelhauer and Schomaker 2005 for -ln(u)/w). For each version, a number u in (0, 1) is derived from the value and the
major version, and the smallest -ln(u)/weight wins. So a version with twice the weight receives twice as many calls, and
all sidecars agree without coordination. If a version's weight grows, values move only to it. If it shrinks, they move
only from it.
"""

from bisect import bisect_right
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from hashlib import blake2b
from itertools import accumulate
from math import log
from typing import NamedTuple

from meshq.core.errors import Code, Problem
from meshq.core.formats import StoredFormat
from meshq.core.http.messages import Headers
from meshq.core.names import OPERATOR_NAME, format_service, parse_topic, topic_name
from meshq.core.protocol.call import Call
from meshq.core.registry.capture import ServicePort
from meshq.core.registry.current_version import (
    TERMINATING_STATES,
    current_major,
    get_default_weights,
    highest_major,
    suggest_move,
)
from meshq.core.registry.instances import (
    LIVE_STATES,
    Instance,
    InstanceState,
    ServiceRecord,
    Snapshot,
    is_in_panic_mode,
)
from meshq.core.registry.route_policy import CLIENT_AFFINITY, Deprecation, Policy, WhenAbsent
from meshq.core.selectors import Address, Selector
from meshq.core.traffic.eligibility import get_session, get_sticky_value
from meshq.core.traffic.sinks import ExternalWorker

HeaderPairs = tuple[tuple[bytes, bytes], ...]


def deprecation_headers(deprecation: Deprecation) -> HeaderPairs:
    """Return the `Deprecation` header, and `Sunset` and `Link` if the notice has those values."""
    from email.utils import format_datetime  # imported only if a version is deprecated

    headers = [(b"Deprecation", b"@%d" % (deprecation.since_ms // 1000))]
    if deprecation.sunset_ms is not None:
        sunset = datetime.fromtimestamp(deprecation.sunset_ms // 1000, UTC)
        headers.append((b"Sunset", format_datetime(sunset, usegmt=True).encode()))
    if deprecation.link:
        headers.append((b"Link", b'<%b>; rel="deprecation"' % deprecation.link.encode()))
    return tuple(headers)


def add_deprecation_headers(headers: Headers, extra_headers: HeaderPairs) -> None:
    """Add deprecation headers to a response's `headers`, in place.

    The app's own Deprecation and Sunset take precedence, because they describe the resource and the policy describes
    only the version. Link may occur several times, so it is always added.
    """
    if not extra_headers:
        return
    existing_names = {name.lower() for name, _ in headers}
    headers += [(name, value) for name, value in extra_headers if name == b"Link" or name.lower() not in existing_names]


MAX_CACHED_ROUTES = 10_000
READY_STATES = frozenset({InstanceState.READY})
"""States of preferred instances. `LIVE_STATES` are the usable ones."""
MAX_SELECTOR_MISSES = 3
"""How often instances pass a message on, if they know no other that satisfies its selector, before it fails."""


class MirrorRoute(NamedTuple):
    """The topic that receives mirrored calls. The mirrored fraction of calls is `threshold / RANDOM_DRAW_RANGE`."""

    topic: str
    threshold: int

    def should_mirror(self, random_bytes: bytes) -> bool:
        """Return whether to mirror a call, given its 16 random bytes.

        This uses different bytes than traffic splitting does, so that the two choices are independent.
        """
        return int.from_bytes(random_bytes[8:12], "big") < self.threshold


class Route(NamedTuple):
    """The topic for a call, and the route policy's settings that apply to it."""

    topic: str
    selector: str
    """The selector that the receiver must satisfy, or "" if any instance of the topic will do."""
    metric_event: str = ""
    """`fallback` if the call is routed to a fallback version, `panic` if it is sent in panic mode, otherwise "".

    The value selects the metric that counts the call.
    """
    deprecation_headers: HeaderPairs = ()
    """Headers to add to the response if the version is deprecated."""
    timeout_ms: int | None = None
    mirror: MirrorRoute | None = None
    topic_to_activate: str = ""
    """The topic that must be scaled up from zero, or "". The call is then reported to the autoscaling service."""
    worker: ExternalWorker | None = None
    """The external AMQP client that receives these calls, if any. `topic` is then the service name."""
    fast_path: bool = True
    selects_instances: bool = False
    """Whether the route policy has a split or session affinity."""


@dataclass(frozen=True, slots=True)
class NoInstanceProblem(Problem):
    """The error for a version without a ready instance whose route policy sets `whenAbsent: fail`."""

    topic_to_activate: str = ""


class WeightedRoutes:
    """The routes of an address whose traffic is split among several versions."""

    __slots__ = ("_picker", "_policy", "_routes_by_major", "primary_route")

    def __init__(
        self, weights: Mapping[int, int], routes_by_major: Mapping[int, Route | Problem], policy: Policy
    ) -> None:
        self._picker = WeightedPicker(weights)
        self._routes_by_major = routes_by_major
        self._policy = policy
        self.primary_route = routes_by_major[max(weights, key=lambda major: (weights[major], major))]
        """The route with the largest weight."""

    def pick(self, call: Call, random_bytes: bytes, calling_instance: str) -> Route | Problem:
        """Pick a route by the hash of the first value that ties the call to a version, or else at random."""
        value = get_sticky_value(self._policy.sticky, call.headers)
        if not value and call.key:  # messages with the same ordering key must go to the same version
            value = call.key.encode()
        if not value and call.job is None:
            value = get_session(self._policy.affinity, call, calling_instance)
        if not value:  # a retry must reach the version that handled the original request
            value = call.idempotency_key or b""
        if value:
            return self._routes_by_major[self._picker.pick_by_hash(value)]
        return self._routes_by_major[self._picker.pick_by_draw(int.from_bytes(random_bytes[:4], "big"))]


class RouteTable:
    """The routes for one service's outbound calls, cached per snapshot.

    Calls to an external worker's service name go to that worker, unless they name a version: workers have no versions.
    """

    def __init__(self, caller: str, workers: Iterable[ExternalWorker] = (), instance: str = "") -> None:
        self._caller = caller
        self._instance = instance
        self._worker_routes = {
            Address(worker.service): Route(worker.service, selector="", worker=worker) for worker in workers
        }
        self._snapshot: Snapshot | None = None
        self._cache: dict[Address, Route | Problem | WeightedRoutes] = {}

    def is_worker(self, address: Address) -> bool:
        return address in self._worker_routes

    def find(self, call: Call, snapshot: Snapshot, random_bytes: bytes) -> Route | Problem:
        """Return the route of `call`, or the error to respond with. `random_bytes` is the message id's 16 random bytes."""
        if snapshot is not self._snapshot:
            self._snapshot = snapshot
            self._cache = {**self._worker_routes}
        resolved_route = self._cache.get(call.address)
        if resolved_route is None:
            resolved_route = (
                _check_readable(call.address, snapshot, self._caller)
                or _check_access(call.address, snapshot, self._caller)
                or _resolve(call.address, snapshot)
            )
            if len(self._cache) < MAX_CACHED_ROUTES:
                self._cache[call.address] = resolved_route
        if isinstance(resolved_route, WeightedRoutes):
            return resolved_route.pick(call, random_bytes, self._instance)
        return resolved_route


def resolve_route(address: Address, snapshot: Snapshot) -> Route | Problem:
    """Return the route for a message that an operator sends.

    If traffic is split, the version with the largest weight is used. The route policy's `allow` list is not checked.
    """
    resolved_route = _resolve(address, snapshot)
    return resolved_route.primary_route if isinstance(resolved_route, WeightedRoutes) else resolved_route


def explain_unroutable(address: Address, snapshot: Snapshot, key: str = "", *, durable: bool = False) -> Problem:
    """Return the error for a call that the broker returned as unroutable. `key` is a job's ordering key."""
    service = snapshot.services.get(address.service)
    is_registered = service is not None and _has_selected_major(service, address.selector)
    if key and (is_registered or not snapshot.scope.covers(address.service)):
        return Problem(
            Code.BAD_HEADER,
            f"Meshq-Key: {format_service(address.service)} accepts no messages with an ordering key: "
            "set MESHQ_ORDERED=1 at that service",
        )
    if service is None or not service.majors:
        return _explain_unknown_service(address, snapshot)
    queue = "queue for jobs (MESHQ_DURABLE)" if durable else "queue"
    return Problem(Code.NO_SUCH_VERSION, f"{address} has no {queue}; {_describe_versions(service)}")


def is_starting(target_topic: str, snapshot: Snapshot) -> bool:
    """Return whether an instance for this topic is starting, and so may not have declared its queue yet."""
    name, major = parse_topic(target_topic)
    service = snapshot.services.get(name)
    if service is None:
        return False
    if any(instance.state not in TERMINATING_STATES for instance in service.get_pending_instances(major)):
        return True
    return any(instance.state is InstanceState.STARTING for instance in service.get_instances(major))


def check_destination_known(address: Address, snapshot: Snapshot) -> Problem | None:
    """Return an error if the registry does not list the destination, otherwise None.

    This is for messages that reach their queue only later, so that the broker cannot return them immediately.
    """
    service = snapshot.services.get(address.service)
    is_registered = service is not None and service.majors and _has_selected_major(service, address.selector)
    if is_registered or not snapshot.scope.covers(address.service):
        return None
    return explain_unroutable(address, snapshot)


def check_selector(address: Address, snapshot: Snapshot) -> Problem | None:
    """Return an error if no version satisfies an address's exact or range selector any longer."""
    if snapshot.stale or not snapshot.scope.covers(address.service):
        return None
    route = _resolve(address, snapshot)
    return route if isinstance(route, Problem) and route.code is Code.NO_SUCH_VERSION else None


def explain_isolation(service: str, caller: str) -> Problem:
    """Return the error for a caller that a service's NetworkPolicy keeps out."""
    return Problem(
        Code.DENIED,
        f"a NetworkPolicy restricts ingress to {format_service(service)}, so it accepts only authenticated callers "
        f"from its own namespace: list {format_service(caller) or 'this caller'} and its other callers under "
        "route.allow in its MeshService",
    )


def _check_readable(address: Address, snapshot: Snapshot, caller: str) -> Problem | None:
    """Return an error if the route depends on data that this release cannot read. Operators can always get through."""
    if caller == OPERATOR_NAME:
        return None
    policy = snapshot.get_policy(address.service)
    if address.selector is not None:
        return policy.check_readable("allow", "split")
    service = snapshot.services.get(address.service)
    needs_record = service is not None and len(service.majors) > 1 and policy.current is None and not policy.weights
    if needs_record and service and (reason := service.get_unreadable_reason(StoredFormat.CURRENT_VERSION)):
        return Problem(Code.UNAVAILABLE, f"{reason}: name a version of {address}, or set `current` in its route policy")
    return policy.check_readable("allow", "split", "current", "weights")


def _check_access(address: Address, snapshot: Snapshot, caller: str) -> Problem | None:
    """Spare the caller a message that its target would reject. The target checks a captured call's port itself."""
    if snapshot.lacks_allow_list(address.service):  # the list may name this caller, so only the target can decide
        return None
    if address.port is None and snapshot.is_isolated_from(address.service, caller):
        return explain_isolation(address.service, caller)
    if snapshot.get_policy(address.service).is_allowed(caller):
        return None
    name = format_service(address.service)
    caller_name = format_service(caller) if caller else "this caller"
    return Problem(Code.DENIED, f"the route policy of {name} does not allow {caller_name} (see `allow`)")


def _resolve(address: Address, snapshot: Snapshot) -> Route | Problem | WeightedRoutes:
    service = snapshot.services.get(address.service)
    policy = snapshot.get_policy(address.service)
    selector = address.selector
    if selector is not None and selector.major is not None:
        return _route_to_major(service or ServiceRecord(address.service, majors={}), policy, selector.major)
    if service is None or not service.majors:
        return _explain_unknown_service(address, snapshot)
    if address.port is not None:
        return _route_captured(service, policy, snapshot.get_latest(address.port))
    if selector is None:
        return _route_unversioned(service, policy)
    if selector.is_latest:
        return _route_with_fallback(service, policy, highest_major(service))
    major = _find_matching_major(service, selector)
    if major is None:
        return Problem(
            Code.NO_SUCH_VERSION,
            f"no live version of {service.name} satisfies {selector.text!r}; {_describe_versions(service)}",
        )
    return _route_to_major(service, policy, major, selector)


def _route_captured(service: ServiceRecord, policy: Policy, port: ServicePort) -> Route | Problem | WeightedRoutes:
    """Spread calls over the pods that a Service selects, of any major version, unless the route policy chooses."""
    weights = get_captured_weights(service, policy, port)
    if port.has_affinity:
        policy = replace(policy, affinity=policy.affinity or CLIENT_AFFINITY)
    return _route_by_weight(service, policy, weights) if weights else _route_unversioned(service, policy)


def get_captured_weights(service: ServiceRecord, policy: Policy, port: ServicePort) -> Mapping[int, int]:
    """Return the weight of each major version behind a Service, or nothing if the service's default applies."""
    running = [pod for pod in service.instances if pod.majors and pod.state not in TERMINATING_STATES]
    selected = [pod for pod in running if port.selects(pod.id, pod.metadata)]
    running_majors = {major for pod in running for major in pod.majors}
    selected_majors = {major for pod in selected for major in pod.majors}
    excluded_majors = running_majors - selected_majors
    possible_majors = service.majors.keys() - excluded_majors

    policy_weights = policy.weights
    if not policy_weights and policy.current is not None:
        policy_weights = {policy.current: 1}
    weights = select_weights(service, policy_weights, possible_majors)
    if weights:
        return weights

    if selected:
        probably_ready = [pod for pod in selected if pod.state is InstanceState.READY and pod.id not in port.unready]
        ready = [pod for pod in probably_ready if pod.id in port.ready]
        best_pods = ready or probably_ready or selected
        return Counter(pod.version.major for pod in best_pods)
    served_majors = possible_majors & service.served_majors
    if served_majors and current_major(service, policy.current) in excluded_majors:
        return {max(served_majors): 1}  # the Service's pods are absent, and have another version
    return {}


def select_weights(service: ServiceRecord, weights: Mapping[int, int], majors: Collection[int]) -> dict[int, int]:
    """Return the positive weights of `majors`. An unserved version leaves its share to the served ones, if any."""
    selected = {major: weight for major, weight in weights.items() if weight and major in majors}
    return {major: weight for major, weight in selected.items() if major not in service.unserved_majors} or selected


def _route_unversioned(service: ServiceRecord, policy: Policy) -> Route | Problem | WeightedRoutes:
    """Route calls that name no version, by the route policy's weights or else to the current major version.

    A version that has a weight but was never registered is skipped, and the other versions share its traffic.
    """
    if not policy.weights:
        return _route_to_current(service, policy)
    weights = select_weights(service, policy.weights, service.majors)
    if not weights:
        weighted_versions = ", ".join(f"v{major}" for major, weight in policy.weights.items() if weight)
        return Problem(
            Code.NO_SUCH_VERSION,
            f"the route policy of {service.name} sends its calls to {weighted_versions}, which never existed; "
            f"{_describe_versions(service)}",
        )
    return _route_by_weight(service, policy, weights)


def _route_by_weight(
    service: ServiceRecord, policy: Policy, weights: Mapping[int, int]
) -> Route | Problem | WeightedRoutes:
    routes_by_major = {major: _route_with_fallback(service, policy, major) for major in weights}
    if len(routes_by_major) > 1:
        return WeightedRoutes(weights, routes_by_major, policy)
    (only_route,) = routes_by_major.values()
    return only_route


def _route_to_current(service: ServiceRecord, policy: Policy) -> Route | Problem | WeightedRoutes:
    """Route to the current major version and, during a rolling update, to the other versions in its workload."""
    resolved_route = _route_by_weight(service, policy, get_default_weights(service, policy.current))
    if isinstance(resolved_route, NoInstanceProblem) and (suggestion := suggest_move(service, policy)):
        return replace(resolved_route, detail=f"{resolved_route.detail}; {suggestion}")
    return resolved_route


def _route_with_fallback(service: ServiceRecord, policy: Policy, major: int) -> Route | Problem:
    """Route to `major`, or to a fallback version if the route policy allows it and `major` has no ready instance.

    A version with a ready instance is preferred over one whose instances' leases have expired.
    """
    if policy.when_absent is WhenAbsent.FALLBACK:
        candidate_majors = (major, *policy.fallback)
        available_majors = (
            other_major
            for states in (READY_STATES, LIVE_STATES)
            for other_major in candidate_majors
            if _has_instance_in(service, other_major, states)
        )
        selected_major = next(available_majors, major)
        if selected_major != major:
            route = _build_route(service, policy, selected_major, metric_event="fallback")
            return route._replace(topic_to_activate=_get_topic_to_activate(service, major))
    return _route_to_major(service, policy, major)


def _route_to_major(
    service: ServiceRecord, policy: Policy, major: int, selector: Selector | None = None
) -> Route | Problem:
    text = "" if selector is None else selector.text
    if _has_instance_in(service, major, LIVE_STATES, selector):
        return _build_route(service, policy, major, text)
    if policy.when_absent is WhenAbsent.FAIL and major in service.majors:
        return NoInstanceProblem(
            Code.NO_INSTANCE,
            f"no instance of {service.name}@{text or major} is ready ({_describe_states(service, major)}), "
            "and its route policy sets whenAbsent: fail",
            topic_to_activate=_get_topic_to_activate(service, major),
        )
    return _build_route(service, policy, major, text, metric_event="panic" if is_in_panic_mode(service) else "")


def _build_route(
    service: ServiceRecord, policy: Policy, major: int, selector: str = "", metric_event: str = ""
) -> Route:
    deprecation = policy.deprecated.get(major)
    return Route(
        topic=topic_name(service.name, major),
        selector=selector,
        metric_event=metric_event,
        deprecation_headers=() if deprecation is None else deprecation_headers(deprecation),
        timeout_ms=policy.timeout_ms,
        mirror=_build_mirror_route(service, policy, major),
        topic_to_activate=_get_topic_to_activate(service, major),
        fast_path=policy.fast_path,
        selects_instances=bool(policy.split or policy.affinity),
    )


def _get_topic_to_activate(service: ServiceRecord, major: int) -> str:
    has_instance = any(instance.state not in TERMINATING_STATES for instance in service.get_instances(major))
    return "" if has_instance else topic_name(service.name, major)


def _build_mirror_route(service: ServiceRecord, policy: Policy, major: int) -> MirrorRoute | None:
    mirror = policy.mirror
    if mirror is None or mirror.to == major or not mirror.percent:
        return None
    # Without a ready instance, mirrored calls would pile up and be stale by the time one starts.
    if not _has_instance_in(service, mirror.to, READY_STATES):
        return None
    return MirrorRoute(topic_name(service.name, mirror.to), round(mirror.percent / 100 * RANDOM_DRAW_RANGE))


def _has_instance_in(
    service: ServiceRecord, major: int, states: frozenset[InstanceState], selector: Selector | None = None
) -> bool:
    return any(
        instance.state in states and (selector is None or selector.matches(instance.version))
        for instance in service.get_instances(major)
    )


def _has_selected_major(service: ServiceRecord, selector: Selector | None) -> bool:
    """Return whether the major version that the selector names is registered; True if it names no single one."""
    return selector is None or selector.major is None or selector.major in service.majors


def _explain_unknown_service(address: Address, snapshot: Snapshot) -> Problem:
    name = format_service(address.service)
    if not snapshot.scope.covers(address.service):
        return Problem(
            Code.UNAVAILABLE,
            f"the registry has not responded yet, so the version for {address} is unknown; "
            f"an address with a major version ({name}@1) needs no registry",
        )
    if address.service in snapshot.services:
        return Problem(
            Code.UNKNOWN_SERVICE,
            f"{name!r} is registered, but serves no version: it is a client-only app (MESHQ_APP_PORT=0)",
        )
    return Problem(
        Code.UNKNOWN_SERVICE,
        f"service {name!r} was never registered and has no queue; `meshq services` lists the known ones",
    )


def _find_matching_major(service: ServiceRecord, selector: Selector) -> int | None:
    """Return the highest major version with a ready instance that satisfies the selector, or None.

    Failing that, suspect instances are included, then those that may become ready, and finally versions without
    instances are matched by their entry in `ServiceRecord.majors`. An instance without an app, and a version that has
    never been served, come last, because they may never get an app.
    """
    for states in (READY_STATES, LIVE_STATES, frozenset(InstanceState) - TERMINATING_STATES):
        for major in sorted(service.majors, reverse=True):
            if _has_instance_in(service, major, states, selector):
                return major
    scaled_to_zero_majors = (major for major in service.majors if not _has_instance_in(service, major, LIVE_STATES))
    matching_majors = [major for major in scaled_to_zero_majors if selector.matches(service.majors[major])]
    pending_majors = [
        major
        for major in service.majors
        for instance in service.get_pending_instances(major)
        if instance.state not in TERMINATING_STATES and selector.matches(instance.version)
    ]
    served_majors = service.served_majors.intersection(matching_majors)
    return max(served_majors or matching_majors + pending_majors, default=None)


def _describe_versions(service: ServiceRecord) -> str:
    versions = sorted({str(instance.version) for instance in service.instances if instance.state in LIVE_STATES})
    majors = ", ".join(f"v{major}" for major in sorted(service.majors))
    return f"it has {majors} (ready now: {', '.join(versions) or 'none'})"


def _describe_states(service: ServiceRecord, major: int) -> str:
    """Summarise instance states, as in `2 paused, 1 starting`."""
    states = [instance.state.value for instance in service.get_instances(major)]
    return ", ".join(f"{states.count(state)} {state}" for state in sorted(set(states))) or "there is none"


RANDOM_DRAW_RANGE = 2**32
"""The exclusive upper bound of the random numbers used for traffic splitting and mirroring."""


class WeightedPicker:
    """Picks a major version by weight. `weights` must be non-empty, and all weights positive."""

    def __init__(self, weights: Mapping[int, int]) -> None:
        total = sum(weights.values())
        self._majors = tuple(weights)
        self._upper_bounds = tuple(end * RANDOM_DRAW_RANGE // total for end in accumulate(weights.values()))
        self._weights = weights

    def pick_by_draw(self, draw: int) -> int:
        """Return the major version for `draw`, a random number below `RANDOM_DRAW_RANGE`."""
        return self._majors[bisect_right(self._upper_bounds, draw)]

    def pick_by_hash(self, value: bytes) -> int:
        """Return the major version for `value`, by weighted rendezvous hashing."""
        best_major = self._majors[0]
        best_score = float("inf")
        for major, weight in self._weights.items():
            salt = major.to_bytes(8, "big")
            hash_value = int.from_bytes(blake2b(value, digest_size=8, salt=salt).digest(), "big")
            uniform = (hash_value + 0.5) / 2**64
            score = -log(uniform) / weight
            if score < best_score:
                best_major = major
                best_score = score
        return best_major


def find_unready_addresses(addresses: Iterable[Address], snapshot: Snapshot) -> tuple[Address, ...]:
    """Return the addresses that have no ready instance in the snapshot.

    A stale snapshot is trusted too, so that an app can start while the registry is unavailable.
    """
    services = snapshot.services
    return tuple(
        address
        for address in addresses
        if address.service not in services
        or not any(_can_serve(address, instance) for instance in services[address.service].instances)
    )


def get_awaited_topics(addresses: Iterable[Address], snapshot: Snapshot) -> tuple[str, ...]:
    """Return the topics that need an instance to serve these addresses. Unknown services are skipped."""
    topics = []
    for address in addresses:
        route = resolve_route(address, snapshot)
        if isinstance(route, Route):
            topics.append(route.topic)
        elif isinstance(route, NoInstanceProblem) and route.topic_to_activate:
            topics.append(route.topic_to_activate)
    return tuple(dict.fromkeys(topics))


def _can_serve(address: Address, instance: Instance) -> bool:
    if instance.state is not InstanceState.READY or not instance.majors:
        return False
    selector = address.selector
    if selector is None:
        return True
    if selector.major is not None:  # by topic, so an instance that also serves an older major counts
        return selector.major in instance.majors
    return selector.matches(instance.version)
