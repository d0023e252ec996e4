"""Mistakes that are made with catalogues and tables, and what their errors advise."""

from pathlib import Path

import numpy as np
import pytest

import cqs
from cqs.errors import BackendError, ShapeError

X = np.ones((1, 4, 8), np.float32)


def test_a_file_without_heads_is_advised_to_be_mapped(tmp_path: Path) -> None:
    np.save(path := tmp_path / "table.npy", X[0])
    with pytest.raises(ShapeError, match=r"`np.load\(x, mmap_mode='r'\)\[None\]`"):
        cqs.attention(X, path, path)
    table = np.load(path, mmap_mode="r")[None]
    np.testing.assert_allclose(cqs.attention(X, table, table), X, rtol=1e-6)


def test_missing_values_are_advised_to_be_zeros() -> None:
    for v in None, X[..., :0]:
        with pytest.raises(cqs.CQSError, match="only the log-sum-exp is needed, give zeros of width 1"):
            cqs.attention(X, X, v)


def test_missing_or_sparse_tensors() -> None:
    x = pytest.importorskip("torch").tensor(X)
    with pytest.raises(BackendError, match="give zeros of width 1"):
        cqs.autograd.attention(x, x, None)
    with pytest.raises(BackendError, match="convert it to a dense one"):
        cqs.attention(x, x, x.to_sparse())
