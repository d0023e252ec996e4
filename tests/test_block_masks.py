"""Block-sparse masks see what their layout says, for any sizes, and are computed in its blocks."""

import pickle
from operator import and_, or_
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest
from budgets import Call, measured
from hypothesis import given
from hypothesis import strategies as st
from kernel_calls import arrays_of
from problems import ON_NUMPY

import cqs
from cqs.errors import CQSError, DTypeError, OptionError, ShapeError
from cqs.kernels import KERNELS, Region
from cqs.kernels.blocks import row_blocks
from cqs.kernels.numba.heights import least_rows
from cqs.kernels.numba.steps import tables_of_steps
from cqs.masks import Blocks, Causal, Documents, KeyLengths, Mask, NoMask, Ranges, Sinks, SlidingWindow
from cqs.scores import ALiBi
from cqs.testing import assert_exact, assert_exact_gradients

BATCH, H, T, S = (2,), 4, 75, 100


def random_layout(seed: int, size: tuple[int, int], lead: tuple[int, ...] = (*BATCH, H)) -> np.ndarray:
    rng = np.random.default_rng(seed)
    return rng.random((*lead, -(-T // size[0]), -(-S // size[1]))) < 0.3


def dense(layout: np.ndarray, size: tuple[int, int]) -> np.ndarray:
    """Return what each query sees, `(..., T, S)`."""
    return np.repeat(np.repeat(layout, size[0], axis=-2), size[1], axis=-1)[..., :T, :S]


seeds = st.integers(0, 2**32 - 1)
sizes = st.tuples(st.integers(1, 80), st.integers(1, 110))
leads = st.sampled_from([(), (H,), (1,), (*BATCH, 1), (*BATCH, H)])


@given(seed=seeds, size=sizes, lead=leads)
def test_queries_see_the_blocks_of_the_layout(seed: int, size: tuple[int, int], lead: tuple[int, ...]) -> None:
    layout = random_layout(seed, size, lead)
    mask, expected = Blocks(layout, size).bind(BATCH, H, T, S), dense(layout, size)
    assert mask.count(range(T), range(S)) == expected.sum()
    expected = np.broadcast_to(expected, (*BATCH, H, T, S))
    for index in np.ndindex(*BATCH, H):
        assert np.array_equal(mask.at(index).block(range(T), range(S)), expected[index])
        with patch("cqs.masks.blocks._FEW_TURNS", S):  # or a layout that is evaluated would not look for them
            edges = Blocks(mask.at(index).arrays[0], size).edges(np.arange(T))
        for row, own in zip(expected[index], edges, strict=True):
            assert set(np.flatnonzero(row[1:] != row[:-1]) + 1) <= set(own.tolist())


@pytest.mark.parametrize("kernel", ON_NUMPY)
@pytest.mark.parametrize("size", [(16, 16), (20, 7), (1, 32), (90, 120)])
def test_attention_agrees_with_torch_under_the_array_of_all_pairs(kernel: str, size: tuple[int, int]) -> None:
    torch = pytest.importorskip("torch")
    layout = random_layout(0, size)
    seen = dense(layout, size) & np.tri(T, S, dtype=bool)
    rng = np.random.default_rng(1)
    q, k, v = (rng.standard_normal((*BATCH, H, n, 8)) for n in (T, S, S))
    tensors = map(torch.from_numpy, (q, k, v, seen))
    expected = torch.nn.functional.scaled_dot_product_attention(*tensors).numpy()
    sighted = seen.any(axis=-1)
    for workers in (1, 7):
        out = cqs.attention(q, k, v, mask=Blocks(layout, size) & Causal(), workers=workers, kernel=kernel)
        np.testing.assert_allclose(out[sighted], expected[sighted], rtol=1e-9, atol=1e-12)
        assert not out[~sighted].any()


@pytest.mark.lengthy
@pytest.mark.thinned(2)
@pytest.mark.parametrize("kernel", ON_NUMPY)
@pytest.mark.parametrize("strategy", ["cqs", "tiles"])
def test_large_blocks_are_exact_in_float32_for_any_number_of_workers(kernel: str, strategy: str) -> None:
    rng = np.random.default_rng(0)
    q, k, v = (rng.standard_normal((heads, 700, 8), dtype=np.float32) for heads in (4, 2, 2))
    for layout in (rng.random((4, 11, 11)) < 0.3, rng.random((11, 11)) < 0.3):
        for mask in (Blocks(layout, 64) & Causal(), ~Blocks(layout, 64), Blocks(layout, 64) | SlidingWindow(9)):
            for workers in (1, 5):
                chosen = {"mask": mask, "workers": workers, "strategy": strategy, "kernel": kernel}
                out, lse = cqs.attention(q, k, v, return_lse=True, **chosen)
                assert_exact(out, q, k, v, mask=mask, lse=lse)


@pytest.mark.parametrize(
    ("mask", "is_fast"),
    [
        (Blocks(np.eye(8, dtype=bool), 50), True),
        (Blocks(np.eye(8, dtype=bool), 50) & Causal(), True),
        (Blocks(np.eye(8, dtype=bool), 50) & Causal() & ~Blocks(np.eye(4, dtype=bool), 100), True),
        (Blocks(np.eye(8, dtype=bool), 50) | Causal(), True),
        ((Blocks(np.eye(8, dtype=bool), 50) | SlidingWindow(70, 70)) & Causal(), True),
        (Blocks(np.eye(8, dtype=bool), 50) | Documents([200, 200]) | Sinks(20), True),
        (Blocks(np.eye(8, dtype=bool), 50) | Documents([200, 200]) | Sinks(20) | Sinks(9) | Sinks(8) | Sinks(7), True),
        (Causal(), False),
    ],
    ids=str,
)
def test_rows_are_cut_where_blocks_end_and_their_table_has_only_visible_keys(mask: Mask, is_fast: bool) -> None:
    region = Region((range(30, 400),), (range(10, 400),), mask)
    blocks = row_blocks(region, 512, 512)
    assert [rows.start for rows in blocks] == ([0, *range(20, 370, 50)] if mask.query_step else [0])
    tables = tables_of_steps(region, [390], blocks, 10**6, 1000)
    assert (tables is not None) == is_fast
    for table in tables or ():
        assert table.bounds.nbytes <= 1000
        for first, stop, piece, end in table.blocks.tolist():
            seen = mask.block(range(30 + first, 30 + stop), range(10, 400)).any(axis=0)
            assert table.pieces[piece:end, 2].sum() == seen.sum()


@pytest.mark.parametrize("kernel", ["numba", "numpy"])
def test_gradients_and_attention_maps_are_exact(kernel: str) -> None:
    rng = np.random.default_rng(0)
    q, k, v, dout = rng.standard_normal((4, 2, 300, 8), dtype=np.float32)
    mask = Blocks(rng.random((2, 5, 5)) < 0.5, 64) & Causal()
    out, lse = cqs.attention(q, k, v, mask=mask, return_lse=True, kernel=kernel)
    found = cqs.attention_backward(dout, q, k, v, out, lse, mask=mask, workers=3)
    assert_exact_gradients(found, dout, q, k, v, mask=mask)
    scores = np.where([mask.at((h,)).block(range(300), range(300)) for h in (0, 1)], q @ k.mT / np.sqrt(8), -np.inf)
    weights = np.exp(scores - np.where(np.isfinite(lse), lse, 0)[..., None])
    np.testing.assert_allclose(cqs.attention_map(q, k, lse, rows=300, columns=300, mask=mask), weights, atol=1e-5)


def test_loads_are_even_and_count_the_visible_pairs() -> None:
    layout = np.random.default_rng(0).random((4, 40, 40)) < 0.2
    plan = cqs.plan(*[(4, 2560, 8)] * 3, mask=Blocks(layout, 64), workers=7)
    assert sum(plan.loads()) == plan.problem.n_pairs == layout.sum() * 64**2
    assert max(plan.loads()) <= 1.05 * plan.problem.n_pairs / 7


@pytest.mark.thinned(2)
@pytest.mark.parametrize(("size", "window"), [(1, 0), (64, 0), (64, 300)])
@pytest.mark.parametrize("kernel", ["numba", "numpy"])
def test_a_memory_budget_holds(kernel: str, size: int, window: int, tmp_path: Path) -> None:
    n = 2048
    mask = Blocks(np.random.default_rng(0).random((n // size, 64)) < 0.1, (size, n // 64)) & Causal()
    options = {"mask": mask | SlidingWindow(window) if window else mask, "memory": "16 MiB", "kernel": kernel}
    plan, peak = measured(Call(((2, n, 32),) * 3, "float32", False, "file", options), tmp_path)
    assert peak <= plan.projected_bytes <= 16 << 20


@pytest.mark.lengthy
@pytest.mark.parametrize("join", [and_, or_])
def test_a_memory_budget_holds_if_rows_see_other_parts_of_many_small_blocks(join: Any, tmp_path: Path) -> None:
    rng, n_queries, n_keys = np.random.default_rng(0), 128, 1 << 15
    starts = rng.integers(0, n_keys // 2, n_queries)
    mask = join(Blocks(rng.random((1, n_keys)) < 0.5, (256, 1)), Ranges(starts, starts + n_keys // 2))
    shapes = (1, n_queries, 8), (1, n_keys, 8), (1, n_keys, 8)
    plan, peak = measured(Call(shapes, "float32", False, "file", {"mask": mask, "memory": "16 MiB"}), tmp_path)
    assert peak <= plan.projected_bytes


def test_blocks_with_many_bounds_are_exact_in_several_tables(monkeypatch: pytest.MonkeyPatch) -> None:
    pytest.importorskip("numba")
    rng, n_tables = np.random.default_rng(0), []

    def counted(*arguments: Any) -> Any:
        tables = list(tables_of_steps(*arguments) or ())
        n_tables.append(len(tables))
        return iter(tables) if tables else None

    monkeypatch.setattr("cqs.kernels.numba.seen.tables_of_steps", counted)
    q, k, v = rng.standard_normal((3, 1, 2048, 8), dtype=np.float32)
    starts = rng.integers(0, 400, 2048)
    mask = Blocks(rng.random((32, 1024)) < 0.3, (64, 2)) | Ranges(starts, starts + 400)
    assert_exact(cqs.attention(q, k, v, mask=mask), q, k, v, mask=mask)
    assert max(n_tables) > 1


def test_small_blocks_of_rows_are_joined_if_they_cannot_be_analysed_together() -> None:
    blocks, window = Blocks(np.eye(8, dtype=bool), 8), SlidingWindow(9)
    masks = blocks & window, blocks | window, blocks | window | Sinks(2), blocks & window | Sinks(2)
    masks += blocks & (window | Sinks(2)), ~(blocks | window), blocks & window | ~blocks & Sinks(2)
    assert [least_rows(Region.whole(64, 64, mask)) for mask in masks] == [1, 1, 1, 1, 1, 1, 64]


def test_single_rows_are_joined_if_they_share_many_keys() -> None:
    chance, window = np.random.default_rng(0).random((4096, 64)), SlidingWindow(30)
    few, many = (Blocks(chance < share, (1, 64)) for share in (0.03, 0.7))
    masks = few | window, few | Causal(), many | window, many & (window | Sinks(2))
    assert [least_rows(Region.whole(4096, 4096, mask)) for mask in masks] == [1, 64, 64, 64]


def test_a_job_resumes_with_the_same_layout_only(tmp_path: Path) -> None:
    x = np.random.default_rng(0).standard_normal((1, 60, 4), dtype=np.float32)
    layout = np.eye(6, dtype=bool)
    first = cqs.attention(x, x, x, mask=Blocks(layout, 10), job=tmp_path / "job")
    assert np.array_equal(cqs.attention(x, x, x, mask=Blocks(layout.copy(), 10), job=tmp_path / "job"), first)
    for other in (Blocks(~layout, 10), Blocks(layout, (10, 11))):
        with pytest.raises(CQSError):
            cqs.attention(x, x, x, mask=other, job=tmp_path / "job")


def test_a_mask_keeps_its_own_layout_and_can_be_pickled() -> None:
    layout = np.eye(3, dtype=bool)
    mask = Blocks(layout, 2)
    layout[:] = True
    for own in (mask, pickle.loads(pickle.dumps(mask))):
        assert own.count(range(6), range(6)) == 12
    assert str(mask) == "Blocks(<bool array of shape (3, 3)>, size=(2, 2))"
    assert (mask.query_step, (mask & Blocks(layout, 3)).query_step, NoMask().query_step) == (2, 1, 0)


@pytest.mark.parametrize(
    ("make", "error", "message"),
    [
        (lambda: Blocks(np.eye(3), 2), DTypeError, "`layout` must be of type bool, got float64;"),
        (lambda: Blocks(np.ones(3, bool), 2), ShapeError, r"`layout` must have the form .*, got shape \(3,\);"),
        (lambda: Blocks(np.eye(3, dtype=bool), 0), OptionError, "`size` must be a whole number of at least 1, got 0;"),
        (lambda: Blocks(np.eye(3, dtype=bool), (2, 2.5)), OptionError, "`size` must be a whole number .*, got 2.5;"),
        (lambda: Blocks(np.eye(3, dtype=bool), (1, 2, 3)), OptionError, r"`size` must be one number, .*, got \(1, 2"),
        (lambda: Blocks(np.eye(3, dtype=bool), 4), ShapeError, r"= \(2, 2, 2\), got shape \(3, 3\); a last block"),
        (lambda: Blocks(np.ones((3, 2, 2), bool), 4), ShapeError, r"`layout` must broadcast to .*got shape \(3, 2, 2"),
        (lambda: Blocks(np.ones((1, 1, 2, 2), bool), 4), ShapeError, "`layout` must broadcast to"),
    ],
    ids=range(8),
)
def test_layouts_that_do_not_fit_are_refused(make: Any, error: type[CQSError], message: str) -> None:
    with pytest.raises(error, match=message):
        cqs.plan(*[(2, 8, 4)] * 3, mask=make())


def test_batch_entries_with_padding_are_combined_with_blocks() -> None:
    rng = np.random.default_rng(0)
    q, k, v = rng.standard_normal((3, 2, 2, 130, 8), dtype=np.float32)
    mask = Blocks(rng.random((2, 1, 5, 5)) < 0.5, 30) & KeyLengths([100, 17]) & Causal([0, 5])
    assert_exact(cqs.attention(q, k, v, mask=mask), q, k, v, mask=mask)


@pytest.mark.parametrize("kernel", ON_NUMPY)
@pytest.mark.parametrize("workers", [1, 7])
@pytest.mark.parametrize("lead", [(), (2,)])
@pytest.mark.lengthy_in_part
def test_small_blocks_that_alternate_often_are_evaluated(lead: tuple[int, ...], workers: int, kernel: str) -> None:
    rng, n = np.random.default_rng(0), 400
    q, k, v, dout = rng.standard_normal((4, 2, n, 8), dtype=np.float32)
    layout = rng.random((*lead, n // 2, n)) < 0.5
    ragged, band = Blocks(layout, (2, 1)), Blocks(np.tri(n, dtype=bool), 1)
    assert (ragged.has_edges, band.has_edges) == (False, True)
    for mask, array in ((ragged, layout.repeat(2, -2)), (~ragged & band, np.tril(~layout.repeat(2, -2)))):
        out, lse = cqs.attention(q, k, v, mask=mask, workers=workers, kernel=kernel, return_lse=True)
        assert_exact(out, q, k, v, mask=array, lse=lse)
        gradients = cqs.attention_backward(dout, q, k, v, out, lse, mask=mask, workers=workers)
        assert_exact_gradients(gradients, dout, q, k, v, mask=array)


@pytest.mark.parametrize(
    "region",
    [
        Region((range(40),), (range(20, 40), range(20)), Blocks(np.eye(4, dtype=bool), 10)),
        Region((range(4), range(4, 8)), (range(4), range(4, 8)), Blocks(np.ones((1, 1), bool), 8), frozenset({(0, 1)})),
    ],
    ids=["keys out of order", "strips in one block"],
)
def test_regions_that_have_no_table_of_steps_are_exact(region: Region) -> None:
    pytest.importorskip("numba")
    q, chunks = arrays_of(region, 1, 1, "float64")
    found, wanted = (KERNELS[name].attend(q, chunks, scale=0.5, region=region) for name in ("numba", "reference"))
    np.testing.assert_allclose(found.out, wanted.out, atol=1e-12)


@pytest.mark.parametrize("workers", [1, 7])
def test_blocks_are_combined_with_windows_other_blocks_and_biases(workers: int) -> None:
    rng = np.random.default_rng(0)
    q, k, v = rng.standard_normal((3, 1, 320, 8), dtype=np.float32)
    one, other = (Blocks(rng.random((n, n)) < 0.7, 320 // n) for n in (10, 5))
    for mask in (one & SlidingWindow(100), one & (other & Causal())):
        options: dict[str, Any] = {"mask": mask, "bias": ALiBi([0.05])}
        assert_exact(cqs.attention(q, k, v, workers=workers, **options), q, k, v, **options)


def test_a_block_is_reached_beyond_those_that_are_looked_at_together() -> None:
    mask = Blocks(np.arange(70_000)[None] == 69_000, 1)
    assert mask.reach(range(1), range(70_000)) == (range(69_000, 69_001),)


@pytest.mark.filterwarnings("ignore:the matrix subclass:PendingDeprecationWarning")
def test_a_matrix_as_from_todense_of_scipy_is_like_any_array() -> None:
    q, k, v = (np.random.default_rng(n).standard_normal((H, n, 8), dtype=np.float32) for n in (T, S, S))
    layout, padding = random_layout(0, (8, 8), ()), np.arange(S)[None] < 60
    for mask, plain in ((Blocks(np.matrix(layout), 8), Blocks(layout, 8)), (np.matrix(padding), padding)):
        assert_exact(cqs.attention(q, k, v, mask=mask), q, k, v, mask=plain)
