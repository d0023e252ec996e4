"""Weighted sums in which infinite and NaN values only affect the rows that see them."""

import array_api_strict
import numpy as np
import pytest

import cqs
from cqs.kernels.weighted_sum import weighted_sum
from cqs.testing import assert_exact


@pytest.mark.parametrize("special", [[np.nan], [np.inf], [-np.inf], [np.inf, -np.inf, np.nan]], ids=str)
def test_only_rows_that_see_a_special_value_are_affected(special: list[float]) -> None:
    rng = np.random.default_rng(0)
    weights = rng.choice([-2.0, -1.0, 0.0, 1.0, 3.0], (2, 30, 9))  # gradients have weights of both signs
    values = rng.choice([0.0, 1.0, 5.0, 7.0, *special], (2, 9, 6))
    visible = rng.random((30, 9)) < 0.3
    found = weighted_sum(np, np.where(visible, weights, 0), values, lambda: visible)
    with np.errstate(invalid="ignore"):
        terms = np.where(visible[..., None], weights[..., None] * values[:, None], 0)  # (2, 30, 9, 6)
        np.testing.assert_array_equal(found, terms.sum(axis=2))
    assert 0 < np.isfinite(found).sum() < found.size


def test_rows_are_never_cut_beyond_the_last() -> None:
    x = array_api_strict.ones((35, 35))  # this library refuses slices that NumPy shortens
    x[0, 0] = array_api_strict.nan
    found = weighted_sum(array_api_strict, array_api_strict.ones((35, 35)), x, lambda: np.eye(35, dtype=bool))
    assert (
        int(array_api_strict.sum(array_api_strict.astype(array_api_strict.isnan(found), array_api_strict.int64))) == 1
    )


@pytest.mark.parametrize("kernel", ["blockwise", "reference"])
@pytest.mark.parametrize("n_keys", [1024, 5000])
def test_narrow_tensors_lose_no_digits_in_long_sums(n_keys: int, kernel: str) -> None:
    torch = pytest.importorskip("torch")
    for seed in range(6):
        x = torch.asarray(np.random.default_rng(seed).standard_normal((1, n_keys, 8), np.float32))
        assert_exact(cqs.attention(x[:, :512], x, x, kernel=kernel), x[:, :512], x, x)
