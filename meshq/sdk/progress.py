"""Sends the reports of `Context.progress` to the sidecar in the background."""

import asyncio
import contextvars
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress

logger = logging.getLogger(__name__)

REPORT_INTERVAL_SECONDS = 0.25
"""Minimum time between two reports of one job."""
FINAL_REPORT_TIMEOUT_SECONDS = 1.0
"""How long the last report may delay the job's response."""

Report = tuple[float | None, str]
"""A percentage (None if it is unknown) and a message."""
_NO_REPORT: Report = (None, "")


class ProgressReporter:
    """Sends the latest progress of one job, and skips the reports that a later one has replaced.

    Args:
        send: Sends one report, and returns whether the sidecar knows the job.
        loop: The event loop on which the job was received.
    """

    def __init__(self, send: Callable[[float | None, str], Awaitable[bool]], loop: asyncio.AbstractEventLoop) -> None:
        self._send = send
        self._loop = loop
        self._latest_report = _NO_REPORT
        self._sent_report = _NO_REPORT
        self._has_new_report = False
        """Whether `report` has been called since the sending task last took `_latest_report`."""
        self._is_closed = False
        self._has_warned = False
        self._task: asyncio.Task[None] | None = None

    def report(self, report: Report) -> None:
        """Replace the pending report. Any thread may call this."""
        self._latest_report = report
        if not self._has_new_report:
            self._has_new_report = True
            # The empty context keeps the request out of the handler's trace and nested calls.
            self._loop.call_soon_threadsafe(self._start, context=contextvars.Context())

    async def flush(self) -> None:
        """Send the last report and stop. The sidecar rejects reports once the job has responded."""
        if not self._is_closed:
            self.close()
            if self._latest_report is not self._sent_report:
                with suppress(TimeoutError):
                    await asyncio.wait_for(self._send_latest(), FINAL_REPORT_TIMEOUT_SECONDS)

    def close(self) -> None:
        """Stop sending reports."""
        self._is_closed = True
        if self._task is not None:
            self._task.cancel()

    def _start(self) -> None:
        if not self._is_closed and (self._task is None or self._task.done()):
            self._task = self._loop.create_task(self._send_new_reports(), name="report progress")

    async def _send_new_reports(self) -> None:
        while self._has_new_report:
            self._has_new_report = False
            error = await self._send_latest()
            await asyncio.sleep(REPORT_INTERVAL_SECONDS)
            # Warn only after the sleep. The sidecar also rejects the report of a job that has just been cancelled,
            # which is no fault; the end of that job's handler normally cancels this task during the sleep.
            if error and not self._has_warned:
                self._has_warned = True
                logger.warning("failed to report the progress of a job: %s; the job continues", error)

    async def _send_latest(self) -> str:
        """Return why the report failed, or "" if it succeeded."""
        report = self._latest_report
        try:
            is_known = await self._send(*report)
        except Exception as error:  # noqa: BLE001 - a report must never fail its job
            return str(error) or repr(error)
        self._sent_report = report
        return "" if is_known else "its attempt has ended, or MESHQ_URL is not the address of this app's sidecar"
