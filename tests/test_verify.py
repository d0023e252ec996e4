"""Checking rows of an output: no false alarms, every error found, in bounded memory."""

import tracemalloc
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from allocations import traced
from hypothesis import assume, given, settings
from hypothesis import strategies as st
from ml_dtypes import bfloat16
from problems import Problem, problems

import cqs
import cqs.oracle.forward
import cqs.verify.sample
from cqs.errors import DTypeError, OptionError, ShapeError, SourceError
from cqs.masks import Causal, Dense, Documents, KeyLengths, Mask, NoMask, PrefixLM, SlidingWindow
from cqs.scores import ALiBi, Relative
from cqs.testing import reference_attention
from cqs.verify import verify_rows
from cqs.verify.critical_rows import border_rows, edge_rows


@settings(derandomize=True)
@given(problems(scales=(1.0,), value_magnitudes=(1e-3, 1.0)), st.sampled_from([64, None]), st.integers(0, 1000))
def test_verify_rows_has_no_false_alarms(problem: Problem, n_rows: int | None, seed: int) -> None:
    out = cqs.attention(problem.q, problem.k, problem.v, **problem.options, workers=problem.workers)
    assume(out.size >= 64)  # with few numbers, the error of the plain formula is mostly chance
    found = verify_rows(out, problem.q, problem.k, problem.v, **problem.options, n_rows=n_rows, seed=seed)
    assert found.passed, found


@pytest.mark.parametrize("is_causal", [False, True])
def test_verify_rows_finds_the_error_that_float64_finds(monkeypatch: pytest.MonkeyPatch, is_causal: bool) -> None:
    monkeypatch.setattr(cqs.oracle.forward, "_AREA", 1000)  # many blocks of keys
    monkeypatch.setattr(cqs.verify.sample, "_MOST_ROWS", 30)
    rng = np.random.default_rng(1)
    q, k = (rng.standard_normal((2, n, 50, 8), dtype=np.float32) for n in (6, 3))
    out = cqs.attention(q, k, k, is_causal=is_causal)
    exact, _ = reference_attention(q, k, k, scale=8**-0.5, mask=cqs.masks.Causal() if is_causal else None)
    found = verify_rows(out, q, k, k, is_causal=is_causal, n_rows=None)
    assert found.n_rows == 2 * 6 * 50
    assert found.error == pytest.approx(abs(out - exact).max(), rel=1e-6)
    assert abs(out - exact)[found.worst] == pytest.approx(found.error, rel=1e-6)


def test_verify_rows_expects_infinities_and_nan_where_float64_has_them() -> None:
    q = np.random.default_rng(2).standard_normal((1, 20, 4))
    v = q.copy()
    v[0, 3, 1], v[0, 4, 2] = np.inf, np.nan
    out = cqs.attention(q, q, v)
    assert not np.isfinite(out[..., 1:3]).any()
    assert verify_rows(out, q, q, v).passed
    out[0, 7, 2] = 1
    assert verify_rows(out, q, q, v).n_broken == 1


def test_verify_rows_memory_does_not_grow_with_the_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cqs.oracle.forward, "_AREA", 1 << 16)  # blocks of 512 KiB in float64
    k = np.random.default_rng(3).standard_normal((1, 100_000, 4), dtype=np.float32)
    q = k[:, :100]
    out = cqs.attention(q, k, k)
    with traced():
        assert verify_rows(out, q, k, k).passed  # all scores of 64 rows would take 49 MiB
        assert tracemalloc.get_traced_memory()[1] < 4 << 20


# rows where errors are likely


@pytest.mark.parametrize("strategy", ["cqs", "tiles", "ring"])
@pytest.mark.parametrize("W", [2, 7, 13, 31])
def test_one_wrong_row_at_any_border_of_groups_is_found(strategy: str, W: int) -> None:
    q = np.random.default_rng(4).standard_normal((1, 200, 8), dtype=np.float32)
    plan = cqs.plan(q, q, q, workers=W, strategy=strategy)
    starts = {strip.query.start for task in plan.tasks() for strip in task.strips} - {0}
    out = cqs.attention(q, q, q, workers=W, strategy=strategy)
    assert starts or (strategy, W) == ("tiles", 2)  # a single row of tiles has no border
    for start in starts:
        for row in (start - 1, start):
            wrong = out.copy()
            wrong[0, row, 2] += 1e-4
            assert verify_rows(wrong, q, q, q, n_rows=2, plan=plan).worst == (0, row, 2)
            if strategy != "tiles":
                assert not verify_rows(wrong, q, q, q, n_rows=2, workers=W).passed


def test_borders_of_kernel_calls_are_checked_too() -> None:
    plan = cqs.plan(*[(1, 1000, 8)] * 3, strategy="tiles", workers=1)
    grain = cqs.schedule.Grain(row_groups=1, rows=300, keys=300)
    streamed = cqs.Plan(plan.problem, "tiles", 1, None, grain, plan.setting)
    assert border_rows(1000, plan=streamed).tolist() == [249, 250, 499, 500, 749, 750]


def test_of_very_many_borders_some_are_checked() -> None:
    rows = border_rows(10**9, workers=10**6)
    assert 100 < len(rows) <= 128
    assert len(border_rows(10**6, plan=cqs.plan(*[(1, 10**6, 8)] * 3, workers=10**5, strategy="tiles"))) <= 128
    assert border_rows(10, workers=1).tolist() == border_rows(0, workers=7).tolist() == []


@pytest.mark.parametrize(
    ("mask", "expected"),
    [
        (NoMask(), set()),
        (Causal(), set()),
        (Causal(10), {88, 89, 90}),
        (SlidingWindow(20), {19, 20, 21}),
        (PrefixLM(30), {29, 30}),
        (Documents((40, 60)), {39, 40}),
        (KeyLengths(50, 70), {69, 70}),
        (Dense(np.arange(100)[:, None] != 33), {32, 33, 34}),
    ],
    ids=str,
)
def test_rows_at_the_edges_of_masks(mask: Mask, expected: set[int]) -> None:
    bound = mask.bind((), 1, 100, 100).at((0,))
    assert expected <= set(edge_rows(bound, 100, 100).tolist())
    assert len(edge_rows(bound, 100, 100)) <= len(expected) + 4


def test_edges_of_masks_of_many_queries_are_bounded() -> None:
    mask = Documents(tuple([100] * 10_000))
    rows = edge_rows(mask.bind((), 1, 10**6, 10**6).at((0,)), 10**6, 10**6)
    assert 100 < len(rows) <= 192
    assert edge_rows(Causal(3), 10**9, 10**9).size == 0


# files, masks and scores


SCORES: dict[str, dict[str, Any]] = {
    "softcap": {"softcap": 2.0},
    "alibi": {"bias": ALiBi.standard(4), "is_causal": True},
    "relative": {"bias": Relative(np.random.default_rng(8).standard_normal((4, 169)).astype("f4"))},
    "bias": {"bias": np.random.default_rng(8).standard_normal((4, 1, 90)).astype("f4")},
    "bias of all": {"bias": np.random.default_rng(8).standard_normal((80, 90)).astype("f4")},
    "score_mod": {"score_mod": lambda s, b, h, q, k: s - 0.1 * (h + 1 + 3 * b) * abs(q - k)},
    "sink logits": {"sink_logits": np.arange(4, dtype="f4")},
    "all": {
        "softcap": 5.0,
        "bias": ALiBi.standard(4),
        "score_mod": lambda s, b, h, q, k: s * (1 + h) / 4,
        "sink_logits": np.float32([1, 2, 3, 4]),
        "mask": SlidingWindow(20, 3),
        "scale": 0.2,
    },
}


@pytest.mark.parametrize("name", SCORES)
@pytest.mark.parametrize("batch", [(), (2,)])
def test_scores_and_masks_are_those_of_attention(name: str, batch: tuple[int, ...]) -> None:
    rng = np.random.default_rng(6)
    shapes = ((4, 80, 8), (2, 90, 8), (2, 90, 12))
    q, k, v = (rng.standard_normal((*batch, *shape), dtype=np.float32) for shape in shapes)
    out = cqs.attention(q, k, v, **SCORES[name])
    assert verify_rows(out, q, k, v, **SCORES[name], n_rows=10).passed
    assert not verify_rows(cqs.attention(q, k, v), q, k, v, **SCORES[name], n_rows=10).passed


def save(folder: Path, kind: str, **arrays: np.ndarray) -> dict[str, Any]:
    """Write arrays to files, and return them as arguments for `verify_rows`."""
    if kind == "npy":
        for name, array in arrays.items():
            np.save(folder / f"{name}.npy", array)
        return {name: folder / f"{name}.npy" for name in arrays}
    zarr = pytest.importorskip("zarr")
    stored: dict[str, Any] = {}
    for name, array in arrays.items():
        path = folder / f"{name}.zarr"
        stored[name] = zarr.create_array(path, data=array, chunks=(1, min(5000, array.shape[1]), array.shape[2]))
    return {name: folder / f"{name}.zarr" for name in arrays} if kind == "zarr paths" else stored


@pytest.mark.parametrize("kind", ["npy", "zarr paths", "zarr arrays"])
def test_files_are_verified_as_arrays_are(tmp_path: Path, kind: str) -> None:
    rng = np.random.default_rng(9)
    q, k, v = (rng.standard_normal(shape, dtype=np.float32) for shape in ((4, 300, 8), (2, 300, 8), (2, 300, 12)))
    out = cqs.attention(q, k, v, is_causal=True)
    stored = save(tmp_path, kind, q=q, k=k, v=v, out=out)
    in_memory = verify_rows(out, q, k, v, is_causal=True, workers=7)
    assert verify_rows(**stored, is_causal=True, workers=7) == in_memory
    assert in_memory.passed
    out[1, 85, 0] += 1e-4
    wrong = save(tmp_path, "npy", wrong=out)["wrong"]
    assert verify_rows(wrong, *(stored[n] for n in "qkv"), is_causal=True, workers=7, n_rows=2).worst == (1, 85, 0)


@pytest.mark.lengthy
@pytest.mark.parametrize("kind", ["npy", "zarr paths"])
def test_files_are_verified_in_bounded_memory(tmp_path: Path, kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cqs.oracle.forward, "_AREA", 1 << 16)  # blocks of 512 KiB in float64
    x = np.random.default_rng(3).standard_normal((2, 100_000, 16), dtype=np.float32)  # 12 MiB each
    stored = save(tmp_path, kind, q=x[:, :200], k=x, v=x, out=cqs.attention(x[:, :200], x, x))
    del x
    verify_rows(**stored, n_rows=2)  # import everything first
    with traced():
        assert verify_rows(**stored, n_rows=20).passed
        assert tracemalloc.get_traced_memory()[1] < 6 << 20


def test_what_cannot_be_verified_is_refused(tmp_path: Path) -> None:
    q = np.ones((1, 20, 4), np.float32)
    out = cqs.attention(q, q, q)
    with pytest.raises(SourceError, match="cannot be read"):
        verify_rows(tmp_path / "out.npy", q, q, q)
    with pytest.raises(ShapeError, match="`out` must have the shape"):
        verify_rows(out[:, :10], q, q, q)
    with pytest.raises(OptionError, match="`softcap`"):
        verify_rows(out, q, q, q, softcap=-1.0)
    with pytest.raises(ShapeError, match="`bias`"):
        verify_rows(out, q, q, q, bias=np.ones((20, 30), np.float32))
    with pytest.raises(ShapeError, match="`sink_logits`"):
        verify_rows(out, q, q, q, sink_logits=np.ones(3, np.float32))
    with pytest.raises(OptionError, match="`workers` must be left out if `plan` is given"):
        verify_rows(out, q, q, q, workers=3, plan=cqs.plan(q, q, q))
    with pytest.raises(
        ShapeError, match=r"`plan` must be for an output of shape \(1, 20, 4\), got one for \(1, 9, 4\)"
    ):
        verify_rows(out, q, q, q, plan=cqs.plan(*[(1, 9, 4)] * 3))


@pytest.mark.parametrize(
    ("chosen", "message"),
    [
        ({"workers": 0}, "`workers` must be a whole number of at least 1, got 0"),
        ({"workers": 2.5}, "`workers` must be a whole number of at least 1, got 2.5"),
        ({"plan": 3}, "`plan` must be a `Plan`, got int"),
        ({"seed": "x"}, "`seed` must be a whole number of at least 0, got 'x'"),
        ({"seed": -1}, "`seed` must be a whole number of at least 0, got -1"),
    ],
    ids=str,
)
def test_options_that_make_no_sense_are_refused(chosen: dict[str, Any], message: str) -> None:
    x = np.ones((1, 9, 4), np.float32)
    with pytest.raises(OptionError, match=message):
        verify_rows(x, x, x, x, **chosen)


def test_a_log_sum_exp_is_verified_as_well() -> None:
    q, k, v = np.random.default_rng(0).standard_normal((3, 2, 300, 16), dtype=np.float32)
    out, lse = cqs.attention(q, k, v, is_causal=True, return_lse=True)
    assert verify_rows(out, q, k, v, is_causal=True, lse=lse).passed
    lse[1, 299] += 1e-3  # the last row is always checked
    found = verify_rows(out, q, k, v, is_causal=True, lse=lse)
    assert not found.passed
    assert found.lse is not None
    assert found.lse.worst == (1, 299)
    assert found.worst is not None
    with pytest.raises(ShapeError, match=r"`lse` must have the shape \(2, 300\)"):
        verify_rows(out, q, k, v, lse=lse[0])
    with pytest.raises(DTypeError, match="`lse` must be of type float32 or float64"):
        verify_rows(out, q, k, v, lse=lse.astype(np.float16))


@pytest.mark.parametrize("seed", [32, 141, 186, 199])
def test_heads_are_judged_together(seed: int) -> None:
    rng = np.random.default_rng(seed)
    q, k, v = rng.standard_normal((3, 4, 3, 4)).astype(np.float32)
    out = cqs.attention(q, k, v, kernel="numpy")
    out = (out * (1 + np.float32(2**-23) * 3 * rng.standard_normal(out.shape))).astype(np.float32)
    assert verify_rows(out, q, k, v).passed  # one head has errors that only the formula's errors in others allow


def test_a_key_that_is_lost_at_the_border_of_a_tile_is_found() -> None:
    T, mask = 3000, SlidingWindow(8)
    x = np.random.default_rng(0).standard_normal((3, 1, T, 8), dtype=np.float32)
    plan = cqs.plan(*x, workers=20, mask=mask, strategy="tiles")
    seen = mask.block(range(T), range(T)).copy()
    seen[:, min(tile.key.start for task in plan.tasks() for tile in task.tiles if tile.key.start)] = False
    wrong = cqs.attention(*x, mask=seen[None])
    assert not any(verify_rows(wrong, *x, mask=mask, plan=plan, seed=seed).passed for seed in range(5))


@pytest.mark.parametrize(("name", "options"), [("mask", {"is_causal": True}), ("scale", {"scale": 2.0})])
def test_the_options_of_a_plan_must_be_repeated(name: str, options: dict[str, Any]) -> None:
    """Otherwise a result that ignores them would pass."""
    x = np.random.default_rng(0).standard_normal((1, 20, 4))
    with pytest.raises(OptionError, match=f"`{name}` must .* repeat the options"):
        verify_rows(cqs.attention(x, x, x), x, x, x, plan=cqs.plan(x, x, x, **options))


@pytest.mark.parametrize("border", [65535, 65536, 65537, 65538])
def test_changes_of_a_mask_are_found_between_the_parts_that_are_searched(border: int) -> None:
    T = 70_000
    assert edge_rows(Documents([border, T - border]), T, T).tolist() == [*range(border - 2, border + 2)]


@pytest.mark.parametrize(("T", "E", "n_rows"), [(3_000_000, 1, 64), (512, 4096, None)])
def test_long_and_wide_outputs_are_checked_in_100_mib(T: int, E: int, n_rows: int | None) -> None:
    q, k, v = np.ones((1, T, 1), np.float32), np.ones((1, 64, 1), np.float32), np.ones((1, 64, E), np.float32)
    out = np.ones((1, T, E), np.float32)
    with traced():
        assert verify_rows(out, q, k, v, is_causal=True, n_rows=n_rows)
        assert tracemalloc.get_traced_memory()[1] < 100 << 20


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
def test_many_keys_with_padding_that_is_not_finite_are_checked_in_130_mib(dtype: type) -> None:
    q, k = np.ones((1, 4, 64), dtype), np.ones((1, 33_000, 64), dtype)
    v = np.where(np.arange(33_000)[:, None] == 32_000, np.nan, k)
    with traced():
        assert verify_rows(q, q, k, v, mask=cqs.masks.KeyLengths(32_000))
        assert tracemalloc.get_traced_memory()[1] < 130 << 20


def test_the_rule_of_rounding_holds_for_every_head() -> None:
    rng = np.random.default_rng(0)
    q, k, v = (rng.standard_normal((2, n, 32)).astype(bfloat16) for n in (16, 8192, 8192))
    out = cqs.attention(q, k, v)
    assert verify_rows(out, q, k, v)
    out[1] = cqs.attention(q[1:], k[1:, 16:], v[1:, 16:])[0]
    rounding = verify_rows(out, q, k, v).rounding
    assert (rounding.is_within, rounding.worst[0]) == (False, 1)


def test_each_head_is_checked_at_the_edges_of_its_own_mask() -> None:
    x = np.random.default_rng(0).standard_normal((2, 300, 8), dtype=np.float32)
    is_early = np.arange(300) < np.array([[100], [200]])
    mask = is_early[:, :, None] == is_early[:, None, :]
    out = cqs.attention(x, x, x, mask=mask)
    out[1, 200, 3] += 1e-3
    assert verify_rows(out, x, x, x, mask=mask, n_rows=2).worst == (1, 200, 3)


def test_a_last_row_that_is_a_part_of_its_own_is_checked() -> None:
    x = np.random.default_rng(0).standard_normal((1, 513, 4), dtype=np.float32)
    out = cqs.attention(x, x, x)
    out[0, -1] += 1e-3
    found = verify_rows(out, x, x, x, n_rows=None)
    assert (found.passed, found.n_rows) == (False, 513)


def test_blocks_without_keys() -> None:
    q, none, mask = np.ones((2, 9, 4)), np.ones((2, 0, 4)), cqs.masks.Blocks(np.ones((2, 0), bool), 8)
    assert verify_rows(np.zeros_like(q), q, none, none, mask=mask).passed
