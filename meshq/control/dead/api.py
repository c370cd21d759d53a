"""Dead letters in the control API. The topic `lost` has the messages that found no queue."""

from typing import Any
from urllib.parse import parse_qs, unquote

from meshq.control import bodies
from meshq.control.dead.letters import DeadLetters
from meshq.control.dead.replay import is_external_queue
from meshq.control.dead.views import LetterFilter, parse_since, too_short
from meshq.core.call import address_of
from meshq.core.errors import Code, refuse, refusing
from meshq.core.http import READS, HttpRequest, HttpResponse, as_json, method_not_allowed, no_such_path, problem

PREFIX = "/v1/dead"
PATHS = "here are /v1/dead, /v1/dead/<topic>, /v1/dead/<topic>/<id> and /v1/dead/<topic>/{replay,return,drop}"
USUAL_LIMIT = 100
MOST_IDS = 1000
MORE = b"Meshq-More"

_OF_DROP = {"ids": list, "reason": str, "since": str, "limit": int, "all": bool, "dryRun": bool}
_ACTIONS = {"replay": {**_OF_DROP, "to": str, "force": bool}, "return": {**_OF_DROP, "queue": str}, "drop": _OF_DROP}


async def answer(dead: DeadLetters, request: HttpRequest, now_ms: int) -> HttpResponse:
    """`now_ms` is mesh time, the clock that dates the letters."""
    path, _, query_text = request.target.decode("latin-1").partition("?")
    query = parse_qs(query_text, keep_blank_values=True)
    parts = [unquote(part) for part in path.removeprefix(PREFIX).split("/")[1:]]
    if not all(parts) or len(parts) > 2:
        return no_such_path(PATHS)
    if len(parts) == 2 and (what := parts[1]) in _ACTIONS:
        if request.method != b"POST":
            return method_not_allowed(b"POST", f"send POST to {what} dead letters")
        return await _change(dead, parts[0], what, request, now_ms)
    if request.method not in READS:
        return method_not_allowed(b"GET, HEAD", "to change something, POST to .../replay, .../return or .../drop")
    if len(parts) == 2:
        return await _show(dead, parts[0], parts[1], query)
    return await _list(dead, {**query, "topic": parts} if parts else query, now_ms)


async def _list(dead: DeadLetters, query: dict[str, list[str]], now_ms: int) -> HttpResponse:
    known = {"topic", "id", "reason", "since", "limit", "full", "all"}
    if unknown := sorted(query.keys() - known):
        raise refuse(Code.BAD_REQUEST, f"{unknown[0][:40]!r} is not one of {', '.join(sorted(known))}")
    last = {name: values[-1] for name, values in query.items()}
    wanted = LetterFilter(
        frozenset(query.get("id", [])),
        last.get("reason", ""),
        _since(last.get("since"), now_ms),
        _limit(last.get("limit", str(USUAL_LIMIT))),
    )
    topic = last.get("topic")
    whole = bodies.read_flag(last, "all")
    if bodies.read_flag(last, "full"):
        found = await dead.show(topic, wanted, whole)
    else:
        found = await dead.rows(topic, wanted)
    response = as_json(found.rows)
    response.headers.append((MORE, b"%d" % found.more))
    return response


async def _show(dead: DeadLetters, topic: str, ident: str, query: dict[str, list[str]]) -> HttpResponse:
    whole = bodies.read_flag({name: values[-1] for name, values in query.items()}, "all")
    found = await dead.show(topic, LetterFilter(frozenset([ident])), whole)
    if not found.rows:
        more = f"; {found.more} more were not read" if found.more else ""
        return problem(
            404, "No such dead letter", f"{topic} has no dead letter {ident[:80]!r}{too_short([ident])}{more}"
        )
    first, *others = found.rows
    return as_json({**first, "copies": 1 + len(others)})


async def _change(dead: DeadLetters, topic: str, what: str, request: HttpRequest, now_ms: int) -> HttpResponse:
    said = bodies.read_map(request, _ACTIONS[what])
    to = None if said.get("to") is None else address_of(said["to"])
    dry_run, wanted = bool(said.get("dryRun")), _wanted(said, now_ms)
    if what == "replay":
        changed = await dead.replay(topic, wanted, to, dry_run=dry_run, force=bool(said.get("force")))
    elif what == "return":
        queue = said.get("queue")
        if queue is not None and not is_external_queue(queue):
            raise refuse(Code.BAD_REQUEST, "queue: give a name of 1 to 255 bytes that does not begin with `meshq.`")
        changed = await dead.return_to_queue(topic, wanted, queue or "", dry_run=dry_run)
    else:
        changed = await dead.drop(topic, wanted, dry_run=dry_run)
    kept = sum(letter["outcome"] == "kept" for letter in changed.letters)
    return as_json(
        {
            "dryRun": dry_run,
            "done": len(changed.letters) - kept,
            "kept": kept,
            "more": changed.more,
            "missing": changed.missing,
            "fault": changed.fault or None,
            "letters": changed.letters,
        }
    )


def _wanted(said: dict[str, Any], now_ms: int) -> LetterFilter:
    ids = said.get("ids") or []
    if len(ids) > MOST_IDS:
        raise refuse(Code.BAD_REQUEST, f"ids: give at most {MOST_IDS} at once")
    limit = None if said.get("limit") is None else _limit(str(said["limit"]))
    wanted = LetterFilter(frozenset(ids), said.get("reason") or "", _since(said.get("since"), now_ms), limit)
    if wanted.everything and not said.get("all"):
        raise refuse(
            Code.BAD_REQUEST, 'choose dead letters by "ids", "reason" or "since", or take all with "all": true'
        )
    return wanted


def _since(text: str | None, now_ms: int) -> int | None:
    with refusing(Code.BAD_REQUEST, "since"):
        return None if text is None else parse_since(text, now_ms)


def _limit(text: str) -> int:
    if not text.isascii() or not text.isdigit() or not 0 < int(text[:9]) < 10**8:
        raise refuse(Code.BAD_REQUEST, f"limit: {text[:20]!r} is not a number above 0")
    return int(text[:9])
