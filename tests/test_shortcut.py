"""Short calls go straight to the kernel, and give what worker and tiler give: the same bits, and the same errors."""

import gc
import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest
from engine_cases import blas_threads
from hypothesis import given
from hypothesis import strategies as st
from problems import DTYPES

import cqs
import cqs.shortcut
from cqs.errors import BackendError, BudgetError, DTypeError, OptionError, ShapeError, UnknownOptionError
from cqs.kernels import KERNELS, numpy_threads
from cqs.masks import Causal, Documents, KeyLengths, Random, SlidingWindow
from cqs.scores import ALiBi
from cqs.testing import assert_exact

X = np.random.default_rng(0).standard_normal((2, 4, 30, 8), dtype=np.float32)
MASKS = [None, Causal(3), Causal(-2), Causal([0, 4]), SlidingWindow(2) & ~KeyLengths([1, 0]), Random(0.5)]


def without_shortcut(*arrays: Any, **options: Any) -> Any:
    return cqs.attention(*arrays, **options, progress=False)


@contextmanager
def without_workers() -> Iterator[None]:
    with patch.object(cqs.Worker, "run", side_effect=AssertionError("the call took no shortcut")):
        yield


@given(
    st.sampled_from(list(DTYPES.values())),
    st.sampled_from(MASKS),
    st.tuples(st.integers(0, 70), st.integers(0, 200)),
    st.sampled_from([{}, {"scale": 0}, {"scale": 30.0}, {"memory": "3 MiB"}, {"workers": 3}, {"strategy": "tiles"}]),
    st.sampled_from([1.0, np.nan, np.inf]),
    st.booleans(),
    st.sets(st.sampled_from(["softcap", "bias", "sink_logits"])),
    st.sampled_from([(), (4,), (2, 1), (2, 4)]),
)
def test_results_are_those_of_worker_and_tiler(
    dtype: np.dtype, mask: Any, lengths: tuple[int, int], options: dict[str, Any], odd: float, has_numba: bool,
    changes: set[str], lead: tuple[int, ...],
) -> None:  # fmt: skip
    (T, S), rng = lengths, np.random.default_rng(0)
    q, k, v = (rng.standard_normal(shape).astype(dtype) for shape in ((2, 4, T, 8), (2, 2, S, 8), (2, S, 2, 5)))
    v[0, -1:] = odd
    arrays, options = (q, k, v.swapaxes(1, 2)), options | {"mask": mask if min(T, S) else None, "return_lse": True}
    bias = rng.standard_normal((*lead, T, S)).astype(dtype) if S % 3 else ALiBi.standard(4, S - T)
    of_scores = {"softcap": 2.0, "bias": bias, "sink_logits": rng.standard_normal(lead).astype(dtype)}
    options |= {name: of_scores[name] for name in changes}
    cqs.shortcut.forget_shortcuts()
    with patch.dict("os.environ", {} if has_numba else {"NUMBA_DISABLE_JIT": "1"}), np.errstate(all="raise"):
        due = without_shortcut(*arrays, **options)
        results = [cqs.attention(*arrays, **options) for _ in range(2)]
    for got in results:
        for x, y in zip(got, due, strict=True):
            assert (x.shape, x.dtype, x.tobytes()) == (y.shape, y.dtype, y.tobytes())
            assert x.flags.c_contiguous
            assert x.flags.writeable


@pytest.mark.parametrize(
    "options", [{}, {"is_causal": True}, {"mask": Documents([9, 21]), "bias": None}, {"memory": "1 GiB"}], ids=str
)
def test_usual_calls_take_it_and_are_checked_once(options: dict[str, Any]) -> None:
    with without_workers(), patch.object(cqs.shortcut, "prepare_call", wraps=cqs.shortcut.prepare_call) as prepare:
        results = [cqs.attention(x, x, x, **options) for x in (X, X + 1)]
    assert prepare.call_count == 1
    assert_exact(results[1], *[X + 1] * 3, mask=options.get("mask"), is_causal="is_causal" in options)


@pytest.mark.parametrize("library", ["numpy", "torch"])
def test_each_layer_has_its_own_cap_bias_and_sink_logits(library: str) -> None:
    asarray, rng = pytest.importorskip(library).asarray, np.random.default_rng(1)
    for n in (1, 2):
        bias, logits = (asarray(rng.standard_normal(shape, np.float32)) for shape in ((4, 30, 30), 4))
        for options in ({"softcap": n}, {"bias": bias}, {"sink_logits": logits}, {"bias": ALiBi.standard(4, n)}):
            with without_workers():
                out = cqs.attention(*[asarray(X)] * 3, **options)
            assert_exact(out, *[asarray(X)] * 3, **options)


@pytest.mark.parametrize("library", ["numpy", "torch"])
def test_an_array_that_hides_padding_takes_it_and_may_change(library: str) -> None:
    asarray, keys, seen = pytest.importorskip(library).asarray, np.arange(30), np.empty((2, 1, 1, 30), bool)
    arrays, options = [asarray(X)] * 3, {"mask": asarray(seen)}
    for now in (keys < [[30], [4]], keys < [[4], [30]], keys >= [[4], [29]]):
        seen[:, 0, 0] = now
        with without_workers():
            outs = [cqs.attention(*arrays, **options) for _ in range(3)]
        np.testing.assert_array_equal(outs, [without_shortcut(*arrays, **options)] * 3)
    seen[0, 0, 0, 9] = False
    assert_exact(cqs.attention(*arrays, **options), *arrays, **options)


def test_an_array_that_changes_during_a_call_does_not_spoil_later_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    seen, prepare_call = np.arange(30)[None] < 5, cqs.shortcut.prepare_call

    def refilled_first(*arrays: Any, **options: Any) -> Any:
        seen[...] = True  # as another thread might
        return prepare_call(*arrays, **options)

    cqs.shortcut.forget_shortcuts()
    monkeypatch.setattr(cqs.shortcut, "prepare_call", refilled_first)
    cqs.attention(X, X, X, mask=seen)
    later = np.arange(30)[None] < 5
    assert_exact(cqs.attention(X, X, X, mask=later), X, X, X, mask=later)


@pytest.mark.parametrize("shape", [(1, 1), (2, 1, 1, 1), (1, 30), (4, 1, 30), (30, 1), (1, 1, 1, 30)], ids=str)
def test_arrays_of_other_shapes_are_not_confused(shape: tuple[int, ...]) -> None:
    for n_seen in (0, 1, 33):
        own = (np.arange(np.prod(shape)) < n_seen).reshape(shape)
        for mask in (own, np.broadcast_to(own, (2, 4, 30, 30))):
            assert cqs.attention(X, X, X, mask=mask).tobytes() == without_shortcut(X, X, X, mask=mask).tobytes()


@pytest.mark.parametrize(
    ("known", "bad", "error"),
    [
        ({"is_causal": True}, {"is_causal": 1}, OptionError),
        ({"workers": 1}, {"workers": True}, OptionError),
        ({"memory": 1 << 30}, {"memory": 1}, BudgetError),
        ({"softcap": 1}, {"softcap": True}, OptionError),
        ({"bias": np.zeros((1, 1))}, {"bias": np.zeros((2, 1))}, ShapeError),
        ({"sink_logits": np.zeros(4)}, {"sink_logits": np.zeros(4, np.int64)}, DTypeError),
        ({"sink_logits": np.zeros(4)}, {"sink_logits": ((4,), (8,), np.dtype(float))}, OptionError),
        ({"bias": ALiBi.standard(4)}, {"sink_logits": ALiBi.standard(4)}, OptionError),
        ({"mask": np.tri(1, 30, 5, bool)}, {"mask": np.tri(1, 29, 5, bool)}, ShapeError),
        ({"mask": np.tri(1, 30, 5, bool)}, {"mask": np.tri(1, 30, 5, np.uint8)}, DTypeError),
        ({"mask": np.tri(1, 30, 5, bool)}, {"mask": ((1, 30), (1, 30), KeyLengths(6))}, OptionError),
        ({}, {"window": None}, UnknownOptionError),
        ({}, {"progress": 0}, OptionError),
    ],
    ids=str,
)
def test_a_known_call_lets_no_bad_option_pass(known: dict[str, Any], bad: dict[str, Any], error: Any) -> None:
    cqs.attention(X, X, X, **known)
    for _ in range(2):
        with pytest.raises(error):
            cqs.attention(X, X, X, **bad)


def test_a_known_call_lets_no_bad_array_pass() -> None:
    cqs.attention(X, X, X)
    for v, error in ((X.view(np.int32), DTypeError), (X.view(">f4"), DTypeError), (np.ma.array(X), BackendError)):
        with pytest.raises(error):
            cqs.attention(X, X, v)


def test_a_known_call_lets_no_bad_tensor_pass() -> None:
    torch = pytest.importorskip("torch")
    from torch.fx.experimental.proxy_tensor import make_fx

    x, freed = torch.tensor(X), torch.tensor(X)
    freed.untyped_storage().resize_(0)
    with without_workers():
        out = cqs.attention(x, x, x)
    assert torch.equal(out, without_shortcut(x, x, x))
    assert torch.equal(cqs.attention(x, x, (-x)._neg_view()), out)
    for v in (x.clone().requires_grad_(), x.to("meta"), x.to_sparse(), freed, X):
        with pytest.raises(BackendError):
            cqs.attention(x, x, v)
    with pytest.raises(BackendError, match="not be traced"):
        make_fx(lambda x: cqs.attention(x, x, x))(x)
    x.untyped_storage().resize_(0)  # as `fully_shard` does


def test_no_array_is_kept() -> None:
    x, mask = X.copy(), np.ones((30, 30), bool)
    held = [weakref.ref(a) for a in (x, mask, cqs.attention(x, x, x), cqs.attention(x, x, x, mask=Causal() & mask))]
    cqs.attention(X, X, X, bias=x[..., :1], sink_logits=x[..., 0, 0], softcap=3.0)
    del x, mask
    gc.collect()
    assert all(ref() is None for ref in held)


def test_a_call_that_runs_out_of_memory_is_divided(monkeypatch: pytest.MonkeyPatch) -> None:
    kernel = KERNELS[cqs.plan(X, X, X).setting.kernel]

    def attend(q: Any, *arguments: Any, **options: Any) -> Any:
        if q.shape[-2] == 30:
            raise MemoryError
        return kernel.attend(q, *arguments, **options)

    monkeypatch.setitem(KERNELS, kernel.name, replace(kernel, attend=attend))
    assert_exact(cqs.attention(X, X, X), X, X, X)


def test_blas_has_one_thread_where_the_numpy_kernel_steps_in(monkeypatch: pytest.MonkeyPatch) -> None:
    run, limits = numpy_threads.Call.run, set()

    def noting(*arguments: Any) -> None:
        limits.update(blas_threads())
        run(*arguments)

    monkeypatch.setattr(numpy_threads.Call, "run", noting)
    cqs.attention(X[:1, :1], X[:1, :1], X[:1, :1] * np.inf)
    assert limits == {1}
