"""The table of pending calls: its bounds and its order."""

import pytest

from meshq.messaging.calls.table import CallTableFullError, DeadlineTable


def test_pending_call_is_popped_only_once() -> None:
    table: DeadlineTable[str] = DeadlineTable(10, 100)
    table.add("a", 5.0, 7, "entry")
    assert (table.get("a"), len(table), table.total_bytes) == ("entry", 1, 7)
    assert table.pop("a") == "entry"
    assert (table.pop("a"), table.get("a"), len(table), table.total_bytes) == (None, None, 0, 0)


def test_duplicate_call_id_is_rejected() -> None:
    table: DeadlineTable[str] = DeadlineTable(10, 100)
    table.add("a", 5.0, 0, "first")
    with pytest.raises(KeyError):
        table.add("a", 6.0, 0, "second")
    assert table.get("a") == "first"


def test_pending_calls_are_limited_by_count_and_bytes() -> None:
    table: DeadlineTable[str] = DeadlineTable(2, 100)
    table.add("a", 1.0, 60, "")
    with pytest.raises(CallTableFullError):
        table.add("b", 1.0, 41, "")
    table.add("b", 1.0, 40, "")
    with pytest.raises(CallTableFullError):
        table.add("c", 1.0, 0, "")
    table.pop("a")
    table.add("c", 1.0, 60, "")


def test_expired_calls_are_popped_in_deadline_order() -> None:
    table: DeadlineTable[str] = DeadlineTable(10, 100)
    for name, deadline in (("late", 9.0), ("b", 2.0), ("a", 1.0), ("answered", 0.5)):
        table.add(name, deadline, 0, name)
    table.pop("answered")
    assert table.pop_expired(0.4) == []
    assert table.pop_expired(2.0) == ["a", "b"]
    assert table.next_deadline() == 9.0
    assert table.pop_expired(100.0) == ["late"]
    assert table.next_deadline() is None


def test_reused_call_id_has_its_own_deadline() -> None:
    table: DeadlineTable[str] = DeadlineTable(10, 100)
    table.add("a", 1.0, 0, "first")
    table.pop("a")
    table.add("a", 5.0, 0, "second")
    assert table.pop_expired(1.0) == []
    assert table.pop_expired(5.0) == ["second"]


def test_deadline_heap_stays_bounded_after_many_completed_calls() -> None:
    table: DeadlineTable[None] = DeadlineTable(10, 100)
    for number in range(100_000):
        table.add(str(number), 1e9, 0, None)
        table.pop(str(number))
        assert len(table._deadline_heap) <= 258
