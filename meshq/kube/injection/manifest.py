"""Edits YAML and JSON text in place, leaving everything outside the edits byte-for-byte unchanged.

`Manifest.resources` yields objects as plain dicts. `update` compares one with its new value and records each difference
as an edit at an offset in the original text, and `render` applies the edits.

Block style is YAML's indented form, and flow style its JSON-like form with brackets. For an `*alias`, the parser
reports the position of the anchor, so an alias is recognised by a position before its key or its list.

A YAML emitter would impose its own indentation, folding and spacing. The parser is therefore used only to find
positions, and the text between edits is copied.
"""

import json
import re
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from typing import Any, NamedTuple

from meshq.settings.yaml_parser import (
    BYTE_ORDER_MARK,
    MANIFEST_LIMITS,
    MappingNode,
    Node,
    ScalarNode,
    SequenceNode,
    decode_yaml,
    parse_yaml,
)

_ALIAS = re.compile(r"(?:[^*#]|#[^\n]*)*\*[^\s,\[\]{}]+")
"""Matches up to the end of the next `*alias`, skipping comments."""
_BLOCK_LIST = re.compile(r"^( *)[^\s#-][^\n#]*:[ \t]*\r?\n( *)- ", re.MULTILINE)
"""Captures the indentation of a key, and that of the list below it."""
_UNQUOTED_SCALAR = re.compile(r"[A-Za-z/][A-Za-z0-9_./?=-]*(:[A-Za-z0-9_./?=-]+)*|[0-9]+([smh]|[KMG]i)", re.ASCII)
"""Matches the names, paths and quantities that are safe without quotes."""
_NON_STRING_SCALARS = frozenset(["y", "n", "yes", "no", "on", "off", "true", "false", "null"])
_TRUE_SCALARS = frozenset(["yes", "on", "true"])
_JSON_ENCODER = json.JSONEncoder(ensure_ascii=False)

CollectionNode = MappingNode | SequenceNode


class AliasedValueError(ValueError):
    """A value cannot be edited because it is a YAML alias or comes from a `<<` merge, and so is shared."""


class Resource(NamedTuple):
    """A Kubernetes object in the file: a whole document or an item of a List."""

    node: MappingNode
    kind: str
    value: dict[str, Any]


class _Span(NamedTuple):
    """The text offsets of a node. `end` is exclusive."""

    start: int
    end: int


class _Edit(NamedTuple):
    start: int
    end: int
    text: str
    column: int = 0
    """The indentation of the inserted lines.

    Of two edits at the same offset, the more indented one is applied first, because it continues the text above.
    """


class Manifest:
    """An editable YAML or JSON file with any number of documents.

    Raises:
        YamlError: `source` cannot be parsed.
    """

    def __init__(self, source: str | bytes) -> None:
        text = decode_yaml(source, MANIFEST_LIMITS)
        self._documents = parse_yaml(text, MANIFEST_LIMITS)
        # Windows editors may start a file with a byte-order mark, which the parser's offsets do not include.
        self._bom = BYTE_ORDER_MARK if text.startswith(BYTE_ORDER_MARK) else ""
        text = text.removeprefix(BYTE_ORDER_MARK)
        self._newline = next((newline for newline in ("\r\n", "\n", "\r") if newline in text), "\n")
        self._is_json = text.lstrip().startswith(("{", "["))
        self._lacks_final_newline = not text.endswith(("\n", "\r"))
        self._original_text = text + self._newline if self._lacks_final_newline else text
        self._text = re.sub(r"\r(?!\n)", "\n", self._original_text)
        """The text to search in. It has the same offsets, but every line ends with a line feed."""
        self._list_indent = _detect_list_indent(self._text)
        self._edits: list[_Edit] = []

    def resources(self, kinds: Container[str]) -> Iterator[Resource]:
        for document in self._documents:
            yield from _iter_resources(document, kinds)

    def update(self, resource: Resource, new_value: dict[str, Any]) -> None:
        """Edit the text of `resource` so that it parses as `new_value`.

        Raises:
            AliasedValueError: A changed value is an alias or is merged in. No edit is made.
        """
        edit_count = len(self._edits)
        try:
            self._update_node(resource.node, resource.value, new_value)
        except AliasedValueError:
            del self._edits[edit_count:]
            raise

    def render(self) -> str:
        """Return the text with all edits applied."""
        pieces = []
        offset = 0
        for edit in sorted(self._edits, key=lambda edit: (edit.start, -edit.column)):
            pieces += [self._original_text[offset : edit.start], edit.text]
            offset = edit.end
        text = "".join((self._bom, *pieces, self._original_text[offset:]))
        return text.removesuffix(self._newline) if self._lacks_final_newline else text

    # --- Diffing ------------------------------------------------------------------------------------------------------

    def _update_node(self, node: Node, old_value: Any, new_value: Any) -> None:
        if isinstance(node, MappingNode) and isinstance(new_value, dict):
            self._update_mapping(node, old_value, new_value)
        elif isinstance(node, SequenceNode) and isinstance(new_value, list):
            self._update_sequence(node, old_value, new_value)
        else:
            self._edits.append(_Edit(node.start_mark.index, node.end_mark.index, self._format_inline(new_value)))

    def _update_mapping(self, node: MappingNode, old_value: dict[str, Any], new_value: dict[str, Any]) -> None:
        index_by_key = {key.value: index for index, (key, _) in enumerate(node.value)}
        changed_keys = [name for name in old_value if name not in new_value or old_value[name] != new_value[name]]
        if inherited_keys := [name for name in changed_keys if name not in index_by_key]:
            raise AliasedValueError(f"{inherited_keys[0]} comes from a YAML merge key (`<<`): write the value inline")
        self._remove_entries(node, {index_by_key[name] for name in changed_keys if name not in new_value})
        for name in changed_keys:
            if name in new_value:
                key, value = node.value[index_by_key[name]]
                self._update_entry(node, key, value, old_value[name], new_value[name])
        # Keys that come from a `<<` merge are not in this node's text, and must not be added to it.
        own_keys = [name for name in new_value if name in index_by_key or name not in old_value]
        for next_index, names in _group_added_keys(own_keys, index_by_key):
            self._add_entries(node, next_index, {name: new_value[name] for name in names})

    def _update_entry(self, parent: MappingNode, key: Node, value: Node, old_value: Any, new_value: Any) -> None:
        if value.start_mark.index < key.start_mark.index:
            raise AliasedValueError(f"{key.value} is a YAML alias: replace it with its value")
        next_line = self._find_next_line(key.end_mark.index)
        is_blank = value.start_mark.index == value.end_mark.index
        is_block = isinstance(value, CollectionNode) and not value.flow_style
        if is_blank and not parent.flow_style:
            self._insert_lines(next_line, _format_nested(new_value, self._list_indent), key.start_mark.column)
        elif is_block and new_value is None:  # a key with nothing below it is null
            block_end = self._find_next_line(self._find_end_offset(value, previous_end=0))
            self._edits.append(_Edit(next_line, block_end, text=""))
        else:
            self._update_node(value, old_value, new_value)

    def _update_sequence(self, node: SequenceNode, old_value: list[Any], new_value: list[Any]) -> None:
        """Record the edits that turn one list into the other. Items are matched by name, and keep their order."""
        index_by_key = {name: index for index, name in enumerate(_build_item_keys(old_value))}
        new_items = dict(zip(_build_item_keys(new_value), new_value, strict=True))
        self._remove_entries(node, {index for name, index in index_by_key.items() if name not in new_items})
        for name, index in index_by_key.items():
            if name in new_items and new_items[name] != old_value[index]:
                if node.value[index].start_mark.index < node.start_mark.index:
                    raise AliasedValueError(f"{name[0]} is a YAML alias: replace it with its value")
                self._update_node(node.value[index], old_value[index], new_items[name])
        for next_index, names in _group_added_keys(new_items, index_by_key):
            self._add_entries(node, next_index, [new_items[name] for name in names])

    # --- Text edits ---------------------------------------------------------------------------------------------------

    def _add_entries(self, node: CollectionNode, next_index: int | None, entries: dict[str, Any] | list[Any]) -> None:
        """Insert `entries` before the child at `next_index`, or at the end if that is None."""
        spans = self._get_child_spans(node)
        if node.flow_style or not spans:
            text = self._format_inline(entries)[1:-1]  # without the brackets
            if not spans:
                offset = node.end_mark.index - 1
            elif next_index is None:
                offset = spans[-1].end
                text = f", {text}"
            else:
                offset = spans[next_index].start
                text = f"{text}, "
            self._edits.append(_Edit(offset, offset, text))
            return
        column = len(self._get_line_prefix(spans[0].start))
        if next_index is not None and self._begins_line(spans[next_index].start):
            offset = self._find_start_of_comments(spans[next_index].start)
        else:
            offset = self._find_next_line(spans[-1].end)
        self._insert_lines(offset, _format_block_style(entries, self._list_indent), column)

    def _format_inline(self, value: Any) -> str:
        return _format_json(value) if self._is_json else _format_flow_style(value)

    def _insert_lines(self, offset: int, lines: Sequence[str], column: int) -> None:
        text = "".join(f"{' ' * column}{line}{self._newline}" for line in lines)
        self._edits.append(_Edit(offset, offset, text, column))

    def _remove_entries(self, node: CollectionNode, removed_indexes: set[int]) -> None:
        spans = self._get_child_spans(node) if removed_indexes else []
        for first_index, last_index in _iter_consecutive_runs(removed_indexes):
            start = spans[first_index].start
            end = spans[last_index].end
            has_successor = last_index + 1 < len(spans)
            if not node.flow_style and self._begins_line(start):  # remove whole lines
                start = self._find_line_start(start)
                end = self._find_next_line(end)
            elif has_successor:  # the next entry moves into their place
                end = spans[last_index + 1].start
            elif not node.flow_style:
                end = self._find_next_line(end)
            elif first_index > 0:  # also remove the comma before them
                start = spans[first_index - 1].end
            self._edits.append(_Edit(start, end, text=""))

    def _get_child_spans(self, node: CollectionNode) -> list[_Span]:
        """Return the span of each child of `node`. A block list item starts at its dash."""
        if isinstance(node, MappingNode):
            return [
                _Span(key.start_mark.index, self._find_end_offset(value, key.end_mark.index))
                for key, value in node.value
            ]
        spans: list[_Span] = []
        for child in node.value:
            previous_end = spans[-1].end if spans else node.start_mark.index
            start = child.start_mark.index
            end = self._find_end_offset(child, previous_end)
            if start < previous_end:  # an alias
                start = self._text.rindex("*", previous_end, end)
            if not node.flow_style:
                start = self._text.rindex("-", previous_end, start)
            spans.append(_Span(start, end))
        return spans

    def _find_end_offset(self, node: Node, previous_end: int) -> int:
        """Return the end offset of `node`, whose text follows `previous_end`.

        A node that starts before `previous_end` is an alias, because the parser reports the position of its anchor.
        """
        if node.start_mark.index < previous_end:
            alias_match = _ALIAS.match(self._text, previous_end)
            assert alias_match is not None
            return alias_match.end()
        end: int = node.end_mark.index
        if isinstance(node, ScalarNode) and node.style in ("|", ">"):
            # The parser includes trailing blank lines, which belong to the scalar only with `|+` or `>+`.
            text = self._text[node.start_mark.index : end]
            keeps_blank_lines = "+" in text.partition("\n")[0] and text.endswith("\n")
            trailing_length = 1 if keeps_blank_lines else len(text) - len(text.rstrip())
            return end - trailing_length
        if isinstance(node, CollectionNode) and node.value and not node.flow_style:
            return self._get_child_spans(node)[-1].end
        return end

    def _find_line_start(self, offset: int) -> int:
        """Return the start offset of the line that contains `offset`."""
        return self._text.rfind("\n", 0, max(offset, 0)) + 1

    def _find_next_line(self, offset: int) -> int:
        newline_offset = self._text.find("\n", offset)
        return len(self._text) if newline_offset < 0 else newline_offset + 1

    def _find_start_of_comments(self, offset: int) -> int:
        """Return the start of the line at `offset`, or of the comment lines above it, which belong to that line."""
        start = self._find_line_start(offset)
        while start > 0:
            previous_start = self._find_line_start(start - 1)
            if not self._text[previous_start:start].lstrip().startswith("#"):
                break
            start = previous_start
        return start

    def _begins_line(self, offset: int) -> bool:
        return not self._get_line_prefix(offset).strip()

    def _get_line_prefix(self, offset: int) -> str:
        return self._text[self._find_line_start(offset) : offset]


def _detect_list_indent(text: str) -> int:
    """Return the number of spaces by which the file indents a list relative to its key."""
    match = _BLOCK_LIST.search(text)
    if match is None:
        return 0
    key_indent, item_indent = match.groups()
    return max(0, len(item_indent) - len(key_indent))


def _iter_consecutive_runs(indexes: set[int]) -> Iterator[tuple[int, int]]:
    """Yield the first and the last index of each run: (1, 3) and (7, 7) for {1, 2, 3, 7}."""
    firsts = sorted(index for index in indexes if index - 1 not in indexes)
    lasts = sorted(index for index in indexes if index + 1 not in indexes)
    yield from zip(firsts, lasts, strict=True)


def _iter_resources(node: Node, kinds: Container[str]) -> Iterator[Resource]:
    if not isinstance(node, MappingNode):
        return
    top_level_nodes = {key.value: value for key, value in node.value if isinstance(key, ScalarNode)}
    kind = top_level_nodes.get("kind")
    items = top_level_nodes.get("items")
    name = str(kind.value) if isinstance(kind, ScalarNode) else ""
    if name.endswith("List") and isinstance(items, SequenceNode):
        for item in items.value:
            yield from _iter_resources(item, kinds)
    elif name in kinds:
        yield Resource(node, name, _to_python(node))


def _to_python(node: Node) -> Any:
    """Convert a node to a Python value as Kubernetes interprets it: all keys are strings."""
    if isinstance(node, MappingNode):
        mapping: dict[str, Any] = {}
        for key, value in node.value:
            if key.tag == "tag:yaml.org,2002:merge":
                merge_sources = value.value if isinstance(value, SequenceNode) else [value]
                for source in merge_sources:
                    mapping = {**_to_python(source), **mapping}
            else:
                mapping[str(key.value)] = _to_python(value)
        return mapping
    if isinstance(node, SequenceNode):
        return [_to_python(item) for item in node.value]
    kind = node.tag.rpartition(":")[2]
    if kind == "null":
        return None
    if kind == "bool":
        return node.value.lower() in _TRUE_SCALARS
    if kind == "int" and node.value.isdecimal():
        return int(node.value)
    return str(node.value)


def _build_item_keys(items: list[Any]) -> list[tuple[str, int]]:
    """Return a unique key for each list item: (its name or else its JSON, the number of earlier duplicates)."""
    keys: list[tuple[str, int]] = []
    for item in items:
        name = str(item["name"]) if isinstance(item, dict) and "name" in item else _format_json(item)
        keys.append((name, sum(name == other for other, _ in keys)))
    return keys


def _group_added_keys[KeyT](
    new_keys: Iterable[KeyT], index_by_key: Mapping[KeyT, int]
) -> Iterable[tuple[int | None, list[KeyT]]]:
    """Yield each run of consecutive keys in `new_keys` that `index_by_key` lacks.

    Each run is paired with the index of the existing key that follows it, or with None at the end.
    """
    added_keys: list[KeyT] = []
    for name in new_keys:
        if name not in index_by_key:
            added_keys.append(name)
        elif added_keys:
            yield index_by_key[name], added_keys
            added_keys = []
    if added_keys:
        yield None, added_keys


# --- Formatting new text ----------------------------------------------------------------------------------------------


def _format_block_style(value: Any, list_indent: int) -> list[str]:
    """Return the block-style lines of a non-empty map or list."""
    lines: list[str] = []
    if isinstance(value, list):
        for item in value:
            if item and isinstance(item, dict | list):
                first_line, *other_lines = _format_block_style(item, list_indent)
                lines.append(f"- {first_line}")
                lines += [f"  {line}" for line in other_lines]
            else:
                lines.append(f"- {_format_scalar(item)}")
        return lines
    for key, item in value.items():
        if item and isinstance(item, dict | list):
            lines += [f"{_format_scalar(key)}:", *_format_nested(item, list_indent)]
        else:
            lines.append(f"{_format_scalar(key)}: {_format_scalar(item)}")
    return lines


def _format_nested(value: Any, list_indent: int) -> list[str]:
    """Return the lines of `value`, indented to go below its key."""
    indent = " " * (list_indent if isinstance(value, list) else 2)
    return [indent + line for line in _format_block_style(value, list_indent)]


def _format_flow_style(value: Any) -> str:
    if isinstance(value, str):
        return _format_string(value, in_brackets=True)
    if isinstance(value, dict):
        entries = [f"{_format_flow_style(key)}: {_format_flow_style(item)}" for key, item in value.items()]
        return "{" + ", ".join(entries) + "}"
    if isinstance(value, list):
        return "[" + ", ".join(map(_format_flow_style, value)) + "]"
    return _format_json(value)


def _format_scalar(value: Any) -> str:
    return _format_string(value) if isinstance(value, str) else _format_json(value)


@lru_cache(maxsize=1024)  # every sidecar repeats the same keys, and most of the same values
def _format_string(text: str, *, in_brackets: bool = False) -> str:
    if in_brackets and (":" in text or "?" in text):  # inside brackets, these characters need quotes
        return _format_json(text)
    if _UNQUOTED_SCALAR.fullmatch(text) and text.lower() not in _NON_STRING_SCALARS:
        return text
    return _format_json(text)


def _format_json(value: Any) -> str:
    return _JSON_ENCODER.encode(value)
