"""`meshq-sidecar drain` and `meshq-sidecar wait`, for a pod's lifecycle hooks.

Both raise OSError if the sidecar does not respond.
"""

import time
from urllib.request import ProxyHandler, Request, build_opener

from meshq.settings import Settings

STARTUP_TIMEOUT_SECONDS = 120.0
"""The same limit as that of an injected sidecar's startup probe."""
POLL_INTERVAL_SECONDS = 0.1
REQUEST_TIMEOUT_SECONDS = 5.0


def drain(settings: Settings) -> None:
    headers = {"Meshq-Token": settings.api_token} if settings.api_token else {"Meshq-Api": "1"}
    _send(Request(f"http://127.0.0.1:{settings.port}/v1/self/drain", data=b"", headers=headers))


def wait(settings: Settings) -> None:
    """Wait until the app may start, that is, until `/startupz` responds with 200."""
    deadline = time.monotonic() + STARTUP_TIMEOUT_SECONDS  # noqa: TID251 - a separate process that only waits
    while True:
        try:
            return _send(Request(f"http://127.0.0.1:{settings.admin_port}/startupz"))
        except OSError:
            if time.monotonic() > deadline:  # noqa: TID251
                raise
        time.sleep(POLL_INTERVAL_SECONDS)


def _send(request: Request) -> None:
    """Send a request to the local sidecar, bypassing any proxy configured in the environment."""
    build_opener(ProxyHandler({})).open(request, timeout=REQUEST_TIMEOUT_SECONDS).close()
