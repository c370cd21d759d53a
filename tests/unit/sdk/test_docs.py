"""The SDK's docstrings: their examples pass, and every public name is documented."""

import doctest
import importlib
import inspect
import pkgutil
from collections.abc import Iterator

import pytest

import meshq
import meshq.sdk.context

MODULES = sorted(found.name for found in pkgutil.walk_packages(meshq.sdk.__path__, "meshq.sdk."))
EXPORTS = {name: getattr(meshq, name) for name in meshq.__all__} | {"Context": meshq.sdk.context.Context}
CLASSES = sorted(name for name, value in EXPORTS.items() if inspect.isclass(value))
CALLS = ("call", "stream", "send", "publish", "publish_many", "watch")
"""The methods of `Mesh` whose docstrings must have an example."""


@pytest.mark.parametrize("name", MODULES)
def test_docstring_examples_pass(name: str) -> None:
    result = doctest.testmod(importlib.import_module(name), optionflags=doctest.ELLIPSIS)
    assert result.failed == 0


def public_members(name: str) -> Iterator[tuple[str, object]]:
    for member, value in vars(EXPORTS[name]).items():
        if not member.startswith("_") and (inspect.isfunction(value) or isinstance(value, property | classmethod)):
            yield member, value


@pytest.mark.parametrize("name", CLASSES)
def test_every_public_name_has_docstring(name: str) -> None:
    found = EXPORTS[name]
    assert inspect.getdoc(found), name
    without = [member for member, value in public_members(name) if not inspect.getdoc(value)]
    assert without == []


@pytest.mark.parametrize("name", ["Mesh", "Service", "Context", "Job"])
def test_methods_that_raise_document_their_exceptions(name: str) -> None:
    """A method that raises exceptions itself must list them in its docstring."""
    undocumented = [
        member
        for member, value in public_members(name)
        if inspect.isfunction(value)
        and "raise " in inspect.getsource(value)
        and "Raises" not in (inspect.getdoc(value) or "")
    ]
    assert undocumented == []


def test_docstrings_of_mesh_call_methods_include_examples_and_exceptions() -> None:
    for call in CALLS:
        doc = inspect.getdoc(getattr(meshq.Mesh, call)) or ""
        assert "Raises:" in doc, call
        assert "Example" in doc, call
