"""What holds for `cqs.attention` on a CPU holds for each kernel on a GPU, real or fake, wherever the arrays are."""

from dataclasses import dataclass
from types import ModuleType
from typing import Any

import fake_cudnn
import numpy as np
import pytest
from hypothesis import HealthCheck, assume, given, settings
from hypothesis import strategies as st
from problems import DTYPES, Problem, fitted, problems
from test_attention_on_gpu import cupy  # noqa: F401
from test_masked_attention import EXAMPLES, example, hidden_from
from test_masks import masks

import cqs
from cqs.errors import OptionError
from cqs.kernels import Request, cudnn_missing, fused
from cqs.masks import Causal, Mask, NoMask
from cqs.problem import AttentionProblem
from cqs.testing import assert_exact

_HALVES = ("float16", "bfloat16")  # all that cuDNN takes
_WITH_FIXTURES = [*settings().suppress_health_check, HealthCheck.function_scoped_fixture]


@dataclass(frozen=True)
class Gpu:
    """A kernel, and whether its inputs are on the device or streamed from the host."""

    library: ModuleType
    kernel: str
    is_resident: bool

    @property
    def dtypes(self) -> tuple[str, ...]:
        return {"cudnn": _HALVES, "fused": (*_HALVES, "float32")}.get(self.kernel, tuple(DTYPES))

    def attend(self, *qkv: np.ndarray, **options: Any) -> tuple[np.ndarray, np.ndarray]:
        """Return the output and the log-sum-exp, which have to arrive where the inputs are."""
        arrays = [self.library.asarray(x) for x in qkv] if self.is_resident else qkv
        out, lse = cqs.attention(*arrays, backend="cupy", kernel=self.kernel, return_lse=True, **options)
        assert type(out) is type(lse) is type(arrays[0])
        assert (out.dtype, lse.dtype) == (qkv[0].dtype, np.float64 if qkv[0].dtype == np.float64 else np.float32)
        return (out.get(), lse.get()) if self.is_resident else (out, lse)

    def check(self, *qkv: np.ndarray, workers: int | None, **options: Any) -> tuple[np.ndarray, np.ndarray]:
        out, lse = self.attend(*qkv, workers=workers, **options)
        assert_exact(out, *qkv, lse=lse, **options)
        return out, lse


@pytest.fixture(params=["gemm", "cudnn", "fused", "blockwise"])
def kernel(request: pytest.FixtureRequest, cupy: ModuleType, monkeypatch: pytest.MonkeyPatch) -> str:  # noqa: F811
    if cupy.ndarray.__module__.startswith("fake"):
        fake_cudnn.install(monkeypatch)
    if request.param == "cudnn" and (lacking := cudnn_missing()) is not None:
        pytest.skip(lacking)
    return request.param


@pytest.fixture(params=["resident", "streamed"])
def gpu(request: pytest.FixtureRequest, cupy: ModuleType, kernel: str) -> Gpu:  # noqa: F811
    return Gpu(cupy, kernel, request.param == "resident")


def normal(dtype: str, *shapes: tuple[int, ...]) -> list[np.ndarray]:
    rng = np.random.default_rng(0)
    return [rng.standard_normal(shape, dtype=np.float32).astype(DTYPES[dtype]) for shape in shapes]


def for_tensor_cores(x: np.ndarray) -> np.ndarray:
    """Repeat columns up to a multiple of 8, as the kernels for tensor cores need."""
    width = x.shape[-1]
    return x[..., np.arange(width + -width % 8) % width]


@pytest.mark.lengthy_in_part
@settings(max_examples=settings().max_examples // 4, suppress_health_check=_WITH_FIXTURES)
@given(data=st.data(), mask=st.sampled_from([NoMask(), Causal()]) | masks)
def test_any_problem_with_any_mask_is_exact(gpu: Gpu, data: st.DataObject, mask: Mask) -> None:
    problem: Problem = data.draw(problems(gpu.dtypes))
    q, k, v, workers = problem.q, problem.k, problem.v, problem.workers
    mask = fitted(mask, q.shape[-2], k.shape[-2])
    if gpu.kernel in ("cudnn", "fused"):
        q, k, v = map(for_tensor_cores, (q, k, v))
    if gpu.kernel == "cudnn":  # many workers have many shapes, and a graph for each takes a good part of a second
        workers = min(workers, 7)
    if gpu.kernel == "fused":
        assume(fused.refusal(Request(gpu.library, AttentionProblem.of(q, k, v, mask=mask), False)) is None)
    gpu.check(q, k, v, workers=workers, scale=problem.scale, mask=mask)


@pytest.mark.lengthy_in_part
def test_real_activations_are_exact_in_every_type(gpu: Gpu, real_qkv: tuple[np.ndarray, ...]) -> None:
    for dtype in gpu.dtypes:
        gpu.check(*(x[:1, :403].astype(DTYPES[dtype]) for x in real_qkv), workers=13, is_causal=True)


@pytest.mark.lengthy_in_part
@pytest.mark.parametrize("width", [32, 64, 80, 96, 128, 192, 256])
def test_usual_widths_are_exact_with_an_odd_length_and_grouped_heads(gpu: Gpu, width: int) -> None:
    if gpu.kernel == "fused" and width > 128:
        with pytest.raises(OptionError, match="head widths to 128"):
            gpu.attend(*normal("float16", *[(1, 1, width)] * 3))
        return
    for dtype in gpu.dtypes:
        gpu.check(*normal(dtype, (4, 67, width), (2, 67, width), (2, 67, width)), workers=3, is_causal=True)


@pytest.mark.parametrize("workers", [None, 7])
def test_a_single_query_is_exact(gpu: Gpu, workers: int | None) -> None:
    for dtype in gpu.dtypes:
        gpu.check(*normal(dtype, (2, 4, 1, 64), (2, 1, 301, 64), (2, 1, 301, 64)), workers=workers)


@pytest.mark.parametrize("is_causal", [False, True])
def test_groups_may_be_empty(gpu: Gpu, is_causal: bool) -> None:
    gpu.check(*normal("bfloat16", *[(2, 5, 32)] * 3), workers=57, is_causal=is_causal)


@pytest.mark.parametrize(("B", "T", "S"), [(1, 0, 3), (1, 3, 0), (1, 0, 0), (0, 3, 3)])
def test_sequences_and_batches_may_be_empty(gpu: Gpu, B: int, T: int, S: int) -> None:
    out, lse = gpu.attend(*normal("float16", (B, 2, T, 8), (B, 2, S, 8), (B, 2, S, 16)))
    np.testing.assert_array_equal(out, np.zeros((B, 2, T, 16), np.float16), strict=True)
    np.testing.assert_array_equal(lse, np.full((B, 2, T), -np.inf, np.float32), strict=True)


@pytest.mark.parametrize("workers", [1, 8])
def test_rows_that_see_nothing_are_zero_with_lse_minus_infinity(gpu: Gpu, workers: int) -> None:
    out, lse = gpu.check(*example(dtype=np.float16), workers=workers, mask=Causal(-60))
    assert not out[:, :60].any()
    assert (lse[:, :60] == -np.inf).all()
    assert np.isfinite(lse[:, 60:]).all()


@pytest.mark.lengthy_in_part
@pytest.mark.parametrize("poison", [np.nan, np.inf])
@pytest.mark.parametrize("name", ["causal", "window", "documents"])
def test_what_a_query_does_not_see_cannot_touch_it(gpu: Gpu, name: str, poison: float) -> None:
    (q, k, v), mask = example(dtype=np.float16), EXAMPLES[name]
    keys, safe = hidden_from(mask, 150, np.random.default_rng(0))
    poisoned = k.copy(), v.copy()
    for x in poisoned:
        x[:, keys] = poison
    out, lse = gpu.attend(q, *poisoned, workers=3, mask=mask)
    visible = mask.visible(np.flatnonzero(safe)[:, None], np.arange(150))
    assert_exact(out[:, safe], q[:, safe], k, v, mask=visible, lse=lse[:, safe])
    assert not np.isfinite(out[:, ~safe]).any()


def test_a_call_gives_the_same_bits_again(gpu: Gpu) -> None:
    qkv = example(dtype=np.float16)
    first, second = (gpu.attend(*qkv, workers=7, is_causal=True) for _ in range(2))
    assert [x.tobytes() for x in first] == [x.tobytes() for x in second]
