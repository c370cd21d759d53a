"""The Redis client below the registry and the store: standalone, Sentinel, cluster, or `embedded` in the process."""
