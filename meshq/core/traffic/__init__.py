"""Routing, sinks, size limits, load shedding and adaptive concurrency."""
