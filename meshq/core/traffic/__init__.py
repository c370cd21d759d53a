"""Traffic management: routing, external AMQP destinations, size limits, load shedding and concurrency limits."""
