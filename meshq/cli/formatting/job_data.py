"""Formats the response of `GET /v1/jobs/{job}/data` for `meshq jobs show`."""

from textwrap import indent
from typing import Any

from meshq.cli.formatting.tables import sanitize_line
from meshq.core.parsing.units import pluralize


def format_job_data(data: dict[str, Any], *, is_waiting: bool) -> dict[str, str]:
    """Return the text of the parts `request`, `values` and `output`, unless they are empty. It still needs `sanitize_text`."""
    values = [sanitize_line(f"{name} = {text}") for name, text in data["values"].items()]
    if data["valuesIncomplete"]:
        values.append("(only the broker has some of the values)")
    texts = {"values": "\n".join(values), "output": "\n".join(map(_format_part, data["output"]))}
    if data["request"]:
        texts["request"] = _format_request(data["request"])
    elif is_waiting:
        texts["request"] = "(only the broker has the request)"
    return {name: text for name, text in texts.items() if text}


def _format_request(request: dict[str, Any]) -> str:
    head = [f"{request['method']} {request['path']}", *(f"{name}: {value}" for name, value in request["headers"])]
    notes = []
    if request["bodyObject"]:
        notes.append(f"({pluralize(request['size'], 'byte')}, stored at {request['bodyObject']} in the object store)")
    return "\n".join([*map(sanitize_line, head), "", *notes, _format_body(request)]).rstrip()


def _format_part(part: dict[str, Any]) -> str:
    """Indent the text, so that it cannot pass for another part."""
    return f"{sanitize_line(part['part']) or '(no part)'}:\n{indent(_format_body(part), '  ')}".rstrip()


def _format_body(message: dict[str, Any]) -> str:
    lines = [message["body"]]
    if message["bodyEncoding"] == "base64":
        lines.append("(shown in base64)")
    if message["bodyTruncated"]:
        lines.append("(truncated)")
    return "\n".join(lines)
