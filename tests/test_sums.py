"""Sums of incomplete rows are the same wherever they are kept, also for rows without any result."""

import errno
import io
import itertools
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from systems import failing

from cqs.errors import OutputError
from cqs.partial import Partial, merge, merge_into
from cqs.schedule import Group, Strip
from cqs.sums import FileSums, MemorySums, Sums

SHAPE = 2, 30, 4
GROUPS = Group(2, 13, 20), Group(0, 11, 12), Group(1, 12, 13)  # with unseen rows before and after


def assert_sums_are_kept(sums: Sums) -> None:
    """Add two results for each group, and compare all rows that are taken with those of `merge`."""
    rng, expected = np.random.default_rng(0), Partial.empty(np, SHAPE, np.float64)
    for group in GROUPS * 2:
        part = Partial(rng.standard_normal((2, len(group), 4)), rng.standard_normal((2, len(group))))
        total = expected.at(..., slice(group.start, group.stop))
        both = merge(total, part)
        total.out[...], total.lse[...] = both.out, both.lse
        sums.add(None, (Strip(group, ()),), (part,))
    taken = list(sums.take(None, range(30)))
    assert [row for rows, _, _ in taken for row in rows] == list(range(30))
    for name in ("out", "lse"):
        found = np.concatenate([getattr(partial, name) for _, partial, _ in taken], axis=1)
        np.testing.assert_allclose(found, getattr(expected, name), atol=1e-14)


def test_sums_in_memory() -> None:
    assert_sums_are_kept(MemorySums(merge_into, np, SHAPE, np.float64, "cpu"))


def test_sums_in_a_file_whose_unseen_rows_come_in_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cqs.sums.UNSEEN_BYTES", 300)
    assert_sums_are_kept(FileSums(merge_into, SHAPE, np.dtype(np.float64)))


def test_sums_in_a_file_that_reads_and_writes_less_than_it_is_asked_to(monkeypatch: pytest.MonkeyPatch) -> None:
    """Linux moves at most 2 GiB at a time."""

    class Short(io.BytesIO):
        def write(self, view: Any) -> int:
            return super().write(view[:20])

        def readinto(self, view: Any) -> int:
            return super().readinto(view[:20])

    monkeypatch.setattr("tempfile.TemporaryFile", lambda **options: Short())
    assert_sums_are_kept(FileSums(merge_into, SHAPE, np.dtype(np.float64)))


def test_a_full_disk_under_the_scratch_file_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    class Full(io.BytesIO):
        def write(self, view: Any) -> int:
            raise OSError(errno.ENOSPC, "No space left")

    monkeypatch.setattr("tempfile.TemporaryFile", lambda **options: Full())
    with pytest.raises(OutputError, match=f"scratch file in .*{tmp_path.name}: No space left; free some space"):
        assert_sums_are_kept(FileSums(merge_into, SHAPE, np.dtype(np.float64), str(tmp_path)))


@pytest.mark.parametrize("n_lost", [0, 1, 4, 9, 10, 16])  # each result is three writes
@pytest.mark.parametrize(("code", "told"), [(errno.EDQUOT, "free some space"), (errno.EIO, "check the disk")])
def test_a_write_that_is_lost_in_silence_is_noticed(n_lost: int, code: int, told: str, monkeypatch: Any) -> None:
    """NFS then reads zeros, or what was there before, and says why only when the file is saved or closed."""
    writes = itertools.count()

    class Lossy(io.BytesIO):
        def write(self, view: Any) -> int:
            if next(writes) != n_lost:
                return super().write(view)
            old = self.read(len(view))
            return len(old) + super().write(bytes(len(view) - len(old)))

        def fileno(self) -> int:
            return 0

    monkeypatch.setattr("tempfile.TemporaryFile", lambda **options: Lossy())
    monkeypatch.setattr("os.fsync", failing(code))
    with pytest.raises(OutputError, match=told):
        assert_sums_are_kept(FileSums(merge_into, SHAPE, np.dtype(np.float64)))
