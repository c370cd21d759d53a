"""`interfaces.Registry` on Redis: start with `registry`.

`administration` manages Redis users, and `probe` and `durability` inspect the servers for `meshq check`.
"""
