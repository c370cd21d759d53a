"""RabbitMQ permissions and Redis ACL rules for services.

Each service has a RabbitMQ user of the same name in the mesh's virtual host (docs/internals/broker-topology.md).
tests/contract/broker/test_permissions.py checks every expression against real brokers.

RabbitMQ applies two checks (rabbitmq.com/docs/access-control, "How Permissions Work" and "Topic Authorisation"):

- **Permissions** are three regular expressions over queue and exchange names. Declaring and deleting need *configure*.
  Publishing needs *write* on the exchange, and consuming *read* on the queue. Binding needs *write* on the queue and
  *read* on the exchange. A dead-letter exchange needs *read* on the queue and *write* on that exchange.
- **Topic permissions** are two regular expressions over the routing keys of each topic exchange: *write* for publishing
  and *read* for binding. An exchange without topic permissions is unrestricted, so this module defines them for every
  exchange that a service may use.

An unanchored expression matches anywhere in a name. So each one begins with ^, and ends with $ or with the dot after a
prefix that is unique to one service.

Redis has one user per service, and one for the components that manage the whole mesh (`meshq control`, `meshq signals`
and the CLI). tests/contract/registry/test_redis_acl.py checks the rules against real servers. A service can write its
own records and read those of all services. The mesh-wide records cannot be protected from a service, because every
service writes them.
"""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from meshq.core.names import InvalidNameError, get_namespace, qualify_event, validate_event_name, validate_service_id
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

MATCH_NOTHING_REGEX = "(?!)"
"""A regular expression that matches nothing, not even an empty routing key."""

_SERVICE_REGEX = "[a-z][a-z0-9-]*"
_SERVICE_ID_REGEX = "[a-z][a-z0-9_-]*"
_LABEL_REGEX = "[a-z0-9-]+"
_BINDING_WILDCARD_REGEXES = r"([a-z0-9-]+|\*)", "[a-z0-9*#-]+"
"""What a binding key may have in place of `*` and `#`: a label, or a wildcard that is no wider."""
_MAJOR_VERSION_REGEX = "v[0-9]+"
_DURABLE_KEY_SUFFIX_REGEX = r"(work|key\.[0-9]+)"
_REPLY_KEY_SUFFIX_REGEX = rf"({_LABEL_REGEX}\.{_LABEL_REGEX}|results)"


class TopicPermissions(NamedTuple):
    """Regular expressions for the routing keys of one topic exchange."""

    exchange: str
    write: str
    """Routing keys with which the user may publish."""
    read: str
    """Routing keys with which the user may bind."""


@dataclass(frozen=True, slots=True)
class UserPermissions:
    """The permissions of one user in one virtual host.

    `configure`, `write` and `read` are regular expressions over queue and exchange names.
    """

    service: str
    configure: str
    write: str
    read: str
    topics: tuple[TopicPermissions, ...]


def build_permissions(
    service: str,
    *,
    may_call: Sequence[str] | None = None,
    may_not_call: Sequence[str] = (),
    called_by: Sequence[str] | None = None,
    may_publish: Sequence[str] | None = None,
    may_subscribe: Sequence[str] | None = None,
    shared_events: Mapping[str, Sequence[str]] | None = None,
    logged_events: Sequence[str] = (),
    external_sources: Sequence[ExternalSource] = (),
    external_destinations: Sequence[ExternalSource] = (),
    replies_externally: bool = False,
) -> UserPermissions:
    """Build the least-privilege RabbitMQ permissions for a service.

    Services are given by their identifiers, and events by their names within the service's namespace. A service without
    a namespace cannot call those that have one.

    Args:
        service: The service, whose identifier is also the user name.
        may_call: Services that it may call, by request-reply or durably, in addition to itself. None allows all.
        may_not_call: Services that it may not call, even if `may_call` allows them.
        called_by: Services that may call it, and to which it may therefore reply, in addition to itself. None allows
            all.
        may_publish: Event names or patterns (`payments.*`, `payments.#`) that it may publish. None allows all.
        may_subscribe: Event names or patterns that it may subscribe to, and whose event logs it may read. A
            subscription must not be wider than its pattern here. None allows all.
        shared_events: For each other namespace, the event names or patterns that it shares with this service's.
            `may_subscribe` applies to them too.
        logged_events: Events whose event log it maintains (MESHQ_LOG_EVENTS).
        external_sources: Queues, exchanges and streams of external AMQP clients that it may subscribe to.
        external_destinations: External exchanges, each with a routing key pattern, and external queues that it may
            publish to. RabbitMQ cannot restrict publishing to particular queues, so listing one queue allows all.
        replies_externally: Whether it may reply to external AMQP clients. This also allows publishing to any queue by
            name.

    Raises:
        InvalidNameError: A service name or event pattern is invalid.
    """
    service_name = validate_service_id(service)
    callee_regex = _services_regex(service_name, may_call)
    caller_regex = _services_regex(service_name, called_by)
    if excluded_callees := sorted(name for name in may_not_call if may_call is None or name in may_call):
        callee_regex = rf"(?!({'|'.join(map(re.escape, excluded_callees))})\.){callee_regex}"
    namespace = get_namespace(service)
    own_prefix_regex = re.escape(qualify_event(event="", namespace=namespace))
    readable_prefix_regex = build_namespace_regex(namespace, shared_events) if shared_events else own_prefix_regex
    publish_regex = own_prefix_regex + _events_regex(may_publish, _LABEL_REGEX, _LABEL_REGEX)
    subscribe_regex = readable_prefix_regex + _events_regex(may_subscribe, *_BINDING_WILDCARD_REGEXES)
    logged_event_regex = own_prefix_regex + _events_regex(logged_events, _LABEL_REGEX, _LABEL_REGEX)
    bind_regex = f"({subscribe_regex}|{logged_event_regex})" if logged_events else subscribe_regex

    own_queue_regex = rf"meshq\.{service_name}\."
    event_log_regex = rf"meshq\.log\.{logged_event_regex}\.{_MAJOR_VERSION_REGEX}$" if logged_events else ""
    readable_log_regex = (
        rf"meshq\.log\.{readable_prefix_regex}{_events_regex(may_subscribe, _LABEL_REGEX, _LABEL_REGEX)}"
        rf"\.{_MAJOR_VERSION_REGEX}$"
    )
    exchange_regex_template = r"meshq\.(calls|events|replies|dead|{})$"
    delay_bits_regex = rf"([01]\.){{{DELAY_LEVELS}}}"
    delay_wildcards_regex = rf"(\*\.){{{DELAY_LEVELS}}}"
    external_read_regexes = _escape_names(
        resource.queue or resource.exchange or resource.stream for resource in external_sources
    )
    external_write_regexes = _escape_names(resource.exchange or "amq.default" for resource in external_destinations)
    dead_letter_key_regex = rf"^meshq\.{service_name}\.({_MAJOR_VERSION_REGEX}\.(dead|unreported)|\*\.unreported)$"
    return UserPermissions(
        service_name,
        _prefix_match_regex(own_queue_regex, event_log_regex),
        _prefix_match_regex(
            own_queue_regex,
            event_log_regex,
            exchange_regex_template.format("delay"),
            r"amq\.default$" if replies_externally else "",
            *external_write_regexes,
        ),
        _prefix_match_regex(
            own_queue_regex,
            event_log_regex,
            readable_log_regex,
            exchange_regex_template.format("return"),
            *external_read_regexes,
        ),
        (
            TopicPermissions(
                CALLS_EXCHANGE,
                rf"^{callee_regex}\.{_MAJOR_VERSION_REGEX}\.(call|{_DURABLE_KEY_SUFFIX_REGEX})$",
                rf"^{service_name}\.{_MAJOR_VERSION_REGEX}\.(call|{_DURABLE_KEY_SUFFIX_REGEX})$",
            ),
            TopicPermissions(
                EVENTS_EXCHANGE,
                rf"^{publish_regex}\.{_MAJOR_VERSION_REGEX}\.[0-9]+$",
                rf"^{bind_regex}\.{_MAJOR_VERSION_REGEX}\.(\*|[0-9]+)$",
            ),
            TopicPermissions(
                REPLIES_EXCHANGE,
                rf"^{caller_regex}\.{_REPLY_KEY_SUFFIX_REGEX}$",
                rf"^{service_name}\.{_REPLY_KEY_SUFFIX_REGEX}$",
            ),
            TopicPermissions(DEAD_LETTER_EXCHANGE, dead_letter_key_regex, dead_letter_key_regex),
            TopicPermissions(
                DELAY_EXCHANGE,
                rf"^{delay_bits_regex}({own_queue_regex}.+|meshq\.{callee_regex}\.{_MAJOR_VERSION_REGEX}\.{_DURABLE_KEY_SUFFIX_REGEX}|event\.{publish_regex}\.{_MAJOR_VERSION_REGEX}\.[0-9]+)$",
                MATCH_NOTHING_REGEX,
            ),
            TopicPermissions(
                RETURN_EXCHANGE,
                MATCH_NOTHING_REGEX,
                rf"^{delay_wildcards_regex}({own_queue_regex}.+|event\.{bind_regex}\.{_MAJOR_VERSION_REGEX}\.(\*|[0-9]+))$",
            ),
            *_external_topic_permissions(external_sources, external_destinations),
        ),
    )


def _external_topic_permissions(
    sources: Sequence[ExternalSource], destinations: Sequence[ExternalSource]
) -> Iterator[TopicPermissions]:
    """Yield the topic permissions for external exchanges. RabbitMQ checks them only on topic exchanges.

    Read permission on a queue also allows binding to an exchange of the same name, so each queue gets an entry that
    denies all bindings.
    """
    names = [resource.queue or resource.exchange or resource.stream for resource in sources]
    names += [resource.exchange for resource in destinations if resource.exchange]
    for name in dict.fromkeys(names):
        publish_regexes = [
            _labels_regex(resource.key.split("."), "[^.]*", "[^.]*")
            for resource in destinations
            if resource.exchange == name
        ]
        bind_regexes = [re.escape(resource.key) for resource in sources if resource.exchange == name]
        yield TopicPermissions(name, _whole_match_regex(publish_regexes), _whole_match_regex(bind_regexes))


def _whole_match_regex(expressions: Sequence[str]) -> str:
    return f"^({'|'.join(expressions)})$" if expressions else MATCH_NOTHING_REGEX


def _escape_names(names: Iterable[str]) -> list[str]:
    return [f"{re.escape(name)}$" for name in dict.fromkeys(names)]


def _prefix_match_regex(*expressions: str) -> str:
    return f"^({'|'.join(filter(None, expressions))})"


def _services_regex(own_service: str, names: Sequence[str] | None) -> str:
    if names is None:
        return _SERVICE_ID_REGEX if get_namespace(own_service) else _SERVICE_REGEX
    return f"({'|'.join(sorted({own_service, *map(validate_service_id, names)}))})"


def build_namespace_regex(own_namespace: str, shared_events: Mapping[str, Sequence[str]]) -> str:
    """Build an expression for an event's namespace label, which matches only if the event is local or shared."""
    suffix_regex = rf"\.{_MAJOR_VERSION_REGEX}(\.(\*|[0-9]+))?$"  # of an event log's name, or a binding key
    shared_regexes = (
        rf"_{namespace}\.{_events_regex(patterns, *_BINDING_WILDCARD_REGEXES)}{suffix_regex}"
        for namespace, patterns in sorted(shared_events.items())
    )
    alternatives = "|".join((rf"_{own_namespace}\.", *shared_regexes))
    return rf"(?={alternatives})_{_LABEL_REGEX}\."


def _events_regex(patterns: Sequence[str] | None, star_regex: str, hash_regex: str) -> str:
    """Build a regular expression that matches any of the event patterns, or every event if `patterns` is None.

    Args:
        patterns: Event names or patterns, such as `payments.*`.
        star_regex: The expression that replaces a `*` wildcard.
        hash_regex: The expression for each dot-separated label that a `#` wildcard matches.
    """
    if patterns is None:
        return rf"{hash_regex}(\.{hash_regex})*"
    return (
        f"({'|'.join(_event_regex(pattern, star_regex, hash_regex) for pattern in sorted(set(patterns)))})"
        if patterns
        else MATCH_NOTHING_REGEX
    )


def check_event_pattern(pattern: str) -> str:
    """Return `pattern` if it is a valid event name or event pattern; otherwise raise InvalidNameError."""
    sample_name = ".".join("x" if label in ("*", "**", "#") else label for label in pattern.split("."))
    try:
        validate_event_name(sample_name)
    except InvalidNameError as error:
        raise InvalidNameError(
            f"{pattern[:130]!r} is neither an event name nor an event pattern such as payments.*"
        ) from error
    return pattern


def _event_regex(pattern: str, star_regex: str, hash_regex: str) -> str:
    return _labels_regex(
        ["#" if label == "**" else label for label in check_event_pattern(pattern).split(".")], star_regex, hash_regex
    )


def _labels_regex(labels: Sequence[str], star_regex: str, hash_regex: str) -> str:
    """Build a regular expression for the labels of one dotted pattern. See `_events_regex`."""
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
    *("fcall", "fcall_ro", "xread", "xrevrange", "srandmember", "hmget", "getrange", "ping", "role", "select"),
    # used by their Redis functions, which run with the caller's ACL
    *("time", "info", "exists", "del", "pexpire"),
    *("get", "mget", "set"),
    *("hget", "hgetall", "hkeys", "hlen", "hexists", "hset", "hsetnx", "hdel", "hincrby"),
    *("sadd", "srem", "sismember"),
    *("zadd", "zrem", "zscore", "zcard", "zrange", "zrangebyscore", "zrangebylex"),
    *("xadd", "xrange"),
)
"""The Redis commands that every meshq user needs.

Without `info`, a Redis restart goes undetected, so instances may be evicted before their next heartbeat. Without
`role`, the master reported by Sentinel cannot be verified.
"""
SHARED_KEY_COMMANDS = (
    *("fcall", "xread", "xrevrange", "xadd", "xrange", "srandmember", "sismember", "sadd", "exists"),
    *("hmget", "hget", "hexists", "hset", "hsetnx", "hdel"),
)
"""The Redis commands that a service may run on mesh-wide keys. None can remove a service from the registry."""
FUNCTION_LOAD_COMMAND = "function|load"
"""The Redis command that loads functions. A user who may run it can run arbitrary code in Redis."""
CLUSTER_COMMANDS = ("cluster|slots", "asking")
"""Additional commands needed on Redis Cluster."""


def service_acl_rules(mesh: str, service: str, *, cluster: bool = False) -> tuple[str, ...]:
    """Return the Redis ACL rules for a service's sidecars, as arguments for `ACL SETUSER <name> on ><password>`.

    Raises:
        InvalidNameError: The service name is invalid.
    """
    service_name = validate_service_id(service)
    store_key_prefix = f"~meshq:{mesh}"
    return _acl_rules(
        cluster,
        f"~mq:{{{mesh}:{service_name}}}:*",
        f"%R~mq:{{{mesh}:*",  # the instances and policies of all services
        f"~mq:{{{mesh}:*}}:callers",  # to register as a caller of other services
        f"({' '.join(f'+{command}' for command in SHARED_KEY_COMMANDS)} ~mq:{{{mesh}}}:*)",
        *(f"{store_key_prefix}:{kind}:{{{service_name}}}:*" for kind in ("dedup", "req", "result", "rate")),
        *(  # the jobs that the service has received or sent
            f"{store_key_prefix}:{kind}:{{{history}}}:*"
            for kind in ("job", "jobs")
            for history in (f"{service_name}/*", f"*/{service_name}")
        ),
        f"{store_key_prefix}:{{quota}}:*",  # storage quota usage
        *(
            f"{store_key_prefix}:{kind}:meshq.{service_name}.*"
            for kind in ("leader:{replay", "offset:{replay", "offset:{started:replay", "leader:{sweep", "offset:{sweep")
        ),
        f"{store_key_prefix}:leader:{{depths:meshq.{service_name}.*",
        f"{store_key_prefix}:offset:{{attempts:meshq.{service_name}.*",
    )


def mesh_acl_rules(mesh: str, *, cluster: bool = False) -> tuple[str, ...]:
    """Return the Redis ACL rules for components that manage the whole mesh and load the Redis functions."""
    return _acl_rules(cluster, f"+{FUNCTION_LOAD_COMMAND}", f"~mq:{{{mesh}}}:*", f"~mq:{{{mesh}:*", f"~meshq:{mesh}:*")


def _acl_rules(cluster: bool, *extra_rules: str) -> tuple[str, ...]:
    commands = (*REDIS_COMMANDS, *CLUSTER_COMMANDS) if cluster else REDIS_COMMANDS
    return ("resetkeys", "resetchannels", "-@all", *(f"+{command}" for command in commands), *extra_rules)
