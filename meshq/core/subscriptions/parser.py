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
from meshq.core.http import are_valid_header_names, is_valid_path
from meshq.core.interop.amqp_mapping import PathTemplate
from meshq.core.names import InvalidNameError, parse_event
from meshq.core.protocol import topology
from meshq.core.subscriptions.model import (
    MULTI_LABEL_WILDCARDS,
    EventPattern,
    ExternalSource,
    ReplayStart,
    Subscription,
    SubscriptionMode,
)
from meshq.core.units import format_timestamp, parse_timestamp
from meshq.core.validation import MappingReader, MappingValidationError, parse_each, parse_flag

MAX_NAME_LENGTH = 63
MAX_FILTER_HEADERS = 20
MAX_PATH_LENGTH = 2000

_NAME = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?", re.ASCII)
_LABEL = re.compile(r"[a-z0-9]([a-z0-9-]*[a-z0-9])?", re.ASCII)


SUBSCRIPTION_KEYS = (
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


def parse_subscription(raw: object, name: str | None = None) -> Subscription:
    """Read one subscription from JSON or YAML. `name` is from the address of the request; without it, `given` has a
    name or the events make one. Raises MappingValidationError with every fault."""
    reader = MappingReader(raw, SUBSCRIPTION_KEYS, "{event: payments.settled@1, path: /on/settled}")
    read, is_valid, errors = reader.get, reader.is_valid, reader.errors
    assert isinstance(raw, Mapping)
    is_external = isinstance(raw.get("from"), Mapping)
    events: EventPattern | ExternalSource | None = read("from", parse_external_source, None) if is_external else None
    events = events or read("event", _parse_exact_event, None) or read("events", parse_pattern, None)
    path = read("path", validate_path_template if is_external else validate_path, "")
    is_stream = isinstance(events, ExternalSource) and bool(events.stream)
    mode = read("mode", parse_mode, SubscriptionMode.REPLAY if is_stream else SubscriptionMode.SHARED)
    header_filter = read("filter", parse_filter, _NO_FILTER)
    start = read("from", _parse_offset if is_external else parse_replay_start, None)
    method = read("method", parse_method if is_external else _reject_method, "POST")
    sends_replies = read("answers", parse_flag if is_external else _reject_external_option, True)
    celery = read("celery", parse_flag if is_external else _reject_external_option, False)
    dead_letters = read("deadLetters", _parse_dead_letters if is_external else _reject_dead_letters, None)
    parsed_name = read("name", validate_subscription_name, name)
    if name is not None and parsed_name != name:
        errors.append(("name", f"the name is {parsed_name!r} here and {name!r} in the address"))
    if raw.get("event") is not None and raw.get("events") is not None:
        errors.append(("events", "give event or events, not both"))
    elif events is None and is_valid("event") and is_valid("events") and is_valid("from"):
        errors.append(("event", "is required"))
    if not path and is_valid("path"):
        errors.append(("path", "is required"))
    if mode is SubscriptionMode.REPLAY and isinstance(events, EventPattern) and events.has_wildcard:
        errors.append(("events", "replay reads the log of one event: give its name without wildcards"))
    if start is not None and mode is not SubscriptionMode.REPLAY and is_valid("mode"):
        errors.append(("from", "needs mode: replay"))
    if isinstance(events, ExternalSource):
        errors += _validate_external(raw, events, mode, header_filter)
    if errors or events is None:
        raise MappingValidationError(errors)
    return Subscription(
        parsed_name or default_subscription_name(events),
        events,
        path,
        mode,
        header_filter,
        "first" if start is None else start,
        method,
        sends_replies,
        celery,
        dead_letters,
    )


def _validate_external(
    raw: Mapping[str, object],
    source: ExternalSource,
    mode: SubscriptionMode,
    header_filter: tuple[tuple[str, str], ...],
) -> Iterator[tuple[str, str]]:
    if raw.get("event") is not None or raw.get("events") is not None:
        yield "from", "a queue or an exchange stands in place of an event: leave the event out"
    if source.stream and mode is not SubscriptionMode.REPLAY:
        yield "mode", "a stream is replayed: leave the mode out"
    if source.stream and raw.get("celery"):
        yield "from", "Celery tasks cannot be read from a stream: remove celery"
    if raw.get("deadLetters") and raw.get("celery"):
        yield "deadLetters", "is not supported for Celery tasks: remove deadLetters"
    if raw.get("deadLetters") in _looping_destinations(source):
        yield "deadLetters", "dead messages would come to the app again and again: name another place, or a key"
    if not source.stream and mode not in (SubscriptionMode.SHARED, SubscriptionMode.ORDERED):
        yield "mode", "messages of a queue or an exchange are shared or ordered"
    if header_filter and source.queue:
        yield "filter", "the other messages of the queue would be lost: name an exchange and a key instead"


def _looping_destinations(source: ExternalSource) -> list[dict[str, str]]:
    """Values of deadLetters that are certain to lead back to the subscription itself."""
    if source.exchange:
        return [{"exchange": source.exchange}, {"exchange": source.exchange, "key": source.key}]
    return [{"queue": source.queue or source.stream}]


def parse_external_source(value: object) -> ExternalSource:
    """{queue: invoices}, {exchange: shop, key: "order.#"}, {stream: audit, offset: first}. Raises ValueError."""
    example = "{queue: invoices}, {exchange: shop, key: order.#} or {stream: audit, offset: first}"
    if not isinstance(value, Mapping):
        raise ValueError(f"give {example}")  # noqa: TRY004 - as for wrong values
    if set(value) not in ({"queue"}, {"exchange"}, {"exchange", "key"}, {"stream"}, {"stream", "offset"}):
        raise ValueError(f"give one of a queue, an exchange and a stream, as in {example}")
    fields = {key: name for key, name in value.items() if key != "offset"}
    if not all(isinstance(name, str) and 0 < len(name.encode("utf-8", "replace")) <= 255 for name in fields.values()):
        raise ValueError(f"names have 1 to 255 bytes, as in {example}")
    source = ExternalSource(**fields)
    for resource in (source.queue, source.exchange, source.stream):
        if resource.startswith(topology.NAME_PREFIX):
            raise ValueError(f"{resource[:80]} belongs to the mesh: subscribe to events")
    return source._replace(key=source.key or "#") if source.exchange else source


def _parse_dead_letters(value: object) -> ExternalSource:
    if not isinstance(value, Mapping) or set(value) not in ({"queue"}, {"exchange"}, {"exchange", "key"}):
        raise ValueError("give {exchange: dead}, {exchange: dead, key: invoices} or {queue: invoices.dead}")
    if any(str(value.get(kind, "")).startswith(topology.NAME_PREFIX) for kind in ("queue", "exchange")):
        raise ValueError("it belongs to the mesh, which keeps dead letters if you leave deadLetters out")
    return parse_external_source(value)._replace(key=value.get("key", ""))


def _reject_dead_letters(_: object) -> NoReturn:
    raise ValueError("is for messages of a queue or an exchange: the mesh keeps the dead letters of its events")


def _parse_offset(value: Mapping[str, object]) -> ReplayStart | None:
    return parse_replay_start(value["offset"]) if value.get("offset") is not None else None


def validate_path_template(value: object) -> str:
    return PathTemplate(validate_path(value)).text


def parse_subscriptions(raw: object) -> tuple[Subscription, ...]:
    """MESHQ_SUBSCRIBE (the short form, or a JSON list) or a YAML list. Raises ValueError with every fault."""
    entries: Iterable[object]
    if isinstance(raw, str):
        short_forms = (item.strip() for item in raw.split(",") if item.strip())
        entries = _parse_json_list(raw) if raw.lstrip().startswith("[") else short_forms
    elif isinstance(raw, list | tuple):
        entries = raw
    else:
        raise ValueError("give a list, or text such as settled:payments.settled@1=/on/settled")  # noqa: TRY004 - as for wrong values
    return parse_each(
        entries,
        _parse_entry,
        find_duplicates,
        lambda number, entry: f"{entry!r}: " if isinstance(entry, str) else f"entry {number}: ",
    )


def _parse_entry(entry: object) -> Subscription:
    return parse_short_form(entry) if isinstance(entry, str) else parse_subscription(entry)


def find_duplicates(subscriptions: Iterable[Subscription]) -> list[str]:
    """An error message for each name and each existing queue that occurs twice."""
    items = list(subscriptions)
    name_counts = Counter(subscription.name for subscription in items)
    queue_counts = Counter(subscription.external_queue for subscription in items if subscription.external_queue)
    return [
        *(
            f"{count} subscriptions are called {name!r}: give each a name of its own"
            for name, count in name_counts.items()
            if count > 1
        ),
        *(
            f"{count} subscriptions take messages of the queue {queue!r}: only one can get each message"
            for queue, count in queue_counts.items()
            if count > 1
        ),
    ]


def parse_short_form(text: str) -> Subscription:
    """`name:event@1=/path[:mode]`. Raises MappingValidationError."""
    head, equals, rest = text.partition("=")
    name, colon, events = head.partition(":")
    if not colon or not equals:
        raise MappingValidationError([("", "is not of the form name:event@1=/path[:mode]")])
    path, colon, mode = rest.rpartition(":")
    if not colon or "/" in mode:
        path, mode = rest, ""
    key = "events" if _has_wildcard(events) else "event"
    fields = {"name": name.strip(), key: events.strip(), "path": path.strip()}
    return parse_subscription(fields | ({"mode": mode.strip()} if mode else {}))


def _parse_json_list(text: str) -> list[object]:
    try:
        items = json.loads(text)
    except (ValueError, RecursionError) as error:
        raise ValueError(f"begins like a JSON list, but is not JSON: {error}") from error
    assert isinstance(items, list)  # JSON that begins with [ is a list
    return items


def validate_subscription_name(value: object) -> str:
    if not isinstance(value, str) or _NAME.fullmatch(value) is None:
        raise ValueError(
            f"{str(value)[:80]!r} is not a name: up to {MAX_NAME_LENGTH} lower-case letters, digits and hyphens, first and last no hyphen"
        )
    return value


def default_subscription_name(events: EventPattern | ExternalSource, *suffixes: str) -> str:
    """The default name of a subscription, always the same for the same events and `suffixes`."""
    if isinstance(events, ExternalSource):
        text = events.queue or events.stream or f"{events.exchange}-{events.key}"
        slug = re.sub("[^a-z0-9]+", "-", text.lower()).strip("-") or "from"
    else:
        wildcard_names = {"*": "any", "**": "all", "#": "all"}
        labels = [wildcard_names.get(label, label) for label in events.text.split(".")]
        text = slug = "-".join([*labels, f"v{events.major}", *suffixes])
    digest = f"-{crc32(text.encode()):08x}"
    return (
        slug
        if slug == text and len(slug) <= MAX_NAME_LENGTH
        else slug[: MAX_NAME_LENGTH - len(digest)].rstrip("-") + digest
    )


def _parse_exact_event(value: object) -> EventPattern:
    if not isinstance(value, str):
        raise ValueError("give an event such as payments.settled@1")  # noqa: TRY004 - as for wrong values
    if _has_wildcard(value):
        raise ValueError(f"{value[:130]!r} is a pattern: give it as events")
    return EventPattern(*parse_event(value))


def parse_pattern(value: object) -> EventPattern:
    """`payments.*`, `payments.#@2`. Raises ValueError."""
    if not isinstance(value, str):
        raise ValueError("give a pattern such as payments.*")  # noqa: TRY004 - as for wrong values
    text, at, major = value.partition("@")
    labels = text.split(".")
    is_valid = all(label == "*" or label in MULTI_LABEL_WILDCARDS or _LABEL.fullmatch(label) for label in labels)
    if not is_valid or len(text) > names.MAX_EVENT_NAME_LENGTH:
        raise InvalidNameError(
            f"{text[:130]!r} is not a pattern of events: dotted lower-case labels, * for any one, ** or # for any number of them, "
            f"at most {names.MAX_EVENT_NAME_LENGTH} characters"
        )
    return EventPattern(text, names.parse_major(major) if at else 1)


def _has_wildcard(text: str) -> bool:
    return "*" in text or "#" in text


def validate_path(value: object) -> str:
    if (
        not isinstance(value, str)
        or len(value) > MAX_PATH_LENGTH
        or not (value.isascii() and is_valid_path(value.encode()))
    ):
        raise ValueError(f"{str(value)[:80]!r} is not a path such as /on/settled")
    return value


def parse_mode(value: object) -> SubscriptionMode:
    try:
        return SubscriptionMode(value)
    except ValueError:
        choices = ", ".join(mode.value for mode in SubscriptionMode)
        raise ValueError(f"{str(value)[:40]!r} is not a mode; choose from {choices}") from None


def parse_method(value: object) -> str:
    if value not in METHODS:
        raise ValueError(f"{str(value)[:40]!r} is not a method for messages; choose from {', '.join(METHODS)}")
    return str(value)


def _reject_method(_: object) -> str:
    raise ValueError("an event always comes as a POST: leave the method out")


def _reject_external_option(_: object) -> NoReturn:
    raise ValueError("is for messages of a queue or an exchange: a mesh event is never a Celery task and gets no reply")


_NO_FILTER: tuple[tuple[str, str], ...] = ()


def parse_filter(value: object) -> tuple[tuple[str, str], ...]:
    if not isinstance(value, Mapping) or len(value) > MAX_FILTER_HEADERS:
        raise ValueError(f"give at most {MAX_FILTER_HEADERS} header names with the value that each must have")
    filters: dict[str, str] = {}
    for name, expected in value.items():
        lowered = str(name).lower()
        if not (lowered.isascii() and are_valid_header_names([lowered.encode()])):
            raise ValueError(f"{str(name)[:80]!r} is not the name of a header")
        if lowered.startswith("meshq-"):
            raise ValueError(f"{lowered} is not a header of the event: the sidecar adds it at delivery")
        if lowered in filters:
            raise ValueError(f"{lowered} is named twice")
        filters[lowered] = _filter_value(lowered, expected)
    return tuple(filters.items())


def _filter_value(name: str, value: object) -> str:
    if isinstance(value, bool):  # as CloudEvents writes one
        return str(value).lower()
    if isinstance(value, int):
        return str(value)
    if not isinstance(value, str) or any(character < " " for character in value):
        raise ValueError(f"{name}: give the value as text")
    return value.strip()


def parse_replay_start(value: object) -> ReplayStart:
    """ "first", "next", the number of a message, or a time."""
    if isinstance(value, datetime):
        return format_timestamp(value)
    if isinstance(value, int) and not isinstance(value, bool) and 0 <= value < 2**63:
        return value
    if value in ("first", "next"):
        return str(value)
    if isinstance(value, str):
        try:
            return format_timestamp(parse_timestamp(value))
        except ValueError:
            pass
    raise ValueError(
        f"{str(value)[:40]!r} is not a place in a log: first, next, the number of a message, or a time such as 2026-11-01T00:00:00Z"
    )
