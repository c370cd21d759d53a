"""Helpers that several test folders share. CONTRIBUTING.md describes them."""

from pathlib import Path

ROOT = Path(__file__).parents[2]
"""The root of the repository."""
