"""Describes a handler's exception for the log, and as the `Cause` that the sidecar stores with the dead letter."""

import os
import site
import sysconfig
from importlib.util import find_spec
from traceback import TracebackException
from types import TracebackType

from meshq.core.protocol.cause import MAX_TRACEBACK_BYTES, Cause, truncate_middle
from meshq.sdk.errors import flatten_exceptions

_FRAME_LIMITS = (100, 32, 16, 8, 4, 2, 1)
"""The numbers of innermost frames per exception that are tried in turn, until the traceback fits."""
_MAX_ENTRY_BYTES = 1000
"""The size limit of one frame or exception message in a traceback, so that a huge message displaces no frames."""
_FRAMEWORK_PREFIXES = tuple(
    os.path.dirname(spec.origin) + os.sep
    for spec in map(find_spec, ("meshq", "starlette", "fastapi", "anyio"))
    if spec is not None and spec.origin is not None
)
_LIBRARY_DIRECTORIES = (sysconfig.get_path("stdlib"), site.getusersitepackages(), *site.getsitepackages())
_LIBRARY_PREFIXES = (
    "<",  # generated or frozen code
    *_FRAMEWORK_PREFIXES,
    *(path + os.sep for path in _LIBRARY_DIRECTORIES),
)


def describe_exception(error: BaseException) -> Cause:
    """Return the type, message, failing line and traceback of `error`. Local variables are not included.

    For an exception group, the type, message and line are those of its first exception.
    """
    leaf = flatten_exceptions(error)[0]
    error_class = type(leaf)
    location = ""
    if app_frames := _find_app_frames(leaf):
        innermost_frame = app_frames[-1]
        code = innermost_frame.tb_frame.f_code
        location = f"{code.co_filename}:{innermost_frame.tb_lineno} in {code.co_name}"
    name = f"{error_class.__module__}.{error_class.__qualname__}".removeprefix("builtins.").removeprefix("__main__.")
    message = str(TracebackException(error_class, leaf, None, limit=0))  # unlike str(leaf), this cannot raise
    return Cause(name, message, location, _format_traceback(error))


def trim_traceback(error: BaseException) -> tuple[type[BaseException], BaseException, TracebackType | None]:
    """Return the `exc_info` of `error` without the framework's frames that led to the app's code.

    If the framework itself raised it, as for an invalid return value, no frame remains.
    """
    app_frames = _find_app_frames(error)
    return type(error), error, app_frames[0] if app_frames else None


def _find_app_frames(error: BaseException) -> list[TracebackType]:
    """Return the frames of the app's own code, outermost first.

    If there are none, the app may be an installed package, so all frames outside the SDK and FastAPI are returned.
    """
    frames = []
    frame = error.__traceback__
    while frame is not None:
        frames.append(frame)
        frame = frame.tb_next

    def outside(prefixes: tuple[str, ...]) -> list[TracebackType]:
        return [frame for frame in frames if not frame.tb_frame.f_code.co_filename.startswith(prefixes)]

    return outside(_LIBRARY_PREFIXES) or outside(_FRAMEWORK_PREFIXES)


def _format_traceback(error: BaseException) -> str:
    """Format the trimmed traceback with its chained exceptions."""
    for limit in _FRAME_LIMITS:
        # A negative limit keeps the innermost frames.
        entries = TracebackException(*trim_traceback(error), limit=-limit, compact=True).format()
        text = "" if limit == _FRAME_LIMITS[0] else f"(at most {limit} innermost frames of each exception)\n"
        text += "".join(truncate_middle(entry, _MAX_ENTRY_BYTES) for entry in entries)
        if len(text.encode()) <= MAX_TRACEBACK_BYTES:
            break
    return text
