"""Traffic management: routing, external AMQP destinations, size limits and concurrency limits."""
