"""Soft caps and biases in the compiled kernel, with biases of any dtype and layout, for any strips."""

from dataclasses import replace
from unittest.mock import patch

import ml_dtypes
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from kernel_calls import arrays_of, strips

import cqs
from cqs.kernels import KERNELS, KeyChunk, Region
from cqs.kernels.numba import kernel as numba
from cqs.kernels.numba.kernel import attend
from cqs.kernels.numba.tables import heads_together
from cqs.masks import Causal, Dense, Sinks
from cqs.scores import ALiBi, Relative, Scores
from cqs.testing import assert_exact, assert_exact_gradients


def biases(region: Region, rng: np.random.Generator) -> st.SearchStrategy[np.ndarray | ALiBi | None]:
    """Return a strategy for the bias of one head: None, an array of any dtype and layout, or ALiBi."""
    T, S = region.queries[-1].stop, region.keys[-1].stop

    def made(shape: tuple[int, int], dtype: str, layout: str) -> np.ndarray:
        array = rng.standard_normal(shape).astype(getattr(ml_dtypes, dtype, dtype))
        return np.repeat(array, 2, axis=1)[:, ::2] if layout == "every second" else np.asarray(array, order=layout)

    shapes = st.sampled_from([(T, S), (1, S), (T, 1), (1, 1)])
    types = st.sampled_from(["float64", "float32", "float16", "bfloat16"])
    arrays = st.builds(made, shapes, types, st.sampled_from(["C", "F", "every second"]))
    slopes = st.builds(lambda slope, offset: ALiBi((slope,), offset), st.floats(-1, 1), st.integers(-300, 300))
    return st.one_of(st.none(), arrays, slopes)


@given(
    region=strips(),
    data=st.data(),
    softcap=st.sampled_from([None, 0.1, 2.0, 50.0]),
    block_bytes=st.sampled_from([1 << 10, 1 << 14, 1 << 21]),
    heads=st.sampled_from([(1, 1), (3, 3), (6, 2)]),
)
def test_scores_are_changed_as_the_formula_says(
    region: Region, data: st.DataObject, softcap: float | None, block_bytes: int, heads: tuple[int, int]
) -> None:
    bias = data.draw(biases(region, np.random.default_rng(len(region.keys))))
    region = replace(region, scores=Scores(softcap, bias))
    q, chunks = arrays_of(region, *heads, "float32")
    if data.draw(st.booleans()):  # chunks need not end where runs end
        k, v = (np.concatenate(arrays, axis=-2) for arrays in zip(*chunks, strict=True))
        chunks = [KeyChunk(k[:, cut], v[:, cut]) for cut in (slice(0, 1), slice(1, None))]
    with pytest.MonkeyPatch.context() as patch:
        for owner, name in ((numba.numpy_threads, "attend"), (numba.numpy_threads.Call, "computed")):
            patch.setattr(owner, name, None)
        patch.setattr(numba._Call, "_attend_carefully", None)
        found = attend(q, chunks, scale=-0.5, region=region, block_bytes=block_bytes)
    wide = [KeyChunk(*(x.astype(np.float64) for x in chunk)) for chunk in chunks]
    formula = KERNELS["reference"].attend
    with np.errstate(all="ignore"):  # matmul of NumPy on ARM warns of divisions by zero that do not occur
        expected = formula(q.astype(np.float64), wide, scale=-0.5, region=region)
        same_type = formula(q, chunks, scale=-0.5, region=region)  # less accurate if scores are in the hundreds
    atol = max(2e-5, 2 * np.abs(same_type.out - expected.out).max())
    np.testing.assert_allclose(found.out, expected.out, rtol=1e-4, atol=atol)
    np.testing.assert_allclose(found.lse, expected.lse, rtol=1e-6, atol=1e-5)


@pytest.mark.parametrize("shape", [(50, 60), (60, 50), (1, 59)])
def test_a_bias_that_is_too_small_is_not_read_beyond_its_end(shape: tuple[int, int]) -> None:
    q, chunks = np.ones((1, 60, 8), np.float32), [KeyChunk(*np.ones((2, 1, 60, 8), np.float32))]
    region = replace(Region.whole(60, 60), scores=Scores(bias=np.zeros(shape, np.float32)))
    with pytest.raises(ValueError, match="broadcast"):
        attend(q, chunks, scale=1.0, region=region)


@pytest.mark.parametrize("first", [0, 200])  # first key that the bias hides
def test_a_value_that_is_no_number_shows_behind_a_bias_whoever_computes_it(first: int) -> None:
    q, k, v = np.random.default_rng(7).standard_normal((3, 1, 300, 8), dtype=np.float32)
    bias = np.where(np.arange(300) < first, np.float32(0), np.float32(-np.inf))[None]
    v[0, 250:] = np.nan
    for workers in (1, 7, 31):  # with 7, some tasks have a query whose keys are all hidden
        assert np.isnan(cqs.attention(q, k, v, bias=bias, workers=workers, kernel="numba")).all()


@pytest.mark.parametrize("special", [np.nan, np.inf, -np.inf, 3.4e38])
def test_special_numbers_of_a_bias_go_where_they_go_in_the_numpy_kernel(special: float) -> None:
    rng = np.random.default_rng(7)
    q, k, v = rng.standard_normal((3, 1, 300, 8), dtype=np.float32)
    bias = rng.standard_normal((300, 300), dtype=np.float32)
    bias[200, 30], bias[250], bias[100, 200] = special, special, np.nan  # the last one is masked
    found, expected = (
        cqs.attention(q, k, v, bias=bias, is_causal=True, return_lse=True, workers=1, kernel=kernel)
        for kernel in ("numba", "numpy")
    )
    for one, other in zip(found, expected, strict=True):
        np.testing.assert_allclose(one, other, rtol=2e-5, atol=1e-5)
        assert np.isfinite(one[:, :200]).all()


@pytest.mark.parametrize("name", ["ALiBi", "keys", "pairs", "table"])
@pytest.mark.parametrize("dtype", ["float32", "float64"])
@pytest.mark.parametrize(("H", "G", "T"), [(8, 2, 1), (6, 2, 5), (40, 1, 3), (9, 1, 16)])
@pytest.mark.lengthy_in_part
def test_few_queries_that_share_keys_have_the_biases_of_their_heads(
    H: int, G: int, T: int, dtype: str, name: str
) -> None:
    rng, S = np.random.default_rng(0), 210
    q, k, v = (rng.standard_normal((2, *shape, 16)).astype(dtype) for shape in ((H, T), (G, S), (G, S)))
    bias = {
        "ALiBi": ALiBi(np.arange(H) % 4 / 64, [S - T, 50]),  # the first head has no slope
        "keys": rng.standard_normal((H, 1, S)).astype(np.float16)[::-1],
        "pairs": rng.standard_normal((T, S, H, 2)).transpose(3, 2, 0, 1),
        "table": Relative(rng.standard_normal((2, H, T + S - 1))),
    }[name]
    options = {"bias": bias, "mask": Causal([S - T, 50]), "kernel": "numba", "workers": 1}
    with patch("cqs.kernels.numba.cut.heads_together", side_effect=heads_together) as grouped:
        out = cqs.attention(q, k, v, **options)
    assert grouped.call_args.args[1] > 1
    assert_exact(out, q, k, v, bias=bias, mask=options["mask"])
    v[0, 0, 3, 0] = np.nan  # so that NumPy computes these heads again
    np.testing.assert_allclose(cqs.attention(q, k, v, **options)[..., 1:], out[..., 1:], atol=1e-5)


@pytest.mark.usefixtures("arrays_become_tables")
def test_runs_of_keys_in_one_chunk_keep_their_positions_under_an_array() -> None:
    seen = np.ones((20, 100), bool)
    seen[::2, 95] = False
    keys = range(20), range(50, 70), range(90, 100)
    region = Region((range(20),), keys, Dense(seen), scores=Scores(bias=ALiBi([0.1])))
    q, chunks = arrays_of(region, 1, 1, "float64")
    one = [KeyChunk(*(np.concatenate(arrays, axis=-2) for arrays in zip(*chunks, strict=True)))]
    found, wanted = (f(q, one, scale=0.5, region=region) for f in (attend, KERNELS["reference"].attend))
    np.testing.assert_allclose(found.out, wanted.out, atol=1e-12)


@pytest.mark.usefixtures("arrays_become_tables")
def test_keys_on_both_sides_of_a_wide_gap_are_not_joined() -> None:
    seen = np.ones((128, 6144), bool)
    seen[::2, -2] = False
    mask = (Sinks(64) | ~Sinks(2000)) & seen
    region = Region.whole(128, 6144, mask)
    q, chunks = arrays_of(region, 1, 1, "float32")
    assert_exact(attend(q, chunks, scale=0.5, region=region).out, q, *chunks[0], scale=0.5, mask=mask)


@pytest.mark.parametrize("dtype", ["float32", "float64"])
@pytest.mark.parametrize("n_queries", [1, 20])
def test_small_weights_keep_their_digits_if_scores_are_exact(n_queries: int, dtype: str) -> None:
    q, k = np.zeros((1, n_queries, 32), dtype), np.zeros((1, 200, 32), dtype)
    v, dout = np.eye(200, dtype=dtype)[None], np.ones((1, n_queries, 200), dtype)  # out and dv are the weights
    bias = np.linspace([-70], [0], 200, axis=1, dtype=dtype)  # the largest score grows from tile to tile
    bias[:, :-1] = np.minimum(bias[:, :-1], -45)  # the log-sum-exp is 0, and so exact, too
    out, lse = cqs.attention(q, k, v, bias=bias, return_lse=True, kernel="numba")
    assert_exact(out, q, k, v, bias=bias, lse=lse)
    gradients = cqs.attention_backward(dout, q, k, v, out, lse, bias=bias, kernel="numba")
    assert_exact_gradients(gradients, dout, q, k, v, bias=bias)
