"""Cron expressions around the changes of daylight saving time."""

from datetime import datetime
from itertools import islice

import pytest

from meshq.runtime.cron import iter_due_times


def to_ms(time: str) -> int:
    return round(datetime.fromisoformat(f"2027-{time}").timestamp() * 1000)


@pytest.mark.parametrize(
    ("cron", "after", "expected"),
    [
        pytest.param("30 2 * * *", "03-27 02:30+01", ["03-28 03:00+02", "03-29 02:30+02"], id="skipped"),
        pytest.param("30 2 * * *", "03-28 03:00+02", ["03-29 02:30+02"], id="after skipped"),
        pytest.param("30 2 * * *", "10-30 02:30+02", ["10-31 02:30+02", "11-01 02:30+01"], id="repeated"),
        pytest.param("30 2 * * *", "10-31 02:10+01", ["11-01 02:30+01"], id="from within the repeated hour"),
        pytest.param("30 * * * *", "03-28 01:00+01", ["03-28 01:30+01", "03-28 03:30+02"], id="hourly in spring"),
        pytest.param("30 * * * *", "10-31 02:00+02", ["10-31 02:30+02", "10-31 02:30+01"], id="hourly in autumn"),
        pytest.param("30 * * * *", "10-31 02:40+02", ["10-31 02:30+01", "10-31 03:30+01"], id="before the repeat"),
    ],
)
def test_due_times_follow_daylight_saving_time(cron: str, after: str, expected: list[str]) -> None:
    due_times = iter_due_times(cron, "Europe/Paris", to_ms(after))

    assert list(islice(due_times, len(expected))) == list(map(to_ms, expected))


def test_evaluation_ends_where_clocks_go_back_within_an_hour() -> None:
    due_times = iter_due_times("50 */3 * * *", "Pacific/Chatham", to_ms("04-04 01:00+13:45"))

    assert next(due_times) == to_ms("04-04 03:50+12:45")


@pytest.mark.parametrize(
    ("macro", "expected"),
    [("@hourly", "01-05 11:00"), ("@daily", "01-06 00:00"), ("@weekly", "01-10 00:00"), ("@monthly", "02-01 00:00")],
)
def test_macro_is_due_at_the_start_of_its_local_period(macro: str, expected: str) -> None:
    assert next(iter_due_times(macro, "Europe/Paris", to_ms("01-05 10:30+01"))) == to_ms(f"{expected}+01")
