"""A message from its delivery to its settlement: its attempts, retries and dead letters."""
