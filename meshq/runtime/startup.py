"""Reduces the time and memory that a process spends on its imports.

These functions affect the whole process, so only meshq's own programs call them, and never the SDK or `TestMesh`.
"""

import gc
import sys
import typing
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from types import FunctionType

_REEXPORTING_PACKAGES = frozenset(
    {"pika", "pika.adapters", "redis", "redis.asyncio", "redis.commands", "redis._parsers"}
)
"""Packages whose `__init__` imports clients that meshq never uses, such as the blocking ones."""
_PACKAGES_WITH_UNUSED_ANNOTATIONS = ("meshq", "pika", "redis")
"""Module name prefixes. Other packages can read their annotations late, as `functools.singledispatch` does."""


@contextmanager
def pause_gc() -> Iterator[None]:
    """Skip garbage collection in a block that creates little garbage, such as imports, and freeze all objects after it."""
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()


@contextmanager
def skip_unused_client_modules() -> Iterator[None]:
    """Import pika and redis-py in this block without the parts that meshq does not use.

    OpenTelemetry is hidden, because redis-py would load its metrics SDK. On Python 3.15, the packages' re-exports are
    also lazy. meshq's own imports stay eager, so everything that it uses is loaded when the block ends.
    """
    with ExitStack() as stack:
        if "opentelemetry" not in sys.modules:
            sys.modules["opentelemetry"] = None  # type: ignore[assignment]  # None makes an import fail
            stack.callback(sys.modules.pop, "opentelemetry")
        if sys.version_info >= (3, 15):
            stack.callback(sys.set_lazy_imports_filter, sys.get_lazy_imports_filter())
            stack.callback(sys.set_lazy_imports, sys.get_lazy_imports())
            sys.set_lazy_imports_filter(lambda importer, *_: importer in _REEXPORTING_PACKAGES)
            sys.set_lazy_imports("all")
        yield


def discard_annotations() -> None:
    """Free the annotations of the functions imported since the last call, and exclude the rest from garbage collection.

    Python keeps a second function and code object for each annotated function (PEP 649), which together take a seventh
    of a sidecar's memory. The freed blocks are too scattered to return to the system, so call this between groups of
    imports: the next group then reuses them.
    """
    typing.clear_overloads()
    for item in gc.get_objects():
        if type(item) is FunctionType and (item.__module__ or "").startswith(_PACKAGES_WITH_UNUSED_ANNOTATIONS):
            item.__annotate__ = None
    gc.freeze()
