"""Fixtures for pytest: `mesh`, a TestMesh that is open around the body of an async test, and `sync_mesh`, an open
SyncTestMesh.

An async test with `mesh` runs on the project's own plugin for async tests (pytest-asyncio, anyio's plugin on asyncio),
or without one on its own event loop. If a project has a fixture `mesh`, that one wins.

pytest loads this file in every project where meshq is installed, so the mesh is imported only when a test uses a
fixture."""

import inspect
from collections.abc import Callable, Iterator
from functools import wraps
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from meshq.testing import SyncTestMesh, TestMesh

_MESH_KEY: "pytest.StashKey[TestMesh]" = pytest.StashKey()
"""Set for a test that uses this fixture `mesh`."""


@pytest.fixture
def mesh(request: pytest.FixtureRequest) -> "TestMesh":
    """A `meshq.testing.TestMesh`, open while the test runs; for async tests. In other fixtures it is not open yet. A
    fixture that serves something opens its own mesh: `async with TestMesh() as mesh:`."""
    from meshq.testing import TestMesh

    if not inspect.iscoroutinefunction(getattr(request.node, "obj", None)):
        raise pytest.UsageError(
            f"{request.node.name} is not async: use the fixture `sync_mesh`; `mesh` is for async tests"
        )
    test_mesh = request.node.stash[_MESH_KEY] = TestMesh()
    return test_mesh


@pytest.fixture
def sync_mesh() -> "Iterator[SyncTestMesh]":
    """An open `meshq.testing.SyncTestMesh`, for tests that are not async."""
    from meshq.testing import SyncTestMesh

    with SyncTestMesh() as test_mesh:
        yield test_mesh


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_call(item: pytest.Item) -> None:
    """Open the mesh around the test, before a plugin looks at the function."""
    test_mesh = item.stash.get(_MESH_KEY, None)
    if test_mesh is not None and isinstance(item, pytest.Function):
        item.obj = _wrap_in_mesh(test_mesh, item.obj)


def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> "bool | None":
    """Run an async test for which there is no plugin."""
    if _MESH_KEY not in pyfuncitem.stash or not inspect.iscoroutinefunction(pyfuncitem.obj):
        return None
    from meshq.testing import run

    names = pyfuncitem._fixtureinfo.argnames
    run(pyfuncitem.obj)(**{name: pyfuncitem.funcargs[name] for name in names})
    return True


def _wrap_in_mesh(test_mesh: "TestMesh", test: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(test)
    async def wrapper(*args: Any, **kwargs: Any) -> None:
        async with test_mesh:
            await test(*args, **kwargs)

    return wrapper
