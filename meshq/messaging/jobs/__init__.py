"""Job operations that need the store or the broker: records, cancellation, wakes, unique keys and schedules."""
