"""Interoperability with native AMQP clients and Celery."""
