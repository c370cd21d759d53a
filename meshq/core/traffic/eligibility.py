"""Decides which instances of a major version may take a message (docs/internals/routing.md).

A route policy's `split` divides the instances into two weighted subsets, such as a stable release and its canary. These
are the *sides*, named `HEAVIER` and `LIGHTER` after their weights. Each message is assigned to a side by a *draw*,
which is an evenly distributed 64-bit number. If that side has no ready instance, the other side takes the message,
unless its own weight is 0. A *preview* is a call that meets a subset's `when` condition. It goes to that side instead,
while that has a ready instance.

A caller applies `Eligibility.may_take` to choose the instance for a call. An instance applies it to each job and event.
"""

from collections.abc import Iterator, Sequence
from hashlib import blake2b
from itertools import count

from meshq.core.http.messages import Headers, get_header
from meshq.core.protocol.call import Call
from meshq.core.registry.capture import ServicePort
from meshq.core.registry.instances import Instance
from meshq.core.registry.route_policy import CLIENT_AFFINITY, COOKIE_PREFIX, PreviewCondition, Subset
from meshq.core.selectors import Selector

HEAVIER = 0
"""The side of a split that has the larger weight. With equal weights, it is the first subset."""
LIGHTER = 1
_DRAW_RANGE = 2**64
_GOLDEN_RATIO_STEP = 0x9E3779B97F4A7C15
"""`_DRAW_RANGE` divided by the golden ratio."""


def get_side(split: Sequence[Subset], instance: Instance) -> int:
    """Return the instance's side. It is `HEAVIER` without a split, and if it matches both subsets or neither."""
    if not split:
        return HEAVIER
    heavier, lighter = order_by_weight(split)
    if heavier.matches(instance.version, instance.metadata):
        return HEAVIER
    return LIGHTER if lighter.matches(instance.version, instance.metadata) else HEAVIER


def order_by_weight(split: Sequence[Subset]) -> Sequence[Subset]:
    """Return the subsets so that `HEAVIER` and `LIGHTER` index them."""
    if not split:
        return split
    first, second = split
    return (second, first) if second.weight > first.weight else split


def pick_side(split: Sequence[Subset], draw: int) -> int:
    """Return the side whose share includes a 64-bit `draw`. If a subset's weight grows, draws move only to it."""
    if not split:
        return HEAVIER
    first, second = split
    total_weight = first.weight + second.weight
    picks_second = (draw % _DRAW_RANGE) * total_weight < second.weight * _DRAW_RANGE
    if second.weight > first.weight:
        return HEAVIER if picks_second else LIGHTER
    return LIGHTER if picks_second else HEAVIER


def generate_draws(seed: bytes) -> Iterator[int]:
    """Return draws for `pick_side` that follow the weights closely even over few messages.

    Multiples of the golden ratio are evenly spread, and line up with no periodic pattern (Knuth, TAOCP vol. 3, 6.4).
    """
    return count(start=hash_key(seed), step=_GOLDEN_RATIO_STEP)


def hash_key(key: bytes) -> int:
    """Return a 64-bit hash on which all processes agree."""
    return int.from_bytes(blake2b(key, digest_size=8).digest(), "big")


def get_session(affinity: str, call: Call, calling_instance: str) -> bytes:
    """Return the value that identifies the call's session, or b"" if it has none."""
    if affinity == CLIENT_AFFINITY:
        return (call.client or calling_instance).encode()
    return get_sticky_value(affinity.removeprefix("header:"), call.headers)


def get_sticky_value(source: str, headers: Headers) -> bytes:
    """Return the value of the header or cookie that `source` names, as `Policy.sticky` does, or b"" if there is none.

    The value is often a credential: hash it, and never log or store it.
    """
    if not source:
        return b""
    if not source.startswith(COOKIE_PREFIX):
        return get_header(headers, source.encode()) or b""
    # Of several cookies with one name, browsers send the most specific first. Some clients drop a value's quotes.
    return next(_iter_cookie_values(headers, source.removeprefix(COOKIE_PREFIX)), b"").strip(b'"')


def _iter_cookie_values(headers: Headers, cookie_name: str) -> Iterator[bytes]:
    """Yield the values of a cookie in all Cookie headers (RFC 6265 section 5.4, RFC 9113 section 8.2.3)."""
    prefix = f"{cookie_name}=".encode()
    cookies = (cookie.strip() for name, value in headers if name.lower() == b"cookie" for cookie in value.split(b";"))
    return (cookie.removeprefix(prefix) for cookie in cookies if cookie.startswith(prefix))


def find_preview(split: Sequence[Subset], headers: Headers) -> PreviewCondition | None:
    """Return the first of the subsets' conditions that a call meets."""
    for subset in split:
        for condition in subset.when:
            if _meets(condition, headers):
                return condition
    return None


def _meets(condition: PreviewCondition, headers: Headers) -> bool:
    if condition.cookie:
        values = list(_iter_cookie_values(headers, condition.cookie))
    else:
        header = condition.header.encode()
        values = [value for name, value in headers if name.lower() == header]
    expected = condition.value.encode()
    if condition.type == "prefix":
        return any(value.startswith(expected) for value in values)
    if condition.type == "contains":
        return any(expected in value for value in values)
    return expected in values


def selects_one_side(port: ServicePort, split: Sequence[Subset], instances: Sequence[Instance]) -> bool:
    """Return whether a Service leaves out a whole side, as a canary's own does. The split then does not apply.

    `instances` must include those that are not ready, or a pause or a restart would change the result.
    """
    all_sides = {get_side(split, instance) for instance in instances}
    selected_sides = {get_side(split, each) for each in instances if port.selects(each.id, each.metadata)}
    return selected_sides != all_sides


class Eligibility:
    """A route policy's `split`, applied to a major version whose `ready` instances are known.

    `port` is set for a captured call, which the app has addressed to a Kubernetes Service. Only that Service's Ready
    pods are then eligible.

    A pod may be so new that `port` lists it neither as ready nor as unready. Such a pod is eligible on the strength of
    its sidecar's health probe, unless the call `may_pass_through`: bypass the mesh, and let Kubernetes pick a pod.
    """

    def __init__(
        self,
        split: Sequence[Subset],
        ready: Sequence[Instance],
        port: ServicePort | None = None,
        *,
        may_pass_through: bool = False,
    ) -> None:
        self._port = port
        self._may_pass_through = may_pass_through
        self.split = split
        endpoints = ready
        if port is not None:
            selected = [instance for instance in ready if port.selects(instance.id, instance.metadata)]
            endpoints = [instance for instance in selected if self._is_endpoint(port, instance)]
        if self.split:
            heavier, lighter = order_by_weight(self.split)
            self._weights = {HEAVIER: heavier.weight, LIGHTER: lighter.weight}
        else:
            self._weights = {HEAVIER: 1, LIGHTER: 0}
        self._ready_sides = {get_side(self.split, instance) for instance in endpoints}

    def may_take(
        self, instance: Instance, selector: Selector | None, side: int, preview: PreviewCondition | None = None
    ) -> bool:
        """Return whether a ready instance may take a message. `selector` overrides `preview`, which overrides `side`."""
        if self._port is not None and not self._is_endpoint(self._port, instance):
            return False
        if selector is not None:
            return selector.matches(instance.version)
        own_side = get_side(self.split, instance)
        if preview is not None and (preview_side := self._find_preview_side(preview)) in self._ready_sides:
            return own_side == preview_side
        return self._weights[own_side] > 0 and (side == own_side or not self.is_active(side))

    def _find_preview_side(self, preview: PreviewCondition) -> int | None:
        """Return None if the condition has been removed since the call began."""
        for subset in self.split:
            if preview in subset.when:
                return order_by_weight(self.split).index(subset)
        return None

    def _is_endpoint(self, port: ServicePort, instance: Instance) -> bool:
        if self._may_pass_through:
            return instance.id in port.ready
        return instance.id not in port.unready and port.selects(instance.id, instance.metadata)

    def is_active(self, side: int) -> bool:
        """Return whether a side takes its own share."""
        return self._weights[side] > 0 and side in self._ready_sides
