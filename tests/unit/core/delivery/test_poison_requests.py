"""What crashes its app is told from what was there by chance, and kept from it."""

import pytest

from meshq.core.delivery.decisions import KEPT_OUT_FIRST, KEPT_OUT_MOST, MOST_KNOWN, REMEMBERED, Crashers
from meshq.core.protocol.message import Request

CRASH = Request("m1", "GET", b"/crash", [], None, "checkout")
OTHER = CRASH._replace(target=b"/")


def crashed(times: int, there: int = 1) -> Crashers:
    """At 0 s, with an answer to others before each time."""
    crashers = Crashers()
    for _ in range(times):
        crashers.answered(OTHER)
        crashers.broke(CRASH, there, 0.0)
    return crashers


def test_what_breaks_the_app_twice_is_kept_from_it_and_tried_again_for_longer_and_longer() -> None:
    crashers, now, kept = crashed(1), 0.0, []
    assert crashers.keeps_out(CRASH, now) == ""
    for _ in range(6):
        crashers.answered(OTHER)
        seconds = crashers.broke(CRASH, 1, now)
        assert seconds is not None
        assert "GET" in crashers.keeps_out(CRASH, now + seconds - 0.1)
        now += seconds
        assert crashers.keeps_out(CRASH, now) == ""
        assert crashers.keeps_out(CRASH._replace(broke=1), now), "it has broken another instance already"
        kept.append(seconds)
    assert kept == [KEPT_OUT_FIRST, 10, 20, 40, KEPT_OUT_MOST, KEPT_OUT_MOST]


@pytest.mark.parametrize(
    ("other", "kept"),
    [
        (CRASH._replace(id="m2", headers=[(b"A", b"b")]), True),
        (CRASH._replace(target=b"/crash?again"), True),
        (CRASH._replace(method="POST"), False),
        (OTHER, False),
    ],
)
def test_it_is_known_by_method_and_path(other: Request, kept: bool) -> None:
    assert bool(crashed(2).keeps_out(other, 0.0)) is kept


def test_where_only_one_query_or_body_crashes_the_others_pass() -> None:
    crashers, good, bad = Crashers(), CRASH._replace(body=b"good"), CRASH._replace(body=b"bad")
    for _ in range(2):
        crashers.answered(good)
        crashers.broke(bad, 1, 0.0)
    crashers.answered(good)
    assert crashers.keeps_out(bad, 0.0)
    assert not crashers.keeps_out(good, 0.0)


def test_an_answer_clears_it() -> None:
    crashers = crashed(5)
    crashers.answered(CRASH)
    assert (crashers.suspicion(CRASH), crashers.keeps_out(CRASH, 0.0), crashers.any(0.0)) == (0, "", False)


def test_one_among_many_is_to_blame_for_less() -> None:
    assert not crashed(7, there=16).keeps_out(CRASH, 0.0)
    assert crashed(8, there=16).keeps_out(CRASH, 0.0)


def test_an_app_that_answers_nobody_gets_all() -> None:
    crashers = Crashers()
    for _ in range(9):
        assert crashers.broke(CRASH, 1, 0.0) is None
        assert crashers.unproved
    assert (crashers.keeps_out(CRASH, 0.0), crashers.suspicion(CRASH)) == ("", 9)


def test_only_old_crashes_are_forgotten() -> None:
    crashers = crashed(1)
    crashers.broke(OTHER, 1, 1.0)
    crashers.broke(CRASH, 1, 100.0)
    assert crashers.any(REMEMBERED + 2)
    assert (crashers.suspicion(OTHER), crashers.suspicion(CRASH)) == (0, 2)


def test_it_is_forgotten_after_a_while_and_beyond_a_bound() -> None:
    crashers = crashed(1)
    for number in range(MOST_KNOWN):
        crashers.broke(CRASH._replace(target=b"/%d" % number), 1, 1.0)
    assert crashers.suspicion(CRASH) == 0
    assert crashers.any(REMEMBERED)
    assert not crashers.any(REMEMBERED + 2)
