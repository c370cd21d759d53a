"""Processes each `Idempotency-Key` once. `guard` decides, and `deduplicate_messages` applies that to jobs and events."""
