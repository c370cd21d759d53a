"""shopper: calls the shop in a loop, prints one line per call, and prints a summary when it is stopped.

    12:00:01  POST  storefront  /buy              201    14.2 ms  storefront/1.0.0

It makes $RATE calls per second (default 8) until SIGTERM or Ctrl-C. The exit code is 0 if it made at least one call and
every call got the expected status, which for some calls is an error status. Otherwise it is 1.
"""

import http.client
import itertools
import json
import os
import signal
import sys
import threading
import time
import urllib.error
import urllib.request
import uuid
from collections import deque
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, NamedTuple

# Three addressing modes, each a plain URL. Without a mesh, the defaults reach the apps directly.
STORE_URL = os.environ.get("STORE_URL", "http://localhost:8090")  # 1. a port that the sidecar intercepts
ORDERS_V1_URL = os.environ.get("ORDERS_V1_URL", "http://localhost:8082")  # 2. a URL that `meshq dev` sets
MESHQ_URL = os.environ.get("MESHQ_URL")  # 3. the service and version in the path
ORDERS_V2_URL = f"{MESHQ_URL}/v1/call/orders@2" if MESHQ_URL else "http://localhost:8083"

RATE = float(os.environ.get("RATE", "8"))
TIMEOUT_SECONDS = 35  # longer than a call may wait in a queue
STARTUP_TIMEOUT_SECONDS = 60  # how long to wait for the other apps to start
MAX_CONCURRENCY = 16  # calls in flight; at this limit, the call rate drops
STOP_SIGNALS = {signal.SIGTERM, signal.SIGINT}


class Call(NamedTuple):
    app: str
    method: str
    url: str
    path: str
    expected: int
    body: dict[str, Any] | None = None


ORDER_LINE = {"customer": "ada", "item": "tea", "quantity": 2}
CALLS = [
    Call("storefront", "GET", STORE_URL, "/", 200),
    Call("storefront", "POST", STORE_URL, "/buy", 201, ORDER_LINE),
    Call("orders@1", "GET", ORDERS_V1_URL, "/orders?limit=3", 200),
    Call("orders@2", "POST", ORDERS_V2_URL, "/orders", 201, {**ORDER_LINE, "unit_cents": 450, "charge": "cash"}),
    Call("orders@1", "GET", ORDERS_V1_URL, "/orders/1-none", 404),
    Call("storefront", "POST", STORE_URL, "/buy", 402, {**ORDER_LINE, "item": "samovar"}),
    Call("orders@2", "GET", ORDERS_V2_URL, "/orders?limit=3", 200),
    Call("storefront", "POST", STORE_URL, "/buy", 400, {**ORDER_LINE, "quantity": 0}),
]


class Result(NamedTuple):
    call: Call
    status: int | None  # None if there was no response
    milliseconds: float
    detail: str  # the instance that responded, or why the call failed

    def __str__(self) -> str:
        call, mismatch = self.call, "" if self.status == self.call.expected else f"   EXPECTED {self.call.expected}"
        request_line = f"{call.method:4}  {call.app:10}  {call.path:16}"
        return f"{time.strftime('%X')}  {request_line}  {self.status or '---'}  {self.milliseconds:6.1f} ms  {self.detail}{mismatch}"


def send_call(call: Call) -> Result:
    # The key makes the POST idempotent, so the mesh can retry it if the app crashes while handling it.
    headers = {"Content-Type": "application/json", "Idempotency-Key": str(uuid.uuid4())} if call.body else {}
    body = json.dumps(call.body).encode() if call.body else None
    request = urllib.request.Request(call.url + call.path, body, headers, method=call.method)
    start = time.perf_counter()
    try:
        try:
            response: Any = urllib.request.urlopen(request, timeout=TIMEOUT_SECONDS)
        except urllib.error.HTTPError as http_error:
            response = http_error
        with response:
            response.read()
    except (OSError, http.client.HTTPException) as error:
        return Result(call, None, (time.perf_counter() - start) * 1000, str(error))
    # Prefer the mesh's service/version/instance to the app's own Server header.
    served_by = (
        response.headers.get("Meshq-Served-By")
        or response.headers.get("Meshq-Error")
        or response.headers.get("Server", "")
    )
    return Result(call, response.status, (time.perf_counter() - start) * 1000, served_by)


def wait_for_shop(stop: threading.Event) -> bool:
    """Retry each kind of call until it gets the expected status. These calls are not counted."""
    deadline = time.monotonic() + STARTUP_TIMEOUT_SECONDS
    for call in CALLS:
        while (result := send_call(call)).status != call.expected:
            if time.monotonic() > deadline or stop.wait(0.25):
                print(f"the shop did not open: {result}", flush=True)
                return False
    return True


class Tally:
    def __init__(self) -> None:
        self.calls = self.responses = self.as_expected = 0
        self.latencies: deque[float] = deque(maxlen=100_000)  # of the latest calls

    def add(self, result: Result) -> None:
        self.calls += 1
        self.responses += result.status is not None
        self.as_expected += result.status == result.call.expected
        self.latencies.append(result.milliseconds)

    def __str__(self) -> str:
        ranked = sorted(self.latencies) or [0.0]
        p50, p99 = (ranked[int(quantile * (len(ranked) - 1))] for quantile in (0.50, 0.99))
        unexpected, failed = self.responses - self.as_expected, self.calls - self.responses
        return (
            f"{self.calls} calls, {self.responses} responses, {failed} failed, {unexpected} unexpected; "
            f"p50 {p50:.1f} ms, p99 {p99:.1f} ms"
        )


def shop(stop: threading.Event, tally: Tally) -> None:
    """Make calls at a steady rate until `stop` is set, then wait for the calls in flight."""
    slots, lock = threading.Semaphore(MAX_CONCURRENCY), threading.Lock()

    def on_done(future: Future[Result]) -> None:
        with lock:
            tally.add(future.result())
            print(future.result(), flush=True)
        slots.release()

    next_call_at = time.monotonic()
    with ThreadPoolExecutor(MAX_CONCURRENCY) as pool:
        for call in itertools.cycle(CALLS):
            slots.acquire()
            next_call_at = max(next_call_at + 1 / RATE, time.monotonic())
            if stop.wait(next_call_at - time.monotonic()):
                return
            pool.submit(send_call, call).add_done_callback(on_done)


def wait_for_signal(stop: threading.Event) -> None:
    signal.sigwait(STOP_SIGNALS)
    stop.set()


def main() -> int:
    # Block the signals before any thread starts, so that only sigwait receives them.
    signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
    stop, tally = threading.Event(), Tally()
    threading.Thread(target=wait_for_signal, args=(stop,), daemon=True).start()
    print(f"shopping at {STORE_URL}, {RATE:g} calls a second", flush=True)
    if wait_for_shop(stop):
        shop(stop, tally)
    print(tally, flush=True)
    return 0 if tally.calls > 0 and tally.as_expected == tally.calls else 1


if __name__ == "__main__":
    sys.exit(main())
