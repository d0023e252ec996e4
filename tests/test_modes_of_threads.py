"""Threads and processes that help a call share its modes, and leave its tensors where they are."""

import pickle
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from contextvars import ContextVar, copy_context
from functools import partial
from multiprocessing.reduction import ForkingPickler
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

import cqs
from cqs.backend import HostDevice
from cqs.backend.modes import Modes
from cqs.engines import LocalEngine
from cqs.masks import Dense, Predicate
from cqs.scores import Scores

X = np.random.default_rng(0).standard_normal((2, 600, 16))


def test_context_variables() -> None:
    variable, found = ContextVar("variable", default="lost"), set()

    def noting(score: Any, *_: Any) -> Any:
        found.add(variable.get())
        return score

    class Noting:
        shape, dtype = X.shape, X.dtype

        def __getitem__(self, index: Any) -> Any:
            return noting(X[index].copy())

    def call() -> None:
        variable.set("kept")
        with ThreadPoolExecutor(2) as pool:
            for place in ({"engine": LocalEngine(3)}, {"engine": pool}, {"devices": [HostDevice(), HostDevice()]}):
                for q in (X, Noting()):
                    cqs.attention(q, X, X, workers=7, score_mod=noting, **place)

    copy_context().run(call)
    assert found == {"kept"}


def test_inference_mode_of_pytorch() -> None:
    torch = pytest.importorskip("torch")
    x = torch.from_numpy(X)
    attend = partial(cqs.attention, x, x, x, workers=31, kernel="blockwise", engine=LocalEngine(3))
    expected = attend()
    with torch.inference_mode():
        assert torch.equal(attend(), expected)


def test_float64_of_jax() -> None:
    jax = pytest.importorskip("jax")
    dtypes = set()

    def converted(score: Any, *_: Any) -> Any:
        dtypes.add(jax.numpy.asarray(score).dtype.name)
        return score

    with jax.enable_x64(True), ThreadPoolExecutor(2) as pool:
        for place in ({"engine": LocalEngine(3)}, {"engine": pool}, {"devices": [HostDevice(), HostDevice()]}):
            cqs.attention(X, X, X, workers=7, score_mod=converted, **place)
    assert dtypes == {"float64"}


def test_float64_is_shared_beside_a_jax_that_is_too_old_for_cqs(monkeypatch: pytest.MonkeyPatch) -> None:
    asked: list[bool] = []
    experimental = SimpleNamespace(enable_x64=lambda on: nullcontext(asked.append(on)))
    monkeypatch.setitem(sys.modules, "jax", SimpleNamespace(config=SimpleNamespace(jax_enable_x64=False)))
    monkeypatch.setitem(sys.modules, "jax.experimental", experimental)
    with Modes.of_this_thread()._replace(has_x64=True).entered():
        assert asked == [True]


def looked_up(table: Any, *indices: Any) -> Any:
    return table[indices[-1]]


@pytest.mark.parametrize("holder", [Predicate, lambda function: Scores(score_mod=function)], ids=["mask", "score_mod"])
def test_a_pool_does_not_move_tensors_of_functions_which_inputs_may_be_views_of(holder: Any) -> None:
    table = pytest.importorskip("torch").arange(9)
    address = table.data_ptr()
    received = ForkingPickler.loads(ForkingPickler.dumps(holder(partial(looked_up, table))))
    assert table.data_ptr() == address
    assert (received.function if isinstance(received, Predicate) else received.score_mod)(7) == 7


def test_a_tensor_in_shared_memory_is_not_sent() -> None:
    table = pytest.importorskip("torch").arange(10_000).share_memory_()
    sent = ForkingPickler.dumps(Predicate(partial(looked_up, table)))
    assert len(sent) < 5000
    assert ForkingPickler.loads(sent).function(7) == 7


@pytest.mark.parametrize("use", [lambda mask: mask.bind((), 1, 9, 9), lambda mask: pickle.loads(pickle.dumps(mask))])
def test_a_mask_follows_its_tensor_to_shared_memory(use: Any) -> None:
    tensor = pytest.importorskip("torch").ones(9, 9).bool()
    mask = Dense(tensor)
    tensor.share_memory_().tril_()
    assert np.array_equal(use(mask).array, np.tri(9))


@pytest.mark.lengthy
@pytest.mark.skipif(sys.platform != "linux", reason="fork is not to be relied on here")
def test_a_forked_worker_with_several_threads_does_not_wait_for_those_of_pytorch() -> None:
    pytest.importorskip("torch")
    script = """
import multiprocessing, signal, torch
from concurrent.futures import ProcessPoolExecutor
def capped(score, *_):
    return torch.tanh(score)
torch.set_num_threads(2)
x = torch.randn(1, 1500, 8)
(x @ x.mT).exp()
with ProcessPoolExecutor(1, multiprocessing.get_context("fork"), signal.alarm, (60,)) as pool:
    pool.submit(int).result()
    import cqs
    cqs.attention(x, x, x, score_mod=capped, kernel="numpy", engine=cqs.engines.ExecutorEngine(pool, threads=2))
"""
    subprocess.run([sys.executable, "-c", script], check=True, timeout=120)
