"""Calls whose arrays are on a GPU already: tensors that NumPy cannot read, and CuPy arrays of another device."""

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NoReturn
from unittest.mock import patch

import cuda_emulation  # noqa: F401  # what the library's CUDA kernels do, for the fake
import numpy as np
import pytest
from fake_cupy import Machine, install
from test_blockwise_stacks import shapes_of_blocks

import cqs
from cqs.errors import BackendError, OptionError
from cqs.masks import Predicate
from cqs.testing import assert_exact, assert_exact_gradients

X = np.random.default_rng(0).standard_normal((2, 600, 8), dtype=np.float32)


def test_every_call_computes_on_the_device_of_its_arrays(machine: Machine) -> None:
    import cupy

    with cupy.cuda.Device(1):
        x, sinks = cupy.asarray(X[:, :50]), cupy.zeros(2, np.float32)
    out, lse = cqs.attention(x, x, x, return_lse=True)
    gradients = cqs.attention_backward(x, x, x, x, out, lse)
    merged = cqs.merge(cqs.Partial(out, lse), cqs.Partial(out, lse))
    others = cqs.attention_map(x, x, rows=2, columns=2), cqs.backward.sink_logits_backward(x, out, lse, sinks)
    assert {array.device.id for array in (*gradients, merged.out, *others)} == {1}
    assert cupy.cuda.Device().id == 0
    with cupy.cuda.Device(1):
        assert_exact_gradients([gradient.get() for gradient in gradients], *[X[:, :50]] * 4)


@pytest.mark.parametrize("how", [{}, {"workers": 3}, {"memory": "8 MiB"}])
def test_the_gradient_of_queries_alone(machine: Machine, how: dict[str, Any]) -> None:
    import cupy

    x = cupy.asarray(X[:, :50])
    results = cqs.attention(x, x, x, is_causal=True, return_lse=True)
    dq, *others = cqs.attention_backward(x, x, x, x, *results, is_causal=True, return_dk=False, return_dv=False, **how)
    assert others == [None, None]
    _, dk, dv = cqs.attention_backward(x, x, x, x, *results, is_causal=True)
    assert_exact_gradients([gradient.get() for gradient in (dq, dk, dv)], *[X[:, :50]] * 4, is_causal=True)


def test_gradients_of_cupy_arrays_take_no_score_mod(machine: Machine) -> None:
    import cupy

    x = cupy.asarray(X[:, :50])
    with pytest.raises(BackendError, match="`score_mod` must be left out for gradients of CuPy arrays"):
        cqs.attention_backward(x, x, x, x, x, x[..., 0], score_mod=lambda score, b, h, i, j: 2 * score)


def test_gradients_of_cupy_arrays_take_no_into(machine: Machine) -> None:
    import cupy

    x = cupy.asarray(X[:, :50])
    for xp in (cupy, np):
        with pytest.raises(OptionError, match="`into` must be left out for arrays on a GPU"):
            cqs.attention_backward(x, x, x, x, x, x[..., 0], into=[xp.empty(x.shape, np.float32) for _ in "qkv"])


def test_a_compiler_that_is_too_new_for_the_driver_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    install(monkeypatch, n_devices=1)
    import cupy

    monkeypatch.setattr(cupy.cuda.driver, "get_build_version", lambda: 12090)
    monkeypatch.setattr(cupy.cuda.runtime, "driverGetVersion", lambda: 12080)
    with pytest.raises(BackendError, match=r"NVRTC 13, whose code a driver for CUDA 12 cannot run; pip uninstall"):
        cqs.attention(X, X, X, backend="cupy")


@pytest.fixture
def on_gpu() -> Iterator[Any]:
    """A class of tensors that claim to be on a GPU, and leave it only by `cpu`. It notes the threads that use it.

    As on a GPU, other tensors may only be indices, or have no axes.
    """
    torch = pytest.importorskip("torch")
    from torch.overrides import TorchFunctionMode

    from cqs.functions.mixing import tensors_in

    gpu = torch.device("cuda", 0)

    class OnGpu(torch.Tensor):
        is_cuda, device, threads = True, gpu, set[int]()

        @classmethod
        def __torch_function__(cls, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
            cls.threads.add(threading.get_ident())
            others = (x for x in tensors_in((args, kwargs)) if type(x) is not cls)
            is_mixed = any(x.ndim or torch._C._functorch.is_batchedtensor(x) for x in others)
            if is_mixed and function is not torch.Tensor.__getitem__:
                raise RuntimeError("Expected all tensors to be on the same device")
            return super().__torch_function__(function, types, args, kwargs)

        def __dlpack_device__(self) -> tuple[int, int]:
            return 2, 0

        def numpy(self, *_: Any, **__: Any) -> NoReturn:
            raise TypeError("can't convert cuda:0 device type tensor to numpy")

        __array__ = __dlpack__ = numpy

        def cpu(self) -> Any:
            return self.as_subclass(torch.Tensor)

    class Allocating(TorchFunctionMode):
        def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
            if (kwargs or {}).get("device") == gpu:
                return function(*args, **kwargs | {"device": "cpu"}).as_subclass(OnGpu)
            return function(*args, **kwargs or {})

    OnGpu.of = lambda array: torch.from_numpy(array).as_subclass(OnGpu)
    with Allocating(), patch("torch.cuda.mem_get_info", return_value=(1 << 30, 1 << 30)):
        yield OnGpu


def test_tensors_are_computed_in_the_stream_of_the_calling_thread(on_gpu: Any) -> None:
    x = on_gpu.of(X)
    out, lse = cqs.attention(x, x, x, workers=3, return_lse=True)
    gradients = cqs.attention_backward(x, x, x, x, out, lse, workers=3)
    weights = cqs.attention_map(x, x, rows=3, columns=3, workers=3)
    assert on_gpu.threads == {threading.get_ident()}
    assert_exact(out, x, x, x, lse=lse)
    assert_exact_gradients(gradients, x, x, x, x)
    np.testing.assert_allclose(weights.cpu(), cqs.attention_map(X, X, rows=3, columns=3), rtol=1e-5)
    with ThreadPoolExecutor(1) as pool, pytest.raises(OptionError, match="not be an executor for arrays on a GPU"):
        cqs.attention(x, x, x, engine=pool)


@pytest.mark.parametrize(
    ("T", "S", "mib", "options", "largest"),
    [
        (1, 20_000, 1024, {}, (1, 20_000)),
        (2048, 2048, 1024, {"is_causal": True}, (2048, 2048)),
        (2048, 2048, 200, {}, (1024, 2048)),
        (2048, 2048, 1024, {"memory": "1 GiB", "score_mod": lambda s, *_: -s}, (512, 1024)),
        (2048, 2048, 1024, {"memory": "20 MiB"}, (512, 1024)),
        (2048, 2048, 1024, {"memory": "1 GiB"}, (2048, 2048)),
        (2048, 2048, 1024, {"mask": cqs.masks.SlidingWindow(9)}, (512, 521)),
    ],
)
def test_tensors_get_large_blocks_if_there_is_room(
    on_gpu: Any, T: int, S: int, mib: int, options: dict[str, Any], largest: tuple[int, int]
) -> None:
    q, k = (on_gpu.of(np.random.default_rng(0).standard_normal((1, n, 8), np.float32)) for n in (T, S))
    with patch("torch.cuda.mem_get_info", return_value=(mib << 20, 1 << 30)), shapes_of_blocks() as shapes:
        out = cqs.attention(q, k, k, **options)
    assert max(shapes)[-2:] == largest
    assert_exact(out, q, k, k, **{name: x for name, x in options.items() if name != "memory"})


def test_tensors_are_planned_for_the_free_memory(on_gpu: Any) -> None:
    x = on_gpu.of(X[:1, :1, :1].astype(np.float16)).expand(32, 1 << 16, 128)
    assert cqs.plan(x, x, x).projected_bytes < 1 << 30
    short = x[:, :1024]  # whose blocks are much larger than its output
    with patch("torch.cuda.mem_get_info", return_value=(1 << 27, 1 << 34)):
        assert cqs.plan(short, short, short).projected_bytes < 1 << 27
        with patch("torch.are_deterministic_algorithms_enabled", return_value=True):
            assert cqs.plan(short, short, short).setting.memory is None


def test_functions_may_answer_with_tensors_on_the_gpu(on_gpu: Any) -> None:
    x, documents = on_gpu.of(X), np.arange(600) // 250
    there = on_gpu.of(documents)
    out = cqs.attention(
        x, x, x, mask=Predicate(lambda b, h, i, j: there[i] == there[j]), score_mod=lambda s, b, h, i, j: 2 * s
    )
    assert_exact(out.cpu().numpy(), X, X, X, mask=documents[:, None] == documents, scale=2 * 8**-0.5)


def test_a_mask_may_compare_tokens_and_tensors_on_the_gpu(on_gpu: Any) -> None:
    x, tokens = on_gpu.of(X), np.arange(600)
    documents, prefixes = on_gpu.of(tokens // 250), on_gpu.of(np.array([100, 300]))
    is_same, is_earlier = tokens[:, None] // 250 == tokens // 250, tokens <= tokens[:, None]
    for function, seen in (
        (lambda b, h, i, j: (documents[i] == documents[j]) & (j <= i), is_same & is_earlier),
        (lambda b, h, i, j: (j < prefixes[h]) | (j <= i), np.stack([(tokens < n) | is_earlier for n in (100, 300)])),
    ):
        assert_exact(cqs.attention(x, x, x, mask=Predicate(function)), X, X, X, mask=seen)


def test_a_row_of_tensors_that_a_bias_hides_has_its_weights(on_gpu: Any) -> None:
    given, bias = X[:, :40], np.zeros((40, 40), np.float32)
    bias[3] = np.finfo(np.float32).min
    x, there = on_gpu.of(given), on_gpu.of(bias)
    out, lse = cqs.attention(x, x, x, bias=there, return_lse=True)
    assert_exact_gradients(cqs.attention_backward(x, x, x, x, out, lse, bias=there), x, x, x, x, bias=bias)
    np.testing.assert_allclose(cqs.attention_map(x, x, bias=there).cpu()[:, 3], 1 / 40, rtol=1e-5)


def test_a_model_may_pass_a_mask_on_the_gpu(on_gpu: Any) -> None:
    transformers = pytest.importorskip("transformers", minversion="5.4")
    cqs.huggingface.register()
    x, seen = on_gpu.of(X[None]), np.random.default_rng(0).random((1, 1, 600, 600)) < 0.5
    out, _ = transformers.AttentionInterface()["cqs"](None, x, x, x, on_gpu.of(seen))
    assert_exact(out.cpu().numpy()[0].swapaxes(0, 1), X, X, X, mask=seen[0])


def test_a_map_of_cupy_is_drawn(machine: Machine) -> None:
    import cupy

    ax = pytest.importorskip("matplotlib.figure").Figure().add_subplot()
    assert cqs.plot.attention_heatmap(cupy.asarray(abs(X[0, :8])), 8, 8, ax=ax).images[0].get_array().shape == (8, 8)
