"""The control API: views of the mesh, changes to it, and calls into it. openapi.py lists its routes.

Answers with services, instances and routes have `Meshq-Index`, and `Meshq-Stale` while the registry is away. A request
with `?index=` of an earlier answer waits until something has changed, at most for `?wait=30s`.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any
from urllib.parse import parse_qs, unquote

from meshq.control import (
    bodies,
    commands,
    dashboard,
    garbage,
    openapi,
    paging,
    registration,
    retiring,
    routes,
    subscriptions,
)
from meshq.control.access import Access, Need, need
from meshq.control.dead import api
from meshq.control.errors import InTheWay, NotThere, Unreachable
from meshq.control.mesh import ControlledMesh
from meshq.control.overview.live import LiveOverview, wants_stream
from meshq.control.pictures import asking
from meshq.control.tokens import Tokens
from meshq.core import views
from meshq.core.call import PATH_PREFIX, split_path
from meshq.core.errors import Code, Problem, Refused, refusing
from meshq.core.http import (
    READS,
    HttpRequest,
    HttpResponse,
    as_json,
    conflict,
    method_not_allowed,
    no_such_path,
    problem,
)
from meshq.core.instances import Snapshot, State
from meshq.core.names import parse_event
from meshq.core.policy_codec import policy_as_json
from meshq.core.scaling.values import EVERY
from meshq.messaging.events import PATH_PREFIX as PUBLISH_PREFIX
from meshq.ports import Exchange
from meshq.tasks import Tasks

logger = logging.getLogger(__name__)

Query = dict[str, str]
View = Callable[[Query], Awaitable[HttpResponse]]

USUAL_WAIT = 30.0
FAULTS_KEPT = 1.0
"""Seconds that reports are cached. An instance reports why it is not ready right after its state changes."""
OF_INSTANCE = ("service", "id")
MOST_NOTED = 300
PATHS = (
    "here are /v1/services, /v1/instances, /v1/routes, /v1/queues, /v1/subscriptions, /v1/scale, /v1/dead, /v1/status, /v1/overview, "
    "/openapi.json, /v1/tap, /v1/gc, "
    "/v1/trace/<id>, /v1/retire/<address>, /v1/logs/<event>, /v1/publish/<event> and /v1/call/<address>/<path>"
)


class ControlHandlers:
    """`about` returns further fields for `/v1/status`. Without `tokens` no container can register."""

    def __init__(
        self,
        mesh: ControlledMesh,
        access: Access,
        tokens: Tokens | None = None,
        about: Callable[[], dict[str, Any]] = dict,
        look_every: float = EVERY,
    ) -> None:
        self._mesh = mesh
        self._access = access
        self._tokens = tokens or Tokens("", ())
        self._about = about
        self._tasks = Tasks()
        self._live = LiveOverview(mesh, about, look_every)
        self._views: dict[str, View] = {
            "/v1/services": self._services,
            "/v1/instances": self._instances,
            "/v1/routes": self._routes,
            "/v1/queues": self._queues,
            "/v1/subscriptions": self._subscriptions,
            "/v1/scale": self._scale,
            "/v1/status": self._status,
            "/v1/overview": self._overview,
            "/v1/tap": self._tap,
            "/openapi.json": self._openapi,
        }

    def look_after(self) -> None:
        """Starts watching the mesh in the background. Only a server needs this."""
        self._mesh.pictures.look_after()
        self._live.look_after()

    def handle(self, exchange: Exchange) -> None:
        self._tasks.start(self._respond(exchange), "answer the control API")

    async def close(self) -> None:
        await self._tasks.close()
        await self._live.close()

    async def _respond(self, exchange: Exchange) -> None:
        task = asyncio.current_task()
        if b"index=" in exchange.request.target and task is not None:
            exchange.on_hangup(task.cancel)  # stop the long poll when the client is gone
        try:
            self._access.check(exchange.request)
            if wants_stream(exchange.request):
                await self._live.stream(exchange, self._access)
                return
            response = await self.answer(exchange.request)
            if need(exchange.request) is Need.MEANT:
                _note(exchange.request, response)
        except Refused as refused:
            response = refused.problem.as_response()
        except Exception:
            logger.exception("%s %s failed", exchange.request.method, exchange.request.target)
            detail = "this is a fault in meshq; the log of the control API has the details"
            response = problem(500, "Internal error", detail, "internal")
        exchange.respond(response)

    async def answer(self, request: HttpRequest) -> HttpResponse:
        try:
            with asking():
                return await self._answer(request)
        except Refused as refused:
            return refused.problem.as_response()
        except Unreachable as fault:
            return Problem(Code.UNAVAILABLE, str(fault)).as_response()
        except NotThere as missing:
            return problem(404, "Not found", str(missing))
        except InTheWay as reason:
            return conflict(str(reason))

    async def _answer(self, request: HttpRequest) -> HttpResponse:
        mesh, target = self._mesh, request.target
        if target.startswith(PATH_PREFIX):
            return await mesh.call(request, *split_path(target))
        if target.startswith(PUBLISH_PREFIX):
            return await mesh.publish(request)
        path, _, text = target.decode("latin-1").partition("?")
        if dashboard.is_page(path):
            return dashboard.answer(request, path)
        query = {name: values[-1] for name, values in parse_qs(text, keep_blank_values=True).items()}
        if "service" in query:
            routes.checked(query["service"])
        named = registration.named(path)
        view: View
        match path.removeprefix("/v1/").split("/", 1):
            case ["dead", *_]:
                return await api.answer(mesh.dead, request, mesh.clock.mesh_ms())
            case ["trace", ident]:
                return await _answer_trace(mesh, request, unquote(ident))
            case ["logs", event]:
                return await _answer_log(mesh, request, unquote(event))
            case ["routes", service]:
                dry_run = bodies.read_flag(query, "dryRun")
                return await routes.answer(mesh.pictures, mesh.clock, request, unquote(service), dry_run=dry_run)
            case ["instances", ident] if "/" not in ident and request.method in READS:
                view = partial(self._instance, unquote(ident))
            case ["instances", below]:
                return await commands.answer(mesh.pictures, request, below, query.get("service"))
            case ["subscriptions", below]:
                return await subscriptions.answer(mesh.subscriptions, request, unquote(below))
            case ["retire", address]:
                return await retiring.answer(mesh.retiring, request, unquote(address), query.get("quietFor"))
            case ["gc"]:
                return await garbage.answer(mesh.retiring, request, force=bodies.read_flag(query, "force"))
            case ["services", _] if named is not None and request.method not in READS:
                return await registration.answer(mesh.pictures, self._tokens, request, named)
            case ["services", _] if named is not None:
                view, query = partial(self._instance, named.id), {**query, "service": named.service}
            case ["services", below]:
                view = partial(self._service, unquote(below))
            case ["scale", service]:
                view, query = self._scale, {**query, "service": unquote(service)}
            case _ if path in self._views:
                view = self._views[path]
            case _:
                return no_such_path(PATHS)
        return await view(query) if request.method in READS else method_not_allowed(b"GET, HEAD", "read-only")

    async def _services(self, query: Query) -> HttpResponse:
        picture = await self._picture(query)
        return views.services_answer(picture, paging.answer(views.services(picture), query, ("name",)))

    async def _service(self, below: str, query: Query) -> HttpResponse:
        """`below` is `<service>` or `<service>/instances`."""
        picture, only_instances = await self._picture(query), below.endswith("/instances")
        found = views.service_alone(picture, below.removesuffix("/instances"))
        instances = await self._explained(found["instances"])
        return views.services_answer(picture, paging.answer(instances, query, OF_INSTANCE) if only_instances else found)

    async def _instance(self, ident: str, query: Query) -> HttpResponse:
        found = commands.find(await self._mesh.pictures.now(), ident, query.get("service"))
        return as_json((await self._explained([views.instance(found)]))[0])

    async def _instances(self, query: Query) -> HttpResponse:
        picture = await self._picture(query)
        instances = await self._explained(views.instances(picture, query.get("service")))
        return views.services_answer(picture, paging.answer(instances, query, OF_INSTANCE))

    async def _explained(self, instances: list[dict[str, Any]]) -> list[dict[str, Any]]:
        """Adds `fault` to the instances that are not ready."""
        if any(State(each["state"]) in views.UNREADY for each in instances):
            with suppress(Unreachable):
                views.explain(instances, await self._mesh.reports(FAULTS_KEPT))
        return instances

    async def _routes(self, query: Query) -> HttpResponse:
        picture = await self._picture(query)
        policies = [policy_as_json(policy) for _, policy in sorted(picture.policies.items())]
        return views.services_answer(picture, paging.answer(policies, query, ("service",)))

    async def _queues(self, query: Query) -> HttpResponse:
        rows, service = await self._mesh.queues(bodies.read_flag(query, "all")), query.get("service")
        if service is not None:
            rows = [row for row in rows if (row["topic"] or "").rpartition(".v")[0] == service]
        return self._told(rows, query, ("topic", "queue"))

    async def _subscriptions(self, query: Query) -> HttpResponse:
        rows = await self._mesh.subscriptions.rows(query.get("service"))
        return self._told(rows, query, ("event", "topic", "name"))

    def _told(self, rows: list[dict[str, Any]], query: Query, by: Sequence[str]) -> HttpResponse:
        """A page of rows about the broker's queues. `Meshq-Incomplete` says why figures are missing."""
        response = paging.answer(rows, query, by)
        if missing := self._mesh.unlisted:
            response.headers.append((b"Meshq-Incomplete", " ".join(missing.split()).encode("ascii", "replace")))
        return response

    async def _scale(self, query: Query) -> HttpResponse:
        service = query.get("service")
        if self._mesh.scale is None:
            raise Unreachable(
                "decisions on scaling need the broker's figures and the registry: set MESHQ_BROKER_URL and MESHQ_REGISTRY_URL"
            )
        try:
            rows = await self._mesh.scale.rows(service)
        except OSError as error:
            raise Unreachable(str(error)) from error
        if service is not None and not rows:
            raise NotThere(f"{service[:60]!r} was never registered")
        return paging.answer(rows, query, ("topic",))

    async def _status(self, _: Query) -> HttpResponse:
        return as_json({**self._about(), **self._mesh.status()})

    async def _tap(self, query: Query) -> HttpResponse:
        return as_json(await self._mesh.taps.next(query))

    async def _openapi(self, _: Query) -> HttpResponse:
        return as_json(openapi.document(str(self._about().get("meshq", ""))))

    async def _overview(self, _: Query) -> HttpResponse:
        return as_json(await self._live.now())

    async def _picture(self, query: Query) -> Snapshot:
        """The registry's present state. With `?index=`, waits for a state that has another index."""
        index, seconds = views.read_wait(query, USUAL_WAIT)
        return await (self._mesh.pictures.now() if index is None else self._mesh.pictures.after(index, seconds))


def _note(request: HttpRequest, response: HttpResponse) -> None:
    said = " ".join((request.body or b"")[:MOST_NOTED].decode("ascii", "backslashreplace").split())
    logger.info(
        "operator: %s %s %s: %d", request.method.decode(), request.target.decode("latin-1"), said, response.status
    )


async def _answer_trace(mesh: ControlledMesh, request: HttpRequest, ident: str) -> HttpResponse:
    if request.method not in READS:
        return method_not_allowed(b"GET, HEAD", "the way of a message can only be read")
    return as_json(await mesh.traces.find(ident))


async def _answer_log(mesh: ControlledMesh, request: HttpRequest, name: str) -> HttpResponse:
    if request.method != b"PUT":
        return method_not_allowed(b"PUT", "send PUT to have the broker log an event from now on")
    with refusing(Code.BAD_ADDRESS):
        event = parse_event(name)
    queue, is_new = await mesh.log(event)
    body = {"event": str(event), "topic": event.topic, "queue": queue}
    return as_json(body, 201 if is_new else 200)
