"""Derives the mesh's current problems from an overview, each with a description and a remedy.

A problem keeps the same name while it lasts, so that its start time can be tracked. Some problems are reported only
after a grace period: a starting instance is normal, but one that is still starting after 30 s is not.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from meshq.control.overview.state import WORK_QUEUE_KINDS, Overview
from meshq.core.diagnostics.findings import abbreviate_list
from meshq.core.names import InvalidNameError, parse_topic
from meshq.core.protocol.topology import LOST_QUEUE, parse_subscription_name
from meshq.core.units import pluralize

CRITICAL, WARNING = "bad", "warning"
"""The severity levels of a problem. Critical means that messages are stuck, are failing, or cannot be sent."""

MAX_BACKLOG_AGE_SECONDS = 30.0
"""A service is reported as falling behind if it has consumers and its oldest queued message is older than this."""
CRITICAL_FAILURE_RATIO, WARNING_FAILURE_RATIO = 0.1, 0.01
"""The fractions of failed or timed-out messages from which a critical problem and a warning are reported."""
SLOW_VERSION_FACTOR = 5.0
"""A version is reported as slow if its mean service time is at least this many times that of the fastest version."""
SLOW_VERSION_MIN_SECONDS = 0.1
"""A version with a lower mean service time than this is never reported as slow."""


class MeshProblem(NamedTuple):
    """A problem that the dashboard, `meshq top` and `meshq check` report."""

    name: str
    """An identifier that stays the same while the problem lasts."""
    severity: str
    summary: str
    detail: str
    remedy: str
    """The suggested action. Commands are enclosed in backticks."""
    service: str | None = None
    """The service whose dashboard page has the details, or None if they are on the page of `topic`."""
    topic: str | None = None
    after: float = 0.0
    """The grace period: how long the problem must last before it is reported, in seconds."""


def find_problems(overview: Overview) -> list[MeshProblem]:
    problems = [
        problem
        for finder in (_find_server_problems, _find_topic_problems, _find_service_problems, _find_call_problems)
        for problem in finder(overview)
    ]
    kinds = [(problem.name.partition(":")[0], problem.topic) for problem in problems]
    superseded_kinds = {(_SUPERSEDES.get(kind), topic) for kind, topic in kinds}
    # The backlog and the missing consumers of a paused version are intended, and its pause is reported instead.
    for name, service in overview["services"].items():
        for pause in service.get("pauses", ()):
            topics = _get_paused_topics(name, pause, overview)
            superseded_kinds |= {(kind, topic) for kind in ("no-consumers", "not-ready", "backlog") for topic in topics}
    return [problem for problem, kind in zip(problems, kinds, strict=True) if kind not in superseded_kinds]


_SUPERSEDES = {"no-consumers": "not-ready", "failures": "retrying"}
"""Maps a kind of problem to a less informative kind, which is then not reported for the same topic."""


def find_missing_data(overview: Overview) -> list[str]:
    """Return the values that `find_problems` needs but that are unknown, such as `the failure rate of orders 1.0.0`.

    The absence of problems means that the mesh is healthy only if this list is empty.
    """
    names_by_value = {
        "the failure rate": [
            f"{name} {version['version']}"
            for name, service in overview["services"].items()
            for version in service["versions"]
            if version["topic"] and version["states"].get("ready") and version["rate"] is None
        ],
        "the queue depth": [
            _format_topic(name)
            for name, topic in overview["topics"].items()
            if any(queue["ready"] is None for queue in topic["queues"])
        ],
    }
    return [f"{value} of {abbreviate_list(names)}" for value, names in names_by_value.items() if names]


def _find_server_problems(overview: Overview) -> Iterator[MeshProblem]:
    mesh = overview["mesh"]["mesh"]
    broker, registry = mesh["broker"], mesh["registry"]
    if not (broker["publishing"] and broker["consuming"]):
        yield MeshProblem(
            "broker",
            CRITICAL,
            "The broker is unreachable from the control API.",
            _as_sentence(broker["error"]),
            "Check that RabbitMQ is running: `rabbitmqctl cluster_status`. "
            "If only the control API is disconnected, the mesh keeps working.",
        )
    if registry["stale"]:
        yield MeshProblem(
            "registry",
            CRITICAL,
            "The registry is unavailable.",
            _as_sentence(registry["error"]),
            "Check that Redis is running. Calls continue with the sidecars' cached snapshots, "
            "but instances that start or stop now are not detected.",
        )
    if mesh["queueStats"] != "ok" and broker["publishing"]:
        yield MeshProblem(
            "queue-stats",
            WARNING,
            "The broker's queue statistics are unavailable.",
            _as_sentence(mesh["queueStats"]),
            "Messages are still delivered, but backlogs may go undetected, and autoscaling may lack its input.",
        )


def _find_topic_problems(overview: Overview) -> Iterator[MeshProblem]:
    for name, topic in overview["topics"].items():
        unconsumed_queues: dict[object, list[Mapping[str, Any]]] = {}
        for queue in topic["queues"]:
            if queue["kind"] in WORK_QUEUE_KINDS and queue["ready"] and queue["consumers"] == 0:
                unconsumed_queues.setdefault(parse_subscription_name(queue["queue"]) or queue["queue"], []).append(
                    queue
                )
        for queues in unconsumed_queues.values():
            yield _no_consumer_problem(name, queues, overview)
        if topic["consumers"] and topic["waiting"]:
            yield from _find_backlog(name, topic)
        if topic["retrying"] and topic["service"]:
            yield MeshProblem(
                f"retrying:{name}",
                WARNING,
                f"{_format_waiting(topic['retrying'], 'message')} for a retry at {_format_topic(name)}.",
                _describe_failures(topic["failures"]),
                _failure_remedy(topic["service"]),
                topic=name,
            )
        if topic["dead"]:
            yield _dead_letter_problem(name, topic["dead"])


def _find_backlog(name: str, topic: Mapping[str, Any]) -> Iterator[MeshProblem]:
    """Yield a problem if messages wait too long in the queues of a topic that has consumers."""
    if topic["oldestAgeSeconds"] is not None:
        wait_seconds, grace_seconds = topic["oldestAgeSeconds"], 0.0
        verb, wait_text = "is", "the oldest for about"
    elif topic["outRate"]:
        # RabbitMQ reports no age for a quorum queue. The rate lags behind a burst, hence the grace period.
        wait_seconds, grace_seconds = topic["waiting"] / topic["outRate"], MAX_BACKLOG_AGE_SECONDS
        verb, wait_text = "may be", "and delivering them at the current rate would take about"
    else:
        return
    if wait_seconds > MAX_BACKLOG_AGE_SECONDS:
        yield MeshProblem(
            f"backlog:{name}",
            WARNING,
            f"{_format_topic(name)} {verb} falling behind.",
            f"{_format_waiting(topic['waiting'], 'message')}, {wait_text} {_format_duration(wait_seconds)}. "
            f"Messages per second: {_format_rate(topic['inRate'])} in, {_format_rate(topic['outRate'])} out.",
            f"Start more instances, or find out why messages are slow: `meshq scale explain {topic['service']}`.",
            topic=name,
            after=grace_seconds,
        )


def _describe_failures(failures: Sequence[str]) -> str:
    latest_failure = f"The latest failure was {', '.join(failures)}. " if failures else ""
    return f"{latest_failure}Durable calls are dead-lettered if the app rejects them or every attempt fails."


def _failure_remedy(service: str) -> str:
    return f"Run `meshq tap {service} --failed --payload` to see the failing requests, and check the app's log."


def _no_consumer_problem(topic_name: str, queues: list[Mapping[str, Any]], overview: Overview) -> MeshProblem:
    """Return the problem for queued messages that have no consumer.

    `queues` holds either a single queue or all queues of one subscription.
    """
    message_count, problem_name = sum(item["ready"] for item in queues), f"no-consumers:{queues[0]['queue']}"
    ages = [item["oldestAgeSeconds"] for item in queues]
    subscription = parse_subscription_name(queues[0]["queue"])
    # A subscription's queue has no topic if its service is not registered.
    service = parse_topic(topic_name)[0] if subscription is None else subscription[0]
    record = overview["services"].get(service)
    versions = [] if record is None else [version for version in record["versions"] if version["topic"] == topic_name]
    oldest_age_text = "" if None in ages else f"The oldest has been waiting for about {_format_duration(max(ages))}."
    detail = f"{oldest_age_text} {_describe_not_ready(versions)}".strip()
    if subscription is not None:
        default_remedy = (
            "Start an instance with this subscription, or remove it: "
            f"`meshq subscriptions remove {service} {subscription[1]}`."
        )
        if record is not None and any(item["topic"] != topic_name and item["states"] for item in record["versions"]):
            default_remedy = (
                f"If another version subscribes, route the events to it with `meshq route set {service}`. "
                f"{default_remedy}"
            )
        remedy = _choose_remedy(versions, default_remedy)
        return MeshProblem(
            problem_name,
            WARNING if remedy is default_remedy else CRITICAL,
            f"{_format_waiting(message_count, 'event')} for the subscription {subscription[1]} of "
            f"{_format_topic(topic_name) if versions else service}, which no instance "
            f"{'uses' if remedy is default_remedy else 'can consume now'}.",
            detail,
            remedy,
            topic=topic_name,
        )
    return MeshProblem(
        problem_name,
        CRITICAL,
        f"{_format_waiting(message_count, 'message')} for {_format_topic(topic_name)}, which has no consumer.",
        detail,
        _choose_remedy(versions, f"Start an instance of {service} {parse_topic(topic_name)[1]}.x."),
        topic=topic_name,
    )


def _describe_not_ready(versions: Iterable[Mapping[str, Any]]) -> str:
    """Return the reasons that the sidecars of these versions report for not being ready, as a sentence."""
    reasons = dict.fromkeys(reason for version in versions for reason in version.get("notReadyReasons", ()))
    return _as_sentence(f"Not ready: {'; '.join(reasons)}") if reasons else ""


def _choose_remedy(versions: Iterable[Mapping[str, Any]], default_remedy: str) -> str:
    states = {state for version in versions for state in version["states"]}
    return next((remedy for state, remedy in _REMEDIES.items() if state in states), default_remedy)


_REMEDIES = {
    "unhealthy": "The app is failing its health check: see the app's log.",
    "paused": "The instances are paused: resume an operator's pause on the service's page or with `meshq resume ID`.",
    "starting": "The app has not passed a health check yet, or is waiting for another service: see the app's log.",
    "draining": "The instances are draining: start a new one.",
}
"""The suggested action for each state of a not-ready instance. If several states apply, the first is used."""


def _dead_letter_problem(topic_name: str, count: int) -> MeshProblem:
    if topic_name == LOST_QUEUE:
        return MeshProblem(
            f"dead:{topic_name}",
            WARNING,
            f"{pluralize(count, 'message')} could not be routed.",
            "No queue existed for their destination, for example because it was deleted while they were in transit.",
            "Inspect their intended destination, then replay them to another address, or drop them.",
            topic=topic_name,
        )
    return MeshProblem(
        f"dead:{topic_name}",
        WARNING,
        f"{_format_topic(topic_name)} has {pluralize(count, 'dead letter')}.",
        "Typical causes are a rejection by the app and too many failed attempts.",
        f"Inspect the app's responses (`meshq dead show {topic_name}`), fix the cause, and replay them.",
        topic=topic_name,
    )


def _find_service_problems(overview: Overview) -> Iterator[MeshProblem]:
    for name, service in overview["services"].items():
        for version in service["versions"]:
            yield from _find_version_problems(name, version)
            yield from _find_slow_failures(name, version, overview["topics"].get(version["topic"], {}))
        yield from (_pause_problem(name, pause, overview) for pause in service.get("pauses", ()))
        yield from _find_reported_errors(name, service)
        yield from _find_missed_heartbeats(name, service)
        yield from _find_slow_version(name, service)


def _get_paused_topics(service: str, pause: Mapping[str, Any], overview: Overview) -> list[str]:
    return [
        name
        for name, topic in overview["topics"].items()
        if topic["service"] == service and pause["address"] in (service, name.replace(".v", "@"))
    ]


def _pause_problem(service: str, pause: Mapping[str, Any], overview: Overview) -> MeshProblem:
    address = pause["address"]
    counts = [overview["topics"][topic]["waiting"] for topic in _get_paused_topics(service, pause, overview)]
    sentences = (
        pause["reason"] and f"Reason: {pause['reason']}",
        f"The pause ends at {pause['until']}" if pause["until"] else "The pause has no time limit",
        "" if None in counts else _format_waiting(sum(counts), "message"),
    )
    return MeshProblem(
        f"paused:{address}",
        WARNING,
        f"{address} is paused by an operator.",
        " ".join(map(_as_sentence, filter(None, sentences))),
        f"Resume it on the service's page or with `meshq resume {address}`.",
        service,
    )


def _find_version_problems(service_name: str, version: Mapping[str, Any]) -> Iterator[MeshProblem]:
    label = f"{service_name} {version['version']}"
    states = {state: count for state, count in version["states"].items() if state not in ("suspect", "down")}
    blocking_state = next((state for state in _REMEDIES if state in states), "")
    if version["topic"] and blocking_state not in ("", "draining") and "ready" not in states:
        state_counts = f"{', '.join(f'{count} {state}' for state, count in states.items())}."
        detail = f"{state_counts} {_describe_not_ready([version])}".rstrip()
        grace_seconds = 30.0 if blocking_state == "starting" else 5.0
        summary = f"No instance of {label} is ready."
        yield MeshProblem(
            f"not-ready:{label}",
            CRITICAL,
            summary,
            detail,
            _REMEDIES[blocking_state],
            service_name,
            version["topic"],
            grace_seconds,
        )
    elif unhealthy_count := states.get("unhealthy"):
        summary = (
            f"{pluralize(unhealthy_count, 'instance')} of {label} {'is' if unhealthy_count == 1 else 'are'} unhealthy."
        )
        remedy = _REMEDIES["unhealthy"]
        yield MeshProblem(
            f"unhealthy:{label}",
            WARNING,
            summary,
            _describe_not_ready([version]),
            remedy,
            service_name,
            version["topic"],
            5.0,
        )
    failure_ratio = _ratio(version["failedRate"], version["rate"])
    if failure_ratio >= WARNING_FAILURE_RATIO:
        yield MeshProblem(
            f"failures:{label}",
            CRITICAL if failure_ratio >= CRITICAL_FAILURE_RATIO else WARNING,
            f"{label} is failing {_format_percent(failure_ratio)} of its messages.",
            _describe_failures(version.get("failures", ())),
            _failure_remedy(service_name),
            topic=version["topic"],
        )


def _find_slow_failures(
    service_name: str, version: Mapping[str, Any], topic: Mapping[str, Any]
) -> Iterator[MeshProblem]:
    """Yield a problem for a busy version whose jobs are too slow to have a failure rate, if its last one failed."""
    if version.get("lastAttemptFailures") and not version["rate"] and (topic.get("inFlight") or topic.get("waiting")):
        label = f"{service_name} {version['version']}"
        yield MeshProblem(
            f"failures:{label}",
            WARNING,
            f"The last attempt on an instance of {label} failed, and none has finished in the past minute.",
            _describe_failures(version["lastAttemptFailures"]),
            _failure_remedy(service_name),
            topic=version["topic"],
        )


def _find_reported_errors(name: str, service: Mapping[str, Any]) -> Iterator[MeshProblem]:
    """Yield a problem for the errors that the service's instances report in their metadata.

    A gateway reports errors in its configuration file and its ports. An app can report its own with `PATCH /v1/self`.
    """
    if errors := service.get("errors"):
        summary, detail = f"{name} reports an error.", " ".join(map(_as_sentence, errors))
        yield MeshProblem(f"error:{name}", WARNING, summary, detail, "See its log.", service=name, after=10.0)


def _find_missed_heartbeats(name: str, service: Mapping[str, Any]) -> Iterator[MeshProblem]:
    unresponsive_count = sum(
        version["states"].get(state, 0) for version in service["versions"] for state in ("suspect", "down")
    )
    if unresponsive_count:
        yield MeshProblem(
            f"heartbeats:{name}",
            WARNING,
            f"{pluralize(unresponsive_count, 'instance')} of {name} stopped sending heartbeats.",
            "The registry has received no heartbeat for more than 15 s.",
            "If you stopped the instance, its entry expires after 10 min. Otherwise check its log and its node.",
            service=name,
        )


def _find_slow_version(name: str, service: Mapping[str, Any]) -> Iterator[MeshProblem]:
    """Yield a problem if the service's slowest version is much slower than its fastest."""
    measured_versions = [version for version in service["versions"] if version["seconds"] and version["rate"]]
    if len(measured_versions) < 2:
        return
    slowest_version, fastest_version = (
        max(measured_versions, key=lambda v: v["seconds"]),
        min(measured_versions, key=lambda v: v["seconds"]),
    )
    if (
        slowest_version["seconds"] >= SLOW_VERSION_MIN_SECONDS
        and slowest_version["seconds"] >= SLOW_VERSION_FACTOR * fastest_version["seconds"]
    ):
        yield MeshProblem(
            f"slow:{name}",
            WARNING,
            f"{name} {slowest_version['version']} is much slower than {fastest_version['version']}.",
            f"A message takes about {_format_duration(slowest_version['seconds'])}, "
            f"compared with {_format_duration(fastest_version['seconds'])} on {fastest_version['version']}.",
            f"Investigate the app, or send fewer calls to it: `meshq route set {name} --weight …`.",
            service=name,
            topic=slowest_version["topic"],
        )


def _find_call_problems(overview: Overview) -> Iterator[MeshProblem]:
    for name, call in overview["calls"].items():
        timeout_ratio = _ratio(call["timeoutRate"], call["rate"])
        if timeout_ratio >= WARNING_FAILURE_RATIO:
            yield MeshProblem(
                f"timeouts:{name}",
                CRITICAL if timeout_ratio >= CRITICAL_FAILURE_RATIO else WARNING,
                f"{_format_percent(timeout_ratio)} of the calls from {call['from']} to "
                f"{_format_topic(call['to'])} time out.",
                f"There are {_format_rate(call['rate'])} calls per second.",
                f"Check the backlog of {_format_topic(call['to'])} and its app's response time.",
                topic=call["to"],
            )


def _ratio(part: float | None, total: float | None) -> float:
    """Return `part / total`, at most 1. An unknown `part` gives 0, and `find_missing_data` reports it."""
    return part / max(part, total or 0.0) if part else 0.0


def _format_topic(topic: str) -> str:
    """Format a topic for display: `orders.v2` becomes `orders v2`."""
    try:
        name, major = parse_topic(topic)
    except InvalidNameError:
        return topic
    return f"{name} v{major}"


def _as_sentence(text: str) -> str:
    return text if text.endswith((".", "?")) or not text else f"{text}."


def _format_waiting(count: int, noun: str) -> str:
    """Return text such as `1 message is waiting` or `2 messages are waiting`."""
    return f"{pluralize(count, noun)} {'is' if count == 1 else 'are'} waiting"


def _format_rate(rate: float | None) -> str:
    return "unknown" if rate is None else f"{rate:,.1f}" if rate < 10 else f"{rate:,.0f}"


def _format_percent(share: float) -> str:
    return f"{max(1, round(100 * share))} %"


def _format_duration(seconds: float) -> str:
    if seconds < 1:
        return f"{max(1, round(seconds * 1000))} ms"
    for size, unit in ((86_400, "days"), (3600, "h"), (60, "min")):
        if seconds >= 2 * size:
            return f"{seconds / size:.0f} {unit}"
    return f"{seconds:.0f} s"
