"""Where the numbers of inputs are in memory decides how they are read, and changes no bit of any result."""

from collections.abc import Callable

import numpy as np
import pytest

import cqs
from cqs.backend.workspace import Workspace
from cqs.masks import SlidingWindow
from cqs.testing import assert_exact, assert_exact_gradients


def shifted(x: np.ndarray) -> np.ndarray:
    """Return a copy that begins one number after an aligned address."""
    return np.concatenate([x.flat[:1], x.ravel()])[1:].reshape(x.shape)


LAYOUTS: dict[str, Callable[[np.ndarray], np.ndarray]] = {
    "heads side by side, as in models": lambda x: x.swapaxes(-2, -3).copy().swapaxes(-2, -3),
    "shifted": shifted,
    "tokens backwards": lambda x: x[..., ::-1, :].copy()[..., ::-1, :],
    "batch axes swapped": lambda x: x.swapaxes(0, 1).copy().swapaxes(0, 1),
    "every second number": lambda x: np.repeat(x, 2, axis=-1)[..., ::2],
    "Fortran": np.asfortranarray,
}


@pytest.mark.parametrize("dtype", ["float16", "float32", "float64"])
@pytest.mark.parametrize(("D", "E"), [(32, 80), (21, 7)])
@pytest.mark.parametrize("T", [1, 20, 50, 150])  # dot products; one panel of two heads; two; copied keys
@pytest.mark.lengthy_in_part
def test_attention_and_gradients_have_the_same_bits_in_every_layout(T: int, D: int, E: int, dtype: str) -> None:
    rng, S = np.random.default_rng(T), 230
    shapes = (4, T, E), (4, T, D), (2, S, D), (2, S, E)
    dout, q, k, v = (rng.standard_normal((2, 2, *shape)).astype(dtype) for shape in shapes)
    mask = SlidingWindow(130, offset=S - T)  # begins and ends within tiles
    out, lse = cqs.attention(q, k, v, mask=mask, return_lse=True, kernel="numba")
    gradients = cqs.attention_backward(dout, q, k, v, out, lse, mask=mask)
    assert_exact(out, q, k, v, mask=mask, lse=lse)
    assert_exact_gradients(gradients, dout, q, k, v, mask=mask)
    for name, arrange in LAYOUTS.items():
        np.testing.assert_array_equal(cqs.attention(*map(arrange, (q, k, v)), mask=mask), out, name)
        arranged = cqs.attention_backward(*map(arrange, (dout, q, k, v, out)), lse, mask=mask)
        np.testing.assert_equal(tuple(arranged), tuple(gradients), name)


@pytest.mark.parametrize("shape", [(), (40,), (50, 1)])
def test_a_broadcast_gradient_gives_the_bits_of_its_copy_in_another_process(shape: tuple[int, ...]) -> None:
    rng = np.random.default_rng(0)
    inputs = rng.standard_normal((3, 2, 50, 40), np.float32)
    out, lse = cqs.attention(*inputs, return_lse=True)
    dout = np.broadcast_to(rng.standard_normal(shape, np.float32), out.shape)
    np.testing.assert_equal(*(tuple(cqs.attention_backward(x, *inputs, out, lse)) for x in (dout, dout.copy())))


@pytest.mark.parametrize("dtype", ["float32", "float64"])
def test_buffers_of_kernels_begin_at_a_cache_line(dtype: str) -> None:
    work = Workspace()
    for size in (*range(1, 20), 1 << 20):
        assert work.buffer(str(size), (size,), np.dtype(dtype)).ctypes.data % 64 == 0
