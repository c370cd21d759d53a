"""`meshq dead`: list, show, replay, return and drop dead letters.

The functions that format dead letters do no I/O. They remove control characters from foreign text, because a terminal
would obey them.
"""

import json
import re
import sys
from contextlib import suppress
from datetime import UTC, datetime
from typing import Annotated, Any

import typer

from meshq.cli import connect as asking
from meshq.cli.client import ControlApi, MeshAway, Reach, RequestFailed
from meshq.cli.exit_codes import FAILED, leave
from meshq.cli.options import checked
from meshq.cli.output import AsFormat, ControlUrl, DryRun, Format, progress, write, write_document
from meshq.cli.tables import UNKNOWN, Cell, Columns, Table, ago, clean, clean_text, table
from meshq.core.http import HttpRequest, HttpResponse, header
from meshq.core.names import BadName, parse_topic
from meshq.core.selectors import parse_address
from meshq.core.units import counted

LOOK_SECONDS, CHANGE_SECONDS, COUNT_EVERY = 45.0, 180.0, 1.0
"""Seconds. The control API's own timeouts are shorter."""

app = typer.Typer(help="Messages that could not be handled, with the reason.", no_args_is_help=True)


def _read_topic(text: str | None) -> str | None:
    """Also accepts `orders@2`, the form that other commands use."""
    from meshq.core.protocol.dead_letters import LOST_TOPIC

    if text is None or text == LOST_TOPIC:
        return text
    topic = re.sub(r"@(?=\d+$)", ".v", text)
    try:
        parse_topic(topic)
    except BadName as error:
        raise typer.BadParameter(
            f"{error} or orders@2; `{LOST_TOPIC}` stands for messages that found no queue"
        ) from error
    return topic


def _check_since(text: str) -> None:
    from meshq.control.dead_letters.views import parse_since

    parse_since(text, 0)


Topic = Annotated[
    str,
    typer.Argument(
        metavar="TOPIC",
        help="orders.v2 or orders@2; `lost` for messages that found no queue after their delay.",
        callback=_read_topic,
    ),
]
Ids = Annotated[
    list[str] | None,
    typer.Argument(
        metavar="ID",
        help="Ids as `list` shows them, or their beginnings. Default: all dead letters that match the options.",
    ),
]
Reason = Annotated[str | None, typer.Option(metavar="R", help="Only dead letters with this reason.")]
Since = Annotated[
    str | None,
    typer.Option(
        metavar="T",
        help="Only messages that died since then: 30m, 2h (ago), 2026-11-01T10:00:00Z.",
        callback=checked(_check_since),
    ),
]
Limit = Annotated[int | None, typer.Option(metavar="N", min=1, help="The most dead letters to take, the oldest first.")]
All = Annotated[
    bool, typer.Option("--all", help="Take all dead letters of the topic, without asking for confirmation.")
]


@app.command("list")
def list_letters(
    topic: Annotated[
        str | None, typer.Argument(metavar="TOPIC", help="Default: all topics.", callback=_read_topic)
    ] = None,
    reason: Reason = None,
    since: Since = None,
    limit: Limit = 100,
    output: AsFormat = Format.TABLE,
    control: ControlUrl = None,
) -> None:
    """List dead letters, the oldest first.

    Reasons: rejected, attempts, deadline, no-such-version, key-reused, denied, unsendable, undecodable, delivery-limit,
    queue-gone.
    """
    rows, more = _look(control, topic=topic, reason=reason, since=since, limit=limit)
    write(rows, letters_table, output)
    _say_more(more)


@app.command()
def show(
    topic: Topic,
    ids: Ids = None,
    reason: Reason = None,
    since: Since = None,
    limit: Limit = 10,
    everything: Annotated[bool, typer.Option("--all", help="Show the whole body, however long it is.")] = False,
    output: AsFormat = Format.TABLE,
    control: ControlUrl = None,
) -> None:
    """Show dead letters in full: headers, the app's answer, the body.

    For one ID the JSON is one object, otherwise a list.
    """
    rows, more = _look(control, topic=topic, id=ids, reason=reason, since=since, limit=limit, full=True, all=everything)
    if ids and not rows:
        leave(FAILED, _missing(topic, ids, more))
    if output is Format.TABLE:
        for number, letter in enumerate(rows):
            typer.echo("\n" * bool(number) + letter_text(letter))
    else:
        write_document(rows[0] if ids and len(ids) == 1 and len(rows) == 1 else rows, output)
    if not ids:
        _say_more(more)


@app.command()
def replay(
    topic: Topic,
    ids: Ids = None,
    reason: Reason = None,
    since: Since = None,
    limit: Limit = None,
    to: Annotated[
        str | None,
        typer.Option(
            metavar="ADDRESS",
            help="Send the messages to this version instead of their own: orders@3. An event becomes a POST to /.",
            callback=checked(parse_address),
        ),
    ] = None,
    dry_run: DryRun = False,
    force: Annotated[
        bool,
        typer.Option(
            "--force",
            help="Also replay messages that were replayed 10 times already, or that name another topic's queue.",
        ),
    ] = False,
    everything: All = False,
    output: AsFormat = Format.TABLE,
    control: ControlUrl = None,
) -> None:
    """Replay dead letters: publish each again, and delete it once the broker has confirmed the new message.

    The messages keep their ids and begin again with attempt 1; a deadline that has passed is removed. Exits with 1 if a
    letter could not be replayed.
    """
    said = {"ids": ids or None, "reason": reason, "since": since, "limit": limit, "to": to, "force": force or None}
    _change("replay", topic, said, dry_run, everything, output, control)


@app.command("return")
def return_letters(
    topic: Topic,
    ids: Ids = None,
    reason: Reason = None,
    since: Since = None,
    limit: Limit = None,
    queue: Annotated[
        str | None, typer.Option(metavar="NAME", help="Use this external queue instead of the one they came from.")
    ] = None,
    dry_run: DryRun = False,
    everything: All = False,
    output: AsFormat = Format.TABLE,
    control: ControlUrl = None,
) -> None:
    """Return native AMQP messages to the external queue that they came from.

    The body and the properties are unchanged, except that user_id is removed. Each dead letter is deleted once the
    broker has confirmed its message. Pause the sidecars first if another consumer should get the messages. Exits with 1
    if a letter could not be returned.
    """
    options = {"ids": ids or None, "reason": reason, "since": since, "limit": limit, "queue": queue}
    _change("return", topic, options, dry_run, everything, output, control)


@app.command()
def drop(
    topic: Topic,
    ids: Ids = None,
    reason: Reason = None,
    since: Since = None,
    limit: Limit = None,
    dry_run: DryRun = False,
    everything: All = False,
    output: AsFormat = Format.TABLE,
    control: ControlUrl = None,
) -> None:
    """Delete dead letters for good."""
    said = {"ids": ids or None, "reason": reason, "since": since, "limit": limit}
    _change("drop", topic, said, dry_run, everything, output, control)


def _look(control: str | None, **query: Any) -> tuple[list[dict[str, Any]], int]:
    """The dead letters, and how many more there are."""
    with asking.reached(control) as way:
        response = way.ask(asking.request("GET", "/v1/dead", **query), LOOK_SECONDS)
    return json.loads(response.body), int(header(response.headers, b"meshq-more") or 0)


def _say_more(more: int) -> None:
    if more:
        typer.echo(f"and {more:,} more: --limit shows more of them, --reason and --since narrow down", err=True)


def _missing(topic: str, ids: list[str], more: int) -> str:
    from meshq.control.dead_letters.views import too_short

    unread = f"; {more:,} more were not read, because one command reads at most 10,000" if more else ""
    return f"{topic} has no dead letter {' or '.join(ids)}{too_short(ids)}{unread}"


def _change(
    what: str, topic: str, said: dict[str, Any], dry_run: bool, everything: bool, output: Format, control: str | None
) -> None:
    """`said` is the request's body, with None for an option that was not given."""
    narrowed = bool(said["ids"] or said["reason"] or said["since"])
    body = {name: value for name, value in said.items() if value is not None} | {"all": not narrowed, "dryRun": dry_run}
    request = asking.request("POST", f"/v1/dead/{asking.segment(topic)}/{what}", body)
    with asking.reached(control) as way:
        if not (narrowed or everything or dry_run) and sys.stdin.isatty():
            oldest = f"the {said['limit']} oldest of " if said["limit"] else ""
            letters = counted(_count(way, topic), "dead letter")
            typer.confirm(f"{what} {oldest}{letters} of {topic}?", abort=True, err=True)
        changed = json.loads(_followed(way, request, topic, what).body)
    if output is Format.TABLE:
        _tell(changed, what)
    else:
        write_document(changed, output)
    if wrong := _what_went_wrong(changed, topic):
        leave(FAILED, *wrong)


def _count(way: Reach, topic: str) -> int | None:
    """The number of dead letters; None if the broker does not report it."""
    rows = asking.ask(way, asking.request("GET", "/v1/queues"))
    figures = [row for row in rows if (row["kind"] == "dead" and row["topic"] == topic) or row["kind"] == topic]
    known = [row["ready"] + (row["inFlight"] or 0) for row in figures if row["ready"] is not None]
    return sum(known) if len(known) == len(figures) else None


def _followed(way: Reach, request: HttpRequest, topic: str, what: str) -> HttpResponse:
    """Sends a replay or a drop. On a terminal, a progress bar follows the number of dead letters left."""
    if not (sys.stderr.isatty() and isinstance(way, ControlApi)):
        return way.ask(request, CHANGE_SECONDS)
    from concurrent.futures import ThreadPoolExecutor, wait

    total = _count(way, topic) or 0
    with ThreadPoolExecutor(1) as pool, progress(f"{what} {topic}", total) as show:
        answer = pool.submit(way.ask, request, CHANGE_SECONDS)
        while not wait([answer], COUNT_EVERY).done:
            with suppress(MeshAway, RequestFailed):  # the change itself goes on
                if (left := _count(way, topic)) is not None:
                    show(total - left, f"{left:,} left")
        return answer.result()


def _tell(changed: dict[str, Any], what: str) -> None:
    """Print every letter of a dry run, otherwise the letters that were kept; then the sum."""
    letters = [each for each in changed["letters"] if changed["dryRun"] or each["outcome"] == "kept" or each["detail"]]
    if letters:
        write(letters, outcomes_table, Format.TABLE)
    done = {"drop": "dropped", "replay": "replayed", "return": "returned"}[what]
    if queues := sorted({clean(each["queue"]) for each in changed["letters"] if each["outcome"] == "returned"}):
        done += f" to {', '.join(queues)}"
    more = f", {changed['more']:,} more left" if changed["more"] else ""
    kept = f", {changed['kept']:,} kept" if changed["kept"] else ""
    would = "would be " if changed["dryRun"] else ""
    typer.echo(f"{changed['done']:,} {would}{done}{kept}{more}")


def _what_went_wrong(changed: dict[str, Any], topic: str) -> list[str]:
    sentences = []
    if changed["missing"]:
        sentences.append(_missing(topic, changed["missing"], changed["more"]))
    if changed["kept"] and not changed["dryRun"]:
        sentences.append(f"{changed['kept']:,} kept: `detail` says why")
    if changed["fault"]:
        sentences.append(f"not all were looked at: {changed['fault']}")
    return sentences


LONGEST_PATH = 48


def letters_table(body: list[dict[str, Any]], now: datetime | None = None) -> Table:
    from meshq.control.dead_letters.views import short_id

    at = now or datetime.now(UTC)
    columns: Columns = {
        "ID": lambda row: short_id(row["id"]),
        "TOPIC": "topic",
        "REASON": lambda row: clean(row["reason"]),
        ">STATUS": "status",
        ">TRIES": "attempts",
        ">AGE": lambda row: ago(row["at"], at).removesuffix(" ago"),
        ">SIZE": lambda row: _bytes(row["size"]),
        "PATH": lambda row: _path(row["path"]),
    }
    return table(body, "no dead letters", columns)


def outcomes_table(body: list[dict[str, Any]]) -> Table:
    from meshq.control.dead_letters.views import short_id

    columns: Columns = {
        "ID": lambda row: short_id(row["id"]),
        "REASON": lambda row: clean(row["reason"]),
        "OUTCOME": lambda row: Cell(row["outcome"], "red" if row["outcome"] == "kept" else ""),
        "QUEUE": "queue",
        "DETAIL": lambda row: clean(row["detail"]),
    }
    return table(body, "no dead letters", columns)


def letter_text(body: dict[str, Any], now: datetime | None = None) -> str:
    """One dead letter as lines: its properties, the header fields, the body."""
    now = now or datetime.now(UTC)
    said = [(name, value) for name, value in _facts(body, now) if value]
    width = max(len(name) for name, _ in said)
    lines = [f"{name.ljust(width)}  {clean(value)}" for name, value in said]
    if body.get("headers"):
        lines += ["", *(f"{clean(name)}: {clean(value)}" for name, value in body["headers"])]
    if body["body"]:
        lines += ["", clean_text(body["body"]).rstrip("\n")]
    if body["bodyCut"]:
        lines += ["", f"(the beginning of {_bytes(body['size'])}; --all shows all)"]
    return "\n".join(lines)


def _facts(body: dict[str, Any], now: datetime) -> list[tuple[str, str | None]]:
    known = body.get
    died = None if body["at"] is None else f"{body['at']} ({ago(body['at'], now)})"
    reason = body["reason"] if body["status"] is None else f"{body['reason']}, status {body['status']}"
    request = f"{known('method')} {body['path']}" if known("method") else None
    return [
        ("id", body["id"]),
        ("topic", body["topic"]),
        ("reason", reason),
        ("detail", body["detail"]),
        ("answer", " ".join(body["excerpt"].split()) if body["excerpt"] else None),
        ("died", died),
        ("attempts", None if body["attempts"] is None else str(body["attempts"])),
        ("given up by", body["servedBy"]),
        ("queue", body["queue"]),
        ("external queue", known("externalQueue")),
        ("event" if known("event") else "request", known("event") or request or body["path"]),
        ("sender", body["sender"] or (f"{known('claimedCaller')} (claimed)" if known("claimedCaller") else None)),
        ("accepted", known("acceptedAt")),
        ("deadline", known("deadline")),
        ("key", known("key")),
        ("selector", known("selector")),
        ("replayed", f"{known('replays')} times" if known("replays") else None),
        ("body", f"{_bytes(body['size'])}{', shown in base64' if body['bodyEncoding'] == 'base64' else ''}"),
    ]


def _path(path: str | None) -> str:
    if path is None:
        return UNKNOWN
    text = clean(path)
    return text if len(text) <= LONGEST_PATH else f"{text[: LONGEST_PATH - 1]}…"


def _bytes(size: int) -> str:
    if size < 1024:
        return f"{size} B"
    return f"{size / 1024:.1f} KiB" if size < 2**20 else f"{size / 2**20:.1f} MiB"
