"""The service registry, and the store of job records and idempotency keys: in Redis, or embedded in the process."""
