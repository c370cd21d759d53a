"""Optional connections between sidecars, over which calls bypass the broker (docs/internals/peer-connections.md)."""
