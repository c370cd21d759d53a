"""Event subscriptions: their queues, replays and cleanup."""
