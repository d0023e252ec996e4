"""Gradients of short heads with masks and biases of their own: few calls compute them, on any number of threads."""

from typing import Any
from weakref import WeakValueDictionary

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from test_numba_entries import BIASES, MASKS, inputs

import cqs
from cqs.backward import numba, per_head, short_heads
from cqs.engines import LocalEngine
from cqs.kernels.numba import modules as numba_modules
from cqs.masks import KeyLengths, Random
from cqs.schedule import call_shape
from cqs.scores import ALiBi
from cqs.testing import assert_exact_gradients

pytestmark = pytest.mark.skipif(numba_modules.missing() is not None, reason="Numba is not installed")

RNG = np.random.default_rng(0)
TRAINED = {name: bias for name, bias in BIASES.items() if name != "ALiBi"} | {
    "one for all": lambda B, H, T, S: RNG.standard_normal((T, S), dtype=np.float32),
    "queries of heads": lambda B, H, T, S: RNG.standard_normal((H, T, 1), dtype=np.float32),
}


def gradients(arrays: list[np.ndarray], how: dict[str, Any], **options: Any) -> tuple[np.ndarray, Any]:
    """Return a gradient of the output, and the gradients that follow from it."""
    out, lse = cqs.attention(*arrays, **options, return_lse=True)
    dout = np.random.default_rng(1).standard_normal(out.shape).astype(out.dtype)
    return dout, cqs.attention_backward(dout, *arrays, out, lse, **options, **how)


def check(arrays: list[np.ndarray], how: dict[str, Any], **options: Any) -> Any:
    dout, found = gradients(arrays, how, **options)
    assert_exact_gradients(found, dout, *arrays, **options)
    return found


@pytest.fixture
def shared(monkeypatch: pytest.MonkeyPatch) -> list[bool]:
    """Whether the heads shared the call as short ones, for each call of a test."""
    answers: list[bool] = []
    computed, of_short_heads = short_heads._ShortHeads.computed, WeakValueDictionary[int, np.ndarray]()

    def noted(*args: Any) -> Any:
        dq = computed(*args)
        of_short_heads[id(dq)] = dq
        return dq

    def spy(*args: Any, **options: Any) -> Any:
        dq = short_heads.differentiate_together(*args, **options)
        answers.append(id(dq) in of_short_heads)
        return dq

    monkeypatch.setattr(short_heads._ShortHeads, "computed", noted)
    monkeypatch.setattr(per_head, "differentiate_together", spy)
    return answers


@pytest.mark.thinned(2)
@pytest.mark.parametrize("kind", MASKS)
@pytest.mark.parametrize(("T", "S", "workers"), [(1, 60, 1), (40, 40, 7), (150, 170, 1)])
def test_heads_with_masks_of_their_own_share_calls(kind: str, T: int, S: int, workers: int, shared: list[bool]) -> None:
    check(inputs(7, 4, 2, T, S), {"workers": workers}, mask=MASKS[kind](7, T, S))
    assert set(shared) == {True}


@pytest.mark.parametrize("bias", TRAINED)
@pytest.mark.parametrize("kind", [None, "dropout of padded texts", "arrays of both"])
@pytest.mark.parametrize("workers", [1, 3])
def test_gradients_of_biases_share_calls(bias: str, kind: str | None, workers: int, shared: list[bool]) -> None:
    options = {"bias": TRAINED[bias](5, 4, 45, 45), "mask": kind and MASKS[kind](5, 45, 45), "softcap": 4.0}
    check(inputs(5, 4, 2, 45, 45), {"workers": workers, "return_dbias": True}, **options)
    assert set(shared) == {True}


def test_a_call_of_the_loops_serves_many_heads(monkeypatch: pytest.MonkeyPatch) -> None:
    n_items, loop = [], numba.Call.loop
    monkeypatch.setattr(numba.Call, "loop", lambda *x, **options: n_items.append(len(x[1])) or loop(*x, **options))
    mask = KeyLengths(RNG.integers(1, 21, 32)) & Random(0.9)
    check(inputs(32, 6, 3, 20, 20), {"engine": LocalEngine(1)}, mask=mask, bias=ALiBi.standard(6))
    assert n_items == [32 * 6]


ALIGNED = [kind for kind in MASKS if kind != "documents"]  # under which biases may depend on distances


@given(data=st.data(), kind=st.sampled_from(ALIGNED), bias=st.sampled_from(list(TRAINED)), is_finite=st.booleans())
def test_bits_do_not_depend_on_threads(data: st.DataObject, kind: str, bias: str, is_finite: bool) -> None:
    B, T, S = (data.draw(st.integers(least, most)) for least, most in ((4, 9), (1, 70), (1, 70)))
    arrays = inputs(B, 4, data.draw(st.sampled_from([1, 2, 4])), T, S)
    options = {"mask": MASKS[kind](B, T, S), "bias": TRAINED[bias](B, 4, T, S)}
    if not is_finite:  # array code computes these heads, since their blocks read the hidden key
        options["mask"] &= (np.arange(S) != S // 2)[None]
        arrays[2][::2, 0, S // 2] = np.nan
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(call_shape, "SHARED_FLOPS", 0)
        patch.setattr(short_heads, "MOST_ITEMS", data.draw(st.sampled_from([7, 2048])))
        patch.setattr(short_heads, "MOST_WORK", data.draw(st.sampled_from([1, 1 << 33])))
        ways = [{"workers": 1, "engine": LocalEngine(n), "return_dbias": True} for n in (1, 2, 5)]
        bits = {tuple(x.tobytes() for x in gradients(arrays, how, **options)[1]) for how in ways}
    assert len(bits) == 1


@pytest.mark.parametrize("bias", TRAINED)
@pytest.mark.parametrize("are_short", [True, False])
def test_hidden_values_that_are_not_finite_spoil_no_gradient(
    bias: str, are_short: bool, shared: list[bool], monkeypatch: pytest.MonkeyPatch
) -> None:
    careful, differentiate = [], numba.differentiate
    monkeypatch.setattr(numba, "differentiate", lambda *x, **options: careful.append(1) or differentiate(*x, **options))
    monkeypatch.setattr(short_heads, "_MOST_SHORT_PAIRS", 30 * 40 * are_short)
    q, k, v = inputs(6, 4, 2, 30, 40)
    seen = RNG.random((6, 1, 30, 40)) < 0.7
    seen[..., 20] = False
    options = {"mask": seen, "bias": TRAINED[bias](6, 4, 30, 40)}
    spoilt = v.copy()
    spoilt[::2, 1, 20] = np.nan
    dout, found = gradients([q, k, spoilt], {"return_dbias": True}, **options)
    assert_exact_gradients(found, dout, q, k, v, **options)
    assert shared == [are_short]
    assert len(careful) == 3 * 2  # the query heads of the spoilt values, and no others


def test_entries_may_have_several_axes(shared: list[bool]) -> None:
    arrays = [x.reshape(2, 3, *x.shape[1:]) for x in inputs(6, 4, 2, 20, 25)]
    mask = KeyLengths([[5], [20]]) & Random(0.8)
    for shape in ((3, 1, 20, 25), (2, 1, 4, 1, 25)):
        check(arrays, {"return_dbias": True}, mask=mask, bias=RNG.standard_normal(shape, dtype=np.float32))
    assert shared == [True, True]


def test_long_heads_have_calls_of_their_own(shared: list[bool]) -> None:
    check(inputs(2, 2, 2, 1100, 1000), {}, mask=KeyLengths([700, 1000]) & Random(0.9))
    assert shared == [False]


@pytest.mark.usefixtures("arrays_become_tables")
def test_a_common_mask_that_needs_several_tables_leaves_out_no_rows() -> None:
    mask = RNG.random((900, 700)) < 0.5
    check(inputs(1, 4, 4, 900, 700), {"workers": 1}, mask=mask, bias=ALiBi.standard(4))
