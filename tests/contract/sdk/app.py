"""The service that the SDK contract tests call: orders 2.0.0, with one recording handler per feature."""

import asyncio
import threading
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from fastapi import Request, Response
from fastapi.responses import PlainTextResponse
from pydantic import BaseModel, Field

from meshq import Context, Mesh, Problem, Service, SyncMesh


class Order(BaseModel):
    id: str
    amount: int = Field(gt=0)
    note: str = ""


class Receipt(BaseModel):
    order: str
    total: int


@dataclass
class Parcel:
    """A body type that is not a pydantic model."""

    id: str
    size: float
    tags: list[str] = field(default_factory=list)


class SettledV1(BaseModel):
    payment: str
    cents: int


class SettledV2(BaseModel):
    payment: str
    amount: float
    currency: str = "EUR"


RESPONSE_VALUES: dict[str, Any] = {
    "model": Receipt(order="a", total=3),
    "dataclass": Parcel("p", 1.5, ["ü"]),
    "dict": {"a": [1, None, "ü"]},
    "list": [1, 2],
    "number": 7,
    "bytes": b"\x00\xff",
    "text": "grün",
    "none": None,
}


class Observations:
    """Values recorded by the handlers, grouped by test run. Read from the test's thread."""

    def __init__(self) -> None:
        self._by_run: dict[str, list[Any]] = {}
        self._changed = threading.Condition()

    def add(self, run: str, observation: Any) -> None:
        with self._changed:
            self._by_run.setdefault(run, []).append(observation)
            self._changed.notify_all()

    def get(self, run: str) -> list[Any]:
        with self._changed:
            return list(self._by_run.get(run, ()))

    async def wait(self, run: str, predicate: Callable[[list[Any]], bool], seconds: float = 90) -> list[Any]:
        """Wait until the values recorded for `run` satisfy `predicate`, and return them."""

        def wait_blocking() -> list[Any]:
            with self._changed:
                assert self._changed.wait_for(lambda: predicate(self._by_run.get(run, [])), seconds), self._by_run.get(
                    run
                )
                return list(self._by_run[run])

        return await asyncio.to_thread(wait_blocking)

    async def wait_for_count(self, run: str, number: int) -> list[Any]:
        return await self.wait(run, lambda observations: len(observations) >= number)


class HandlerGates:
    """Gates that block handlers until the test opens them."""

    def __init__(self) -> None:
        self._gates: dict[str, threading.Event] = {}
        self._lock = threading.Lock()

    def gate(self, run: str) -> threading.Event:
        with self._lock:
            return self._gates.setdefault(run, threading.Event())

    def release(self) -> None:
        with self._lock:
            for gate in self._gates.values():
                gate.set()


def build_orders_service(mesh: Mesh, blocking: SyncMesh, seen: Observations, gates: HandlerGates) -> Service:
    service = Service("orders", version="2.0.0", mesh=mesh)
    _add_response_routes(service)
    _add_failure_routes(service, seen, gates)
    _add_nested_call_routes(service, blocking, seen)
    _add_event_handlers(service, seen)
    return service


def _add_response_routes(service: Service) -> None:
    @service.post("/order")
    async def order(order: Order) -> Receipt:
        return Receipt(order=order.id, total=2 * order.amount)

    @service.post("/parcel")
    async def parcel(parcel: Parcel) -> Parcel:
        return Parcel(parcel.id[::-1], parcel.size, [*parcel.tags, "seen"])

    @service.post("/any")
    async def any_body(request: Request) -> dict[str, str]:
        return {"body": (await request.body()).hex(), "type": request.headers.get("content-type", "")}

    @service.post("/raw")
    async def raw(request: Request) -> Response:
        return Response((await request.body())[::-1], media_type="application/octet-stream")

    @service.head("/kinds/{kind}")
    @service.get("/kinds/{kind}")
    async def kinds(kind: str) -> Any:
        value = RESPONSE_VALUES[kind]
        return Response(value, media_type="application/octet-stream") if isinstance(value, bytes) else value

    @service.get("/created", status_code=201)
    async def created(response: Response) -> dict[str, int]:
        response.headers.update({"Location": "/orders/7", "X-Name": "Zoë"})
        return {"id": 7}

    @service.get("/teapot")
    async def teapot() -> Response:
        return PlainTextResponse("no tea", 418)

    @service.get("/items/{id}")
    async def item(id: int, limit: int = 10, name: str | None = None) -> dict[str, Any]:
        return {"id": id, "limit": limit, "name": name}

    @service.get("/files/{path:path}")
    def file(path: str) -> str:
        return path

    @service.get("/thread")
    def thread(ctx: Context) -> dict[str, Any]:
        return {"main": threading.current_thread().name == "world", "caller": ctx.caller_claimed}

    @service.post("/fields")
    async def fields(ctx: Context, response: Response) -> dict[str, Any]:
        custom_headers = {name: value for name, value in ctx.headers.items() if name.startswith("x-")}
        attributes = {
            "key": ctx.key,
            "caller": ctx.caller_claimed,
            "topic": ctx.topic,
            "attempt": ctx.attempt,
            "id": ctx.message_id,
        }
        response.headers["X-Back"] = ctx.headers.get("x-there", "")
        return {**custom_headers, **attributes}


def _add_failure_routes(service: Service, seen: Observations, gates: HandlerGates) -> None:
    @service.post("/refuse/{status}")
    async def refuse(status: int) -> None:
        retry_after = {503: 2, 429: 60}.get(status)
        raise Problem("sold-out", "no tea is left", status=status, fields={"left": 0}, retry_after=retry_after)

    @service.post("/broken/{run}")
    async def broken(run: str, ctx: Context) -> str:
        seen.add(run, ctx.attempt)
        if ctx.attempt == 1:
            raise LookupError("the handler of the test failed, as it is to")
        return f"attempt {ctx.attempt}"

    @service.post("/later/{run}")
    async def later(run: str, ctx: Context) -> str:
        seen.add(run, ctx.attempt)
        if ctx.attempt == 1:
            ctx.retry(after=1, reason="not now")
        return "later"

    @service.post("/wrong/{run}")
    def wrong(run: str, ctx: Context) -> None:
        seen.add(run, ctx.attempt)
        ctx.reject("no such customer")

    @service.post("/held/{run}")
    async def held_up(run: str, ctx: Context) -> str:
        seen.add(run, ctx.message_id)
        gate = gates.gate(run)
        try:
            await asyncio.to_thread(gate.wait, 20)
        except asyncio.CancelledError:
            seen.add(run, "cancelled")
            raise
        return "released"

    @service.post("/count/{run}")
    async def count(run: str) -> dict[str, int]:
        seen.add(run, 1)
        return {"times": len(seen.get(run))}


def _add_nested_call_routes(service: Service, blocking: SyncMesh, seen: Observations) -> None:
    @service.post("/outer/{run}")
    async def outer(run: str, ctx: Context) -> Any:
        inner_result = await ctx.mesh.call("orders", f"POST /inner/{run}", {"n": 1})
        return {"outer": _describe_context(ctx), "inner": inner_result}

    @service.post("/outer-in-thread/{run}")
    def outer_in_thread(run: str, ctx: Context) -> Any:
        inner_result = blocking.call("orders", f"POST /inner/{run}", {"n": 1})
        return {"outer": _describe_context(ctx), "inner": inner_result}

    @service.post("/inner/{run}")
    async def inner(run: str, ctx: Context) -> Any:
        seen.add(run, ctx.message_id)
        return _describe_context(ctx)

    @service.post("/twice/{run}")
    async def twice(run: str, ctx: Context) -> str:
        """Fail after making nested calls, so that the message is redelivered."""
        for _ in range(2):
            await ctx.mesh.call("orders", f"POST /count/{run}-nested", {"n": 1})
        await ctx.mesh.publish("nested.happened", {"run": run})
        await ctx.mesh.publish_many("nested.happened", [{"run": f"{run}-many"}, {"run": f"{run}-many"}])
        seen.add(run, ctx.attempt)
        if ctx.attempt == 1:
            raise Problem("unlucky", status=503)
        return "done"

    @service.on("nested.happened")
    async def nested(event: dict[str, str]) -> None:
        seen.add(event["run"] + "-event", 1)


def _describe_context(ctx: Context) -> dict[str, Any]:
    traceparent = ctx.headers.get("traceparent", "")
    return {
        "deadline": ctx.headers.get("meshq-deadline"),
        "trace": traceparent.split("-")[1] if traceparent else "",
        "baggage": ctx.headers.get("baggage", ""),
        "key": ctx.idempotency_key,
        "id": ctx.message_id,
    }


def _add_event_handlers(service: Service, seen: Observations) -> None:
    @service.on("payments.settled@2")
    async def settled(event: SettledV2, ctx: Context) -> None:
        assert ctx.event is not None
        seen.add(event.payment, (event, ctx.event))

    @service.upgrade("payments.settled", 1, 2)
    def settled_of_old(old: SettledV1) -> SettledV2:
        return SettledV2(payment=old.payment, amount=old.cents / 100)

    @service.on("stock.moved", mode="ordered")
    async def moved(event: dict[str, Any], ctx: Context) -> None:
        run, key, number = event["run"], event["key"], event["number"]
        assert not event["key"] or ctx.key == key
        seen.add(run, (key, number, "begin"))
        await asyncio.sleep(0)
        seen.add(run, (key, number, "end"))

    @service.on("parcels.*", name="express", filter={"ce-subject": "express"})
    def express(event: dict[str, Any], ctx: Context) -> None:
        seen.add(event["run"], (ctx.topic, ctx.event.subject if ctx.event else ""))

    @service.on("notes.written", name="notes", mode="broadcast")
    async def note(body: str) -> None:
        seen.add(body, body)
