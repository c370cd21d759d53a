"""An interpreter for the subset of Helm's template language that meshq's chart uses.

It lets `meshq install` work without Helm; Python has no maintained implementation of Go templates. It supports
`define`, `include`, `if`, `else`, `range`, variables, pipelines, comments, whitespace trimming and the functions in
`FUNCTIONS`. tests/e2e/kubernetes/test_kubernetes.py compares its output with Helm's.
"""

import json
import re
from collections.abc import Callable, Iterator, Mapping
from hashlib import sha256
from typing import Any, NamedTuple

_ACTION_PATTERN = re.compile(r'(?:\s*\{\{- |\{\{ ?)((?:"[^"\n]*"|.)*?)(?: -\}\}\s*| ?\}\})', re.DOTALL)
_TOKEN_PATTERN = re.compile(r'"(?:[^"\\]|\\.)*"|[()|]|[^\s()|]+')


def _format(value: Any) -> str:
    return json.dumps(value) if isinstance(value, bool) else "" if value is None else str(value)


def _indent(width: int, text: str) -> str:
    return " " * width + text.replace("\n", "\n" + " " * width)


FUNCTIONS: dict[str, Callable[..., Any]] = {
    "and": lambda *values: next((value for value in values if not value), values[-1]),
    "or": lambda *values: next((value for value in values if value), values[-1]),
    "not": lambda value: not value,
    "int": int,
    "add1": lambda number: number + 1,
    "until": range,
    "list": lambda *values: list(values),
    "dict": lambda *pairs: dict(zip(pairs[::2], pairs[1::2], strict=True)),
    "ternary": lambda if_true, if_false, condition: if_true if condition else if_false,
    "printf": lambda pattern, *values: pattern % values,
    "toJson": json.dumps,
    "sha256sum": lambda text: sha256(text.encode()).hexdigest(),
    "indent": _indent,
    "nindent": lambda width, text: "\n" + _indent(width, text),
}
"""The supported functions, with the meaning that they have in Helm (helm.sh/docs/chart_template_guide/function_list)."""


class _Action(NamedTuple):
    """The contents of one `{{ }}`, with the nodes up to its `else` and its `end` if it starts a block."""

    tokens: list[str]
    body: "list[str | _Action]"
    alternative: "list[str | _Action]"


class Templates:
    """Renders templates that share their `define` blocks.

    Args:
        helpers: The text of the chart's `_helpers.tpl`.
    """

    def __init__(self, helpers: str) -> None:
        self._definitions = {
            json.loads(node.tokens[1]): node.body for node in _parse(helpers) if isinstance(node, _Action)
        }

    def render(self, template: str, context: Mapping[str, Any]) -> str:
        """Render `template` with `context` as its `.` and `$`.

        Raises:
            KeyError: The template uses a function, variable or definition that does not exist.
            ValueError: The template uses `else if`.
        """
        return self._render(_parse(template), {"": context, "$": context})

    def _include(self, name: str, context: Any) -> str:
        return self._render(self._definitions[name], {"": context, "$": context})

    def _render(self, nodes: list[str | _Action], outer_variables: Mapping[str, Any]) -> str:
        """Render nodes. The variable with the empty name is the template's `.`."""
        variables, output = dict(outer_variables), []
        for node in nodes:
            match node:
                case _Action(["if", *condition], body, alternative):
                    is_true = self._evaluate(iter(condition), variables)
                    output.append(self._render(body if is_true else alternative, variables))
                case _Action(["range", *collection], body):
                    items = self._evaluate(iter(collection), variables) or ()
                    output += [self._render(body, variables | {"": item}) for item in items]
                case _Action([name, ":=", *expression]):
                    variables[name] = self._evaluate(iter(expression), variables)
                case _Action(expression):
                    output.append(_format(self._evaluate(iter(expression), variables)))
                case _:
                    output.append(node)
        return "".join(output)

    def _evaluate(self, tokens: Iterator[str], variables: Mapping[str, Any], *piped_value: Any) -> Any:
        """Evaluate a pipeline, consuming `tokens` up to its closing parenthesis."""
        terms: list[Any] = []
        token = ""
        for token in tokens:
            if token in (")", "|"):
                break
            terms.append(self._evaluate(tokens, variables) if token == "(" else self._resolve(token, variables))
        value = terms[0](*terms[1:], *piped_value) if callable(terms[0]) else terms[0]
        return self._evaluate(tokens, variables, value) if token == "|" else value

    def _resolve(self, token: str, variables: Mapping[str, Any]) -> Any:
        if token[0] not in ".$":
            is_literal = re.match(r'["\d]|true$|false$', token)
            return json.loads(token) if is_literal else {**FUNCTIONS, "include": self._include}[token]
        name, *fields = token.rstrip(".").split(".")
        value = variables[name]
        for field in fields:
            value = value.get(field) if isinstance(value, Mapping) else None
        return value


def _parse(template: str) -> list[str | _Action]:
    root = _Action([], [], [])
    open_blocks = [(root, root.body)]
    for index, part in enumerate(_ACTION_PATTERN.split(template)):
        block, nodes = open_blocks[-1]
        if index % 2 == 0:
            nodes.append(part)
        elif part == "else":
            open_blocks[-1] = (block, block.alternative)
        elif part.startswith("else "):
            raise ValueError(f"`{part}` is not supported: nest an `if` inside the `else`")
        elif part == "end":
            open_blocks.pop()
        elif not part.startswith("/*"):
            nodes.append(action := _Action(_TOKEN_PATTERN.findall(part), [], []))
            if action.tokens[0] in ("define", "if", "range"):
                open_blocks.append((action, action.body))
    return root.body
