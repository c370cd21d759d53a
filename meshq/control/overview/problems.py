"""Derives the mesh's current problems from an overview, each with a description and a remedy.

A problem keeps its name while it lasts, so that its start can be tracked. Some problems count only after a while: a
starting instance is normal, but one that is still starting after half a minute is not.
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from meshq.control.overview.state import WORK, Overview
from meshq.core.names import BadName, parse_topic
from meshq.core.protocol.topology import LOST, subscription_of
from meshq.core.units import counted

BAD, WARNING = "bad", "warning"
"""Bad: messages wait, fail or cannot be sent now."""

OLD_SECONDS = 30.0
"""If a message waits longer than this despite consumers, the service is falling behind."""
MUCH, SOME = 0.1, 0.01
"""The shares of failed or late messages that make a problem BAD, and a WARNING."""
SLOWER = 5.0
"""A version is slow if it takes this many times as long as the fastest one..."""
SLOW_SECONDS = 0.1
"""...and at least this long."""


class MeshProblem(NamedTuple):
    name: str
    """Stable while the problem lasts."""
    severity: str
    what: str
    detail: str
    todo: str
    """What to do. Commands stand in `backquotes`."""
    service: str | None = None
    """The service whose dashboard page has the details; if None, the page of `topic` has them."""
    topic: str | None = None
    after: float = 0.0
    """Seconds that the problem must last before it counts."""


def find(overview: Overview) -> list[MeshProblem]:
    found = [problem for source in (_servers, _topics, _services, _calls) for problem in source(overview)]
    # "Messages wait and nothing takes them" says more than "no instance takes messages", so it replaces that problem.
    waited_for = {each.topic for each in found if each.name.startswith("nobody:")}
    return [each for each in found if not (each.name.startswith("idle:") and each.topic in waited_for)]


def _servers(overview: Overview) -> Iterator[MeshProblem]:
    mesh = overview["mesh"]["mesh"]
    broker, registry = mesh["broker"], mesh["registry"]
    if not (broker["publishing"] and broker["consuming"]):
        yield MeshProblem(
            "broker",
            BAD,
            "The broker cannot be reached from here.",
            _sentence(broker["fault"]),
            "Look whether RabbitMQ runs: `rabbitmqctl cluster_status`. If only this control API is cut off, the mesh goes on.",
        )
    if registry["stale"]:
        yield MeshProblem(
            "registry",
            BAD,
            "The registry does not answer.",
            _sentence(registry["fault"]),
            "Look whether Redis runs. Calls go on with what the sidecars know; what starts or stops now is not seen.",
        )
    if mesh["queueFigures"] != "ok" and broker["publishing"]:
        yield MeshProblem(
            "figures",
            WARNING,
            "Rates and ages of queues are not known.",
            _sentence(mesh["queueFigures"]),
            "Messages are not affected.",
        )


def _topics(overview: Overview) -> Iterator[MeshProblem]:
    for name, topic in overview["topics"].items():
        unconsumed: dict[object, list[Mapping[str, Any]]] = {}
        for queue in topic["queues"]:
            if queue["kind"] in WORK and queue["ready"] and queue["consumers"] == 0:
                unconsumed.setdefault(subscription_of(queue["queue"]) or queue["queue"], []).append(queue)
        for queues in unconsumed.values():
            yield _nobody(name, queues, overview)
        if topic["consumers"] and topic["waiting"] and (topic["oldestAgeSeconds"] or 0) > OLD_SECONDS:
            yield MeshProblem(
                f"behind:{name}",
                WARNING,
                f"{_called(name)} falls behind.",
                f"{counted(topic['waiting'], 'message')} wait{_s(topic['waiting'])}, the oldest for {_time(topic['oldestAgeSeconds'])}. "
                f"{_rate(topic['inRate'])} come and {_rate(topic['outRate'])} go a second.",
                f"Start more instances, or look why each takes long: `meshq scale explain {topic['service']}`.",
                topic=name,
            )
        if topic["dead"]:
            yield _dead(name, topic["dead"])


def _nobody(name: str, queues: list[Mapping[str, Any]], overview: Overview) -> MeshProblem:
    """`queues` is one queue, or several of one subscription."""
    many, problem = sum(each["ready"] for each in queues), f"nobody:{queues[0]['queue']}"
    age = max((each["oldestAgeSeconds"] for each in queues if each["oldestAgeSeconds"] is not None), default=None)
    of = subscription_of(queues[0]["queue"])
    service = parse_topic(name)[0] if of is None else of[0]  # the queue has no topic if its service is not registered
    known = overview["services"].get(service)
    versions = [] if known is None else [version for version in known["versions"] if version["topic"] == name]
    oldest = "" if age is None else f"The oldest waits for {_time(age)}."
    detail = f"{oldest} {_faults(versions)}".strip()
    if of is not None:
        leave = f"Start an instance that has it, or remove it: `meshq subscriptions remove {service} {of[1]}`."
        if known is not None and any(each["topic"] != name and each["states"] for each in known["versions"]):
            leave = f"If another version has it, send the events there with `meshq route set {service}`. {leave}"
        todo = _who_could(versions, leave)
        return MeshProblem(
            problem,
            WARNING if todo is leave else BAD,
            f"{counted(many, 'event')} wait{_s(many)} for the subscription {of[1]} of {_called(name) if versions else service}, which no instance "
            f"{'uses' if todo is leave else 'can take now'}.",
            detail,
            todo,
            topic=name,
        )
    return MeshProblem(
        problem,
        BAD,
        f"{counted(many, 'message')} wait{_s(many)} for {_called(name)}, and nothing takes {'it' if many == 1 else 'them'}.",
        detail,
        _who_could(versions, f"Start an instance of {service} {parse_topic(name)[1]}.x."),
        topic=name,
    )


def _faults(versions: Iterable[Mapping[str, Any]]) -> str:
    """Why instances of these versions are not ready, as the sidecars report it."""
    found = dict.fromkeys(fault for version in versions for fault in version.get("faults", ()))
    return _sentence(f"Not ready: {'; '.join(found)}") if found else ""


def _who_could(versions: Iterable[Mapping[str, Any]], otherwise: str) -> str:
    states = {state for version in versions for state in version["states"]}
    return next((todo for state, todo in _REMEDIES.items() if state in states), otherwise)


_REMEDIES = {
    "unhealthy": "Its app fails the health check: look at the app's log.",
    "paused": "Its instances are paused: the service's page in the dashboard, or `meshq resume ID`, ends an operator's pause.",
    "starting": "Its app has not answered a health check yet, or waits for another service: look at the app's log.",
    "draining": "Its instances are ending: start a new one.",
}
"""Instance state -> remedy, the most important first."""


def _dead(name: str, many: int) -> MeshProblem:
    if name == LOST:
        return MeshProblem(
            f"dead:{name}",
            WARNING,
            f"{counted(many, 'message')} found no queue.",
            "A queue was deleted while messages were on their way to it.",
            "Open them to see where they were to go; replay them to another address, or drop them.",
            topic=name,
        )
    return MeshProblem(
        f"dead:{name}",
        WARNING,
        f"{_called(name)} has {counted(many, 'dead letter')}.",
        "Each failed too often, or its app refused it.",
        f"See what the app said (`meshq dead show {name}`), and replay them when the cause is mended.",
        topic=name,
    )


def _services(overview: Overview) -> Iterator[MeshProblem]:
    for name, service in overview["services"].items():
        for version in service["versions"]:
            yield from _version(name, version)
        yield from _faulty(name, service)
        yield from _silent(name, service)
        yield from _slow(name, service)


def _version(name: str, version: Mapping[str, Any]) -> Iterator[MeshProblem]:
    called = f"{name} {version['version']}"
    states = {state: count for state, count in version["states"].items() if state not in ("suspect", "down")}
    lacks = next((state for state in _REMEDIES if state in states), "")
    if version["topic"] and lacks not in ("", "draining") and "ready" not in states:
        there = f"{', '.join(f'{count} {state}' for state, count in states.items())}."
        detail = f"{there} {_faults([version])}".rstrip()
        after = 30.0 if lacks == "starting" else 5.0
        what = f"No instance of {called} takes messages."
        yield MeshProblem(f"idle:{called}", BAD, what, detail, _REMEDIES[lacks], name, version["topic"], after)
    elif sick := states.get("unhealthy"):
        what = f"{counted(sick, 'instance')} of {called} {'is' if sick == 1 else 'are'} unhealthy."
        todo = _REMEDIES["unhealthy"]
        yield MeshProblem(f"unhealthy:{called}", WARNING, what, _faults([version]), todo, name, version["topic"], 5.0)
    failed = _share(version["failedRate"], version["rate"])
    if failed >= SOME:
        last = f"The last one failed with {', '.join(version['failures'])}. " if version.get("failures") else ""
        yield MeshProblem(
            f"fails:{called}",
            BAD if failed >= MUCH else WARNING,
            f"{called} fails at {_part(failed)} of its messages.",
            f"{last}Durable calls are tried again, and are dead letters once every attempt has failed.",
            f"`meshq tap {name} --status 5xx --payload` shows what the app answers to which message; its log says why.",
            topic=version["topic"],
        )


def _faulty(name: str, service: Mapping[str, Any]) -> Iterator[MeshProblem]:
    """Faults in instance metadata. A gateway reports those of its file and its ports; an app may report its own with
    `PATCH /v1/self`."""
    if faults := service.get("faults"):
        what, detail = f"{name} reports a fault.", " ".join(map(_sentence, faults))
        yield MeshProblem(f"faulty:{name}", WARNING, what, detail, "Its log says more.", service=name, after=10.0)


def _silent(name: str, service: Mapping[str, Any]) -> Iterator[MeshProblem]:
    silent = sum(version["states"].get(state, 0) for version in service["versions"] for state in ("suspect", "down"))
    if silent:
        yield MeshProblem(
            f"silent:{name}",
            WARNING,
            f"{counted(silent, 'instance')} of {name} {'is' if silent == 1 else 'are'} silent.",
            "The registry has heard nothing from there for more than 15 s.",
            "What you stopped yourself is forgotten after 10 min. Otherwise look at the instance's log and its node.",
            service=name,
        )


def _slow(name: str, service: Mapping[str, Any]) -> Iterator[MeshProblem]:
    """Compares the slowest version with the fastest."""
    known = [version for version in service["versions"] if version["seconds"] and version["rate"]]
    if len(known) < 2:
        return
    slow, quick = max(known, key=lambda v: v["seconds"]), min(known, key=lambda v: v["seconds"])
    if slow["seconds"] >= SLOW_SECONDS and slow["seconds"] >= SLOWER * quick["seconds"]:
        yield MeshProblem(
            f"slow:{name}",
            WARNING,
            f"{name} {slow['version']} is much slower than {quick['version']}.",
            f"A message takes {_time(slow['seconds'])}, and {_time(quick['seconds'])} with {quick['version']}.",
            f"Look at the app, or send fewer calls to it: `meshq route set {name} --weight …`.",
            service=name,
            topic=slow["topic"],
        )


def _calls(overview: Overview) -> Iterator[MeshProblem]:
    for name, call in overview["calls"].items():
        late = _share(call["lateRate"], call["rate"])
        if late >= SOME:
            yield MeshProblem(
                f"late:{name}",
                BAD if late >= MUCH else WARNING,
                f"{_part(late)} of the calls from {call['from']} to {_called(call['to'])} get no answer in time.",
                f"There are {_rate(call['rate'])} calls a second.",
                f"Look whether messages wait for {_called(call['to'])}, and how long its app takes.",
                topic=call["to"],
            )


def _share(some: float | None, whole: float | None) -> float:
    """0 if a rate is unknown, so that no problem is reported."""
    return some / whole if some and whole else 0.0


def _called(topic: str) -> str:
    """`orders.v2` -> `orders v2`."""
    try:
        name, major = parse_topic(topic)
    except BadName:
        return topic
    return f"{name} v{major}"


def _sentence(fault: str) -> str:
    return fault if fault.endswith((".", "?")) or not fault else f"{fault}."


def _s(number: int) -> str:
    """The ending of a verb whose subject is `number` things."""
    return "s" if number == 1 else ""


def _rate(rate: float | None) -> str:
    return "an unknown number" if rate is None else f"{rate:,.1f}" if rate < 10 else f"{rate:,.0f}"


def _part(share: float) -> str:
    return f"{max(1, round(100 * min(1.0, share)))} %"


def _time(seconds: float) -> str:
    if seconds < 1:
        return f"{max(1, round(seconds * 1000))} ms"
    for size, unit in ((86_400, "days"), (3600, "h"), (60, "min")):
        if seconds >= 2 * size:
            return f"{seconds / size:.0f} {unit}"
    return f"{seconds:.0f} s"
