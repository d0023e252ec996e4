"""Neighborhoods in grids answer as their windows do when these are written out, and give exact attention."""

import json
import pickle
import tracemalloc
from functools import partial, reduce
from math import prod
from typing import Any

import numpy as np
import pytest
from budgets import MIB, tracing
from hypothesis import given
from hypothesis import strategies as st
from problems import ON_NUMPY
from test_lse_rounding import KERNELS

import cqs
from cqs.errors import BudgetError, OptionError, ShapeError
from cqs.masks import Causal, Coverage, Dense, Neighborhood, NoMask, SlidingWindow, mask_from_dict
from cqs.masks.algebra import outline_of
from cqs.masks.spans import cuts_of, pairs_of
from cqs.schedule.plan_cache import is_cacheable
from cqs.scores import Relative
from cqs.testing import assert_exact, assert_exact_gradients

VIDEO = Neighborhood((6, 18, 20), (3, 7, 9), is_causal=(True, False, False), n_before=30, n_after=3)
LARGE = {
    "image": Neighborhood((20, 110), (17, 5)),
    "dilated": Neighborhood((40, 50), 5, dilation=(2, 3), n_after=7),
    "video": VIDEO,
    "tiles": Neighborhood((8, 16, 16), (6, 12, 12), stride=(2, 4, 4), n_after=100),
    "frames": Neighborhood((7, 15, 20), (3, 15, 20), n_before=5),
    "columns": Neighborhood((30, 1, 70), (30, 1, 1), is_causal=True),
    "long": Neighborhood((2100,), 9, dilation=7),
}


def along(length: int, size: int, stride: int, dilation: int, is_causal: bool) -> np.ndarray:
    """Write out the windows of one axis, group by group."""
    seen = np.zeros((length, length), bool)
    for places in (list(range(residue, length, dilation)) for residue in range(dilation)):
        for first in range(0, len(places), stride):
            group = places[first : first + stride]
            if is_causal:
                window = places[: first + len(group)][-size:]
            else:
                middle = first + min(stride // 2, len(group) - 1)
                window = sorted(places, key=lambda x: (abs(x - places[middle]), x))[:size]
            for query in group:
                seen[query, [key for key in window if key <= query or not is_causal]] = True
    return seen


def written_out(mask: Any) -> np.ndarray:
    axes = map(along, mask.shape, mask.kernel_size, mask.stride, mask.dilation, mask.is_causal, strict=True)
    return np.pad(reduce(np.kron, axes), (mask.n_before, mask.n_after), constant_values=True)


@st.composite
def neighborhoods(draw: st.DrawFn) -> Neighborhood:
    axes = []
    for length in draw(st.lists(st.integers(1, 7), min_size=1, max_size=3)):
        dilation = draw(st.just(1) | st.integers(1, length))
        size = draw(st.just(length // dilation) | st.integers(1, length // dilation))
        axes.append((length, size, draw(st.integers(1, size)), dilation, draw(st.booleans())))
    return Neighborhood(*zip(*axes, strict=True), *(draw(st.sampled_from([0, 0, 1, 9])) for _ in "ba"))


@st.composite
def rectangles(draw: st.DrawFn) -> tuple[Neighborhood, range, range, np.ndarray]:
    """Draw a mask, rows, columns and their pairs. Tokens after the last see nothing, and are not seen."""
    seen = np.pad(written_out(mask := draw(neighborhoods())), (0, 2))
    ends = st.lists(st.integers(0, len(seen)), min_size=2, max_size=2).map(sorted) | st.just([0, len(seen) - 2])
    rows, cols = (range(*draw(ends)) for _ in "qk")
    return mask, rows, cols, seen[rows.start : rows.stop, cols.start : cols.stop]


@given(rectangles())
def test_pairs_and_counts_are_those_of_the_windows(drawn: Any) -> None:
    mask, rows, cols, seen = drawn
    assert np.array_equal(mask.visible(np.array(rows, int)[:, None], np.array(cols, int)), seen)
    assert np.array_equal(mask.block(rows, cols), seen)
    assert mask.count(rows, cols) == seen.sum()
    assert mask.classify(rows, cols) is Coverage.of(seen.sum(), seen.size)
    assert seen.sum(axis=1).max(initial=0) <= mask.most_seen


@given(rectangles())
def test_reach_outline_and_spans_have_every_visible_key(drawn: Any) -> None:
    mask, rows, cols, seen = drawn
    reached = [key for run in mask.reach(rows, cols) for key in run]
    assert reached == sorted(set(reached))
    assert set(np.flatnonzero(seen.any(axis=0)) + cols.start) <= set(reached) <= set(cols)
    outline = outline_of(mask)
    spans = outline.all_spans(np.array(rows, int), cols)
    assert spans.shape == (2, outline.most_spans, len(rows))
    assert (np.diff(cuts_of(spans, cols)) >= 0).all()
    assert (pairs_of(spans, cols) == seen if mask.has_edges else pairs_of(spans, cols) >= seen).all()


@pytest.mark.parametrize("name", LARGE)
def test_many_rows_are_counted_and_reach_few_keys(name: str) -> None:
    seen = written_out(mask := LARGE[name])
    for rows, cols in (range(40, 1990), range(333, 1777)), (range(1000, 1032), range(len(seen))):
        pairs = seen[rows.start : rows.stop, cols.start : cols.stop]
        assert mask.count(rows, cols) == pairs.sum()
        assert pairs.any(axis=0).sum() <= sum(map(len, mask.reach(rows, cols))) <= 1.5 * pairs.any(axis=0).sum()


@pytest.mark.parametrize(
    ("options", "starts"),
    [
        ({"kernel_size": 3}, [0, 0, 1, 2, 3, 4, 5, 5]),
        ({"kernel_size": 4}, [0, 0, 0, 1, 2, 3, 4, 4]),
        ({"kernel_size": 3, "stride": 2}, [0, 0, 2, 2, 4, 4, 5, 5]),
        ({"kernel_size": 4, "stride": 4}, [0, 0, 0, 0, 4, 4, 4, 4]),
        ({"kernel_size": 3, "dilation": 2}, [0, 1, 0, 1, 2, 3, 2, 3]),
        ({"kernel_size": 3, "stride": 2, "is_causal": True}, [0, 0, 1, 1, 3, 3, 5, 5]),
    ],
)
def test_windows_begin_where_those_of_natten_do(options: dict[str, Any], starts: list[int]) -> None:
    assert Neighborhood((8,), **options).block(range(8), range(8)).argmax(axis=1).tolist() == starts


def test_causal_frames_sliding_tiles_and_separate_windows() -> None:
    shape, tile, tokens = (8, 16, 20), (2, 4, 4), range(8 * 16 * 20)
    places = np.indices(shape).reshape(3, -1, 1)
    tiles = (places // np.reshape(tile, (3, 1, 1))).astype(np.int8)
    middles = tiles.clip(1, tiles.max(axis=1, keepdims=True) - 1)
    for mask, seen in (
        (Neighborhood(shape, shape, is_causal=(True, False, False)), places[0] >= places[0].T),
        (Neighborhood(shape, (6, 12, 12), tile), (abs(middles - tiles.mT) <= 1).all(axis=0)),
        (Neighborhood(shape, tile, tile), (tiles == tiles.mT).all(axis=0)),
    ):
        assert np.array_equal(mask.block(tokens, tokens), seen)


def assert_both_passes(mask: Any, seen: np.ndarray, kernel: str = "auto", **options: Any) -> None:
    rng = np.random.default_rng(0)
    dout, q, k, v = (rng.standard_normal((heads, len(seen), 8), np.float32) for heads in (2, 2, 1, 1))
    out, lse = cqs.attention(q, k, v, mask=mask, kernel=kernel, return_lse=True, **options)
    assert_exact(out, q, k, v, mask=seen, lse=lse)
    if kernel in ("auto", *KERNELS):
        gradients = cqs.attention_backward(dout, q, k, v, out, lse, mask=mask, kernel=kernel, **options)
        assert_exact_gradients(gradients, dout, q, k, v, mask=seen)


@given(mask=neighborhoods(), kernel=st.sampled_from(ON_NUMPY), workers=st.sampled_from([1, 3, 7]), data=st.data())
def test_combinations_are_exact_in_every_kernel(mask: Any, kernel: str, workers: int, data: st.DataObject) -> None:
    n = len(seen := written_out(mask))
    of_keys = Dense(np.arange(n)[None] % 5 != 1)
    other = data.draw(st.sampled_from([NoMask(), Causal(), ~SlidingWindow(1), of_keys]))
    pairs = other.bind((), 1, n, n).at((0,)).block(range(n), range(n))
    mask, seen = (mask & other, seen & pairs) if data.draw(st.booleans()) else (mask | ~other, seen | ~pairs)
    assert_both_passes(mask, seen, kernel, workers=workers)


@pytest.mark.lengthy_in_part
@pytest.mark.parametrize("name", LARGE)
@pytest.mark.parametrize("options", [{}, {"workers": 7}, {"kernel": "numpy"}], ids=str)
def test_larger_grids_are_exact(options: dict[str, Any], name: str) -> None:
    assert_both_passes(LARGE[name], written_out(LARGE[name]), **options)


@pytest.mark.lengthy_in_part
@pytest.mark.parametrize("name", LARGE)
@pytest.mark.parametrize("is_backward", [False, True])
def test_a_small_budget_holds(is_backward: bool, name: str) -> None:
    mask = LARGE[name]
    x = np.ones((2, mask.n_before + prod(mask.shape) + mask.n_after, 8), np.float32)
    call = partial(cqs.attention, x, x, x, mask=mask, return_lse=True)
    call = partial(cqs.attention_backward, x, x, x, x, *call(), mask=mask) if is_backward else call
    call()  # loads compiled code
    with pytest.raises(BudgetError) as refusal:
        call(memory=1)
    with tracing():
        call(memory=(memory := refusal.value.least_bytes + MIB))
        assert tracemalloc.get_traced_memory()[1] <= memory


def test_plans_of_a_long_video_leave_out_far_frames() -> None:
    mask, shape = Neighborhood((300, 30, 50), (5, 11, 11)), (1, 450_000, 64)
    problem = cqs.plan(shape, shape, shape, mask=mask, workers=1).problem
    assert problem.n_pairs == 450_000 * 5 * 11 * 11
    assert problem.most_flops == problem.flops_without_mask * 5 // 300


@pytest.mark.parametrize(
    ("shape", "size", "most_spans"),
    [
        ((64, 32, 32), (64, 1, 1), 64),
        ((128, 128), 31, 31),
        ((16, 32, 32), (3, 5, 5), 15),
        ((16, 32, 32), (9, 15, 15), 0),
        ((16, 32, 32), (9, 32, 32), 1),
        ((600, 100), (600, 1), 0),
    ],
)
def test_lines_are_spans_if_they_are_few_or_far_apart(shape: tuple[int, ...], size: Any, most_spans: int) -> None:
    assert Neighborhood(shape, size).most_spans == most_spans


@pytest.mark.parametrize("width", [3, 100])
def test_the_reach_of_very_many_lines_takes_little_memory(width: int) -> None:
    mask = Neighborhood((300, 300, width), (300, 300, 1))
    with tracing():
        assert mask.reach(range(1000), range(5000))
        assert tracemalloc.get_traced_memory()[1] < MIB // 4


def test_a_mask_without_edges_keeps_its_plan_and_ignores_axes_of_length_one() -> None:
    x = np.ones((1, 400, 4))
    mask = Neighborhood(np.array([1, 40, 10]), (1, 3, 3), dilation=(1, 1, 2)) & Causal()
    problem = cqs.plan(x, x, x, mask=mask).problem
    assert is_cacheable(mask)
    assert 10 * problem.most_flops < problem.flops_without_mask


def test_a_relative_bias_by_rows_and_columns() -> None:
    (height, width), size, rng = (9, 11), 5, np.random.default_rng(0)
    mask, (y, x) = Neighborhood((height, width), size), np.divmod(np.arange(99), width)
    weights, offsets, table = rng.standard_normal((9, 9)), np.arange(-4, 5), np.zeros(2 * 99 - 1)
    table[offsets[:, None] * width + offsets + 98] = weights
    bias = weights[(y - y[:, None]).clip(-4, 4) + 4, (x - x[:, None]).clip(-4, 4) + 4]
    q, k, v = rng.standard_normal((3, 1, 99, 8))
    assert_exact(cqs.attention(q, k, v, mask=mask, bias=Relative(table)), q, k, v, mask=written_out(mask), bias=bias)


@given(neighborhoods())
def test_it_is_a_value(mask: Neighborhood) -> None:
    copies = mask_from_dict(json.loads(json.dumps(mask.to_dict()))), pickle.loads(pickle.dumps(mask))
    assert len({(x, repr(x), x.count(range(9), range(9))) for x in (mask, *copies)}) == 1


@pytest.mark.lengthy
def test_a_compiled_layer_makes_the_mask_from_its_shapes() -> None:
    torch = pytest.importorskip("torch")

    def layer(x: Any) -> Any:
        tokens = x.flatten(1, 2)
        return cqs.autograd.attention(tokens, tokens, tokens, mask=Neighborhood(x.shape[1:3], 3, dilation=(1, 2)))

    compiled = torch.compile(layer, backend="aot_eager", fullgraph=True)
    for shape in (2, 5, 6, 4), (2, 7, 9, 4):
        x = torch.randn(shape, requires_grad=True)
        torch.testing.assert_close(*(torch.autograd.grad(f(x).square().sum(), x) for f in (compiled, layer)))


def test_jax_traces_it() -> None:
    jax = pytest.importorskip("jax")
    x, mask = np.random.default_rng(0).standard_normal((2, 32, 4), np.float32), Neighborhood((5, 6), 3, n_after=2)
    out = jax.jit(lambda x: cqs.jax.attention(x, x, x, mask=mask))(x)
    assert_exact(np.asarray(out), x, x, x, mask=written_out(mask))
    with pytest.raises(cqs.CQSError, match="`n_after` must"):
        jax.jit(lambda x, n: cqs.jax.attention(x, x, x, mask=Neighborhood((5, 6), 3, n_after=n)))(x, 2)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ((64, 3), "`shape` must be the lengths of the axes of the grid, got 64; as in `.height, width.`"),
        (((), 3), "`shape` must be the lengths"),
        (((8, 0), 1), "`shape` must be .* at least 1"),
        (((8, 8), (3, 3, 3)), "`kernel_size` must have a value for each of the 2 axes"),
        (((8, 8), 2.5), "`kernel_size` must be a whole number"),
        (((8, 8), 3, 1, 3), r"`kernel_size` must fit in `shape` \(8, 8\) .*got 3 x 3"),
        (((8, 8), 3, 4), "`stride` must be at most `kernel_size`"),
        (((8, 8), 3, 1, 1, "yes"), "`is_causal` must be True or False"),
        (((8, 8), 3, 1, 1, False, -1), "`n_before` must be .* at least 0"),
    ],
)
def test_bad_arguments_are_refused(arguments: tuple[Any, ...], message: str) -> None:
    with pytest.raises(OptionError, match=message):
        Neighborhood(*arguments)


@pytest.mark.parametrize(("T", "S"), [(64, 64), (66, 64), (67, 67)])
def test_other_numbers_of_tokens_are_refused(T: int, S: int) -> None:
    with pytest.raises(ShapeError, match=rf"keys, {T} and {S}, got 66 \(2 \+ 8 x 8 \+ 0\); flatten the grid"):
        cqs.plan((1, T, 4), (1, S, 4), (1, S, 4), mask=Neighborhood((8, 8), 3, n_before=2))
