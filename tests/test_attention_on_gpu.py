"""`backend="cupy"` from end to end on a real GPU: staging, streams and budgets, which the fake CuPy only imitates.

The same cases also run on the fake CuPy, so that the tests themselves are checked on machines without a GPU.
"""

import importlib.util
from collections import deque
from collections.abc import Iterator
from contextlib import nullcontext
from types import ModuleType
from typing import Any

import cuda_emulation  # noqa: F401  # what the library's CUDA kernels do, for the fake
import fake_cudnn
import fake_cupy
import numpy as np
import pytest
from problems import DTYPES

import cqs
from cqs.backend.arrays import on_host
from cqs.errors import OptionError
from cqs.kernels import cudnn_missing
from cqs.masks import Causal, Documents, Mask, Predicate, SlidingWindow
from cqs.testing import assert_exact, assert_exact_gradients
from cqs.trace import Recorder

_HAS_CUPY = importlib.util.find_spec("cupy") is not None
_ON_GPU = [pytest.mark.gpu, pytest.mark.skipif(not _HAS_CUPY, reason="CuPy is not installed")]


@pytest.fixture(params=["fake", pytest.param("gpu", marks=_ON_GPU)])
def cupy(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[ModuleType]:
    """CuPy, real or fake."""
    if request.param == "fake":
        machine = fake_cupy.install(monkeypatch, n_devices=2, memory=1 << 28)
        yield importlib.import_module("cupy")
        machine.check()
        return
    found = pytest.importorskip("cupy")
    if not found.is_available():
        pytest.skip("there is no GPU")
    yield found


def inputs(dtype: str, T: int = 1100, heads: tuple[int, int] = (4, 2)) -> list[np.ndarray]:
    rng, (H, G), T = np.random.default_rng(T), heads, T // 3 if dtype == "float64" else T  # slow to check
    shapes = (H, T, 64), (G, T, 64), (G, T, 64)
    return [rng.standard_normal(shape, dtype=np.float32).astype(DTYPES[dtype]) for shape in shapes]


def kernels(dtype: str) -> list[str]:
    """Return the available kernels for a dtype."""
    has_cudnn = dtype in ("float16", "bfloat16") and cudnn_missing() is None
    return ["gemm", "blockwise", *["fused"] * (dtype != "float64"), *(["cudnn"] if has_cudnn else [])]


def mask_of(name: str, T: int) -> Mask | None:
    return {
        "all": None,
        "causal": Causal(),
        "window": SlidingWindow(200),
        "documents": Documents([T // 4, 1, T - T // 4 - 1]) & Causal(),
    }[name]


@pytest.mark.parametrize(
    "options", [{"workers": 7}, {"memory": "6 MiB"}, {"memory": "6 MiB", "strategy": "tiles"}], ids=str
)
@pytest.mark.parametrize("dtype", ["float16", "bfloat16", "float32", "float64"])
@pytest.mark.parametrize("name", ["all", "causal", "window", "documents"])
@pytest.mark.thinned(8)
def test_arrays_in_memory_are_streamed_through(
    cupy: ModuleType, name: str, dtype: str, options: dict[str, Any]
) -> None:
    q, k, v = inputs(dtype)
    mask, recorder = mask_of(name, q.shape[-2]), Recorder()
    for kernel in kernels(dtype):
        out, lse = cqs.attention(
            q, k, v, mask=mask, backend="cupy", kernel=kernel, return_lse=True, on_event=recorder, **options
        )
        assert isinstance(out, np.ndarray)
        assert_exact(out, q, k, v, mask=mask, lse=lse)
    assert recorder.counters.n_tasks > 0


@pytest.mark.thinned(2)
@pytest.mark.parametrize("dtype", ["float16", "bfloat16", "float32", "float64"])
def test_arrays_on_the_device_stay_there(cupy: ModuleType, dtype: str) -> None:
    given = inputs(dtype)
    q, k, v = map(cupy.asarray, given)
    for kernel in kernels(dtype):
        out, lse = cqs.attention(q, k, v, is_causal=True, workers=3, kernel=kernel, return_lse=True)
        into = cupy.empty(out.shape, out.dtype)
        assert cqs.attention(q, k, v, is_causal=True, workers=3, kernel=kernel, out=into) is into
        assert isinstance(out, cupy.ndarray)
        assert isinstance(lse, cupy.ndarray)
        assert cupy.asnumpy(into).tobytes() == cupy.asnumpy(out).tobytes()
        assert_exact(cupy.asnumpy(out), *given, is_causal=True, lse=cupy.asnumpy(lse))


def test_many_small_groups_of_a_huge_array_are_joined(cupy: ModuleType, monkeypatch: pytest.MonkeyPatch) -> None:
    stride, W = 1 << 31, 73  # bytes between batch entries, as in a long cache; a task has 9 groups
    if cupy.ndarray.__module__.startswith("fake"):  # which is too small and too slow for that
        stride, W = 1 << 16, 3
        monkeypatch.setattr("fake_cupy.functions.JOINED_ARRAYS", 1)
        monkeypatch.setattr("fake_cupy.functions.JOINED_STRIDES", stride)
        monkeypatch.setattr("cqs.backend.arrays._JOINED_STRIDES", stride, raising=False)
        fake_cudnn.install(monkeypatch)
    given = np.random.default_rng(0).standard_normal((2, 1, 73, 8)).astype(np.float16)
    x = cupy.empty((2, 1, stride // 16, 8), np.float16)[:, :, :73]
    x[...] = cupy.asarray(given)
    for kernel in [*kernels("float16"), "reference"]:
        out, lse = cqs.attention(x, x, x, workers=W, kernel=kernel, return_lse=True)
        assert_exact(out, given, given, given)
    assert_exact_gradients(cqs.attention_backward(x, x, x, x, out, lse, workers=W), *[given] * 4)
    weights = cqs.attention_map(x, x, lse, rows=2, columns=2, workers=W)
    np.testing.assert_allclose(weights.get(), cqs.attention_map(given, given, rows=2, columns=2), rtol=1e-4)


def test_more_numbers_than_32_bits_can_count(cupy: ModuleType) -> None:
    n_entries = 3 if cupy.ndarray.__module__.startswith("fake") else 4100  # the fake is too small and too slow
    given = np.random.default_rng(0).standard_normal((32, 128, 128)).astype(np.float16)
    if cupy.cuda.Device().mem_info[0] < 8 * n_entries * given.nbytes:
        pytest.skip("the GPU has less than 32 GiB free")
    x = cupy.zeros((n_entries, *given.shape), np.float16)
    x[-1] = cupy.asarray(given)
    for kernel in ("auto", "fused", "gemm"):
        assert_exact(cqs.attention(x, x, x, is_causal=True, kernel=kernel)[-1], given, given, given, is_causal=True)


@pytest.mark.parametrize("softcap", [1e36, float(np.finfo(np.float32).max)])
def test_a_huge_softcap_changes_nothing(cupy: ModuleType, softcap: float) -> None:
    q, k, v = inputs("float32", 64)
    assert_exact(cqs.attention(q, k, v, softcap=softcap, backend="cupy"), q, k, v)


@pytest.mark.parametrize("memory", [None, "8 MiB"])
@pytest.mark.parametrize("low", [-1e9, float(np.finfo(np.float32).min)])
def test_a_row_that_a_bias_hides_has_its_weights(cupy: ModuleType, low: float, memory: str | None) -> None:
    given = np.random.default_rng(0).standard_normal((2, 2, 2, 40, 8), dtype=np.float32)
    bias = np.zeros((2, 2, 2, 40, 1), np.float32)
    bias[1, 0, 1, 30] = bias[0, 1, 0, 7] = low
    x, options = cupy.asarray(given), {"bias": cupy.asarray(bias), "is_causal": True}
    out, lse = cqs.attention(x, x, x, return_lse=True, **options)
    gradients = cqs.attention_backward(x, x, x, x, out, lse, memory=memory, **options)
    assert_exact_gradients(gradients, *[given] * 4, bias=bias, is_causal=True)
    sinks, halved = np.array([low, 0], np.float32), {"score_mod": lambda score, b, h, i, j: score / 2}
    for here, there in (({}, {}), ({"sink_logits": sinks}, {"sink_logits": cupy.asarray(sinks)}), (halved, halved)):
        expected = cqs.attention_map(given, given, bias=bias, is_causal=True, **here)
        found = cqs.attention_map(x, x, memory=memory, **options, **there)
        np.testing.assert_allclose(found.get(), expected, atol=1e-5)


def test_a_hidden_row_has_its_weights_if_a_function_returns_float64(cupy: ModuleType) -> None:
    x, bias = cupy.ones((1, 40, 8), np.float32), cupy.asarray(np.full((1, 1), -1e9, np.float32))
    found = cqs.attention_map(x, x, bias=bias, score_mod=lambda score, b, h, i, j: score - 0.1 * (i - j))
    np.testing.assert_allclose(found.get().sum(-1), 1, atol=1e-5)


def test_a_function_that_mixes_numpy_and_cupy_is_told_so(cupy: ModuleType) -> None:
    q, k, v = inputs("float32", 64)
    table = np.linspace(-2, 2, 64, dtype=np.float32)
    there = cupy.asarray(table)
    for function in (
        {"score_mod": lambda score, b, h, i, j: score + table[j]},
        {"mask": Predicate(lambda b, h, i, j: there[i] < there[j])},
        {"mask": Predicate(lambda b, h, i, j: (there[i] < there[j]) & (j < i))},
    ):
        with pytest.raises(OptionError, match="a mask is computed by NumPy, and scores by CuPy"):
            cqs.attention(q, k, v, backend="cupy", **function)


@pytest.mark.parametrize("has_own_stream", [False, True])
def test_a_score_mod_reads_what_the_caller_has_queued(cupy: ModuleType, has_own_stream: bool) -> None:
    q, k, v = inputs("float32", 64)
    numbers = np.linspace(-2, 2, 64, dtype=np.float32)
    with cupy.cuda.Stream(non_blocking=True) if has_own_stream else nullcontext():
        table = cupy.asarray(numbers) * 2
        out = cqs.attention(q, k, v, backend="cupy", score_mod=lambda score, b, h, i, j: score + table[j])
    assert_exact(out, q, k, v, bias=2 * numbers[None])


def test_a_check_waits_for_the_stream_of_a_device_that_is_not_current(cupy: ModuleType) -> None:
    with cupy.cuda.Device(cupy.cuda.runtime.getDeviceCount() - 1), cupy.cuda.Stream(non_blocking=True):
        doubled = cupy.asarray(np.arange(5.0)) * 2
        with cupy.cuda.Device(0):
            np.testing.assert_array_equal(on_host(doubled), np.arange(5.0) * 2)


@pytest.mark.parametrize(("kernel", "dtype"), [("gemm", "float32"), ("fused", "float32"), ("auto", "float16")])
def test_what_is_held_on_the_device_is_within_the_plan(
    cupy: ModuleType, monkeypatch: pytest.MonkeyPatch, kernel: str, dtype: str
) -> None:
    used, reserved, pools = [], [], {}

    class Pool(cupy.cuda.MemoryPool):  # type: ignore[misc, name-defined]
        def malloc(self, size: int) -> Any:
            found = super().malloc(size)
            pools[id(self)] = self
            used.append(sum(pool.used_bytes() for pool in pools.values()))
            reserved.append(sum(pool.total_bytes() for pool in pools.values()))
            return found

    if cupy.ndarray.__module__.startswith("fake"):
        fake_cudnn.install(monkeypatch)
    q, k, v = inputs(dtype, 3000)
    options: dict[str, Any] = {"memory": "8 MiB", "backend": "cupy", "kernel": kernel}
    plan = cqs.plan(q, k, v, **options)
    monkeypatch.setattr(cupy.cuda, "MemoryPool", Pool)
    monkeypatch.setattr("cqs.backend.cuda_memory._spare_pools", lambda device: deque())  # so that a new pool is made
    assert_exact(cqs.attention(q, k, v, **options)[:, ::23], q[:, ::23], k, v)
    assert 0 < max(used) <= plan.projected_bytes <= plan.setting.memory
    assert max(reserved) <= plan.setting.memory


@pytest.mark.gpu
@pytest.mark.skipif(not _HAS_CUPY, reason="CuPy is not installed")
@pytest.mark.parametrize("dtype", ["float16", "bfloat16", "float32"])
def test_tensors_on_a_stream_of_their_own_are_in_order(dtype: str) -> None:
    cupy, torch = pytest.importorskip("cupy"), pytest.importorskip("torch")
    if not (cupy.is_available() and torch.cuda.is_available()):
        pytest.skip("there is no GPU that both see")
    arrays = inputs("float32", 4000)
    with torch.cuda.stream(torch.cuda.Stream()):
        for _ in range(10):
            tensors = [torch.from_numpy(x).cuda().to(getattr(torch, dtype)) for x in arrays]
            into = torch.full_like(tensors[0], torch.nan)
            assert cqs.attention(*tensors, is_causal=True, out=into, backend="cupy") is into
            new = cqs.attention(*tensors, is_causal=True, backend="cupy")
            assert not into.isnan().any()  # without waiting, on torch's stream
            assert torch.equal(into, new)
    given = [x.astype(DTYPES[dtype]) for x in arrays]
    assert_exact(into.cpu().float().numpy().astype(DTYPES[dtype]), *given, is_causal=True)


def test_a_function_for_cupy_is_checked_if_inputs_are_on_the_host(cupy: ModuleType) -> None:
    x = inputs("float32", 20)
    with pytest.raises(OptionError, match="must answer for each pair of query and key alone"):
        cqs.attention(*x, backend="cupy", score_mod=lambda s, b, h, i, j: cupy.tanh(s - s.max(axis=-1, keepdims=True)))
    with pytest.raises(OptionError, match="must return scores, got booleans"):
        cqs.attention(*x, backend="cupy", score_mod=lambda s, b, h, i, j: cupy.abs(i - j) < 4)
    assert_exact(cqs.attention(*x, backend="cupy", score_mod=lambda s, b, h, i, j: cupy.tanh(s)), *x, softcap=1.0)


@pytest.mark.filterwarnings("ignore:Bitwise inversion")  # Python itself warns
def test_an_inverted_bool_is_noticed_after_the_head_has_met_an_array(cupy: ModuleType) -> None:
    with pytest.raises(OptionError, match="must not use `~` on comparisons"):
        cqs.attention(*inputs("float32", 20), backend="cupy", score_mod=lambda s, b, h, i, j: s / (h + 1) * ~(h == 0))


def test_a_function_of_pytorch_is_told_to_use_those_of_cupy(cupy: ModuleType) -> None:
    torch = pytest.importorskip("torch")
    with pytest.raises(OptionError, match=r"as `cupy\.tanh`"):
        cqs.attention(*inputs("float32", 20), backend="cupy", score_mod=lambda s, b, h, i, j: torch.tanh(s))


@pytest.mark.parametrize(("T", "S", "memory"), [(2048, 16, "22 MiB"), (1, 4096, "8 MiB")])
def test_copies_of_transposed_arrays_count_in_a_budget(cupy: ModuleType, T: int, S: int, memory: str) -> None:
    q, k = (cupy.ones((8, 128, n), "float32").transpose(0, 2, 1) for n in (T, S))
    q, k = (q, cupy.ascontiguousarray(k)) if T > S else (cupy.ascontiguousarray(q), k)
    kinds = set()
    cqs.attention(q, k, k, memory=memory, on_event=lambda event: kinds.add(event.kind))
    assert "TaskRetried" not in kinds
