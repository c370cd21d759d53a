"""Endpoints for dead letters. The topic `lost` has the messages that were routed to no queue."""

from typing import Annotated, Any

from fastapi import Query, Response
from pydantic import AfterValidator, ConfigDict, Field, StrictBool, WithJsonSchema
from starlette.convertors import StringConvertor, register_url_convertor

from meshq.control.api import models
from meshq.control.api.context import Mesh
from meshq.control.api.parameters import ADDRESS, DURATION, MAJOR, Flag, number, text
from meshq.control.api.routers import changes, errors, operators
from meshq.control.dead_letters.manager import Changed
from meshq.control.dead_letters.replay import is_external_queue
from meshq.control.dead_letters.views import LetterFilter, parse_since, too_short
from meshq.control.mesh import ControlledMesh
from meshq.core import names
from meshq.core.errors import Code, refuse, refusing
from meshq.core.http import problem
from meshq.core.protocol.call import address_of
from meshq.formats.model import StrictModel
from meshq.formats.types import integer
from meshq.web import to_response

MAX_IDS = 1000
MAX_LIMIT = 10**8 - 1


class _LetterId(StringConvertor):
    """Excludes the names of actions, so that a GET of an action has status 405."""

    regex = "(?!(?:replay|return|drop)$)[^/]+"


register_url_convertor("dead_letter_id", _LetterId())


def _check_external_queue(name: str) -> str:
    if not is_external_queue(name):
        raise ValueError("give a printable name of 1 to 255 bytes that does not begin with `meshq.`")
    return name


_TOPIC = text(rf"{names.EVENT_PATTERN}\.v{MAJOR}|lost", examples=["orders.v1"])
Topic = Annotated[str, _TOPIC]
Since = Annotated[
    str,
    WithJsonSchema(
        {
            "description": "Only messages dead-lettered since then: `2h` (ago), or a time, which is in UTC by default.",
            "anyOf": [
                DURATION,
                {"type": "string", "format": "date"},
                {"type": "string", "format": "date-time"},
                {"type": "string", "pattern": "^[0-9]{4}(-[0-9]{2}){2}[T ]([01][0-9]|2[0-3])(:[0-5][0-9]){1,2}$"},
            ],
        }
    ),
]


class LetterQuery(StrictModel):
    id: list[str] = Field(default_factory=list)
    """The id of a dead letter, or its first characters. May be repeated."""
    reason: str = ""
    since: Since | None = None
    limit: Annotated[int, number(1, MAX_LIMIT)] = 100
    """The most dead letters to return, oldest first."""
    full: Flag = False
    """Include the headers and the body."""
    all: Flag = False
    """Do not truncate bodies."""


class LetterQueryWithTopic(LetterQuery):
    topic: Annotated[str | None, _TOPIC] = None


class Selection(StrictModel):
    """One of `ids`, `reason`, `since` and `all` is required, so that an omission drops nothing."""

    model_config = ConfigDict(
        json_schema_extra={
            "anyOf": [
                {"properties": {"ids": {"type": "array", "minItems": 1}}, "required": ["ids"]},
                {"properties": {"reason": {"type": "string", "minLength": 1}}, "required": ["reason"]},
                {"properties": {"since": {"type": "string"}}, "required": ["since"]},
                {"properties": {"all": {"const": True}}, "required": ["all"]},
            ]
        }
    )

    ids: Annotated[list[str], Field(max_length=MAX_IDS)] | None = None
    reason: str | None = None
    since: Since | None = None
    limit: Annotated[int, integer(1, MAX_LIMIT)] | None = None
    all: StrictBool | None = None
    dry_run: StrictBool | None = None

    def to_filter(self, mesh: ControlledMesh) -> LetterFilter:
        selected = LetterFilter(frozenset(self.ids or ()), self.reason or "", _since_ms(self.since, mesh), self.limit)
        if selected.everything and not self.all:
            raise refuse(
                Code.BAD_REQUEST, 'choose dead letters by "ids", "reason" or "since", or take all with "all": true'
            )
        return selected


class Replay(Selection):
    to: Annotated[str, Field(json_schema_extra={"pattern": f"^{ADDRESS}$"})] | None = None
    """Send them to this address instead, such as `orders@2`."""
    force: StrictBool | None = None


class Return(Selection):
    queue: Annotated[str, Field(min_length=1, max_length=255), AfterValidator(_check_external_queue)] | None = None
    """Default: the external queue that each message came from."""


@operators.get("/v1/dead", response_model=list[models.DeadLetter], responses=errors(404))
async def list_dead_letters(query: Annotated[LetterQueryWithTopic, Query()], mesh: Mesh, response: Response) -> Any:
    """List dead letters. The `Meshq-More` header is the number of further ones that may match."""
    return await _list(query.topic, query, mesh, response)


@operators.get("/v1/dead/{topic}", response_model=list[models.DeadLetter], responses=errors(404))
async def list_dead_letters_of_topic(
    topic: Topic, query: Annotated[LetterQuery, Query()], mesh: Mesh, response: Response
) -> Any:
    return await _list(topic, query, mesh, response)


async def _list(topic: str | None, query: LetterQuery, mesh: ControlledMesh, response: Response) -> Any:
    selected = LetterFilter(frozenset(query.id), query.reason, _since_ms(query.since, mesh), query.limit)
    found = await (mesh.dead.show(topic, selected, query.all) if query.full else mesh.dead.rows(topic, selected))
    response.headers["Meshq-More"] = str(found.more)
    return found.rows


@operators.get("/v1/dead/{topic}/{letter:dead_letter_id}", response_model=models.DeadLetter, responses=errors(404))
async def get_dead_letter(
    topic: Topic,
    letter: Annotated[str, text("(?!(replay|return|drop)$)[\\s\\S]+")],
    mesh: Mesh,
    whole: Annotated[Flag, Query(alias="all", description="Do not truncate the body.")] = False,
) -> Any:
    """Return one dead letter in full. `copies` is the number of dead letters with this id."""
    found = await mesh.dead.show(topic, LetterFilter(frozenset([letter])), whole)
    if not found.rows:
        more = f"; {found.more} more were not read" if found.more else ""
        detail = f"{topic} has no dead letter {letter[:80]!r}{too_short([letter])}{more}"
        return to_response(problem(404, "No such dead letter", detail))
    return {**found.rows[0], "copies": len(found.rows)}


@changes.post("/v1/dead/{topic}/replay", response_model=models.DeadLetterChange, responses=errors(404))
async def replay_dead_letters(topic: Topic, body: Replay, mesh: Mesh) -> Any:
    to, selected = None if body.to is None else address_of(body.to), body.to_filter(mesh)
    changed = await mesh.dead.replay(topic, selected, to, dry_run=bool(body.dry_run), force=bool(body.force))
    return _summary(changed, body)


@changes.post("/v1/dead/{topic}/return", response_model=models.DeadLetterChange, responses=errors(404))
async def return_dead_letters(topic: Topic, body: Return, mesh: Mesh) -> Any:
    """Return native AMQP messages to an external queue."""
    changed = await mesh.dead.return_to_queue(topic, body.to_filter(mesh), body.queue or "", dry_run=bool(body.dry_run))
    return _summary(changed, body)


@changes.post("/v1/dead/{topic}/drop", response_model=models.DeadLetterChange, responses=errors(404))
async def drop_dead_letters(topic: Topic, body: Selection, mesh: Mesh) -> Any:
    return _summary(await mesh.dead.drop(topic, body.to_filter(mesh), dry_run=bool(body.dry_run)), body)


def _summary(changed: Changed, selection: Selection) -> dict[str, Any]:
    kept = sum(letter["outcome"] == "kept" for letter in changed.letters)
    return {
        "dryRun": bool(selection.dry_run),
        "done": len(changed.letters) - kept,
        "kept": kept,
        "more": changed.more,
        "missing": changed.missing,
        "fault": changed.fault or None,
        "letters": changed.letters,
    }


def _since_ms(since: str | None, mesh: ControlledMesh) -> int | None:
    with refusing(Code.BAD_REQUEST, "since"):
        return None if since is None else parse_since(since, mesh.clock.mesh_ms())
