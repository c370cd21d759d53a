"""Sends bursts of jobs without waiting for their results. Uses only the standard library."""

import http.client
import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor

MESSAGES = int(os.environ["MESSAGES"])
BURST_INTERVAL_SECONDS = float(os.environ["EVERY"])
"""Seconds from one burst to the next."""


HOST = os.environ["MESHQ_URL"].removeprefix("http://")
SENDERS = 16

local = threading.local()


def send(number: int) -> None:
    """Send one job over this thread's connection."""
    if not hasattr(local, "mesh"):
        local.mesh = http.client.HTTPConnection(HOST, timeout=30)
    local.mesh.request("POST", "/v1/call/worker/work", str(number), {"Prefer": "respond-async"})
    response = local.mesh.getresponse()
    response.read()
    if response.status != 202:
        raise SystemExit(f"message {number} was not accepted: {response.status}")


def main() -> None:
    while True:
        started_at = time.monotonic()
        with ThreadPoolExecutor(SENDERS) as senders:
            for _ in senders.map(send, range(MESSAGES)):
                pass
        elapsed = time.monotonic() - started_at
        print(f"{MESSAGES} messages sent in {elapsed:.1f} s", flush=True)
        time.sleep(max(0.0, BURST_INTERVAL_SECONDS - elapsed))


if __name__ == "__main__":
    main()
