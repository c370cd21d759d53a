"""Tests which item a full `BoundedDict` evicts."""

import pytest

from meshq.core.bounded_dict import BoundedDict


@pytest.fixture
def full() -> BoundedDict[str, int]:
    items = BoundedDict[str, int](max_size=2)
    items.update(a=1, b=2)
    return items


def test_new_key_evicts_oldest_item_even_if_it_was_just_read(full: BoundedDict[str, int]) -> None:
    assert full["a"] == 1
    full["c"] = 3
    assert full == {"b": 2, "c": 3}


def test_assigning_existing_key_makes_it_newest_and_evicts_nothing(full: BoundedDict[str, int]) -> None:
    full["a"] = 3
    assert list(full.items()) == [("b", 2), ("a", 3)]


def test_setdefault_evicts_for_new_key_and_does_not_refresh_existing_one(full: BoundedDict[str, int]) -> None:
    assert full.setdefault("a", 9) == 1
    assert full.setdefault("c", 3) == 3
    assert full == {"b": 2, "c": 3}
