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

from meshq.core.names import BadName, check_event, check_service
from meshq.core.protocol.topology import CALLS, DEAD, DELAY, DELAY_LEVELS, EVENTS, REPLIES, RETURN
from meshq.core.subscriptions.model import Existing

NOTHING = "(?!)"
"""Matches nothing, not even an empty routing key."""

_SERVICE = "[a-z][a-z0-9-]*"
_LABEL = "[a-z0-9-]+"
_MAJOR = "v[0-9]+"
_WORKED = r"(work|key\.[0-9]+)"
_ANSWERED = rf"({_LABEL}\.{_LABEL}|results)"


class TopicRights(NamedTuple):
    """Regular expressions for the routing keys of one topic exchange."""

    exchange: str
    write: str
    """Keys that the user may publish."""
    read: str
    """Keys that the user may bind."""


@dataclass(frozen=True, slots=True)
class Rights:
    """The rights of one user in one virtual host. `configure`, `write` and `read` are regular expressions for names
    of queues and exchanges."""

    service: str
    configure: str
    write: str
    read: str
    topics: tuple[TopicRights, ...]


def rights(
    service: str,
    *,
    may_call: Sequence[str] | None = None,
    called_by: Sequence[str] | None = None,
    may_publish: Sequence[str] | None = None,
    may_subscribe: Sequence[str] | None = None,
    logs: Sequence[str] = (),
    takes: Sequence[Existing] = (),
    sends: Sequence[Existing] = (),
    answers: bool = False,
) -> Rights:
    """The least rights that `service` needs. None means all.

    may_call: the services that it may call, waited or durably. called_by: the services that may call it, and that it
    may therefore answer. Both always include the service itself. may_publish, may_subscribe: events, or patterns as in
    subscriptions (`payments.*`, `payments.#`); no subscription may be wider than its pattern here. logs: the events
    whose log it keeps (MESHQ_LOG_EVENTS). It may read the log of any event that it may subscribe to.

    For clients without meshq: takes: their queues, exchanges and streams that it may subscribe to. sends: their
    exchanges to which it may publish, each with a pattern of routing keys, and their queues. answers: whether it may
    answer such clients. RabbitMQ cannot limit this or `sends` to some queues: the service may then publish to every
    queue by its name.

    Raises meshq.core.names.BadName."""
    own = check_service(service)
    called, callers = _services(own, may_call), _services(own, called_by)
    published = _events(may_publish, _LABEL, _LABEL)
    subscribed = _events(may_subscribe, r"([a-z0-9-]+|\*)", "[a-z0-9*#-]+")
    kept = _events(logs, _LABEL, _LABEL)
    bound = f"({subscribed}|{kept})" if logs else subscribed

    own_queue = rf"meshq\.{own}\."
    log = rf"meshq\.log\.{kept}\.{_MAJOR}$" if logs else ""
    read_log = rf"meshq\.log\.{_events(may_subscribe, _LABEL, _LABEL)}\.{_MAJOR}$"
    exchanges = r"meshq\.(calls|events|replies|dead|{})$"
    bits = rf"([01]\.){{{DELAY_LEVELS}}}"
    stars = rf"(\*\.){{{DELAY_LEVELS}}}"
    read_too = _exactly(each.queue or each.exchange or each.stream for each in takes)
    written = _exactly(each.exchange or "amq.default" for each in sends)
    dead = rf"^meshq\.{own}\.{_MAJOR}\.dead$"
    return Rights(
        own,
        _any_of(own_queue, log),
        _any_of(own_queue, log, exchanges.format("delay"), r"amq\.default$" if answers else "", *written),
        _any_of(own_queue, log, read_log, exchanges.format("return"), *read_too),
        (
            TopicRights(CALLS, rf"^{called}\.{_MAJOR}\.(call|{_WORKED})$", rf"^{own}\.{_MAJOR}\.(call|{_WORKED})$"),
            TopicRights(EVENTS, rf"^{published}\.{_MAJOR}\.[0-9]+$", rf"^{bound}\.{_MAJOR}\.(\*|[0-9]+)$"),
            TopicRights(REPLIES, rf"^{callers}\.{_ANSWERED}$", rf"^{own}\.{_ANSWERED}$"),
            TopicRights(DEAD, dead, dead),
            TopicRights(
                DELAY,
                rf"^{bits}({own_queue}.+|meshq\.{called}\.{_MAJOR}\.{_WORKED}|event\.{published}\.{_MAJOR}\.[0-9]+)$",
                NOTHING,
            ),
            TopicRights(RETURN, NOTHING, rf"^{stars}({own_queue}.+|event\.{bound}\.{_MAJOR}\.(\*|[0-9]+))$"),
            *_topics_of_others(takes, sends),
        ),
    )


def _topics_of_others(takes: Sequence[Existing], sends: Sequence[Existing]) -> Iterator[TopicRights]:
    """Topic permissions for the exchanges of others; RabbitMQ checks them only on topic exchanges. The right to read a
    queue also allows binding to an exchange of the same name, so each queue gets an entry that allows no binding."""
    names = [each.queue or each.exchange or each.stream for each in takes]
    names += [each.exchange for each in sends if each.exchange]
    for name in dict.fromkeys(names):
        published = [_words(each.key.split("."), "[^.]*", "[^.]*") for each in sends if each.exchange == name]
        bound = [re.escape(each.key) for each in takes if each.exchange == name]
        yield TopicRights(name, _one_of(published), _one_of(bound))


def _one_of(expressions: Sequence[str]) -> str:
    return f"^({'|'.join(expressions)})$" if expressions else NOTHING


def _exactly(names: Iterable[str]) -> list[str]:
    return [f"{re.escape(name)}$" for name in dict.fromkeys(names)]


def _any_of(*expressions: str) -> str:
    return f"^({'|'.join(filter(None, expressions))})"


def _services(own: str, names: Sequence[str] | None) -> str:
    if names is None:
        return _SERVICE
    return f"({'|'.join(sorted({own, *map(check_service, names)}))})"


def _events(patterns: Sequence[str] | None, one: str, more: str) -> str:
    """`one` replaces a `*`, `more` each label of a `#`."""
    if patterns is None:
        return rf"{more}(\.{more})*"
    return f"({'|'.join(_event(pattern, one, more) for pattern in sorted(set(patterns)))})" if patterns else NOTHING


def check_event_pattern(pattern: str) -> str:
    """Returns the event name or pattern. Raises BadName."""
    plain = ".".join("x" if label in ("*", "**", "#") else label for label in pattern.split("."))
    try:
        check_event(plain)
    except BadName as error:
        raise BadName(f"{pattern[:130]!r} is neither an event nor a pattern of events such as payments.*") from error
    return pattern


def _event(pattern: str, one: str, more: str) -> str:
    return _words(["#" if label == "**" else label for label in check_event_pattern(pattern).split(".")], one, more)


def _words(labels: Sequence[str], one: str, more: str) -> str:
    """An expression for a pattern of dotted words. `one` and `more` as for `_events`."""
    if labels == ["#"]:
        return rf"{more}(\.{more})*"
    found = ""
    for label in labels:
        if label == "#":
            found += rf"(\.{more})*" if found else rf"({more}\.)*"
        else:
            dot = r"\." if found and not found.endswith(r"\.)*") else ""
            found += dot + (one if label == "*" else re.escape(label))
    return found


COMMANDS = (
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
COMMON = (
    *("fcall", "xread", "xrevrange", "xadd", "xrange", "srandmember", "sismember", "sadd", "exists"),
    *("hmget", "hget", "hexists", "hset", "hsetnx", "hdel"),
)
"""A service's rights on the shared keys: it cannot remove other services from the list of services."""
LOADING = "function|load"
"""This right allows any code in Redis."""
CLUSTER_COMMANDS = ("cluster|slots", "asking")
"""Only for a Redis Cluster."""


def service_rules(mesh: str, service: str, *, cluster: bool = False) -> tuple[str, ...]:
    """The rules after `ACL SETUSER <name> on ><password>` for the sidecars of `service`. Raises BadName."""
    own, store = check_service(service), f"~meshq:{mesh}"
    return _rules(
        cluster,
        f"~mq:{{{mesh}:{own}}}:*",
        f"%R~mq:{{{mesh}:*",  # the instances and policies of all services
        f"~mq:{{{mesh}:*}}:callers",  # to register as a caller of other services
        f"({' '.join(f'+{command}' for command in COMMON)} ~mq:{{{mesh}}}:*)",
        *(f"{store}:{kind}:{{{own}}}:*" for kind in ("once", "req", "result", "spent")),
        f"{store}:claim:*",  # other services' too, to cancel calls; finding a claim takes the call's id
        f"{store}:{{room}}:*",  # the bytes stored
        *(f"{store}:{kind}:meshq.{own}.*" for kind in ("lead:{replay", "offset:{replay", "offset:{began:replay")),
        f"{store}:offset:{{attempts:meshq.{own}.*",
    )


def mesh_rules(mesh: str, *, cluster: bool = False) -> tuple[str, ...]:
    """Like `service_rules`, for programs that manage the whole mesh and load the Redis functions."""
    return _rules(cluster, f"+{LOADING}", f"~mq:{{{mesh}}}:*", f"~mq:{{{mesh}:*", f"~meshq:{mesh}:*")


def _rules(cluster: bool, *more: str) -> tuple[str, ...]:
    commands = (*COMMANDS, *CLUSTER_COMMANDS) if cluster else COMMANDS
    return ("resetkeys", "resetchannels", "-@all", *(f"+{command}" for command in commands), *more)
