"""Reading and showing route policies in YAML and JSON.

Each key has a parser, whose ValueError names the fault and the remedy. Major versions may be strings or numbers; dates
may be strings or YAML dates. A null counts as not set. A shown policy reads back as the same policy."""

import re
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from datetime import UTC, date, datetime, timedelta
from functools import partial
from types import MappingProxyType
from typing import Any

from meshq.core import names
from meshq.core.call import MAX_DELAY, MAX_TIMEOUT_MS
from meshq.core.http import HOP_BY_HOP
from meshq.core.maps import MapReader, read_by_major, read_each, read_major, read_majors, shown
from meshq.core.policy import Deprecation, Mirror, Policy, RetryPolicy, WhenAbsent
from meshq.core.scaling.policy import read_scaling, scaling_as_json
from meshq.core.units import parse_duration_ms, parse_timestamp, show_duration_ms, show_timestamp

MAX_WEIGHT = 1_000_000
MAX_BACKLOG = 2**31 - 1
MAX_ALLOWED = 1000
MAX_LINK = 2000
MAX_DELAYS = 98
"""One before each attempt but the first."""

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MILLISECOND = timedelta(milliseconds=1)
_DATE = re.compile(r"\d{4}-\d\d-\d\d", re.ASCII)
_HEADER = re.compile(r"[!#$%&'*+.^_`|~0-9A-Za-z-]{1,100}", re.ASCII)
_LINK = re.compile(
    r"https?://[!#-;=?-~]+", re.ASCII | re.IGNORECASE
)  # visible ASCII without " < >, because it goes into a Link field


def parse_retry(value: object) -> RetryPolicy:
    """`5:1s,5s,30s,2m` or {attempts: 5, delays: [1s, 5s, 30s, 2m]}. Raises ValueError."""
    if isinstance(value, Mapping):
        attempts, listed = str(value.get("attempts", 5)), value.get("delays", ("1s", "5s", "30s", "2m"))
        if not value.keys() <= {"attempts", "delays"} or not isinstance(listed, list | tuple):
            raise ValueError("give {attempts: 5, delays: [1s, 5s, 30s, 2m]}")
        delays = [str(delay) for delay in listed]
    else:
        attempts, _, rest = str(value).partition(":")
        delays = [delay for delay in rest.split(",") if delay]
    if not re.fullmatch(r"[1-9][0-9]?", attempts, re.ASCII):
        raise ValueError(f"{attempts[:40]!r} is not a number of attempts from 1 to 99, as in 5:1s,5s,30s,2m")
    if len(delays) > MAX_DELAYS:
        raise ValueError(f"{len(delays)} delays are more than the limit of {MAX_DELAYS}")
    return RetryPolicy(int(attempts), tuple(_delay(delay) for delay in delays) or RetryPolicy().delays)


def _delay(text: str) -> float:
    milliseconds = parse_duration_ms(text)
    if milliseconds > MAX_DELAY * 1000:
        raise ValueError(f"{text[:40]!r} is longer than 12 days")
    return milliseconds / 1000


def check_same_service(value: object, service: str) -> None:
    if value != service:
        raise ValueError(f"{str(value)[:80]!r} is another service than {service!r}, which the policy is for")


def read_weights(value: object) -> dict[int, int]:
    example = 'give each version its share, as in {"1": 90, "2": 10}'
    found = read_by_major(value, lambda major, weight: read_number(weight, MAX_WEIGHT), example)
    if found and not any(found.values()):
        raise ValueError("the weights add up to 0, so calls without a version would go nowhere: give a version a share")
    return found


def read_number(value: object, most: int = MAX_BACKLOG) -> int:
    if isinstance(value, bool) or not isinstance(value, int) or not 0 <= value <= most:
        raise ValueError(f"{shown(value)!r} is not a whole number from 0 to {most}")
    return value


def read_sticky(value: object) -> str:
    kind, colon, name = value.partition(":") if isinstance(value, str) else ("", "", "")
    lowered = name.strip().lower()
    if kind.strip() != "header" or not colon:
        raise ValueError(f"{shown(value)!r} is not of the form header:X-User")
    if _HEADER.fullmatch(lowered) is None:
        raise ValueError(f"{name.strip()[:80]!r} is not the name of a header")
    if lowered == "meshq-key":
        raise ValueError("calls with the same Meshq-Key go to the same version anyway: name a header of the app's own")
    if lowered.startswith("meshq-") or lowered.encode() in HOP_BY_HOP:
        raise ValueError(f"{lowered} does not cross the mesh: name a header of the app's own, such as X-User")
    return lowered


def read_mirror(value: object) -> Mirror:
    reading = MapReader(value, ("to", "percent"), '{to: "3", percent: 5}')
    mirror = Mirror(reading.take("to", read_major, 0), reading.take("percent", _percent, 0.0))
    reading.require("to", "percent")
    reading.end()
    return mirror


def _percent(value: object) -> float:
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 <= value <= 100:
        raise ValueError(f"{shown(value)!r} is not a percentage from 0 to 100")
    return float(value)


def read_fallback(value: object) -> tuple[int, ...]:
    if not isinstance(value, list | tuple):
        raise ValueError('give a list of versions such as ["1"], the first choice first')  # noqa: TRY004
    return tuple(read_majors(value))


def read_when_absent(value: object) -> WhenAbsent:
    try:
        return WhenAbsent(value)
    except ValueError:
        known = ", ".join(each.value for each in WhenAbsent)
        raise ValueError(f"{shown(value)!r} is not one of {known}") from None


def read_deprecated(since: Mapping[int, int], now_ms: int, value: object) -> dict[int, Deprecation]:
    example = 'give versions, as in {"1": {sunset: 2027-01-31, link: https://example.com/migrate}}'
    return read_by_major(value, lambda major, told: _deprecation(told, since.get(major, now_ms)), example)


def _deprecation(value: object, since_ms: int) -> Deprecation:
    reading = MapReader({} if value is None else value, ("since", "sunset", "link"), "{sunset: 2027-01-31}")
    said = reading.take("since", _moment_ms, None)
    sunset = reading.take("sunset", _moment_ms, None)
    link = reading.take("link", _link, "")
    if said is not None and sunset is not None and sunset < said:
        reading.faults.append(("sunset", "comes before since: a version ends after it was deprecated (RFC 9745)"))
    reading.end()
    if said is None:
        said = since_ms if sunset is None else min(since_ms, sunset)
    return Deprecation(said, sunset, link)


def _moment_ms(value: object) -> int:
    """A date means its first moment in UTC. A YAML time without a zone is in UTC (YAML 1.1)."""
    if isinstance(value, datetime):
        moment = value.replace(tzinfo=UTC) if value.tzinfo is None else value
    elif isinstance(value, date):
        moment = datetime(value.year, value.month, value.day, tzinfo=UTC)
    else:
        moment = _parse_moment(value)
    milliseconds = (moment - _EPOCH) // _MILLISECOND
    if milliseconds < 0:
        raise ValueError(f"{shown(value)!r} is before 1970")
    return milliseconds


def _parse_moment(value: object) -> datetime:
    if isinstance(value, str):
        with suppress(ValueError):
            return parse_timestamp(f"{value}T00:00:00Z" if _DATE.fullmatch(value) else value)
    raise ValueError(f"{shown(value)!r} is not a date such as 2027-01-31 or 2027-01-31T12:00:00Z (RFC 3339)")


def show_moment(milliseconds: int) -> str:
    text = show_timestamp(_EPOCH + milliseconds * _MILLISECOND)
    return text.removesuffix("T00:00:00Z")


def _link(value: object) -> str:
    if not isinstance(value, str) or len(value) > MAX_LINK or _LINK.fullmatch(value) is None:
        raise ValueError(f"{shown(value)!r} is not a link such as https://example.com/migrate")
    return value


def read_timeout_ms(value: object) -> int:
    if not isinstance(value, str):
        raise ValueError(f"{shown(value)!r} has no unit: write 10s or 500ms")  # noqa: TRY004
    milliseconds = parse_duration_ms(value)
    if not 0 < milliseconds <= MAX_TIMEOUT_MS:
        raise ValueError(f"{value[:40]!r} is not between 1ms and 24h")
    return milliseconds


def read_allow(value: object) -> frozenset[str]:
    if not isinstance(value, list | tuple) or len(value) > MAX_ALLOWED:
        raise ValueError(f"give a list of at most {MAX_ALLOWED} services that may call it, such as [checkout, gateway]")
    return frozenset(read_each(map(str, value), names.check_service))


# --- the whole policy -------------------------------------------------------------------------------------------------


_READERS: dict[str, tuple[str, Callable[..., Any]]] = {
    "current": ("current", read_major),
    "weights": ("weights", read_weights),
    "sticky": ("sticky", read_sticky),
    "mirror": ("mirror", read_mirror),
    "fallback": ("fallback", read_fallback),
    "whenAbsent": ("when_absent", read_when_absent),
    "deprecated": ("deprecated", read_deprecated),
    "timeout": ("timeout_ms", read_timeout_ms),
    "retry": ("retry", parse_retry),
    "backlogLimit": ("backlog_limit", read_number),
    "allow": ("allow", read_allow),
    "scale": ("scale", read_scaling),
}
"""Key -> the field of Policy that it sets, and its parser."""
KEYS = ("service", *_READERS)


def parse_policy(service: str, data: object, *, now_ms: int = 0, before: Policy | None = None) -> Policy:
    """Read the policy of `service` from JSON or YAML. A deprecation without `since` began when `before` (the policy
    that is replaced) announced it, else at `now_ms`, Unix milliseconds. Raises BadMap with every fault."""
    names.check_service(service)
    reading = MapReader(data, KEYS, '{weights: {"1": 90, "2": 10}}')
    reading.take("service", lambda value: check_same_service(value, service), None)
    since = {} if before is None else {major: told.since_ms for major, told in before.deprecated.items()}
    found: dict[str, Any] = {}
    for key, (name, read) in _READERS.items():
        value = reading.take(key, partial(read, since, now_ms) if key == "deprecated" else read, None)
        if value is not None:
            found[name] = MappingProxyType(value) if isinstance(value, dict) else value
    policy = Policy(service, **{"when_absent": _usual(found.get("fallback", ())), **found})
    if policy.when_absent is WhenAbsent.FALLBACK and not policy.fallback and reading.well("fallback"):
        reading.faults.append(("whenAbsent", 'fallback needs a list of versions, as in fallback: ["1"]'))
    mirror = policy.mirror
    if mirror is not None and [major for major, weight in policy.weights.items() if weight] == [mirror.to]:
        reading.faults.append(
            ("mirror.to", f"the weights send every call to {mirror.to} already, so there is nothing to copy")
        )
    reading.end()
    return policy


def policy_as_json(policy: Policy) -> dict[str, Any]:
    """The policy as people write it, without defaults. `parse_policy` reads the same policy back."""
    said: dict[str, Any] = {"service": policy.service}
    if policy.current is not None:
        said["current"] = policy.current
    if policy.weights:
        said["weights"] = {str(major): weight for major, weight in sorted(policy.weights.items())}
    if policy.sticky:
        said["sticky"] = f"header:{policy.sticky}"
    if policy.mirror is not None:
        percent = policy.mirror.percent
        said["mirror"] = {"to": str(policy.mirror.to), "percent": int(percent) if percent == int(percent) else percent}
    if policy.fallback:
        said["fallback"] = [str(major) for major in policy.fallback]
    if policy.when_absent is not _usual(policy.fallback):
        said["whenAbsent"] = policy.when_absent.value
    if policy.deprecated:
        said["deprecated"] = {str(m): _deprecation_as_json(told) for m, told in sorted(policy.deprecated.items())}
    if policy.timeout_ms is not None:
        said["timeout"] = show_duration_ms(policy.timeout_ms)
    if policy.retry is not None:
        delays = [show_duration_ms(round(seconds * 1000)) for seconds in policy.retry.delays]
        said["retry"] = {"attempts": policy.retry.attempts, "delays": delays}
    if policy.backlog_limit is not None:
        said["backlogLimit"] = policy.backlog_limit
    if policy.allow is not None:
        said["allow"] = sorted(policy.allow)
    if policy.scale is not None:
        said["scale"] = scaling_as_json(policy.scale)
    return said


def doubts(policy: Policy, majors: Collection[int]) -> list[str]:
    """Warnings about a valid policy: it names majors that the service (`majors`) never had, or a part of it has no
    effect."""
    named = [
        ("current", [] if policy.current is None else [policy.current]),
        ("weights", [major for major, weight in policy.weights.items() if weight]),
        ("mirror.to", [policy.mirror.to] if policy.mirror is not None else []),
        ("fallback", policy.fallback),
        ("deprecated", policy.deprecated),
    ]
    there = ", ".join(f"v{major}" for major in sorted(majors)) or "no version yet"
    found = [
        f"{key}: no instance of {policy.service} ever served v{major} (it has {there})"
        for key, wanted in named
        for major in wanted
        if major not in majors
    ]
    if policy.fallback and policy.when_absent is not WhenAbsent.FALLBACK:
        found.append(f"whenAbsent: {policy.when_absent.value} turns fallback off")
    if policy.sticky and not policy.weights:
        found.append("sticky has no effect without weights")
    if policy.current is not None and policy.weights:
        found.append("weights turn current off (--unset weights removes them)")
    return found


def _usual(fallback: Collection[int]) -> WhenAbsent:
    """The default of `whenAbsent`."""
    return WhenAbsent.FALLBACK if fallback else WhenAbsent.WAIT


def _deprecation_as_json(told: Deprecation) -> dict[str, str]:
    said = {"since": show_moment(told.since_ms)}
    if told.sunset_ms is not None:
        said["sunset"] = show_moment(told.sunset_ms)
    if told.link:
        said["link"] = told.link
    return said
