"""Builds the replies to external AMQP clients, including Celery results."""

from meshq.core.errors import Code, Problem
from meshq.core.http import HttpResponse, filter_response_headers
from meshq.core.interop import celery
from meshq.core.interop.amqp_mapping import (
    CORRELATION_ID_HEADER,
    MAX_TOTAL_HEADER_BYTES,
    STATUS_HEADER,
    is_within_header_limit,
    to_amqp_properties,
)
from meshq.core.protocol.message_codec import CONTENT_TYPE
from meshq.interfaces import Publication
from meshq_sidecar.inbound.durable.consumers import DurableJob


def build_native_reply(job: DurableJob, response: HttpResponse | Problem, task_id: str = "") -> Publication:
    """Build the reply to an external AMQP client.

    If `task_id` is given, the reply is for that task of the same Celery chain instead of the job's own task.
    """
    if isinstance(response, Problem):
        response = response.as_response()
    if job.source.holds_celery_tasks:
        response = celery.encode_task_result(task_id or celery.get_task_id(job.request.headers), response)
    response_headers = filter_response_headers(response.headers, keep_content_length=False)
    if not is_within_header_limit(response_headers):
        detail = (
            f"the app returned {response.status} with more than {MAX_TOTAL_HEADER_BYTES} bytes of headers, "
            "the limit for a native AMQP message"
        )
        return build_native_reply(job, Problem(Code.BAD_GATEWAY, detail))
    correlation_headers = [header for header in job.request.headers if header[0].lower() == CORRELATION_ID_HEADER]
    reply_properties = to_amqp_properties([*response_headers, *correlation_headers])
    if task_id:
        reply_properties["correlation_id"] = task_id
    reply_properties["headers"][STATUS_HEADER] = response.status
    if reply_properties.get("content_type") == CONTENT_TYPE:
        # A receiving sidecar would otherwise decode the body as a mesh record.
        reply_properties["content_type"] = "application/octet-stream"
    return Publication(
        "", job.allowed_reply_to, response.body, job.request.id, "answer", native_properties=reply_properties
    )


def build_native_failure_replies(job: DurableJob, problem: Problem) -> list[Publication]:
    """Return the replies that notify a waiting external AMQP client that its message was dead-lettered."""
    replies = [build_native_reply(job, problem)] if job.native_reply_to else []
    if job.source.holds_celery_tasks and job.allowed_reply_to:
        replies += [build_native_reply(job, problem, task_id) for task_id in celery.chained_task_ids(job.request.body)]
    return replies
