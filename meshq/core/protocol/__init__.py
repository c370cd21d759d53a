"""The wire format, calls, CloudEvents, the broker topology and dead-letter records."""
