"""The spool on disk: what is acknowledged is there for the next process, in order, within its bounds."""

import os
import random
import shutil
import sqlite3
import stat
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest

from meshq.adapters.lock import Unusable
from meshq.adapters.spool import disk
from meshq.adapters.spool.disk import ROW_BYTES, DiskSpool
from meshq.interfaces import Publication, Spool, Spooled
from tests.contract.broker.backends import Recorder, eventually
from tests.support.spools import appended, filled, ids, left, life, publication, taken


def test_it_keeps_publications_as_they_are_and_in_order(tmp_path: Path) -> None:
    full = Publication("x", "k\ud800", b"\0\xff" * 40_000, "m1", "call", "shop.results", 5000, 7)
    bare = Publication("", "", b"", "", "")

    async def story(spool: DiskSpool) -> None:
        port: Spool = spool
        assert await appended(spool, full, bare) == [Spooled.WRITTEN] * 2
        assert port.waiting == 2
        assert port.bytes == sum(os.stat(tmp_path / name).st_size for name in ("spool.db", "spool.db-wal"))
        records = taken(spool)
        assert [record.publication for record in records] == [full, bare]
        assert records[0].number < records[1].number
        assert port.take() is None

    life(tmp_path, story)


def test_it_is_there_after_a_restart_and_goes_on_behind(tmp_path: Path) -> None:
    life(tmp_path, lambda spool: filled(spool, 1, 2, 3))
    life(tmp_path, lambda spool: filled(spool, 4, 5))
    assert left(tmp_path) == [1, 2, 3, 4, 5]
    assert left(tmp_path) == [1, 2, 3, 4, 5], "taking is not removing"


def test_what_is_removed_is_gone_and_what_is_not_comes_again(tmp_path: Path) -> None:
    async def story(spool: DiskSpool) -> None:
        await filled(spool, *range(6))
        records = taken(spool)
        for number in (0, 1, 3):
            spool.remove(records[number])
        spool.remove(records[3])
        assert spool.waiting == 3
        spool.rewind()
        assert ids(taken(spool)) == [2, 4, 5]

    life(tmp_path, story)
    assert left(tmp_path) == [2, 4, 5]
    assert left(tmp_path) == [2, 4, 5], "a start changes nothing"


def test_removed_ones_are_skipped_after_the_power_went_too(tmp_path: Path) -> None:
    async def story(spool: DiskSpool) -> None:
        await filled(spool, *range(100))
        for record in taken(spool)[:60]:
            spool.remove(record)
        await eventually(lambda: _would_find(tmp_path, list(range(60, 100))))

    life(tmp_path, story)


async def _would_find(directory: Path, numbers: list[int]) -> bool:
    """Whether a process would that starts on the disk as it is now."""
    copy = directory / "copy"
    copy.mkdir()
    for name in ("spool.db", "spool.db-wal"):  # in this order, so that nothing is in neither
        shutil.copy(directory / name, copy)
    spool = DiskSpool(copy, 2**20)
    found = ids(taken(spool))
    await spool.close()
    shutil.rmtree(copy)
    return found == numbers


def test_what_was_removed_long_ago_stays_removed(tmp_path: Path) -> None:
    async def remove(spool: DiskSpool, *which: int) -> None:
        for record in taken(spool):
            if ids([record])[0] in which:
                spool.remove(record)

    life(tmp_path, lambda spool: filled(spool, *range(100)))
    life(tmp_path, lambda spool: remove(spool, *(n for n in range(100) if n not in (5, 50))))
    life(tmp_path, lambda spool: remove(spool, 5))
    assert left(tmp_path) == [50]


def test_what_comes_later_has_a_higher_number_after_a_restart_too(tmp_path: Path) -> None:
    async def numbers(spool: DiskSpool) -> list[int]:
        await filled(spool, 1, 2)
        return [record.number for record in taken(spool)]

    first, second = life(tmp_path, numbers), life(tmp_path, numbers)
    assert second[:2] == first
    assert second == sorted(set(second))


# --- its size ---------------------------------------------------------------------------------------------------------------


@pytest.mark.needs_linux
def test_an_empty_spool_gives_the_disk_its_room_back(tmp_path: Path) -> None:
    async def story(spool: DiskSpool) -> None:
        large = [publication(n, bytes(100_000)) for n in range(60)]
        assert await appended(spool, *large) == [Spooled.WRITTEN] * 60
        assert spool.bytes > 6_000_000
        for record in taken(spool):
            spool.remove(record)

        async def small() -> bool:
            return spool.bytes < 100_000

        await eventually(small)
        deleted = [name for name in _open_files() if name.startswith(str(tmp_path)) and name.endswith("(deleted)")]
        assert not deleted, "they would take room until this process ends"
        await filled(spool, 81)
        assert ids(taken(spool)) == [81]

    life(tmp_path, story)
    assert left(tmp_path) == [81]


def _open_files() -> list[str]:
    found = []
    for fd in os.listdir("/proc/self/fd"):
        with suppress(FileNotFoundError):  # the one of listing them
            found.append(os.readlink(f"/proc/self/fd/{fd}"))
    return found


def test_a_small_file_is_kept_when_it_is_empty(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(disk, "REMOVE_SECONDS", 0)

    async def story(spool: DiskSpool) -> None:
        files = set()
        for number in range(20):
            await filled(spool, number)
            (record,) = taken(spool)
            spool.remove(record)
            files.add((tmp_path / "spool.db").stat().st_ino)
        assert len(files) == 1, "a file for every message would be slow"

    life(tmp_path, story)


def test_nothing_is_lost_when_the_file_is_begun_anew(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(disk, "REMOVE_SECONDS", 0)

    async def story(spool: DiskSpool) -> None:
        made, make = 0, spool._file._open

        def counted() -> sqlite3.Connection:
            nonlocal made
            made += 1
            return make()

        spool._file._open = counted  # type: ignore[method-assign]
        for number in range(0, 60, 3):
            fates = Recorder[Spooled]()
            await filled(spool, number)
            spool.append(publication(number + 1, bytes(500)), fates)
            spool.append(publication(number + 2, bytes(500)), fates)
            record = spool.take()
            assert record is not None
            spool.remove(record)  # the only one that is on the disk; more are behind it
            await fates.count(2)
            rest = taken(spool)
            assert ids(rest) == [number + 1, number + 2]
            for record in rest:
                spool.remove(record)
        assert made > 1

    life(tmp_path, story, limit=64 * 1024)


def test_it_is_full_at_its_limit_and_takes_more_when_something_went(tmp_path: Path) -> None:
    limit, body = 2**20, bytes(20_000)

    async def story(spool: DiskSpool) -> None:
        written = 0
        while (fate := (await appended(spool, publication(written, body)))[0]) is Spooled.WRITTEN:
            written += 1
            assert spool.bytes <= limit
        assert fate is Spooled.FULL
        assert spool.bytes > limit * 3 // 4
        assert spool.fault == "", "full is not broken"
        for record in taken(spool)[1:10]:  # something older stays
            spool.remove(record)

        async def takes_more() -> bool:
            return await appended(spool, publication(written, body)) == [Spooled.WRITTEN]

        await eventually(takes_more)
        assert ids(taken(spool)) == [written]
        assert spool.bytes <= limit

    life(tmp_path, story, limit)


def test_only_a_message_larger_than_the_limit_is_refused(tmp_path: Path) -> None:
    async def story(spool: DiskSpool) -> None:
        large, larger = publication(1, bytes(2 * ROW_BYTES)), publication(2, bytes(9 * ROW_BYTES))
        assert await appended(spool, publication(0), large, larger) == [Spooled.WRITTEN] * 2 + [Spooled.FULL]
        assert [len(record.publication.body) for record in taken(spool)] == [6, 2 * ROW_BYTES]

    life(tmp_path, story, limit=8 * ROW_BYTES)


# --- callbacks --------------------------------------------------------------------------------------------------------------


def test_appends_of_one_turn_share_a_sync_and_are_told_in_order(tmp_path: Path) -> None:
    async def story(spool: DiskSpool) -> None:
        told: list[int] = []
        last = Recorder[Spooled]()
        for number in range(500):
            spool.append(publication(number), lambda _, number=number: told.append(number))  # type: ignore[misc]
        spool.append(publication(500), last)
        assert not told, "never before the sync"
        await last.count(1)
        assert told == list(range(500))

    life(tmp_path, story)


def test_closing_waits_for_what_was_appended(tmp_path: Path) -> None:
    fates: list[Spooled] = []

    async def story(spool: DiskSpool) -> None:
        for number in range(50):
            spool.append(publication(number, bytes(ROW_BYTES // 10)), fates.append)

    life(tmp_path, story)
    assert fates == [Spooled.WRITTEN] * 50
    assert left(tmp_path) == list(range(50))


def test_what_comes_after_closing_fails(tmp_path: Path) -> None:
    async def story(spool: DiskSpool) -> None:
        await filled(spool, 1)
        (record,) = taken(spool)
        await spool.close()
        assert await appended(spool, publication(2)) == [Spooled.FAILED]
        spool.remove(record)  # a confirm that came late
        assert spool.take() is None

    life(tmp_path, story)


def test_a_callback_that_raises_harms_nobody_else(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async def story(spool: DiskSpool) -> None:
        def bad(_: Spooled) -> None:
            raise RuntimeError("from the test")

        fates = Recorder[Spooled]()
        spool.append(publication(1), bad)
        spool.append(publication(2), fates)
        assert await fates.count(1) == [Spooled.WRITTEN]
        assert ids(taken(spool)) == [1, 2]

    life(tmp_path, story)
    assert "a callback failed" in caplog.text


# --- the directory ----------------------------------------------------------------------------------------------------------


def test_nobody_else_may_look_into_it(tmp_path: Path) -> None:
    directory = tmp_path / "deep" / "spool"

    async def story(spool: DiskSpool) -> None:
        await filled(spool, 1)
        assert stat.S_IMODE(directory.stat().st_mode) == 0o700
        assert {file.name: stat.S_IMODE(file.stat().st_mode) for file in directory.iterdir()} == {
            "lock": 0o600, "spool.db": 0o600, "spool.db-wal": 0o600,
        }  # fmt: skip

    life(directory, story)


def test_a_link_instead_of_the_file_is_not_followed(tmp_path: Path) -> None:
    directory = tmp_path / "spool"
    life(directory, lambda spool: filled(spool, 1))
    (directory / "spool.db").rename(tmp_path / "elsewhere")
    (directory / "spool.db").symlink_to(tmp_path / "elsewhere")
    with pytest.raises(Unusable, match=r"spool\.db is a link"):
        left(directory)


def test_one_process_at_a_time(tmp_path: Path) -> None:
    async def story(spool: DiskSpool) -> None:
        # A second descriptor is as good as a second process here: the lock is on the open file.
        with pytest.raises(Unusable, match=f"{tmp_path} is in use by process {os.getpid()}: stop that process"):
            DiskSpool(tmp_path, 2**20)

    life(tmp_path, story)
    life(tmp_path, lambda spool: filled(spool, 1))


def test_a_directory_that_cannot_be_made_is_named(tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(b"")
    with pytest.raises(Unusable, match=r"file/spool cannot be opened: .*Not a directory"):
        DiskSpool(tmp_path / "file" / "spool", 2**20)


# --- damage -----------------------------------------------------------------------------------------------------------------


async def _some_rows(spool: DiskSpool) -> None:
    """Ten, of ten messages each."""
    for begin in range(0, 100, 10):
        assert set(await appended(spool, *(publication(n, _body(n)) for n in range(begin, begin + 10)))) == {
            Spooled.WRITTEN
        }


def _body(number: int) -> bytes:
    return b"<%d>" % number + random.Random(number).randbytes(1000)


def _flip(file: Path, at: int) -> None:
    data = bytearray(file.read_bytes())
    data[at] ^= 0x55
    file.write_bytes(data)


def test_a_damaged_message_is_skipped_and_reported_once(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    life(tmp_path, _some_rows)
    file = tmp_path / "spool.db"
    _flip(file, file.read_bytes().index(b"<42>") + 100)

    async def story(spool: DiskSpool) -> None:
        assert ids(taken(spool)) == [n for n in range(100) if n != 42]
        assert (spool.waiting, spool.lost) == (99, 1)

    life(tmp_path, story)
    assert f"1 messages in the spool are lost: the disk under {tmp_path} gives back other bytes" in caplog.text
    assert "ids that can be made out: m42" in caplog.text
    caplog.clear()
    assert left(tmp_path) == [n for n in range(100) if n != 42]
    assert not caplog.text


def test_damage_to_what_was_removed_is_no_loss(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async def story(spool: DiskSpool) -> None:
        await _some_rows(spool)
        spool.remove(taken(spool)[42])

    life(tmp_path, story)
    file = tmp_path / "spool.db"
    _flip(file, file.read_bytes().index(b"<42>") + 100)
    assert len(left(tmp_path)) == 99
    assert not caplog.text


Spoil = Callable[[Path], None]


def _cut(file: Path) -> None:
    os.truncate(file, file.stat().st_size // 2)


def _spoil_pages(file: Path) -> None:
    """The first pages that hold messages and nothing else."""
    data = file.read_bytes()
    begin = data.index(b"<25>") // 4096 * 4096
    file.write_bytes(data[:begin] + bytes([0xFF]) * 8192 + data[begin + 8192 :])


@pytest.mark.parametrize("spoil", [_cut, _spoil_pages])
def test_of_a_damaged_file_everything_is_kept_that_can_be_read(
    tmp_path: Path, spoil: Spoil, caplog: pytest.LogCaptureFixture
) -> None:
    life(tmp_path, _some_rows)
    spoil(tmp_path / "spool.db")

    async def story(spool: DiskSpool) -> list[int]:
        await filled(spool, 200)
        records = taken(spool)
        assert all(r.publication.body == _body(n) for r, n in zip(records[:-1], ids(records), strict=False))
        assert spool.waiting == len(records)
        assert spool.lost
        return ids(records)

    found = life(tmp_path, story)
    assert found == sorted(found)
    assert 40 <= len(found) < 101
    assert found[-1] == 200
    assert "gives back other bytes than were written" in caplog.text
    caplog.clear()
    assert left(tmp_path) == found
    assert not caplog.text


def test_a_file_of_which_nothing_can_be_read_is_put_aside(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    life(tmp_path, _some_rows)
    file = tmp_path / "spool.db"
    damaged = b"no database".ljust(4096) + file.read_bytes()[4096:]
    file.write_bytes(damaged)
    life(tmp_path, lambda spool: filled(spool, 7))
    assert left(tmp_path) == [7]
    assert (tmp_path / "spool.damaged").read_bytes() == damaged
    assert "`sqlite3" in caplog.text


def test_damage_under_a_process_that_writes_stops_it_for_a_moment_only(tmp_path: Path) -> None:
    """What is in memory of the file is not read again, so this one is opened anew by a failure."""
    life(tmp_path, _some_rows)

    async def story(spool: DiskSpool) -> None:
        _spoil_pages(tmp_path / "spool.db")
        records = taken(spool)
        assert 70 <= len(records) < 100
        assert spool.waiting == len(records)
        assert spool.lost == 100 - len(records)
        for record in records:
            spool.remove(record)

        async def well() -> bool:
            return await appended(spool, publication(200)) == [Spooled.WRITTEN]

        await eventually(well)
        assert set(ids(taken(spool))) == {200}

    life(tmp_path, story)


def test_a_log_cut_at_any_place_ends_with_a_whole_commit(tmp_path: Path) -> None:
    """As after a loss of power: only what was never acknowledged may be missing."""

    async def story(spool: DiskSpool) -> None:
        for number in range(8):
            await filled(spool, number)
        files = [(tmp_path / name).read_bytes() for name in ("spool.db", "spool.db-wal")]
        ends = set()
        for size in range(0, len(files[1]) + 1000, 1000):
            copy = tmp_path / f"copy-{size}"
            copy.mkdir()
            (copy / "spool.db").write_bytes(files[0])
            (copy / "spool.db-wal").write_bytes(files[1][:size])
            await _check_prefix(copy, ends)
        assert ends == set(range(9))

    life(tmp_path, story, limit=2**30)


async def _check_prefix(directory: Path, ends: set[int]) -> None:
    spool = DiskSpool(directory, 2**20)
    found = ids(taken(spool))
    assert found == list(range(len(found)))
    assert not spool.lost
    ends.add(len(found))
    await spool.close()
