"""Event subscriptions: their queues, stream replay, and the cleanup of orphaned subscriptions."""
