"""The registry and the store: Redis, and its embedded stand-in."""
