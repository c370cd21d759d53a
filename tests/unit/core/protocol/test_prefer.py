"""Parsing the Prefer header (RFC 7240), ignoring malformed preferences."""

import pytest

from meshq.core.protocol.call import MAX_WAIT_SECONDS, Preferences, parse_prefer

ASYNC = Preferences(True)


@pytest.mark.parametrize(
    ("value", "prefer"),
    [
        (b"respond-async", ASYNC),
        (b"Respond-ASYNC", ASYNC),
        (b"respond-async, wait=10", Preferences(True, 10)),
        (b"wait=10,respond-async", Preferences(True, 10)),
        (b"respond-async,wait = 10", Preferences(True, 10)),
        (b'respond-async, wait="10"', Preferences(True, 10)),
        (b"respond-async; foo=bar; wait=3", ASYNC),
        (b"respond-async;wait=3 , wait=4", Preferences(True, 4)),
        (b"wait=1, wait=2", Preferences(wait_seconds=1)),
        (b'respond-async=""', ASYNC),
        (b"respond-async=", ASYNC),
        (b"return=minimal, foo; some-parameter, respond-async", ASYNC),
        (b'foo="a, respond-async, b"', Preferences()),
        (b'foo="a\\", respond-async", wait=2', Preferences(wait_seconds=2)),
        (b",, ,respond-async,,", ASYNC),
        (b"respond-async, wait=99999999999", Preferences(True, MAX_WAIT_SECONDS)),
        (b"wait=0", Preferences(wait_seconds=0)),
    ],
)
def test_prefer_header_is_parsed(value: bytes, prefer: Preferences) -> None:
    assert parse_prefer(value) == prefer


@pytest.mark.parametrize("wait", [b"", b"x", b"-1", b"1.5", b"\xb2", b'"', b"1 2"])
def test_invalid_wait_preference_is_ignored(wait: bytes) -> None:
    assert parse_prefer(b"respond-async, wait=" + wait) == ASYNC


@pytest.mark.parametrize(
    "value", [b"", b",", b'"', b'"respond-async"', b"=", b"\xff", b"respond-async\xff", b"respond async"]
)
def test_malformed_prefer_header_gives_no_preferences(value: bytes) -> None:
    assert parse_prefer(value) == Preferences()


@pytest.mark.parametrize("piece", [b'"', b'a="\\', b",", b'a="b" ', b"\\", b'""'])
def test_pathological_prefer_header_is_parsed_in_linear_time(piece: bytes) -> None:
    parse_prefer(piece * 50_000)
