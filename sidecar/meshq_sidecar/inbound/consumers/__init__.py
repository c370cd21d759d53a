"""Consumes the durable queues as far as admission allows, and runs each message in a task of its own.

    manager.py           Which queues are consumed
    queue_consumer.py    Which deliveries become messages, and their tasks
    shared_consumer.py   When to resubscribe, and which messages to leave to other instances
    ordered_consumer.py  When to hand a partition of ordered messages over
    result_consumer.py   How the results of this service's own jobs become callbacks

`admission.prefetch.PrefetchPlan` decides how many messages each consumer fetches. `service_queues` declares this
service's queues.
"""
