"""RabbitMQ permissions (docs/architecture.md, "The broker") and Redis ACL rules for services. Each service has a user
with its name in the mesh's virtual host. tests/contract/broker/test_permissions.py checks every expression against real
brokers.

RabbitMQ checks twice (rabbitmq.com/docs/access-control, "How Permissions Work" and "Topic Authorisation"):

- **permissions**: three expressions over names of queues and exchanges. Declaring and deleting needs *configure*,
  publishing *write* on the exchange, consuming *read* on the queue, binding *write* on the queue and *read* on the
  exchange, a dead-letter exchange *read* on the queue and *write* on that exchange.
- **topic permissions**: two expressions over routing keys for each topic exchange, *write* for publishing and *read*
  for binding. An exchange without any is open, so every exchange that a service may use has them here.

An expression matches anywhere in a name unless it is anchored, so each begins with ^ and ends with $ or with the dot
after a prefix that only one service has.

In Redis there is one user for each service, and one for programs that look after the whole mesh (`meshq control`,
`meshq signals`, the command line). tests/contract/registry/test_redis_acl.py checks them against real servers. A service
writes its own records and reads those of all. The shared records of the mesh cannot be protected from it, because every
service writes them."""

import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from meshq.core.names import InvalidNameError, validate_event_name, validate_service_name
from meshq.core.protocol.topology import (
    CALLS_EXCHANGE,
    DEAD_LETTER_EXCHANGE,
    DELAY_EXCHANGE,
    DELAY_LEVELS,
    EVENTS_EXCHANGE,
    REPLIES_EXCHANGE,
    RETURN_EXCHANGE,
)
from meshq.core.subscriptions.model import ExternalSource

MATCH_NOTHING = "(?!)"
"""Matches nothing, not even an empty routing key."""

_SERVICE = "[a-z][a-z0-9-]*"
_LABEL = "[a-z0-9-]+"
_MAJOR = "v[0-9]+"
_WORK_SUFFIX = r"(work|key\.[0-9]+)"
_REPLY_SUFFIX = rf"({_LABEL}\.{_LABEL}|results)"


class TopicPermissions(NamedTuple):
    """Regular expressions for the routing keys of one topic exchange."""

    exchange: str
    write: str
    """Keys that the user may publish."""
    read: str
    """Keys that the user may bind."""


@dataclass(frozen=True, slots=True)
class UserPermissions:
    """The rights of one user in one virtual host. `configure`, `write` and `read` are regular expressions for names
    of queues and exchanges."""

    service: str
    configure: str
    write: str
    read: str
    topics: tuple[TopicPermissions, ...]


def build_permissions(
    service: str,
    *,
    may_call: Sequence[str] | None = None,
    called_by: Sequence[str] | None = None,
    may_publish: Sequence[str] | None = None,
    may_subscribe: Sequence[str] | None = None,
    logs: Sequence[str] = (),
    external_sources: Sequence[ExternalSource] = (),
    external_destinations: Sequence[ExternalSource] = (),
    replies_externally: bool = False,
) -> UserPermissions:
    """The least rights that `service` needs. None means all.

    may_call: the services that it may call, waited or durably. called_by: the services that may call it, and that it
    may therefore answer. Both always include the service itself. may_publish, may_subscribe: events, or patterns as in
    subscriptions (`payments.*`, `payments.#`); no subscription may be wider than its pattern here. logs: the events
    whose log it keeps (MESHQ_LOG_EVENTS). It may read the log of any event that it may subscribe to.

    For clients without meshq: takes: their queues, exchanges and streams that it may subscribe to. sends: their
    exchanges to which it may publish, each with a pattern of routing keys, and their queues. answers: whether it may
    answer such clients. RabbitMQ cannot limit this or `destinations` to some queues: the service may then publish to every
    queue by its name.

    Raises meshq.core.names.InvalidNameError."""
    service_name = validate_service_name(service)
    callees, callers = _services_regex(service_name, may_call), _services_regex(service_name, called_by)
    published = _events_regex(may_publish, _LABEL, _LABEL)
    subscribed = _events_regex(may_subscribe, r"([a-z0-9-]+|\*)", "[a-z0-9*#-]+")
    logged = _events_regex(logs, _LABEL, _LABEL)
    bound = f"({subscribed}|{logged})" if logs else subscribed

    own_queue = rf"meshq\.{service_name}\."
    log = rf"meshq\.log\.{logged}\.{_MAJOR}$" if logs else ""
    read_log = rf"meshq\.log\.{_events_regex(may_subscribe, _LABEL, _LABEL)}\.{_MAJOR}$"
    exchanges = r"meshq\.(calls|events|replies|dead|{})$"
    bits = rf"([01]\.){{{DELAY_LEVELS}}}"
    stars = rf"(\*\.){{{DELAY_LEVELS}}}"
    external_reads = _escape_names(
        external.queue or external.exchange or external.stream for external in external_sources
    )
    external_writes = _escape_names(external.exchange or "amq.default" for external in external_destinations)
    dead_letter_key = rf"^meshq\.{service_name}\.{_MAJOR}\.dead$"
    return UserPermissions(
        service_name,
        _match_prefix(own_queue, log),
        _match_prefix(
            own_queue, log, exchanges.format("delay"), r"amq\.default$" if replies_externally else "", *external_writes
        ),
        _match_prefix(own_queue, log, read_log, exchanges.format("return"), *external_reads),
        (
            TopicPermissions(
                CALLS_EXCHANGE,
                rf"^{callees}\.{_MAJOR}\.(call|{_WORK_SUFFIX})$",
                rf"^{service_name}\.{_MAJOR}\.(call|{_WORK_SUFFIX})$",
            ),
            TopicPermissions(
                EVENTS_EXCHANGE, rf"^{published}\.{_MAJOR}\.[0-9]+$", rf"^{bound}\.{_MAJOR}\.(\*|[0-9]+)$"
            ),
            TopicPermissions(REPLIES_EXCHANGE, rf"^{callers}\.{_REPLY_SUFFIX}$", rf"^{service_name}\.{_REPLY_SUFFIX}$"),
            TopicPermissions(DEAD_LETTER_EXCHANGE, dead_letter_key, dead_letter_key),
            TopicPermissions(
                DELAY_EXCHANGE,
                rf"^{bits}({own_queue}.+|meshq\.{callees}\.{_MAJOR}\.{_WORK_SUFFIX}|event\.{published}\.{_MAJOR}\.[0-9]+)$",
                MATCH_NOTHING,
            ),
            TopicPermissions(
                RETURN_EXCHANGE, MATCH_NOTHING, rf"^{stars}({own_queue}.+|event\.{bound}\.{_MAJOR}\.(\*|[0-9]+))$"
            ),
            *_external_topic_permissions(external_sources, external_destinations),
        ),
    )


def _external_topic_permissions(
    sources: Sequence[ExternalSource], destinations: Sequence[ExternalSource]
) -> Iterator[TopicPermissions]:
    """Topic permissions for the exchanges of others; RabbitMQ checks them only on topic exchanges. The right to read a
    queue also allows binding to an exchange of the same name, so each queue gets an entry that allows no binding."""
    names = [external.queue or external.exchange or external.stream for external in sources]
    names += [external.exchange for external in destinations if external.exchange]
    for name in dict.fromkeys(names):
        published = [
            _labels_regex(external.key.split("."), "[^.]*", "[^.]*")
            for external in destinations
            if external.exchange == name
        ]
        bound = [re.escape(external.key) for external in sources if external.exchange == name]
        yield TopicPermissions(name, _match_whole(published), _match_whole(bound))


def _match_whole(expressions: Sequence[str]) -> str:
    return f"^({'|'.join(expressions)})$" if expressions else MATCH_NOTHING


def _escape_names(names: Iterable[str]) -> list[str]:
    return [f"{re.escape(name)}$" for name in dict.fromkeys(names)]


def _match_prefix(*expressions: str) -> str:
    return f"^({'|'.join(filter(None, expressions))})"


def _services_regex(own_service: str, names: Sequence[str] | None) -> str:
    if names is None:
        return _SERVICE
    return f"({'|'.join(sorted({own_service, *map(validate_service_name, names)}))})"


def _events_regex(patterns: Sequence[str] | None, star_regex: str, hash_regex: str) -> str:
    """`star_regex` replaces a `*`, `more` each label of a `#`."""
    if patterns is None:
        return rf"{hash_regex}(\.{hash_regex})*"
    return (
        f"({'|'.join(_event_regex(pattern, star_regex, hash_regex) for pattern in sorted(set(patterns)))})"
        if patterns
        else MATCH_NOTHING
    )


def check_event_pattern(pattern: str) -> str:
    """Returns the event name or pattern. Raises InvalidNameError."""
    sample_name = ".".join("x" if label in ("*", "**", "#") else label for label in pattern.split("."))
    try:
        validate_event_name(sample_name)
    except InvalidNameError as error:
        raise InvalidNameError(
            f"{pattern[:130]!r} is neither an event nor a pattern of events such as payments.*"
        ) from error
    return pattern


def _event_regex(pattern: str, star_regex: str, hash_regex: str) -> str:
    return _labels_regex(
        ["#" if label == "**" else label for label in check_event_pattern(pattern).split(".")], star_regex, hash_regex
    )


def _labels_regex(labels: Sequence[str], star_regex: str, hash_regex: str) -> str:
    """An expression for a pattern of dotted words. `star_regex` and `more` as for `_events_regex`."""
    if labels == ["#"]:
        return rf"{hash_regex}(\.{hash_regex})*"
    regex = ""
    for label in labels:
        if label == "#":
            regex += rf"(\.{hash_regex})*" if regex else rf"({hash_regex}\.)*"
        else:
            dot = r"\." if regex and not regex.endswith(r"\.)*") else ""
            regex += dot + (star_regex if label == "*" else re.escape(label))
    return regex


REDIS_COMMANDS = (
    # sent by the adapters
    *("fcall", "fcall_ro", "xread", "xrevrange", "srandmember", "hmget", "ping", "role", "select"),
    # used by their Redis functions, which run with the caller's rights
    *("time", "info", "exists", "del", "pexpire"),
    *("get", "set"),
    *("hget", "hgetall", "hkeys", "hlen", "hexists", "hset", "hsetnx", "hdel", "hincrby"),
    *("sadd", "srem", "sismember"),
    *("zadd", "zrem", "zscore", "zcard", "zrange", "zrangebyscore", "zrangebylex"),
    *("xadd", "xrange"),
)
"""Without `info` a restart of Redis goes unnoticed, so instances may be given up before they can renew. Without `role`
the master that Sentinels name cannot be verified."""
SHARED_KEY_COMMANDS = (
    *("fcall", "xread", "xrevrange", "xadd", "xrange", "srandmember", "sismember", "sadd", "exists"),
    *("hmget", "hget", "hexists", "hset", "hsetnx", "hdel"),
)
"""A service's rights on the shared keys: it cannot remove other services from the list of services."""
FUNCTION_LOAD_COMMAND = "function|load"
"""This right allows any code in Redis."""
CLUSTER_COMMANDS = ("cluster|slots", "asking")
"""Only for a Redis Cluster."""


def service_acl_rules(mesh: str, service: str, *, cluster: bool = False) -> tuple[str, ...]:
    """The rules after `ACL SETUSER <name> on ><password>` for the sidecars of `service`. Raises InvalidNameError."""
    service_name, store = validate_service_name(service), f"~meshq:{mesh}"
    return _acl_rules(
        cluster,
        f"~mq:{{{mesh}:{service_name}}}:*",
        f"%R~mq:{{{mesh}:*",  # the instances and policies of all services
        f"~mq:{{{mesh}:*}}:callers",  # to register as a caller of other services
        f"({' '.join(f'+{command}' for command in SHARED_KEY_COMMANDS)} ~mq:{{{mesh}}}:*)",
        *(f"{store}:{kind}:{{{service_name}}}:*" for kind in ("once", "req", "result", "spent")),
        f"{store}:claim:*",  # other services' too, to cancel calls; finding a claim takes the call's id
        f"{store}:{{room}}:*",  # the bytes stored
        *(
            f"{store}:{kind}:meshq.{service_name}.*"
            for kind in ("lead:{replay", "offset:{replay", "offset:{began:replay")
        ),
        f"{store}:offset:{{attempts:meshq.{service_name}.*",
    )


def mesh_acl_rules(mesh: str, *, cluster: bool = False) -> tuple[str, ...]:
    """Like `service_acl_rules`, for programs that manage the whole mesh and load the Redis functions."""
    return _acl_rules(cluster, f"+{FUNCTION_LOAD_COMMAND}", f"~mq:{{{mesh}}}:*", f"~mq:{{{mesh}:*", f"~meshq:{mesh}:*")


def _acl_rules(cluster: bool, *extra_rules: str) -> tuple[str, ...]:
    commands = (*REDIS_COMMANDS, *CLUSTER_COMMANDS) if cluster else REDIS_COMMANDS
    return ("resetkeys", "resetchannels", "-@all", *(f"+{command}" for command in commands), *extra_rules)
