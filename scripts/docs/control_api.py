"""Generates the control API reference from the API's OpenAPI document."""

import asyncio
import json
from collections.abc import Iterator
from itertools import groupby

from meshq.control.api.application import get_openapi
from scripts.docs.markdown import escape, format_names, format_table, join_blocks, link_to_heading
from scripts.docs.schema_reference import Schema, SchemaReference

ERROR_MEDIA_TYPE = "application/problem+json"
COMMON_ERRORS = ("400", "403", "413", "421", "500", "503")
"""The statuses that every endpoint can return, which the page lists once."""
CONVENTIONS = {"pagination": {"limit", "after"}, "blocking queries": {"index", "wait"}}
"""The query parameters that the page describes once, under "Conventions"."""


def render_parts() -> dict[str, str]:
    document = json.loads(bytes(asyncio.run(get_openapi()).body))
    types = SchemaReference(document, links={"RoutePolicy": "route-policy.md"}, show_null=True)
    operations = dict(_iter_operations(document))
    errors = {
        status: response["description"]
        for operation in operations.values()
        for status, response in operation["responses"].items()
        if ERROR_MEDIA_TYPE in response.get("content", {})
    }
    types.describe(document["components"]["schemas"]["Problem"])
    return {
        "errors": format_table(["Status", "Meaning"], sorted(errors.items())),
        "summary": format_table(
            ["Request", "Purpose"],
            [
                [link_to_heading(name, f"`{name}`"), operation["summary"].capitalize()]
                for name, operation in operations.items()
            ],
        ),
        "operations": join_blocks(
            block for name, operation in operations.items() for block in _render_operation(name, operation, types)
        ),
        "types": types.render_types(),
    }


def _iter_operations(document: Schema) -> Iterator[tuple[str, Schema]]:
    """Yield the name and definition of each operation. Methods that share a path and a handler are combined."""
    for path, methods in sorted(document["paths"].items()):
        for _, group in groupby(methods.items(), key=lambda item: item[1]["summary"]):
            operations = dict(group)
            yield f"{', '.join(operations).upper()} {path}", next(iter(operations.values()))


def _format_token(operation: Schema) -> str:
    return ", ".join(scheme for requirement in operation["security"] for scheme in requirement) or "none"


def _render_operation(name: str, operation: Schema, types: SchemaReference) -> Iterator[str]:
    yield f"### `{name}`"
    yield escape(operation.get("description") or f"{operation['summary'].capitalize()}.")
    names = {parameter["name"] for parameter in operation.get("parameters", ())}
    conventions = [convention for convention, parameters in CONVENTIONS.items() if parameters <= names]
    own_names = names.difference(*(CONVENTIONS[convention] for convention in conventions))
    rows = [
        types.format_row(
            parameter["name"],
            parameter["schema"] | {"description": parameter.get("description", "")},
            required=parameter["required"],
        )
        for parameter in operation.get("parameters", ())
        if parameter["in"] == "query" and parameter["name"] in own_names
    ]
    if rows:
        yield format_table(["Query parameter", "Type", "Default", "Description"], rows)
    facts = {"Token": _format_token(operation)}
    if conventions:
        facts["Supports"] = ", ".join(f"[{convention}](#conventions)" for convention in conventions)
    if body := operation.get("requestBody"):
        facts["Request body"] = _describe_content(body, types)
    errors = []
    for status, response in sorted(operation["responses"].items()):
        if ERROR_MEDIA_TYPE in response.get("content", {}):
            errors.append(status)
        elif "default" not in operation["responses"]:
            facts[f"Response {status}"] = _describe_content(response, types)
        elif status == "default":  # it replaces the empty 200 response that FastAPI always adds
            facts["Response"] = _describe_content(response, types)
    facts["Errors"] = ", ".join(status for status in errors if status not in COMMON_ERRORS)
    yield "\n".join(f"- **{label}:** {text}" for label, text in facts.items() if text)


def _describe_content(message: Schema, types: SchemaReference) -> str:
    """Describe the body of a request or response. The media types are named unless the body is always JSON."""
    content = message.get("content", {})
    body = " or ".join(dict.fromkeys(types.describe(media.get("schema", {})) for media in content.values()))
    if content.keys() - {"application/json"}:
        body += f" ({format_names(content)})"
    description = message.get("description", "").replace("Successful Response", "")  # FastAPI's placeholder
    return " ".join(filter(None, [escape(description), body])) or "no body"
