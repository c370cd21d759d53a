"""Endpoints for dead letters. In place of a topic name, `lost` selects the queue of unroutable messages."""

from typing import Annotated, Any

from fastapi import Query, Request, Response
from pydantic import AfterValidator, ConfigDict, Field, StrictBool
from starlette.convertors import StringConvertor, register_url_convertor

from meshq.control.api import models
from meshq.control.api.auth import authorize_reveal
from meshq.control.api.context import Mesh
from meshq.control.api.parameters import (
    ADDRESS_PATTERN,
    MAJOR_PATTERN,
    NAMESPACE_PARAM,
    REVEAL_DESCRIPTION,
    Flag,
    RevealParam,
    SinceParam,
    integer_param,
    parse_since_ms,
    string_param,
)
from meshq.control.api.routers import change_router, error_responses, mark_incomplete, operator_router
from meshq.control.dead_letters.manager import ChangeResult
from meshq.control.dead_letters.views import DeadLetterFilter, format_short_id_hint
from meshq.control.mesh import ControlledMesh
from meshq.core import names
from meshq.core.errors import Code, problem_error
from meshq.core.http.messages import problem_response
from meshq.core.protocol.call import parse_call_address
from meshq.http.apis import to_response
from meshq.messaging.interop.dead_letters import is_external_queue
from meshq.policies.model import StrictModel
from meshq.policies.types import integer

MAX_SELECTED_IDS = 1000
MAX_LIMIT_PARAMETER = 10**8 - 1


class _DeadLetterIdConvertor(StringConvertor):
    """A path convertor for dead-letter ids.

    It does not match `replay`, `return` or `drop`, so that a GET of one of those POST endpoints returns 405.
    """

    regex = "(?!(?:replay|return|drop)$)[^/]+"


register_url_convertor("dead_letter_id", _DeadLetterIdConvertor())


def _check_external_queue(name: str) -> str:
    if not is_external_queue(name):
        raise ValueError("must be a printable name of 1 to 255 bytes that does not start with `meshq.`")
    return name


_TOPIC_PARAM = string_param(
    rf"((_{names.NAMESPACE_PATTERN}\.)?{names.EVENT_PATTERN}|{names.SERVICE_ID_PATTERN})\.v{MAJOR_PATTERN}|lost",
    examples=["orders.v1", "orders_shop.v1"],
)
Topic = Annotated[str, _TOPIC_PARAM]


class DeadLetterQuery(StrictModel):
    """Filters and options for listing dead letters."""

    id: list[str] = Field(default_factory=list)
    """Only the dead letter with this id or id prefix. The parameter may be repeated."""
    namespace: Annotated[str | None, NAMESPACE_PARAM] = None
    """Only the dead letters of this namespace's services and events."""
    reason: str = ""
    since: SinceParam | None = None
    """Only messages dead-lettered since this time."""
    limit: Annotated[int, integer_param(1, MAX_LIMIT_PARAMETER)] = 100
    """The maximum number of dead letters to return, oldest first."""
    full: Flag = False
    """Include each message's headers and body in the response."""
    all: Flag = False
    """Return each message body in full instead of truncating it."""
    reveal: Flag = Field(False, description=REVEAL_DESCRIPTION)


class DeadLetterQueryWithTopic(DeadLetterQuery):
    """Filters and options for listing dead letters. Without `topic`, all topics are listed."""

    topic: Annotated[str | None, _TOPIC_PARAM] = None


class Selection(StrictModel):
    """The dead letters to act on.

    One of `ids`, `reason`, `since` and `all` is required, so that a forgotten filter cannot drop everything.
    """

    model_config = ConfigDict(
        json_schema_extra={
            "anyOf": [
                {"properties": {"ids": {"type": "array"}}, "required": ["ids"]},
                {"properties": {"reason": {"type": "string"}}, "required": ["reason"]},
                {"properties": {"since": {"type": "string"}}, "required": ["since"]},
                {"properties": {"all": {"const": True}}, "required": ["all"]},
            ]
        }
    )

    ids: Annotated[list[str], Field(min_length=1, max_length=MAX_SELECTED_IDS)] | None = None
    reason: Annotated[str, Field(min_length=1)] | None = None
    since: SinceParam | None = None
    """Only messages dead-lettered since this time."""
    limit: Annotated[int, integer(1, MAX_LIMIT_PARAMETER)] | None = None
    namespace: Annotated[str, Field(pattern=f"^{names.NAMESPACE_PATTERN}$")] | None = None
    """Only the dead letters of this namespace. The topic `lost` has those of every namespace."""
    all: StrictBool | None = None
    dry_run: StrictBool | None = None

    def to_filter(self, mesh: ControlledMesh) -> DeadLetterFilter:
        selection_filter = DeadLetterFilter(
            ids=frozenset(self.ids or ()),
            reason=self.reason or "",
            since_ms=parse_since_ms(self.since, mesh.clock),
            limit=self.limit,
            namespace=self.namespace or "",
        )
        if selection_filter.matches_all and not self.all:
            raise problem_error(
                Code.BAD_REQUEST, 'select dead letters by "ids", "reason" or "since", or set "all": true'
            )
        return selection_filter


class Replay(Selection):
    """The dead letters to replay, and the replay options."""

    to: Annotated[str, Field(json_schema_extra={"pattern": f"^{ADDRESS_PATTERN}$"})] | None = None
    """Replay to this address, such as `orders@2`, instead of the original queue. A bare name is in the topic's namespace."""
    force: StrictBool | None = None
    """Also replay messages that are at the replay limit, from another topic's queue, or replaced by a later unique job."""
    fresh: StrictBool | None = None
    """Run each job from its start, and its children again, instead of resuming it."""


class Return(Selection):
    """The request to send dead-lettered native AMQP messages back to a queue outside the mesh."""

    queue: Annotated[str, Field(min_length=1, max_length=255), AfterValidator(_check_external_queue)] | None = None
    """The destination queue. Default: the external queue that each message came from."""


@operator_router.get("/v1/dead", response_model=list[models.DeadLetter], responses=error_responses(404))
async def list_dead_letters(
    query: Annotated[DeadLetterQueryWithTopic, Query()], mesh: Mesh, request: Request, response: Response
) -> Any:
    """List dead letters. The `Meshq-Remaining` header is the number of further dead letters that may also match.

    If some queues may not have been searched, the `Meshq-Incomplete` header gives the reason.
    """
    return await _list_dead_letters(query.topic, query, mesh, request, response)


@operator_router.get("/v1/dead/{topic}", response_model=list[models.DeadLetter], responses=error_responses(404))
async def list_dead_letters_of_topic(
    topic: Topic, query: Annotated[DeadLetterQuery, Query()], mesh: Mesh, request: Request, response: Response
) -> Any:
    return await _list_dead_letters(topic, query, mesh, request, response)


async def _list_dead_letters(
    topic: str | None, query: DeadLetterQuery, mesh: ControlledMesh, request: Request, response: Response
) -> Any:
    reveal = authorize_reveal(request, query.reveal)
    selection_filter = DeadLetterFilter(
        ids=frozenset(query.id),
        reason=query.reason,
        since_ms=parse_since_ms(query.since, mesh.clock),
        limit=query.limit,
        namespace=query.namespace or "",
    )
    if query.full:
        listing = await mesh.dead_letters.list_details(topic, selection_filter, full_body=query.all, reveal=reveal)
    else:
        listing = await mesh.dead_letters.list_summaries(topic, selection_filter, reveal)
    response.headers["Meshq-Remaining"] = str(listing.remaining)
    response.headers["Meshq-Obsolete"] = str(listing.obsolete)
    if topic is None:
        mark_incomplete(response, mesh.queue_listing_warning)
    return listing.rows


@operator_router.get(
    "/v1/dead/{topic}/{letter:dead_letter_id}", response_model=models.DeadLetter, responses=error_responses(404, 405)
)
async def get_dead_letter(
    topic: Topic,
    letter: Annotated[str, string_param("(?!(replay|return|drop)$)[\\s\\S]+")],
    mesh: Mesh,
    request: Request,
    full_body: Annotated[Flag, Query(alias="all", description="Do not truncate the body.")] = False,
    reveal: RevealParam = False,
) -> Any:
    """Return one dead letter with its headers and body.

    The response field `copies` is the number of dead letters that have this id.
    """
    authorize_reveal(request, reveal)
    listing = await mesh.dead_letters.list_details(topic, DeadLetterFilter(frozenset([letter])), full_body, reveal)
    if not listing.rows:
        detail = f"{names.format_topic(topic)} has no dead letter {letter[:80]!r}{format_short_id_hint([letter])}"
        if listing.remaining:
            detail += f"; {listing.remaining} more dead letters were not searched"
        return to_response(problem_response(404, "No such dead letter", detail))
    return {**listing.rows[0], "copies": len(listing.rows)}


@change_router.post("/v1/dead/{topic}/replay", response_model=models.DeadLetterChange, responses=error_responses(404))
async def replay_dead_letters(topic: Topic, body: Replay, mesh: Mesh) -> Any:
    target_address = None if body.to is None else parse_call_address(body.to)
    selection_filter = body.to_filter(mesh)
    namespace = names.get_namespace(topic) or body.namespace
    if target_address is not None and namespace:
        target_address = target_address.qualify(namespace)
    result = await mesh.dead_letters.replay(
        topic,
        selection_filter,
        target_address,
        dry_run=bool(body.dry_run),
        force=bool(body.force),
        fresh=bool(body.fresh),
    )
    return _summarize_change(result, body)


@change_router.post("/v1/dead/{topic}/return", response_model=models.DeadLetterChange, responses=error_responses(404))
async def return_dead_letters(topic: Topic, body: Return, mesh: Mesh) -> Any:
    """Send dead-lettered native AMQP messages back to a queue outside the mesh."""
    result = await mesh.dead_letters.return_to_queue(
        topic, body.to_filter(mesh), body.queue or "", dry_run=bool(body.dry_run)
    )
    return _summarize_change(result, body)


@change_router.post("/v1/dead/{topic}/drop", response_model=models.DeadLetterChange, responses=error_responses(404))
async def drop_dead_letters(topic: Topic, body: Selection, mesh: Mesh) -> Any:
    result = await mesh.dead_letters.drop(topic, body.to_filter(mesh), dry_run=bool(body.dry_run))
    return _summarize_change(result, body)


def _summarize_change(result: ChangeResult, selection: Selection) -> dict[str, Any]:
    skipped_count = sum(row["outcome"] == "skipped" for row in result.outcomes)
    return {
        "dryRun": bool(selection.dry_run),
        "done": len(result.outcomes) - skipped_count,
        "skipped": skipped_count,
        "remaining": result.remaining,
        "missing": result.missing_ids,
        "error": result.error or None,
        "deadLetters": result.outcomes,
    }
