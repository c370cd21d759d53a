"""Maintains the overview of a running mesh, which is refreshed every few seconds and shared by all clients.

Refreshing continues without clients, because each refresh adds a sample to the history.

The `overview` and `change` events contain records by kind and name (see state.py). In a `change` event, null means that
the record was removed. Between refreshes, only the callers' overflows are read. Their changes are sent as `backlog`
events, which have the form of a `change` event, but add no sample to the history.
"""

import asyncio
import json
import logging
import math
from collections import deque
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Any, NamedTuple

from fastapi.sse import format_sse_event

from meshq.control.errors import UnavailableError
from meshq.control.mesh import ControlledMesh
from meshq.control.overview import problems, state
from meshq.control.overview.events import EventTracker
from meshq.control.overview.state import Overview, Records
from meshq.control.overview.stats import GoldenMetrics
from meshq.control.queues import QueueReading
from meshq.control.registry_cache import translate_registry_errors
from meshq.core import names
from meshq.core.errors import Code, problem_error
from meshq.core.registry.load_reports import InstanceReport
from meshq.core.registry.overflows import OVERFLOW_REPORT_SECONDS
from meshq.core.registry.views import format_unix_ms
from meshq.runtime.single_flight import SingleFlight
from meshq.runtime.tasks import BackgroundTasks, run_with_timeout, wait_for_event

logger = logging.getLogger(__name__)
HISTORY_SECONDS = 3600.0
"""Covers the time that an alert takes to fire, and an operator to react. dashboard/live.js has the same value."""
RECENT_HISTORY_SECONDS = 600.0
"""How long every sample is kept. Of the older ones, one per `OLD_SAMPLE_INTERVAL_SECONDS` remains, to save memory."""
OLD_SAMPLE_INTERVAL_SECONDS = 60.0
MAX_VIEWERS = 200
RESERVED_OPERATOR_VIEWERS = 20
"""How many of the `MAX_VIEWERS` event-stream connections are reserved for clients with the operator token."""
MAX_CALLER_QUERIES_PER_REFRESH = 20
"""The maximum number of services whose callers are read from the registry in one refresh of the overview.

Successive refreshes go through the services round-robin.
"""
CALLER_TTL_MS = 3_600_000
"""How long after its last call a service is still shown as a caller, or as the publisher of an event."""
HISTORY_FIELDS = ("waiting", "inRate", "outRate")
KEEP_ALIVE_SECONDS = 15.0
"""The idle time after which an event stream sends an SSE comment, so that proxies keep the connection open."""
RECONNECT_DELAY_MS = 2000
"""How long a client waits before it reopens an event stream that has ended."""


class _HistorySample(NamedTuple):
    at_ms: int
    values_by_topic: dict[str, tuple[Any, ...]]
    """Each topic's values, in the order of `HISTORY_FIELDS`."""


class LiveOverview:
    """Builds the overview periodically and streams its changes to subscribed clients.

    Args:
        mesh: The mesh to observe.
        get_extra_status: Returns a dict with the mesh's name (`mesh`) and the meshq version (`meshq`).
        refresh_interval: Time between refreshes, in seconds.
    """

    def __init__(
        self, mesh: ControlledMesh, get_extra_status: Callable[[], dict[str, Any]], refresh_interval: float
    ) -> None:
        self._mesh = mesh
        self._get_extra_status = get_extra_status
        self._refresh_interval = refresh_interval
        self._tasks = BackgroundTasks()
        self._is_loop_running = False
        self._refreshes = SingleFlight(self._refresh, UnavailableError)
        self._viewer_count = 0
        self._last_request_at = -math.inf
        self._revision = 0
        """Counts the updates, so that a stream can detect whether its client has missed one."""
        self._next_update = asyncio.Event()
        self._encoded_change = b""
        """The encoded `change` or `backlog` event, which updates the previous overview to the current one."""
        self._pubsub_tracker = EventTracker(CALLER_TTL_MS)
        self._callers_by_service: dict[str, set[str]] = {}
        """Maps each service to its callers, as `caller>topic` strings. The least recently read comes first."""
        self._problem_started_ms: dict[str, int] = {}
        """Maps each problem's name to the mesh time at which it was first detected."""
        self._queue_reading = QueueReading()
        self._updated_at_ms = 0
        self._overview: Overview = {}
        """Empty before the first refresh, after a failed one and at shutdown. Streams end when it is empty."""
        self._encoded_overview = b""
        """The encoded server-sent `overview` event, which has the whole overview. Empty until a client needs it."""
        self._recent_samples: deque[_HistorySample] = deque(maxlen=round(RECENT_HISTORY_SECONDS / refresh_interval))
        old_sample_count = round((HISTORY_SECONDS - RECENT_HISTORY_SECONDS) / OLD_SAMPLE_INTERVAL_SECONDS)
        self._old_samples: deque[_HistorySample] = deque(maxlen=old_sample_count)

    def start(self) -> None:
        """Start refreshing the overview and recording its history. Otherwise the first request does."""
        if not self._is_loop_running:
            self._is_loop_running = True
            self._tasks.start(self._refresh_loop(), "refresh the overview")

    async def close(self) -> None:
        await self._tasks.close()

    async def get(self) -> dict[str, Any]:
        await self._ensure_available()
        return self._build_payload()

    @asynccontextmanager
    async def watch(self, *, is_operator: bool) -> AsyncIterator[AsyncIterator[bytes]]:
        """Subscribe to the overview as server-sent events.

        Raises:
            ProblemError: Too many clients are subscribed, or the overview could not be built.
        """
        await self._ensure_available()
        message = f"{self._viewer_count} clients are already subscribed to the overview"
        if self._viewer_count >= MAX_VIEWERS:
            raise problem_error(Code.OVERLOADED, message)
        if self._viewer_count >= MAX_VIEWERS - RESERVED_OPERATOR_VIEWERS and not is_operator:
            raise problem_error(Code.DENIED, f"{message}: send the operator token (MESHQ_API_TOKEN) in Meshq-Token")
        self._viewer_count += 1
        try:
            yield self._stream_events()
        finally:
            self._viewer_count -= 1

    async def _stream_events(self) -> AsyncIterator[bytes]:
        """Yield the encoded events for one client.

        Events are not queued for a slow client: if it has missed a change, it gets the whole overview again.
        """
        sent_revision: int | None = None
        while self._overview:
            if sent_revision == self._revision:
                if not await wait_for_event(self._next_update, KEEP_ALIVE_SECONDS):
                    yield format_sse_event(comment="ping")
                continue
            has_previous_revision = sent_revision == self._revision - 1
            sent_revision = self._revision
            if has_previous_revision:
                yield self._encoded_change
            else:
                if not self._encoded_overview:
                    self._encoded_overview = _encode_event("overview", self._build_payload(), RECONNECT_DELAY_MS)
                yield self._encoded_overview

    def _build_topic_history(self, topic: str, samples: Sequence[_HistorySample]) -> dict[str, list[Any]]:
        """Return the time series of each of `HISTORY_FIELDS`, with None where the topic did not exist."""
        unknown_values = (None,) * len(HISTORY_FIELDS)
        rows = [sample.values_by_topic.get(topic, unknown_values) for sample in samples]
        return {name: [row[index] for row in rows] for index, name in enumerate(HISTORY_FIELDS)}

    def _build_payload(self) -> dict[str, Any]:
        samples = [*self._old_samples, *self._recent_samples]
        history = {
            "times": [sample.at_ms for sample in samples],
            "topics": {topic: self._build_topic_history(topic, samples) for topic in self._overview["topics"]},
        }
        return {
            "at": self._updated_at_ms,
            "intervalSeconds": self._refresh_interval,
            "overview": self._overview,
            "history": history,
        }

    @property
    def _has_clients(self) -> bool:
        idle_seconds = asyncio.get_running_loop().time() - self._last_request_at
        return self._viewer_count > 0 or idle_seconds < self._refresh_interval

    async def _ensure_available(self) -> None:
        """Refresh the overview for its first client, so that `meshq check` sees a change that was just made."""
        if not self._has_clients:
            revision = self._revision  # a refresh in progress will do, because each is slow during an outage
            await self._refreshes.run(is_needed=lambda: self._revision == revision)
        self._last_request_at = asyncio.get_running_loop().time()
        self.start()
        if not self._overview:
            raise problem_error(Code.UNAVAILABLE, "failed to build the overview; see the control API's log")

    async def _refresh_loop(self) -> None:
        while True:
            await run_with_timeout(self._follow_overflows(), self._refresh_interval)
            await self._refreshes.run(is_needed=lambda: True)

    async def _refresh(self) -> None:
        try:
            overview = await self._build_overview()
            self._add_history_sample(overview)
            self._publish("change", overview)
        except Exception:
            logger.exception("failed to build the overview; retrying in %g s", self._refresh_interval)
            self.end_streams()

    async def _follow_overflows(self) -> None:
        """Combine the current overflows with the last broker statistics, which are expensive to read."""
        while True:
            await asyncio.sleep(OVERFLOW_REPORT_SECONDS)
            if not self._has_clients:
                continue
            try:
                overflows = await self._mesh.registry_cache.get_overflows()
            except UnavailableError:  # the next refresh reports it
                continue
            if self._overview and (overflows or self._queue_reading.overflows):
                self._queue_reading = self._queue_reading._replace(overflows=overflows)
                rows = self._queue_reading.to_rows(include_all=False)
                topics = self._overview["topics"] | state.build_topic_records(self._queue_reading.snapshot, rows)
                self._publish("backlog", {**self._overview, "topics": topics})

    def end_streams(self) -> None:
        """Discard the overview and end all streams, so that no client mistakes an old overview for the current one."""
        self._overview = {}
        self._wake_streams()

    def _wake_streams(self) -> None:
        self._revision += 1
        self._encoded_overview = b""
        self._next_update.set()
        self._next_update = asyncio.Event()

    async def _build_overview(self) -> Overview:
        mesh = self._mesh
        registry_error = ""
        reports: Sequence[InstanceReport] = ()
        try:
            reports = await mesh.get_reports()
        except UnavailableError as error:
            registry_error = str(error)
        try:
            self._queue_reading = await mesh.read_queues()
        except UnavailableError:
            self._queue_reading = QueueReading()
            with suppress(UnavailableError):  # `read_queues` would have refreshed the snapshot
                await mesh.registry_cache.fetch()
        try:
            await self._refresh_callers()
        except UnavailableError as error:
            registry_error = str(error)
        registry_error = registry_error or self._queue_reading.registry_error
        full_backlogs = [] if registry_error else await mesh.get_full_backlogs()
        extra_status = self._get_extra_status()
        status = mesh.get_status()
        mesh_info = {
            "name": extra_status.get("mesh"),
            "meshq": extra_status.get("meshq"),
            "isDev": "apps" in extra_status,  # only `meshq dev` runs apps
            "broker": status["broker"],
            "registry": {"stale": bool(registry_error) or status["registry"]["stale"], "error": registry_error},
            "queueStats": status["queueStats"],
            "hasObjectStore": mesh.has_object_store,
            "fullBacklogs": state.build_full_backlog_records(full_backlogs),
        }
        callers = (caller for service_callers in self._callers_by_service.values() for caller in service_callers)
        snapshot = mesh.registry_cache.snapshot
        stats = GoldenMetrics(snapshot, reports, mesh.clock.mesh_ms(), mesh.get_own_stats())
        rows = self._queue_reading.to_rows(include_all=False)
        overview = state.build_overview(mesh_info, snapshot, rows, stats, callers)
        mesh_info["missingData"] = problems.find_missing_data(overview)
        overview["events"] = self._pubsub_tracker.build_records(snapshot, overview, mesh.clock.mesh_ms())
        return {**overview, "problems": self._track_problems(overview)}

    async def _refresh_callers(self) -> None:
        """Read the callers of new services, and then of the services that were read least recently.

        Raises:
            UnavailableError: The registry is unavailable.
        """
        services = self._mesh.registry_cache.snapshot.services
        self._callers_by_service = {
            service: callers for service, callers in self._callers_by_service.items() if service in services
        }
        new_services = [service for service in services if service not in self._callers_by_service]
        batch = [*new_services, *self._callers_by_service][:MAX_CALLER_QUERIES_PER_REFRESH]
        since_ms = self._mesh.clock.mesh_ms() - CALLER_TTL_MS
        with translate_registry_errors():
            results = await asyncio.gather(*map(self._mesh.registry_cache.registry.reports.get_callers, batch))
        for service, callers in zip(batch, results, strict=True):
            self._callers_by_service.pop(service, None)  # moves it to the end
            self._callers_by_service[service] = {
                f"{caller}>{names.topic_name(service, major)}"
                for (major, caller), called_at_ms in callers.items()
                if called_at_ms >= since_ms
            }

    def _track_problems(self, overview: Overview) -> Records:
        """Record when each problem began, and return those that have outlasted their grace period."""
        now = self._mesh.clock.mesh_ms()
        detected_problems = problems.find_problems(overview)
        self._problem_started_ms = {
            problem.name: self._problem_started_ms.get(problem.name, now) for problem in detected_problems
        }
        records = {}
        for problem in detected_problems:
            if now - self._problem_started_ms[problem.name] >= 1000 * problem.grace_seconds:
                record = problem._asdict()
                del record["name"], record["grace_seconds"]
                if problem.namespace:
                    record["namespace"] = problem.namespace
                records[problem.name] = {**record, "since": format_unix_ms(self._problem_started_ms[problem.name])}
        return records

    def _add_history_sample(self, overview: Overview) -> None:
        self._updated_at_ms = self._mesh.clock.mesh_ms()
        values = {name: tuple(topic[key] for key in HISTORY_FIELDS) for name, topic in overview["topics"].items()}
        if len(self._recent_samples) == self._recent_samples.maxlen:
            oldest = self._recent_samples.popleft()
            if (
                not self._old_samples
                or oldest.at_ms - self._old_samples[-1].at_ms >= 1000 * OLD_SAMPLE_INTERVAL_SECONDS
            ):
                self._old_samples.append(oldest)
        self._recent_samples.append(_HistorySample(self._updated_at_ms, values))

    def _publish(self, event_name: str, overview: Overview) -> None:
        changes = state.diff_overviews(self._overview, overview)
        self._overview = overview
        if self._viewer_count:
            self._encoded_change = _encode_event(event_name, {"at": self._updated_at_ms, "changes": changes})
        self._wake_streams()


def _encode_event(name: str, data: Any, retry_ms: int | None = None) -> bytes:
    return format_sse_event(event=name, data_str=json.dumps(data, ensure_ascii=False), retry=retry_ms)
