"""Finds the threads that a test has left behind."""

import sys
import threading
import traceback
from collections.abc import Collection

_POOL_PACKAGES = {"anyio", "asyncio", "contextlib", "queue", "threading"}


def list_leaked_threads(before: Collection[threading.Thread]) -> list[threading.Thread]:
    """Return the threads that are not in `before`, except the idle ones in AnyIO's pool, which the process owns."""
    return [thread for thread in threading.enumerate() if thread not in before and not _is_idle_in_pool(thread)]


def _is_idle_in_pool(thread: threading.Thread) -> bool:
    if thread.name != "AnyIO worker thread":
        return False
    innermost = sys._current_frames().get(thread.ident or 0)
    stack = traceback.walk_stack(innermost) if innermost else ()
    return all(frame.f_globals["__name__"].partition(".")[0] in _POOL_PACKAGES for frame, _ in stack)
