"""The load that `meshq bench` sends, and what it measures."""

import asyncio
from array import array
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from itertools import count
from typing import Any

import typer

from meshq.adapters.http.client import Client
from meshq.adapters.http.probe import MAX_ANSWER
from meshq.cli.client import ControlApi
from meshq.core.http import Failed, HttpRequest, HttpResponse, error_code
from meshq.tasks import settle

CALL_SECONDS = 60.0
SHOW_EVERY = 0.5
NO_ANSWER = "no answer"
PERCENTILES = {"p50": 0.5, "p90": 0.9, "p99": 0.99, "max": 1.0}


class LoadGenerator:
    """`rate` is in calls per second; with None, each connection sends its next call as soon as it has an answer."""

    def __init__(
        self, way: ControlApi, request: HttpRequest, connections: int, seconds: float, rate: float | None
    ) -> None:
        where = way.url.netloc.rpartition("@")[2].encode()
        fields = way.with_token([*request.headers, (b"Host", where), (b"Meshq-Api", b"1")])
        self._request = request._replace(headers=fields, target=way.url.path.rstrip("/").encode() + request.target)
        self._place = way.url.hostname or "", way.url.port or 80
        self._connections = connections
        self._seconds = seconds
        self._rate = rate
        self._latencies = array("d")
        """The latency in seconds of each call with a status below 400."""
        self._codes: Counter[str] = Counter()
        """Calls by outcome: a status, an error code of the mesh, or a failure to reach it."""

    async def run(self, show: Callable[[float, str], None]) -> dict[str, Any]:
        """Returns the JSON of `meshq bench`. Ctrl-C ends the load early."""
        loop = asyncio.get_running_loop()
        client = Client(*self._place, max_response=MAX_ANSWER, max_connections=self._connections)
        begun, numbers = loop.time(), count()
        try:
            async with asyncio.TaskGroup() as group:
                calling = {group.create_task(self._call(client, begun, numbers)) for _ in range(self._connections)}
                while calling:
                    _, calling = await asyncio.wait(calling, timeout=SHOW_EVERY)
                    passed = loop.time() - begun
                    show(min(passed, self._seconds), f"{len(self._latencies) / passed:,.0f}/s")
        except asyncio.CancelledError:
            typer.echo("ended early", err=True)
        took = loop.time() - begun
        await client.close()
        return self._measured(took)

    async def _call(self, client: Client, begun: float, numbers: Iterator[int]) -> None:
        loop = asyncio.get_running_loop()
        while True:
            due = loop.time() if self._rate is None else begun + next(numbers) / self._rate
            if due >= begun + self._seconds:
                return
            await asyncio.sleep(max(0.0, due - loop.time()))
            answer: asyncio.Future[HttpResponse | Failed] = loop.create_future()
            client.request(self._request, CALL_SECONDS, partial(settle, answer))
            outcome = await answer
            self._codes[_code(outcome)] += 1
            if isinstance(outcome, HttpResponse) and outcome.status < 400:
                self._latencies.append(loop.time() - due)

    def _measured(self, seconds: float) -> dict[str, Any]:
        good = sorted(self._latencies)
        return {
            "calls": self._codes.total(),
            "failed": self._codes.total() - len(good),
            "seconds": round(seconds, 3),
            "rate": round(len(good) / seconds, 1),
            "latencyMs": {
                name: round(1000 * good[int(part * (len(good) - 1))], 3) if good else None
                for name, part in PERCENTILES.items()
            },
            "codes": dict(self._codes.most_common()),
        }


def _code(outcome: HttpResponse | Failed) -> str:
    if isinstance(outcome, Failed):
        return f"{NO_ANSWER}: {outcome.detail}"
    return error_code(outcome) or str(outcome.status)
