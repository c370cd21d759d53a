"""Envelopes of JSON: a part is found wherever it is, and passes as it is written."""

import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshq.core.envelopes import Wrap, opened, parse_unwrap, part
from meshq.core.http import header
from meshq.core.message import Request
from meshq.core.plain import Lacking

names = st.text(max_size=6).filter(lambda name: "." not in name)
values = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | st.text(max_size=9),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(names, inner, max_size=4),
    max_leaves=12,
)


def parts(value: Any, path: str = "") -> dict[str, Any]:
    """Path -> the value there."""
    members = value.items() if isinstance(value, dict) else enumerate(value) if isinstance(value, list) else ()
    found = {}
    for name, inner in members:
        at = f"{path}.{name}" if path else str(name)
        found |= {at: inner} | parts(inner, at)
    return found


@given(st.dictionaries(names.filter(bool), values, max_size=5), st.sampled_from([None, 1, "\t"]))
def test_every_part_of_any_json_is_found(value: dict[str, Any], indent: int | str | None) -> None:
    text = f" {json.dumps(value, indent=indent)}\r\n"
    for path, inner in parts(value).items():
        assert json.loads(part(text, path)) == inner
    for path in ("missing-one", "0.missing-one"):
        with pytest.raises(Lacking, match="missing-one"):
            part(text, path)


@given(values, st.sampled_from([None, 2]))
def test_what_was_wrapped_is_unwrapped_as_it_was(value: Any, indent: int | None) -> None:
    body = json.dumps(value, indent=indent).encode()
    _, wrapped = Wrap(body='{"of": ["{type}"], "message": "{body}"}').fill([(b"Amqp-Type", b'a "b"')], body)
    unwrap = parse_unwrap({"body": "message", "kind": "of.0"})
    request = opened(unwrap, Request("m1", "POST", b"/", [(b"Kind", b"old")], wrapped, ""))
    assert (request.body, header(request.headers, b"kind")) == (body, b'a "b"')
    assert len(request.headers) == 2
