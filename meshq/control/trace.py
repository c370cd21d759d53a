"""The path of one message: `GET /v1/trace/<id>`, for `meshq trace` and the dashboard.

The sources are every sidecar's journal (core/diagnostics/journal.py), the dead letters, and the broker's queue statistics.
`compose` merges them into one timeline, without I/O.
"""

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from types import NoneType
from typing import Any, NamedTuple

from meshq.control import SERVICE
from meshq.control.dead_letters.manager import DeadLetters
from meshq.control.dead_letters.views import LetterFilter, short_id
from meshq.control.errors import NotThere, Unreachable
from meshq.control.sidecar_client import AskHost, ask_all, has_fields, name_of, reachable
from meshq.core.diagnostics.journal import SHORTEST_ID, Journal, is_meant
from meshq.core.errors import Code, Refused, refuse
from meshq.core.protocol.dead_letters import LOST_TOPIC
from meshq.core.protocol.message import is_id
from meshq.core.registry.instances import Snapshot
from meshq.core.registry.views import timestamp
from meshq.core.units import counted
from meshq.interfaces import Clock

Step = dict[str, Any]
Rows = Sequence[Mapping[str, Any]]


class Answers(NamedTuple):
    steps: list[Step]
    silent: list[str]
    """The instances that did not answer."""


@dataclass(frozen=True, slots=True)
class Traces:
    """`journal` has what this process sent itself, `queues` returns the rows of `/v1/queues`."""

    ask: AskHost
    picture: Callable[[], Awaitable[Snapshot]]
    dead: Callable[[], DeadLetters]
    queues: Callable[[], Awaitable[Rows]]
    journal: Journal
    clock: Clock

    async def find(self, ident: str) -> dict[str, Any]:
        if not is_id(ident):
            raise refuse(Code.BAD_REQUEST, f"{ident[:80]!r} is not the id of a message, as Meshq-Message-Id has it")
        told = await self._told(ident)
        letters = await self._letters(ident, told)
        whole = {_whole(each["id"]) for each in (*told.steps, *letters)}
        if not whole:
            raise NotThere(_unknown(ident, told.silent))
        if ident not in whole and len(whole) > 1:
            raise refuse(Code.BAD_REQUEST, f"several messages have ids that begin with {ident}: give more of the id")
        found = ident if ident in whole else whole.pop()
        if found != ident:  # the store is asked by whole ids only
            told = await self._told(found)
        steps = [step for step in told.steps if _whole(step["id"]) == found]
        letters = [letter for letter in letters if _whole(letter["id"]) == found]
        try:
            queues = await self.queues()
        except Unreachable:
            queues = ()
        return {**compose(found, steps, letters, queues, self.clock.mesh_ms()), "silent": told.silent}

    async def _told(self, ident: str) -> Answers:
        """The steps that the sidecars and this process remember."""
        own = self.journal.steps(ident, self.clock.monotonic(), self.clock.mesh_ms())
        steps: list[Step] = [{**step, "by": SERVICE} for step in own]
        asked = reachable(await self.picture())
        answers, silent = await ask_all(self.ask, asked, f"/trace/{ident}"), []
        for who in map(name_of, asked):
            found = answers.get(who)
            if isinstance(found, list) and all(isinstance(step, dict) for step in found):
                steps += [{**step, "by": who} for step in found if _is_known(step) and is_meant(step["id"], ident)]
            else:
                silent.append(who)
        return Answers(steps, sorted(silent))

    async def _letters(self, ident: str, told: Answers) -> list[dict[str, Any]]:
        """The message's dead letters, from the topics that can have any."""
        sent = [step for step in told.steps if step["step"] == "sent"]
        if sent and not any(step["durable"] for step in sent):
            return []
        tried = sorted((step for step in told.steps if step["step"] in ("tried", "dead")), key=lambda step: step["at"])
        last = {step["topic"]: step.get("then") for step in tried}
        topics = [topic for topic, then in last.items() if then not in ("done", "answered")] if last else [None]
        found = []
        for topic in topics:
            try:
                found += (await self.dead().show(topic, LetterFilter(frozenset([ident])), False)).rows
            except Unreachable:
                told.silent.append("the broker, about dead letters")
                break
            except Refused as refused:
                if refused.problem.code not in NO_LETTERS:
                    raise
        return found


NO_LETTERS = (Code.UNKNOWN_SERVICE, Code.BAD_REQUEST)
"""The errors for a topic without a dead-letter queue, and for a malformed topic."""

_TEXT, _FIGURE, _FLAG = (str,), (int, float), (bool,)
_MAYBE_FIGURE, _MAYBE_TEXT, _CODE = (*_FIGURE, NoneType), (*_TEXT, NoneType), (int, str, NoneType)
_OF_TOPIC: dict[str, tuple[type, ...]] = {"id": _TEXT, "at": (int,), "topic": _TEXT}
_FIELDS: dict[str, dict[str, tuple[type, ...]]] = {
    "sent": {**_OF_TOPIC, "seconds": _FIGURE, "code": _TEXT, "request": _TEXT, "durable": _FLAG, "dueAt": _FIGURE},
    "tried": {
        **_OF_TOPIC,
        "seconds": _FIGURE,
        "attempt": _FIGURE,
        "replays": _FIGURE,
        "code": _CODE,
        "then": _TEXT,
        "again": _MAYBE_FIGURE,
        "sentAt": _MAYBE_FIGURE,
        "fetchedAt": _FIGURE,
    },
    "spooled": _OF_TOPIC,
    "repeated": {**_OF_TOPIC, "detail": _TEXT},
    "dead": {**_OF_TOPIC, "detail": _TEXT},
    "left": {**_OF_TOPIC, "detail": _TEXT},
    "result": {**_OF_TOPIC, "detail": _TEXT},
    "waited-for": _OF_TOPIC,
    "at-app": {**_OF_TOPIC, "attempt": _FIGURE},
    "fetched": _OF_TOPIC,
    "record": {"id": _TEXT, "at": (int,), "status": _TEXT, "code": _CODE, "reason": _MAYBE_TEXT},
}
"""Kind of step -> the fields that are read. Other kinds, from later versions of meshq, are ignored."""


def _is_known(step: Step) -> bool:
    fields = _FIELDS.get(str(step.get("step")), {})
    return bool(fields) and has_fields(step, fields)


def _whole(ident: str) -> str:
    """The id of the original message, if `ident` is the id of its callback."""
    return ident.removesuffix("-callback").removesuffix("-failed")


def _unknown(ident: str, silent: list[str]) -> str:
    short = f"; of an id give at least {SHORTEST_ID} characters" if len(ident) < SHORTEST_ID else ""
    unheard = f"; {counted(len(silent), 'instance')} did not answer" if silent else ""
    return (
        f"nobody knows a message {ident}: a sidecar remembers its last few thousand, the result of a durable call is kept for "
        f"an hour, and no dead letter has this id{short}{unheard}"
    )


_PAST = ("sent", "spooled", "result", "replayed", "waited", "repeated", "tried", "dead", "left")
"""The steps that record the past, in their order within one millisecond. Other steps describe the present."""
_STATES = ("dead", "failed", "running", "fetched", "retrying", "waiting", "done")
"""The most urgent first. An event has the most urgent state among its subscribers."""


class _End(NamedTuple):
    """The message's outcome at one service."""

    state: str
    text: str


class _Known(NamedTuple):
    id: str
    told: Sequence[Step]
    letters: Rows
    """Dead letters in full."""
    queues: Rows
    """The rows of `/v1/queues`."""
    now_ms: int

    @property
    def past(self) -> list[Step]:
        return sorted((step for step in self.told if step["step"] in _PAST), key=_place)

    @property
    def sent(self) -> Step | None:
        return next((step for step in self.told if step["step"] == "sent" and step["id"] == self.id), None)


def compose(ident: str, told: Sequence[Step], letters: Rows, queues: Rows, now_ms: int) -> dict[str, Any]:
    """The JSON of a trace. `state` is one of _STATES, and `now` describes it. `steps` are in order, each with a
    `text`."""
    known = _Known(ident, told, letters, queues, now_ms)
    sent, past = known.sent, known.past
    ends = sorted(_ends(known), key=lambda end: _STATES.index(end.state))
    request, topic = None, next((step["topic"] for step in told if step.get("topic")), None)
    if sent is not None:
        request, topic = sent["request"], sent["topic"]
    elif letters:
        request, topic = f"{letters[0].get('method') or ''} {letters[0]['path'] or ''}".strip(), letters[0]["topic"]
    return {
        "id": ident,
        "request": request or None,
        "topic": topic or None,
        "state": ends[0].state,
        "now": "; ".join(dict.fromkeys(end.text for end in ends)),
        "steps": [_shown(step, ident) for step in sorted([*past, *_waits(past, ident)], key=_place)],
    }


def _place(step: Step) -> tuple[bool, int, int]:
    """The sort key. `sent` always comes first, because the clocks of two machines may differ."""
    return step["step"] != "sent", step["at"], _PAST.index(step["step"])


def _shown(step: Step, ident: str) -> dict[str, Any]:
    seconds = step["seconds"] if has_fields(step, {"seconds": _FIGURE}) else None
    said: dict[str, Any] = {"at": timestamp(step["at"]), "seconds": seconds, "step": step["step"]}
    more: dict[str, Any] = {name: step[name] for name in ("topic", "attempt", "code", "then") if name in step}
    return {**said, "by": step["by"] or None, **more, "text": _text(step, ident)}


def _waits(past: Iterable[Step], ident: str) -> Iterable[Step]:
    """A `waited` step for each stay in a queue, until an instance gave the message to its app. Time spent as a dead
    letter does not count."""
    since: dict[str, tuple[int, int]] = {}
    """Topic -> the number of replays, and when the message re-entered the queue."""
    for step in past:
        if step["step"] == "replayed":
            since = {topic: (replays + 1, step["at"]) for topic, (replays, _) in since.items()}
        if step["step"] != "tried" or step["id"] != ident:
            continue
        topic, replays = step["topic"], step["replays"]
        first = step["fetchedAt"] if replays else step["sentAt"] or step["fetchedAt"]
        before, began = since.get(topic, (replays, first))
        if before != replays:
            began = step["fetchedAt"]
        began = min(began, step["at"])
        seconds = (step["at"] - began) / 1000
        yield {"id": ident, "step": "waited", "at": began, "seconds": seconds, "by": "", "topic": topic}
        # An attempt may fail within its first millisecond; the next wait must still sort after it.
        since[topic] = replays, max(step["at"] + 1, int(step["at"] + 1000 * step["seconds"]))


_THEN = {
    "again": "; tried again later",
    "dead": "; no further attempt",
    "put-back": "; back to its queue, without an attempt burnt",
    "refused": "; its caller was told that it failed",
}
_UNSTARTED = {
    "again": "not started here: the version that it asks for runs elsewhere",
    "put-back": "not started here: the version that it asks for runs elsewhere",
    "dead": "not started",
    "refused": "not started; its caller was told why",
    "expired": "not started, because its time was over",
}
_TEXTS = {
    "spooled": "kept in the sender's spool until the broker takes it",
    "result": "the result came back: {detail}",
    "replayed": "an operator replayed it",
    "waited": "waited in the queue",
    "repeated": "not handled again, because {detail}",
    "dead": "dead: {detail}",
    "left": "sent on to {detail}",
}


def _text(step: Step, ident: str) -> str:
    if step["step"] == "sent":
        return _of_sender(step)
    if step["step"] == "tried":
        return _of_attempt(step) if step["id"] == ident else _of_callback(step)
    return _TEXTS[step["step"]].format_map(step)


def _of_sender(step: Step) -> str:
    code, what = step["code"], step["request"] or "the event"
    if not step["topic"] or (step["durable"] and not code.isdigit() and code != "no-subscriber"):
        return f"{what} was refused: {code}"
    if not step["durable"]:
        return f"{what} was answered with {code}"
    return f"{what} was accepted" + (", but nobody subscribes to it" if code == "no-subscriber" else "")


def _of_attempt(step: Step) -> str:
    code, then = step["code"], step["then"]
    if code is None:
        return _UNSTARTED.get(then, "not started")
    replay = f" after replay {step['replays']}" if step["replays"] else ""
    said = f"the app answered {code}" if isinstance(code, int) else f"no answer of the app ({code})"
    return f"attempt {step['attempt']}{replay}: {said}{_THEN.get(then, '')}"


def _of_callback(step: Step) -> str:
    said = f"answered {step['code']}" if isinstance(step["code"], int) else "did not take it"
    return f"the result was posted to the app, which {said}{_THEN.get(step['then'], '')}"


def _ends(known: _Known) -> list[_End]:
    """The outcomes at each service; never empty."""
    last: dict[str, Step] = {}
    for step in known.past:
        if step["step"] in ("tried", "dead", "repeated", "left") and step["id"] == known.id:
            last[step["topic"]] = step
    here = {step["topic"]: step for step in known.told if step["step"] in ("at-app", "fetched")}
    dead = {letter["topic"] for letter in known.letters}
    ends = [_of_letter(known.id, letter) for letter in known.letters]
    ends += [_of_holder(step) for step in here.values()]
    ends += [_of_last(step, known) for topic, step in last.items() if topic not in here and topic not in dead]
    return ends or [_unseen(known)]


def _of_letter(ident: str, letter: Mapping[str, Any]) -> _End:
    which = f"{letter['topic'] or LOST_TOPIC} {short_id(ident)}"
    return _End(
        "dead",
        f"a dead letter ({letter['reason']}); `meshq dead show {which}` shows it, `meshq dead replay {which}` sends it again",
    )


def _of_holder(step: Step) -> _End:
    if step["step"] == "at-app":
        return _End("running", f"at the app of {step['by']}, attempt {step['attempt']}")
    return _End("fetched", f"{step['by']} has it and waits until its app has room")


def _of_last(step: Step, known: _Known) -> _End:
    """`step` is the message's last known step at this service."""
    then = step.get("then")
    if step["step"] == "left":
        return _End("done", f"out of the mesh's sight: it was sent on to {step['detail']}")
    if step["step"] == "dead" or then == "dead":
        return _End("done", f"its dead letter of {step['topic']} is gone: it was replayed or dropped")
    if step["step"] == "repeated" or then in ("done", "answered"):
        return _End("done", f"{step['by']} has handled it")
    if then == "again" and (step["again"] or 0) > known.now_ms:
        return _End("retrying", f"{step['topic']} gets it again at {timestamp(step['again'])}")
    if then in ("again", "put-back"):
        return _End("waiting", _in_queue(step["topic"], known))
    return _End("failed", f"{step['topic']} did not handle it, and its caller knows")


def _unseen(known: _Known) -> _End:
    """The outcome of a message that no instance is known to have had."""
    record = next((step for step in known.told if step["step"] == "record" and step["status"] != "pending"), None)
    if record is not None:
        why = record["reason"] or f"answered with {record['code']}"
        return _End("done" if record["status"] == "done" else "failed", f"the request is {record['status']}: {why}")
    sent = known.sent
    if sent is None:
        called = next((step["topic"] for step in known.told if step["step"] == "waited-for"), "")
        return _End("waiting", _in_queue(called, known) if called else "accepted; no instance is known to have had it")
    if not sent["durable"] or not sent["code"].isdigit():
        good = sent["code"] < "4" or sent["code"] == "no-subscriber"
        return _End("done" if good else "failed", _of_sender(sent))
    if sent["dueAt"] > known.now_ms:
        return _End("waiting", f"held back until {timestamp(sent['dueAt'])}, as its sender asked")
    return _End("waiting", _in_queue(sent["topic"], known))


def _in_queue(topic: str, known: _Known) -> str:
    """Describes the queues in which the message may wait, with the broker's figures."""
    durable = known.sent is None or known.sent["durable"]
    kinds = ("work", "key", "event") if durable else ("call",)
    own = [row for row in known.queues if row["topic"] == topic and row["kind"] in kinds]
    figures = [f"{row['queue']}: {_figure(row['ready'])} waiting, {_figure(row['consumers'])} consumers" for row in own]
    return f"in the queue of {topic}" + (f" ({'; '.join(figures)})" if figures else "")


def _figure(figure: int | None) -> str:
    return "unknown" if figure is None else str(figure)
