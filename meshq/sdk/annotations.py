"""Inspects the type annotations of handlers, which can contain the aliases of `type` statements."""

from collections.abc import Iterator
from contextlib import suppress
from typing import Any, TypeAliasType, get_args, get_origin


def unwrap_alias(annotation: Any) -> Any:
    """Return the value of an alias. Any other annotation, and an alias of undefined types, is returned as it is."""
    with suppress(NameError):  # pydantic resolves such an alias when it is first used
        while isinstance(annotation, TypeAliasType):
            annotation = annotation.__value__
    return annotation


def iter_annotation_parts(annotation: Any) -> Iterator[Any]:
    """Yield an annotation, and all types and metadata within it or within its aliases."""
    pending = [annotation]
    unwrapped_aliases = set()  # an alias can be recursive
    while pending:
        part = pending.pop()
        yield part
        pending += get_args(part)
        alias = get_origin(part) or part
        if isinstance(alias, TypeAliasType) and alias not in unwrapped_aliases:
            unwrapped_aliases.add(alias)
            pending.append(unwrap_alias(alias))
