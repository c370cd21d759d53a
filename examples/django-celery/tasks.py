"""Ordinary Celery tasks, which do not depend on meshq."""

import os
from datetime import timedelta

from celery import Celery, shared_task

app = Celery("billing", broker=os.environ.get("CELERY_BROKER_URL", "amqp://localhost"), backend="rpc://")
app.conf.task_default_queue = "billing"


@shared_task
def invoice(order_id, amount, ordered_on):
    return {"reference": order_id.hex[-8:], "deposit": amount / 2, "due_on": ordered_on + timedelta(days=30)}


@shared_task(bind=True, autoretry_for=(ConnectionError,), max_retries=2, default_retry_delay=1)
def charge(self, failures):
    if self.request.retries < failures:
        raise ConnectionError("the bank is unreachable")
    return self.request.retries
