"""Describes a job's request, values and output for operators, with their credentials redacted as in a dead letter."""

import json
from typing import Any

from meshq.control.jobs.output import describe_output
from meshq.core.diagnostics.display import display_message
from meshq.core.diagnostics.redaction import REDACTED, redact_body
from meshq.core.jobs.record import ListedJob
from meshq.core.jobs.values import Load
from meshq.core.protocol.message import Request
from meshq.interfaces import JobDataStore, JobStore
from meshq.messaging.jobs.wake import decode_request


async def describe_job_data(
    job_store: JobStore, job_data: JobDataStore, job: ListedJob, reveal: bool
) -> dict[str, Any]:
    """Return the JSON of `GET /v1/jobs/{job}/data`. Raises `StoreUnavailableError`."""
    reply = await job_data.use_job_values(job.service, job.id, Load(min_opened_ms=job.record.opened_ms))
    values = {name: text if reveal else _redact_value(name, text) for name, text in reply.values.items()}
    request = None
    is_redacted = False
    if reply.copy:
        request, is_redacted = _describe_request(decode_request(job.service, reply.copy), reveal)
    output = await describe_output(job_store, job, reveal)
    is_redacted |= values != reply.values or any("redacted" in part for part in output)
    return {
        "request": request,
        "values": values,
        "valuesIncomplete": not reply.is_complete,
        "output": output,
        **({"redacted": True} if is_redacted else {}),
    }


def _describe_request(request: Request, reveal: bool) -> tuple[dict[str, Any], bool]:
    """Return the JSON of a request, and whether it is redacted."""
    body = request.body or b""
    message = display_message(request.target, request.headers, body, reveal=reveal)
    blob = request.blob
    fields = {
        "method": request.method,
        "path": message.target,
        "headers": message.headers,
        "size": len(body) if blob is None else blob.size,
        **message.body_as_json(),
        "bodyObject": None if blob is None else blob.key,
    }
    return fields, message.is_redacted


def _redact_value(name: str, text: str) -> str:
    """Redact a value as a member of an object, because a name such as `token` shows that it is a credential."""
    prefix = f"{{{json.dumps(name)}:"
    redacted = redact_body(f"{prefix}{text}}}")
    return redacted[len(prefix) : -1] if redacted.startswith(prefix) else json.dumps(REDACTED)
