"""Pydantic models of the configuration formats, and their shared types. The sidecar must not import this package."""
