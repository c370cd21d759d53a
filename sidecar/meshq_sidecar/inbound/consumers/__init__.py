"""Consumes the durable queues as far as admission allows, and runs each message in a task of its own.

    manager.py   DurableConsumers  Which queues are consumed
    base.py      QueueConsumer     Which deliveries become messages, and their tasks
    shared.py    SharedConsumer    When to resubscribe, and which messages to leave to other instances
    results.py   ResultConsumer    How the results of this service's own jobs become callbacks

`admission.prefetch.PrefetchPlan` decides how many messages each consumer fetches. Ordered queues have their own
consumer, in `consumers.ordered_consumer`. `service_queues` declares this service's queues.
"""
