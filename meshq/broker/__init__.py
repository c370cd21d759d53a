"""The broker: RabbitMQ, its embedded stand-in, the spool and the store for large bodies."""
