"""Inspects the type annotations of handlers.

An alias is recognized by its attribute `__value__`, because `typing_extensions` has a class of its own for aliases.
"""

from annotationlib import ForwardRef
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, get_args, get_origin


def unwrap_alias(annotation: Any) -> Any:
    """Return the value of a `type` alias. Any other annotation, and an alias of undefined types, is returned as it is."""
    with suppress(NameError):  # pydantic resolves such an alias when it is first used
        while get_origin(annotation) is None and hasattr(annotation, "__value__"):
            annotation = annotation.__value__
    return annotation


def iter_annotation_parts(annotation: Any) -> Iterator[Any]:
    """Yield an annotation, and all types and metadata within it or within its aliases.

    Raises:
        NameError: An alias names an undefined type. A security check must not skip that alias.
    """
    pending = [annotation]
    expanded_aliases = []
    while pending:
        part = pending.pop()
        if not hasattr(part, "__value__"):
            yield part
            pending += get_args(part)
        elif part not in expanded_aliases:  # an alias can be recursive
            expanded_aliases.append(part)
            pending += [part.__value__, *get_args(part)]


def iter_undefined_names(annotation: Any) -> Iterator[str]:
    """Yield the names that were undefined when the annotation was read. Those in aliases are resolved later."""
    if isinstance(annotation, ForwardRef):
        yield annotation.__forward_arg__
    for argument in get_args(annotation):
        yield from iter_undefined_names(argument)
