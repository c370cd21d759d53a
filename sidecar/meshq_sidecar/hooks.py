"""`meshq-sidecar drain` and `meshq-sidecar wait`, for the lifecycle hooks of a pod. Both raise OSError if the sidecar
does not answer."""

import time
from urllib.request import ProxyHandler, Request, build_opener

from meshq.settings import Settings

STARTUP_TIMEOUT_SECONDS = 60.0
POLL_INTERVAL_SECONDS = 0.1
REQUEST_TIMEOUT_SECONDS = 5.0


def drain(settings: Settings) -> None:
    headers = {"Meshq-Token": settings.api_token} if settings.api_token else {"Meshq-Api": "1"}
    _send(Request(f"http://127.0.0.1:{settings.port}/v1/self/drain", b"", headers))


def wait(settings: Settings) -> None:
    """Wait until the sidecar's ports are open (`/livez` answers)."""
    deadline = time.monotonic() + STARTUP_TIMEOUT_SECONDS  # noqa: TID251 - a process of its own, which does nothing but wait
    while True:
        try:
            return _send(Request(f"http://127.0.0.1:{settings.admin_port}/livez"))
        except OSError:
            if time.monotonic() > deadline:  # noqa: TID251
                raise
        time.sleep(POLL_INTERVAL_SECONDS)


def _send(request: Request) -> None:
    """Without the environment's proxies, because the sidecar is on this machine."""
    build_opener(ProxyHandler({})).open(request, timeout=REQUEST_TIMEOUT_SECONDS).close()
