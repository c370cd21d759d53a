"""The load generator of `meshq bench`."""

import asyncio
from array import array
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from itertools import count
from typing import Any

import typer

from meshq.adapters.http.client import Client
from meshq.adapters.http.probe import MAX_RESPONSE_BYTES
from meshq.cli.client import ControlApiClient
from meshq.core.http import HttpRequest, HttpResponse, RequestFailure, get_error_code
from meshq.tasks import resolve_future

CALL_TIMEOUT_SECONDS = 60.0
PROGRESS_INTERVAL_SECONDS = 0.5
NO_RESPONSE_LABEL = "no response"
PERCENTILES = {"p50": 0.5, "p90": 0.9, "p99": 0.99, "max": 1.0}


class LoadGenerator:
    """Sends one request repeatedly over concurrent connections, and measures throughput and latency.

    Args:
        api_client: Provides the URL and token of the sidecar or control API.
        request: The request to send.
        connection_count: The number of concurrent calls.
        duration_seconds: The duration of the test.
        rate: Total calls per second. If None, each connection sends its next call as soon as it has a response.
    """

    def __init__(
        self,
        api_client: ControlApiClient,
        request: HttpRequest,
        connection_count: int,
        duration_seconds: float,
        rate: float | None,
    ) -> None:
        host = api_client.url.netloc.rpartition("@")[2].encode()
        headers = api_client.with_token([*request.headers, (b"Host", host), (b"Meshq-Api", b"1")])
        self._request = request._replace(
            headers=headers, target=api_client.url.path.rstrip("/").encode() + request.target
        )
        self._address = api_client.url.hostname or "", api_client.url.port or 80
        self._connection_count = connection_count
        self._duration_seconds = duration_seconds
        self._calls_per_second = rate
        self._latencies = array("d")
        """The latency in seconds of each call with a status below 400."""
        self._outcome_counts: Counter[str] = Counter()
        """Call counts by outcome: an HTTP status, a mesh error code, or a connection failure."""

    async def run(self, on_progress: Callable[[float, str], None]) -> dict[str, Any]:
        """Run the test, and return the JSON report of `meshq bench`. Ctrl-C ends the test early.

        Args:
            on_progress: Called periodically with the elapsed seconds and the formatted current rate.
        """
        loop = asyncio.get_running_loop()
        client = Client(*self._address, max_response=MAX_RESPONSE_BYTES, max_connections=self._connection_count)
        started_at, call_numbers = loop.time(), count()
        try:
            async with asyncio.TaskGroup() as group:
                workers = {
                    group.create_task(self._run_worker(client, started_at, call_numbers))
                    for _ in range(self._connection_count)
                }
                while workers:
                    _, workers = await asyncio.wait(workers, timeout=PROGRESS_INTERVAL_SECONDS)
                    elapsed = loop.time() - started_at
                    on_progress(min(elapsed, self._duration_seconds), f"{len(self._latencies) / elapsed:,.0f}/s")
        except asyncio.CancelledError:
            typer.echo("interrupted; showing partial results", err=True)
        total_seconds = loop.time() - started_at
        await client.close()
        return self._build_report(total_seconds)

    async def _run_worker(self, client: Client, started_at: float, call_numbers: Iterator[int]) -> None:
        loop = asyncio.get_running_loop()
        while True:
            scheduled_at = (
                loop.time()
                if self._calls_per_second is None
                else started_at + next(call_numbers) / self._calls_per_second
            )
            if scheduled_at >= started_at + self._duration_seconds:
                return
            await asyncio.sleep(max(0.0, scheduled_at - loop.time()))
            future: asyncio.Future[HttpResponse | RequestFailure] = loop.create_future()
            client.request(self._request, CALL_TIMEOUT_SECONDS, partial(resolve_future, future))
            outcome = await future
            self._outcome_counts[_get_outcome_code(outcome)] += 1
            if isinstance(outcome, HttpResponse) and outcome.status < 400:
                self._latencies.append(loop.time() - scheduled_at)

    def _build_report(self, duration_seconds: float) -> dict[str, Any]:
        latencies = sorted(self._latencies)
        return {
            "calls": self._outcome_counts.total(),
            "failed": self._outcome_counts.total() - len(latencies),
            "seconds": round(duration_seconds, 3),
            "rate": round(len(latencies) / duration_seconds, 1),
            "latencyMs": {
                name: round(1000 * latencies[int(quantile * (len(latencies) - 1))], 3) if latencies else None
                for name, quantile in PERCENTILES.items()
            },
            "codes": dict(self._outcome_counts.most_common()),
        }


def _get_outcome_code(outcome: HttpResponse | RequestFailure) -> str:
    if isinstance(outcome, RequestFailure):
        return f"{NO_RESPONSE_LABEL}: {outcome.detail}"
    return get_error_code(outcome) or str(outcome.status)
