"""Subscriptions as the registry remembers them."""

import json
from typing import Any

import pytest

from meshq.core.subscriptions.parser import parse
from meshq.core.subscriptions.records import UNWANTED_MS, Known, as_json, read

REPLAY = {"event": "payments.settled@2", "path": "/x", "mode": "replay", "from": 5, "filter": {"x": "1"}}


@pytest.mark.parametrize("given", [REPLAY, {"events": "payments.*", "path": "/on/all"}])
def test_what_is_written_is_read(given: dict[str, Any]) -> None:
    known = Known(2, parse(given, "audit"), by_app=True)
    assert read(json.loads(json.dumps(as_json(known))), 7) == known._replace(idle_ms=7)


def test_what_it_declares_makes_it_and_nobody_has_it_after_a_while() -> None:
    known = Known(2, parse(REPLAY, "audit"), by_app=True)
    assert known.field == Known(2, parse({**REPLAY, "path": "/y", "from": 6}, "audit"), by_app=False).field
    assert known.field != Known(2, parse({**REPLAY, "event": "payments.refunded@2"}, "audit"), by_app=True).field
    assert [known._replace(idle_ms=ms).unwanted for ms in (0, UNWANTED_MS)] == [False, True]


@pytest.mark.parametrize("given", [None, [], {}, {"major": 1, "byApp": 1}, {"major": 1, "byApp": True, "name": "a"}])
def test_what_is_none(given: object) -> None:
    with pytest.raises(ValueError, match=r"major version|is required"):
        read(given)
