"""ALiBi with an offset for each batch entry, as for caches of different lengths."""

from pathlib import Path
from typing import Any

import array_api_strict
import numpy as np
import pytest
from problems import ON_NUMPY, dout_for

import cqs
from cqs.errors import OptionError, ShapeError
from cqs.masks import Causal
from cqs.scores import ALiBi
from cqs.testing import assert_exact, assert_exact_gradients, reference_attention
from cqs.verify import verify_rows

T, S = 20, 90
OFFSETS = [[[70, 3, -5], [0, 41, 200]], [7, 50, 2], [[9], [60]], [4]]


def case(offset: Any, H: int = 4) -> tuple[list[np.ndarray], ALiBi, np.ndarray]:
    """Return q, k and v, a bias with these offsets, and the same as an array."""
    rng = np.random.default_rng(0)
    inputs = [rng.standard_normal((2, 3, *shape, 8), dtype=np.float32) for shape in ((H, T), (1, S), (1, S))]
    bias = ALiBi.standard(H, offset)
    distances = abs(np.arange(T)[:, None] + np.array(offset)[..., None, None, None] - np.arange(S))
    return inputs, bias, (-np.array(bias.slopes)[:, None, None] * distances).astype(np.float32)  # exact


@pytest.mark.parametrize("offset", OFFSETS, ids=str)
@pytest.mark.parametrize("kernel", ON_NUMPY)
@pytest.mark.parametrize(("H", "workers"), [(1, 1), (4, 1), (4, 5)])
def test_output_is_that_of_the_array(H: int, workers: int, kernel: str, offset: Any) -> None:
    inputs, bias, array = case(offset, H)
    out, lse = cqs.attention(*inputs, bias=bias, workers=workers, kernel=kernel, return_lse=True)
    assert_exact(out, *inputs, bias=array, lse=lse)


@pytest.mark.parametrize("offset", OFFSETS, ids=str)
@pytest.mark.parametrize("H", [1, 4])
@pytest.mark.parametrize("options", [{}, {"workers": 5}, {"kernel": "blockwise"}, {"memory": "3 MiB"}], ids=str)
def test_gradients_are_those_of_the_array(options: dict[str, Any], H: int, offset: Any) -> None:
    (q, k, v), bias, array = case(offset, H)
    options, dout = options | {"bias": bias, "mask": Causal(offset)}, dout_for(q, v)
    gradients = cqs.attention_backward(dout, q, k, v, *cqs.attention(q, k, v, return_lse=True, **options), **options)
    assert_exact_gradients(gradients, dout, q, k, v, bias=array, mask=Causal(offset))


def test_blocks_of_heads_maps_and_other_libraries_know_their_entries() -> None:
    (q, k, v), bias, array = case(OFFSETS[0])
    plan = cqs.plan(q, k, v, bias=bias)
    plan = cqs.Plan(plan.problem, "tiles", 1, None, cqs.schedule.Grain(kv_heads=1), plan.setting)
    worker = cqs.Worker.of(plan, cqs.ArraySource(q, k, v), cqs.scores.Scores.of(plan.problem, q, bias=bias))
    tiler = cqs.Tiler(plan, np.empty_like(q))
    for task in plan.tasks():
        tiler.add(worker.run(task))
    assert_exact(tiler.result().out, q, k, v, bias=array)
    assert_exact(cqs.attention(*map(array_api_strict.asarray, (q, k, v)), bias=bias), q, k, v, bias=array)
    np.testing.assert_allclose(*(cqs.attention_map(q, k, bias=x) for x in (bias, array)), atol=1e-6)


def test_checks_and_jobs_tell_offsets_apart(tmp_path: Path) -> None:
    inputs, bias, array = case(OFFSETS[0])
    other = ALiBi(bias.slopes, OFFSETS[0][::-1])
    np.testing.assert_allclose(*(reference_attention(*inputs, bias=x)[0] for x in (bias, array)), atol=1e-12)
    out = cqs.attention(*inputs, bias=bias, job=tmp_path / "job")
    assert verify_rows(out, *inputs, bias=bias)
    assert not verify_rows(out, *inputs, bias=other)
    with pytest.raises(OptionError, match="started with `bias`"):
        cqs.attention(*inputs, bias=other, job=tmp_path / "job")


def test_a_short_cache_beside_a_long_one_is_exact() -> None:
    """With the offset of the long one, its scores would be in the thousands, and lose three digits."""
    rng, cached = np.random.default_rng(0), [30_000, 20]
    q, k, v = (rng.standard_normal((2, *shape, 8), dtype=np.float32) for shape in ((16, 1), (1, 30_001), (1, 30_001)))
    out = cqs.attention(q, k, v, mask=Causal(cached), bias=ALiBi.standard(16, cached))
    assert_exact(out[1], q[1], k[1, :, :21], v[1, :, :21], bias=ALiBi.standard(16, 20))


def test_a_compiled_function_takes_them() -> None:
    torch = pytest.importorskip("torch")
    inputs, bias, array = case(OFFSETS[0])
    compiled = torch.compile(lambda *x: cqs.autograd.attention(*x, bias=bias), backend="eager", fullgraph=True)
    assert_exact(compiled(*map(torch.tensor, inputs)), *inputs, bias=array)


def test_offsets_must_be_whole_numbers_that_fit_the_batch() -> None:
    with pytest.raises(OptionError, match=r"`offset\[1\]` must be a whole number"):
        ALiBi([0.5], [1, 2.5])
    with pytest.raises(ShapeError, match=r"`offset` must broadcast to the batch dimensions, \*B = \(2, 3\)"):
        cqs.attention(*case(0)[0], bias=ALiBi.standard(4, [1, 2]))


@pytest.mark.parametrize("distance", [2**17, -(2**20), 2**23])
def test_distances_of_more_than_16_bits_are_exact(distance: int) -> None:
    for seed in range(20):
        x = np.random.default_rng(seed).standard_normal((2, 40, 4), np.float32)
        bias = ALiBi([1e-4, 0.01], distance + seed)
        for library, kernel in ((np, "numpy"), (array_api_strict, "blockwise")):
            out = cqs.attention(*[library.asarray(x)] * 3, bias=bias, kernel=kernel)
            assert_exact(np.from_dlpack(out), x, x, x, bias=bias)
