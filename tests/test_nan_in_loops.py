"""NaN that the compiled loops deal with themselves. The NumPy kernel would take up to a millisecond for each head."""

import numpy as np
import pytest

import cqs
from cqs.masks import Causal
from cqs.testing import assert_exact

pytest.importorskip("numba")


@pytest.fixture
def only_loops(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cqs.kernels.numba.kernel._Call._attend_again", None)


def inputs(T: int, width: int = 16) -> list[np.ndarray]:
    rng = np.random.default_rng(0)
    return [rng.standard_normal((2, *shape, width), dtype=np.float32) for shape in [(2, T), (1, 300), (1, 300)]]


@pytest.mark.parametrize(("T", "shape"), [(1, (1, 300)), (1, (2, 1, 1, 300)), (3, (1, 300)), (3, (2, 1, 1, 300))])
def test_a_few_unused_slots_of_a_cache(T: int, shape: tuple[int, ...], only_loops: None) -> None:
    (q, k, v), is_used = inputs(T), np.random.default_rng(1).random(shape) < 0.9
    out = cqs.attention(q, *(np.where(is_used.mT, x, np.nan) for x in (k, v)), mask=is_used)
    assert_exact(out, q, k, v, mask=is_used)


@pytest.mark.parametrize(("T", "width"), [(3, 16), (3, 5), (100, 24)])
@pytest.mark.parametrize("softcap", [None, 5.0])
def test_a_query_spoils_its_own_row_unless_it_sees_nothing(
    T: int, width: int, softcap: float, only_loops: None
) -> None:
    q, k, v = inputs(T, width)
    out, lse = cqs.attention(q, k, v, mask=Causal(-1), softcap=softcap, return_lse=True)
    q[:, 1, [0, -1], -1] = out[:, 1, -1] = lse[:, 1, -1] = np.nan
    found = cqs.attention(q, k, v, mask=Causal(-1), softcap=softcap, return_lse=True)
    for x, due in zip(found, (out, lse), strict=True):
        np.testing.assert_allclose(x, due, atol=1e-5)


@pytest.mark.parametrize("T", [3, 100])
def test_a_query_is_no_excuse_for_other_rows(T: int) -> None:
    q, k, v = inputs(T)
    q[..., -1, :] = v[..., T - 1, :] = np.nan
    assert np.isfinite(cqs.attention(q, k, v, is_causal=True)[..., :-1, :]).all()
