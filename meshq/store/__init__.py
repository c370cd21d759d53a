"""`interfaces.Store` on Redis: start with `client`. The scripts that run in Redis are in lua/."""
