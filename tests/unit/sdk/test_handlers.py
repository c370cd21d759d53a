"""What a function takes and gives, and what becomes of a request that it handles; without a sidecar."""

import asyncio
import json
import logging
import sys
import threading
from datetime import UTC, datetime, timedelta
from typing import Annotated, Any, Literal

import msgpack
import pytest
from pydantic import BaseModel

from meshq import Context, Problem, Reply, Service
from meshq.core.http import Headers, HttpRequest, HttpResponse, header
from meshq.sdk.dispatch import chain
from meshq.sdk.handlers import read
from meshq.sdk.operation import Operation, Template, parse, with_params


class Order(BaseModel):
    id: str


def asked(service: Service, method: str, target: str, body: Any = None, *fields: tuple[bytes, bytes]) -> HttpResponse:
    given: Headers = list(fields)
    if body is not None and not isinstance(body, bytes):
        body = json.dumps(body).encode()
        given.append((b"Content-Type", b"application/json"))
    return asyncio.run(service.respond(HttpRequest(method.encode(), target.encode(), given, body), linked=True))


def said(response: HttpResponse) -> Any:
    return json.loads(response.body)


# --- operations and paths -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("text", "operation"),
    [
        ("POST /create", Operation("POST", "/create")),
        ("/orders?a=%20b", Operation("GET", "/orders?a=%20b")),
        ("patch   /a", Operation("PATCH", "/a")),
    ],
)
def test_operations(text: str, operation: Operation) -> None:
    assert parse(text) == operation


@pytest.mark.parametrize(
    "text", ["", "POST", "POST create", "POST /a b", "/ü", "/a#b", "POST /a\n", "PO ST /a", "P-T /a"]
)
def test_what_is_no_operation(text: str) -> None:
    with pytest.raises(ValueError, match="is not a method and a path"):
        parse(text)


def test_params_are_written_as_handlers_read_them() -> None:
    params = {"id": "../b", "after": timedelta(days=2), "since": datetime(2026, 1, 1, tzinfo=UTC), "all": True}
    found = with_params("/orders/{id}", params)
    assert found == "/orders/..%2Fb?after=PT172800.000000S&since=2026-01-01T00%3A00%3A00%2B00%3A00&all=true"


@pytest.mark.parametrize(
    ("params", "error"),
    [
        ({}, ValueError),
        ({"id": ".."}, ValueError),
        ({"id": 1, "filter": {"a": 1}}, TypeError),
        ({"id": b"1"}, TypeError),
    ],
)
def test_params_that_a_url_cannot_have(params: dict[str, Any], error: type[Exception]) -> None:
    with pytest.raises(error):
        with_params("/orders/{id}", params)


@pytest.mark.parametrize(
    ("template", "path", "places"),
    [
        ("/orders/{id}", "/orders/7", {"id": "7"}),
        ("/orders/{id}", "/orders/7/8", None),
        ("/orders/{id}", "/orders/", None),
        ("/files/{name:path}", "/files/a/b", {"name": "a/b"}),
        ("/a.b/{x}-{y}", "/a.b/1-2", {"x": "1", "y": "2"}),
        ("/a.b/{x}", "/acb/1", None),
        ("/grün/{x}", "/gr%C3%BCn/1", {"x": "1"}),
    ],
)
def test_templates(template: str, path: str, places: dict[str, str] | None) -> None:
    assert Template(template).match(path) == places


@pytest.mark.parametrize("text", ["orders", "/{id}/{id}", "/{}", "/{id", "/{a b}", "/{id:int}"])
def test_what_is_no_template(text: str) -> None:
    with pytest.raises(ValueError, match="the path"):
        Template(text)


# --- signatures ---------------------------------------------------------------------------------------------------------------


def test_what_a_signature_says() -> None:
    def function(
        id: int, order: Order, ctx: Context, limit: Annotated[int, "most"] = 3, kind: Literal["a", "b"] | None = None
    ) -> list[Order]:
        """Doc."""
        raise AssertionError

    handler = read(function, Template("/orders/{id}"))
    assert [each.name for each in handler.path] == ["id"]
    assert [(each.name, each.required) for each in handler.query] == [("limit", False), ("kind", False)]
    assert handler.body is not None
    assert (handler.body.type, handler.body.argument, handler.body.required) == (Order, "order", True)
    assert (handler.context_name, handler.returns, handler.is_async, handler.doc) == ("ctx", list[Order], False, "Doc.")


def two_bodies(a: Order, b: dict) -> None: ...  # type: ignore[type-arg]
def without_the_place(other: int) -> None: ...
def with_rest(*rest: int) -> None: ...
def positional(id: int, /) -> None: ...
def of_unknown(id: "Nowhere") -> None: ...  # type: ignore[name-defined]  # noqa: F821


@pytest.mark.parametrize(
    ("function", "why"),
    [
        (two_bodies, "a, b cannot all be the body"),
        (without_the_place, r"the path /\{id\} has \{id\}, which the function does not take"),
        (with_rest, r"\*rest: int cannot be filled from a request"),
        (positional, "id: int cannot be filled from a request"),
        (of_unknown, "'Nowhere' is not defined"),
    ],
)
def test_what_a_handler_cannot_be(function: Any, why: str) -> None:
    with pytest.raises(TypeError, match=why):
        read(function, Template("/{id}"))


class Callable:
    async def __call__(self, order: Order) -> str:
        return order.id


# --- dispatch -----------------------------------------------------------------------------------------------------------------


def test_a_request_finds_its_handler() -> None:
    service = Service("orders")

    @service.get("/orders/last")
    async def last() -> str:
        return "last"

    @service.get("/orders/{id}")
    async def one(id: str) -> str:
        return id

    @service.route("delete", "/orders/{id}")
    async def gone(id: str) -> None: ...

    service.post("/orders")(Callable())

    assert asked(service, "GET", "/orders/last").body == b"last"
    assert asked(service, "GET", "/orders/a%2Fb?x=1").body == b"a/b"
    assert asked(service, "DELETE", "/orders/7").status == 204
    assert asked(service, "POST", "/orders", {"id": "made"}).body == b"made"
    head = asked(service, "HEAD", "/orders/last")
    assert (head.status, head.body, header(head.headers, b"content-length")) == (200, b"", b"4")
    missing, wrong = asked(service, "GET", "/nowhere"), asked(service, "PUT", "/orders/7")
    assert (missing.status, said(missing)["code"]) == (404, "not-found")
    assert (wrong.status, said(wrong)["detail"]) == (405, "/orders/7 takes DELETE, GET, not PUT")
    with pytest.raises(ValueError, match="GET /orders/last is handled already"):
        service.get("/orders/last")(last)


def test_with_an_app_token_only_the_sidecar_speaks_for_the_mesh(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("MESHQ_APP_TOKEN", "s3cret")
    service = Service("orders")

    @service.get("/who")
    async def who(ctx: Context) -> str:
        return ctx.caller

    @service.on("payments.settled")
    async def settled(event: dict[str, int]) -> None: ...

    def ask(*headers: tuple[bytes, bytes], path: str = "/who") -> HttpResponse:
        return asyncio.run(service.respond(HttpRequest(b"GET", path.encode(), list(headers), b"{}")))

    caller, token = (b"Meshq-Caller", b"billing"), (b"Meshq-App-Token", b"s3cret")
    assert ask(caller, token).body == b"billing"
    assert ask((b"Accept", b"*/*")).status == 200
    for forged in ([caller], [caller, (b"Meshq-App-Token", b"guess")], [(b"Meshq-App-Token", b"guess")]):
        assert ask(*forged).status == 403
    event = service.subscriptions()["payments-settled-v1"]["path"]
    assert [ask(path=event).status, ask(token, path=event).status] == [403, 204]


def test_answers() -> None:
    service = Service("orders")
    answers: dict[str, Any] = {
        "text": "ü", "bytes": b"\xff", "none": None, "empty": "", "zero": 0, "model": Order(id="a"),
        "created": Reply({"a": 1}, 201, {"X-A": "ü"}), "gone": Reply("unseen", 204), "typed": Reply(b"a", content_type="image/png"),
        "broken": object(), "header": Reply(None, 200, {"X A": "b"}), "large": Reply({"a": 1}, 200, {"X-A": "a\nb"}),
    }  # fmt: skip

    @service.get("/{name}")
    async def answer(name: str) -> Any:
        return answers[name]

    def of(name: str, *fields: tuple[bytes, bytes]) -> tuple[int, bytes | None, bytes]:
        found = asked(service, "GET", f"/{name}", None, *fields)
        return found.status, header(found.headers, b"content-type"), found.body

    assert of("text") == (200, b"text/plain; charset=utf-8", "ü".encode())
    assert of("bytes") == (200, b"application/octet-stream", b"\xff")
    assert of("none") == (204, None, b"")
    assert of("empty") == (200, b"text/plain; charset=utf-8", b"")
    assert of("zero") == (200, b"application/json", b"0")
    assert of("model") == (200, b"application/json", b'{"id":"a"}')
    assert of("created") == (201, b"application/json", b'{"a":1}')
    assert of("gone")[::2] == (204, b"")
    assert of("typed") == (200, b"image/png", b"a")
    status, content_type, body = of("model", (b"Accept", b"application/msgpack, */*"))
    assert (status, content_type, msgpack.unpackb(body)) == (200, b"application/msgpack", {"id": "a"})
    for name in ("broken", "header", "large"):
        assert of(name)[0] == 500
    with pytest.raises(ValueError, match="99 is not the status of an answer"):
        Reply(status=99)


def test_what_handlers_raise(caplog: pytest.LogCaptureFixture) -> None:
    service = Service("orders")

    @service.post("/{how}")
    def raise_it(how: str, ctx: Context) -> None:
        match how:
            case "problem":
                raise Problem("sold-out", "no tea", status=409, fields={"left": 0, "status": "hidden", "at": object()})
            case "retry":
                ctx.retry(2.5, "later")
            case "reject":
                ctx.reject("wrong")
        raise KeyError(how)

    problem = asked(service, "POST", "/problem")
    assert problem.status == 409
    assert said(problem) | {"at": ""} == {
        "type": "https://meshq.io/problems/sold-out", "title": "Sold out", "status": 409, "detail": "no tea", "code": "sold-out",
        "retryable": False, "left": 0, "at": "",
    }  # fmt: skip
    later = asked(service, "POST", "/retry")
    assert (later.status, header(later.headers, b"retry-after"), said(later)["retryable"]) == (503, b"3", True)
    rejected = asked(service, "POST", "/reject")
    assert (rejected.status, said(rejected)["code"], said(rejected)["detail"]) == (422, "rejected", "wrong")
    with caplog.at_level(logging.ERROR):
        failed = asked(service, "POST", "/other")
    assert (failed.status, said(failed)["code"]) == (500, "handler-failed")
    assert "KeyError" in caplog.text  # to the log, and not to the caller
    assert b"KeyError" not in failed.body
    assert "in raise_it" in caplog.text
    shown = caplog.text.partition("Traceback")[2]
    for file in ("dispatch.py", "running.py"):
        assert file not in shown, "what lies before the handler says nothing to its author"


def test_what_python_would_keep_to_itself_is_a_failure_too(caplog: pytest.LogCaptureFixture) -> None:
    service = Service("orders")

    @service.get("/next")
    def find() -> int:
        return next(iter([]))

    @service.get("/cancelled")
    async def wait() -> None:
        refresh = asyncio.get_running_loop().create_task(asyncio.sleep(60))
        refresh.cancel()
        await refresh

    @service.get("/exit")
    async def leave() -> None:
        sys.exit("no")

    for path in ("/next", "/cancelled", "/exit"):
        caplog.clear()
        assert asked(service, "GET", path).status == 500
        assert caplog.messages == [f"the handler of GET {path} failed"]


def test_handlers_that_block_have_threads_of_their_own() -> None:
    service, together = Service("orders"), threading.Barrier(3)

    @service.get("/")
    def wait() -> str:
        together.wait(60)  # none gets past before all are there
        return threading.current_thread().name

    async def scene() -> set[bytes]:
        answers = await asyncio.gather(*(service.respond(HttpRequest(b"GET", b"/", [], None)) for _ in range(3)))
        return {each.body for each in answers}

    assert len(asyncio.run(scene())) == 3


# --- events -------------------------------------------------------------------------------------------------------------------


class V1(BaseModel):
    cents: int


class V3(BaseModel):
    amount: float


def test_events_and_their_older_majors() -> None:
    service, seen = Service("orders"), list[Any]()

    @service.on("payments.settled@3", mode="ordered", filter={"ce-type": "x"})
    async def on_settled_(event: V3, ctx: Context) -> None:
        seen.append((event, ctx.event.type if ctx.event else None))

    @service.upgrade("payments.settled", 1, 2)
    def first(old: V1) -> dict[str, float]:
        return {"amount": old.cents / 100}

    @service.upgrade("payments.settled", 2, 3)
    def second(old: dict[str, float], ctx: Context) -> V3:
        return V3(**old)

    service.on("parcels.*", name="all", start="first", mode="replay")(on_settled_)
    common = {"mode": "ordered", "filter": {"ce-type": "x"}}
    assert service.subscriptions("/mesh") == {
        **{
            f"payments-settled-v{major}-ordered": {
                "event": f"payments.settled@{major}",
                "path": f"/mesh/.meshq/on/payments-settled-v{major}-ordered",
                **common,
            }
            for major in (1, 2, 3)
        },
        "all": {"events": "parcels.*@1", "path": "/mesh/.meshq/on/all", "mode": "replay", "from": "first"},
    }
    assert (
        asked(service, "POST", "/.meshq/on/payments-settled-v1-ordered", {"cents": 150}, (b"ce-type", b"p")).status
        == 204
    )
    assert asked(service, "POST", "/.meshq/on/payments-settled-v2-ordered", {"amount": 2.5}).status == 204
    assert asked(service, "POST", "/.meshq/on/payments-settled-v3-ordered", {"amount": 3.5}).status == 204
    assert seen == [(V3(amount=1.5), "p"), (V3(amount=2.5), None), (V3(amount=3.5), None)]
    assert asked(service, "POST", "/.meshq/on/payments-settled-v1-ordered", {"cents": "many"}).status == 422
    assert len(seen) == 3


def test_an_event_is_not_done_where_its_handler_returns_a_problem_instead_of_raising_it() -> None:
    service = Service("orders")

    @service.on("payments.settled")
    async def settled(event: dict[str, Any]) -> Any:
        return Problem("too-early", "this order is not there yet", status=503)

    assert asked(service, "POST", "/.meshq/on/payments-settled-v1", {}).status == 503


def test_the_shortest_way_of_upgrades() -> None:
    service = Service("orders")
    for old, new in [(1, 2), (2, 3), (1, 3), (3, 4), (2, 9)]:
        service.upgrade("a.b", old, new)(lambda event: event)
    steps = [(step.old, step.new) for step in chain(service.upgrades, "a.b", 1, 4)]
    assert steps == [(1, 3), (3, 4)]
    assert chain(service.upgrades, "a.b", 1, 5) == ()
    assert chain(service.upgrades, "a.c", 1, 4) == ()


def test_what_cannot_be_subscribed_or_upgraded() -> None:
    service = Service("orders")

    async def handler(event: dict[str, Any]) -> None: ...

    service.on("a.b", name="mine")(handler)
    with pytest.raises(ValueError, match="there is a subscription 'mine' already"):
        service.on("a.c", name="mine")(handler)
    with pytest.raises(ValueError, match="Mode"):
        service.on("a.b", mode="sometimes")  # type: ignore[arg-type]
    with pytest.raises(ValueError, match="A b"):
        service.on("A b")
    with pytest.raises(ValueError, match="x"):
        service.on("a.*@x")
    with pytest.raises(ValueError, match="from a lower major to a higher one"):
        service.upgrade("a.b", 2, 2)
    with pytest.raises(TypeError, match="not async"):
        service.upgrade("a.b", 1, 2)(handler)
    for name, version in (("Bad name", "1.0.0"), ("orders", "one")):
        with pytest.raises(ValueError, match=r"Bad name|one"):
            Service(name, version=version)


def test_subscriptions_are_named_after_their_events_and_find_their_handlers_by_them(
    caplog: pytest.LogCaptureFixture,
) -> None:
    service, seen = Service("orders"), list[str]()

    async def book(event: dict[str, Any]) -> None:
        seen.append("book")

    async def tell(event: dict[str, Any]) -> None:
        seen.append("tell")

    service.on("payments.settled")(book)
    service.on("payments.settled")(tell)
    service.on("payments.settled", mode="exclusive")(tell)
    service.on("refunds.made", name="refunds")(book)
    names = ["payments-settled-v1", "payments-settled-v1-2", "payments-settled-v1-exclusive", "refunds"]
    assert sorted(service.subscriptions()) == names
    assert "2 handlers of payments.settled@1 are told apart by their order alone" in caplog.text

    def given(name: str, topic: bytes) -> int:
        return asked(service, "POST", f"/.meshq/on/{name}", {}, (b"Meshq-Topic", topic)).status

    assert given("refunds", b"refunds.made.v1") == 204
    assert given("of-an-earlier-release", b"payments.settled.v1") == 204
    assert seen == ["book", "book"]
    assert given("refunds", b"refunds.refused.v1") == 204, "an earlier release took more by this name"
    assert given("of-an-earlier-release", b"refunds.refused.v1") == 404
    assert seen == ["book", "book"]
