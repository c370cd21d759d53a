"""Adapters for external systems: one module or package per third-party library."""
