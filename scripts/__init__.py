"""Maintenance scripts: generated documentation, broker definitions and the release build."""
