"""An in-memory mesh for tests, with a clock that the test controls. Requires the `testing` extra.

Example::

    from meshq.testing import TestMesh

    async with TestMesh() as mesh:
        await mesh.serve(orders)
        receipt = await mesh.client("shop").call("orders", "POST /create", Order(item="tea"), returns=Receipt)

The exported names are imported lazily, so that loading this package's pytest plugin does not load the whole mesh.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

from meshq.runtime.extras import describe_missing_package

if TYPE_CHECKING:
    from meshq.testing.mesh import TestMesh as TestMesh
    from meshq.testing.messages import DeadLetter as DeadLetter
    from meshq.testing.messages import Message as Message
    from meshq.testing.sync import SyncTestMesh as SyncTestMesh
    from meshq.testing.virtual_time import MeshStalledError as MeshStalledError
    from meshq.testing.virtual_time import run as run

_LAZY_IMPORTS = {
    "DeadLetter": "messages",
    "Message": "messages",
    "MeshStalledError": "virtual_time",
    "SyncTestMesh": "sync",
    "TestMesh": "mesh",
    "run": "virtual_time",
}

__all__ = ["DeadLetter", "MeshStalledError", "Message", "SyncTestMesh", "TestMesh", "run"]


if not TYPE_CHECKING:  # hidden from type checkers, so that they still report unknown names

    def __getattr__(name: str) -> Any:
        if name not in _LAZY_IMPORTS:
            raise AttributeError(f"module 'meshq.testing' has no attribute {name!r}")
        try:
            module = import_module(f"meshq.testing.{_LAZY_IMPORTS[name]}")
        except ModuleNotFoundError as error:
            if error.name is not None and error.name.partition(".")[0] == "meshq":
                raise
            raise ImportError(
                f"meshq.testing runs the real sidecar, but {describe_missing_package(error, 'testing')}"
            ) from error
        value = getattr(module, name)
        globals()[name] = value
        return value


def __dir__() -> list[str]:
    return __all__
