"""Attention on arrays of other libraries, and a comparison with PyTorch's own attention."""

import warnings
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import array_api_strict
import numpy as np
import pytest
from hypothesis import given
from problems import Problem, problems

import cqs
from cqs.errors import BackendError, DTypeError, OptionError
from cqs.events import BytesRead, ResultMerged
from cqs.masks import KeyLengths
from cqs.scores import Scores
from cqs.testing import assert_exact


def random(*shape: int) -> np.ndarray:
    return np.random.default_rng(0).standard_normal(shape, dtype=np.float32)


@given(problem=problems(dtypes=("float32", "float64")))
def test_array_api_strict_is_exact(problem: Problem) -> None:
    arrays = [array_api_strict.asarray(x) for x in (problem.q, problem.k, problem.v)]
    out, lse = cqs.attention(*arrays, workers=problem.workers, return_lse=True, **problem.options)
    assert type(out) is type(arrays[0])
    numbers = np.from_dlpack(out), np.from_dlpack(lse)
    assert_exact(numbers[0], problem.q, problem.k, problem.v, lse=numbers[1], **problem.options)


def test_arrays_whose_axes_must_all_be_indexed_may_be_cut_by_heads() -> None:
    x = np.random.default_rng(0).standard_normal((2, 4, 600, 64), dtype=np.float32)
    strict, how = array_api_strict.asarray(x), {"memory": "4 MiB"}
    assert cqs.plan(strict, strict, strict, **how).task(0).heads is not None
    assert_exact(np.from_dlpack(cqs.attention(strict, strict, strict, **how)), x, x, x)


@pytest.mark.parametrize("device", ["CPU_DEVICE", "device1", "device2"])
def test_results_stay_on_the_device(device: str) -> None:
    place = array_api_strict.Device(device)
    rng = np.random.default_rng(0)
    q, k, v = (array_api_strict.asarray(rng.standard_normal((2, 40, 8)), device=place) for _ in range(3))
    for strategy in ("cqs", "tiles"):
        out, lse = cqs.attention(q, k, v, workers=7, is_causal=True, strategy=strategy, return_lse=True)
        assert out.device == lse.device == place


@pytest.mark.parametrize("kernel", ["auto", "blockwise"])
@given(problem=problems(scales=(1.0, 10.0)))
def test_torch_tensors_are_exact(problem: Problem, kernel: str) -> None:
    torch = pytest.importorskip("torch")
    arrays = [_tensor(torch, x) for x in (problem.q, problem.k, problem.v)]
    out, lse = cqs.attention(*arrays, workers=problem.workers, return_lse=True, kernel=kernel, **problem.options)
    assert out.dtype == arrays[0].dtype
    assert_exact(_array(torch, out, problem.q), problem.q, problem.k, problem.v, lse=lse.numpy(), **problem.options)


@pytest.mark.parametrize("dtype", ["float16", "bfloat16", "float32", "float64"])
def test_torch_tensors_in_main_memory_are_computed_by_numpy_where_they_are(dtype: str) -> None:
    torch = pytest.importorskip("torch")
    q, k, v = (torch.randn(2, 60, 3, 8, dtype=torch.float64).to(getattr(torch, dtype)).swapaxes(1, 2) for _ in "qkv")
    assert cqs.plan(q, k, v).setting.kernel == "numba"
    out = torch.empty(q.shape, dtype=q.dtype)
    found = cqs.attention(q, k, v, workers=7, bias=torch.zeros(60, 60), sink_logits=torch.zeros(3), out=out)
    assert found is out
    by_torch = cqs.attention(
        q, k, v, workers=7, bias=torch.zeros(60, 60), sink_logits=torch.zeros(3), kernel="blockwise"
    )
    torch.testing.assert_close(out, by_torch)


def test_bfloat16_tensors_need_no_type_of_numpy(monkeypatch: pytest.MonkeyPatch) -> None:
    torch = pytest.importorskip("torch")
    monkeypatch.setattr("cqs.backend.dlpack.find_spec", lambda name: None)  # as if ml_dtypes were not installed
    q, k, v = (torch.randn(2, 60, 8, dtype=torch.bfloat16) for _ in "qkv")
    assert cqs.plan(q, k, v).setting.kernel == "blockwise"
    assert cqs.attention(q, k, v).dtype == torch.bfloat16
    with pytest.raises(DTypeError, match="`v` must have the data type of `q`, float32, got bfloat16"):
        cqs.attention(q.float(), k.float(), v)


@pytest.mark.parametrize("kind", ["npy", "zarr"])
def test_outputs_on_disk_are_no_tensors(kind: str, tmp_path: Path) -> None:
    torch = pytest.importorskip("torch")
    if kind == "zarr":
        pytest.importorskip("zarr")
    q, k, v = torch.randn(3, 2, 100, 16).unbind(0)
    out, lse = cqs.attention(q, k, v, out=tmp_path / f"out.{kind}", return_lse=True)
    assert not torch.is_tensor(out)  # writing to a tensor over a read-only memory map would crash
    assert torch.is_tensor(lse)
    torch.testing.assert_close(torch.from_numpy(np.array(out[:])), cqs.attention(q, k, v))


def test_tensors_that_only_torch_can_read_are_refused() -> None:
    torch = pytest.importorskip("torch")
    x = torch.randn(1, 30, 8)
    for odd in (x.to(torch.float8_e4m3fn), x.to_sparse()):
        with pytest.raises(BackendError, match=r"`k` must be an array whose numbers can be read, got .*; convert"):
            cqs.attention(x, odd, x)


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_tensors_inside_functionalize_are_refused(dtype: str) -> None:
    torch = pytest.importorskip("torch")
    if dtype == "bfloat16":
        pytest.importorskip("ml_dtypes")  # else PyTorch computes
    x = torch.randn(1, 30, 8, dtype=getattr(torch, dtype))
    with pytest.raises(BackendError, match=r"`v` must be an array whose numbers can be read, got .*functionalize"):
        torch.func.functionalize(lambda v: cqs.attention(x, x, v))(x)
    with pytest.raises(BackendError, match=r"`mask` must be an array that NumPy can read, got .*functionalize"):
        torch.func.functionalize(lambda mask: cqs.attention(x, x, x, mask=mask))(torch.eye(30, dtype=torch.bool))


def test_functions_of_scores_are_given_tensors() -> None:
    torch = pytest.importorskip("torch")
    q, k, v = (torch.randn(1, 40, 8) for _ in "qkv")
    seen = []

    def score_mod(score, b, h, q_idx, k_idx):
        seen.append(torch.is_tensor(score))
        return torch.tanh(score)

    assert torch.is_tensor(cqs.attention(q, k, v, score_mod=score_mod))
    as_arrays = cqs.plan(*(x.numpy() for x in (q, k, v)))
    assert cqs.plan(q, k, v, score_mod=score_mod).setting.kernel == as_arrays.setting.kernel
    assert seen
    assert all(seen)


@pytest.mark.parametrize("library", ["numpy", "torch", "array_api_strict"])
def test_what_happens_is_told_for_every_library(library: str) -> None:
    xp = pytest.importorskip(library)
    x = xp.ones((2, 40, 8))
    told = []
    cqs.attention(x, x, x, workers=7, kernel="blockwise", on_event=told.append)
    assert sum(event.n_bytes for event in told if isinstance(event, ResultMerged)) > 0
    assert sum(event.n_bytes for event in told if isinstance(event, BytesRead)) > 0


@given(problem=problems(dtypes=("float32", "float64"), scales=(1.0, 3.0), value_magnitudes=(1.0,)))
def test_torch_attention_agrees(problem: Problem) -> None:
    torch = pytest.importorskip("torch")
    q, k, v = (torch.from_numpy(x) for x in (problem.q, problem.k, problem.v))
    theirs = torch.nn.functional.scaled_dot_product_attention(q, k, v, enable_gqa=True, **problem.options)
    ours = cqs.attention(problem.q, problem.k, problem.v, workers=problem.workers, **problem.options)
    scale = 1e-4 if problem.q.dtype == np.float32 else 1e-12
    np.testing.assert_allclose(ours, theirs.numpy(), rtol=0, atol=scale * max(1.0, float(abs(problem.v).max())))


def test_torch_and_cqs_agree_on_nan_and_infinity() -> None:
    torch = pytest.importorskip("torch")
    rng = np.random.default_rng(0)
    q, k, v = (rng.standard_normal((1, 1, 20, 4), dtype=np.float32) for _ in range(3))
    q[0, 0, 3, 1], k[0, 0, 8, 0], v[0, 0, 15, 2] = np.nan, np.nan, np.inf
    theirs = torch.nn.functional.scaled_dot_product_attention(
        *(torch.from_numpy(x) for x in (q, k, v)), is_causal=True
    ).numpy()
    ours = cqs.attention(q, k, v, workers=7, is_causal=True)
    np.testing.assert_array_equal(np.isnan(ours[0, 0, :, 0]), np.isnan(theirs[0, 0, :, 0]))


def test_torch_without_a_visible_key_gives_zero_too() -> None:
    torch = pytest.importorskip("torch")
    q = torch.ones(1, 1, 3, 4)
    k = torch.ones(1, 1, 0, 4)
    theirs = torch.nn.functional.scaled_dot_product_attention(q, k, k)
    assert (theirs == 0).all()
    assert (cqs.attention(q, k, k) == 0).all()


def _tensor(torch, x: np.ndarray):
    if x.dtype.name == "bfloat16":
        return torch.from_numpy(x.view(np.int16).copy()).view(torch.bfloat16)
    return torch.from_numpy(x)


def _array(torch, x, like: np.ndarray) -> np.ndarray:
    return x.view(torch.int16).numpy().view(like.dtype) if like.dtype.name == "bfloat16" else x.numpy()


@pytest.mark.lengthy
@pytest.mark.parametrize("library", ["torch", "array_api_strict"])
def test_sums_of_other_libraries_are_not_spilled(library: str) -> None:
    xp = pytest.importorskip(library)
    arrays = [np.random.default_rng(n).standard_normal((1, 1845, 64)).astype(np.float32) for n in range(3)]
    given = [xp.asarray(x) for x in arrays]
    if library == "torch":
        given = [x.to(xp.float16) for x in given]
        arrays = [x.numpy() for x in given]
    for memory in range(3_000_000, 9_000_000, 1_500_000):
        try:
            out = cqs.attention(*given, memory=memory, is_causal=True, workers=3, kernel="blockwise")
        except cqs.errors.BudgetError:
            continue
        assert_exact(np.asarray(out), *arrays, is_causal=True)


@pytest.mark.parametrize(
    "how",
    [{}, {"kernel": "blockwise"}, {"score_mod": lambda score, b, h, i, j: score}],
    ids=["plain", "blockwise", "score_mod"],
)
def test_parameters_are_taken_where_gradients_are_off(how: dict[str, Any]) -> None:
    torch = pytest.importorskip("torch")
    q, k = (torch.nn.Parameter(torch.from_numpy(x)) for x in random(2, 4, 300, 8))
    with pytest.raises(BackendError, match="`q` must not require gradients"):
        cqs.attention(q, k, k, **how)
    with torch.no_grad():
        found = cqs.attention(q, k, k, workers=3, **how)
        assert not found.requires_grad
        torch.testing.assert_close(found, torch.nn.functional.scaled_dot_product_attention(q, k, k))


@pytest.mark.parametrize("layout", ["strided", "jagged"])
def test_nested_tensors_are_refused(layout: str) -> None:
    torch = pytest.importorskip("torch")
    from cqs.autograd import attention

    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # of a prototype
        nested = torch.nested.nested_tensor([torch.ones(5, 4, 16), torch.ones(7, 4, 16)], layout=getattr(torch, layout))
    for call in (cqs.attention, attention):
        with pytest.raises(BackendError, match=r"got a nested tensor; give its `values\(\)`, heads first, and `mask="):
            call(nested, nested, nested)


@pytest.mark.parametrize("variant", ["causal_lower_right", "causal_upper_left"])
def test_causal_masks_of_torch_are_rules(variant: str) -> None:
    torch = pytest.importorskip("torch")
    from torch.nn.attention import bias

    from cqs.autograd import attention

    mask = getattr(bias, variant)(20, 50)  # looks like a tensor of numbers, but has none
    q, k, v = (torch.as_tensor(random(2, n, 16)) for n in (20, 50, 50))
    expected = torch.nn.functional.scaled_dot_product_attention(q, k, v, attn_mask=mask)
    for call in (cqs.attention, attention):
        torch.testing.assert_close(call(q, k, v, mask=mask), expected)
        with pytest.raises(OptionError, match="`bias` must be numbers to add, got a causal mask of PyTorch; give it"):
            call(q, k, v, bias=mask)
        combined = cqs.masks.SlidingWindow(99, 99) & mask
        torch.testing.assert_close(call(q, k, v, mask=combined), expected)
        assert cqs.masks.mask_from_dict(combined.to_dict()) == combined  # as `torch.export` needs
        for wrong in (mask, combined) if variant == "causal_lower_right" else ():
            with pytest.raises(cqs.errors.ShapeError, match="made for 19 queries and 50 keys, got one for 20 and 50"):
                call(q[:, 1:], k, v, mask=wrong)


def test_jax_keeps_a_scale_whose_array_changes_before_the_backward_pass() -> None:
    jax = pytest.importorskip("jax")
    x, scale = jax.random.normal(jax.random.key(0), (2, 12, 4)), np.array(0.5)
    passes = [jax.vjp(lambda x, s=s: cqs.jax.attention(x, x, x, scale=s), x)[1] for s in (scale, 0.5)]
    scale *= 2
    np.testing.assert_array_equal(*(backward(x) for backward in passes))


def test_a_distributed_tensor_is_refused_with_what_to_give() -> None:
    distributed = pytest.importorskip("torch.distributed.tensor")
    x = distributed.DTensor._make_wrapper_subclass(distributed.DTensor, (2, 12, 4))  # without a group of processes
    x._spec = SimpleNamespace(placements=())
    with pytest.raises(cqs.errors.BackendError, match=r"`DTensor`.*`q.to_local\(\)`"):
        cqs.attention(x, x, x)


@pytest.mark.parametrize("library", ["torch", "jax.numpy"])
def test_a_worker_views_arrays_for_a_kernel_of_numpy(library: str) -> None:
    numbers = random(2, 40, 8)
    x = pytest.importorskip(library).asarray(numbers)
    plan = cqs.plan(x, x, x, workers=1)
    tiler = cqs.Tiler(plan, np.empty_like(numbers))
    tiler.add(cqs.Worker.of(plan, cqs.ArraySource(x, x, x)).run(plan.task(0)))
    assert_exact(tiler.result().out, numbers, numbers, numbers)


def test_a_worker_refuses_arrays_that_the_kernel_of_its_plan_does_not_take() -> None:
    numbers = random(2, 40, 8)
    x = array_api_strict.asarray(numbers)
    with pytest.raises(BackendError, match=r"`source` must have NumPy arrays for the plan's kernel.*'blockwise'"):
        cqs.Worker.of(cqs.plan(numbers, numbers, numbers), cqs.ArraySource(x, x, x))


def test_lengths_may_be_an_array_that_cannot_be_iterated() -> None:
    assert KeyLengths(array_api_strict.asarray([[1, 2], [3, 4]])) == KeyLengths([[1, 2], [3, 4]])


def test_gradients_through_a_score_mod_of_any_library() -> None:
    pytest.importorskip("torch")

    def dq_of(x: Any) -> Any:
        how = {"score_mod": lambda score, *_: score * score / 9}
        return cqs.attention_backward(x, x, x, x, *cqs.attention(x, x, x, return_lse=True, **how), **how).dq

    x = random(2, 9, 4).astype(np.float64)
    np.testing.assert_allclose(np.from_dlpack(dq_of(array_api_strict.asarray(x))), dq_of(x), atol=1e-12)


def test_a_worker_of_tensors_takes_a_bias_of_bfloat16() -> None:
    torch = pytest.importorskip("torch")
    x, bias = torch.randn(2, 9, 4).bfloat16(), torch.randn(9, 9).bfloat16()
    plan = cqs.plan(x, x, x, bias=bias, workers=1)
    worker = cqs.Worker.of(plan, cqs.ArraySource(x, x, x), Scores.of(plan.problem, x, bias=bias))
    [partial] = worker.run(plan.task(0)).partials
    np.testing.assert_allclose(partial.lse, cqs.attention(x, x, x, bias=bias, return_lse=True)[1], atol=1e-5)
