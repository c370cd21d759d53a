"""The depth limit for JSON from untrusted parties."""

import json

import pytest

from meshq.core.parsing.nested_json import MAX_DEPTH, parse_json, parse_truncated_json


def nest(depth: int, innermost: bytes = b'"[{"') -> bytes:
    """Return JSON with `depth` levels, which are alternately objects and arrays."""
    return (
        b'{"a": 1, "b": [0, ' * (depth // 2)
        + b"[" * (depth % 2)
        + innermost
        + b"]" * (depth % 2)
        + b"]}" * (depth // 2)
    )


def test_json_at_the_depth_limit_is_unchanged() -> None:
    text = nest(MAX_DEPTH)
    assert parse_json(text) == parse_truncated_json(text) == json.loads(text)


@pytest.mark.parametrize("depth", [MAX_DEPTH + 1, 10_000], ids=["just above", "the limit of Kubernetes"])
def test_deeper_json_is_rejected_or_truncated(depth: int) -> None:
    with pytest.raises(ValueError, match="nested more than 100 levels deep"):
        parse_json(nest(depth))
    assert parse_truncated_json(nest(depth)) == json.loads(nest(MAX_DEPTH, b"null"))


def test_json_that_exhausts_the_stack_of_the_parser_gets_the_same_error() -> None:
    with pytest.raises(ValueError, match="nested more than 100 levels deep"):
        parse_json(b"[" * 10_000_000)
