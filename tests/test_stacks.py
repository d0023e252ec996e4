"""Array code computes short heads in stacks, even if each has its own mask and scores."""

import tracemalloc
from collections import Counter
from itertools import product
from typing import Any

import array_api_strict
import numpy as np
import pytest
from budgets import plans, tracing
from hypothesis import given
from hypothesis import strategies as st
from test_numba_entries import BIASES, MASKS, inputs

import cqs
from cqs.engines import LocalEngine
from cqs.kernels import numpy_threads
from cqs.kernels.hidden import hide
from cqs.kernels.recomputed_weights import Blocks
from cqs.kernels.stacked import StackRegions
from cqs.masks import Causal, KeyLengths
from cqs.schedule import HeadBlock, call_shape
from cqs.schedule.stacks import stack_cuts
from cqs.scores import ALiBi
from cqs.tangents import Direction, Point, output_tangents
from cqs.testing import assert_exact, assert_exact_gradients


def passes(arrays: list[Any], how: dict[str, Any], **options: Any) -> tuple[Any, Any, Any]:
    """Return output, log-sum-exp and gradients, all by array code. The output serves as its own gradient."""
    out, lse = cqs.attention(*arrays, kernel="numpy", return_lse=True, **how, **options)
    how = how | {"kernel": "blockwise", "return_dbias": not isinstance(options.get("bias"), ALiBi | None)}
    return out, lse, cqs.attention_backward(out, *arrays, out, lse, **how, **options)


def check(found: tuple[Any, Any, Any], arrays: list[Any], **options: Any) -> None:
    out, lse, gradients = found
    assert_exact(out, *arrays, lse=lse, **options)
    assert_exact_gradients(gradients, out, *arrays, **options)


@given(shape=st.lists(st.integers(0, 7), max_size=3), most=st.integers(1, 60))
def test_each_head_is_in_one_stack(shape: list[int], most: int) -> None:
    counts = np.zeros(shape, int)
    for stack in product(*stack_cuts(shape, most)):
        assert counts[stack].size <= most
        counts[stack] += 1
    assert (counts == 1).all()


@pytest.mark.parametrize("kind", MASKS)
@pytest.mark.parametrize(("T", "S", "workers"), [(1, 60, 1), (30, 30, 7), (140, 50, 1)])
@pytest.mark.lengthy_in_part
def test_heads_have_their_own_masks(kind: str, T: int, S: int, workers: int) -> None:
    arrays, mask = inputs(3, 4, 2, T, S), MASKS[kind](3, T, S)
    check(passes(arrays, {"workers": workers}, mask=mask), arrays, mask=mask)


@pytest.mark.parametrize("bias", BIASES)
@pytest.mark.parametrize("kind", [None, "lengths", "arrays of both"])
@pytest.mark.parametrize("workers", [1, 3])
def test_heads_have_their_own_biases(bias: str, kind: str | None, workers: int) -> None:
    arrays = inputs(3, 4, 2, 20, 20)
    options = {"bias": BIASES[bias](3, 4, 20, 20), "mask": kind and MASKS[kind](3, 20, 20), "softcap": 4.0}
    check(passes(arrays, {"workers": workers}, **options), arrays, **options)


def test_a_stack_of_a_task_is_found_among_the_heads_of_the_problem() -> None:
    seen = np.random.default_rng(0).random((3, 9, 8, 5, 6)) < 0.5
    region = cqs.kernels.Region.whole(5, 6, cqs.masks.Dense(seen))
    regions = StackRegions(region, HeadBlock((2, range(3, 9)), range(4, 8), range(2, 4)))
    found = regions.at((slice(1, 4), slice(1, 4, 2))).visible(range(5), [range(6)])
    np.testing.assert_array_equal(found, seen[2, 4:7, 5:8:2])


@pytest.mark.parametrize("workers", [1, 3])
def test_a_function_is_not_asked_about_padding_on_either_side(workers: int) -> None:
    arrays, starts, stops = inputs(3, 2, 1, 30, 30), [0, 12, 0], [30, 25, 0]
    mask, asked = KeyLengths(stops) & ~KeyLengths(starts), set()

    def score_mod(scores: Any, b: int, h: int, q_idx: Any, k_idx: Any) -> Any:
        asked.update((b, int(k)) for k in k_idx)
        return scores + (b + h) * k_idx / 32

    out = cqs.attention(
        *arrays, mask=mask, score_mod=score_mod, workers=workers, engine=LocalEngine(1),
        on_event=lambda event: asked.clear() if isinstance(event, cqs.events.TaskStarted) and event.task == 0 else None,
    )  # fmt: skip
    assert asked == {(b, k) for b in range(3) for k in range(starts[b], stops[b])}
    assert_exact(out, *arrays, mask=mask, score_mod=score_mod)


@pytest.mark.parametrize("poison", [np.nan, np.inf])
def test_padding_that_other_entries_see_has_no_effect(poison: float, monkeypatch: pytest.MonkeyPatch) -> None:
    arrays, lengths = inputs(4, 4, 2, 20, 20), np.array([20, 0, 7, 13])
    is_padding = np.arange(20)[:, None] >= lengths[:, None, None, None]
    options = {"mask": KeyLengths(lengths, lengths), "bias": BIASES["heads"](4, 4, 20, 20)}
    monkeypatch.delattr("cqs.kernels.numpy_unit._running_maximum")  # which would take several times as long
    found = passes([np.where(is_padding, poison, x) for x in arrays], {}, **options)
    np.testing.assert_equal(found, passes(arrays, {}, **options))


@pytest.mark.parametrize("factor", [100, np.nan])
@pytest.mark.parametrize("dtype", ["float32", "float64"])
def test_the_numbers_of_an_entry_do_not_change_the_bits_of_others(factor: float, dtype: str) -> None:
    arrays = inputs(4, 2, 2, 16, 16, dtype)
    before = passes(arrays, {}, is_causal=True)
    for x in arrays:
        x[0] *= factor
    after = passes(arrays, {}, is_causal=True)
    np.testing.assert_equal(*([x[1:] for x in (out, lse, *gradients)] for out, lse, gradients in (before, after)))


def test_tangents_and_maps_are_those_of_the_formula() -> None:
    (q, k, v), dots, bias = inputs(3, 4, 2, 9, 7, "float64"), inputs(3, 4, 2, 9, 7, "float64"), np.eye(4, 7)[:, None]
    seen = MASKS["arrays of both"](3, 9, 7).array | (np.arange(7) == 0)
    # a tiny imaginary step gives derivatives without cancellation
    q_moved, k_moved, v_moved = (x + 1e-20j * dot for x, dot in zip((q, k, v), dots, strict=True))
    weights = seen * np.exp(q_moved @ k_moved.repeat(2, axis=1).mT + bias)
    lse, options = np.log(weights.sum(axis=-1).real), {"mask": seen, "bias": bias, "scale": 1.0}
    weights /= weights.sum(axis=-1, keepdims=True)
    found = output_tangents(Point(q, k, v, lse, **options), Direction(*dots, None, None))
    np.testing.assert_allclose(found.out_dot, 1e20 * (weights @ v_moved.repeat(2, axis=1)).imag, atol=1e-12)
    np.testing.assert_allclose(
        cqs.attention_map(q, k, lse=lse, kernel="blockwise", **options), weights.real, atol=1e-12
    )


@pytest.mark.parametrize("shape", [(40, 300), (8, 1, 40, 300), (1, 1, 3)])
def test_hiding_keeps_all_other_scores(shape: tuple[int, ...]) -> None:
    rng = np.random.default_rng(0)
    scores, hidden = rng.choice([np.nan, np.inf, -np.inf, 1.5], (8, 2, *shape[-2:])), rng.random(shape) < 0.5
    expected = np.where(hidden, -np.inf, scores)
    with np.errstate(invalid="ignore"):
        hide(scores, hidden)
    np.testing.assert_array_equal(scores, expected)


def test_other_libraries_have_stacks() -> None:
    arrays, bias = inputs(3, 4, 2, 9, 9), BIASES["heads of entries"](1, 4, 9, 9)
    mask = KeyLengths([9, 2, 5])
    out, lse = cqs.attention(*arrays, mask=mask, bias=bias, return_lse=True)
    *given, of_library = map(array_api_strict.asarray, (out, *arrays, out, lse, bias))
    found = cqs.attention_backward(*given, mask=mask, bias=of_library, return_dbias=True)
    assert_exact_gradients(type(found)(*map(np.from_dlpack, found)), out, *arrays, mask=mask, bias=bias)


@pytest.mark.parametrize("bias", BIASES)
def test_bits_do_not_depend_on_threads(bias: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(call_shape, "SHARED_FLOPS", 0)
    monkeypatch.setattr("cqs.schedule.stacks.SHARED_FLOPS", 0)
    arrays = inputs(16, 4, 2, 20, 20)
    options = {"mask": MASKS["caches"](16, 20, 20), "bias": BIASES[bias](16, 4, 20, 20)}
    found = [passes(arrays, {"workers": 1, "engine": LocalEngine(n)}, **options) for n in (1, 3)]
    assert len({tuple(x.tobytes() for x in (out, lse, *gradients)) for out, lse, gradients in found}) == 1


def test_a_block_serves_many_heads_in_every_pass(monkeypatch: pytest.MonkeyPatch) -> None:
    n_blocks, weights, attend_unit = Counter[str](), Blocks.weights, numpy_threads.attend_unit
    monkeypatch.setattr(Blocks, "weights", lambda *x: n_blocks.update(["others"]) or weights(*x))
    monkeypatch.setattr(numpy_threads, "attend_unit", lambda *x: n_blocks.update(["forward"]) or attend_unit(*x))
    q, k, v = inputs(16, 4, 4, 10, 10)
    options = {"mask": Causal(range(16)), "bias": ALiBi.standard(4), "workers": 1}
    _, lse, _ = passes([q, k, v], {}, **options)
    output_tangents(Point(q, k, v, lse, **options), Direction(q, k, v, None, None))
    cqs.attention_map(q, k, lse=lse, kernel="blockwise", **options)
    assert n_blocks == {"forward": 1, "others": 3}


@pytest.mark.parametrize("kind", ["lengths", "arrays of both", "dropout"])
@pytest.mark.parametrize(("B", "T", "S"), [(100, 8, 8), (4, 180, 180), (20, 1, 300)])
@pytest.mark.lengthy_in_part
def test_no_more_is_held_than_projected(kind: str, B: int, T: int, S: int) -> None:
    arrays = inputs(B, 4, 4, T, S, "float64")
    arrays[2][::3, 0, S // 2] = np.inf
    options = {"mask": MASKS[kind](B, T, S), "engine": LocalEngine(1), "memory": "1 GiB"}
    plan = cqs.plan(*arrays, kernel="numpy", return_lse=True, **options)
    with tracing():
        out, lse = cqs.attention(*arrays, kernel="numpy", return_lse=True, **options)
        assert tracemalloc.get_traced_memory()[1] <= plan.projected_bytes
    with plans() as chosen, tracing():
        cqs.attention_backward(out, *arrays, out, lse, kernel="blockwise", **options)
        assert tracemalloc.get_traced_memory()[1] <= chosen[-1].projected_bytes()


@pytest.mark.parametrize(("B", "H", "T"), [(1, 1, 1), (1, 1, 37), (3, 2, 5)])
def test_fortran_order_gives_the_bits_that_copies_in_other_processes_give(B: int, H: int, T: int) -> None:
    arrays = list(np.random.default_rng(0).standard_normal((3, B, H, 37, 40), np.float32))
    arrays[0] = arrays[0][:, :, :T]

    def results(q: Any, k: Any, v: Any) -> list[Any]:
        _, lse, gradients = passes([q, k, v], {})
        tangents = output_tangents(Point(q, k, v, lse), Direction(q, k, v, None, None))
        return [gradients, tangents, *(cqs.attention_map(q, k, lse, kernel=name) for name in ("numba", "blockwise"))]

    np.testing.assert_equal(results(*map(np.asfortranarray, arrays)), results(*arrays))
