"""`meshq-sidecar drain` and `meshq-sidecar wait`, for the lifecycle hooks of a pod. Both raise OSError if the sidecar
does not answer."""

import time
from urllib.request import ProxyHandler, Request, build_opener

from meshq.settings import Settings

SECONDS = 60.0
AGAIN_AFTER = 0.1
ANSWER = 5.0


def drain(settings: Settings) -> None:
    shown = {"Meshq-Token": settings.api_token} if settings.api_token else {"Meshq-Api": "1"}
    _ask(Request(f"http://127.0.0.1:{settings.port}/v1/self/drain", b"", shown))


def wait(settings: Settings) -> None:
    """Wait until the sidecar's ports are open (`/livez` answers)."""
    end = time.monotonic() + SECONDS  # noqa: TID251 - a process of its own, which does nothing but wait
    while True:
        try:
            return _ask(Request(f"http://127.0.0.1:{settings.admin_port}/livez"))
        except OSError:
            if time.monotonic() > end:  # noqa: TID251
                raise
        time.sleep(AGAIN_AFTER)


def _ask(request: Request) -> None:
    """Without the environment's proxies, because the sidecar is on this machine."""
    build_opener(ProxyHandler({})).open(request, timeout=ANSWER).close()
