"""RabbitMQ adapters: `Broker` over AMQP, and queue statistics from the management API or Prometheus."""
