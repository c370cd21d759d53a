"""Maintenance scripts: generated documentation, broker definitions and the release build."""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
