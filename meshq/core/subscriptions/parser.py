"""Parses subscriptions: JSON from the API, YAML in the settings and in mesh.yaml (with the same keys), or the short
form in MESHQ_SUBSCRIBE."""

import json
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from datetime import datetime
from typing import NoReturn
from zlib import crc32

from meshq.core import names
from meshq.core.http import are_names, is_path
from meshq.core.interop.amqp_mapping import PathTemplate
from meshq.core.names import BadName, parse_event
from meshq.core.protocol import topology
from meshq.core.subscriptions.model import ANY_NUMBER, Existing, Mode, Pattern, Start, Subscription
from meshq.core.units import parse_timestamp, show_timestamp
from meshq.core.validation import BadMap, MapReader, parse_flag, read_each

MAX_NAME = 63
MAX_FILTER = 20
MAX_PATH = 2000

_NAME = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?", re.ASCII)
_LABEL = re.compile(r"[a-z0-9]([a-z0-9-]*[a-z0-9])?", re.ASCII)


KEYS = (
    "name",
    "event",
    "events",
    "path",
    "mode",
    "filter",
    "from",
    "method",
    "answers",
    "celery",
    "deadLetters",
)
METHODS = ("POST", "PUT", "PATCH", "DELETE", "GET")


def parse(given: object, name: str | None = None) -> Subscription:
    """Read one subscription from JSON or YAML. `name` is from the address of the request; without it, `given` has a
    name or the events make one. Raises BadMap with every fault."""
    reading = MapReader(given, KEYS, "{event: payments.settled@1, path: /on/settled}")
    read, well, faults = reading.take, reading.well, reading.faults
    assert isinstance(given, Mapping)
    existing = isinstance(given.get("from"), Mapping)
    events: Pattern | Existing | None = read("from", parse_existing, None) if existing else None
    events = events or read("event", _exact, None) or read("events", parse_pattern, None)
    path = read("path", check_template if existing else check_path, "")
    streamed = isinstance(events, Existing) and bool(events.stream)
    mode = read("mode", parse_mode, Mode.REPLAY if streamed else Mode.SHARED)
    narrowed = read("filter", parse_filter, _EVERYTHING)
    start = read("from", _parse_offset if existing else parse_start, None)
    method = read("method", parse_method if existing else _no_method, "POST")
    answers = read("answers", parse_flag if existing else _not_of_event, True)
    celery = read("celery", parse_flag if existing else _not_of_event, False)
    dead_letters = read("deadLetters", _parse_dead_letters if existing else _dead_of_event, None)
    said = read("name", check_name, name)
    if name is not None and said != name:
        faults.append(("name", f"the name is {said!r} here and {name!r} in the address"))
    if given.get("event") is not None and given.get("events") is not None:
        faults.append(("events", "give event or events, not both"))
    elif events is None and well("event") and well("events") and well("from"):
        faults.append(("event", "is required"))
    if not path and well("path"):
        faults.append(("path", "is required"))
    if mode is Mode.REPLAY and isinstance(events, Pattern) and events.wild:
        faults.append(("events", "replay reads the log of one event: give its name without wildcards"))
    if start is not None and mode is not Mode.REPLAY and well("mode"):
        faults.append(("from", "needs mode: replay"))
    if isinstance(events, Existing):
        faults += _existing_faults(given, events, mode, narrowed)
    if faults or events is None:
        raise BadMap(faults)
    return Subscription(
        said or name_of(events),
        events,
        path,
        mode,
        narrowed,
        "first" if start is None else start,
        method,
        answers,
        celery,
        dead_letters,
    )


def _existing_faults(
    given: Mapping[str, object], existing: Existing, mode: Mode, narrowed: tuple[tuple[str, str], ...]
) -> Iterator[tuple[str, str]]:
    if given.get("event") is not None or given.get("events") is not None:
        yield "from", "a queue or an exchange stands in place of an event: leave the event out"
    if existing.stream and mode is not Mode.REPLAY:
        yield "mode", "a stream is replayed: leave the mode out"
    if existing.stream and given.get("celery"):
        yield "from", "Celery tasks cannot be read from a stream: remove celery"
    if given.get("deadLetters") and given.get("celery"):
        yield "deadLetters", "is not supported for Celery tasks: remove deadLetters"
    if given.get("deadLetters") in _ways_back(existing):
        yield "deadLetters", "dead messages would come to the app again and again: name another place, or a key"
    if not existing.stream and mode not in (Mode.SHARED, Mode.ORDERED):
        yield "mode", "messages of a queue or an exchange are shared or ordered"
    if narrowed and existing.queue:
        yield "filter", "the other messages of the queue would be lost: name an exchange and a key instead"


def _ways_back(existing: Existing) -> list[dict[str, str]]:
    """Values of deadLetters that are certain to lead back to the subscription itself."""
    if existing.exchange:
        return [{"exchange": existing.exchange}, {"exchange": existing.exchange, "key": existing.key}]
    return [{"queue": existing.queue or existing.stream}]


def parse_existing(value: object) -> Existing:
    """{queue: invoices}, {exchange: shop, key: "order.#"}, {stream: audit, offset: first}. Raises ValueError."""
    example = "{queue: invoices}, {exchange: shop, key: order.#} or {stream: audit, offset: first}"
    if not isinstance(value, Mapping):
        raise ValueError(f"give {example}")  # noqa: TRY004 - as for wrong values
    if set(value) not in ({"queue"}, {"exchange"}, {"exchange", "key"}, {"stream"}, {"stream", "offset"}):
        raise ValueError(f"give one of a queue, an exchange and a stream, as in {example}")
    given = {key: name for key, name in value.items() if key != "offset"}
    if not all(isinstance(name, str) and 0 < len(name.encode("utf-8", "replace")) <= 255 for name in given.values()):
        raise ValueError(f"names have 1 to 255 bytes, as in {example}")
    found = Existing(**given)
    for named in (found.queue, found.exchange, found.stream):
        if named.startswith(topology.PREFIX):
            raise ValueError(f"{named[:80]} belongs to the mesh: subscribe to events")
    return found._replace(key=found.key or "#") if found.exchange else found


def _parse_dead_letters(value: object) -> Existing:
    if not isinstance(value, Mapping) or set(value) not in ({"queue"}, {"exchange"}, {"exchange", "key"}):
        raise ValueError("give {exchange: dead}, {exchange: dead, key: invoices} or {queue: invoices.dead}")
    if any(str(value.get(kind, "")).startswith(topology.PREFIX) for kind in ("queue", "exchange")):
        raise ValueError("it belongs to the mesh, which keeps dead letters if you leave deadLetters out")
    return parse_existing(value)._replace(key=value.get("key", ""))


def _dead_of_event(_: object) -> NoReturn:
    raise ValueError("is for messages of a queue or an exchange: the mesh keeps the dead letters of its events")


def _parse_offset(value: Mapping[str, object]) -> Start | None:
    return parse_start(value["offset"]) if value.get("offset") is not None else None


def check_template(value: object) -> str:
    return PathTemplate(check_path(value)).text


def parse_list(given: object) -> tuple[Subscription, ...]:
    """MESHQ_SUBSCRIBE (the short form, or a JSON list) or a YAML list. Raises ValueError with every fault."""
    entries: Iterable[object]
    if isinstance(given, str):
        short = (item.strip() for item in given.split(",") if item.strip())
        entries = _json_list(given) if given.lstrip().startswith("[") else short
    elif isinstance(given, list | tuple):
        entries = given
    else:
        raise ValueError("give a list, or text such as settled:payments.settled@1=/on/settled")  # noqa: TRY004 - as for wrong values
    return read_each(
        entries, _entry, twice, lambda number, entry: f"{entry!r}: " if isinstance(entry, str) else f"entry {number}: "
    )


def _entry(entry: object) -> Subscription:
    return parse_short(entry) if isinstance(entry, str) else parse(entry)


def twice(found: Iterable[Subscription]) -> list[str]:
    """An error message for each name and each existing queue that occurs twice."""
    every = list(found)
    named = Counter(subscription.name for subscription in every)
    taken = Counter(subscription.existing_queue for subscription in every if subscription.existing_queue)
    return [
        *(
            f"{count} subscriptions are called {name!r}: give each a name of its own"
            for name, count in named.items()
            if count > 1
        ),
        *(
            f"{count} subscriptions take messages of the queue {queue!r}: only one can get each message"
            for queue, count in taken.items()
            if count > 1
        ),
    ]


def parse_short(text: str) -> Subscription:
    """`name:event@1=/path[:mode]`. Raises BadMap."""
    head, equals, rest = text.partition("=")
    name, colon, events = head.partition(":")
    if not colon or not equals:
        raise BadMap([("", "is not of the form name:event@1=/path[:mode]")])
    path, colon, mode = rest.rpartition(":")
    if not colon or "/" in mode:
        path, mode = rest, ""
    key = "events" if _is_wild(events) else "event"
    fields = {"name": name.strip(), key: events.strip(), "path": path.strip()}
    return parse(fields | ({"mode": mode.strip()} if mode else {}))


def _json_list(text: str) -> list[object]:
    try:
        found = json.loads(text)
    except (ValueError, RecursionError) as error:
        raise ValueError(f"begins like a JSON list, but is not JSON: {error}") from error
    assert isinstance(found, list)  # JSON that begins with [ is a list
    return found


def check_name(value: object) -> str:
    if not isinstance(value, str) or _NAME.fullmatch(value) is None:
        raise ValueError(
            f"{str(value)[:80]!r} is not a name: up to {MAX_NAME} lower-case letters, digits and hyphens, first and last no hyphen"
        )
    return value


def name_of(events: Pattern | Existing, *more: str) -> str:
    """The default name of a subscription, always the same for the same events and `more`."""
    if isinstance(events, Existing):
        text = events.queue or events.stream or f"{events.exchange}-{events.key}"
        plain = re.sub("[^a-z0-9]+", "-", text.lower()).strip("-") or "from"
    else:
        words = {"*": "any", "**": "all", "#": "all"}
        labels = [words.get(label, label) for label in events.text.split(".")]
        text = plain = "-".join([*labels, f"v{events.major}", *more])
    digest = f"-{crc32(text.encode()):08x}"
    return plain if plain == text and len(plain) <= MAX_NAME else plain[: MAX_NAME - len(digest)].rstrip("-") + digest


def _exact(value: object) -> Pattern:
    if not isinstance(value, str):
        raise ValueError("give an event such as payments.settled@1")  # noqa: TRY004 - as for wrong values
    if _is_wild(value):
        raise ValueError(f"{value[:130]!r} is a pattern: give it as events")
    return Pattern(*parse_event(value))


def parse_pattern(value: object) -> Pattern:
    """`payments.*`, `payments.#@2`. Raises ValueError."""
    if not isinstance(value, str):
        raise ValueError("give a pattern such as payments.*")  # noqa: TRY004 - as for wrong values
    text, at, major = value.partition("@")
    labels = text.split(".")
    good = all(label == "*" or label in ANY_NUMBER or _LABEL.fullmatch(label) for label in labels)
    if not good or len(text) > names.MAX_EVENT:
        raise BadName(
            f"{text[:130]!r} is not a pattern of events: dotted lower-case labels, * for any one, ** or # for any number of them, "
            f"at most {names.MAX_EVENT} characters"
        )
    return Pattern(text, names.parse_major(major) if at else 1)


def _is_wild(text: str) -> bool:
    return "*" in text or "#" in text


def check_path(value: object) -> str:
    if not isinstance(value, str) or len(value) > MAX_PATH or not (value.isascii() and is_path(value.encode())):
        raise ValueError(f"{str(value)[:80]!r} is not a path such as /on/settled")
    return value


def parse_mode(value: object) -> Mode:
    try:
        return Mode(value)
    except ValueError:
        known = ", ".join(mode.value for mode in Mode)
        raise ValueError(f"{str(value)[:40]!r} is not a mode; choose from {known}") from None


def parse_method(value: object) -> str:
    if value not in METHODS:
        raise ValueError(f"{str(value)[:40]!r} is not a method for messages; choose from {', '.join(METHODS)}")
    return str(value)


def _no_method(_: object) -> str:
    raise ValueError("an event always comes as a POST: leave the method out")


def _not_of_event(_: object) -> NoReturn:
    raise ValueError("is for messages of a queue or an exchange: a mesh event is never a Celery task and gets no reply")


_EVERYTHING: tuple[tuple[str, str], ...] = ()


def parse_filter(value: object) -> tuple[tuple[str, str], ...]:
    if not isinstance(value, Mapping) or len(value) > MAX_FILTER:
        raise ValueError(f"give at most {MAX_FILTER} header names with the value that each must have")
    found: dict[str, str] = {}
    for name, wanted in value.items():
        lowered = str(name).lower()
        if not (lowered.isascii() and are_names([lowered.encode()])):
            raise ValueError(f"{str(name)[:80]!r} is not the name of a header")
        if lowered.startswith("meshq-"):
            raise ValueError(f"{lowered} is not a header of the event: the sidecar adds it at delivery")
        if lowered in found:
            raise ValueError(f"{lowered} is named twice")
        found[lowered] = _filter_value(lowered, wanted)
    return tuple(found.items())


def _filter_value(name: str, value: object) -> str:
    if isinstance(value, bool):  # as CloudEvents writes one
        return str(value).lower()
    if isinstance(value, int):
        return str(value)
    if not isinstance(value, str) or any(character < " " for character in value):
        raise ValueError(f"{name}: give the value as text")
    return value.strip()


def parse_start(value: object) -> Start:
    """ "first", "next", the number of a message, or a time."""
    if isinstance(value, datetime):
        return show_timestamp(value)
    if isinstance(value, int) and not isinstance(value, bool) and 0 <= value < 2**63:
        return value
    if value in ("first", "next"):
        return str(value)
    if isinstance(value, str):
        try:
            return show_timestamp(parse_timestamp(value))
        except ValueError:
            pass
    raise ValueError(
        f"{str(value)[:40]!r} is not a place in a log: first, next, the number of a message, or a time such as 2026-11-01T00:00:00Z"
    )
