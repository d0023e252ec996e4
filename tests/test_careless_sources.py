"""Inputs and sources of users that break their promises get an error, where compiled loops would read any memory."""

from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import array_api_strict
import numpy as np
import pytest
from problems import ON_NUMPY

import cqs
from cqs.errors import ShapeError, SourceError
from cqs.kernels import KERNELS, KeyChunk, Region
from cqs.scores import Scores
from cqs.sources import NpyInput
from cqs.testing import assert_exact

X = np.random.default_rng(0).standard_normal((1, 2, 100, 8), np.float32)
WRONG = {"dtype": X.astype(np.float64), "tokens": X[:, :, :97], "heads": X[:, :1], "width": X[..., :4]}


@dataclass
class Careless:
    """An input that promises to be like X."""

    numbers: np.ndarray
    shape, dtype, is_staged, read_bytes = X.shape, X.dtype, True, 0

    def read(self, lead: Any, start: int, stop: int) -> np.ndarray:
        return self.numbers[(*(lead or (...,)), slice(start, stop), slice(None))]


@pytest.mark.parametrize("fault", WRONG)
def test_an_input_must_return_what_it_promises(fault: str) -> None:
    wrong, message = Careless(WRONG[fault]), r"must return \(1, 2, 100, 8\) of float32, as its `shape` and `dtype`"
    for kernel in ON_NUMPY:
        with pytest.raises(SourceError, match=f"`v` {message}"):
            cqs.attention(X, X, wrong, kernel=kernel, workers=1)
    with pytest.raises(SourceError, match=f"`dout` {message}"):
        cqs.attention_backward(wrong, X, X, X, X, X[..., 0], workers=1, check_weights=False)
    with pytest.raises(SourceError, match=f"`k` {message}"):
        cqs.attention_map(X, wrong, X[..., 0], workers=1)


def test_an_input_must_return_arrays_of_numpy() -> None:
    with pytest.raises(SourceError, match="`q` must return NumPy arrays, got Array"):
        cqs.attention(Careless(array_api_strict.asarray(X)), X, X, workers=1)


@pytest.mark.parametrize("fault", WRONG)
@pytest.mark.parametrize("which", ["keys", "both"])
def test_the_compiled_kernel_refuses_chunks_that_do_not_fit(fault: str, which: str) -> None:
    pytest.importorskip("numba")

    is_alike = which == "both" and fault != "heads"  # a single key head is valid
    chunk = KeyChunk(WRONG[fault], WRONG[fault] if is_alike else X)
    with pytest.raises(ShapeError, match="`chunks` must have keys and values that fit"):
        KERNELS["numba"].attend(X, [chunk], scale=1, region=Region.whole(100, 100))


@pytest.mark.parametrize("fault", WRONG)
@pytest.mark.parametrize("which", ["q", "k", "v", "kv"])
@pytest.mark.parametrize("kernel", ON_NUMPY)
def test_a_source_must_return_what_it_is_asked_for(kernel: str, which: str, fault: str) -> None:
    q, k, v = (WRONG[fault] if name in which else X for name in "qkv")
    source = SimpleNamespace(queries=lambda group: q, keys=lambda group: KeyChunk(k, v))
    plan = cqs.plan(X, X, X, workers=1, kernel=kernel)
    with pytest.raises(ShapeError, match=r"`source` must return \(1, 2, 100, 8\) of float32, got"):
        cqs.Worker.of(plan, source).run(plan.task(0))


def test_a_source_may_return_keys_and_values_as_a_plain_tuple() -> None:
    source, plan = SimpleNamespace(queries=lambda group: X, keys=lambda group: (X, -X)), cqs.plan(X, X, X, workers=1)
    assert_exact(cqs.Worker.of(plan, source).run(plan.task(0)).partials[0].out, X, X, -X)


@pytest.mark.parametrize("bias", [np.ones((100, 100), np.float32), cqs.scores.Relative(np.ones(199, np.float32))])
def test_a_worker_refuses_a_bias_for_more_keys(bias: object) -> None:
    scores, few = Scores.of(cqs.plan(X, X, X).problem, X, bias=bias), X[..., :60, :]
    with pytest.raises(ShapeError, match=r"`bias` must .*(100, 60|159 numbers)"):
        cqs.Worker.of(cqs.plan(X, few, few, bias=cqs.scores.ALiBi.standard(2)), cqs.ArraySource(X, few, few), scores)


def test_a_worker_refuses_the_scores_of_another_problem() -> None:
    one, bias = X[:, :1], np.ones((1, 100, 100), np.float32)
    scores = Scores.of(cqs.plan(one, one, one).problem, X, bias=bias)
    with pytest.raises(ShapeError, match=r"`scores` must be for \(1, 2\) heads of 100 queries, got \(1, 1\) of 100"):
        cqs.Worker.of(cqs.plan(X, X, X, bias=bias), cqs.ArraySource(X, X, X), scores)


@pytest.mark.parametrize("what", ["map", "gradients"])
def test_an_input_stays_open_between_the_passes_of_a_call(what: str, tmp_path: Path) -> None:
    bias = np.full((100, 100), -1e9, np.float32)  # for which a further pass is needed
    out, lse = cqs.attention(X, X, X, bias=bias, return_lse=True)

    def call(q: Any) -> np.ndarray:
        if what == "map":
            return cqs.attention_map(q, X, bias=bias)
        return cqs.attention_backward(X, q, X, X, out, lse, bias=bias).dk

    np.save(tmp_path / "q.npy", X)
    with closing(NpyInput(tmp_path / "q.npy")) as q:
        np.testing.assert_allclose(call(q), call(X), atol=1e-5)


def test_one_open_input_serves_many_calls(tmp_path: Path) -> None:
    np.save(tmp_path / "x.npy", X)
    with closing(NpyInput(tmp_path / "x.npy")) as x:
        cqs.plan(x, x, x)
        with pytest.raises(SourceError, match="missing"):
            cqs.attention(x, x, tmp_path / "missing.npy")
        out, lse = cqs.attention(x, x, x, return_lse=True)
        cqs.attention_map(x, x)
        gradients = cqs.attention_backward(x, x, x, x, out, lse)
        cqs.verify.verify_gradients(gradients, x, x, x, x, out, lse)
        np.testing.assert_array_equal(x.read(None, 0, 100), X)
