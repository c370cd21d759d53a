"""Message transport and storage: RabbitMQ, the embedded broker, the spool and the object store for large bodies."""
