"""Few queries against many keys, as in token-by-token generation: dot products, and tasks that split the keys."""

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from ml_dtypes import bfloat16

import cqs
from cqs import AttentionProblem, Scheduler
from cqs.masks import Blocks, Causal, KeyLengths, Sinks, SlidingWindow
from cqs.schedule import Setting, call_shape
from cqs.schedule.call_shape import CallShape
from cqs.scores import ALiBi
from cqs.testing import assert_exact, assert_exact_gradients

pytest.importorskip("numba")


def inputs(H: int, G: int, T: int, S: int, D: int, E: int, dtype: object = np.float32) -> list[np.ndarray]:
    rng = np.random.default_rng(H * T + S)
    return [rng.standard_normal(shape).astype(dtype) for shape in ((H, T, D), (G, S, D), (G, S, E))]


MASKS = {
    "none": lambda T, S: None,
    "at the end": lambda T, S: Causal(max(S - T, 0)),
    "window": lambda T, S: SlidingWindow(7, 0) | Sinks(2),
    "padding": lambda T, S: KeyLengths((S + 1) // 2),
    "pairs": lambda T, S: np.random.default_rng(S).random((T, S)) < 0.7,
}


@given(
    T=st.integers(1, 7),
    S=st.integers(1, 300),
    heads=st.sampled_from([(1, 1), (3, 3), (4, 2), (6, 1), (8, 2), (7, 1)]),
    widths=st.sampled_from([(16, 16), (64, 8), (80, 64), (32, 40), (48, 1), (20, 16), (7, 3)]),
    dtype=st.sampled_from([np.float32, np.float16, bfloat16]),
    mask=st.sampled_from(sorted(MASKS)),
    change=st.sampled_from([{}, {"softcap": 2.0}, {"bias": ALiBi.standard}, {"scale": 30.0}, {"scale": -0.1}]),
)
def test_few_queries_are_exact(T, S, heads, widths, dtype, mask, change) -> None:
    q, k, v = inputs(*heads, T, S, *widths, dtype)
    change = {name: value(heads[0]) if callable(value) else value for name, value in change.items()}
    out, lse = cqs.attention(
        q, k, v, strategy="tiles", mask=MASKS[mask](T, S), return_lse=True, kernel="numba", **change
    )
    assert_exact(out, q, k, v, lse=lse, mask=MASKS[mask](T, S), **change)


@pytest.mark.parametrize(
    ("dtype", "H", "D"),
    [*((x, 6, 48) for x in (np.float32, np.float16, bfloat16, np.float64)), (np.float16, 10, 64), (bfloat16, 10, 128)],
)
def test_the_bits_of_a_query_do_not_depend_on_how_many_share_its_keys(dtype: object, H: int, D: int) -> None:
    q, k, v = inputs(H, 1, 1, 211, D, 32, dtype)
    out, lse = cqs.attention(q, k, v, scale=3.0, return_lse=True, kernel="numba")
    assert_exact(out, q, k, v, scale=3.0, lse=lse)
    for n in range(1, H):
        np.testing.assert_array_equal(cqs.attention(q[-n:], k, v, scale=3.0, return_lse=True)[1], lse[-n:])


@pytest.mark.parametrize("dtype", [np.float16, bfloat16])
@pytest.mark.parametrize(("H", "T"), [(7, 1), (5, 2), (11, 1), (8, 4), (11, 3)])
@pytest.mark.parametrize("mask", MASKS)
def test_16_bit_rows_give_the_same_bits_in_place_as_copied(mask: str, H: int, T: int, dtype: object) -> None:
    """Rows with gaps are copied for more than six queries."""
    q, k, v = inputs(2 * H, 2, T, 211, 64, 80, dtype)
    v[:, ::3] /= 2**15  # subnormal in float16
    by_tokens = (x.swapaxes(0, 1).copy().swapaxes(0, 1) for x in (k, v))
    options = {"mask": MASKS[mask](T, 211), "kernel": "numba"}
    out, of_copies = (cqs.attention(q, *x, out=np.empty((2 * H, T, 80), "f4"), **options) for x in ((k, v), by_tokens))
    assert_exact(out.astype(dtype), q, k, v, mask=options["mask"])
    np.testing.assert_array_equal(out, of_copies)


@pytest.mark.parametrize(
    ("H", "T", "has_blocks"), [(8, 1, False), (3, 3, False), (3, 3, True), (1, 10, True), (1, 11, False), (2, 7, False)]
)
def test_all_passes_and_plans_round_huge_16_bit_scores_alike(H: int, T: int, has_blocks: bool) -> None:
    q, k, v = inputs(H, 1, T, 512, 64, 1, np.float16)
    mask = Blocks(np.random.default_rng(0).random((T, 32)) < 0.5, (1, 16)) if has_blocks else None
    options = {"scale": 2.0**20, "mask": mask}
    out, lse = cqs.attention(q, k, v, return_lse=True, workers=7, **options)
    assert cqs.attention_backward(np.ones_like(out), q, k, v, out, lse, **options).dv.sum() == H * T
    np.testing.assert_allclose(cqs.attention_map(q, k, lse, **options).sum(axis=-1), 1, rtol=1e-6)


@pytest.mark.parametrize("mask", ["none", "at the end", "pairs"])
@pytest.mark.parametrize("shape", [(1, 211), (2, 211), (6, 2, 211), (6, 1, 1), None], ids=str)
def test_each_head_and_row_gets_its_own_bias(shape: tuple[int, ...] | None, mask: str) -> None:
    q, k, v = inputs(6, 2, 2, 211, 16, 16)
    numbers = np.random.default_rng(0).standard_normal(shape, np.float32)
    bias = ALiBi((0.0, 0.5, 0.1, 0.02, 0.0, 0.3), offset=100) if shape is None else numbers
    options = {"bias": bias, "mask": MASKS[mask](2, 211), "softcap": 3.0}
    out, lse = cqs.attention(q, k, v, return_lse=True, kernel="numba", **options)
    assert_exact(out, q, k, v, lse=lse, **options)


@pytest.mark.parametrize("special", [np.nan, np.inf])
@pytest.mark.parametrize("which", [0, 1, 2])
@pytest.mark.parametrize("n_keys", [5, 37])
def test_special_numbers_go_where_they_go_with_many_queries(special: float, which: int, n_keys: int) -> None:
    arrays = inputs(2, 2, 2, n_keys, 16, 16)
    arrays[which][1, 1, 3] = special
    found = cqs.attention(*arrays, strategy="tiles", kernel="numba")
    np.testing.assert_allclose(found, cqs.attention(*arrays, strategy="tiles", kernel="numpy"), atol=1e-6)


@pytest.mark.parametrize("n_keys", [1, 15, 16, 17, 95, 96, 97, 113])
def test_keys_beyond_the_last_are_not_looked_at(n_keys: int) -> None:
    q, k, v = inputs(2, 2, 3, n_keys + 20, 32, 16)
    alone = [x[:, :n_keys].copy() for x in (k, v)]
    k[:, n_keys:] = v[:, n_keys:] = np.nan
    found, expected = (cqs.attention(q, *own, strategy="tiles") for own in ((k[:, :n_keys], v[:, :n_keys]), alone))
    assert np.array_equal(found, expected)
    assert np.isfinite(found).all()


def problem(H: int, G: int, T: int, S: int, D: int = 128) -> AttentionProblem:
    return AttentionProblem.of(*(np.broadcast_to(np.float32(0), shape) for shape in ((H, T, D), (G, S, D), (G, S, D))))


@pytest.mark.parametrize(
    ("shape", "n_cpus", "expected"),
    [
        ((1, 1, 1, 1_000_000), 16, 16),
        ((4, 1, 1, 1_000_000), 16, 16),  # heads that share a key head are computed together
        ((8, 8, 1, 1_000_000), 2, 1),  # four heads for each CPU
        ((8, 8, 1, 1_000_000), 16, 16),
        ((8, 8, 1, 30_000), 16, 3),  # less work
        ((8, 8, 1, 1000), 16, 1),
        ((1, 1, 256, 1_000_000), 2, 2),
        ((1, 1, 512, 1_000_000), 2, 1),  # enough blocks of rows
        ((8, 8, 200, 13_000_000), 64, 64),  # minutes of work
    ],
)
def test_keys_are_cut_where_queries_are_no_work_for_all_cpus(shape, n_cpus, expected) -> None:
    plan = Scheduler(setting=Setting(threads=n_cpus, in_flight=n_cpus)).plan(problem(*shape))
    assert len(plan) == expected
    assert {len(plan.task(i).strips[0].query) for i in range(len(plan))} == {shape[2]}


def test_keys_are_not_cut_for_one_thread() -> None:
    alone = Scheduler(setting=Setting(threads=1, in_flight=1))
    assert len(alone.plan(problem(1, 1, 1, 1_000_000))) == 1


def test_no_more_threads_are_taken_than_have_work() -> None:
    found = [CallShape(1, 8, 1, T, T, 64, 64, 4, False, False).worth(64) for T in (100, 200, 400, 3000)]
    assert found == [1, 3, 13, 64]


def test_reading_many_keys_is_work_for_several_threads() -> None:
    def is_shared(n_keys: int, T: int, shared: int) -> bool:
        return CallShape(1, 8, shared, T, n_keys, 64, 64, 4, False, False).is_shared

    assert is_shared(100_000, 1, 1)
    assert not is_shared(1500, 1, 1)
    assert not is_shared(1500, 1, 8)
    assert is_shared(1500, 8, 8)


@settings(max_examples=20)
@given(T=st.integers(1, 6), threads=st.sampled_from([2, 3]), shared=st.sampled_from([1, 2]))
def test_threads_do_not_matter(T: int, threads: int, shared: int) -> None:
    arrays = inputs(6 * shared, 6, T, 400, 16, 16)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(call_shape, "SHARED_FLOPS", 0)
        one, more = (
            cqs.attention(*arrays, strategy="tiles", workers=1, engine=cqs.engines.LocalEngine(n)) for n in (1, threads)
        )
    assert np.array_equal(one, more)


@pytest.mark.parametrize("mask", MASKS)
@pytest.mark.parametrize(("H", "T", "E", "dtype"), [(1, 1, 16, "f4"), (2, 3, 5, "f2"), (1, 5, 40, "f8")])
def test_their_gradients_are_exact(H: int, T: int, E: int, dtype: str, mask: str) -> None:
    q, k, v = inputs(H, 1, T, 601, 32, E, dtype)
    dout, options = inputs(H, 1, T, 1, E, 1, dtype)[0], {"mask": MASKS[mask](T, 601), "scale": -0.3}
    forward = cqs.attention(q, k, v, return_lse=True, **options)
    assert_exact_gradients(cqs.attention_backward(dout, q, k, v, *forward, **options), dout, q, k, v, **options)


@pytest.mark.parametrize(
    ("H", "T", "workers", "is_biased"),
    [(1, 1, 1, False), (2, 3, 1, False), (1, 20, 7, False), (2, 2, 1, True), (8, 1, 1, True), (8, 515, 1, True)],
)
def test_both_passes_round_huge_scores_alike(H: int, T: int, workers: int, is_biased: bool, monkeypatch) -> None:
    """Otherwise the weights of a row, as the backward pass finds them, do not add up to 1."""
    monkeypatch.setattr("cqs.kernels.numba.cut.CallCut.is_split", False)  # gradients never use AMX
    q, k, v = inputs(H, 1, T, 512, 32, 1)
    mask = Blocks(np.random.default_rng(0).random((T, 32)) < 0.5, (1, 16))
    options = {"scale": 2.0**17, "mask": mask, "workers": workers, "bias": ALiBi.standard(H) if is_biased else None}
    out, lse = cqs.attention(q, k, v, return_lse=True, **options)
    assert cqs.attention_backward(np.ones_like(out), q, k, v, out, lse, **options).dv.sum() == pytest.approx(H * T)


@pytest.mark.parametrize("kernel", ["numba", "numpy"])
@pytest.mark.parametrize(("H", "D"), [(8, 64), (8, 128), (4, 100)])
def test_peaked_scores_of_one_query_are_exact_for_heads_that_share_keys(kernel: str, H: int, D: int) -> None:
    """The formula multiplies a matrix by a vector, which has less than half the error of one long sum."""
    for seed in range(12):
        rng = np.random.default_rng(seed)
        q, k, v = (rng.standard_normal(shape, dtype=np.float32) for shape in ((H, 1, D), (1, 1000, D), (1, 1000, D)))
        q *= 9
        assert_exact(cqs.attention(q, k, v, kernel=kernel), q, k, v)


@pytest.mark.parametrize("is_biased", [False, True])
@pytest.mark.parametrize(("T", "lead"), [(65, ()), (66, ()), (129, (2, 1)), (66, (2, 2)), (3, (2, 2))])
@pytest.mark.parametrize("can_share", [False, True])
@pytest.mark.lengthy_in_part
def test_all_passes_round_a_short_block_alike_whichever_heads_they_join(
    T: int, lead: tuple[int, ...], is_biased: bool, can_share: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cqs.kernels.numba.kernel._pieces", lambda dtype: 0)  # AMX rounds in its own way
    if not can_share:
        monkeypatch.setattr("cqs.kernels.numba.heads.Variation.masks_together", lambda *_: 0)
    rng = np.random.default_rng(0)
    q, k = rng.standard_normal((2, 16, T, 64), np.float32) * 1e9, rng.standard_normal((2, 2, 1280, 64), np.float32)
    layout = rng.random((*lead, -(-T // 64), 20)) < 0.5
    mask = Blocks(layout.repeat(8, axis=1) if lead == (2, 2) else layout, 64)
    options = {"mask": mask, "bias": ALiBi.standard(16) if is_biased else None, "workers": 1}
    out, lse = cqs.attention(q, k, k, return_lse=True, **options)
    assert cqs.attention_backward(np.ones_like(q), q, k, k, out, lse, **options).dv[..., 0].sum() == lse.size
    np.testing.assert_allclose(cqs.attention_map(q, k, lse, **options).sum(axis=-1), 1, rtol=1e-6)


def test_a_last_row_is_rounded_alike_whether_or_not_blocks_cut_it_off(monkeypatch: pytest.MonkeyPatch) -> None:
    """Heads with masks of their own are cut at the blocks if each has a call, and maybe not if they share one."""
    monkeypatch.setattr("cqs.kernels.numba.kernel._pieces", lambda dtype: 0)  # AMX rounds in its own way
    q, k, v = inputs(8, 8, 65, 128, 64, 8)
    cut_off = cqs.attention(q * 1e9, k, v, mask=Blocks(np.array([[False, True], [True, False]]), 64), return_lse=True)
    together = cqs.attention(q * 1e9, k, v, mask=KeyLengths(64), return_lse=True)
    np.testing.assert_equal(cut_off[1][:, -1], together[1][:, -1])
