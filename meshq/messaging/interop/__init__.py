"""Exchanges messages with external AMQP clients, including Celery."""
