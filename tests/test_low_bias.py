"""The compiled loops leave out tiles whose bias is so low that all weights are 0, and no others."""

from collections.abc import Callable
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

import cqs
from cqs.backend import workspace
from cqs.engines import LocalEngine
from cqs.kernels import Region
from cqs.kernels.numba.modules import compiled
from cqs.kernels.numba.scores import Change, changes_of
from cqs.masks import Causal, Dense, Random, Sinks, SlidingWindow
from cqs.problem import AttentionProblem
from cqs.scores import ALiBi, Relative, Scores
from cqs.testing import assert_exact, assert_exact_gradients

pytest.importorskip("numba")

T, S, LOWEST = 200, 900, np.finfo(np.float32).min
AHEAD = np.arange(S) - np.arange(T)[:, None] - 400  # how far each key is after each query


def additive(seen: np.ndarray, low: float) -> np.ndarray:
    return np.where(seen, 0, low).astype(np.float32)


BIASES: dict[str, Callable[[], Any]] = {
    "causal": lambda: additive(AHEAD <= 0, -np.inf),
    "window": lambda: additive(abs(AHEAD) < 50, LOWEST),
    "transposed, of float64": lambda: np.asfortranarray(additive(abs(AHEAD) < 50, -1e9), np.float64),
    "padding, of float16": lambda: additive(np.arange(S) > np.reshape([500, 700], (2, 1, 1)), -1e4).astype(np.float16),
    "gradual": lambda: np.float32(-0.5) * abs(AHEAD).astype(np.float32),
    "by distance": lambda: Relative(additive(abs(np.arange(T + S - 1) - 600) < 70, -1e4)),
    "ALiBi": lambda: ALiBi([4, 0.5], offset=400),
    "rising ALiBi": lambda: ALiBi([-0.5, 0], offset=-1),
}
MASKS = {
    "none": None,
    "causal": Causal(400),
    "of the highest biases": ~SlidingWindow(300, 300, 400),
    "several runs": Sinks(40) | SlidingWindow(20, 500, 400),
    "gathered": Dense(np.random.default_rng(0).random((1, S)) < 0.4),
    "random": Random(0.5),
}


def inputs(dtype: str = "float32", width: int = 20, n_keys: int = S) -> list[np.ndarray]:
    """Return dout, q, k and v."""
    rng = np.random.default_rng(0)
    return [rng.standard_normal((*shape, width)).astype(dtype) for shape in [(2, T)] * 2 + [(1, n_keys)] * 2]


def all_passes(dout: np.ndarray, q: np.ndarray, k: np.ndarray, v: np.ndarray, **options: Any) -> list[np.ndarray]:
    """Return out, lse, dq, dk, dv and a map."""
    out, lse = cqs.attention(q, k, v, return_lse=True, **options)
    gradients = cqs.attention_backward(dout, q, k, v, out, lse, **options)
    return [out, lse, *gradients, cqs.attention_map(q, k, lse, **options)]


def check(arrays: list[np.ndarray], workers: int = 1, **options: Any) -> None:
    out, lse, *gradients, _ = all_passes(*arrays, workers=workers, **options)
    assert_exact(out, *arrays[1:], lse=lse, **options)
    assert_exact_gradients(gradients, *arrays, **options)


def assert_no_bit_changes(arrays: list[np.ndarray], **options: Any) -> None:
    """Compare with keys that give the same scores, but are so long that no tile is left out."""
    _, q, k, _ = arrays
    q[..., 0] = 0
    leaving_out = all_passes(*arrays, **options)
    k[..., 0] = np.sqrt(np.finfo(k.dtype).max)
    computing_all = all_passes(*arrays, **options)
    leaving_out[2][..., 0] = computing_all[2][..., 0]
    for x, y in zip(leaving_out, computing_all, strict=True):
        np.testing.assert_array_equal(x, y)


@pytest.mark.parametrize("bias", BIASES)
@pytest.mark.parametrize("mask", ["none", "causal", "several runs", "gathered"])
@pytest.mark.lengthy_in_part
def test_both_passes_are_exact(bias: str, mask: str) -> None:
    check(inputs(), bias=BIASES[bias](), mask=MASKS[mask])


@given(
    bias=st.sampled_from(list(BIASES)),
    mask=st.sampled_from(list(MASKS)),
    dtype=st.sampled_from(["float32", "float64"]),
    width=st.sampled_from([3, 20, 32]),
    scores=st.sampled_from([{}, {"scale": -9.0}, {"scale": 30.0, "softcap": 50.0}]),
    workers=st.sampled_from([1, 3]),
)
def test_leaving_out_changes_no_bit(bias, mask, dtype, width, scores, workers) -> None:
    assert_no_bit_changes(inputs(dtype, width), bias=BIASES[bias](), mask=MASKS[mask], workers=workers, **scores)


@pytest.mark.parametrize("most_work", [1 << 26, 1 << 33])
def test_long_rows_keep_their_partial_sums(most_work: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cqs.kernels.numba.kernel.MOST_WORK", most_work)  # with less, rows take several tables
    bias = additive(np.arange(9000)[None] % 2500 > 1200, -1e4)
    check(inputs(n_keys=9000), bias=bias)
    assert_no_bit_changes(inputs(n_keys=9000), bias=bias, workers=1)


@pytest.mark.parametrize(
    ("size", "options"), [(64, {"scale": 1.0}), (64, {"scale": -0.25}), (64, {"scale": 1.0, "softcap": 2.0**15}),
                          (2.0**-80, {"scale": 2.0**35})]
)  # fmt: skip
@pytest.mark.parametrize(("key", "column"), [(0, 0), (S - 1, 19)])
@pytest.mark.parametrize("workers", [1, 3])
def test_a_large_product_outweighs_a_low_bias(key, column, size, options, workers) -> None:
    dout, v = np.random.default_rng(0).standard_normal((2, 2, 2, S, 20), np.float32)
    q, k, bias = np.zeros_like(v), np.zeros_like(v), additive(abs(np.arange(S)[None] % 300 - 150) < 30, -1e4)
    q[1, 1, 777, column], k[1, 1, key, column] = size, 11_000 / size / options["scale"]
    two_runs = Sinks(300) | ~Sinks(590)
    out, *_, dv, weights = all_passes(dout, q, k, v, bias=bias, mask=two_runs, workers=workers, **options)
    np.testing.assert_allclose([out[1, 1, 777], dv[1, 1, key]], [v[1, 1, key], dout[1, 1, 777]], rtol=1e-3)
    assert weights[1, 1, :, 0 if key == 0 else -1].max() > 0.01


@pytest.mark.parametrize(("dtype", "low", "value"), [("float32", -95, 1e18), ("float64", -720, 1e150)])
def test_the_smallest_weights_still_count(dtype: str, low: float, value: float) -> None:
    _, q, k, v = inputs(dtype)
    v[..., 0], v[0, 0, 0] = 0, value
    bias = additive(np.arange(S)[None] == 500, -1e9)
    bias[0, 0], q[...], k[...], k[0, 0, 0] = low - 1e4, np.eye(20)[0], 0, 1e4
    out = cqs.attention(q, k, v, bias=bias, scale=1.0)
    np.testing.assert_allclose(out[..., 0], np.exp(low + np.log(value)), rtol=1e-5)
    bias[0, 0] = low
    *_, dv, _ = all_passes(np.full_like(q, value / 8), 0 * q, 0 * k, 0 * v, bias=bias)
    np.testing.assert_allclose(dv[0, 0], 2 * T * np.exp(low + np.log(value / 8)), rtol=1e-5)


@pytest.mark.parametrize("row", [0, 100, T - 1])
def test_a_row_that_is_all_low_gets_the_mean_of_all_values(row: int) -> None:
    (_, q, k, v), bias = inputs(), BIASES["window"]()
    bias[row] = LOWEST
    np.testing.assert_allclose(cqs.attention(q, k, v, bias=bias)[0, row], v[0].mean(axis=0), atol=1e-6)


@pytest.mark.parametrize("bias", ["gradual", "ALiBi", "window"])
def test_a_mask_may_hide_the_keys_that_looked_best(bias: str) -> None:
    (_, q, k, v), options = inputs(), {"bias": BIASES[bias](), "mask": MASKS["of the highest biases"]}
    assert_exact(cqs.attention(q, k, v, **options), q, k, v, **options)


@pytest.mark.parametrize("name", ["dout", "q", "k", "v", "bias", "dlse"])
@pytest.mark.parametrize("number", [np.nan, np.inf])
def test_what_is_not_finite_passes_through_a_bias_of_minus_infinity(name: str, number: float) -> None:
    (dout, q, k, v), bias, dlse = inputs(), BIASES["causal"](), np.zeros((2, T), np.float32)
    {"dout": dout[0], "q": q[0], "k": k[0], "v": v[0], "bias": bias, "dlse": dlse}[name][-2, -1] = number
    results = []
    for kernel in "numba", "blockwise":
        forward = cqs.attention(q, k, v, bias=bias, kernel=kernel, return_lse=True)
        results.append(
            [forward[0], *cqs.attention_backward(dout, q, k, v, *forward, bias=bias, dlse=dlse, kernel=kernel)]
        )
    for x, y in zip(*results, strict=True):
        np.testing.assert_array_equal(np.isfinite(x), np.isfinite(y))


@pytest.mark.parametrize("number", [200, 1e30, -1e9])
@pytest.mark.parametrize("slope", [0, 0.05, 8])
def test_bits_do_not_depend_on_the_bias_of_later_tokens(number: float, slope: float) -> None:
    x, behind = inputs(n_keys=1500)[2], np.subtract.outer(*[np.arange(1500)] * 2)
    bias = (additive(np.arange(1500) % 700 < 300, -1e4) * (slope < 1) - slope * behind).astype(np.float32)
    before = cqs.attention(x, x, x, bias=bias, is_causal=True)
    bias[1400:] = bias[:, 1400:] = number
    after = cqs.attention(x, x, x, bias=bias, is_causal=True)
    np.testing.assert_array_equal(after[:, :1400], before[:, :1400])


@pytest.mark.parametrize("bias", ["causal", "by distance"])
def test_the_gradient_of_a_bias_is_exact(bias: str) -> None:
    arrays, options = inputs(), {"bias": BIASES[bias]()}
    forward = cqs.attention(*arrays[1:], return_lse=True, **options)
    assert_exact_gradients(cqs.attention_backward(*arrays, *forward, return_dbias=True, **options), *arrays, **options)


def test_batch_entries_have_their_own_offsets() -> None:
    check([np.stack([x, x]) for x in inputs()], bias=ALiBi([4, 1], offset=[0, 700]))


def test_bits_depend_neither_on_later_tokens_nor_on_threads() -> None:
    x, options = inputs(n_keys=1500)[2], {"bias": ALiBi([0.25]), "is_causal": True, "scale": -4.0}
    before = cqs.attention(x, x, x, engine=LocalEngine(1), **options)
    x[:, 1400:] *= 100
    np.testing.assert_array_equal(cqs.attention(x, x, x, engine=LocalEngine(3), **options)[:, :1400], before[:, :1400])


@pytest.mark.parametrize(
    ("bias", "low_tiles"),
    [
        ("causal", [7, 8]),
        ("window", [0, 1, 2, 7, 8]),
        ("padding, of float16", [0, 1, 2, 3, 4]),
        ("ALiBi", [0, 1, 2, 7, 8]),
    ],
)
def test_far_tiles_are_put_off_and_then_left_out(bias: str, low_tiles: list[int]) -> None:
    (_, q, k, v), low_bias = inputs(), compiled("low_bias", "float32")
    scores = Scores.of(AttentionProblem.of(q, k, v), q, None, BIASES[bias](), None).at((0,))
    changes = changes_of(replace(Region.whole(T, S), scores=scores), None, None, None, np.float32(1))
    block = SimpleNamespace(tokens=changes.tokens.ctypes.data, n_rows=T, n_lanes=T, n_wide=64)
    levels, runs, flags = np.zeros(256, np.float32), np.array([[0, 0, S, 0, 0, 0]]), SimpleNamespace(hidden_keys=0)
    assert low_bias.may_leave_out(Change(*changes.first), block, runs, flags, levels.ctypes.data)
    assert not low_bias.may_leave_out(Change(*changes.first)._replace(mask=1), block, runs, flags, levels.ctypes.data)
    first = low_bias.put_off_low_tiles(Change(*changes.first), block, runs, flags)
    second = low_bias.limit_by_levels(first, block, levels.ctypes.data, np.float32(20))
    for change in first, second:
        assert [n for n in range(9) if low_bias.bias_hides_all(change, block, 96 * n, 96)] == low_tiles


@pytest.mark.parametrize("name", ["attention", "attention_backward", "attention_map"])
@pytest.mark.parametrize(("low", "is_copied"), [(-1e4, False), (-1, True)])
def test_keys_that_are_left_out_reach_no_buffer(name: str, low: float, is_copied: bool, monkeypatch) -> None:
    (dout, q, k, v), bias, mark = inputs("float64"), additive(np.arange(S)[None] < 200, low), 1.2345  # without AMX
    k[:, 800:], buffers, allocate = mark, [], workspace.aligned
    k = np.repeat(k, 2, axis=1)[:, ::2]  # contiguous keys are read in place
    out, lse = cqs.attention(q, k, v, bias=bias, return_lse=True)

    def noted(size: int, dtype: np.dtype) -> np.ndarray:
        buffers.append(buffer := allocate(size, dtype))
        buffer[...] = 0
        return buffer

    monkeypatch.setattr(workspace, "aligned", noted)
    arrays = {"attention": (q, k, v), "attention_backward": (dout, q, k, v, out, lse), "attention_map": (q, k, lse)}
    getattr(cqs, name)(*arrays[name], bias=bias)
    assert any(mark in buffer for buffer in buffers) == is_copied
