"""Compiled code rounds results to 16 bits as NumPy does."""

from typing import Any

import ml_dtypes
import numpy as np
import pytest

import cqs
from cqs.kernels.numba import modules as numba_modules
from cqs.kernels.numba.narrowing import round_into

pytestmark = pytest.mark.skipif(numba_modules.missing() is not None, reason="Numba is not installed")

RNG = np.random.default_rng(0)


@pytest.fixture(params=[np.float16, ml_dtypes.bfloat16])
def dtype(request: pytest.FixtureRequest) -> Any:
    narrowing: Any = numba_modules.compiled("narrowing", "float32")
    if request.param is np.float16 and not narrowing.HAS_FLOAT16:
        pytest.skip("this processor has no instructions for float16")
    return request.param


@pytest.mark.parametrize("width", [1, 7, 16, 37])
def test_every_number_and_every_tie_is_rounded_as_by_numpy(dtype: Any, width: int) -> None:
    with np.errstate(all="ignore"):
        exact = np.arange(2**16, dtype=np.uint16).view(dtype).astype(np.float32)
        ties = ((exact[:-1].astype(np.float64) + exact[1:]) / 2).astype(np.float32)
        others = RNG.integers(0, 2**32, 2**16, dtype=np.uint32).view(np.float32)
        numbers = np.concatenate([exact, ties, np.nextafter(ties, 0), np.nextafter(ties, 2 * ties), others, [65520]])
        numbers = np.resize(numbers.astype(np.float32), (2, 3, len(numbers) // (6 * width) + 1, width))
        expected, out = numbers.astype(dtype), np.zeros(numbers.shape, dtype)
    assert round_into(out, numbers)
    is_nan = np.isnan(numbers)
    np.testing.assert_array_equal(out.view(np.uint16)[~is_nan], expected.view(np.uint16)[~is_nan])
    assert np.isnan(out[is_nan].astype(np.float32)).all()


def test_only_the_given_rows_are_written() -> None:
    whole = np.zeros((2, 9, 3, 30), ml_dtypes.bfloat16)
    numbers = RNG.standard_normal((2, 3, 4, 21), dtype=np.float32)[::-1]
    expected = whole.copy()
    expected.swapaxes(1, 2)[..., 2:6, 1:22] = numbers
    assert round_into(whole.swapaxes(1, 2)[..., 2:6, 1:22], numbers)
    assert whole.tobytes() == expected.tobytes()


@pytest.mark.parametrize("order", ["C", "F"])
@pytest.mark.parametrize("workers", [1, 7])
def test_outputs_of_16_bits_are_the_rounded_sums(dtype: Any, workers: int, order: Any) -> None:
    q, k, v = RNG.standard_normal((3, 2, 3, 50, 20), dtype=np.float32).astype(dtype)
    wide = cqs.attention(q, k, v, workers=workers, out=np.empty(q.shape, np.float32))
    out = cqs.attention(q, k, v, workers=workers, out=np.empty(q.shape, dtype, order))
    assert out.tobytes() == wide.astype(dtype).tobytes()


@pytest.mark.parametrize("progress", [None, False], ids=["shortcut", "tiler"])
def test_outputs_and_gradients_are_rounded_by_compiled_code(
    dtype: Any, progress: bool | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    narrowing: Any = numba_modules.compiled("narrowing", "float32")
    n_rows, round_rows = [], narrowing.round_rows
    monkeypatch.setattr(narrowing, "round_rows", lambda *x: n_rows.append(x[-1]) or round_rows(*x))
    q, k = (RNG.standard_normal((2, n, 20), dtype=np.float32).astype(dtype) for n in (30, 50))
    cqs.attention_backward(q, q, k, k, *cqs.attention(q, k, k, return_lse=True, progress=progress))
    assert n_rows == [30, 30, 50, 50]
