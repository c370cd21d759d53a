"""Background calls that continue while a test injects a failure, and assertions on their outcomes."""

import http.client
import threading
import time
import uuid
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import cycle
from typing import NamedTuple

from meshq.core.errors import Code
from tests.support.processes.pods import AppProcess, KeepAliveConnection, SidecarProcess
from tests.support.servers.processes import wait_for

ERROR_CODES = {code.value for code in Code}
CALL_INTERVAL_SECONDS = 0.02
"""Pause between two calls of one caller, so that the load does not saturate the machine."""


class CallRecord(NamedTuple):
    method: str
    path: str
    started_at: float
    """time.monotonic"""
    status: int
    code: str
    error: str
    """The reason that there was no response, or "" if there was one."""
    detail: str = ""
    """The `detail` of a meshq error response."""


class BackgroundLoad:
    """The calls made so far."""

    def __init__(self) -> None:
        self.calls: list[CallRecord] = []
        self._stop = threading.Event()

    def wait_for_more(self, count: int) -> None:
        """Wait until `count` more calls have succeeded."""
        target = self._count_successes() + count
        try:
            wait_for(lambda: self._count_successes() >= target, 60, f"{count} more calls")
        except TimeoutError as error:
            raise TimeoutError(f"{error}; the last: {self.calls[-10:]}") from None

    def _count_successes(self) -> int:
        return sum(1 for call in self.calls if call.status == 200)

    def stop(self) -> None:
        self._stop.set()

    def run(self, sidecar: SidecarProcess, address: str) -> None:
        connection = KeepAliveConnection(sidecar.port, timeout=90)
        methods = cycle(("GET", "POST"))
        while not self._stop.wait(CALL_INTERVAL_SECONDS):
            self.calls.append(_make_call(connection, next(methods), address, f"/load/{uuid.uuid4().hex}"))
        connection.close()

    # --- what must hold -----------------------------------------------------------------------------------------------------

    def failed(self, since: float = 0.0) -> list[CallRecord]:
        """Return the failed calls that started at or after `since`."""
        return [call for call in self.calls if call.started_at >= since and call.status != 200]

    def count_failures(self) -> Counter[str]:
        """Return the number of failed calls for each method and error, such as `POST 502 bad-gateway`."""
        return Counter(f"{call.method} {call.status} {call.code or call.error}".strip() for call in self.failed())

    def assert_all_got_response(self) -> None:
        """Assert that every call received a response from the app or a documented meshq error."""
        assert len(self.calls) > 10
        assert [call for call in self.calls if call.error] == []
        assert {call.code for call in self.failed()} <= ERROR_CODES


def _make_call(connection: KeepAliveConnection, method: str, address: str, path: str) -> CallRecord:
    headers = {"Meshq-Timeout": "30s"}
    started_at = time.monotonic()
    try:
        response = connection.request(
            method, f"/v1/call/{address}{path}", headers, b"load" if method == "POST" else None
        )
    except (OSError, http.client.HTTPException) as error:
        connection.close()
        return CallRecord(method, path, started_at, 0, "", repr(error))
    detail = response.detail if response.code else ""
    return CallRecord(method, path, started_at, response.status, response.code, "", detail)


@contextmanager
def background_load(sidecar: SidecarProcess, *addresses: str) -> Iterator[BackgroundLoad]:
    """Run two callers per address during the `with` block. Half of their calls are not idempotent."""
    load = BackgroundLoad()
    threads = [threading.Thread(target=load.run, args=(sidecar, address)) for address in addresses * 2]
    for thread in threads:
        thread.start()
    try:
        yield load
    finally:
        load.stop()
        for thread in threads:
            thread.join()
        print(f"{len(load.calls)} calls to {addresses[0]}; failed: {dict(load.count_failures())}")


def assert_no_duplicate_posts(app: AppProcess) -> None:
    """Assert that the service's apps did not start any non-idempotent call twice."""
    posts = (record for record in app.handled() if record.method == "POST")
    post_counts = Counter(record.path for record in posts if record.path.startswith(("/load/", "/hold/")))
    assert {path: times for path, times in post_counts.items() if times > 1} == {}
