"""Tiny numbers are rounded to float16 as NumPy does, without the inexact subnormal results that make it slow."""

import numpy as np
import pytest

import cqs
from cqs.kernels import narrowing


def test_every_tiny_number_and_every_tie_is_rounded_as_by_numpy() -> None:
    steps = (np.arange(-9000, 9000) * 2.0**-26).astype(np.float32)  # quarters of the spacing, beyond the subnormals
    others = np.array([-0.0, -1e-40, 1 + 2.0**-11, 65504, np.inf, -np.inf, np.nan], np.float32)
    with np.errstate(all="ignore"):
        numbers = np.concatenate([steps, np.nextafter(steps, -1), np.nextafter(steps, 1), others])
        numbers = np.resize(numbers, (2, 3, 1001, 9))[::-1]
        whole, expected = np.ones((2, 1001, 3, 10), np.float16), numbers.astype(np.float16)
        assert narrowing.round_into(out := whole.swapaxes(1, 2)[..., 1:], numbers)
    assert out.tobytes() == expected.tobytes()
    assert (whole[..., 0] == 1).all()


@pytest.mark.parametrize(("number", "dtype"), [(0.0, np.float16), (0.3, np.float16), (1e-6, np.float32)])
def test_other_numbers_are_left_to_numpy(number: float, dtype: type) -> None:
    out = np.ones((100, 100), dtype)
    assert not narrowing.round_into(out, np.full(out.shape, number, np.float32))
    assert (out == 1).all()


def test_nothing_underflows() -> None:
    numbers = np.random.default_rng(0).standard_normal((100, 100), dtype=np.float32) / 1e5
    with np.errstate(under="raise"):
        assert narrowing.round_into(np.empty(numbers.shape, np.float16), numbers)


def test_tiny_gradients_are_their_rounded_sums() -> None:
    dout, q, k, v = np.random.default_rng(0).standard_normal((4, 2, 150, 16)).astype(np.float16)
    dout *= np.float16(1e-4)
    forward = cqs.attention(q, k, v, return_lse=True)
    found = cqs.attention_backward(dout, q, k, v, *forward, kernel="blockwise")
    wide = cqs.attention_backward(*(x.astype(np.float32) for x in (dout, q, k, v, *forward)), kernel="blockwise")
    for gradient, sums in zip(found, wide, strict=True):
        np.testing.assert_array_equal(gradient, sums.astype(np.float16))


@pytest.mark.parametrize("kernel", ["auto", "blockwise"])
@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@pytest.mark.parametrize("shape", [(3, 2, 70, 70), (70, 70), (2, 1, 70), (70, 1), (2, 139)], ids=str)
def test_the_gradient_of_a_bias_is_its_rounded_sum(shape: tuple[int, ...], dtype: type, kernel: str) -> None:
    dout, *qkv = np.random.default_rng(0).standard_normal((4, 3, 2, 70, 8)).astype(dtype)
    arguments = dout / 1000, *qkv, *cqs.attention(*qkv, return_lse=True)
    kind = cqs.scores.Relative if shape[-1] > 70 else np.asarray
    found, sums = (
        cqs.attention_backward(*arguments, bias=kind(np.zeros(shape, of_bias)), return_dbias=True, kernel=kernel).dbias
        for of_bias in (np.float16, dtype)
    )
    np.testing.assert_array_equal(found, sums.astype(np.float16), strict=True)
