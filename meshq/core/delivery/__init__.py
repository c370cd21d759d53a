"""Retry and dead-letter decisions, idempotency, and the results of jobs."""
