"""Edits YAML and JSON in place, so that every other byte stays as its author wrote it.

A YAML emitter would impose its own indentation, folding and spacing. So the parser only supplies positions, and the
text between the edits is copied unchanged.
"""

import json
import re
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, TypeVar

import yaml
from yaml.nodes import MappingNode, Node, ScalarNode, SequenceNode

_Loader = getattr(yaml, "CSafeLoader", yaml.SafeLoader)  # PyYAML without libyaml takes twenty times as long

_ALIAS = re.compile(r"(?:[^*#]|#[^\n]*)*\*[^\s,\[\]{}]+")
_LIST = re.compile(r"^( *)[^\s#-][^\n#]*:[ \t]*\r?\n( *)- ", re.MULTILINE)
_PLAIN = re.compile(r"[A-Za-z/][A-Za-z0-9_./?=-]*(:[A-Za-z0-9_./?=-]+)*|[0-9]+([smh]|[KMG]i)", re.ASCII)
_OTHER_THAN_TEXT = frozenset(["y", "n", "yes", "no", "on", "off", "true", "false", "null"])
_TRUE = frozenset(["yes", "on", "true"])

BYTE_ORDER_MARK = "\ufeff"

Branch = MappingNode | SequenceNode
Name = TypeVar("Name")


class NotYaml(ValueError):
    """The message says where and why."""


class WrittenElsewhere(ValueError):
    """The value is an alias or comes from a `<<` merge. Changing it at its anchor would change other values too."""


class Resource(NamedTuple):
    """One object, alone in its document or in a List."""

    node: MappingNode
    kind: str
    value: dict[str, Any]


class _Edit(NamedTuple):
    start: int
    end: int
    text: str
    column: int = 0
    """The indentation of new lines. At one position deeper lines go first, because they belong to the text above."""


class Manifest:
    """One file, of any number of documents. Raises NotYaml."""

    def __init__(self, text: str) -> None:
        # Editors on Windows begin a file with a byte-order mark, which the parser does not count.
        self._mark = BYTE_ORDER_MARK if text.startswith(BYTE_ORDER_MARK) else ""
        text = text.removeprefix(BYTE_ORDER_MARK)
        self._newline = "\r\n" if "\r\n" in text else "\n"
        self._is_json = text.lstrip()[:1] in ("{", "[")
        self._unended = not text.endswith("\n")
        self._text = text + self._newline if self._unended else text
        listed = _LIST.search(text)
        self._dash = max(0, len(listed[2]) - len(listed[1])) if listed else 0
        """How far this file indents a list relative to its key."""
        self._edits: list[_Edit] = []
        try:
            self._documents = list(yaml.compose_all(text, _Loader))
        except yaml.MarkedYAMLError as error:
            where = f"line {error.problem_mark.line + 1}: " if error.problem_mark else ""
            raise NotYaml(f"{where}{error.problem or error}") from error
        except (yaml.YAMLError, RecursionError) as error:
            raise NotYaml(str(error)) from error

    def resources(self, kinds: Container[str]) -> Iterator[Resource]:
        for document in self._documents:
            yield from _resources(document, kinds)

    def change(self, resource: Resource, new: dict[str, Any]) -> None:
        """Edits `resource` so that it parses as `new`. Raises WrittenElsewhere, in which case nothing is changed."""
        before = len(self._edits)
        try:
            self._change(resource.node, resource.value, new)
        except WrittenElsewhere:
            del self._edits[before:]
            raise

    def written(self) -> str:
        """The text with all edits applied."""
        pieces, at = [], 0
        for edit in sorted(self._edits, key=lambda edit: (edit.start, -edit.column)):
            pieces += [self._text[at : edit.start], edit.text]
            at = edit.end
        text = "".join((self._mark, *pieces, self._text[at:]))
        return text.removesuffix(self._newline) if self._unended else text

    # --- what differs -------------------------------------------------------------------------------------------------------

    def _change(self, node: Node, old: Any, new: Any) -> None:
        if isinstance(node, MappingNode) and isinstance(new, dict):
            self._change_map(node, old, new)
        elif isinstance(node, SequenceNode) and isinstance(new, list):
            self._change_list(node, old, new)
        else:
            self._edits.append(_Edit(node.start_mark.index, node.end_mark.index, self._inline(new)))

    def _change_map(self, node: MappingNode, old: dict[str, Any], new: dict[str, Any]) -> None:
        at = {key.value: n for n, (key, _) in enumerate(node.value)}
        changed = [name for name in old if name not in new or old[name] != new[name]]
        if merged := [name for name in changed if name not in at]:
            raise WrittenElsewhere(f"{merged[0]} comes in by a `<<`: write it out where it is needed")
        self._remove(node, {at[name] for name in changed if name not in new})
        for name in changed:
            if name in new:
                key, value = node.value[at[name]]
                if value.start_mark.index < key.start_mark.index:
                    raise WrittenElsewhere(f"{name} is an alias: write out what it means")
                below = self._next_line(key.end_mark.index)
                if value.start_mark.index == value.end_mark.index and not node.flow_style:
                    self._insert(below, _nested(new[name], self._dash), key.start_mark.column)
                elif new[name] is None and isinstance(value, Branch) and not value.flow_style:
                    self._edits.append(_Edit(below, self._next_line(self._end(value, 0)), ""))
                else:
                    self._change(value, old[name], new[name])
        for following, names in _added([name for name in new if name in at or name not in old], at):
            self._add(node, following, {name: new[name] for name in names})

    def _change_list(self, node: SequenceNode, old: list[Any], new: list[Any]) -> None:
        """Items are matched by name; those that stay keep their order."""
        at = {name: n for n, name in enumerate(_names(old))}
        wanted = dict(zip(_names(new), new, strict=True))
        self._remove(node, {n for name, n in at.items() if name not in wanted})
        for name, n in at.items():
            if name in wanted and wanted[name] != old[n]:
                if node.value[n].start_mark.index < node.start_mark.index:
                    raise WrittenElsewhere(f"{name[0]} is an alias: write out what it means")
                self._change(node.value[n], old[n], wanted[name])
        for following, names in _added(wanted, at):
            self._add(node, following, [wanted[name] for name in names])

    # --- in the text --------------------------------------------------------------------------------------------------------

    def _add(self, node: Branch, following: int | None, more: dict[str, Any] | list[Any]) -> None:
        """Inserts `more` before the child at index `following`, or at the end if that is None."""
        spans = self._spans(node)
        if node.flow_style or not spans:
            text = self._inline(more)[1:-1]
            if not spans:
                at = node.end_mark.index - 1
            elif following is None:
                at, text = spans[-1][1], f", {text}"
            else:
                at, text = spans[following][0], f"{text}, "
            self._edits.append(_Edit(at, at, text))
            return
        column = len(self._before(spans[0][0]))
        at = self._next_line(spans[-1][1])
        if following is not None and not self._before(spans[following][0]).strip():
            at = self._line(spans[following][0])
            while self._text[self._line(at - 1) : at].lstrip().startswith("#") and at:
                at = self._line(at - 1)  # a comment belongs to the entry below it
        self._insert(at, _lines(more, self._dash), column)

    def _inline(self, value: Any) -> str:
        return _json(value) if self._is_json else _flow(value)

    def _insert(self, at: int, lines: Sequence[str], column: int) -> None:
        text = "".join(f"{' ' * column}{line}{self._newline}" for line in lines)
        self._edits.append(_Edit(at, at, text, column))

    def _remove(self, node: Branch, gone: set[int]) -> None:
        spans = self._spans(node) if gone else []
        for first in sorted(gone):
            if first - 1 in gone:
                continue
            last = first
            while last + 1 in gone:
                last += 1
            start, end = spans[first][0], spans[last][1]
            begins_its_line = not self._before(start).strip()
            if not node.flow_style and (begins_its_line or last + 1 == len(spans)):
                start, end = self._line(start) if begins_its_line else start, self._next_line(end)
            elif last + 1 < len(spans):
                end = spans[last + 1][0]
            elif first:
                start = spans[first - 1][1]
            self._edits.append(_Edit(start, end, ""))

    def _spans(self, node: Branch) -> list[tuple[int, int]]:
        """The start and end offset of each entry or item. A block item starts at its dash."""
        spans: list[tuple[int, int]] = []
        for child in node.value:
            if isinstance(node, MappingNode):
                key, value = child
                spans.append((key.start_mark.index, self._end(value, key.end_mark.index)))
                continue
            before = spans[-1][1] if spans else node.start_mark.index
            start, end = child.start_mark.index, self._end(child, before)
            if start < before:  # an alias
                start = self._text.rindex("*", before, end)
            spans.append((start if node.flow_style else self._text.rindex("-", before, start), end))
        return spans

    def _end(self, node: Node, before: int) -> int:
        """The end offset of `node`, whose text starts after `before`. A node that starts earlier is an alias."""
        if node.start_mark.index < before:
            alias = _ALIAS.match(self._text, before)
            assert alias is not None
            return alias.end()
        end: int = node.end_mark.index
        if isinstance(node, ScalarNode) and node.style in ("|", ">"):
            # The parser includes trailing blank lines, which belong to the scalar only with `|+` or `>+`.
            text = self._text[node.start_mark.index : end]
            keeps_blank_lines = "+" in text.partition("\n")[0] and text.endswith("\n")
            return end - 1 if keeps_blank_lines else end - len(text) + len(text.rstrip())
        if isinstance(node, Branch) and node.value and not node.flow_style:
            return self._spans(node)[-1][1]
        return end

    def _line(self, at: int) -> int:
        """The offset of the line that contains `at`."""
        return self._text.rfind("\n", 0, max(at, 0)) + 1

    def _next_line(self, at: int) -> int:
        return self._text.find("\n", at) + 1 or len(self._text)

    def _before(self, at: int) -> str:
        return self._text[self._line(at) : at]


def _resources(node: Node, kinds: Container[str]) -> Iterator[Resource]:
    if not isinstance(node, MappingNode):
        return
    top = {key.value: value for key, value in node.value if isinstance(key, ScalarNode)}
    kind, items = top.get("kind"), top.get("items")
    name = str(kind.value) if isinstance(kind, ScalarNode) else ""
    if name.endswith("List") and isinstance(items, SequenceNode):
        for item in items.value:
            yield from _resources(item, kinds)
    elif name in kinds:
        yield Resource(node, name, _value(node))


def _value(node: Node) -> Any:
    """The node's value as Kubernetes reads it: all keys are strings."""
    if isinstance(node, MappingNode):
        found: dict[str, Any] = {}
        for key, value in node.value:
            if key.tag == "tag:yaml.org,2002:merge":
                merged = value.value if isinstance(value, SequenceNode) else [value]
                for each in merged:
                    found = {**_value(each), **found}
            else:
                found[str(key.value)] = _value(value)
        return found
    if isinstance(node, SequenceNode):
        return [_value(item) for item in node.value]
    kind = node.tag.rpartition(":")[2]
    if kind == "null":
        return None
    if kind == "bool":
        return node.value.lower() in _TRUE
    if kind == "int" and node.value.isdecimal():
        return int(node.value)
    return str(node.value)


def _names(items: list[Any]) -> list[tuple[str, int]]:
    """A key for each item: its name or else its JSON, plus a counter, because YAML allows duplicate names."""
    found: list[tuple[str, int]] = []
    for item in items:
        name = str(item["name"]) if isinstance(item, dict) and "name" in item else _json(item)
        found.append((name, sum(name == other for other, _ in found)))
    return found


def _added(new: Iterable[Name], at: Mapping[Name, int]) -> Iterable[tuple[int | None, list[Name]]]:
    """The runs of names in `new` that `at` lacks, each with the index of the known name that follows it."""
    run: list[Name] = []
    for name in new:
        if name not in at:
            run.append(name)
        elif run:
            yield at[name], run
            run = []
    if run:
        yield None, run


# --- new text ---------------------------------------------------------------------------------------------------------------


def _lines(value: Any, dash: int) -> list[str]:
    """The block-style lines of a non-empty map or list."""
    lines: list[str] = []
    if isinstance(value, list):
        for item in value:
            first, *rest = _lines(item, dash) if item and isinstance(item, dict | list) else [_scalar(item)]
            lines += [f"- {first}", *(f"  {line}" for line in rest)]
        return lines
    for key, item in value.items():
        if item and isinstance(item, dict | list):
            lines += [f"{_scalar(key)}:", *_nested(item, dash)]
        else:
            lines.append(f"{_scalar(key)}: {_scalar(item)}")
    return lines


def _nested(value: Any, dash: int) -> list[str]:
    """The lines of `value`, indented to go below its key."""
    further = " " * (dash if isinstance(value, list) else 2)
    return [further + line for line in _lines(value, dash)]


def _flow(value: Any) -> str:
    if isinstance(value, dict):
        return f"{{{', '.join(f'{_flow(key)}: {_flow(item)}' for key, item in value.items())}}}"
    if isinstance(value, list):
        return f"[{', '.join(map(_flow, value))}]"
    return _json(value) if re.search("[:?]", str(value)) else _scalar(value)


def _scalar(value: Any) -> str:
    if isinstance(value, str) and _PLAIN.fullmatch(value) and value.lower() not in _OTHER_THAN_TEXT:
        return value
    return _json(value)


def _json(value: Any) -> str:
    return json.dumps(value, ensure_ascii=False)
