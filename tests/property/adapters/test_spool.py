"""The spool against a model, and on a disk that gives back other bytes than were written."""

from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshq.adapters.spool.disk import DiskSpool, pack, unpack
from meshq.interfaces import Publication, Spooled, SpoolRecord
from tests.support.spools import appended, filled, ids, left, life, publication, taken

MEMORY = "/dev/shm" if Path("/dev/shm").is_dir() else None
"""A disk whose syncs take no time."""
ROWS, IN_EACH = 8, 5


@pytest.fixture(scope="module")
def healthy(tmp_path_factory: pytest.TempPathFactory) -> bytes:
    """The file of a spool with some rows of some messages each."""
    directory = tmp_path_factory.mktemp("healthy")

    async def story(spool: DiskSpool) -> None:
        for begin in range(0, ROWS * IN_EACH, IN_EACH):
            await filled(spool, *range(begin, begin + IN_EACH))

    life(directory, story)
    return (directory / "spool.db").read_bytes()


@given(data=st.data())
def test_whatever_is_damaged_what_is_found_was_written_and_it_goes_on(healthy: bytes, data: st.DataObject) -> None:
    begin = data.draw(st.integers(0, len(healthy) - 1))
    instead = data.draw(st.binary(min_size=1, max_size=100) | st.just(bytes(5000)))
    damaged = healthy[:begin] + instead + healthy[begin + len(instead) :]

    async def story(spool: DiskSpool) -> None:
        found = taken(spool)
        assert [record.publication for record in found] == [publication(n) for n in ids(found)]
        assert ids(found) == sorted(set(ids(found)))
        assert spool.waiting == len(found)
        assert spool.lost or len(found) == ROWS * IN_EACH
        assert await appended(spool, publication(99)) == [Spooled.WRITTEN]

    with TemporaryDirectory(dir=MEMORY) as directory:
        (Path(directory) / "spool.db").write_bytes(damaged)
        life(Path(directory), story)
        assert left(Path(directory))[-1] == 99


steps = st.lists(
    st.one_of(
        st.tuples(st.just("append"), st.integers(1, 5)),
        st.tuples(st.just("take"), st.integers(1, 5)),
        st.tuples(st.just("remove"), st.integers(0, 4)),
        st.tuples(st.just("rewind"), st.just(0)),
    ),
    max_size=30,
)


@given(st.lists(steps, min_size=1, max_size=3), st.sampled_from([20_000, 10**6]))
def test_it_is_a_list_whose_middle_can_be_taken_out(lives: list[list[tuple[str, int]]], limit: int) -> None:
    """Against a model, through restarts: nothing is lost, nothing doubled within a life, order holds."""
    model: list[int] = []
    """Waiting, in order."""
    number = 0

    async def story(spool: DiskSpool, actions: list[tuple[str, int]]) -> None:
        nonlocal number
        held: list[SpoolRecord] = []
        seen = 0  # how far into the model was taken
        assert spool.waiting == len(model)
        for action, count in actions:
            if action == "append":
                for _ in range(count):
                    fate = (await appended(spool, publication(number, bytes(300))))[0]
                    if fate is Spooled.WRITTEN:
                        model.append(number)
                    else:
                        assert fate is Spooled.FULL
                        assert spool.bytes > limit // 2
                    number += 1
            elif action == "take":
                for _ in range(count):
                    record = spool.take()
                    expected = model[seen] if seen < len(model) else None
                    assert (None if record is None else ids([record])[0]) == expected
                    if record is not None:
                        held.append(record)
                        seen += 1
            elif action == "remove" and count < len(held):
                record = held.pop(count)
                spool.remove(record)
                model.remove(ids([record])[0])
                seen -= 1
            elif action == "rewind":
                spool.rewind()
                held, seen = [], 0
            assert spool.waiting == len(model)

    with TemporaryDirectory(dir=MEMORY) as directory:
        for actions in lives:
            life(Path(directory), lambda spool, actions=actions: story(spool, actions), limit)  # type: ignore[misc]
        assert left(Path(directory)) == model


@given(
    st.builds(
        Publication,
        *(st.text(max_size=20) for _ in range(2)),
        st.binary(max_size=300),
        *(st.text(max_size=20) for _ in range(3)),
        st.none() | st.integers(0, 2**53),
        st.none() | st.integers(0, 9),
        st.none() | st.dictionaries(st.text(max_size=9), st.text(max_size=9), max_size=3),
        st.none() | st.integers(0, 2**53),
    )
)
def test_every_publication_comes_back_as_it_was(given_one: Publication) -> None:
    assert unpack(pack(given_one)) == given_one
