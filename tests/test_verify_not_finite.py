"""NaN and infinity in a result are found in any row, by reading each chunk once."""

from typing import Any

import numpy as np
import pytest

import cqs
from cqs.sources import open_input
from cqs.sources.by_head import HeadReader
from cqs.verify import not_finite, verify_rows


@pytest.mark.parametrize(("name", "number"), [("out", np.nan), ("lse", -np.inf)])
@pytest.mark.parametrize("row", [123, 399])
def test_rows_that_are_rightly_nan_hide_no_wrong_one(name: str, number: float, row: int) -> None:
    q, k, v = np.random.default_rng(0).standard_normal((3, 1, 900, 4), np.float32)
    q[0, 400:] = q[0, 7] = np.nan
    results = dict(zip(("out", "lse"), cqs.attention(q, k, v, return_lse=True), strict=True))
    assert verify_rows(**results, q=q, k=k, v=v, n_rows=2)
    results[name][0, row] = number
    assert not verify_rows(**results, q=q, k=k, v=v, n_rows=2)


def test_heads_of_a_chunk_are_searched_together(monkeypatch: pytest.MonkeyPatch) -> None:
    array, reads = np.zeros((2, 5, 100, 4)), []
    array[1, 4, 99, 3] = array[0, 1, 61, 0] = np.nan

    class Stored:
        shape, dtype, chunks = array.shape, array.dtype, (1, 3, 30, 4)

        def __getitem__(self, index: Any) -> Any:
            reads.append(index[-2].start)
            return array[index]

    monkeypatch.setattr("cqs.sources.by_head._MOST_KEPT", 0)
    monkeypatch.setattr(not_finite, "_USUALLY_READ", 3 * 70 * 4)
    rows = not_finite.RowsNotFinite(HeadReader(open_input("out", Stored())))
    found = [(*head, row) for head in np.ndindex(2, 5) for row in rows.added_to(head, np.arange(0))]
    assert found == [(0, 1, 61), (1, 4, 99)]
    assert reads == [0, 60] * 4


@pytest.mark.parametrize("sees", [np.arange(900) < 300, np.arange(900) % 5 > 0], ids=["padding", "scattered"])
def test_rows_that_see_no_key_hide_no_nan(sees: np.ndarray) -> None:
    q, k, v = np.random.default_rng(0).standard_normal((3, 1, 900, 4), np.float32)
    out, lse = cqs.attention(q, k, v, mask=sees[:, None], return_lse=True)
    lse[0, 607] = np.nan
    assert not verify_rows(out, q, k, v, mask=sees[:, None], lse=lse, n_rows=2)
