"""Derives the mesh's current problems from an overview, each with a description and a remedy.

A problem keeps its name while it lasts, so that its start can be tracked. Some problems count only after a while: a
starting instance is normal, but one that is still starting after half a minute is not.
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from meshq.control.overview.state import WORK_QUEUE_KINDS, Overview
from meshq.core.names import InvalidNameError, parse_topic
from meshq.core.protocol.topology import LOST_QUEUE, parse_subscription_name
from meshq.core.units import pluralize

CRITICAL, WARNING = "bad", "warning"
"""Bad: messages wait, fail or cannot be sent now."""

MAX_BACKLOG_AGE_SECONDS = 30.0
"""If a message waits longer than this despite consumers, the service is falling behind."""
CRITICAL_FAILURE_RATIO, WARNING_FAILURE_RATIO = 0.1, 0.01
"""The shares of failed or late messages that make a problem BAD, and a WARNING."""
SLOW_VERSION_FACTOR = 5.0
"""A version is slow if it takes this many times as long as the fastest one..."""
SLOW_VERSION_MIN_SECONDS = 0.1
"""...and at least this long."""


class MeshProblem(NamedTuple):
    name: str
    """Stable while the problem lasts."""
    severity: str
    summary: str
    detail: str
    remedy: str
    """What to do. Commands stand in `backquotes`."""
    service: str | None = None
    """The service whose dashboard page has the details; if None, the page of `topic` has them."""
    topic: str | None = None
    after: float = 0.0
    """Seconds that the problem must last before it counts."""


def find_problems(overview: Overview) -> list[MeshProblem]:
    problems = [
        problem
        for finder in (_find_server_problems, _find_topic_problems, _find_service_problems, _find_call_problems)
        for problem in finder(overview)
    ]
    # "Messages wait and nothing takes them" says more than "no instance takes messages", so it replaces that problem.
    unconsumed_topics = {problem.topic for problem in problems if problem.name.startswith("no-consumers:")}
    return [
        problem
        for problem in problems
        if not (problem.name.startswith("not-ready:") and problem.topic in unconsumed_topics)
    ]


def _find_server_problems(overview: Overview) -> Iterator[MeshProblem]:
    mesh = overview["mesh"]["mesh"]
    broker, registry = mesh["broker"], mesh["registry"]
    if not (broker["publishing"] and broker["consuming"]):
        yield MeshProblem(
            "broker",
            CRITICAL,
            "The broker cannot be reached from here.",
            _as_sentence(broker["error"]),
            "Look whether RabbitMQ runs: `rabbitmqctl cluster_status`. If only this control API is cut off, the mesh goes on.",
        )
    if registry["stale"]:
        yield MeshProblem(
            "registry",
            CRITICAL,
            "The registry does not answer.",
            _as_sentence(registry["error"]),
            "Look whether Redis runs. Calls go on with what the sidecars know; what starts or stops now is not seen.",
        )
    if mesh["queueStats"] != "ok" and broker["publishing"]:
        yield MeshProblem(
            "queue-stats",
            WARNING,
            "Rates and ages of queues are not known.",
            _as_sentence(mesh["queueStats"]),
            "Messages are not affected.",
        )


def _find_topic_problems(overview: Overview) -> Iterator[MeshProblem]:
    for name, topic in overview["topics"].items():
        unconsumed: dict[object, list[Mapping[str, Any]]] = {}
        for queue in topic["queues"]:
            if queue["kind"] in WORK_QUEUE_KINDS and queue["ready"] and queue["consumers"] == 0:
                unconsumed.setdefault(parse_subscription_name(queue["queue"]) or queue["queue"], []).append(queue)
        for queues in unconsumed.values():
            yield _no_consumer_problem(name, queues, overview)
        if topic["consumers"] and topic["waiting"] and (topic["oldestAgeSeconds"] or 0) > MAX_BACKLOG_AGE_SECONDS:
            yield MeshProblem(
                f"backlog:{name}",
                WARNING,
                f"{_format_topic(name)} falls behind.",
                f"{pluralize(topic['waiting'], 'message')} wait{_verb_suffix(topic['waiting'])}, the oldest for {_format_duration(topic['oldestAgeSeconds'])}. "
                f"{_format_rate(topic['inRate'])} come and {_format_rate(topic['outRate'])} go a second.",
                f"Start more instances, or look why each takes long: `meshq scale explain {topic['service']}`.",
                topic=name,
            )
        if topic["dead"]:
            yield _dead_letter_problem(name, topic["dead"])


def _no_consumer_problem(name: str, queues: list[Mapping[str, Any]], overview: Overview) -> MeshProblem:
    """`queues` is one queue, or several of one subscription."""
    count, problem_name = sum(item["ready"] for item in queues), f"no-consumers:{queues[0]['queue']}"
    age = max((item["oldestAgeSeconds"] for item in queues if item["oldestAgeSeconds"] is not None), default=None)
    subscription = parse_subscription_name(queues[0]["queue"])
    service = (
        parse_topic(name)[0] if subscription is None else subscription[0]
    )  # the queue has no topic if its service is not registered
    record = overview["services"].get(service)
    versions = [] if record is None else [version for version in record["versions"] if version["topic"] == name]
    oldest = "" if age is None else f"The oldest waits for {_format_duration(age)}."
    detail = f"{oldest} {_describe_not_ready(versions)}".strip()
    if subscription is not None:
        default_remedy = (
            f"Start an instance that has it, or remove it: `meshq subscriptions remove {service} {subscription[1]}`."
        )
        if record is not None and any(item["topic"] != name and item["states"] for item in record["versions"]):
            default_remedy = (
                f"If another version has it, send the events there with `meshq route set {service}`. {default_remedy}"
            )
        remedy = _choose_remedy(versions, default_remedy)
        return MeshProblem(
            problem_name,
            WARNING if remedy is default_remedy else CRITICAL,
            f"{pluralize(count, 'event')} wait{_verb_suffix(count)} for the subscription {subscription[1]} of {_format_topic(name) if versions else service}, which no instance "
            f"{'uses' if remedy is default_remedy else 'can take now'}.",
            detail,
            remedy,
            topic=name,
        )
    return MeshProblem(
        problem_name,
        CRITICAL,
        f"{pluralize(count, 'message')} wait{_verb_suffix(count)} for {_format_topic(name)}, and nothing takes {'it' if count == 1 else 'them'}.",
        detail,
        _choose_remedy(versions, f"Start an instance of {service} {parse_topic(name)[1]}.x."),
        topic=name,
    )


def _describe_not_ready(versions: Iterable[Mapping[str, Any]]) -> str:
    """Why instances of these versions are not ready, as the sidecars report it."""
    reasons = dict.fromkeys(reason for version in versions for reason in version.get("notReadyReasons", ()))
    return _as_sentence(f"Not ready: {'; '.join(reasons)}") if reasons else ""


def _choose_remedy(versions: Iterable[Mapping[str, Any]], default: str) -> str:
    states = {state for version in versions for state in version["states"]}
    return next((remedy for state, remedy in _REMEDIES.items() if state in states), default)


_REMEDIES = {
    "unhealthy": "Its app fails the health check: look at the app's log.",
    "paused": "Its instances are paused: the service's page in the dashboard, or `meshq resume ID`, ends an operator's pause.",
    "starting": "Its app has not answered a health check yet, or waits for another service: look at the app's log.",
    "draining": "Its instances are ending: start a new one.",
}
"""Instance state -> remedy, the most important first."""


def _dead_letter_problem(name: str, count: int) -> MeshProblem:
    if name == LOST_QUEUE:
        return MeshProblem(
            f"dead:{name}",
            WARNING,
            f"{pluralize(count, 'message')} found no queue.",
            "A queue was deleted while messages were on their way to it.",
            "Open them to see where they were to go; replay them to another address, or drop them.",
            topic=name,
        )
    return MeshProblem(
        f"dead:{name}",
        WARNING,
        f"{_format_topic(name)} has {pluralize(count, 'dead letter')}.",
        "Each failed too often, or its app refused it.",
        f"See what the app said (`meshq dead show {name}`), and replay them when the cause is mended.",
        topic=name,
    )


def _find_service_problems(overview: Overview) -> Iterator[MeshProblem]:
    for name, service in overview["services"].items():
        for version in service["versions"]:
            yield from _find_version_problems(name, version)
        yield from _find_reported_errors(name, service)
        yield from _find_missed_heartbeats(name, service)
        yield from _find_slow_version(name, service)


def _find_version_problems(name: str, version: Mapping[str, Any]) -> Iterator[MeshProblem]:
    label = f"{name} {version['version']}"
    states = {state: count for state, count in version["states"].items() if state not in ("suspect", "down")}
    blocking_state = next((state for state in _REMEDIES if state in states), "")
    if version["topic"] and blocking_state not in ("", "draining") and "ready" not in states:
        state_counts = f"{', '.join(f'{count} {state}' for state, count in states.items())}."
        detail = f"{state_counts} {_describe_not_ready([version])}".rstrip()
        grace_seconds = 30.0 if blocking_state == "starting" else 5.0
        summary = f"No instance of {label} takes messages."
        yield MeshProblem(
            f"not-ready:{label}",
            CRITICAL,
            summary,
            detail,
            _REMEDIES[blocking_state],
            name,
            version["topic"],
            grace_seconds,
        )
    elif unhealthy := states.get("unhealthy"):
        summary = f"{pluralize(unhealthy, 'instance')} of {label} {'is' if unhealthy == 1 else 'are'} unhealthy."
        remedy = _REMEDIES["unhealthy"]
        yield MeshProblem(
            f"unhealthy:{label}", WARNING, summary, _describe_not_ready([version]), remedy, name, version["topic"], 5.0
        )
    failure_ratio = _ratio(version["failedRate"], version["rate"])
    if failure_ratio >= WARNING_FAILURE_RATIO:
        last_failure = f"The last one failed with {', '.join(version['failures'])}. " if version.get("failures") else ""
        yield MeshProblem(
            f"failures:{label}",
            CRITICAL if failure_ratio >= CRITICAL_FAILURE_RATIO else WARNING,
            f"{label} fails at {_format_percent(failure_ratio)} of its messages.",
            f"{last_failure}Durable calls are tried again, and are dead letters once every attempt has failed.",
            f"`meshq tap {name} --status 5xx --payload` shows what the app answers to which message; its log says why.",
            topic=version["topic"],
        )


def _find_reported_errors(name: str, service: Mapping[str, Any]) -> Iterator[MeshProblem]:
    """Faults in instance metadata. A gateway reports those of its file and its ports; an app may report its own with
    `PATCH /v1/self`."""
    if errors := service.get("errors"):
        summary, detail = f"{name} reports a fault.", " ".join(map(_as_sentence, errors))
        yield MeshProblem(f"error:{name}", WARNING, summary, detail, "Its log says more.", service=name, after=10.0)


def _find_missed_heartbeats(name: str, service: Mapping[str, Any]) -> Iterator[MeshProblem]:
    unresponsive = sum(
        version["states"].get(state, 0) for version in service["versions"] for state in ("suspect", "down")
    )
    if unresponsive:
        yield MeshProblem(
            f"heartbeats:{name}",
            WARNING,
            f"{pluralize(unresponsive, 'instance')} of {name} {'is' if unresponsive == 1 else 'are'} silent.",
            "The registry has heard nothing from there for more than 15 s.",
            "What you stopped yourself is forgotten after 10 min. Otherwise look at the instance's log and its node.",
            service=name,
        )


def _find_slow_version(name: str, service: Mapping[str, Any]) -> Iterator[MeshProblem]:
    """Compares the slowest version with the fastest."""
    measured = [version for version in service["versions"] if version["seconds"] and version["rate"]]
    if len(measured) < 2:
        return
    slowest, fastest = max(measured, key=lambda v: v["seconds"]), min(measured, key=lambda v: v["seconds"])
    if (
        slowest["seconds"] >= SLOW_VERSION_MIN_SECONDS
        and slowest["seconds"] >= SLOW_VERSION_FACTOR * fastest["seconds"]
    ):
        yield MeshProblem(
            f"slow:{name}",
            WARNING,
            f"{name} {slowest['version']} is much slower than {fastest['version']}.",
            f"A message takes {_format_duration(slowest['seconds'])}, and {_format_duration(fastest['seconds'])} with {fastest['version']}.",
            f"Look at the app, or send fewer calls to it: `meshq route set {name} --weight …`.",
            service=name,
            topic=slowest["topic"],
        )


def _find_call_problems(overview: Overview) -> Iterator[MeshProblem]:
    for name, call in overview["calls"].items():
        timeout_ratio = _ratio(call["timeoutRate"], call["rate"])
        if timeout_ratio >= WARNING_FAILURE_RATIO:
            yield MeshProblem(
                f"timeouts:{name}",
                CRITICAL if timeout_ratio >= CRITICAL_FAILURE_RATIO else WARNING,
                f"{_format_percent(timeout_ratio)} of the calls from {call['from']} to {_format_topic(call['to'])} get no answer in time.",
                f"There are {_format_rate(call['rate'])} calls a second.",
                f"Look whether messages wait for {_format_topic(call['to'])}, and how long its app takes.",
                topic=call["to"],
            )


def _ratio(part: float | None, total: float | None) -> float:
    """0 if a rate is unknown, so that no problem is reported."""
    return part / total if part and total else 0.0


def _format_topic(topic: str) -> str:
    """`orders.v2` -> `orders v2`."""
    try:
        name, major = parse_topic(topic)
    except InvalidNameError:
        return topic
    return f"{name} v{major}"


def _as_sentence(text: str) -> str:
    return text if text.endswith((".", "?")) or not text else f"{text}."


def _verb_suffix(number: int) -> str:
    """The ending of a verb whose subject is `number` things."""
    return "s" if number == 1 else ""


def _format_rate(rate: float | None) -> str:
    return "an unknown number" if rate is None else f"{rate:,.1f}" if rate < 10 else f"{rate:,.0f}"


def _format_percent(share: float) -> str:
    return f"{max(1, round(100 * min(1.0, share)))} %"


def _format_duration(seconds: float) -> str:
    if seconds < 1:
        return f"{max(1, round(seconds * 1000))} ms"
    for size, unit in ((86_400, "days"), (3600, "h"), (60, "min")):
        if seconds >= 2 * size:
            return f"{seconds / size:.0f} {unit}"
    return f"{seconds:.0f} s"
