"""A Django view that runs the project's Celery tasks in place of a worker. Copy it, and adjust the import of `app`."""

import os
from functools import cache

from celery import states
from celery.app.trace import build_tracer, setup_worker_optimizations
from django.db import transaction
from django.http import HttpResponse
from django.utils.crypto import constant_time_compare
from django.views.decorators.csrf import csrf_exempt
from kombu.utils import json
from tasks import app


@cache
def load_tasks():
    """Set Celery up as a worker does. That runs Django's URL checks, so it cannot happen while this module loads."""
    app.loader.import_default_modules()
    setup_worker_optimizations(app)
    return app.tasks


@csrf_exempt
@transaction.non_atomic_requests
def run_task(request, name):
    token = os.environ.get("MESHQ_APP_TOKEN")
    if not token or not constant_time_compare(request.headers.get("Meshq-App-Token", ""), token):
        return HttpResponse("only the sidecar may run tasks: set MESHQ_APP_TOKEN for it and for Django", status=403)
    task = load_tasks().get(name)
    if task is None:
        return HttpResponse("no task has this name", status=404)

    body = json.loads(request.read())  # `request.body` has a lower size limit than a task
    arguments = body.get("encoded", body)
    context = build_context(request.headers)
    # Unlike `task.apply`, the worker's tracer stores the result, and lets `self.retry` wait for its countdown.
    trace = build_tracer(name, task, app=app)
    outcome = trace(context["id"], arguments["args"], arguments["kwargs"], context).info

    if outcome is None or outcome.state in (states.RETRY, states.IGNORED):
        return HttpResponse(status=204)
    if outcome.state == states.REJECTED and outcome.retval.requeue:
        return HttpResponse(status=429, headers={"Retry-After": "1"})
    # Celery has applied the task's own retry policy, so the sidecar must not add attempts.
    return HttpResponse(repr(outcome.retval), status=500, content_type="text/plain", headers={"Meshq-Retry": "no"})


def build_context(headers):
    """Return the attributes of the task's `self.request`."""
    expires = headers.get("Expires", "null")
    return {
        "id": headers["Id"],
        "task": headers["Task"],
        "retries": int(headers.get("Retries", "0")),
        "expires": None if expires == "null" else expires,
        "reply_to": headers.get("Amqp-Reply-To"),
        "correlation_id": headers.get("Amqp-Correlation-Id"),
        "delivery_info": {"exchange": headers.get("Amqp-Exchange", ""), "routing_key": headers["Amqp-Routing-Key"]},
    }
