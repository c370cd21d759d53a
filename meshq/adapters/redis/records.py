"""Writes and reads an instance's records in Redis (lua/service/common.lua has the layout)."""

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from types import MappingProxyType
from typing import Any, NamedTuple, TypeVar

import msgpack

from meshq.core.names import MAX_MAJOR, OPERATOR, Version, parse_major, parse_version
from meshq.core.registry.instances import Commands, Current, Instance, Load, Pause, State, visible_state
from meshq.core.registry.route_policy import Policy
from meshq.core.registry.route_policy_codec import decode_policy, policy_as_json
from meshq.core.subscriptions import records as known_subscriptions
from meshq.core.subscriptions.records import Known

CURRENT_MARKS = ("asleep", "chosen")
"""The boolean fields of Current."""
NO_METADATA: Mapping[str, str] = MappingProxyType({})
T = TypeVar("T")


class InstanceRecord(NamedTuple):
    """The facts that an instance gives when it registers."""

    version: Version
    majors: tuple[int, ...]
    address: str
    endpoints: Mapping[str, str]
    ttl_ms: int
    workload: str


class InstanceEntry(NamedTuple):
    """An instance as readers see it."""

    instance: Instance
    expired: bool
    """The lease has expired, but the instance is not given up."""
    unsaid: bool
    """The lease has expired or a pause has ended, and the log does not say so yet."""
    late: bool
    """The instance can be given up."""


def record(instance: Instance, process: str = "") -> bytes:
    """`process` identifies the registering process. No value may be bytes: Redis's scripts read the record too, and
    their msgpack has no binary type."""
    return _packed(
        {
            "version": str(instance.version),
            "order": version_order(instance.version),
            "majors": instance.majors,
            "address": instance.address,
            "endpoints": dict(instance.endpoints),
            "ttl": instance.ttl_ms,
            "process": process,
            "workload": instance.workload,
        }
    )


def metadata(about: Mapping[str, str]) -> bytes:
    return _packed(dict(sorted(about.items()))) if about else b""


def pause(wanted: Pause | None) -> bytes:
    return b"" if wanted is None else _packed({"reason": wanted.reason, "until": wanted.until_ms})


def load(reported: Load) -> str:
    return f"{reported.in_flight} {reported.capacity}"


def policy(wanted: Policy | None) -> str:
    return "" if wanted is None else json.dumps(policy_as_json(wanted), ensure_ascii=False)


def current(kept: Current) -> str:
    """The revision comes first, because keep_current.lua compares it."""
    marks = [name for name in CURRENT_MARKS if getattr(kept, name)]
    return " ".join((str(kept.revision), str(kept.major), kept.workload or "-", *marks))


def version_order(version: Version) -> str:
    """A string whose byte order is the versions' precedence. It contains no colon.

    A pre-release comes before its release: "!" and digits are below "~". Numeric fields come before others, and compare
    by length first. "!" is below every character of a field, so fewer fields come before more."""
    numbers = f"{version.major:010d}{version.minor:010d}{version.patch:010d}"
    if not version.pre:
        return numbers + "~"
    fields = (f"0{len(f):03d}{f}" if f.isdecimal() else f"1{f}" for f in version.pre)
    return numbers + "".join(f"{field}!" for field in fields) + "!"


def _packed(content: object) -> bytes:
    packed: bytes = msgpack.packb(content)
    return packed


MOST = 2**53
"""The largest integer that Lua represents exactly."""


class RecordCache:
    """The parsed fields of one service. They rarely change, so most need no parsing again. Only the fields of the
    current answer are kept."""

    def __init__(self, before: "RecordCache | None", but: Sequence[str] | None) -> None:
        """Carry over the fields of `before`, except those of the instances in `but`. If `but` is None, carry over only
        the fields that are read again."""
        self._before: dict[bytes, tuple[bytes, Any]] = {} if before is None else before._now
        self._now: dict[bytes, tuple[bytes, Any]] = {} if but is None else self._before.copy()
        for ident in but or ():
            for field in (ident.encode(), _about(ident.encode())):
                self._now.pop(field, None)

    def read(self, field: bytes, text: bytes, how: Callable[[bytes], T]) -> T:
        known = self._before.get(field)
        if known is None or known[0] != text:
            known = text, how(text)
        self._now[field] = known
        content: T = known[1]
        return content


def read(
    service: str,
    ident: bytes,
    fields: Mapping[bytes, bytes],
    deadlines: Mapping[bytes, bytes],
    now_ms: int,
    memory: RecordCache,
) -> InstanceEntry:
    """`deadlines` has the instances that were not given up. An unreadable record may raise any exception."""
    known = memory.read(ident, fields[ident], _record)
    generation, told, *figures = fields[ident + b":status"].split()
    _, in_flight, capacity, ttl, out = map(number, figures)
    gone = ident not in deadlines
    deadline = out if gone else number(float(deadlines[ident]))
    expired = now_ms >= deadline
    wanted = fields.get(ident + b":wants")
    own, commands, over = (None, Commands(), False) if wanted is None else _wants(wanted, now_ms)
    about = fields.get(_about(ident))
    instance = Instance(
        service,
        ident.decode(),
        known.version,
        known.majors,
        visible_state(State(told.decode()), own, commands, now_ms, expired=expired, evicted=gone),
        known.address,
        NO_METADATA if about is None else memory.read(_about(ident), about, _texts),
        Load(in_flight, capacity),
        min(deadline - ttl, now_ms),
        number(generation),
        known.endpoints,
        known.ttl_ms,
        own,
        commands,
        known.workload,
    )
    unsaid = over or (expired and not gone and out == 0)
    return InstanceEntry(instance, expired and not gone, unsaid, not gone and now_ms >= deadline + ttl)


def number(text: bytes | float) -> int:
    found = int(text)
    if abs(found) > MOST:
        raise ValueError("a number is too large")
    return found


def _about(ident: bytes) -> bytes:
    return ident + b":meta"


def _record(packed: bytes) -> InstanceRecord:
    content = _unpacked(packed)
    version, majors, address = (content[name] for name in ("version", "majors", "address"))
    endpoints, ttl, workload = content.get("endpoints", {}), content.get("ttl", 0), content.get("workload", "")
    right = (
        isinstance(version, str)
        and isinstance(majors, list)
        and all(type(major) is int and 0 <= major <= MAX_MAJOR for major in majors)
        and isinstance(address, str)
        and type(ttl) is int
        and isinstance(workload, str)
    )
    if not right:
        raise ValueError("a field has the wrong type")
    return InstanceRecord(parse_version(version), tuple(majors), address, _only_texts(endpoints), ttl, workload)


def _texts(packed: bytes) -> Mapping[str, str]:
    return _only_texts(_unpacked(packed))


def _only_texts(content: object) -> Mapping[str, str]:
    if not isinstance(content, dict) or not all(isinstance(text, str) for pair in content.items() for text in pair):
        raise ValueError("not a map of texts")
    return MappingProxyType(content)


def _wants(packed: bytes, now_ms: int) -> tuple[Pause | None, Commands, bool]:
    """The instance's own pause, the operator's orders, and whether a pause has ended. Ended pauses are left out."""
    content = _unpacked(packed)
    found = [_pause(content.get(who)) for who in ("own", "operator")]
    own, operator = (wanted if wanted is not None and wanted.holds(now_ms) else None for wanted in found)
    return own, Commands(operator, drain=bool(content.get("drain"))), [own, operator] != found


def _pause(content: Any) -> Pause | None:
    if content is None:
        return None
    until = content.get("until")
    return Pause(str(content["reason"]), None if until is None else number(until))


def _unpacked(packed: bytes) -> dict[Any, Any]:
    try:
        content = msgpack.unpackb(packed)
    except (msgpack.UnpackException, RecursionError) as error:
        raise ValueError("not msgpack") from error
    if not isinstance(content, dict):
        raise ValueError("not a map")  # noqa: TRY004 - all unreadable data raise ValueError
    return content


def closed(service: str) -> Policy:
    """Replaces a policy whose `allow` this release cannot read. The real one might exclude anyone but operators."""
    return Policy(service, allow=frozenset({OPERATOR}))


def read_policy(service: str, text: bytes) -> tuple[Policy, str]:
    """Parse the parts of a policy that this release understands; a later release may have written it. If `allow` is
    unreadable, only operators may call, and the second value says why. Otherwise the second value is ""."""
    try:
        stored = json.loads(text)
    except (ValueError, RecursionError) as error:
        return closed(service), str(error)
    return decode_policy(service, stored)


def subscription(known: Known) -> str:
    return json.dumps(known_subscriptions.as_json(known))


def subscriptions(flat: Sequence[bytes], now_ms: int) -> Iterator[Known]:
    """Parse the answer of subscriptions.lua. Entries that this version cannot read are skipped."""
    for text in flat[1::2]:
        at, _, about = text.partition(b" ")
        with suppress(ValueError):
            yield known_subscriptions.read(json.loads(about), max(0, now_ms - int(at)))


def read_current(text: bytes) -> Current:
    """Raises ValueError."""
    revision, major, workload, *marks = text.decode().split()
    known = {name: name in marks for name in CURRENT_MARKS}
    return Current(number(revision.encode()), parse_major(major), "" if workload == "-" else workload, **known)


def pairs(flat: Sequence[bytes]) -> dict[bytes, bytes]:
    return dict(zip(flat[::2], flat[1::2], strict=True))
