"""The compiled loops gather the keys that an array shows to all rows of a block, also beside a window and sinks."""

import pickle
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from test_maps_compiled import assert_as_the_formula
from test_numba_arrays import _without_array_code, both_passes, check, inputs  # noqa: F401  # a fixture

import cqs
from cqs.broadcasting import repeats_along
from cqs.kernels import Region
from cqs.kernels.numba.arrays import without_array
from cqs.kernels.numba.cut import CallCut, cut_of
from cqs.masks import Causal, Dense, Documents, Mask, Predicate, Random, Sinks, SlidingWindow
from cqs.scores import ALiBi, Relative
from cqs.testing import assert_exact_gradients

FORMS: dict[str, Callable[[Mask, int], Mask]] = {  # of an array, and of S - T
    "alone": lambda array, n: array,
    "causal": lambda array, n: array & Causal([n, 5]),
    "in a window": lambda array, n: array & SlidingWindow(150, 30, n),
    "with dropout": lambda array, n: array & Random(0.3),
    "with flags": lambda array, n: array & Predicate(lambda b, h, i, j: (i + j) % 3 > 0),
    "or sinks": lambda array, n: Sinks(3) | array | Sinks(35),
    "or windows": lambda array, n: array | SlidingWindow(40, 7, [n // 2, -9]),
    "or causal": lambda array, n: Causal(n // 2) | array,
    "or far away": lambda array, n: array | SlidingWindow(2**70, 2**70, [2**70, -(2**70)]),
    "heavy hitters": lambda array, n: (array | SlidingWindow(33, offset=n) | Sinks(2)) & Causal(n),
    "in other brackets": lambda array, n: (array & Causal(n // 2)) | SlidingWindow(5, 5, n) | Sinks(1),
}
BIASES: dict[str, Callable[[int, int], Any]] = {
    "pairs": lambda T, S: numbers(4, T, S),
    "keys": lambda T, S: numbers(1, 2 * S)[:, ::-2],
    "keys of heads": lambda T, S: numbers(4, 1, S),
    "distances": lambda T, S: Relative(numbers(4, T + S - 1)),
}


def numbers(*shape: int) -> np.ndarray:
    return np.random.default_rng(1).random(shape, np.float32)


def chosen(share: float, *shape: int) -> np.ndarray:
    return np.random.default_rng(shape[-1]).random(shape) < share


def cut(mask: Mask, T: int, S: int, H: int = 1, pieces: int = 0) -> CallCut:
    region = Region.whole(T, S, mask.bind((), H, T, S))
    return cut_of(region, (H, T, 64), (1, S, 64), (S,), 4, 2 << 20, pieces, 1 << 33, ((0,),))


@given(
    form=st.sampled_from(list(FORMS)),
    lead=st.sampled_from([(1, 1), (2, 1), (2, 2), (1, 4)]),
    T=st.sampled_from([1, 3, 17, 150]),
    S=st.integers(2, 900),
    of_keys=st.booleans(),
    share=st.sampled_from([0, 0.005, 0.3, 0.98]),
    scores=st.sampled_from([{}, {"softcap": 2.0}, {"bias": ALiBi([0.01, 0, 0.002, 0.001])}]),
    dtype=st.sampled_from(["float32", "float16", "float64"]),
    workers=st.sampled_from([1, 3]),
)
def test_both_passes_are_exact(form, lead, T, S, of_keys, share, scores, dtype, workers) -> None:
    seen = chosen(share, *lead, 1 if of_keys else T, S).repeat(2 if lead[1] == 2 else 1, axis=1)
    check(*inputs(T, S, dtype), workers, mask=FORMS[form](Dense(seen), S - T), **scores)


@pytest.mark.parametrize(("T", "rows", "share"), [(1, 1, 0.3), (70, 1, 0.3), (70, 70, 0.3), (20, 20, 0.01)])
@pytest.mark.parametrize("form", FORMS)
@pytest.mark.lengthy
def test_all_passes_under_each_form(form: str, T: int, rows: int, share: float) -> None:
    (q, k, v), mask = inputs(T, 1100), FORMS[form](Dense(chosen(share, 2, 1, rows, 1100)), 1100 - T)
    check(q, k, v, mask=mask, bias=ALiBi([0.01, 0, 0.002, 0.001]))
    for columns in (7, 400, 1100):
        assert_as_the_formula(q, k, min(T, 3), columns, mask)


@pytest.mark.parametrize(("T", "rows", "share"), [(1, 1, 0.3), (70, 1, 0.3), (40, 40, 0.01)])
@pytest.mark.parametrize("bias", BIASES)
@pytest.mark.lengthy_in_part
def test_biases_and_their_gradients_belong_to_the_gathered_keys(bias: str, T: int, rows: int, share: float) -> None:
    q, k, v = inputs(T, 1300)
    options = {"mask": Causal(1300 - T) & chosen(share, rows, 1300), "bias": BIASES[bias](T, 1300)}
    check(q, k, v, **options)
    out, lse = cqs.attention(q, k, v, return_lse=True, **options)
    gradients = cqs.attention_backward(q, q, k, v, out, lse, return_dbias=True, **options)
    assert_exact_gradients(gradients, q, q, k, v, **options)


@pytest.mark.parametrize("layout", [np.asfortranarray, lambda x: x[..., ::-1, :13], lambda x: x[..., ::-1]])
def test_keys_of_any_strides_and_widths_are_gathered(layout: Callable[[np.ndarray], np.ndarray]) -> None:
    check(*map(layout, inputs(9, 500)), mask=chosen(0.3, 4, 1, 500))


@pytest.mark.parametrize(("T", "rows"), [(1, 1), (100, 1), (20, 20)])
def test_hidden_keys_are_not_computed(T: int, rows: int) -> None:
    (q, k, v), seen = inputs(T, 3000, "float64"), chosen(0.01, 2, 2, rows, 3000)
    mask = SlidingWindow(20, offset=3000 - T) | seen.repeat(2, axis=1)
    expected, is_hidden = both_passes(q, k, v, mask=mask), ~seen.any(axis=2) & (np.arange(3000) < 2980 - T)
    k[is_hidden] = v[is_hidden] = np.nan  # array code, which would have to mend this, is switched off
    np.testing.assert_equal(both_passes(q, k, v, mask=mask), expected)


def test_other_unions_get_tables() -> None:
    array, window = Dense(chosen(0.1, 50, 50)), SlidingWindow(3)
    others = array | window | Causal(-9), ~array | window, array | Documents([20, 30]), (array & array) | window
    assert all(without_array(Region.whole(50, 50, mask), 1)[1] is None for mask in others)


@pytest.mark.parametrize(
    ("share", "H", "is_alone"), [(0.01, 1, True), (0.2, 1, False), (0.2, 32, True), (0.9, 32, False)]
)
def test_rows_are_alone_if_they_see_few_keys_for_their_heads(share: float, H: int, is_alone: bool) -> None:
    assert (len(cut(Dense(chosen(share, 100, 4000)), 100, 4000, H).blocks) == 100) == is_alone


def test_rows_stay_together_if_neighbours_see_the_same_few_keys() -> None:
    assert len(cut(Dense(SlidingWindow(20).block(range(2000), range(2000))), 2000, 2000).blocks) < 100


@pytest.mark.parametrize("shape", [(1, 4000), (2, 1, 4000), (100, 4000)])
def test_amx_is_not_used_if_few_keys_are_gathered(shape: tuple[int, ...]) -> None:
    assert [cut(Dense(chosen(share, *shape)), 100, 4000, 2, pieces=3).pieces for share in (0.01, 0.8)] == [0, 3]


def test_heads_read_their_keys_together_only_if_all_booleans_are_equal() -> None:
    seen = chosen(0.1, 1, 2, 100_000).repeat(4, axis=0)
    bound = Dense(seen).bind((), 4, 2, 100_000)
    assert len(cut(bound, 2, 100_000, 4).heads) == 1
    assert pickle.loads(pickle.dumps(bound)).head_step == 0
    seen[2:, -1, -1] ^= True
    assert repeats_along(seen, -3) == 2
    assert len(cut(bound, 2, 100_000, 4).heads) == 4


@dataclass(frozen=True, eq=False)
class Named(Dense):
    name: str = ""


def test_a_subclass_of_dense_with_fields_of_its_own_can_be_pickled() -> None:
    assert pickle.loads(pickle.dumps(Named(chosen(0.5, 2, 3, 3), "kept"))).name == "kept"
