"""Generates the CLI reference from the command tree, with the same text as `--help`."""

import inspect
import re
import textwrap
from collections.abc import Iterator
from typing import Any

from typer.main import get_command

from meshq.cli.main import app
from scripts.docs.markdown import escape, format_names, format_table, join_blocks, link_to_heading

NO_WRAP_MARKER = "\b\n"
"""Starts a paragraph of a help text that keeps its line breaks."""
COMMON_OPTIONS = (
    "Output format. `table`",
    "Control API URL",
    "Keep updating the output",
    "Show what would happen",
    "Only this namespace.",
    "All namespaces,",
)
"""How the descriptions start of the options that many commands share. The page describes each of them once."""


def render_parts() -> dict[str, str]:
    root = get_command(app)
    contexts = list(_iter_subcommands(root.context_class(root, info_name="meshq")))
    summaries = [
        [
            link_to_heading(context.command_path, f"`{context.command_path}`"),
            escape(context.command.help.partition("\n\n")[0]),
        ]
        for context in contexts
        if context.parent.command is root
    ]
    common_options = {tuple(row) for context in contexts for row in _build_rows(context, "option") if _is_common(row)}
    return {
        "summary": format_table(["Command", "Description"], summaries),
        "options": format_table(["Option", "Description"], sorted(common_options)),
        "commands": join_blocks(block for context in contexts for block in _render_command(context)),
    }


def _iter_subcommands(context: Any) -> Iterator[Any]:
    """Yield the context of each command below a group, in the order of the help."""
    group = context.command
    for name in group.list_commands(context) if hasattr(group, "commands") else ():
        if not (command := group.commands[name]).hidden:
            child = command.context_class(command, info_name=name, parent=context)
            yield child
            yield from _iter_subcommands(child)


def _render_command(context: Any) -> Iterator[str]:
    command, path = context.command, context.command_path
    yield f"{'#' * len(path.split())} {path}"
    usage = " ".join([path, *command.collect_usage_pieces(context)])
    yield f"```text\n{re.sub('[{}]', '', usage)}\n```"  # typer puts required arguments in braces
    for paragraph in inspect.cleandoc(command.help).split("\n\n"):
        if paragraph.startswith(NO_WRAP_MARKER):
            yield f"```text\n{textwrap.dedent(paragraph.removeprefix(NO_WRAP_MARKER))}\n```"
        else:
            yield escape(" ".join(paragraph.split()))
    for kind in ("argument", "option"):
        rows = _build_rows(context, kind)
        if own_rows := [row for row in rows if not _is_common(row)]:
            yield format_table([kind.capitalize(), "Description"], own_rows)
        if names := [name for row in rows if _is_common(row) for name in re.findall(r"--[\w-]+", row[0])]:
            yield f"[Common options](#common-options): {format_names(names)}."
    if examples := re.findall(r"^ +(meshq .*)", command.epilog or "", re.MULTILINE):
        yield "\n".join(["```sh", *examples, "```"])


def _build_rows(context: Any, kind: str) -> list[list[str]]:
    parameters = [parameter for parameter in context.command.params if parameter.param_type_name == kind]
    return [_format_parameter(*record) for parameter in parameters if (record := parameter.get_help_record(context))]


def _is_common(row: list[str]) -> bool:
    return row[1].startswith(COMMON_OPTIONS)


def _format_parameter(usage: str, description: str) -> list[str]:
    """Turn the notation of `--help` into sentences: `<a|b>` for choices, and `[default: 1; x>=1]` after the text."""
    usage, _, value_type = usage.removesuffix(">").partition(" <")
    description, _, notes = description.removesuffix("]").partition("  [")
    sentences = [escape(description)]
    if "|" in value_type:
        sentences.append(f"Values: {format_names(value_type.split('|'))}.")
    for note in filter(None, notes.split("; ")):
        label, _, value = note.rpartition(": ")
        sentences.append("Required." if note == "required" else f"{label.capitalize() or 'Range'}: `{value}`.")
    if value_type and usage.startswith("-"):
        usage += " VALUE"
    # A table cell cannot hold `|` in code in a way that both the site and a repository host display.
    return [" or ".join(f"`{alternative.strip()}`" for alternative in usage.split("|")), " ".join(sentences)]
