"""What users of FastAPI know works here as they know it: parameters, dependencies, routers, middleware, answers of their type."""

import asyncio
import functools
import http.client
import json
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Annotated, Any

import fastapi
import flask
import pytest
from opentelemetry import trace
from pydantic import BaseModel, Field

from meshq import Context, Depends, Problem, Reply, Router, Service, SyncContext, SyncMesh
from meshq.core.http import Headers, HttpRequest, HttpResponse
from meshq.sdk.dispatch import CallNext
from meshq.sdk.outgoing import SidecarRequests


def asked(service: Service, method: str, target: str, body: Any = None, *fields: tuple[bytes, bytes]) -> HttpResponse:
    sent = None if body is None else json.dumps(body).encode()
    return asyncio.run(service.respond(HttpRequest(method.encode(), target.encode(), list(fields), sent), linked=True))


def said(service: Service, method: str, target: str, body: Any = None, *fields: tuple[bytes, bytes]) -> Any:
    response = asked(service, method, target, body, *fields)
    return json.loads(response.body) if response.status == 200 else response.status


class User(BaseModel):
    name: str


class Stored(User):
    password_hash: str = "$2b$12$"


# --- parameters ---------------------------------------------------------------------------------------------------------------


def test_parameters() -> None:
    service = Service("users")

    @service.get("/users")
    async def find(
        limit: int = Field(10, le=100),
        tags: list[int] = [],  # noqa: B006 - as FastAPI's users write it
        kind: Annotated[str, fastapi.Query(alias="type")] = "any",
        since: int = fastapi.Query(1, ge=1),
        made: list[str] = Field(default_factory=list),  # noqa: B008
    ) -> list[Any]:
        found = [limit, tags.copy(), kind, since, made]
        tags.append(0)  # the next caller does not see that
        return found

    for _ in range(2):
        assert said(service, "GET", "/users") == [10, [], "any", 1, []]
    assert said(service, "GET", "/users?limit=5&tags=1&tags=2&type=new&since=3&made=x") == [5, [1, 2], "new", 3, ["x"]]
    for wrong in ("limit=101", "tags=1&tags=x", "since=0"):
        assert said(service, "GET", f"/users?{wrong}") == 422
    described = service.openapi()["paths"]["/users"]["get"]["parameters"]
    assert [each["schema"]["default"] for each in described] == [10, [], "any", 1, []]


def test_a_request_without_a_body_has_the_default_anew_each_time() -> None:
    service = Service("users")

    @service.post("/maybe")
    async def maybe(user: User | None = fastapi.Body(None)) -> bool:  # noqa: B008
        return user is None

    @service.post("/tagged")
    async def tagged(tags: list[str] = []) -> list[str]:  # noqa: B006 - as FastAPI's users write it
        tags.append("new")
        return tags

    @service.post("/named")
    async def named(user: User = User(name="zoe")) -> str:  # noqa: B008
        user.name += "!"
        return user.name

    assert said(service, "POST", "/maybe") is True
    assert said(service, "POST", "/maybe", {"name": "zoe"}) is False
    for _ in range(2):
        assert said(service, "POST", "/tagged") == ["new"]
        assert asked(service, "POST", "/named").body == b"zoe!"


def with_header(name: Annotated[str, fastapi.Header()]) -> None: ...
def with_request(request: fastapi.Request) -> None: ...
def with_nothing(db: Any = fastapi.Depends()) -> None: ...  # noqa: B008
def with_fields_in_the_query(user: Annotated[User, fastapi.Query()]) -> None: ...
def with_a_part_of_the_body(user: Annotated[User, fastapi.Body(embed=True)]) -> None: ...
def as_a_method(self: Any) -> None: ...
def yields() -> Iterator[int]:
    yield 1


@pytest.mark.parametrize(
    "function",
    [
        with_header,
        with_request,
        with_nothing,
        with_fields_in_the_query,
        with_a_part_of_the_body,
        as_a_method,
        yields,
    ],
)
def test_what_is_not_served_is_refused_at_the_start(function: Any) -> None:
    with pytest.raises(TypeError):
        Service("users").post("/users")(function)


def test_a_decorator_without_its_path_is_refused() -> None:
    with pytest.raises(TypeError, match=r"write @get\('/path'\)"):
        Service("users").get(with_nothing)  # type: ignore[arg-type]


def test_dependencies() -> None:
    log: list[str] = []

    async def database(ctx: Context) -> AsyncIterator[str]:
        log.append("open")
        yield "db"
        log.append("commit")
        if "x-full" in ctx.headers:
            raise OSError("the disk is full")

    def user(id: int, db: Annotated[str, Depends(database)]) -> Iterator[str]:
        yield f"{id} of {db}"
        log.append("let go")

    service = Service("users", dependencies=[Depends(lambda: log.append("signed in"))])

    @service.get("/users/{id}")
    async def find(name: str = Depends(user), db: str = fastapi.Depends(database)) -> list[str]:
        log.append("handle")
        return [name, db]

    assert said(service, "GET", "/users/7") == ["7 of db", "db"]
    assert log == ["signed in", "open", "handle", "let go", "commit"]
    assert said(service, "GET", "/users/7", None, (b"X-Full", b"1")) == 500, "what is not committed is not done"
    assert said(service, "GET", "/users/seven") == 422


class Page:
    def __init__(self, limit: int = 10) -> None:
        self.limit = limit


def test_a_dependency_can_be_a_class_or_an_object_and_a_test_gives_another() -> None:
    class Database:
        def __call__(self) -> Iterator[str]:
            yield "real"

    @dataclass
    class Role:  # cannot be hashed
        name: str

        def __call__(self) -> str:
            return self.name

    service, database = Service("users"), Database()

    def users(db: Annotated[str, Depends(database)]) -> str:
        return f"users of {db}"

    @service.get("/users")
    async def find(
        page: Annotated[Page, Depends()], found: Annotated[str, Depends(users)], role: str = Depends(Role("admin"))
    ) -> list[Any]:
        return [page.limit, found, role]

    assert said(service, "GET", "/users?limit=5") == [5, "users of real", "admin"]
    service.dependency_overrides[database] = lambda: "fake"
    assert said(service, "GET", "/users") == [10, "users of fake", "admin"]
    service.dependency_overrides.clear()
    assert said(service, "GET", "/users") == [10, "users of real", "admin"]


tenant = ContextVar("tenant", default="nobody")


def test_context_variables_of_a_dependency_are_the_handlers() -> None:
    def in_a_thread() -> Iterator[None]:
        token = tenant.set("zoe")
        yield
        tenant.reset(token)

    service = Service("users", dependencies=[Depends(in_a_thread)])
    service.get("/plain")(lambda: tenant.get())

    @service.get("/async")
    async def of_whom() -> str:
        return tenant.get()

    assert [asked(service, "GET", path).body for path in ("/plain", "/async")] == [b"zoe"] * 2


def test_what_a_dependency_keeps_to_itself_is_a_failure() -> None:
    def database() -> Iterator[None]:
        with suppress(LookupError):
            yield

    service = Service("users", dependencies=[Depends(database)])

    @service.post("/users")
    async def create() -> None:
        raise LookupError

    assert asked(service, "POST", "/users").status == 500


def test_a_session_outlives_the_plain_handler_that_works_with_it_also_if_the_caller_hangs_up() -> None:
    service, log = Service("bank"), list[str]()
    begun, go_on = threading.Event(), threading.Event()

    def session() -> Iterator[None]:
        try:
            yield
        finally:
            log.append("closed")

    @service.post("/transfer")
    def transfer(session: Annotated[None, Depends(session)]) -> None:
        begun.set()
        assert go_on.wait(60)
        log.append("committed")

    async def hang_up() -> None:
        asking = asyncio.create_task(service.respond(HttpRequest(b"POST", b"/transfer", [], None), linked=True))
        assert await asyncio.to_thread(begun.wait, 60)
        asking.cancel()
        await asyncio.wait((asking,), timeout=0.1)  # it would end here
        go_on.set()
        await asyncio.wait((asking,))
        assert asking.cancelled()

    asyncio.run(hang_up())
    assert log == ["committed", "closed"]


def test_a_partial_function_keeps_its_types() -> None:
    async def create(database: dict[str, Any], user: User, more: int = 1) -> str:
        return f"{type(user).__name__}{more}"

    service = Service("users")
    service.post("/a")(functools.partial(create, {}))
    service.post("/b")(functools.partial(create, database={}))
    assert [asked(service, "POST", f"/{path}?more=2", {"name": "zoe"}).body for path in "ab"] == [b"User2"] * 2


# --- answers ------------------------------------------------------------------------------------------------------------------


def test_an_answer_has_what_its_type_has_and_no_more() -> None:
    service = Service("users")
    stored = Stored(name="zoe")

    def answer(path: str, returns: Any, value: Any) -> None:
        async def handler() -> Any:
            return value

        handler.__annotations__["return"] = returns
        service.get(path)(handler)

    answer("/one", User, stored)
    answer("/many", list[User], [stored])
    answer("/maybe", User | None, stored)
    answer("/dict", User, {"name": "zoe", "password_hash": "x"})
    answer("/reply", Reply[User], Reply(stored))
    answer("/none", None, stored)
    answer("/wrong", User, {"id": 7})
    answer("/forgotten", User, None)
    answer("/as-in-flask", dict[str, Any], ({"name": "zoe"}, 201))
    answer("/unchanged", Reply[User], Reply(status=304))
    zoe = {"name": "zoe"}
    found = [
        said(service, "GET", f"/{path}") for path in ("one", "many", "maybe", "dict", "reply", "none", "unchanged")
    ]
    assert found == [zoe, [zoe], zoe, zoe, zoe, 204, 304]
    assert [said(service, "GET", f"/{path}") for path in ("wrong", "forgotten", "as-in-flask")] == [500] * 3


def test_a_route_says_the_status_of_its_answers() -> None:
    service = Service("users")

    @service.post("/users", status_code=201)
    async def create() -> User:
        return User(name="zoe")

    service.post("/later", status_code=202)(lambda: None)
    assert [asked(service, "POST", path).status for path in ("/users", "/later")] == [201, 202]
    assert list(service.openapi()["paths"]["/users"]["post"]["responses"]) == ["201", "422", "default"]


# --- around the handlers ------------------------------------------------------------------------------------------------------


def test_routers_middleware_and_exception_handlers() -> None:
    service, seen = Service("shop"), list[Any]()
    parcels, returned = Router(prefix="/parcels"), Router(prefix="/returned")
    service.include_router(parcels)
    parcels.include_router(returned)

    @returned.get("/{id}")  # after it was included
    async def find(id: int) -> int:
        if id == 0:
            raise KeyError(id)
        if id == 1:
            raise Problem("not-yet", status=409)
        return id

    @service.middleware
    async def outer(ctx: Context, call_next: CallNext) -> Reply:
        reply = await call_next(ctx)
        seen.append(reply.status)
        return Reply(reply.body, reply.status, {**reply.headers, "x-seen": "1"}, reply.content_type)

    @service.exception_handler(LookupError)
    async def missing(ctx: Context, error: LookupError) -> Problem:
        return Problem("not-found", str(error), status=404)

    assert [said(service, "GET", f"/parcels/returned/{id}") for id in (7, 0, 1)] == [7, 404, 409]
    assert seen == [200, 404, 409]
    assert (b"x-seen", b"1") in asked(service, "GET", "/parcels/returned/7").headers

    @service.middleware
    async def only_for_some(ctx: Context, call_next: CallNext) -> Reply | None:
        if "x-user" not in ctx.headers:
            raise Problem("who-are-you", status=401)
        await call_next(ctx)
        return None  # forgotten

    assert said(service, "GET", "/parcels/returned/7") == 401
    assert said(service, "GET", "/parcels/returned/7", None, (b"X-User", b"zoe")) == 500
    parcels.get("/returned/{id}")(find)
    with pytest.raises(ValueError, match=r"GET /parcels/returned/\{id\} is handled already"):
        _ = service.routes


def test_a_router_is_included_under_several_prefixes_and_its_events_are_handled_once() -> None:
    def signed_in(ctx: Context) -> None:
        if "x-user" not in ctx.headers:
            raise fastapi.HTTPException(401, "who are you?")

    service, users = Service("shop"), Router()
    users.get("/users")(lambda: "all")
    users.on("users.born")(lambda event: None)
    service.include_router(users, prefix="/v1")
    service.include_router(users, prefix="/v2", dependencies=[Depends(signed_in)])
    assert asked(service, "GET", "/v1/users").body == b"all"
    refused = asked(service, "GET", "/v2/users")
    assert (refused.status, json.loads(refused.body)["detail"]) == (401, "who are you?")
    assert len(service.ons) == 1


def test_what_is_aborted_as_in_flask_is_an_answer_and_what_failed_is_not() -> None:
    service = Service("shop")
    service.get("/gone")(lambda: flask.abort(410, "sold"))
    service.get("/broken")(lambda: http.client.HTTPConnection("127.0.0.1").getresponse())
    gone = asked(service, "GET", "/gone")
    assert (gone.status, json.loads(gone.body)["detail"]) == (410, "sold")
    assert asked(service, "GET", "/broken").status == 500


def test_an_exception_handler_that_says_nothing_or_forgets_an_await_leaves_a_failure() -> None:
    service, seen = Service("shop"), list[Any]()

    @service.get("/{which}")
    async def fail(which: str) -> None:
        raise KeyError(which) if which == "key" else IndexError(which)

    @service.exception_handler(KeyError)
    def noted(ctx: SyncContext, error: KeyError) -> None:
        seen.append(type(ctx.mesh))

    @service.exception_handler(IndexError)
    async def told(ctx: Context, error: IndexError) -> str:
        ctx.mesh.publish("shop.failed")  # type: ignore[unused-coroutine]
        return "somebody knows"

    assert [asked(service, "GET", path).status for path in ("/key", "/index")] == [500, 500]
    assert seen == [SyncMesh]


@pytest.mark.parametrize(
    ("path", "ends", "status"),
    [
        ("raises", "KeyError", 500),
        ("group", "ExceptionGroup", 500),
        ("answers-something-else", "TypeError", 500),
        ("forgets-an-await", "TypeError", 500),
        ("catches-its-own-retry", "Problem", 503),
        ("refuses", "Problem", 409),
        ("works", "", 200),
    ],
)
def test_a_transaction_around_a_handler_is_rolled_back_where_the_handler_fails(
    path: str, ends: str, status: int
) -> None:
    service, seen = Service("shop"), dict[str, str]()

    @asynccontextmanager
    async def transaction(whose: str) -> AsyncIterator[None]:
        seen[whose] = ""
        try:
            yield
        except Exception as error:
            seen[whose] = type(error).__name__
            raise

    async def session() -> AsyncIterator[None]:
        async with transaction("dependency"):
            yield

    @service.middleware
    async def in_transaction(ctx: Context, call_next: CallNext) -> Reply:
        async with transaction("middleware"):
            return await call_next(ctx)

    @service.get("/{what}")
    async def handle(what: str, ctx: Context, session: Annotated[None, Depends(session)]) -> int:
        if what == "raises":
            raise KeyError(what)
        if what == "group":
            raise ExceptionGroup("of a TaskGroup", [KeyError(what)])
        if what == "forgets-an-await":
            ctx.mesh.publish("shop.asked")  # type: ignore[unused-coroutine]
        if what == "catches-its-own-retry":
            with suppress(Exception):
                ctx.retry()
        if what == "refuses":
            raise Problem("sold-out", status=409)
        return "text" if what == "answers-something-else" else 1  # type: ignore[return-value]

    assert asked(service, "GET", f"/{path}").status == status
    assert seen == {"dependency": ends, "middleware": ends if status == 500 else ""}


def test_what_answers_for_any_exception_leaves_answers_as_they_are(caplog: pytest.LogCaptureFixture) -> None:
    service = Service("shop")

    @service.exception_handler(Exception)
    async def sorry(ctx: Context, error: Exception) -> Problem:
        return Problem("sorry", type(error).__name__, status=500)

    @service.exception_handler(KeyError)
    def missing(ctx: Context, error: KeyError) -> Reply:
        return Reply("", status=404)

    @service.post("/{what}")
    async def handle(what: str, count: int, ctx: Context) -> None:
        if what == "retry":
            ctx.retry(after=60)
        if what == "reject":
            ctx.reject("no")
        if what == "abort":
            raise fastapi.HTTPException(409)
        raise ExceptionGroup("of a TaskGroup", [KeyError(what) if what == "key" else IndexError(what)])

    answers = {what: asked(service, "POST", f"/{what}?count=1") for what in ("retry", "reject", "abort", "key")}
    assert [each.status for each in answers.values()] == [503, 422, 409, 404]
    assert (b"Retry-After", b"60") in answers["retry"].headers
    assert said(service, "POST", "/retry?count=many") == 422
    assert not caplog.messages
    assert json.loads(asked(service, "POST", "/other?count=1").body)["detail"] == "IndexError"
    assert caplog.messages == ["the handler of POST /other?count=1 failed"]


def test_decorators_that_are_used_otherwise_are_refused_at_once() -> None:
    service: Any = Service("shop")
    for kind in (404, (KeyError, IndexError), test_parameters):
        with pytest.raises(TypeError, match="is no class of exceptions"):
            service.exception_handler(kind)
    with pytest.raises(TypeError, match="write @middleware above one, without an argument"):
        service.middleware("http")


def test_calls_belong_to_the_current_span() -> None:
    span = trace.SpanContext(trace_id=7, span_id=8, is_remote=False, trace_flags=trace.TraceFlags(1))
    with trace.use_span(trace.NonRecordingSpan(span)):
        fields: Headers = SidecarRequests("").to_sidecar("GET", b"/", [], None).headers
    assert dict(fields)[b"traceparent"] == b"00-%032x-%016x-01" % (7, 8)
    assert SidecarRequests("").to_sidecar("GET", b"/", [], None).headers == []
