"""Helpers that several test folders share. docs/internals/development.md describes them."""

from pathlib import Path

ROOT = Path(__file__).parents[2]
"""The root of the repository."""

EXTENDED_MARKS = frozenset({"long", "docker", "kubernetes", "browser"})
"""A test with one of these marks runs in `make test-all`, not in the main suite."""
