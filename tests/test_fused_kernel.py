"""The fused kernel on a GPU, or on a fake CuPy whose kernels are emulated in NumPy and, with g++, run on the CPU."""

import itertools
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
import pytest
import test_gemm_kernel
from hypothesis import given, settings
from hypothesis import strategies as st
from problems import DTYPES, Problem, fitted, problems
from test_exactness_on_gpu import _WITH_FIXTURES, for_tensor_cores
from test_gemm_kernel import _LAYOUTS, Device, _fake, _same_strides, device  # noqa: F401
from test_masks import masks

import cqs
from cqs.cuda.tile_shapes import TILE_SHAPES, TileShape
from cqs.errors import OptionError
from cqs.kernels import KeyChunk, Region, fused, gemm
from cqs.kernels.column_spans import column_spans, most_column_spans
from cqs.masks import Causal, Dense, Documents, KeyLengths, Mask, Neighborhood, NoMask, PrefixLM, Sinks, SlidingWindow
from cqs.schedule.call_shape import CallShape
from cqs.schedule.scratch import scratch_bytes
from cqs.testing import assert_exact

T, S = 75, 141


class Inputs(test_gemm_kernel.Inputs):
    """Arrays of one call, of any sizes."""

    kernel = staticmethod(fused.attend)

    @classmethod
    def of(
        cls, dtype: str = "float32", heads: tuple[int, ...] = (2, 1), sizes: tuple[int, ...] = (T, S, 16, 24)
    ) -> Inputs:
        rng, (*batch, H, G), (n, s, D, E) = np.random.default_rng(3), heads, sizes
        shapes = (*batch, H, n, D), (*batch, G, s, D), (*batch, G, s, E)
        return cls(*(rng.standard_normal(shape).astype(DTYPES[dtype]) for shape in shapes))

    def check(self, found: Any, mask: Mask | None = None) -> None:
        with np.errstate(all="ignore"):
            super().check((found[0].astype(self.q.dtype), found[1]), mask)


@pytest.fixture(autouse=True)
def _without_gemm(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fail if the kernel passes a call on, which would give an exact result too."""
    monkeypatch.setattr(fused, "gemm", None)


_MASKS = {
    "all": NoMask(),
    "causal": Causal(S - T),
    "rows that see nothing": Causal(-70),
    "no row sees anything": Causal(-T),
    "window": SlidingWindow(11, 3),
    "prefix": PrefixLM(20),
    "sinks and window": Sinks(4) | SlidingWindow(9, offset=60),
    "documents": Documents([30, 1, 40], [50, 9, 73]) & Causal(55),
    "all but": ~SlidingWindow(5, 5),
    "a first span that is empty": ~SlidingWindow(T, 5),
}


@pytest.mark.parametrize("name", _MASKS)
def test_every_rule_is_exact(device: Device, name: str) -> None:  # noqa: F811
    inputs, mask = Inputs.of("float16"), _MASKS[name].bind((), 2, T, S)
    inputs.check(inputs.attend(device, mask), mask)


def test_a_row_may_miss_only_the_first_or_last_key_of_a_tile(device: Device) -> None:  # noqa: F811
    inputs, mask = Inputs.of("float16", sizes=(2, 128, 8, 8)), SlidingWindow(0, 126)
    inputs.check(inputs.attend(device, mask), mask)


def test_padding_is_not_read(device: Device) -> None:  # noqa: F811
    inputs, mask = Inputs.of("float16", sizes=(2, 50, 8, 8)), KeyLengths(40).bind((), 2, 2, 50)
    clean = inputs.attend(device, mask)
    inputs.k[:, 40:] = inputs.v[:, 40:] = np.nan  # rows that were repaired would have other last bits
    np.testing.assert_array_equal(inputs.attend(device, mask)[0], clean[0])


def test_windows_on_a_grid_are_exact(device: Device) -> None:  # noqa: F811
    inputs, mask = Inputs.of("float16", sizes=(90, 90, 8, 8)), Neighborhood((9, 10), 3).bind((), 2, 90, 90)
    inputs.check(inputs.attend(device, mask), mask)


@pytest.mark.lengthy_in_part
@pytest.mark.parametrize("shape", TILE_SHAPES, ids=lambda shape: f"{shape.dtype}-{shape.width}")
def test_every_variant_is_exact_in_whole_tiles_and_at_their_edges(device: Device, shape: TileShape) -> None:  # noqa: F811
    n, s = shape.rows + 1, shape.rows + 2 * shape.keys + 1
    for widths in (shape.width, shape.width - 8), (8, shape.width):
        inputs = Inputs.of(shape.dtype, (1, 1), (n, s, *widths))
        inputs.check(inputs.attend(device, Causal(s - n)), Causal(s - n))


@pytest.mark.parametrize("heads", [(6, 2), (3, 3, 3), (2, 1, 2, 6, 1)], ids=str)
def test_any_batch_and_heads(device: Device, heads: tuple[int, ...]) -> None:  # noqa: F811
    inputs = Inputs.of("bfloat16", heads, (23, 30, 8, 8))
    inputs.check(inputs.attend(device, Causal(3)), Causal(3))


def test_lengths_of_batch_entries(device: Device) -> None:  # noqa: F811
    inputs, mask = Inputs.of(heads=(2, 1, 1)), KeyLengths((70, 0), (T, 60)).bind((2,), 1, T, S)
    inputs.check(inputs.attend(device, mask), mask)


@pytest.mark.parametrize("block_bytes", [1 << 20, 300])
def test_keys_may_come_in_chunks_and_spans_in_slabs(device: Device, block_bytes: int) -> None:  # noqa: F811
    inputs, mask = Inputs.of("float16"), _MASKS["sinks and window"]
    inputs.check(inputs.attend(device, mask, (40, 0, 1, 100), block_bytes=block_bytes), mask)


@pytest.mark.parametrize("mask", [NoMask(), SlidingWindow(40, offset=90)], ids=str)
def test_few_queries_have_their_keys_cut_into_parts(
    device: Device,  # noqa: F811
    monkeypatch: pytest.MonkeyPatch,
    mask: Mask,
) -> None:
    monkeypatch.setattr(fused, "_LEAST_KEYS", 30)
    inputs = Inputs.of("float16", (2, 4, 2), (1, S, 16, 8))
    inputs.check(inputs.attend(device, mask), mask)
    assert device.machine is None or device.machine.n_launched["merge_rows"] == 2


@pytest.mark.parametrize("name", _LAYOUTS)
def test_any_strides(device: Device, name: str) -> None:  # noqa: F811
    inputs = Inputs.of(heads=(2, 4, 2), sizes=(9, 11, 8, 12))
    q, k, v = (_same_strides(device.cupy, _LAYOUTS[name](x)) for x in (inputs.q, inputs.k, inputs.v))
    part = fused.attend(q, [KeyChunk(k, v)], scale=inputs.scale, region=Region.whole(9, 11, Causal(1)))
    inputs.check((part.out.get(), part.lse.get()), Causal(1))


@pytest.mark.parametrize("mask", [NoMask(), Causal(-10), Sinks(3) | SlidingWindow(60)], ids=str)
def test_bundles_leave_out_what_is_foreign(device: Device, mask: Mask) -> None:  # noqa: F811
    runs = (range(10, 30), range(70, 101), range(200, 224)), (range(40), range(60, 61), range(90, 190))
    region, inputs = Region(*runs, mask, frozenset({(0, 1), (1, 0), (2, 2)})), Inputs.of("float16")
    inputs.check(inputs.attend(device, region=region, sizes=(40, 1, 100)), Dense(region.visible(range(T), [range(S)])))


_RUNS = st.lists(st.integers(0, 60), min_size=2, max_size=8, unique=True).map(sorted)


@given(mask=masks, rows=_RUNS, columns=_RUNS, data=st.data())
def test_spans_hold_each_visible_pair_once(mask: Mask, rows: list[int], columns: list[int], data: Any) -> None:
    mask = fitted(mask, 60, 60).bind((), 1, 60, 60).at((0,))
    queries, keys = (tuple(map(range, ends[:-1:2], ends[1::2], strict=True)) for ends in (rows, columns))
    foreign = data.draw(st.frozensets(st.sampled_from([*itertools.product(range(len(queries)), range(len(keys)))])))
    region = Region(queries, keys, mask if mask.most_spans else NoMask(), foreign)
    spans, column = column_spans(region), np.arange(region.n_columns)
    counts = ((spans[..., :1] <= column) & (column < spans[..., 1:])).sum(axis=0)
    np.testing.assert_array_equal(counts, region.visible(range(region.n_rows), [range(region.n_columns)]))
    assert len(spans) <= most_column_spans(region)
    assert 0 <= spans.min() <= spans.max() <= region.n_columns


# --------------------------------------------------------------------------------------- numbers


@pytest.mark.lengthy
@settings(max_examples=settings().max_examples // 2, suppress_health_check=_WITH_FIXTURES)
@given(problem=problems(("float16", "bfloat16", "float32")))
def test_any_problem_is_exact(device: Device, problem: Problem) -> None:  # noqa: F811
    inputs = Inputs(*map(for_tensor_cores, (problem.q, problem.k, problem.v)), problem.scale)
    mask = Causal() if problem.is_causal else NoMask()
    inputs.check(inputs.attend(device, mask), mask)


@pytest.mark.lengthy
@pytest.mark.parametrize("dtype", ["float16", "bfloat16", "float32"])
def test_real_activations_are_exact(device: Device, real_qkv: tuple[np.ndarray, ...], dtype: str) -> None:  # noqa: F811
    q, k, v = (x[:, :1000].astype(DTYPES[dtype]) for x in real_qkv)
    inputs = Inputs(q[:, -40:], k, v, q.shape[-1] ** -0.5)
    inputs.check(inputs.attend(device, Causal(960)), Causal(960))


@pytest.mark.parametrize("dtype", ["float16", "bfloat16", "float32"])
@pytest.mark.parametrize("poison", [np.nan, np.inf, -np.inf])
@pytest.mark.lengthy_in_part
def test_what_is_not_finite_reaches_only_rows_that_see_it(device: Device, poison: float, dtype: str) -> None:  # noqa: F811
    inputs, mask = Inputs.of(dtype, (3, 3), (40, 40, 8, 8)), Sinks(2) | SlidingWindow(9)
    inputs.q[0, 5, 1] = inputs.k[1, 20, 3] = inputs.v[2, 20, 3] = poison
    inputs.check(inputs.attend(device, mask), mask)


def test_no_nan_is_lost_where_a_float32_is_split(device: Device) -> None:  # noqa: F811
    for bits in (0x7FFFFFFF, 0xFFFFFFFF, 0x7F800001):  # to round their bits as integers would lose them
        inputs = Inputs.of(heads=(3, 3), sizes=(1, 2, 4, 4))
        for head, x in enumerate((inputs.q, inputs.k, inputs.v)):
            x.view(np.uint32)[head, 0, 0] = bits
        assert np.isnan(inputs.attend(device)[0][:, 0, 0]).all()


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_the_largest_values_do_not_overflow_where_they_are_summed(device: Device, dtype: str) -> None:  # noqa: F811
    inputs = Inputs.of(dtype, sizes=(3, S, 8, 8))
    inputs.q[...], inputs.v[...] = 0, 2.0**127
    np.testing.assert_allclose(inputs.attend(device)[0], 2.0**127, rtol=1e-6)


def test_small_weights_keep_their_digits_in_float16(device: Device) -> None:  # noqa: F811
    inputs = replace(Inputs.of("float16", (1, 1), (1, S, 8, 8)), scale=1.0)
    inputs.q[...], inputs.k[...], inputs.v[...] = 1, 0, 1
    inputs.k[0, 0, 0], inputs.v[0, 0] = 17, 0  # a sink, beside which all weights are below the smallest float16
    np.testing.assert_allclose(inputs.attend(device)[0], (S - 1) * np.exp(-17), rtol=1e-3)


@pytest.mark.lengthy
def test_a_long_sum_keeps_its_digits(device: Device, monkeypatch: pytest.MonkeyPatch) -> None:  # noqa: F811
    monkeypatch.setattr(fused, "_BUSY_BLOCKS", 1)  # as with many queries
    inputs = Inputs.of(heads=(1, 1), sizes=(16, 1 << 17 if device.machine else 1 << 20, 32, 32))
    inputs.v += 3
    inputs.check(inputs.attend(device))


@pytest.mark.parametrize("mask", [Causal(S - T), SlidingWindow(9)], ids=str)
def test_float32_takes_several_launches_if_a_row_sees_many_keys(monkeypatch: pytest.MonkeyPatch, mask: Mask) -> None:
    monkeypatch.setattr(fused, "_BUSY_BLOCKS", 1)
    monkeypatch.setattr(fused, "_LONGEST_SUM", 50)
    on, inputs = _fake(monkeypatch), Inputs.of()
    inputs.check(inputs.attend(on, mask), mask)
    assert on.machine.n_launched["attend_tiles"] == (3 if isinstance(mask, Causal) else 1)


@pytest.mark.parametrize("scale", [2.0**-20, 40.0, 2.0**20])
def test_any_scale_that_it_takes(device: Device, scale: float) -> None:  # noqa: F811
    inputs = replace(Inputs.of(heads=(1, 1), sizes=(20, S, 16, 8)), scale=scale)
    inputs.check(inputs.attend(device, Causal(100)), Causal(100))


# --------------------------------------------------------------------------------------- choice and memory

_REFUSED: dict[str, dict[str, Any]] = {
    "not float64": {"dtype": "float64"},
    "to 128 in multiples of 4, not 6 and 6": {"width": 6},
    "to 128 in multiples of 4, not 132": {"width": 132},
    "to 128 in multiples of 8, not 12": {"width": 12, "dtype": "float16"},
    "scales from": {"scale": -1.0},
    "scores are changed": {"softcap": 3.0},
    "few spans": {"mask": np.random.default_rng(0).random((9, 9)) < 0.5},
}


@pytest.mark.parametrize("words", _REFUSED)
def test_what_it_does_not_take_is_refused_with_a_reason(monkeypatch: pytest.MonkeyPatch, words: str) -> None:
    _fake(monkeypatch)
    options = dict(_REFUSED[words])
    with pytest.raises(OptionError, match=words):
        cqs.plan(*[(1, 9, options.pop("width", 8))] * 3, backend="cupy", kernel="fused", **options)


def test_an_old_device_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    on, plan = _fake(monkeypatch), partial(cqs.plan, *[(1, 9, 8)] * 3, backend="cupy", kernel="fused")
    monkeypatch.setattr(on.cupy.cuda.Device, "compute_capability", property(lambda self: "75" if self.id else "80"))
    assert plan(devices=[0]).setting.kernel == "fused"
    with pytest.raises(OptionError, match=r"8\.0 or higher, not 7\.5"):
        plan(devices=[0, 1])


def test_what_it_cannot_do_is_passed_on_to_gemm(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fused, "gemm", gemm)
    on, inputs = _fake(monkeypatch), Inputs.of()
    unordered = Region((range(T),), (range(100, S), range(100)), Causal(30))
    for region in unordered, Region.whole(T, S, Dense(np.random.default_rng(0).random((T, S)) < 0.5)):
        inputs.check(inputs.attend(on, region=region), Dense(region.visible(range(T), [range(S)])))
    assert "attend_tiles" not in on.machine.n_launched


@pytest.mark.parametrize("block_bytes", [1 << 16, 1 << 10])
@pytest.mark.parametrize("is_strided", [False, True])
@pytest.mark.parametrize("n", [1, 300])
def test_a_call_allocates_no_more_than_is_said(
    monkeypatch: pytest.MonkeyPatch, n: int, is_strided: bool, block_bytes: int
) -> None:
    monkeypatch.setattr(fused, "_LEAST_KEYS", 30)
    on, inputs = _fake(monkeypatch), Inputs.of(heads=(2, 4, 2), sizes=(n, 600, 32, 64))
    q, k, v = (x[..., :: 1 + is_strided] for x in on.put(inputs.q, inputs.k, inputs.v))
    chunks = [KeyChunk(k[..., cut, :], v[..., cut, :]) for cut in (slice(250), slice(250, None))]
    before = on.cupy.get_default_memory_pool().used_bytes()
    on.machine.reset_peaks()
    region = Region.whole(n, 600, _MASKS["sinks and window"])
    part = fused.attend(q, chunks, scale=0.25, region=region, block_bytes=block_bytes)
    held = on.machine.peak_bytes() - before - part.out.nbytes - part.lse.nbytes
    call = CallShape(2, 2, 2, n, 600, q.shape[-1], v.shape[-1], 4, True, True, n_chunks=2, is_strided=is_strided)
    assert held <= scratch_bytes("fused", call, block_bytes) + 4096  # the pool rounds sizes up


@pytest.mark.parametrize("layout", ["repeated", "swapped"])
def test_repeated_keys_are_not_copied_and_other_copies_are_planned(
    monkeypatch: pytest.MonkeyPatch, layout: str
) -> None:
    on, inputs = _fake(monkeypatch), Inputs.of(heads=(3, 2, 2, 2), sizes=(1, 4000, 32, 32))
    q, k = on.put(inputs.q, inputs.k)
    k = on.cupy.broadcast_to(k[:1, :1], k.shape) if layout == "repeated" else on.cupy.swapaxes(k, 0, 1)
    q = q.reshape(*k.shape[:3], 1, 32)
    before = on.cupy.get_default_memory_pool().used_bytes()
    on.machine.reset_peaks()
    out, plan = (function(q, k, k, kernel="fused") for function in (cqs.attention, cqs.plan))
    assert on.machine.peak_bytes() - before <= (1 << 20 if layout == "repeated" else plan.projected_bytes)
    assert_exact(out, q, k, k)
