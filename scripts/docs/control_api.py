"""Generates the control API reference from the API's OpenAPI document."""

import asyncio
import json
from collections.abc import Iterator, Mapping
from itertools import groupby

from meshq.control.api.application import get_openapi
from scripts.docs.markdown import Row, escape, find_base, format_names, format_table, join_blocks, link_to_heading
from scripts.docs.schema_reference import Schema, SchemaReference

ERROR_MEDIA_TYPE = "application/problem+json"
COMMON_ERRORS = ("400", "403", "413", "421", "500", "503")
"""The statuses that every endpoint can return, which the page lists once."""
CONVENTIONS = {"pagination": {"limit", "after"}, "blocking queries": {"index", "wait"}}
"""The query parameters that the page describes once, under "Conventions"."""
SERVICE_FILTER = "Only this service."
NAMESPACE_FIELD = "Absent if the service has no namespace."
"""The descriptions of a query parameter and of a key that "Conventions" also covers."""
MIN_BASE_PARAMETERS = 3


class _ApiTypes(SchemaReference):
    """The types of the API. Unlike in a configuration file, most keys are always present, and null is a value."""

    def format_rows(self, rows: list[Row], first_column: str = "Key") -> str:
        """Format the rows as a table, in which the undescribed keys of one type share a row."""
        groups: dict[tuple[str, ...], list[Row]] = {}
        for row in rows:
            groups.setdefault(tuple(row if row[3] else row[1:]), []).append(row)
        merged = [[", ".join(row[0] for row in group), *group[0][1:]] for group in groups.values()]
        return super().format_rows(merged, first_column)

    def build_rows(self, schema: Schema, prefix: str = "") -> list[Row]:
        rows = []
        for key, value in schema["properties"].items():
            name, kind, default, text = self.format_row(key, value, required=False, path=prefix + key)
            if key not in schema.get("required", ()):
                kind = f"{self.describe(_omit_null(value), prefix + key)} (optional)"
            rows.append([name, kind, default, text.removeprefix(NAMESPACE_FIELD)])
        return rows

    def _is_shown(self, kind: str) -> bool:
        return True


def _omit_null(schema: Schema) -> Schema:
    return schema | {"anyOf": [each for each in schema.get("anyOf", ()) if each.get("type") != "null"]}


def render_parts() -> dict[str, str]:
    document = json.loads(bytes(asyncio.run(get_openapi()).body))
    types = _ApiTypes(document, links={"RoutePolicy": "route-policy.md"})
    operations = dict(_iter_operations(document))
    errors = {
        status: response["description"]
        for operation in operations.values()
        for status, response in operation["responses"].items()
        if ERROR_MEDIA_TYPE in response.get("content", {})
    }
    types.describe(document["components"]["schemas"]["Problem"])
    queries = {name: _build_query_rows(operation, types) for name, operation in operations.items()}
    return {
        "errors": format_table(["Status", "Meaning"], sorted(errors.items())),
        "operations": join_blocks(
            block
            for name, operation in operations.items()
            for block in _render_operation(name, operation, queries, types)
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


def _list_conventions(operation: Schema) -> dict[str, set[str]]:
    """Return the conventions that an operation supports, each with its query parameters."""
    parameters = operation.get("parameters", ())
    names = {parameter["name"] for parameter in parameters}
    conventions = {convention: needed for convention, needed in CONVENTIONS.items() if needed <= names}
    if any(parameter.get("description") == SERVICE_FILTER for parameter in parameters):
        conventions["service filter"] = {"service"}
    return conventions


def _build_query_rows(operation: Schema, types: SchemaReference) -> list[Row]:
    conventional = set().union(*_list_conventions(operation).values())
    return [
        types.format_row(
            parameter["name"],
            parameter["schema"] | {"description": parameter.get("description", "")},
            required=parameter["required"],
        )
        for parameter in operation.get("parameters", ())
        if parameter["in"] == "query" and parameter["name"] not in conventional
    ]


def _render_operation(
    name: str, operation: Schema, queries: Mapping[str, list[Row]], types: SchemaReference
) -> Iterator[str]:
    yield f"### `{name}`"
    yield escape(operation.get("description") or f"{operation['summary'].capitalize()}.")
    rows = queries[name]
    if base := find_base(rows, queries, MIN_BASE_PARAMETERS):
        yield f"It takes the query parameters of {link_to_heading(base, f'`{base}`')}, and also:"
        rows = [row for row in rows if row not in queries[base]]
    if rows:
        yield types.format_rows(rows, "Query parameter")
    facts = {"Supports": ", ".join(f"[{convention}](#conventions)" for convention in _list_conventions(operation))}
    if (token := _format_token(operation)) != ("reader" if name.startswith("GET") else "operator"):
        facts["Token"] = token  # "Authentication" states the usual token of each method
    if (body := operation.get("requestBody")) and not _is_without_options(body):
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


def _is_without_options(body: Schema) -> bool:
    """Whether a request body is optional, and can only be an empty object."""
    return not body.get("required") and "#/components/schemas/NoOptions" in json.dumps(body)


def _describe_content(message: Schema, types: SchemaReference) -> str:
    """Describe the body of a request or response. The media types are named unless the body is always JSON."""
    content = message.get("content", {})
    body = " or ".join(dict.fromkeys(types.describe(media.get("schema", {})) for media in content.values()))
    if content.keys() - {"application/json"}:
        body += f" ({format_names(content)})"
    description = message.get("description", "").replace("Successful Response", "")  # FastAPI's placeholder
    return " ".join(filter(None, [escape(description), body])) or "no body"
