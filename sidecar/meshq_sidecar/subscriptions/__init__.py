"""Event subscriptions: their queues, the replay of event streams, and the cleanup of orphaned subscriptions."""
